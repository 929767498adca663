//! A row's peers: the addresses and processes of client and server, and the observation point.
//!
//! They are looked up on the host once per flow and cached for the flow's lifetime.

pub(super) mod link;
pub(super) mod nat;
pub(super) mod seen_servers;
pub(super) mod sidecars;
pub(super) mod tunnels;

use std::net::{IpAddr, Ipv4Addr};

use metaflow_protocols::Transport;
use metaflow_schema::enums::{ObservationPoint, SidecarHop, TunnelType};
use rustc_hash::FxHashMap;

use super::eviction;
use crate::endpoints::FlowEndpoints;
use crate::host::lookup::HostInfo;
use crate::network::flow::{FlowInfo, FlowReport};
use link::Link;
use nat::FlowHost;

/// A row's client and server, which are part of the key in every table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct RowPeers {
    pub client_ip: IpAddr,
    pub server_ip: IpAddr,
    pub server_port: u16,
    pub client_pid: u32,
    pub server_pid: u32,
    pub ip_protocol: u8,
    pub point: ObservationPoint,
    pub interface_index: u32,
    /// The row's own link, and the one that this host forwards it to, or else the default.
    pub links: [Link; 2],
    /// The type and ID of the tunnel in which the packets were captured.
    pub tunnel: Option<(TunnelType, u32)>,
    /// The address and port that the client connected to, if they differ from the server's.
    pub dialed: Option<(IpAddr, u16)>,
    pub hop: SidecarHop,
}

const UNSPECIFIED_IP: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
/// The address used in rows for Unix sockets, which have none and are always local.
const UNIX_SOCKET_IP: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

impl RowPeers {
    /// The peers of a request observed in a process. A missing PID is looked up on the host.
    pub(super) fn of_process(
        flow: &FlowInfo,
        point: ObservationPoint,
        [client_pid, server_pid]: [u32; 2],
        host: &FlowHost<'_>,
    ) -> Self {
        let endpoints = &flow.endpoints;
        let mut peers = Self {
            client_ip: endpoints.client_ip,
            server_ip: endpoints.server_ip,
            server_port: endpoints.server_port,
            client_pid,
            server_pid,
            ip_protocol: endpoints.ip_protocol,
            point,
            interface_index: flow.interface_index,
            links: host.links(endpoints),
            tunnel: None,
            dialed: host.dialed(),
            hop: SidecarHop::None,
        };
        if endpoints.ip_protocol == Transport::Unix.ip_protocol() {
            (peers.client_ip, peers.server_ip) = (UNIX_SOCKET_IP, UNIX_SOCKET_IP);
            let endpoints =
                FlowEndpoints { client_ip: UNIX_SOCKET_IP, server_ip: UNIX_SOCKET_IP, ..*endpoints };
            peers.links = [Link::new(&endpoints), Link::default()];
        } else if client_pid == 0 || server_pid == 0 {
            let (client, server) = host.pids(endpoints);
            peers.client_pid = if client_pid == 0 { client } else { client_pid };
            peers.server_pid = if server_pid == 0 { server } else { server_pid };
        }
        peers
    }

    /// Whether the traffic was observed in a process rather than in packets.
    pub(super) fn is_process_observation(&self) -> bool {
        matches!(self.point, ObservationPoint::ClientProcess | ObservationPoint::ServerProcess)
    }

    /// Whether either side is MetaFlow itself.
    pub(super) fn is_own(&self, host: &dyn HostInfo) -> bool {
        host.is_own(self.client_pid) || host.is_own(self.server_pid)
    }

    /// Keeps only the server side.
    pub(super) fn server_only(self) -> Self {
        Self { client_ip: UNSPECIFIED_IP, client_pid: 0, ..self.with_other_clients() }
    }

    /// For a row that also represents requests of the server's other clients.
    pub(super) fn with_other_clients(self) -> Self {
        Self { links: self.links.map(Link::of_any_client), ..self }
    }
}

/// How long a closed flow stays cached, for requests that are reported after it.
const CLOSED_TTL_US: u64 = 30_000_000;
/// How long an idle flow stays cached before it is looked up again.
const IDLE_TTL_US: u64 = 600_000_000;
/// The host's socket tables can be a second old, and eBPF may report a socket at any moment. So a failed
/// process lookup is repeated for every row, during a few of these intervals.
const RETRY_INTERVAL_US: u64 = 1_000_000;
const RETRIES: u8 = 4;
/// How often expired flows are evicted.
const PURGE_INTERVAL_US: u64 = 5_000_000;

