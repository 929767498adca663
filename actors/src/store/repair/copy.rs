//! The statements with which one server copies what it lacks from another.
//!
//! Each may be repeated, interrupted, or run by two nodes at once. Tables that replace repeated rows need no
//! care. The others are copied in whole *units*, a batch or a generation of a window, under the writers'
//! fence.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use metaflow_counting::{
    sql::{table_name, within},
    store::{Decode, Row},
};
use metaflow_schema::{
    TABLES, Table,
    ddl::{self, DROPPED, ID_RANGES, RESOURCES, RETENTION},
    rollup::ROLLUPS,
    tables::{
        rollup::{DEPARTURES, MANIFEST, PROGRESS},
        telemetry::PUSH_KEY,
    },
};
use serde::Deserialize;

use crate::{
    runtime::rows::BatchId,
    store::{
        Error, Extent, Store, StoreAccess as _, client,
        fence::{self, tuples},
        gaps::{Part, partition_around},
        qualified,
        remote::{distributed_settings, owned},
        retention,
    },
};

/// A partition of samples is copied by one statement. A server that stops responding ends it much earlier.
const COPY_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);
/// Units per search, which takes about 50 bytes for each.
const LISTED_MAX: usize = 100_000;
/// A statement holds its rows in memory, and should end before a writer's claim loses patience with it.
const CHUNK_ROWS_MAX: u64 = 100_000;
/// A statement lists them three times, at up to 34 bytes each, and ClickHouse takes 256 KiB.
const CHUNK_UNITS_MAX: usize = 2_400;
/// MEMORY_LIMIT_EXCEEDED.
const OUT_OF_MEMORY: u32 = 241;

const SETTINGS: [(&str, &str); 9] = [
    ("async_insert", "0"),
    ("insert_deduplicate", "0"),
    ("max_insert_threads", "1"),
    ("parallel_distributed_insert_select", "0"),
    ("min_free_disk_bytes_to_perform_insert", client::INSERT_FREE_BYTES_MIN),
    ("max_bytes_before_external_group_by", "268435456"),
    ("max_bytes_before_external_sort", "268435456"),
    ("join_use_nulls", "0"),
    // An error after the response has started would be mistaken for success.
    ("wait_end_of_query", "1"),
];

/// The rows of a table that are stored together or not at all.
#[derive(Row, Deserialize)]
struct Unit {
    /// See [`Source::key`].
    #[serde(rename = "a")]
    agent_id: u32,
    #[serde(rename = "b")]
    seq: u64,
    size: u64,
    /// The Unix seconds of its first and its last row.
    earliest: u32,
    latest: u32,
}

/// Where units are copied from.
struct Source<'a> {
    url: &'a String,
    table: &'static Table,
    /// The two expressions that identify a unit, used as the agent ID and sequence number of its claim.
    key: [&'static str; 2],
    /// Within one partition.
    seconds: Range<u32>,
    condition: String,
}

/// Copies to this server what it lacks of an extent.
pub(in crate::store) async fn copy(
    store: &Store,
    from: &String,
    Extent { part, seconds }: &Extent,
) -> Result<(), Error> {
    match *part {
        Part::Retention => copy_retention(store, from).await,
        Part::IdRanges => copy_newer(store, from, ID_RANGES, "node, number, holder", "number").await,
        Part::Dictionary => copy_newer(store, from, "flow_tag.dictionary", "kind, id", "term").await,
        Part::Resources => {
            copy_newer(store, from, RESOURCES, "kind, key", "version").await?;
            store.write(&ddl::record_shared_names(0)).await
        }
        Part::Rows(at) if TABLES[at].has_ledger() => {
            let (table, seconds, condition) = (TABLES[at], seconds.clone(), "1".to_owned());
            copy_units(
                store,
                &Source { url: from, table, key: ["agent_id", "batch_seq"], seconds, condition },
            )
            .await
        }
        Part::Rows(at) => copy_where(store, from, TABLES[at], &within(seconds)).await,
        Part::Rollups => {
            // Read first, so that it claims no more than is copied.
            let columns = Vec::from_iter(PROGRESS.columns().iter().map(|it| it.name.as_str()));
            let sql = format!("SELECT {} FROM {} FINAL", columns.join(", "), table_name(&PROGRESS));
            let progress = store.at(from).execute_within(&sql, &[], client::QUERY_TIMEOUT).await?;
            copy_rollups(store, from, seconds.end > 0).await?;
            store.insert_lines(&PROGRESS, &String::from_utf8_lossy(&progress)).await
        }
        Part::Notice => Ok(()),
    }
}

