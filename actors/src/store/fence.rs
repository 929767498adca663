//! Fencing: when nodes share ClickHouse, keeps a node that was paused during an insert from storing a batch
//! twice.
//!
//! A node can be paused mid-insert and resume hours later. In the meantime the agent has resent the batches
//! to another node, which found that they were not stored. Before inserting such a batch, a node claims it:
//! it writes a row with a [`FencingToken`] to `flow_tag.claims`, waits for earlier inserts to finish, and
//! only then looks the batch up. ClickHouse itself checks every insert against the claims with a higher token
//! than the insert's. So an insert with a lower token either started before the claim, and the lookup finds
//! its rows, or it sees the claim and fails.
//!
//! This only requires that tokens differ. It involves no clock, and two nodes may put a batch into different
//! blocks. An insert with a token also checks that its own claim exists: after a server has been emptied, its
//! tokens begin again, and one from before would outrank them.

use std::{
    collections::HashSet,
    fmt::Write,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

use bytes::Bytes;
use metaflow_schema::{Table, ddl::CLAIMS};

use super::{Error, Store, pushes::Pushes, qualified};
use crate::runtime::rows::BatchId;

/// Batch IDs per lookup query. At 30 bytes each, this stays far below ClickHouse's 256 KiB query size limit.
const LOOKUP_IDS_MAX: usize = 4_000;

/// One `INSERT`.
#[derive(Debug, Clone)]
pub struct Insert {
    pub table: &'static Table,
    /// One Native block from a single partition, which is stored atomically.
    pub block: Bytes,
    /// Deduplication token: inserts with the same token are stored once.
    pub token: String,
    pub fence: FenceCondition,
    /// A fenced insert also fails if these rows are stored, or another insert has them.
    pub pushes: Option<Pushes>,
    /// Unique per attempt, and starts with this node's prefix; see [`Store::query_id`].
    pub query_id: String,
}

/// The fencing condition that ClickHouse checks before it accepts a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceCondition {
    /// No condition: no other node has these rows.
    Unfenced,
    /// None of the batches may be claimed with a higher token. `partition` is the block's partition.
    NoLaterClaim { partition: u32, token: FencingToken },
}

/// Orders the claims on a batch. The upper half is a round, and the lower half breaks ties between nodes that
/// claim concurrently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FencingToken(u64);

impl FencingToken {
    /// The token of first deliveries, which any claim fences.
    pub const UNCLAIMED: Self = Self(0);

    /// A token of the next round. `unique` must differ between claimants; the node ID does not suffice, since
    /// two nodes can have the same one.
    pub fn next(self, unique: &str) -> Self {
        let mut hasher = DefaultHasher::new();
        unique.hash(&mut hasher);
        Self(((self.0 >> 32) + 1) << 32 | hasher.finish() >> 32)
    }
}

/// Which of these batches have rows in this partition of the table. Only reliable while no insert of them
/// is running.
pub async fn stored_batches(
    store: &Store,
    table: &Table,
    partition: u32,
    ids: &[BatchId],
) -> Result<HashSet<BatchId>, Error> {
    let mut found = HashSet::new();
    if !table.has_ledger() {
        // Inserting the rows again is harmless.
        return Ok(found);
    }
    if store.topology().internal_replication {
        // An earlier attempt may have gone to another replica.
        store.execute(&format!("SYSTEM SYNC REPLICA {} LIGHTWEIGHT", qualified(table)), &[]).await?;
    }
    for ids in ids.chunks(LOOKUP_IDS_MAX) {
        let stored: Vec<(u32, u64)> = store.select(&stored_batches_sql(table, partition, ids)).await?;
        found.extend(stored.into_iter().map(|(agent_id, seq)| BatchId { agent_id, seq }));
    }
    Ok(found)
}

/// Writes claims for these batches. Inserts that are already running do not see them; see
/// [`StoreAccess::claim`](super::StoreAccess::claim).
pub async fn write_claims(
    store: &Store,
    table: &Table,
    partition: u32,
    ids: &[BatchId],
    token: FencingToken,
) -> Result<(), Error> {
    for ids in ids.chunks(LOOKUP_IDS_MAX) {
        store.write(&claim_sql(table, partition, ids, token)).await?;
    }
    Ok(())
}

/// The query IDs of all nodes' running inserts into a table.
pub async fn running_inserts(store: &Store, table: &Table) -> Result<HashSet<String>, Error> {
    let running = format!(
        "SELECT query_id FROM system.processes WHERE query_kind = 'Insert' AND startsWith(query_id, \
         'metaflow-') \
         AND startsWith(query, 'INSERT INTO {}')",
        qualified(table)
    );
    Ok(store.select::<String>(&running).await?.into_iter().collect())
}

/// Requests that any node's query be killed. It has ended once it is no longer listed as running.
pub async fn kill_async(store: &Store, query_id: &str) -> Result<(), Error> {
    let sql = format!("KILL QUERY WHERE query_id = '{query_id}' ASYNC");
    store.execute(&sql, &[]).await
}

/// The highest token of any claim in this partition of the table.
pub async fn highest_token(store: &Store, table: &Table, partition: u32) -> Result<FencingToken, Error> {
    let sql = format!("SELECT max(token) FROM {CLAIMS} WHERE {}", partition_filter(table, partition));
    store.select_one(&sql).await.map(FencingToken)
}

