//! PostgreSQL tests with complete exchanges.

use metaflow_schema::enums::L7Protocol;

use crate::Direction::{self, ToClient, ToServer};
use crate::connection::tests::TestConnection;

fn message(kind: u8, body: impl AsRef<[u8]>) -> Vec<u8> {
    let length = (body.as_ref().len() as u32 + 4).to_be_bytes();
    [&[kind][..], &length, body.as_ref()].concat()
}

fn start(code: u32, body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32 + 8).to_be_bytes()[..], &code.to_be_bytes(), body].concat()
}

fn login() -> Vec<u8> {
    start(196_608, b"user\0joe\0database\0shop\0application_name\0psql\0\0")
}

fn query(statement: &str) -> Vec<u8> {
    message(b'Q', format!("{statement}\0"))
}

fn parse(name: &str, statement: &str) -> Vec<u8> {
    message(b'P', format!("{name}\0{statement}\0\0\0"))
}

fn bind(name: &str) -> Vec<u8> {
    message(b'B', [b"\0", name.as_bytes(), b"\0\0\0\0\x01\0\0\0\x06secret\0\0"].concat())
}

fn execute() -> Vec<u8> {
    message(b'E', b"\0\0\0\0\0")
}

fn sync() -> Vec<u8> {
    message(b'S', b"")
}

fn ready() -> Vec<u8> {
    message(b'Z', b"I")
}

fn tag(tag: &str) -> Vec<u8> {
    message(b'C', format!("{tag}\0"))
}

fn rows(count: usize) -> Vec<u8> {
    let row = message(b'D', b"\0\x01\0\0\0\x01x");
    [message(b'T', b"\0\x01a\0\0\0\0\0\0\0\0\0\0\x19\xff\xff\xff\xff\xff\xff\0\0"), row.repeat(count)]
        .concat()
}

fn error(state: &str, text: &str) -> Vec<u8> {
    message(b'E', format!("SERROR\0VERROR\0C{state}\0M{text}\0Fscan.l\0\0"))
}

/// Feeds the exchange whole and byte by byte.
#[track_caller]
fn check(turns: &[(Direction, Vec<u8>)], expected: &[&str]) -> TestConnection {
    let (mut whole, mut bytes) = (TestConnection::tcp(5432), TestConnection::tcp(5432));
    for (time, (direction, payload)) in turns.iter().enumerate() {
        whole.send(*direction, time as u64, payload, payload.len());
        for byte in payload {
            bytes.send(*direction, time as u64, &[*byte], 1);
        }
    }
    whole.finish().check(expected);
    bytes.finish().check(expected);
    assert_eq!(whole.records, bytes.records);
    assert_eq!(whole.parser.take_losses(), Default::default());
    whole
}

#[test]
fn simple_queries_end_when_the_server_is_ready() {
    let select = query("select a from t where b = 'x'");
    let one = [rows(1), tag("SELECT 1"), ready()].concat();
    let many = [rows(3000), tag("SELECT 3000"), ready()].concat();
    let several = [rows(1), tag("SELECT 1"), tag("UPDATE 2"), ready()].concat();
    let line = "QUERY select a from t where b = ? Session Normal 0 1";
    let connection = check(
        &[
            (ToServer, select.clone()),
            (ToClient, one),
            (ToServer, select.clone()),
            (ToClient, many.clone()),
            (ToServer, select),
            (ToClient, several),
            (ToServer, query("")),
            (ToClient, [message(b'I', b""), ready()].concat()),
        ],
        &[line, line, line, "QUERY  Session Normal 0 1"],
    );
    let results: Vec<_> = connection.records.iter().map(|record| record.texts.response_result()).collect();
    assert_eq!(results, ["SELECT 1", "SELECT 3000", "SELECT 1, UPDATE 2", ""]);
    let returned = |rows| format!("db.response.returned_rows={rows}");
    let both = format!("{} db.response.affected_rows=2", returned(1));
    assert_eq!(connection.attributes(), [returned(1), returned(3_000), both, String::new()]);
    assert_eq!(connection.records[1].response_length, many.len() as u64);
    assert_eq!(connection.records[1].captured_response_byte as usize, many.len());
    assert_eq!((connection.records[0].texts.endpoint(), connection.records[0].version), ("SELECT t", "3.0"));
}

