//! One shard of two mirrors, which stop, lag, are emptied and return with older disks, under two nodes.
//!
//! Every decision is the nodes' own code (`Topology`, `State`): where to write, whom to wait for, what is
//! complete, rolled back or lost, and whom to repair from. The statements in between are modeled, in rounds
//! of one probe interval. Links do not fail, and the first node is never away for longer than a restart.
//!
//! * I20: a server that a node takes for complete has every acknowledged row outside the reported losses.
//! * I21: it has no deleted row, unless a loss was reported.
//! * I22: no write leaves the shard without a complete server that responds.
//! * I23: after healing, both servers are complete. Nothing is reported as lost if a disk was only ever lost
//!   while the other server was complete.

mod repair;
mod server;

use std::{collections::BTreeSet, ops::Range, time::Duration};

use metaflow_actors::store::regions::{Checkpoint, Condition, Debt, Member, Role, Shard, Topology};
use metaflow_testkit::Random;
use tokio::time::Instant;

use super::{Mutation, Options, generator, trace::Trace};
use repair::Repair;
use server::{Disk, Extent, Server};

const URLS: [&str; 2] = ["a", "b"];
const ROUND_SECONDS: u64 = 2;
/// Without faults, with them, and without again.
const ROUNDS: [u32; 3] = [4, 60, 12];

#[derive(Debug, Default)]
struct Node {
    topology: Topology,
    seen: [Option<Checkpoint>; 2],
    repair: Option<Repair>,
    is_away: bool,
}

pub(super) struct Mirrors {
    /// In Unix seconds.
    now: u64,
    /// Far in the future, so that no real time has elapsed since any probe.
    zero: Instant,
    random: Random,
    mutation: Option<Mutation>,
    pub(super) trace: Trace,
    servers: [Server; 2],
    nodes: [Node; 2],
    acknowledged: BTreeSet<u64>,
    deleted: BTreeSet<u64>,
    losses: Vec<Range<u64>>,
    /// Whether a disk may be lost while the other server is not complete.
    is_careless: bool,
}

fn member() -> Member {
    Member { shard: Shard::default(), role: Role::Active, since: 0, version: 0 }
}

impl Mirrors {
    pub(super) fn new(seed: u64, Options { mutation, trace }: Options) -> Self {
        let mut mirrors = Self {
            now: 1_000,
            zero: Instant::now() + Duration::from_secs(86_400),
            random: generator(!seed),
            mutation,
            trace: Trace::new(trace),
            servers: Default::default(),
            nodes: Default::default(),
            acknowledged: BTreeSet::new(),
            deleted: BTreeSet::new(),
            losses: vec![],
            is_careless: seed % 2 == 1,
        };
        for (at, url) in URLS.into_iter().enumerate() {
            mirrors.nodes.iter_mut().for_each(|node| node.topology.merge(url, &member()));
            mirrors.wipe(at);
            mirrors.servers[at].started = Some(mirrors.now);
        }
        mirrors
    }

    pub(super) fn run(&mut self) -> Result<(), String> {
        let [before, during, after] = ROUNDS;
        (0..before).try_for_each(|_| self.round(false))?;
        (0..during).try_for_each(|_| self.round(true))?;
        for at in 0..2 {
            (self.servers[at].is_slow, self.nodes[at].is_away) = (false, false);
            self.servers[at].started.get_or_insert(self.now);
        }
        (0..after).try_for_each(|_| self.round(false))?;
        if let Some(node) = (0..2).find(|node| self.complete(*node).len() < 2) {
            return Err(format!("I23: node {node} ends with {:?}", self.nodes[node].topology.statuses()));
        }
        if !self.is_careless && !self.losses.is_empty() {
            return Err(format!("I23: {:?} are reported as lost, although a mirror had them", self.losses));
        }
        Ok(())
    }

    fn round(&mut self, has_fault: bool) -> Result<(), String> {
        self.now += ROUND_SECONDS;
        if has_fault {
            self.fault();
        }
        let nodes = Vec::from_iter((0..2).filter(|node| !self.nodes[*node].is_away));
        let writer = nodes[self.random.index(nodes.len())];
        self.write(writer)?;
        self.follow(&nodes);
        for node in &nodes {
            if !has_fault || self.random.percent(50) {
                self.repair(*node);
                self.follow(&nodes);
            }
        }
        nodes.into_iter().try_for_each(|node| self.check(node))
    }

    fn step(&mut self, what: &'static str, about: usize) {
        self.trace.step(self.now * 1_000, what, [about as u64, 0, 0]);
    }

    fn fault(&mut self) {
        let at = self.random.index(2);
        match (self.random.below(12), self.servers[at].started.is_some()) {
            (0..2, true) => {
                self.step("server stops", at);
                self.servers[at].started = None;
                self.nodes.iter_mut().for_each(|node| node.repair = None);
            }
            (0..7, false) => self.start(at),
            (2..4, true) => {
                self.step("server changes speed", at);
                self.servers[at].is_slow = !self.servers[at].is_slow;
            }
            (7 | 8, _) => {
                self.step("disk is copied", at);
                self.servers[at].snapshot = Some(self.servers[at].disk.clone());
            }
            (9, _) => {
                self.step("node restarts", at);
                let Node { topology, seen, is_away, .. } = std::mem::take(&mut self.nodes[at]);
                let saved = serde_json::to_string(&topology).and_then(|text| serde_json::from_str(&text));
                let topology = saved.expect("a node can read what it has saved");
                self.nodes[at] = Node { topology, seen, repair: None, is_away: at == 1 && !is_away };
            }
            (10 | 11, _) if self.complete(0).len() == 2 => {
                let Some(row) = self.acknowledged.pop_first() else { return };
                self.step("row is deleted", row as usize);
                self.servers.iter_mut().for_each(|server| server.disk.delete(row));
                self.deleted.insert(row);
            }
            _ => {}
        }
    }

