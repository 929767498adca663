//! Handwritten messages for what the recorded captures of brokers, databases and RPC protocols lack: errors,
//! concurrency, connections that predate the capture, and traffic that must stay unknown.

use super::*;

const OTHER_PORT: u16 = 7_000;

fn sized(parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    [&(body.len() as u32).to_be_bytes()[..], &body].concat()
}

fn mongodb(id: u8, response_to: u8, opcode: u32, body: &[u8]) -> Vec<u8> {
    let header = [body.len() as u32 + 16, id.into(), response_to.into(), opcode].map(u32::to_le_bytes);
    [header.as_flattened(), body].concat()
}

fn dubbo(flags: u8, status: u8, id: u8, body: &[u8]) -> Vec<u8> {
    [&[0xda, 0xbb, flags, status, 0, 0, 0, 0, 0, 0, 0, id][..], &sized(&[body])].concat()
}

fn rocketmq(code: u8, id: u8, flags: u8, fields: &[u8]) -> Vec<u8> {
    let header =
        [&[0, code, 0, 0, 0, 0, 0, 0, id, 0, 0, 0, flags, 0, 0, 0, 0][..], &sized(&[fields])].concat();
    sized(&[&[1, 0, 0, header.len() as u8], &header])
}

/// The headers that start a request: only the transaction descriptor.
const TDS_HEADERS: &[u8; 22] = b"\x16\0\0\0\x12\0\0\0\x02\0\0\0\0\0\0\0\0\0\x01\0\0\0";

fn tds(kind: u8, body: &[u8]) -> Vec<u8> {
    [&[kind, 1, 0, body.len() as u8 + 8, 0, 0, 1, 0][..], body].concat()
}

/// Builds a request with an ID, or a response to it that succeeds or fails.
type Exchange = (L7Protocol, fn(u8) -> Vec<u8>, fn(u8, bool) -> Vec<u8>);

const CONCURRENT: [Exchange; 9] = [
    (
        L7Protocol::Kafka,
        |id| sized(&[&[0, 0, 0, 2, 0, 0, 0, id], b"\0\x04shop\0\x01\0\0\0\0\0\0\0\x01\0\x01t\0\0\0\0"]),
        // The second partition is the one that fails.
        |id, fails| {
            let partitions = [&[0; 26][..], &[0, 6 * u8::from(fails)], &[0; 16]].concat();
            sized(&[&[0, 0, 0, id], b"\0\0\0\x01\0\x01t\0\0\0\x02", &partitions])
        },
    ),
    (
        L7Protocol::MongoDb,
        |id| mongodb(id, 0, 2013, b"\0\0\0\0\0\x0f\0\0\0\x10ping\0\x01\0\0\0\0"),
        |id, fails| {
            mongodb(9, id, 2013, &[&b"\0\0\0\0\0\x0a\0\0\0\x08ok\0"[..], &[(!fails).into(), 0]].concat())
        },
    ),
    (
        L7Protocol::Dubbo,
        |id| dubbo(0xc2, 0, id, b"\x052.0.2\x01S\x011\x01m\0HZ"),
        |id, fails| dubbo(2, 20, id, if fails { b"\x93C\x05Error" } else { b"\x95HZ" }),
    ),
    (
        L7Protocol::RocketMq,
        |id| rocketmq(10, id, 0, b"\0\x05topic\0\0\0\x01t"),
        |id, fails| rocketmq(17 * u8::from(fails), id, 1, b""),
    ),
    (
        L7Protocol::Pulsar,
        |id| sized(&[&sized(&[&[8, 6, 0x32, 4, 8, 0, 0x10, id]])]),
        |id, fails| match fails {
            true => sized(&[&sized(&[&[8, 8, 0x42, 6, 8, 0, 0x10, id, 0x18, 2]])]),
            false => sized(&[&sized(&[&[8, 7, 0x3a, 4, 8, 0, 0x10, id]])]),
        },
    ),
    (
        L7Protocol::Mqtt,
        |id| [&b"\x32\x0a\0\x05a/b/c\0"[..], &[id, 0]].concat(),
        |id, fails| vec![0x40, 3, 0, id, 0x87 * u8::from(fails)],
    ),
    (
        L7Protocol::Thrift,
        |id| vec![0x82, 0x21, id, 1, b'm', 0],
        |id, fails| [&[0x82, 0x41, id, 1, b'm'][..], if fails { &[0x1c, 0, 0] } else { &[0] }].concat(),
    ),
    (
        L7Protocol::Cql,
        |id| [&[4, 0, 0, id, 7][..], &sized(&[&sized(&[b"SELECT a FROM t"]), b"\0\x01\0"])].concat(),
        |id, fails| {
            [&[0x84, 0, 0, id, if fails { 0 } else { 8 }][..], &sized(&[&[0, 0, 0, 1, 0, 0]])].concat()
        },
    ),
    (
        L7Protocol::ZooKeeper,
        |id| sized(&[&[0, 0, 0, id, 0, 0, 0, 4], &sized(&[b"/a"]), &[0]]),
        |id, fails| sized(&[&[0, 0, 0, id], &[0; 8], &(-101 * i32::from(fails)).to_be_bytes()]),
    ),
];

