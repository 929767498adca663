//! The ends of a row: addresses and processes of client and server, and the point where the traffic was
//! observed.
//!
//! The host is asked once per flow, and the answer is remembered while the flow lives.

use std::net::{IpAddr, Ipv4Addr};

use metaflow_schema::enums::ObservationPoint;
use rustc_hash::FxHashMap;

use super::translation::Translation;
use crate::flow::{Ends, FlowFacts};
use crate::session::Transport;

/// What the host knows about the ends of a flow.
pub trait HostInfo {
    fn observation_point(&self, ends: &Ends) -> ObservationPoint;
    /// Process ids of client and server; 0 when unknown or on another host.
    fn pids(&self, ends: &Ends) -> (u32, u32);
    /// Whether the process belongs to MetaFlow itself. Its traffic is not reported.
    fn is_own(&self, _pid: u32) -> bool {
        false
    }
    /// Whether the host may translate addresses of connections at the moment.
    fn translates(&self) -> bool {
        false
    }
    /// The ends of a connection as its sockets know them; none if the host does not translate them.
    fn translation(&self, _ends: &Ends) -> Option<Translation> {
        None
    }
}

/// For captures that were made on another host: nothing is known about the ends.
#[derive(Debug, Default, Clone, Copy)]
pub struct UnknownHost;

impl HostInfo for UnknownHost {
    fn observation_point(&self, _ends: &Ends) -> ObservationPoint {
        ObservationPoint::Rest
    }
    fn pids(&self, _ends: &Ends) -> (u32, u32) {
        (0, 0)
    }
}

/// The ends of a row, which are part of the key in every table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct RowEnds {
    pub client_ip: IpAddr,
    pub server_ip: IpAddr,
    pub server_port: u16,
    pub client_pid: u32,
    pub server_pid: u32,
    pub ip_protocol: u8,
    pub point: ObservationPoint,
    pub interface_index: u32,
}

const NOBODY: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
/// The address that rows of Unix sockets get, because these have none and stay within the host.
const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

impl RowEnds {
    /// The ends of a request that was seen in a process. A missing process id is looked up on the host.
    pub(super) fn of_process(
        facts: &FlowFacts,
        point: ObservationPoint,
        [client_pid, server_pid]: [u32; 2],
        host: &dyn HostInfo,
    ) -> Self {
        let ends = &facts.ends;
        let mut row_ends = Self {
            client_ip: ends.client_ip,
            server_ip: ends.server_ip,
            server_port: ends.server_port,
            client_pid,
            server_pid,
            ip_protocol: ends.ip_protocol,
            point,
            interface_index: facts.interface_index,
        };
        if ends.ip_protocol == Transport::Unix.ip_protocol() {
            (row_ends.client_ip, row_ends.server_ip) = (HERE, HERE);
        } else if client_pid == 0 || server_pid == 0 {
            let (client, server) = host.pids(ends);
            row_ends.client_pid = if client_pid == 0 { client } else { client_pid };
            row_ends.server_pid = if server_pid == 0 { server } else { server_pid };
        }
        row_ends
    }

    /// Whether the traffic was seen in a process, not in packets.
    pub(super) fn is_of_process(&self) -> bool {
        matches!(self.point, ObservationPoint::ClientProcess | ObservationPoint::ServerProcess)
    }

    /// Whether the client is not known to be on this host.
    pub(super) fn may_come_from_other_host(&self) -> bool {
        use ObservationPoint::{Rest, Server, ServerProcess};
        let is_here = self.client_pid != 0 || self.client_ip.is_loopback();
        matches!(self.point, Server | ServerProcess | Rest) && !is_here
    }

    /// Whether one end is MetaFlow itself.
    pub(super) fn is_own(&self, host: &dyn HostInfo) -> bool {
        host.is_own(self.client_pid) || host.is_own(self.server_pid)
    }

    /// Keeps only the server's side.
    pub(super) fn one_sided(self) -> Self {
        Self { client_ip: NOBODY, client_pid: 0, ..self }
    }

    /// Keeps only the observation point and the protocol, for intervals with too many keys even by server.
    pub(super) fn anonymous(self) -> Self {
        Self { server_ip: NOBODY, server_port: 0, server_pid: 0, interface_index: 0, ..self.one_sided() }
    }
}

