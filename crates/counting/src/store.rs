//! All that the job needs of a store. No other file of this crate uses the `clickhouse` crate.

use std::ops::Range;

use anyhow::{Context as _, Result};
pub use clickhouse::Row;
use futures::future::BoxFuture;
use metaflow_schema::Table;
use serde::{Deserialize, Serialize};

/// A row of a result. A struct's fields must have the names and the types of the columns.
pub trait Decode: clickhouse::RowOwned + clickhouse::RowRead + Send + Unpin {}

impl<T: clickhouse::RowOwned + clickhouse::RowRead + Send + Unpin> Decode for T {}

/// Makes a statement or a subquery read the tables of several shards.
pub type Rewrite = Box<dyn Fn(&str) -> String + Send + Sync>;

/// Builds a query from the rows that all regions have found, or with `None` for all links.
pub type Narrowing<'a, K> = Box<dyn Fn(Option<Vec<K>>) -> String + Send + Sync + 'a>;

/// A query that merges the rows of all shards by link, and whose result depends on few of those links.
pub struct LinkQuery<'a, K> {
    /// If there are several regions, each first finds those links by its own rows, which keeps the others off
    /// the WAN. If none has any, the result is empty.
    pub regional: String,
    pub merged: Narrowing<'a, K>,
}

/// The rows that a query reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// Those of the server that the job writes to.
    Server,
    /// Those of all regions' shards that respond.
    Shards,
}

/// The shards of all regions.
#[derive(Debug, Clone, Copy)]
pub struct Shards {
    pub total: usize,
    /// Those without a complete server that responds now.
    pub unreachable: usize,
    /// Those that a statement through this handle has had to leave out.
    pub missed: usize,
    /// Whether one of those is in the job's region.
    pub has_missed_own: bool,
    /// The regions whose rollups are not on one of those.
    pub regions_read: usize,
}

/// Some seconds from which a shard has deleted rows because another shard has them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Deduplicated {
    pub seconds: Range<u32>,
    /// When it had done so, in Unix seconds.
    pub time: u32,
}

/// A handle on a store for one run of the job. It writes to one server of its region's first shard.
pub trait Store: Sized + Send + Sync {
    fn shards(&self) -> Shards;

    /// What the shards of all regions have recently reported.
    fn deduplicated(&self) -> Vec<Deduplicated>;

    /// Runs a query, and passes on its rows as they arrive.
    fn read<'a, T: Decode>(
        &'a self,
        reach: Reach,
        sql: &'a str,
        visit: &'a mut (dyn FnMut(T) + Send),
    ) -> BoxFuture<'a, Result<()>>;

    /// Like [`Self::read`] for all shards, but the store chooses the servers that merge their rows.
    fn read_links<'a, K: Decode, T: Decode>(
        &'a self,
        query: LinkQuery<'a, K>,
    ) -> BoxFuture<'a, Result<Vec<T>>>;

    /// Runs a statement that changes the server's rows.
    fn execute<'a>(&'a self, sql: &'a str) -> BoxFuture<'a, Result<()>>;

    /// For the parts of such a statement that read all regions.
    fn across_shards(&self) -> Rewrite;

    /// For the parts that read the job's region.
    fn across_region(&self) -> Rewrite;

    /// Inserts tab-separated lines with all columns of a table into the server.
    fn insert<'a>(&'a self, table: &'static Table, lines: &'a str) -> BoxFuture<'a, Result<()>>;

    /// Like [`Self::insert`], into each server of its shard.
    fn insert_mirrored<'a>(&'a self, table: &'static Table, lines: &'a str) -> BoxFuture<'a, Result<()>>;

    /// Has the shard's other servers copy the generations that they lack.
    fn share_generations(&self) -> BoxFuture<'_, Result<()>>;

    /// A handle for each server of the shard.
    fn replicas(&self) -> Vec<Self>;

    /// The job has written something that is part of the [view](crate::view).
    fn outdate_view(&self);

    /// It has closed minutes, whose sides the open ones continue.
    fn outdate_open_minutes(&self);
}

impl Shards {
    pub fn is_distributed(&self) -> bool {
        self.total > 1
    }
}

pub(crate) async fn rows<T: Decode>(store: &impl Store, reach: Reach, sql: &str) -> Result<Vec<T>> {
    let mut rows = vec![];
    store.read(reach, sql, &mut |row: T| rows.push(row)).await?;
    Ok(rows)
}

/// The result of a query that always has one row.
pub(crate) async fn row<T: Decode>(store: &impl Store, reach: Reach, sql: &str) -> Result<T> {
    rows(store, reach, sql).await?.pop().context("a result has no row")
}
