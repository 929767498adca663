//! The fields that the agent reads from Kubernetes objects. Everything else is dropped on arrival.

use std::{collections::BTreeMap, fmt::Debug, net::IpAddr};

use futures::{StreamExt as _, stream::BoxStream};
use k8s_openapi::api::{
    apps::v1 as apps, batch::v1 as batch, core::v1 as core, discovery::v1 as discovery,
    networking::v1 as networking,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::{
    Api, Client, Resource,
    api::ApiResource,
    core::{DynamicObject, NotUsed, Object as Whole, PartialObjectMeta},
    runtime::{WatchStreamExt as _, watcher},
};
use metaflow_protocols::redact;
use serde::{Deserialize, de::DeserializeOwned};

/// Limits that MetaFlow nodes apply to each resource.
const ATTRIBUTES_MAX: usize = 64;
const ATTRIBUTE_BYTES_MAX: usize = 256;
/// Watches are restarted after this many seconds, which also detects dead connections.
const WATCH_TIMEOUT_SECS: u32 = 60;
/// Suffix of annotations that contain a copy of the whole object, including its secrets.
const LAST_APPLIED_SUFFIX: &str = "last-applied-configuration";
/// A static pod's UID on its host differs from that of its mirror pod in the API. This annotation holds the
/// host's UID, which is the one in cgroup paths.
const MIRROR_POD_ANNOTATION: &str = "kubernetes.io/config.mirror";
/// Prefix of the labels for a node's region and zone.
const TOPOLOGY_PREFIX: &str = "topology.kubernetes.io/";
/// Label that names the service of an endpoint slice.
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// Excludes endpoints that Kubernetes derives from a service's selector. The agent derives those itself, and
/// they churn constantly in a large cluster.
const MANUAL_ENDPOINTS_SELECTOR: &str =
    "endpointslice.kubernetes.io/managed-by!=endpointslice-controller.k8s.io";

/// Object kinds in the order in which they are reported: parents first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum ObjectKind {
    Namespace,
    Node,
    Deployment,
    StatefulSet,
    DaemonSet,
    CronJob,
    ReplicaSet,
    Job,
    Ingress,
    Service,
    EndpointSlice,
    Pod,
}

impl ObjectKind {
    pub(super) const ALL: [Self; 12] = [
        Self::Namespace,
        Self::Node,
        Self::Deployment,
        Self::StatefulSet,
        Self::DaemonSet,
        Self::CronJob,
        Self::ReplicaSet,
        Self::Job,
        Self::Ingress,
        Self::Service,
        Self::EndpointSlice,
        Self::Pod,
    ];

    /// The kind of an owner, if it is watched. Operators reuse the built-in names in their own API groups.
    fn of_owner(api_version: &str, kind: &str) -> Option<Self> {
        let group = api_version.split_once('/').map_or("", |(group, _)| group);
        let is_built_in = matches!(group, "" | "apps" | "batch" | "extensions");
        Self::ALL.into_iter().find(|object_kind| is_built_in && format!("{object_kind:?}") == kind)
    }

    /// Whether pods would be misnamed without objects of this kind.
    pub(super) fn is_required(self) -> bool {
        !matches!(self, Self::Node | Self::Ingress | Self::EndpointSlice)
    }
}

/// The fields of an object that the agent keeps.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Object {
    pub(super) object_kind: ObjectKind,
    /// For a pod, the UID as seen on its host.
    pub(super) uid: String,
    pub(super) name: String,
    /// Empty for nodes and namespaces.
    pub(super) namespace: String,
    /// The controller that owns this object.
    pub(super) owner: Option<Owner>,
    /// `label.x`, `annotation.x` and `env.x`. Pods also have `uid`, as reported by the API.
    pub(super) attributes: BTreeMap<String, String>,
    pub(super) details: Details,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Owner {
    /// `None` for a custom resource, or another kind that is not watched.
    pub(super) object_kind: Option<ObjectKind>,
    pub(super) uid: String,
    pub(super) name: String,
}

