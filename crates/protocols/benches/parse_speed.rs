//! Benchmark: requests per second for each protocol, through the parser alone and with request/response
//! pairing as in the agent. The goal for the HTTP/1 parser alone is 2 million (500 ns per request).
//!
//! The traffic is generated here, so that only the parsers are measured.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::fmt;
use std::sync::Arc;

use divan::Bencher;
use metaflow_protocols::{Config, ConnectionParser, Direction, ParserOnly, Segment, Transport};
use metaflow_schema::enums::L7Protocol;

/// Requests per connection.
const REQUESTS: u32 = 500;

const HTTP_REQUEST: &[u8] =
    b"GET /api/v1/users/42/orders?page=2&size=50 HTTP/1.1\r\nHost: shop.example.com\r\n\
User-Agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36\r\nAccept: application/json\r\n\
Accept-Encoding: gzip, deflate\r\nX-Request-ID: 46364834-4fb8-9692-a5d6-ab638447a787\r\n\
traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01\r\nConnection: keep-alive\r\n\r\n";
const HTTP_RESPONSE: &[u8] =
    b"HTTP/1.1 200 OK\r\nServer: nginx/1.24.0\r\nDate: Sun, 22 Nov 2026 14:00:00 GMT\r\n\
Content-Type: application/json\r\nContent-Length: 32\r\nConnection: keep-alive\r\n\r\n\
{\"orders\":[1,2,3,4,5,6,7,8,9,0]}";
/// A request as browsers and proxies repeat it: most fields are indexes into the static header table, and
/// some are literals. Each round reuses the stream ID, which the parser treats as a new stream.
const HTTP2_REQUEST: &[u8] = b"\0\0\x4a\x01\x05\0\0\0\x01\x82\x86\x04\x20/api/v1/users/42/orders?page=two\
\x01\x10shop.example.com\x0f\x2b\x0bMozilla/5.0\x0f\x04\x03*/*";
const HTTP2_RESPONSE: &[u8] = b"\0\0\x07\x01\x04\0\0\0\x01\x88\x0f\x10\x03a/b\0\0\x20\0\x01\0\0\0\x01\
{\"orders\":[1,2,3,4,5,6,7,8,9,0]}";
const GRPC_REQUEST: &[u8] =
    b"\0\0\x38\x01\x04\0\0\0\x01\x83\x86\x04\x12/shop.Cart/GetCart\x01\x0dcart.svc:7070\
\x0f\x10\x10application/grpc\0\0\x07\0\x01\0\0\0\x01\0\0\0\0\x02ab";
const GRPC_RESPONSE: &[u8] = b"\0\0\x14\x01\x04\0\0\0\x01\x88\x0f\x10\x10application/grpc\
\0\0\x07\0\0\0\0\0\x01\0\0\0\0\x02ab\0\0\x0f\x01\x05\0\0\0\x01\0\x0bgrpc-status\x010";
const REDIS_REQUEST: &[u8] = b"*2\r\n$3\r\nGET\r\n$18\r\nuser_conf_config_1\r\n";
const REDIS_RESPONSE: &[u8] = b"$11\r\nhello world\r\n";
const MYSQL_STATEMENT: &[u8] = b"\x03select id, name from users where id = 42 and kind = 'ab'";
const MYSQL_COLUMN: &[u8] = b"\x03def\0\0\0\x01?\0\x0c\x3f\0\0\0\0\0\xfd\x80\0\0\0\0";
const MYSQL_MARKER: &[u8] = b"\xfe\0\0\x02\0";
/// Execution of a prepared statement, as drivers send it.
const POSTGRESQL_REQUEST: &[u8] = b"P\0\0\0\x3a\0select id, name from users where id = $1 and k = 1\0\0\0\
B\0\0\0\x12\0\0\0\0\0\x01\0\0\0\x0242\0\0E\0\0\0\x09\0\0\0\0\0S\0\0\0\x04";
const POSTGRESQL_RESPONSE: &[u8] =
    b"1\0\0\0\x042\0\0\0\x04T\0\0\0\x1a\0\x01a\0\0\0\0\0\0\0\0\0\0\x19\xff\xff\
\xff\xff\xff\xff\0\0D\0\0\0\x0c\0\x01\0\0\0\x0242C\0\0\0\x0dSELECT 1\0Z\0\0\0\x05I";
const DNS_REQUEST: &[u8] = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x03www\x07example\x03com\0\0\x01\0\x01";
const DNS_RESPONSE: &[u8] = b"\x12\x34\x81\x80\0\x01\0\x01\0\0\0\0\x03www\x07example\x03com\0\0\x01\0\x01\
\xc0\x0c\0\x01\0\x01\0\0\0\x3c\0\x04\x0a\0\0\x01";

/// A typical request and response of a protocol.
struct Case {
    name: &'static str,
    protocol: L7Protocol,
    transport: Transport,
    port: u16,
    request: Vec<u8>,
    response: Vec<u8>,
}

impl fmt::Display for Case {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name)
    }
}

