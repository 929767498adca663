//! One agent's host inventory. No I/O: updates come in, disk edits go out.
//!
//! Exited processes are kept for a while, even if their PID has been reused, since their rows may still be in
//! flight or spooled. Everything is bounded: items over a limit are dropped and counted.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use metaflow_schema::address::ip_cell_from_bytes;
use metaflow_wire as wire;
use prost::Message as _;

use crate::labeler::{Forwarding, SeenServer, ServerAddress};

/// Maximum running processes per host.
pub(super) const PROCESSES_MAX: usize = 32_768;
/// Maximum exited processes per host; the oldest are evicted first.
pub(super) const EXITED_MAX: usize = 4_096;
/// Maximum exited processes per node, split evenly between hosts: at most 110 MB, including the database's
/// memory.
const EXITED_MAX_PER_NODE: usize = 262_144;
/// Minimum share per host. At ten process starts per second, this covers the last six seconds.
const EXITED_MIN: usize = 64;
pub(super) const LISTENERS_MAX: usize = 8_192;
/// Maximum servers observed by one agent.
pub(super) const SERVERS_MAX: usize = 1_024;
/// Maximum addresses across all interfaces.
pub(super) const ADDRESSES_MAX: usize = 1_024;
/// Maximum length of an inventory string; command lines are the longest.
const TEXT_BYTES_MAX: usize = 256;

/// A listening socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Listener {
    pub ip: [u8; 16],
    pub port: u16,
    pub ip_protocol: u8,
    pub pid: u32,
}

fn service_from_wire(ip: &[u8], port: u32, ip_protocol: u32) -> Option<ServerAddress> {
    Some(ServerAddress {
        ip: ip_cell_from_bytes(ip)?,
        port: u16::try_from(port).ok()?,
        ip_protocol: u8::try_from(ip_protocol).ok()?,
    })
}

fn forwarding_from_wire(forwarding: &wire::Forwarding) -> Option<Forwarding> {
    let wire::Forwarding { asked_ip, asked_port, ip, port, ip_protocol } = forwarding;
    Some(Forwarding {
        dialed: service_from_wire(asked_ip, *asked_port, *ip_protocol)?,
        server: service_from_wire(ip, *port, *ip_protocol)?,
    })
}

fn forwarding_to_wire(Forwarding { dialed, server }: &Forwarding) -> wire::Forwarding {
    wire::Forwarding {
        asked_ip: dialed.ip.to_vec(),
        asked_port: dialed.port.into(),
        ip: server.ip.to_vec(),
        port: server.port.into(),
        ip_protocol: server.ip_protocol.into(),
    }
}

fn seen_from_wire(seen: &wire::SeenServer) -> Option<SeenServer> {
    let wire::SeenServer { ip, port, ip_protocol, client_pid } = seen;
    let server = service_from_wire(ip, *port, *ip_protocol)?;
    Some(SeenServer { server, client_pid: *client_pid })
}

fn seen_to_wire(seen: &SeenServer) -> wire::SeenServer {
    let SeenServer { server: ServerAddress { ip, port, ip_protocol }, client_pid } = *seen;
    let (port, ip_protocol) = (port.into(), ip_protocol.into());
    wire::SeenServer { ip: ip.to_vec(), port, ip_protocol, client_pid }
}

impl Listener {
    fn to_wire(self) -> wire::Listener {
        let Self { ip, port, ip_protocol, pid } = self;
        wire::Listener { ip: ip.to_vec(), port: port.into(), ip_protocol: ip_protocol.into(), pid }
    }

    fn from_wire(listener: &wire::Listener) -> Option<Self> {
        let wire::Listener { ip, port, ip_protocol, pid } = listener;
        Some(Self {
            ip: ip_cell_from_bytes(ip)?,
            port: u16::try_from(*port).ok()?,
            ip_protocol: u8::try_from(*ip_protocol).ok()?,
            pid: *pid,
        })
    }
}

/// An interface address, with the prefix length out of 128 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Address {
    pub ip: [u8; 16],
    pub prefix_length: u8,
    pub is_v4: bool,
}

#[derive(Debug)]
struct Entry {
    /// The encoded message. Decoded strings would take three times the memory, for hundreds of processes on
    /// each of thousands of hosts.
    process: Box<[u8]>,
    /// Its position in the exit order, if it has exited.
    exited: Option<u64>,
}

/// A change to persist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Edit {
    /// Write the process, available from [`Inventory::process`].
    Process(u32),
    DeleteProcess(u32),
    /// Write the process, available from [`Inventory::earlier`] by PID and start time.
    Earlier(u32, u64),
    DeleteEarlier(u32, u64),
    Listener(Listener),
    DeleteListener(Listener),
    Addresses,
}

