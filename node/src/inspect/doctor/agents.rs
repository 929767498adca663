//! Checks on the agents connected to this node.

use std::{collections::BTreeMap, time::Duration};

use metaflow_actors::controller::{AgentSummary, Assignee, Controller, ProviderState};
use metaflow_actors::metadata::records::revisions;
use metaflow_api::agents::{Agent, AgentStatus, GapReason};

use super::{Check, rules};
use crate::clock;
use crate::cluster::fleet::{Fleet, clones, format_hosts};
use crate::inspect::AGENT_LIST_TIMEOUT;
use crate::monitoring::offenses::Offenses;

/// Checks for silent agents, shared machine IDs and gaps, which need the agents of all nodes.
pub(super) async fn fleet(fleet: &Fleet, uptime: Duration, has_dead_nodes: bool) -> Vec<Check> {
    let Ok(gathered) = fleet.agents_with_timeout(AGENT_LIST_TIMEOUT).await else { return vec![] };
    let mut checks = vec![
        rules::silent_agents(gathered.describe_silent(&fleet.registry.groups(), uptime, has_dead_nodes)),
        rules::machine_ids(&clones(&gathered.agents)),
        gaps(&gathered.agents, clock::seconds()),
    ];
    checks.extend(concurrent_changes(fleet));
    checks.extend(plugins(&gathered.agents));
    checks
}

/// The addresses whose connections to the port for agents were refused.
pub(super) fn refused(offenses: &Offenses) -> Option<Check> {
    let (addresses, list) = offenses.recent()?;
    Some(Check::warn(
        "refused agents",
        format!("refused gRPC connections from {addresses} address(es) in the last hour: {list}"),
        "read the agent's log on that host, and check [tls] and token_file in its configuration",
    ))
}

/// Changes of groups and objectives that were overwritten.
fn concurrent_changes(fleet: &Fleet) -> Option<Check> {
    let overwritten = revisions::all_overwritten(&fleet.dictionary.records().settings().borrow(), "");
    let advice = "make the change again, or set the group or objective as it is now to dismiss this";
    (!overwritten.is_empty()).then(|| Check::warn("concurrent changes", overwritten.join("; "), advice))
}

/// One warning for each plugin that is not running on all of its agents.
fn plugins(agents: &[Agent]) -> impl Iterator<Item = Check> {
    /// Agents choose the names, so there could be any number.
    const WARNINGS_MAX: usize = 32;
    let mut failing: BTreeMap<&str, (Vec<String>, &str)> = BTreeMap::new();
    for agent in agents.iter().filter(|agent| agent.status != AgentStatus::Silent) {
        for (name, problem) in &agent.plugin_problems {
            failing.entry(name).or_insert((Vec::new(), problem)).0.push(agent.host.clone());
        }
    }
    failing.into_iter().take(WARNINGS_MAX).map(|(name, (hosts, problem))| {
        Check::warn(
            "plugins",
            format!("{name} on {}: {problem}", format_hosts(&hosts)),
            "try the module on a capture with `metaflow-agent replay --plugin`, then replace or remove it; a \
             disabled module also starts again when its agent restarts",
        )
    })
}

/// Gaps that ended in the last hour. Orderly restarts are routine, so only crashes are a warning.
fn gaps(agents: &[Agent], now: u32) -> Check {
    const NAME: &str = "data gaps";
    let describe = |reason: GapReason| {
        let is_recent = |agent: &&Agent| agent.gap_end.is_some_and(|end| now.saturating_sub(end) < 3_600);
        let recent = || agents.iter().filter(is_recent).filter(|agent| agent.gap_reason == reason);
        let longest = recent().filter_map(|agent| agent.gap_seconds).max()?;
        let hosts: Vec<String> = recent().map(|agent| agent.host.clone()).collect();
        Some(format!("{}: up to {longest} s after an agent {reason}", format_hosts(&hosts)))
    };
    match (describe(GapReason::Crash), describe(GapReason::Restart)) {
        (None, None) => Check::ok(NAME, "no agent restarted in the last hour"),
        (None, Some(restarts)) => Check::ok(NAME, restarts),
        (Some(crashes), restarts) => Check::warn(
            NAME,
            [crashes].into_iter().chain(restarts).collect::<Vec<_>>().join("; "),
            "find out why the agent was killed or its host failed; to list all gaps, query process_event for \
             event_type LIKE 'agent_%'",
        ),
    }
}

