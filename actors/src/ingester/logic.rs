//! The ingester's logic: takes batches, logs them and answers agents. It has no tasks of its own, so that the
//! simulation can drive it as the actor does.

use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use metaflow_schema::{Table, tables::RETIRED};
use metaflow_wire as wire;
use tokio::time::Instant;

use super::{
    Ack, Config, Found, Metrics, PLACE_BYTES, Reply,
    in_flight::{Decision, InFlight, Usage},
    metrics,
};
use crate::{
    disk::{self, Disk},
    labeler::Malformed,
    memory::Permit,
    rows::{Accepted, BatchId, Outcome},
    wal::{Entry, Group, Left, NotWritten, Wal},
};

/// Streams that are remembered because the log had no room for their batches; the rest finds out by waiting.
const DENIED_MAX: usize = 1_024;

/// An agent may hold this many times the free space of the WAL. Alone it can fill seven eighths, and the rest
/// stays available to other agents.
const WAL_SHARE: u64 = 7;

/// The batches of a node, from the socket until they are stored.
pub struct Core {
    in_flight: InFlight,
    /// Streams whose batches the log had no room for, with their agents.
    denied: Vec<(u32, Reply)>,
    batches_per_agent_max: usize,
    wal: Wal,
    metrics: Arc<Metrics>,
}

impl From<Entry> for Accepted {
    fn from(Entry { key, batch, uncertain, permit }: Entry) -> Self {
        Self { id: key.id(), batch, uncertain, permit }
    }
}

impl Core {
    /// Opens the log of a disk; the answer lists what a previous run left in it. Blocks for the disk.
    pub fn open(disk: Disk, config: &Config) -> Result<(Self, Vec<Left>), disk::Error> {
        Self::load(Wal::new(disk, config.wal_bytes_max, config.keep_free), Arc::default())
    }

    /// The same of a log that others know already.
    pub(super) fn load(wal: Wal, metrics: Arc<Metrics>) -> Result<(Self, Vec<Left>), disk::Error> {
        let left = wal.load()?;
        let in_flight = InFlight::new(&left, Instant::now());
        Ok((Self { in_flight, denied: Vec::new(), batches_per_agent_max: usize::MAX, wal, metrics }, left))
    }

    pub fn wal(&self) -> &Wal {
        &self.wal
    }

    /// Shares memory out among what a previous run left.
    pub(super) fn place(&mut self, places: Permit) {
        self.in_flight.place(places);
    }

    /// Each batch in the WAL takes memory that all agents share, however small the batch is.
    pub(super) fn limit_batches_per_agent(&mut self, batches: usize) {
        self.batches_per_agent_max = batches;
    }

    /// Whether `bytes` more of this agent fit into the WAL, which has `room`, and into the agent's share.
    fn has_room(&self, agent_id: u32, bytes: u64, room: u64) -> bool {
        let Some(free) = room.checked_sub(bytes) else { return false };
        let Usage { batches, bytes: held } = self.in_flight.usage(agent_id);
        batches == 0
            || (batches < self.batches_per_agent_max && held + bytes <= free.saturating_mul(WAL_SHARE))
    }

    pub(super) fn find(&self, id: BatchId) -> Found {
        self.in_flight.find(id, Instant::now())
    }

    pub(super) fn oldest(&self) -> Option<std::time::Duration> {
        self.in_flight.oldest(Instant::now())
    }

    /// See [`InFlight::is_uncertain`].
    pub(super) fn is_uncertain(&self, id: BatchId) -> Option<bool> {
        self.in_flight.is_uncertain(id)
    }

    /// See [`InFlight::doubt_all`].
    pub(super) fn doubt_all(&mut self) -> VecDeque<Left> {
        self.in_flight.doubt_all()
    }

    /// Brings what waits for the log to the disk, if it takes it: the answer is for [`Core::durable`] and the
    /// labeler. Blocks.
    pub fn log(&mut self, group: Group) -> Result<Vec<Accepted>, Group> {
        match self.wal.write(&group) {
            Ok(()) => Ok(group.entries.into_iter().map(Accepted::from).collect()),
            Err(NotWritten::Disk(_) | NotWritten::Outdated) => Err(group),
        }
    }

    /// Reads what a previous run left; none when it is damaged: then it is lost. Blocks.
    pub fn left(&mut self, left: Left, permit: Permit) -> Result<Option<Accepted>, disk::Error> {
        let id = left.key.id();
        let Some(batch) = self.wal.read(left)? else {
            self.lost(id);
            return Ok(None);
        };
        Ok(Some(Accepted { id, batch, uncertain: true, permit }))
    }

