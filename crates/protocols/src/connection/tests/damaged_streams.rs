//! Invariants under data loss: a fully captured request is matched with its own response, and no request is
//! ever matched with another's. The only exemption is the exchange right after a gap, because its start is
//! uncertain.
//!
//! Each connection has several exchanges with messages of up to 100 KB, split randomly into transfers. Some
//! transfers are lost and some are truncated.

use std::sync::Arc;

use metaflow_schema::enums::L7Type;
use proptest::prelude::*;

use crate::{BoxedRequestRecord, Config, ConnectionParser, Direction, RequestRecord, Segment, Transport};

/// Generates requests and responses for a protocol. Each request has its number in its text, and each
/// response in its code or result; some responses are long and have no number.
struct ProtocolFixture {
    port: u16,
    /// The alternating messages that precede the first exchange.
    opening: fn() -> Vec<Vec<u8>>,
    request: fn(number: usize, size: usize) -> Vec<u8>,
    response: fn(number: usize, size: usize) -> Vec<u8>,
    /// Extracts the number from a request record's response.
    response_number: fn(&RequestRecord) -> Option<usize>,
}

const FIXTURES: [ProtocolFixture; 5] = [HTTP1, HTTP2, REDIS, MYSQL, POSTGRESQL];

/// Even-numbered responses are long; the others carry their number.
fn is_long(number: usize) -> bool {
    number.is_multiple_of(2)
}

fn by_code(record: &RequestRecord) -> Option<usize> {
    usize::try_from(record.response_code).ok()?.checked_sub(400)
}

const HTTP1: ProtocolFixture = ProtocolFixture {
    port: 80,
    opening: Vec::new,
    request: |number, size| {
        let head = size.min(10_000);
        let rest = size - head;
        format!(
            "POST /id{number}z HTTP/1.1\r\nCookie: {}\r\nContent-Length: {rest}\r\n\r\n{}",
            "x".repeat(head),
            "GET / HTTP/1.1\n".repeat(rest / 15 + 1).get(..rest).unwrap_or_default()
        )
        .into_bytes()
    },
    response: |number, size| {
        let code = 400 + number;
        let body = "x".repeat(size);
        if number % 3 == 0 {
            let chunk = format!("{size:x}\r\n{body}\r\n");
            let chunk = if size == 0 { "" } else { &chunk };
            format!("HTTP/1.1 {code} X\r\nTransfer-Encoding: chunked\r\n\r\n{chunk}0\r\n\r\n").into_bytes()
        } else {
            format!("HTTP/1.1 {code} X\r\nContent-Length: {size}\r\n\r\n{body}").into_bytes()
        }
    },
    response_number: by_code,
};

fn frames(stream: usize, block: &[u8], size: usize) -> Vec<u8> {
    let frame = |kind: u8, flags: u8, payload: &[u8]| {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags], &(stream as u32).to_be_bytes(), payload].concat()
    };
    let body = vec![b'x'; size];
    let data: Vec<u8> = body.chunks(16_000).flat_map(|part| frame(0, 0, part)).collect();
    [frame(1, 4, block), data, frame(0, 1, b"")].concat()
}

/// Every path and status is added to the header table, and the host refers to the first entry added.
const HTTP2: ProtocolFixture = ProtocolFixture {
    port: 8080,
    opening: || {
        let settings = b"\0\0\x06\x04\0\0\0\0\0\0\x03\0\0\0\x64";
        vec![[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &settings[..]].concat(), settings.to_vec()]
    },
    request: |number, size| {
        let path = format!("/id{number}z");
        let host: &[u8] = if number == 0 { b"\x41\x04shop" } else { &[0xbe + number as u8] };
        let path = [&[0x44, path.len() as u8], path.as_bytes()].concat();
        // The host is added before the first path.
        frames(2 * number + 1, &[&[0x83, 0x86], host, &path].concat(), size)
    },
    response: |number, size| {
        let status = format!("\x48\x03{}", 400 + number);
        frames(2 * number + 1, status.as_bytes(), size)
    },
    response_number: by_code,
};

