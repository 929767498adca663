//! Adds sockets within the capacity limit, removes closed and idle ones, and expires timed-out requests on
//! the others.

use metaflow_protocols::{Transport, UnparsedTraffic};

use super::socket::{ClosedBy, Socket};
use super::{Key, Moment, Sockets, unix};
use crate::ebpf::events::{IoDirection, SocketEndpoints};
use crate::ebpf::request::ProcessRequest;
use crate::ebpf::verdict::SocketVerdict;

/// Set in socket flow IDs so that they never collide with those from packet capture.
const FLOW_BIT: u64 = 1 << 63;
/// How long a closed socket is kept, because another CPU may report its last bytes after the close.
pub(super) const CLOSED_LINGER_NS: u64 = 200_000_000;
/// Datagram peers may use a quarter of the capacity. Their number is unbounded, and they must not crowd out
/// connections.
const UDP_CAPACITY_DIVISOR: usize = 4;
/// A socket idle for this long is assumed closed, because its close event may have been lost.
const IDLE_TCP_NS: u64 = 3_600_000_000_000;
pub(super) const IDLE_UDP_NS: u64 = 30_000_000_000;

impl Sockets {
    /// Handles an established connection.
    pub(super) fn on_opened(
        &mut self,
        time: u64,
        socket: u64,
        ends: SocketEndpoints,
        is_client: bool,
        out: &mut Vec<ProcessRequest>,
    ) {
        let key = Key::new(socket, &ends);
        self.end(key, out);
        self.open(key, ends, is_client, self.moment(time));
        let links = self.sockets.get_mut(&key).map(|known| &mut known.links);
        if let Some(pid) = self.correlator.on_opened(socket, links) {
            // The server may respond before the client's first system call is reported as finished.
            self.owners.insert(ends, pid);
        }
        if !is_client {
            self.servers.insert(ends.local.port());
        }
    }

    /// Adds a socket. Returns false if the table is full.
    pub(super) fn open(&mut self, key: Key, ends: SocketEndpoints, is_client: bool, now: Moment) -> bool {
        let sockets_max = self.config.sockets_max;
        if self.sockets.len() >= sockets_max
            || (key.peer.is_some() && self.sockets.datagram_peers() >= sockets_max / UDP_CAPACITY_DIVISOR)
        {
            return false;
        }
        self.flows += 1;
        let mut socket = Socket::new(ends, is_client, FLOW_BIT | self.flows, now);
        // A shed socket stays in the table so that its reporting can be reenabled in the kernel afterward.
        socket.is_shed = self.overload.is_shedding();
        self.sockets.insert(key, socket);
        if self.overload.is_shedding() {
            self.counters.shed += 1;
            self.set_verdict(key, SocketVerdict::Ignore);
        }
        true
    }

    /// Guesses whether this side is the client when the connection setup was not observed.
    pub(super) fn is_client(&self, ends: &SocketEndpoints, way: IoDirection) -> bool {
        /// Only privileged programs listen below the first port, and Linux's ephemeral range starts at the
        /// second.
        const BOUNDS: [u16; 2] = [1_024, 32_768];
        let (local, remote) = (ends.local.port(), ends.remote.port());
        let serves = [self.servers.contains(&local), self.servers.contains(&remote)];
        if serves[0] != serves[1] {
            return serves[1];
        }
        for bound in BOUNDS {
            if (local < bound) != (remote < bound) {
                return remote < bound;
            }
        }
        // The side that sends first is most likely the client.
        way == IoDirection::Out
    }

    /// Enables or disables shedding of new sockets. Disabling it resumes reporting for the sockets that were
    /// shed.
    pub fn set_shedding(&mut self, is_shedding: bool, out: &mut Vec<ProcessRequest>) {
        if self.overload.set_shedding(is_shedding) {
            let shed: Vec<Key> =
                self.sockets.iter_mut().filter(|(_, socket)| socket.is_shed).map(|(key, _)| key).collect();
            for key in shed {
                self.end(key, out);
            }
        }
    }

    /// Closes all sockets after the probes have been unloaded.
    pub fn finish(&mut self, out: &mut Vec<ProcessRequest>) {
        let all: Vec<Key> = self.sockets.keys().copied().collect();
        for key in all {
            self.end(key, out);
        }
    }

    /// Handles a connection close by the side that sends in direction `way` and whose data ends at `tcp_seq`.
    pub(super) fn close(&mut self, time: u64, socket: u64, way: IoDirection, tcp_seq: u32) {
        let key = Key { socket, peer: None };
        self.correlator.on_closed(socket, self.sockets.get(&key).map(|known| &known.links));
        let time_us = self.moment(time).wall_us;
        let Some(known) = self.sockets.get_mut(&key) else { return };
        let until = time.saturating_add(CLOSED_LINGER_NS);
        known.closed_until = Some(until);
        known.closed_by = Some(ClosedBy { way, time_us, tcp_seq });
        self.closed.push_back((until, key));
    }

    /// Removes a socket and emits its pending requests.
    pub(super) fn end(&mut self, key: Key, out: &mut Vec<ProcessRequest>) {
        self.count_unseen_tls(key);
        let Some(socket) = self.sockets.get_mut(&key) else { return };
        let ending = socket.ending();
        if let Some(parser) = &mut socket.parser {
            parser.finish(ending, &mut self.records);
            parser.take_losses().add_to(&mut self.unparsed, parser.protocol());
        }
        self.emit_requests(key, out);
        if let Some(mut socket) = self.sockets.remove(&key) {
            self.correlator.on_removed(&socket.connection(key.socket));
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
            if let Some(parser) = self.sockets.get_mut(&key).and_then(|socket| socket.parser.as_mut()) {
                parser.expire(now_us, &mut self.records);
                parser.take_losses().add_to(&mut self.unparsed, parser.protocol());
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
        let Some(parser) = &mut socket.parser else { return };
        let mut pending = Vec::new();
        parser.report_pending(now_us, &mut pending);
        if pending.is_empty() {
            return;
        }
        let Some(socket) = self.sockets.get(&key) else { return };
        let peer_pid = self.peer_pid(key, socket.ends);
        out.extend(pending.into_iter().map(|session| socket.request(session, peer_pid, false)));
    }
}

#[cfg(test)]
mod tests {
    use crate::ebpf::events::IoDirection;
    use crate::ebpf::sockets::tests::{GET, Host};
    use crate::ebpf::verdict::SocketVerdict;

    #[test]
    fn new_sockets_are_shed_temporarily() {
        let mut host = Host::new();
        let verdicts = |host: &mut Host| -> Vec<_> {
            host.sockets
                .take_verdicts()
                .into_iter()
                .map(|(target, verdict)| (target.socket, verdict))
                .collect()
        };
        host.open(1);
        host.transfer(1, 70, IoDirection::In, GET);
        host.sockets.set_shedding(true, &mut Vec::new());
        verdicts(&mut host);
        host.open(2);
        host.transfer(2, 70, IoDirection::In, GET);
        host.transfer(1, 70, IoDirection::In, GET);
        assert_eq!(verdicts(&mut host), [(2, SocketVerdict::Ignore)], "the first one goes on");
        assert_eq!(host.sockets.counters().shed, 1);
        host.sockets.set_shedding(false, &mut Vec::new());
        assert_eq!(verdicts(&mut host), [(2, SocketVerdict::Clear)]);
    }
}