/// The `INSERT` statement that precedes the data.
pub(super) fn insert_sql(insert: &Insert) -> String {
    let Insert { table, fence, pushes, query_id, .. } = insert;
    let name = qualified(table);
    let condition = match fence {
        FenceCondition::Unfenced => return format!("INSERT INTO {name} FORMAT Native"),
        FenceCondition::NoLaterClaim { partition, token } => {
            let later = format!("SELECT agent_id, batch_seq {}", claims(table, *partition, ">", *token));
            let fenced =
                format!("(agent_id, batch_seq) IN ({later}){}", or_unclaimed(table, *partition, *token));
            pushes.iter().fold(fenced, |fenced, it| format!("{fenced} OR {}", it.conflict(table, query_id)))
        }
    };
    let (mut columns, mut structure) = (String::new(), String::new());
    for (index, column) in table.columns().iter().enumerate() {
        let comma = if index == 0 { "" } else { "," };
        // Writing to a `String` cannot fail.
        let _infallible = write!(columns, "{comma}`{}`", column.name);
        let kind = column.cells.inserted_as().clickhouse().replace('\'', "\\'");
        let _infallible = write!(structure, "{comma}`{}` {kind}", column.name);
    }
    format!(
        "INSERT INTO {name} ({columns}) SELECT {columns} FROM input('{structure}') WHERE NOT \
         throwIf({condition}, 'fenced') FORMAT Native"
    )
}

/// The same check for a statement that copies these batches. Its subqueries are constants, which ClickHouse
/// computes on the server that inserts.
pub(super) fn copy_condition(table: &Table, partition: u32, ids: &[BatchId], token: FencingToken) -> String {
    let later =
        format!("{} AND (agent_id, batch_seq) IN ({})", claims(table, partition, ">", token), tuples(ids));
    format!("NOT throwIf((SELECT count() {later}) > 0{}, 'fenced')", or_unclaimed(table, partition, token))
}

fn or_unclaimed(table: &Table, partition: u32, token: FencingToken) -> String {
    if token == FencingToken::UNCLAIMED {
        return String::new();
    }
    format!(" OR (SELECT count() {}) = 0", claims(table, partition, "=", token))
}

/// The `FROM` and `WHERE` clauses for the claims whose token compares with this one in some way.
fn claims(table: &Table, partition: u32, comparison: &str, FencingToken(token): FencingToken) -> String {
    format!("FROM {CLAIMS} WHERE {} AND token {comparison} {token}", partition_filter(table, partition))
}

fn claim_sql(table: &Table, partition: u32, ids: &[BatchId], FencingToken(token): FencingToken) -> String {
    let mut sql = format!("INSERT INTO {CLAIMS} (`table`, `partition`, agent_id, batch_seq, token) VALUES ");
    for (index, id) in ids.iter().enumerate() {
        let comma = if index == 0 { "" } else { "," };
        let BatchId { agent_id, seq } = id;
        let _infallible =
            write!(sql, "{comma}('{}.{}',{partition},{agent_id},{seq},{token})", table.database, table.name);
    }
    sql
}

/// The SQL condition that selects the claims for one partition of a table.
fn partition_filter(table: &Table, partition: u32) -> String {
    format!("`table` = '{}.{}' AND `partition` = {partition}", table.database, table.name)
}

fn stored_batches_sql(table: &Table, partition: u32, ids: &[BatchId]) -> String {
    let Table { database, name, .. } = table;
    let mut sql = format!(
        "SELECT DISTINCT agent_id, batch_seq FROM {database}.`{name}` WHERE (agent_id, batch_seq) IN ({})",
        tuples(ids)
    );
    if let Some(seconds) = table.partition.seconds().map(u64::from) {
        let from = u64::from(partition) * seconds;
        // Writing to a `String` cannot fail.
        let _infallible = write!(
            sql,
            " AND time >= toDateTime({from}, 'UTC') AND time < toDateTime64({}, 0, 'UTC')",
            from + seconds
        );
    }
    sql
}

/// Formats batch IDs as a list of SQL tuples.
pub(super) fn tuples(ids: &[BatchId]) -> String {
    let tuples: Vec<_> = ids.iter().map(|id| format!("({},{})", id.agent_id, id.seq)).collect();
    tuples.join(",")
}

#[cfg(test)]
mod tests {
    use metaflow_schema::tables::{L7_FLOW_LOG, NETWORK_MAP_1M};

    use super::*;

    #[test]
    fn batch_lookup_is_limited_to_one_partition() {
        let ids = [BatchId { agent_id: 1, seq: 2 }, BatchId { agent_id: 3, seq: 4 }];
        assert_eq!(
            stored_batches_sql(&L7_FLOW_LOG, 2, &ids),
            "SELECT DISTINCT agent_id, batch_seq FROM flow_log.`l7_flow_log` WHERE (agent_id, batch_seq) IN \
             ((1,2),(3,4)) \
             AND time >= toDateTime(7200, 'UTC') AND time < toDateTime64(10800, 0, 'UTC')"
        );
        assert!(
            stored_batches_sql(&NETWORK_MAP_1M, 1, &ids).contains("time < toDateTime64(172800, 0, 'UTC')")
        );
    }
}