const REDIS: ProtocolFixture = ProtocolFixture {
    port: 6379,
    opening: Vec::new,
    request: |number, size| {
        let key = format!("id{number}z");
        let value = "*1\r\n$4\r\nPING\r\n".repeat(size / 14);
        let line = format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${}\r\n{value}\r\n", key.len(), value.len());
        line.into_bytes()
    },
    response: |number, size| {
        if is_long(number) {
            format!("${}\r\n{}\r\n", size / 5 * 5, "+OK\r\n".repeat(size / 5)).into_bytes()
        } else {
            format!("-ERR a{number}\r\n").into_bytes()
        }
    },
    response_number: |record| record.texts.response_exception().strip_prefix("ERR a")?.parse().ok(),
};

fn packet(sequence: usize, body: &[u8]) -> Vec<u8> {
    let length = (body.len() as u32).to_le_bytes();
    [&length[..3], &[sequence as u8], body].concat()
}

const MYSQL: ProtocolFixture = ProtocolFixture {
    port: 3306,
    opening: Vec::new,
    request: |number, size| {
        packet(0, format!("\x03select a from id{number}z where b = '{}'", "x".repeat(size)).as_bytes())
    },
    response: |number, size| {
        if is_long(number) {
            let column = b"\x03def\0\0\0\x01?\0\x0c\x3f\0\0\0\0\0\xfd\x80\0\0\0\0";
            let row = [&[100][..], &[b'1'; 100]].concat();
            let mut bodies = vec![&[1][..], column, b"\xfe\0\0\x02\0"];
            bodies.extend(std::iter::repeat_n(&row[..], size / 101));
            bodies.push(b"\xfe\0\0\x02\0");
            bodies.iter().enumerate().flat_map(|(at, body)| packet(at + 1, body)).collect()
        } else {
            packet(1, &[&[0xff], &(400 + number as u16).to_le_bytes()[..], b"#42000no"].concat())
        }
    },
    response_number: by_code,
};

fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    [&[kind][..], &(body.len() as u32 + 4).to_be_bytes(), body].concat()
}

const POSTGRESQL: ProtocolFixture = ProtocolFixture {
    port: 5432,
    opening: || {
        let login = b"\0\0\0\x15\0\x03\0\0user\0joe\0\0\0\0\0".to_vec();
        vec![login, [message(b'R', &[0; 4]), message(b'Z', b"I")].concat()]
    },
    request: |number, size| {
        let value = vec![b'Q'; size];
        let bind = [b"\0\0\0\0\0\x01", &(size as u32).to_be_bytes()[..], &value, b"\0\0"].concat();
        let parse = format!("\0select a from id{number}z where b = $1\0\0\0");
        let rest = [message(b'E', &[0; 5]), message(b'S', b"")].concat();
        [message(b'P', parse.as_bytes()), message(b'B', &bind), rest].concat()
    },
    response: |number, size| {
        let row = message(b'D', &[&b"\0\x01\0\0\0\x64"[..], &[b'Z'; 100]].concat());
        let tag = format!("SELECT {}\0", 400 + number);
        let begin = [message(b'1', b""), message(b'2', b"")].concat();
        [begin, row.repeat(size / 111), message(b'C', tag.as_bytes()), message(b'Z', b"I")].concat()
    },
    response_number: |record| {
        record.texts.response_result().strip_prefix("SELECT ")?.parse::<usize>().ok()?.checked_sub(400)
    },
};

/// What happens to a transfer.
#[derive(Debug, Clone, Copy)]
enum Fate {
    Whole,
    Lost,
    /// Only this many bytes were captured.
    Cut(usize),
}

#[derive(Debug, Clone)]
struct Transfer {
    size: usize,
    fate: Fate,
}

fn transfer() -> impl Strategy<Value = Transfer> {
    let fate = prop_oneof![
        12 => Just(Fate::Whole),
        1 => Just(Fate::Lost),
        2 => (0usize..20_000).prop_map(Fate::Cut),
    ];
    (prop_oneof![1usize..100, 1usize..70_000], fate).prop_map(|(size, fate)| Transfer { size, fate })
}

