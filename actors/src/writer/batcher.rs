//! The batcher of one table: collects blocks by partition, hands full or old ones to the inserter, and
//! reports whole batches.
//!
//! Every block costs an insert, and an agent can cause many, one per partition. So blocks are inserted in
//! fair-queuing order ([`Turns`]), and new batches are taken in between inserts.

use std::{
    collections::{BTreeMap, HashMap},
    time::Instant,
};

use tokio::sync::mpsc;

use super::{
    BatchResult, Config, StoreAccess,
    block::{self, Block},
    insert::Inserter,
    outcome,
    pace::Pace,
};
use crate::runtime::batch_stages::Stage;
use crate::runtime::demand::TableState;
use crate::runtime::memory::Permit;
use crate::runtime::rows::{BatchId, Labeled, Report};

pub(super) struct Batcher<S> {
    config: Config,
    inserter: Inserter<S>,
    report: Report,
    /// The blocks that wait for their insert, by serial number.
    open: BTreeMap<u64, OpenBlock>,
    /// The block that takes more rows, by partition and by whether it needs a claim. A claim covers a whole
    /// block, so first deliveries are kept apart.
    collecting: HashMap<(u32, bool), u64>,
    next_serial: u64,
    rows_waiting: usize,
    turns: Turns,
    pace: Pace,
    /// The memory of the permits in `pending`.
    held_bytes: usize,
    pending: HashMap<BatchId, PendingBatch>,
}

struct OpenBlock {
    block: Block,
    since: Instant,
    turn: u64,
}

/// Self-clocked fair queuing. Each block that an agent opens is scheduled one turn after its previous one, so
/// an agent with many blocks delays only itself, and the next block of any other agent overtakes them.
#[derive(Default)]
struct Turns {
    current: u64,
    /// The last turn of each agent that is ahead of `current`.
    last: HashMap<u32, u64>,
}

impl Turns {
    fn next(&self, agent_id: u32) -> u64 {
        self.last.get(&agent_id).unwrap_or(&self.current) + 1
    }

    fn take(&mut self, agent_id: u32) -> u64 {
        let turn = self.next(agent_id);
        self.last.insert(agent_id, turn);
        turn
    }

    fn advance(&mut self, turn: u64) {
        self.current = self.current.max(turn);
        self.last.retain(|_, last| *last > self.current);
    }
}

/// A batch with rows that are not yet stored.
struct PendingBatch {
    blocks: usize,
    failure: Option<String>,
    /// Released on drop, once the rows are stored.
    permit: Permit,
}

impl<S: StoreAccess> Batcher<S> {
    pub(super) fn new(config: Config, inserter: Inserter<S>, report: Report) -> Self {
        Self {
            pace: Pace::new(&config),
            held_bytes: 0,
            config,
            inserter,
            report,
            open: BTreeMap::new(),
            collecting: HashMap::new(),
            next_serial: 0,
            rows_waiting: 0,
            turns: Turns::default(),
            pending: HashMap::new(),
        }
    }

    pub(super) async fn run(mut self, queue: &mut mpsc::Receiver<Labeled>) {
        let (mut requests, mut senders) = (self.config.demand.requests(), self.config.demand.senders());
        let (table, mut seen_count) = (self.inserter.table.number, None);
        // The node may be draining already, or a sender waiting.
        requests.mark_changed();
        senders.mark_changed();
        let (mut rested, mut busy_since) = (self.inserter.store.instant(), None);
        loop {
            for _ in 0..queue.len() {
                let Ok(labeled) = queue.try_recv() else { break };
                self.add(labeled);
            }
            let now = self.inserter.store.instant();
            if let Some(serial) = self.first(|open| self.is_due(open, now)) {
                busy_since.get_or_insert(now);
                self.publish(rested, busy_since);
                self.flush(serial).await;
                continue;
            }
            (rested, busy_since) = (now, None);
            self.publish(rested, None);
            let oldest = self.open.values().map(|open| self.due(open)).min();
            let time = &self.inserter.store;
            tokio::select! {
                // Poll in a fixed order so that runs are deterministic. Due blocks were handled above.
                biased;
                Ok(()) = requests.changed() => {
                    let requests = requests.borrow_and_update();
                    let count = requests.counts.get(&table).copied();
                    if std::mem::replace(&mut seen_count, count) != count || requests.is_draining {
                        self.pace.demanded(time.instant(), requests.is_draining);
                    }
                }
                Ok(()) = senders.changed() => {
                    self.pace.set_waiting_sender(senders.borrow_and_update().contains_key(&table));
                }
                received = queue.recv() => match received {
                    Some(labeled) => self.add(labeled),
                    None => break,
                },
                () = time.sleep_until(oldest.unwrap_or_else(|| time.instant())), if oldest.is_some() => {}
            }
        }
        while let Some(serial) = self.first(|_| true) {
            self.flush(serial).await;
        }
    }

