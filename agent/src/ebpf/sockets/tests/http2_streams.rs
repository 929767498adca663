//! HTTP/2 streams that goroutines pass to one another.

use super::*;

/// The connection preface followed by an empty SETTINGS frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// `GET http /` with END_STREAM.
fn get(stream: u8) -> Vec<u8> {
    [&[0, 0, 3, 1, 5, 0, 0, 0, stream][..], &[0x82, 0x86, 0x84]].concat()
}

/// Status 200 with END_STREAM.
fn ok(stream: u8) -> [u8; 10] {
    [0, 0, 1, 1, 5, 0, 0, 0, stream, 0x88]
}

#[test]
fn streams_of_a_connection_are_distinguished() {
    let mut host = Host::new();
    host.open(101);
    host.open(3);
    let task = |coroutine| Task { pid: 2, thread: 20, coroutine };
    // One coroutine reads for all streams and hands each to another, which spawns a third for it.
    host.coroutine = 1;
    host.transfer(101, 20, IoDirection::In, PREFACE);
    host.transfer(101, 20, IoDirection::In, &[get(1), get(3)].concat());
    for stream in [1, 3] {
        host.event(Event::HandOver { task: task(1), object: stream, stream: stream as u32 });
    }
    for stream in [3, 1] {
        host.event(Event::TakeOver { task: task(2), object: stream, stream: 0 });
        host.event(Event::Spawn { task: task(2), child: 10 + stream });
    }
    let mut outgoing = Vec::new();
    for stream in [1, 3] {
        host.coroutine = 10 + stream;
        host.transfer(3, 20, IoDirection::Out, GET);
        host.transfer(3, 20, IoDirection::In, OK);
        outgoing.push(host.call().correlation_ids);
    }
    host.coroutine = 4;
    host.transfer(101, 20, IoDirection::Out, &ok(3));
    host.transfer(101, 20, IoDirection::Out, &ok(1));
    let (third, first) = (host.call(), host.call());
    assert_eq!((first.record.request_id, third.record.request_id), (1, 3));
    assert_eq!(outgoing, [first.correlation_ids, third.correlation_ids]);
    assert_ne!(first.correlation_ids, third.correlation_ids);
}

#[test]
fn streams_written_together_keep_their_own_certainty() {
    let mut host = Host::new();
    [101, 3].into_iter().for_each(|socket| host.open(socket));
    let task = |coroutine| Task { pid: 2, thread: 20, coroutine };
    host.coroutine = 9;
    host.transfer(3, 20, IoDirection::Out, PREFACE);
    host.coroutine = 1;
    host.transfer(101, 20, IoDirection::In, GET);
    host.event(Event::Spawn { task: task(1), child: 11 });
    for (caller, stream) in [(11, 1), (11, 3), (1, 5)] {
        host.event(Event::HandOver { task: task(caller), object: 0xa, stream: 0 });
        host.event(Event::TakeOver { task: task(9), object: 0xa, stream });
    }
    host.coroutine = 9;
    host.transfer(3, 20, IoDirection::Out, &[get(1), get(3), get(5)].concat());
    host.transfer(3, 20, IoDirection::In, &[ok(1), ok(3), ok(5)].concat());
    let is_heuristic = [(); 3].map(|()| host.call().source == SyscallTraceSource::EventLoop);
    assert_eq!(is_heuristic, [false, true, false]);
}

#[test]
fn window_update_does_not_start_a_request() {
    let (settings, window) = ([0, 0, 0, 4, 1, 0, 0, 0, 0], [0, 0, 4, 8, 0, 0, 0, 0, 0, 0, 1, 0, 0]);
    let mut host = Host::new();
    [101, 3].into_iter().for_each(|socket| host.open(socket));
    host.transfer(101, 20, IoDirection::In, &[PREFACE, &get(1)].concat());
    host.transfer(101, 20, IoDirection::Out, &settings);
    host.transfer(101, 20, IoDirection::In, &window);
    host.transfer(3, 20, IoDirection::Out, GET);
    host.transfer(3, 20, IoDirection::In, OK);
    host.transfer(101, 20, IoDirection::Out, &ok(1));
    let (outgoing, served) = (host.call(), host.call());
    assert_eq!(outgoing.correlation_ids, served.correlation_ids);
}

