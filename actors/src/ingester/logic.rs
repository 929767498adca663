//! The ingester's logic: accepts batches, writes them to the WAL and acknowledges them. It spawns no tasks,
//! so the simulation can drive it just as the actor does.

use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use metaflow_schema::Table;
use metaflow_wire as wire;
use tokio::time::Instant;

use super::{
    Ack, AckSender, BatchStatus, Config, Metrics, TRACKING_BYTES,
    in_flight::{Decision, InFlight, Usage},
    metrics,
};
use crate::ingester::wal::{Entry, EntryRef, Group, Wal, WriteError};
use crate::labeler::Malformed;
use crate::local_state::{self, Disk};
use crate::runtime::memory::Permit;
use crate::runtime::rows::{Accepted, BatchId, Outcome};

/// Maximum throttled streams to track. Any others retry after their timeout.
const THROTTLED_MAX: usize = 1_024;

/// An agent's WAL usage is limited to this multiple of the free space. A single agent can therefore fill 7/8
/// of the WAL, and the rest stays available to others.
const WAL_SHARE: u64 = 7;

/// Tracks a node's batches from receipt until they are stored.
pub struct Core {
    in_flight: InFlight,
    /// Streams whose batches did not fit in the WAL, with their agents.
    throttled: Vec<(u32, AckSender)>,
    batches_per_agent_max: usize,
    wal: Wal,
    metrics: Arc<Metrics>,
}

impl From<Entry> for Accepted {
    fn from(Entry { key, batch, maybe_duplicate, permit }: Entry) -> Self {
        Self { id: key.id(), batch, maybe_duplicate, permit }
    }
}

impl Core {
    /// Opens the WAL on `local_state`, and also returns the entries left by a previous run. Blocks on disk
    /// I/O.
    pub fn open(disk: Disk, config: &Config) -> Result<(Self, Vec<EntryRef>), local_state::Error> {
        Self::load(Wal::new(disk, config.wal_bytes_max, config.keep_free), Arc::default())
    }

    /// Like [`Core::open`], for a WAL handle that is already shared.
    pub(super) fn load(wal: Wal, metrics: Arc<Metrics>) -> Result<(Self, Vec<EntryRef>), local_state::Error> {
        let recovered = wal.load()?;
        let in_flight = InFlight::new(&recovered, Instant::now());
        Ok((
            Self { in_flight, throttled: Vec::new(), batches_per_agent_max: usize::MAX, wal, metrics },
            recovered,
        ))
    }

    pub fn wal(&self) -> &Wal {
        &self.wal
    }

    /// Splits a permit among the batches left by a previous run.
    pub(super) fn track_recovered(&mut self, permit: Permit) {
        self.in_flight.track_recovered(permit);
    }

    /// Each batch in the WAL takes memory that all agents share, however small the batch is.
    pub(super) fn limit_batches_per_agent(&mut self, batches: usize) {
        self.batches_per_agent_max = batches;
    }

    /// Whether `bytes` more of this agent fit into the WAL, which has `available_bytes`, and into the agent's
    /// share.
    fn has_capacity(&self, agent_id: u32, bytes: u64, capacity: u64) -> bool {
        let Some(free) = capacity.checked_sub(bytes) else { return false };
        let Usage { batches, bytes: held } = self.in_flight.usage(agent_id);
        batches == 0
            || (batches < self.batches_per_agent_max && held + bytes <= free.saturating_mul(WAL_SHARE))
    }

    pub(super) fn find(&self, id: BatchId) -> BatchStatus {
        self.in_flight.find(id, Instant::now())
    }

    pub(super) fn oldest(&self) -> Option<std::time::Duration> {
        self.in_flight.oldest(Instant::now())
    }

    /// See [`InFlight::is_maybe_duplicate`].
    pub(super) fn is_maybe_duplicate(&self, id: BatchId) -> Option<bool> {
        self.in_flight.is_maybe_duplicate(id)
    }

    /// See [`InFlight::prepare_replay`].
    pub(super) fn prepare_replay(&mut self) -> VecDeque<EntryRef> {
        self.in_flight.prepare_replay()
    }

    /// Writes a group to the WAL, and returns its batches for [`Core::durable`] and the labeler, or the group
    /// on failure. Blocks.
    pub fn log(&mut self, group: Group) -> Result<Vec<Accepted>, Group> {
        match self.wal.write(&group) {
            Ok(()) => Ok(group.entries.into_iter().map(Accepted::from).collect()),
            Err(WriteError::Disk(_) | WriteError::Stale) => Err(group),
        }
    }

    /// Reads a batch left by a previous run. Returns `None` if it is corrupt, in which case it is lost.
    /// Blocks.
    pub fn recover(
        &mut self,
        entry: EntryRef,
        permit: Permit,
    ) -> Result<Option<Accepted>, local_state::Error> {
        let id = entry.key.id();
        let Some(batch) = self.wal.read(entry)? else {
            self.drop_corrupt(id);
            return Ok(None);
        };
        Ok(Some(Accepted { id, batch, maybe_duplicate: true, permit }))
    }