#[test]
fn errors_have_state_and_redacted_message() {
    let connection = check(
        &[
            (ToServer, query("select 1")),
            (ToClient, [error("42601", "syntax error at or near \"secret\""), ready()].concat()),
            (ToServer, query("select 2")),
            (ToClient, [rows(2), error("57014", "canceling statement"), ready()].concat()),
            (ToServer, query("select 3")),
            (ToClient, [error("42P01", "no relation"), ready()].concat()),
        ],
        &[
            "QUERY select ? Session ClientError 42601 1",
            "QUERY select ? Session ServerError 57014 1",
            "QUERY select ? Session ClientError 0 1",
        ],
    );
    let texts: Vec<_> = connection.records.iter().map(|record| record.texts.response_exception()).collect();
    assert_eq!(
        texts,
        ["42601: syntax error at or near ?", "57014: canceling statement", "42P01: no relation"]
    );
    let raised = [error("P0001", "wrong password sesame"), ready()].concat();
    let connection = check(
        &[(ToServer, query("select 1")), (ToClient, raised)],
        &["QUERY select ? Session ServerError 0 1"],
    );
    assert_eq!(connection.records[0].texts.response_exception(), "P0001: ?");
}

#[test]
fn executions_resolve_their_statement() {
    let prepare = [parse("s1", "select a from t where b = $1"), message(b'D', b"Ss1\0"), sync()].concat();
    let prepared = [message(b'1', b""), message(b't', b"\0\0"), rows(0), ready()].concat();
    let run = [bind("s1"), execute(), sync()].concat();
    let ran = [message(b'2', b""), rows(2), tag("SELECT 2"), ready()].concat();
    let at_once = [parse("", "delete from t"), bind(""), message(b'D', b"P\0"), execute(), sync()].concat();
    let done =
        [message(b'1', b""), message(b'2', b""), message(b'n', b""), tag("DELETE 7"), ready()].concat();
    let close = [message(b'C', b"Ss1\0"), sync()].concat();
    let connection = check(
        &[
            (ToServer, prepare),
            (ToClient, prepared),
            (ToServer, run.clone()),
            (ToClient, ran.clone()),
            (ToServer, at_once),
            (ToClient, done),
            (ToServer, close),
            (ToClient, [message(b'3', b""), ready()].concat()),
            // An execution of a statement that is no longer known.
            (ToServer, run),
            (ToClient, ran),
            (ToServer, message(b'X', b"")),
        ],
        &[
            "PARSE select a from t where b = $1 Session Normal 0 1",
            "EXECUTE select a from t where b = $1 Session Normal 0 1",
            "EXECUTE delete from t Session Normal 0 1",
            "CLOSE  Session Normal 0 1",
            "EXECUTE  Session Normal 0 1",
            "TERMINATE  Request Normal 0 -",
        ],
    );
    let results: Vec<_> = connection.records.iter().map(|record| record.texts.response_result()).collect();
    assert_eq!(results, ["", "SELECT 2", "DELETE 7", "", "SELECT 2", ""]);
    assert!(!format!("{:?}", connection.records).contains("secret"));
}

#[test]
fn each_pipelined_execution_has_its_own_response() {
    let step = |table: &str| [parse("", &format!("insert into {table}")), bind(""), execute()].concat();
    let done = || [message(b'1', b""), message(b'2', b""), tag("INSERT 0 1")].concat();
    let pipeline = [step("a"), step("b"), step("c"), sync(), step("d"), sync()].concat();
    check(
        &[
            (ToServer, pipeline.clone()),
            (ToClient, [done(), done(), done(), ready(), done(), ready()].concat()),
            (ToServer, pipeline),
            (ToClient, [done(), error("23505", "duplicate"), ready(), done(), ready()].concat()),
        ],
        &[
            "EXECUTE insert into a Session Normal 0 1",
            "EXECUTE insert into b Session Normal 0 1",
            "EXECUTE insert into c Session Normal 0 1",
            "EXECUTE insert into d Session Normal 0 1",
            "EXECUTE insert into a Session Normal 0 1",
            "EXECUTE insert into b Session ClientError 23505 1",
            "EXECUTE insert into c Session Unknown 0 1",
            "EXECUTE insert into d Session Normal 0 1",
        ],
    );
}

