//! Checks of the agents that are connected to this node.

use std::{collections::BTreeMap, time::Duration};

use metaflow_actors::controller::{AgentSummary, AskedBy, SourceState};

use super::{Check, rules};
use crate::{
    clock,
    fleet::{clones, named},
    node::Parts,
};

/// A node that hangs must not delay the other checks for long.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// Hosts that have the same machine id.
pub(super) async fn machine_ids(parts: &Parts) -> Option<Check> {
    let running = parts.started().ok()?;
    // They have different agent IDs, so they are usually on different nodes.
    let gathered = running.fleet.agents_with_timeout(LIST_TIMEOUT).await.ok()?;
    Some(rules::machine_ids(&clones(&gathered.agents)))
}

/// Agents with a stuck thread, and those that restarted after a failure.
pub(super) async fn faults(parts: &Parts) -> Option<Check> {
    /// An agent that has been gone for longer has been removed, or has moved to another node.
    const SILENCE_MAX: Duration = Duration::from_secs(600);
    let mut agents = parts.started().ok()?.controller.agents().await.ok()?;
    agents.retain(|agent| !agent.fault.is_empty() && agent.silent_for.is_some_and(|time| time < SILENCE_MAX));
    let hosts: Vec<String> = agents.iter().map(|agent| agent.host.clone()).collect();
    Some(rules::agent_faults(&named(&hosts), &agents.first()?.fault))
}

/// Agents that have lost rows to damaged spool files since they started.
pub(super) async fn spools(parts: &Parts) -> Option<Check> {
    let agents = parts.started().ok()?.controller.agents().await.ok()?;
    let (mut hosts, mut rows) = (Vec::new(), 0u64);
    for agent in &agents {
        for (_, lost) in agent.losses.iter().filter(|loss| loss.0 == "spool_corrupt") {
            hosts.push(agent.host.clone());
            rows = rows.saturating_add(*lost);
        }
    }
    (rows > 0).then(|| {
        Check::warn(
            "agent spools",
            format!("{} lost {rows} rows in damaged or deleted spool files", named(&hosts)),
            "check the disk of the agent's data_dir, and exclude it from cleanup jobs; the rows cannot be \
             recovered, and the count resets when the agent restarts",
        )
    })
}

/// What names pods, services and the like, as far as it is the business of this node.
pub(super) async fn sources(parts: &Parts) -> Option<Vec<Check>> {
    let running = parts.started().ok()?;
    let sources = running.controller.sources().await.ok()?;
    let agents = running.controller.agents().await.ok()?;
    let mut checks = missing_sources(&agents, &sources);
    checks.extend(sources.into_iter().filter_map(|source| {
        let (agent_id, since) = match source.asked_by {
            AskedBy::OtherNode(_) => return None,
            AskedBy::Nobody => return Some(rules::source(&source.name, source.resources, None)),
            AskedBy::Agent(agent_id, since) => (agent_id, since),
        };
        let agent = agents.iter().find(|agent| agent.agent_id == agent_id)?;
        let error = agent.failing_sources.get(&source.name);
        let asking = rules::Asking {
            host: &agent.host,
            minutes: since.map(|since| clock::seconds().saturating_sub(since) / 60),
            error: error.map_or("", String::as_str),
        };
        Some(rules::source(&source.name, source.resources, Some(asking)))
    }));
    (!checks.is_empty()).then_some(checks)
}

/// Sources that agents are told to ask, and never could.
fn missing_sources(agents: &[AgentSummary], sources: &[SourceState]) -> Vec<Check> {
    let mut missing: BTreeMap<&str, (Vec<String>, &str)> = BTreeMap::new();
    for agent in agents {
        let failing = agent.failing_sources.iter();
        for (name, error) in failing.filter(|(name, _)| sources.iter().all(|source| source.name != **name)) {
            missing.entry(name).or_insert((Vec::new(), error)).0.push(agent.host.clone());
        }
    }
    missing
        .into_iter()
        .map(|(name, (hosts, error))| rules::missing_source(name, &named(&hosts), error))
        .collect()
}
