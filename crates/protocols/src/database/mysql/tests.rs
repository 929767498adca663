//! MySQL tests with complete exchanges.

use metaflow_schema::enums::{L7Protocol, ResponseStatus};

use crate::connection::tests::TestConnection;
use crate::{Config, Direction, Transport};

fn packet(sequence: u8, body: &[u8]) -> Vec<u8> {
    let length = (body.len() as u32).to_le_bytes();
    [&length[..3], &[sequence], body].concat()
}

fn query(statement: &str) -> Vec<u8> {
    packet(0, &[&[3], statement.as_bytes()].concat())
}

/// Encodes packets numbered from 1.
fn reply(bodies: &[&[u8]]) -> Vec<u8> {
    bodies.iter().enumerate().flat_map(|(at, body)| packet((at + 1) as u8, body)).collect()
}

const OK: &[u8] = &[0, 0, 0, 2, 0, 0, 0];
const EOF: &[u8] = &[0xfe, 0, 0, 2, 0];
const COLUMN: &[u8] = b"\x03def\0\0\0\x01?\0\x0c\x3f\0\0\0\0\0\xfd\x80\0\0\0\0";

fn connection() -> TestConnection {
    TestConnection::tcp(3306)
}

/// Feeds the exchange whole and byte by byte.
#[track_caller]
fn check(turns: &[(Direction, &[u8])], expected: &[&str]) {
    let (mut whole, mut bytes) = (connection(), connection());
    for (time, (direction, payload)) in turns.iter().enumerate() {
        whole.send(*direction, time as u64, payload, payload.len());
        for byte in *payload {
            bytes.send(*direction, time as u64, &[*byte], 1);
        }
    }
    whole.finish().check(expected);
    bytes.finish().check(expected);
    assert_eq!(whole.records, bytes.records);
    assert_eq!(whole.parser.take_losses(), Default::default());
}

use Direction::{ToClient, ToServer};

#[test]
fn end_of_result_set_is_detected() {
    let old = reply(&[&[1], COLUMN, EOF, b"\x01a", b"\x01b", EOF]);
    let new = reply(&[&[1], COLUMN, b"\x01a", &[0xfe, 0, 0, 2, 0, 0, 0]]);
    let several = reply(&[&[1], COLUMN, EOF, &[0xfe, 0, 0, 8, 0], &[1], COLUMN, EOF, b"\x01a", EOF]);
    let many: Vec<&[u8]> =
        [&[1][..], COLUMN, EOF].into_iter().chain([&b"\x01a"[..]; 600]).chain([EOF]).collect();
    // Definitions that the client has cached are not sent (MariaDB since 10.6).
    let known = reply(&[&[1, 0], EOF, b"\x01a", EOF]);
    let reported = reply(&[&[1, 1], COLUMN, EOF, b"\x01a", EOF]);
    for set in [&old, &new, &several, &reply(&many), &known, &reported] {
        let select = query("select a from t where b = 'x'");
        let turns =
            [(ToServer, &select[..]), (ToClient, set), (ToServer, &select), (ToClient, &*reply(&[OK]))];
        let record = "COM_QUERY select a from t where b = ? Session Normal 0 1";
        check(&turns, &[record, record]);
    }
}

#[test]
fn a_long_batch_has_its_error_at_the_right_statement() {
    const STATEMENTS: usize = 10_000;
    let mut connection = connection();
    connection.client(0, query("insert into t values (1)").repeat(STATEMENTS));
    connection.server(1, reply(&[OK]).repeat(STATEMENTS - 1));
    connection.server(1, reply(&[b"\xff\x26\x04#23000Duplicate entry"]));
    let (last, others) = connection.records.split_last().unwrap();
    assert_eq!((others.len(), last.response_code), (STATEMENTS - 1, 1062));
    assert!(others.iter().all(|record| record.status == ResponseStatus::Normal));
}

