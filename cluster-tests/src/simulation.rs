//! Deterministic simulation of the cluster: one thread, one clock, and all faults generated from a seed. The
//! same seed always gives the same run.
//!
//! It runs the real code of nodes (placement, dictionary, records, ingester, WAL, labeler, writer) and agents
//! (spool, session, server selection) with in-memory disks and a model of ClickHouse. Faults include wrong
//! membership views, delayed or lost messages, broken connections, processes that crash or pause mid-insert,
//! disks restored from old backups, lost responses to inserts, and clock jumps. [`check`] lists the
//! invariants, which are checked during the run and at its end.
//!
//! Each seed also runs a shard of two [`mirrors`], which has faults and invariants of its own.
//!
//! Not simulated: gossip itself (its result is randomized), sockets, and the embedded engine.

mod agent;
mod check;
mod connections;
mod dictionary_sync;
mod faults;
mod metadata;
mod mirrors;
mod node;
mod node_steps;
mod store;
mod store_calls;
mod trace;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    path::PathBuf,
    sync::{Arc, Mutex, OnceLock},
};

use metaflow_actors::metadata::placement::{self, Placement};
use metaflow_testkit::Random;
use metaflow_wire::LearnRequest;

use agent::Agent;
use connections::Connection;
use dictionary_sync::Net;
use faults::Fault;
use mirrors::Mirrors;
use node::Machine;
use store::{Call, Outbox, Store, lock};
use trace::Trace;

/// A safety mechanism to disable, to test that the simulation detects the resulting bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutation {
    /// Batches that may already be stored are treated as new.
    NoDeduplication,
    /// Batches are acknowledged before they are on disk.
    AckBeforeSync,
    /// A node uses IDs above the highest one in ClickHouse without claiming them.
    NoIdClaims,
    /// Inserts of possibly duplicate batches are not checked against claims.
    NoFence,
    /// The first ID that a node sees for a tag value stays the canonical one.
    FirstIdStays,
    /// Rows are stored before the dictionary entries for their IDs.
    RowsBeforeTagValues,
    /// Cache invalidations are ignored.
    NoInvalidation,
    /// Nothing records how far a mirror has got.
    NoCheckpoints,
    /// A mirror with an older disk keeps the rows that were deleted since.
    NoRepeatedDeletions,
    /// A write goes on without a slow mirror, even if no other is complete.
    NoWaitForComplete,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    pub mutation: Option<Mutation>,
    /// Whether to print every step.
    pub trace: bool,
}

/// The result of a run in which all invariants held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Report {
    pub steps: u64,
    /// Hash of all steps, which is the same for every run of a seed.
    pub hash: u64,
    pub batches: u64,
    pub aliases: u64,
}

/// The result of a run that violated an invariant.
#[derive(Debug, Clone)]
pub struct Failure {
    pub seed: u64,
    pub what: String,
    /// The last steps before the failure.
    pub steps: String,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { seed, what, steps } = self;
        write!(f, "{steps}\nseed {seed}: {what}")
    }
}

/// Time at which fault injection stops.
const CHAOS_MS: u64 = 25_000;
/// Maximum time from the end of the faults to the end of the run.
const SETTLE_MS: u64 = 70_000;
/// Every agent must be served again within this time after the faults end.
const RECOVERY_TIMEOUT_MS: u64 = 10_000;
/// Interval between anti-entropy rounds of the dictionary. Twice the real one, because a round costs the
/// simulation as much as everything else in that time.
const ROUND_MS: u64 = 2_000;
const AGENTS: usize = 4;
/// Keys for what is paused: a node's index, this offset plus an agent's index, or the key for ClickHouse.
const PAUSED_AGENT_OFFSET: usize = 1_000;
const PAUSED_STORE: usize = usize::MAX;
const REGIONS: [&str; 2] = ["east", "west"];
const ZONES: [&str; 3] = ["a", "b", "c"];

