//! A snapshot of a host's processes, listeners and interfaces, and the delta between two snapshots. No I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use metaflow_wire as wire;

use super::containers::ContainerMap;
use crate::host::servers::{MULTIPLE_PIDS, Server, ServerObservation};

/// A listening socket: address (unspecified means all), port, IANA protocol number and PID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Listener {
    pub ip: IpAddr,
    pub port: u16,
    pub ip_protocol: u8,
    pub pid: u32,
}

impl Listener {
    fn to_wire(self) -> wire::Listener {
        wire::Listener {
            ip: octets(self.ip),
            port: self.port.into(),
            ip_protocol: self.ip_protocol.into(),
            pid: self.pid,
        }
    }
}

pub(super) fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// A host's processes, listeners and interfaces.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Snapshot {
    pub processes: BTreeMap<u32, wire::Process>,
    /// The kernel's names of the processes whose own name differs. They are not sent to nodes.
    pub commands: BTreeMap<u32, String>,
    pub containers: ContainerMap,
    /// Sorted and deduplicated.
    pub listeners: Vec<Listener>,
    pub interfaces: Vec<wire::Interface>,
    pub seen_servers: SeenServers,
}

/// The servers whose traffic the agent observes.
pub type SeenServers = Arc<[(Server, ServerObservation)]>;

impl Snapshot {
    /// Sets the servers whose traffic the agent observes. Each published port also gets a listener for its
    /// backend process, so that clients on other hosts can resolve its name.
    pub fn set_seen_servers(&mut self, seen_servers: SeenServers) {
        let behind = |(server, seen): &(Server, ServerObservation)| {
            let Server { ip, port, ip_protocol } = *server;
            let real = seen.forwarded_to?;
            let serves = |listener: &&Listener| {
                (listener.port, listener.ip_protocol) == (real.port(), ip_protocol)
                    && listener.ip == real.ip()
            };
            let pid = self.listeners.iter().find(serves)?.pid;
            Some(Listener { ip, port, ip_protocol, pid })
        };
        let published: Vec<_> = seen_servers.iter().filter_map(behind).collect();
        self.listeners.extend(published);
        self.listeners.sort_unstable();
        self.listeners.dedup();
        self.seen_servers = seen_servers;
    }

    /// Whether a configured process list includes a process.
    pub fn is_listed(&self, names: &[String], process: &wire::Process) -> bool {
        super::is_listed(names, &process.name, self.commands.get(&process.pid).map_or("", String::as_str))
    }

    /// The full snapshot as a message.
    pub fn full(&self, version: u64) -> wire::InventoryUpdate {
        wire::InventoryUpdate {
            version,
            full: true,
            processes: self.processes.values().cloned().collect(),
            gone_pids: Vec::new(),
            listeners: self.listeners.iter().map(|listener| listener.to_wire()).collect(),
            gone_listeners: Vec::new(),
            interfaces: self.interfaces.clone(),
            seen_servers: Some(to_wire(&self.seen_servers, &self.interfaces)),
            containers: self.containers.values().cloned().collect(),
        }
    }

    /// The changes since an earlier snapshot, or `None` if nothing changed.
    pub fn delta(&self, earlier: &Self, version: u64) -> Option<wire::InventoryUpdate> {
        if self == earlier {
            return None;
        }
        let Self { processes, commands: _, containers, listeners, interfaces, seen_servers } = self;
        let new_of = |these: &[Listener], those: &[Listener]| -> Vec<wire::Listener> {
            these
                .iter()
                .filter(|listener| those.binary_search(listener).is_err())
                .map(|listener| listener.to_wire())
                .collect()
        };
        Some(wire::InventoryUpdate {
            version,
            full: false,
            processes: processes
                .iter()
                .filter(|(pid, process)| earlier.processes.get(*pid) != Some(*process))
                .map(|(_, process)| process.clone())
                .collect(),
            gone_pids: earlier
                .processes
                .keys()
                .filter(|pid| !processes.contains_key(*pid))
                .copied()
                .collect(),
            listeners: new_of(listeners, &earlier.listeners),
            gone_listeners: new_of(&earlier.listeners, listeners),
            interfaces: interfaces.clone(),
            seen_servers: (*seen_servers != earlier.seen_servers).then(|| to_wire(seen_servers, interfaces)),
            containers: containers
                .iter()
                .filter(|(id, container)| earlier.containers.get(*id) != Some(*container))
                .map(|(_, container)| container.clone())
                .collect(),
        })
    }
}