/// How long a closed flow is remembered, for requests that are reported after it.
const CLOSED_KEPT_US: u64 = 30_000_000;
/// How long a silent flow is remembered; after that it is looked up again.
const IDLE_KEPT_US: u64 = 600_000_000;
/// The host's socket tables can be a second old, so a process that was not found is looked up a few more
/// times.
const RETRY_AFTER_US: u64 = 1_000_000;
const RETRIES: u8 = 4;
/// How often flows are removed that were remembered long enough.
const PURGE_EVERY_US: u64 = 5_000_000;

#[derive(Debug, Clone, Copy)]
struct CachedEnds {
    row_ends: RowEnds,
    used: u64,
    asked: u64,
    retries: u8,
    minute: u32,
    closed: bool,
}

/// The ends of live flows, up to a limit.
pub(super) struct RowEndsCache {
    notes: FxHashMap<u64, CachedEnds>,
    limit: usize,
    purged: u64,
}

impl RowEndsCache {
    pub(super) fn new(limit: usize) -> Self {
        Self { notes: FxHashMap::default(), limit, purged: 0 }
    }

    pub(super) fn row_ends(&mut self, facts: &FlowFacts, now: u64, host: &dyn HostInfo) -> RowEnds {
        // Client and server of a flow are swapped when it turns out that they were guessed wrongly.
        let note = self.notes.get_mut(&facts.flow_id);
        if let Some(note) = note.filter(|note| is_same(&note.row_ends, facts)) {
            note.used = now;
            if note.retries > 0 && now >= note.asked + RETRY_AFTER_US {
                note.asked = now;
                note.retries -= 1;
                resolve(&mut note.row_ends, facts, host);
                if is_resolved(&note.row_ends) {
                    note.retries = 0;
                }
            }
            return note.row_ends;
        }
        let ends = &facts.ends;
        let mut row_ends = RowEnds {
            client_ip: ends.client_ip,
            server_ip: ends.server_ip,
            server_port: ends.server_port,
            client_pid: 0,
            server_pid: 0,
            ip_protocol: ends.ip_protocol,
            point: host.observation_point(ends),
            interface_index: facts.interface_index,
        };
        resolve(&mut row_ends, facts, host);
        if self.notes.len() < self.limit || self.notes.contains_key(&facts.flow_id) {
            let retries = if is_resolved(&row_ends) { 0 } else { RETRIES };
            let minute = self.notes.get(&facts.flow_id).map_or(u32::MAX, |note| note.minute);
            let note = CachedEnds { row_ends, used: now, asked: now, retries, minute, closed: false };
            self.notes.insert(facts.flow_id, note);
        }
        row_ends
    }

    /// Whether this is the flow's first report in a minute. For flows that are not remembered, each report
    /// counts as the first.
    pub(super) fn first_in_minute(&mut self, flow_id: u64, minute: u32) -> bool {
        self.notes.get_mut(&flow_id).is_none_or(|note| std::mem::replace(&mut note.minute, minute) != minute)
    }

    pub(super) fn close(&mut self, flow_id: u64, now: u64) {
        if let Some(note) = self.notes.get_mut(&flow_id) {
            note.closed = true;
            note.used = now;
        }
    }

    pub(super) fn purge(&mut self, now: u64) {
        if now < self.purged + PURGE_EVERY_US && self.notes.len() < self.limit {
            return;
        }
        self.purged = now;
        self.notes.retain(|_, note| {
            let kept = if note.closed { CLOSED_KEPT_US } else { IDLE_KEPT_US };
            now < note.used + kept
        });
    }
}

fn is_same(row_ends: &RowEnds, facts: &FlowFacts) -> bool {
    let ends = &facts.ends;
    row_ends.server_port == ends.server_port
        && row_ends.server_ip == ends.server_ip
        && row_ends.client_ip == ends.client_ip
}

fn resolve(row_ends: &mut RowEnds, facts: &FlowFacts, host: &dyn HostInfo) {
    let (client_pid, server_pid) = host.pids(&facts.ends);
    // A process that was found once is kept: its socket may be gone by the next scan.
    if client_pid != 0 {
        row_ends.client_pid = client_pid;
    }
    if server_pid != 0 {
        row_ends.server_pid = server_pid;
    }
}

fn is_resolved(row_ends: &RowEnds) -> bool {
    match row_ends.point {
        ObservationPoint::Local => row_ends.client_pid != 0 && row_ends.server_pid != 0,
        ObservationPoint::Client | ObservationPoint::ClientProcess => row_ends.client_pid != 0,
        ObservationPoint::Server | ObservationPoint::ServerProcess => row_ends.server_pid != 0,
        ObservationPoint::Rest => true,
    }
}
