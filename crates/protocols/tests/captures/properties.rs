//! Properties that hold for any input: parsers do not panic, their output is bounded, and it does not depend
//! on how a stream is segmented.

use std::sync::{Arc, LazyLock};

use metaflow_protocols::{
    Config, ConnectionParser, Direction, ParseLosses, RequestRecord, Segment, Text, Transport,
};
use metaflow_schema::enums::L7Type;
use proptest::prelude::*;

use crate::replay::{Payload, captures, payloads};

/// Connections from our own captures, and handwritten ones for cases that the clients do not produce.
static RECORDED: LazyLock<Vec<Connection>> = LazyLock::new(|| {
    let captures = [
        "dns",
        "dns_tcp",
        "http1",
        "http2",
        "mysql",
        "mysql_compressed",
        "mysql_prepared",
        "postgresql",
        "postgresql_prepared",
        "redis",
        "tls",
    ];
    let handmade = [
        (80, handmade_http()),
        (6379, handmade_redis()),
        (8080, handmade_http2()),
        (5432, handmade_postgresql()),
    ];
    let recorded = captures.iter().flat_map(|name| connections(&format!("testdata/{name}.pcap")));
    recorded
        .chain(handmade.map(|(port, turns)| Connection { transport: Transport::Tcp, port, turns }))
        .collect()
});

/// All connections in `testdata/peers`.
static PEERS: LazyLock<Vec<Connection>> = LazyLock::new(|| {
    let all = captures("testdata/peers").into_iter().flat_map(|capture| connections(&capture));
    all.filter(|connection| !connection.turns.is_empty()).collect()
});

/// The first connection of some third-party captures.
static CORPUS: LazyLock<Vec<Connection>> = LazyLock::new(|| {
    let captures = [
        "dns/dns.pcap",
        "dns/nxdomain.pcap",
        "http/httpv1.pcap",
        "http/client-ip.pcap",
        "http/istio-tcp-frag.pcap",
        "http/h2c_ascii.pcap",
        "http/grpc-unary.pcap",
        "http/grpc-server-stream.pcap",
        "mysql/large-response.pcap",
        "mysql/mysql-database.pcap",
        "mysql/mysql-exec.pcap",
        "mysql/mysql-statement-id.pcap",
        "mysql/mysql-table-select.pcap",
        "mysql/mysql-use.pcap",
        "mysql/partial-packet-compressed.pcap",
        "redis/redis-debug.pcap",
        "postgre/prepare_stat.pcap",
        "postgre/error.pcap",
        "amqp/amqp2.pcap",
        "dubbo/dubbo-sw8.pcap",
        "kafka/00-produce-v9.pcap",
        "mongo/mongo-msg.pcap",
        "mqtt/mqtt_roundtrip.pcap",
        "nats/nats-nrpc1.pcap",
        "pulsar/pulsar-consumer.pcap",
        "rocketmq/rocketmq-consumer-otel.pcap",
        "rocketmq/rocketmq-producer-skywalking.pcap",
    ];
    let first = |capture: &&str| connections(capture).into_iter().find(|found| !found.turns.is_empty());
    captures.iter().map(|capture| first(capture).expect("a connection with payload")).collect()
});

#[derive(Debug, Clone)]
struct Connection {
    transport: Transport,
    /// The server's port.
    port: u16,
    turns: Vec<Turn>,
}

/// What one side sends before the other responds.
#[derive(Clone)]
struct Turn {
    direction: Direction,
    bytes: Vec<u8>,
}

impl std::fmt::Debug for Turn {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let start = self.bytes[..self.bytes.len().min(1_000)].escape_ascii();
        write!(formatter, "{:?}, {} bytes: {start}", self.direction, self.bytes.len())
    }
}

/// The connections in a capture, in order of their first packet.
fn connections(capture: &str) -> Vec<Connection> {
    let mut rest = payloads(capture);
    let mut found = Vec::new();
    while let Some(&Payload { source: client, destination: server, transport, .. }) = rest.first() {
        let is_own = |payload: &mut Payload| {
            [payload.source, payload.destination].iter().all(|end| [client, server].contains(end))
        };
        let mut turns: Vec<Turn> = Vec::new();
        for payload in rest.extract_if(.., is_own).filter(|payload| !payload.bytes.is_empty()) {
            let direction = if payload.source == client { Direction::ToServer } else { Direction::ToClient };
            match turns.last_mut() {
                Some(turn) if turn.direction == direction => turn.bytes.extend(payload.bytes),
                _ => turns.push(Turn { direction, bytes: payload.bytes }),
            }
        }
        found.push(Connection { transport, port: server.1, turns });
    }
    found
}

