//! What the agent reads of the objects of a Kubernetes. All else is dropped as soon as it has come.

use std::{collections::BTreeMap, fmt::Debug, net::IpAddr};

use futures::{StreamExt as _, stream::BoxStream};
use k8s_openapi::api::{
    apps::v1 as apps, batch::v1 as batch, core::v1 as core, discovery::v1 as discovery,
    networking::v1 as networking,
};
use kube::{
    Api, Client, Resource,
    api::ApiResource,
    core::{DynamicObject, NotUsed, Object as Whole, PartialObjectMeta},
    runtime::{WatchStreamExt as _, watcher},
};
use serde::{Deserialize, de::DeserializeOwned};

use crate::session::redact;

/// What a node takes of one resource.
const ATTRIBUTES_MAX: usize = 64;
const ATTRIBUTE_BYTES_MAX: usize = 256;
/// A watch ends after so many seconds, and goes on with another request. A dead connection is noticed then.
const WATCH_SECONDS: u32 = 60;
/// Annotations that repeat the whole object, with its secrets.
const WHOLE_OBJECT: &str = "last-applied-configuration";
/// A pod that a host makes from a file of its own has another uid there than at the API, which only shows it.
/// This annotation has the one of the host, which stands in cgroups.
const UID_ON_HOST: &str = "kubernetes.io/config.mirror";
/// The service that endpoints belong to.
const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// Leaves out endpoints that Kubernetes finds by the selector of a service. The agent finds them by itself,
/// and in a large cluster they change all the time.
const WRITTEN_BY_HAND: &str = "endpointslice.kubernetes.io/managed-by!=endpointslice-controller.k8s.io";

/// Kinds of objects, in the order in which they are told: what others belong to comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Sort {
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

impl Sort {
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

    /// Whether pods have wrong names without these objects.
    pub(super) fn is_needed(self) -> bool {
        !matches!(self, Self::Node | Self::Ingress | Self::EndpointSlice)
    }
}

/// An object, as far as it is read.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Object {
    pub(super) sort: Sort,
    /// Of a pod the one that its host knows.
    pub(super) uid: String,
    pub(super) name: String,
    /// Empty for nodes and namespaces.
    pub(super) namespace: String,
    /// The object that made this one and looks after it.
    pub(super) owner: Option<Owner>,
    /// `label.x`, `annotation.x` and `env.x`; of a pod also `uid`, as the API says it.
    pub(super) attributes: BTreeMap<String, String>,
    pub(super) details: Details,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Owner {
    pub(super) kind: String,
    pub(super) uid: String,
    pub(super) name: String,
}

/// What only some objects have.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Details {
    None,
    Node {
        addresses: Vec<IpAddr>,
    },
    /// The addresses are the pod's own. It has none any more when it has ended.
    Pod {
        node: String,
        addresses: Vec<IpAddr>,
    },
    /// Pods belong to a service by labels. It is reached at `port` of its addresses, and at
    /// `node_port` of all nodes.
    Service {
        selector: BTreeMap<String, String>,
        addresses: Vec<IpAddr>,
        ports: Vec<Port>,
    },
    /// Names of the services that it leads to.
    Ingress {
        services: Vec<String>,
    },
    /// Where a service without a selector is, outside of the cluster for example. Port 0 is every port.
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

type Watch = BoxStream<'static, (Sort, watcher::Result<watcher::Event<Object>>)>;
/// An object of which only the head is asked for: name, labels, owner.
type Head = PartialObjectMeta<DynamicObject>;

/// Follows all objects that are read.
pub(super) fn watch(client: &Client, env_allowlist: &[String]) -> Vec<Watch> {
    vec![
        follow::<core::Namespace, Head>(client, Sort::Namespace, &[]),
        follow::<core::Node, Node>(client, Sort::Node, &[]),
        follow::<apps::Deployment, Head>(client, Sort::Deployment, &[]),
        follow::<apps::StatefulSet, Head>(client, Sort::StatefulSet, &[]),
        follow::<apps::DaemonSet, Head>(client, Sort::DaemonSet, &[]),
        follow::<batch::CronJob, Head>(client, Sort::CronJob, &[]),
        follow::<apps::ReplicaSet, Head>(client, Sort::ReplicaSet, &[]),
        follow::<batch::Job, Head>(client, Sort::Job, &[]),
        follow::<networking::Ingress, Ingress>(client, Sort::Ingress, &[]),
        follow::<core::Service, Service>(client, Sort::Service, &[]),
        follow::<discovery::EndpointSlice, DynamicObject>(client, Sort::EndpointSlice, &[]),
        follow::<core::Pod, Pod>(client, Sort::Pod, env_allowlist),
    ]
}

