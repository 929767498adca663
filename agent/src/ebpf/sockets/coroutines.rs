//! Links requests when one coroutine works on behalf of another, and when requests follow one another on a
//! connection.

use metaflow_protocols::HeaderField;

use super::socket::Socket;
use super::threads::DEFERRED_STREAMS_MAX;
use super::{Key, Sockets, next_correlation_id};
use crate::ebpf::events::{self, IoDirection, Task};

impl Sockets {
    /// Handles a coroutine handing off its work to another. Each stream that a client opens is a request with
    /// its own correlation ID, however many are open.
    pub(super) fn hand_over(&mut self, task: Task, place: u64, stream: u32) {
        let is_client = self.last_socket(task).map(|socket| socket.is_client_now());
        if stream != 0 && is_client != Some(true) {
            let trace = next_correlation_id(&mut self.correlation_id);
            let thread = self.threads.at(task);
            thread.correlation_id = trace;
            if let Some(socket) = self.last_socket(task) {
                socket.set_stream(stream, trace);
            } else {
                // The stream arrived with the handshake, which another coroutine performed.
                let early = &mut self.threads.at(task).deferred_streams;
                if early.len() < DEFERRED_STREAMS_MAX {
                    early.push((stream, trace));
                }
            }
        }
        self.threads.hand_over(task, place);
    }

    /// Assigns the deferred streams once it is known which connection a task reads from.
    pub(super) fn assign_deferred_streams(&mut self, key: Key, task: Task) {
        let early = std::mem::take(&mut self.threads.at(task).deferred_streams);
        let Some(socket) = self.sockets.get_mut(&key).filter(|socket| !socket.is_client_now()) else {
            return;
        };
        for (stream, trace) in early {
            socket.set_stream(stream, trace);
        }
    }

    pub(super) fn take_over(&mut self, task: Task, place: u64, stream: u32) {
        let trace = self.threads.take_over(task, place);
        if stream != 0
            && trace != 0
            && let Some(socket) = self.last_socket(task)
            && socket.is_client_now()
        {
            socket.set_stream(stream, trace);
        }
    }

    /// Forwards header fields that a task has read or is about to write.
    pub(super) fn on_reported_headers(&mut self, task: Task, way: IoDirection, stream: u32, fields: &[u8]) {
        let fields: Vec<HeaderField<'_>> = events::fields(fields).collect();
        if let Some(socket) = self.last_socket(task) {
            let direction = socket.direction(way);
            if let Some(conversation) = &mut socket.parser {
                conversation.on_reported_headers(direction, stream, &fields, way == IoDirection::Out);
            }
        }
    }

    /// The connection that a task used last.
    fn last_socket(&mut self, task: Task) -> Option<&mut Socket> {
        let worker = self.threads.at(task);
        let socket =
            if worker.plaintext_socket != 0 { worker.plaintext_socket } else { worker.last()?.socket };
        self.sockets.get_mut(&Key { socket, peer: None })
    }

    /// Returns the correlation ID of the request that a server continues with after completing a response, or
    /// 0 if none has arrived yet.
    pub(super) fn next_request_id(&mut self, key: Key, way: IoDirection) -> u64 {
        let (Some(session), Some(socket)) = (self.sessions.last(), self.sockets.get_mut(&key)) else {
            return 0;
        };
        let fresh = self.correlation_id.wrapping_add(1).max(1);
        let next = if way == IoDirection::Out { socket.follow(session, fresh) } else { None };
        if next == Some(fresh) {
            self.correlation_id = fresh;
        }
        next.unwrap_or(0)
    }
}
