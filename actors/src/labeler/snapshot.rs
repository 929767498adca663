//! The snapshot: what is known of hosts and processes, for finding tags without a lock.
//!
//! Immutable; the controller publishes a new one when facts change. A change rebuilds the view of its agent
//! alone, and the map of addresses only when addresses changed.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::Arc,
};

use foldhash::{HashMap, HashMapExt as _};
use metaflow_schema::column::Traffic;

use super::{
    NamedServices, Presence,
    addresses::{is_link_local, is_loopback, is_unspecified},
    forwardings::{Forwarding, Forwardings},
    resources::{ResourceKey, ResourceTags, Resources},
    shared_map::SharedMap,
};

/// A listener's address that stands for all addresses of the host.
const ANY: [u8; 16] = [0; 16];

/// Tags that every end on a host has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostTags {
    pub host_id: u32,
    pub vpc_id: u32,
    pub region_id: u32,
    pub az_id: u32,
    /// The virtual machine that the host is.
    pub chost_id: u32,
}

/// Tags of a process, as dictionary ids.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProcessTags {
    pub pid: u32,
    pub process_id: u32,
    /// Only of units that name a service.
    pub unit_id: u32,
    pub container_id: u32,
    /// Of the pod that it is in; none outside of Kubernetes.
    pub pod: Option<PodOf>,
    /// In seconds since 1970; 0: not known.
    pub started: u32,
}

/// The pod of a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodOf {
    pub pod_id: u32,
    /// By which it is found among all pods.
    pub uid: Arc<str>,
}

/// A network that an interface of a host stands in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subnet {
    pub ip: [u8; 16],
    /// Of 128: an IPv4 prefix counts from bit 96.
    pub prefix_length: u8,
    pub subnet_id: u32,
}

impl Subnet {
    fn contains(&self, ip: &[u8; 16]) -> bool {
        is_within(ip, &self.ip, self.prefix_length)
    }
}

/// Whether an address is in a network; a prefix counts of 128.
pub(super) fn is_within(ip: &[u8; 16], network: &[u8; 16], prefix_length: u8) -> bool {
    let shift = 128 - u32::from(prefix_length.min(128));
    let differs = u128::from_be_bytes(*network) ^ u128::from_be_bytes(*ip);
    differs.checked_shr(shift).unwrap_or(0) == 0
}

/// A listening socket of a known process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listening {
    /// Unspecified: every address of the host.
    pub ip: [u8; 16],
    pub port: u16,
    pub ip_protocol: u8,
    pub pid: u32,
}

/// An address where something serves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Service {
    pub ip: [u8; 16],
    pub port: u16,
    pub ip_protocol: u8,
}

/// A server whose traffic a host's agent sees: it is on that host, or processes of the host ask it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SeenServer {
    /// As its clients know it.
    pub server: Service,
    /// The process of the host that asks it; 0: none, several, or not known.
    pub client_pid: u32,
    /// Packets are seen.
    pub flows: bool,
    /// Requests are seen and understood.
    pub requests: bool,
}

/// Rows may be older than the start of their process by so many seconds: clocks are read one after the other,
/// and starts are rounded.
const START_TOLERANCE: u32 = 2;

/// What one agent knows of its host.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AgentView {
    presence: Presence,
    /// Hash of the machine ID; 0 if unknown.
    machine: u64,
    seen_servers: HashMap<Service, SeenServer>,
    /// Addresses of servers whose packets its agent sees, sorted.
    packets_of: Box<[[u8; 16]]>,
    forwardings: Box<[Forwarding]>,
    host: HostTags,
    processes: HashMap<u32, ProcessTags>,
    /// Processes whose pid belongs to a later one in `processes`, by pid and start.
    earlier: Vec<ProcessTags>,
    /// Uids of pods on this host, sorted.
    pods: Vec<Arc<str>>,
    /// Address (all zero: every address), port and protocol with a process that listens there, or did so a
    /// moment ago; sorted.
    listeners: Box<[(Service, u32)]>,
    /// Addresses of interfaces, sorted.
    addresses: Vec<[u8; 16]>,
    /// The one that people know the host by.
    address: Option<[u8; 16]>,
    /// Most exact first.
    subnets: Vec<Subnet>,
}