#[derive(Debug)]
enum Event {
    Fault,
    Repair(Fault),
    Heal,
    /// All nodes get the correct membership view.
    ConvergeViews,
    Served,
    Settled,
    SharedId,
    CountWelcomes,
    /// The node crashes and restarts immediately.
    Flap(usize),
    View(usize),
    Produce(usize),
    Flush(usize),
    Connect(usize, u64),
    ConnectTimeout(usize, u64),
    Tick(usize),
    Up(u64),
    Down(u64),
    Logged(usize, u64),
    Label(usize, u64),
    Round(usize, u64),
    Wake(usize),
    CallArrives(Call),
    ExecuteCall(Call),
    CallReturns(Call, Result<store::Response, metaflow_actors::store::Error>),
    Learn(usize, LearnRequest),
    Start(usize),
}

struct World {
    now: u64,
    events: BTreeMap<(u64, u64), Event>,
    events_scheduled: u64,
    random: Random,
    options: Options,
    trace: Trace,
    outbox: Arc<Outbox>,
    net: Arc<Mutex<Net>>,
    /// One per region.
    stores: Vec<Store>,
    store_is_down: bool,
    store_is_slow: bool,
    nodes: Vec<Machine>,
    /// Paused agents, and ClickHouse if it is paused.
    stopped: BTreeSet<usize>,
    /// Events that are deferred while their node, agent or ClickHouse is paused.
    deferred: BTreeMap<usize, VecDeque<Event>>,
    agents: Vec<Agent>,
    hosts: [metadata::Host; AGENTS],
    connections: BTreeMap<u64, Connection>,
    /// Agent/node pairs that cannot reach each other.
    agent_cuts: BTreeSet<(usize, usize)>,
    incarnations: u64,
    is_healed: bool,
    is_settled: bool,
    /// Whether this run has no faults at all.
    is_quiet: bool,
    /// Whether agents, rather than nodes, lose their disks. If both did, some batches would have no copy
    /// left.
    agents_are_lost: bool,
    /// For each agent, when one of its assigned nodes first served it after the faults.
    served: Vec<Option<u64>>,
    /// Total number of accepted agent connections at the time when a fault-free cluster had settled.
    welcomes: u64,
    wal_bytes_max: u64,
    violation: Option<String>,
}

/// Runs one seed.
pub fn run(seed: u64, options: Options) -> Result<Report, Failure> {
    let mirrors_hash = run_mirrors(seed, options)?;
    let dir = tempfile::Builder::new().prefix("simulate").tempdir_in(tmpfs_dir());
    let dir = dir.expect("a temporary directory can be created");
    let mut world = World::new(seed, options, dir.path().to_owned());
    let ended = world.run().map(|report| Report { hash: report.hash ^ mirrors_hash, ..report });
    let (steps, net, outbox) =
        (world.trace.tail(), Arc::downgrade(&world.net), Arc::downgrade(&world.outbox));
    drop(world);
    // Thousands of seeds run in one process, so nothing may leak. `net` and `outbox` could form a reference
    // cycle through nodes and dictionaries.
    let left = net.strong_count() + outbox.strong_count();
    let ended = ended.and_then(|report| {
        if left == 0 { Ok(report) } else { Err("the run ended, but its memory was leaked".to_owned()) }
    });
    ended.map_err(|what| Failure { seed, what, steps })
}

/// Runs only the mirrors of one seed, which is much faster. Returns the hash of their steps.
pub fn run_mirrors(seed: u64, options: Options) -> Result<u64, Failure> {
    let mut mirrors = Mirrors::new(seed, options);
    let ended = mirrors.run().map(|()| mirrors.trace.hash());
    ended.map_err(|what| Failure { seed, what, steps: mirrors.trace.tail() })
}

/// A directory on tmpfs if available, because syncs are fast there. Power loss is simulated anyway.
fn tmpfs_dir() -> PathBuf {
    let memory = PathBuf::from("/dev/shm");
    if memory.is_dir() { memory } else { std::env::temp_dir() }
}

impl World {
    fn run(&mut self) -> Result<Report, String> {
        while let Some(((at, _), event)) = self.events.pop_first() {
            if at > CHAOS_MS + SETTLE_MS || self.is_settled {
                break;
            }
            self.now = at;
            self.outbox.set(at);
            metadata::NOW_MS.set(at);
            self.handle(event);
            let in_store = self.stores.iter_mut().find_map(|store| store.violation.take());
            if let Some(what) = self.violation.take().or(in_store) {
                return Err(what);
            }
        }
        self.check_end()?;
        Ok(self.report())
    }

