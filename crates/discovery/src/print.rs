//! `metaflow-agent discovery`: prints what this agent's discovery providers would report to a node.

use std::{io::Write, sync::Arc, time::Duration};

use anyhow::{Context as _, bail};
use metaflow_agent_config as config;
use metaflow_wire::{Hello, Resources};
use tokio::{sync::mpsc, time::timeout};

use super::{
    DiscoveryProviders, ProviderWatchers,
    json::{JsonResource, kind_name},
};
use crate::Metrics;

/// How long to wait for the next message from the providers.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Prints one line per discovered resource. With `follow`, keeps printing changes.
pub async fn print(out: &mut impl Write, config: &config::Sources, follow: bool) -> anyhow::Result<()> {
    let metrics = Arc::<Metrics>::default();
    let mut sources = DiscoveryProviders::find(config, Arc::clone(&metrics));
    sources.wait_for_initial_discovery().await;
    let mut hello = Hello::default();
    sources.fill_hello(&mut hello);
    let Hello { sources: names, machine, .. } = hello;
    if names.is_empty() && machine.is_none() {
        bail!("no discovery provider is available on this host{}", format_failures(&metrics));
    }
    if let Some(machine) = machine {
        writeln!(out, "{}", serde_json::to_string(&JsonResource::from(machine))?)?;
    }
    let (node, mut reported) = mpsc::channel(1);
    let mut task = ProviderWatchers::new(node);
    task.assign(&sources, &names);
    let mut pending = names.len();
    while pending > 0 || follow {
        let update = timeout(if follow { Duration::MAX } else { RESPONSE_TIMEOUT }, reported.recv()).await;
        let update = update.with_context(|| {
            format!("timed out waiting for discovery providers{}", format_failures(&metrics))
        })?;
        let Resources { resources, gone, ends, .. } =
            update.context("the discovery providers have stopped")?;
        for resource in resources {
            writeln!(out, "{}", serde_json::to_string(&JsonResource::from(resource))?)?;
        }
        for key in gone {
            writeln!(out, "{}", serde_json::json!({ "ended": kind_name(&key), "key": key.key }))?;
        }
        pending -= usize::from(ends);
    }
    Ok(())
}

/// Formats one line per failing provider.
fn format_failures(metrics: &Metrics) -> String {
    metrics.failing_providers().into_iter().map(|(source, error)| format!("\n{source}: {error}")).collect()
}