#[test]
fn a_long_batch_has_its_error_at_the_right_statement() {
    const STATEMENTS: usize = 20_000;
    let mut connection = TestConnection::tcp(5432);
    connection.client(0, parse("add", "insert into t values ($1)"));
    for _ in 0..STATEMENTS {
        connection.client(0, [bind("add"), execute()].concat());
    }
    let done = [message(b'2', b""), tag("INSERT 0 1")].concat();
    connection.client(0, sync()).server(1, message(b'1', b"")).server(1, done.repeat(STATEMENTS - 1));
    connection.server(1, [message(b'2', b""), error("23505", "duplicate key"), ready()].concat());
    let (last, others) = connection.records.split_last().unwrap();
    assert_eq!((last.response_code, last.texts.endpoint()), (23505, "INSERT t"));
    assert!(others.len() >= STATEMENTS - 1 && others.iter().all(|record| !record.has_failed()));
}

#[test]
fn copies_count_their_data() {
    let data = [message(b'd', vec![b'x'; 9000]), message(b'd', b"y\n"), message(b'c', b"")].concat();
    let copy = query("copy t from stdin");
    let connection = check(
        &[
            (ToServer, copy.clone()),
            (ToClient, message(b'G', b"\0\0\x01\0\0")),
            (ToServer, data.clone()),
            (ToClient, [tag("COPY 2"), ready()].concat()),
            (ToServer, query("copy t to stdout")),
            (
                ToClient,
                [
                    message(b'H', b"\0\0\x01\0\0"),
                    message(b'd', b"x\n"),
                    message(b'c', b""),
                    tag("COPY 1"),
                    ready(),
                ]
                .concat(),
            ),
        ],
        &["QUERY copy t from stdin Session Normal 0 3", "QUERY copy t to stdout Session Normal 0 1"],
    );
    let record = &connection.records[0];
    assert_eq!(record.request_length, (copy.len() + data.len()) as u64);
    assert_eq!(record.captured_request_byte as usize, copy.len() + data.len());
    assert_eq!((record.texts.response_result(), record.texts.endpoint()), ("COPY 2", "COPY t"));
}

#[test]
fn logins_passwords_and_encryption() {
    let welcome =
        [message(b'R', b"\0\0\0\0"), message(b'S', b"a\0b\0"), message(b'K', [0; 8]), ready()].concat();
    let connection = check(
        &[
            (ToServer, start(80_877_103, b"")),
            (ToClient, b"N".to_vec()),
            (ToServer, login()),
            (ToClient, message(b'R', b"\0\0\0\x05salt")),
            (ToServer, message(b'p', b"md5secret\0")),
            (ToClient, welcome),
            (ToServer, query("select 1")),
            (ToClient, [rows(1), tag("SELECT 1"), ready()].concat()),
        ],
        &["LOGIN Login username: joe db: shop Session Normal 0 3", "QUERY select ? Session Normal 0 1"],
    );
    assert!(connection.records.iter().all(|record| record.texts.request_domain() == "shop"));
    assert_eq!(connection.records[0].texts.user_agent(), "psql");
    assert!(!format!("{:?}", connection.records).contains("secret"));
    // Nothing is parsed after the switch to encryption.
    let encrypted = [
        (ToServer, start(80_877_103, b"")),
        (ToClient, b"S".to_vec()),
        (ToServer, query("select 1")),
        (ToClient, [tag("SELECT 1"), ready()].concat()),
    ];
    check(&encrypted, &[]);
    let refused = [(ToServer, login()), (ToClient, error("28P01", "password authentication failed"))];
    check(&refused, &["LOGIN Login username: joe db: shop Session ClientError 0 1"]);
    check(&[(ToServer, start(80_877_102, &[7; 8]))], &["CANCEL  Request Normal 0 -"]);
}