/// Request and response sizes for an exchange, mostly small.
fn exchange() -> impl Strategy<Value = (usize, usize)> {
    let size = || prop_oneof![3 => 0usize..200, 1 => 0usize..100_000];
    (size(), size())
}

struct LossyConnection {
    conversation: ConnectionParser,
    records: Vec<BoxedRequestRecord>,
    next: [u32; 2],
    gap: [bool; 2],
    time: u64,
}

impl LossyConnection {
    /// Sends the bytes in the given transfers and returns whether all of them were captured.
    fn send(&mut self, side: usize, mut rest: &[u8], transfers: &mut dyn Iterator<Item = Transfer>) -> bool {
        let direction = [Direction::ToServer, Direction::ToClient][side];
        let mut is_whole = true;
        self.time += 1;
        while !rest.is_empty() {
            let Transfer { size, fate } =
                transfers.next().unwrap_or(Transfer { size: 70_000, fate: Fate::Whole });
            let (bytes, after) = rest.split_at(size.min(rest.len()));
            let tcp_seq = self.next[side];
            self.next[side] = tcp_seq.wrapping_add(bytes.len() as u32);
            rest = after;
            let captured = match fate {
                Fate::Whole => bytes.len(),
                Fate::Lost => {
                    (self.gap[side], is_whole) = (true, false);
                    continue;
                }
                Fate::Cut(captured) => captured.min(bytes.len()),
            };
            is_whole &= captured == bytes.len();
            let segment = Segment {
                timestamp: self.time,
                direction,
                tcp_seq,
                payload: &bytes[..captured],
                payload_length: bytes.len() as u32,
                gap: std::mem::take(&mut self.gap[side]),
                is_turn: false,
            };
            self.conversation.segment(&segment, &mut self.records);
        }
        is_whole
    }
}

/// Extracts the number from a request's text.
fn request_number(record: &RequestRecord) -> Option<usize> {
    let text = record.texts.request_resource();
    text.split("id").nth(1)?.split('z').next()?.parse().ok()
}

