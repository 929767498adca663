//! Keeps the hourly metric tables up to date.
//!
//! An hour is computed again whenever its per-minute rows have become more, however late they arrive. A day's
//! partition is assembled in a temporary table and then replaces the old one atomically, so neither a crash
//! nor two nodes that work at once can count a row twice. A materialized view could: its insert does not
//! succeed or fail together with that of its source.

use std::{collections::HashMap, time::Duration};

use metaflow_schema::rollup::{ROLLUPS, Rollup, SOURCE_ROWS};

use super::{Error, Store, number, row};

const HOUR: u32 = 3_600;
const DAY: u32 = 86_400;
/// Agents have usually delivered an hour's rows this long after its end.
const SETTLE_SECONDS: u32 = 120;
/// An hour in progress is computed only up to this many rows, because it will be computed again.
const UNFINISHED_ROWS_MAX: u64 = 100_000;
/// Limit on one statement.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(600);
/// The start of the temporary tables' names.
const STAGING: &str = "rollup_";
/// Two replacements of a partition that overlap in time can both keep their rows. All nodes use this query ID
/// for them, because ClickHouse runs only one statement with an ID at a time.
const REPLACE_QUERY_ID: &str = "metaflow-rollup-replace";
/// ClickHouse's error QUERY_WITH_SAME_ID_IS_ALREADY_RUNNING.
const SAME_QUERY_ID: u32 = 216;
/// A temporary table of this age was abandoned. Should its node still be working, it only fails.
const ABANDONED_SECONDS: u32 = 3_600;
/// Beyond this much memory, ClickHouse aggregates on disk.
const MEMORY_BYTES: u64 = 256 << 20;

