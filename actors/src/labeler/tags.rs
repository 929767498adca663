//! Tags for one side of a row: the process, pod, host or network that an address belongs to.
//!
//! Rules, first match wins:
//! 1. the process that had the row's `pid` at its time, if it is in the inventory: [`TagSource::Process`];
//! 2. for a server, a Kubernetes service, load balancer or similar at this address and port:
//!    [`TagSource::Resource`];
//! 3. for a server, the process listening on the address, port and protocol. Loopback resolves to the agent's
//!    own host, and any other address to the host that has it, preferring the agent's own. An address on
//!    several hosts (such as a bridge) resolves to none of them: [`TagSource::Listener`];
//! 4. for a client, the only process on its host that calls this server: [`TagSource::Caller`];
//! 5. the pod, node or machine that has the address: [`TagSource::Resource`];
//! 6. the host that has the address, with the program that it forwards the port to: [`TagSource::Address`];
//! 7. the address itself, within a subnet of the agent's host: [`TagSource::Subnet`];
//! 8. the address itself if it is private, otherwise the internet: [`TagSource::None`].
//!
//! A peer gets the tags of every matching resource and its parents: the process's pod, then the discovered
//! resources for the port, the address and the enclosing networks ([`with_resources`]), and the machine.
//! [`choose_auto_tags`] derives the instance and service from these tags. An operator-defined service
//! ([`super::NamedServices`]) takes precedence over all others.

pub(super) mod origin;

use std::rc::Rc;

use foldhash::{HashMap, HashMapExt as _};
use metaflow_schema::{
    enums::{Kind, TagSource},
    tags::{INTERNET_EPC, Tags},
};

use super::{
    RemoteHosts,
    addresses::{is_loopback, is_private},
    period::Period,
    processes::ProcessTags,
    resources::{Network, ResourceTags, Resources, unique_id},
    snapshot::{AgentView, HostTags, ServerAddress, Snapshot},
};
use crate::metadata::ids::Service;

/// One side of a row, as input to a lookup.
#[derive(Debug, Clone, Copy)]
pub(super) struct Peer {
    pub ip: [u8; 16],
    pub pid: u32,
    pub is_server: bool,
    /// The server of the connection; unset for single-process rows.
    pub server: ServerAddress,
}

/// The ID of the process that currently serves an agent's requests to `service`, or 0 if it is unknown.
pub fn server_process(
    snapshot: &Snapshot,
    remote: &RemoteHosts,
    agent_id: u32,
    Service { ip, port }: Service,
) -> u32 {
    const TCP_AND_UDP: [u8; 2] = [6, 17];
    let mut resolver = TagResolver::new(snapshot, agent_id, u32::MAX).with_remote(remote);
    let processes = TCP_AND_UDP.map(|ip_protocol| {
        let server = ServerAddress { ip, port, ip_protocol };
        resolver.find(&Peer { ip, pid: 0, is_server: true, server }).process_id
    });
    processes.into_iter().find(|id| *id != 0).unwrap_or(0)
}

/// Resolves peer tags for rows from one agent at one point in time.
///
/// A batch has thousands of distinct peers but few addresses, so lookups are cached by address.
pub(super) struct TagResolver<'a> {
    snapshot: &'a Snapshot,
    remote: Option<&'a RemoteHosts>,
    /// The agent's view of its own host.
    agent: Option<&'a AgentView>,
    network: Network,
    /// The rows' Unix time. An address may have been reused since.
    second: u32,
    /// When the next peer's process was running. Its PID may have been reused since.
    pub period: Period,
    /// Cache keyed by address, and for servers also by port.
    matches: HashMap<ServerAddress, Rc<AddressMatch<'a>>>,
    /// Cache of the tags shared by all peers on a host.
    hosts: HashMap<*const AgentView, Tags>,
    /// Cache of registered services, by host, process name and PID.
    services: HashMap<(*const AgentView, u32, u32), u32>,
}

/// What an address, or an address and port, resolves to.
struct AddressMatch<'a> {
    /// Discovered resources, most specific first.
    resources: Vec<&'a ResourceTags>,
    /// The host that has the address.
    host: Option<&'a AgentView>,
}

