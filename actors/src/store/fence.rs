//! Fencing: when nodes share ClickHouse, keeps a node that was paused during an insert from storing a batch
//! twice.
//!
//! A node can be paused mid-insert and resume hours later. In the meantime the agent has resent the batches
//! to another node, which found that they were not stored. Before inserting such a batch, a node claims it:
//! it writes a row to `flow_tag.claims`, then waits for earlier inserts to finish. ClickHouse itself checks
//! every insert of first-delivery batches against the claims, so such an insert either started before the
//! claim and has finished, or sees the claim and fails.
//!
//! Two nodes that both claim a batch insert it with the same token ([`Insert::token`]). ClickHouse only
//! remembers tokens for a limited time, so such an insert must start soon after the batch was looked up, by
//! ClickHouse's clock.

use std::{collections::HashSet, fmt::Write};

use metaflow_schema::{
    Table,
    ddl::{self, CLAIMS},
};

use super::{Error, Insert, LOOKUP_IDS_MAX, Store};
use crate::runtime::rows::BatchId;

/// The fencing condition that ClickHouse checks before it accepts a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceCondition {
    /// No condition: no other node has these rows.
    Unfenced,
    /// None of the batches may be claimed. `partition` is the block's partition.
    Unclaimed { partition: u32 },
    /// The insert must start before this second, by ClickHouse's clock.
    Before(u32),
}

impl Store {
    /// Writes claims for these batches. Inserts that are already running do not see them; see
    /// [`StoreAccess::claim`](crate::writer::StoreAccess::claim).
    pub async fn write_claims(&self, table: &Table, partition: u32, ids: &[BatchId]) -> Result<(), Error> {
        for ids in ids.chunks(LOOKUP_IDS_MAX) {
            let sql = claim_sql(table, partition, ids);
            self.shared.client.execute(&sql, &[("async_insert", "0".to_owned())]).await?;
        }
        Ok(())
    }

    /// The query IDs of all nodes' running inserts into a table.
    pub async fn running_inserts(&self, table: &Table) -> Result<HashSet<String>, Error> {
        let running = format!(
            "SELECT query_id FROM system.processes WHERE query_kind = 'Insert' AND startsWith(query_id, \
             'metaflow-') \
             AND startsWith(query, 'INSERT INTO {}.`{}`')",
            table.database,
            ddl::insert_target(table, self.shared.client.cluster().as_deref())
        );
        self.column(&running).await
    }

    /// Requests that any node's query be killed. It has ended once it is no longer listed as running.
    pub async fn kill_async(&self, query_id: &str) -> Result<(), Error> {
        let sql = format!("KILL QUERY WHERE query_id = '{query_id}' ASYNC");
        self.shared.client.execute(&sql, &[]).await
    }

    /// Which of these batches are claimed.
    pub async fn claimed(
        &self,
        table: &Table,
        partition: u32,
        ids: &[BatchId],
    ) -> Result<HashSet<BatchId>, Error> {
        let from = format!(
            "SELECT DISTINCT agent_id, batch_seq FROM {CLAIMS} WHERE {} AND (agent_id, batch_seq) IN ",
            partition_filter(table, partition)
        );
        self.batches(ids, |ids| format!("{from}({})", super::tuples(ids))).await
    }

    /// ClickHouse's current Unix time, in seconds.
    pub async fn now(&self) -> Result<u32, Error> {
        let now = self.column("SELECT toUnixTimestamp(now())").await?;
        let now = now.iter().next().and_then(|text| text.parse().ok());
        now.ok_or_else(|| Error::Unknown("ClickHouse did not return its current time".to_owned()))
    }

    async fn column(&self, sql: &str) -> Result<HashSet<String>, Error> {
        Ok(self.rows(sql).await?.into_iter().filter_map(|row| row.into_iter().next()).collect())
    }
}

/// The `INSERT` statement that precedes the data.
pub(super) fn insert_sql(insert: &Insert, cluster: Option<&str>) -> String {
    let Insert { table, fence, .. } = insert;
    let name = format!("{}.`{}`", table.database, ddl::insert_target(table, cluster));
    let condition = match fence {
        FenceCondition::Unfenced => return format!("INSERT INTO {name} FORMAT Native"),
        FenceCondition::Unclaimed { partition } => format!(
            "(agent_id, batch_seq) IN (SELECT agent_id, batch_seq FROM {CLAIMS} WHERE {})",
            partition_filter(table, *partition)
        ),
        FenceCondition::Before(second) => format!("now() >= toDateTime({second})"),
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

fn claim_sql(table: &Table, partition: u32, ids: &[BatchId]) -> String {
    let mut sql = format!("INSERT INTO {CLAIMS} (`table`, `partition`, agent_id, batch_seq) VALUES ");
    for (index, id) in ids.iter().enumerate() {
        let comma = if index == 0 { "" } else { "," };
        let BatchId { agent_id, seq } = id;
        let _infallible =
            write!(sql, "{comma}('{}.{}',{partition},{agent_id},{seq})", table.database, table.name);
    }
    sql
}

/// The SQL condition that selects the claims for one partition of a table.
fn partition_filter(table: &Table, partition: u32) -> String {
    format!("`table` = '{}.{}' AND `partition` = {partition}", table.database, table.name)
}
