//! Finds the socket that a TLS session's plaintext belongs to, and puts the plaintext in order.
//!
//! A TLS library call is reported when it returns. If one coroutine sends and another receives, the response
//! may be reported before the call that sent the request has returned, so data received in the meantime is
//! held until then. A session's first plaintext may have arrived with the handshake, which another coroutine
//! performed; it is held until the session's socket is known.
//!
//! Some libraries (rustls) do no I/O themselves: their callers read from the socket before the call and write
//! to it afterward.

#[cfg(test)]
mod tests;
mod thread_io;
mod unseen;

use rustc_hash::FxHashMap;

pub(super) use self::thread_io::SocketTransfer;
use self::thread_io::ThreadIo;
pub(super) use self::unseen::{UnseenTls, UnseenTlsCounts};
use super::pipeline::Pipeline;
use super::{Key, Moment};
use crate::ebpf::events::{Data, IoDirection, Task};
use crate::ebpf::recent_map::{RecentMap, Worker};
use crate::ebpf::request::ProcessRequest;
use crate::ebpf::verdict::SocketVerdict;

/// Maximum number of sessions with held plaintext.
const SESSIONS_MAX: usize = 4_096;
/// Maximum number of held chunks per session; more than one burst from a fast peer.
const WAITING_MAX: usize = 64;
/// A session accepts no more plaintext once it holds this many bytes.
const WAITING_BYTES_MAX: usize = 128 << 10;
/// Plaintext is flushed after this long regardless, because a sending call may block until the peer reads.
const HOLD_TIMEOUT_NS: u64 = 500_000_000;
/// Maximum number of sessions whose socket is tracked.
const SESSION_SOCKETS_MAX: usize = 65_536;
/// Maximum number of TLS sessions in which one thread may have unsent plaintext.
const SENDING_MAX: usize = 4;

/// Identifies a TLS session by its process and its address in that process.
pub(super) type TlsSessionId = (u32, u64);

#[derive(Debug, Default)]
pub(super) struct TlsSessions {
    sockets: FxHashMap<TlsSessionId, u64>,
    held: FxHashMap<TlsSessionId, HeldPlaintext>,
    threads: RecentMap<Worker, ThreadIo>,
    /// Chunks of plaintext whose socket was not found.
    pub(super) unattributed: u64,
}

#[derive(Debug)]
struct HeldPlaintext {
    since: u64,
    /// Whether a sending call is in progress.
    is_sending: bool,
    waiting: Vec<PlaintextChunk>,
}

impl HeldPlaintext {
    fn has_capacity(&self) -> bool {
        let bytes: usize = self.waiting.iter().map(|waiting| waiting.payload.len()).sum();
        self.waiting.len() < WAITING_MAX && bytes < WAITING_BYTES_MAX
    }
}

/// A held chunk of plaintext.
#[derive(Debug)]
struct PlaintextChunk {
    /// `None` if the socket is not known yet.
    key: Option<Key>,
    now: Moment,
    tcp_seq: u32,
    way: IoDirection,
    task: Task,
    length: u32,
    payload: Box<[u8]>,
}

impl PlaintextChunk {
    fn data(&self) -> Data<'_> {
        let Self { way, task, length, ref payload, .. } = *self;
        Data { way, task, length, payload }
    }
}

impl TlsSessions {
    pub(super) fn thread(&mut self, task: Task) -> &mut ThreadIo {
        self.threads.at(Worker::of(task))
    }

    pub(super) fn remove_thread(&mut self, thread: u32) {
        self.threads.remove(&Worker::Thread(thread));
    }

    /// Returns a session's held plaintext if it has capacity for more.
    fn reserve(&mut self, session_id: TlsSessionId, now: u64) -> Option<&mut HeldPlaintext> {
        if self.held.len() >= SESSIONS_MAX && !self.held.contains_key(&session_id) {
            return None;
        }
        let held = self.held.entry(session_id).or_insert_with(|| HeldPlaintext {
            since: now,
            is_sending: false,
            waiting: Vec::new(),
        });
        held.has_capacity().then_some(held)
    }

    fn is_sending(&self, session_id: TlsSessionId) -> bool {
        self.held.get(&session_id).is_some_and(|held| held.is_sending && held.has_capacity())
    }

    fn take(&mut self, session_id: TlsSessionId) -> Vec<PlaintextChunk> {
        self.held.remove(&session_id).map_or_else(Vec::new, |held| held.waiting)
    }