fn http2(kind: u8, flags: u8, stream: u8, body: &[u8]) -> Vec<u8> {
    [&[0, 0, body.len() as u8, kind, flags, 0, 0, 0, stream][..], body].concat()
}

fn dns(id: u8, flags: [u8; 2]) -> Vec<u8> {
    [&[0, 27, 0, id][..], &flags, b"\0\x01\0\0\0\0\0\0\x01a\x07example\0\0\x01\0\x01"].concat()
}

fn mysql(sequence: u8, body: &[u8]) -> Vec<u8> {
    [&[body.len() as u8, 0, 0, sequence][..], body].concat()
}

fn postgresql(kind: u8, body: &[u8]) -> Vec<u8> {
    [&[kind, 0, 0, 0, body.len() as u8 + 4][..], body].concat()
}

fn postgresql_result(fails: bool) -> Vec<u8> {
    let result = match fails {
        true => postgresql(b'E', b"SERROR\0C23505\0Mduplicate\0\0"),
        false => postgresql(b'C', b"DELETE 1\0"),
    };
    [result, postgresql(b'Z', b"I")].concat()
}

fn fastcgi(kind: u8, id: u8, body: &[u8]) -> Vec<u8> {
    [&[1, kind, 0, id, 0, body.len() as u8, 0, 0][..], body].concat()
}

/// Protocols whose responses may overtake each other, with their ports.
const MULTIPLEXED: [(u16, Exchange); 6] = [
    (
        80,
        (
            L7Protocol::Http2,
            |id| {
                let preface = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), http2(4, 0, 0, b"")].concat();
                let headers = http2(1, 5, 2 * id - 1, b"\x82\x86\x84\x01\x01h");
                if id == 1 { [preface, headers].concat() } else { headers }
            },
            |id, fails| {
                let status = if fails { 0x8e } else { 0x88 };
                [http2(4, 0, 0, b""), http2(1, 5, 2 * id - 1, &[status])].concat()
            },
        ),
    ),
    (53, (L7Protocol::Dns, |id| dns(id, [1, 0]), |id, fails| dns(id, [0x81, 0x80 + 2 * u8::from(fails)]))),
    // The first request adds the path and the content type to the header table, and the others refer to them.
    (
        OTHER_PORT,
        (
            L7Protocol::Grpc,
            |id| {
                let preface = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), http2(4, 0, 0, b"")].concat();
                let headers = match id {
                    1 => {
                        [preface, http2(1, 4, 1, b"\x83\x86\x44\x06/a.S/m\x5f\x10application/grpc")].concat()
                    }
                    _ => http2(1, 4, 2 * id - 1, b"\x83\x86\xbf\xbe"),
                };
                [headers, http2(0, 1, 2 * id - 1, &[0; 5])].concat()
            },
            |id, fails| {
                let headers = http2(1, 4, 2 * id - 1, b"\x88\x0f\x10\x10application/grpc");
                let status = [&b"\0\x0bgrpc-status\x01"[..], if fails { b"2" } else { b"0" }].concat();
                [headers, http2(0, 0, 2 * id - 1, &[0; 5]), http2(1, 5, 2 * id - 1, &status)].concat()
            },
        ),
    ),
    // `queue.declare` on a channel of its own, which the broker closes if it fails.
    (
        OTHER_PORT,
        (
            L7Protocol::Amqp,
            |id| amqp(1, id, b"\0\x32\0\x0a\0\0\x01q\0\0\0\0\0"),
            |id, fails| match fails {
                true => amqp(1, id, b"\0\x14\0\x28\x01\x94\x02no\0\x32\0\x0a"),
                false => amqp(1, id, b"\0\x32\0\x0b\x01q\0\0\0\0\0\0\0\0"),
            },
        ),
    ),
    (
        OTHER_PORT,
        (
            L7Protocol::Nats,
            |id| format!("PUB a _INBOX.{id} 0\r\n\r\n").into_bytes(),
            |id, fails| match fails {
                true => format!("HMSG _INBOX.{id} 1 16 16\r\nNATS/1.0 503\r\n\r\n\r\n").into_bytes(),
                false => format!("MSG _INBOX.{id} 1 0\r\n\r\n").into_bytes(),
            },
        ),
    ),
    (
        9_000,
        (
            L7Protocol::FastCgi,
            |id| {
                let begin = fastcgi(1, id, &[0, 1, 1, 0, 0, 0, 0, 0]);
                let parameters = fastcgi(4, id, b"\x0b\x02REQUEST_URI/a");
                [begin, parameters, fastcgi(4, id, b""), fastcgi(5, id, b"")].concat()
            },
            |id, fails| {
                let output = if fails { b"Status: 500\r\n\r\n" } else { b"Status: 200\r\n\r\n" };
                [fastcgi(6, id, output), fastcgi(3, id, &[0; 8])].concat()
            },
        ),
    ),
];