fn turns(texts: &[&str]) -> Vec<Turn> {
    let direction = |at: usize| if at.is_multiple_of(2) { Direction::ToServer } else { Direction::ToClient };
    let turn =
        |(at, text): (usize, &&str)| Turn { direction: direction(at), bytes: text.as_bytes().to_vec() };
    texts.iter().enumerate().map(turn).collect()
}

fn handmade_http() -> Vec<Turn> {
    turns(&[
        "POST /a?token=x HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nabcd\r\n0\r\n\r\nHEAD /b \
         HTTP/1.1\r\n\r\nGET /c/1 HTTP/1.1\r\n\r\n",
        "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 11\r\n\r\nhello worldHTTP/1.1 200 \
         OK\r\nContent-Length: 99\r\n\r\nHTTP/1.1 500 Oh\r\nTransfer-Encoding: \
         chunked\r\n\r\nc;x\r\n0123456789ab\r\n0\r\nT: 1\r\n\r\n",
        "\r\nGET /last HTTP/1.0\r\nb3: aa-bb\r\n\r\n",
        "HTTP/1.0 404 No\r\n\r\nuntil the end",
    ])
}

/// Covers an upgrade, pushed responses, split header blocks, message streams, resets, and header table
/// references.
fn handmade_http2() -> Vec<Turn> {
    turns(&[
        "GET /a HTTP/1.1\r\nHost: h\r\nUpgrade: h2c\r\n\r\n",
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: h2c\r\n\r\n\0\0\x06\x04\0\0\0\0\0\0\x03\0\0\0\x64\
         \0\0\x0d\x01\x04\0\0\0\x01\x48\x03404\x0f\x0d\x012\x0f\x10\x01x\0\0\x02\0\x01\0\0\0\x01no",
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\
         \0\0\x1b\x01\x04\0\0\0\x03\x44\x06/s.S/m\x5f\x10application/grpc\x3e\
         \0\0\x0c\0\x01\0\0\0\x03\0\0\0\0\x01x\0\0\0\0\x01y\
         \0\0\x04\x01\0\0\0\0\x05\x44\x02/b\0\0\x03\x09\x04\0\0\0\x05\x41\x01h",
        "\0\0\x05\x01\x04\0\0\0\x03\x48\x03200\
         \0\0\x03\0\0\0\0\0\x03\0\0\0\0\0\x09\0\0\0\0\0\x03\0\x01x\0\0\0\0\x01z\
         \0\0\x10\x01\x05\0\0\0\x03\x40\x0bgrpc-status\x0213\0\0\x04\x03\0\0\0\0\x05\0\0\0\x07",
    ])
}

fn handmade_redis() -> Vec<Turn> {
    turns(&[
        "*1\r\n$4\r\nPING\r\n*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$5\r\nvalue\r\nget k\r\n",
        "+PONG\r\n-OOM no\r\n*2\r\n*2\r\n:1\r\n$2\r\nab\r\n%1\r\n+a\r\n_\r\n",
        "*2\r\n$4\r\nAUTH\r\n$6\r\nsecret\r\n",
        ">2\r\n+x\r\n:1\r\n+OK\r\n",
    ])
}

fn handmade_postgresql() -> Vec<Turn> {
    turns(&[
        "\0\0\0\x15\0\x03\0\0user\0joe\0\0\0\0\0",
        "R\0\0\0\x08\0\0\0\0S\0\0\0\x08a\0b\0Z\0\0\0\x05I",
        "P\0\0\0\x15s\0select $1, 'x'\0D\0\0\0\x07Ss\0S\0\0\0\x04",
        "1\0\0\0\x04t\0\0\0\x06\0\0n\0\0\0\x04Z\0\0\0\x05I",
        "B\0\0\0\x0d\0s\0\0\0\0\0\0\0E\0\0\0\x09\0\0\0\0\0\
         B\0\0\0\x0d\0x\0\0\0\0\0\0\0E\0\0\0\x09\0\0\0\0\0S\0\0\0\x04",
        "2\0\0\0\x04D\0\0\0\x0b\0\x01\0\0\0\x01xC\0\0\0\x0dSELECT \
         1\0E\0\0\0\x16SERROR\0C42601\0Mx\0\0Z\0\0\0\x05I",
        "Q\0\0\0\x16copy t from stdin\0",
        "G\0\0\0\x08\0\0\x01\0",
        "d\0\0\0\x06a\nc\0\0\0\x04",
        "C\0\0\0\x0bCOPY 1\0Z\0\0\0\x05I",
    ])
}