    pub(super) fn socket(&self, session_id: TlsSessionId) -> Option<u64> {
        self.sockets.get(&session_id).copied()
    }

    fn set_socket(&mut self, session_id: TlsSessionId, socket: u64) {
        if self.sockets.len() >= SESSION_SOCKETS_MAX && !self.sockets.contains_key(&session_id) {
            self.sockets.clear();
        }
        self.sockets.insert(session_id, socket);
    }

    /// Handles the start of a sending call.
    pub(super) fn sending(&mut self, time: u64, session: u64, task: Task) {
        if let Some(held) = self.reserve((task.pid, session), time) {
            held.is_sending = true;
        }
    }

    pub(super) fn on_plaintext(
        &mut self,
        pipeline: &mut Pipeline,
        time: u64,
        entered: u64,
        session: u64,
        data: &Data<'_>,
        out: &mut Vec<ProcessRequest>,
    ) {
        // Timestamp sent data at the start of the call, because the peer may respond before the call returns.
        let now = pipeline.moment(if data.way == IoDirection::Out { entered } else { time });
        let thread = self.thread(data.task);
        let carrier = thread.carrier(entered, time, data.way);
        let last = thread.last().copied();
        let session_id = (data.task.pid, session);
        // A later session with a different socket may reuse the same memory address.
        let is_open = |socket: &u64| {
            let known = pipeline.sockets.get(&Key { socket: *socket, peer: None });
            known.is_some_and(|socket| socket.closed_until.is_none())
        };
        let known = self.socket(session_id).filter(is_open);
        let socket = carrier
            .map(|transfer| transfer.socket)
            .or(known)
            .or_else(|| last.map(|transfer| transfer.socket));
        let tcp_seq = carrier.or(last).map_or(0, |transfer| transfer.tcp_seq);
        let key = socket.map(|socket| Key { socket, peer: None });
        let key = key.filter(|key| pipeline.sockets.contains_key(key));
        // Record the socket even if the plaintext is held. This coroutine may act on the requests in it next,
        // and anything that another coroutine reads in the meantime is later in the stream.
        if let Some(key) = key {
            self.thread(data.task).plaintext_socket = key.socket;
            if known != Some(key.socket) {
                self.set_socket(session_id, key.socket);
            }
        }
        let is_early = data.way == IoDirection::In && self.is_sending(session_id);
        if key.is_none() || is_early {
            let Data { way, task, length, payload } = *data;
            match self.reserve(session_id, time) {
                Some(held) => held.waiting.push(PlaintextChunk {
                    key,
                    now,
                    tcp_seq,
                    way,
                    task,
                    length,
                    payload: payload.into(),
                }),
                None => self.unattributed += 1,
            }
            return;
        }
        let Some(key) = key else { return };
        mark_tls(pipeline, key);
        // Order: chunks that were waiting for their socket, then this one, then chunks that were waiting for
        // the sending call to return. If this chunk is incoming, all held chunks are older and go first.
        let (before, after): (Vec<_>, Vec<_>) = self
            .take(session_id)
            .into_iter()
            .partition(|waiting| waiting.key.is_none() || data.way == IoDirection::In);
        for waiting in before {
            self.thread(waiting.task).plaintext_socket = key.socket;
            if let Some(socket) = pipeline.sockets.get_mut(&key) {
                pipeline.correlator.assign_deferred_streams(waiting.task, &mut socket.connection(key.socket));
            }
            pipeline.handle_payload(key, waiting.now, waiting.tcp_seq, false, &waiting.data(), out);
        }
        pipeline.handle_payload(key, now, tcp_seq, false, data, out);
        self.flush_plaintext(pipeline, after, out);
    }

    /// Flushes plaintext that has been held too long.
    pub(super) fn flush_overdue_plaintext(
        &mut self,
        pipeline: &mut Pipeline,
        now_ns: u64,
        out: &mut Vec<ProcessRequest>,
    ) {
        let is_overdue = |held: &HeldPlaintext| held.since.saturating_add(HOLD_TIMEOUT_NS) <= now_ns;
        let session_ids: Vec<TlsSessionId> = self
            .held
            .iter()
            .filter(|(_, held)| is_overdue(held))
            .map(|(session_id, _)| *session_id)
            .collect();
        for session_id in session_ids {
            let waiting = self.take(session_id);
            self.flush_plaintext(pipeline, waiting, out);
        }
    }

