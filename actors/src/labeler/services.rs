//! Gives a service the ID of its full identity: environment, namespace and name.
//!
//! [`super::tags`] finds the name. Each other part comes from the first of: the operator's definition of the
//! service, the process's variables, the agent on its host, its pod, and what third-party telemetry says
//! about itself. The last applies only if the telemetry also named the service, because spans must stay with
//! the requests that an agent observes for the same process. Discovered services have their identity from
//! the controller.
//!
//! Every service that rows refer to is reported as a resource, so that a name counts as ambiguous only if
//! it is in use twice: most process names never name a service.
//!
//! No service is a pod, so that queries need not search all pods that ever existed for a service's name. A
//! pod that has neither a workload nor a known process counts as a workload of its own.

use std::sync::{Mutex, PoisonError};

use foldhash::{HashMap, HashSet};
use metaflow_schema::{enums::Kind, origin::SpanNames, service::Qualifiers, tags::Tags};

use super::{Snapshot, named_services::Definition};
use crate::metadata::dictionary::{self, Dictionary, OTHER};
use crate::metadata::ids::IdResolver;
use crate::metadata::resources::{DiscoveryInfo, Resource, Resources};

/// Bounds the memory for remembering reports. Forgetting them only causes them to be repeated.
const REPORTED_MAX: usize = 100_000;

/// What is known about a service apart from its tags.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Context<'a> {
    /// From the agent on its host.
    pub environment: &'a str,
    /// From its own telemetry.
    pub reported: Qualifiers<'a>,
    /// What spans call this side.
    pub names: SpanNames<'a>,
}

/// The last step of labeling one side of a row.
pub trait Identify {
    fn identify(&mut self, tags: Tags, context: Context<'_>) -> Tags;
}

/// Leaves services identified by their name alone.
pub struct ByName;

impl Identify for ByName {
    fn identify(&mut self, tags: Tags, _: Context<'_>) -> Tags {
        tags
    }
}

/// The state that batches share.
#[derive(Debug)]
pub(super) struct Services {
    resources: Resources,
    reported: Mutex<Reported>,
}

/// The services reported in one hour and [generation](Resources::generation). Repeating reports makes up for
/// those that were dropped.
#[derive(Debug, Default)]
struct Reported {
    period: (u32, u64),
    services: HashSet<(Kind, u32)>,
}

/// Identifies the services in one batch.
pub(super) struct BatchServices<'a, N> {
    services: &'a Services,
    dictionary: &'a Dictionary,
    /// The same dictionary, within the sender's limits.
    names: &'a N,
    snapshot: &'a Snapshot,
    hour: u32,
    /// Results by kind, ID, namespace ID and the other qualifiers' key, which is usually empty.
    known: HashMap<(Kind, u32, u32, String), u32>,
    error: Option<dictionary::Error>,
}

impl Services {
    pub(super) fn new(resources: Resources) -> Self {
        Self { resources, reported: Mutex::default() }
    }

    pub(super) fn for_batch<'a, N>(
        &'a self,
        dictionary: &'a Dictionary,
        names: &'a N,
        snapshot: &'a Snapshot,
        now: u32,
    ) -> BatchServices<'a, N> {
        let (hour, known) = (now / 3_600, HashMap::default());
        BatchServices { services: self, dictionary, names, snapshot, hour, known, error: None }
    }

    /// Whether the service has yet to be reported in this hour.
    fn is_due(&self, service: (Kind, u32), hour: u32) -> bool {
        let now = (hour, self.resources.generation());
        let Reported { period, services } =
            &mut *self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        if std::mem::replace(period, now) != now || services.len() >= REPORTED_MAX {
            services.clear();
        }
        services.insert(service)
    }
}