/// Under the default retention, ClickHouse would discard older rows as they arrive.
async fn copy_retention(store: &Store, from: &String) -> Result<(), Error> {
    copy_newer(store, from, RETENTION, "node, signal", "version").await?;
    copy_newer(store, from, DROPPED, "table_number", "version").await?;
    retention::apply_recorded_retention(store).await
}

/// Copies the latest generation of each window, unless this server's manifest has it. With `is_damaged`,
/// the manifest is not trusted.
pub(in crate::store) async fn copy_rollups(
    store: &Store,
    from: &String,
    is_damaged: bool,
) -> Result<(), Error> {
    // The manifest would outlive discarded rows, and then no repair would copy them again.
    if store.pinned.as_ref().is_some_and(|url| !store.topology().is_complete(url)) {
        copy_retention(store, from).await?;
    }
    let latest = |table: &str| {
        format!(
            "SELECT time, width, max((generation, -missing_regions)) AS latest FROM {table} GROUP BY \
             time, width"
        )
    };
    let mut after = 0;
    loop {
        let sql = format!(
            "SELECT toUInt32(time), width, theirs.latest.1 FROM ({}) AS theirs LEFT JOIN ({}) AS own \
             USING (time, width) WHERE (theirs.latest > own.latest OR {is_damaged}) AND toUInt32(time) \
             >= {after} ORDER BY time LIMIT {LISTED_MAX}",
            latest(&theirs(store, from, &table_name(&MANIFEST))),
            latest(&table_name(&MANIFEST)),
        );
        let windows = select_from_both::<(u32, u32, u64)>(store, &sql).await?;
        let (mut days, is_last) = (BTreeMap::<(u32, u32), Vec<BatchId>>::new(), windows.len() < LISTED_MAX);
        for (time, width, generation) in windows {
            after = time;
            days.entry((time / 86_400, width)).or_default().push(BatchId { agent_id: time, seq: generation });
        }
        for ((_, width), windows) in days {
            copy_windows(store, from, width, &windows).await?;
        }
        if is_last {
            return Ok(());
        }
    }
}

/// Copies windows of one width and day, in order, and then publishes them.
async fn copy_windows(store: &Store, url: &String, width: u32, windows: &[BatchId]) -> Result<(), Error> {
    let Some((first, last)) = windows.first().zip(windows.last()) else { return Ok(()) };
    let (seconds, key) = (first.agent_id..last.agent_id + 1, ["toUInt32(time)", "generation"]);
    let condition = format!("({}) IN ({})", key.join(", "), tuples(windows));
    let tables = ROLLUPS.iter().flat_map(|it| [it.minutes, it.hours, it.days]);
    let tables = tables.filter(|it| it.interval == Some(width)).chain((width == 60).then_some(&DEPARTURES));
    for table in tables.collect::<Vec<_>>() {
        copy_units(
            store,
            &Source { url, table, key, seconds: seconds.clone(), condition: condition.clone() },
        )
        .await?;
    }
    copy_where(store, url, &MANIFEST, &format!("width = {width} AND {} AND {condition}", within(&seconds)))
        .await
}

async fn copy_units(store: &Store, source: &Source<'_>) -> Result<(), Error> {
    let mut rows_max = CHUNK_ROWS_MAX;
    loop {
        let units = missing_units(store, source).await?;
        let mut rest = units.as_slice();
        while !rest.is_empty() {
            let totals = rest.iter().take(CHUNK_UNITS_MAX).scan(0, |total, unit| {
                *total += unit.size;
                Some(*total)
            });
            let (chunk, later) = rest.split_at(totals.take_while(|total| *total <= rows_max).count().max(1));
            match copy_chunk(store, source, chunk).await {
                Ok(()) => rest = later,
                Err(Error::Transient { code: OUT_OF_MEMORY, .. }) if chunk.len() > 1 => {
                    rows_max = chunk.iter().map(|unit| unit.size).sum::<u64>() / 2;
                }
                Err(error) => return Err(error),
            }
        }
        if units.len() < LISTED_MAX {
            return Ok(());
        }
    }
}

/// The units that this server lacks, the oldest first.
async fn missing_units(store: &Store, source: &Source<'_>) -> Result<Vec<Unit>, Error> {
    let Source { url, table, key: [first, second], seconds, condition } = source;
    let (key, filter) =
        (format!("{first} AS a, {second} AS b"), format!("{} AND {condition}", within(seconds)));
    // A join, because ClickHouse would evaluate `NOT IN` on the other server, against that one's table.
    let sql = format!(
        "SELECT a, b, size, earliest, latest FROM (SELECT {key}, count() AS size, toUInt32(min(time)) \
         AS earliest, toUInt32(max(time)) AS latest FROM {} WHERE {filter} GROUP BY a, b) AS theirs \
         LEFT ANTI JOIN (SELECT DISTINCT {key} FROM {} WHERE {filter}) AS own USING (a, b) ORDER BY \
         earliest LIMIT {LISTED_MAX}",
        theirs(store, url, &table_name(table)),
        table_name(table),
    );
    select_from_both(store, &sql).await
}

