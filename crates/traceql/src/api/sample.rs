//! Limits the rows that are searched for the names and values of attributes.
//!
//! Attributes have no index, and editors request them while the user types. An hour of a large fleet would
//! take longer than a query may, so only the latest rows are read.

use metaflow_query::language::{Error, text, unexpected_row};
use metaflow_query::{
    Selection,
    selection::{Aggregate, Predicate, TimeRange},
};

use super::Request;
use crate::{
    syntax::{Parsed, parse},
    view::View,
};

/// About this many rows of each view are read.
const ROWS_MAX: u64 = 500_000;
/// The rate of rows is taken from this many seconds at the end of the range.
const RATE_SECONDS: u64 = 60;
/// The latest seconds are incomplete, because SDKs and collectors send spans in batches.
const SECONDS_MIN: u64 = 30;

/// The spans in the time range, or the latest of them.
pub(super) struct Sample {
    /// For each of [`View::ALL`].
    selections: Vec<Selection>,
    /// Whether the parameter `q` narrows the spans.
    pub(super) is_filtered: bool,
    /// The Unix second from which on all spans are included, if earlier ones are left out.
    pub(super) since: Option<u64>,
}

impl Sample {
    /// `q` narrows the spans if it is one spanset. Editors also send incomplete ones.
    pub(super) fn new(request: &Request<'_>) -> Result<Self, Error> {
        let (first, last) = request.seconds()?;
        let filters = match request.parameters.get("q").map(parse) {
            Some(Ok(Parsed::Search(query))) if query.condition(View::Spans).is_some() => query.candidates(),
            _ => View::ALL.map(|_| Predicate::constant(true)),
        };
        let is_filtered = filters.iter().any(|filter| *filter != Predicate::constant(true));
        let (mut selections, mut since) = (vec![], None);
        let end = last.min(request.now_seconds.into());
        for (view, filter) in View::ALL.into_iter().zip(filters) {
            let spans = view.searched().filter(filter);
            let latest = TimeRange::between(end.saturating_sub(RATE_SECONDS - 1), end);
            let seconds = (RATE_SECONDS * ROWS_MAX).checked_div(count(request, spans.clone().range(latest))?);
            let start = seconds.map(|it| end.saturating_sub(it.max(SECONDS_MIN))).filter(|it| *it > first);
            selections.push(spans.range(TimeRange::between(start.unwrap_or(first), last)));
            since = since.max(start);
        }
        Ok(Self { selections, is_filtered, since })
    }

    pub(super) fn spans(&self, view: View) -> Selection {
        self.selections[view as usize].clone()
    }
}

fn count(request: &Request<'_>, spans: Selection) -> Result<u64, Error> {
    let mut count = 0;
    request.backend.rows(spans.select([Aggregate::Count]), &mut |row| {
        count = row.into_iter().next().and_then(|it| text(it).parse().ok()).ok_or_else(unexpected_row)?;
        Ok(())
    })?;
    Ok(count)
}