/// Protocols whose responses come in the order of their requests, with their ports.
const PIPELINED: [(u16, Exchange); 6] = [
    (
        80,
        (
            L7Protocol::Http1,
            |_| b"GET /a HTTP/1.1\r\n\r\n".to_vec(),
            |_, fails| if fails { OK.replace("200 OK", "500 Error").into() } else { OK.into() },
        ),
    ),
    (
        6_379,
        (
            L7Protocol::Redis,
            |_| b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n".to_vec(),
            |_, fails| if fails { b"-ERR no\r\n".to_vec() } else { b"$1\r\nx\r\n".to_vec() },
        ),
    ),
    (
        11_211,
        (
            L7Protocol::Memcached,
            |_| b"get k\r\n".to_vec(),
            |_, fails| if fails { b"SERVER_ERROR no\r\n".to_vec() } else { b"END\r\n".to_vec() },
        ),
    ),
    (
        3_306,
        (
            L7Protocol::MySql,
            |_| mysql(0, b"\x03insert into t values (1)"),
            |_, fails| match fails {
                true => mysql(1, b"\xff\x26\x04#23000Duplicate entry"),
                false => mysql(1, &[0, 0, 0, 2, 0, 0, 0]),
            },
        ),
    ),
    (
        5_432,
        (
            L7Protocol::PostgreSql,
            |_| postgresql(b'Q', b"delete from t\0"),
            |_, fails| postgresql_result(fails),
        ),
    ),
    // The extended protocol: the first request prepares the statement that all of them execute.
    (
        5_432,
        (
            L7Protocol::PostgreSql,
            |id| {
                let parse = if id == 1 { postgresql(b'P', b"s\0delete from t\0\0\0") } else { Vec::new() };
                let bind = postgresql(b'B', b"\0s\0\0\0\0\0\0\0");
                [parse, bind, postgresql(b'E', &[0; 5]), postgresql(b'S', b"")].concat()
            },
            |id, fails| {
                let parsed = if id == 1 { postgresql(b'1', b"") } else { Vec::new() };
                [parsed, postgresql(b'2', b""), postgresql_result(fails)].concat()
            },
        ),
    ),
];

/// Three requests as a server that responds at once sees them, as their client does, and as they may appear
/// on the wire. Negative numbers are responses.
const ORDERS: [[i8; 6]; 3] = [[1, -1, 2, -2, 3, -3], [1, 2, 3, -1, -2, -3], [1, 2, -1, 3, -2, -3]];
const OVERTAKING: [i8; 6] = [1, 2, -2, 3, -3, -1];

/// Checks that each request gets its own response, of which the second fails. Returns the request IDs.
fn check_order(port: u16, exchange: Exchange, order: [i8; 6]) -> Vec<u64> {
    check_order_on(TestConnection::tcp(port), exchange, order)
}