#[test]
fn trace_context_is_read_from_sql_comment() {
    let comment = "/*traceparent='00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01'*/";
    let mut connection = TestConnection::tcp(5432);
    connection
        .client(1, query(&format!("select 1 {comment}")))
        .server(2, [tag("SELECT 1"), ready()].concat());
    connection.client(3, [parse("", &format!("select 2 {comment}")), bind(""), execute(), sync()].concat());
    connection.server(4, [tag("SELECT 1"), ready()].concat()).finish();
    assert!(
        connection.records.iter().all(|record| record.texts.trace_id() == "0af7651916cd43dd8448eb211c80319c")
    );
    assert_eq!(connection.records.len(), 2);
}

#[test]
fn parser_syncs_mid_connection_and_after_a_loss() {
    let mut connection = TestConnection::tcp(5432);
    let reply = [rows(1), tag("SELECT 1"), ready()].concat();
    connection.server(1, &reply).client(2, query("select 1")).server(4, &reply);
    connection.check(&["  Response Normal 0 -", "QUERY select ? Session Normal 0 2"]);
    connection.client(5, query("select 2"));
    connection.after_gap(ToClient, 6, 100, &ready());
    connection.client(7, query("select 3")).server(8, &reply);
    assert_eq!(
        connection.summary()[2..],
        ["QUERY select ? Request Unknown 0 -", "QUERY select ? Session Normal 0 1"]
    );
    assert_eq!(connection.parser.take_losses().resyncs, 1);
}

#[test]
fn truncated_statement_is_detected_on_any_port() {
    let statement = query(&format!("select a from t where b in ({}1)", "1,".repeat(5000)));
    let mut connection = TestConnection::tcp(40_000);
    connection.send(ToServer, 1, &statement[..100], statement.len());
    connection.server(2, [tag("SELECT 0"), ready()].concat()).client(3, query("select 2"));
    connection.server(5, [tag("SELECT 1"), ready()].concat());
    assert_eq!(connection.records.len(), 2, "{:?}", connection.summary());
    assert_eq!(
        (connection.records[0].texts.endpoint(), connection.records[0].captured_request_byte),
        ("SELECT t", 100)
    );
    assert_eq!(connection.records[0].request_length, statement.len() as u64);
    assert_eq!(connection.records[1].response_duration, Some(2));
}

/// Sends what the agent sees of a long transfer: its length and its last bytes.
fn send_tail(connection: &mut TestConnection, direction: Direction, time: u64, payload: &[u8]) {
    let (hidden, end) = payload.split_at(payload.len() - 256);
    connection.send(direction, time, &[], hidden.len()).send(direction, time, end, end.len());
}

#[test]
fn outcome_of_long_response_comes_from_its_tail() {
    let select = query("select a from t");
    let endings =
        [[tag("SELECT 5000"), ready()], [error("57014", "timeout"), ready()]].map(|end| end.concat());
    let mut connection = TestConnection::tcp(5432);
    let mut lengths = Vec::new();
    for (turn, ending) in endings.iter().enumerate() {
        let time = turn as u64 * 100;
        let [begin, end] = [rows(3_000), [rows(2_000), ending.clone()].concat()];
        lengths.push(begin.len() + 4_000 + end.len());
        connection.client(time, &select).server(time + 1, &begin);
        send_tail(&mut connection, ToClient, time + 2, &begin[..4_000]);
        send_tail(&mut connection, ToClient, time + 9, &end);
        connection
            .client(time + 20, query("select 1"))
            .server(time + 21, [rows(1), tag("SELECT 1"), ready()].concat());
    }
    let small = "QUERY select ? Session Normal 0 1";
    connection.check(&[
        "QUERY select a from t Session Normal 0 1",
        small,
        "QUERY select a from t Session ServerError 57014 1",
        small,
    ]);
    assert_eq!(connection.attributes()[0], "db.response.returned_rows=5000");
    let long = &connection.records[0];
    assert_eq!((long.response_length, long.end_time), (lengths[0] as u64, 9));
}

