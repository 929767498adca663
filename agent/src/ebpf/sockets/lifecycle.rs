//! Decides which sockets are tracked: adds them within the capacity limit, and removes closed and idle ones.

use std::collections::VecDeque;

use metaflow_protocols::Transport;

use super::pipeline::Pipeline;
use super::socket::{ClosedBy, Socket};
use super::tls::ProcessCounts;
use super::{Config, Key, Moment, unix};
use crate::ebpf::events::{Data, IoDirection, SocketEndpoints, UnixSocketInfo};
use crate::ebpf::request::ProcessRequest;
use crate::ebpf::verdict::SocketVerdict;
use crate::endpoints::ServerPorts;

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
/// Maximum number of uncollected processes with new sockets.
const NEW_SOCKET_PIDS_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Lifecycle {
    sockets_max: usize,
    has_tls_probes: bool,
    pub(super) servers: ServerPorts,
    /// Closed sockets with their removal times.
    closed: VecDeque<(u64, Key)>,
    flows: u64,
    /// Processes with a new socket, not yet collected.
    pub(super) new_socket_pids: Vec<u32>,
    /// New client sockets with their processes. They are collected after each poll.
    pub(super) brief_sockets: Vec<(SocketEndpoints, u32)>,
    pub(super) unseen_tls: ProcessCounts,
    /// Events from sockets beyond the tracking limit.
    pub(super) excess: u64,
    /// Sockets shed because the agent exceeded its limits.
    pub(super) shed: u64,
}

impl Lifecycle {
    pub(super) fn new(config: &Config) -> Self {
        Self { sockets_max: config.sockets_max, has_tls_probes: config.tls, ..Self::default() }
    }

    /// Handles an established connection.
    pub(super) fn on_opened(
        &mut self,
        pipeline: &mut Pipeline,
        time: u64,
        socket: u64,
        endpoints: SocketEndpoints,
        is_client: bool,
        out: &mut Vec<ProcessRequest>,
    ) {
        let key = Key::new(socket, &endpoints);
        self.end(pipeline, key, out);
        self.open(pipeline, key, endpoints, is_client, pipeline.moment(time));
        let links = pipeline.sockets.get_mut(&key).map(|known| &mut known.links);
        if let Some(pid) = pipeline.correlator.on_opened(socket, links) {
            // The server may respond before the client's first system call is reported as finished.
            pipeline.owners.insert(endpoints, pid);
            self.brief_sockets.push((endpoints, pid));
        }
        if !is_client {
            self.servers.insert(endpoints.transport.ip_protocol(), endpoints.local.port());
        }
    }

    /// Records the use of a socket, which is added if it is new. Returns false if the table is full.
    /// `is_client` is whether this side opened the connection, if the kernel knows.
    #[expect(clippy::too_many_arguments, reason = "all of them describe one transfer")]
    pub(super) fn admit(
        &mut self,
        pipeline: &mut Pipeline,
        now: Moment,
        key: Key,
        endpoints: SocketEndpoints,
        is_client: Option<bool>,
        data: &Data<'_>,
        out: &mut Vec<ProcessRequest>,
    ) -> bool {
        let known = pipeline.sockets.get_mut(&key).map(|known| known.endpoints == endpoints);
        if known == Some(false) {
            self.end(pipeline, key, out);
        }
        if known != Some(true) {
            let is_client = is_client.unwrap_or_else(|| self.is_client(&endpoints, data.io_direction));
            if !self.open(pipeline, key, endpoints, is_client, now) {
                self.excess += 1;
                return false;
            }
            if is_client {
                pipeline.overload.on_connect(data.task.pid, &mut pipeline.sockets, &mut pipeline.verdicts);
            }
        }
        let Some(socket) = pipeline.sockets.get_mut(&key) else { return false };
        socket.last_used_ns = now.monotonic_ns;
        if socket.pid != data.task.pid {
            socket.pid = data.task.pid;
            pipeline.owners.insert(endpoints, data.task.pid);
            if key.peer.is_some() && socket.is_client {
                self.brief_sockets.push((endpoints, socket.pid));
            }
            if self.new_socket_pids.len() < NEW_SOCKET_PIDS_MAX && !self.new_socket_pids.contains(&socket.pid)
            {
                self.new_socket_pids.push(socket.pid);
            }
        }
        true
    }

    /// Returns the endpoints of a Unix socket, which is registered if it is new, or `None` without capacity.
    pub(super) fn admit_unix(
        &mut self,
        pipeline: &mut Pipeline,
        time: u64,
        socket: u64,
        endpoints: SocketEndpoints,
        reported: UnixSocketInfo,
        out: &mut Vec<ProcessRequest>,
    ) -> Option<SocketEndpoints> {
        if let Some(known) = pipeline.unix.endpoints(socket, &endpoints, &reported) {
            return Some(known);
        }
        self.end(pipeline, Key { socket, peer: None }, out);
        for gone in pipeline.unix.outdated(socket, &endpoints).into_iter().flatten() {
            self.end(pipeline, Key { socket: gone, peer: None }, out);
        }
        if pipeline.unix.is_full(self.sockets_max) {
            for idle in pipeline.unix.evictable(time) {
                self.end(pipeline, Key { socket: idle, peer: None }, out);
            }
        }
        if pipeline.unix.is_full(self.sockets_max) {
            self.excess += 1;
            return None;
        }
        pipeline.unix.begin(socket, endpoints, reported);
        Some(endpoints)
    }

