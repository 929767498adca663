//! A simulated node: the real dictionary, ingester, labeler and writer, run step by step on an in-memory
//! disk.
//!
//! Some of the glue between them is reimplemented here in short form: who may send on a stream (see
//! `node/src/api/grpc/ingest.rs`) and the startup order (see `node/src/server/pipeline.rs`).

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Waker},
};

use metaflow_actors::controller::{self, HelloRequest, HostDirectory, Publication};
use metaflow_actors::ingester::wal::{EntryRef, Group};
use metaflow_actors::ingester::{self, AckReceiver, AckSender, Core};
use metaflow_actors::labeler::{self, AgentView, Input, RemoteHosts, Snapshot};
use metaflow_actors::local_state::{Disk, Memory};
use metaflow_actors::metadata::dictionary::{self, Dictionary, IdSource, NodeId};
use metaflow_actors::metadata::resources::Resources;
use metaflow_actors::runtime::memory::Budget;
use metaflow_actors::runtime::rows::{Accepted, BatchId, Labeled, Outcome, Rows};
use metaflow_actors::writer::{self, BeforeInsert};
use metaflow_schema::{TABLES, enums::Kind, tables::L7_FLOW_LOG};
use metaflow_wire::{Batch, Hello};
use tokio::sync::mpsc;

use super::{
    Mutation,
    dictionary_sync::{Net, OwnersClient},
    metadata::NOW_MS,
    store::{Client, Request, Response, lock},
};

/// A node's memory budget for row data. It holds a few dozen batches, so it is sometimes exhausted.
const BUDGET_BYTES: usize = 2 << 20;
/// Number of IDs per range. Small, so that nodes sometimes run out.
const RANGE_IDS: u32 = 16;
/// Number of IDs that a node starts with after a restart.
const START_IDS: u32 = 4;
/// Maximum number of batches queued between labeler and writer.
const QUEUE_MAX: usize = 64;

/// An agent ID that no node assigns. Lookups are checked with rows from this agent.
pub(super) const OBSERVER: u32 = u32::MAX;

type Task<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The components of a running node.
pub(super) struct Running {
    pub(super) dictionary: Dictionary,
    pub(super) core: Core,
    budget: Budget,
    left: VecDeque<EntryRef>,
    accepted: VecDeque<Accepted>,
    pub(super) logging: Option<Group>,
    labeled: mpsc::Sender<Labeled>,
    writer: Task<()>,
    claims: Task<()>,
    outcomes: Arc<Mutex<Vec<Outcome>>>,
    snapshot: Snapshot,
    pub(super) is_labeling: bool,
    mutation: Option<Mutation>,
}

/// The node's side of an ingest stream.
pub(super) struct Stream {
    pub(super) agent_id: u32,
    /// The agent that sent the first batch.
    sender: Option<u32>,
    reply: AckSender,
    pub(super) responses: AckReceiver,
    pub(super) credit_sent: u64,
    pub(super) publication: Publication,
}

/// Outcome of handling a message on a stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum BatchOutcome {
    Done,
    /// There is no memory for the batch, so the stream is blocked.
    Blocked(Box<Batch>),
    Refused(&'static str),
}

/// Starts a node. The task completes once the node is running.
pub(super) fn start(
    client: Client,
    disk: &Memory,
    net: Arc<Mutex<Net>>,
    wal_bytes_max: u64,
    mutation: Option<Mutation>,
) -> Task<Running> {
    let disk = Disk::in_memory(disk);
    Box::pin(async move {
        let node_id = client.node_id;
        let ended = || client.execute(Request::KillAll(client.prefix()), String::new());
        while ended().await.is_err() {
            pause(&client).await;
        }
        let maxima = loop {
            match client.execute(Request::Maxima(node_id), String::new()).await {
                Ok(Response::Maxima(maxima)) => break maxima,
                _ => pause(&client).await,
            }
        };
        let ids = match mutation {
            Some(Mutation::NoIdClaims) => IdSource::EntirePrefix,
            _ => IdSource::Claimed,
        };
        let (range_ids, start_ids, clock) = (RANGE_IDS, START_IDS, || NOW_MS.get());
        let config =
            dictionary::Config { ids, range_ids, start_ids, clock, ..dictionary::Config::new(node_id) };
        let wal = ingester::Config { wal_bytes_max, keep_free: 0 };
        // The disk may be full. As in production, the node is then restarted.
        let (dictionary, core, left) = loop {
            if let Ok(dictionary) = Dictionary::open(disk.clone(), config.clone(), &maxima)
                && let Ok((core, left)) = Core::open(disk.clone(), &wal)
            {
                break (dictionary, core, left);
            }
            pause(&client).await;
        };
        OwnersClient { node: client.node, net: Arc::downgrade(&net) }.connect(&dictionary);
        if ids != IdSource::EntirePrefix {
            claim_ids(&client, &dictionary).await;
        }
        let outcomes = Arc::<Mutex<Vec<Outcome>>>::default();
        let reported = Arc::clone(&outcomes);
        let work = writer::TableWriter {
            config: writer::Config {
                is_shared: mutation != Some(Mutation::NoFence),
                queue_max: QUEUE_MAX,
                ..writer::Config::default()
            },
            table: &L7_FLOW_LOG,
            index: TABLES.iter().position(|table| std::ptr::eq(*table, &L7_FLOW_LOG)).unwrap_or(0),
            before_insert: before_insert(&client, &dictionary, mutation),
            metrics: Arc::default(),
            report: Arc::new(move |outcome| lock(&reported).push(outcome)),
        };
        let (labeled, mut queue) = mpsc::channel(QUEUE_MAX);
        Running {
            core,
            budget: Budget::new(BUDGET_BYTES),
            left: left.into(),
            accepted: VecDeque::new(),
            logging: None,
            labeled,
            claims: Box::pin(replenish_id_ranges(client.clone(), dictionary.clone())),
            writer: Box::pin(async move { work.run(client, &mut queue).await }),
            outcomes,
            snapshot: Snapshot::default().with([(OBSERVER, Arc::<AgentView>::default())]),
            is_labeling: false,
            mutation,
            dictionary,
        }
    })
}

