//! Tags of one end of a row: which process, pod, host or network an address belongs to.
//!
//! Rules, first match wins:
//! 1. the process that the agent names (`pid`), if the agent told of it: [`TagSource::Process`];
//! 2. for a server, a service of Kubernetes, a load balancer or the like that has this address and port:
//!    [`TagSource::Resource`];
//! 3. for a server, the process that listens on address, port and protocol. Loopback addresses stand for the
//!    agent's own host; other addresses for the host that has them, the agent's own first; an address that
//!    several hosts have (a bridge, say) stands for none of them: [`TagSource::Listener`];
//! 4. for a client, the process of its host that asks this server, if it is the only one:
//!    [`TagSource::Caller`];
//! 5. the pod, node or machine that has the address: [`TagSource::Resource`];
//! 6. the host that has the address, with the program that it forwards the port to: [`TagSource::Address`];
//! 7. a subnet of the agent's host: the address itself, within that subnet: [`TagSource::Subnet`];
//! 8. a private address is itself, any other is the internet: [`TagSource::None`].
//!
//! An end has the tags of all that leads to it, and of what each of those stands in: the pod of a process,
//! then what sources tell of the port, of the address and of networks around it ([`with_all`]), and of the
//! machine. What instance and service are called follows from all these tags, in [`choose_auto_tags`]. A
//! service that an operator gave a name to ([`super::NamedServices`]) comes before all others.

use std::rc::Rc;

use foldhash::{HashMap, HashMapExt as _};
use metaflow_schema::{
    enums::{Kind, TagSource},
    tags::{INTERNET_EPC, Tags},
};

use super::{
    addresses::{is_loopback, is_private},
    resources::{Network, ResourceTags, Resources, only},
    snapshot::{AgentView, HostTags, ProcessTags, Service, Snapshot},
};

/// What is known of an end before it is looked up.
#[derive(Debug, Clone, Copy)]
pub(super) struct End {
    pub ip: [u8; 16],
    pub pid: u32,
    pub is_server: bool,
    /// What is asked; nothing for rows about one process.
    pub server: Service,
}

/// Finds the tags of ends, for rows of one agent that are about the same moment.
///
/// A batch has thousands of different ends, but few addresses. So what is known of an address is looked up
/// once.
pub(super) struct Finder<'a> {
    snapshot: &'a Snapshot,
    /// What the agent says of its own host.
    agent: Option<&'a AgentView>,
    network: Network,
    /// In seconds since 1970. A pid or address may be another's by now.
    second: u32,
    /// By address, and by port where a server is asked.
    places: HashMap<Service, Rc<AtPlace<'a>>>,
    /// Tags that all ends on a host have.
    hosts: HashMap<*const AgentView, Tags>,
    /// Registered services, by host and by the name of a process.
    services: HashMap<(*const AgentView, u32), u32>,
}

/// What is reached at an address, or at a port of it.
struct AtPlace<'a> {
    /// What sources outside of hosts tell, the most exact first.
    resources: Vec<&'a ResourceTags>,
    /// The host that has the address.
    host: Option<&'a AgentView>,
}

impl<'a> Finder<'a> {
    pub(super) fn new(snapshot: &'a Snapshot, agent_id: u32, second: u32) -> Self {
        let agent = snapshot.agent(agent_id);
        let network = agent.map_or_else(Network::default, |agent| snapshot.resources().network_of(agent));
        let (places, hosts, services) = (HashMap::new(), HashMap::new(), HashMap::new());
        Self { snapshot, agent, network, second, places, hosts, services }
    }

    /// The tags of one end of a row.
    pub(super) fn find(&mut self, end: &End) -> Tags {
        let tags = choose_auto_tags(self.found(end));
        self.snapshot.services().name(end, tags)
    }

    fn found(&mut self, end: &End) -> Tags {
        let at_place = self.at_place(end);
        let AtPlace { resources: reached, host } = &*at_place;
        if let Some(agent) = self.agent
            && let Some(process) = agent.process_at(end.pid, self.second)
        {
            return self.process_tags(end, agent, process, reached, TagSource::Process);
        }
        let Some(host) = host else {
            return with_all(address_tags(end, self.agent, !reached.is_empty()), reached, |_| true);
        };
        match process_at(host, end, self.snapshot.resources(), reached, self.second) {
            Some((process, source)) => self.process_tags(end, host, process, reached, source),
            None => {
                let tags = with_all(self.host_tags(end, host), reached, |_| true);
                // There may be several servers, so the row only gets what they have in common.
                match self.behind(host, end, reached) {
                    Some(&ProcessTags { process_id, unit_id, .. }) => Tags { process_id, unit_id, ..tags },
                    None => tags,
                }
            }
        }
    }

