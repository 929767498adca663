//! Maintains the coarse tier of samples, one past day at a time.
//!
//! A day is due when its partitions have changed since it was published, which `system.parts` shows without
//! reading any rows. It is published only after a comparison has found all its samples in the summaries. So
//! the job has no state of its own, and can be interrupted or run by several nodes at once.

use std::ops::Range;

use futures::TryStreamExt as _;
use metaflow_query::summaries::{differing_hours, insert};
use metaflow_schema::{
    retention::Retention,
    tables::{
        SAMPLES,
        summaries::{DAYS, SUMMARIES},
    },
};

use super::session::{self, STATEMENT_TIMEOUT, limits};
use crate::store::{
    Error, INTERNAL_RESPONSE_BYTES_MAX, Store, client::timed_out, qualified, quoted, retention::SYSTEM_NAME,
};

const HOUR_MS: i64 = 3_600_000;
const DAY: i64 = 86_400;
/// Senders have usually delivered a day's samples this long after its end. Later ones only cost more work.
const CLOSE_DELAY_SECONDS: i64 = 600;
/// Consecutive hours share a statement up to this many samples, which it can group in memory.
const STATEMENT_SAMPLES: u64 = 4_000_000;

/// An hour whose summaries are out of date.
struct Hour {
    start_ms: i64,
    stored: u64,
    summarized: u64,
}

/// Summarizes or publishes one day of samples on each server of this shard. Returns whether any was due.
pub async fn summarize_samples(store: &Store, now_seconds: u32, retention: Retention) -> Result<bool, Error> {
    let mut was_due = false;
    for replica in store.replicas() {
        was_due |= summarize_day(&replica, now_seconds, retention).await?;
    }
    Ok(was_due)
}

async fn summarize_day(store: &Store, now_seconds: u32, retention: Retention) -> Result<bool, Error> {
    let [samples, summaries, days] = [&SAMPLES, &SUMMARIES, &DAYS].map(qualified);
    let now = i64::from(now_seconds);
    // Rows alone would miss late samples that are as many as the resent ones that a merge has removed.
    let states = format!(
        "SELECT toUInt32OrZero(partition_id) AS day, \
         sumIf(rows, {SYSTEM_NAME} = {0} AS is_raw) AS stored, \
         cityHash64(stored, maxIf(max_block_number, is_raw), sum(rows)) AS state FROM system.parts \
         WHERE active AND {SYSTEM_NAME} IN ({0}, {1}) GROUP BY partition_id",
        quoted(&samples),
        quoted(&summaries),
    );
    // At random, so that a day that keeps changing or failing does not hold up the others.
    let due = format!(
        "SELECT day, state FROM ({states}) WHERE day BETWEEN {} AND {} AND \
         (day, state) NOT IN (SELECT toUInt32(time), digest FROM {days} FINAL) ORDER BY rand() LIMIT 1",
        retention.first_second(&SAMPLES, now),
        now - DAY - CLOSE_DELAY_SECONDS,
    );
    let Some((day, state)) = store.select::<(u32, u64)>(&due).await?.pop() else { return Ok(false) };
    let day = i64::from(day);
    let day_ms = day * 1_000..(day + DAY) * 1_000;
    let hours = read_hours(store, &differing_hours(&samples, &summaries, &day_ms)).await?;
    // Summaries only ever grow, so a day that has lost samples is read from those that remain.
    let has_lost = hours.iter().any(|hour| hour.stored < hour.summarized);
    if hours.is_empty() || has_lost {
        let rows = if has_lost { "0" } else { "stored" };
        session::insert_selected(
            store,
            &format!(
                "INSERT INTO {days} (time, source_rows, digest) SELECT day, {rows}, state FROM ({states}) \
             WHERE day = {day} AND state = {state}"
            ),
        )
        .await?;
    } else {
        for range_ms in batches(&hours) {
            session::insert_selected(store, &insert(&samples, &summaries, &range_ms)).await?;
        }
    }
    Ok(true)
}

async fn read_hours(store: &Store, sql: &str) -> Result<Vec<Hour>, Error> {
    let rows = store.query_rows::<(i64, u64, u64)>(sql, &limits(), INTERNAL_RESPONSE_BYTES_MAX);
    let hours = rows.map_ok(|(start_ms, stored, summarized)| Hour { start_ms, stored, summarized });
    let hours = tokio::time::timeout(STATEMENT_TIMEOUT, hours.try_collect()).await;
    hours.map_err(|_| timed_out(STATEMENT_TIMEOUT))?
}

/// The ranges of the statements that summarize these hours.
fn batches(hours: &[Hour]) -> Vec<Range<i64>> {
    let (mut ranges, mut samples) = (Vec::<Range<i64>>::new(), 0);
    for &Hour { start_ms, stored, summarized: _ } in hours {
        samples += stored;
        match ranges.last_mut() {
            Some(last) if last.end == start_ms && samples <= STATEMENT_SAMPLES => last.end += HOUR_MS,
            _ => {
                ranges.push(start_ms..start_ms + HOUR_MS);
                samples = stored;
            }
        }
    }
    ranges
}