/// Agents with a stuck thread or without a ready node in their region, and those that restarted after a
/// failure.
pub(super) async fn faults(controller: &Controller) -> Option<Check> {
    /// An agent that has been gone for longer has been removed, or has moved to another node.
    const SILENCE_MAX: Duration = Duration::from_secs(600);
    /// The advice says how to list the others.
    const FAULTS_MAX: usize = 5;
    let mut agents = controller.agents().await.ok()?;
    agents.retain(|agent| {
        !agent.fault.is_empty() && agent.last_seen_ago.is_some_and(|time| time < SILENCE_MAX)
    });
    let mut by_fault: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for agent in agents {
        by_fault.entry(agent.fault).or_default().push(agent.host);
    }
    let shown = by_fault.iter().take(FAULTS_MAX);
    let faults: Vec<_> = shown.map(|(fault, hosts)| format!("{}: {fault}", format_hosts(hosts))).collect();
    (!faults.is_empty()).then(|| rules::agent_faults(faults.join("; ")))
}

/// Agents that have lost rows to damaged spool files since they started.
pub(super) async fn spools(controller: &Controller) -> Option<Check> {
    let agents = controller.agents().await.ok()?;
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
            format!("{} lost {rows} rows in damaged or deleted spool files", format_hosts(&hosts)),
            "check the disk of the agent's data_dir, and exclude it from cleanup jobs; the rows cannot be \
             recovered, and the count resets when the agent restarts",
        )
    })
}

/// Agents whose receivers are rejecting items. Their latest error names the sender.
pub(super) async fn receivers(controller: &Controller) -> Option<Check> {
    let mut agents = controller.agents().await.ok()?;
    agents.retain(|agent| {
        !agent.recent_loss.is_empty()
            && agent.losses.iter().any(|loss| loss.0 == "telemetry_rejected" && loss.1 > 0)
    });
    let hosts: Vec<String> = agents.iter().map(|agent| agent.host.clone()).collect();
    let AgentSummary { host, last_error, .. } = agents.first()?;
    Some(Check::warn(
        "agent receivers",
        format!("{} rejected telemetry; on {host}: {last_error}", format_hosts(&hosts)),
        "read the responses in the senders' logs; `metaflow ctl agent show HOST` names each agent's sender",
    ))
}

/// Checks the discovery providers that this node is responsible for.
pub(super) async fn sources(controller: &Controller) -> Option<Vec<Check>> {
    let sources = controller.sources().await.ok()?;
    let agents = controller.agents().await.ok()?;
    let mut checks = missing_sources(&agents, &sources);
    checks.extend(sources.into_iter().filter_map(|source| {
        let (agent_id, since) = match source.assignee {
            Assignee::OtherNode(_) => return None,
            Assignee::Nobody => return Some(rules::source(&source.name, source.resources, None)),
            Assignee::Agent(agent_id, since) => (agent_id, since),
        };
        let agent = agents.iter().find(|agent| agent.agent_id == agent_id)?;
        let error = agent.failing_sources.get(&source.name);
        let watcher = rules::ProviderWatcher {
            host: &agent.host,
            minutes: since.map(|since| clock::seconds().saturating_sub(since) / 60),
            error: error.map_or("", String::as_str),
        };
        Some(rules::source(&source.name, source.resources, Some(watcher)))
    }));
    (!checks.is_empty()).then_some(checks)
}

/// Discovery providers that agents are configured with but have never reached.
fn missing_sources(agents: &[AgentSummary], sources: &[ProviderState]) -> Vec<Check> {
    let mut missing: BTreeMap<&str, (Vec<String>, &str)> = BTreeMap::new();
    for agent in agents {
        let failing = agent.failing_sources.iter();
        for (name, error) in failing.filter(|(name, _)| sources.iter().all(|source| source.name != **name)) {
            missing.entry(name).or_insert((Vec::new(), error)).0.push(agent.host.clone());
        }
    }
    missing
        .into_iter()
        .map(|(name, (hosts, error))| rules::missing_source(name, &format_hosts(&hosts), error))
        .collect()
}