/// A version was skipped, so a full inventory is required.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct VersionGap;

#[derive(Debug, Default)]
pub(super) struct Inventory {
    /// `None` until a full inventory has been received since the node started.
    version: Option<u64>,
    processes: HashMap<u32, Entry>,
    /// Exited processes whose PID was reused by an entry in `processes`, by PID and start time.
    earlier: BTreeMap<(u32, u64), Entry>,
    /// All exited processes in exit order: the PID, plus the start time for those in `earlier`.
    exited: BTreeMap<u64, (u32, Option<u64>)>,
    exit_count: u64,
    /// The exits up to this one have their time.
    timed_exits: u64,
    listeners: BTreeSet<Listener>,
    addresses: Vec<Address>,
    /// Not persisted: an agent resends all of them when it connects.
    seen_servers: Vec<SeenServer>,
    forwardings: Vec<Forwarding>,
    rejected: u64,
}

impl Inventory {
    /// Inventory loaded from disk. It is used for labeling, but the agent must send a full inventory before
    /// any deltas.
    pub(super) fn restored(
        processes: impl IntoIterator<Item = wire::Process>,
        earlier: impl IntoIterator<Item = wire::Process>,
        listeners: impl IntoIterator<Item = Listener>,
        addresses: Vec<Address>,
    ) -> Self {
        let mut inventory = Self { listeners: listeners.into_iter().collect(), addresses, ..Self::default() };
        for process in processes {
            let entry = Entry { process: process.encode_to_vec().into(), exited: None };
            inventory.processes.insert(process.pid, entry);
        }
        for process in earlier {
            let order = inventory.next_exit_order();
            inventory.put_earlier(order, (process.pid, process.started), process.encode_to_vec().into());
        }
        inventory
    }

    pub(super) fn is_empty(&self) -> bool {
        self.processes.is_empty() && self.listeners.is_empty() && self.addresses.is_empty()
    }

    pub(super) fn apply(&mut self, inventory: wire::InventoryUpdate) -> Result<Vec<Edit>, VersionGap> {
        let wire::InventoryUpdate {
            version,
            full,
            processes,
            gone_pids,
            listeners,
            gone_listeners,
            interfaces,
            seen_servers,
            // Containers are tracked in `resources`.
            containers: _,
        } = inventory;
        if !full && self.version.is_none_or(|known| known.checked_add(1) != Some(version)) {
            self.version = None;
            return Err(VersionGap);
        }
        self.version = Some(version);
        let mut edits = Vec::new();
        if full {
            self.retain_only(&processes, &listeners, &mut edits);
        }
        for pid in gone_pids {
            self.end(pid, &mut edits);
        }
        for listener in gone_listeners.iter().filter_map(Listener::from_wire) {
            if self.listeners.remove(&listener) {
                edits.push(Edit::DeleteListener(listener));
            }
        }
        for process in processes {
            self.put(process, &mut edits);
        }
        for listener in &listeners {
            self.put_listener(listener, &mut edits);
        }
        let addresses = self.addresses_of(&interfaces);
        if addresses != self.addresses {
            self.addresses = addresses;
            edits.push(Edit::Addresses);
        }
        if let Some(wire::SeenServers { servers, forwardings }) = seen_servers {
            self.seen_servers = servers.iter().filter_map(seen_from_wire).take(SERVERS_MAX).collect();
            self.forwardings =
                forwardings.iter().filter_map(forwarding_from_wire).take(SERVERS_MAX).collect();
            let taken = self.seen_servers.len() + self.forwardings.len();
            self.rejected += (servers.len() + forwardings.len() - taken) as u64;
        } else if full {
            self.seen_servers.clear();
            self.forwardings.clear();
        }
        Ok(edits)
    }

    /// Records that the processes that have exited since the last call had done so by `second`. Without that,
    /// one would name the rows of a successor that its agent has missed.
    pub(super) fn time_exits(&mut self, second: u32, edits: &mut Vec<Edit>) {
        let since = std::mem::replace(&mut self.timed_exits, self.exit_count) + 1;
        for (pid, _) in
            self.exited.range(since..).map(|(_, exit)| exit).filter(|(_, started)| started.is_none())
        {
            if let Some(entry) = self.processes.get_mut(pid)
                && let Ok(process @ wire::Process { ended: 0, .. }) = wire::Process::decode(&*entry.process)
            {
                entry.process = wire::Process { ended: second.into(), ..process }.encode_to_vec().into();
                edits.push(Edit::Process(*pid));
            }
        }
    }

