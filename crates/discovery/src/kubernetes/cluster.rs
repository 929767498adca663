//! Relates Kubernetes objects: a pod to its workload, service, namespace and node. No I/O: objects go in,
//! resources in wire format come out.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    net::{IpAddr, Ipv4Addr},
};

use metaflow_schema::enums::Kind;
use metaflow_wire::{Place, Resource, ResourceKey};

use super::objects::{Details, Object, ObjectKind, Port};

/// Maximum number of addresses per resource. A service has one for each combination of IP and port.
const ADDRESSES_MAX: usize = 256;
/// How many report intervals a pod waits for its owner, which arrives on a different watch.
const OWNER_WAITS_MAX: u8 = 50;
/// How many report intervals a pod keeps its addresses after it has terminated, for the rows in flight. A
/// short job shows them only then. A newer pod with the same address takes precedence.
const TERMINATED_INTERVALS: u8 = 150;
/// Node labels that every cloud provider sets.
const REGION_LABEL: &str = "label.topology.kubernetes.io/region";
const ZONE_LABEL: &str = "label.topology.kubernetes.io/zone";

pub(super) struct Cluster {
    uid: String,
    name: String,
    /// Keyed by UID.
    objects: HashMap<String, Object>,
    /// UIDs of all objects except pods, keyed by kind, namespace and name.
    names: BTreeMap<(ObjectKind, String, String), String>,
    /// The workload of each pod, keyed by pod UID. It is kept even if the owner is deleted before the pod.
    workloads: HashMap<String, Workload>,
    /// The pods that were reported without a workload, because their owner had not arrived in time.
    orphans: HashSet<String>,
    /// Objects that changed since the last report, and how many times each has been deferred.
    changed: BTreeMap<(ObjectKind, String), u8>,
    gone: Vec<ResourceKey>,
    /// The pods that have just terminated, and for how many more intervals they keep their addresses.
    terminated: HashMap<String, u8>,
    /// Whether the initial lists are complete. Until then, changes are not tracked, because a full snapshot
    /// follows.
    is_complete: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Workload {
    key: String,
    /// Set if the workload has no object, or one of a kind that is not watched. It is then reported along
    /// with its pods.
    synthetic_name: Option<String>,
}

impl Cluster {
    pub(super) fn new(uid: String, name: String) -> Self {
        Self {
            uid,
            name,
            objects: HashMap::new(),
            names: BTreeMap::new(),
            workloads: HashMap::new(),
            orphans: HashSet::new(),
            changed: BTreeMap::new(),
            gone: Vec::new(),
            terminated: HashMap::new(),
            is_complete: false,
        }
    }

    /// Inserts or updates an object.
    pub(super) fn put(&mut self, object: Object) {
        let before = self.objects.get(&object.uid);
        if before == Some(&object) {
            return;
        }
        if has_terminated(&object) && before.is_some_and(|before| !has_terminated(before)) {
            self.terminated.insert(object.uid.clone(), TERMINATED_INTERVALS);
        }
        if object.object_kind != ObjectKind::Pod {
            if let Some(before) = before.cloned() {
                self.mark_dependents(&before);
            }
            self.mark_dependents(&object);
            self.names.insert(name_of(&object), object.uid.clone());
        }
        if matches!(object.object_kind, ObjectKind::ReplicaSet | ObjectKind::Job) {
            self.changed.extend(self.orphans.drain().map(|uid| ((ObjectKind::Pod, uid), OWNER_WAITS_MAX)));
        }
        if self.is_complete {
            self.changed.insert((object.object_kind, object.uid.clone()), 0);
        }
        self.objects.insert(object.uid.clone(), object);
    }

    pub(super) fn remove(&mut self, uid: &str) {
        let Some(object) = self.objects.remove(uid) else { return };
        self.changed.remove(&(object.object_kind, object.uid.clone()));
        self.terminated.remove(uid);
        self.orphans.remove(uid);
        self.gone.push(key(kind(object.object_kind), uid));
        if let Some(workload) = self.workloads.remove(uid)
            && workload.synthetic_name.is_some()
            && !self.workloads.values().any(|other| *other == workload)
        {
            self.gone.push(key(Kind::PodGroup, &workload.key));
        }
        if object.object_kind != ObjectKind::Pod {
            // Another object may already have taken the name.
            if self.names.get(&name_of(&object)).is_some_and(|known| known == uid) {
                self.names.remove(&name_of(&object));
            }
            self.mark_dependents(&object);
        }
    }