    fn new(seed: u64, options: Options, dir: PathBuf) -> Self {
        let mut random = generator(seed);
        let outbox = Outbox::new(generator(random.next_u64()));
        let nodes = 3 + random.index(3);
        // One seed in eight has a second node with the same ID as the first, one in eight has no faults,
        // and two in eight have two regions.
        let kind = seed % 8;
        let regions = if matches!(kind, 5 | 6) { 2 } else { 1 };
        let net = Net::new(generator(random.next_u64()), Arc::clone(&outbox), regions, options.mutation);
        let machines = (0..nodes + usize::from(kind == 3)).map(|at| Machine {
            node_id: node::node_id(if at == nodes { 0 } else { at }),
            region: at % regions,
            zone: ZONES[at % ZONES.len()],
            disk: Default::default(),
            backup: None,
            incarnation: 0,
            starting: None,
            running: None,
            is_paused: false,
            is_silent: false,
            may_reach_store: true,
            is_removed: at == nodes,
        });
        let machines: Vec<_> = machines.collect();
        let agents: Vec<Agent> = (0..AGENTS)
            .map(|at| {
                let dir = dir.join(format!("agent-{at}"));
                let nodes =
                    (0..machines.len()).cycle().skip(at).filter(|node| node % regions == at % regions);
                let servers = nodes.take(2).map(address).collect();
                Agent::new(at, dir, servers)
            })
            .collect();
        let mut world = Self {
            now: 0,
            events: BTreeMap::new(),
            events_scheduled: 0,
            options,
            trace: Trace::new(options.trace),
            outbox,
            net,
            stores: (0..regions).map(|_| Store::default()).collect(),
            store_is_down: false,
            store_is_slow: false,
            nodes: machines,
            stopped: BTreeSet::new(),
            deferred: BTreeMap::new(),
            agents,
            hosts: Default::default(),
            connections: BTreeMap::new(),
            agent_cuts: BTreeSet::new(),
            incarnations: 0,
            is_healed: false,
            is_settled: false,
            is_quiet: kind == 7,
            agents_are_lost: kind % 2 == 1,
            served: vec![None; AGENTS],
            welcomes: 0,
            wal_bytes_max: if random.percent(30) { 40_000 } else { 4 << 20 },
            violation: None,
            random,
        };
        world.begin();
        world
    }

    fn begin(&mut self) {
        for node in 0..self.nodes.len() {
            let at = self.random.below(300);
            self.at(at, Event::Start(node));
            self.at(at + 400, Event::View(node));
        }
        for agent in 0..self.agents.len() {
            let at = 500 + self.random.below(500);
            self.at(at, Event::Connect(agent, 0));
            self.at(at, Event::Tick(agent));
            self.at(at, Event::Produce(agent));
        }
        if self.is_quiet {
            [1_500, 3_000, 7_000].into_iter().for_each(|at| self.at(at, Event::ConvergeViews));
            self.at(15_000, Event::CountWelcomes);
        } else {
            self.at(3_000, Event::Fault);
        }
        self.at(CHAOS_MS, Event::Heal);
    }

    fn at(&mut self, at: u64, event: Event) {
        self.events_scheduled += 1;
        self.events.insert((at.max(self.now), self.events_scheduled), event);
    }

    fn after(&mut self, pause: u64, event: Event) {
        self.at(self.now + pause, event);
    }

    fn soon(&mut self, first: u64, last: u64, event: Event) {
        let pause = self.random.between(first, last);
        self.after(pause, event);
    }

    fn step(&mut self, what: &'static str, about: [u64; 3]) {
        self.trace.step(self.now, what, about);
    }

