//! An agent without capture. It uses the real sender and spool, and sends synthetic rows that the test can
//! verify.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, atomic::Ordering},
};

use anyhow::{Result, ensure};
use metaflow_agent::config::Config;
use metaflow_agent::delivery::sender::{self, Sender, SharedSpool};
use metaflow_agent::delivery::spool::{self, Spool};
use metaflow_agent::host::inventory::Snapshot;
use metaflow_agent::remote_config::Control;
use metaflow_cluster_tests::ledger::{domains, request_batch_of};
use metaflow_wire::{Hello, PROTOCOL_VERSION, seq};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::now_seconds;

const SPOOL_BYTES: u64 = 64 << 20;
const GENERATION: u32 = 1;

pub struct Agent {
    pub name: String,
    pub spool: SharedSpool,
    state: Arc<sender::State>,
    stop: CancellationToken,
    _inventory: watch::Sender<Arc<Snapshot>>,
    /// Number of batches produced so far.
    pub batches: u32,
    /// Number of requests per request domain.
    pub domains: BTreeMap<String, u64>,
}

impl Agent {
    /// Starts the sender. Must be called within a runtime.
    pub fn start(dir: &Path, number: u32, mut config: sender::Config) -> Result<Self> {
        let name = format!("agent-{number}");
        let spool_config = spool::Config::new(dir.join(&name), SPOOL_BYTES);
        let spool = SharedSpool::new(Spool::open(spool_config, GENERATION)?.0);
        let (inventory, snapshots) = watch::channel(Arc::new(Snapshot::default()));
        let data_dir = dir.join(format!("control-{number}"));
        let control = Control::open(Config { data_dir, ..Config::default() });
        let hello = Hello {
            protocol_version: PROTOCOL_VERSION,
            machine_id: name.clone(),
            hostname: name.clone(),
            ..Hello::default()
        };
        // As in production, agents list the nodes in different orders.
        let turns = number as usize % config.servers.len().max(1);
        config.servers.rotate_left(turns);
        let sender = Sender::new(config, hello, spool.clone(), snapshots, control, Arc::default());
        let (state, stop) = (sender.state(), CancellationToken::new());
        tokio::spawn(sender.run(stop.clone()));
        Ok(Self { name, spool, state, stop, _inventory: inventory, batches: 0, domains: BTreeMap::new() })
    }

    pub fn is_connected(&self) -> bool {
        self.state.connected.load(Ordering::Relaxed)
    }

    /// Number of connections made so far.
    pub fn connections(&self) -> u64 {
        self.state.connections.load(Ordering::Relaxed)
    }

    /// Appends a batch of requests for the services of a fictitious shop to the spool.
    pub fn append(&mut self, rows: u32, shop: &str) -> Result<()> {
        // The spool fills in the agent ID and the sequence number.
        let batch = request_batch_of(0, u64::from(self.batches), rows, now_seconds(), shop);
        ensure!(self.spool.lock().append(batch, 1).is_some(), "the spool rejected the batch");
        for domain in domains(u64::from(self.batches), rows, shop) {
            *self.domains.entry(domain).or_default() += 1;
        }
        self.batches += 1;
        Ok(self.spool.flush()?)
    }

    /// Sequence numbers of the batches produced so far.
    pub fn seqs(&self) -> impl Iterator<Item = u64> {
        (0..self.batches).map(|counter| seq(GENERATION, counter))
    }

    /// Number of batches committed so far.
    pub fn committed(&self) -> u64 {
        self.spool.lock().stats().committed_batches
    }

    /// Whether all batches are committed.
    pub fn is_done(&self) -> bool {
        self.spool.lock().is_empty()
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}
