//! Tests for linking requests by the thread or task that responds.

use super::*;
use crate::ebpf::events::ContextAction;

/// Runs `steps` in a server. A digit switches to that thread. `A<` reads request `A` and `A>` responds to it.
/// `x?` sends a request on connection `x` and `x!` reads its response. `@c` enters context `c`, `+c` creates
/// it and `-c` leaves it. Returns the parent of each outgoing request in response order, or `-` if none.
fn links(host: &mut Host, steps: &str) -> String {
    let (mut thread, incoming) = (20, |name: u8| 101 + u64::from(name - b'A'));
    let outgoing = |name: u8| 11 + u64::from(name - b'x');
    for step in steps.split(' ') {
        let task = Task { pid: 2, thread, coroutine: 0 };
        let event = |act, name: u8| Event::Context { task, act, context: name.into() };
        match *step.as_bytes() {
            [digit] => thread = 20 + u32::from(digit - b'0'),
            [b'@', name] => host.event(event(ContextAction::Enters, name)),
            [b'+', name] => host.event(event(ContextAction::Creates, name)),
            [b'-', name] => host.event(event(ContextAction::Leaves, name)),
            [name, b'<'] => host.transfer(incoming(name), thread, IoDirection::In, GET),
            [name, b'>'] => host.transfer(incoming(name), thread, IoDirection::Out, OK),
            [name, b'?'] => host.transfer(outgoing(name), thread, IoDirection::Out, GET),
            [name, b'!'] => host.transfer(outgoing(name), thread, IoDirection::In, OK),
            _ => panic!("{step}"),
        }
    }
    let (served, calls): (Vec<_>, Vec<_>) =
        host.calls.drain(..).partition(|call| call.point == ObservationPoint::ServerProcess);
    let parent = |call: &ProcessRequest| {
        let parent = served.iter().find(|served| served.correlation_ids.contains(&call.correlation_ids[0]));
        parent.map_or("-", |parent| ["A", "B"][usize::from(parent.info.endpoints.server_port) - 801])
    };
    calls.iter().map(parent).collect::<Vec<_>>().join(" ")
}

fn server() -> Host {
    let mut host = Host::new();
    for socket in [101, 102, 11, 12, 13] {
        host.open(socket);
    }
    host
}

#[test]
fn calls_of_a_worker_belong_to_the_request_that_it_responds_to() {
    let mut host = server();
    links(&mut host, "0 A< 1 x? x! A>");
    // The workers take the requests in the opposite order, and a timer thread makes a call of its own.
    assert_eq!(links(&mut host, "0 A< B< 1 x? 2 y? y! y? 3 z? z! 1 x! B> 2 y! A>"), "A - B A");
    assert_eq!(links(&mut host, "0 A< B< 1 x? x! A> x? x! B>"), "A B");
}

#[test]
fn threads_that_do_not_wait_for_their_calls_are_not_workers() {
    let mut host = server();
    links(&mut host, "0 A< 1 x? x! A>");
    links(&mut host, "0 A< B< 1 x? A> x! B>");
    assert_eq!(links(&mut host, "0 A< B< 1 x? x! B> A>"), "-");
}

#[test]
fn tasks_inherit_the_request_that_their_creator_has_read() {
    // Tasks `a` and `b` handle the requests, and `a` spawns `c`. The first loop reads inside a callback.
    for reads in ["@r A< +a @s B< +b", "@r -r A< @r +a -r B< @r +b -r"] {
        let steps = format!("{reads} @b y? @a +c @c x? @t z? @u z! y! x! @a A> @b B>");
        assert_eq!(links(&mut server(), &steps), "- B A", "{reads}");
    }
}

#[test]
fn task_of_a_connection_is_linked_by_its_response() {
    let mut host = server();
    // The listener creates a task and a reader for each connection.
    links(&mut host, "@l +a +r +b +s");
    for _ in 0..2 {
        assert_eq!(links(&mut host, "@r A< @s B< @b +c @a x? @c y? @u x! y! @b B> @a A>"), "A B");
    }
}

#[test]
fn work_that_moves_between_threads_is_linked_only_while_one_request_is_pending() {
    let mut host = server();
    // Having kept the order many times proves nothing about the next.
    for _ in 0..20 {
        links(&mut host, "0 A< B< 1 x? y? 2 x! y! A> B>");
    }
    assert_eq!(links(&mut host, "0 A< B< 1 x? y? 2 x! y! B> 1 z? 2 z! A>"), "- - A");
}

#[test]
fn a_blocking_thread_keeps_its_request_beside_an_asynchronous_client() {
    let mut host = server();
    links(&mut host, "0 A< z? 2 z! 0 A>");
    assert_eq!(links(&mut host, "0 A< 1 B< 3 z? 2 z! 1 y? y! 0 x? x! A> 1 B>"), "- B A");
}

#[test]
fn a_new_thread_of_an_asynchronous_pool_does_not_pass_for_a_blocking_one() {
    let mut host = server();
    links(&mut host, "0 A< 1 z? 2 z! A>");
    // Thread 3 has read only `A`, and then runs a continuation of `B`.
    assert_eq!(links(&mut host, "3 A< 0 B< 3 x? 1 x! B> 2 A>"), "-");
}

#[test]
fn a_dns_lookup_and_the_call_after_it_belong_to_the_request() {
    let mut host = server();
    host.transfer(101, 20, IoDirection::In, GET);
    let endpoints =
        SocketEndpoints { transport: Transport::Udp, ..endpoints("127.0.0.1:40000", "127.0.0.1:53") };
    for (io_direction, flags) in [(IoDirection::Out, 1), (IoDirection::In, 0x81)] {
        let payload = &[0, 1, flags, 0, 0, 1, 0, 0, 0, 0, 0, 0, 1, b'a', 0, 0, 1, 0, 1];
        let data =
            Data { io_direction, task: Task { pid: 2, thread: 20, coroutine: 0 }, length: 19, payload };
        host.event(Event::Transfer { time: host.now, socket: 50, endpoints, tcp_seq: 0, data });
    }
    assert_eq!(links(&mut host, "x? x! A>"), "A A");
}
