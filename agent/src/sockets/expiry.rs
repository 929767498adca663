//! Ends sockets that are closed or silent, and gives up requests that wait too long on the others.

use super::socket::ClosedBy;
use super::{CLOSED_KEPT_NS, Call, Key, SocketVerdict, Sockets, unix};
use crate::events::{Task, Way};
use crate::metrics::Unread;
use crate::session::Transport;

/// A socket that was silent for this long is taken for closed, since the report of its end may have been
/// lost.
const IDLE_TCP_NS: u64 = 3_600_000_000_000;
pub(super) const IDLE_UDP_NS: u64 = 30_000_000_000;

impl Sockets {
    /// Ends all sockets, when the probes are gone.
    pub fn finish(&mut self, out: &mut Vec<Call>) {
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

    /// The process has ended, or runs another program.
    pub(super) fn program_ended(&mut self, pid: u32) {
        self.brief.forget_process(pid);
        self.loops.remove(&pid);
    }

    /// A connection was closed by the side whose bytes go this way and end at `tcp_seq`.
    pub(super) fn close(&mut self, time: u64, socket: u64, way: Way, tcp_seq: u32) {
        let key = Key { socket, partner: None };
        self.connecting.remove(&socket);
        let time_us = self.moment(time).wall_us;
        let Some(known) = self.sockets.get_mut(&key) else { return };
        let until = time.saturating_add(CLOSED_KEPT_NS);
        known.closed_until = Some(until);
        known.closed_by = Some(ClosedBy { way, time_us, tcp_seq });
        self.closed.push_back((until, key));
        self.threads.answered(known.asker, socket);
    }

    /// Ends a socket, and hands out the requests that were still open on it.
    pub(super) fn end(&mut self, key: Key, out: &mut Vec<Call>) {
        self.count_unseen_tls(key);
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let ending = socket.ending();
        if let Some(conversation) = &mut socket.conversation {
            conversation.finish(ending, &mut self.sessions);
            conversation.take_losses().add_to(&mut self.unread, conversation.protocol());
        }
        self.hand_out(key, out);
        if let Some(socket) = self.sockets.remove(&key) {
            if !socket.is_client_now() {
                self.tasks.answered(socket.trace);
            }
            if let Some(known) = self.loops.get_mut(&socket.pid)
                && !socket.is_client_now()
            {
                known.answered(socket.trace);
            }
            self.partners -= usize::from(key.partner.is_some());
            let was_told = self.unix.forget(key.socket);
            if socket.sampling.is_on() {
                self.verdicts.push((socket.verdict_target(key.socket), SocketVerdict::ReportAll));
            }
            if socket.has_verdict || was_told {
                self.verdicts.push((socket.verdict_target(key.socket), SocketVerdict::Forget));
            }
            self.owners.remove(&socket.ends);
        }
    }

    /// What was not read since the last call.
    pub fn take_unread(&mut self) -> Unread {
        std::mem::take(&mut self.unread)
    }

    pub(super) fn look(&mut self, now_ns: u64, out: &mut Vec<Call>) {
        self.datagrams.look(now_ns, &mut self.verdicts);
        let now_us = self.moment(now_ns).wall_us;
        let [mut over, mut waiting, mut unseen, mut again] = [const { Vec::new() }; 4];
        for (key, socket) in self.sockets.iter_mut() {
            let kept = match socket.ends.transport {
                Transport::Tcp => IDLE_TCP_NS,
                Transport::Udp => IDLE_UDP_NS,
                Transport::Unix if socket.awaits_response() => IDLE_TCP_NS,
                Transport::Unix => unix::IDLE_NS,
            };
            if now_ns.saturating_sub(socket.used) > kept {
                over.push(key);
            } else if socket.is_given_up && socket.looks.is_due(now_us) && !socket.is_tls {
                again.push(key);
            } else if socket.conversation.is_some() {
                waiting.push(key);
            } else if socket.is_tls && socket.unseen_tls.is_due(now_us.saturating_sub(socket.first_seen)) {
                unseen.push(key);
            }
        }
        for key in unseen {
            self.count_unseen_tls(key);
        }
        for key in again {
            self.look_again(key);
        }
        for key in waiting {
            self.tell_pending(key, now_us, out);
            if let Some(conversation) =
                self.sockets.get_mut(&key).and_then(|socket| socket.conversation.as_mut())
            {
                conversation.expire(now_us, &mut self.sessions);
                conversation.take_losses().add_to(&mut self.unread, conversation.protocol());
                self.hand_out(key, out);
            }
        }
        for key in over {
            self.end(key, out);
        }
    }

    /// Tells requests that still wait for their response. They are counted when they have ended.
    fn tell_pending(&mut self, key: Key, now_us: u64, out: &mut Vec<Call>) {
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let Some(conversation) = &mut socket.conversation else { return };
        let mut pending = Vec::new();
        conversation.tell_pending(now_us, &mut pending);
        if pending.is_empty() {
            return;
        }
        let Some(socket) = self.sockets.get(&key) else { return };
        let peer_pid = self.peer_pid(key, socket.ends);
        out.extend(pending.into_iter().map(|session| socket.call(session, peer_pid, false)));
    }
}
