//! Stores the third-party telemetry that the node receives by HTTP and gRPC.
//!
//! The node is the producer of these batches, under an agent ID of its own, and submits them to its ingester
//! like any other. A request succeeds once all its batches are in the WAL. Limits: bodies share one memory
//! budget, a few requests are decoded at a time, and batches take the ingester's permits. A request that gets
//! none of these in time is refused with a status on which senders retry.

pub(super) mod credentials;

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use metaflow_actors::ingester::{self, AckReceiver, Acks, BatchStatus, Ingester};
use metaflow_actors::metadata::dictionary::Dictionary;
use metaflow_actors::runtime::memory::{Budget, Permit};
use metaflow_actors::runtime::rows::BatchId;
use metaflow_intake::{Arrival, Converted, Intake, Output};
use metaflow_intake_formats::{Batch, Counts, Error, Limits, Protocol, Rejected};
use metaflow_intake_server::{Backend, Buffer, Refusal};
use metaflow_schema::enums::Kind;
use tokio::{
    sync::{OnceCell, Semaphore},
    task::spawn_blocking,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use crate::clock;
use crate::config::Config;
use crate::monitoring::receivers::ReceiverMetrics;

/// Time from a complete request to its response. Most senders give up after 10 to 30 seconds.
const STORE_TIMEOUT: Duration = Duration::from_secs(20);
/// Sequence numbers start at the Unix time in milliseconds, shifted by this. No incarnation of a node can
/// reach those of the next one, even if the data directory is lost.
const SEQ_SHIFT: u32 = 20;

/// The address that a connection comes from, as a request extension.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SenderAddress(pub(crate) IpAddr);

pub(crate) struct Receivers {
    pub(crate) intake: Arc<Intake>,
    limits: Limits,
    pub(super) metrics: ReceiverMetrics,
    bodies: Budget,
    decoders: Arc<Semaphore>,
    pipeline: Pipeline,
    name: String,
    /// Allocated on first use.
    agent_id: OnceCell<u32>,
    next_seq: AtomicU64,
}

/// Where batches go.
pub(crate) struct Pipeline {
    pub(crate) dictionary: Dictionary,
    pub(crate) ingester: Ingester,
    /// The budget for batches on their way to the WAL.
    pub(crate) memory: Budget,
    /// Canceled when the node stops accepting rows.
    pub(crate) stop: CancellationToken,
}

const OVERLOADED: Refusal = Refusal::Unavailable("the node is overloaded");
const FAILED: Refusal = Refusal::Unavailable("the node failed to process the request");

impl Receivers {
    pub(crate) fn new(config: &Config, pipeline: Pipeline, metrics: ReceiverMetrics) -> Self {
        let name = format!("node-{}", config.node_id);
        let intake = Intake::new(metaflow_intake::Config {
            producer: name.clone(),
            host_name: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            series_max: config.receivers.series_max,
            sender_series_max: config.receivers.sender_series_max,
            future_seconds_max: config.ingest.future_max.as_secs(),
        });
        let memory = config.memory_split().receivers;
        Self {
            intake: Arc::new(intake.with_retention(config.retention.days)),
            limits: memory.limits,
            metrics,
            bodies: Budget::new(memory.bodies),
            decoders: Arc::new(Semaphore::new(config.receivers.decoders.get())),
            pipeline,
            name,
            agent_id: OnceCell::new(),
            next_seq: AtomicU64::new(clock::milliseconds() << SEQ_SHIFT),
        }
    }
}

impl Backend for Receivers {
    type Sender = IpAddr;
    type Permit = Permit;

    fn limits(&self) -> &Limits {
        &self.limits
    }

    fn split(permit: &mut Permit, bytes: usize) -> Permit {
        permit.split(bytes)
    }

    fn refused(&self, protocol: Protocol, reason: &'static str) {
        self.metrics.refused(protocol, reason);
    }

    fn append(&self, buffer: &mut Buffer<Permit>, chunk: &[u8]) -> Result<(), Refusal> {
        let missing = (buffer.bytes.len() + chunk.len()).saturating_sub(buffer.permit.bytes());
        buffer.permit.merge(self.bodies.try_acquire(missing).ok_or(OVERLOADED)?);
        buffer.bytes.extend_from_slice(chunk);
        Ok(())
    }

    async fn store(
        self: &Arc<Self>,
        protocol: Protocol,
        sender: IpAddr,
        decode: impl FnOnce(i64, &Limits) -> Result<Batch, Error> + Send + 'static,
    ) -> Result<(Counts, Rejected), Refusal> {
        if self.pipeline.stop.is_cancelled() {
            return Err(Refusal::Unavailable("the node is stopping"));
        }
        let deadline = Instant::now() + STORE_TIMEOUT;
        let decoder = timeout_at(deadline, Arc::clone(&self.decoders).acquire_owned()).await;
        let decoder = decoder.map_err(|_| OVERLOADED)?.map_err(|_| FAILED)?;
        let this = Arc::clone(self);
        // If the sender disconnects or times out, its retry must still find out what was stored.
        let work = tokio::spawn(async move {
            let (intake, limits) = (Arc::clone(&this.intake), this.limits.clone());
            let convert = move || {
                let now_ns = clock::nanoseconds();
                intake.convert(decode(now_ns, &limits)?, Arrival { protocol, sender, now_ns })
            };
            let converted = spawn_blocking(convert).await.map_err(|_| FAILED)?;
            let Converted { outputs, accepted, rejected } =
                converted.inspect_err(|error| this.metrics.blame(sender, error.reason()))?;
            rejected.iter().for_each(|(reason, _)| this.metrics.blame(sender, reason.name()));
            let mut pending = Vec::with_capacity(outputs.len());
            let submitting = async {
                for Output { batch, receipt } in outputs {
                    pending.push((this.submit(batch).await?, receipt));
                }
                Ok(())
            };
            let mut result = timeout_at(deadline, submitting).await.unwrap_or(Err(OVERLOADED));
            // From here on, the batches hold permits of their own.
            drop(decoder);
            for (acks, receipt) in pending {
                match durable(acks).await {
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
    /// Hands a batch to the ingester. Returns its acknowledgments, or `None` if it is durable already.
    async fn submit(&self, batch: metaflow_wire::Batch) -> Result<Option<AckReceiver>, Refusal> {
        let Pipeline { ingester, memory, .. } = &self.pipeline;
        let id = BatchId { agent_id: self.agent_id().await?, seq: self.next_seq.fetch_add(1, Relaxed) };
        let permit = memory.acquire(ingester::intake(batch.payload.len())).await;
        let (reply, acks) = ingester::acks();
        ingester.submit(metaflow_wire::Batch { agent_id: id.agent_id, seq: id.seq, ..batch }, permit, reply);
        // The ingester does not acknowledge a batch that it has no room for.
        match ingester.find(id).await {
            Some(BatchStatus::Logging(_)) => Ok(Some(acks)),
            Some(BatchStatus::Logged(_)) => Ok(None),
            Some(BatchStatus::Unknown) if is_durable(&acks.take()) => Ok(None),
            Some(BatchStatus::Unknown) => Err(Refusal::Unavailable("the node's write-ahead log is full")),
            Some(BatchStatus::Rejected(reason)) => {
                tracing::error!(reason, "a batch of third-party telemetry was rejected");
                Err(FAILED)
            }
            None => Err(FAILED),
        }
    }

    async fn agent_id(&self) -> Result<u32, Refusal> {
        let allocate = async || {
            let (dictionary, name) = (self.pipeline.dictionary.clone(), self.name.clone());
            let id = spawn_blocking(move || dictionary.id(Kind::Agent, &name)).await.map_err(|_| FAILED)?;
            id.map_err(|error| {
                tracing::warn!(%error, "failed to allocate the node's agent ID");
                FAILED
            })
        };
        self.agent_id.get_or_try_init(allocate).await.copied()
    }
}

async fn durable(acks: Option<AckReceiver>) -> Result<(), Refusal> {
    let Some(mut acks) = acks else { return Ok(()) };
    if acks.next().await.is_some_and(|acks| is_durable(&acks)) { Ok(()) } else { Err(FAILED) }
}

fn is_durable(acks: &Acks) -> bool {
    !acks.received.is_empty() && acks.rejected.is_empty()
}
