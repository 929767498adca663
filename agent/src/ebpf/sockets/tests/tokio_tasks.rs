//! Tokio task tests with synthetic events.

use super::*;
use crate::ebpf::events::TaskAction;

/// `GET http /` and status 200, each with END_STREAM.
fn get(stream: u8) -> Vec<u8> {
    [&[0, 0, 3, 1, 5, 0, 0, 0, stream][..], &[0x82, 0x86, 0x84]].concat()
}

fn ok(stream: u8) -> [u8; 10] {
    [0, 0, 1, 1, 5, 0, 0, 0, stream, 0x88]
}

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const WORKER: u64 = 20;
const DISPATCHER: u64 = 21;
const WRITER: u64 = 22;
const FIRST: u64 = 0xa0;
const SECOND: u64 = 0xb0;

fn task(coroutine: u64) -> Task {
    Task { pid: 2, thread: 20, coroutine }
}

impl Host {
    fn act(&mut self, coroutine: u64, act: TaskAction, other: u64) {
        self.event(Event::TaskAction { task: task(coroutine), act, other });
    }

    fn transfer_by(&mut self, coroutine: u64, socket: u64, io_direction: IoDirection, payload: &[u8]) {
        self.coroutine = coroutine;
        self.transfer(socket, 20, io_direction, payload);
    }

    /// Sets up a gRPC client: items that tasks put into one queue pass through a second queue to the task
    /// that writes to socket 3.
    fn client(&mut self) {
        self.open(3);
        self.act(WORKER, TaskAction::Waits, FIRST);
        self.act(DISPATCHER, TaskAction::Waits, SECOND);
        self.act(DISPATCHER, TaskAction::Wakes, WRITER);
        self.transfer_by(WRITER, 3, IoDirection::Out, PREFACE);
    }
}

#[test]
fn queued_requests_on_a_shared_connection_are_linked() {
    let mut host = Host::new();
    host.client();
    host.open(101);
    host.open(102);
    // First one at a time, then two together, which the writer sends at once in queue order.
    for (stream, front) in [(1, 101), (3, 102)] {
        host.transfer_by(front, front, IoDirection::In, GET);
        host.act(front, TaskAction::Sends, FIRST);
        host.act(WORKER, TaskAction::Sends, SECOND);
        host.transfer_by(WRITER, 3, IoDirection::Out, &get(stream));
        host.transfer_by(WRITER, 3, IoDirection::In, &ok(stream));
        host.transfer_by(front, front, IoDirection::Out, OK);
        let (outgoing, served) = (host.call(), host.call());
        assert_eq!(outgoing.correlation_ids, served.correlation_ids);
        assert_eq!(outgoing.source, SyscallTraceSource::Coroutine);
        assert_eq!(served.coroutines, [2 << 42 | front; 2]);
    }
    host.transfer_by(1, 101, IoDirection::In, GET);
    host.transfer_by(2, 102, IoDirection::In, GET);
    for front in [2, 1] {
        host.act(front, TaskAction::Sends, FIRST);
        host.act(WORKER, TaskAction::Sends, SECOND);
    }
    host.transfer_by(WRITER, 3, IoDirection::Out, &[get(5), get(7)].concat());
    host.transfer_by(WRITER, 3, IoDirection::In, &[ok(5), ok(7)].concat());
    host.transfer_by(1, 101, IoDirection::Out, OK);
    host.transfer_by(2, 102, IoDirection::Out, OK);
    let calls: Vec<ProcessRequest> = (0..4).map(|_| host.call()).collect();
    assert_eq!(
        [calls[0].correlation_ids, calls[1].correlation_ids],
        [calls[3].correlation_ids, calls[2].correlation_ids]
    );
    assert_ne!(calls[0].correlation_ids, calls[1].correlation_ids);
    // The two entries may have been queued in the other order, and then both links are false.
    assert_eq!([calls[0].source, calls[1].source], [SyscallTraceSource::EventLoop; 2]);
}