fn check(
    fixture: &ProtocolFixture,
    groups: &[Vec<(usize, usize)>],
    transfers: Vec<Transfer>,
) -> Result<(), TestCaseError> {
    let mut line = LossyConnection {
        conversation: ConnectionParser::new(Transport::Tcp, fixture.port, &Arc::new(Config::default())),
        records: Vec::new(),
        next: [77, u32::MAX - 1_000],
        gap: [false; 2],
        time: 0,
    };
    for (at, turn) in (fixture.opening)().iter().enumerate() {
        line.send(at % 2, turn, &mut std::iter::empty());
    }
    let (mut number, mut transfers, mut whole) = (0, transfers.into_iter(), Vec::new());
    // The first exchange is intact so that the protocol is detected.
    for group in [&vec![(0, 0)]].into_iter().chain(groups) {
        let mut undamaged = std::iter::empty();
        let transfers: &mut dyn Iterator<Item = Transfer> =
            if number == 0 { &mut undamaged } else { &mut transfers };
        let numbers = number..number + group.len();
        number = numbers.end;
        let turn = |message: fn(usize, usize) -> Vec<u8>, side: usize| -> Vec<u8> {
            let sizes = group.iter().map(|sizes| [sizes.0, sizes.1][side]);
            numbers.clone().zip(sizes).flat_map(|(number, size)| message(number, size)).collect()
        };
        // After a loss, a side is parsed again once its peer has sent something.
        let is_certain = line.gap == [false; 2];
        let requests = line.send(0, &turn(fixture.request, 0), transfers);
        let responses = line.send(1, &turn(fixture.response, 1), transfers);
        if requests && responses && is_certain {
            whole.extend(numbers);
        }
    }
    line.conversation.finish(None, &mut line.records);
    let pairs: Vec<_> = line
        .records
        .iter()
        .filter(|record| record.l7_type == L7Type::Session)
        .map(|record| (request_number(record), (fixture.response_number)(record)))
        .collect();
    for (sent, response_number) in &pairs {
        prop_assert!(sent.is_none() || response_number.is_none() || sent == response_number, "{pairs:?}");
    }
    for number in whole {
        let is_it = |pair: &&(Option<usize>, Option<usize>)| {
            pair.0 == Some(number) || (pair.0.is_none() && pair.1 == Some(number))
        };
        prop_assert_eq!(pairs.iter().filter(is_it).count(), 1, "{} of {}: {:?}", number, fixture.port, pairs);
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn intact_requests_are_matched_despite_other_losses(
        which in 0..FIXTURES.len(),
        groups in proptest::collection::vec(proptest::collection::vec(exchange(), 1..4), 1..12),
        transfers in proptest::collection::vec(transfer(), 0..60),
    ) {
        check(&FIXTURES[which], &groups, transfers)?;
    }
}

/// A long system call is often truncated between two parts of a request, such as a command's arguments.
#[test]
fn parsing_recovers_after_truncation_at_any_offset() {
    let groups = [vec![(20, 20), (20, 20)], vec![(5, 5)], vec![(5, 5), (5, 5)]];
    for fixture in FIXTURES {
        let length = (fixture.request)(1, 20).len() + (fixture.request)(2, 20).len();
        for captured in 1..length {
            let cut = Transfer { size: length, fate: Fate::Cut(captured) };
            check(&fixture, &groups, vec![cut]).unwrap_or_else(|error| panic!("cut at {captured}: {error}"));
        }
    }
}

/// Checks that a connection with these transfers, and then intact ones, has no wrong pair.
#[track_caller]
fn check_transfers(fixture: &ProtocolFixture, groups: &[&[(usize, usize)]], transfers: &[(usize, Fate)]) {
    let groups: Vec<_> = groups.iter().map(|group| group.to_vec()).collect();
    let transfers = transfers.iter().map(|&(size, fate)| Transfer { size, fate }).collect();
    check(fixture, &groups, transfers).unwrap_or_else(|error| panic!("{error}"));
}

const REST: usize = 70_000;

#[test]
fn http1_request_with_a_lost_end_does_not_get_a_later_response() {
    let (request, response) = ((HTTP1.request)(1, 0).len(), |number| (HTTP1.response)(number, 0).len());
    let transfers =
        [(request + 30, Fate::Whole), (REST, Fate::Lost), (response(1) + response(2), Fate::Whole)];
    check_transfers(&HTTP1, &[&[(0, 0); 3]], &transfers);
}

#[test]
fn postgresql_response_does_not_end_with_that_of_a_missed_request() {
    let (request, response) = ((POSTGRESQL.request)(1, 0).len(), (POSTGRESQL.response)(1, 500).len());
    let responses = [(response + 4, Fate::Cut(150)), (REST, Fate::Whole)];
    for requests in [&[(REST, Fate::Cut(request))][..], &[(request + 3, Fate::Whole), (REST, Fate::Lost)]] {
        check_transfers(&POSTGRESQL, &[&[(0, 500), (0, 0)]], &[requests, &responses].concat());
    }
}

#[test]
fn postgresql_response_does_not_end_with_that_of_the_next_turn() {
    let transfers = [(REST, Fate::Whole), (REST, Fate::Cut(150)), (REST, Fate::Lost)];
    check_transfers(&POSTGRESQL, &[&[(0, 500)], &[(0, 0)]], &transfers);
}

#[test]
fn mysql_response_does_not_end_with_the_error_of_a_missed_request() {
    let request = (MYSQL.request)(2, 0).len();
    let first = [(REST, Fate::Whole); 2];
    let second = [(request, Fate::Whole), (REST, Fate::Lost), (300, Fate::Cut(5))];
    check_transfers(&MYSQL, &[&[(0, 0)], &[(0, 1_000), (0, 0)]], &[&first[..], &second].concat());
}

/// Ten bytes from the middle of two frame headers are a valid DATA frame.
#[test]
fn http2_does_not_resume_at_data_of_an_unknown_stream() {
    let transfers = [(REST, Fate::Whole), (16, Fate::Lost), (10, Fate::Whole)];
    check_transfers(&HTTP2, &[&[(0, 0); 2], &[(0, 0)]], &transfers);
}
