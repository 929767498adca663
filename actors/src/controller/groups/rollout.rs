//! Rollout health checks: compares agents on the new version with the rest of their group. No I/O.

use std::collections::HashMap;

/// Consecutive failed checks required to stop a rollout, so that a brief blip does not.
const FAILED_CHECKS_TO_STOP: u32 = 2;
/// Difference, in percentage points of agents, at which a problem is attributed to the new version rather
/// than chance.
const SIGNIFICANT_PERCENT: f64 = 10.0;
/// Row loss thresholds for the new version: in rows per second per agent, and as a multiple of the other
/// agents' loss.
const LOST_ROWS_PER_SECOND: f64 = 10.0;
const LOST_ROWS_FACTOR: f64 = 2.0;
/// An agent not seen for this long counts as unresponsive; heartbeats arrive every second.
const SILENT_SECONDS: u64 = 10;

/// One agent's state at one check.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Sample {
    pub agent_id: u32,
    /// Whether it is part of the rollout rather than on the current version.
    pub is_new: bool,
    /// Whether it has applied its desired version.
    pub is_applied: bool,
    /// The error, if it rejected the configuration.
    pub rejected: Option<String>,
    pub is_shedding: bool,
    /// Rows lost since the agent started.
    pub lost_rows: u64,
    /// The node that it is connected to, and its connection count on that node.
    pub node: u16,
    pub connections: u64,
    pub silent_seconds: u64,
}

/// The result of a check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Continue,
    /// The rollout must stop, for this reason.
    Stop(String),
}

/// Evaluates a rollout against each agent's state at its start.
#[derive(Debug, Default)]
pub struct RolloutMonitor {
    known: HashMap<u32, AgentBaseline>,
    began: Option<u64>,
    failed_checks: u32,
}

#[derive(Debug)]
struct AgentBaseline {
    /// Rows lost as of the first check.
    lost_rows: u64,
    /// Node and connection count as of the last check.
    node: u16,
    connections: u64,
    /// Connections to any node since the first check.
    reconnected: u64,
}

/// Totals over a set of agents, for computing averages.
#[derive(Debug, Default)]
struct Health {
    agents: f64,
    silent: f64,
    shedding: f64,
    reconnected: f64,
    lost_rows: f64,
}

impl RolloutMonitor {
    /// Checks all agents of a group. `now` is in seconds from any fixed point.
    pub fn evaluate(&mut self, now: u64, samples: &[Sample]) -> Verdict {
        let seconds = now.saturating_sub(*self.began.get_or_insert(now)).max(1) as f64;
        let problem = self.problem(samples, seconds);
        self.failed_checks = if problem.is_some() { self.failed_checks + 1 } else { 0 };
        match problem {
            Some(reason) if self.failed_checks >= FAILED_CHECKS_TO_STOP => Verdict::Stop(reason),
            _ => Verdict::Continue,
        }
    }

    fn problem(&mut self, samples: &[Sample], seconds: f64) -> Option<String> {
        // Only agents that run a version count toward its health. One that went silent was running it at an
        // earlier check.
        let mut health = [Health::default(), Health::default()];
        let (mut refusals, mut targeted) = (0_u32, 0_u32);
        let mut rejected = None;
        for sample in samples {
            if sample.is_new {
                targeted += 1;
                refusals += u32::from(sample.rejected.is_some());
                rejected = rejected.or(sample.rejected.as_ref());
            }
            if sample.is_applied {
                let Sample { lost_rows, node, connections, .. } = *sample;
                let first = AgentBaseline { lost_rows, node, connections, reconnected: 0 };
                let known = self.known.entry(sample.agent_id).or_insert(first);
                // Connection counts are per node.
                let made = if known.node == node { connections.saturating_sub(known.connections) } else { 1 };
                known.reconnected += made;
                (known.node, known.connections) = (node, connections);
                health[usize::from(sample.is_new)].add(sample, known, seconds);
            }
        }
        if let Some(reason) = rejected
            && f64::from(refusals) * 100.0 >= SIGNIFICANT_PERCENT * f64::from(targeted)
        {
            return Some(format!("{refusals} of {targeted} agents rejected it: {reason}"));
        }
        let [rest, new] = health;
        if new.agents == 0.0 {
            return None;
        }
        let shares = [
            ("are unresponsive", new.silent, rest.silent),
            ("shed load", new.shedding, rest.shedding),
            ("lost their connection", new.reconnected, rest.reconnected),
        ];
        for (what, of_new, of_rest) in shares {
            let (with, without) = (of_new / new.agents * 100.0, of_rest / rest.agents.max(1.0) * 100.0);
            if with - without >= SIGNIFICANT_PERCENT {
                return Some(format!(
                    "{with:.0} % of its {} agents {what}, {without:.0} % of the others",
                    new.agents
                ));
            }
        }
        let (with, without) = (new.lost_rows / new.agents, rest.lost_rows / rest.agents.max(1.0));
        (with >= LOST_ROWS_PER_SECOND && with >= without * LOST_ROWS_FACTOR)
            .then(|| format!("its agents each lose {with:.0} rows per second, the others {without:.0}"))
    }
}

