//! Finds the latest traces that match a query: lists candidate rows, loads their traces and evaluates those.
//!
//! Rows with a trace ID are loaded many traces at a time, and linked by their span IDs. Observed requests
//! lack those, and assembling one trace takes several statements. That is done only if the query relates
//! spans; otherwise each request is its own result.

mod rows;

use std::collections::{BTreeSet, HashMap, HashSet};

use metaflow_otlp::ids;
use metaflow_query::language::{Error, SearchGuard};
use metaflow_query::selection::{Operator, Predicate, field};

use crate::{
    Assembled, Backend, Seed,
    bounds::all,
    expr::Record,
    spanset::{Query, Spanset},
    trace::{Span, Trace},
    view::View,
};
use rows::Rows;

/// The first statements cover at least this time. Most searches end there, and need not read the whole range.
const WINDOW_US_FIRST: u64 = 60_000_000;
/// Sort keys start with this period, so reading a part of one costs as much as reading all of it.
const PERIOD_US: u64 = 300_000_000;
/// Each candidate may be in another block, so pages start with a few rows for each trace that is wanted.
const PAGE_ROWS_PER_TRACE: usize = 4;
const PAGE_ROWS_MIN: usize = 50;
const PAGE_ROWS_MAX: usize = 2_000;
/// Limits on the work of one search, which then returns what it has found.
const CANDIDATES_MAX: usize = 50_000;
const ASSEMBLED_MAX: usize = 50;
/// Traces and their rows per statement.
const BATCH_TRACES: usize = 100;
const BATCH_ROWS_MAX: usize = 50_000;
/// How far from its candidates the rest of a trace is searched for.
const MARGIN_US: u64 = 600_000_000;
/// If the query relates spans, that is the length of its range, but at least this.
const RELATED_MARGIN_US: u64 = 3_600_000_000;

/// Receives a trace and its matching spans.
type Each<'a> = &'a mut dyn FnMut(&Trace, Vec<Spanset<'_>>) -> Result<(), Error>;

/// A search in progress.
pub(crate) struct Search<'a> {
    backend: &'a dyn Backend,
    query: &'a Query,
    rows: Rows<'a>,
    /// Whether a span's outcome can depend on other spans.
    needs_trace: bool,
    /// How far from its candidates the spans of a trace are searched for.
    span_margin_us: u64,
    limit: usize,
    each: Each<'a>,
    /// The trace IDs, row IDs and requests that have been inspected.
    seen: HashSet<String>,
    assembled: usize,
    found: usize,
    outcome: Outcome,
}

#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) inspected: usize,
    /// Whether a limit on the work was reached, so that traces or spans may be missing.
    pub(crate) is_cut_short: bool,
}

impl<'a> Search<'a> {
    pub(crate) fn new(
        backend: &'a dyn Backend,
        query: &'a Query,
        views: &'a [View],
        limit: usize,
        each: Each<'a>,
    ) -> Self {
        let (rows, seen, outcome) = (Rows::new(backend, query, views), HashSet::new(), Outcome::default());
        let needs_trace = query.condition(View::Servers).is_none();
        Self {
            backend,
            query,
            rows,
            needs_trace,
            span_margin_us: MARGIN_US,
            limit,
            each,
            seen,
            assembled: 0,
            found: 0,
            outcome,
        }
    }

