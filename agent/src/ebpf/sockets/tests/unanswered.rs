//! Connections that close before the response, and late protocol detection.

use super::*;

#[test]
fn status_of_unanswered_request_depends_on_who_closed() {
    #[track_caller]
    fn check(socket: u64, by_this_end: bool, expected: ResponseStatus) {
        let mut host = Host::new();
        host.open(socket);
        let io_direction = if socket < 100 { IoDirection::Out } else { IoDirection::In };
        host.transfer(socket, 10, io_direction, GET);
        host.tick(5_000);
        host.end(socket, by_this_end);
        host.tick(1_000);
        let record = host.call().record;
        assert_eq!(record.status, expected);
        assert!(record.response_duration >= Some(5_000_000), "{record:?}");
    }
    // As seen by the client's process, then by the server's.
    check(1, true, ResponseStatus::Timeout);
    check(1, false, ResponseStatus::ServerError);
    check(101, true, ResponseStatus::ServerError);
    check(101, false, ResponseStatus::Timeout);
}

#[test]
fn lost_records_affect_only_their_own_sockets() {
    let mut host = Host::new();
    for socket in [1, 2, 3] {
        host.open(socket);
        host.transfer(socket, socket as u32 * 10, IoDirection::Out, GET);
    }
    // The last one is inside TLS.
    host.open(4);
    host.transfer(4, 40, IoDirection::Out, &[0x16, 3, 1, 0, 0]);
    host.plain(0xbeef, 40, IoDirection::Out, 0, GET);
    host.sockets.on_lost_records(&[[2, 0], [0xbeef, 4]]);
    [1, 2, 3, 4].into_iter().for_each(|socket| host.close(socket));
    host.tick(1_000);
    let statuses = [(); 4].map(|()| host.call().record.status);
    use ResponseStatus::{Timeout, Unknown};
    assert_eq!(statuses, [Timeout, Unknown, Timeout, Unknown]);
}

#[test]
fn protocol_detection_is_retried() {
    let mut host = Host::new();
    host.open(1);
    let strange = |host: &mut Host| {
        for round in 0..20 {
            let io_direction = if round % 2 == 0 { IoDirection::Out } else { IoDirection::In };
            host.transfer(1, 10, io_direction, &[0xfe, 0xed, 0, 1, 2, 3, 4, 5, 6, 7]);
        }
    };
    strange(&mut host);
    assert_eq!(host.sockets.take_verdicts(), [(Host::target(1), SocketVerdict::Ignore)]);
    host.tick(9_000);
    assert_eq!(host.sockets.take_verdicts(), []);
    host.tick(2_000);
    assert_eq!(host.sockets.take_verdicts(), [(Host::target(1), SocketVerdict::Clear)]);
    // Still unrecognized, so the next retry comes later.
    strange(&mut host);
    assert_eq!(host.sockets.take_verdicts(), [(Host::target(1), SocketVerdict::Ignore)]);
    host.tick(30_000);
    assert_eq!(host.sockets.take_verdicts(), []);
    host.tick(11_000);
    assert_eq!(host.sockets.take_verdicts(), [(Host::target(1), SocketVerdict::Clear)]);
    host.transfer(1, 10, IoDirection::Out, GET);
    host.transfer(1, 10, IoDirection::In, OK);
    assert_eq!(host.call().record.status, ResponseStatus::Normal);
}

#[test]
fn a_server_reports_the_client_that_gave_up_long_before() {
    let mut host = Host::new();
    host.open(1);
    host.open(101);
    host.transfer(1, 10, IoDirection::Out, GET);
    host.transfer(101, 20, IoDirection::In, GET);
    for socket in [1, 101] {
        host.close(socket);
        host.tick(5_000);
        let call = host.call();
        assert_eq!((call.client_pid, call.server_pid), (1, 2), "socket {socket}");
    }
    assert!(host.sockets.pipeline.owners.is_empty());
}
