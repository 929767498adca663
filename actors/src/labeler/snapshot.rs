//! A snapshot of the hosts and processes of this node's agents, for lock-free tag lookups.
//!
//! It is immutable; the controller publishes a new one when inventory changes. A change rebuilds only that
//! agent's view, and updates the address map only if addresses changed.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::Arc,
};

use foldhash::HashMap;

use super::{
    NamedServices, RemoteHost,
    addresses::{identifies_host, is_unspecified, name_address},
    processes::{ProcessTags, Processes},
    resources::{ResourceKey, ResourceTags, Resources},
    shared_map::SharedMap,
};

/// The wildcard listen address.
const ANY: [u8; 16] = [0; 16];

/// Tags shared by every peer on a host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostTags {
    pub host_id: u32,
    pub vpc_id: u32,
    pub region_id: u32,
    pub az_id: u32,
    /// The virtual machine that the host runs as.
    pub chost_id: u32,
}

/// A subnet that one of a host's interfaces is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subnet {
    pub ip: [u8; 16],
    /// Out of 128 bits; an IPv4 prefix starts at bit 96.
    pub prefix_length: u8,
    pub subnet_id: u32,
}

impl Subnet {
    fn contains(&self, ip: &[u8; 16]) -> bool {
        is_within(ip, &self.ip, self.prefix_length)
    }
}

/// Whether an address is in a network. The prefix length is out of 128 bits.
pub(super) fn is_within(ip: &[u8; 16], network: &[u8; 16], prefix_length: u8) -> bool {
    let shift = 128 - u32::from(prefix_length.min(128));
    let differs = u128::from_be_bytes(*network) ^ u128::from_be_bytes(*ip);
    differs.checked_shr(shift).unwrap_or(0) == 0
}

/// A listening socket of a known process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ListenSocket {
    /// The unspecified address means every address of the host.
    pub ip: [u8; 16],
    pub port: u16,
    pub ip_protocol: u8,
    pub pid: u32,
}

/// A server's address, port and protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ServerAddress {
    pub ip: [u8; 16],
    pub port: u16,
    pub ip_protocol: u8,
}

/// A server whose traffic an agent observes, because the server or one of its clients is on the agent's host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SeenServer {
    /// The address that its clients use.
    pub server: ServerAddress,
    /// The local client process; 0 if there is none, there are several, or it is unknown.
    pub client_pid: u32,
}

/// A DNAT mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Forwarding {
    /// The address that clients use.
    pub dialed: ServerAddress,
    pub server: ServerAddress,
}

/// One agent's view of its host.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AgentView {
    pub(super) is_connected: bool,
    /// The environment of the host's services.
    pub(super) environment: Option<Arc<str>>,
    /// Hash of the machine ID; 0 if unknown.
    machine: u64,
    seen_servers: HashMap<ServerAddress, SeenServer>,
    forwardings: Box<[Forwarding]>,
    /// For each server that the host forwards to, the address that clients use; `None` if there are several.
    dialed: HashMap<ServerAddress, Option<ServerAddress>>,
    host: HostTags,
    processes: Processes,
    /// UIDs of the pods on this host, sorted.
    pods: Vec<Arc<str>>,
    /// Current and recent listeners with their PIDs, sorted. An all-zero address is the wildcard.
    listeners: Box<[(ServerAddress, u32)]>,
    /// Interface addresses, sorted.
    addresses: Vec<[u8; 16]>,
    /// The host's name, as a [`name_address`].
    name: Option<[u8; 16]>,
    /// The host's display address.
    address: Option<[u8; 16]>,
    /// Longest prefix first.
    subnets: Vec<Subnet>,
}

impl AgentView {
    pub fn new(
        host: HostTags,
        processes: impl IntoIterator<Item = ProcessTags>,
        listening: impl IntoIterator<Item = ListenSocket>,
        mut addresses: Vec<[u8; 16]>,
        mut subnets: Vec<Subnet>,
    ) -> Self {
        let all: Vec<ProcessTags> = processes.into_iter().collect();
        let mut pods: Vec<_> =
            all.iter().filter_map(|process| Some(Arc::clone(&process.pod.as_ref()?.uid))).collect();
        pods.sort_unstable();
        pods.dedup();
        let processes = Processes::new(all);
        let listener = |ListenSocket { ip, port, ip_protocol, pid }| {
            (ServerAddress { ip: if is_unspecified(&ip) { ANY } else { ip }, port, ip_protocol }, pid)
        };
        let mut listeners: Box<[_]> = listening.into_iter().map(listener).collect();
        listeners.sort_unstable();
        addresses.sort_unstable();
        addresses.dedup();
        subnets.sort_unstable_by_key(|subnet| std::cmp::Reverse(subnet.prefix_length));
        Self { host, processes, pods, listeners, addresses, subnets, ..Self::default() }
    }

