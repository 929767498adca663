//! Tests for work that a thread hands off to a pool.

use super::*;

/// Handlers `A` and `B` each read a request, `steps` happen, and both respond. `x` and `y` are workers: `A>x`
/// is a wakeup, `x?` sends a request to a server and `x!` reads its response. Returns the handler that each
/// worker request is linked to, in response order, or `-` if none.
fn links(host: &mut Host, steps: &str) -> String {
    let thread = |name: u8| 20 + b"ABxy".iter().position(|known| *known == name).unwrap() as u32;
    let socket = |name: u8| u64::from(thread(name));
    host.transfer(101, 20, IoDirection::In, GET);
    host.transfer(102, 21, IoDirection::In, GET);
    for step in steps.split(' ') {
        match *step.as_bytes() {
            [waker, b'>', woken] => {
                let task = Task { pid: 2, thread: thread(waker), coroutine: 0 };
                host.event(Event::Woke { time: host.now, task, other: thread(woken) });
            }
            [worker, b'?'] => host.transfer(socket(worker), thread(worker), IoDirection::Out, GET),
            [worker, b'!'] => host.transfer(socket(worker), thread(worker), IoDirection::In, OK),
            _ => panic!("{step}"),
        }
    }
    host.transfer(101, 20, IoDirection::Out, OK);
    host.transfer(102, 21, IoDirection::Out, OK);
    let traces: Vec<_> = host.calls.drain(..).map(|call| call.correlation_ids).collect();
    let (outgoing, served) = traces.split_at(traces.len() - 2);
    let handler = |[job, _]: &[u64; 2]| served.iter().position(|numbers| numbers.contains(job));
    outgoing.iter().map(|call| handler(call).map_or("-", |at| ["A", "B"][at])).collect::<Vec<_>>().join(" ")
}

fn server() -> Host {
    let mut host = Host::new();
    for socket in [101, 102, 22, 23] {
        host.open(socket);
    }
    host
}

/// Checks `steps` in a pool whose workers have already completed a job.
#[track_caller]
fn check(steps: &str, expected: &str) {
    let mut host = server();
    assert_eq!(links(&mut host, "A>x B>y x? y? x! y! x>A y>B"), "A B");
    assert_eq!(links(&mut host, steps), expected);
}

#[test]
fn a_request_is_followed_to_the_workers_that_it_wakes() {
    check("A>y B>x x? x! y? y! y? y! x>B y>A", "B A A");
    // Two concurrent workers, with the handler waiting for the slower one.
    check("A>x A>y x? y? y! x! x>A", "A A");
}

#[test]
fn job_belongs_to_the_handler_that_gets_its_result() {
    check("A>x B>y x? y? x! y! x>B y>A", "B A");
    check("A>x x? y? y! y>A x! x>B", "A B");
    // In a busy pool, workers are not woken.
    check("x? x! x>B x? x! x>A", "B A");
}

#[test]
fn ambiguous_jobs_stay_unlinked() {
    // No handler waited for the first job.
    check("A>x x? x!", "-");
    check("x? x! x? x! x>B", "- B");
    check("A>x x? x! x? x! x>B", "- -");
    // One of two workers picked up another request's job.
    check("A>x A>y x? y? x! y! x>A y>B", "- -");
    check("A>x A>y x? y? x! x>A", "-");
    // Waking a handler that ran just before indicates lock contention, not a finished job.
    check("x? x! y>B x>B", "-");
    // The same applies to waking a handler in the middle of a call, or a worker in the middle of a job.
    check("x? x>B x!", "-");
    check("B>y x? x! B>x x? x! y? y! y>B", "- - B");
    // The worker runs a job that no handler waits for, then a job that sends no requests.
    check("A>x x? x! x>B", "-");
}

#[test]
fn thread_with_its_own_work_is_not_a_worker() {
    let mut host = server();
    assert_eq!(links(&mut host, "x? x! x>A"), "-");
    assert_eq!(host.sockets.take_thread_pools(), [2]);
}
