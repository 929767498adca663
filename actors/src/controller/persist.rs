//! Persists agents and their inventory with one key per item, so that an update writes only what changed.
//!
//! Keys start with the agent ID (big-endian), followed by a letter: `h` for the Hello, `a` for addresses, `p`
//! plus PID, `e` plus PID and start time for a process whose PID was reused, and `l` plus listener. Values
//! are wire messages, which the next release can read.

use metaflow_wire as wire;
use prost::Message;
use tracing::warn;

use super::{
    agents::{Agents, ResolvedHello},
    inventory::{Address, Edit, Inventory, Listener},
};
use crate::local_state::{Changes, ColumnFamily, Disk, Error};

/// Key letter of an agent's Hello.
const HELLO: u8 = b'h';

/// Adds the changes that store an agent's Hello and delete the agent evicted for it.
pub(super) fn put_hello(
    disk: &Disk,
    resolved: &ResolvedHello,
    evicted: Option<u32>,
    changes: &mut Changes,
) -> Result<(), Error> {
    if let Some(evicted) = evicted {
        delete_inventory(disk, evicted, changes)?;
        changes.delete(ColumnFamily::Inventory, key(evicted, HELLO, &[]));
    }
    let value = [&resolved.host_id.to_be_bytes()[..], &resolved.hello.encode_to_vec()].concat();
    changes.put(ColumnFamily::Inventory, key(resolved.agent_id, HELLO, &[]), value);
    Ok(())
}

/// Adds the changes that delete everything about an agent except its Hello.
pub(super) fn delete_inventory(disk: &Disk, agent_id: u32, changes: &mut Changes) -> Result<(), Error> {
    let prefix = agent_id.to_be_bytes();
    disk.scan(ColumnFamily::Inventory, &prefix, |key, _| {
        let is_its = key.starts_with(&prefix);
        if is_its && key.get(prefix.len()) != Some(&HELLO) {
            changes.delete(ColumnFamily::Inventory, key);
        }
        is_its
    })
}

/// The changes that persist edits already applied to `inventory`.
pub(super) fn changes_for(agent_id: u32, inventory: &Inventory, edits: &[Edit]) -> Changes {
    let mut changes = Changes::default();
    for edit in edits {
        match edit {
            Edit::Process(pid) => {
                // Added and evicted within the same message.
                let Some(process) = inventory.process(*pid) else { continue };
                changes.put(ColumnFamily::Inventory, key(agent_id, b'p', &pid.to_be_bytes()), process);
            }
            Edit::DeleteProcess(pid) => {
                changes.delete(ColumnFamily::Inventory, key(agent_id, b'p', &pid.to_be_bytes()))
            }
            Edit::Earlier(pid, started) => {
                let Some(process) = inventory.earlier(*pid, *started) else { continue };
                changes.put(ColumnFamily::Inventory, earlier_key(agent_id, *pid, *started), process);
            }
            Edit::DeleteEarlier(pid, started) => {
                changes.delete(ColumnFamily::Inventory, earlier_key(agent_id, *pid, *started));
            }
            Edit::Listener(listener) => {
                changes.put(ColumnFamily::Inventory, listener_key(agent_id, listener), [])
            }
            Edit::DeleteListener(listener) => {
                changes.delete(ColumnFamily::Inventory, listener_key(agent_id, listener))
            }
            Edit::Addresses => {
                let addresses = inventory.addresses().iter().map(|address| wire::Address {
                    ip: address.ip.to_vec(),
                    prefix_length: address.prefix_length.into(),
                });
                let interface = wire::Interface { addresses: addresses.collect(), ..Default::default() };
                changes.put(ColumnFamily::Inventory, key(agent_id, b'a', &[]), interface.encode_to_vec());
            }
        }
    }
    changes
}