#[test]
fn streams_arriving_with_the_handshake_are_distinguished() {
    let hello: &[u8] = &[0x16, 3, 1, 0, 5, 1, 2, 3, 4, 5];
    let record: &[u8] = &[0x17, 3, 3, 0, 5];
    let mut host = Host::new();
    host.open(101);
    host.open(3);
    let task = |coroutine| Task { pid: 2, thread: 20, coroutine };
    host.transfer(101, 20, IoDirection::In, hello);
    // The reader coroutine gets both requests from the TLS library's buffer before the socket is known.
    host.coroutine = 1;
    host.plain(0xa, 20, IoDirection::In, host.now(), &[PREFACE, &get(1), &get(3)].concat());
    let mut outgoing = Vec::new();
    for stream in [1, 3_u8] {
        host.event(Event::HandOver { task: task(1), object: stream.into(), stream: stream.into() });
        host.event(Event::TakeOver { task: task(2), object: stream.into(), stream: 0 });
        host.event(Event::Spawn { task: task(2), child: 10 + u64::from(stream) });
        host.coroutine = 10 + u64::from(stream);
        host.transfer(3, 20, IoDirection::Out, GET);
        host.transfer(3, 20, IoDirection::In, OK);
        outgoing.push(host.call().correlation_ids);
    }
    host.coroutine = 4;
    for stream in [1, 3] {
        let entered = host.now();
        host.transfer(101, 20, IoDirection::Out, record);
        host.plain(0xa, 20, IoDirection::Out, entered, &ok(stream));
    }
    let (first, third) = (host.call(), host.call());
    assert_eq!((first.record.request_id, third.record.request_id), (1, 3));
    assert_eq!(outgoing, [first.correlation_ids, third.correlation_ids]);
    assert_ne!(first.correlation_ids, third.correlation_ids);
}

#[test]
fn streams_read_while_server_sends_settings_are_distinguished() {
    for greets_first in [true, false] {
        read_while_server_sends_settings(greets_first);
    }
}

fn read_while_server_sends_settings(greets_first: bool) {
    let record: &[u8] = &[0x17, 3, 3, 0, 5];
    let mut host = Host::new();
    [101, 3].into_iter().for_each(|socket| host.open(socket));
    let task = |coroutine| Task { pid: 2, thread: 20, coroutine };
    // One coroutine reads the client's preface. The rest arrived with it, and another coroutine gets it from
    // the TLS library's buffer.
    host.coroutine = 7;
    let greet = |host: &mut Host| {
        let entered = host.now();
        host.transfer(101, 20, IoDirection::In, record);
        host.plain(0xa, 20, IoDirection::In, entered, &PREFACE[..24]);
    };
    if greets_first {
        greet(&mut host);
    }
    let sending = host.now();
    host.event(Event::Sending { time: sending, task: task(4), session: 0xa });
    if !greets_first {
        greet(&mut host);
    }
    host.coroutine = 1;
    host.plain(0xa, 20, IoDirection::In, host.now(), &[0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 9]);
    host.plain(0xa, 20, IoDirection::In, host.now(), &get(1));
    host.event(Event::HandOver { task: task(1), object: 1, stream: 1 });
    host.event(Event::TakeOver { task: task(2), object: 1, stream: 0 });
    host.event(Event::Spawn { task: task(2), child: 11 });
    host.coroutine = 4;
    host.transfer(101, 20, IoDirection::Out, record);
    host.plain(0xa, 20, IoDirection::Out, sending, &[0, 0, 0, 4, 0, 0, 0, 0, 0]);
    host.coroutine = 11;
    host.transfer(3, 20, IoDirection::Out, GET);
    host.transfer(3, 20, IoDirection::In, OK);
    host.coroutine = 5;
    let entered = host.now();
    host.transfer(101, 20, IoDirection::Out, record);
    host.plain(0xa, 20, IoDirection::Out, entered, &ok(1));
    let (outgoing, served) = (host.call(), host.call());
    assert_eq!((served.record.request_id, served.record.l7_type), (1, L7Type::Session));
    assert_eq!(outgoing.correlation_ids, served.correlation_ids);
}