/// Follows the objects that the API calls `T`, and reads them as `K`.
fn follow<T, K>(client: &Client, sort: Sort, env_allowlist: &[String]) -> Watch
where
    T: Resource<DynamicType = ()>,
    K: Resource<DynamicType = ApiResource> + Read + Clone + Debug + DeserializeOwned + Send + 'static,
{
    let api: Api<K> = Api::all_with(client.clone(), &ApiResource::erase::<T>(&()));
    let mut wanted = watcher::Config::default().timeout(WATCH_SECONDS);
    if sort == Sort::EndpointSlice {
        wanted = wanted.labels(WRITTEN_BY_HAND);
    }
    let events = watcher(api, wanted).default_backoff();
    let env_allowlist = env_allowlist.to_vec();
    events.map(move |event| (sort, event.map(|event| read(sort, event, &env_allowlist)))).boxed()
}

fn read<K: Resource + Read>(sort: Sort, event: watcher::Event<K>, env: &[String]) -> watcher::Event<Object> {
    match event {
        watcher::Event::Apply(object) => watcher::Event::Apply(Object::new(sort, object, env)),
        watcher::Event::Delete(object) => watcher::Event::Delete(Object::new(sort, object, env)),
        watcher::Event::Init => watcher::Event::Init,
        watcher::Event::InitApply(object) => watcher::Event::InitApply(Object::new(sort, object, env)),
        watcher::Event::InitDone => watcher::Event::InitDone,
    }
}

impl Object {
    pub(super) fn new<K: Resource + Read>(sort: Sort, mut object: K, env_allowlist: &[String]) -> Self {
        let details = object.details();
        let environment = object.environment(env_allowlist);
        let head = std::mem::take(object.meta_mut());
        let owner = head.owner_references.into_iter().flatten().find(|owner| owner.controller == Some(true));
        let uid = head.uid.unwrap_or_default();
        let on_host = head.annotations.as_ref().and_then(|annotations| annotations.get(UID_ON_HOST));
        let mut object = Self {
            sort,
            uid: on_host.filter(|_| sort == Sort::Pod).unwrap_or(&uid).clone(),
            name: head.name.unwrap_or_default(),
            namespace: head.namespace.unwrap_or_default(),
            owner: owner.map(|owner| Owner { kind: owner.kind, uid: owner.uid, name: owner.name }),
            attributes: BTreeMap::new(),
            details,
        };
        if sort == Sort::Pod {
            object.attributes.insert("uid".to_owned(), uid);
        }
        object.add("label", head.labels.into_iter().flatten());
        let annotations = head.annotations.into_iter().flatten();
        object.add("annotation", annotations.filter(|(name, _)| !name.ends_with(WHOLE_OBJECT)));
        object.add("env", environment.into_iter());
        object
    }

    /// Adds attributes while there is room. Long ones are left out: half a text would be a wrong one.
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

/// What is read of an object besides its head.
pub(super) trait Read {
    fn details(&self) -> Details {
        Details::None
    }

    fn environment(&self, _allowlist: &[String]) -> Vec<(String, String)> {
        Vec::new()
    }
}

impl Read for Head {}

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
    /// A name or an address.
    address: String,
}

impl Read for Node {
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
    /// None if it comes from elsewhere, such as a secret.
    value: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct PodStatus {
    #[serde(default)]
    phase: String,
    #[serde(default, rename = "podIPs")]
    addresses: Vec<Ip>,
}

#[derive(Debug, Clone, Deserialize)]
struct Ip {
    ip: Option<IpAddr>,
}

impl Read for Pod {
    fn details(&self) -> Details {
        let status = self.status.as_ref();
        // Another pod may get the addresses of one that has ended.
        let has_own = |status: &&PodStatus| {
            !self.spec.host_network && !matches!(status.phase.as_str(), "Succeeded" | "Failed")
        };
        let addresses = status.filter(has_own).map_or(&[][..], |status| &status.addresses);
        Details::Pod {
            node: self.spec.node_name.clone(),
            addresses: addresses.iter().filter_map(|address| address.ip).collect(),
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
    /// Virtual addresses, or `None`.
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

impl Read for Service {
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

impl Read for Ingress {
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
    /// Names or addresses.
    addresses: Vec<String>,
}

#[derive(Debug, Clone, Deserialize)]
struct EndpointPort {
    /// None: every port.
    port: Option<u16>,
    #[serde(default)]
    protocol: String,
}

/// Endpoints have no `spec` like all others.
impl Read for DynamicObject {
    fn details(&self) -> Details {
        let service = self.metadata.labels.as_ref().and_then(|labels| labels.get(SERVICE_NAME));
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

/// For tests: an object as the API tells it.
#[cfg(test)]
pub(super) fn from_json(sort: Sort, json: serde_json::Value) -> Object {
    fn read<K: Resource + Read + DeserializeOwned>(sort: Sort, json: serde_json::Value) -> Object {
        Object::new(sort, serde_json::from_value::<K>(json).unwrap(), &["LEVEL".to_owned()])
    }
    match sort {
        Sort::Node => read::<Node>(sort, json),
        Sort::Pod => read::<Pod>(sort, json),
        Sort::Service => read::<Service>(sort, json),
        Sort::Ingress => read::<Ingress>(sort, json),
        Sort::EndpointSlice => read::<DynamicObject>(sort, json),
        _ => read::<Head>(sort, json),
    }
}