/// How turns are split into segments.
struct Cutter<'a> {
    /// Segment sizes, used cyclically.
    cuts: &'a [usize],
    /// Maximum number of captured bytes per segment.
    snap: usize,
    /// One in this many segments is lost.
    lost_every: usize,
}

const WHOLE: Cutter<'static> = Cutter { cuts: &[], snap: usize::MAX, lost_every: 0 };

fn parse(
    transport: Transport,
    port: u16,
    turns: &[Turn],
    cutter: &Cutter<'_>,
) -> (Vec<RequestRecord>, ParseLosses) {
    let mut conversation = ConnectionParser::new(transport, port, &Arc::new(Config::default()));
    let mut sessions = Vec::new();
    let mut cuts = cutter.cuts.iter().copied().cycle();
    let (mut next, mut gap, mut count) = ([77u32, u32::MAX - 100], [false; 2], 0);
    for (time, turn) in turns.iter().enumerate() {
        let side = turn.direction as usize;
        let mut rest = &turn.bytes[..];
        while !rest.is_empty() {
            let (bytes, after) = rest.split_at(cuts.next().unwrap_or(rest.len()).clamp(1, rest.len()));
            let tcp_seq = next[side];
            next[side] = next[side].wrapping_add(bytes.len() as u32);
            rest = after;
            count += 1;
            if cutter.lost_every > 0 && count % cutter.lost_every == 0 {
                gap[side] = true;
                continue;
            }
            let segment = Segment {
                timestamp: time as u64,
                direction: turn.direction,
                tcp_seq,
                payload: &bytes[..bytes.len().min(cutter.snap)],
                payload_length: bytes.len() as u32,
                gap: std::mem::take(&mut gap[side]),
                is_turn: false,
            };
            conversation.segment(&segment, &mut sessions);
        }
        conversation.expire(time as u64, &mut sessions);
    }
    conversation.expire(u64::MAX, &mut sessions);
    conversation.finish(None, &mut sessions);
    // ConnectionParser contains panics, so they would not fail the test otherwise.
    assert_eq!(metaflow_protocols::take_caught_panics(), 0, "a parser panicked");
    (sessions.into_iter().map(|session| *session).collect(), conversation.take_losses())
}

/// Checks that there are no more sessions than messages can fit in these bytes, and that their strings are
/// bounded.
fn check_bounds(turns: &[Turn], sessions: &[RequestRecord]) -> Result<(), TestCaseError> {
    let bytes: usize = turns.iter().map(|turn| turn.bytes.len()).sum();
    prop_assert!(sessions.len() <= bytes / 3 + 1, "{} sessions of {bytes} bytes", sessions.len());
    for session in sessions {
        let texts = &session.texts;
        let long = [Text::RequestResource, Text::Endpoint, Text::Result, Text::Exception];
        prop_assert!(long.iter().all(|text| texts.get(*text).len() <= 3 * 4096), "{session:?}");
        let short = [
            texts.request_type(),
            texts.request_domain(),
            texts.trace_id(),
            texts.span_id(),
            texts.user_agent(),
            texts.referer(),
        ];
        prop_assert!(short.iter().all(|text| text.len() <= 1024), "{session:?}");
    }
    Ok(())
}

fn transport() -> impl Strategy<Value = Transport> {
    prop_oneof![Just(Transport::Tcp), Just(Transport::Udp)]
}

fn port() -> impl Strategy<Value = u16> {
    prop_oneof![Just(53), Just(80), Just(3306), Just(6379), Just(5432), Just(9999)]
}