    /// Blocks opened since the batcher last `rested` wait for a backlog, which no reader can hasten.
    fn publish(&self, rested: Instant, busy_since: Option<Instant>) {
        if self.config.age_unread.is_some() {
            let oldest = self.open.values().map(|open| open.since).filter(|since| *since <= rested).min();
            let state = TableState { unread_since: oldest, busy_since };
            self.config.demand.set_writer(self.inserter.table.number, state);
        }
    }

    fn add(&mut self, labeled: Labeled) {
        let Labeled { id, rows, maybe_duplicate, permit } = labeled;
        if self.pending.contains_key(&id) {
            // Replayed after an ingester or labeler failure. The first copy's outcome covers both.
            tracing::debug!(agent_id = id.agent_id, seq = id.seq, "ignoring a duplicate batch");
            return;
        }
        let blocks = block::split(id, maybe_duplicate, rows);
        if blocks.is_empty() {
            (self.report)(outcome((id, Ok(()))));
            return;
        }
        self.inserter.metrics.stages.enter(id, Stage::Collecting(self.inserter.table));
        if self.config.age_unread.is_some() {
            self.config.arrivals.record(id.agent_id, self.inserter.store.instant());
        }
        self.held_bytes += permit.bytes();
        self.pending.insert(id, PendingBatch { blocks: blocks.len(), failure: None, permit });
        for block in blocks {
            self.collect(id, maybe_duplicate && self.inserter.is_shared, block);
        }
        self.count_waiting();
    }

    /// Appends the rows of one batch to the block of their partition, or opens a new block.
    fn collect(&mut self, id: BatchId, needs_claim: bool, block: Block) {
        let (key, rows) = ((block.partition, needs_claim), block.rows.len());
        let serial = self.collecting.get(&key);
        let open = serial.and_then(|serial| self.open.get_mut(serial));
        if let Some(open) = open.filter(|open| !is_full(&open.block, &self.config)) {
            // Appending needs no extra insert, and must not delay the agent more than opening a new block
            // would.
            open.turn = open.turn.min(self.turns.next(id.agent_id));
            // Each batcher has one table.
            if let Err(error) = open.block.append(block) {
                tracing::error!(%error, "rows were sent to the wrong batcher");
                return self.settle((id, Err(error.to_string())));
            }
        } else {
            let (since, turn) = (self.inserter.store.instant(), self.turns.take(id.agent_id));
            self.open.insert(self.next_serial, OpenBlock { block, since, turn });
            self.collecting.insert(key, self.next_serial);
            self.next_serial += 1;
        }
        self.rows_waiting += rows;
    }

    fn due(&self, open: &OpenBlock) -> Instant {
        let agents = open.block.chunks.iter().map(|chunk| chunk.id.agent_id);
        self.pace.due(open.since, || self.config.arrivals.earliest(agents), self.held_bytes)
    }

    fn is_due(&self, open: &OpenBlock, now: Instant) -> bool {
        is_full(&open.block, &self.config) || now >= self.due(open)
    }

    /// The block with the earliest turn among those that match `is_wanted`.
    fn first(&self, is_wanted: impl Fn(&OpenBlock) -> bool) -> Option<u64> {
        let wanted = self.open.iter().filter(|(_, open)| is_wanted(open));
        wanted.min_by_key(|(_, open)| open.turn).map(|(serial, _)| *serial)
    }

    async fn flush(&mut self, serial: u64) {
        let Some(OpenBlock { block, turn, .. }) = self.open.remove(&serial) else {
            return;
        };
        self.turns.advance(turn);
        self.pace.inserted(self.inserter.store.instant());
        self.collecting.retain(|_, collecting| *collecting != serial);
        for chunk in &block.chunks {
            self.inserter.metrics.stages.enter(chunk.id, Stage::Inserting(self.inserter.table));
        }
        self.rows_waiting -= block.rows.len();
        for settled in self.inserter.store(block).await {
            self.settle(settled);
        }
        self.count_waiting();
    }

    fn settle(&mut self, (id, result): BatchResult) {
        let Some(pending) = self.pending.get_mut(&id) else { return };
        pending.blocks -= 1;
        if let Err(reason) = result {
            pending.failure = Some(reason);
        }
        if pending.blocks == 0
            && let Some(PendingBatch { failure, permit, .. }) = self.pending.remove(&id)
        {
            self.inserter.metrics.stages.leave(id);
            // Release the permit before reporting, so that the memory is available to whoever reacts.
            self.held_bytes -= permit.bytes();
            drop(permit);
            (self.report)(outcome((id, failure.map_or(Ok(()), Err))));
        }
    }

    fn count_waiting(&self) {
        self.inserter.metrics.waiting(self.inserter.index, self.rows_waiting);
    }
}

fn is_full(block: &Block, config: &Config) -> bool {
    block.rows.len() >= config.rows_max || block.rows.bytes() >= config.bytes_max
}
