//! The servers whose traffic this agent observes: those on this host, and those that its processes call.
//!
//! The agents on both hosts observe a request between them. This list lets nodes know which agent observes
//! what, so that they count each request once, and which process on a host calls a server. It only includes
//! what was actually observed: an agent that cannot parse a connection (because of TLS, for example) does not
//! claim its requests.

use std::{collections::hash_map::Entry, net::SocketAddr};

use metaflow_schema::enums::ObservationPoint;
use rustc_hash::FxHashMap;

use crate::aggregate::row_peers::RowPeers;
use crate::host::servers::{MULTIPLE_PIDS, Server, ServerObservation};

/// Maximum servers tracked. Requests to further servers count twice if their hosts also have agents.
const SERVERS_MAX: usize = 1_024;
/// How long an unused server is remembered.
const IDLE_TTL_US: u64 = 600_000_000;
const PURGE_INTERVAL_US: u64 = 10_000_000;
/// A port may be forwarded to several backends in turn. One is reported for as long as it is used at least
/// this often.
const BACKEND_TTL_US: u64 = 10_000_000;
/// Minimum interval between reports of changes that other hosts do not need before their next rows.
const REPORT_INTERVAL_US: u64 = 1_000_000;
/// Maximum DNAT addresses remembered per server.
const DNAT_ADDRESSES_MAX: usize = 8;

#[derive(Debug)]
struct TrackedServer {
    seen: ServerObservation,
    used: u64,
    /// When a connection was last forwarded to the reported backend.
    forwarded: u64,
    /// The published port through which others reach it.
    behind: Option<Server>,
}

#[derive(Debug, Default)]
pub(in crate::aggregate) struct SeenServers {
    servers: FxHashMap<Server, TrackedServer>,
    purged: u64,
    has_changed: bool,
    /// The server's host must know immediately, because it counts the same traffic until then.
    is_urgent: bool,
    reported: u64,
}

impl SeenServers {
    /// Records traffic with a server. Traffic between other hosts is ignored.
    pub(in crate::aggregate) fn record(&mut self, row_ends: &RowPeers, is_request: bool, now: u64) {
        use ObservationPoint::{Client, ClientProcess, Local, Rest, Server as AtServer, ServerProcess};
        let (client_pid, is_client) = match row_ends.point {
            Client | ClientProcess => (row_ends.client_pid, true),
            AtServer | ServerProcess => (0, false),
            Local | Rest => return,
        };
        let RowPeers { server_ip: ip, server_port: port, ip_protocol, .. } = *row_ends;
        let seen = ServerObservation {
            client_pid,
            flows: !is_request,
            requests: is_request,
            ..ServerObservation::default()
        };
        let server = Server { ip, port, ip_protocol };
        let is_new = match self.servers.get(&server) {
            Some(known) => is_request && !known.seen.requests,
            // Seeing a host's packets on one port implies seeing them on all ports.
            None => is_request || !self.servers.keys().any(|known| known.ip == ip),
        };
        self.is_urgent |= is_client && is_new;
        self.add(server, seen, now);
    }

    /// Records a published port, whose connections this host forwards to a backend. Whatever is observed for
    /// the port also applies to the backend, which may be on another host and see this one as its client.
    pub(in crate::aggregate) fn publish(&mut self, server: Server, real: SocketAddr, now: u64) {
        self.add(server, ServerObservation::default(), now);
        let behind = Server { ip: real.ip(), port: real.port(), ..server };
        self.add(behind, ServerObservation::default(), now);
        if let Some(known) = self.servers.get_mut(&behind) {
            self.has_changed |= known.behind.replace(server) != Some(server);
        }
        let Some(known) = self.servers.get_mut(&server) else { return };
        if known.seen.forwarded_to == Some(real) {
            known.forwarded = now;
        } else if now >= known.forwarded.saturating_add(BACKEND_TTL_US) {
            (known.seen.forwarded_to, known.forwarded) = (Some(real), now);
            self.has_changed = true;
        }
    }

    /// Records that remote clients reach a server at another address, the only one that their agents know.
    pub(in crate::aggregate) fn add_dnat_address(&mut self, server: Server, asked: Server, now: u64) {
        self.add(server, ServerObservation::default(), now);
        if let Some(TrackedServer { seen: ServerObservation { dnat_addresses, .. }, .. }) =
            self.servers.get_mut(&server)
            && dnat_addresses.len() < DNAT_ADDRESSES_MAX
            && !dnat_addresses.contains(&asked)
        {
            dnat_addresses.push(asked);
            self.has_changed = true;
        }
    }

