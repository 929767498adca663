//! The processes at both ends of the connections within this host.

use metaflow_protocols::Transport;
use rustc_hash::FxHashMap;

use crate::ebpf::events::SocketEndpoints;

/// Has at most two entries for each tracked socket.
#[derive(Default)]
pub(super) struct Owners(FxHashMap<SocketEndpoints, Owner>);

struct Owner {
    pid: u32,
    is_removed: bool,
}

impl Owners {
    pub(super) fn insert(&mut self, endpoints: SocketEndpoints, pid: u32) {
        self.0.insert(endpoints, Owner { pid, is_removed: false });
    }

    /// The process at the other end of this socket's connection.
    pub(super) fn peer_pid(&self, endpoints: &SocketEndpoints) -> Option<u32> {
        self.0.get(&endpoints.other()).map(|owner| owner.pid)
    }

    /// The owner stays known for as long as its peer is, which may have yet to report a request that this
    /// side gave up on.
    pub(super) fn remove(&mut self, endpoints: &SocketEndpoints) {
        let Some(Owner { pid, .. }) = self.0.remove(endpoints) else { return };
        let other = endpoints.other();
        match self.0.get(&other).filter(|_| endpoints.transport == Transport::Tcp) {
            Some(Owner { is_removed: true, .. }) => _ = self.0.remove(&other),
            Some(_) => _ = self.0.insert(*endpoints, Owner { pid, is_removed: true }),
            None => {}
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