impl<'a> TagResolver<'a> {
    pub(super) fn new(snapshot: &'a Snapshot, agent_id: u32, second: u32) -> Self {
        Self::from_view(snapshot, snapshot.agent(agent_id), second)
    }

    fn from_view(snapshot: &'a Snapshot, agent: Option<&'a AgentView>, second: u32) -> Self {
        let network = agent.map_or_else(Network::default, |agent| snapshot.resources().network_of(agent));
        let (matches, hosts, services) = (HashMap::new(), HashMap::new(), HashMap::new());
        Self {
            snapshot,
            remote: None,
            agent,
            network,
            second,
            period: Period::at(second),
            matches,
            hosts,
            services,
        }
    }

    pub(super) fn with_remote(self, remote: &'a RemoteHosts) -> Self {
        Self { remote: Some(remote), ..self }
    }

    pub(super) fn agent(&self) -> Option<&'a AgentView> {
        self.agent
    }

    fn owner(&self, ip: &[u8; 16]) -> Option<&'a AgentView> {
        let owner = self.snapshot.owner(self.agent?, self.remote.map_or(&[], |remote| remote.at(ip)), ip)?;
        // The address of a host that has left this node may have moved since. Only a lookup can tell.
        (owner.is_connected || !self.remote.is_some_and(|remote| remote.found_none(ip))).then_some(owner)
    }

    /// The other host that has each of these addresses. Empty outside of Kubernetes.
    pub(super) fn remote_hosts(&self, addresses: &[[u8; 16]]) -> Vec<Option<&'a AgentView>> {
        let Some(agent) = self.agent.filter(|_| self.network.is_cluster()) else { return vec![] };
        addresses.iter().map(|ip| self.owner(ip).filter(|host| !std::ptr::eq(*host, agent))).collect()
    }

    /// Resolves the tags for one side of a row.
    pub(super) fn find(&mut self, peer: &Peer) -> Tags {
        self.find_dialed(peer, &ServerAddress::default())
    }

    /// Like [`Self::find`], for a server whose client connected to `dialed`, unless that has port 0. Several
    /// Kubernetes services may select a pod, so the one that was addressed replaces the pod's default.
    pub(super) fn find_dialed(&mut self, peer: &Peer, dialed: &ServerAddress) -> Tags {
        let mut tags = self.resolve_base_tags(peer);
        if peer.is_server && tags.pod_id != 0 {
            let server = if dialed.port == 0 { peer.server } else { *dialed };
            let addressed = self.match_address(&Peer { ip: server.ip, server, ..*peer });
            if let Some(service) = addressed.resources.first().filter(|it| it.own().0 == Kind::PodService) {
                tags.pod_service_id = service.id_of(Kind::PodService);
                tags.pod_ingress_id = service.id_of(Kind::PodIngress);
            }
        }
        self.snapshot.services().apply(peer, choose_auto_tags(tags))
    }

    fn resolve_base_tags(&mut self, peer: &Peer) -> Tags {
        let matched = self.match_address(peer);
        let AddressMatch { resources: reached, host } = &*matched;
        if let Some(agent) = self.agent
            && let Some(process) = agent.processes().during(peer.pid, self.period)
        {
            return self.process_tags(peer, agent, process, reached, TagSource::Process);
        }
        let Some(host) = host else {
            return with_resources(address_tags(peer, self.agent, !reached.is_empty()), reached, |_| true);
        };
        match process_at(host, peer, self.snapshot.resources(), reached, self.second, self.period) {
            Some((process, source)) => self.process_tags(peer, host, process, reached, source),
            None => {
                let tags = with_resources(self.host_tags(peer, host), reached, |_| true);
                // There may be several backends, so only use the tags that they have in common.
                match self.dnat_backend(host, peer, reached) {
                    Some(&ProcessTags { process_id, unit_id, declared_id, .. }) => {
                        let registered_id = registered_at(peer, reached).unwrap_or(0);
                        with_declared_service(
                            Tags { process_id, unit_id, ..tags },
                            registered_id,
                            declared_id,
                        )
                    }
                    None => tags,
                }
            }
        }
    }

    /// The process on another host that `host` forwards the requested port to, unless a discovered resource
    /// matches that port.
    fn dnat_backend(
        &self,
        host: &AgentView,
        peer: &Peer,
        reached: &[&ResourceTags],
    ) -> Option<&'a ProcessTags> {
        if !peer.is_server || !reached.iter().all(|resource| is_machine(resource.own().0)) {
            return None;
        }
        let server = host.dnat_target(&peer.server)?;
        self.owner(&server.ip)?.listener(server, self.second)
    }

    fn match_address(&mut self, peer: &Peer) -> Rc<AddressMatch<'a>> {
        // Ignore the client's port, which is ephemeral.
        let dialed = if peer.is_server { peer.server } else { ServerAddress::default() };
        let address = ServerAddress { ip: peer.ip, ..dialed };
        if let Some(known) = self.matches.get(&address) {
            return Rc::clone(known);
        }
        let matched = Rc::new(self.look_up(&address));
        self.matches.insert(address, Rc::clone(&matched));
        matched
    }

    fn look_up(&self, address: &ServerAddress) -> AddressMatch<'a> {
        if is_loopback(&address.ip) {
            return AddressMatch { resources: Vec::new(), host: self.agent };
        }
        let all = self.snapshot.resources();
        let resources = all.resources_at(self.network, address, self.second);
        let is_own = |host: &AgentView| self.agent.is_some_and(|agent| std::ptr::eq(agent, host));
        // Another cluster or VPC may use the same addresses.
        let network = Network::of(&resources);
        let host = self.owner(&address.ip);
        let host = host.filter(|host| is_own(host) || network.is_compatible(all.network_of(host)));
        AddressMatch { resources, host }
    }

    fn host_tags(&mut self, peer: &Peer, view: &AgentView) -> Tags {
        let host_tags = || {
            let HostTags { host_id, vpc_id, region_id, az_id, chost_id } = view.host();
            let tags = Tags {
                region_id,
                az_id,
                host_id,
                chost_id,
                l3_epc_id: vpc_id,
                vpc_id,
                l2_vpc_id: vpc_id,
                l3_device_type: Kind::Host as u8,
                l3_device_id: host_id,
                tag_source: TagSource::Address as u8,
                ..Tags::default()
            };
            // The machine's tags, such as its region, apply even if the address is a pod's or loopback.
            let machine = self.snapshot.resources().machine(view, self.second);
            machine.into_iter().rev().fold(tags, with_resource)
        };
        let tags = *self.hosts.entry(std::ptr::from_ref(view)).or_insert_with(host_tags);
        Tags { ip: peer.ip, subnet_id: view.subnet(&peer.ip).unwrap_or(0), ..tags }
    }

    fn process_tags(
        &mut self,
        peer: &Peer,
        view: &AgentView,
        process: &ProcessTags,
        reached: &[&ResourceTags],
        source: TagSource,
    ) -> Tags {
        let ProcessTags { pid, process_id, unit_id, declared_id, container_id, pod, started: _, ended: _ } =
            process;
        let (pid, process_id, unit_id, container_id) = (*pid, *process_id, *unit_id, *container_id);
        let tags = Tags { process_id, pid, container_id, unit_id, ..self.host_tags(peer, view) };
        let tags = match pod {
            Some(pod) => {
                let resources = self.snapshot.resources();
                let known = resources.pod(&pod.uid);
                let cluster_id = known.map_or_else(|| resources.cluster_of(view), ResourceTags::cluster_id);
                // The address may have belonged to another pod, or be in use in another cluster.
                let is_shared = |resource: &&ResourceTags| {
                    resource.own().0 != Kind::Pod && [0, cluster_id].contains(&resource.cluster_id())
                };
                let all: Vec<_> =
                    known.into_iter().chain(reached.iter().copied().filter(is_shared)).collect();
                let tags = with_resources(tags, &all, |kind| kind == Kind::Pod);
                // The pod may be too new to have been discovered.
                Tags { pod_id: pod.pod_id, pod_cluster_id: cluster_id, ..tags }
            }
            // The machine that the process runs on.
            None => with_resources(tags, reached, is_machine),
        };
        let registered_id = registered_at(peer, reached).unwrap_or_else(|| self.service_of(view, process));
        with_declared_service(Tags { tag_source: source as u8, ..tags }, registered_id, *declared_id)
    }

    /// The registered service that a process belongs to, even when it acts as a client: the one on its ports.
    /// 0 if there is none or several.
    fn service_of(&mut self, view: &AgentView, process: &ProcessTags) -> u32 {
        let find = || {
            let all = self.snapshot.resources();
            let reached =
                view.ports_of(process).flat_map(|port| all.resources_at(self.network, &port, self.second));
            unique_id(reached.filter_map(ResourceTags::registered_service))
        };
        *self.services.entry((std::ptr::from_ref(view), process.process_id, process.pid)).or_insert_with(find)
    }
}