fn cases() -> [Case; 7] {
    let case = |name, protocol, port, request: &[u8], response: &[u8]| {
        let transport = if port == 53 { Transport::Udp } else { Transport::Tcp };
        Case { name, protocol, transport, port, request: request.to_vec(), response: response.to_vec() }
    };
    let row = b"\x0242".as_slice();
    let rows = mysql(1, &[&[1], MYSQL_COLUMN, MYSQL_MARKER, row, MYSQL_MARKER]);
    [
        case("HTTP/1", L7Protocol::Http1, 80, HTTP_REQUEST, HTTP_RESPONSE),
        case("HTTP/2", L7Protocol::Http2, 8080, HTTP2_REQUEST, HTTP2_RESPONSE),
        case("gRPC", L7Protocol::Http2, 8081, GRPC_REQUEST, GRPC_RESPONSE),
        case("Redis", L7Protocol::Redis, 6379, REDIS_REQUEST, REDIS_RESPONSE),
        case("MySQL", L7Protocol::MySql, 3306, &mysql(0, &[MYSQL_STATEMENT]), &rows),
        case("PostgreSQL", L7Protocol::PostgreSql, 5432, POSTGRESQL_REQUEST, POSTGRESQL_RESPONSE),
        case("DNS", L7Protocol::Dns, 53, DNS_REQUEST, DNS_RESPONSE),
    ]
}

/// Encodes MySQL packets with their lengths and sequence numbers.
fn mysql(first: u8, bodies: &[&[u8]]) -> Vec<u8> {
    let packet = |(sequence, body): (u8, &&[u8])| [&[body.len() as u8, 0, 0, sequence][..], body].concat();
    (first..).zip(bodies).flat_map(packet).collect()
}

fn main() {
    divan::main();
}

/// From bytes to messages.
#[divan::bench(args = cases(), sample_count = 500)]
fn parser_alone(bencher: Bencher, case: &Case) {
    let config = Arc::new(Config::default());
    let parser = || ParserOnly::new(case.protocol, case.transport, case.port, &config).unwrap();
    bencher.counter(REQUESTS).with_inputs(parser).bench_local_refs(|parser| {
        let mut messages = 0;
        exchange(case, |segment| messages += parser.segment(segment));
        assert!(messages >= 2 * REQUESTS as usize, "{case}");
    });
}

/// From bytes to request records.
#[divan::bench(args = cases(), sample_count = 500)]
fn with_pairing(bencher: Bencher, case: &Case) {
    let config = Arc::new(Config::default());
    let parser = || ConnectionParser::new(case.transport, case.port, &config);
    let mut records = Vec::with_capacity(4);
    bencher.counter(REQUESTS).with_inputs(parser).bench_local_refs(|parser| {
        let mut paired = 0;
        exchange(case, |segment| {
            parser.segment(segment, &mut records);
            paired += records.iter().filter(|record| record.response_duration == Some(5)).count();
            // Drain records as they are produced, as the flow table does.
            records.clear();
        });
        assert_eq!(paired, REQUESTS as usize, "{case}");
    });
}

/// Detection on a connection with an unknown protocol, until it gives up.
#[divan::bench(args = ["random", "text", "length-prefixed"], sample_count = 500)]
fn unknown_traffic(bencher: Bencher, kind: &str) {
    let config = Arc::new(Config::default());
    let payload = |seed: u32| {
        let random = ring::digest::digest(&ring::digest::SHA256, &seed.to_be_bytes()).as_ref().repeat(4);
        match kind {
            "random" => random,
            "text" => random.iter().map(|byte| b'a' + byte % 26).chain(*b"\r\n").collect(),
            _ => [&[0, 0, 0, 132, 0, 0, 0, seed as u8][..], &random].concat(),
        }
    };
    let payloads: Vec<_> = (0..1_200).map(payload).collect();
    bencher.counter(payloads.len()).bench_local(|| {
        for payloads in payloads.chunks(12) {
            let mut parser = ConnectionParser::new(Transport::Tcp, 7_000, &config);
            for (payload, direction) in
                payloads.iter().zip([Direction::ToServer, Direction::ToClient].iter().cycle())
            {
                let (direction, payload_length) = (*direction, payload.len() as u32);
                let segment = Segment {
                    timestamp: 0,
                    direction,
                    tcp_seq: 0,
                    payload,
                    payload_length,
                    gap: false,
                    is_turn: false,
                };
                parser.segment(&segment, &mut Vec::new());
            }
            assert_eq!(parser.protocol(), L7Protocol::Unknown);
        }
    });
}

/// Passes the requests and responses of one connection to `take`.
fn exchange(case: &Case, mut take: impl FnMut(&Segment<'_>)) {
    for request in 0..REQUESTS {
        let mut segment = |timestamp, direction, payload: &[u8]| {
            let payload_length = payload.len() as u32;
            let tcp_seq = request * payload_length;
            take(&Segment {
                timestamp,
                direction,
                tcp_seq,
                payload,
                payload_length,
                gap: false,
                is_turn: false,
            });
        };
        let time = u64::from(request) * 10;
        segment(time, Direction::ToServer, &case.request);
        segment(time + 5, Direction::ToClient, &case.response);
    }
}
