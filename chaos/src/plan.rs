//! The schedule of a run: which faults happen and when. It depends only on the seed.

use std::fmt;

use metaflow_testkit::Random;

/// Size and duration of a run.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    pub nodes: usize,
    /// Agents that send synthetic rows.
    pub agents: u32,
    /// Hosts with a real agent and HTTP traffic. A run has either these or synthetic agents.
    pub hosts: usize,
    /// One or two. Nodes and hosts are dealt out to them in turn.
    pub regions: usize,
    /// Whether the first region has two shards of two servers, or an only region has one; see
    /// [`Plan::servers_of`].
    pub is_mirrored: bool,
    /// Time from the first fault to the end of the last.
    pub faults_ms: u64,
    /// Maximum duration of a single fault.
    pub fault_ms_max: u64,
}

impl Size {
    /// Small enough for the regular test suite.
    pub const SMALL: Self = Self {
        nodes: 3,
        agents: 6,
        hosts: 0,
        regions: 1,
        is_mirrored: false,
        faults_ms: 12_000,
        fault_ms_max: 5_000,
    };
    /// For real traffic. Faults last long enough for nodes and agents to be presumed dead.
    pub const TRAFFIC: Self = Self {
        nodes: 4,
        agents: 0,
        hosts: 4,
        regions: 2,
        is_mirrored: false,
        faults_ms: 90_000,
        fault_ms_max: 25_000,
    };
    /// Two nodes for each of the first region's shards, and one for the other region.
    pub const MIRRORED: Self = Self { nodes: 5, is_mirrored: true, faults_ms: 240_000, ..Self::TRAFFIC };
    /// One pair of mirrors under synthetic agents, which two cores can run.
    pub const PAIR: Self = Self { nodes: 2, agents: 4, is_mirrored: true, faults_ms: 60_000, ..Self::SMALL };
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// The node is killed with SIGKILL and restarted.
    Kill { node: usize },
    /// The node is stopped with SIGTERM, as in an upgrade. The fault lasts until it is ready again.
    Restart { node: usize },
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
    /// A node receives the batches of one group of agents, but its responses are dropped.
    AcksLost { agents: usize, node: usize },
    /// A node and the ClickHouse server cannot reach each other.
    StoreCut { node: usize },
    /// A ClickHouse server is paused with SIGSTOP. The first of each region has the region's number.
    StoreStop { server: usize },
    /// A ClickHouse server is killed with SIGKILL and restarted.
    StoreKill { server: usize },
    /// A ClickHouse server is partitioned from everything else.
    StoreIsolate { server: usize },
    /// A ClickHouse server is killed and restarted without its data, once the other of its shard is complete.
    StoreWipe { server: usize },
    /// Likewise, but it returns with the disk that it had after its last [`Self::StoreKill`], if it had one.
    StoreRevert { server: usize },
    /// The node is killed and restarted without its WAL and dictionary.
    Wipe { node: usize },
    /// ClickHouse executes the next inserts, but their responses are lost.
    ResponsesLost { inserts: u32 },
    /// The disk with a node's WAL and dictionary is full.
    DiskFull { node: usize },
    /// A node's wall clock is off by this many seconds.
    Clock { node: usize, seconds: i64 },
    /// A second node starts with the same node ID as this one, but with its own disk and address. It gets
    /// SIGTERM when the fault ends.
    Twin { node: usize },
    /// No other node receives this node's packets. It still receives theirs, and reaches agents and
    /// ClickHouse.
    Unheard { node: usize },
    /// A host cannot reach any node. Its requests continue.
    HostCut { host: usize },
    /// A host cannot reach the nodes of its own region.
    HomeCut { host: usize },
    /// A host's agent is stopped with SIGTERM and restarted.
    AgentRestart { host: usize },
    /// A host's agent is killed with SIGKILL and restarted.
    AgentKill { host: usize },
    /// The regions are partitioned. Unless `requests_too`, hosts still reach each other by another route.
    WanCut { requests_too: bool },
    /// Packets between the regions take this long in each direction. With one region, this applies to the
    /// packets of the last node.
    WanDelay { milliseconds: u64 },
}