#[test]
fn streams_are_served_by_the_tasks_spawned_for_them() {
    let mut host = Host::new();
    [101, 4, 5].into_iter().for_each(|socket| host.open(socket));
    host.transfer_by(1, 101, IoDirection::In, PREFACE);
    host.transfer_by(1, 101, IoDirection::In, &[get(1), get(3)].concat());
    host.act(1, TaskAction::Spawns, 11);
    host.act(1, TaskAction::Spawns, 13);
    let mut outgoing = Vec::new();
    for (coroutine, socket) in [(13, 4), (11, 5)] {
        host.transfer_by(coroutine, socket, IoDirection::Out, GET);
        host.transfer_by(coroutine, socket, IoDirection::In, OK);
        outgoing.push(host.call().correlation_ids);
    }
    host.transfer_by(1, 101, IoDirection::Out, &ok(3));
    host.transfer_by(1, 101, IoDirection::Out, &ok(1));
    let (third, first) = (host.call(), host.call());
    assert_eq!(outgoing, [third.correlation_ids, first.correlation_ids]);
    assert_ne!(first.correlation_ids, third.correlation_ids);
    // What the task does after the response is unlinked.
    host.transfer_by(11, 5, IoDirection::Out, GET);
    host.transfer_by(11, 5, IoDirection::In, OK);
    assert_eq!(host.call().correlation_ids, [0; 2]);
}

#[test]
fn shared_connection_is_not_tied_to_the_request_that_opened_it() {
    let mut host = Host::new();
    host.open(101);
    host.transfer_by(1, 101, IoDirection::In, GET);
    host.act(1, TaskAction::Spawns, WRITER);
    host.act(1, TaskAction::Spawns, DISPATCHER);
    host.client();
    // Another task's request is written while the first is pending.
    host.open(102);
    host.transfer_by(2, 102, IoDirection::In, GET);
    host.act(2, TaskAction::Sends, SECOND);
    host.transfer_by(WRITER, 3, IoDirection::Out, &get(1));
    host.transfer_by(WRITER, 3, IoDirection::In, &ok(1));
    host.transfer_by(2, 102, IoDirection::Out, OK);
    let (outgoing, served) = (host.call(), host.call());
    assert_eq!(outgoing.correlation_ids, served.correlation_ids);
}

#[test]
fn task_serving_several_connections_is_heuristic() {
    let mut host = Host::new();
    [101, 102, 4].into_iter().for_each(|socket| host.open(socket));
    host.transfer_by(1, 101, IoDirection::In, GET);
    host.transfer_by(1, 102, IoDirection::In, GET);
    host.transfer_by(1, 4, IoDirection::Out, GET);
    host.transfer_by(1, 4, IoDirection::In, OK);
    assert_eq!(host.call().source, SyscallTraceSource::EventLoop);
}

#[test]
fn canceled_queue_entry_is_not_matched_with_later_request() {
    let mut host = Host::new();
    host.client();
    host.open(101);
    host.transfer_by(1, 101, IoDirection::In, PREFACE);
    for (stream, is_given_up) in [(1, true), (3, false)] {
        host.transfer_by(1, 101, IoDirection::In, &get(stream));
        let server = 10 + u64::from(stream);
        host.act(1, TaskAction::Spawns, server);
        host.act(server, TaskAction::Sends, SECOND);
        if is_given_up {
            host.transfer_by(1, 101, IoDirection::In, &[0, 0, 4, 3, 0, 0, 0, 0, stream, 0, 0, 0, 8]);
        }
    }
    host.transfer_by(WRITER, 3, IoDirection::Out, &get(1));
    host.transfer_by(WRITER, 3, IoDirection::In, &ok(1));
    host.transfer_by(1, 101, IoDirection::Out, &ok(3));
    let (given_up, outgoing, served) = (host.call(), host.call(), host.call());
    assert_eq!((given_up.record.l7_type, served.record.request_id), (L7Type::Request, 3));
    assert_eq!(
        (outgoing.correlation_ids, outgoing.source),
        (served.correlation_ids, SyscallTraceSource::Coroutine)
    );
}
