//! Tests for matching TLS library plaintext with its socket.

use super::*;

const HELLO: &[u8] = &[0x16, 3, 1, 0, 5, 1, 2, 3, 4, 5];
const RECORD: &[u8] = &[0x17, 3, 3, 0, 5];

#[test]
fn plain_text_belongs_to_the_socket_that_the_library_used() {
    let mut host = Host::new();
    host.open(1);
    host.open(2);
    for (socket, thread) in [(1, 10), (2, 11)] {
        host.transfer(socket, thread, IoDirection::Out, HELLO);
    }
    assert_eq!(
        host.sockets.take_verdicts(),
        [1, 2].map(|socket| (Host::target(socket), SocketVerdict::NoPayload))
    );
    for (socket, thread, session) in [(1, 10, 0xa), (2, 11, 0xb)] {
        let entered = host.now;
        host.transfer(socket, thread, IoDirection::Out, RECORD);
        host.plain(session, thread, IoDirection::Out, entered, GET);
    }
    // The response arrives in two calls. The second is served from the library's buffer and reads no socket.
    let entered = host.now;
    host.transfer(1, 10, IoDirection::In, RECORD);
    host.plain(0xa, 10, IoDirection::In, entered, &OK[..10]);
    // Meanwhile the thread uses another socket.
    host.transfer(2, 10, IoDirection::In, RECORD);
    let entered = host.now;
    host.plain(0xa, 10, IoDirection::In, entered, &OK[10..]);
    let call = host.call();
    assert_eq!(call.info.endpoints.server_port, 801);
    // The sequence numbers of the record that carried the request, after the hello, and of the response's
    // first record.
    assert_eq!((call.record.req_tcp_seq, call.record.resp_tcp_seq), (7_010, 7_000));
    assert_eq!(host.sockets.counters(), Counters::default());
    host.plain(0xc, 99, IoDirection::In, host.now, OK);
    host.sockets.tick(Some(host.now + 1_000_000_000), &mut host.calls);
    assert_eq!(host.sockets.counters().unattributed, 1);
}

#[test]
fn response_is_held_until_the_sending_call_returns() {
    let mut host = Host::new();
    host.open(1);
    host.transfer(1, 10, IoDirection::Out, HELLO);
    let entered = host.now;
    let task = Task { pid: 1, thread: 10, coroutine: 0 };
    host.event(Event::Sending { time: entered, task, session: 0xa });
    host.transfer(1, 10, IoDirection::Out, RECORD);
    let ended = host.now;
    // Meanwhile another thread reads the response.
    host.transfer(1, 11, IoDirection::In, RECORD);
    host.plain(0xa, 11, IoDirection::In, ended, OK);
    assert!(host.calls.is_empty());
    host.tick(1);
    host.plain(0xa, 10, IoDirection::Out, entered, GET);
    let call = host.call();
    assert_eq!((call.record.l7_type, call.threads), (L7Type::Session, [10, 11]));
    // The request starts when the call starts, however late its return is reported.
    assert_eq!(call.record.start_time, 1_000_000 + entered / 1_000);
    // A call that does not return holds back the response only briefly.
    host.event(Event::Sending { time: host.now, task, session: 0xa });
    let entered = host.now;
    host.transfer(1, 11, IoDirection::In, RECORD);
    host.plain(0xa, 11, IoDirection::In, entered, OK);
    host.sockets.tick(Some(host.now + 1_000_000_000), &mut host.calls);
    assert_eq!(host.call().record.l7_type, L7Type::Response);
}

#[test]
fn data_arriving_with_the_handshake_waits_for_its_socket() {
    let mut host = Host::new();
    host.open(101);
    host.transfer(101, 20, IoDirection::In, HELLO);
    // A thread that used no socket gets the request from the library's buffer.
    host.plain(0xa, 21, IoDirection::In, host.now, GET);
    // Nothing expires while the agent is lagging, because the next event may already be queued.
    host.sockets.tick(None, &mut host.calls);
    let entered = host.now;
    host.transfer(101, 20, IoDirection::Out, RECORD);
    host.plain(0xa, 20, IoDirection::Out, entered, OK);
    let call = host.call();
    assert_eq!((call.record.l7_type, call.threads), (L7Type::Session, [21, 20]));
    assert_eq!(host.sockets.counters().unattributed, 0);
}

/// Event loops such as Node.js and asyncio read from the socket before calling the library, and write
/// afterward.
#[test]
fn session_at_a_reused_address_gets_its_own_socket() {
    let mut host = Host::new();
    for socket in [101, 102, 103] {
        host.open(socket);
        host.transfer(socket, 20, IoDirection::In, HELLO);
        host.transfer(socket, 20, IoDirection::Out, RECORD);
        for _ in 0..2 {
            host.transfer(socket, 20, IoDirection::In, RECORD);
            host.plain(0xa, 20, IoDirection::In, host.now, GET);
            host.plain(0xa, 20, IoDirection::Out, host.now, OK);
            host.transfer(socket, 20, IoDirection::Out, RECORD);
            let call = host.call();
            assert_eq!(
                (call.info.endpoints.server_port, call.record.l7_type),
                (800 + socket as u16 % 100, L7Type::Session)
            );
        }
        host.close(socket);
    }
    assert_eq!(host.sockets.counters(), Counters::default());
}