/// Fragments that the parsers recognize, mixed with random bytes.
fn chunk() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        proptest::collection::vec(any::<u8>(), 0..60),
        proptest::sample::select(vec![
            &b"GET / HTTP/1.1\r\n"[..],
            b"HTTP/1.1 200 OK\r\n",
            b"Content-Length: 18446744073709551615\r\n",
            b"Transfer-Encoding: chunked\r\n",
            b"\r\n",
            b"fffffffffffffff\r\n",
            b"*3\r\n",
            b"$3\r\nGET\r\n",
            b"$-1\r\n",
            b"*1\r\n",
            b"$9999999999999\r\n",
            b"\x01\0\0\0\x0e",
            b"\x07\0\0\x01\0\0\0\x02\0\0\0",
            b"\x0c\0\0\0\x16select ? + 1",
            b"\x0c\0\0\x01\0\x01\0\0\0\xff\xff\xff\xff\0\0\0",
            b"\x0b\0\0\0\x17\x01\0\0\0\0\x01\0\0\0\0",
            b"\x01\0\0\x01\xfa",
            b"\xff\xff\xff\0\x03",
            b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x01a\xc0\x0c\0\x01\0\x01",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
            b"\0\0\x04\x01\x05\0\0\0\x01\x82\x84\x86\xbe",
            b"\0\0\x01\x01\x04\0\0\0\x01\x3f",
            b"\0\0\x06\x01\0\0\0\0\x03\x44\x02/b\x3f\xff",
            b"\0\0\x04\x09\x04\0\0\0\x03\x41\x01h\xc0",
            b"\0\0\x08\0\x08\0\0\0\x01\x02\0\0\0\0\xff\0\0",
            b"\0\0\x04\x03\0\0\0\0\x01\0\0\0\x08",
            b"\0\0\x01\x01\x05\0\0\0\x01\x88",
            b"Q\0\0\0\x0dselect 1\0",
            b"P\0\0\0\x10\0select 1\0\0\0",
            b"B\0\0\0\x0c\0\0\0\0\0\0\0\0E\0\0\0\x09\0\0\0\0\0",
            b"S\0\0\0\x04",
            b"Z\0\0\0\x05I",
            b"C\0\0\0\x0dSELECT 1\0",
            b"D\x3f\xff\xff\xff",
        ])
        .prop_map(<[u8]>::to_vec),
    ]
}

fn any_turns() -> impl Strategy<Value = Vec<Turn>> {
    let turn =
        (any::<bool>(), proptest::collection::vec(chunk(), 1..12)).prop_map(|(to_server, chunks)| Turn {
            direction: if to_server { Direction::ToServer } else { Direction::ToClient },
            bytes: chunks.concat(),
        });
    proptest::collection::vec(turn, 1..8)
}

/// One of the connections, with some bytes overwritten.
fn damaged(connections: &'static [Connection]) -> impl Strategy<Value = Connection> {
    let damage = proptest::collection::vec(any::<(prop::sample::Index, prop::sample::Index, u8)>(), 1..12);
    (prop::sample::select(connections), damage).prop_map(|(mut connection, damage)| {
        for (turn, offset, byte) in damage {
            let bytes = &mut turn.get_mut(&mut connection.turns).bytes;
            let offset = offset.index(bytes.len());
            // Corrupting the start of a message does the most harm.
            bytes[if byte % 2 == 0 { offset } else { offset % 16 }] = byte;
        }
        connection
    })
}

/// The fields of a [`Cutter`] that truncates and loses segments.
fn lossy_capture() -> impl Strategy<Value = (Vec<usize>, usize, usize)> {
    (segment_sizes(), 20usize..3000, 0usize..20)
}

/// One of the connections that can be split anywhere. That excludes datagrams, and TLS, which is only
/// detected if the record header and the handshake type arrive in one segment.
fn stream(connections: &[Connection]) -> impl Strategy<Value = Connection> {
    let is_stream = |connection: &&Connection| {
        connection.transport == Transport::Tcp && !metaflow_protocols::begins_tls(&connection.turns[0].bytes)
    };
    prop::sample::select(connections.iter().filter(is_stream).cloned().collect::<Vec<_>>())
}

fn segment_sizes() -> impl Strategy<Value = Vec<usize>> {
    prop_oneof![proptest::collection::vec(1usize..40, 1..40), proptest::collection::vec(1usize..3000, 1..40)]
}

fn check_survival(connection: &Connection, cutter: &Cutter<'_>) -> Result<(), TestCaseError> {
    let Connection { transport, port, turns } = connection;
    check_bounds(turns, &parse(*transport, *port, turns, cutter).0)
}

fn check_segmentation(connection: &Connection, cuts: &[usize]) -> Result<(), TestCaseError> {
    let Connection { transport, port, turns } = connection;
    let whole = parse(*transport, *port, turns, &WHOLE);
    prop_assert!(!whole.0.is_empty());
    let split = parse(*transport, *port, turns, &Cutter { cuts, ..WHOLE });
    prop_assert!(
        whole == split,
        "{:?}",
        whole.0.iter().zip(&split.0).find(|(one, other)| one != other).ok_or((whole.1, split.1))
    );
    Ok(())
}

