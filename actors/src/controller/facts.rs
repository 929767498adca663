//! What one agent said of its host. Pure: facts come in, edits for the disk go out.
//!
//! Processes that ended are kept for a while, since rows of theirs are still on their way, in spools too;
//! also those whose pid has another process by now. All is bounded: what exceeds a limit is left out and
//! counted.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use metaflow_schema::address::ip_cell_from_bytes;
use metaflow_wire as wire;
use prost::Message as _;

use crate::labeler::{Forwarding, SeenServer, Service};

/// Running processes of a host.
pub(super) const PROCESSES_MAX: usize = 32_768;
/// Processes of a host that ended; the oldest go first.
pub(super) const GONE_MAX: usize = 4_096;
/// What all hosts of a node share of them, evenly: at most 110 MB, with what the database holds in memory.
const GONE_MAX_IN_ALL: usize = 262_144;
/// Each host has so many all the same: one that begins ten programs a second still has those of the last six
/// seconds.
const GONE_MIN: usize = 64;
pub(super) const LISTENERS_MAX: usize = 8_192;
/// Servers whose traffic an agent sees.
pub(super) const SERVERS_MAX: usize = 1_024;
/// Addresses of all interfaces.
pub(super) const ADDRESSES_MAX: usize = 1_024;
/// Longest text of a fact; command lines are the longest.
const TEXT_BYTES_MAX: usize = 256;

/// A listening socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Listener {
    pub ip: [u8; 16],
    pub port: u16,
    pub ip_protocol: u8,
    pub pid: u32,
}

fn service_from_wire(ip: &[u8], port: u32, ip_protocol: u32) -> Option<Service> {
    Some(Service {
        ip: ip_cell_from_bytes(ip)?,
        port: u16::try_from(port).ok()?,
        ip_protocol: u8::try_from(ip_protocol).ok()?,
    })
}

fn forwarding_from_wire(forwarding: &wire::Forwarding) -> Option<Forwarding> {
    let wire::Forwarding { asked_ip, asked_port, ip, port, ip_protocol } = forwarding;
    Some(Forwarding {
        asked: service_from_wire(asked_ip, *asked_port, *ip_protocol)?,
        server: service_from_wire(ip, *port, *ip_protocol)?,
    })
}

fn forwarding_to_wire(Forwarding { asked, server }: &Forwarding) -> wire::Forwarding {
    wire::Forwarding {
        asked_ip: asked.ip.to_vec(),
        asked_port: asked.port.into(),
        ip: server.ip.to_vec(),
        port: server.port.into(),
        ip_protocol: server.ip_protocol.into(),
    }
}

fn seen_from_wire(seen: &wire::SeenServer) -> Option<SeenServer> {
    let wire::SeenServer { ip, port, ip_protocol, client_pid, flows, requests } = seen;
    let server = service_from_wire(ip, *port, *ip_protocol)?;
    Some(SeenServer { server, client_pid: *client_pid, flows: *flows, requests: *requests })
}

fn seen_to_wire(seen: &SeenServer) -> wire::SeenServer {
    let SeenServer { server: Service { ip, port, ip_protocol }, client_pid, flows, requests } = *seen;
    let (port, ip_protocol) = (port.into(), ip_protocol.into());
    wire::SeenServer { ip: ip.to_vec(), port, ip_protocol, client_pid, flows, requests }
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

/// An address of an interface, with its prefix counted of 128.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Address {
    pub ip: [u8; 16],
    pub prefix_length: u8,
    pub is_v4: bool,
}

#[derive(Debug)]
struct Entry {
    /// As a message: texts of their own take three times as much, for hundreds of processes of thousands of
    /// hosts.
    process: Box<[u8]>,
    /// When it ended, in the order of ends.
    gone: Option<u64>,
}

/// What must change on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Edit {
    /// It is in [`Facts::process`].
    Process(u32),
    NoProcess(u32),
    /// It is in [`Facts::earlier`], by pid and start.
    Earlier(u32, u64),
    NoEarlier(u32, u64),
    Listener(Listener),
    NoListener(Listener),
    Addresses,
}

