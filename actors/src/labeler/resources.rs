//! Index of the resources from discovery providers (Kubernetes, files): pods, services, machines and so on.
//! Processes are matched by pod UID, everything else by address.
//!
//! Several providers can report the same address, and all of them apply. Pod addresses are reused, so an
//! address resolves to whatever had it at the row's time. Clusters and VPCs can also have overlapping
//! addresses. Only one of them applies: that of the observing host, or else the only one with a resource at
//! that address.

use std::sync::Arc;

use metaflow_schema::enums::Kind;

use super::{
    shared_map::SharedMap,
    snapshot::{AgentView, HostTags, ServerAddress},
};
use crate::metadata::address_matcher::AddressMatcher;

/// A resource's kind and its permanent key within that kind.
pub type ResourceKey = (Kind, Arc<str>);

/// Rows carry the end of the minute that they aggregate, and deletions are reported with a delay. So a
/// resource also matches this long before and after its lifetime, if nothing else had its address then.
const GRACE_SECONDS: u32 = 120;

/// How many of a host's pods are tried to find its cluster; new pods are not known yet.
const PODS_SAMPLED: usize = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResourceTags {
    /// Its own ID, followed by those of its parents.
    pub ids: Box<[(Kind, u32)]>,
    pub matchers: Box<[AddressMatcher]>,
    /// Start time, in Unix seconds.
    pub since: u32,
    /// End time; 0 while the resource is live.
    pub until: u32,
}

impl ResourceTags {
    /// The kind and ID of the resource itself.
    pub(super) fn own(&self) -> (Kind, u32) {
        self.ids.first().copied().unwrap_or((Kind::Ip, 0))
    }

    /// 0 if it is not in a Kubernetes cluster.
    pub(super) fn cluster_id(&self) -> u32 {
        self.id_of(Kind::PodCluster)
    }

    /// The ID of the resource or parent of this kind; 0 if there is none.
    pub(super) fn id_of(&self, kind: Kind) -> u32 {
        self.ids.iter().find(|(known, _)| *known == kind).map_or(0, |(_, id)| *id)
    }

    /// Its ID, if it is a service that is registered with a port. A bare address names no particular process.
    pub(super) fn registered_service(&self) -> Option<u32> {
        let (kind, id) = self.own();
        (kind == Kind::Service && self.matchers.iter().any(|matcher| matcher.port != 0)).then_some(id)
    }

    fn was_live(&self, second: u32) -> bool {
        self.since <= second && (self.until == 0 || second < self.until)
    }

    fn was_live_with_grace(&self, second: u32) -> bool {
        self.since <= second.saturating_add(GRACE_SECONDS)
            && (self.until == 0 || second <= self.until.saturating_add(GRACE_SECONDS))
    }
}

/// An address space. Other clusters or VPCs may use the same addresses. An ID of 0 means unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Network {
    cluster_id: u32,
    vpc_id: u32,
}

impl Network {
    /// The network of the resources at an address.
    pub(super) fn of(resources_at: &[&ResourceTags]) -> Self {
        let first = |kind| resources_at.iter().map(|resource| resource.id_of(kind)).find(|id| *id != 0);
        let [cluster_id, vpc_id] = [Kind::PodCluster, Kind::Vpc].map(|kind| first(kind).unwrap_or(0));
        Self { cluster_id, vpc_id }
    }

    pub(super) fn is_cluster(self) -> bool {
        self.cluster_id != 0
    }

    /// Whether a host known to be in `other` can also be in this network.
    pub(super) fn is_compatible(self, other: Self) -> bool {
        let fits = |one, other| one == 0 || other == 0 || one == other;
        fits(self.cluster_id, other.cluster_id) && fits(self.vpc_id, other.vpc_id)
    }
}

/// The successive holders of an address, ordered by start time.
type Holders = Vec<Arc<ResourceTags>>;

#[derive(Debug, Clone, Default)]
pub(super) struct Resources {
    by_key: SharedMap<ResourceKey, Arc<ResourceTags>>,
    by_address: SharedMap<AddressMatcher, Holders>,
    /// All prefix lengths seen so far, longest first.
    prefix_lengths: Vec<u8>,
}