impl AgentView {
    pub fn new(
        host: HostTags,
        processes: impl IntoIterator<Item = ProcessTags>,
        listening: impl IntoIterator<Item = Listening>,
        mut addresses: Vec<[u8; 16]>,
        mut subnets: Vec<Subnet>,
    ) -> Self {
        let mut all: Vec<ProcessTags> = processes.into_iter().collect();
        all.sort_unstable_by_key(|process| (process.pid, process.started));
        let mut processes = HashMap::with_capacity(all.len());
        let mut pods: Vec<_> =
            all.iter().filter_map(|process| Some(Arc::clone(&process.pod.as_ref()?.uid))).collect();
        pods.sort_unstable();
        pods.dedup();
        let earlier = all.into_iter().filter_map(|process| processes.insert(process.pid, process)).collect();
        let listener = |Listening { ip, port, ip_protocol, pid }| {
            (Service { ip: if is_unspecified(&ip) { ANY } else { ip }, port, ip_protocol }, pid)
        };
        let mut listeners: Box<[_]> = listening.into_iter().map(listener).collect();
        listeners.sort_unstable();
        addresses.sort_unstable();
        addresses.dedup();
        subnets.sort_unstable_by_key(|subnet| std::cmp::Reverse(subnet.prefix_length));
        Self { host, processes, earlier, pods, listeners, addresses, subnets, ..Self::default() }
    }

    /// The same in this VPC.
    pub fn in_vpc(mut self, vpc_id: u32) -> Self {
        self.host.vpc_id = vpc_id;
        self
    }

    /// Sets the machine ID from the agent's identity.
    pub fn on_machine(self, identity: &str) -> Self {
        let machine_id = metaflow_wire::host_machine_id(identity);
        Self { machine: BuildHasherDefault::<DefaultHasher>::default().hash_one(machine_id), ..self }
    }

    /// The same with the time in which its agent was there.
    pub fn there(self, presence: Presence) -> Self {
        Self { presence, ..self }
    }