    /// Sets the machine ID from the agent's identity.
    pub fn on_machine(self, identity: &str) -> Self {
        let machine_id = metaflow_wire::host_machine_id(identity);
        Self { machine: BuildHasherDefault::<DefaultHasher>::default().hash_one(machine_id), ..self }
    }

    /// Sets the host name, by which third-party telemetry can refer to the host.
    pub fn named(self, host_name: &str) -> Self {
        Self { name: name_address(host_name), ..self }
    }

    /// Sets the environment of the host's services, unless it is empty.
    pub fn in_environment(self, environment: &str) -> Self {
        Self { environment: (!environment.is_empty()).then(|| environment.into()), ..self }
    }

    /// Sets whether the agent is connected to a node.
    pub fn with_connection(self, is_connected: bool) -> Self {
        Self { is_connected, ..self }
    }

    /// Sets the servers whose traffic the agent observes.
    pub fn with_seen_servers<'a>(self, servers: impl IntoIterator<Item = &'a SeenServer>) -> Self {
        Self { seen_servers: servers.into_iter().map(|seen| (seen.server, *seen)).collect(), ..self }
    }

    /// Sets the host's DNAT mappings.
    pub fn with_dnat_mappings(self, forwardings: &[Forwarding]) -> Self {
        let mut dialed = HashMap::default();
        for forwarding in forwardings {
            let only = dialed.entry(forwarding.server).or_insert(Some(forwarding.dialed));
            *only = only.filter(|only| *only == forwarding.dialed);
        }
        Self { forwardings: forwardings.into(), dialed, ..self }
    }

    /// Sets the host's display address.
    pub fn with_display_address(self, address: Option<[u8; 16]>) -> Self {
        Self { address, ..self }
    }

    pub(super) fn address(&self) -> Option<[u8; 16]> {
        self.address
    }

    /// What the agent observes of a server's traffic.
    pub(super) fn seen(&self, server: &ServerAddress) -> Option<&SeenServer> {
        self.seen_servers.get(server)
    }

    pub(super) fn host(&self) -> HostTags {
        self.host
    }

    pub(super) fn pods(&self) -> &[Arc<str>] {
        &self.pods
    }

    pub(super) fn processes(&self) -> &Processes {
        &self.processes
    }

    /// The process listening at that second, on the exact address or else on the wildcard.
    pub(super) fn listener(&self, server: &ServerAddress, second: u32) -> Option<&ProcessTags> {
        [*server, ServerAddress { ip: ANY, ..*server }].iter().find_map(|server| {
            let first = self.listeners.partition_point(|(known, _)| known < server);
            let all = self.listeners[first..].iter().take_while(|(known, _)| known == server);
            // Pick the most recently started one, breaking ties by lowest PID.
            let distance = |one: &&ProcessTags| (one.started > second, one.started.abs_diff(second));
            all.filter_map(|(_, pid)| self.processes.latest(*pid)).min_by_key(distance)
        })
    }

    /// One of the backends that the host forwards a port to.
    pub(super) fn dnat_target(&self, dialed: &ServerAddress) -> Option<&ServerAddress> {
        self.forwardings.iter().find(|known| known.dialed == *dialed).map(|known| &known.server)
    }

    /// The only address that the host forwards to a server.
    pub(super) fn dialed(&self, server: &ServerAddress) -> Option<ServerAddress> {
        *self.dialed.get(server)?
    }

    /// The addresses that the host forwards ports of `ip` to.
    pub(super) fn dnat_targets(&self, ip: [u8; 16]) -> impl Iterator<Item = [u8; 16]> {
        self.forwardings.iter().filter(move |known| known.dialed.ip == ip).map(|known| known.server.ip)
    }

    /// The addresses at which other hosts reach a process. One without a listener, such as a worker, has
    /// those of the processes with its name.
    pub(super) fn ports_of(&self, process: &ProcessTags) -> impl Iterator<Item = ServerAddress> {
        let listens = self.listeners.iter().any(|(_, pid)| *pid == process.pid);
        let is_namesake =
            move |pid| self.processes.latest(pid).is_some_and(|one| one.process_id == process.process_id);
        let is_own = move |pid| if listens { pid == process.pid } else { is_namesake(pid) };
        let own = self.listeners.iter().filter(move |(_, pid)| is_own(*pid)).filter_map(|(server, _)| {
            Some(ServerAddress { ip: if server.ip == ANY { self.address? } else { server.ip }, ..*server })
        });
        own.flat_map(|server| std::iter::once(server).chain(self.dialed(&server)))
    }

    pub(super) fn subnet(&self, ip: &[u8; 16]) -> Option<u32> {
        self.subnets.iter().find(|subnet| subnet.contains(ip)).map(|subnet| subnet.subnet_id)
    }

    pub(super) fn has(&self, ip: &[u8; 16]) -> bool {
        self.addresses.binary_search(ip).is_ok() || self.name == Some(*ip)
    }

    /// The addresses at which other hosts can reach this one, and its name, each with its VPC.
    fn reachable(&self) -> Vec<(u32, [u8; 16])> {
        let addresses = self.addresses.iter().filter(|ip| identifies_host(ip));
        addresses.chain(&self.name).map(|ip| (self.host.vpc_id, *ip)).collect()
    }
}