    fn fail(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    fn handle(&mut self, event: Event) {
        if let Some(node) = self.stopped(&event) {
            self.deferred.entry(node).or_default().push_back(event);
            return;
        }
        match event {
            Event::Fault => self.fault(),
            Event::Repair(fault) => self.repair(fault),
            Event::Heal => self.heal(),
            Event::ConvergeViews => self.converge_views(),
            Event::Served => self.check_served(),
            Event::Settled => self.check_settled(),
            Event::CountWelcomes => self.welcomes = self.all_welcomes(),
            Event::Flap(node) => self.flap(node),
            Event::SharedId => self.detect_duplicate_id(),
            Event::View(node) => self.view(node),
            Event::Produce(agent) => self.produce(agent),
            Event::Flush(agent) => self.agents[agent].flush(),
            Event::Connect(agent, number) => self.try_server(agent, number),
            Event::ConnectTimeout(agent, number) => self.connect_timed_out(agent, number),
            Event::Tick(agent) => self.tick(agent),
            Event::Up(connection) => self.deliver_to_node(connection),
            Event::Down(connection) => self.deliver_to_agent(connection),
            Event::Logged(node, life) => self.logged(node, life),
            Event::Label(node, life) => self.label(node, life),
            Event::Round(node, life) => self.round(node, life),
            Event::Wake(node) => self.work(node),
            Event::CallArrives(call) => self.arrive(call),
            Event::ExecuteCall(call) => self.perform(&call),
            Event::CallReturns(call, response) => {
                call.response(response);
                self.work(call.node);
            }
            Event::Learn(node, request) => {
                lock(&self.net).deliver_entries(node, request);
                self.push_updates(node);
            }
            Event::Start(node) => self.start(node),
        }
    }

    /// The key of the paused node, agent or ClickHouse that would have to handle the event, if any.
    fn stopped(&self, event: &Event) -> Option<usize> {
        let (node, agent) = match event {
            Event::View(node)
            | Event::Logged(node, _)
            | Event::Label(node, _)
            | Event::Round(node, _)
            | Event::Wake(node)
            | Event::Learn(node, _) => (*node, None),
            Event::CallReturns(call, _) => (call.node, None),
            Event::CallArrives(_) | Event::ExecuteCall(_) if self.stopped.contains(&PAUSED_STORE) => {
                return Some(PAUSED_STORE);
            }
            Event::CallArrives(call) | Event::ExecuteCall(call) if call.is_slow => (call.node, None),
            Event::Up(connection) => (self.connections.get(connection)?.node, None),
            Event::Down(connection) => (0, Some(self.connections.get(connection)?.agent)),
            Event::Produce(agent)
            | Event::Flush(agent)
            | Event::Tick(agent)
            | Event::Connect(agent, _)
            | Event::ConnectTimeout(agent, _) => (0, Some(*agent)),
            _ => return None,
        };
        match agent {
            Some(agent) => Some(PAUSED_AGENT_OFFSET + agent).filter(|at| self.stopped.contains(at)),
            None => self.nodes[node].is_paused.then_some(node),
        }
    }

    fn produce(&mut self, agent: usize) {
        // Batches produced too late could not be stored before the run ends.
        if self.now > CHAOS_MS + RECOVERY_TIMEOUT_MS {
            return;
        }
        let second = 3_600_000 + self.now / 1_000;
        self.agents[agent].produce(&mut self.random, second);
        self.soon(5, 200, Event::Flush(agent));
        self.soon(100, 1_200, Event::Produce(agent));
    }

    fn report(&self) -> Report {
        let aliases = self.nodes.iter().filter_map(|slot| slot.running.as_ref());
        Report {
            steps: self.trace.steps(),
            hash: self.trace.hash(),
            batches: self.agents.iter().map(|agent| agent.ledger.len() as u64).sum(),
            aliases: aliases
                .flat_map(|running| running.dictionary.stats())
                .map(|stats| stats.aliases)
                .max()
                .unwrap_or(0),
        }
    }
}

/// The address of a node, as agents and nodes use it.
fn address(node: usize) -> String {
    format!("node-{node}:20035")
}

/// Computes a placement, cached across seeds. The order of the members is part of the key, so that
/// `check_placement` compares two separate computations.
fn cached_placement(members: Vec<placement::Member>) -> Arc<Placement> {
    static CACHE: OnceLock<Mutex<BTreeMap<Vec<placement::Member>, Arc<Placement>>>> = OnceLock::new();
    let cache = CACHE.get_or_init(Mutex::default);
    if let Some(cached) = lock(cache).get(&members) {
        return Arc::clone(cached);
    }
    let placement = Arc::new(Placement::new(&placement::View { members: members.clone() }));
    lock(cache).insert(members, Arc::clone(&placement));
    placement
}

/// The recorded seeds in the tests depend on this mapping.
fn generator(seed: u64) -> Random {
    Random::new(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x6d65_7461_666c_6f77)
}