impl Health {
    fn add(&mut self, sample: &Sample, known: &AgentBaseline, seconds: f64) {
        self.agents += 1.0;
        self.silent += f64::from(u8::from(sample.silent_seconds >= SILENT_SECONDS));
        self.shedding += f64::from(u8::from(sample.is_shedding));
        // One reconnect may just be a move to another node; more indicate a problem.
        self.reconnected += f64::from(u8::from(known.reconnected >= 2));
        self.lost_rows += sample.lost_rows.saturating_sub(known.lost_rows) as f64 / seconds;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ten agents on each version; `change` sets up the test case.
    fn samples(change: impl Fn(usize, &mut Sample)) -> Vec<Sample> {
        (0..20)
            .map(|at| {
                let is_new = at < 10;
                let agent_id = u32::try_from(at).unwrap();
                let mut sample = Sample { agent_id, is_new, is_applied: true, ..Sample::default() };
                change(at, &mut sample);
                sample
            })
            .collect()
    }

    fn check(change: impl Fn(usize, &mut Sample), part: Option<&str>) {
        let mut monitor = RolloutMonitor::default();
        assert_eq!(monitor.evaluate(100, &samples(|_, _| {})), Verdict::Continue);
        assert_eq!(
            monitor.evaluate(105, &samples(&change)),
            Verdict::Continue,
            "one failed check is not enough"
        );
        match (monitor.evaluate(110, &samples(&change)), part) {
            (Verdict::Continue, None) => {}
            (Verdict::Stop(reason), Some(part)) => assert!(reason.contains(part), "{reason}"),
            (verdict, part) => panic!("{verdict:?}, expected {part:?}"),
        }
    }

    #[test]
    fn only_problems_specific_to_the_new_version_stop_it() {
        check(|_, _| {}, None);
        check(|at, sample| sample.is_shedding = at == 0, Some("10 % of its 10 agents shed load, 0 %"));
        check(|at, sample| sample.is_shedding = at % 2 == 0, None);
        check(
            |at, sample| sample.silent_seconds = if at < 3 { 30 } else { 1 },
            Some("30 % of its 10 agents are unresponsive"),
        );
        check(|_, sample| sample.silent_seconds = 30, None);
        check(|at, sample| sample.connections = if at < 10 { 5 } else { 0 }, Some("lost their connection"));
        check(|_, sample| sample.connections = 1, None);
        // It moved to a node that it had been connected to before.
        check(|at, sample| (sample.node, sample.connections) = if at < 10 { (2, 7) } else { (0, 0) }, None);
        check(
            |at, sample| sample.lost_rows = if at < 10 { 1_000 } else { 0 },
            Some("lose 100 rows per second"),
        );
        check(|_, sample| sample.lost_rows = 1_000, None);
        check(|at, sample| sample.lost_rows = if at < 10 { 40 } else { 0 }, None);
        check(
            |at, sample| {
                if at == 3 {
                    (sample.is_applied, sample.rejected) = (false, Some("limits.cpu: unknown".to_owned()));
                }
            },
            Some("1 of 10 agents rejected it: limits.cpu"),
        );
    }

    #[test]
    fn pending_agents_and_earlier_losses_are_ignored() {
        let mut monitor = RolloutMonitor::default();
        let waiting = samples(|at, sample| (sample.is_applied, sample.is_shedding) = (at >= 10, at < 10));
        let lost = samples(|_, sample| sample.lost_rows = 1_000_000);
        for now in 0..5 {
            assert_eq!(monitor.evaluate(now, &waiting), Verdict::Continue);
        }
        for now in 5..9 {
            let without_rest: Vec<Sample> = lost.iter().filter(|sample| sample.is_new).cloned().collect();
            assert_eq!(monitor.evaluate(now, &without_rest), Verdict::Continue);
        }
    }

    #[test]
    fn transient_problems_are_ignored() {
        let mut monitor = RolloutMonitor::default();
        let bad = samples(|at, sample| sample.is_shedding = at < 10);
        for now in 0..6 {
            let evaluate = if now % 2 == 0 { samples(|_, _| {}) } else { bad.clone() };
            assert_eq!(monitor.evaluate(now, &evaluate), Verdict::Continue);
        }
    }
}