#[test]
fn response_with_uncaptured_end_ends_at_next_request() {
    let mut connection = TestConnection::tcp(5432);
    connection.client(1, query("select a from t")).server(2, rows(100)).send(ToClient, 3, &[], 10_000);
    connection.client(4, query("select 2")).server(6, [rows(1), tag("SELECT 1"), ready()].concat());
    connection.check(&["QUERY select a from t Session Normal 0 1", "QUERY select ? Session Normal 0 2"]);
}

#[test]
fn copy_in_is_matched_although_its_data_is_not_captured() {
    let row = message(b'd', b"1\tsome text\n");
    let mut connection = TestConnection::tcp(5432);
    connection.client(1, query("copy t from stdin")).server(2, message(b'G', b"\0\0\0"));
    // A segment may end in the middle of a row header.
    connection.client(3, &row.repeat(100)[..row.len() * 99 + 2]);
    send_tail(&mut connection, ToServer, 4, &row.repeat(500));
    send_tail(&mut connection, ToServer, 5, &[row.repeat(500), message(b'c', b"")].concat());
    connection.server(8, [tag("COPY 1100"), ready()].concat());
    connection.client(9, query("select 2")).server(11, [rows(1), tag("SELECT 1"), ready()].concat());
    connection.check(&["QUERY copy t from stdin Session Normal 0 7", "QUERY select ? Session Normal 0 2"]);
}

#[test]
fn replication_and_notifications_are_not_responses() {
    let change = message(b'd', [b'w'; 64]);
    let mut connection = TestConnection::tcp(5432);
    connection.client(1, query("START_REPLICATION SLOT \"a\" 0/0")).server(2, message(b'W', b"\0\0\0"));
    for time in 3..200 {
        connection.server(time, change.repeat(20)).client(time, message(b'd', [b'r'; 34]));
    }
    connection.finish().check(&["QUERY START_REPLICATION SLOT \"a\" ?/? Session Normal 0 1"]);

    let mut connection = TestConnection::tcp(5432);
    let notice = message(b'A', b"\0\0\0\x07jobs\0\0");
    connection.client(1, query("listen jobs")).server(2, [tag("LISTEN"), ready()].concat());
    connection.server(9, &notice).server(12, &notice).client(20, query("select 1"));
    connection.server(21, [tag("SELECT 1"), ready()].concat()).finish();
    connection.check(&["QUERY listen jobs Session Normal 0 1", "QUERY select ? Session Normal 0 1"]);
}

#[test]
fn hundreds_of_statements_keep_their_texts() {
    let mut connection = TestConnection::tcp(5432);
    for number in 0..500 {
        let prepare = [parse(&format!("s{number}"), &format!("select a from t{number}")), sync()].concat();
        connection.client(1, prepare).server(2, [message(b'1', b""), ready()].concat());
    }
    for number in 0..500 {
        connection.client(3, [bind(&format!("s{number}")), execute(), sync()].concat());
        connection.server(4, [message(b'2', b""), tag("SELECT 0"), ready()].concat());
    }
    assert_eq!(connection.records.len(), 1000);
    for (number, record) in connection.records[500..].iter().enumerate() {
        assert_eq!(record.texts.request_resource(), format!("select a from t{number}"));
    }
}