    fn flush_plaintext(
        &mut self,
        pipeline: &mut Pipeline,
        waiting: Vec<PlaintextChunk>,
        out: &mut Vec<ProcessRequest>,
    ) {
        for waiting in waiting {
            match waiting.key.filter(|key| pipeline.sockets.contains_key(key)) {
                Some(key) => {
                    mark_tls(pipeline, key);
                    pipeline.handle_payload(key, waiting.now, waiting.tcp_seq, false, &waiting.data(), out);
                }
                None => self.unattributed += 1,
            }
        }
    }

    /// Handles plaintext from a library that does no I/O itself. Received plaintext belongs to the socket
    /// that its thread last read from. Outgoing plaintext is held until its thread writes to a TLS socket,
    /// which is usually the next thing it does. Once a session's socket is known, it never changes.
    pub(super) fn buffered(
        &mut self,
        pipeline: &mut Pipeline,
        time: u64,
        session: u64,
        data: &Data<'_>,
        out: &mut Vec<ProcessRequest>,
    ) {
        let session_id = (data.task.pid, session);
        let known = self.session_socket(pipeline, session_id);
        if data.way == IoDirection::Out {
            let thread = self.thread(data.task);
            if !thread.sending.contains(&session_id) {
                if thread.sending.len() >= SENDING_MAX {
                    thread.sending.remove(0);
                }
                thread.sending.push(session_id);
            }
            self.hold_plaintext(pipeline, session_id, known, time, data);
            return;
        }
        // The first request may arrive together with the end of the handshake, after which the server writes
        // session tickets before reading the request. So use the last read, not the last transfer.
        let last = self.thread(data.task).last_read().copied();
        let key = known.or_else(|| last.map(|transfer| Key { socket: transfer.socket, peer: None }));
        let key = key.filter(|key| pipeline.sockets.get(key).is_some_and(|socket| socket.is_tls));
        let Some(key) = key else {
            self.unattributed += 1;
            return;
        };
        self.set_socket(session_id, key.socket);
        let tcp_seq =
            last.filter(|transfer| transfer.socket == key.socket).map_or(0, |transfer| transfer.tcp_seq);
        pipeline.handle_payload(key, pipeline.moment(time), tcp_seq, false, data, out);
    }

    /// Returns a session's socket if it is still open. A later session may reuse the same memory address.
    fn session_socket(&self, pipeline: &Pipeline, session_id: TlsSessionId) -> Option<Key> {
        let key = Key { socket: self.socket(session_id)?, peer: None };
        pipeline
            .sockets
            .get(&key)
            .is_some_and(|socket| socket.is_tls && socket.closed_until.is_none())
            .then_some(key)
    }

    fn hold_plaintext(
        &mut self,
        pipeline: &Pipeline,
        session_id: TlsSessionId,
        key: Option<Key>,
        time: u64,
        data: &Data<'_>,
    ) {
        let now = pipeline.moment(time);
        let Data { way, task, length, payload } = *data;
        match self.reserve(session_id, time) {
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
            None => self.unattributed += 1,
        }
    }

    /// Handles a write to a TLS socket: assigns the held plaintext of the thread's sessions to it, except for
    /// sessions that belong to another socket.
    pub(super) fn send_buffered(
        &mut self,
        pipeline: &mut Pipeline,
        key: Key,
        task: Task,
        tcp_seq: u32,
        out: &mut Vec<ProcessRequest>,
    ) {
        let sending = std::mem::take(&mut self.thread(task).sending);
        let (here, elsewhere): (Vec<TlsSessionId>, Vec<TlsSessionId>) =
            sending.into_iter().partition(|session_id| {
                self.session_socket(pipeline, *session_id).is_none_or(|known| known == key)
            });
        self.thread(task).sending = elsewhere;
        for session_id in here {
            let waiting = self.take(session_id);
            // Plaintext that was held too long has already been flushed or dropped.
            if !waiting.is_empty() {
                self.set_socket(session_id, key.socket);
            }
            for waiting in waiting {
                pipeline.handle_payload(key, waiting.now, tcp_seq, false, &waiting.data(), out);
            }
        }
    }
}

fn mark_tls(pipeline: &mut Pipeline, key: Key) {
    let Some(socket) = pipeline.sockets.get_mut(&key).filter(|socket| !socket.is_tls) else { return };
    socket.begin_tls();
    socket.set_verdict(key.socket, SocketVerdict::NoPayload, &mut pipeline.verdicts);
}
