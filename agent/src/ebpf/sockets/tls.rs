//! Finds the socket that a TLS session's plaintext belongs to, and puts the plaintext in order.
//!
//! The evidence is, from strongest to weakest:
//!
//! 1. The library call used the socket, or the Java agent named it.
//! 2. The socket carried the session's ciphertext. This finds the sockets of programs that encrypt into
//!    memory and do their own I/O (asyncio, Node.js), normally with the session's hello.
//! 3. Of the TLS sockets that the process has read, only one has no session yet. This applies only to
//!    received plaintext of a session that has shown no ciphertext.
//!
//! Without evidence, plaintext is held for a moment and then counted as unattributed.
//!
//! A TLS library call is reported when it returns. If one coroutine sends and another receives, the response
//! may be reported before the call that sent the request has returned, so data received in the meantime is
//! held until then. A session's first plaintext may have arrived with the handshake, which another coroutine
//! performed; it is held until the session's socket is known.
//!
//! Some libraries (rustls) do no I/O themselves: their callers read from the socket before the call and write
//! to it afterward.

mod records;
mod tail;
#[cfg(test)]
mod tests;
mod thread_io;
mod unseen;

use rustc_hash::FxHashMap;

pub(super) use self::records::RecordPositions;
pub(super) use self::tail::Tails;
pub(super) use self::thread_io::SocketTransfer;
use self::thread_io::ThreadIo;
pub(super) use self::unseen::{ProcessCounts, UnseenTls};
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

/// Stands in for the socket of a session whose ciphertext has not appeared on any yet.
const AWAITED: u64 = 0;

/// Identifies a TLS session by its process and its address in that process.
pub(super) type TlsSessionId = (u32, u64);

#[derive(Debug, Default)]
pub(super) struct TlsSessions {
    sockets: FxHashMap<TlsSessionId, u64>,
    held: FxHashMap<TlsSessionId, HeldPlaintext>,
    threads: RecentMap<Worker, ThreadIo>,
    /// The sessions that produced records, by process and fingerprint, until a socket carries them.
    unsent: RecentMap<(u32, u64), u64>,
    /// Chunks of plaintext whose socket was not found.
    pub(super) unattributed: ProcessCounts,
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
    io_direction: IoDirection,
    task: Task,
    length: u32,
    payload: Box<[u8]>,
}

impl PlaintextChunk {
    fn data(&self) -> Data<'_> {
        let Self { io_direction, task, length, ref payload, .. } = *self;
        Data { io_direction, task, length, payload }
    }
}

impl TlsSessions {
    pub(super) fn thread(&mut self, task: Task) -> &mut ThreadIo {
        self.threads.at(Worker::of(task))
    }

    /// The I/O of all tasks that may have read the ciphertext that this one decrypts. Threads may do that for
    /// each other, so their process's main thread stands for all of them.
    pub(super) fn readers(&mut self, task: Task) -> &mut ThreadIo {
        self.thread(Task { thread: task.pid, ..task })
    }

    pub(super) fn remove_thread(&mut self, thread: u32) {
        self.threads.remove(&Worker::Thread(thread));
    }

    /// Evicts the coroutines that were idle since the last call, unless their last socket is still open.
    pub(super) fn expire_coroutines(&mut self, pipeline: &Pipeline) {
        self.threads.expire(|worker, io| {
            let Worker::Coroutine { pid, .. } = *worker else { return true };
            let socket =
                io.last_socket().and_then(|socket| pipeline.sockets.get(&Key { socket, peer: None }));
            socket.is_some_and(|socket| socket.pid == pid)
        });
    }

