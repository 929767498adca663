//! Tasks that watch discovery providers on behalf of the connected node.

use std::{collections::HashMap, sync::Arc, time::Instant};

use backon::BackoffBuilder as _;
use metaflow_wire::Resources;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use super::{BACKOFF, BACKOFF_MAX, DiscoveryProvider, DiscoveryProviders, Report, error_chain};
use crate::Metrics;

/// One task per provider assigned to this agent. The tasks are tied to a connection: another node may not
/// have the resources sent on this one, so it receives everything again.
pub struct ProviderWatchers {
    node: mpsc::Sender<Resources>,
    tasks: HashMap<String, AbortOnDropHandle<()>>,
}

impl ProviderWatchers {
    pub fn new(node: mpsc::Sender<Resources>) -> Self {
        Self { node, tasks: HashMap::new() }
    }

    /// Sets the providers to watch, stopping all others.
    pub fn assign(&mut self, sources: &DiscoveryProviders, names: &[String]) {
        self.tasks.retain(|name, _| names.contains(name));
        for name in names {
            let Some(source) = sources.get(name) else { continue };
            self.tasks.entry(name.clone()).or_insert_with(|| {
                tracing::info!(source = name, "watching discovery provider");
                let report = Report::new(name.clone(), self.node.clone(), Arc::clone(&sources.metrics));
                let task = watch_with_retry(source, report, Arc::clone(&sources.metrics));
                AbortOnDropHandle::new(tokio::spawn(task))
            });
        }
    }
}

async fn watch_with_retry(source: Arc<dyn DiscoveryProvider>, mut report: Report, metrics: Arc<Metrics>) {
    let mut backoff = BACKOFF.build();
    loop {
        let began = Instant::now();
        let Err(error) = source.watch(&mut report).await;
        let error = error_chain(&error);
        tracing::warn!(source = source.name(), error, "failed to query discovery provider; retrying");
        metrics.record_provider_error(source.name(), &error);
        if began.elapsed() > BACKOFF_MAX {
            backoff = BACKOFF.build();
        }
        tokio::time::sleep(backoff.next().unwrap_or(BACKOFF_MAX)).await;
    }
}