async fn copy_chunk(
    store: &Store,
    Source { url, table, key, .. }: &Source<'_>,
    units: &[Unit],
) -> Result<(), Error> {
    let start = units.iter().map(|unit| unit.earliest).min().unwrap_or(0);
    let seconds = start..units.iter().map(|unit| unit.latest.saturating_add(1)).max().unwrap_or(0);
    let (partition, key) = (table.partition.of(start), key.join(", "));
    let mut ids: Vec<_> =
        units.iter().map(|unit| BatchId { agent_id: unit.agent_id, seq: unit.seq }).collect();
    let token = store.claim(table, partition, &ids).await?;
    let sql = format!(
        "SELECT DISTINCT {key} FROM {} WHERE {} AND ({key}) IN ({})",
        table_name(table),
        within(&partition_around(table, start)),
        tuples(&ids)
    );
    for (agent_id, seq) in select_from_both::<(u32, u64)>(store, &sql).await? {
        let stored = BatchId { agent_id, seq };
        ids.retain(|id| *id != stored);
    }
    if ids.is_empty() {
        return Ok(());
    }
    let fence = fence::copy_condition(table, partition, &ids, token);
    let (name, range) = (table_name(table), within(&seconds));
    let rows = format!("{range} AND ({key}) IN ({})", tuples(&ids));
    let mut condition = format!("{rows} AND {fence}");
    if table.has_push_key() {
        // This server may have taken a sender's retry of the rows that it has missed.
        condition = format!(
            "{condition} AND {PUSH_KEY} GLOBAL NOT IN (SELECT {PUSH_KEY} FROM {name} WHERE {range} AND \
             {PUSH_KEY} IN (SELECT {PUSH_KEY} FROM {} WHERE {rows} AND {PUSH_KEY} != 0))",
            theirs(store, url, &name),
        );
    }
    // All rows become one part, which makes the insert atomic.
    let one_part = [("min_insert_block_size_rows", "4294967295"), ("min_insert_block_size_bytes", "0")];
    insert_copy(store, &copy_sql(store, url, table, &condition), &one_part).await
}

async fn copy_where(store: &Store, from: &String, table: &Table, condition: &str) -> Result<(), Error> {
    insert_copy(
        store,
        &copy_sql(store, from, table, condition),
        &[("min_insert_block_size_bytes", "67108864")],
    )
    .await
}

fn copy_sql(store: &Store, from: &String, table: &Table, condition: &str) -> String {
    let columns: Vec<_> = table.columns().iter().map(|column| format!("`{}`", column.name)).collect();
    let (columns, name) = (columns.join(", "), qualified(table));
    format!(
        "INSERT INTO {name} ({columns}) SELECT {columns} FROM {} WHERE {condition}",
        theirs(store, from, &name)
    )
}

/// Copies the rows of a tag table whose key this server lacks, or has with a lower version.
async fn copy_newer(
    store: &Store,
    from: &String,
    table: &str,
    key: &str,
    version: &str,
) -> Result<(), Error> {
    let sql = format!(
        "INSERT INTO {table} SELECT theirs.* FROM (SELECT * FROM {}) AS theirs LEFT JOIN \
         (SELECT {key}, max({version}) + 1 AS unknown FROM {table} GROUP BY {key}) AS own USING ({key}) \
         WHERE theirs.{version} >= own.unknown ORDER BY theirs.{version} DESC LIMIT 1 BY {key}",
        theirs(store, from, table)
    );
    insert_copy(store, &sql, &[("min_insert_block_size_bytes", "67108864")]).await
}

/// The table function that reads a table on another server.
pub(super) fn theirs(store: &Store, url: &String, table: &str) -> String {
    metaflow_query::distributed(table, &store.topology().remote([url]))
}

pub(super) async fn insert_copy(
    store: &Store,
    sql: &str,
    settings: &[(&'static str, &str)],
) -> Result<(), Error> {
    let query_id = vec![("query_id", store.query_id())];
    let settings = [distributed_settings(), owned(&SETTINGS), owned(settings), query_id].concat();
    store.execute_within(sql, &settings, COPY_TIMEOUT).await.map(drop)
}

/// Runs a query that may read both servers.
async fn select_from_both<T: Decode>(store: &Store, sql: &str) -> Result<Vec<T>, Error> {
    let settings = [distributed_settings(), owned(&SETTINGS)].concat();
    store.select_within(sql, &settings, COPY_TIMEOUT).await
}