#[test]
fn an_error_among_rows_is_an_error() {
    let error = b"\xff\x25\x05#70100Query execution was interrupted";
    let select = query("select a from t");
    let set = reply(&[&[1], COLUMN, EOF, b"\x01a", error]);
    let mut connection = connection();
    connection
        .client(1, &select)
        .server(2, &set)
        .check(&["COM_QUERY select a from t Session ServerError 1317 1"]);
    assert_eq!(connection.records[0].texts.response_exception(), "Query execution was interrupted");
    assert_eq!(connection.records[0].response_length, set.len() as u64);
    assert_eq!(connection.records[0].texts.endpoint(), "SELECT t");
}

#[test]
fn errors_have_code_and_redacted_message() {
    let error = reply(&[b"\xff\x26\x04#23000Duplicate entry 'joe@example.com' for key 'mail'"]);
    let mut connection = connection();
    connection.client(1, query("insert into t values (1)")).server(2, &error);
    let record = &connection.records[0];
    assert_eq!((record.status, record.response_code), (ResponseStatus::ClientError, 1062));
    assert_eq!(record.texts.response_exception(), "Duplicate entry ?");
    let signal = reply(&[b"\xff\x6c\x06#45000wrong password sesame"]);
    connection.client(3, query("call login()")).server(4, &signal);
    assert_eq!(connection.records[1].texts.response_exception(), "?");
    let own_code = reply(&[b"\xff\x89\x13#23000wrong password sesame"]);
    connection.client(5, query("call login()")).server(6, &own_code);
    assert_eq!(connection.records[2].texts.response_exception(), "?");
}

#[test]
fn prepared_statements_are_resolved_by_id() {
    let prepare = packet(0, b"\x16select a from t where b = ? and c = 'x'");
    let prepared = reply(&[&[0, 7, 0, 0, 0, 1, 0, 1, 0, 0, 0, 0], COLUMN, EOF, COLUMN, EOF]);
    let execute = packet(0, b"\x17\x07\0\0\0\0\x01\0\0\0\0\x01\xfe\0\x06secret");
    let close = packet(0, b"\x19\x07\0\0\0");
    let turns = [
        (ToServer, &prepare[..]),
        (ToClient, &prepared),
        (ToServer, &execute),
        (ToClient, &reply(&[&[1], COLUMN, EOF, &[0, 0, 1, b'a'], EOF])),
        (ToServer, &close),
    ];
    let statement = "select a from t where b = ? and c = ?";
    check(
        &turns,
        &[
            &format!("COM_STMT_PREPARE {statement} Session Normal 0 1"),
            &format!("COM_STMT_EXECUTE {statement} Session Normal 0 1"),
            "COM_STMT_CLOSE  Request Normal 0 -",
        ],
    );
    let mut plain = TestConnection::new(Transport::Tcp, 3306, Config { redact: false, ..Config::default() });
    plain.client(0, &prepare).server(1, &prepared).client(2, &execute).finish();
    assert_eq!(plain.records[1].texts.request_resource(), "secret");
    assert_eq!((plain.records[1].request_id, plain.records[1].texts.endpoint()), (7, "SELECT t"));
}

fn login(capabilities: u32, tail: &[u8]) -> Vec<u8> {
    packet(1, &[&capabilities.to_le_bytes()[..], &[0, 0, 0, 1, 33], &[0; 23], tail].concat())
}

fn greeting() -> Vec<u8> {
    packet(0, &[&b"\x0a8.0.26\0\x01\0\0\0saltsalt\0\xff\xf7"[..], &[0x21; 40]].concat())
}