    /// The same with the servers whose traffic its agent sees.
    pub fn seeing<'a>(self, servers: impl IntoIterator<Item = &'a SeenServer>) -> Self {
        let seen_servers: HashMap<_, _> = servers.into_iter().map(|seen| (seen.server, *seen)).collect();
        let packets = seen_servers.values().filter(|seen| seen.flows).map(|seen| seen.server.ip);
        let mut packets_of: Vec<_> = packets.collect();
        packets_of.sort_unstable();
        packets_of.dedup();
        Self { seen_servers, packets_of: packets_of.into(), ..self }
    }

    /// The same with what the host forwards for others.
    pub fn forwarding(self, forwardings: &[Forwarding]) -> Self {
        Self { forwardings: forwardings.into(), ..self }
    }

    /// The same with the address that people know the host by.
    pub fn known_at(self, address: Option<[u8; 16]>) -> Self {
        Self { address, ..self }
    }

    pub(super) fn address(&self) -> Option<[u8; 16]> {
        self.address
    }

    pub(crate) fn presence(&self) -> Presence {
        self.presence
    }

    /// What the host's agent sees of a server's traffic.
    pub(super) fn seen(&self, server: &Service) -> Option<&SeenServer> {
        self.seen_servers.get(server)
    }

    pub(super) fn host(&self) -> HostTags {
        self.host
    }

    pub(super) fn pods(&self) -> &[Arc<str>] {
        &self.pods
    }

    pub(super) fn process(&self, pid: u32) -> Option<&ProcessTags> {
        if pid == 0 { None } else { self.processes.get(&pid) }
    }

    /// The process that had this pid at that second. None if it is only known that the present one began
    /// later.
    pub(super) fn process_at(&self, pid: u32, second: u32) -> Option<&ProcessTags> {
        let last = second.saturating_add(START_TOLERANCE);
        let process = self.process(pid)?;
        if process.started <= last {
            return Some(process);
        }
        let end = self.earlier.partition_point(|earlier| (earlier.pid, earlier.started) <= (pid, last));
        self.earlier[..end].last().filter(|earlier| earlier.pid == pid)
    }

    /// The process that listened there at that second: on the very address, else on every address.
    pub(super) fn listener(&self, server: &Service, second: u32) -> Option<&ProcessTags> {
        [*server, Service { ip: ANY, ..*server }].iter().find_map(|server| {
            let first = self.listeners.partition_point(|(known, _)| known < server);
            let all = self.listeners[first..].iter().take_while(|(known, _)| known == server);
            // The last one that had started; of those that started together, the one with the lowest pid.
            let distance = |one: &&ProcessTags| (one.started > second, one.started.abs_diff(second));
            all.filter_map(|(_, pid)| self.process(*pid)).min_by_key(distance)
        })
    }

    /// One of the servers that the host forwards a port to.
    pub(super) fn behind(&self, asked: &Service) -> Option<&Service> {
        self.forwardings.iter().find(|known| known.asked == *asked).map(|known| &known.server)
    }

    /// Where processes of this name listen, as other hosts know it.
    pub(super) fn ports_of(&self, process_id: u32) -> impl Iterator<Item = Service> {
        let is_one = move |pid: &u32| self.process(*pid).is_some_and(|one| one.process_id == process_id);
        let own = self.listeners.iter().filter(move |(_, pid)| is_one(pid));
        own.filter_map(|(server, _)| {
            Some(Service { ip: if server.ip == ANY { self.address? } else { server.ip }, ..*server })
        })
    }

    pub(super) fn subnet(&self, ip: &[u8; 16]) -> Option<u32> {
        self.subnets.iter().find(|subnet| subnet.contains(ip)).map(|subnet| subnet.subnet_id)
    }

    fn has(&self, ip: &[u8; 16]) -> bool {
        self.addresses.binary_search(ip).is_ok()
    }

    /// Addresses by which other hosts know this one.
    fn reachable(&self) -> impl Iterator<Item = &[u8; 16]> {
        self.addresses.iter().filter(|ip| !is_loopback(ip) && !is_link_local(ip))
    }
}

/// Hosts that have one address, by their agents.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Owner {
    Agent(u32),
    /// Sorted. Clusters often have the same addresses.
    Several(Vec<u32>),
    /// More than [`OWNERS_MAX`], only counted: every host may have that of its bridge.
    Many(usize),
}

/// Hosts with one address that are told apart by their cluster.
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

    /// Who is left; `Err`: so few of many that they have to be looked for.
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

/// What is known of a host: by its agent's facts at this node, and by what another node told.
#[derive(Debug, Clone, Default)]
pub struct Known {
    /// All of its processes, for rows of this agent.
    pub own: Option<Arc<AgentView>>,
    /// What other hosts can see of it.
    pub told: Option<Arc<AgentView>>,
}

impl From<Arc<AgentView>> for Known {
    fn from(own: Arc<AgentView>) -> Self {
        Self { own: Some(own), told: None }
    }
}

impl Known {
    fn is_empty(&self) -> bool {
        self.own.is_none() && self.told.is_none()
    }

    /// The host as it is now: an agent may have gone from one node to another.
    fn host(&self) -> Option<&Arc<AgentView>> {
        // Of two that are alike the own one knows more, once its agent has said what the host has.
        match (&self.own, &self.told) {
            (Some(own), Some(told)) if told.presence > own.presence || own.addresses.is_empty() => Some(told),
            (own, told) => own.as_ref().or(told.as_ref()),
        }
    }

    /// What the host forwards, with its VPC.
    fn forwardings(&self) -> (u32, &[Forwarding]) {
        self.host().map_or((0, &[]), |host| (host.host.vpc_id, &host.forwardings))
    }

