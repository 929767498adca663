//! Adds new sockets: enforces the capacity limit and determines which side is the client.

use std::sync::Arc;

use metaflow_protocols::Config;

use super::socket::Socket;
use super::{FLOW_BIT, Key, Moment, Sockets};
use crate::ebpf::events::{IoDirection, SocketEndpoints};

/// Datagram peers may use a quarter of the capacity. Their number is unbounded, and they must not crowd out
/// connections.
const UDP_CAPACITY_DIVISOR: usize = 4;
/// Maximum number of uncollected processes with new sockets.
const NEW_SOCKET_PIDS_MAX: usize = 256;

/// Records that a process is using a new socket.
pub(super) fn record_new_socket(pids: &mut Vec<u32>, pid: u32) {
    if pids.len() < NEW_SOCKET_PIDS_MAX && !pids.contains(&pid) {
        pids.push(pid);
    }
}

impl Sockets {
    /// Updates the parsing and redaction settings.
    pub fn set_session_config(&mut self, session: Arc<Config>) {
        let conversations = self.sockets.iter_mut().filter_map(|(_, socket)| socket.parser.as_mut());
        conversations.for_each(|conversation| conversation.set_config(&session));
        self.config.session = session;
    }

    /// Adds a socket. Returns false if the table is full.
    pub(super) fn open(&mut self, key: Key, ends: SocketEndpoints, is_client: bool, now: Moment) -> bool {
        let sockets_max = self.config.sockets_max;
        let is_partner = key.peer.is_some();
        if self.sockets.len() >= sockets_max
            || (is_partner && self.datagram_peers >= sockets_max / UDP_CAPACITY_DIVISOR)
        {
            return false;
        }
        self.flows += 1;
        self.datagram_peers += usize::from(is_partner);
        self.sockets.insert(key, Socket::new(ends, is_client, FLOW_BIT | self.flows, now));
        self.shed_if_needed(key);
        true
    }

    /// Returns the processes that used a new socket since the last call.
    pub fn take_new_socket_pids(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.new_socket_pids)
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
}
