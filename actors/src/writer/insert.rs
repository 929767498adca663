//! Inserts one block, retrying until it is stored or permanently rejected.
//!
//! A deduplication token makes retries idempotent while ClickHouse keeps running. But ClickHouse records the
//! token before it stores the rows (`MergeTreeSink::finishDelayedChunk`), so a crash or a full disk can keep
//! the token and lose the rows. A token is therefore only used for one ClickHouse run, and after a failed
//! attempt, a later success with the same token is only trusted once the rows have been looked up.
//!
//! A batch that an agent sent to two nodes is in two WALs, and both nodes may find that it is not stored. The
//! node that received the resend knows this, as does a restarted node, and they treat the batch as a possible
//! duplicate. When nodes share ClickHouse, its whole block is first claimed, so that the other node can no
//! longer store any of it unnoticed (`store/fence.rs`), and then looked up. A block that is fenced by another
//! node's claim is treated in the same way.
//!
//! A third-party sender's retry is a new batch. Its rows are looked up by their content before every attempt
//! (`store/pushes.rs`).
//!
//! All of this happens for each server of the shard by itself (`store/mirror.rs`).

#[cfg(test)]
mod tests;

use std::{collections::HashSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use metaflow_schema::Table;

use super::{
    Backoff, BatchResult, BeforeInsert, Metrics, StoreAccess,
    block::{Block, Chunk},
    metrics::reason as metrics_reason,
    sinks::{self, Route},
};
use crate::metadata::placement::string_hash;
use crate::runtime::rows::BatchId;
use crate::store::{Error, FenceCondition, FencingToken, Insert, Pushes};

/// Rejections of the same rows before they are trusted, since one could be caused by a connection cut in the
/// middle of the block.
const REJECTIONS_MAX: u32 = 2;
/// Two claimants of a batch can fence each other in turn, until one waits for longer than the other needs
/// from its claim to its insert. With a slow store, that can exceed the usual backoff.
const FENCED_BACKOFF_MAX: Duration = Duration::from_secs(60);
/// A block is exported in pieces of about this many rows, so that its copies take little memory.
const EXPORT_ROWS: u32 = 32_768;

pub(super) struct Inserter<S> {
    pub(super) store: S,
    pub(super) table: &'static Table,
    pub(super) before_insert: BeforeInsert,
    pub(super) metrics: Arc<Metrics>,
    /// The table's index in `TABLES`.
    pub(super) index: usize,
    pub(super) is_shared: bool,
    /// Those that have this table's rows exported as well as stored.
    pub(super) routes: Arc<[Route]>,
    pub(super) clock_ms: fn() -> u64,
}

/// What became of a block on one server.
#[derive(Default)]
struct Settled {
    results: Vec<BatchResult>,
    /// The rows and bytes of each insert.
    inserts: Vec<(usize, usize)>,
    rejected_rows: usize,
    retried_rows: usize,
}

/// A block being inserted.
struct PendingInsert {
    block: Block,
    token: String,
    /// An attempt with this token failed, so ClickHouse may deduplicate the next one and store nothing.
    token_used: bool,
    fencing_token: FencingToken,
    /// The query ID of an attempt with an unknown outcome.
    unresolved_query: Option<String>,
    rejections: u32,
}

impl<S: StoreAccess> Inserter<S> {
    /// Stores a block and returns a result for each batch, or none if a sink has stopped.
    pub(super) async fn store(&self, mut block: Block) -> Vec<BatchResult> {
        let mut backoff = Backoff::default();
        while let Err(error) = (self.before_insert)().await {
            self.metrics.failed(self.index, metrics_reason::DICTIONARY);
            tracing::warn!(
                table = self.table.name,
                error,
                "rows are waiting for dictionary entries to be stored"
            );
            backoff.wait(&self.store).await;
        }
        if !self.routes.is_empty() && !self.export(&block).await {
            // That only happens during a shutdown, and the batches are still in the WAL.
            return Vec::new();
        }
        let settled = loop {
            block.stamp((self.clock_ms)());
            match self.store_everywhere(&block).await {
                Ok(settled) => break settled,
                Err(error) => self.record_failure(&error, "no server has a block"),
            }
            block.mark_maybe_duplicate();
            backoff.wait(&self.store).await;
        };
        for (rows, bytes) in settled.inserts {
            self.metrics.stored(self.index, rows, bytes);
        }
        self.metrics.rejected(self.index, settled.rejected_rows);
        self.metrics.retried(self.index, settled.retried_rows);
        settled.results
    }

    /// Has the sinks queue the rows that are not stored. The others were queued before they were stored.
    async fn export(&self, block: &Block) -> bool {
        let mut backoff = Backoff::default();
        let new = loop {
            match self.unstored(block.clone()).await {
                Ok(Some(new)) => break new,
                Ok(None) => return true,
                Err(error) => self.record_failure(&error, "failed to look up the rows to export"),
            }
            backoff.wait(&self.store).await;
        };
        for chunks in
            new.chunks.chunk_by(|one, next| next.rows.start / EXPORT_ROWS == one.rows.start / EXPORT_ROWS)
        {
            let offer = |chunk: &Chunk| {
                sinks::offer(&self.routes, &new.rows.select(&Vec::from_iter(chunk.rows.clone())))
            };
            if !sinks::are_queued(chunks.iter().flat_map(offer).collect()).await {
                return false;
            }
        }
        true
    }

    async fn unstored(&self, block: Block) -> Result<Option<Block>, Error> {
        let ids = block.maybe_duplicate();
        let stored = if ids.is_empty() {
            HashSet::new()
        } else {
            self.store.stored_batches(self.table, block.partition, &ids).await?
        };
        let Some(mut block) = block.without(&stored) else { return Ok(None) };
        if let Some(pushes) = Pushes::of(&block.rows) {
            block.remove_retries(self.store.stored_pushes(self.table, &pushes).await?);
        }
        Ok(Some(block))
    }

    /// Boxed, because the compiler cannot otherwise prove that the caller's future is `Send`.
    fn store_everywhere<'a>(&'a self, block: &'a Block) -> BoxFuture<'a, Result<Settled, Error>> {
        self.store.on_every_server(&block.rows, |server| self.store_on(server, block.clone())).boxed()
    }

    async fn store_on(&self, server: Option<S>, block: Block) -> Settled {
        let Some(store) = server else { return self.settle(block).await };
        let (before_insert, metrics) = (Arc::clone(&self.before_insert), Arc::clone(&self.metrics));
        Self { store, before_insert, metrics, routes: Arc::default(), ..*self }.settle(block).await
    }

    async fn settle(&self, block: Block) -> Settled {
        let (mut todo, mut settled) = (vec![self.work(block, FencingToken::UNCLAIMED)], Settled::default());
        while let Some(work) = todo.pop() {
            self.finish(work, &mut todo, &mut settled).await;
        }
        settled
    }

    fn work(&self, block: Block, fencing_token: FencingToken) -> PendingInsert {
        PendingInsert {
            block,
            token: self.store.query_id(),
            token_used: false,
            fencing_token,
            unresolved_query: None,
            rejections: 0,
        }
    }

    fn renew_token(&self, work: &mut PendingInsert) {
        work.token = self.store.query_id();
        work.token_used = false;
    }

    /// Retries one block until it is settled or split in two.
    async fn finish(&self, mut work: PendingInsert, todo: &mut Vec<PendingInsert>, settled: &mut Settled) {
        let mut backoff = Backoff::default();
        let mut fenced_backoff = Backoff::new(Duration::from_millis(100), FENCED_BACKOFF_MAX);
        if self.is_shared && !work.block.maybe_duplicate().is_empty() {
            self.claim(&mut work).await;
        }
        loop {
            work = match self.look_up(work, settled).await {
                Ok(Some(work)) => work,
                Ok(None) => return,
                Err((unchanged, error)) => {
                    self.record_failure(&error, "failed to look up stored batches");
                    backoff.wait(&self.store).await;
                    work = unchanged;
                    continue;
                }
            };
            if let Err(error) = self.remove_retries(&mut work, settled).await {
                self.record_failure(&error, "failed to look up pushed rows");
                backoff.wait(&self.store).await;
                continue;
            }
            if work.block.chunks.is_empty() {
                return;
            }
            work.block.stamp((self.clock_ms)());
            let query_id = self.store.query_id();
            match self.insert(&work, &query_id).await {
                Ok(_) if work.token_used => {
                    self.renew_token(&mut work);
                    work.unresolved_query = Some(query_id);
                    continue;
                }
                Ok(bytes) => {
                    settled.inserts.push((work.block.rows.len(), bytes));
                    settled.results.extend(work.block.chunks.iter().map(|chunk| (chunk.id, Ok(()))));
                    return;
                }
                Err(Error::Refused { message, .. }) => {
                    self.metrics.failed(self.index, metrics_reason::REFUSED);
                    work.rejections += 1;
                    work.token_used = true;
                    if work.rejections < REJECTIONS_MAX {
                        continue;
                    }
                    self.split(work, &message, todo, settled);
                    return;
                }
                Err(error @ Error::Fenced(_)) => {
                    self.record_failure(&error, "an insert contains rows that another node has too");
                    let delay = with_jitter(fenced_backoff.next_delay(), &query_id);
                    self.store.sleep_until(self.store.instant() + delay).await;
                    self.claim(&mut work).await;
                    continue;
                }
                Err(error @ Error::Unknown(_)) => {
                    self.record_failure(&error, "an insert got no response");
                    work.token_used = true;
                    work.unresolved_query = Some(query_id);
                }
                Err(error) => {
                    self.record_failure(&error, "an insert failed");
                    work.token_used = true;
                }
            }
            backoff.wait(&self.store).await;
        }
    }

    /// Claims the block, and marks it for a lookup. An insert has one fencing token, which overrides earlier
    /// claims on any of its batches, so both must cover all of them.
    async fn claim(&self, work: &mut PendingInsert) {
        let (ids, mut backoff) = (work.block.ids(), Backoff::default());
        work.fencing_token = loop {
            match self.store.claim(self.table, work.block.partition, &ids).await {
                Ok(token) => break token,
                Err(error) => self.record_failure(&error, "failed to claim batches"),
            }
            backoff.wait(&self.store).await;
        };
        work.block.mark_maybe_duplicate();
    }

    /// Removes the batches that are already stored. Returns `None` if all of them are.
    #[expect(clippy::result_large_err, reason = "both variants return the work")]
    async fn look_up(
        &self,
        mut work: PendingInsert,
        settled: &mut Settled,
    ) -> Result<Option<PendingInsert>, (PendingInsert, Error)> {
        let ids: Vec<BatchId> = if let Some(query_id) = &work.unresolved_query {
            // Kill it first, or it could store the block after the lookup.
            if let Err(error) = self.store.kill(query_id).await {
                return Err((work, error));
            }
            work.block.ids()
        } else {
            work.block.maybe_duplicate()
        };
        if ids.is_empty() {
            return Ok(Some(work));
        }
        let stored: HashSet<_> = match self.store.stored_batches(self.table, work.block.partition, &ids).await
        {
            Ok(stored) => stored,
            Err(error) => return Err((work, error)),
        };
        self.metrics.looked_up(self.index, ids.len(), stored.len());
        work.unresolved_query = None;
        if !stored.is_empty() {
            // The rows have changed, so use a new token.
            self.renew_token(&mut work);
        }
        settled.results.extend(
            work.block
                .chunks
                .iter()
                .filter(|chunk| stored.contains(&chunk.id))
                .map(|chunk| (chunk.id, Ok(()))),
        );
        let left = work.block.without(&stored);
        Ok(left.map(|block| PendingInsert { block, ..work }))
    }

    /// Removes the pushed rows that another batch has stored, or has in the same block.
    async fn remove_retries(&self, work: &mut PendingInsert, settled: &mut Settled) -> Result<(), Error> {
        // The other tables replace repeated rows themselves.
        let pushes = self.table.has_ledger().then(|| Pushes::of(&work.block.rows)).flatten();
        let Some(pushes) = pushes else { return Ok(()) };
        let (stored, before) = (self.store.stored_pushes(self.table, &pushes).await?, work.block.rows.len());
        settled.results.extend(work.block.remove_retries(stored).into_iter().map(|id| (id, Ok(()))));
        if work.block.rows.len() < before {
            settled.retried_rows += before - work.block.rows.len();
            self.renew_token(work);
        }
        Ok(())
    }

    /// Makes one insert attempt and returns the body size.
    async fn insert(&self, work: &PendingInsert, query_id: &str) -> Result<usize, Error> {
        let token = format!("{}.{}", work.token, self.store.run_id().await?);
        let fence = if self.is_shared {
            FenceCondition::NoLaterClaim { partition: work.block.partition, token: work.fencing_token }
        } else {
            FenceCondition::Unfenced
        };
        let (block, pushes) = (Bytes::new(), self.is_shared.then(|| Pushes::of(&work.block.rows)).flatten());
        let insert = Insert { table: self.table, block, token, fence, pushes, query_id: query_id.to_owned() };
        self.store.insert(Arc::clone(&work.block.rows), insert).await
    }

    fn split(
        &self,
        work: PendingInsert,
        message: &str,
        todo: &mut Vec<PendingInsert>,
        settled: &mut Settled,
    ) {
        if let Some((first, second)) = work.block.halves() {
            todo.push(self.work(second, work.fencing_token));
            todo.push(self.work(first, work.fencing_token));
            return;
        }
        settled.rejected_rows += work.block.rows.len();
        settled.results.extend(work.block.chunks.iter().map(|chunk| self.give_up(chunk, message)));
    }

    fn give_up(&self, chunk: &Chunk, message: &str) -> BatchResult {
        let rows = chunk.rows.len();
        tracing::warn!(
            table = self.table.name,
            agent_id = chunk.id.agent_id,
            seq = chunk.id.seq,
            rows,
            error = message,
            "rows lost: ClickHouse rejected them"
        );
        (chunk.id, Err(message.chars().take(500).collect()))
    }

    fn record_failure(&self, error: &Error, what: &str) {
        let reason = match error {
            Error::Unknown(_) => metrics_reason::UNKNOWN,
            Error::Fenced(_) => metrics_reason::FENCED,
            Error::Transient { .. } | Error::Unfinished(_) | Error::TooLarge(_) => metrics_reason::TRANSIENT,
            Error::Setup(_) | Error::Refused { .. } => metrics_reason::SETUP,
        };
        self.metrics.failed(self.index, reason);
        tracing::warn!(table = self.table.name, %error, "{what}, retrying");
    }
}

/// Adds up to a half. Two inserts that start together fence each other, and after equal delays would again.
fn with_jitter(delay: Duration, query_id: &str) -> Duration {
    delay + delay * (string_hash(0, query_id) % 500) as u32 / 1_000
}