fn check_pairs(connection: &Connection, lossy: &Cutter<'_>) -> Result<(), TestCaseError> {
    let pairs = |cutter: &Cutter<'_>| {
        let (sessions, _) = parse(connection.transport, connection.port, &connection.turns, cutter);
        let paired = sessions.into_iter().filter(|session| session.l7_type == L7Type::Session);
        // The start of a response may be lost, so it is identified by its turn.
        let turn = |session: &RequestRecord| session.response_duration.or(session.waiting_duration);
        paired.map(|session| (session.req_tcp_seq, turn(&session))).collect::<Vec<_>>()
    };
    let all = pairs(&WHOLE);
    for pair in pairs(lossy) {
        // A Thrift message whose frame length was lost is still a message.
        let framed = (pair.0.wrapping_sub(4), pair.1);
        prop_assert!(all.contains(&pair) || all.contains(&framed), "{pair:?} is not in {all:?}");
    }
    Ok(())
}

/// Its small correlation IDs are common within messages, so a mistake needs many more cases to show.
#[test]
fn losses_do_not_mispair_kafka_requests() {
    let mut all = connections("testdata/peers/kafka.pcap");
    for Connection { turns, .. } in &mut all {
        turns.truncate(turns.iter().take_while(|turn| turn.bytes.len() < 1_000).count());
    }
    let (mut random, mut wrong) = (fastrand::Rng::with_seed(1), vec![]);
    for case in 0..KAFKA_CASES {
        let (connection, size_max) = (&all[case % all.len()], [40, 40, 400][case % 3]);
        let cuts = Vec::from_iter((0..random.usize(1..40)).map(|_| random.usize(1..size_max)));
        let (snap, lost_every) = (random.usize(20..400), random.usize(0..20));
        if let Err(error) = check_pairs(connection, &Cutter { cuts: &cuts, snap, lost_every }) {
            wrong.push(format!("{} {cuts:?} {snap} {lost_every}: {error}", case % all.len()));
        }
    }
    assert!(wrong.is_empty(), "{} cases:\n{}", wrong.len(), wrong.join("\n"));
}

const KAFKA_CASES: usize = 15_000;

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn any_bytes_are_survived(
        transport in transport(),
        port in port(),
        turns in any_turns(),
        cuts in proptest::collection::vec(1usize..200, 1..8),
        snap in 1usize..200,
        lost_every in 0usize..20,
    ) {
        let (sessions, _) = parse(transport, port, &turns, &Cutter { cuts: &cuts, snap, lost_every });
        check_bounds(&turns, &sessions)?;
    }

    #[test]
    fn damaged_connections_are_survived(
        connection in damaged(&RECORDED),
        (cuts, snap, lost_every) in lossy_capture(),
    ) {
        check_survival(&connection, &Cutter { cuts: &cuts, snap, lost_every })?;
    }

    #[test]
    fn damaged_corpus_connections_are_survived(
        connection in damaged(&CORPUS),
        (cuts, snap, lost_every) in lossy_capture(),
    ) {
        check_survival(&connection, &Cutter { cuts: &cuts, snap, lost_every })?;
    }

    #[test]
    fn segmentation_changes_nothing(connection in stream(&RECORDED), cuts in segment_sizes()) {
        check_segmentation(&connection, &cuts)?;
    }

    #[test]
    fn damaged_peer_connections_are_survived(
        connection in damaged(&PEERS),
        (cuts, snap, lost_every) in lossy_capture(),
    ) {
        check_survival(&connection, &Cutter { cuts: &cuts, snap, lost_every })?;
    }

    #[test]
    fn segmentation_of_peers_changes_nothing(connection in stream(&PEERS), cuts in segment_sizes()) {
        check_segmentation(&connection, &cuts)?;
    }

    #[test]
    fn losses_do_not_mispair_requests_of_peers(
        connection in stream(&PEERS),
        (cuts, snap, lost_every) in lossy_capture(),
    ) {
        check_pairs(&connection, &Cutter { cuts: &cuts, snap, lost_every })?;
    }

    #[test]
    fn segmentation_of_corpus_changes_nothing(connection in stream(&CORPUS), cuts in segment_sizes()) {
        check_segmentation(&connection, &cuts)?;
    }
}