/// A version is missing: only all facts help.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Gap;

#[derive(Debug, Default)]
pub(super) struct Facts {
    /// None until all facts came over a connection of this process's life.
    version: Option<u64>,
    processes: HashMap<u32, Entry>,
    /// Processes that ended and whose pid belongs to another one in `processes`, by pid and start.
    earlier: BTreeMap<(u32, u64), Entry>,
    /// All that ended, in that order: pids, with the start of those in `earlier`.
    gone: BTreeMap<u64, (u32, Option<u64>)>,
    gone_count: u64,
    listeners: BTreeSet<Listener>,
    addresses: Vec<Address>,
    /// Not kept on disk: an agent says all of them when it comes.
    seen_servers: Vec<SeenServer>,
    forwardings: Vec<Forwarding>,
    refused: u64,
}

impl Facts {
    /// Facts from the disk. They name rows; the agent must send all before it may send changes.
    pub(super) fn restored(
        processes: impl IntoIterator<Item = wire::Process>,
        earlier: impl IntoIterator<Item = wire::Process>,
        listeners: impl IntoIterator<Item = Listener>,
        addresses: Vec<Address>,
    ) -> Self {
        let mut facts = Self { listeners: listeners.into_iter().collect(), addresses, ..Self::default() };
        for process in processes {
            let entry = Entry { process: process.encode_to_vec().into(), gone: None };
            facts.processes.insert(process.pid, entry);
        }
        for process in earlier {
            let order = facts.next_gone();
            facts.put_earlier(order, (process.pid, process.started), process.encode_to_vec().into());
        }
        facts
    }

    pub(super) fn is_empty(&self) -> bool {
        self.processes.is_empty() && self.listeners.is_empty() && self.addresses.is_empty()
    }