#[test]
fn logins_and_databases() {
    let login = login(0x0028_8208 | 0x1000, b"root\0\x03abcshop\0plugin\0");
    let turns = [
        (ToClient, &greeting()[..]),
        (ToServer, &login),
        (ToClient, &packet(2, b"\xfecaching_sha2_password\0salt\0")),
        (ToServer, &packet(3, b"secret-hash")),
        (ToClient, &packet(4, b"\x01\x03")),
        (ToClient, &packet(5, OK)),
        (ToServer, &query("use other")),
        (ToClient, &reply(&[OK])),
        (ToServer, &query("select 1")),
        (ToClient, &reply(&[OK])),
    ];
    check(
        &turns,
        &[
            "LOGIN Login username: root db: shop Session Normal 0 4",
            "COM_QUERY use other Session Normal 0 1",
            "COM_QUERY select ? Session Normal 0 1",
        ],
    );
    let mut connection = connection();
    for (direction, payload) in turns {
        connection.send(direction, 1, payload, payload.len());
    }
    let domains: Vec<_> = connection.records.iter().map(|record| record.texts.request_domain()).collect();
    assert_eq!(domains, ["shop", "shop", "other"]);
}

#[test]
fn after_the_switch_to_tls_nothing_is_read() {
    let tls = login(0x0028_8a00, b"");
    let mut connection = connection();
    connection
        .server(1, greeting())
        .client(2, tls)
        .client(3, query("select 1"))
        .server(4, reply(&[OK]))
        .finish();
    connection.check(&[]);
}

/// A compressed-protocol frame with uncompressed content.
fn framed(sequence: u8, inner: &[u8]) -> Vec<u8> {
    [&(inner.len() as u32).to_le_bytes()[..3], &[sequence, 0, 0, 0], inner].concat()
}

#[test]
fn compressed_conversations_pair_by_command() {
    let select = framed(0, &query("select a from t"));
    let opaque = [&[20, 0, 0, 1, 0, 1, 0][..], &[0x78; 20]].concat();
    let rest = [&[20, 0, 0, 2, 0, 1, 0][..], &[0x78; 20]].concat();
    let turns = [
        (ToServer, &select[..]),
        (ToClient, &opaque),
        (ToClient, &rest),
        (ToServer, &select),
        (ToClient, &framed(1, &reply(&[b"\xff\x7a\x04#42S02Table 'x' doesn't exist"]))),
    ];
    check(
        &turns,
        &[
            "COM_QUERY select a from t Session Unknown 0 1",
            "COM_QUERY select a from t Session ClientError 1146 1",
        ],
    );
}

/// A compressed-protocol frame with compressed content.
fn deflated(sequence: u8, inner: &[u8]) -> Vec<u8> {
    let body = miniz_oxide::deflate::compress_to_vec_zlib(inner, 6);
    let (size, whole) = ((body.len() as u32).to_le_bytes(), (inner.len() as u32).to_le_bytes());
    [&size[..3], &[sequence], &whole[..3], &body].concat()
}

#[test]
fn compressed_statements_and_errors_are_read() {
    let statement = query(&format!("select a from t where b in ({}'x')", "?,".repeat(60)));
    let error = reply(&[b"\xff\x28\x04#42000You have an error in your SQL syntax; check the manual"]);
    let (request, response) = (deflated(0, &statement), deflated(1, &error));
    let first = framed(0, &query("select 1"));
    let mut connection = connection();
    connection
        .client(1, first)
        .server(2, framed(1, &reply(&[OK])))
        .client(3, request)
        .server(4, response)
        .finish();
    assert_eq!(connection.records[1].texts.endpoint(), "SELECT t");
    let record = &connection.records[1];
    assert_eq!((record.status, record.response_code), (ResponseStatus::ClientError, 1064));
    assert!(record.texts.response_exception().starts_with("You have an error"));
}

#[test]
fn zstandard_statements_are_read() {
    let statement = query(&format!("select a from t where b in ({}'x')", "?,".repeat(60)));
    let body = zstd::bulk::compress(&statement, 3).unwrap();
    let request = [&[body.len() as u8, 0, 0, 0, statement.len() as u8, 0, 0][..], &body].concat();
    let mut connection = connection();
    connection.client(1, framed(0, &query("select 1"))).server(2, framed(1, &reply(&[OK])));
    connection.client(3, request).server(4, framed(1, &reply(&[OK]))).finish();
    assert_eq!(connection.records[1].texts.endpoint(), "SELECT t");
}

