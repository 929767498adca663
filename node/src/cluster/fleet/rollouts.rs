//! Monitors rollouts and stops those whose agents report problems.
//!
//! Only the live node with the lowest ID does this. It is harmless if two nodes both take the role, because
//! they reach about the same result.

use std::{collections::HashMap, time::Duration};

use metaflow_actors::controller::groups::{Change, RolloutMonitor, Sample, Verdict};
use metaflow_api::agents::{AgentStatus, ConfigState};

use super::{Agent, Fleet};
use crate::clock;

/// Time between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

impl Fleet {
    /// Checks the rollouts until the task is aborted.
    pub(crate) async fn watch_rollouts(self) {
        let mut judges: HashMap<(String, u64), RolloutMonitor> = HashMap::new();
        let mut ticker = tokio::time::interval(CHECK_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticker.tick().await;
            let active_rollouts = self.active_rollouts();
            judges.retain(|rollout, _| active_rollouts.contains(rollout));
            if active_rollouts.is_empty() || self.peers.others().iter().any(|(node, _)| *node < self.own) {
                continue;
            }
            let Ok(gathered) = self.agents().await else { continue };
            for (group, version) in active_rollouts {
                let samples = samples(&gathered.agents, &group, version, |agent| {
                    self.registry.groups().is_within(&agent.group, &group)
                });
                let judge = judges.entry((group.clone(), version)).or_default();
                if let Verdict::Stop(reason) = judge.evaluate(clock::seconds().into(), &samples) {
                    tracing::warn!(
                        group,
                        version,
                        reason,
                        "stopping a rollout because its agents report problems; they revert to the previous \
                         configuration"
                    );
                    if let Err(error) = self.change(Change::Stop { group, version, reason }, false).await {
                        tracing::warn!(%error, "failed to stop the rollout");
                    }
                }
            }
        }
    }

    /// Groups with an active rollout, and the version being rolled out.
    fn active_rollouts(&self) -> Vec<(String, u64)> {
        let groups = self.registry.groups();
        let running = groups.iter().filter_map(|(name, group)| {
            let rollout = group.rollout.as_ref().filter(|rollout| rollout.stopped.is_none())?;
            Some((name.clone(), rollout.version))
        });
        running.collect()
    }
}

fn samples(agents: &[Agent], group: &str, version: u64, is_within: impl Fn(&Agent) -> bool) -> Vec<Sample> {
    let of_group = agents.iter().filter(|agent| is_within(agent));
    of_group
        .map(|agent| {
            // An agent disabled by an operator or by the new version itself drops everything, which does not
            // indicate a problem.
            let is_off = agent.status == AgentStatus::Disabled;
            let is_applied =
                !is_off && matches!(agent.config_state, ConfigState::Applied | ConfigState::Restart);
            let rejected = (agent.config_state == ConfigState::Refused).then(|| agent.config_error.clone());
            Sample {
                agent_id: agent.agent_id,
                is_new: agent.rollouts.iter().any(|trial| trial.0 == group && trial.1 == version),
                is_applied,
                rejected,
                is_shedding: agent.shedding > 0,
                lost_rows: agent.lost_rows,
                node: agent.node_id,
                connections: agent.connections,
                silent_seconds: agent.silent_seconds.unwrap_or(u64::MAX),
            }
        })
        .collect()
}