/// The agents of the hosts that have a given address.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Owner {
    Agent(u32),
    /// Sorted. Clusters often have overlapping addresses.
    Several(Vec<u32>),
    /// More than [`OWNERS_MAX`], so only counted. For example, every host may have the same bridge address.
    Many(usize),
}

/// Maximum hosts sharing an address that are disambiguated by cluster.
const OWNERS_MAX: usize = 16;

impl Owner {
    fn add(&mut self, agent_id: u32) {
        *self = match std::mem::replace(self, Self::Many(0)) {
            Self::Agent(first) => Self::Several(vec![first.min(agent_id), first.max(agent_id)]),
            Self::Several(all) if all.len() == OWNERS_MAX => Self::Many(OWNERS_MAX + 1),
            Self::Several(mut all) => {
                all.insert(all.partition_point(|one| *one < agent_id), agent_id);
                Self::Several(all)
            }
            Self::Many(count) => Self::Many(count + 1),
        };
    }

    /// The remaining owners. `Err` means that the count has dropped to where the list must be rebuilt.
    fn without(self, agent_id: u32) -> Result<Option<Self>, ()> {
        match self {
            Self::Agent(_) => Ok(None),
            Self::Several(mut all) => {
                all.retain(|one| *one != agent_id);
                Ok(Some(if let [last] = all[..] { Self::Agent(last) } else { Self::Several(all) }))
            }
            Self::Many(count) if count == OWNERS_MAX + 1 => Err(()),
            Self::Many(count) => Ok(Some(Self::Many(count - 1))),
        }
    }
}

type Owners = SharedMap<(u32, [u8; 16]), Owner>;

/// The hosts of this node's agents with an index of their addresses, plus services and discovered resources.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    /// Keyed by agent ID.
    agents: SharedMap<u32, Arc<AgentView>>,
    /// Keyed by VPC and address.
    owners: Owners,
    /// Keyed by host ID.
    environments: SharedMap<u32, Arc<str>>,
    /// An empty view in the agents' VPC, from which the rows of a node are resolved.
    outside: Arc<AgentView>,
    services: Arc<NamedServices>,
    resources: Resources,
}

impl Snapshot {
    /// Returns a copy with these operator-defined services.
    pub fn with_services(&self, services: NamedServices) -> Self {
        Self { services: Arc::new(services), ..self.clone() }
    }

    pub(super) fn services(&self) -> &NamedServices {
        &self.services
    }

    /// Returns a copy with these resources updated, or removed if `None`.
    pub fn with_resources(
        &self,
        changed: impl IntoIterator<Item = (ResourceKey, Option<ResourceTags>)>,
    ) -> Self {
        let mut resources = self.resources.clone();
        changed.into_iter().for_each(|(key, resource)| resources.update(key, resource));
        Self { resources, ..self.clone() }
    }

    pub(super) fn resources(&self) -> &Resources {
        &self.resources
    }