    /// By which addresses other hosts know this one, each with its VPC; sorted.
    fn reachable(&self) -> Vec<(u32, [u8; 16])> {
        let host = self.host().into_iter();
        host.flat_map(|host| host.reachable().map(|ip| (host.host.vpc_id, *ip))).collect()
    }
}

/// Every host of the cluster, and which of them has which address; and what else has a name.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    /// By agent.
    agents: SharedMap<u32, Known>,
    /// By VPC and address.
    owners: Owners,
    forwardings: Forwardings,
    services: Arc<NamedServices>,
    resources: Resources,
}

impl Snapshot {
    /// The same with the services that operators gave a name to.
    pub fn with_services(&self, services: NamedServices) -> Self {
        Self { services: Arc::new(services), ..self.clone() }
    }

    pub(super) fn services(&self) -> &NamedServices {
        &self.services
    }

    /// The same with what is known of pods, services and the like now; none: it is forgotten.
    pub fn with_resources(
        &self,
        changed: impl IntoIterator<Item = (ResourceKey, Option<ResourceTags>)>,
    ) -> Self {
        let mut resources = self.resources.clone();
        changed.into_iter().for_each(|(key, resource)| resources.change(key, resource));
        Self { resources, ..self.clone() }
    }

    pub(super) fn resources(&self) -> &Resources {
        &self.resources
    }

    /// The same with what is known of these agents now, each named once.
    pub fn with<K: Into<Known>>(&self, changed: impl IntoIterator<Item = (u32, K)>) -> Self {
        let (mut agents, mut owners) = (self.agents.clone(), self.owners.clone());
        let mut forwardings = self.forwardings.clone();
        let mut is_exact = true;
        for (agent_id, known) in changed {
            let (known, part) = (known.into(), agents.around(&agent_id));
            let before = part.get(&agent_id).map_or((0, &[][..]), Known::forwardings);
            forwardings.change(agent_id, before, known.forwardings());
            let before = part.get(&agent_id).map(Known::reachable).unwrap_or_default();
            let after = known.reachable();
            if known.is_empty() {
                part.remove(&agent_id);
            } else {
                part.insert(agent_id, known);
            }
            if before != after {
                is_exact &= before.iter().all(|address| remove_owner(&mut owners, agent_id, address));
                after.iter().for_each(|address| add_owner(&mut owners, agent_id, address));
            }
        }
        if !is_exact {
            owners = owners_of(&agents);
        }
        let (services, resources) = (Arc::clone(&self.services), self.resources.clone());
        Self { agents, owners, forwardings, services, resources }
    }

    /// Whether a host's agent sees the traffic of a server, at its own address or at one that is forwarded.
    pub(super) fn sees(&self, host: &AgentView, server: &Service, traffic: Traffic) -> bool {
        let sees = |server: &Service| match traffic {
            // Who sees packets of one port sees those of all. Programs may use a new port each time.
            Traffic::Flows => host.packets_of.binary_search(&server.ip).is_ok(),
            Traffic::Requests => host.seen(server).is_some_and(|seen| seen.requests),
        };
        sees(server) || self.forwardings.asked(host.host.vpc_id, server).any(sees)
    }

    fn known(&self, agent_id: u32) -> Option<&Known> {
        self.agents.get(&agent_id)
    }

    /// What an agent says of its own host, whose rows are to be labelled.
    pub(super) fn agent(&self, agent_id: u32) -> Option<&AgentView> {
        let known = self.known(agent_id)?;
        known.own.as_deref().or(known.told.as_deref())
    }

    /// The host that has an address, as seen from `agent`. Of several it is the one in the agent's cluster,
    /// or else in its VPC.
    pub(super) fn owner<'a>(&'a self, agent: Option<&'a AgentView>, ip: &[u8; 16]) -> Option<&'a AgentView> {
        let agent = agent?;
        if agent.has(ip) {
            return Some(agent);
        }
        match self.owners.get(&(agent.host.vpc_id, *ip)) {
            Some(Owner::Agent(owner)) => self.known(*owner)?.host().map(Arc::as_ref),
            Some(Owner::Several(all)) => {
                let areas: [fn(&Resources, &AgentView) -> u32; 2] =
                    [Resources::cluster_of, Resources::vpc_of];
                let mut in_area = areas.iter().filter_map(|area| {
                    let own = area(&self.resources, agent);
                    let hosts = all.iter().filter_map(|agent_id| self.known(*agent_id)?.host());
                    let mut near = hosts.filter(|host| own != 0 && area(&self.resources, host) == own);
                    let first = near.next()?;
                    near.next().is_none().then_some(&**first)
                });
                in_area.next().or_else(|| self.successor(all))
            }
            Some(Owner::Many(_)) | None => None,
        }
    }

