//! Tracks the correlation ID of each thread and socket as data is sent and received.

use metaflow_protocols::RequestRecord;
use metaflow_schema::enums::{L7Protocol, L7Type, ObservationPoint};

use super::{Key, ProcessRequest, Sockets, next_correlation_id};
use crate::ebpf::events::{IoDirection, Task};

impl Sockets {
    /// Updates the correlation IDs of a socket and a thread before the bytes are parsed.
    pub(super) fn attribute_transfer(
        &mut self,
        key: Key,
        task: Task,
        way: IoDirection,
        is_turn: bool,
        begins: Option<bool>,
    ) {
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let thread = self.threads.at(task);
        match way {
            IoDirection::In => thread.on_read(),
            IoDirection::Out => thread.has_written = true,
        }
        let event_loop = self.loops.get_mut(&task.pid).filter(|_| task.coroutine == 0);
        match (socket.is_client_now(), way) {
            (false, IoDirection::In) => {
                let is_new_request = is_turn || begins == Some(true);
                if is_new_request {
                    self.thread_pools.on_incoming_request(task.pid, thread);
                    socket.correlation_id = next_correlation_id(&mut self.correlation_id);
                    if let Some(event_loop) = event_loop {
                        event_loop.on_request(socket.correlation_id);
                    }
                }
                let trace = socket.correlation_id;
                self.on_coroutine_request(key, task, begins.unwrap_or(is_new_request), begins.is_some());
                let thread = self.threads.at(task);
                thread.correlation_id = trace;
                if begins.unwrap_or(is_new_request) {
                    thread.has_read(trace);
                }
                if begins == Some(true) {
                    self.detect_batched_reads(task);
                }
            }
            (false, IoDirection::Out) => {
                if let Some(at) = thread.next.iter().position(|trace| *trace == socket.correlation_id) {
                    thread.next.remove(at);
                    thread.correlation_id = socket.correlation_id;
                }
                // With several streams, which one a response belongs to is known only after parsing.
                if let Some(event_loop) = event_loop
                    && is_turn
                    && socket.protocol() != L7Protocol::Http2
                {
                    event_loop.on_response_start(socket.correlation_id, thread.correlation_id);
                }
            }
            (true, IoDirection::Out) => {
                let alone = is_turn || socket.protocol() != L7Protocol::Http1;
                let begins = begins.unwrap_or(alone);
                if let Some(event_loop) = event_loop {
                    event_loop.choose(thread, socket, begins);
                } else if task.coroutine != 0 {
                    self.on_coroutine_send(key, task, begins);
                } else {
                    if begins {
                        self.thread_pools.on_outgoing_request(
                            task.pid,
                            thread,
                            self.latest_ns,
                            &mut self.correlation_id,
                        );
                    }
                    socket.correlation_id = thread.correlation_id;
                    socket.is_low_confidence = false;
                }
            }
            // A server that sends first (a greeting) is not responding to a request.
            (true, IoDirection::In) => {
                self.thread_pools.on_response(&mut thread.pool, self.latest_ns);
                // A thread that serves a request keeps its ID until it responds, and a task that takes work
                // from queues gets its ID from there.
                if socket.has_sent && thread.served_socket == 0 && !self.tasks.has_sources(task) {
                    thread.correlation_id = socket.correlation_id;
                }
            }
        }
    }

    /// Updates a thread's correlation ID after these requests have completed. A thread that has sent a
    /// response continues with the `next` request, if it has already arrived. A thread that has read a
    /// response resumes the request that caused it.
    pub(super) fn after_requests(
        &mut self,
        task: Task,
        way: IoDirection,
        next: u64,
        calls: &[ProcessRequest],
    ) {
        for call in calls.iter().filter(|call| is_over(&call.session)) {
            self.retire_request(call);
            let has_sources = self.tasks.has_sources(task);
            let thread = self.threads.at(task);
            if let Some(event_loop) = self.loops.get_mut(&task.pid) {
                if matches!(call.session.protocol, L7Protocol::Http2 | L7Protocol::Grpc) {
                    event_loop.on_response_start(call.inferred_correlation_id, thread.correlation_id);
                }
                event_loop.on_completed(call);
            }
            match (call.point, way) {
                (ObservationPoint::ServerProcess, IoDirection::Out)
                    if thread.correlation_id == call.inferred_correlation_id =>
                {
                    thread.correlation_id = next;
                }
                (ObservationPoint::ClientProcess, IoDirection::In)
                    if thread.served_socket == 0 && !has_sources =>
                {
                    thread.correlation_id = call.inferred_correlation_id;
                    thread.has_read(call.inferred_correlation_id);
                }
                _ => {}
            }
        }
    }
}

/// Whether the request got its response or failed before that. A row of type request can also be one message
/// of an ongoing stream.
fn is_over(session: &RequestRecord) -> bool {
    session.l7_type == L7Type::Session || (session.l7_type == L7Type::Request && session.has_failed())
}