fn to_wire(servers: &SeenServers, interfaces: &[wire::Interface]) -> wire::SeenServers {
    let server = |(server, seen): &(Server, ServerObservation)| {
        let ServerObservation { client_pid, forwarded_to: _, dnat_addresses: _ } = *seen;
        wire::SeenServer {
            ip: octets(server.ip),
            port: server.port.into(),
            ip_protocol: server.ip_protocol.into(),
            client_pid: if client_pid == MULTIPLE_PIDS { 0 } else { client_pid },
        }
    };
    let forwarding = |server: &Server, dialed: &Server| wire::Forwarding {
        asked_ip: octets(dialed.ip),
        asked_port: dialed.port.into(),
        ip: octets(server.ip),
        port: server.port.into(),
        ip_protocol: server.ip_protocol.into(),
    };
    let forwardings = servers
        .iter()
        .flat_map(|(server, seen)| seen.dnat_addresses.iter().map(|dialed| forwarding(server, dialed)));
    let here: BTreeSet<_> = interfaces.iter().flat_map(|one| &one.addresses).map(|one| &one.ip).collect();
    let to_other_hosts = servers.iter().filter_map(|(port, seen)| {
        let real = seen.forwarded_to.filter(|real| !here.contains(&octets(real.ip())))?;
        Some(forwarding(&Server { ip: real.ip(), port: real.port(), ..*port }, port))
    });
    let forwardings = forwardings.chain(to_other_hosts).collect();
    wire::SeenServers { servers: servers.iter().map(server).collect(), forwardings }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(pid: u32, name: &str) -> (u32, wire::Process) {
        (pid, wire::Process { pid, name: name.to_owned(), ..Default::default() })
    }

    fn listener(port: u16, pid: u32) -> Listener {
        Listener { ip: [0, 0, 0, 0].into(), port, ip_protocol: 6, pid }
    }

    #[test]
    fn delta_contains_additions_changes_and_removals() {
        let earlier = Snapshot {
            processes: [process(1, "init"), process(2, "sh"), process(3, "old")].into(),
            listeners: vec![listener(80, 1), listener(81, 2)],
            ..Snapshot::default()
        };
        let now = Snapshot {
            processes: [process(1, "init"), process(2, "nginx"), process(4, "new")].into(),
            listeners: vec![listener(80, 4), listener(81, 2)],
            ..Snapshot::default()
        };
        let delta = now.delta(&earlier, 9).unwrap();
        let names: Vec<_> = delta.processes.iter().map(|process| process.name.as_str()).collect();
        assert_eq!((names, &delta.gone_pids), (vec!["nginx", "new"], &vec![3]));
        assert_eq!((delta.version, delta.full), (9, false));
        let pids = |listeners: &[wire::Listener]| listeners.iter().map(|entry| entry.pid).collect::<Vec<_>>();
        assert_eq!((pids(&delta.listeners), pids(&delta.gone_listeners)), (vec![4], vec![1]));
        assert_eq!(now.delta(&now.clone(), 10), None);
    }

    #[test]
    fn full_inventory_contains_everything() {
        let now = Snapshot {
            processes: [process(1, "init")].into(),
            listeners: vec![listener(80, 1)],
            ..Snapshot::default()
        };
        let full = now.full(3);
        assert!(full.full && full.version == 3);
        assert_eq!((full.processes.len(), full.listeners[0].port), (1, 80));
    }
}
