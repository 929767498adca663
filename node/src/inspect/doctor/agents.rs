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
