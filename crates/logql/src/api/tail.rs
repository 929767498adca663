//! Live tailing: turns the inserts that a poll has found into a message.

use metaflow_query::language::{Backend, Error, Labels, Parameters, unexpected_row};
use metaflow_query::{selection::Aggregate, tail::Inserts};
use serde::Serialize;

use super::{LINES_DEFAULT, count, log_query, range_ns, read_lines, streams, to_json};
use crate::{
    pipeline::entry::Entry,
    store::{Reader, TIME_NS_MAX},
    syntax::LogQuery,
};

const SECOND_NS: i64 = 1_000_000_000;
/// The first message also has lines whose time is this far ahead.
const FUTURE_NS_MAX: i64 = 3_600 * SECOND_NS;
/// Maximum number of lines per poll. Older ones are reported as dropped.
const POLL_LINES_MAX: usize = 5_000;

/// What one client follows.
pub struct Tail {
    query: LogQuery,
    /// The time range of the first message, and how many lines it has.
    first_ns: std::ops::Range<i64>,
    limit: usize,
}

/// The result of a poll.
#[derive(Default, Serialize)]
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
            first_ns: range_ns(parameters, now_ns)?.start..now_ns + FUTURE_NS_MAX,
            limit: count(parameters, "limit", LINES_DEFAULT)?,
        })
    }

    /// Returns the matching lines of these inserts.
    pub fn read(&self, backend: &dyn Backend, inserts: Inserts) -> Result<Update, Error> {
        let to_ns = |second: u64| i64::try_from(second).map_or(TIME_NS_MAX, |second| second * SECOND_NS);
        let (range_ns, limit) = match inserts.seconds {
            Some((first, last)) => (to_ns(first)..to_ns(last + 1), POLL_LINES_MAX + 1),
            None => (self.first_ns.clone(), self.limit),
        };
        let reader = Reader::new(backend, &self.query, range_ns)?.filter(inserts.filter);
        let mut entries = read_lines(&reader, true, limit)?;
        let mut update = Update::default();
        if inserts.seconds.is_some()
            && entries.len() > POLL_LINES_MAX
            && let Some(dropped) = entries.pop()
        {
            update.warnings.push(describe_skipped(reader, &entries, dropped.time_ns)?);
            let labels = dropped.labels(|_, _| true);
            update.dropped_entries = Some([Dropped { labels, timestamp: dropped.time_ns.to_string() }]);
        }
        entries.reverse();
        // Clients show the streams of a message one after the other, so each run of lines is its own.
        let runs = entries.chunk_by(|left, right| left.iter().eq(right.iter()));
        update.streams = runs.flat_map(|run| streams::group(run.to_vec(), false)).collect();
        Ok(update)
    }
}

impl Update {
    /// `None` if there is nothing to report.
    pub fn into_message(self) -> Option<String> {
        (!self.streams.is_empty() || !self.warnings.is_empty()).then(|| to_json(&self))
    }
}

/// Counts the lines up to `last_ns` that are not `sent`. Running the stages on them would take the time that
/// skipping them saves, so the number is then an upper bound.
fn describe_skipped(mut reader: Reader<'_>, sent: &[Entry], last_ns: i64) -> Result<String, Error> {
    let bound = if reader.stages.is_empty() { "" } else { "up to " };
    reader.stages.clear();
    // Groups are selected by the microsecond.
    reader.range_ns.end = (last_ns / 1_000 + 1) * 1_000;
    let mut lines = 0;
    let columns = reader.named_columns(std::iter::empty())?;
    reader.groups(&columns, vec![], vec![Aggregate::Count.into()], |_, counts| {
        lines += counts.first().and_then(serde_json::Value::as_u64).ok_or_else(unexpected_row)?;
        Ok(())
    })?;
    let counted_but_sent = sent.iter().filter(|entry| entry.time_ns < reader.range_ns.end).count();
    let skipped = lines.saturating_sub(counted_but_sent as u64);
    Ok(format!("skipped {bound}{skipped} lines that arrived too fast: narrow the query"))
}