    /// Rejects deltas until a full inventory arrives.
    pub(super) fn require_full(&mut self) {
        self.version = None;
    }

    pub(super) fn version(&self) -> u64 {
        self.version.unwrap_or(0)
    }

    /// The encoded process with this PID.
    pub(super) fn process(&self, pid: u32) -> Option<&[u8]> {
        self.processes.get(&pid).map(|entry| &*entry.process)
    }

    /// An encoded process whose PID has since been reused.
    pub(super) fn earlier(&self, pid: u32, started: u64) -> Option<&[u8]> {
        self.earlier.get(&(pid, started)).map(|entry| &*entry.process)
    }

    /// Running and recently exited processes.
    pub(super) fn processes(&self) -> impl Iterator<Item = wire::Process> {
        // Decoding cannot fail: they were encoded here.
        self.processes
            .values()
            .chain(self.earlier.values())
            .filter_map(|entry| wire::Process::decode(&*entry.process).ok())
    }

    pub(super) fn running(&self) -> usize {
        self.processes.len() + self.earlier.len() - self.exited.len()
    }

    pub(super) fn listeners(&self) -> impl ExactSizeIterator<Item = &Listener> {
        self.listeners.iter()
    }

    pub(super) fn addresses(&self) -> &[Address] {
        &self.addresses
    }

    pub(super) fn seen_servers(&self) -> &[SeenServer] {
        &self.seen_servers
    }

    pub(super) fn forwardings(&self) -> &[Forwarding] {
        &self.forwardings
    }

    /// The part of the inventory that is visible from other hosts, for sharing with other nodes.
    pub(super) fn externally_visible(&self) -> wire::InventoryUpdate {
        let wanted: BTreeSet<u32> = self
            .listeners
            .iter()
            .map(|listener| listener.pid)
            .chain(self.seen_servers.iter().map(|seen| seen.client_pid))
            .collect();
        let processes = wanted.iter().filter_map(|pid| wire::Process::decode(self.process(*pid)?).ok());
        let addresses = self.addresses.iter().map(|address| {
            let Address { ip, prefix_length, is_v4 } = *address;
            let (ip, shorter) = if is_v4 { (ip[12..].to_vec(), 96) } else { (ip.to_vec(), 0) };
            wire::Address { ip, prefix_length: u32::from(prefix_length).saturating_sub(shorter) }
        });
        wire::InventoryUpdate {
            // The version changes with every update, even if the visible part does not.
            version: 0,
            full: true,
            processes: processes.collect(),
            gone_pids: Vec::new(),
            listeners: self.listeners.iter().copied().map(Listener::to_wire).collect(),
            gone_listeners: Vec::new(),
            interfaces: vec![wire::Interface { addresses: addresses.collect(), ..Default::default() }],
            seen_servers: Some(wire::SeenServers {
                servers: self.seen_servers.iter().map(seen_to_wire).collect(),
                forwardings: self.forwardings.iter().map(forwarding_to_wire).collect(),
            }),
            containers: Vec::new(),
        }
    }

    /// Number of inventory items dropped as invalid or over a limit.
    pub(super) fn rejected(&self) -> u64 {
        self.rejected
    }

    fn retain_only(
        &mut self,
        processes: &[wire::Process],
        listeners: &[wire::Listener],
        edits: &mut Vec<Edit>,
    ) {
        let kept: BTreeSet<u32> = processes.iter().map(|process| process.pid).collect();
        let mut ended: Vec<u32> = self.processes.keys().filter(|pid| !kept.contains(pid)).copied().collect();
        ended.sort_unstable();
        for pid in ended {
            self.end(pid, edits);
        }
        let kept: BTreeSet<Listener> = listeners.iter().filter_map(Listener::from_wire).collect();
        self.listeners.retain(|listener| {
            let is_kept = kept.contains(listener);
            if !is_kept {
                edits.push(Edit::DeleteListener(*listener));
            }
            is_kept
        });
    }

    fn end(&mut self, pid: u32, edits: &mut Vec<Edit>) {
        let order = self.next_exit_order();
        let Some(entry) = self.processes.get_mut(&pid).filter(|entry| entry.exited.is_none()) else { return };
        entry.exited = Some(order);
        self.exited.insert(order, (pid, None));
        self.evict_exited(EXITED_MAX, edits);
    }

    fn next_exit_order(&mut self) -> u64 {
        self.exit_count += 1;
        self.exit_count
    }