fn hello(kind: u8, random: u8) -> Vec<u8> {
    [&[0x16, 3, 3, 0, 27, kind, 0, 0, 23, 3, 3][..], &[random; 21]].concat()
}

fn encrypted(content: u8) -> Vec<u8> {
    [&[0x17, 3, 3, 0, 27][..], &[content; 27]].concat()
}

/// Thread 20 encrypts a record into memory, in a call that began at `entered`.
fn encrypt(host: &mut Host, session: u64, entered: u64, payload: &[u8]) {
    let task = Task { pid: 2, thread: 20, coroutine: 0 };
    let data = Data { io_direction: IoDirection::Out, task, length: payload.len() as u32, payload };
    host.event(Event::Ciphertext { entered, session, data });
}

fn send_in_memory(host: &mut Host, session: u64, plaintext: &[u8], record: &[u8]) {
    let entered = host.now;
    encrypt(host, session, entered, record);
    host.plain(session, 20, IoDirection::Out, entered, plaintext);
}

/// With `has_handshake` unset, the connections are older than the probes.
#[test]
fn sessions_in_memory_belong_to_the_sockets_that_carry_their_ciphertext() {
    for has_handshake in [true, false] {
        let mut host = Host::new();
        for socket in [1, 2, 103] {
            host.open(socket);
        }
        if has_handshake {
            for session in [1, 2] {
                let now = host.now;
                encrypt(&mut host, session, now, &hello(1, session as u8));
            }
            host.transfer(2, 20, IoDirection::Out, &hello(1, 2));
            host.transfer(1, 20, IoDirection::Out, &hello(1, 1));
        }
        // The thread last used the connection of its own client, which is not encrypted.
        host.transfer(103, 20, IoDirection::In, GET);
        send_in_memory(&mut host, 1, GET, &encrypted(11));
        send_in_memory(&mut host, 2, PING, &encrypted(12));
        host.transfer(2, 20, IoDirection::Out, &encrypted(12));
        host.transfer(1, 20, IoDirection::Out, &encrypted(11));
        host.transfer(1, 20, IoDirection::In, &encrypted(21));
        host.transfer(2, 20, IoDirection::In, &encrypted(22));
        host.plain(1, 20, IoDirection::In, host.now, OK);
        host.plain(2, 20, IoDirection::In, host.now, PONG);
        host.transfer(103, 20, IoDirection::Out, OK);
        let sent = if has_handshake { 7_032 } else { 7_000 };
        let calls = [(); 3].map(|()| host.call());
        assert_eq!(
            calls.map(|call| (
                call.info.endpoints.server_port,
                call.record.protocol,
                call.record.req_tcp_seq
            )),
            [(801, L7Protocol::Http1, sent), (802, L7Protocol::Redis, sent), (803, L7Protocol::Http1, 7_000)]
        );
        assert_eq!(host.sockets.counters(), Counters::default());
    }
}

#[test]
fn plaintext_without_evidence_of_its_socket_is_unattributed() {
    let mut host = Host::new();
    for socket in [101, 102] {
        host.open(socket);
        host.transfer(socket, 20, IoDirection::In, RECORD);
    }
    // Either socket may have delivered this.
    host.plain(0xa, 20, IoDirection::In, host.now, GET);
    host.close(101);
    // This session's socket is not observed, so the only one left is not its own.
    send_in_memory(&mut host, 0xb, GET, &encrypted(1));
    host.plain(0xb, 20, IoDirection::In, host.now, OK);
    host.tick(1_000);
    host.sockets.finish(&mut host.calls);
    assert!(host.calls.is_empty());
    assert_eq!(host.sockets.take_unattributed_tls(), FxHashMap::from_iter([(2, 3)]));
}

#[test]
fn request_sent_with_the_end_of_the_handshake_has_one_sequence_number() {
    let mut host = Host::new();
    for (socket, kind) in [(1, 1), (101, 2)] {
        host.open(socket);
        let now = host.now;
        encrypt(&mut host, socket, now, &hello(kind, kind));
        host.transfer(socket, 20, IoDirection::Out, &hello(kind, kind));
    }
    host.transfer(101, 20, IoDirection::In, &hello(1, 1));
    let (change, finished) = (vec![0x14, 3, 3, 0, 1, 1], encrypted(3));
    let (flight, entered) = ([&change[..], &finished].concat(), host.now);
    for output in [&change, &finished, &flight] {
        encrypt(&mut host, 1, entered, output);
    }
    send_in_memory(&mut host, 1, GET, &encrypted(4));
    let bytes = [flight, encrypted(4)].concat();
    host.transfer(1, 20, IoDirection::Out, &bytes);
    host.transfer(101, 20, IoDirection::In, &bytes);
    host.plain(101, 20, IoDirection::In, host.now, GET);
    send_in_memory(&mut host, 101, OK, &encrypted(5));
    host.plain(1, 20, IoDirection::In, host.now, OK);
    assert_eq!([(); 2].map(|()| host.call().record.req_tcp_seq), [7_070; 2]);
}