    pub(super) fn has_worker(&self, worker: &Worker) -> bool {
        self.threads.get(worker).is_some()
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

    /// Handles ciphertext that a session produced in the call that began at `entered`.
    pub(super) fn on_ciphertext(
        &mut self,
        pipeline: &mut Pipeline,
        entered: u64,
        session: u64,
        data: &Data<'_>,
    ) {
        if !metaflow_protocols::is_tls(data.payload) {
            return;
        }
        let session_id = (data.task.pid, session);
        if records::is_hello(data.payload) {
            // An earlier session may have had the same address.
            let waiting = self.take(session_id);
            waiting.iter().for_each(|_| self.unattributed.add(data.task.pid));
            self.set_socket(session_id, AWAITED);
        }
        match self.socket(session_id).and_then(|socket| pipeline.sockets.get_mut(&Key { socket, peer: None }))
        {
            Some(socket) => {
                socket.records.on_encrypted(entered, data.length);
                if socket.proven_session == Some(session_id) {
                    return;
                }
            }
            None => self.set_socket(session_id, AWAITED),
        }
        if let Some(fingerprint) = records::fingerprint(data.payload) {
            *self.unsent.at((data.task.pid, fingerprint)) = session;
        }
    }

    /// Handles a session that has named its socket, whose ID it shares.
    pub(super) fn on_layered(&mut self, pipeline: &mut Pipeline, pid: u32, socket: u64) {
        let key = Key { socket, peer: None };
        let Some(known) = pipeline.sockets.get_mut(&key) else { return };
        known.proven_session = Some((pid, socket));
        mark_tls(pipeline, key);
        self.set_socket((pid, socket), socket);
    }

    /// Handles a socket write that starts with a TLS record, which proves the socket of its session.
    pub(super) fn on_record_sent(
        &mut self,
        pipeline: &mut Pipeline,
        key: Key,
        pid: u32,
        tcp_seq: u32,
        record: &[u8],
        out: &mut Vec<ProcessRequest>,
    ) {
        let session = records::fingerprint(record).and_then(|found| self.unsent.remove(&(pid, found)));
        let Some((session, socket)) = session.zip(pipeline.sockets.get_mut(&key)) else { return };
        let session_id = (pid, session);
        socket.proven_session = Some(session_id);
        let received = socket.records.of_call(0, IoDirection::In);
        mark_tls(pipeline, key);
        self.set_socket(session_id, key.socket);
        let mut waiting = self.take(session_id);
        for chunk in &mut waiting {
            chunk.key = Some(key);
            chunk.tcp_seq = if chunk.io_direction == IoDirection::Out { tcp_seq } else { received };
        }
        self.flush_plaintext(pipeline, waiting, out);
    }

    /// Returns the socket and the sequence number for the plaintext of a call with this start and end.
    fn find_socket(
        &mut self,
        pipeline: &Pipeline,
        session_id: TlsSessionId,
        [entered, time]: [u64; 2],
        data: &Data<'_>,
    ) -> Option<(Key, u32)> {
        let get = |socket: u64| pipeline.sockets.get(&Key { socket, peer: None });
        let known = self.socket(session_id);
        let is_proven = known.and_then(get).is_some_and(|socket| socket.proven_session == Some(session_id));
        let thread = self.thread(data.task);
        let last_read = thread.last_read().map(|transfer| transfer.socket);
        // A library may call back into the program, which may then use any socket.
        let is_plausible = |transfer: &SocketTransfer| {
            let is_same_direction = transfer.is_out == (data.io_direction == IoDirection::Out);
            match is_proven {
                true => is_same_direction && get(transfer.socket).is_some_and(|socket| socket.is_tls),
                false => is_same_direction || known != Some(AWAITED),
            }
        };
        if let Some(carrier) = thread.carrier(entered, time, data.io_direction).filter(is_plausible) {
            return get(carrier.socket)
                .map(|_| (Key { socket: carrier.socket, peer: None }, carrier.tcp_seq));
        }
        // Without a hello, a new session at the address of an old one shows only by that one's closed socket.
        let is_open = |socket: u64| get(socket).is_some_and(|socket| socket.closed_until.is_none());
        let socket = match known {
            Some(socket) if is_proven || is_open(socket) => socket,
            _ if known == Some(AWAITED) || data.io_direction == IoDirection::Out => return None,
            _ => {
                let is_free = |socket: &u64| {
                    let is_usable = is_open(*socket) || last_read == Some(*socket);
                    is_usable && get(*socket).is_some_and(|socket| !socket.has_tls_session)
                };
                let mut free = self.readers(data.task).unclaimed.into_iter().filter(is_free);
                free.next().filter(|socket| last_read == Some(*socket) && free.next().is_none())?
            }
        };
        Some((Key { socket, peer: None }, get(socket)?.records.of_call(entered, data.io_direction)))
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
        let now = pipeline.moment(if data.io_direction == IoDirection::Out { entered } else { time });
        let session_id = (data.task.pid, session);
        let found = self.find_socket(pipeline, session_id, [entered, time], data);
        let (key, tcp_seq) = (found.map(|(key, _)| key), found.map_or(0, |(_, tcp_seq)| tcp_seq));
        // Record the socket even if the plaintext is held. This coroutine may act on the requests in it next,
        // and anything that another coroutine reads in the meantime is later in the stream.
        if let Some(key) = key {
            self.thread(data.task).plaintext_socket = key.socket;
            self.set_socket(session_id, key.socket);
        }
        let is_early = data.io_direction == IoDirection::In && self.is_sending(session_id);
        if key.is_none() || is_early {
            let Data { io_direction, task, length, payload } = *data;
            match self.reserve(session_id, time) {
                Some(held) => held.waiting.push(PlaintextChunk {
                    key,
                    now,
                    tcp_seq,
                    io_direction,
                    task,
                    length,
                    payload: payload.into(),
                }),
                None => self.unattributed.add(task.pid),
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
            .partition(|waiting| waiting.key.is_none() || data.io_direction == IoDirection::In);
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
                None => self.unattributed.add(waiting.task.pid),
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
        if data.io_direction == IoDirection::Out {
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
            self.unattributed.add(data.task.pid);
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
        let Data { io_direction, task, length, payload } = *data;
        match self.reserve(session_id, time) {
            Some(held) => {
                held.waiting.push(PlaintextChunk {
                    key,
                    now,
                    tcp_seq: 0,
                    io_direction,
                    task,
                    length,
                    payload: payload.into(),
                });
            }
            None => self.unattributed.add(task.pid),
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

/// Records that a socket has a session.
fn mark_tls(pipeline: &mut Pipeline, key: Key) {
    let Some(socket) = pipeline.sockets.get_mut(&key) else { return };
    socket.has_tls_session = true;
    if !socket.is_tls {
        socket.begin_tls();
        socket.set_verdict(key.socket, SocketVerdict::NoPayload, &mut pipeline.verdicts);
    }
}
