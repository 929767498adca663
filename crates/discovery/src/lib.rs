//! Service discovery providers: external systems, such as the Kubernetes API, that supply the names,
//! locations and addresses of resources.
//!
//! Several agents may have access to the same provider. Each lists its providers in its Hello, and the nodes
//! assign each provider to one agent. That agent reports all of the provider's resources and then streams
//! changes. Reported resources stay known while a provider is unreachable: only the provider can report that
//! one is gone.
//!
//! Each provider is one file, with a function that checks whether it is reachable from this host and a
//! [`DiscoveryProvider`] implementation.

mod aws;
mod cloud_metadata;
mod consul;
mod etcd;
mod file;
mod http;
mod hypervisor;
mod json;
mod kubernetes;
mod metrics;
mod nacos;
mod print;
mod registry_snapshot;
mod report;
mod resolver;
#[cfg(test)]
mod tests;
mod watchers;
mod zookeeper;

use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

use metaflow_schema::enums::Kind;
use metaflow_wire::{Hello, Resource};
use tokio::{sync::watch, task::JoinSet};

pub use hypervisor::VirtualMachine;
pub use metrics::{DiscoveryProviderStatus, Metrics};
pub use print::print;
pub(crate) use report::Report;
pub use watchers::ProviderWatchers;

use backon::{BackoffBuilder as _, ExponentialBuilder};
use hypervisor::Hypervisor;
use metaflow_agent_config as config;

/// How long the first connection to a node waits for providers to respond, so that its Hello can list them.
const INITIAL_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Exponential backoff bounds for finding or querying a failing provider.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
const BACKOFF: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(BACKOFF_MIN).with_max_delay(BACKOFF_MAX).without_max_times();

#[tonic::async_trait]
pub(crate) trait DiscoveryProvider: Send + Sync {
    /// Identifies the provider. Must be the same on every agent with access to it, and unique among
    /// providers.
    fn name(&self) -> &str;

    /// Reports all of the provider's resources and then streams changes until it fails. It is called again
    /// after a backoff, with the same report.
    async fn watch(&self, report: &mut Report) -> anyhow::Result<Infallible>;
}

/// Reads the resource files and the kubeconfig that the configuration names.
pub async fn check_files(config: &config::Sources) -> anyhow::Result<()> {
    for path in &config.files {
        file::find(path).await?;
    }
    if let Some(path) = config.kubeconfig.as_ref().filter(|_| config.kubernetes) {
        kubernetes::read_kubeconfig(path).await?;
    }
    Ok(())
}

/// What has been discovered so far from the agent's configuration and environment.
#[derive(Default)]
pub(crate) struct Discovered {
    /// Keyed by name.
    pub(crate) sources: BTreeMap<String, Arc<dyn DiscoveryProvider>>,
    /// This machine's cloud metadata.
    machine: Option<Resource>,
}

/// The discovery providers available to this agent.
pub struct DiscoveryProviders {
    found: watch::Receiver<Discovered>,
    metrics: Arc<Metrics>,
    /// Tasks that each finish when their provider is found.
    searches: JoinSet<()>,
    /// Searches for providers that may never appear. Nothing waits for these.
    _later: JoinSet<()>,
}

impl DiscoveryProviders {
    /// An empty set of providers.
    pub fn none() -> Self {
        let found = watch::channel(Discovered::default()).1;
        Self { found, metrics: Arc::default(), searches: JoinSet::new(), _later: JoinSet::new() }
    }

    /// For tests: providers supplied through a channel.
    #[cfg(test)]
    pub(crate) fn from_channel(found: watch::Receiver<Discovered>) -> Self {
        Self { found, ..Self::none() }
    }

    /// Starts looking for the providers indicated by the agent's configuration and environment.
    pub fn find(config: &config::Sources, metrics: Arc<Metrics>) -> Self {
        Self::find_with(config, metrics, None)
    }

    /// Like [`Self::find`]. The host with this identity also becomes a provider once it has virtual machines.
    pub fn find_on_host(
        config: &config::Sources,
        metrics: Arc<Metrics>,
        host: &Hello,
        machines: watch::Receiver<Vec<VirtualMachine>>,
    ) -> Self {
        let (name, hostname) = (format!("kvm/{}", host.machine_id), host.hostname.clone());
        Self::find_with(config, metrics, Some(Hypervisor { name, hostname, machines }))
    }

    fn find_with(config: &config::Sources, metrics: Arc<Metrics>, hypervisor: Option<Hypervisor>) -> Self {
        let (sender, found) = watch::channel(Discovered::default());
        let search = Search { sender, metrics: Arc::clone(&metrics) };
        let mut searches = JoinSet::new();
        if config.metadata_service
            && let Some(cloud) = cloud_metadata::Cloud::detect()
        {
            searches.spawn(search.clone().find_machine(async move || cloud.describe().await));
        }
        if let Some(access) = kubernetes::ApiAccess::new(config) {
            searches.spawn(search.clone().run("kubernetes".to_owned(), async move || access.find().await));
        }
        for path in config.files.clone() {
            let what = format!("file {}", path.display());
            searches.spawn(search.clone().run(what, async move || file::find(&path).await));
        }
        for region in config.aws_regions.clone() {
            let what = format!("aws {region}");
            searches.spawn(search.clone().run(what, async move || aws::find(&region).await));
        }
        let mut later = JoinSet::new();
        if let Some(hypervisor) = hypervisor {
            later.spawn(search.clone().wait_for_machines(hypervisor));
        }
        search.find_registries(config, &mut searches);
        Self { found, metrics, searches, _later: later }
    }

