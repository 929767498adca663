//! Ends counted figures and rates at the time up to which the store has all rows.
//!
//! The rows of the last seconds are still on their way. Including some of them would make every rate dip at
//! its end.

use metaflow_schema::{Table, rollup::Rollup};

use super::{Planner, metric::row_seconds};
use crate::{
    render::{
        Sql,
        counting::{Links, Seconds, time_literal},
    },
    rollup::Freshness,
    view::window_end,
};

/// Agents write the rows of a minute in parts that end at the multiples of this.
const PART_SECONDS: u32 = 20;

impl Planner<'_> {
    /// The Unix second at which counted figures and rates end.
    pub(super) fn counted_until(&self) -> i64 {
        let now = self.clock.now_seconds;
        if self.clock.options.ends_ranges_now {
            return i64::from(now) + 1;
        }
        let step = match row_seconds(self.table) {
            _ if self.sources.ends_with_minutes => PART_SECONDS,
            // Such rows do not say which part of their minute they cover.
            Some(60) if Rollup::of(self.table).is_none() => 60,
            _ => return self.clock.store.counted_until(now),
        };
        self.clock.store.closed_until().max((window_end(now) / step * step).into())
    }

    /// [`Self::counted_until`], if the query ends there and its range does not end earlier.
    pub(super) fn early_end(&self) -> Option<i64> {
        let is_cut = self.preferred.is_some() || self.needs.has_duration;
        Some(self.counted_until()).filter(|until| is_cut && *until < self.range.rows(self.end_unit()).end)
    }

    /// The part of a range before the [`Self::early_end`].
    pub(super) fn before_end(&self, range: Seconds) -> Seconds {
        range.start..self.early_end().map_or(range.end, |until| range.end.min(until))
    }

    /// Adds the [`Self::early_end`] to a filter on the raw rows of a table.
    pub(super) fn with_end(&self, table: &'static Table, filter: Option<Sql>) -> Option<Sql> {
        let Some(until) = self.early_end() else { return filter };
        let is_before = if table.interval == Some(60) && Rollup::of(table).is_some() {
            Sql::Rendered(Links(table).is_before(until))
        } else {
            Sql::Infix("<", vec![Sql::Column("time"), Sql::Rendered(time_literal(until))])
        };
        Some(Sql::all(filter.into_iter().chain([is_before]).collect()))
    }

    /// Lets the response state the [`Self::early_end`].
    pub(super) fn record_end(&self) {
        if let Some(until) = self.early_end() {
            let counted_until = u32::try_from(until).ok();
            self.budget.record_freshness(Freshness { counted_until, ..Freshness::default() });
        }
    }
}