    /// Searches the spans that ended between these Unix microseconds.
    pub(crate) fn run(mut self, first_us: u64, mut last_us: u64) -> Result<Outcome, Error> {
        if self.needs_trace {
            self.span_margin_us = last_us.saturating_sub(first_us).max(RELATED_MARGIN_US);
        }
        let filter = self.query.candidates();
        let (mut window_us, mut candidates) = (WINDOW_US_FIRST, 0);
        let mut page_rows =
            self.limit.saturating_mul(PAGE_ROWS_PER_TRACE).clamp(PAGE_ROWS_MIN, PAGE_ROWS_MAX);
        let mut pending = vec![];
        while !self.is_over() && first_us <= last_us {
            if candidates >= CANDIDATES_MAX {
                self.outcome.is_cut_short = true;
                break;
            }
            let from_us = first_us.max(last_us.saturating_sub(window_us) / PERIOD_US * PERIOD_US);
            let bounds = [(Operator::GreaterEqual, from_us), (Operator::LessEqual, last_us)];
            let bounds = bounds.map(|(operator, time)| field("end_time").compare(operator, time));
            let filter = filter.clone().map(|it| all(bounds.iter().cloned().chain([it]).collect()));
            let page = self.rows.latest(filter, from_us, last_us, page_rows)?;
            candidates += page.len();
            let cut_us = page.get(page_rows - 1).map(|last| last.end_us);
            // Loading traces takes statements of its own, so it waits until that may end the search.
            pending.extend(self.passing(page)?);
            if cut_us.is_some() || self.found + pending.len() >= self.limit {
                self.inspect_page(&std::mem::take(&mut pending))?;
            }
            let next_us = match cut_us {
                Some(end_us) if end_us < last_us || page_rows < PAGE_ROWS_MAX => Some(end_us),
                // A whole page has the same time, and the rest of that time is skipped.
                Some(_) => {
                    self.outcome.is_cut_short |= !self.is_over();
                    last_us.checked_sub(1)
                }
                None => {
                    window_us = (last_us - from_us).saturating_mul(8);
                    from_us.checked_sub(1)
                }
            };
            let Some(next_us) = next_us else { break };
            last_us = next_us;
            if cut_us.is_some() {
                page_rows = (8 * page_rows).min(PAGE_ROWS_MAX);
            }
        }
        self.inspect_page(&pending)?;
        Ok(self.outcome)
    }

    /// Leaves out the candidates that fail by themselves.
    fn passing(&self, page: Vec<Span>) -> Result<Vec<Span>, Error> {
        let Some(condition) = self.query.condition(View::Servers) else { return Ok(page) };
        let (mut kept, check_canceled) = (vec![], || self.backend.check_canceled());
        for span in page {
            check_canceled()?;
            let record = Record::new(&self.query.fields, &span.values);
            if SearchGuard::run(check_canceled, |guard| condition.find(record, guard))??.is_some() {
                kept.push(span);
            }
        }
        Ok(kept)
    }

    fn is_over(&self) -> bool {
        self.found >= self.limit || self.assembled > ASSEMBLED_MAX
    }

    fn inspect_page(&mut self, page: &[Span]) -> Result<(), Error> {
        let page = &with_streams(page);
        let (mut groups, mut keys) = (HashMap::<_, Vec<_>>::new(), vec![]);
        for (key, span) in page.iter().map(|span| (key(span), span)).filter(|it| !self.seen.contains(&it.0)) {
            keys.extend((!groups.contains_key(&key)).then(|| key.clone()));
            groups.entry(key).or_default().push(span);
        }
        let mut keys = keys.as_slice();
        while !keys.is_empty() && !self.is_over() {
            // Every candidate matches unless the query relates spans.
            let wanted = if self.needs_trace { BATCH_TRACES } else { self.limit - self.found };
            let (batch, rest) = keys.split_at(wanted.min(BATCH_TRACES).min(keys.len()));
            let mut traces = self.load(batch.iter().map(|key| groups[key][0]).collect())?;
            for key in batch {
                if !self.is_over() && self.seen.insert(key.clone()) {
                    let candidates = || groups[key].iter().copied().cloned().collect();
                    self.inspect(traces.remove(key).unwrap_or_else(candidates))?;
                }
            }
            keys = rest;
        }
        Ok(())
    }

    /// The rows of the candidates' traces, by [`key`].
    fn load(&mut self, mut candidates: Vec<&Span>) -> Result<HashMap<String, Vec<Span>>, Error> {
        candidates.retain(|span| !span.trace_id.is_empty());
        let mut traces = HashMap::<_, Vec<_>>::new();
        let ends = || candidates.iter().map(|span| span.end_us);
        let Some((first_us, last_us)) = ends().min().zip(ends().max()) else { return Ok(traces) };
        let filter =
            field("trace_id").is_in(candidates.iter().flat_map(|span| ids::spellings(&span.trace_id)));
        // An application's trace may continue hours later, as after a queue.
        for (is_reported, margin_us) in [(true, self.span_margin_us), (false, MARGIN_US)] {
            let filter = View::ALL
                .map(|it| all(vec![Predicate::constant((it == View::Spans) == is_reported), filter.clone()]));
            let spans = self.rows.latest(
                filter,
                first_us.saturating_sub(margin_us),
                last_us + margin_us,
                BATCH_ROWS_MAX,
            )?;
            self.outcome.is_cut_short |= spans.len() == BATCH_ROWS_MAX;
            spans.into_iter().for_each(|span| traces.entry(key(&span)).or_default().push(span));
        }
        Ok(traces)
    }

