//! The writer's interface to ClickHouse and the clock, so that the simulation can replace both and run the
//! same code as a node. Repairs share its way of claiming batches.

use std::{
    collections::HashSet,
    sync::Arc,
    time::{Duration, Instant},
};

use metaflow_schema::{Rows, Table};

use super::{Error, Extent, FencingToken, Insert, Pushes, Store, fence, mirror, pushes};
use crate::runtime::rows::BatchId;

/// How often to check whether inserts have ended; most take less than this.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// An insert that runs longer than this is killed, since its node may be the paused one.
const KILL_AFTER: Duration = Duration::from_secs(5);

pub trait StoreAccess: Send + Sync + Sized {
    /// Runs `write` for every server that is to have these rows, and returns one of the results. `None`
    /// stands for `self`. After an error, any server may have any of the rows.
    fn on_every_server<T: Send, F: Future<Output = T> + Send>(
        &self,
        _rows: &Rows,
        write: impl Fn(Option<Self>) -> F + Send + Sync,
    ) -> impl Future<Output = Result<T, Error>> + Send {
        async move { Ok(write(None).await) }
    }

    fn instant(&self) -> Instant;

    fn sleep_until(&self, moment: Instant) -> impl Future<Output = ()> + Send;

    /// See [`Store::query_id`].
    fn query_id(&self) -> String;

    /// See [`Store::run_id`].
    fn run_id(&self) -> impl Future<Output = Result<String, Error>> + Send;

    /// Encodes `rows` into `insert` and runs it. Returns the encoded size.
    fn insert(&self, rows: Arc<Rows>, insert: Insert) -> impl Future<Output = Result<usize, Error>> + Send;

    /// See [`Store::kill`].
    fn kill(&self, query_id: &str) -> impl Future<Output = Result<(), Error>> + Send;

    /// See `fence::stored_batches`.
    fn stored_batches(
        &self,
        table: &'static Table,
        partition: u32,
        ids: &[BatchId],
    ) -> impl Future<Output = Result<HashSet<BatchId>, Error>> + Send;

    /// See `pushes::stored_pushes`.
    fn stored_pushes(
        &self,
        table: &'static Table,
        pushes: &Pushes,
    ) -> impl Future<Output = Result<HashSet<u64>, Error>> + Send;

    /// See `fence::write_claims`.
    fn write_claims(
        &self,
        table: &'static Table,
        partition: u32,
        ids: &[BatchId],
        token: FencingToken,
    ) -> impl Future<Output = Result<(), Error>> + Send;

    /// See `fence::running_inserts`.
    fn running_inserts(
        &self,
        table: &'static Table,
    ) -> impl Future<Output = Result<HashSet<String>, Error>> + Send;

    /// See `fence::kill_async`.
    fn kill_async(&self, query_id: &str) -> impl Future<Output = Result<(), Error>> + Send;

    /// See `fence::highest_token`.
    fn highest_token(
        &self,
        table: &'static Table,
        partition: u32,
    ) -> impl Future<Output = Result<FencingToken, Error>> + Send;

    /// Claims batches. Afterward, no insert of them with a lower token than the returned one can succeed.
    fn claim(
        &self,
        table: &'static Table,
        partition: u32,
        ids: &[BatchId],
    ) -> impl Future<Output = Result<FencingToken, Error>> + Send {
        async move {
            let token = self.highest_token(table, partition).await?.next(&self.query_id());
            self.write_claims(table, partition, ids, token).await?;
            let mut earlier = self.running_inserts(table).await?;
            let mut end_at = Some(self.instant() + KILL_AFTER);
            while !earlier.is_empty() {
                if end_at.is_some_and(|at| self.instant() >= at) {
                    end_at = None;
                    tracing::warn!(?earlier, "another node's insert is taking too long, killing it");
                    for query_id in &earlier {
                        self.kill_async(query_id).await?;
                    }
                }
                self.sleep_until(self.instant() + POLL_INTERVAL).await;
                let now = self.running_inserts(table).await?;
                earlier.retain(|query_id| now.contains(query_id));
            }
            Ok(token)
        }
    }
}

impl StoreAccess for Store {
    async fn on_every_server<T: Send, F: Future<Output = T> + Send>(
        &self,
        rows: &Rows,
        write: impl Fn(Option<Self>) -> F + Send + Sync,
    ) -> Result<T, Error> {
        let (write, extent) = (&write, Extent::of_rows(rows));
        let result =
            mirror::mirrored(self, extent, |server| async move { Ok(write(Some(server)).await) }).await;
        self.record_insert(rows);
        result
    }

    fn instant(&self) -> Instant {
        Instant::now()
    }

    async fn sleep_until(&self, moment: Instant) {
        tokio::time::sleep_until(moment.into()).await;
    }

    fn query_id(&self) -> String {
        self.query_id()
    }

    async fn run_id(&self) -> Result<String, Error> {
        self.run_id().await
    }

    async fn insert(&self, rows: Arc<Rows>, mut insert: Insert) -> Result<usize, Error> {
        let encoded = tokio::task::spawn_blocking(move || rows.encode_native()).await;
        insert.block = match encoded {
            Ok(body) => body.into(),
            Err(error) => return Err(Error::Setup(format!("failed to encode a block: {error}"))),
        };
        self.insert(&insert).await?;
        Ok(insert.block.len())
    }

    async fn kill(&self, query_id: &str) -> Result<(), Error> {
        self.kill(query_id).await
    }

    async fn stored_batches(
        &self,
        table: &'static Table,
        partition: u32,
        ids: &[BatchId],
    ) -> Result<HashSet<BatchId>, Error> {
        fence::stored_batches(self, table, partition, ids).await
    }

    async fn stored_pushes(&self, table: &'static Table, pushes: &Pushes) -> Result<HashSet<u64>, Error> {
        pushes::stored_pushes(self, table, pushes).await
    }

    async fn write_claims(
        &self,
        table: &'static Table,
        partition: u32,
        ids: &[BatchId],
        token: FencingToken,
    ) -> Result<(), Error> {
        fence::write_claims(self, table, partition, ids, token).await
    }

    async fn running_inserts(&self, table: &'static Table) -> Result<HashSet<String>, Error> {
        fence::running_inserts(self, table).await
    }

    async fn kill_async(&self, query_id: &str) -> Result<(), Error> {
        fence::kill_async(self, query_id).await
    }

    async fn highest_token(&self, table: &'static Table, partition: u32) -> Result<FencingToken, Error> {
        fence::highest_token(self, table, partition).await
    }
}