/// The service that is registered at a server's port.
fn registered_at(peer: &Peer, reached: &[&ResourceTags]) -> Option<u32> {
    reached.iter().filter(|_| peer.is_server).find_map(|resource| resource.registered_service())
}

/// Passes the name that a registry or else the process itself declares on to [`choose_auto_tags`].
fn with_declared_service(tags: Tags, registered_id: u32, declared_id: u32) -> Tags {
    match registered_id {
        0 => Tags { auto_service_type: Kind::Unit as u8, auto_service_id: declared_id, ..tags },
        id => Tags { auto_service_type: Kind::Service as u8, auto_service_id: id, service_id: id, ..tags },
    }
}

/// Seconds by which a row may predate its caller, which may be a successor with the same name.
const CALLER_TOLERANCE: u32 = 120;

/// Infers a peer's process on `host` from the server address.
fn process_at<'a>(
    host: &'a AgentView,
    peer: &Peer,
    resources: &Resources,
    reached: &[&ResourceTags],
    second: u32,
    period: Period,
) -> Option<(&'a ProcessTags, TagSource)> {
    let (process, source) = if peer.is_server {
        // A service address is served elsewhere, not by a listener on this host.
        if reached.first().is_some_and(|resource| !is_machine(resource.own().0)) {
            return None;
        }
        (host.listener(&ServerAddress { ip: peer.ip, ..peer.server }, second)?, TagSource::Listener)
    } else {
        // This is whoever calls the server now, but the row may have waited for hours.
        let pid = host.seen(&peer.server)?.client_pid;
        (host.processes().during(pid, period.widened(0, CALLER_TOLERANCE))?, TagSource::Caller)
    };
    // The address belonged to another pod at the row's time.
    let pod = process.pod.as_ref().and_then(|pod| resources.pod(&pod.uid));
    let is_other = |resource: &&ResourceTags| {
        resource.own().0 == Kind::Pod && pod.is_some_and(|pod| !std::ptr::eq(pod, *resource))
    };
    (!reached.iter().any(is_other)).then_some((process, source))
}