    /// Removes the objects of a kind that are no longer listed.
    pub(super) fn retain_listed(&mut self, object_kind: ObjectKind, listed: &HashSet<String>) {
        let ended = |object: &&Object| object.object_kind == object_kind && !listed.contains(&object.uid);
        let ended: Vec<_> = self.objects.values().filter(ended).map(|object| object.uid.clone()).collect();
        for uid in ended {
            self.remove(&uid);
        }
    }

    /// Returns all resources and starts tracking changes.
    pub(super) fn snapshot(&mut self) -> impl Iterator<Item = Resource> {
        self.is_complete = true;
        self.gone.clear();
        let mut uids: Vec<_> = self.objects.values().map(|it| (it.object_kind, it.uid.clone())).collect();
        uids.sort_unstable();
        let mut itself = resource(Kind::PodCluster, &self.uid, &self.name);
        itself.detail.clone_from(&self.uid);
        std::iter::once(itself).chain(uids.into_iter().flat_map(|(object_kind, uid)| {
            self.describe(&uid, false).unwrap_or_else(|| {
                self.changed.insert((object_kind, uid), 0);
                Vec::new()
            })
        }))
    }

    /// Returns the resources added or changed since the last call, and the keys of those removed.
    pub(super) fn changes(&mut self) -> (Vec<Resource>, Vec<ResourceKey>) {
        let expired = self.terminated.extract_if(|_, intervals| {
            *intervals -= 1;
            *intervals == 0
        });
        self.changed.extend(expired.map(|(uid, _)| ((ObjectKind::Pod, uid), 0)));
        let mut resources = Vec::new();
        for ((object_kind, uid), waits) in std::mem::take(&mut self.changed) {
            match self.describe(&uid, waits >= OWNER_WAITS_MAX) {
                Some(described) => resources.extend(described),
                None => {
                    self.changed.insert((object_kind, uid), waits + 1);
                }
            }
        }
        let mut gone = std::mem::take(&mut self.gone);
        // A standalone pod may have been replaced by one with the same name.
        gone.retain(|key| !resources.iter().any(|resource| resource.key.as_ref() == Some(key)));
        (resources, gone)
    }

    /// Converts an object to a resource, plus its workload if that is synthetic. Returns `None` if the object
    /// has to wait for its owner.
    fn describe(&mut self, uid: &str, is_late: bool) -> Option<Vec<Resource>> {
        let object = self.objects.get(uid)?;
        if object.object_kind == ObjectKind::Pod && !self.workloads.contains_key(uid) {
            match self.workload(object) {
                Some(workload) => {
                    self.workloads.insert(uid.to_owned(), workload);
                }
                None if is_late => {
                    self.orphans.insert(uid.to_owned());
                }
                None => return None,
            }
        }
        let object = self.objects.get(uid)?;
        if is_intermediate_owner(object) {
            return Some(Vec::new());
        }
        let mut parents = self.parents_of(object);
        let mut resources = Vec::new();
        if let Some(Workload { key: workload, synthetic_name }) = self.workloads.get(uid) {
            if let Some(name) = synthetic_name {
                let mut resource = resource(Kind::PodGroup, workload, name);
                resource.detail.clone_from(&object.namespace);
                resource.parents = self.namespace_parents(&object.namespace);
                resources.push(resource);
            }
            parents.push(key(Kind::PodGroup, workload));
        }
        let name =
            if let Details::Endpoints { service, .. } = &object.details { service } else { &object.name };
        let mut resource = resource(kind(object.object_kind), uid, name);
        resource.detail.clone_from(&object.namespace);
        resource.parents = parents;
        resource.attributes = object.attributes.clone().into_iter().collect();
        resource.places = self.places(object);
        if let Details::Pod { started, .. } = object.details {
            resource.since = started;
        }
        resources.push(resource);
        Some(resources)
    }

