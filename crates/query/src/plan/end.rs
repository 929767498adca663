//! Ends counted figures and rates at the time up to which the store has all rows.
//!
//! The rows of the last seconds are still on their way. Including some of them would make every rate dip at
//! its end.

use metaflow_counting::{
    rules::Links,
    sql::{Seconds, time_literal},
};
use metaflow_schema::{Table, rollup::Rollup};

use super::{budget::Budget, context::Context, metric::row_seconds, needs::Needs};
use crate::{render::Sql, rollup::Freshness, window_end};

/// Agents write the rows of a minute in parts that end at the multiples of this.
const PART_SECONDS: u32 = 20;

/// [`counted_until`], if a query ends there and its range does not end earlier.
#[derive(Clone, Copy)]
pub(super) struct End(Option<i64>);

/// The Unix second at which counted figures and rates end.
pub(super) fn counted_until(context: &Context<'_>) -> i64 {
    let now = context.clock.now_seconds;
    if context.clock.options.ends_ranges_now {
        return i64::from(now) + 1;
    }
    let step = match row_seconds(context.table) {
        _ if context.sources.ends_with_minutes => PART_SECONDS,
        // Such rows do not say which part of their minute they cover.
        Some(60) if Rollup::of(context.table).is_none() => 60,
        _ => return context.clock.store.counted_until(now),
    };
    context.clock.store.closed_until().max((window_end(now) / step * step).into())
}

impl End {
    pub(super) fn of(context: &Context<'_>, needs: &Needs) -> Self {
        let is_cut = context.preferred.is_some() || needs.has_duration;
        let range_end = context.range.rows(context.end_unit()).end;
        Self(Some(counted_until(context)).filter(|until| is_cut && *until < range_end))
    }

    /// The part of a range before it.
    pub(super) fn cut(self, range: Seconds) -> Seconds {
        range.start..self.0.map_or(range.end, |until| range.end.min(until))
    }

    /// Adds it to a filter on the raw rows of a table.
    pub(super) fn add_to(self, table: &'static Table, filter: Option<Sql>) -> Option<Sql> {
        let Some(until) = self.0 else { return filter };
        let is_before = if table.interval == Some(60) && Rollup::of(table).is_some() {
            Sql::Rendered(Links(table).is_before(until))
        } else {
            Sql::Infix("<", vec![Sql::Column("time"), Sql::Rendered(time_literal(until))])
        };
        Some(Sql::all(filter.into_iter().chain([is_before]).collect()))
    }

    /// Lets the response state it.
    pub(super) fn record(self, budget: &Budget) {
        let counted_until = self.0.and_then(|until| u32::try_from(until).ok());
        budget.freshness().merge(Freshness { counted_until, ..Freshness::default() });
    }
}