fn check_order_on(mut connection: TestConnection, exchange: Exchange, order: [i8; 6]) -> Vec<u64> {
    let (protocol, request, response) = exchange;
    for (time, step) in (0..).zip(order) {
        match step.unsigned_abs() {
            id if step > 0 => connection.client(time, request(id)),
            id => connection.server(time, response(id, id == 2)),
        };
    }
    let time = |step: i8| order.iter().position(|other| *other == step).unwrap() as u64;
    let expected = [1, 2, 3].map(|id| (protocol, id == 2, Some(time(-id) - time(id))));
    let found = |row: &BoxedRequestRecord| (row.protocol, row.has_failed(), row.response_duration);
    connection.records.sort_by_key(|record| record.start_time);
    assert_eq!(connection.records.iter().map(found).collect::<Vec<_>>(), expected, "{order:?}");
    connection.records.iter().map(|record| record.request_id).collect()
}

#[test]
fn concurrent_requests_are_matched_in_any_order() {
    for order in ORDERS.into_iter().chain([OVERTAKING]) {
        for exchange in CONCURRENT {
            assert_eq!(check_order(OTHER_PORT, exchange, order), [1, 2, 3], "{:?} {order:?}", exchange.0);
        }
        for (port, exchange) in MULTIPLEXED {
            check_order(port, exchange, order);
        }
    }
}

#[test]
fn pipelined_requests_are_matched_in_the_order_of_any_observer() {
    for order in ORDERS {
        for (port, exchange) in PIPELINED {
            check_order(port, exchange, order);
        }
    }
}

#[test]
fn amqp_confirms_are_matched_in_any_order() {
    let exchange: Exchange = (
        L7Protocol::Amqp,
        |_| amqp_publish(),
        |id, fails| amqp(1, 1, &[0, 60, 0, if fails { 120 } else { 80 }, 0, 0, 0, 0, 0, 0, 0, id, 0]),
    );
    for order in ORDERS.into_iter().chain([OVERTAKING]) {
        check_order_on(amqp_with_confirms(), exchange, order);
    }
}

/// A TDS client waits for each response, so all observers see the same order.
#[test]
fn tds_requests_are_matched_one_at_a_time() {
    let exchange: Exchange = (
        L7Protocol::SqlServer,
        |_| tds(1, &[&TDS_HEADERS[..], b"C\0O\0M\0M\0I\0T\0"].concat()),
        |_, fails| tds(4, &[&[0xfd, 2 * u8::from(fails)][..], &[0; 11]].concat()),
    );
    check_order(OTHER_PORT, exchange, ORDERS[0]);
}

#[test]
fn a_long_response_is_reported_when_its_last_byte_arrives() {
    let body = [0; 50_000];
    let thrift = [sized(&[b"\x82\x21\x01\x01m\0"]), sized(&[b"\x82\x41\x01\x01m", &body])];
    for [request, response] in [[dubbo(0xc2, 0, 1, b""), dubbo(2, 20, 1, &body)], thrift] {
        for split in [100, response.len()] {
            let mut connection = TestConnection::tcp(OTHER_PORT);
            connection.client(1, &request).server(2, &response[..split]).server(3, &response[split..]);
            let ends: Vec<_> = connection.records.iter().map(|record| record.end_time).collect();
            assert_eq!(ends, [if split == 100 { 3 } else { 2 }]);
        }
    }
}

#[test]
fn a_reused_id_does_not_shift_responses_to_earlier_requests() {
    let (_, request, response) = CONCURRENT[6];
    let mut connection = TestConnection::tcp(OTHER_PORT);
    connection.client(1, request(0)).client(10, request(0)).server(12, response(0, false));
    connection.check(&["m m Request Unknown 0 -", "m m Session Normal 0 2"]);
}

#[test]
fn one_way_traffic_keeps_its_protocol_after_a_gap() {
    let mut connection = TestConnection::tcp(OTHER_PORT);
    connection.client(0, "PUB a 1\r\nx\r\n").after_gap(Direction::ToServer, 1, 9, b"tail of a payload\r\n");
    for time in 2..100 {
        connection.client(time, "PUB a 1\r\nx\r\n");
    }
    connection.ended_by(Direction::ToServer, 100).check(&["PUB a Request Normal 0 -"; 99]);
    assert_eq!(connection.parser.take_losses().resyncs, 1);
}

#[test]
fn kafka_produce_without_acknowledgment_is_not_a_timeout() {
    let request = sized(&[b"\0\0\0\x02\0\0\0\x01\0\x04shop\0\0\0\0\0\0\0\0\0\x01\0\x01t\0\0\0\0"]);
    let mut connection = TestConnection::tcp(OTHER_PORT);
    connection.client(1, request).ended_by(Direction::ToServer, 9).check(&["Produce t Request Normal 0 -"]);
}