/// Whether processes run in resources of this kind.
fn is_machine(kind: Kind) -> bool {
    !matches!(kind, Kind::PodService | Kind::PodIngress | Kind::Lb | Kind::NatGateway)
}

/// Tags for an address that belongs to no known host.
fn address_tags(peer: &Peer, agent: Option<&AgentView>, is_known: bool) -> Tags {
    let vpc_id = agent.map_or(0, |agent| agent.host().vpc_id);
    let subnet_id = agent.and_then(|agent| agent.subnet(&peer.ip));
    let plain = Tags { ip: peer.ip, tag_source: TagSource::None as u8, ..Tags::default() };
    if subnet_id.is_none() && !is_known && !is_private(&peer.ip) {
        return Tags { l3_epc_id: INTERNET_EPC, ..plain };
    }
    Tags {
        l3_epc_id: vpc_id,
        vpc_id,
        subnet_id: subnet_id.unwrap_or(0),
        tag_source: subnet_id.map_or(TagSource::None, |_| TagSource::Subnet) as u8,
        ..plain
    }
}

/// Adds the tags of all matching resources, given most specific first; on a conflict the first wins. The
/// first that can be a device also identifies the peer itself.
fn with_resources(mut tags: Tags, all: &[&ResourceTags], is_device: impl Fn(Kind) -> bool) -> Tags {
    tags = all.iter().rev().copied().fold(tags, with_resource);
    // These kinds only describe where the address is.
    let is_area = |kind| matches!(kind, Kind::Region | Kind::Az | Kind::Vpc | Kind::Subnet);
    for (kind, id) in all.iter().map(|resource| resource.own()).filter(|(kind, _)| !is_area(*kind)) {
        tags.tag_source = TagSource::Resource as u8;
        // A registry describes the service at an address, not the device that has it.
        if kind != Kind::Service && is_device(kind) {
            return Tags { l3_device_type: kind as u8, l3_device_id: id, ..tags };
        }
    }
    tags
}