    pub(super) fn apply(&mut self, facts: wire::Facts) -> Result<Vec<Edit>, Gap> {
        let wire::Facts {
            version,
            full,
            processes,
            gone_pids,
            listeners,
            gone_listeners,
            interfaces,
            seen_servers,
            // They are described in `resources`.
            containers: _,
        } = facts;
        if !full && self.version.is_none_or(|known| known.checked_add(1) != Some(version)) {
            self.version = None;
            return Err(Gap);
        }
        self.version = Some(version);
        let mut edits = Vec::new();
        if full {
            self.forget_all_but(&processes, &listeners, &mut edits);
        }
        for pid in gone_pids {
            self.end(pid, &mut edits);
        }
        for listener in gone_listeners.iter().filter_map(Listener::from_wire) {
            if self.listeners.remove(&listener) {
                edits.push(Edit::NoListener(listener));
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
            self.refused += (servers.len() + forwardings.len() - taken) as u64;
        } else if full {
            self.seen_servers.clear();
            self.forwardings.clear();
        }
        Ok(edits)
    }

    /// Takes no changes until all facts came.
    pub(super) fn expect_all(&mut self) {
        self.version = None;
    }

    pub(super) fn version(&self) -> u64 {
        self.version.unwrap_or(0)
    }

    /// What is known of a process, as a message.
    pub(super) fn process(&self, pid: u32) -> Option<&[u8]> {
        self.processes.get(&pid).map(|entry| &*entry.process)
    }

    /// One whose pid belongs to another process now, as a message.
    pub(super) fn earlier(&self, pid: u32, started: u64) -> Option<&[u8]> {
        self.earlier.get(&(pid, started)).map(|entry| &*entry.process)
    }

    /// Running processes and those that ended lately.
    pub(super) fn processes(&self) -> impl Iterator<Item = wire::Process> {
        // They were encoded here.
        self.processes
            .values()
            .chain(self.earlier.values())
            .filter_map(|entry| wire::Process::decode(&*entry.process).ok())
    }

    pub(super) fn running(&self) -> usize {
        self.processes.len() + self.earlier.len() - self.gone.len()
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

    /// What other hosts can see of this one, for other nodes.
    pub(super) fn outside(&self) -> wire::Facts {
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
        wire::Facts {
            version: self.version(),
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

    /// Facts that were left out because of a limit or because they made no sense.
    pub(super) fn refused(&self) -> u64 {
        self.refused
    }

    fn forget_all_but(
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
                edits.push(Edit::NoListener(*listener));
            }
            is_kept
        });
    }

    fn end(&mut self, pid: u32, edits: &mut Vec<Edit>) {
        let order = self.next_gone();
        let Some(entry) = self.processes.get_mut(&pid).filter(|entry| entry.gone.is_none()) else { return };
        entry.gone = Some(order);
        self.gone.insert(order, (pid, None));
        self.forget_ended(GONE_MAX, edits);
    }

    fn next_gone(&mut self) -> u64 {
        self.gone_count += 1;
        self.gone_count
    }

    /// Sets aside the process that had the pid of `next`, if that is another one. Without the time of its
    /// start nobody could tell whose rows are whose.
    fn set_aside(&mut self, next: &wire::Process, edits: &mut Vec<Edit>) {
        let pid = next.pid;
        let Some(before) = self.process(pid).and_then(|known| wire::Process::decode(known).ok()) else {
            return;
        };
        // The ticks are not known of processes that ended before the agent could look at them.
        let is_same = if before.start_ticks == 0 || next.start_ticks == 0 {
            before.started == next.started
        } else {
            before.start_ticks == next.start_ticks
        };
        if is_same || next.started == 0 {
            return;
        }
        if let Some(Entry { process, gone }) = self.processes.remove(&pid) {
            let order = gone.unwrap_or_else(|| self.next_gone());
            self.put_earlier(order, (pid, before.started), process);
            edits.push(Edit::Earlier(pid, before.started));
            self.forget_ended(GONE_MAX, edits);
        }
    }

    fn put_earlier(&mut self, order: u64, (pid, started): (u32, u64), process: Box<[u8]>) {
        self.gone.insert(order, (pid, Some(started)));
        let replaced = self.earlier.insert((pid, started), Entry { process, gone: Some(order) });
        if let Some(Entry { gone: Some(order), .. }) = replaced {
            self.gone.remove(&order);
        }
    }

    /// Leaves this host its share of the ended processes that a node with so many agents remembers.
    pub(super) fn share_ended(&mut self, agents: usize, edits: &mut Vec<Edit>) {
        self.forget_ended((GONE_MAX_IN_ALL / agents.max(1)).clamp(GONE_MIN, GONE_MAX), edits);
    }

    fn forget_ended(&mut self, kept: usize, edits: &mut Vec<Edit>) {
        while self.gone.len() > kept
            && let Some((_, (pid, started))) = self.gone.pop_first()
        {
            if let Some(started) = started {
                self.earlier.remove(&(pid, started));
                edits.push(Edit::NoEarlier(pid, started));
            } else {
                self.processes.remove(&pid);
                edits.push(Edit::NoProcess(pid));
            }
        }
    }

    fn put(&mut self, mut process: wire::Process, edits: &mut Vec<Edit>) {
        let pid = process.pid;
        bound(&mut process);
        if pid == 0 || (!self.processes.contains_key(&pid) && self.running() >= PROCESSES_MAX) {
            self.refused += 1;
            return;
        }
        let encoded = process.encode_to_vec();
        if self.process(pid) != Some(&*encoded) {
            self.set_aside(&process, edits);
            edits.push(Edit::Process(pid));
        }
        let process = encoded.into();
        if let Some(Entry { gone: Some(at), .. }) = self.processes.insert(pid, Entry { process, gone: None })
        {
            self.gone.remove(&at);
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
            Some(_) | None => self.refused += 1,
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
                _ => self.refused += 1,
            }
        }
        addresses
    }
}

/// Cuts the texts of a process.
fn bound(process: &mut wire::Process) {
    let wire::Process { pid: _, start_ticks: _, started: _, name, unit, container_id, user_id: _, pod_uid } =
        process;
    for text in [name, unit, container_id, pod_uid] {
        if text.len() > TEXT_BYTES_MAX {
            let end = (0..=TEXT_BYTES_MAX).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
            text.truncate(end);
            text.shrink_to_fit();
        }
    }
}
