//! Keeps track of which request each thread and socket works for, as bytes come and go.

use metaflow_schema::enums::{L7Protocol, L7Type, ObservationPoint};

use super::{Call, Key, Sockets, next_trace};
use crate::events::{Task, Way};
use crate::session::Session;

impl Sockets {
    /// Updates which request a socket and a thread work for, before the bytes are parsed.
    pub(super) fn work_for(&mut self, key: Key, task: Task, way: Way, is_turn: bool, begins: Option<bool>) {
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let thread = self.threads.at(task);
        match way {
            Way::In => thread.reads(),
            Way::Out => thread.has_written = true,
        }
        let known = self.loops.get_mut(&task.pid).filter(|_| task.coroutine == 0);
        match (socket.is_client_now(), way) {
            (false, Way::In) => {
                let asked = is_turn || begins == Some(true);
                if asked {
                    self.thread_pools.serves(task.pid, thread);
                    socket.trace = next_trace(&mut self.trace);
                    if let Some(known) = known {
                        known.asked(socket.trace);
                    }
                }
                let trace = socket.trace;
                self.coroutine_is_asked(key, task, begins.unwrap_or(asked), begins.is_some());
                let thread = self.threads.at(task);
                thread.trace = trace;
                if begins.unwrap_or(asked) {
                    thread.has_read(trace);
                }
                if begins == Some(true) {
                    self.asked_at_once(task);
                }
            }
            (false, Way::Out) => {
                if let Some(at) = thread.next.iter().position(|trace| *trace == socket.trace) {
                    thread.next.remove(at);
                    thread.trace = socket.trace;
                }
                // Which of several streams is answered is only known once the answer was parsed.
                if let Some(known) = known
                    && is_turn
                    && socket.protocol() != L7Protocol::Http2
                {
                    known.answers(socket.trace, thread.trace);
                }
            }
            (true, Way::Out) => {
                let alone = is_turn || socket.protocol() != L7Protocol::Http1;
                let begins = begins.unwrap_or(alone);
                if let Some(known) = known {
                    known.choose(thread, socket, begins);
                } else if task.coroutine != 0 {
                    self.coroutine_asks(key, task, begins);
                } else {
                    if begins {
                        self.thread_pools.asks(task.pid, thread, self.latest_ns, &mut self.trace);
                    }
                    socket.trace = thread.trace;
                    socket.is_doubted = false;
                }
            }
            // A server that speaks first (a greeting) answers no request.
            (true, Way::In) => {
                self.thread_pools.hears(&mut thread.pool, self.latest_ns);
                // A thread that serves a request works for it until it is answered, and a task that takes
                // work from queues finds its request there.
                if socket.has_sent && thread.served == 0 && !self.tasks.has_sources(task) {
                    thread.trace = socket.trace;
                }
            }
        }
    }

    /// Updates what a thread works for after these calls were completed. A thread that has answered a request
    /// goes on with the `next` one, if it is there already. A thread that has read a response goes on with
    /// the request for which it had asked.
    pub(super) fn after(&mut self, task: Task, way: Way, next: u64, calls: &[Call]) {
        for call in calls.iter().filter(|call| is_over(&call.session)) {
            self.tasks_after(call);
            let has_sources = self.tasks.has_sources(task);
            let thread = self.threads.at(task);
            if let Some(known) = self.loops.get_mut(&task.pid) {
                if matches!(call.session.protocol, L7Protocol::Http2 | L7Protocol::Grpc) {
                    known.answers(call.worked_for, thread.trace);
                }
                known.after(call);
            }
            match (call.point, way) {
                (ObservationPoint::ServerProcess, Way::Out) if thread.trace == call.worked_for => {
                    thread.trace = next;
                }
                (ObservationPoint::ClientProcess, Way::In) if thread.served == 0 && !has_sources => {
                    thread.trace = call.worked_for;
                    thread.has_read(call.worked_for);
                }
                _ => {}
            }
        }
    }
}

/// Whether the request was answered, or failed before. A row of type request can also be one message of a
/// stream that goes on.
fn is_over(session: &Session) -> bool {
    session.l7_type == L7Type::Session || (session.l7_type == L7Type::Request && session.has_failed())
}
