//! Trace queries: builds a tree of spans from one row or a trace ID.
//!
//! Over several rounds, looks up rows that share keys with the rows found so far, then passes them to the
//! assembly, which does no I/O. Rounds, rows and the time window are bounded. Rows that turn out to be
//! unconnected to the seed are dropped.
//!
//! Application spans come from `spans`. The request log's row for a span only serves to find its trace
//! by a connection, and stands in for the span while that is not stored.

mod application;
mod assemble;
mod clock;
mod keys;
mod link;
mod locate;
mod names;
mod row;
mod stored_span;
#[cfg(test)]
mod tests;
mod timing;

use std::collections::HashSet;

pub use assemble::{Span, assemble, trees_with};
pub use keys::Span as TimeSpan;
pub use locate::find_by_id;
pub use metaflow_api::query::LinkReason;
use row::LookupKey;
pub use row::{Row, RowId};
pub use stored_span::StoredSpan;
pub use timing::{Timing, timings};

use futures::future::try_join_all;
use metaflow_otlp::ids;
use metaflow_query::names::Names;
use metaflow_query::selection::{Predicate, Selection, field};

use super::{Error, Querier, QueryBackend};
use keys::{Keys, ROWS_MAX};

/// Maximum lookup rounds; each goes one process upstream and downstream. Requests with a trace ID need only
/// one.
const ROUNDS_MAX: usize = 5;
/// How long after its start a row is searched for, since rows are indexed by end time.
const ROW_SECONDS_MAX: u64 = 600;

/// Maximum steps between an application's spans and observed requests that share no ID. Each is a service
/// that starts a new trace.
const BRIDGES_MAX: usize = 4;

/// Concurrent statements per trace, a fraction of the querier's overall limit.
const STATEMENTS_MAX: usize = 4;

/// The starting point of a trace search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Seed {
    TraceId(String),
    Row(RowId),
}

impl Seed {
    /// Parses a row ID, or else a trace ID.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let text = text.trim();
        if let Some(id) = RowId::parse(text) {
            return Ok(Self::Row(id));
        }
        if keys::is_id(text) {
            return Ok(Self::TraceId(text.to_owned()));
        }
        Err(Error::InvalidTraceSeed(text.chars().take(80).collect()))
    }
}

/// A trace, or as much of it as the limits allow.
#[derive(Debug, Default)]
pub struct Trace {
    /// Each span follows its parent; roots are in time order.
    pub spans: Vec<Span>,
    /// Number of rounds that found new rows.
    pub rounds: usize,
    /// Whether a limit was hit, so that spans may be missing.
    pub truncated: bool,
}

/// Finds the trace for a row or trace ID, among rows that ended within `span`. Empty if there is none.
pub async fn find(
    querier: &Querier<impl QueryBackend>,
    seed: &Seed,
    span: TimeSpan,
    now: u32,
) -> Result<Trace, Error> {
    Search { querier, now }.run(seed, span).await
}

struct Search<'a, S> {
    querier: &'a Querier<S>,
    now: u32,
}

