//! Tests for the verdicts that make the kernel skip data.

use super::*;

#[test]
fn socket_with_unknown_protocol_is_ignored() {
    let mut host = Host::new();
    host.open(1);
    for round in 0..20 {
        let io_direction = if round % 2 == 0 { IoDirection::Out } else { IoDirection::In };
        host.transfer(1, 10, io_direction, &[0xfe, 0xed, 0, 1, 2, 3, 4, 5, 6, 7]);
    }
    assert_eq!(host.sockets.take_verdicts(), [(Host::target(1), SocketVerdict::Ignore)]);
    host.close(1);
    host.sockets.tick(Some(host.now + lifecycle::CLOSED_LINGER_NS), &mut host.calls);
    assert_eq!(host.sockets.take_verdicts(), [(Host::target(1), SocketVerdict::Clear)]);
    assert!(host.sockets.is_empty());
}

#[test]
fn only_the_rest_of_a_long_body_is_skipped() {
    const HEAD: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\n";
    let mut host = Host::new();
    host.open(101);
    host.transfer(101, 20, IoDirection::In, GET);
    host.transfer(101, 20, IoDirection::Out, HEAD);
    let end = 7_000 + HEAD.len() as u32 + 1_000_000;
    let skip = SocketVerdict::Skip { sent: Some(end), received: None };
    assert_eq!(host.sockets.take_verdicts(), [(Host::target(101), skip)]);
    // The kernel reports only lengths, which is not a gap.
    let endpoints = Host::endpoints(101);
    for part in 0..10 {
        let data = Data {
            io_direction: IoDirection::Out,
            task: Task { pid: 2, thread: 20, coroutine: 0 },
            length: 100_000,
            payload: b"",
        };
        let tcp_seq = end - 1_000_000 + part * 100_000;
        host.event(Event::Transfer { time: host.now, socket: 101, endpoints, tcp_seq, data });
    }
    let call = host.call();
    assert_eq!(call.record.status, ResponseStatus::Normal);
    assert_eq!(call.record.response_length, HEAD.len() as u64 + 1_000_000);
    assert_eq!(host.sockets.take_verdicts(), [], "reported once");
    host.seqs.insert((101, IoDirection::Out), end);
    host.transfer(101, 20, IoDirection::In, GET);
    host.transfer(101, 20, IoDirection::Out, OK);
    assert_eq!(host.call().record.response_length, OK.len() as u64);
    assert_eq!(host.sockets.counters().gaps, 0);
    // Short bodies are not worth skipping. After the kernel has lost its verdicts, those that still apply are
    // resent.
    host.sockets.resend_verdicts();
    assert_eq!(host.sockets.take_verdicts(), []);
}