/// Adds the tags of a resource and its parents.
fn with_resource(mut tags: Tags, resource: &ResourceTags) -> Tags {
    for (kind, id) in &resource.ids {
        let tag = match kind {
            Kind::Region => &mut tags.region_id,
            Kind::Az => &mut tags.az_id,
            Kind::Chost => &mut tags.chost_id,
            Kind::Hypervisor => &mut tags.hypervisor_id,
            Kind::Vpc => &mut tags.vpc_id,
            Kind::Subnet => &mut tags.subnet_id,
            Kind::PodCluster => &mut tags.pod_cluster_id,
            Kind::PodNode => &mut tags.pod_node_id,
            Kind::PodNs => &mut tags.pod_ns_id,
            Kind::PodGroup => &mut tags.pod_group_id,
            Kind::Pod => &mut tags.pod_id,
            Kind::PodService => &mut tags.pod_service_id,
            Kind::PodIngress => &mut tags.pod_ingress_id,
            Kind::Lb => &mut tags.lb_id,
            Kind::NatGateway => &mut tags.natgw_id,
            Kind::Service => &mut tags.service_id,
            _ => continue,
        };
        *tag = *id;
    }
    tags
}

/// Chooses a peer's instance and service: the names that a person would use for it.
///
/// nginx is `nginx` and Redis is `redis-server`, with or without systemd, because units that merely launch
/// other programs have no ID here (see [`super::service_of_unit`]). The internet and bare addresses have ID 0
/// and display as the address. A pod without a known cluster has no name, so its process is used instead. A
/// declared name ([`with_declared_service`]) beats those that are guessed from the unit and the process.
fn choose_auto_tags(tags: Tags) -> Tags {
    let address = if tags.l3_epc_id == INTERNET_EPC { Kind::Internet } else { Kind::Ip };
    let pod = (Kind::Pod as u8, if tags.pod_cluster_id == 0 { 0 } else { tags.pod_id });
    // For a Kubernetes node without an agent, the cluster is about all that is known.
    let cluster = (Kind::PodCluster as u8, if tags.host_id != 0 { 0 } else { tags.pod_cluster_id });
    let process = (Kind::Process as u8, tags.process_id);
    let device = (tags.l3_device_type, tags.l3_device_id);
    let first = |known: &[(u8, u32)]| {
        let first = known.iter().find(|(_, id)| *id != 0);
        first.copied().unwrap_or((address as u8, 0))
    };
    let (auto_instance_type, auto_instance_id) = first(&[pod, process, device]);
    let (auto_service_type, auto_service_id) = first(&[
        (Kind::PodService as u8, tags.pod_service_id),
        (Kind::PodGroup as u8, tags.pod_group_id),
        (tags.auto_service_type, tags.auto_service_id),
        (Kind::Unit as u8, tags.unit_id),
        process,
        (Kind::Service as u8, tags.service_id),
        pod,
        cluster,
        device,
    ]);
    Tags { auto_instance_type, auto_instance_id, auto_service_type, auto_service_id, ..tags }
}
