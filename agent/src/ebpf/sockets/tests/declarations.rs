//! Links that the Java agent declares.

use super::*;
use crate::ebpf::events::Declaration;

/// Thread 21 declares `served_socket`, and then makes a call. Returns its correlation ID.
fn declared_call(host: &mut Host, served_socket: u64) -> u64 {
    let declaration = Declaration { served_socket, is_inherited: true, is_lookup: false };
    host.event(Event::Declared { task: Task { pid: 2, thread: 21, coroutine: 0 }, declaration });
    host.transfer(5, 21, IoDirection::Out, GET);
    host.transfer(5, 21, IoDirection::In, OK);
    host.calls.pop().unwrap().correlation_ids[0]
}

#[test]
fn only_a_pending_request_of_the_same_process_can_be_declared() {
    let mut host = Host::new();
    [5, 101, 102, 103].into_iter().for_each(|socket| host.open(socket));
    for (socket, thread) in [(101, 20), (102, 21), (103, 30)] {
        host.transfer(socket, thread, IoDirection::In, GET);
    }
    let ids = [101, 0, 102, 103, 5, 77].map(|socket| declared_call(&mut host, socket));
    assert_eq!(ids, [BASE + 1, 0, BASE + 2, 0, 0, 0]);
    host.transfer(101, 20, IoDirection::Out, OK);
    assert_eq!(declared_call(&mut host, 101), 0);
}

#[test]
fn a_declaration_does_not_choose_among_pipelined_requests() {
    let mut host = Host::new();
    [5, 101].into_iter().for_each(|socket| host.open(socket));
    host.transfer(101, 20, IoDirection::In, &[GET, GET].concat());
    assert_eq!(declared_call(&mut host, 101), 0);
}