    /// Returns a copy with these agents updated, or removed if `None`. Each agent may appear only once.
    pub fn with<K: Into<Option<Arc<AgentView>>>>(&self, changed: impl IntoIterator<Item = (u32, K)>) -> Self {
        let (mut agents, mut owners) = (self.agents.clone(), self.owners.clone());
        let mut environments = self.environments.clone();
        let (mut is_exact, mut vpc_id) = (true, self.outside.host.vpc_id);
        for (agent_id, known) in changed {
            let (known, part) = (known.into(), agents.shard_mut(&agent_id));
            vpc_id = known.as_ref().map_or(vpc_id, |known| known.host.vpc_id);
            let after = known.as_deref().map(AgentView::reachable).unwrap_or_default();
            let environment = |view: &AgentView| Some((view.host.host_id, view.environment.clone()?));
            let current = known.as_deref().and_then(environment);
            let before = match known {
                Some(known) => part.insert(agent_id, known),
                None => part.remove(&agent_id),
            };
            let previous = before.as_deref().and_then(environment);
            if previous != current {
                if let Some((host_id, _)) = previous {
                    environments.shard_mut(&host_id).remove(&host_id);
                }
                if let Some((host_id, name)) = current {
                    environments.shard_mut(&host_id).insert(host_id, name);
                }
            }
            let before = before.as_deref().map(AgentView::reachable).unwrap_or_default();
            if before != after {
                is_exact &= before.iter().all(|address| remove_owner(&mut owners, agent_id, address));
                after.iter().for_each(|address| add_owner(&mut owners, agent_id, address));
            }
        }
        if !is_exact {
            owners = owners_of(&agents);
        }
        let (services, resources) = (Arc::clone(&self.services), self.resources.clone());
        let outside = AgentView { host: HostTags { vpc_id, ..HostTags::default() }, ..AgentView::default() };
        Self { agents, owners, environments, outside: Arc::new(outside), services, resources }
    }

    /// The environment of a host's services; empty if unknown.
    pub(super) fn environment(&self, host_id: u32) -> &str {
        self.environments.get(&host_id).map_or("", AsRef::as_ref)
    }

    /// The view from which a producer's addresses are resolved: its own, if it is an agent.
    pub(super) fn observer(&self, agent_id: u32) -> &AgentView {
        self.agent(agent_id).unwrap_or(&self.outside)
    }

    /// The view for labeling an agent's own rows.
    pub(super) fn agent(&self, agent_id: u32) -> Option<&AgentView> {
        self.agents.get(&agent_id).map(Arc::as_ref)
    }

    /// The host that has an address, as seen from `agent`. If there are several, the one in the agent's
    /// cluster, or else in its VPC. `remote` is the result of looking up the address.
    pub(super) fn owner<'a>(
        &'a self,
        agent: &'a AgentView,
        remote: &'a [RemoteHost],
        ip: &[u8; 16],
    ) -> Option<&'a AgentView> {
        if agent.has(ip) {
            return Some(agent);
        }
        let local = match self.owners.get(&(agent.host.vpc_id, *ip)) {
            Some(Owner::Agent(owner)) => std::slice::from_ref(owner),
            Some(Owner::Several(all)) => all,
            Some(Owner::Many(_)) => return None,
            None => &[],
        };
        // The local view is current while its agent is connected, once the inventory has arrived.
        let is_local =
            |id| self.agent(id).is_some_and(|host| host.is_connected && !host.addresses.is_empty());
        let remote = remote.iter().filter(|(id, _)| !is_local(*id));
        let local = local.iter().filter(|id| remote.clone().all(|(moved, _)| moved != *id));
        let remote = remote.clone().map(|(_, host)| &**host).filter(|host| host.has(ip));
        let mut hosts = local.filter_map(|id| self.agent(*id)).chain(remote);
        match (hosts.next()?, hosts.next()) {
            (only, None) => Some(only),
            (first, Some(second)) => {
                self.choose(agent, &[first, second].into_iter().chain(hosts).collect::<Vec<_>>())
            }
        }
    }

    /// Chooses among several hosts with the same address.
    fn choose<'a>(&self, agent: &AgentView, hosts: &[&'a AgentView]) -> Option<&'a AgentView> {
        let only = |is_match: &dyn Fn(&AgentView) -> bool| {
            let mut matches = hosts.iter().copied().filter(|host| is_match(host));
            matches.next().filter(|_| hosts.len() <= OWNERS_MAX && matches.next().is_none())
        };
        let areas: [fn(&Resources, &AgentView) -> u32; 2] = [Resources::cluster_of, Resources::vpc_of];
        let near = areas.iter().find_map(|area| {
            let own = area(&self.resources, agent);
            only(&|host| own != 0 && area(&self.resources, host) == own)
        });
        // An agent that lost its key returns with a new ID, while its old one keeps the host's addresses for
        // a day.
        let is_same_machine =
            |one: &&AgentView| one.machine != 0 && hosts.iter().all(|host| host.machine == one.machine);
        near.or_else(|| only(&|host| host.is_connected).filter(is_same_machine))
    }
}

