//! Tests that a parser panic affects only its own connection.

use super::*;

struct Panicking;

impl Parser for Panicking {
    fn parse(&mut self, _: &Context<'_>, _: &Segment<'_>, _: &mut Vec<Message>) -> Progress {
        std::panic::panic_any(DeliberatePanic)
    }

    fn on_reported_headers(&mut self, _: Direction, _: u32, _: &[HeaderField<'_>], _: bool) {
        std::panic::panic_any(DeliberatePanic)
    }

    fn finish(&mut self, _: &Context<'_>, _: &mut Vec<Message>) {
        std::panic::panic_any(DeliberatePanic)
    }
}

#[test]
fn parser_panic_stops_its_connection_and_is_counted() {
    const REQUEST: &str = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
    let calls: [fn(&mut TestConnection); 4] = [
        |connection| _ = connection.client(2, REQUEST),
        |connection| connection.parser.on_reported_headers(Direction::ToServer, 1, &[], false),
        |connection| connection.parser.resume_after_gap(&mut Vec::new()),
        |connection| connection.parser.finish(None, &mut Vec::new()),
    ];
    for call in calls {
        let mut connection = TestConnection::tcp(80);
        connection.client(1, REQUEST);
        let State::Parsing(parsing) = &mut connection.parser.state else { panic!("HTTP is not detected") };
        parsing.parser = Box::new(Panicking);
        call(&mut connection);
        assert!(connection.parser.is_over());
        assert_eq!(crate::take_caught_panics(), 1);
    }
    let mut other = TestConnection::tcp(80);
    other.client(1, REQUEST).server(2, "HTTP/1.1 204 No Content\r\n\r\n");
    assert_eq!(other.records.len(), 1);
}

#[test]
fn a_payload_of_nothing_but_proxy_headers_does_not_overflow_the_stack() {
    assert!(TestConnection::tcp(80).client(1, "PROXY \r\n".repeat(100_000)).records.is_empty());
}
