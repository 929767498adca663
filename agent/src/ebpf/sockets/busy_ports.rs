//! Finds servers that handle many host-local requests. Also capturing their packets would cost as much CPU as
//! everything else combined and only duplicate the requests. Packet capture therefore skips their ports and
//! gets their flows' request counts from here.

use std::net::SocketAddr;
use std::time::Duration;

use rustc_hash::FxHashMap;

use super::{Key, Sockets};
use crate::network::capture::{LocalConnections, Served, ServedRequests};
use crate::network::flow::Activity;

/// Requests per second at which a port becomes busy, and below which it stops being busy.
const BUSY_REQUESTS_PER_S: u64 = 500;
const CALM_REQUESTS_PER_S: u64 = 100;

#[derive(Debug, Default)]
pub(super) struct BusyPorts {
    /// Requests by port since the last update.
    requests: FxHashMap<u16, u32>,
    ports: Vec<u16>,
    /// Uncollected request counts for busy ports, keyed by flow ID, which is faster to look up than
    /// addresses.
    served: FxHashMap<u64, ([SocketAddr; 2], Served)>,
}

impl BusyPorts {
    fn update(&mut self, time: Duration) -> &[u16] {
        let milliseconds = u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1);
        let is_busy = |(port, requests): &(u16, u32)| {
            let bound = if self.ports.contains(port) { CALM_REQUESTS_PER_S } else { BUSY_REQUESTS_PER_S };
            u64::from(*requests) * 1_000 >= bound * milliseconds
        };
        let mut busy: Vec<_> = self.requests.drain().filter(is_busy).collect();
        busy.sort_unstable_by_key(|(port, requests)| (u32::MAX - requests, *port));
        busy.truncate(LocalConnections::PORTS_MAX);
        self.ports = busy.into_iter().map(|(port, _)| port).collect();
        self.ports.sort_unstable();
        &self.ports
    }
}

impl Sockets {
    /// Returns the server ports whose host-local packets can be skipped because process probes report every
    /// request. `time` is the time since the last call.
    pub fn busy_ports(&mut self, time: Duration) -> &[u16] {
        self.busy.update(time)
    }

    /// Returns the requests to busy ports since the last call.
    pub fn take_served(&mut self) -> ServedRequests {
        self.busy.served.drain().map(|(_, served)| served).collect()
    }

    /// Records this many incoming requests on a connection.
    pub(super) fn record_served(&mut self, key: Key, requests: usize, add: impl FnOnce(&mut Activity)) {
        let Some(socket) = self.sockets.get(&key) else { return };
        if socket.is_client_now() {
            return;
        }
        let requests = u32::try_from(requests).unwrap_or(u32::MAX);
        self.saturated.record_served(socket.pid, requests);
        if !socket.is_within_host() {
            return;
        }
        let port = socket.ends.local.port();
        let known = self.busy.requests.entry(port).or_default();
        *known = known.saturating_add(requests);
        if self.busy.ports.contains(&port) {
            let (_, served) = self.busy.served.entry(socket.flow_id).or_insert_with(|| {
                let served = Served { protocol: socket.protocol(), activity: Activity::default() };
                ([socket.ends.local, socket.ends.remote], served)
            });
            add(&mut served.activity);
        }
    }
}