    /// Takes a batch, or says why not.
    pub fn batch(&mut self, batch: wire::Batch, mut permit: Permit, reply: Reply) {
        let id = BatchId { agent_id: batch.agent_id, seq: batch.seq };
        if RETIRED.contains(&batch.table) {
            self.ack(&reply, Ack::Committed(id.seq));
            return;
        }
        if let Err(reason) = check(&batch) {
            self.metrics.rejected(u64::from(batch.rows));
            self.in_flight.refuse(id, &reason);
            self.ack(&reply, Ack::Rejected { seq: id.seq, reason });
            return;
        }
        let bytes = Wal::cost(&batch);
        let has_room = self.has_room(id.agent_id, bytes, self.wal.room());
        match self.in_flight.offer(id, &reply, has_room) {
            Decision::Logged => {
                self.metrics.known.fetch_add(1, Relaxed);
                self.ack(&reply, Ack::Received(id.seq));
            }
            Decision::Logging => {
                self.metrics.known.fetch_add(1, Relaxed);
            }
            Decision::NoRoom => {
                self.metrics.dropped(metrics::WAL_FULL);
                if self.denied.len() < DENIED_MAX
                    && !self.denied.iter().any(|(_, other)| other.is_same_stream(&reply))
                {
                    self.denied.push((id.agent_id, reply));
                }
            }
            Decision::Accept => {
                self.metrics.accepted(u64::from(batch.rows), batch.payload.len() as u64);
                let key = self.wal.key(id);
                let place = permit.split(PLACE_BYTES);
                let uncertain = batch.resent;
                self.in_flight.accept(Left { key, bytes }, uncertain, place, reply, Instant::now());
                self.wal.append(Entry { key, batch, uncertain, permit });
            }
        }
    }

    /// These are on the disk.
    pub fn durable(&mut self, ids: &[BatchId]) {
        for id in ids {
            for reply in self.in_flight.logged(*id) {
                self.ack(&reply, Ack::Received(id.seq));
            }
        }
        self.invite();
    }

    /// Labeler or writer are done with a batch.
    pub fn settled(&mut self, outcome: Outcome) {
        let (id, ack) = match outcome {
            Outcome::Committed(id) => (id, Ack::Committed(id.seq)),
            Outcome::Rejected(id, reason) => (id, Ack::Rejected { seq: id.seq, reason }),
        };
        let Some((entry, replies)) = self.in_flight.remove(id) else { return };
        if let Ack::Rejected { reason, .. } = &ack {
            self.metrics.rejected_later.fetch_add(1, Relaxed);
            self.in_flight.refuse(id, reason);
        } else {
            self.metrics.committed.fetch_add(1, Relaxed);
        }
        self.wal.forget(entry);
        for reply in replies {
            self.ack(&reply, ack.clone());
        }
        self.invite();
    }

    /// Once there is room, streams that were denied it end, so that their agents send again now, and not when
    /// they have lost their patience.
    fn invite(&mut self) {
        let enough = (wire::BATCH_BYTES_MAX as u64).min(self.wal.bytes_max() / 2);
        if self.denied.is_empty() {
            return;
        }
        let room = self.wal.room();
        for (agent_id, reply) in std::mem::take(&mut self.denied) {
            if self.has_room(agent_id, enough, room) {
                reply.ask_again();
            } else {
                self.denied.push((agent_id, reply));
            }
        }
    }

    /// An entry of the log cannot be read any more.
    pub(super) fn lost(&mut self, id: BatchId) {
        if let Some((entry, replies)) = self.in_flight.remove(id) {
            let BatchId { agent_id, seq } = id;
            tracing::error!(agent_id, seq, "an entry of the write-ahead log is damaged: its rows are lost");
            self.wal.metrics().damaged.fetch_add(1, Relaxed);
            self.wal.forget(entry);
            // Its agent has it still.
            for reply in replies {
                reply.ask_again();
            }
        }
    }

    fn ack(&self, reply: &Reply, ack: Ack) {
        if !reply.send(ack) {
            self.metrics.acks_unsent.fetch_add(1, Relaxed);
        }
    }
}

/// The checks that need no decompression; the labeler makes the others.
fn check(batch: &wire::Batch) -> Result<(), String> {
    if !wire::is_spoken(batch.protocol_version) {
        return Err(wire::MalformedBatch::Version(batch.protocol_version).to_string());
    }
    if batch.payload.len() > wire::BATCH_BYTES_MAX {
        return Err(wire::MalformedBatch::PayloadSize(batch.payload.len()).to_string());
    }
    if batch.rows > wire::BATCH_ROWS_MAX {
        return Err(wire::MalformedBatch::Rows(batch.rows).to_string());
    }
    if batch.uncompressed_bytes as usize > wire::COLUMNS_BYTES_MAX {
        return Err(wire::MalformedBatch::UncompressedSize(batch.uncompressed_bytes).to_string());
    }
    if Table::of_number(batch.table).is_none() {
        return Err(Malformed::Table(batch.table).to_string());
    }
    Ok(())
}