    /// Adds a socket. Returns false if the table is full.
    fn open(
        &mut self,
        pipeline: &mut Pipeline,
        key: Key,
        endpoints: SocketEndpoints,
        is_client: bool,
        now: Moment,
    ) -> bool {
        let sockets_max = self.sockets_max;
        if pipeline.sockets.len() >= sockets_max
            || (key.peer.is_some() && pipeline.sockets.datagram_peers() >= sockets_max / UDP_CAPACITY_DIVISOR)
        {
            return false;
        }
        self.flows += 1;
        let mut socket = Socket::new(endpoints, is_client, FLOW_BIT | self.flows, now);
        socket.inode = pipeline.unix.inode(key.socket);
        // A shed socket stays in the table so that its reporting can be reenabled in the kernel afterward.
        socket.is_shed = pipeline.overload.is_shedding();
        if socket.is_shed {
            self.shed += 1;
            socket.set_verdict(key.socket, SocketVerdict::Ignore, &mut pipeline.verdicts);
        }
        pipeline.sockets.insert(key, socket);
        true
    }

    /// Guesses whether this side is the client when the connection setup was not observed.
    fn is_client(&self, endpoints: &SocketEndpoints, io_direction: IoDirection) -> bool {
        let hint =
            self.servers.is_client(endpoints.transport, endpoints.local.port(), endpoints.remote.port());
        // The side that sends first is most likely the client.
        hint.unwrap_or(io_direction == IoDirection::Out)
    }

    pub(super) fn set_shedding(
        &mut self,
        pipeline: &mut Pipeline,
        is_shedding: bool,
        out: &mut Vec<ProcessRequest>,
    ) {
        if pipeline.overload.set_shedding(is_shedding) {
            let shed: Vec<Key> = pipeline
                .sockets
                .iter_mut()
                .filter(|(_, socket)| socket.is_shed)
                .map(|(key, _)| key)
                .collect();
            for key in shed {
                self.end(pipeline, key, out);
            }
        }
    }

    pub(super) fn finish(&mut self, pipeline: &mut Pipeline, out: &mut Vec<ProcessRequest>) {
        let all: Vec<Key> = pipeline.sockets.keys().copied().collect();
        for key in all {
            self.end(pipeline, key, out);
        }
    }

    /// Handles a connection close by the side that sends in `io_direction` and whose data ends at `tcp_seq`.
    pub(super) fn close(
        &mut self,
        pipeline: &mut Pipeline,
        time: u64,
        socket: u64,
        io_direction: IoDirection,
        tcp_seq: u32,
    ) {
        let key = Key { socket, peer: None };
        pipeline.correlator.on_closed(socket, pipeline.sockets.get(&key).map(|known| &known.links));
        let time_us = pipeline.moment(time).wall_us;
        let Some(known) = pipeline.sockets.get_mut(&key) else { return };
        let until = time.saturating_add(CLOSED_LINGER_NS);
        known.closed_until = Some(until);
        known.closed_by = Some(ClosedBy { io_direction, time_us, tcp_seq });
        self.closed.push_back((until, key));
    }

    /// Removes the closed sockets whose last bytes can no longer be reported.
    pub(super) fn remove_closed(
        &mut self,
        pipeline: &mut Pipeline,
        now_ns: u64,
        out: &mut Vec<ProcessRequest>,
    ) {
        while let Some((due, key)) = self.closed.front().copied().filter(|(due, _)| *due <= now_ns) {
            self.closed.pop_front();
            // The address may have been reused for a new socket.
            if pipeline.sockets.get(&key).is_some_and(|socket| socket.closed_until == Some(due)) {
                self.end(pipeline, key, out);
            }
        }
        while let Some((socket, time, io_direction)) = pipeline.unix.next_ended(now_ns) {
            let key = Key { socket, peer: None };
            let time_us = pipeline.moment(time).wall_us;
            if let Some(known) = pipeline.sockets.get_mut(&key) {
                known.closed_by = Some(ClosedBy { io_direction, time_us, tcp_seq: 0 });
                pipeline.correlator.on_closed(socket, Some(&known.links));
            }
            self.end(pipeline, key, out);
        }
    }

    /// Removes a socket and emits its pending requests.
    fn end(&mut self, pipeline: &mut Pipeline, key: Key, out: &mut Vec<ProcessRequest>) {
        self.count_unseen_tls(pipeline, key);
        pipeline.remove(key, out);
    }

    fn count_unseen_tls(&mut self, pipeline: &mut Pipeline, key: Key) {
        if self.has_tls_probes
            && let Some(socket) = pipeline.sockets.get_mut(&key)
        {
            self.unseen_tls.count_unseen(socket);
        }
    }

    /// Removes idle sockets and runs the timers of the others.
    pub(super) fn sweep(&mut self, pipeline: &mut Pipeline, now_ns: u64, out: &mut Vec<ProcessRequest>) {
        let now_us = pipeline.moment(now_ns).wall_us;
        let [mut over, mut waiting, mut unseen, mut again] = [const { Vec::new() }; 4];
        for (key, socket) in pipeline.sockets.iter_mut() {
            let idle_timeout = match socket.endpoints.transport {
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
            self.count_unseen_tls(pipeline, key);
        }
        for key in again {
            if let Some(socket) = pipeline.sockets.get_mut(&key) {
                socket.retry_detection(key.socket, &mut pipeline.verdicts);
            }
        }
        for key in waiting {
            pipeline.expire(key, now_us, out);
        }
        for key in over {
            self.end(pipeline, key, out);
        }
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