    /// If `next` reuses a PID, moves the previous process to `earlier`. This requires a start time, since
    /// rows could not be attributed otherwise.
    fn handle_pid_reuse(&mut self, next: &wire::Process, edits: &mut Vec<Edit>) {
        let pid = next.pid;
        let Some(before) = self.process(pid).and_then(|known| wire::Process::decode(known).ok()) else {
            return;
        };
        // Start ticks are unknown for processes that exited before the agent could inspect them.
        let is_same = if before.start_ticks == 0 || next.start_ticks == 0 {
            before.started == next.started
        } else {
            before.start_ticks == next.start_ticks
        };
        if is_same || next.started == 0 {
            return;
        }
        if let Some(Entry { process, exited }) = self.processes.remove(&pid) {
            let order = exited.unwrap_or_else(|| self.next_exit_order());
            self.put_earlier(order, (pid, before.started), process);
            edits.push(Edit::Earlier(pid, before.started));
            self.evict_exited(EXITED_MAX, edits);
        }
    }

    fn put_earlier(&mut self, order: u64, (pid, started): (u32, u64), process: Box<[u8]>) {
        self.exited.insert(order, (pid, Some(started)));
        let replaced = self.earlier.insert((pid, started), Entry { process, exited: Some(order) });
        if let Some(Entry { exited: Some(order), .. }) = replaced {
            self.exited.remove(&order);
        }
    }

    /// Trims this host's exited processes to its share of the node's limit, given the number of agents.
    pub(super) fn trim_exited_to_share(&mut self, agents: usize, edits: &mut Vec<Edit>) {
        self.evict_exited((EXITED_MAX_PER_NODE / agents.max(1)).clamp(EXITED_MIN, EXITED_MAX), edits);
    }

    fn evict_exited(&mut self, kept: usize, edits: &mut Vec<Edit>) {
        while self.exited.len() > kept
            && let Some((_, (pid, started))) = self.exited.pop_first()
        {
            if let Some(started) = started {
                self.earlier.remove(&(pid, started));
                edits.push(Edit::DeleteEarlier(pid, started));
            } else {
                self.processes.remove(&pid);
                edits.push(Edit::DeleteProcess(pid));
            }
        }
    }

    fn put(&mut self, mut process: wire::Process, edits: &mut Vec<Edit>) {
        let pid = process.pid;
        truncate_strings(&mut process);
        if pid == 0 || (!self.processes.contains_key(&pid) && self.running() >= PROCESSES_MAX) {
            self.rejected += 1;
            return;
        }
        let encoded = process.encode_to_vec();
        if self.process(pid) != Some(&*encoded) {
            self.handle_pid_reuse(&process, edits);
            edits.push(Edit::Process(pid));
        }
        let process = encoded.into();
        if let Some(Entry { exited: Some(at), .. }) =
            self.processes.insert(pid, Entry { process, exited: None })
        {
            self.exited.remove(&at);
        }
    }

    fn put_listener(&mut self, listener: &wire::Listener, edits: &mut Vec<Edit>) {
        match Listener::from_wire(listener) {
            Some(listener) if self.listeners.len() < LISTENERS_MAX => {
                if self.listeners.insert(listener) {
                    edits.push(Edit::Listener(listener));
                }
            }
            Some(listener) if self.listeners.contains(&listener) => {}
            Some(_) | None => self.rejected += 1,
        }
    }

    fn addresses_of(&mut self, interfaces: &[wire::Interface]) -> Vec<Address> {
        let all = interfaces.iter().flat_map(|interface| &interface.addresses);
        let mut addresses = Vec::new();
        for wire::Address { ip, prefix_length } in all {
            let is_v4 = ip.len() == 4;
            let prefix_length = if is_v4 { prefix_length.saturating_add(96) } else { *prefix_length };
            match (ip_cell_from_bytes(ip), u8::try_from(prefix_length)) {
                (Some(ip), Ok(prefix_length)) if prefix_length <= 128 && addresses.len() < ADDRESSES_MAX => {
                    addresses.push(Address { ip, prefix_length, is_v4 });
                }
                _ => self.rejected += 1,
            }
        }
        addresses
    }
}

/// Truncates a process's strings.
fn truncate_strings(process: &mut wire::Process) {
    let wire::Process {
        pid: _,
        start_ticks: _,
        started: _,
        ended: _,
        name,
        unit,
        container_id,
        user_id: _,
        pod_uid,
        service,
        environment,
        namespace,
    } = process;
    for text in [name, unit, container_id, pod_uid, service, environment, namespace] {
        if text.len() > TEXT_BYTES_MAX {
            let end = (0..=TEXT_BYTES_MAX).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
            text.truncate(end);
            text.shrink_to_fit();
        }
    }
}