    /// The process on another host that a host forwards the asked port to, unless a source names that port.
    fn behind(&self, host: &AgentView, end: &End, reached: &[&ResourceTags]) -> Option<&'a ProcessTags> {
        if !end.is_server || !reached.iter().all(|resource| is_machine(resource.own().0)) {
            return None;
        }
        let server = host.behind(&end.server)?;
        self.snapshot.owner(self.agent, &server.ip)?.listener(server, self.second)
    }

    fn at_place(&mut self, end: &End) -> Rc<AtPlace<'a>> {
        // A client's port means nothing.
        let asked = if end.is_server { end.server } else { Service::default() };
        let place = Service { ip: end.ip, ..asked };
        if let Some(known) = self.places.get(&place) {
            return Rc::clone(known);
        }
        let found = Rc::new(self.look_up(&place));
        self.places.insert(place, Rc::clone(&found));
        found
    }

    fn look_up(&self, place: &Service) -> AtPlace<'a> {
        if is_loopback(&place.ip) {
            return AtPlace { resources: Vec::new(), host: self.agent };
        }
        let all = self.snapshot.resources();
        let resources = all.reached(self.network, place, self.second);
        let is_own = |host: &AgentView| self.agent.is_some_and(|agent| std::ptr::eq(agent, host));
        // Another cluster or VPC may have the same addresses.
        let network = Network::of(&resources);
        let host = self.snapshot.owner(self.agent, &place.ip);
        let host = host.filter(|host| is_own(host) || network.may_have(all.network_of(host)));
        AtPlace { resources, host }
    }

    fn host_tags(&mut self, end: &End, view: &AgentView) -> Tags {
        let of_all_ends = || {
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
            // The address may be that of a pod, or loopback: the machine is in its region all the same.
            let machine = self.snapshot.resources().machine(view, self.second);
            machine.into_iter().rev().fold(tags, with_resource)
        };
        let tags = *self.hosts.entry(std::ptr::from_ref(view)).or_insert_with(of_all_ends);
        Tags { ip: end.ip, subnet_id: view.subnet(&end.ip).unwrap_or(0), ..tags }
    }

    fn process_tags(
        &mut self,
        end: &End,
        view: &AgentView,
        process: &ProcessTags,
        reached: &[&ResourceTags],
        source: TagSource,
    ) -> Tags {
        let ProcessTags { pid, process_id, unit_id, container_id, pod, started: _ } = process;
        let (pid, process_id, unit_id, container_id) = (*pid, *process_id, *unit_id, *container_id);
        let tags = Tags { process_id, pid, container_id, unit_id, ..self.host_tags(end, view) };
        let tags = match pod {
            Some(pod) => {
                let resources = self.snapshot.resources();
                let known = resources.pod(&pod.uid);
                let cluster_id = known.map_or_else(|| resources.cluster_of(view), ResourceTags::cluster_id);
                // Another pod may have had the address, or something in another cluster has it.
                let is_shared = |resource: &&ResourceTags| {
                    resource.own().0 != Kind::Pod && [0, cluster_id].contains(&resource.cluster_id())
                };
                let all: Vec<_> =
                    known.into_iter().chain(reached.iter().copied().filter(is_shared)).collect();
                let tags = with_all(tags, &all, |kind| kind == Kind::Pod);
                // It may be so new that the cluster has not told of it yet.
                Tags { pod_id: pod.pod_id, pod_cluster_id: cluster_id, ..tags }
            }
            // The machine that the process runs on.
            None => with_all(tags, reached, is_machine),
        };
        let service_id =
            if tags.service_id == 0 { self.service_of(view, process_id) } else { tags.service_id };
        Tags { service_id, tag_source: source as u8, ..tags }
    }

    /// The registered service that a process belongs to, also where it asks others: that of the ports where
    /// processes of its name listen. 0: none, or several.
    fn service_of(&mut self, view: &AgentView, process_id: u32) -> u32 {
        let find = || {
            let all = self.snapshot.resources();
            let reached =
                view.ports_of(process_id).flat_map(|port| all.reached(self.network, &port, self.second));
            only(reached.map(ResourceTags::own).filter(|(kind, _)| *kind == Kind::Service).map(|(_, id)| id))
        };
        *self.services.entry((std::ptr::from_ref(view), process_id)).or_insert_with(find)
    }
}