#[derive(Debug, Clone, Copy)]
struct CachedPeers {
    peers: RowPeers,
    used: u64,
    resolved_at: u64,
    retries: u8,
    minute: u32,
    closed: bool,
}

/// A bounded cache of the peers of live flows.
pub(super) struct PeerCache {
    entries: FxHashMap<u64, CachedPeers>,
    limit: usize,
    purged: u64,
}

impl PeerCache {
    pub(super) fn new(limit: usize) -> Self {
        Self { entries: FxHashMap::default(), limit, purged: 0 }
    }

    pub(super) fn peers(&mut self, flow: &FlowInfo, now: u64, host: &FlowHost<'_>) -> RowPeers {
        // A flow's client and server are swapped if the initial guess turns out to be wrong.
        let entry = self.entries.get_mut(&flow.flow_id);
        if let Some(entry) = entry.filter(|entry| is_same(&entry.peers, flow)) {
            entry.used = now;
            if entry.retries > 0 {
                if now >= entry.resolved_at + RETRY_INTERVAL_US {
                    entry.resolved_at = now;
                    entry.retries -= 1;
                }
                resolve(&mut entry.peers, flow, host);
                if is_resolved(&entry.peers) {
                    entry.retries = 0;
                }
            }
            return entry.peers;
        }
        let endpoints = &flow.endpoints;
        let mut peers = RowPeers {
            client_ip: endpoints.client_ip,
            server_ip: endpoints.server_ip,
            server_port: endpoints.server_port,
            client_pid: 0,
            server_pid: 0,
            ip_protocol: endpoints.ip_protocol,
            point: host.observation_point(endpoints),
            interface_index: flow.interface_index,
            links: host.links(endpoints),
            tunnel: flow.tunnel.map(|tunnel| (tunnel.kind, tunnel.id)),
            dialed: host.dialed(),
            hop: SidecarHop::None,
        };
        resolve(&mut peers, flow, host);
        if self.entries.len() < self.limit || self.entries.contains_key(&flow.flow_id) {
            let retries = if is_resolved(&peers) { 0 } else { RETRIES };
            let minute = self.entries.get(&flow.flow_id).map_or(u32::MAX, |entry| entry.minute);
            let entry = CachedPeers { peers, used: now, resolved_at: now, retries, minute, closed: false };
            self.entries.insert(flow.flow_id, entry);
        }
        peers
    }

    /// Whether this is the flow's first report in this minute. For uncached flows, every report counts as the
    /// first.
    pub(super) fn first_in_minute(&mut self, report: &FlowReport, minute: u32) -> bool {
        let Some(entry) = self.entries.get_mut(&report.info.flow_id) else { return true };
        // A report that has waited for its process can follow the flow's next one.
        if minute + 1 == entry.minute {
            return report.is_new;
        }
        std::mem::replace(&mut entry.minute, minute) != minute
    }

    pub(super) fn close(&mut self, flow_id: u64, now: u64) {
        if let Some(entry) = self.entries.get_mut(&flow_id) {
            entry.closed = true;
            entry.used = now;
        }
    }

    pub(super) fn purge(&mut self, now: u64) {
        if now < self.purged + PURGE_INTERVAL_US && self.entries.len() < self.limit {
            return;
        }
        self.purged = now;
        eviction::retain(&mut self.entries, |_, entry| {
            let kept = if entry.closed { CLOSED_TTL_US } else { IDLE_TTL_US };
            now < entry.used + kept
        });
    }
}

fn is_same(peers: &RowPeers, flow: &FlowInfo) -> bool {
    let endpoints = &flow.endpoints;
    peers.server_port == endpoints.server_port
        && peers.server_ip == endpoints.server_ip
        && peers.client_ip == endpoints.client_ip
}

fn resolve(peers: &mut RowPeers, flow: &FlowInfo, host: &dyn HostInfo) {
    let (client_pid, server_pid) = host.pids(&flow.endpoints);
    // Keep a process once it is found; its socket may be gone by the next scan.
    if client_pid != 0 {
        peers.client_pid = client_pid;
    }
    if server_pid != 0 {
        peers.server_pid = server_pid;
    }
}

fn is_resolved(peers: &RowPeers) -> bool {
    match peers.point {
        ObservationPoint::Local => peers.client_pid != 0 && peers.server_pid != 0,
        ObservationPoint::Client | ObservationPoint::ClientProcess => peers.client_pid != 0,
        ObservationPoint::Server | ObservationPoint::ServerProcess => peers.server_pid != 0,
        ObservationPoint::Rest
        | ObservationPoint::ClientApp
        | ObservationPoint::ServerApp
        | ObservationPoint::App => true,
    }
}