    fn inspect(&mut self, spans: Vec<Span>) -> Result<(), Error> {
        let trace = match spans.first() {
            Some(first) if self.needs_trace && !spans.iter().any(|span| span.is_reported) => {
                let ends = || spans.iter().map(|span| span.end_us / 1_000_000);
                let seconds = [ends().min().unwrap_or(0), ends().max().unwrap_or(0) + 1];
                self.assemble(Seed { row_id: &first.row_id, trace_id: &first.trace_id, seconds })?
            }
            _ => link(spans, self.query),
        };
        let Some(trace) = trace else { return Ok(()) };
        self.backend.check_canceled()?;
        self.outcome.inspected += 1;
        let sets = self.query.evaluate(&trace, &|| self.backend.check_canceled())?;
        if !sets.is_empty() {
            self.found += 1;
            (self.each)(&trace, sets)?;
        }
        Ok(())
    }

    fn assemble(&mut self, seed: Seed<'_>) -> Result<Option<Trace>, Error> {
        self.assembled += 1;
        if self.assembled > ASSEMBLED_MAX {
            self.outcome.is_cut_short = true;
            return Ok(None);
        }
        let Assembled { rows: tree, is_truncated } = self.backend.assemble(seed)?;
        self.outcome.is_cut_short |= is_truncated;
        let starts =
            Vec::from_iter(tree.iter().filter_map(|(id, _)| ids::row_start_us(id)).collect::<BTreeSet<_>>());
        let mut loaded = HashMap::new();
        for starts in starts.chunks(PAGE_ROWS_MAX) {
            let filter = field("start_time").is_in(starts.iter().copied());
            let spans = self.rows.latest(
                View::ALL.map(|_| filter.clone()),
                starts[0],
                starts[starts.len() - 1] + MARGIN_US,
                BATCH_ROWS_MAX,
            )?;
            loaded.extend(spans.into_iter().map(|span| (span.row_id.clone(), span)));
        }
        // For each row of the tree, the index of its span, or of its nearest ancestor that is searched.
        let (mut positions, mut spans, mut parents) = (Vec::<Option<usize>>::new(), vec![], vec![]);
        for (id, parent) in tree {
            let parent = parent.and_then(|parent| *positions.get(parent)?);
            let span = loaded.remove(&id);
            positions.push(span.as_ref().map_or(parent, |_| Some(spans.len())));
            if let Some(span) = span {
                self.seen.insert(key(&span));
                spans.push(span);
                parents.push(parent);
            }
        }
        Ok(Trace::new(spans, parents, &self.query.fields))
    }
}

/// What the rows of one result have in common.
fn key(span: &Span) -> String {
    match span.identity {
        _ if !span.trace_id.is_empty() => format!("{:032x}", ids::trace(&span.trace_id)),
        (0, 0, _) => span.row_id.clone(),
        (request, response, stream) => format!("{request} {response} {stream}"),
    }
}

/// Gives observations without a request ID that of the others, since only one side may have a plugin that
/// knows it.
fn with_streams(page: &[Span]) -> Vec<Span> {
    let identities = page.iter().map(|span| span.identity).filter(|(.., stream)| *stream != 0);
    let streams: HashMap<_, _> =
        identities.map(|(request, response, stream)| ((request, response), stream)).collect();
    let mut page = page.to_vec();
    for (request, response, stream) in page.iter_mut().map(|span| &mut span.identity).filter(|it| it.2 == 0) {
        *stream = streams.get(&(*request, *response)).copied().unwrap_or(0);
    }
    page
}

/// Links rows by their span IDs. An observed request has the ID of the span that sent it.
fn link(mut spans: Vec<Span>, query: &Query) -> Option<Trace> {
    spans.sort_by_key(|span| span.start_ns);
    // A resent span may be stored twice.
    let mut distinct = HashSet::new();
    spans.retain(|span| !span.is_reported || distinct.insert(span.identity));
    let reported = spans.iter().enumerate().filter(|(_, span)| span.is_reported);
    let by_id: HashMap<u64, usize> = reported.map(|(at, span)| (ids::span(&span.span_id), at)).collect();
    let parent = |span: &Span| {
        let sender = by_id.get(&ids::span(&span.span_id)).filter(|_| !span.is_reported);
        sender.or_else(|| by_id.get(&ids::span(&span.parent_span_id))).copied()
    };
    let parents = spans.iter().map(parent).collect();
    Trace::new(spans, parents, &query.fields)
}
