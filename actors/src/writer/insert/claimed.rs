//! Inserts batches that other nodes may also insert. They are claimed and looked up together, but inserted
//! individually.
//!
//! Each batch's token is derived from its ID and is the same for all claimants, so ClickHouse accepts only
//! one of two inserts. Success may therefore belong to another node, and only counts once the rows are found.
//! Lookups are batched and several inserts run concurrently, because when a node dies all its agents resend
//! at once and delay the batches behind them.

use std::{collections::HashSet, sync::Arc};

use bytes::Bytes;

use super::{Inserter, REJECTIONS_MAX};
use crate::runtime::rows::BatchId;
use crate::store::{Error, FenceCondition, Insert};
use crate::writer::block::Block;
use crate::writer::metrics::reason as metrics_reason;
use crate::writer::{Backoff, BatchResult, StoreAccess};

/// Deadline from the lookup to the start of the insert; much shorter than ClickHouse's token retention.
const START_DEADLINE_SECONDS: u32 = 60;
/// Batches looked up together, few enough that their inserts start within seconds.
const ROUND_MAX: usize = 64;
/// Concurrent inserts.
const CONCURRENCY: usize = 8;

/// A claimed batch being inserted.
struct ClaimedBatch {
    block: Arc<Block>,
    id: BatchId,
    /// Attempts that succeeded without storing rows. All claimants count the same way, so their tokens match.
    attempts: u32,
    /// The query ID of an attempt with an unknown outcome.
    unresolved_query: Option<String>,
    rejections: u32,
    last_rejection: Option<String>,
}

impl<S: StoreAccess> Inserter<S> {
    /// Stores single-batch blocks, all from the same partition.
    pub(super) async fn store_claimed(&self, blocks: Vec<Block>, settled: &mut Vec<BatchResult>) {
        let mut left: Vec<_> = blocks.into_iter().filter_map(ClaimedBatch::new).collect();
        let Some(partition) = left.first().map(|first| first.block.partition) else { return };
        let ids: Vec<_> = left.iter().map(|claimed| claimed.id).collect();
        let mut backoff = Backoff::default();
        while let Err(error) = self.store.claim(self.table, partition, &ids).await {
            self.record_failure(&error, "failed to claim batches");
            backoff.wait(&self.store).await;
        }
        while !left.is_empty() {
            let rest = left.split_off(left.len().min(ROUND_MAX));
            let before = left.len();
            let succeeded = match self.look_up_claimed(partition, &mut left, settled).await {
                Ok(begin_before) => self.insert_claimed(&mut left, begin_before, settled).await,
                Err(error) => {
                    self.record_failure(&error, "failed to look up stored batches");
                    false
                }
            };
            if succeeded || left.len() < before {
                backoff = Backoff::default();
            }
            if !succeeded {
                backoff.wait(&self.store).await;
            }
            left.extend(rest);
        }
    }

    /// Removes the stored batches, and returns the deadline for starting the remaining inserts.
    async fn look_up_claimed(
        &self,
        partition: u32,
        left: &mut Vec<ClaimedBatch>,
        settled: &mut Vec<BatchResult>,
    ) -> Result<u32, Error> {
        for claimed in left.iter_mut() {
            if let Some(query_id) = &claimed.unresolved_query {
                // Kill it first, or it could store the batch after the lookup.
                self.store.kill(query_id).await?;
                claimed.unresolved_query = None;
            }
        }
        let begin_before = self.store.now().await?.saturating_add(START_DEADLINE_SECONDS);
        let ids: Vec<_> = left.iter().map(|claimed| claimed.id).collect();
        let stored: HashSet<_> = self.store.stored_batches(self.table, partition, &ids).await?;
        self.metrics.looked_up(self.index, ids.len(), stored.len());
        left.retain(|claimed| {
            let is_stored = stored.contains(&claimed.id);
            if is_stored {
                settled.push((claimed.id, Ok(())));
            }
            !is_stored
        });
        Ok(begin_before)
    }

    /// Attempts each insert once and removes permanently rejected batches. Returns whether all attempts
    /// succeeded.
    async fn insert_claimed(
        &self,
        left: &mut Vec<ClaimedBatch>,
        begin_before: u32,
        settled: &mut Vec<BatchResult>,
    ) -> bool {
        let mut succeeded = true;
        for some in left.chunks_mut(CONCURRENCY) {
            let attempts = some.iter_mut().map(|claimed| self.try_claimed(claimed, begin_before));
            succeeded &= futures::future::join_all(attempts).await.into_iter().all(|succeeded| succeeded);
        }
        left.retain(|ClaimedBatch { block, rejections, last_rejection, .. }| {
            let message = last_rejection.as_ref().filter(|_| *rejections >= REJECTIONS_MAX);
            if let Some(message) = message {
                settled.extend(block.chunks.iter().map(|chunk| self.give_up(chunk, message)));
            }
            message.is_none()
        });
        succeeded
    }

    async fn try_claimed(&self, claimed: &mut ClaimedBatch, begin_before: u32) -> bool {
        let ClaimedBatch { block, id, attempts, .. } = claimed;
        let query_id = self.store.query_id();
        let insert = Insert {
            table: self.table,
            block: Bytes::new(),
            token: format!("batch.{}.{}.{}.{attempts}", id.agent_id, id.seq, block.partition),
            fence: FenceCondition::Before(begin_before),
            query_id: query_id.clone(),
        };
        let Err(error) = self.store.insert(Arc::clone(block), insert).await else {
            claimed.attempts += 1;
            return true;
        };
        match &error {
            Error::Refused { message, .. } => {
                claimed.rejections += 1;
                claimed.last_rejection = Some(message.clone());
                self.metrics.failed(self.index, metrics_reason::REFUSED);
            }
            Error::Unknown(_) => {
                claimed.unresolved_query = Some(query_id);
                self.record_failure(&error, "an insert got no response");
            }
            _ => self.record_failure(&error, "an insert failed"),
        }
        false
    }
}

impl ClaimedBatch {
    fn new(block: Block) -> Option<Self> {
        let id = block.chunks.first()?.id;
        Some(Self {
            block: Arc::new(block),
            id,
            attempts: 0,
            unresolved_query: None,
            rejections: 0,
            last_rejection: None,
        })
    }
}
