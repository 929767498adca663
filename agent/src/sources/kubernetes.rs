//! Asks the API of a Kubernetes for its pods, and for what they belong to.
//!
//! Objects are watched, so a change is told within a second. Only what people read is kept of them:
//! `objects.rs` says what. `cluster.rs` finds out what belongs together. Secrets are never asked for.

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
use tokio::time::MissedTickBehavior;

use self::{
    cluster::Cluster,
    objects::{Object, Sort},
};
use super::{Report, Source};
use crate::config;

/// Where a pod finds the token of its service account.
const TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";
/// How often changes are told. Several changes of an object become one: a new pod has four in a second.
const TELL_EVERY: Duration = Duration::from_millis(200);
/// A connection without any answer for so long is given up. Watches have something to say every minute.
const SILENCE_MAX: Duration = Duration::from_secs(100);

/// How the agent reaches the API.
pub(super) struct Access {
    kubeconfig: Option<PathBuf>,
    cluster_name: String,
    env_allowlist: Vec<String>,
}

impl Access {
    /// None where there is no Kubernetes to ask.
    pub(super) fn new(config: &config::Sources) -> Option<Self> {
        let is_pod = || std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() && Path::new(TOKEN).exists();
        (config.kubernetes && (config.kubeconfig.is_some() || is_pod())).then(|| Self {
            kubeconfig: config.kubeconfig.clone(),
            cluster_name: config.cluster_name.clone(),
            env_allowlist: config.env_allowlist.clone(),
        })
    }

    pub(super) async fn find(&self) -> anyhow::Result<Arc<dyn Source>> {
        let mut config = match &self.kubeconfig {
            Some(path) => {
                let file = Kubeconfig::read_from(path)
                    .with_context(|| format!("failed to read sources.kubeconfig {}", path.display()))?;
                Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?
            }
            None => Config::incluster()?,
        };
        config.read_timeout = Some(SILENCE_MAX);
        config.reset_reader_on_write = true;
        let client = Client::try_from(config)?;
        let namespaces: Api<PartialObjectMeta<Namespace>> = Api::all(client.clone());
        // It is there as long as the cluster, so its uid is that of the cluster.
        let system = namespaces.get("kube-system").await.context("the API does not answer the agent")?;
        let uid = system.metadata.uid.context("the namespace kube-system has no uid")?;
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
impl Source for Kubernetes {
    fn name(&self) -> &str {
        &self.name
    }

    async fn ask(&self, report: &mut Report) -> anyhow::Result<Infallible> {
        let mut events = select_all(objects::watch(&self.client, &self.env_allowlist));
        let mut lists = Lists::new(Cluster::new(self.uid.clone(), self.cluster_name.clone()));
        while !lists.open.is_empty() {
            let (sort, event) = events.next().await.context("watching has ended")?;
            lists.take(sort, event, report);
        }
        report.whole(lists.cluster.everything()).await?;
        let mut tell = tokio::time::interval(TELL_EVERY);
        tell.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                event = events.next() => {
                    let (sort, event) = event.context("watching has ended")?;
                    lists.take(sort, event, report);
                }
                _ = tell.tick() => {
                    let (resources, gone) = lists.cluster.changes();
                    report.changes(resources, gone).await?;
                }
            }
        }
    }
}

/// Follows the lists that watches begin with. They begin again when a watch was interrupted for long.
struct Lists {
    cluster: Cluster,
    /// Kinds of objects that were not listed yet.
    open: HashSet<Sort>,
    /// The uids of a list that has begun and not ended.
    listed: BTreeMap<Sort, HashSet<String>>,
}

impl Lists {
    fn new(cluster: Cluster) -> Self {
        Self { cluster, open: Sort::ALL.into_iter().collect(), listed: BTreeMap::new() }
    }

    fn take(&mut self, sort: Sort, event: watcher::Result<watcher::Event<Object>>, report: &mut Report) {
        match event {
            Ok(watcher::Event::Apply(object)) => self.cluster.put(object),
            Ok(watcher::Event::Delete(object)) => self.cluster.remove(&object.uid),
            Ok(watcher::Event::Init) => {
                self.listed.insert(sort, HashSet::new());
            }
            Ok(watcher::Event::InitApply(object)) => {
                self.listed.entry(sort).or_default().insert(object.uid.clone());
                self.cluster.put(object);
            }
            Ok(watcher::Event::InitDone) => {
                let listed = self.listed.remove(&sort).unwrap_or_default();
                self.cluster.keep(sort, &listed);
                self.open.remove(&sort);
            }
            Err(error) => {
                // The names of pods are worth having without those of their ingresses.
                if is_refused(&error) && !sort.is_needed() {
                    self.open.remove(&sort);
                }
                report.fail(&format!("{sort:?}: {error}"));
            }
        }
    }
}

/// Whether the agent has no right to ask, or there are no such objects here, or none that can be asked for
/// so.
fn is_refused(error: &watcher::Error) -> bool {
    use watcher::Error::{InitialListFailed, WatchFailed, WatchStartFailed};
    let (InitialListFailed(error) | WatchStartFailed(error) | WatchFailed(error)) = error else {
        return false;
    };
    matches!(error, kube::Error::Api(status) if matches!(status.code, 400 | 403 | 404))
}