#[test]
fn compressed_mongodb_requests_are_timed_and_never_time_out() {
    let compressed = |id, response_to| mongodb(id, response_to, 2012, b"\xdd\x07\0\0\x01\0\0\0\x01x");
    let mut connection = TestConnection::tcp(OTHER_PORT);
    connection.client(1, compressed(1, 0)).server(3, compressed(9, 1)).client(4, compressed(2, 0));
    connection.ended_by(Direction::ToServer, 9);
    connection.check(&["OP_COMPRESSED  Session Unknown 0 2", "OP_COMPRESSED  Request Unknown 0 -"]);
}

#[test]
fn dubbo_reads_the_trace_context_from_attachments_and_not_from_arguments() {
    let call = |attachments: &[u8]| {
        let arguments = b"C\x01P\x91\x01a`\x01\xc3\xa9H\x02b3\x05aa-aaZ\"HZ";
        let body = [&b"\x052.0.2\x01S\x011\x01m\0"[..], arguments, attachments].concat();
        let mut connection = TestConnection::tcp(OTHER_PORT);
        connection.client(1, dubbo(0x82, 0, 1, &body)).check(&["m S/m Request Normal 0 -"]);
        connection.records[0].texts.trace_id().to_owned()
    };
    assert_eq!([call(b"HZ"), call(b"H\x01k\x91\x02b3\x05bb-bbZ")], ["", "bb"]);
}

#[test]
fn grpc_with_dubbo_headers_is_triple() {
    let block = b"\x83\x86\x04\x06/a.S/m\x0f\x10\x10application/grpc\0\x14tri-consumer-appname\x04shop";
    let request = [&[0, 0, block.len() as u8, 1, 5, 0, 0, 0, 1][..], block].concat();
    let mut connection = TestConnection::tcp(OTHER_PORT);
    connection.client(1, request).server(2, b"\0\0\x10\x01\x05\0\0\0\x01\x88\0\x0bgrpc-status\x010");
    assert_eq!(connection.check(&["m /a.S/m Session Normal 0 1"]).records[0].protocol, L7Protocol::Triple);
}

#[test]
fn memcached_quiet_commands_do_not_shift_replies() {
    let mut connection = TestConnection::tcp(11_211);
    connection.client(1, "mg a v q\r\nmg b v q\r\nmn\r\nincr c 1\r\n").server(2, "VA 2\r\nMN\r\nMN\r\n7\r\n");
    connection.check(&[
        "mg mg a Request Normal 0 -",
        "mg mg b Request Normal 0 -",
        "mn mn Session Normal 0 1",
        "incr incr c Session Normal 0 1",
    ]);
}

fn amqp(kind: u8, channel: u8, body: &[u8]) -> Vec<u8> {
    [&[kind, 0, channel][..], &sized(&[body]), &[0xce]].concat()
}

fn amqp_publish() -> Vec<u8> {
    [amqp(1, 1, b"\0\x3c\0\x28\0\0\x01e\0\0"), amqp(2, 1, &[0; 14])].concat()
}

/// A connection whose channel 1 is open and in confirm mode.
fn amqp_with_confirms() -> TestConnection {
    let mut connection = TestConnection::tcp(OTHER_PORT);
    connection.client(0, amqp(1, 1, b"\0\x14\0\x0a\0")).server(0, amqp(1, 1, b"\0\x14\0\x0b\0\0\0\0"));
    connection.client(1, amqp(1, 1, b"\0\x55\0\x0a\x01"));
    connection.check(&["channel.open  Session Normal 0 0", "confirm.select  Request Normal 0 -"]);
    connection.records.clear();
    connection
}

#[test]
fn amqp_does_not_wait_for_confirms_that_it_cannot_expect() {
    let mut joined_late = TestConnection::tcp(OTHER_PORT);
    joined_late.client(1, amqp(1, 1, b"\0\x55\0\x0a\x01")).client(2, amqp_publish());
    joined_late.check(&["confirm.select  Request Normal 0 -", "basic.publish e Request Normal 0 -"]);
    let mut closed = amqp_with_confirms();
    closed.client(2, amqp_publish()).client(3, amqp(1, 1, b"\0\x14\0\x28\0\xc8\0\0\0\0\0"));
    closed.server(4, amqp(1, 1, b"\0\x14\0\x29"));
    closed.check(&["basic.publish e Request Unknown 0 -", "channel.close  Session Normal 0 1"]);
}

