//! What enrichers see of HTTP/1, HTTP/2 and gRPC, however the messages are split.

use metaflow_plugin_sdk::abi::{Call, OUTPUT_BYTES_MAX};
use metaflow_plugin_sdk::export::serve_enricher;
use metaflow_plugin_sdk::{Enricher, Exchange, Fields};
use metaflow_protocols::plugin::{Plugin, take_unenriched};
use metaflow_protocols::{Config, Direction, Transport};
use metaflow_schema::attributes;

use crate::connection::{Connection, Installed, bundled};

/// Reports its input. It runs natively, which the ABI allows.
struct Echo;

impl Enricher for Echo {
    const NAME: &str = "echo";

    fn enrich(exchange: &Exchange<'_>, out: &mut Fields<'_>) -> Option<()> {
        let ends = |body: &[u8]| match body.len() {
            ..=20 => body.to_vec(),
            length => format!("{length} bytes").into_bytes(),
        };
        out.attribute("in", ends(exchange.request_body)).attribute("out", ends(exchange.response_body));
        out.attribute("tenant", exchange.request_header("X-Tenant").unwrap_or_default());
        out.attribute("key", exchange.request_header("authorization").unwrap_or_default());
        out.attribute("via", exchange.response_header("via").unwrap_or_default());
        Some(())
    }
}

fn echo() -> Installed {
    let guest = |call: Call, input: &[u8], output: &mut Vec<u8>| {
        output.resize(OUTPUT_BYTES_MAX, 0);
        let length = serve_enricher::<Echo>(call as u32, &mut input.to_vec(), output);
        output.truncate(length);
        Ok(())
    };
    Installed::new(vec![Plugin::new(guest).expect("it is described")])
}

/// The echo for each request so far.
fn seen(connection: &mut Connection) -> Vec<String> {
    connection.parser.finish(None, &mut connection.records);
    let echoed = |attributes| {
        let pairs = attributes::pairs(attributes).filter(|(key, _)| !key.contains('.'));
        pairs.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" ")
    };
    connection.records.iter().map(|record| echoed(record.texts.attributes())).collect()
}

#[track_caller]
fn check(requests: &[u8], responses: &[u8], expected: &[&str]) {
    for size in [1, 2, 3, 5, 7, 11, 17, 29, 64, 1_400, usize::MAX] {
        let config = Config { attribute_headers: vec!["x-tenant".to_owned()], ..Config::default() };
        let mut connection = Connection::new(Transport::Tcp, 80, config);
        requests.chunks(size).for_each(|part| _ = connection.client(part));
        responses.chunks(size).for_each(|part| _ = connection.server(part));
        assert_eq!(seen(&mut connection), expected, "in segments of {size} bytes");
    }
}

#[test]
fn a_code_in_a_successful_response_becomes_an_error() {
    let installed = Installed::new(vec![bundled("example")]);
    let mut connection = Connection::tcp();
    for body in [r#"{"code": 5001, "message": "out of stock"}"#, r#"{"code": 0}"#] {
        connection.client("GET /order HTTP/1.1\r\nX-Tenant: acme\r\n\r\n");
        connection.server(format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len())).server(body);
    }
    let expected = [
        "/order | /order | Session server_error 5001 | out of stock | 39/80 | tenant.id=acme",
        "/order | /order | Session ok 200 | 39/50 | tenant.id=acme",
    ];
    assert_eq!(connection.rows(), expected);
    installed.check_running();
}

#[test]
fn http1_bodies_and_headers_belong_to_their_request() {
    let _installed = echo();
    let long = "x".repeat(5_000);
    let requests = format!(
        "POST /a HTTP/1.1\r\nx-tenant: acme\r\nAuthorization: key\r\nContent-Length: 3\r\n\r\none\
         POST /b HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nt\r\n2\r\nwo\r\n0\r\n\r\n\
         POST /c HTTP/1.1\r\nContent-Length: 5000\r\n\r\n{long}\
         GET /d HTTP/1.1\r\n\r\n"
    );
    let responses = format!(
        "HTTP/1.1 200 OK\r\nVia: proxy\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nun\r\n1\r\no\r\n0\r\n\r\n\
         HTTP/1.1 200 OK\r\nContent-Length: 5000\r\n\r\n{long}\
         HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n\
         HTTP/1.0 200 OK\r\n\r\nlast"
    );
    let expected =
        ["in=one out=uno tenant=acme via=proxy", "in=two out=2048 bytes", "in=2048 bytes", "out=last"];
    check(requests.as_bytes(), responses.as_bytes(), &expected);
}

#[test]
fn a_body_ends_at_the_first_byte_that_was_not_captured() {
    let _installed = echo();
    let mut connection = Connection::tcp();
    connection.client("GET / HTTP/1.1\r\n\r\n").server("HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n");
    assert_eq!(connection.parser.skippable_bytes(Direction::ToClient), 0, "the kernel must copy the start");
    connection.send(Direction::ToClient, b"ab", 2).server("ef");
    assert_eq!(connection.parser.skippable_bytes(Direction::ToClient), 99_994);
    assert_eq!(seen(&mut connection), ["out=ab"]);
}

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
}

fn headers(stream: u8, ends_stream: bool, fields: &[(&str, &str)]) -> Vec<u8> {
    let literal = |(name, value): &(&str, &str)| {
        [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
    };
    frame(1, 4 | u8::from(ends_stream), stream, &fields.iter().flat_map(literal).collect::<Vec<_>>())
}

#[test]
fn http2_and_grpc_bodies_belong_to_their_stream() {
    let _installed = echo();
    let (post, grpc) = ((":method", "POST"), ("content-type", "application/grpc"));
    let requests = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        headers(1, false, &[post, (":path", "/a"), ("x-tenant", "acme")]),
        headers(3, false, &[post, (":path", "/shop.Cart/Add"), grpc]),
        frame(0, 0, 1, b"o"),
        frame(0, 1, 3, b"\0\0\0\0\x03two"),
        frame(0, 9, 1, b"\x02ne\0\0"),
    ];
    let responses = [
        headers(3, false, &[(":status", "200"), grpc]),
        headers(1, false, &[(":status", "200")]),
        frame(0, 0, 3, b"\0\0\0\0\x03d"),
        frame(0, 1, 1, &[b'x'; 5_000]),
        frame(0, 0, 3, b"os"),
        headers(3, true, &[("grpc-status", "0")]),
    ];
    check(&requests.concat(), &responses.concat(), &["in=one out=2048 bytes tenant=acme", "in=two out=dos"]);
}

#[test]
fn memory_for_pending_requests_is_limited_and_the_excess_is_counted() {
    let _installed = echo();
    let request = format!("POST / HTTP/1.1\r\nContent-Length: 2048\r\n\r\n{}", "x".repeat(2_048));
    for (requests, is_too_much) in [(8_200, true), (10, false)] {
        let mut connection = Connection::tcp();
        (0..requests).for_each(|_| _ = connection.client(&request));
        let unenriched = seen(&mut connection).iter().filter(|echo| echo.is_empty()).count();
        assert_eq!((take_unenriched(), unenriched > 0), (unenriched as u64, is_too_much));
    }
}
