//! A panic in a parser costs only its connection.

use super::*;

struct Panicking;

impl Parser for Panicking {
    fn parse(&mut self, _: &Context<'_>, _: &Segment<'_>, _: &mut Vec<Message>) -> Progress {
        panic!("parse")
    }

    fn told(&mut self, _: Direction, _: u32, _: &[HeaderField<'_>], _: bool) {
        panic!("told")
    }

    fn finish(&mut self, _: &Context<'_>, _: &mut Vec<Message>) {
        panic!("finish")
    }
}

#[test]
fn a_parser_that_panics_ends_its_conversation_and_is_counted() {
    const REQUEST: &str = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";
    let calls: [fn(&mut Talker); 4] = [
        |talker| _ = talker.client(2, REQUEST),
        |talker| talker.conversation.told(Direction::ToServer, 1, &[], false),
        |talker| talker.conversation.begin_anew(&mut Vec::new()),
        |talker| talker.conversation.finish(None, &mut Vec::new()),
    ];
    for call in calls {
        let mut talker = Talker::tcp(80);
        talker.client(1, REQUEST);
        let State::Talking(talk) = &mut talker.conversation.state else { panic!("HTTP is not detected") };
        talk.parser = Box::new(Panicking);
        call(&mut talker);
        assert!(talker.conversation.is_over());
        assert_eq!(crate::watchdog::take_caught_panics(), 1);
    }
    let mut other = Talker::tcp(80);
    other.client(1, REQUEST).server(2, "HTTP/1.1 204 No Content\r\n\r\n");
    assert_eq!(other.sessions.len(), 1);
}

#[test]
fn a_payload_of_nothing_but_proxy_headers_does_not_overflow_the_stack() {
    assert!(Talker::tcp(80).client(1, "PROXY \r\n".repeat(100_000)).sessions.is_empty());
}