#[test]
fn execution_sent_with_its_preparation_is_named_in_either_order() {
    let prepare = (ToServer, packet(0, b"\x16delete from t"));
    let execute = (ToServer, packet(0, b"\x17\xff\xff\xff\xff\0\x01\0\0\0"));
    let prepared = (ToClient, reply(&[&[0, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]]));
    let done = (ToClient, reply(&[OK]));
    // The client's order, and that of a server that reads one command at a time.
    for turns in [[&prepare, &execute, &prepared, &done], [&prepare, &prepared, &execute, &done]] {
        let mut connection = connection();
        for (time, (direction, payload)) in turns.into_iter().enumerate() {
            connection.send(*direction, time as u64, payload, payload.len());
        }
        connection.finish();
        let endpoints: Vec<_> = connection.records.iter().map(|record| record.texts.endpoint()).collect();
        assert_eq!(endpoints, ["DELETE t"; 2]);
    }
}

#[test]
fn truncated_statement_keeps_its_captured_part() {
    let statement = query(&format!("select a from t where b in ({}1)", "1,".repeat(5000)));
    let mut connection = connection();
    connection.send(ToServer, 1, &statement[..100], statement.len());
    connection.server(2, reply(&[OK])).client(3, query("select 2")).server(4, reply(&[OK]));
    assert_eq!(connection.records.len(), 2, "{:?}", connection.summary());
    assert_eq!(connection.records[0].texts.endpoint(), "SELECT t");
    assert_eq!(connection.records[0].request_length, statement.len() as u64);
    assert_eq!(connection.records[0].captured_request_byte, 100);
}

#[test]
fn query_attributes_are_not_part_of_the_statement() {
    let plain = packet(0, b"\x03\x00\x01select a from t");
    let one = packet(0, b"\x03\x01\x01\x00\x01\xfe\x00\x01k\x01vselect a from t");
    check(
        &[(ToServer, &plain[..]), (ToClient, &reply(&[OK])), (ToServer, &one), (ToClient, &reply(&[OK]))],
        &["COM_QUERY select a from t Session Normal 0 1", "COM_QUERY select a from t Session Normal 0 1"],
    );
}

#[test]
fn trace_context_is_read_from_sql_comment() {
    let comment = "/*traceparent='00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01'*/";
    let prepare = packet(0, format!("\x16select a from t where b = ? {comment}").as_bytes());
    let mut connection = connection();
    connection.client(1, query(&format!("select a from t {comment}"))).server(2, reply(&[OK]));
    connection.client(3, prepare).server(4, reply(&[&[0, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]]));
    connection.client(5, query("select a from t")).server(6, reply(&[OK])).finish();
    let traces: Vec<_> =
        connection.records.iter().map(|record| (record.texts.trace_id(), record.texts.span_id())).collect();
    let reported = ("0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331");
    assert_eq!(traces, [reported, reported, ("", "")]);
    assert_eq!(connection.records[0].texts.request_resource(), "select a from t ");
}

#[test]
fn replication_events_are_not_responses() {
    let dump = packet(0, b"\x12\x04\0\0\0\0\0\x02\0\0\0binlog.000001");
    let event = |sequence| packet(sequence, &[&[0][..], &[7; 40]].concat());
    let mut connection = connection();
    connection.client(1, query("select 1")).server(3, reply(&[OK])).client(4, &dump);
    for sequence in 1..200 {
        connection.server(100 + u64::from(sequence), event(sequence));
    }
    connection
        .finish()
        .check(&["COM_QUERY select ? Session Normal 0 2", "COM_BINLOG_DUMP  Session Normal 0 -"]);
    // The binlog position no longer exists.
    let mut connection = self::connection();
    connection.client(1, query("select 1")).server(3, reply(&[OK])).client(4, dump);
    connection.server(5, reply(&[b"\xff\xd4\x04#HY000Could not find first log file name"])).finish();
    assert_eq!(connection.summary()[1], "COM_BINLOG_DUMP  Session ServerError 1236 -");
}