/// Kind-specific fields.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Details {
    None,
    Node {
        addresses: Vec<IpAddr>,
    },
    /// Only the pod's own addresses. Once it has terminated, they may be reused by another one.
    Pod {
        node: String,
        addresses: Vec<IpAddr>,
        has_terminated: bool,
        /// The Unix time at which the kubelet accepted it, which is before it gets an address; 0 until then.
        started: u32,
    },
    /// A service selects pods by label. It is reachable at `port` on its addresses and at `node_port` on
    /// every node.
    Service {
        selector: BTreeMap<String, String>,
        addresses: Vec<IpAddr>,
        ports: Vec<Port>,
    },
    /// Names of the backend services.
    Ingress {
        services: Vec<String>,
    },
    /// Endpoints of a service without a selector, for example outside the cluster. Port 0 means any port.
    Endpoints {
        service: String,
        addresses: Vec<IpAddr>,
        ports: Vec<Port>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Port {
    pub(super) port: u16,
    #[serde(default)]
    pub(super) node_port: u16,
    #[serde(default)]
    pub(super) protocol: String,
}

type Watch = BoxStream<'static, (ObjectKind, watcher::Result<watcher::Event<Object>>)>;
/// An object of which only the metadata is requested: name, labels and owner.
type MetadataOnly = PartialObjectMeta<DynamicObject>;

/// Starts a watch for every object kind.
pub(super) fn watch(client: &Client, env_allowlist: &[String]) -> Vec<Watch> {
    vec![
        watch_kind::<core::Namespace, MetadataOnly>(client, ObjectKind::Namespace, &[]),
        watch_kind::<core::Node, Node>(client, ObjectKind::Node, &[]),
        watch_kind::<apps::Deployment, MetadataOnly>(client, ObjectKind::Deployment, &[]),
        watch_kind::<apps::StatefulSet, MetadataOnly>(client, ObjectKind::StatefulSet, &[]),
        watch_kind::<apps::DaemonSet, MetadataOnly>(client, ObjectKind::DaemonSet, &[]),
        watch_kind::<batch::CronJob, MetadataOnly>(client, ObjectKind::CronJob, &[]),
        watch_kind::<apps::ReplicaSet, MetadataOnly>(client, ObjectKind::ReplicaSet, &[]),
        watch_kind::<batch::Job, MetadataOnly>(client, ObjectKind::Job, &[]),
        watch_kind::<networking::Ingress, Ingress>(client, ObjectKind::Ingress, &[]),
        watch_kind::<core::Service, Service>(client, ObjectKind::Service, &[]),
        watch_kind::<discovery::EndpointSlice, DynamicObject>(client, ObjectKind::EndpointSlice, &[]),
        watch_kind::<core::Pod, Pod>(client, ObjectKind::Pod, env_allowlist),
    ]
}

/// Watches objects of API type `T` and deserializes them as `K`.
fn watch_kind<T, K>(client: &Client, object_kind: ObjectKind, env_allowlist: &[String]) -> Watch
where
    T: Resource<DynamicType = ()>,
    K: Resource<DynamicType = ApiResource>
        + ExtractFields
        + Clone
        + Debug
        + DeserializeOwned
        + Send
        + 'static,
{
    let api: Api<K> = Api::all_with(client.clone(), &ApiResource::erase::<T>(&()));
    let mut wanted = watcher::Config::default().timeout(WATCH_TIMEOUT_SECS);
    if object_kind == ObjectKind::EndpointSlice {
        wanted = wanted.labels(MANUAL_ENDPOINTS_SELECTOR);
    }
    let events = watcher(api, wanted).default_backoff();
    let env_allowlist = env_allowlist.to_vec();
    events
        .map(move |event| (object_kind, event.map(|event| read(object_kind, event, &env_allowlist))))
        .boxed()
}

fn read<K: Resource + ExtractFields>(
    object_kind: ObjectKind,
    event: watcher::Event<K>,
    env: &[String],
) -> watcher::Event<Object> {
    match event {
        watcher::Event::Apply(object) => watcher::Event::Apply(Object::new(object_kind, object, env)),
        watcher::Event::Delete(object) => watcher::Event::Delete(Object::new(object_kind, object, env)),
        watcher::Event::Init => watcher::Event::Init,
        watcher::Event::InitApply(object) => watcher::Event::InitApply(Object::new(object_kind, object, env)),
        watcher::Event::InitDone => watcher::Event::InitDone,
    }
}

impl Object {
    pub(super) fn new<K: Resource + ExtractFields>(
        object_kind: ObjectKind,
        mut object: K,
        env_allowlist: &[String],
    ) -> Self {
        let details = object.details();
        let environment = object.environment(env_allowlist);
        let head = std::mem::take(object.meta_mut());
        let owner = head.owner_references.into_iter().flatten().find(|owner| owner.controller == Some(true));
        let uid = head.uid.unwrap_or_default();
        let on_host =
            head.annotations.as_ref().and_then(|annotations| annotations.get(MIRROR_POD_ANNOTATION));
        let mut object = Self {
            object_kind,
            uid: on_host.filter(|_| object_kind == ObjectKind::Pod).unwrap_or(&uid).clone(),
            name: head.name.unwrap_or_default(),
            namespace: head.namespace.unwrap_or_default(),
            owner: owner.map(|owner| Owner {
                object_kind: ObjectKind::of_owner(&owner.api_version, &owner.kind),
                uid: owner.uid,
                name: owner.name,
            }),
            attributes: BTreeMap::new(),
            details,
        };
        if object_kind == ObjectKind::Pod {
            object.attributes.insert("uid".to_owned(), uid);
        }
        // Node Feature Discovery alone adds more labels than the limit, and they sort before these.
        let (topology, labels): (Vec<_>, Vec<_>) =
            head.labels.into_iter().flatten().partition(|(name, _)| name.starts_with(TOPOLOGY_PREFIX));
        object.add("label", topology.into_iter().chain(labels));
        let annotations = head.annotations.into_iter().flatten();
        object.add("annotation", annotations.filter(|(name, _)| !name.ends_with(LAST_APPLIED_SUFFIX)));
        object.add("env", environment.into_iter());
        object
    }

    /// Adds attributes up to the limit. Long ones are skipped, because a truncated value would be misleading.
    fn add(&mut self, what: &str, pairs: impl Iterator<Item = (String, String)>) {
        for (name, value) in pairs {
            let name = format!("{what}.{name}");
            let is_short = name.len() <= ATTRIBUTE_BYTES_MAX && value.len() <= ATTRIBUTE_BYTES_MAX;
            if is_short && self.attributes.len() < ATTRIBUTES_MAX {
                self.attributes.entry(name).or_insert(value);
            }
        }
    }
}

/// Extracts an object's fields other than its metadata.
pub(super) trait ExtractFields {
    fn details(&self) -> Details {
        Details::None
    }

    fn environment(&self, _allowlist: &[String]) -> Vec<(String, String)> {
        Vec::new()
    }
}

impl ExtractFields for MetadataOnly {}

type Node = Whole<NotUsed, NodeStatus>;
type Pod = Whole<PodSpec, PodStatus>;
type Service = Whole<ServiceSpec, ServiceStatus>;
type Ingress = Whole<IngressSpec, NotUsed>;

#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct NodeStatus {
    #[serde(default)]
    addresses: Vec<NodeAddress>,
}

