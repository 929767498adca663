//! Removes closed and idle sockets, and expires timed-out requests on the others.

use metaflow_protocols::{Transport, UnparsedTraffic};

use super::socket::ClosedBy;
use super::{CLOSED_LINGER_NS, Key, ProcessRequest, SocketVerdict, Sockets, unix};
use crate::ebpf::events::{IoDirection, Task};

/// A socket idle for this long is assumed closed, because its close event may have been lost.
const IDLE_TCP_NS: u64 = 3_600_000_000_000;
pub(super) const IDLE_UDP_NS: u64 = 30_000_000_000;

impl Sockets {
    /// Closes all sockets after the probes have been unloaded.
    pub fn finish(&mut self, out: &mut Vec<ProcessRequest>) {
        let all: Vec<Key> = self.sockets.keys().copied().collect();
        for key in all {
            self.end(key, out);
        }
    }

    pub(super) fn thread_ended(&mut self, task: Task) {
        self.threads.remove(task);
        if task.thread == task.pid {
            self.thread_pools.remove(task.pid);
            self.program_ended(task.pid);
        }
    }

    /// Handles a process exit or exec.
    pub(super) fn program_ended(&mut self, pid: u32) {
        self.brief.remove_process(pid);
        self.loops.remove(&pid);
    }

    /// Handles a connection close by the side that sends in direction `way` and whose data ends at `tcp_seq`.
    pub(super) fn close(&mut self, time: u64, socket: u64, way: IoDirection, tcp_seq: u32) {
        let key = Key { socket, peer: None };
        self.connecting.remove(&socket);
        let time_us = self.moment(time).wall_us;
        let Some(known) = self.sockets.get_mut(&key) else { return };
        let until = time.saturating_add(CLOSED_LINGER_NS);
        known.closed_until = Some(until);
        known.closed_by = Some(ClosedBy { way, time_us, tcp_seq });
        self.closed.push_back((until, key));
        self.threads.clear_request_socket(known.request_thread, socket);
    }

    /// Removes a socket and emits its pending requests.
    pub(super) fn end(&mut self, key: Key, out: &mut Vec<ProcessRequest>) {
        self.count_unseen_tls(key);
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let ending = socket.ending();
        if let Some(conversation) = &mut socket.parser {
            conversation.finish(ending, &mut self.sessions);
            conversation.take_losses().add_to(&mut self.unparsed, conversation.protocol());
        }
        self.emit_requests(key, out);
        if let Some(socket) = self.sockets.remove(&key) {
            if !socket.is_client_now() {
                self.tasks.on_request_done(socket.correlation_id);
            }
            if let Some(known) = self.loops.get_mut(&socket.pid)
                && !socket.is_client_now()
            {
                known.on_request_done(socket.correlation_id);
            }
            self.datagram_peers -= usize::from(key.peer.is_some());
            let was_named = self.unix.remove(key.socket);
            if socket.sampling.is_on() {
                self.verdicts.push((socket.verdict_target(key.socket), SocketVerdict::ReportAll));
            }
            if socket.has_verdict || was_named {
                self.verdicts.push((socket.verdict_target(key.socket), SocketVerdict::Clear));
            }
            self.owners.remove(&socket.ends);
        }
    }

    /// Returns the unparsed traffic since the last call.
    pub fn take_unparsed(&mut self) -> UnparsedTraffic {
        std::mem::take(&mut self.unparsed)
    }

    pub(super) fn sweep(&mut self, now_ns: u64, out: &mut Vec<ProcessRequest>) {
        self.datagrams.sweep(now_ns, &mut self.verdicts);
        let now_us = self.moment(now_ns).wall_us;
        let [mut over, mut waiting, mut unseen, mut again] = [const { Vec::new() }; 4];
        for (key, socket) in self.sockets.iter_mut() {
            let idle_timeout = match socket.ends.transport {
                Transport::Tcp => IDLE_TCP_NS,
                Transport::Udp => IDLE_UDP_NS,
                Transport::Unix if socket.awaits_response() => IDLE_TCP_NS,
                Transport::Unix => unix::IDLE_NS,
            };
            if now_ns.saturating_sub(socket.last_used_ns) > idle_timeout {
                over.push(key);
            } else if socket.is_abandoned && socket.detection_retry.is_due(now_us) && !socket.is_tls {
                again.push(key);
            } else if socket.parser.is_some() {
                waiting.push(key);
            } else if socket.is_tls && socket.unseen_tls.is_due(now_us.saturating_sub(socket.first_seen)) {
                unseen.push(key);
            }
        }
        for key in unseen {
            self.count_unseen_tls(key);
        }
        for key in again {
            self.retry_detection(key);
        }
        for key in waiting {
            self.report_pending(key, now_us, out);
            if let Some(conversation) = self.sockets.get_mut(&key).and_then(|socket| socket.parser.as_mut()) {
                conversation.expire(now_us, &mut self.sessions);
                conversation.take_losses().add_to(&mut self.unparsed, conversation.protocol());
                self.emit_requests(key, out);
            }
        }
        for key in over {
            self.end(key, out);
        }
    }

    /// Reports requests that are still pending. They are counted only once they complete.
    fn report_pending(&mut self, key: Key, now_us: u64, out: &mut Vec<ProcessRequest>) {
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let Some(conversation) = &mut socket.parser else { return };
        let mut pending = Vec::new();
        conversation.report_pending(now_us, &mut pending);
        if pending.is_empty() {
            return;
        }
        let Some(socket) = self.sockets.get(&key) else { return };
        let peer_pid = self.peer_pid(key, socket.ends);
        out.extend(pending.into_iter().map(|session| socket.call(session, peer_pid, false)));
    }
}
