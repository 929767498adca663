//! A simulated agent: the real spool, session and server selection, with files in its own directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Instant,
};

use metaflow_agent::delivery::sender::{Config, Servers, Session};
use metaflow_agent::delivery::spool::{self, Spool};
use metaflow_schema::tables::L7_FLOW_LOG;
use metaflow_testkit::Random;
use metaflow_wire::{Batch, Columns, IngestAck, encode_batch};

use super::{AGENTS, metadata};

/// Number of distinct endpoint names across all agents.
const ENDPOINTS: u64 = 40;
const DOMAINS: u64 = 12;

pub(super) struct Agent {
    pub(super) machine: String,
    dir: PathBuf,
    /// `None` while the process is not running.
    pub(super) spool: Option<Spool>,
    pub(super) servers: Servers,
    pub(super) config: Config,
    pub(super) session: Option<Session>,
    /// The current connection, whether or not the node has accepted it.
    pub(super) connection: Option<u64>,
    pub(super) since_ms: u64,
    pub(super) beat_ms: u64,
    /// Number of times that a node has accepted the agent.
    pub(super) welcomes: u64,
    pub(super) is_welcome: bool,
    produced: u64,
    /// Row count of each batch that is durable in the spool.
    pub(super) ledger: BTreeMap<u64, u32>,
    /// Batches that are not flushed yet, and are lost if the process crashes.
    unflushed: BTreeMap<u64, u32>,
    /// Maps each spool sequence number to the simulation's own ID for the batch.
    batch_ids: BTreeMap<u64, u64>,
    /// Batches that a node has acknowledged.
    received: BTreeSet<u64>,
    /// Row counts of batches that were lost with the agent's disk before a node acknowledged them. They may
    /// or may not be stored.
    pub(super) lost: BTreeMap<u64, u32>,
    /// Number of connection attempts, used to recognize timers from earlier attempts.
    pub(super) attempts: u64,
}

impl Agent {
    pub(super) fn new(number: usize, dir: PathBuf, servers: Vec<String>) -> Self {
        let config = Config::new(servers.clone());
        let mut agent = Self {
            machine: format!("machine-{number}"),
            dir,
            spool: None,
            servers: Servers::new(servers),
            config,
            session: None,
            connection: None,
            since_ms: 0,
            beat_ms: 0,
            welcomes: 0,
            is_welcome: false,
            produced: (number as u64) << 32,
            ledger: BTreeMap::new(),
            unflushed: BTreeMap::new(),
            batch_ids: BTreeMap::new(),
            received: BTreeSet::new(),
            lost: BTreeMap::new(),
            attempts: 0,
        };
        agent.start(1_000);
        agent
    }

    /// Starts a new process on the same files. Returns true if, like a real agent, it must not send until the
    /// second in which its generation began has passed.
    pub(super) fn start(&mut self, generation_now: u32) -> bool {
        // Real agents start at a random counter, so that two starts in the same second do not collide.
        let first_counter = self.produced as u32;
        let config = spool::Config { first_counter, ..spool::Config::new(self.dir.clone(), 4 << 20) };
        let (spool, recovery) = Spool::open(config, generation_now).expect("the spool directory is usable");
        self.spool = Some(spool);
        self.servers = Servers::new(self.config.servers.clone());
        recovery.created
    }

    /// Kills the process, losing unflushed batches.
    pub(super) fn kill(&mut self) {
        self.spool = None;
        self.session = None;
        self.is_welcome = false;
        self.unflushed.clear();
    }

    /// Appends a batch of a few requests to the spool.
    pub(super) fn produce(&mut self, random: &mut Random, second: u64) {
        let Some(spool) = &mut self.spool else { return };
        self.produced += 1;
        let rows = random.between(1, 3) as u32;
        let batch = batch(self.produced, rows, second, random);
        if let Some(seq) = spool.append(batch, 1) {
            self.unflushed.insert(self.produced, rows);
            self.batch_ids.insert(seq, self.produced);
        }
    }

    /// Replaces the disk with an empty one, so that acknowledged batches exist only on nodes.
    pub(super) fn lose_disk(&mut self) {
        self.kill();
        // The directory may no longer exist.
        std::fs::remove_dir_all(&self.dir).ok();
        let (kept, lost) = std::mem::take(&mut self.ledger)
            .into_iter()
            .partition(|(batch_id, _)| self.received.contains(batch_id));
        self.ledger = kept;
        self.lost.extend::<BTreeMap<_, _>>(lost);
    }

    /// Whether the spool directory exists.
    pub(super) fn has_disk(&self) -> bool {
        self.dir.exists()
    }

    pub(super) fn note_received(&mut self, ack: &IngestAck) {
        for range in ack.received.iter().chain(&ack.committed) {
            self.received
                .extend(self.batch_ids.range(range.first..=range.last).map(|(_, batch_id)| *batch_id));
        }
    }

    pub(super) fn flush(&mut self) {
        if let Some(spool) = &mut self.spool
            && spool.flush().is_ok()
        {
            self.ledger.append(&mut self.unflushed);
        }
    }

    /// The next batch that may be sent.
    pub(super) fn next_batch(&mut self, now: Instant) -> Option<Batch> {
        let (session, spool) = (self.session.as_mut()?, self.spool.as_mut()?);
        session.next_batch(spool, now).ok().flatten()
    }
}

fn batch(batch_id: u64, rows: u32, second: u64, random: &mut Random) -> Batch {
    let all = |value: u64| vec![value; rows as usize];
    let strings = vec![
        String::new(),
        "GET".to_owned(),
        format!("/path/{}", random.below(ENDPOINTS)),
        format!("/path/{}", random.below(ENDPOINTS)),
        format!("host-{}", random.below(DOMAINS)),
    ];
    let endpoint = (0..rows).map(|row| 2 + u64::from(row % 2)).collect();
    let columns = Columns {
        strings,
        addresses: vec![metadata::host_address(random.index(AGENTS))],
        cells: L7_FLOW_LOG.cells([
            ("flow_id", all(batch_id)),
            ("start_time", all(second * 1_000_000)),
            ("time", all(second * 1_000_000)),
            ("request_type_id", all(1)),
            ("request_domain_id", all(4)),
            ("endpoint_id", endpoint),
            ("server_port", all(metadata::PORT)),
            ("protocol", all(6)),
        ]),
        ..Columns::default()
    };
    encode_batch(0, 0, &L7_FLOW_LOG, rows, &columns)
}