    fn add(&mut self, server: Server, seen: ServerObservation, now: u64) {
        let has_capacity = self.servers.len() < SERVERS_MAX;
        match self.servers.entry(server) {
            Entry::Occupied(mut known) => {
                let known = known.get_mut();
                known.used = now;
                self.has_changed |= known.seen.add(seen);
            }
            Entry::Vacant(place) if has_capacity => {
                place.insert(TrackedServer { seen, used: now, forwarded: 0, behind: None });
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
            self.servers.retain(|_, known| now < known.used.saturating_add(IDLE_TTL_US));
            self.has_changed |= self.servers.len() < before;
        }
        if !self.is_urgent && now < self.reported.saturating_add(REPORT_INTERVAL_US) {
            return None;
        }
        self.is_urgent = false;
        std::mem::take(&mut self.has_changed).then(|| {
            self.reported = now;
            let seen = |known: &TrackedServer| {
                let mut seen = known.seen.clone();
                if let Some(port) = known.behind.and_then(|port| self.servers.get(&port)) {
                    seen.flows |= port.seen.flows;
                    seen.requests |= port.seen.requests;
                }
                seen
            };
            let mut all: Vec<_> = self.servers.iter().map(|(server, known)| (*server, seen(known))).collect();
            all.sort_unstable_by_key(|(server, _)| *server);
            all
        })
    }
}

impl ServerObservation {
    /// Merges another observation of the same server. Returns whether anything changed.
    fn add(&mut self, other: Self) -> bool {
        let before = (self.client_pid, self.flows, self.requests);
        self.flows |= other.flows;
        self.requests |= other.requests;
        // An unknown process does not override a known one.
        if other.client_pid != 0 && other.client_pid != self.client_pid {
            self.client_pid = if self.client_pid == 0 { other.client_pid } else { MULTIPLE_PIDS };
        }
        (self.client_pid, self.flows, self.requests) != before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ends(point: ObservationPoint, server: &str, client_pid: u32) -> RowPeers {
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
        }
    }

    #[test]
    fn servers_are_reported_once_with_their_client_and_expire() {
        use ObservationPoint::{Client, ClientProcess, Local, Server as AtServer};
        let mut servers = SeenServers::default();
        let reported = |servers: &mut SeenServers, now| {
            let all = servers.take_changed(now)?;
            let short = |(server, seen): (Server, ServerObservation)| {
                (server.port, seen.client_pid, seen.flows, seen.requests)
            };
            Some(all.into_iter().map(short).collect::<Vec<_>>())
        };
        assert_eq!(reported(&mut servers, 1), None);
        servers.record(&ends(Client, "10.0.0.2:80", 0), false, 1);
        servers.record(&ends(ClientProcess, "10.0.0.2:80", 7), true, 1);
        servers.record(&ends(AtServer, "10.0.0.1:6379", 0), true, 1);
        servers.record(&ends(Local, "127.0.0.1:53", 9), true, 1);
        assert_eq!(reported(&mut servers, 2), Some(vec![(6379, 0, false, true), (80, 7, true, true)]));
        servers.record(&ends(ClientProcess, "10.0.0.2:80", 7), true, 2);
        assert_eq!(reported(&mut servers, 2), None, "nothing new");
        servers.record(&ends(ClientProcess, "10.0.0.2:80", 8), true, 2);
        servers.record(&ends(ClientProcess, "10.0.0.2:80", 7), true, IDLE_TTL_US);
        assert_eq!(reported(&mut servers, IDLE_TTL_US + 2), Some(vec![(80, MULTIPLE_PIDS, true, true)]));
    }

    #[test]
    fn changes_that_affect_counting_are_reported_immediately() {
        use ObservationPoint::{Client, Server as AtServer};
        let mut servers = SeenServers::default();
        let mut is_reported = |point, server, is_request, now| {
            servers.record(&ends(point, server, 0), is_request, now);
            servers.take_changed(now).is_some()
        };
        let begin = 10 * REPORT_INTERVAL_US;
        assert!(is_reported(Client, "10.0.0.2:80", false, begin), "a new host");
        assert!(!is_reported(Client, "10.0.0.2:81", false, begin + 1), "another port of it");
        assert!(is_reported(Client, "10.0.0.2:81", true, begin + 2), "its requests are understood");
        assert!(!is_reported(AtServer, "10.0.0.1:80", true, begin + 3), "a server of this host");
        assert!(is_reported(AtServer, "10.0.0.1:80", true, begin + 2 + REPORT_INTERVAL_US));
    }
}