/// The process of a host that is an end, by what is asked.
fn process_at<'a>(
    host: &'a AgentView,
    end: &End,
    resources: &Resources,
    reached: &[&ResourceTags],
    second: u32,
) -> Option<(&'a ProcessTags, TagSource)> {
    let (process, source) = if end.is_server {
        // No process of the host listens for a service: others do.
        if reached.first().is_some_and(|resource| !is_machine(resource.own().0)) {
            return None;
        }
        (host.listener(&Service { ip: end.ip, ..end.server }, second)?, TagSource::Listener)
    } else {
        (host.process(host.seen(&end.server)?.client_pid)?, TagSource::Caller)
    };
    // The address was another pod's when the row was made.
    let pod = process.pod.as_ref().and_then(|pod| resources.pod(&pod.uid));
    let is_other = |resource: &&ResourceTags| {
        resource.own().0 == Kind::Pod && pod.is_some_and(|pod| !std::ptr::eq(pod, *resource))
    };
    (!reached.iter().any(is_other)).then_some((process, source))
}

/// Whether processes run in such a resource.
fn is_machine(kind: Kind) -> bool {
    !matches!(kind, Kind::PodService | Kind::PodIngress | Kind::Lb | Kind::NatGateway)
}

/// An address that no known host has.
fn address_tags(end: &End, agent: Option<&AgentView>, is_known: bool) -> Tags {
    let vpc_id = agent.map_or(0, |agent| agent.host().vpc_id);
    let subnet_id = agent.and_then(|agent| agent.subnet(&end.ip));
    let plain = Tags { ip: end.ip, tag_source: TagSource::None as u8, ..Tags::default() };
    if subnet_id.is_none() && !is_known && !is_private(&end.ip) {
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

/// Adds the tags of all that leads to an end, the most exact first: where two contradict each other, the
/// first counts. The first that can be a device also stands for the end itself.
fn with_all(mut tags: Tags, all: &[&ResourceTags], is_device: impl Fn(Kind) -> bool) -> Tags {
    tags = all.iter().rev().copied().fold(tags, with_resource);
    // The others only say where the address is.
    let is_area = |kind| matches!(kind, Kind::Region | Kind::Az | Kind::Vpc | Kind::Subnet);
    for (kind, id) in all.iter().map(|resource| resource.own()).filter(|(kind, _)| !is_area(*kind)) {
        tags.tag_source = TagSource::Resource as u8;
        // A registry says what is reached there, not what has the address.
        if kind != Kind::Service && is_device(kind) {
            return Tags { l3_device_type: kind as u8, l3_device_id: id, ..tags };
        }
    }
    tags
}

/// Adds a resource and all that it stands in.
fn with_resource(mut tags: Tags, resource: &ResourceTags) -> Tags {
    for (kind, id) in &resource.ids {
        let tag = match kind {
            Kind::Region => &mut tags.region_id,
            Kind::Az => &mut tags.az_id,
            Kind::Chost => &mut tags.chost_id,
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

/// Chooses what people would name, of all that is known of an end.
///
/// nginx is `nginx` and Redis `redis-server`, with systemd or without: units that only are places where
/// programs are started have no id here (see [`super::service_of_unit`]). Internet and plain addresses have
/// id 0: their name is the address. A pod without a known cluster has no name, so its process is named. What
/// a registry calls a process says less than its own name: only the tag `service` has it.
fn choose_auto_tags(tags: Tags) -> Tags {
    let address = if tags.l3_epc_id == INTERNET_EPC { Kind::Internet } else { Kind::Ip };
    let pod = (Kind::Pod as u8, if tags.pod_cluster_id == 0 { 0 } else { tags.pod_id });
    // Of a node without an agent people know little else.
    let is_host = tags.l3_device_type == Kind::Host as u8;
    let cluster = (Kind::PodCluster as u8, if is_host { 0 } else { tags.pod_cluster_id });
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
        (Kind::Unit as u8, tags.unit_id),
        process,
        (Kind::Service as u8, tags.service_id),
        pod,
        cluster,
        device,
    ]);
    Tags { auto_instance_type, auto_instance_id, auto_service_type, auto_service_id, ..tags }
}