fn owners_of(agents: &SharedMap<u32, Arc<AgentView>>) -> Owners {
    let mut owners = Owners::default();
    for (agent_id, known) in agents.iter() {
        known.reachable().iter().for_each(|address| add_owner(&mut owners, *agent_id, address));
    }
    owners
}

fn add_owner(owners: &mut Owners, agent_id: u32, address: &(u32, [u8; 16])) {
    let part = owners.shard_mut(address);
    part.entry(*address).and_modify(|owner| owner.add(agent_id)).or_insert(Owner::Agent(agent_id));
}

/// Returns false if the whole owner map must be rebuilt.
fn remove_owner(owners: &mut Owners, agent_id: u32, address: &(u32, [u8; 16])) -> bool {
    let part = owners.shard_mut(address);
    match part.remove(address).map(|owner| owner.without(agent_id)) {
        Some(Ok(Some(left))) => {
            part.insert(*address, left);
            true
        }
        Some(Ok(None)) => true,
        Some(Err(())) | None => false,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::{collection, prelude::*};

    use super::*;

    /// A host with a subset of four addresses.
    fn view(vpc_id: u32, chosen: u8) -> Arc<AgentView> {
        let addresses = (0..4).filter(|at| chosen >> at & 1 == 1).map(|at| {
            let mut ip = [0; 16];
            (ip[0], ip[15]) = (0x20, at);
            ip
        });
        let host = HostTags { host_id: 1, vpc_id, ..HostTags::default() };
        Arc::new(AgentView::new(host, [], [], addresses.collect(), vec![]))
    }

    #[test]
    fn an_address_passes_to_a_new_key_of_its_machine_only_when_the_old_one_is_gone() {
        let owner = |is_old_connected, new_machine: &str| {
            let host = |host_id, machine: &str, is_connected| {
                let mut host = AgentView::clone(&view(1, 1)).on_machine(&format!("{machine}~{host_id:024x}"));
                host.host.host_id = host_id;
                (host_id, Arc::new(host.with_connection(is_connected)))
            };
            let snapshot =
                Snapshot::default().with([host(1, "m", is_old_connected), host(2, new_machine, true)]);
            let (observer, ip) = (view(1, 0), view(1, 1).addresses[0]);
            snapshot.owner(&observer, &[], &ip).map(|host| host.host.host_id)
        };
        assert_eq!([owner(false, "m"), owner(true, "m"), owner(false, "other")], [Some(2), None, None]);
    }

    #[test]
    fn a_looked_up_host_replaces_the_local_view_once_its_agent_has_left() {
        let (observer, ip) = (view(1, 0), view(1, 1).addresses[0]);
        let owner = |is_connected, remote_agent, remote_addresses| {
            let local = Arc::new(AgentView::clone(&view(1, 1)).with_connection(is_connected));
            let mut remote = AgentView::clone(&view(1, remote_addresses));
            remote.host.host_id = 2;
            let (snapshot, remote) =
                (Snapshot::default().with([(7, local)]), [(remote_agent, Arc::new(remote))]);
            snapshot.owner(&observer, &remote, &ip).map(|host| host.host.host_id)
        };
        assert_eq!([owner(true, 7, 1), owner(false, 7, 1)], [Some(1), Some(2)]);
        assert_eq!(owner(false, 7, 2), None, "the host has another address now");
        assert_eq!(owner(true, 8, 1), None, "two hosts have the address");
    }

    proptest! {
        #[test]
        fn incremental_owners_match_full_rebuild(
            steps in collection::vec(collection::btree_map(0..24_u32, (0..3_u32, 0..16_u8), 0..24), 0..12)
        ) {
            let mut snapshot = Snapshot::default();
            for step in steps {
                // VPC 0 means that the host is removed.
                let is_gone = |(_, (vpc_id, _)): &(_, (u32, _))| *vpc_id == 0;
                let (gone, changed): (Vec<_>, Vec<_>) = step.into_iter().partition(is_gone);
                let changed = changed.into_iter().map(|(id, (vpc_id, chosen))| (id, view(vpc_id, chosen)));
                snapshot = snapshot.with(changed);
                snapshot = snapshot.with(gone.into_iter().map(|(id, _)| (id, None)));
                let sorted = |owners: &Owners| -> BTreeMap<_, _> {
                    owners.iter().map(|(address, owner)| (*address, owner.clone())).collect()
                };
                prop_assert_eq!(sorted(&snapshot.owners), sorted(&owners_of(&snapshot.agents)));
            }
        }
    }
}
