//! Finds the socket for plaintext from TLS libraries that do no I/O themselves (rustls), whose callers read
//! from the socket before the call and write to it afterward.
//!
//! Received plaintext belongs to the socket that its thread last read from. Outgoing plaintext is held until
//! its thread writes to a TLS socket, which is usually the next thing it does. Once a session's socket is
//! known, its plaintext is never assigned to another.

use super::{PlaintextChunk, TlsSessionId};
use crate::ebpf::events::{Data, IoDirection, Task};
use crate::ebpf::request::ProcessRequest;
use crate::ebpf::sockets::{Key, Sockets};

/// Maximum number of TLS sessions in which one thread may have unsent plaintext.
const SENDING_MAX: usize = 4;

impl Sockets {
    pub(in crate::ebpf::sockets) fn buffered(
        &mut self,
        time: u64,
        session: u64,
        data: &Data<'_>,
        out: &mut Vec<ProcessRequest>,
    ) {
        let session_id = (data.task.pid, session);
        let known = self.session_socket(session_id);
        if data.way == IoDirection::Out {
            let thread = self.tls.thread(data.task);
            if !thread.sending.contains(&session_id) {
                if thread.sending.len() >= SENDING_MAX {
                    thread.sending.remove(0);
                }
                thread.sending.push(session_id);
            }
            self.hold_plaintext(session_id, known, time, data);
            return;
        }
        // The first request may arrive together with the end of the handshake, after which the server writes
        // session tickets before reading the request. So use the last read, not the last transfer.
        let last = self.tls.thread(data.task).last_read().copied();
        let key = known.or_else(|| last.map(|transfer| Key { socket: transfer.socket, peer: None }));
        let key = key.filter(|key| self.sockets.get(key).is_some_and(|socket| socket.is_tls));
        let Some(key) = key else {
            self.counters.unattributed += 1;
            return;
        };
        self.tls.set_socket(session_id, key.socket);
        let tcp_seq =
            last.filter(|transfer| transfer.socket == key.socket).map_or(0, |transfer| transfer.tcp_seq);
        self.handle_payload(key, self.moment(time), tcp_seq, false, data, out);
    }

    /// Returns a session's socket if it is still open. A later session may reuse the same memory address.
    fn session_socket(&self, session_id: TlsSessionId) -> Option<Key> {
        let key = Key { socket: self.tls.socket(session_id)?, peer: None };
        self.sockets
            .get(&key)
            .is_some_and(|socket| socket.is_tls && socket.closed_until.is_none())
            .then_some(key)
    }

    fn hold_plaintext(&mut self, session_id: TlsSessionId, key: Option<Key>, time: u64, data: &Data<'_>) {
        let now = self.moment(time);
        let Data { way, task, length, payload } = *data;
        match self.tls.reserve(session_id, time) {
            Some(held) => {
                held.waiting.push(PlaintextChunk {
                    key,
                    now,
                    tcp_seq: 0,
                    way,
                    task,
                    length,
                    payload: payload.into(),
                });
            }
            None => self.counters.unattributed += 1,
        }
    }

    /// Handles a write to a TLS socket: assigns the held plaintext of the thread's sessions to it, except for
    /// sessions that belong to another socket.
    pub(in crate::ebpf::sockets) fn send_buffered(
        &mut self,
        key: Key,
        task: Task,
        tcp_seq: u32,
        out: &mut Vec<ProcessRequest>,
    ) {
        let sending = std::mem::take(&mut self.tls.thread(task).sending);
        let (here, elsewhere): (Vec<TlsSessionId>, Vec<TlsSessionId>) = sending
            .into_iter()
            .partition(|session_id| self.session_socket(*session_id).is_none_or(|known| known == key));
        self.tls.thread(task).sending = elsewhere;
        for session_id in here {
            let waiting = self.tls.take(session_id);
            // Plaintext that was held too long has already been flushed or dropped.
            if !waiting.is_empty() {
                self.tls.set_socket(session_id, key.socket);
            }
            for waiting in waiting {
                self.handle_payload(key, waiting.now, tcp_seq, false, &waiting.data(), out);
            }
        }
    }
}

#[cfg(test)]
mod tests;
