//! Work that a thread leaves to others.

use super::*;

/// The handlers `A` and `B` read a request each, these steps happen, and both answer. `x` and `y` are
/// workers: `A>x` is a wake, `x?` asks a server and `x!` reads its answer. Returns the handler that each
/// call of a worker is linked to, in the order of their answers; `-` is none.
fn links(host: &mut Host, steps: &str) -> String {
    let thread = |name: u8| 20 + b"ABxy".iter().position(|known| *known == name).unwrap() as u32;
    let socket = |name: u8| u64::from(thread(name));
    host.transfer(101, 20, Way::In, GET);
    host.transfer(102, 21, Way::In, GET);
    for step in steps.split(' ') {
        match *step.as_bytes() {
            [waker, b'>', woken] => {
                let task = Task { pid: 2, thread: thread(waker), coroutine: 0 };
                host.event(Event::Woke { time: host.now, task, other: thread(woken) });
            }
            [worker, b'?'] => host.transfer(socket(worker), thread(worker), Way::Out, GET),
            [worker, b'!'] => host.transfer(socket(worker), thread(worker), Way::In, OK),
            _ => panic!("{step}"),
        }
    }
    host.transfer(101, 20, Way::Out, OK);
    host.transfer(102, 21, Way::Out, OK);
    let traces: Vec<_> = host.calls.drain(..).map(|call| call.traces).collect();
    let (asked, served) = traces.split_at(traces.len() - 2);
    let handler = |[job, _]: &[u64; 2]| served.iter().position(|numbers| numbers.contains(job));
    asked.iter().map(|call| handler(call).map_or("-", |at| ["A", "B"][at])).collect::<Vec<_>>().join(" ")
}

fn server() -> Host {
    let mut host = Host::new();
    for socket in [101, 102, 22, 23] {
        host.open(socket);
    }
    host
}

/// In a pool whose workers have done a job before.
#[track_caller]
fn check(steps: &str, expected: &str) {
    let mut host = server();
    assert_eq!(links(&mut host, "A>x B>y x? y? x! y! x>A y>B"), "A B");
    assert_eq!(links(&mut host, steps), expected);
}

#[test]
fn a_request_is_followed_to_the_workers_that_it_wakes() {
    check("A>y B>x x? x! y? y! y? y! x>B y>A", "B A A");
    // Two at a time, of which the handler waits for the slower one.
    check("A>x A>y x? y? y! x! x>A", "A A");
}

#[test]
fn the_handler_that_gets_the_result_has_the_job_whoever_was_woken_for_it() {
    check("A>x B>y x? y? x! y! x>B y>A", "B A");
    check("A>x x? y? y! y>A x! x>B", "A B");
    // Nobody is woken in a busy pool.
    check("x? x! x>B x? x! x>A", "B A");
}

#[test]
fn what_may_be_of_another_request_stands_alone() {
    // Nobody waited for the first job.
    check("A>x x? x!", "-");
    check("x? x! x? x! x>B", "- B");
    check("A>x x? x! x? x! x>B", "- -");
    // One of two workers found the job of another request.
    check("A>x A>y x? y? x! y! x>A y>B", "- -");
    check("A>x A>y x? y? x! x>A", "-");
    // A handler that ran a moment ago has waited for a lock.
    check("x? x! y>B x>B", "-");
    // So has one that is woken in the middle of a call, and a worker in the middle of a job.
    check("x? x>B x!", "-");
    check("B>y x? x! B>x x? x! y? y! y>B", "- - B");
    // Behind a job that nobody waits for comes one that asks nothing.
    check("A>x x? x! x>B", "-");
}

#[test]
fn a_thread_with_work_of_its_own_is_no_worker() {
    let mut host = server();
    assert_eq!(links(&mut host, "x? x! x>A"), "-");
    assert_eq!(host.sockets.take_thread_pools(), [2]);
}