/// The number of per-minute rows with which each table and day was last found to be up to date.
#[derive(Debug, Default)]
pub struct RollupProgress(HashMap<(&'static str, u32), u64>);

impl Store {
    /// Computes the hours that have changed in this shard, and returns their number. Does nothing while
    /// another node is at work.
    pub async fn roll_up(&self, progress: &mut RollupProgress) -> Result<usize, Error> {
        let (now, mut days) = (self.seconds().await?, HashMap::new());
        for (_, partition) in self.partitions().await? {
            *days.entry((partition.table.name, partition.start)).or_insert(0) += partition.rows;
        }
        progress.0.retain(|day, rows| days.get(day) == Some(rows));
        let mut computed = 0;
        for rollup in &ROLLUPS {
            for (&key @ (_, day), &rows) in days.iter().filter(|((name, _), _)| *name == rollup.source.name) {
                if progress.0.contains_key(&key) {
                    continue;
                }
                let changed = self.changed_hours(rollup, day).await?;
                let is_due = |(hour, rows): &&(u32, u64)| {
                    hour.saturating_add(HOUR + SETTLE_SECONDS) <= now || *rows <= UNFINISHED_ROWS_MAX
                };
                let hours: Vec<u32> = changed.iter().filter(is_due).map(|(hour, _)| *hour).collect();
                if !hours.is_empty() {
                    if self.is_another_node_at_work(rollup).await? {
                        return Ok(computed);
                    }
                    self.replace_day(rollup, day, &hours).await?;
                    computed += hours.len();
                }
                // Otherwise the next round checks the result, which a slower node may have replaced.
                if changed.is_empty() {
                    progress.0.insert(key, rows);
                }
            }
        }
        Ok(computed)
    }

    /// The hours that have more per-minute rows than were added up, with that number. Fewer mean that some
    /// have expired or been dropped, which must not change the rollup.
    async fn changed_hours(&self, rollup: &Rollup, day: u32) -> Result<Vec<(u32, u64)>, Error> {
        let (source, target) = (self.local_name(rollup.source), self.local_name(rollup.target));
        let (hour, range) = ("toUnixTimestamp(toStartOfHour(time)) AS hour", between(day, DAY));
        let sql = format!(
            "SELECT hour, sum(stored) FROM (\
             SELECT {hour}, count() AS stored, 0 AS added FROM {source} WHERE {range} GROUP BY hour \
             UNION ALL SELECT {hour}, 0, sum({SOURCE_ROWS}) FROM {target} WHERE {range} GROUP BY hour) \
             GROUP BY hour HAVING sum(stored) > sum(added)"
        );
        let parse = |found| row(found).and_then(|[hour, rows]| Ok((number(&hour)?, number(&rows)?)));
        self.rows(&sql).await?.into_iter().map(parse).collect()
    }

    /// Also removes the temporary tables that were abandoned.
    async fn is_another_node_at_work(&self, rollup: &Rollup) -> Result<bool, Error> {
        let (database, own) = (rollup.target.database, staging_name(&self.shared.prefix));
        let sql = format!(
            "SELECT name, startsWith(name, '{own}') OR metadata_modification_time < now() - \
             {ABANDONED_SECONDS} FROM system.tables WHERE database = '{database}' \
             AND match(name, '^{STAGING}metaflow_[0-9a-f_]+$')"
        );
        let mut is_at_work = false;
        for found in self.rows(&sql).await? {
            let [name, is_abandoned] = row(found)?;
            if is_abandoned == "1" {
                self.run(&format!("DROP TABLE IF EXISTS {database}.{name} SYNC")).await?;
            } else {
                is_at_work = true;
            }
        }
        Ok(is_at_work)
    }

    async fn replace_day(&self, rollup: &Rollup, day: u32, hours: &[u32]) -> Result<(), Error> {
        let (source, target) = (self.local_name(rollup.source), self.local_name(rollup.target));
        // The same keys and TTL, but no replication.
        let definitions = self.definitions().await?;
        let definition = definitions.iter().find(|(name, _)| *name == target);
        let layout = definition.and_then(|(_, engine)| Some(engine.split_once(" PARTITION BY ")?.1));
        let layout = layout.ok_or_else(|| Error::Setup(format!("the table {target} is missing")))?;
        // With a new name each time, no statement can find the table of an earlier attempt, or an empty one.
        let staging = format!("{}.{}", rollup.target.database, staging_name(&self.query_id()));
        let listed: Vec<_> = hours.iter().map(u32::to_string).collect();
        let mut statements = vec![
            format!("CREATE TABLE {staging} AS {target} ENGINE = MergeTree PARTITION BY {layout}"),
            format!(
                "INSERT INTO {staging} SELECT * FROM {target} WHERE {} AND toUnixTimestamp(time) NOT IN ({})",
                between(day, DAY),
                listed.join(", ")
            ),
        ];
        statements.extend(hours.iter().map(|hour| rollup.insert(&staging, &source, &between(*hour, HOUR))));
        let work = async {
            for statement in statements {
                self.run(&statement).await?;
            }
            let replace = format!("ALTER TABLE {target} REPLACE PARTITION ID '{day}' FROM {staging}");
            match self.run_as(REPLACE_QUERY_ID.to_owned(), &replace).await {
                // Another node is replacing a partition. The next round checks what is left to do.
                Err(
                    Error::Transient { code: SAME_QUERY_ID, .. } | Error::Refused { code: SAME_QUERY_ID, .. },
                ) => Ok(()),
                result => result,
            }
        };
        work.await.and(self.run(&format!("DROP TABLE IF EXISTS {staging} SYNC")).await)
    }

    async fn run(&self, sql: &str) -> Result<(), Error> {
        self.run_as(self.query_id(), sql).await
    }

    async fn run_as(&self, query_id: String, sql: &str) -> Result<(), Error> {
        let settings = [
            ("query_id", query_id),
            ("async_insert", "0".to_owned()),
            ("max_execution_time", STATEMENT_TIMEOUT.as_secs().to_string()),
            ("max_bytes_before_external_group_by", MEMORY_BYTES.to_string()),
            ("min_insert_block_size_bytes", (MEMORY_BYTES / 4).to_string()),
            ("max_table_size_to_drop", "0".to_owned()),
            // An error after the response has started would be mistaken for success.
            ("wait_end_of_query", "1".to_owned()),
        ];
        self.shared.client.execute_within(sql, &settings, STATEMENT_TIMEOUT).await
    }
}

fn staging_name(query_id: &str) -> String {
    format!("{STAGING}{}", query_id.replace('-', "_"))
}

fn between(start: u32, seconds: u32) -> String {
    let last = start.saturating_add(seconds - 1);
    format!("time BETWEEN toDateTime({start}, 'UTC') AND toDateTime({last}, 'UTC')")
}
