//! Stores the third-party telemetry that the node receives by HTTP and gRPC.
//!
//! The node is the producer of these batches, and submits them to its ingester like any other. Each principal
//! gets an agent ID, and so an agent's share of inserts and new names. On a single node, a request succeeds
//! once its batches are in the WAL. In a cluster, which must survive the loss of that disk, it succeeds once
//! they are committed. Limits: principals share the memory for bodies and a few decoders, each has a rate
//! limit, and batches take the ingester's permits. A request over any of these gets a status on which senders
//! retry.

mod commits;
pub(super) mod credentials;

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv4Addr},
    num::NonZeroU64,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use metaflow_actors::ingester::{self, AckReceiver, Acks, BatchStatus, Ingester};
use metaflow_actors::metadata::dictionary::{Dictionary, Overflow};
use metaflow_actors::runtime::demand::Demand;
use metaflow_actors::runtime::memory::Budget;
use metaflow_actors::runtime::rows::BatchId;
use metaflow_actors::store::Store;
use metaflow_intake::{Arrival, Converted, Intake, Output, Policy, Request, TagValue};
use metaflow_intake_formats::{Batch, Counts, Error, Limits, Protocol, Rejected, SenderKind};
use metaflow_intake_server::{Backend, Refusal};
use metaflow_quota::{Lease, Pool, Principal, RateLimiter};
use metaflow_schema::enums::Kind;
use rustix::time::{ClockId, clock_gettime};
use tokio::{
    sync::OnceCell,
    task::spawn_blocking,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use crate::auth::cluster_secret::{Purpose, Secret};
use crate::clock;
use crate::cluster::membership::Membership;
use crate::config::{Config, Redaction};
use crate::monitoring::receivers::ReceiverMetrics;
use commits::Commits;

/// Time from a complete request to its response. Most senders give up after 10 to 30 seconds.
const STORE_TIMEOUT: Duration = Duration::from_secs(20);
/// Sequence numbers start at the Unix time in milliseconds, shifted by this. No incarnation of a node can
/// reach those of the next one, even if the data directory is lost.
const SEQ_SHIFT: u32 = 20;
/// Room for every token. Further principals, which can only be addresses, share the node's own ID.
const AGENT_IDS_MAX: usize = 4_096;
/// How far a principal may be ahead of its rate limit. Senders flush every few seconds.
const RATE_BURST: Duration = Duration::from_secs(10);
/// What the rate limit adds for each row, because even an empty one is stored with its tags.
const ROW_BYTES: u64 = 32;
/// What decoding costs at least, whatever comes of it.
const BYTES_PER_CPU_SECOND: f64 = (32 << 20) as f64;
/// Complete requests that may wait for a decoder.
const WAITING_MAX: usize = 1_024;

#[derive(Debug, Clone)]
pub(crate) struct Sender {
    pub(crate) address: IpAddr,
    pub(crate) principal: Principal,
}

/// The address that a connection comes from, as a request extension.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SenderAddress(pub(crate) IpAddr);

pub(crate) struct Receivers {
    pub(crate) intake: Arc<Intake>,
    limits: Limits,
    redaction: Redaction,
    /// The same on all nodes, so that they give a masked label the same digest.
    secret: Secret,
    pub(super) metrics: ReceiverMetrics,
    bodies: Pool,
    decoders: Pool,
    rate: RateLimiter,
    pipeline: Pipeline,
    /// `None` on a single node.
    commits: Option<Commits>,
    name: String,
    /// By name, allocated on first use.
    agent_ids: Mutex<HashMap<String, Arc<OnceCell<u32>>>>,
    next_seq: AtomicU64,
}

/// Where batches go.
pub(crate) struct Pipeline {
    pub(crate) dictionary: Dictionary,
    pub(crate) ingester: Ingester,
    /// The budget for batches on their way to the WAL.
    pub(crate) memory: Budget,
    pub(crate) store: Store,
    pub(crate) demand: Demand,
    pub(crate) membership: Arc<Membership>,
    /// Canceled when the node stops accepting rows.
    pub(crate) stop: CancellationToken,
}

const OVERLOADED: Refusal = Refusal::Unavailable("the node is overloaded");
const FAILED: Refusal = Refusal::Unavailable("the node failed to process the request");

impl Receivers {
    pub(crate) fn new(config: &Config, secret: Secret, pipeline: Pipeline, metrics: ReceiverMetrics) -> Self {
        let name = format!("node-{}", config.node_id);
        let intake = Intake::new(metaflow_intake::Config {
            host_name: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            series_max: config.receivers.series_max,
            sender_series_max: config.receivers.sender_series_max,
            future_seconds_max: config.ingest.future_max.as_secs(),
        });
        let memory = config.memory_split().receivers;
        let rate = NonZeroU64::new(config.receivers.sender_rate_max.0).unwrap_or(NonZeroU64::MIN);
        Self {
            intake: Arc::new(intake.with_retention(config.retention.days)),
            limits: memory.limits,
            redaction: config.redaction.clone(),
            secret,
            metrics,
            bodies: Pool::new(memory.bodies),
            // On a busy machine, a large request takes many seconds, so one sender must not get them all.
            decoders: Pool::new(config.receivers.decoders.get()).with_queue(WAITING_MAX),
            rate: RateLimiter::new(rate, RATE_BURST),
            commits: config
                .cluster
                .is_multi_node()
                .then(|| Commits::new(pipeline.store.clone(), pipeline.demand.clone())),
            pipeline,
            name,
            agent_ids: Mutex::default(),
            next_seq: AtomicU64::new(clock::milliseconds() << SEQ_SHIFT),
        }
    }
}

impl Backend for Receivers {
    type Sender = Sender;

    fn limits(&self) -> &Limits {
        &self.limits
    }

    fn refused(&self, protocol: Protocol, reason: &'static str) {
        self.metrics.refused(protocol, reason);
    }

    fn reserve(&self, Sender { principal, .. }: &Sender, bytes: usize) -> Result<Lease, Refusal> {
        self.bodies
            .try_acquire(principal, bytes)
            .ok_or_else(|| self.over_quota(principal, "memory for requests"))
    }

    async fn store(
        self: &Arc<Self>,
        protocol: Protocol,
        Sender { address, principal }: Sender,
        kind: SenderKind,
        decode: impl FnOnce(i64, &Limits) -> Result<Batch, Error> + Send + 'static,
    ) -> Result<(Counts, Rejected), Refusal> {
        if self.pipeline.stop.is_cancelled() {
            return Err(Refusal::Unavailable("the node is stopping"));
        }
        if self.pipeline.membership.is_clock_wrong() {
            return Err(Refusal::Unavailable("the node's clock is wrong"));
        }
        self.commits_for(&principal).map_or(Ok(()), |commits| commits.admit(&principal))?;
        let deadline = Instant::now() + STORE_TIMEOUT;
        let decoder = timeout_at(deadline, self.decoders.acquire(&principal)).await;
        let decoder =
            decoder.map_err(|_| OVERLOADED)?.ok_or_else(|| self.over_quota(&principal, "decoders"))?;
        // Only now, because the requests that waited before this one have been charged.
        self.check_rate(&principal)?;
        let this = Arc::clone(self);
        // This runs to its end even if the sender leaves, because a commit that is overdue must be watched.
        let work = tokio::spawn(async move {
            let (receivers, owner) = (Arc::clone(&this), principal.clone());
            let convert = move || {
                let (arrival, started) =
                    (Arrival { protocol, sender: address, now_ns: clock::nanoseconds() }, thread_cpu_time());
                let batch = decode(arrival.now_ns, &receivers.limits);
                let converted = batch.and_then(|batch| receivers.convert(batch, kind, arrival, &owner));
                let cost = cost(converted.as_ref().ok(), thread_cpu_time().saturating_sub(started));
                receivers.rate.charge(&owner, cost, Instant::now().into_std());
                converted
            };
            let converted = spawn_blocking(convert).await.map_err(|_| FAILED)?;
            let Converted { outputs, accepted, mut rejected, tag_values } =
                converted.inspect_err(|error| this.metrics.offenses.record(&principal, error.reason()))?;
            rejected.iter().for_each(|(reason, _)| this.metrics.offenses.record(&principal, reason.name()));
            let (mut pending, commits) = (Vec::with_capacity(outputs.len()), this.commits_for(&principal));
            let submitting = async {
                rejected.warning = this.admit(&principal, tag_values).await?;
                for Output { batch, receipt } in outputs {
                    let waiting = commits.map(|commits| commits.hasten(batch.table));
                    pending.push((this.submit(&principal, batch).await?, receipt, waiting));
                }
                Ok(())
            };
            let mut result = timeout_at(deadline, submitting).await.unwrap_or(Err(OVERLOADED));
            // From here on, the batches hold permits of their own.
            drop(decoder);
            for (submitted, receipt, _waiting) in pending {
                let stored = match commits {
                    Some(commits) => commits.watch(&principal, submitted.until(is_committed)).await,
                    None => submitted.until(is_received).await,
                };
                match stored {
                    Ok(()) => this.intake.confirm(receipt),
                    Err(refusal) => result = Err(refusal),
                }
            }
            result?;
            this.metrics.stored(protocol, accepted, &rejected);
            Ok((accepted, rejected))
        });
        timeout_at(deadline, work).await.map_err(|_| OVERLOADED)?.map_err(|_| FAILED)?
    }
}

impl Receivers {
    fn convert(
        &self,
        batch: Batch,
        kind: SenderKind,
        arrival: Arrival,
        principal: &Principal,
    ) -> Result<Converted, Error> {
        let key = self.secret.sign(Purpose::Redaction, &[]);
        let policy = Policy { redaction: &self.redaction, key: key.as_ref() };
        self.intake.convert_from(Request::new(batch, kind, policy), arrival, principal, None)
    }

    /// Applies the limits on new tag values while the sender can still be told. Returns the warning for it.
    async fn admit(&self, principal: &Principal, values: Vec<TagValue>) -> Result<Option<String>, Refusal> {
        if values.is_empty() {
            return Ok(None);
        }
        let (dictionary, agent_id) = (self.pipeline.dictionary.clone(), self.agent_id(principal).await?);
        let admit = move || {
            let wanted = Vec::from_iter(values.iter().map(|new| (new.kind, &*new.value, &*new.service)));
            // After an error, the labeler allocates the IDs, for which it can wait.
            let refused = dictionary.for_rows(agent_id, clock::seconds() / 60).admit(&wanted).ok()??;
            let TagValue { kind, value, service } = values.into_iter().nth(refused)?;
            Some(Overflow { kind, value, service }.to_string())
        };
        spawn_blocking(admit).await.map_err(|_| FAILED)
    }

    /// Hands a batch to the ingester.
    async fn submit(&self, principal: &Principal, batch: metaflow_wire::Batch) -> Result<Submitted, Refusal> {
        let Pipeline { ingester, memory, .. } = &self.pipeline;
        let id =
            BatchId { agent_id: self.agent_id(principal).await?, seq: self.next_seq.fetch_add(1, Relaxed) };
        let permit = memory.acquire(ingester::intake(batch.payload.len())).await;
        let (reply, acks) = ingester::acks();
        ingester.submit(metaflow_wire::Batch { agent_id: id.agent_id, seq: id.seq, ..batch }, permit, reply);
        // The ingester does not acknowledge a batch that it has no room for.
        let (status, first) = (ingester.find(id).await, acks.take());
        match status {
            Some(BatchStatus::Logging(_) | BatchStatus::Logged(_)) => Ok(Submitted { first, acks }),
            Some(BatchStatus::Unknown) if is_committed(&first) => Ok(Submitted { first, acks }),
            Some(BatchStatus::Unknown) if ingester.wal().is_disk_nearly_full() => {
                Err(Refusal::Unavailable("the node's disk is full"))
            }
            Some(BatchStatus::Unknown) => Err(Refusal::Unavailable("the node's write-ahead log is full")),
            Some(BatchStatus::Rejected(reason)) => {
                tracing::error!(reason, "a batch of third-party telemetry was rejected");
                Err(FAILED)
            }
            None => Err(FAILED),
        }
    }

    /// `None` if this principal's requests succeed from the WAL. Nothing would retry the samples of a rule.
    fn commits_for(&self, principal: &Principal) -> Option<&Commits> {
        self.commits.as_ref().filter(|_| *principal != Principal::system())
    }

    fn over_quota(&self, principal: &Principal, resource: &'static str) -> Refusal {
        self.metrics.offenses.record(principal, resource);
        Refusal::OverQuota { principal: principal.clone(), resource }
    }

    fn check_rate(&self, principal: &Principal) -> Result<(), Refusal> {
        // Nothing would retry the samples of a recording rule.
        if *principal == Principal::system() {
            return Ok(());
        }
        let checked = self.rate.check(principal, Instant::now().into_std());
        checked.map_err(|_| self.over_quota(principal, "bytes per second (receivers.sender_rate_max)"))
    }

    /// The ID of `node-1/token:otel`. Anonymous senders on this host have the node's own, `node-1`.
    async fn agent_id(&self, principal: &Principal) -> Result<u32, Refusal> {
        let (name, cell) = {
            let mut ids = self.agent_ids.lock().unwrap_or_else(PoisonError::into_inner);
            let name = format!("{}/{principal}", self.name);
            let has_room = ids.len() < AGENT_IDS_MAX || ids.contains_key(&name);
            let is_local = *principal == Principal::address(Ipv4Addr::LOCALHOST.into());
            let name = if has_room && !is_local { name } else { self.name.clone() };
            (name.clone(), Arc::clone(ids.entry(name).or_default()))
        };
        let allocate = async || {
            let dictionary = self.pipeline.dictionary.clone();
            let id = spawn_blocking(move || dictionary.id(Kind::Agent, &name)).await.map_err(|_| FAILED)?;
            id.map_err(|error| {
                tracing::warn!(%error, "failed to allocate an agent ID for a sender");
                FAILED
            })
        };
        cell.get_or_try_init(allocate).await.copied()
    }
}

/// What a request counts toward the rate limit, in bytes.
fn cost(converted: Option<&Converted>, cpu_time: Duration) -> u32 {
    let batches = converted.into_iter().flat_map(|it| &it.outputs).map(|output| &output.batch);
    let stored: u64 =
        batches.map(|it| u64::from(it.uncompressed_bytes) + u64::from(it.rows) * ROW_BYTES).sum();
    stored.max((cpu_time.as_secs_f64() * BYTES_PER_CPU_SECOND) as u64).try_into().unwrap_or(u32::MAX)
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

/// A batch that the ingester has taken.
struct Submitted {
    /// The acknowledgments that have been read already.
    first: Acks,
    acks: AckReceiver,
}

impl Submitted {
    /// Waits for an acknowledgment.
    async fn until(self, is_wanted: fn(&Acks) -> bool) -> Result<(), Refusal> {
        let Self { first: mut latest, mut acks } = self;
        loop {
            if let Some((_, reason)) = latest.rejected.first() {
                tracing::error!(reason, "a batch of third-party telemetry was rejected");
                return Err(FAILED);
            }
            if is_wanted(&latest) {
                return Ok(());
            }
            latest = acks.next().await.filter(|acks| !acks.incomplete).ok_or(FAILED)?;
        }
    }
}

fn is_received(acks: &Acks) -> bool {
    !acks.received.is_empty() || is_committed(acks)
}

fn is_committed(acks: &Acks) -> bool {
    !acks.committed.is_empty()
}