#[derive(Debug, Clone, Deserialize)]
struct NodeAddress {
    /// A host name or an IP address.
    address: String,
}

impl ExtractFields for Node {
    fn details(&self) -> Details {
        let all = self.status.iter().flat_map(|status| &status.addresses);
        Details::Node { addresses: all.filter_map(|place| place.address.parse().ok()).collect() }
    }
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PodSpec {
    #[serde(default)]
    node_name: String,
    #[serde(default)]
    host_network: bool,
    #[serde(default)]
    containers: Vec<Container>,
}

#[derive(Debug, Clone, Deserialize)]
struct Container {
    #[serde(default)]
    env: Vec<Variable>,
}

#[derive(Debug, Clone, Deserialize)]
struct Variable {
    name: String,
    /// `None` if the value comes from elsewhere, such as a secret.
    value: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct PodStatus {
    #[serde(default)]
    phase: String,
    #[serde(default, rename = "podIPs")]
    addresses: Vec<Ip>,
    #[serde(rename = "startTime")]
    start_time: Option<Time>,
}

#[derive(Debug, Clone, Deserialize)]
struct Ip {
    ip: Option<IpAddr>,
}

impl ExtractFields for Pod {
    fn details(&self) -> Details {
        let status = self.status.as_ref();
        let addresses =
            status.filter(|_| !self.spec.host_network).map_or(&[][..], |status| &status.addresses);
        let start_time = status.and_then(|status| status.start_time.as_ref());
        Details::Pod {
            node: self.spec.node_name.clone(),
            addresses: addresses.iter().filter_map(|address| address.ip).collect(),
            has_terminated: status.is_some_and(|it| matches!(it.phase.as_str(), "Succeeded" | "Failed")),
            started: start_time.and_then(|time| u32::try_from(time.0.as_second()).ok()).unwrap_or(0),
        }
    }

