//! Finds servers that handle many host-local requests. Also capturing their packets would cost as much CPU as
//! everything else combined and only duplicate the requests. Packet capture therefore skips their ports and
//! gets their flows' request counts from here.

use std::net::SocketAddr;
use std::time::Duration;

use metaflow_protocols::Transport;
use rustc_hash::FxHashMap;

use super::SocketLoad;
use crate::endpoints::is_local;
use crate::network::capture::{LocalConnections, ServedRequests};
use crate::network::flow::{Activity, Served};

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
    pub(super) fn update(&mut self, time: Duration) -> &[u16] {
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

    pub(super) fn take_served(&mut self) -> ServedRequests {
        self.served.drain().map(|(_, served)| served).collect()
    }

    /// Records this many requests on a server's socket. If its port is busy, `add` adds them to the flow.
    pub(super) fn record_served(
        &mut self,
        socket: &SocketLoad<'_>,
        requests: u32,
        add: impl FnOnce(&mut Activity),
    ) {
        let endpoints = socket.endpoints;
        if endpoints.transport != Transport::Tcp || !is_local(&endpoints.local, &endpoints.remote) {
            return;
        }
        let count = self.requests.entry(endpoints.local.port()).or_default();
        *count = count.saturating_add(requests);
        if self.ports.contains(&endpoints.local.port()) {
            let (_, served) = self.served.entry(socket.flow_id).or_insert_with(|| {
                let served = Served { protocol: socket.protocol, activity: Activity::default() };
                ([endpoints.local, endpoints.remote], served)
            });
            add(&mut served.activity);
        }
    }
}
