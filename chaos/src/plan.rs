//! The schedule of a run: which faults happen and when. It depends only on the seed.

use std::fmt;

use crate::SeededRandom;

/// Size and duration of a run.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    pub nodes: usize,
    pub agents: u32,
    /// Time from the first fault to the end of the last.
    pub faults_ms: u64,
    /// Maximum duration of a single fault.
    pub fault_ms_max: u64,
}

impl Size {
    /// Small enough for the regular test suite.
    pub const SMALL: Self = Self { nodes: 3, agents: 6, faults_ms: 12_000, fault_ms_max: 5_000 };
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// The node is killed with SIGKILL and restarted.
    Kill { node: usize },
    /// The node is paused with SIGSTOP and resumed with SIGCONT.
    Stop { node: usize },
    /// The node is partitioned from everything else.
    Isolate { node: usize },
    /// These nodes and one group of agents are partitioned from all other nodes and agents.
    Split { nodes: Vec<usize> },
    /// Packets from one node to another are dropped. The other direction works.
    OneWay { from: usize, to: usize },
    /// One group of agents cannot reach a node.
    AgentsCut { agents: usize, node: usize },
    /// A node and the ClickHouse server cannot reach each other.
    StoreCut { node: usize },
    /// The ClickHouse server is paused with SIGSTOP.
    StoreStop,
    /// The ClickHouse server is killed with SIGKILL and restarted.
    StoreKill,
    /// ClickHouse executes the next inserts, but their responses are lost.
    ResponsesLost { inserts: u32 },
    /// The disk with a node's WAL and dictionary is full.
    DiskFull { node: usize },
    /// A node's wall clock is off by this many seconds.
    Clock { node: usize, seconds: i64 },
    /// A second node starts with the same node ID as this one, but with its own disk and address. It gets
    /// SIGTERM when the fault ends.
    Twin { node: usize },
}

impl Fault {
    /// A short label for grouping results by kind of fault.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Kill { .. } => "kill",
            Self::Stop { .. } => "stop",
            Self::Isolate { .. } => "isolate",
            Self::Split { .. } => "split",
            Self::OneWay { .. } => "one way",
            Self::AgentsCut { .. } => "agents cut",
            Self::StoreCut { .. } => "store cut",
            Self::StoreStop => "store stopped",
            Self::StoreKill => "store killed",
            Self::ResponsesLost { .. } => "responses lost",
            Self::DiskFull { .. } => "disk full",
            Self::Clock { .. } => "clock",
            Self::Twin { .. } => "twin",
        }
    }

    /// The resource that the fault needs exclusively, since two concurrent faults on one process would undo
    /// each other.
    fn exclusive_resource(&self) -> Option<ExclusiveResource> {
        Some(match self {
            Self::Kill { node } | Self::Stop { node } => ExclusiveResource::Process(*node),
            Self::StoreStop | Self::StoreKill => ExclusiveResource::Store,
            Self::DiskFull { node } => ExclusiveResource::Disk(*node),
            Self::Clock { node, .. } => ExclusiveResource::Clock(*node),
            Self::Twin { .. } => ExclusiveResource::Twin,
            Self::Isolate { .. }
            | Self::Split { .. }
            | Self::OneWay { .. }
            | Self::AgentsCut { .. }
            | Self::StoreCut { .. }
            | Self::ResponsesLost { .. } => return None,
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExclusiveResource {
    Process(usize),
    Store,
    Disk(usize),
    Clock(usize),
    Twin,
}

/// A fault with its start and end times, relative to the start of the run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    pub begins_ms: u64,
    pub ends_ms: u64,
    pub fault: Fault,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    pub seed: u64,
    pub nodes: usize,
    pub agents: u32,
    /// Sorted by start time.
    pub steps: Vec<Step>,
}

/// Number of network namespaces that the agents are spread over.
pub const AGENT_GROUPS: usize = 2;

/// Generates the schedule for a seed.
pub fn plan(seed: u64, size: Size) -> Plan {
    let mut random = SeededRandom::with_seed(seed);
    let mut steps: Vec<Step> = Vec::new();
    let mut begins_ms = 0;
    loop {
        begins_ms += random.between(100..2_500);
        let ends_ms = begins_ms + random.between(500..size.fault_ms_max);
        if ends_ms > size.faults_ms {
            return Plan { seed, nodes: size.nodes, agents: size.agents, steps };
        }
        let fault = random_fault(&mut random, size.nodes);
        let need = fault.exclusive_resource();
        let is_free = need.is_none()
            || steps
                .iter()
                .all(|other| other.ends_ms + 500 < begins_ms || other.fault.exclusive_resource() != need);
        if is_free {
            steps.push(Step { begins_ms, ends_ms, fault });
        }
    }
}

fn random_fault(random: &mut SeededRandom, nodes: usize) -> Fault {
    let node = random.index(nodes);
    let other = (node + 1 + random.index(nodes - 1)) % nodes;
    match random.between(0..15) {
        0 | 1 => Fault::Kill { node },
        2 | 3 => Fault::Stop { node },
        4 => Fault::Isolate { node },
        5 => Fault::Split { nodes: if nodes > 3 { vec![node, other] } else { vec![node] } },
        6 | 7 => Fault::OneWay { from: node, to: other },
        8 => Fault::AgentsCut { agents: random.index(AGENT_GROUPS), node },
        9 => Fault::DiskFull { node },
        10 => {
            let seconds = i64::try_from(random.between(5..7_200)).unwrap_or(0);
            Fault::Clock { node, seconds: if random.between(0..2) == 0 { -seconds } else { seconds } }
        }
        11 => Fault::StoreStop,
        12 => Fault::StoreKill,
        13 => Fault::Twin { node },
        _ if random.between(0..3) == 0 => Fault::StoreCut { node },
        _ => Fault::ResponsesLost { inserts: u32::try_from(random.between(1..6)).unwrap_or(1) },
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, nodes, agents, steps } = self;
        writeln!(f, "seed {seed}: {nodes} nodes, {agents} agents")?;
        for Step { begins_ms, ends_ms, fault } in steps {
            writeln!(f, "  {:6.1} s to {:5.1} s  {fault:?}", *begins_ms as f64 / 1e3, *ends_ms as f64 / 1e3)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn plan_is_determined_by_its_seed() {
        assert_eq!(plan(7, Size::SMALL), plan(7, Size::SMALL));
        assert_ne!(plan(7, Size::SMALL).steps, plan(8, Size::SMALL).steps);
    }

    #[test]
    fn every_fault_occurs_and_none_overlap_on_one_process() {
        let mut kinds = BTreeSet::new();
        for seed in 0..500 {
            let Plan { steps, .. } = plan(seed, Size::SMALL);
            for (index, step) in steps.iter().enumerate() {
                kinds.insert(step.fault.kind());
                assert!(step.begins_ms < step.ends_ms && step.ends_ms <= Size::SMALL.faults_ms);
                let clashes = |other: &&Step| {
                    other.fault.exclusive_resource() == step.fault.exclusive_resource()
                        && other.ends_ms >= step.begins_ms
                };
                let clash = steps[..index].iter().find(clashes);
                assert!(
                    clash.is_none() || step.fault.exclusive_resource().is_none(),
                    "{step:?} and {clash:?}"
                );
            }
        }
        assert_eq!(kinds.len(), 13, "{kinds:?}");
    }
}