    /// The workload of a pod, or `None` if its owner has not arrived yet.
    fn workload(&self, pod: &Object) -> Option<Workload> {
        let known = |uid: &str| Workload { key: uid.to_owned(), synthetic_name: None };
        let alone = |name: &str| {
            let namespace = self.names.get(&(ObjectKind::Namespace, String::new(), pod.namespace.clone()))?;
            Some(Workload { key: format!("{namespace}/{name}"), synthetic_name: Some(name.to_owned()) })
        };
        let Some(owner) = &pod.owner else { return alone(&pod.name) };
        if owner.object_kind == Some(ObjectKind::Node) {
            // A static pod, named after its manifest and its node.
            return alone(pod.name.strip_suffix(&format!("-{}", owner.name)).unwrap_or(&pod.name));
        }
        let top = match self.objects.get(&owner.uid) {
            Some(between) if is_intermediate_owner(between) => between.owner.as_ref()?,
            _ => owner,
        };
        match top.object_kind {
            // Spark's executors, for example, get the workload that their driver has as a standalone pod.
            Some(ObjectKind::Pod) => alone(&top.name),
            // It may have an owner itself.
            Some(ObjectKind::ReplicaSet | ObjectKind::Job) if !self.objects.contains_key(&top.uid) => None,
            Some(object_kind) if kind(object_kind) == Kind::PodGroup => Some(known(&top.uid)),
            _ => Some(Workload { key: top.uid.clone(), synthetic_name: Some(top.name.clone()) }),
        }
    }

    /// The parents of an object, excluding its workload.
    fn parents_of(&self, object: &Object) -> Vec<ResourceKey> {
        let mut parents = match object.object_kind {
            ObjectKind::Namespace | ObjectKind::Node => vec![key(Kind::PodCluster, &self.uid)],
            _ => self.namespace_parents(&object.namespace),
        };
        let service = match &object.details {
            Details::Pod { .. } => self.service(object),
            Details::Service { .. } => Some(object),
            Details::Endpoints { service, .. } => {
                self.find_by_name(ObjectKind::Service, &object.namespace, service)
            }
            _ => None,
        };
        if let Some(service) = service {
            if object.object_kind != ObjectKind::Service {
                parents.push(key(Kind::PodService, &service.uid));
            }
            parents.extend(self.ingress(service).map(|ingress| key(Kind::PodIngress, &ingress.uid)));
        }
        let node = match &object.details {
            Details::Pod { node, .. } => self.find_by_name(ObjectKind::Node, "", node),
            Details::Node { .. } => Some(object),
            _ => None,
        };
        if let Some(node) = node {
            if object.object_kind == ObjectKind::Pod {
                parents.push(key(Kind::PodNode, &node.uid));
            }
            for (kind, label) in [(Kind::Region, REGION_LABEL), (Kind::Az, ZONE_LABEL)] {
                parents.extend(node.attributes.get(label).map(|name| key(kind, name)));
            }
        }
        parents
    }

    fn namespace_parents(&self, namespace: &str) -> Vec<ResourceKey> {
        let namespace = self.find_by_name(ObjectKind::Namespace, "", namespace);
        let namespace = namespace.map(|namespace| key(Kind::PodNs, &namespace.uid));
        namespace.into_iter().chain([key(Kind::PodCluster, &self.uid)]).collect()
    }

    /// The service that selects a pod. Among several, one that the pod is named after is preferred, then one
    /// that is not headless, and then the first by name.
    fn service(&self, pod: &Object) -> Option<&Object> {
        let all = self.list_in_namespace(ObjectKind::Service, &pod.namespace);
        all.filter(|service| selects(service, pod)).min_by_key(|service| {
            let is_namesake = pod.name.strip_prefix(&service.name).is_some_and(|rest| rest.starts_with('-'));
            let is_headless =
                matches!(&service.details, Details::Service { addresses, .. } if addresses.is_empty());
            (!is_namesake, is_headless)
        })
    }

    /// The ingress that routes to a service. If there are several, the first by name.
    fn ingress(&self, service: &Object) -> Option<&Object> {
        self.list_in_namespace(ObjectKind::Ingress, &service.namespace)
            .find(|ingress| routes_to(ingress, service))
    }

    fn find_by_name(&self, object_kind: ObjectKind, namespace: &str, name: &str) -> Option<&Object> {
        self.objects.get(self.names.get(&(object_kind, namespace.to_owned(), name.to_owned()))?)
    }

    fn list_in_namespace(&self, object_kind: ObjectKind, namespace: &str) -> impl Iterator<Item = &Object> {
        let uids = self.names.range((object_kind, namespace.to_owned(), String::new())..);
        let here = uids.take_while(move |((other, other_namespace, _), _)| {
            *other == object_kind && other_namespace == namespace
        });
        here.filter_map(|(_, uid)| self.objects.get(uid))
    }