impl Resources {
    /// Updates a resource, or removes it if `None`.
    pub(super) fn update(&mut self, key: ResourceKey, resource: Option<ResourceTags>) {
        let resource = resource.map(Arc::new);
        let part = self.by_key.shard_mut(&key);
        let before = match &resource {
            Some(resource) => part.insert(key, Arc::clone(resource)),
            None => part.remove(&key),
        };
        if let Some(before) = before {
            for matcher in &before.matchers {
                let part = self.by_address.shard_mut(matcher);
                if let Some(all) = part.get_mut(matcher) {
                    all.retain(|one| !Arc::ptr_eq(one, &before));
                    if all.is_empty() {
                        part.remove(matcher);
                    }
                }
            }
        }
        let Some(resource) = resource else { return };
        for matcher in &resource.matchers {
            let all = self.by_address.shard_mut(matcher).entry(*matcher).or_default();
            all.insert(all.partition_point(|one| one.since <= resource.since), Arc::clone(&resource));
            if !self.prefix_lengths.contains(&matcher.prefix_length) {
                self.prefix_lengths.push(matcher.prefix_length);
                self.prefix_lengths.sort_unstable_by_key(|length| std::cmp::Reverse(*length));
            }
        }
    }

    pub(super) fn pod(&self, uid: &Arc<str>) -> Option<&ResourceTags> {
        self.by_key.get(&(Kind::Pod, Arc::clone(uid))).map(AsRef::as_ref)
    }

    /// The Kubernetes cluster that a host is in; 0 if unknown.
    pub(super) fn cluster_of(&self, host: &AgentView) -> u32 {
        let mut pods = host.pods().iter().take(PODS_SAMPLED);
        pods.find_map(|uid| self.pod(uid)).map_or(0, ResourceTags::cluster_id)
    }

    /// The VPC of the host's machine; 0 if unknown or ambiguous.
    pub(super) fn vpc_of(&self, host: &AgentView) -> u32 {
        let holders = host.address().and_then(|ip| self.by_address.get(&AddressMatcher::address(ip)));
        let there = || holders.into_iter().flatten().filter(|resource| resource.until == 0);
        // The machine ID comes from the cloud, and the region from the operator.
        let HostTags { chost_id, region_id, .. } = host.host();
        let machine = there().find(|resource| chost_id != 0 && resource.own() == (Kind::Chost, chost_id));
        let is_near = |resource: &&Arc<ResourceTags>| {
            region_id == 0 || [0, region_id].contains(&resource.id_of(Kind::Region))
        };
        machine.map_or_else(
            || unique_id(there().filter(is_near).map(|resource| resource.id_of(Kind::Vpc))),
            |machine| machine.id_of(Kind::Vpc),
        )
    }

    pub(super) fn network_of(&self, host: &AgentView) -> Network {
        Network { cluster_id: self.cluster_of(host), vpc_id: self.vpc_of(host) }
    }

    /// The resources that describe a host's machine, found by its display address.
    pub(super) fn machine(&self, host: &AgentView, second: u32) -> Vec<&ResourceTags> {
        let Some(ip) = host.address().filter(|_| !self.prefix_lengths.is_empty()) else { return Vec::new() };
        let network = self.network_of(host);
        let mut all = self.resources_at(network, &ServerAddress { ip, ..ServerAddress::default() }, second);
        // Nodes in other clusters may have the same address.
        all.retain(|resource| [0, network.cluster_id].contains(&resource.cluster_id()));
        all
    }