#[test]
fn protocol_is_detected_on_any_port() {
    #[track_caller]
    fn check(direction: Direction, payload: &[u8], is_known: bool) {
        let mut connection = TestConnection::tcp(8000);
        connection.send(direction, 1, payload, payload.len());
        let expected = if is_known { L7Protocol::PostgreSql } else { L7Protocol::Unknown };
        assert_eq!(connection.parser.protocol(), expected);
    }
    check(ToServer, &login(), true);
    check(ToServer, &[bind("s1"), execute(), sync()].concat(), true);
    check(ToClient, &[rows(2), tag("SELECT 2"), ready()].concat(), true);
    check(ToClient, &[rows(2), tag("SELECT 2")].concat(), false);
    check(ToServer, &message(b'p', b"secret\0"), false);
    // A Kafka metadata request from a client named "user".
    let kafka = b"\0\0\0\x17\0\x03\0\x09\0\0\0\x01\0\x04user\0\0\x01\0\0\x01\0\0";
    assert_eq!(TestConnection::tcp(8000).client(1, kafka).parser.protocol(), L7Protocol::Kafka);
    check(ToServer, &[&kafka[..], kafka].concat(), false);
}

#[test]
fn disconnect_at_password_prompt_is_not_an_error() {
    let mut connection = TestConnection::tcp(5432);
    connection.client(1, login()).server(2, message(b'R', b"\0\0\0\x05salt")).ended_by(ToServer, 9);
    connection.check(&["LOGIN Login username: joe db: shop Session Normal 0 1"]);
}

#[test]
fn truncated_statement_is_marked() {
    let select = format!("select a from t where b in ({}'x')", "'y', ".repeat(1_000));
    for whole in [query(&select), parse("", &select)] {
        let mut connection = TestConnection::tcp(5432);
        connection.send(ToServer, 1, &whole[..2_000], whole.len()).server(2, ready()).finish();
        let shown = connection.records[0].texts.request_resource();
        assert!(
            shown.starts_with("select a from t where b in (?, ?") && shown.ends_with('\u{2026}'),
            "{shown}"
        );
        assert_eq!(connection.records[0].texts.endpoint(), "SELECT t");
    }
}

#[test]
fn copy_is_not_pending_while_the_client_sends() {
    let mut connection = TestConnection::tcp(5432);
    connection.client(0, query("copy t from stdin")).server(1, message(b'G', b"\0\0\x01\0\0"));
    let mut pending = Vec::new();
    connection.client(2, message(b'd', b"x\n")).parser.report_pending(60_000_000, &mut pending);
    assert!(pending.is_empty(), "{pending:?}");
    connection.client(61_000_000, message(b'c', b"")).parser.report_pending(120_000_000, &mut pending);
    assert_eq!(pending.len(), 1, "now the server has to answer");
}

#[test]
fn responses_report_returned_and_affected_rows() {
    let copies = |kind: u8, text: &str| [message(kind, b"\0\0\x01\0\0"), tag(text)].concat();
    let mut connection = TestConnection::tcp(5432);
    for response in [
        [rows(7), tag("UPDATE 7")].concat(),
        tag("DELETE 3"),
        // `CREATE TABLE AS`.
        tag("SELECT 42"),
        [rows(0), tag("SELECT 0")].concat(),
        copies(b'H', "COPY 5000"),
    ] {
        connection.client(1, query("select 1")).server(2, [response, ready()].concat());
    }
    connection.client(3, query("copy t from stdin")).server(4, copies(b'G', "COPY 100")).server(5, ready());
    // A client fetches the rows in batches.
    connection.client(6, [parse("", "select a from t"), bind(""), execute(), sync()].concat());
    let portion = [message(b'1', b""), message(b'2', b""), rows(50), message(b's', b"")].concat();
    connection.server(7, [portion, ready()].concat()).client(8, [execute(), sync()].concat());
    connection.server(9, [rows(45), tag("SELECT 45"), ready()].concat()).finish();
    let returned = |rows: u32| format!("db.response.returned_rows={rows}");
    let affected = |rows: u32| format!("db.response.affected_rows={rows}");
    let both = format!("{} {}", returned(7), affected(7));
    assert_eq!(
        connection.attributes(),
        [
            both,
            affected(3),
            affected(42),
            returned(0),
            returned(5_000),
            affected(100),
            returned(50),
            returned(45)
        ]
    );
}