    /// The addresses at which an object is reachable.
    fn places(&self, object: &Object) -> Vec<Place> {
        match &object.details {
            _ if has_terminated(object) && !self.terminated.contains_key(&object.uid) => Vec::new(),
            Details::Node { addresses } | Details::Pod { addresses, .. } => {
                addresses.iter().map(|address| place(*address, 0, "")).collect()
            }
            Details::Service { addresses, ports, .. } => {
                let virtual_ones = addresses.iter().flat_map(|address| {
                    ports.iter().map(|Port { port, protocol, .. }| place(*address, *port, protocol))
                });
                let at_nodes = ports.iter().filter(|port| port.node_port != 0).map(|port| {
                    // A node port is the same on every node.
                    place(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port.node_port, &port.protocol)
                });
                virtual_ones.chain(at_nodes).take(ADDRESSES_MAX).collect()
            }
            Details::Endpoints { addresses, ports, .. } => {
                let every = [Port { port: 0, node_port: 0, protocol: String::new() }];
                let ports = if ports.is_empty() { &every } else { ports.as_slice() };
                let places = addresses.iter().flat_map(|address| {
                    ports.iter().map(|Port { port, protocol, .. }| place(*address, *port, protocol))
                });
                places.take(ADDRESSES_MAX).collect()
            }
            Details::None | Details::Ingress { .. } => Vec::new(),
        }
    }

    /// Marks the objects that depend on this one as changed, since their parents or addresses may differ now.
    fn mark_dependents(&mut self, object: &Object) {
        let is_parent =
            !matches!(object.details, Details::None) || object.object_kind == ObjectKind::Namespace;
        if !self.is_complete || !is_parent {
            return;
        }
        let belongs = |other: &&Object| match (&object.details, &other.details) {
            (Details::Node { .. }, Details::Pod { node, .. }) => *node == object.name,
            (Details::Service { .. }, Details::Pod { .. }) => selects(object, other),
            (Details::Service { .. }, Details::Endpoints { service, .. }) => {
                *service == object.name && other.namespace == object.namespace
            }
            (
                Details::Ingress { .. },
                Details::Service { .. } | Details::Pod { .. } | Details::Endpoints { .. },
            ) => other.namespace == object.namespace,
            _ => object.object_kind == ObjectKind::Namespace && other.namespace == object.name,
        };
        let dependents =
            self.objects.values().filter(belongs).map(|other| ((other.object_kind, other.uid.clone()), 0));
        self.changed.extend(dependents);
    }
}

/// Whether a service selects a pod by its labels.
fn selects(service: &Object, pod: &Object) -> bool {
    let Details::Service { selector, .. } = &service.details else { return false };
    let has = |(name, value): (&String, &String)| pod.attributes.get(name) == Some(value);
    service.namespace == pod.namespace && !selector.is_empty() && selector.iter().all(has)
}

fn has_terminated(object: &Object) -> bool {
    matches!(object.details, Details::Pod { has_terminated: true, .. })
}

fn routes_to(ingress: &Object, service: &Object) -> bool {
    matches!(&ingress.details, Details::Ingress { services } if services.contains(&service.name))
}

/// Whether an object is only an intermediate owner between pods and the workload that a user created.
fn is_intermediate_owner(object: &Object) -> bool {
    matches!(object.object_kind, ObjectKind::ReplicaSet | ObjectKind::Job) && object.owner.is_some()
}

fn kind(object_kind: ObjectKind) -> Kind {
    match object_kind {
        ObjectKind::Namespace => Kind::PodNs,
        ObjectKind::Node => Kind::PodNode,
        ObjectKind::Ingress => Kind::PodIngress,
        ObjectKind::Service => Kind::PodService,
        // Host processes may run at these addresses, and they keep their own tags alongside the service's.
        ObjectKind::EndpointSlice => Kind::Service,
        ObjectKind::Pod => Kind::Pod,
        ObjectKind::Deployment
        | ObjectKind::StatefulSet
        | ObjectKind::DaemonSet
        | ObjectKind::CronJob
        | ObjectKind::ReplicaSet
        | ObjectKind::Job => Kind::PodGroup,
    }
}

fn name_of(object: &Object) -> (ObjectKind, String, String) {
    (object.object_kind, object.namespace.clone(), object.name.clone())
}

fn resource(kind: Kind, uid: &str, name: &str) -> Resource {
    Resource { key: Some(key(kind, uid)), name: name.to_owned(), ..Default::default() }
}

fn key(kind: Kind, key: &str) -> ResourceKey {
    ResourceKey { kind: kind as u32, key: key.to_owned() }
}

fn place(address: IpAddr, port: u16, protocol: &str) -> Place {
    let ip = match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let ip_protocol = match protocol {
        "TCP" => 6,
        "UDP" => 17,
        "SCTP" => 132,
        _ => 0,
    };
    Place { ip, port: port.into(), ip_protocol, prefix_length: 0 }
}