impl<N: IdResolver<Error = dictionary::Error>> BatchServices<'_, N> {
    /// Fails if some service could not be identified, in which case the batch must be labeled again.
    pub(super) fn finish(self) -> Result<(), dictionary::Error> {
        self.error.map_or(Ok(()), Err)
    }

    fn id(&self, kind: Kind, tags: &Tags, outer: Qualifiers<'_>) -> Result<u32, dictionary::Error> {
        let (id, resources) = (tags.auto_service_id, &self.services.resources);
        let (name, own) = match self.snapshot.services().definition(id).filter(|_| kind == Kind::Service) {
            Some(Definition { name, environment, namespace }) => {
                (Some(name.clone()), Qualifiers { environment, namespace })
            }
            // It is from a service registry.
            None if kind == Kind::Service => return Ok(id),
            None => (self.dictionary.resolve(kind, id)?, Qualifiers::default()),
        };
        // A pod's ID would stand for another workload.
        let Some(name) = name else { return Ok(if kind == Kind::Pod { 0 } else { id }) };
        let (name, own) = if kind == Kind::Unit { Qualifiers::split(&name) } else { (name.as_str(), own) };
        let pod_namespace = match tags.pod_ns_id {
            0 => None,
            id => self.dictionary.resolve(Kind::PodNs, id)?.and_then(|key| resources.name(Kind::PodNs, &key)),
        };
        let of_pod = Qualifiers { environment: "", namespace: pod_namespace.as_deref().unwrap_or("") };
        let qualifiers = own.or(of_pod).or(outer);
        let (kind, key, name) = match kind {
            // The dictionary has the pod's key, and its name is forgotten some time after it has ended.
            Kind::Pod => (Kind::PodGroup, name.to_owned(), resources.name(kind, name)),
            _ => (kind, qualifiers.key(name), Some(name.to_owned())),
        };
        let id = match kind {
            // Senders choose these qualifiers freely.
            Kind::AppService => self.names.ids(&[(kind, &key)])?.first().copied().unwrap_or(id),
            _ => self.dictionary.id(kind, &key)?,
        };
        // A pod's process names the service only until the pod is discovered, which makes no name ambiguous.
        let is_transient =
            qualifiers.is_empty() && !matches!(kind, Kind::Service | Kind::PodGroup) && tags.pod_id != 0;
        if let Some(name) = name.filter(|_| !is_transient && self.services.is_due((kind, id), self.hour)) {
            // The dictionary may have shortened the key, or refused it.
            if let Some(key) = self.dictionary.resolve(kind, id)?.filter(|key| key != OTHER) {
                resources.report(Resource {
                    kind,
                    key,
                    name,
                    disambiguator: qualifiers.disambiguator(),
                    detail: qualifiers.detail(),
                    attributes: qualifiers.attributes().collect(),
                    discovery: DiscoveryInfo::default(),
                });
            }
        }
        Ok(id)
    }

    /// Fills in what only spans know.
    fn named(&mut self, mut tags: Tags, context: Context<'_>) -> Result<Tags, dictionary::Error> {
        let SpanNames { pod, pod_namespace, instance, peer, is_dependency, peer_host: _ } = context.names;
        let names = self.names;
        let id = |kind, name| names.ids(&[(kind, name)]).map(|ids| ids.first().copied().unwrap_or(0));
        let is_service = metaflow_schema::service::KINDS.iter().any(|it| *it as u8 == tags.auto_service_type);
        if !peer.is_empty() && !is_service {
            (tags.auto_service_type, tags.auto_service_id) =
                (Kind::AppService as u8, id(Kind::AppService, peer)?);
            // A guess at the qualifiers of a service that reports its own would make its name ambiguous.
            if !is_dependency {
                return Ok(tags);
            }
        }
        let mut tags = self.qualified(tags, context)?;
        if tags.pod_id == 0 && !pod.is_empty() {
            (tags.pod_id, tags.pod_ns_id) = (id(Kind::Pod, pod)?, id(Kind::PodNs, pod_namespace)?);
            (tags.auto_instance_type, tags.auto_instance_id) = (Kind::Pod as u8, tags.pod_id);
        } else if tags.pod_id == 0 && tags.process_id == 0 && !instance.is_empty() {
            (tags.auto_instance_type, tags.auto_instance_id) =
                (Kind::AppInstance as u8, id(Kind::AppInstance, instance)?);
        }
        Ok(tags)
    }

    fn qualified(
        &mut self,
        tags: Tags,
        Context { environment, reported, names: _ }: Context<'_>,
    ) -> Result<Tags, dictionary::Error> {
        let of_host = Qualifiers { environment, namespace: "" };
        let (kind, outer) = match Kind::from_number(tags.auto_service_type) {
            Some(Kind::AppService) => (Kind::AppService, of_host.or(reported)),
            Some(kind @ (Kind::Process | Kind::Unit | Kind::Service | Kind::Pod)) => (kind, of_host),
            _ => return Ok(tags),
        };
        let key = (kind, tags.auto_service_id, tags.pod_ns_id, outer.key(""));
        let id = self.known.get(&key).map_or_else(|| self.id(kind, &tags, outer), |id| Ok(*id))?;
        self.known.insert(key, id);
        if kind == Kind::Pod {
            return Ok(Tags { auto_service_type: Kind::PodGroup as u8, auto_service_id: id, ..tags });
        }
        // The instance would otherwise be displayed as the namesake without an environment.
        let is_instance =
            (tags.auto_instance_type, tags.auto_instance_id) == (kind as u8, tags.auto_service_id);
        let auto_instance_id = if is_instance { id } else { tags.auto_instance_id };
        let service_id = if kind == Kind::Service { id } else { tags.service_id };
        Ok(Tags { auto_service_id: id, auto_instance_id, service_id, ..tags })
    }
}

impl<N: IdResolver<Error = dictionary::Error>> Identify for BatchServices<'_, N> {
    fn identify(&mut self, tags: Tags, context: Context<'_>) -> Tags {
        self.named(tags, context).unwrap_or_else(|error| {
            self.error = Some(error);
            tags
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_state::Disk;
    use crate::metadata::dictionary::{Config, NodeId};

    #[test]
    fn a_pod_without_a_workload_becomes_one_and_keeps_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, config) = (Disk::open(dir.path()).unwrap(), Config::new(NodeId::new(1).unwrap()));
        let dictionary = Dictionary::open(disk, config, &Default::default()).unwrap();
        let (services, snapshot) = (Services::new(Resources::default()), Snapshot::default());
        dictionary.id(Kind::PodGroup, "another").unwrap();
        let pod_id = dictionary.id(Kind::Pod, "uid").unwrap();
        let pod =
            Tags { pod_id, auto_service_type: Kind::Pod as u8, auto_service_id: pod_id, ..Tags::default() };
        let identify = |now| {
            services.for_batch(&dictionary, &dictionary, &snapshot, now).identify(pod, Context::default())
        };
        let reports =
            || Vec::from_iter(services.resources.take().into_iter().map(|it| (it.kind, it.key, it.name)));

        services.resources.cache_name(Kind::Pod, "uid", "debug");
        let tags = identify(0);
        let auto_service_id = dictionary.lookup(Kind::PodGroup, "uid").unwrap();
        assert_eq!(tags, Tags { auto_service_type: Kind::PodGroup as u8, auto_service_id, ..pod });
        assert_eq!(reports(), [(Kind::PodGroup, "uid".to_owned(), "debug".to_owned())]);

        services.resources.evict_name(Kind::Pod, "uid");
        assert_eq!((identify(3_600), reports()), (tags, vec![]));
    }
}