async fn claim_ids(client: &Client, dictionary: &Dictionary) {
    while !matches!(dictionary.claim(client, || client.outbox.random()).await, Ok(true)) {
        pause(client).await;
    }
}

/// Claims more IDs whenever few are left.
async fn replenish_id_ranges(client: Client, dictionary: Dictionary) {
    loop {
        dictionary.wait_until_range_needed().await;
        claim_ids(&client, &dictionary).await;
    }
}

async fn pause(client: &Client) {
    use metaflow_actors::store::StoreAccess as _;
    client.sleep_until(client.instant() + std::time::Duration::from_millis(500)).await;
}

fn before_insert(client: &Client, dictionary: &Dictionary, mutation: Option<Mutation>) -> BeforeInsert {
    let (client, dictionary) = (client.clone(), dictionary.clone());
    Arc::new(move || {
        let (client, dictionary) = (client.clone(), dictionary.clone());
        Box::pin(async move {
            if mutation == Some(Mutation::RowsBeforeTagValues) {
                return Ok(());
            }
            dictionary.flush(|rows| client.names(rows)).await.map_err(|error| error.to_string())
        })
    })
}

/// Runs a task until it blocks.
pub(super) fn poll<T>(task: &mut Task<T>) -> Option<T> {
    match task.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        std::task::Poll::Ready(value) => Some(value),
        std::task::Poll::Pending => None,
    }
}

impl Running {
    pub(super) fn credit(&self) -> u64 {
        self.core.wal().available_bytes().min(self.budget.available() as u64 / 32)
    }

    /// Whether all memory has been released.
    pub(super) fn is_idle(&self) -> bool {
        self.budget.available() == self.budget.capacity()
    }

    /// Handles an agent's Hello and returns its stream.
    pub(super) fn hello(&mut self, machine: &str, agent_id: u32) -> Result<Stream, String> {
        let hello = Hello {
            protocol_version: metaflow_wire::PROTOCOL_VERSION,
            machine_id: machine.to_owned(),
            hostname: machine.to_owned(),
            agent_id,
            ..Hello::default()
        };
        // Simulated agents only use IDs that a node assigned, and always keep the proof.
        let introduction = HelloRequest { hello, is_proven: true };
        let agent_id =
            controller::identify(&self.dictionary, introduction).map_err(|error| error.to_string())?;
        self.snapshot = self.snapshot.with([(agent_id, Arc::<AgentView>::default())]);
        let (reply, responses) = ingester::acks();
        Ok(Stream {
            agent_id,
            sender: None,
            reply,
            responses,
            credit_sent: 0,
            publication: Publication::default(),
        })
    }

    pub(super) fn batch(&mut self, batch: Batch, stream: &mut Stream) -> BatchOutcome {
        let sender = match stream.sender {
            Some(sender) => sender,
            None => match self.dictionary.resolve(Kind::Agent, batch.agent_id) {
                Ok(Some(_)) => *stream.sender.insert(batch.agent_id),
                _ => return BatchOutcome::Refused("unknown agent"),
            },
        };
        if sender != batch.agent_id {
            let reason = "batch of another agent".to_owned();
            stream.reply.send(ingester::Ack::Rejected { seq: batch.seq, reason });
            return BatchOutcome::Done;
        }
        match self.budget.try_acquire(ingester::cost(&batch)) {
            Some(permit) => {
                self.core.batch(batch, permit, stream.reply.clone());
                BatchOutcome::Done
            }
            None => BatchOutcome::Blocked(Box::new(batch)),
        }
    }