#[test]
fn hundreds_of_statements_keep_their_texts() {
    let mut connection = connection();
    let execute = |number: u32| packet(0, &[&[0x17][..], &number.to_le_bytes(), b"\0\x01\0\0\0"].concat());
    for number in 1..=500u32 {
        connection.client(1, packet(0, format!("\x16select a from t{number}").as_bytes()));
        let prepared = [&[0][..], &number.to_le_bytes(), &[0; 7]].concat();
        connection.server(2, reply(&[&prepared]));
    }
    for number in 1..=500 {
        connection.client(3, execute(number)).server(4, reply(&[OK]));
    }
    assert_eq!(connection.records.len(), 1000);
    for (record, number) in connection.records[500..].iter().zip(1..) {
        assert_eq!(record.texts.request_resource(), format!("select a from t{number}"));
    }
    // Prepare and execute together, with the ID that means "the last statement".
    connection.client(5, [packet(0, b"\x16select b from u"), execute(u32::MAX)].concat());
    connection.server(6, [reply(&[&[0, 245, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0]]), reply(&[OK])].concat());
    assert_eq!(connection.summary()[1001], "COM_STMT_EXECUTE select b from u Session Normal 0 1");
}

#[test]
fn rejected_database_does_not_become_current() {
    let missing = reply(&[b"\xff\x19\x04#42000Unknown database"]);
    let mut connection = connection();
    for (time, request, response) in [
        (1, packet(0, b"\x02shop"), reply(&[OK])),
        (3, query("use nowhere"), missing.clone()),
        (5, query("select 1"), reply(&[OK])),
        (7, packet(0, b"\x02nowhere"), missing),
        (9, query("select 1"), reply(&[OK])),
        (11, query("use stock"), reply(&[OK])),
        (13, query("select 1"), reply(&[OK])),
    ] {
        connection.client(time, request).server(time + 1, response);
    }
    let used = |at: usize| connection.records[at].texts.request_domain();
    assert_eq!([2, 4, 6].map(used), ["shop", "shop", "stock"]);
}

#[test]
fn protocol_is_detected_on_any_port() {
    let rows = reply(&[&[1], COLUMN, EOF, b"\x01a", EOF]);
    let execute = packet(0, b"\x17\x07\0\0\0\0\x01\0\0\0");
    // The login inside TLS follows the TLS request.
    let login = packet(
        2,
        &[&0x0028_8208u32.to_le_bytes()[..], &[0, 0, 0, 1, 33], &[0; 23], b"joe\0\0shop\0"].concat(),
    );
    for (direction, payload) in [(ToClient, rows.clone()), (ToServer, execute), (ToServer, login)] {
        let mut connection = TestConnection::tcp(8000);
        connection.send(direction, 1, &payload, payload.len());
        assert_eq!(connection.parser.protocol(), L7Protocol::MySql, "{payload:?}");
    }
    let mut connection = TestConnection::tcp(8000);
    connection.server(1, &rows[..rows.len() - 1]);
    assert_eq!(connection.parser.protocol(), L7Protocol::Unknown);
}