#[test]
fn amqp_confirms_cover_several_messages_of_their_channel() {
    let confirm = |channel, method, tag| amqp(1, channel, &[0, 60, 0, method, 0, 0, 0, 0, 0, 0, 0, tag, 1]);
    let mut connection = amqp_with_confirms();
    connection.client(2, amqp_publish().repeat(3));
    connection.server(3, confirm(2, 80, 3)).server(4, confirm(1, 80, 2)).server(5, confirm(1, 120, 3)).check(
        &[
            "basic.publish e Session Normal 0 2",
            "basic.publish e Session Normal 0 2",
            "basic.publish e Session ServerError 0 3",
        ],
    );
}

#[test]
fn tds_prepared_statements_are_named_and_can_be_canceled() {
    let call = |procedure: u8, rest: &[u8]| {
        tds(3, &[&TDS_HEADERS[..], &[0xff, 0xff, procedure, 0, 0, 0], rest].concat())
    };
    let text = |text: &str| {
        let units: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        [&b"\0\0\xe7\x40\x1f\x09\x04\xd0\0\x34"[..], &[units.len() as u8, 0], &units].concat()
    };
    let done = [&[0xfe][..], &[0; 12]].concat();
    let mut connection = TestConnection::tcp(OTHER_PORT);
    connection.client(1, call(13, &[b"\0\x01\x26\x04\0".to_vec(), text(""), text("SELECT 1")].concat()));
    connection.server(2, tds(4, &[&b"\xac\0\0\0\x01\0\0\0\0\0\0\x26\x04\x04\x07\0\0\0"[..], &done].concat()));
    connection
        .client(3, call(12, b"\0\0\x26\x04\x04\x07\0\0\0"))
        .client(8, tds(6, b""))
        .server(9, tds(4, &done));
    connection.check(&["RPC SELECT ? Session Normal 0 1", "RPC SELECT ? Request Timeout 0 5"]);
}

#[test]
fn data_in_topic_names_is_masked() {
    for (subject, resource, endpoint) in [
        ("orders.42.paid", "orders.42.paid", "PUB orders.*.paid"),
        ("user.9f86d081884c7d659a2feaa0c55ad015.login", "user.*.login", "PUB user.*.login"),
        ("joe.doe@example.com", "?", "PUB ?"),
    ] {
        let mut connection = TestConnection::tcp(OTHER_PORT);
        let texts = &connection.client(1, format!("PUB {subject} 0\r\n\r\n")).records[0].texts;
        assert_eq!((texts.request_resource(), texts.endpoint()), (resource, endpoint));
    }
}

#[test]
fn long_polls_with_lost_responses_make_room_for_new_requests() {
    let join = |id: u32| sized(&[&[0, 11, 0, 0], &id.to_be_bytes(), b"\0\x04shop\0\x01g"]);
    let mut connection = TestConnection::tcp(OTHER_PORT);
    for id in 0..4_096 {
        connection.client(1, join(id));
    }
    connection.parser.mark_uncertain();
    connection.client(2, join(5_000)).server(3, sized(&[&5_000u32.to_be_bytes(), &[0; 2]]));
    connection.check(&["JoinGroup g Request Unknown 0 -", "JoinGroup g Session Normal 0 -"]);
}

#[test]
fn thrift_service_names_need_not_be_identifiers() {
    let mut connection = TestConnection::tcp(OTHER_PORT);
    connection.client(1, b"\x82\x21\x01\x07a-b/c:m\0").server(2, b"\x82\x41\x01\x01m\0");
    connection.check(&["m a-b/c/m Session Normal 0 1"]);
}

#[test]
fn nats_payloads_and_jetstream_housekeeping_are_not_messages() {
    let mut connection = TestConnection::tcp(OTHER_PORT);
    connection.client(0, "PUB a 0\r\n\r\n");
    for text in ["sub total due now\n", "sub total due\r\n", "SUB TOTAL IS DUE NOW\r\n"] {
        connection.after_gap(Direction::ToServer, 1, 9, text.as_bytes());
    }
    connection.client(2, "PUB $JS.ACK.s.c.1 _INBOX.a 0\r\n\r\nPUB $JS.FC.s.c.1 0\r\n\r\n");
    connection.server(3, "MSG _INBOX.a 1 0\r\n\r\n").finish().check(&["PUB a Request Normal 0 -"]);
}