    /// Accepts, throttles or rejects a batch.
    pub fn batch(&mut self, batch: wire::Batch, mut permit: Permit, reply: AckSender) {
        let id = BatchId { agent_id: batch.agent_id, seq: batch.seq };
        if let Err(reason) = check(&batch) {
            self.metrics.rejected(u64::from(batch.rows));
            self.in_flight.reject(id, &reason);
            self.ack(&reply, Ack::Rejected { seq: id.seq, reason });
            return;
        }
        let bytes = Wal::cost(&batch);
        let has_capacity = self.has_capacity(id.agent_id, bytes, self.wal.available_bytes());
        match self.in_flight.offer(id, &reply, has_capacity) {
            Decision::Logged => {
                self.metrics.duplicates.fetch_add(1, Relaxed);
                self.ack(&reply, Ack::Received(id.seq));
            }
            Decision::Logging => {
                self.metrics.duplicates.fetch_add(1, Relaxed);
            }
            Decision::WalFull => {
                self.metrics.dropped(metrics::WAL_FULL);
                if self.throttled.len() < THROTTLED_MAX
                    && !self.throttled.iter().any(|(_, other)| other.is_same_stream(&reply))
                {
                    self.throttled.push((id.agent_id, reply));
                }
            }
            Decision::Accept => {
                self.metrics.accepted(u64::from(batch.rows), batch.payload.len() as u64);
                let key = self.wal.key(id);
                let tracking_permit = permit.split(TRACKING_BYTES);
                let maybe_duplicate = batch.resent;
                self.in_flight.accept(
                    EntryRef { key, bytes },
                    maybe_duplicate,
                    tracking_permit,
                    reply,
                    Instant::now(),
                );
                self.wal.append(Entry { key, batch, maybe_duplicate, permit });
            }
        }
    }

    /// Acknowledges batches that are now durable.
    pub fn durable(&mut self, ids: &[BatchId]) {
        for id in ids {
            for reply in self.in_flight.logged(*id) {
                self.ack(&reply, Ack::Received(id.seq));
            }
        }
        self.resume_throttled();
    }

    /// Handles a batch's outcome from the labeler or writer.
    pub fn settled(&mut self, outcome: Outcome) {
        let (id, ack) = match outcome {
            Outcome::Committed(id) => (id, Ack::Committed(id.seq)),
            Outcome::Rejected(id, reason) => (id, Ack::Rejected { seq: id.seq, reason }),
        };
        let Some((entry, replies)) = self.in_flight.remove(id) else { return };
        if let Ack::Rejected { reason, .. } = &ack {
            self.metrics.rejected_later.fetch_add(1, Relaxed);
            self.in_flight.reject(id, reason);
        } else {
            self.metrics.committed.fetch_add(1, Relaxed);
        }
        self.wal.remove(entry);
        for reply in replies {
            self.ack(&reply, ack.clone());
        }
        self.resume_throttled();
    }

    /// Once the WAL has capacity, closes the throttled streams so that their agents resend now rather than
    /// after a timeout.
    fn resume_throttled(&mut self) {
        let enough = (wire::BATCH_BYTES_MAX as u64).min(self.wal.bytes_max() / 2);
        if self.throttled.is_empty() {
            return;
        }
        let capacity = self.wal.available_bytes();
        for (agent_id, reply) in std::mem::take(&mut self.throttled) {
            if self.has_capacity(agent_id, enough, capacity) {
                reply.request_resend();
            } else {
                self.throttled.push((agent_id, reply));
            }
        }
    }

    /// Drops a corrupt WAL entry.
    pub(super) fn drop_corrupt(&mut self, id: BatchId) {
        if let Some((entry, replies)) = self.in_flight.remove(id) {
            let BatchId { agent_id, seq } = id;
            tracing::error!(agent_id, seq, "a WAL entry is corrupt: its rows are lost");
            self.wal.metrics().corrupt.fetch_add(1, Relaxed);
            self.wal.remove(entry);
            // The agent still has the batch.
            for reply in replies {
                reply.request_resend();
            }
        }
    }

    fn ack(&self, reply: &AckSender, ack: Ack) {
        if !reply.send(ack) {
            self.metrics.acks_unsent.fetch_add(1, Relaxed);
        }
    }
}

/// Validates what can be checked without decompressing; the labeler checks the rest.
fn check(batch: &wire::Batch) -> Result<(), String> {
    wire::check_header(batch).map_err(|error| error.to_string())?;
    if Table::from_number(batch.table).is_none() {
        return Err(Malformed::Table(batch.table).to_string());
    }
    Ok(())
}