#[test]
fn responses_report_returned_and_affected_rows() {
    let (select, fetched) = (query("select a from t"), &b"\x01a"[..]);
    let old = reply(&[&[1], COLUMN, EOF, fetched, fetched, EOF]);
    let new = reply(&[&[1], COLUMN, fetched, &[0xfe, 0, 0, 2, 0, 0, 0]]);
    let none = reply(&[&[1], COLUMN, EOF, EOF]);
    let several = reply(&[&[1], COLUMN, EOF, fetched, &[0xfe, 0, 0, 8, 0], &[1], COLUMN, EOF, fetched, EOF]);
    let opened = reply(&[&[1], COLUMN, &[0xfe, 0, 0, 0x42, 0]]);
    let mut connection = connection();
    for response in [&old, &new, &none, &several, &opened, &reply(&[OK]), &reply(&[b"\0\x07\0\x02\0\0\0"])] {
        connection.client(1, &select).server(2, response);
    }
    // Rows, followed by the number of deleted rows.
    let mixed = reply(&[&[1], COLUMN, EOF, fetched, &[0xfe, 0, 0, 8, 0], b"\0\x01\0\x02\0\0\0"]);
    connection.client(1, &select).server(2, &mixed);
    // One fetch from a cursor.
    let portion = reply(&[b"\0\0\x01a", b"\0\0\x01b", EOF]);
    connection.client(1, packet(0, b"\x1c\x07\0\0\0\x02\0\0\0")).server(2, portion);
    // Only the start of a long response was copied.
    connection.client(1, &select).send(ToClient, 2, &old[..40], 4_000);
    connection.client(1, &select).server(2, &old).finish();
    let [two, one] = [2, 1].map(|rows| format!("db.response.returned_rows={rows}"));
    let zero = "db.response.returned_rows=0";
    let mixed = format!("{one} db.response.affected_rows=1");
    assert_eq!(
        connection.attributes(),
        [&*two, &*one, zero, &*two, "", "", "db.response.affected_rows=7", &*mixed, &*two, "", &*two]
    );
}

#[test]
fn truncated_statement_is_marked() {
    let statement = format!("select a from t where b in ({}'x')", "'y', ".repeat(1_000));
    let whole = query(&statement);
    for (seen, length) in [(whole.len(), whole.len()), (2_000, whole.len())] {
        let mut connection = connection();
        connection.send(ToServer, 1, &whole[..seen], length).server(2, reply(&[OK])).finish();
        let shown = connection.records[0].texts.request_resource();
        assert!(
            shown.starts_with("select a from t where b in (?, ?") && shown.ends_with('\u{2026}'),
            "{shown}"
        );
        assert_eq!(connection.records[0].texts.endpoint(), "SELECT t");
    }
}

#[test]
fn local_infile_upload_is_part_of_the_request() {
    let load = query("load data local infile 'a.csv' into table t");
    let mut connection = connection();
    connection.client(0, &load).server(1, packet(1, b"\xfba.csv"));
    // Enough packets for the sequence numbers to wrap.
    for number in 2..600_u32 {
        connection.client(2, packet(number as u8, b"\x03select 1\n"));
    }
    let mut pending = Vec::new();
    connection.parser.report_pending(60_000_000, &mut pending);
    assert!(pending.is_empty(), "{pending:?}");
    connection.client(61_000_000, packet(88, b"")).parser.report_pending(120_000_000, &mut pending);
    assert_eq!(pending.len(), 1, "now the server has to answer");
    connection.server(121_000_000, packet(89, b"\0\x07\0\x02\0\0\0")).finish();
    connection.check(&["COM_QUERY load data local infile ? into table t Session Normal 0 121000000"]);
    assert_eq!(connection.attributes(), ["db.response.affected_rows=7"]);
}

#[test]
fn multi_packet_statement_is_matched_with_its_response() {
    let mut connection = connection();
    let begin = [b"\xff\xff\xff\0\x03insert into t values ('", &b"x".repeat(10_000)[..]].concat();
    connection.send(Direction::ToServer, 1, &begin, 17 << 20).server(5, packet(2, b"\0\x01\0\x02\0\0\0"));
    connection.client(6, query("select 1")).server(7, packet(1, b"\0\0\0\x02\0\0\0")).finish();
    let [insert, select] = &connection.summary()[..] else { panic!("{:?}", connection.summary()) };
    assert!(insert.ends_with("Session Normal 0 4"), "{insert}");
    assert_eq!(select, "COM_QUERY select ? Session Normal 0 1");
}