    /// All resources at an address and port, as seen from a network. Port matches come first, then address
    /// matches, then networks by longest prefix. Clients use port 0.
    pub(super) fn resources_at(
        &self,
        from: Network,
        server: &ServerAddress,
        second: u32,
    ) -> Vec<&ResourceTags> {
        if self.prefix_lengths.is_empty() {
            return Vec::new();
        }
        let &ServerAddress { ip, port, ip_protocol } = server;
        let address = AddressMatcher::address(ip);
        // A matcher without a protocol matches every protocol.
        let protocols = if port == 0 { &[][..] } else { &[ip_protocol, 0] };
        let ports =
            protocols.iter().map(|ip_protocol| AddressMatcher { port, ip_protocol: *ip_protocol, ..address });
        let lengths = self.prefix_lengths.iter().filter(|length| **length != 0);
        let networks = lengths.map(|length| AddressMatcher { prefix_length: *length, ..address }.network());
        let all: Vec<&Holders> =
            ports.chain(networks).filter_map(|matcher| self.by_address.get(&matcher)).collect();
        let cluster_id = select_scope(&all, Kind::PodCluster, from.cluster_id, second);
        let vpc_id = select_scope(&all, Kind::Vpc, from.vpc_id, second);
        let mut reached: Vec<&ResourceTags> = Vec::new();
        for holders in all {
            if cluster_id != 0 {
                reached.extend(latest(holders, second, |resource| resource.cluster_id() == cluster_id));
            }
            reached.extend(outside_of_clusters(holders, vpc_id, second));
        }
        // A NodePort is open on every node of its cluster.
        let on_nodes = AddressMatcher { ip: [0; 16], prefix_length: 0, port, ip_protocol };
        if port != 0
            && reached.iter().any(|resource| resource.own().0 == Kind::PodNode)
            && let Some(holders) = self.by_address.get(&on_nodes)
            && let Some(service) = latest(holders, second, |resource| resource.cluster_id() == cluster_id)
        {
            reached.insert(0, service);
        }
        reached
    }
}

/// Chooses among the clusters or VPCs that have a resource at these addresses: the observer's own, or else
/// the only one at the most specific match. 0 if there is none.
fn select_scope(all: &[&Holders], kind: Kind, own: u32, second: u32) -> u32 {
    let ids = |holders: &&Holders| {
        let there = holders.iter().filter(|resource| resource.was_live_with_grace(second));
        there.map(|resource| resource.id_of(kind)).filter(|id| *id != 0).collect::<Vec<_>>()
    };
    let by_address: Vec<Vec<u32>> = all.iter().map(ids).filter(|ids| !ids.is_empty()).collect();
    if by_address.iter().flatten().any(|id| *id == own) {
        return own;
    }
    by_address.first().map_or(0, |ids| unique_id(ids.iter().copied()))
}

/// The single nonzero ID among these; 0 if there are several.
pub(super) fn unique_id(ids: impl Iterator<Item = u32>) -> u32 {
    let mut ids = ids.filter(|id| *id != 0);
    let first = ids.next().unwrap_or(0);
    if ids.all(|id| id == first) { first } else { 0 }
}

/// The holder that satisfies the predicate and had the address at that second, or else within the grace
/// period.
fn latest(holders: &Holders, second: u32, is_one: impl Fn(&ResourceTags) -> bool) -> Option<&ResourceTags> {
    let all = || holders.iter().map(AsRef::as_ref).filter(|resource| is_one(resource));
    let nearly = || all().filter(|resource| resource.was_live_with_grace(second));
    all()
        .rfind(|resource| resource.was_live(second))
        .or_else(|| nearly().find(|resource| resource.since >= second))
        .or_else(|| nearly().next_back())
}

/// All holders at that second that are in no cluster and no other VPC, newest first. Each non-Kubernetes
/// provider reports its own.
fn outside_of_clusters(holders: &Holders, vpc_id: u32, second: u32) -> Vec<&ResourceTags> {
    let is_one = |resource: &ResourceTags| {
        resource.cluster_id() == 0 && [0, vpc_id].contains(&resource.id_of(Kind::Vpc))
    };
    let all = holders.iter().rev().map(AsRef::as_ref);
    let mut there: Vec<_> = all.filter(|one| is_one(one) && one.was_live(second)).collect();
    if there.is_empty() {
        return latest(holders, second, is_one).into_iter().collect();
    }
    // Hypervisors that put their guests behind NAT all use the same addresses.
    if unique_id(there.iter().map(|one| one.id_of(Kind::Hypervisor))) == 0 {
        there.retain(|one| one.id_of(Kind::Hypervisor) == 0);
    }
    there
}