    fn environment(&self, allowlist: &[String]) -> Vec<(String, String)> {
        let variables = self.spec.containers.iter().flat_map(|container| &container.env);
        let plain = variables.filter_map(|Variable { name, value }| {
            Some((name.clone(), redact::variable(allowlist, name, value.as_deref()?)))
        });
        plain.collect()
    }
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ServiceSpec {
    /// Virtual IPs, or the string `None`.
    #[serde(default, rename = "clusterIPs")]
    cluster_addresses: Vec<String>,
    #[serde(default, rename = "externalIPs")]
    external_addresses: Vec<IpAddr>,
    #[serde(default)]
    ports: Vec<Port>,
    #[serde(default)]
    selector: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct ServiceStatus {
    load_balancer: LoadBalancer,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct LoadBalancer {
    ingress: Vec<Ip>,
}

impl ExtractFields for Service {
    fn details(&self) -> Details {
        let ServiceSpec { cluster_addresses, external_addresses, ports, selector } = &self.spec;
        let outside = self.status.iter().flat_map(|status| &status.load_balancer.ingress);
        let virtual_ones = cluster_addresses.iter().filter_map(|address| address.parse().ok());
        Details::Service {
            selector: selector.iter().map(|(name, value)| (format!("label.{name}"), value.clone())).collect(),
            addresses: virtual_ones
                .chain(external_addresses.iter().copied())
                .chain(outside.filter_map(|address| address.ip))
                .collect(),
            ports: ports.clone(),
        }
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct IngressSpec {
    default_backend: Option<Backend>,
    rules: Vec<Rule>,
}

#[derive(Debug, Clone, Deserialize)]
struct Rule {
    http: Option<Paths>,
}

#[derive(Debug, Clone, Deserialize)]
struct Paths {
    paths: Vec<HttpPath>,
}

#[derive(Debug, Clone, Deserialize)]
struct HttpPath {
    backend: Backend,
}

#[derive(Debug, Clone, Deserialize)]
struct Backend {
    service: Option<BackendService>,
}

#[derive(Debug, Clone, Deserialize)]
struct BackendService {
    name: String,
}

impl ExtractFields for Ingress {
    fn details(&self) -> Details {
        let paths = self.spec.rules.iter().filter_map(|rule| rule.http.as_ref()).flat_map(|http| &http.paths);
        let backends = paths.map(|path| &path.backend).chain(&self.spec.default_backend);
        let services = backends.filter_map(|backend| Some(backend.service.as_ref()?.name.clone()));
        Details::Ingress { services: services.collect() }
    }
}

#[derive(Debug, Clone, Deserialize)]
struct Endpoints {
    #[serde(default)]
    endpoints: Vec<Endpoint>,
    ports: Option<Vec<EndpointPort>>,
}

#[derive(Debug, Clone, Deserialize)]
struct Endpoint {
    /// Host names or IP addresses.
    addresses: Vec<String>,
}

#[derive(Debug, Clone, Deserialize)]
struct EndpointPort {
    /// `None` means any port.
    port: Option<u16>,
    #[serde(default)]
    protocol: String,
}

/// Unlike other objects, endpoint slices have no `spec`.
impl ExtractFields for DynamicObject {
    fn details(&self) -> Details {
        let service = self.metadata.labels.as_ref().and_then(|labels| labels.get(SERVICE_NAME_LABEL));
        let (Some(service), Ok(read)) = (service, Endpoints::deserialize(&self.data)) else {
            return Details::None;
        };
        let addresses = read.endpoints.iter().flat_map(|endpoint| &endpoint.addresses);
        let port = |EndpointPort { port, protocol }| Port {
            port: port.unwrap_or(0),
            node_port: 0,
            protocol: if port.is_some() { protocol } else { String::new() },
        };
        Details::Endpoints {
            service: service.clone(),
            addresses: addresses.filter_map(|address| address.parse().ok()).collect(),
            ports: read.ports.into_iter().flatten().map(port).collect(),
        }
    }
}

/// Builds an object from its API JSON, for tests.
#[cfg(test)]
pub(super) fn from_json(object_kind: ObjectKind, json: serde_json::Value) -> Object {
    fn read<K: Resource + ExtractFields + DeserializeOwned>(
        object_kind: ObjectKind,
        json: serde_json::Value,
    ) -> Object {
        Object::new(object_kind, serde_json::from_value::<K>(json).unwrap(), &["LEVEL".to_owned()])
    }
    match object_kind {
        ObjectKind::Node => read::<Node>(object_kind, json),
        ObjectKind::Pod => read::<Pod>(object_kind, json),
        ObjectKind::Service => read::<Service>(object_kind, json),
        ObjectKind::Ingress => read::<Ingress>(object_kind, json),
        ObjectKind::EndpointSlice => read::<DynamicObject>(object_kind, json),
        _ => read::<MetadataOnly>(object_kind, json),
    }
}