    /// Waits briefly for the providers' first responses.
    pub async fn wait_for_initial_discovery(&mut self) {
        let all = async { while self.searches.join_next().await.is_some() {} };
        tokio::time::timeout(INITIAL_DISCOVERY_TIMEOUT, all).await.ok();
    }

    /// Adds the discovered providers and cloud metadata to a Hello.
    pub fn fill_hello(&mut self, hello: &mut Hello) {
        let found = self.found.borrow_and_update();
        hello.sources = found.sources.keys().cloned().collect();
        hello.machine.clone_from(&found.machine);
        for (kind, location) in [(Kind::Region, &mut hello.region), (Kind::Az, &mut hello.zone)] {
            let mut parents = found.machine.iter().flat_map(|machine| &machine.parents);
            // The configuration takes precedence.
            if location.is_empty()
                && let Some(parent) = parents.find(|parent| parent.kind == kind as u32)
            {
                location.clone_from(&parent.key);
            }
        }
    }

    /// Waits for a change since the last call to [`DiscoveryProviders::fill_hello`].
    pub async fn changed(&mut self) {
        if self.found.changed().await.is_err() {
            // All searches have finished.
            std::future::pending().await
        }
    }

    fn get(&self, name: &str) -> Option<Arc<dyn DiscoveryProvider>> {
        self.found.borrow().sources.get(name).cloned()
    }
}

/// Retries a lookup until it succeeds.
#[derive(Clone)]
struct Search {
    sender: watch::Sender<Discovered>,
    metrics: Arc<Metrics>,
}

impl Search {
    fn find_registries(self, config: &config::Sources, searches: &mut JoinSet<()>) {
        let config = Arc::new(config.clone());
        let start = || (self.clone(), Arc::clone(&config));
        for setting in config.consul.clone() {
            let (search, config) = start();
            let what = format!("consul {setting}");
            searches.spawn(search.run(what, async move || consul::find(&setting, &config).await));
        }
        for setting in config.nacos.clone() {
            let (search, config) = start();
            let what = format!("nacos {setting}");
            searches.spawn(search.run(what, async move || nacos::find(&setting, &config).await));
        }
        for setting in config.zookeeper.clone() {
            let (search, config) = start();
            let what = format!("zookeeper {setting}");
            searches.spawn(search.run(what, async move || zookeeper::find(&setting, &config).await));
        }
        for setting in config.etcd.clone() {
            let (search, config) = start();
            let what = format!("etcd {setting}");
            searches.spawn(search.run(what, async move || etcd::find(&setting, &config).await));
        }
    }

    async fn run(self, what: String, find: impl AsyncFn() -> anyhow::Result<Arc<dyn DiscoveryProvider>>) {
        self.add(self.until_found(&what, find).await);
    }

    async fn wait_for_machines(self, mut hypervisor: Hypervisor) {
        if hypervisor.machines.wait_for(|machines| !machines.is_empty()).await.is_ok() {
            self.add(Arc::new(hypervisor));
        }
    }

    fn add(&self, source: Arc<dyn DiscoveryProvider>) {
        tracing::info!(source = source.name(), "found discovery provider");
        self.sender.send_modify(|found| {
            found.sources.insert(source.name().to_owned(), source);
        });
    }

    async fn find_machine(self, describe: impl AsyncFn() -> anyhow::Result<Resource>) {
        let machine = self.until_found("the cloud", describe).await;
        tracing::info!(name = machine.name, "found cloud metadata for this machine");
        self.sender.send_modify(|found| found.machine = Some(machine));
    }

    async fn until_found<T>(&self, what: &str, find: impl AsyncFn() -> anyhow::Result<T>) -> T {
        let mut backoff = BACKOFF.build();
        loop {
            match find().await {
                Ok(found) => {
                    self.metrics.remove_provider_placeholder(what);
                    return found;
                }
                Err(error) => {
                    let error = error_chain(&error);
                    tracing::warn!(source = what, error, "failed to query discovery provider; retrying");
                    self.metrics.record_provider_error(what, &error);
                }
            }
            tokio::time::sleep(backoff.next().unwrap_or(BACKOFF_MAX)).await;
        }
    }
}

/// Formats an error with its causes, omitting those that a library has already included in its message.
fn error_chain(error: &anyhow::Error) -> String {
    let causes = error.chain().map(ToString::to_string);
    causes
        .reduce(|text, cause| if text.contains(&cause) { text } else { format!("{text}: {cause}") })
        .unwrap_or_default()
}