    fn start(&mut self, at: usize) {
        let may_lose = self.is_careless || self.complete(0) == [1 - at];
        match (self.random.below(4), self.servers[at].snapshot.clone()) {
            (0, _) if may_lose => self.wipe(at),
            (1 | 2, Some(disk)) if may_lose => {
                self.step("older disk returns", at);
                self.servers[at].disk = disk;
            }
            _ => self.step("server starts", at),
        }
        self.servers[at].started = Some(self.now);
    }

    fn wipe(&mut self, at: usize) {
        self.step("server is emptied", at);
        let mut disk = Disk::empty(self.random.next_u64());
        URLS.into_iter().for_each(|url| disk.record("member", url, &member(), 0));
        self.servers[at].disk = disk;
    }

    /// Writes one row, by what the node knew at the end of the last round.
    fn write(&mut self, node: usize) -> Result<(), String> {
        let index = |url: &str| usize::from(url == URLS[1]);
        let mut targets = self.nodes[node].topology.targets();
        for at in 0..2 {
            if self.servers[at].started.is_none() {
                // The write waits for it until a probe has failed.
                self.probe(node, at);
                targets.retain(|(url, _)| url != URLS[at]);
            }
        }
        let had_complete = !self.complete(node).is_empty();
        let mut holders = targets.clone();
        holders.retain(|(url, _)| !self.servers[index(url)].is_slow);
        let is_awaited = self.nodes[node].topology.awaited(&holders).is_some();
        if holders.is_empty() || is_awaited && self.mutation != Some(Mutation::NoWaitForComplete) {
            holders = targets;
        }
        let Some((source, source_id)) = holders.first().cloned() else { return Ok(()) };
        self.step("row is written", holders.len());
        for (url, _) in &holders {
            self.servers[index(url)].disk.rows.insert(self.now);
        }
        if holders.len() < 2 {
            let at = index(&source);
            let debt = Debt { server: URLS[1 - at].to_owned(), source, source_id, is_notice: false };
            self.servers[at].disk.gaps.insert((debt.clone(), Extent::Row(self.now)), self.now);
            self.nodes[node].topology.add_debts(vec![debt], Some(self.now));
        }
        self.acknowledged.insert(self.now);
        if had_complete && self.complete(node).is_empty() {
            return Err(format!("I22: node {node} has given up the only complete server"));
        }
        Ok(())
    }

    /// Has the nodes probe the servers and do their upkeep, and then see what the others have recorded.
    fn follow(&mut self, nodes: &[usize]) {
        for &node in nodes {
            (0..2).for_each(|at| self.probe(node, at));
            let topology = self.nodes[node].topology.clone();
            if let Some((url, origin)) = topology.founder() {
                let at = usize::from(url == URLS[1]);
                self.step("shard is founded", at);
                self.servers[at].disk.record("origin", "", &origin, self.now);
                if !topology.origin.is_empty() {
                    self.report_loss(origin.loss.map_or(0, |loss| loss.seconds.start.into()));
                }
            }
            for (notice, since) in topology.missing_notices() {
                let disk = &mut self.servers[usize::from(notice.server == URLS[1])].disk;
                disk.gaps.entry((notice, Extent::Notice)).or_insert_with(|| since.into());
            }
        }
        for server in &mut self.servers {
            if let Some(run) = server.started.filter(|_| self.mutation != Some(Mutation::NoCheckpoints)) {
                server.disk.record("checkpoint", &run.to_string(), &(), self.now * 1_000);
            }
        }
        nodes.iter().for_each(|node| (0..2).for_each(|at| self.probe(*node, at)));
    }

    fn probe(&mut self, node: usize, at: usize) {
        let (url, started) = (URLS[at], self.zero + Duration::from_secs(self.now));
        let (Node { topology, seen, .. }, server) = (&mut self.nodes[node], &mut self.servers[at]);
        let state = server.state(url, self.now);
        if let Some((epoch, loss)) =
            state.as_ref().zip(seen[at].as_ref()).and_then(|(it, seen)| it.rollback(seen))
        {
            server.disk.record("loss", "", &loss, epoch);
            return self.probe(node, at);
        }
        let Some(state) = state else { return topology.observe_failure(url, String::new(), false, started) };
        seen[at] = Some(state.checkpoint().after(seen[at].as_ref()));
        topology.observe(url, state, started);
        topology.note_migrated(url);
    }

    fn report_loss(&mut self, since: u64) {
        self.step("loss is reported", since as usize);
        self.losses.push(since..self.now + 1);
    }

    /// The servers that a node would read without a warning.
    fn complete(&self, node: usize) -> Vec<usize> {
        let statuses = self.nodes[node].topology.statuses();
        (0..2).filter(|at| statuses[*at].condition == Condition::Complete).collect()
    }

    /// Checks I20 and I21.
    fn check(&self, node: usize) -> Result<(), String> {
        for at in self.complete(node) {
            let rows = &self.servers[at].disk.rows;
            let mut missing = self.acknowledged.difference(rows);
            if let Some(row) = missing.find(|row| !self.losses.iter().any(|loss| loss.contains(*row))) {
                return Err(format!("I20: node {node} takes server {at} for complete without row {row}"));
            }
            if let Some(row) = self.deleted.intersection(rows).next().filter(|_| self.losses.is_empty()) {
                return Err(format!("I21: node {node} reads the deleted row {row} on server {at}"));
            }
        }
        Ok(())
    }
}