/// A partially loaded agent.
#[derive(Default)]
struct PartialAgent {
    resolved: Option<ResolvedHello>,
    processes: Vec<wire::Process>,
    earlier: Vec<wire::Process>,
    listeners: Vec<Listener>,
    addresses: Vec<Address>,
}

/// Loads up to `agents_max` agents from disk.
pub(super) fn load(disk: &Disk, agents_max: usize) -> Result<Agents, Error> {
    let mut agents = Agents::default();
    let mut current: Option<(u32, PartialAgent)> = None;
    disk.scan(ColumnFamily::Inventory, b"", |key, value| {
        let Some((agent_id, rest)) = key.split_first_chunk() else { return true };
        let agent_id = u32::from_be_bytes(*agent_id);
        if current.as_ref().is_none_or(|(reading, _)| *reading != agent_id) {
            finish(&mut agents, current.replace((agent_id, PartialAgent::default())));
        }
        if let Some((_, draft)) = &mut current
            && draft.read(agent_id, rest, value).is_none()
        {
            warn!(agent_id, "skipping an unreadable inventory item on disk until the agent resends it");
        }
        agents.len() < agents_max
    })?;
    if agents.len() < agents_max {
        finish(&mut agents, current);
    }
    Ok(agents)
}

fn finish(agents: &mut Agents, read: Option<(u32, PartialAgent)>) {
    if let Some((_, PartialAgent { resolved: Some(resolved), processes, earlier, listeners, addresses })) =
        read
    {
        agents.restore(resolved, Inventory::restored(processes, earlier, listeners, addresses));
    }
}

impl PartialAgent {
    fn read(&mut self, agent_id: u32, key: &[u8], value: &[u8]) -> Option<()> {
        let (letter, key) = key.split_first()?;
        match *letter {
            HELLO => {
                let (host_id, hello) = value.split_first_chunk()?;
                let hello = wire::Hello::decode(hello).ok()?;
                let host_id = u32::from_be_bytes(*host_id);
                self.resolved = Some(ResolvedHello { agent_id, host_id, has_unknown_id: false, hello });
            }
            b'a' => {
                for wire::Address { ip, prefix_length } in wire::Interface::decode(value).ok()?.addresses {
                    let ip: [u8; 16] = ip.try_into().ok()?;
                    let is_v4 = std::net::Ipv6Addr::from(ip).to_ipv4_mapped().is_some();
                    let prefix_length = u8::try_from(prefix_length).ok()?;
                    self.addresses.push(Address { ip, prefix_length, is_v4 });
                }
            }
            b'p' => self.processes.push(wire::Process::decode(value).ok()?),
            b'e' => self.earlier.push(wire::Process::decode(value).ok()?),
            b'l' => self.listeners.push(read_listener(key)?),
            _ => return None,
        }
        Some(())
    }
}

fn key(agent_id: u32, letter: u8, rest: &[u8]) -> Vec<u8> {
    [&agent_id.to_be_bytes(), &[letter][..], rest].concat()
}

fn earlier_key(agent_id: u32, pid: u32, started: u64) -> Vec<u8> {
    key(agent_id, b'e', &[&pid.to_be_bytes()[..], &started.to_be_bytes()].concat())
}

fn listener_key(agent_id: u32, listener: &Listener) -> Vec<u8> {
    let Listener { ip, port, ip_protocol, pid } = listener;
    let rest = [&ip[..], &port.to_be_bytes(), &[*ip_protocol], &pid.to_be_bytes()].concat();
    key(agent_id, b'l', &rest)
}

fn read_listener(key: &[u8]) -> Option<Listener> {
    let (ip, rest) = key.split_first_chunk::<16>()?;
    let (port, rest) = rest.split_first_chunk::<2>()?;
    let (ip_protocol, pid) = rest.split_first()?;
    Some(Listener {
        ip: *ip,
        port: u16::from_be_bytes(*port),
        ip_protocol: *ip_protocol,
        pid: u32::from_be_bytes(pid.try_into().ok()?),
    })
}
