//! The servers whose traffic this agent observes: those on this host, and those that its processes call.
//!
//! Nodes use this list to name the peers in other hosts' rows: the process that calls a server, and the
//! backend of a forwarded port.

use std::{collections::hash_map::Entry, net::SocketAddr};

use metaflow_schema::enums::ObservationPoint;
use rustc_hash::FxHashMap;

use crate::aggregate::row_peers::RowPeers;
use crate::host::servers::{MULTIPLE_PIDS, Server, ServerObservation};

/// Maximum servers tracked. For further servers, other hosts' rows name this host rather than the process.
const SERVERS_MAX: usize = 1_024;
/// How long an unused server is remembered.
const IDLE_TTL_US: u64 = 600_000_000;
const PURGE_INTERVAL_US: u64 = 10_000_000;
/// A port may be forwarded to several backends in turn. One is reported for as long as it is used at least
/// this often.
const BACKEND_TTL_US: u64 = 10_000_000;
/// Minimum interval between reports of changes.
const REPORT_INTERVAL_US: u64 = 500_000;
/// Maximum DNAT addresses remembered per server.
const DNAT_ADDRESSES_MAX: usize = 8;

#[derive(Debug)]
struct TrackedServer {
    seen: ServerObservation,
    used: u64,
    /// When a connection was last forwarded to the reported backend.
    forwarded: u64,
}

#[derive(Debug, Default)]
pub(in crate::aggregate) struct SeenServers {
    servers: FxHashMap<Server, TrackedServer>,
    purged: u64,
    has_changed: bool,
    reported: u64,
}

impl SeenServers {
    /// Records traffic with a server. Traffic between other hosts is ignored.
    pub(in crate::aggregate) fn record(&mut self, peers: &RowPeers, now: u64) {
        use ObservationPoint::{Client, ClientProcess, Server as AtServer, ServerProcess};
        let client_pid = match peers.point {
            // The host may never have accepted these packets.
            _ if peers.tunnel.is_some() => return,
            Client | ClientProcess => peers.client_pid,
            AtServer | ServerProcess => 0,
            _ => return,
        };
        let RowPeers { server_ip: ip, server_port: port, ip_protocol, .. } = *peers;
        self.add(Server { ip, port, ip_protocol }, client_pid, now);
    }

    /// Records a published port, whose connections this host forwards to a backend.
    pub(in crate::aggregate) fn publish(&mut self, server: Server, real: SocketAddr, now: u64) {
        self.add(server, 0, now);
        let Some(tracked) = self.servers.get_mut(&server) else { return };
        if tracked.seen.forwarded_to == Some(real) {
            tracked.forwarded = now;
        } else if now >= tracked.forwarded.saturating_add(BACKEND_TTL_US) {
            (tracked.seen.forwarded_to, tracked.forwarded) = (Some(real), now);
            self.has_changed = true;
        }
    }

    /// Records that clients reach a server at another address. The agent of a remote peer knows only one.
    pub(in crate::aggregate) fn add_dnat_address(&mut self, server: Server, dialed: Server, now: u64) {
        self.add(server, 0, now);
        if let Some(TrackedServer { seen: ServerObservation { dnat_addresses, .. }, .. }) =
            self.servers.get_mut(&server)
            && dnat_addresses.len() < DNAT_ADDRESSES_MAX
            && !dnat_addresses.contains(&dialed)
        {
            dnat_addresses.push(dialed);
            self.has_changed = true;
        }
    }

    fn add(&mut self, server: Server, client_pid: u32, now: u64) {
        let has_capacity = self.servers.len() < SERVERS_MAX;
        match self.servers.entry(server) {
            Entry::Occupied(mut tracked) => {
                let tracked = tracked.get_mut();
                tracked.used = now;
                self.has_changed |= tracked.seen.add_client(client_pid);
            }
            Entry::Vacant(entry) if has_capacity => {
                let seen = ServerObservation { client_pid, ..ServerObservation::default() };
                entry.insert(TrackedServer { seen, used: now, forwarded: 0 });
                self.has_changed = true;
            }
            Entry::Vacant(_) => {}
        }
    }

    /// All recently observed servers, if they changed since the last report and a report is due.
    pub(in crate::aggregate) fn take_changed(
        &mut self,
        now: u64,
    ) -> Option<Vec<(Server, ServerObservation)>> {
        if now >= self.purged.saturating_add(PURGE_INTERVAL_US) {
            self.purged = now;
            let before = self.servers.len();
            self.servers.retain(|_, tracked| now < tracked.used.saturating_add(IDLE_TTL_US));
            self.has_changed |= self.servers.len() < before;
        }
        if now < self.reported.saturating_add(REPORT_INTERVAL_US) {
            return None;
        }
        std::mem::take(&mut self.has_changed).then(|| {
            self.reported = now;
            let mut all: Vec<_> =
                self.servers.iter().map(|(server, tracked)| (*server, tracked.seen.clone())).collect();
            all.sort_unstable_by_key(|(server, _)| *server);
            all
        })
    }
}

impl ServerObservation {
    /// Records a calling process. Returns whether anything changed.
    fn add_client(&mut self, pid: u32) -> bool {
        let before = self.client_pid;
        // An unknown process does not override a known one.
        if pid != 0 && pid != before {
            self.client_pid = if before == 0 { pid } else { MULTIPLE_PIDS };
        }
        self.client_pid != before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers(point: ObservationPoint, server: &str, client_pid: u32) -> RowPeers {
        let server: std::net::SocketAddr = server.parse().unwrap();
        RowPeers {
            client_ip: [10, 0, 0, 1].into(),
            server_ip: server.ip(),
            server_port: server.port(),
            client_pid,
            server_pid: 0,
            ip_protocol: 6,
            point,
            interface_index: 2,
            links: Default::default(),
            tunnel: None,
            dialed: None,
            hop: metaflow_schema::enums::SidecarHop::None,
        }
    }

    #[test]
    fn servers_are_reported_once_with_their_client_and_expire() {
        use ObservationPoint::{Client, ClientProcess, Local, Server as AtServer};
        let mut servers = SeenServers::default();
        let reported = |servers: &mut SeenServers, now| {
            let all = servers.take_changed(now)?;
            let short = |(server, seen): (Server, ServerObservation)| (server.port, seen.client_pid);
            Some(all.into_iter().map(short).collect::<Vec<_>>())
        };
        assert_eq!(reported(&mut servers, 1), None);
        servers.record(&peers(Client, "10.0.0.2:80", 0), 1);
        servers.record(&peers(ClientProcess, "10.0.0.2:80", 7), 1);
        servers.record(&peers(AtServer, "10.0.0.1:6379", 0), 1);
        servers.record(&peers(Local, "127.0.0.1:53", 9), 1);
        assert_eq!(reported(&mut servers, 1_000_000), Some(vec![(6379, 0), (80, 7)]));
        servers.record(&peers(ClientProcess, "10.0.0.2:80", 7), 2);
        assert_eq!(reported(&mut servers, 2_000_000), None, "nothing new");
        servers.record(&peers(ClientProcess, "10.0.0.2:80", 8), 2);
        servers.record(&peers(ClientProcess, "10.0.0.2:80", 7), IDLE_TTL_US);
        assert_eq!(reported(&mut servers, IDLE_TTL_US + 2), Some(vec![(80, MULTIPLE_PIDS)]));
    }
}
