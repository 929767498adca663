//! Finds the socket for plaintext from TLS libraries that do no I/O themselves (rustls), whose callers read
//! from the socket before the call and write to it afterward.
//!
//! Received plaintext belongs to the socket that its thread last read from. Outgoing plaintext is held until
//! its thread writes to a TLS socket, which is usually the next thing it does. Once a session's socket is
//! known, its plaintext is never assigned to another.

use super::tls_plaintext::{PlaintextChunk, TlsSessionId};
use super::{Key, ProcessRequest, Sockets};
use crate::ebpf::events::{Data, IoDirection, Task};

/// Maximum number of TLS sessions in which one thread may have unsent plaintext.
const SENDING_MAX: usize = 4;

impl Sockets {
    pub(super) fn buffered(
        &mut self,
        time: u64,
        session: u64,
        data: &Data<'_>,
        out: &mut Vec<ProcessRequest>,
    ) {
        let name = (data.task.pid, session);
        let place = self.session_socket(name);
        if data.way == IoDirection::Out {
            let thread = self.threads.at(data.task);
            if !thread.sending.contains(&name) {
                if thread.sending.len() >= SENDING_MAX {
                    thread.sending.remove(0);
                }
                thread.sending.push(name);
            }
            self.hold_plaintext(name, place, time, data);
            return;
        }
        // The first request may arrive together with the end of the handshake, after which the server writes
        // session tickets before reading the request. So use the last read, not the last transfer.
        let last = self.threads.at(data.task).last_read().copied();
        let key = place.or_else(|| last.map(|touch| Key { socket: touch.socket, peer: None }));
        let key = key.filter(|key| self.sockets.get(key).is_some_and(|socket| socket.is_tls));
        let Some(key) = key else {
            self.counters.unattributed += 1;
            return;
        };
        self.plain.set_socket(name, key.socket);
        let tcp_seq = last.filter(|touch| touch.socket == key.socket).map_or(0, |touch| touch.tcp_seq);
        self.handle_payload(key, self.moment(time), tcp_seq, false, data, out);
    }

    /// Returns a session's socket if it is still open. A later session may reuse the same memory address.
    fn session_socket(&self, name: TlsSessionId) -> Option<Key> {
        let key = Key { socket: self.plain.socket(name)?, peer: None };
        self.sockets
            .get(&key)
            .is_some_and(|socket| socket.is_tls && socket.closed_until.is_none())
            .then_some(key)
    }

    fn hold_plaintext(&mut self, name: TlsSessionId, key: Option<Key>, time: u64, data: &Data<'_>) {
        let now = self.moment(time);
        let Data { way, task, length, payload } = *data;
        match self.plain.reserve(name, time) {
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
    pub(super) fn send_buffered(
        &mut self,
        key: Key,
        task: Task,
        tcp_seq: u32,
        out: &mut Vec<ProcessRequest>,
    ) {
        let sending = std::mem::take(&mut self.threads.at(task).sending);
        let (here, elsewhere): (Vec<TlsSessionId>, Vec<TlsSessionId>) =
            sending.into_iter().partition(|name| self.session_socket(*name).is_none_or(|place| place == key));
        self.threads.at(task).sending = elsewhere;
        for name in here {
            let waiting = self.plain.take(name);
            // Plaintext that was held too long has already been flushed or dropped.
            if !waiting.is_empty() {
                self.plain.set_socket(name, key.socket);
            }
            for waiting in waiting {
                self.handle_payload(key, waiting.now, tcp_seq, false, &waiting.data(), out);
            }
        }
    }
}

#[cfg(test)]
mod tests;