impl Fault {
    /// A short label for grouping results by kind of fault.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Kill { .. } => "kill",
            Self::Restart { .. } => "restart",
            Self::Stop { .. } => "stop",
            Self::Isolate { .. } => "isolate",
            Self::Split { .. } => "split",
            Self::OneWay { .. } => "one way",
            Self::AgentsCut { .. } => "agents cut",
            Self::AcksLost { .. } => "acks lost",
            Self::StoreCut { .. } => "store cut",
            Self::StoreStop { .. } => "store stopped",
            Self::StoreKill { .. } => "store killed",
            Self::StoreIsolate { .. } => "store isolated",
            Self::StoreWipe { .. } => "store wiped",
            Self::StoreRevert { .. } => "store reverted",
            Self::Wipe { .. } => "wipe",
            Self::ResponsesLost { .. } => "responses lost",
            Self::DiskFull { .. } => "disk full",
            Self::Clock { .. } => "clock",
            Self::Twin { .. } => "twin",
            Self::Unheard { .. } => "unheard",
            Self::HostCut { .. } => "host cut",
            Self::HomeCut { .. } => "home cut",
            Self::AgentRestart { .. } => "agent restarted",
            Self::AgentKill { .. } => "agent killed",
            Self::WanCut { .. } => "WAN cut",
            Self::WanDelay { .. } => "WAN delay",
        }
    }

    /// Whether the fault may keep a region from working by itself.
    pub(crate) fn is_in_region(&self, plan: &Plan, region: usize) -> bool {
        match self {
            Self::WanCut { .. } | Self::WanDelay { .. } => false,
            Self::StoreStop { server } | Self::StoreKill { server } => *server == region,
            Self::Kill { node: number }
            | Self::Restart { node: number }
            | Self::Stop { node: number }
            | Self::Isolate { node: number }
            | Self::StoreCut { node: number }
            | Self::Unheard { node: number }
            | Self::OneWay { from: number, .. }
            | Self::HostCut { host: number }
            | Self::HomeCut { host: number }
            | Self::AgentRestart { host: number }
            | Self::AgentKill { host: number } => plan.region_of(*number) == region,
            _ => true,
        }
    }

    /// The resource that the fault needs exclusively, since two concurrent faults on one process would undo
    /// each other.
    fn exclusive_resource(&self, Size { is_mirrored, regions, .. }: Size) -> Option<ExclusiveResource> {
        Some(match self {
            Self::Kill { .. } | Self::Stop { .. } | Self::Isolate { .. } | Self::Wipe { .. }
                if is_mirrored =>
            {
                ExclusiveResource::Process(0)
            }
            Self::Kill { node } | Self::Restart { node } | Self::Stop { node } | Self::Wipe { node } => {
                ExclusiveResource::Process(*node)
            }
            Self::StoreStop { server }
            | Self::StoreKill { server }
            | Self::StoreIsolate { server }
            | Self::StoreWipe { server }
            | Self::StoreRevert { server } => {
                ExclusiveResource::Store(if regions == 1 { 0 } else { MIRRORED_SHARDS[*server] })
            }
            Self::AgentRestart { host } | Self::AgentKill { host } => ExclusiveResource::Agent(*host),
            Self::WanCut { .. } => ExclusiveResource::WanCut,
            Self::WanDelay { .. } => ExclusiveResource::WanDelay,
            Self::DiskFull { node } => ExclusiveResource::Disk(*node),
            Self::Clock { node, .. } => ExclusiveResource::Clock(*node),
            Self::Twin { .. } => ExclusiveResource::Twin,
            Self::Isolate { .. }
            | Self::Split { .. }
            | Self::OneWay { .. }
            | Self::AgentsCut { .. }
            | Self::AcksLost { .. }
            | Self::StoreCut { .. }
            | Self::Unheard { .. }
            | Self::HostCut { .. }
            | Self::HomeCut { .. }
            | Self::ResponsesLost { .. } => return None,
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExclusiveResource {
    Process(usize),
    Store(usize),
    Agent(usize),
    WanCut,
    WanDelay,
    Disk(usize),
    Clock(usize),
    Twin,
}

/// A fault with its start and end times, relative to the start of the run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    pub start_ms: u64,
    pub end_ms: u64,
    pub fault: Fault,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    pub seed: u64,
    pub nodes: usize,
    pub agents: u32,
    pub hosts: usize,
    pub regions: usize,
    pub is_mirrored: bool,
    /// Whether synthetic agents and nodes authenticate each other with certificates.
    pub mutual_tls: bool,
    /// Sorted by start time.
    pub steps: Vec<Step>,
}

impl Plan {
    /// The region of the host with this number.
    pub fn region_of(&self, number: usize) -> usize {
        number % self.regions
    }

    /// The region of the node, or of the ClickHouse server, with this number.
    pub fn home_of(&self, number: usize) -> usize {
        if self.is_mirrored && !self.is_pair() { usize::from(number == 1) } else { self.region_of(number) }
    }

    /// Whether the whole store is one shard of two servers, with a node for each.
    pub fn is_pair(&self) -> bool {
        self.is_mirrored && self.regions == 1
    }

    pub fn servers(&self) -> usize {
        match (self.is_mirrored, self.is_pair()) {
            (_, true) => 2,
            (true, _) => MIRRORED_SHARDS.len(),
            _ => self.regions,
        }
    }

    /// The number within its region of the shard that a node writes to, if that shard is mirrored.
    pub fn mirrored_shard_of(&self, node: usize) -> Option<usize> {
        (0..2).find(|shard| self.is_mirrored && self.servers_of(*shard).contains(&node))
    }

    /// The servers of a mirrored shard. The nodes with the same numbers write to it.
    pub fn servers_of(&self, shard: usize) -> [usize; 2] {
        if self.is_pair() { [0, 1] } else { [[0, 2], [3, 4]][shard] }
    }
}

/// Tells the shards of the servers apart.
const MIRRORED_SHARDS: [usize; 5] = [0, 1, 0, 2, 2];

pub const REGIONS: [&str; 2] = ["eu", "us"];

/// Number of network namespaces that the agents are spread over.
pub const AGENT_GROUPS: usize = 2;

/// Generates the schedule for a seed.
pub fn plan(seed: u64, size: Size) -> Plan {
    let mut random = Random::new(seed);
    let mut steps: Vec<Step> = Vec::new();
    let Size { nodes, agents, hosts, regions, is_mirrored, faults_ms, fault_ms_max } = size;
    let mut start_ms = 0;
    loop {
        start_ms += random.within(100..if hosts == 0 || is_mirrored { 2_500 } else { fault_ms_max / 2 });
        let end_ms = start_ms + random.within(500..fault_ms_max);
        if end_ms > faults_ms {
            return Plan { seed, nodes, agents, hosts, regions, is_mirrored, mutual_tls: false, steps };
        }
        let fault = if hosts == 0 && is_mirrored {
            random_pair_fault(&mut random)
        } else if hosts == 0 {
            random_fault(&mut random, nodes)
        } else if is_mirrored {
            random_machine_fault(&mut random)
        } else {
            random_traffic_fault(&mut random, size)
        };
        let need = fault.exclusive_resource(size);
        // Long enough for some repairs to end, and short enough to interrupt others.
        let pause_ms =
            if is_mirrored { random.within(500..if hosts == 0 { 8_000 } else { 30_000 }) } else { 500 };
        let is_free = need.is_none()
            || steps.iter().all(|other| {
                other.end_ms + pause_ms < start_ms || other.fault.exclusive_resource(size) != need
            });
        if is_free {
            steps.push(Step { start_ms, end_ms, fault });
        }
    }
}

fn random_fault(random: &mut Random, nodes: usize) -> Fault {
    let node = random.index(nodes);
    let other = (node + 1 + random.index(nodes - 1)) % nodes;
    match random.below(15) {
        0 | 1 => Fault::Kill { node },
        2 | 3 => Fault::Stop { node },
        4 => Fault::Isolate { node },
        5 => Fault::Split { nodes: if nodes > 3 { vec![node, other] } else { vec![node] } },
        6 | 7 => Fault::OneWay { from: node, to: other },
        8 => Fault::AgentsCut { agents: random.index(AGENT_GROUPS), node },
        9 => Fault::DiskFull { node },
        10 => {
            let seconds = i64::try_from(random.within(5..7_200)).unwrap_or(0);
            Fault::Clock { node, seconds: if random.below(2) == 0 { -seconds } else { seconds } }
        }
        11 => Fault::StoreStop { server: 0 },
        12 => Fault::StoreKill { server: 0 },
        13 => Fault::Twin { node },
        _ if random.below(3) == 0 => Fault::StoreCut { node },
        _ => Fault::ResponsesLost { inserts: u32::try_from(random.within(1..6)).unwrap_or(1) },
    }
}

fn random_traffic_fault(random: &mut Random, Size { nodes, hosts, regions, .. }: Size) -> Fault {
    let (node, host, region) = (random.index(nodes), random.index(hosts), random.index(regions));
    match random.below(if regions > 1 { 19 } else { 13 }) {
        0 => Fault::Kill { node },
        1 => Fault::Stop { node },
        2 => Fault::Isolate { node },
        3 => Fault::OneWay { from: node, to: (node + 1 + random.index(nodes - 1)) % nodes },
        4 => Fault::Unheard { node },
        5 => Fault::StoreCut { node },
        6 => Fault::StoreStop { server: region },
        7 => Fault::StoreKill { server: region },
        8 => Fault::HostCut { host },
        9 | 10 => Fault::AgentRestart { host },
        11 | 12 => Fault::AgentKill { host },
        13 | 14 => Fault::HomeCut { host },
        15 => Fault::WanDelay { milliseconds: random.within(50..300) },
        _ => Fault::WanCut { requests_too: random.below(2) == 0 },
    }
}

/// The loss of one machine of the mirrored region.
fn random_machine_fault(random: &mut Random) -> Fault {
    let number = [0, 2, 3, 4][random.index(4)];
    match random.below(12) {
        0 | 1 => Fault::StoreKill { server: number },
        2 | 3 => Fault::StoreStop { server: number },
        4 | 5 => Fault::StoreIsolate { server: number },
        6 | 7 => Fault::StoreWipe { server: number },
        8 => Fault::Kill { node: number },
        9 => Fault::Stop { node: number },
        10 => Fault::Isolate { node: number },
        _ => Fault::Wipe { node: number },
    }
}

fn random_pair_fault(random: &mut Random) -> Fault {
    let number = random.index(2);
    match random.below(10) {
        0..3 => Fault::StoreKill { server: number },
        3..6 => Fault::StoreRevert { server: number },
        6 => Fault::StoreWipe { server: number },
        7 => Fault::StoreStop { server: number },
        8 => Fault::StoreIsolate { server: number },
        _ => Fault::Kill { node: number },
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, nodes, agents, hosts, regions, is_mirrored: _, mutual_tls: _, steps } = self;
        writeln!(
            f,
            "seed {seed}: {nodes} nodes in {regions} regions, {agents} synthetic agents, {hosts} hosts"
        )?;
        for Step { start_ms, end_ms, fault } in steps {
            writeln!(f, "  {:6.1} s to {:5.1} s  {fault:?}", *start_ms as f64 / 1e3, *end_ms as f64 / 1e3)?;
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
            let size = [Size::SMALL, Size::TRAFFIC, Size::MIRRORED, Size::PAIR][seed as usize % 4];
            let Plan { steps, .. } = plan(seed, size);
            for (index, step) in steps.iter().enumerate() {
                kinds.insert(step.fault.kind());
                assert!(step.start_ms < step.end_ms && step.end_ms <= size.faults_ms);
                let clashes = |other: &&Step| {
                    other.fault.exclusive_resource(size) == step.fault.exclusive_resource(size)
                        && other.end_ms >= step.start_ms
                };
                let clash = steps[..index].iter().find(clashes);
                assert!(
                    clash.is_none() || step.fault.exclusive_resource(size).is_none(),
                    "{step:?} and {clash:?}"
                );
            }
        }
        assert_eq!(kinds.len(), 24, "{kinds:?}");
    }
}
