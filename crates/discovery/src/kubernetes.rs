//! Kubernetes service discovery: pods and the objects they belong to.
//!
//! Objects are watched, so changes are reported within a second. `objects.rs` keeps only the fields that
//! users need, and `cluster.rs` works out how objects are related. Secrets are never requested.

mod cluster;
mod objects;

use std::{
    collections::{BTreeMap, HashSet},
    convert::Infallible,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use futures::{StreamExt as _, stream::select_all};
use k8s_openapi::api::core::v1::Namespace;
use kube::{
    Api, Client, Config,
    config::{KubeConfigOptions, Kubeconfig},
    core::PartialObjectMeta,
    runtime::watcher,
};
use metaflow_agent_config as config;
use tokio::time::MissedTickBehavior;

use self::{
    cluster::Cluster,
    objects::{Object, ObjectKind},
};
use super::{DiscoveryProvider, Report};

/// Path of the service account token inside a pod.
const TOKEN_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";
/// How often changes are reported. Updates to an object are coalesced, since a new pod gets four within a
/// second.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// Connections that are silent for this long are dropped. A healthy watch has traffic every minute.
const READ_TIMEOUT: Duration = Duration::from_secs(100);

/// Settings for connecting to the API server.
pub(super) struct ApiAccess {
    kubeconfig: Option<PathBuf>,
    cluster_name: String,
    env_allowlist: Vec<String>,
}

pub(super) async fn read_kubeconfig(path: &Path) -> anyhow::Result<Config> {
    let read = async {
        let file = Kubeconfig::read_from(path)?;
        anyhow::Ok(Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?)
    };
    read.await.with_context(|| format!("failed to read discovery.kubeconfig {}", path.display()))
}

impl ApiAccess {
    /// Returns `None` if Kubernetes discovery is disabled or unavailable.
    pub(super) fn new(config: &config::Sources) -> Option<Self> {
        let is_pod =
            || std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() && Path::new(TOKEN_PATH).exists();
        (config.kubernetes && (config.kubeconfig.is_some() || is_pod())).then(|| Self {
            kubeconfig: config.kubeconfig.clone(),
            cluster_name: config.cluster_name.clone(),
            env_allowlist: config.env_allowlist.clone(),
        })
    }

    pub(super) async fn find(&self) -> anyhow::Result<Arc<dyn DiscoveryProvider>> {
        let mut config = match &self.kubeconfig {
            Some(path) => read_kubeconfig(path).await?,
            None => Config::incluster()?,
        };
        config.read_timeout = Some(READ_TIMEOUT);
        config.reset_reader_on_write = true;
        let client = Client::try_from(config)?;
        let namespaces: Api<PartialObjectMeta<Namespace>> = Api::all(client.clone());
        // This namespace lives as long as the cluster, so its UID identifies the cluster.
        let system = namespaces.get("kube-system").await.context("failed to query the Kubernetes API")?;
        let uid = system.metadata.uid.context("namespace kube-system has no UID")?;
        let (name, cluster_name) = (format!("kubernetes/{uid}"), self.cluster_name.clone());
        Ok(Arc::new(Kubernetes {
            client,
            name,
            uid,
            cluster_name,
            env_allowlist: self.env_allowlist.clone(),
        }))
    }
}

struct Kubernetes {
    client: Client,
    name: String,
    uid: String,
    cluster_name: String,
    env_allowlist: Vec<String>,
}

#[tonic::async_trait]
impl DiscoveryProvider for Kubernetes {
    fn name(&self) -> &str {
        &self.name
    }

    async fn watch(&self, report: &mut Report) -> anyhow::Result<Infallible> {
        let mut events = select_all(objects::watch(&self.client, &self.env_allowlist));
        let mut lists = ListTracker::new(Cluster::new(self.uid.clone(), self.cluster_name.clone()));
        while !lists.pending.is_empty() {
            let (object_kind, event) = events.next().await.context("watch stream ended")?;
            lists.handle_event(object_kind, event, report);
        }
        report.snapshot(lists.cluster.snapshot()).await?;
        let mut report_interval = tokio::time::interval(REPORT_INTERVAL);
        report_interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                event = events.next() => {
                    let (object_kind, event) = event.context("watch stream ended")?;
                    lists.handle_event(object_kind, event, report);
                }
                _ = report_interval.tick() => {
                    let (resources, gone) = lists.cluster.changes();
                    report.changes(resources, gone).await?;
                }
            }
        }
    }
}

/// Tracks the initial list of each watch. A watch relists after a long interruption.
struct ListTracker {
    cluster: Cluster,
    /// Object kinds whose initial list is not complete yet.
    pending: HashSet<ObjectKind>,
    /// UIDs seen so far in each list that is in progress.
    listed: BTreeMap<ObjectKind, HashSet<String>>,
}

impl ListTracker {
    fn new(cluster: Cluster) -> Self {
        Self { cluster, pending: ObjectKind::ALL.into_iter().collect(), listed: BTreeMap::new() }
    }

    fn handle_event(
        &mut self,
        object_kind: ObjectKind,
        event: watcher::Result<watcher::Event<Object>>,
        report: &mut Report,
    ) {
        match event {
            Ok(watcher::Event::Apply(object)) => self.cluster.put(object),
            Ok(watcher::Event::Delete(object)) => self.cluster.remove(&object.uid),
            Ok(watcher::Event::Init) => {
                self.listed.insert(object_kind, HashSet::new());
            }
            Ok(watcher::Event::InitApply(object)) => {
                self.listed.entry(object_kind).or_default().insert(object.uid.clone());
                self.cluster.put(object);
            }
            Ok(watcher::Event::InitDone) => {
                let listed = self.listed.remove(&object_kind).unwrap_or_default();
                self.cluster.retain_listed(object_kind, &listed);
                self.pending.remove(&object_kind);
            }
            Err(error) => {
                // Pod names are useful even without their ingresses.
                if is_refused(&error) && !object_kind.is_required() {
                    self.pending.remove(&object_kind);
                }
                report.fail(&format!("{object_kind:?}: {error}"));
            }
        }
    }
}

/// Whether the API refused the request: permission denied, unknown object kind, or unsupported query.
fn is_refused(error: &watcher::Error) -> bool {
    use watcher::Error::{InitialListFailed, WatchFailed, WatchStartFailed};
    let (InitialListFailed(error) | WatchStartFailed(error) | WatchFailed(error)) = error else {
        return false;
    };
    matches!(error, kube::Error::Api(status) if matches!(status.code, 400 | 403 | 404))
}