#[test]
fn memcached_replies_are_matched_after_quiet_commands_and_configurations() {
    let mut connection = TestConnection::tcp(11_211);
    connection.client(1, "config get cluster\r\n").server(2, "CONFIG cluster 0 6\r\n1\nh|1\n\r\nEND\r\n");
    connection.client(3, "ms k 1 q\r\nx\r\nget k\r\n").server(4, "NS\r\nVALUE k 0 1\r\ny\r\nEND\r\n");
    connection.check(&[
        "config config Session Normal 0 1",
        "ms ms k Request Normal 0 -",
        "get get k Session Normal 0 1",
    ]);
}

#[test]
fn legacy_mongodb_replies_fail_by_their_flag_or_as_commands() {
    let status = |collection: &[u8], flags: u8| {
        let query = [b"\0\0\0\0db.", collection, &[0; 9], b"\x0f\0\0\0\x10ping\0\x01\0\0\0\0"].concat();
        let reply = [&[flags][..], &[0; 19], b"\x0a\0\0\0\x08ok\0\0\0"].concat();
        let mut connection = TestConnection::tcp(OTHER_PORT);
        connection.client(1, mongodb(1, 0, 2004, &query)).server(2, mongodb(9, 1, 1, &reply));
        connection.records[0].status
    };
    assert_eq!(status(b"jobs", 0), ResponseStatus::Normal);
    assert_eq!([status(b"jobs", 2), status(b"$cmd", 0)], [ResponseStatus::ClientError; 2]);
}

#[test]
fn lookalikes_are_not_detected() {
    let websocket = b"\x82\x21\x0a\x05alice\x12\x18see you at noon tomorrow";
    for (port, payload, protocol) in [
        (OTHER_PORT, &websocket[..], L7Protocol::Thrift),
        (9_092, b"\0\0\0\x0a\0\0\0\x05\0\0\0\0\0\0", L7Protocol::Kafka),
        (OTHER_PORT, b"set counter 1 ex 60\r\n", L7Protocol::Memcached),
    ] {
        let mut connection = TestConnection::tcp(port);
        for time in 0..50 {
            assert_ne!(connection.server(time, payload).parser.protocol(), protocol);
        }
    }
}

fn check_unknown(port: u16, payloads: &[&[u8]]) {
    let mut connection = TestConnection::tcp(port);
    for (at, payload) in payloads.iter().cycle().take(24).enumerate() {
        connection.send([Direction::ToServer, Direction::ToClient][at % 2], 1, payload, payload.len());
    }
    assert_eq!(connection.parser.protocol(), L7Protocol::Unknown, "{payloads:?}");
    assert!(payloads[0].len() < 10 || port != OTHER_PORT || connection.parser.is_over(), "{payloads:?}");
}

#[test]
fn opaque_traffic_stays_unknown() {
    // A run of ones is a valid HTTP/2 header block.
    for byte in (0..=u8::MAX).filter(|byte| *byte != 1) {
        check_unknown(OTHER_PORT, &[&[byte; 100]]);
        check_unknown(OTHER_PORT, &[&[byte]]);
    }
    for text in ["ping", "pong\n", "hello", "get\n", "set a b\r\n", "SSH-2.0-OpenSSH_9.2\r\n", "PING\r\n"] {
        check_unknown(OTHER_PORT, &[text.as_bytes()]);
    }
    check_unknown(OTHER_PORT, &[&[0xfe, 0xed, 0, 1, 2, 3, 4, 5, 6, 7]]);
    // ClickHouse's native protocol shares its port with FastCGI: the greetings, a query, data and a ping.
    let hello =
        [&b"\0\x11ClickHouse client\x18\x08\xb3\xa9\x03\0\x07default\0"[..], b"\0\x0aClickHouse\x18\x08"];
    check_unknown(9_000, &hello);
    check_unknown(
        9_000,
        &[b"\x01\0\x01\0\0\x090.0.0.0:0\0\0\0\0\0\0\0\0\x01", b"\x01\0\x01\0\x02\xff\xff\xff\xff\0\x01\0"],
    );
    check_unknown(9_000, &[b"\x04"]);
}