    /// Of several agents with one machine ID, the only one that is connected. An agent that lost its key
    /// returns with a new ID, while its old one keeps the host's addresses for a day.
    fn successor(&self, agent_ids: &[u32]) -> Option<&AgentView> {
        let hosts = || agent_ids.iter().filter_map(|agent_id| self.known(*agent_id)?.host());
        let mut connected = hosts().filter(|host| host.presence.is_there());
        let first = connected.next().filter(|host| host.machine != 0)?;
        (connected.next().is_none() && hosts().all(|host| host.machine == first.machine)).then_some(&**first)
    }
}

fn owners_of(agents: &SharedMap<u32, Known>) -> Owners {
    let mut owners = Owners::default();
    for (agent_id, known) in agents.iter() {
        known.reachable().iter().for_each(|address| add_owner(&mut owners, *agent_id, address));
    }
    owners
}

fn add_owner(owners: &mut Owners, agent_id: u32, address: &(u32, [u8; 16])) {
    let part = owners.around(address);
    part.entry(*address).and_modify(|owner| owner.add(agent_id)).or_insert(Owner::Agent(agent_id));
}

/// False: all owners must be found anew.
fn remove_owner(owners: &mut Owners, agent_id: u32, address: &(u32, [u8; 16])) -> bool {
    let part = owners.around(address);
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

    /// A host with some of four addresses.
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
        let owner = |old_until, new_machine: &str| {
            let host = |host_id, machine: &str, until| {
                let mut host = AgentView::clone(&view(1, 1)).on_machine(&format!("{machine}~{host_id:024x}"));
                host.host.host_id = host_id;
                (host_id, Arc::new(host.there(Presence::new(1, until))))
            };
            let snapshot = Snapshot::default().with([host(1, "m", old_until), host(2, new_machine, 0)]);
            let (observer, ip) = (view(1, 0), view(1, 1).addresses[0]);
            snapshot.owner(Some(&observer), &ip).map(|host| host.host.host_id)
        };
        assert_eq!([owner(5, "m"), owner(0, "m"), owner(5, "other")], [Some(2), None, None]);
    }

    proptest! {
        #[test]
        fn who_has_an_address_does_not_depend_on_when_it_was_said(
            steps in collection::vec(collection::btree_map(0..24_u32, (0..3_u32, 0..16_u8), 0..24), 0..12)
        ) {
            let mut snapshot = Snapshot::default();
            for step in steps {
                // Nobody is in the VPC 0.
                let is_gone = |(_, (vpc_id, _)): &(_, (u32, _))| *vpc_id == 0;
                let (gone, changed): (Vec<_>, Vec<_>) = step.into_iter().partition(is_gone);
                let changed = changed.into_iter().map(|(agent_id, (vpc_id, chosen))| {
                    let told = (chosen % 3 == 0).then(|| view(vpc_id, chosen >> 1));
                    (agent_id, Known { own: Some(view(vpc_id, chosen)), told })
                });
                snapshot = snapshot.with(changed);
                snapshot = snapshot.with(gone.into_iter().map(|(agent_id, _)| (agent_id, Known::default())));
                let sorted = |owners: &Owners| -> BTreeMap<_, _> {
                    owners.iter().map(|(address, owner)| (*address, owner.clone())).collect()
                };
                prop_assert_eq!(sorted(&snapshot.owners), sorted(&owners_of(&snapshot.agents)));
            }
        }
    }
}
