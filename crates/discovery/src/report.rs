//! Reports a discovery provider's resources to a node: first a full snapshot, then deltas.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
};

use anyhow::Context as _;
use metaflow_wire::{Resource, ResourceKey, Resources};
use tokio::sync::mpsc;

use super::resolver::HostNames;
use crate::Metrics;

/// Maximum number of resources per message. Stays within the message size limit even with the most and
/// longest attributes allowed.
const RESOURCES_PER_MESSAGE: usize = 100;

pub(crate) struct Report {
    source: String,
    node: mpsc::Sender<Resources>,
    /// Hash of each resource as last reported to the node.
    reported: HashMap<ResourceKey, u64>,
    hasher: RandomState,
    /// Whether the node has received the initial snapshot.
    has_sent_snapshot: bool,
    /// Whether the provider has partially failed since the last snapshot.
    is_partial: bool,
    host_names: HostNames,
    metrics: Arc<Metrics>,
}

impl Report {
    pub(super) fn new(source: String, node: mpsc::Sender<Resources>, metrics: Arc<Metrics>) -> Self {
        let (reported, hasher) = (HashMap::new(), RandomState::new());
        let host_names = HostNames::default();
        Self {
            source,
            node,
            reported,
            hasher,
            has_sent_snapshot: false,
            is_partial: false,
            host_names,
            metrics,
        }
    }

    /// Reports a full snapshot. Previously reported resources that are missing from it are reported as
    /// removed.
    pub(crate) async fn snapshot(
        &mut self,
        resources: impl IntoIterator<Item = Resource>,
    ) -> anyhow::Result<()> {
        let mut missing: HashSet<ResourceKey> = self.reported.keys().cloned().collect();
        let mut message = self.message();
        message.begins = !self.has_sent_snapshot;
        for resource in resources {
            if let Some(key) = &resource.key {
                missing.remove(key);
            }
            self.add(&mut message, resource).await?;
        }
        self.add_removed(&mut message, missing).await?;
        message.ends = !self.has_sent_snapshot;
        self.has_sent_snapshot = true;
        if !std::mem::take(&mut self.is_partial) {
            self.metrics.record_provider_recovery(&self.source);
        }
        self.send(message).await
    }

    /// Reports added, changed and removed resources.
    pub(crate) async fn changes(
        &mut self,
        resources: impl IntoIterator<Item = Resource>,
        gone: impl IntoIterator<Item = ResourceKey>,
    ) -> anyhow::Result<()> {
        let mut message = self.message();
        for resource in resources {
            self.add(&mut message, resource).await?;
        }
        self.add_removed(&mut message, gone).await?;
        self.send(message).await
    }

    /// Resolves the provider's current host names.
    pub(super) async fn look_up(&mut self, names: BTreeSet<String>) -> &HostNames {
        let unknown = self.host_names.look_up(names).await;
        if let Some(first) = unknown.first() {
            self.fail(&format!("failed to resolve {} host names, such as {first:?}", unknown.len()));
        }
        &self.host_names
    }

    /// Records an error that does not stop the provider.
    pub(crate) fn fail(&mut self, error: &str) {
        self.is_partial = true;
        if self.metrics.record_provider_error(&self.source, error) {
            tracing::warn!(source = self.source, error, "discovery provider partially failed; retrying");
        }
    }

    /// Adds a resource to the message, unless it is unchanged since the last report.
    async fn add(&mut self, message: &mut Resources, resource: Resource) -> anyhow::Result<()> {
        let hash = self.hash(&resource);
        let Some(key) = &resource.key else { return Ok(()) };
        if self.reported.get(key) == Some(&hash) {
            return Ok(());
        }
        self.reported.insert(key.clone(), hash);
        message.resources.push(resource);
        self.send_if_full(message).await
    }

    async fn add_removed(
        &mut self,
        message: &mut Resources,
        gone: impl IntoIterator<Item = ResourceKey>,
    ) -> anyhow::Result<()> {
        for key in gone {
            if self.reported.remove(&key).is_some() {
                message.gone.push(key);
                self.send_if_full(message).await?;
            }
        }
        Ok(())
    }

    fn message(&self) -> Resources {
        Resources { source: self.source.clone(), ..Default::default() }
    }

    async fn send_if_full(&self, message: &mut Resources) -> anyhow::Result<()> {
        if message.resources.len() + message.gone.len() < RESOURCES_PER_MESSAGE {
            return Ok(());
        }
        let next = self.message();
        self.send(std::mem::replace(message, next)).await
    }

    async fn send(&self, message: Resources) -> anyhow::Result<()> {
        let count = message.resources.len() + message.gone.len();
        if count == 0 && !message.begins && !message.ends {
            return Ok(());
        }
        self.metrics.record_provider_updates(&self.source, self.reported.len() as u64, count as u64);
        self.node.send(message).await.context("the connection to the node was closed")
    }

    fn hash(&self, resource: &Resource) -> u64 {
        let Resource { key, name, detail, parents, attributes, places, since } = resource;
        // Attributes are unordered.
        let attributes = attributes.iter().map(|pair| self.hasher.hash_one(pair));
        let attributes = attributes.fold(0, u64::wrapping_add);
        self.hasher.hash_one((key, name, detail, parents, attributes, places, since))
    }
}
