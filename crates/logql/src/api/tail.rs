//! Live tailing, by polling the table.
//!
//! Lines arrive late and out of order, so their own time cannot tell which are new. Each poll lists the
//! batches that were received recently, and reads those that no earlier poll has listed.

use std::collections::{HashMap, HashSet};

use metaflow_query::language::{Backend, Error, Labels, Parameters};
use metaflow_query::selection::{Operator, Predicate, field};
use serde::Serialize;

use super::{LINES_DEFAULT, count, log_query, range_ns, read_lines, streams, to_json};
use crate::{
    store::{Arrival, Reader},
    syntax::LogQuery,
};

/// A line is missed if it takes longer than this from its receiver to the table.
const DELAY_US_MAX: i64 = 120_000_000;
/// Lines are followed if their own time is at most this far from the present.
const SKEW_NS_MAX: i64 = 3_600_000_000_000;
/// Maximum number of lines per poll. Older ones are reported as dropped.
const POLL_LINES_MAX: usize = 5_000;

/// The state of one client's tail.
pub struct Tail {
    query: LogQuery,
    start_ns: i64,
    /// How many earlier lines the first message has.
    limit: usize,
    /// The batches of recent polls, and when each was last listed, in Unix microseconds. `None` before the
    /// first poll.
    known: Option<HashMap<(u64, u64), i64>>,
}

/// The result of a poll.
#[derive(Serialize)]
pub struct Update {
    streams: Vec<streams::Stream>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dropped_entries: Option<[Dropped; 1]>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The latest line that was dropped.
#[derive(Serialize)]
struct Dropped {
    labels: Labels,
    timestamp: String,
}

impl Tail {
    pub fn new(parameters: &Parameters, now_ns: i64) -> Result<Self, Error> {
        Ok(Self {
            query: log_query(parameters, parameters.required("query")?)?,
            start_ns: range_ns(parameters, now_ns)?.start,
            limit: count(parameters, "limit", LINES_DEFAULT)?,
            known: None,
        })
    }

    /// Returns the lines that are new since the last call.
    pub fn poll(&mut self, backend: &dyn Backend, now_ns: i64) -> Result<Update, Error> {
        let recent_ns = self.start_ns.max(now_ns - SKEW_NS_MAX)..now_ns + SKEW_NS_MAX;
        let oldest_us = now_ns / 1_000 - DELAY_US_MAX;
        let reader = Reader::new(backend, &self.query, recent_ns.clone())?.filter(received_since(oldest_us));
        let (mut listed, mut first_new_us) = (HashSet::new(), i64::MAX);
        let is_new = |batch| !self.known.as_ref().is_some_and(|known| known.contains_key(&batch));
        reader.arrivals(|Arrival { time_us, batch }| {
            listed.insert(batch);
            first_new_us = first_new_us.min(if is_new(batch) { time_us } else { i64::MAX });
        })?;
        // A batch that was stored after the listing is left to the next poll.
        let (mut entries, mut dropped) = (vec![], None);
        if self.known.is_none() {
            let reader = Reader::new(backend, &self.query, self.start_ns..recent_ns.end)?;
            let is_late = |it: &Arrival| it.time_us >= oldest_us && !listed.contains(&it.batch);
            entries = read_lines(&reader, true, self.limit, |arrival| !is_late(arrival))?;
        } else if first_new_us < i64::MAX {
            let is_wanted = |it: &Arrival| listed.contains(&it.batch) && is_new(it.batch);
            entries = read_lines(
                &reader.filter(received_since(first_new_us)),
                true,
                POLL_LINES_MAX + 1,
                is_wanted,
            )?;
            dropped = if entries.len() > POLL_LINES_MAX { entries.pop() } else { None };
        }
        // A region may miss a poll, so its batches are remembered until they are too old to be listed again.
        let known = self.known.get_or_insert_default();
        known.retain(|_, listed_us| *listed_us >= oldest_us);
        known.extend(listed.into_iter().map(|batch| (batch, now_ns / 1_000)));
        entries.reverse();
        let dropped_entries =
            dropped.map(|it| [Dropped { labels: it.labels(|_, _| true), timestamp: it.time_ns.to_string() }]);
        // Clients show the streams of a message one after the other, so each run of lines is its own.
        let runs = entries.chunk_by(|left, right| left.iter().eq(right.iter()));
        let streams: Vec<_> = runs.flat_map(|run| streams::group(run.to_vec(), false)).collect();
        Ok(Update { streams, dropped_entries, warnings: vec![] })
    }
}

impl Update {
    /// `None` if there is nothing to report.
    pub fn into_message(self) -> Option<String> {
        (!self.streams.is_empty() || !self.warnings.is_empty()).then(|| to_json(&self))
    }
}

fn received_since(time_us: i64) -> Predicate {
    field("observed_time").compare(Operator::GreaterEqual, time_us)
}