    /// Implements [`Mutation::AckBeforeSync`].
    pub(super) fn acknowledge_early(&mut self) {
        if let Some(group) = &self.logging {
            self.core.durable(&group.ids());
        }
    }

    /// Writes to the WAL. Returns whether the write succeeded.
    pub(super) fn log(&mut self, is_acknowledged: bool) -> bool {
        let Some(group) = self.logging.take() else { return true };
        match self.core.log(group) {
            Ok(accepted) => {
                if !is_acknowledged {
                    self.core.durable(&accepted.iter().map(|accepted| accepted.id).collect::<Vec<_>>());
                }
                self.accepted.extend(accepted);
                true
            }
            Err(group) => {
                self.logging = Some(group);
                false
            }
        }
    }

    /// Whether a batch is waiting to be labeled.
    pub(super) fn has_unlabeled(&mut self) -> bool {
        while self.accepted.is_empty()
            && let Some(left) = self.left.front().copied()
        {
            let Some(permit) = self.budget.try_acquire(BUDGET_BYTES / 16) else { return false };
            self.left.pop_front();
            if let Ok(Some(accepted)) = self.core.recover(left, permit) {
                self.accepted.push_back(accepted);
            }
        }
        !self.accepted.is_empty()
    }

    /// Labels a batch, looking up its servers.
    pub(super) fn label_batch(
        &self,
        id: BatchId,
        batch: &Batch,
    ) -> Result<Rows, labeler::Error<dictionary::Error>> {
        let (dictionary, resources) = (self.dictionary.clone(), Resources::default());
        let hosts = HostDirectory { dictionary, resources, vpc: "default".to_owned() };
        let snapshot = &self.snapshot;
        let input = Input { snapshot, names: &self.dictionary, id };
        input.label_with(batch, &mut metaflow_actors::labeler::ByName, |addresses| {
            RemoteHosts::find(&hosts, snapshot, id.agent_id, addresses)
        })
    }

    /// Labels one batch. Returns false if it must be retried.
    pub(super) fn label(&mut self) -> Result<bool, String> {
        if self.labeled.capacity() == 0 {
            return Ok(false);
        }
        let Some(Accepted { id, batch, maybe_duplicate, permit }) = self.accepted.pop_front() else {
            return Ok(true);
        };
        let maybe_duplicate = maybe_duplicate && self.mutation != Some(Mutation::NoDeduplication);
        match self.label_batch(id, &batch) {
            Ok(rows) => {
                let sent = self.labeled.try_send(Labeled { id, rows, maybe_duplicate, permit });
                sent.map(|()| true).map_err(|_| "the writer has stopped".to_owned())
            }
            Err(labeler::Error::IdResolver(_)) => {
                self.accepted.push_front(Accepted { id, batch, maybe_duplicate, permit });
                Ok(false)
            }
            Err(labeler::Error::Malformed(malformed)) => {
                Err(format!("I5: an acknowledged batch was rejected: {malformed}"))
            }
        }
    }

    /// Runs the writer and processes its results.
    pub(super) fn write(&mut self) -> Result<(), String> {
        if poll(&mut self.claims).is_some() || poll(&mut self.writer).is_some() {
            return Err("the writer has stopped".to_owned());
        }
        for outcome in std::mem::take(&mut *lock(&self.outcomes)) {
            if let Outcome::Rejected(id, reason) = &outcome {
                return Err(format!("I5: batch {id:?} was acknowledged and then rejected: {reason}"));
            }
            self.core.settled(outcome);
        }
        Ok(())
    }

    /// Whether there is anything to write to the WAL: new batches or the writer's results.
    pub(super) fn group(&mut self) -> bool {
        if self.logging.is_none() {
            self.logging = self.core.wal().take_group();
            return self.logging.is_some();
        }
        false
    }
}

/// A machine on which a node runs, or can run.
pub(super) struct Machine {
    pub(super) node_id: NodeId,
    /// Index of its region, and of the ClickHouse server that it writes to.
    pub(super) region: usize,
    pub(super) zone: &'static str,
    pub(super) disk: Memory,
    pub(super) backup: Option<Memory>,
    /// Unique number of the current incarnation.
    pub(super) incarnation: u64,
    pub(super) starting: Option<Task<Running>>,
    pub(super) running: Option<Running>,
    pub(super) is_paused: bool,
    /// The machine is off, so connections to it time out instead of being refused.
    pub(super) is_silent: bool,
    pub(super) may_reach_store: bool,
    /// The node has been permanently removed.
    pub(super) is_removed: bool,
}

impl Machine {
    pub(super) fn is_up(&self) -> bool {
        self.starting.is_some() || self.running.is_some()
    }
}

/// The node ID for an index.
pub(super) fn node_id(number: usize) -> NodeId {
    u16::try_from(number + 1).ok().and_then(NodeId::new).expect("there are only a few nodes")
}