impl<S: QueryBackend> Search<'_, S> {
    async fn run(&self, seed: &Seed, span: TimeSpan) -> Result<Trace, Error> {
        let mut found = RowSet::default();
        let (mut known, mut rounds, mut bridges) = (Searched::default(), 0, 0);
        match seed {
            Seed::TraceId(id) => {
                let keys = Keys::of_trace(id);
                self.look_up_keys(&keys, span, &mut found).await?;
                let around = TimeSpan::around(&found.rows);
                if span.from <= around.from && around.to <= span.to {
                    known = Searched { keys, span: around };
                }
            }
            Seed::Row(id) => {
                let from = id.start_time / 1_000_000;
                for span in [TimeSpan { from, to: from + ROW_SECONDS_MAX }, span] {
                    if let Some(key) = id.span_key() {
                        self.look_up_spans(field("span_key").equals(key), span, &mut found).await?;
                    }
                    self.look_up(vec![keys::lookup(id.predicate(), span)], &mut found, |_| true).await?;
                    if !found.rows.is_empty() {
                        break;
                    }
                }
            }
        }
        let mut rows = loop {
            rounds += self.follow_keys(&mut found, &mut known).await?;
            let mut whole = RowSet::default();
            let (spans, requests): (Vec<_>, Vec<_>) =
                found.rows.iter().cloned().partition(Row::is_stored_span);
            whole.add(spans, |_| true);
            let is_found = |row: &Row| found.seen.contains(&(row.lookup_key(), 0));
            self.look_up(keys::full_rows(&requests), &mut whole, is_found).await?;
            // The other requests on these connections stay, because they can make a link ambiguous.
            found.truncated |= whole.truncated;
            let (count, selections) = (whole.rows.len(), application::counterparts(&whole.rows));
            self.look_up(selections, &mut whole, |_| true).await?;
            // Like the results of lookups, these have no flow ID or request ID.
            let new = application::partners(&whole.rows, count);
            let new: Vec<Row> = new.map(|row| Row { flow_id: 0, request_id: 0, ..row.clone() }).collect();
            found.truncated |= !new.is_empty() && bridges == BRIDGES_MAX;
            if new.is_empty() || found.truncated {
                // A busy connection exceeds the limit too, which hides nothing where no spans are sent.
                found.truncated |= whole.truncated && whole.rows.iter().any(Row::is_server_span);
                break whole.rows;
            }
            found.add(new, |_| true);
            bridges += 1;
        };
        self.resolve_names(&mut rows).await?;
        let spans = trees_with(assemble(rows), |row| match seed {
            Seed::TraceId(id) => row.trace_number() == ids::trace(id),
            // Of the copies of a resent span, another one may have been kept.
            Seed::Row(id) => row.id() == *id || row.is_app_span() && id.span_key() == Some(row.span_key()),
        });
        Ok(Trace { spans, rounds, truncated: found.truncated })
    }

    /// Adds the rows that share keys with those found, and returns the number of rounds that found any.
    async fn follow_keys(&self, found: &mut RowSet, known: &mut Searched) -> Result<usize, Error> {
        let (mut rounds, mut grew) = (0, !found.rows.is_empty());
        while grew && rounds < ROUNDS_MAX && !found.truncated {
            let before = found.rows.len();
            // One statement finds other observations of the same requests, and what their client and server
            // processes did in the meantime. The second does the latter for what is new, if anything is.
            for part in [std::convert::identity, Keys::syscall_keys] {
                let mut keys = Keys::default();
                found.rows.iter().for_each(|row| keys.add(row));
                let span = TimeSpan::around(&found.rows);
                // A long ancestor has children outside the window in which its keys were searched for.
                if known.keys == Keys::default() || found.rows.iter().any(|row| known.span.cuts(row)) {
                    *known = Searched { keys: Keys::default(), span };
                }
                let keys = part(keys).without(&known.keys);
                self.look_up_keys(&keys, span, found).await?;
                known.keys.merge(keys);
            }
            grew = found.rows.len() > before;
            rounds += usize::from(grew);
        }
        found.truncated |= grew;
        Ok(rounds)
    }

    async fn resolve_names(&self, rows: &mut [Row]) -> Result<(), Error> {
        let ids = names::ids(rows);
        let mut found = Names::default();
        for statement in Names::key_statements(&ids) {
            let keys = self.querier.run(statement).await?.collect().await?;
            keys.into_iter().for_each(|row| found.add_key(row));
        }
        for statement in found.resource_statements() {
            let resources = self.querier.run(statement).await?.collect().await?;
            resources.into_iter().for_each(|row| found.add_resource(row));
        }
        names::fill(rows, &ids.into_iter().map(|id| (id, found.get(id).to_owned())).collect());
        Ok(())
    }

    async fn look_up_keys(&self, keys: &Keys, span: TimeSpan, found: &mut RowSet) -> Result<(), Error> {
        for predicate in keys.trace_predicates() {
            self.look_up_spans(predicate, span, found).await?;
        }
        self.look_up(keys.selections(span), found, |row| keys.matches(row)).await
    }

    async fn look_up_spans(
        &self,
        predicate: Predicate,
        span: TimeSpan,
        found: &mut RowSet,
    ) -> Result<(), Error> {
        let spans = self.querier.select_all(stored_span::select(predicate, span), self.now).await?;
        found.add(spans.into_iter().map(StoredSpan::into_row).collect(), |_| true);
        Ok(())
    }

    async fn look_up(
        &self,
        selections: Vec<Selection>,
        found: &mut RowSet,
        wanted: impl Fn(&Row) -> bool,
    ) -> Result<(), Error> {
        for selections in selections.chunks(STATEMENTS_MAX) {
            let queries =
                selections.iter().map(|selection| self.querier.select_all(selection.clone(), self.now));
            for rows in try_join_all(queries).await? {
                found.add(rows, &wanted);
            }
        }
        Ok(())
    }
}

/// The keys that have been looked up, and a window that all those lookups covered.
#[derive(Default)]
struct Searched {
    keys: Keys,
    span: TimeSpan,
}

/// A deduplicated set of rows.
#[derive(Default)]
struct RowSet {
    rows: Vec<Row>,
    /// Each key with [`Row::discriminator`], which lookups do not read.
    seen: HashSet<(LookupKey, u64)>,
    truncated: bool,
}

impl RowSet {
    /// Adds the wanted rows from a statement's result.
    fn add(&mut self, rows: Vec<Row>, wanted: impl Fn(&Row) -> bool) {
        self.truncated |= rows.len() >= ROWS_MAX;
        for row in rows.into_iter().filter(|row| wanted(row)) {
            if self.rows.len() >= ROWS_MAX {
                self.truncated = true;
            } else if self.seen.insert((row.lookup_key(), row.discriminator())) {
                // A span takes the place of the row that was derived from it.
                self.seen.extend(row.is_stored_span().then(|| (row.lookup_key(), 0)));
                self.rows.push(row);
            }
        }
    }
}
