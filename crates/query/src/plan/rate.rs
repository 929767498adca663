//! What a rate is divided by, and the notes on that.

use metaflow_schema::rollup::Rollup;

use super::{
    Planner, bucket,
    counting::utc,
    range::{Range, first_stored},
};
use crate::{
    render::Sql,
    selection::{Expr, ExprKind, Predicate},
    view::Fact,
};

impl Planner<'_> {
    /// The seconds of the range that can have rows. `None` if it has no start.
    pub(super) fn seconds_of_range(&self) -> Option<i64> {
        let units = [self.unit(), self.end_unit()];
        let Some(first) = self.first_second() else {
            return self.range.covered(units, self.last_end());
        };
        // The row of that second may start earlier.
        let early = first % self.unit();
        let covered = Range { lower: Some(first - early), ..self.range }.covered(units, self.last_end())?;
        Some((covered - early).max(1))
    }

    /// The seconds of a row's bucket that can have rows. The first and the last bucket may have fewer than
    /// `width`.
    pub(super) fn seconds_of_bucket(&mut self, width: i64) -> Sql {
        let days = self.bucket_micros.and_then(|micros| bucket::local_days(micros, self.clock));
        // In a narrow bucket, the store's first request would be a spike.
        let first = self.first_second_of_store().filter(|_| width > 60);
        let start = self.range.rows(self.unit()).start.max(first.unwrap_or(0));
        let is_whole = days.is_none() && start % width == 0 && self.last_end() % width == 0;
        let Some(key) = self.bucket_key().filter(|_| !is_whole) else { return Sql::Integer(width.into()) };
        let key = self.registry.key(key);
        let length = match days {
            Some(days) => bucket::length_of_days(key.clone(), days, self.clock),
            None => Sql::Integer(width.into()),
        };
        let end = Sql::Infix("+", vec![key.clone(), length]);
        self.seconds_between(Sql::Call("greatest", vec![key, Sql::Integer(start.into())]), end)
    }

    /// The same for groups by `time`.
    pub(super) fn seconds_of_row(&mut self, time: &Expr) -> Sql {
        let interval = Sql::Integer(self.unit().into());
        if self.last_end() % self.unit() == 0 {
            return interval;
        }
        let Ok(start) = self.value(time) else { return interval };
        self.seconds_between(start.sql.clone(), Sql::Infix("+", vec![start.sql, interval]))
    }

    /// The seconds from `start` to `end` or to the end of the rows, and at least one.
    pub(super) fn seconds_between(&self, start: Sql, end: Sql) -> Sql {
        let end = Sql::Call("least", vec![end, Sql::Integer(self.last_end().into())]);
        Sql::Call("greatest", vec![Sql::Infix("-", vec![end, start]), Sql::Integer(1)])
    }

    /// The Unix second at which the last row ends.
    fn last_end(&self) -> i64 {
        self.range
            .rows(self.end_unit())
            .end
            .min(self.counted_until())
            .min(i64::from(self.clock.now_seconds) + 1)
    }

    pub(super) fn rate_notes(&self, filters: &[&Predicate]) -> Vec<String> {
        if !self.needs.has_rate {
            return vec![];
        }
        let mut notes = vec![];
        if filters.iter().any(|filter| has_gaps(filter, true)) {
            let note = "rates are per second of one continuous range, with any gaps that the filter on time \
                        leaves: query each range separately, or group by time(time, seconds)";
            notes.push(note.to_owned());
        }
        let since = |first| format!("rates are per second since {} UTC, when the data starts", utc(first));
        let first = self.first_second_of_store().and_then(|_| self.first_second());
        notes.extend(first.map(since));
        notes
    }

    /// Where the rows start, if that is within the range.
    fn first_second(&self) -> Option<i64> {
        self.first_second_of_store().max(self.first_second_of_minutes())
    }

    /// Where the rows start of a query that is older than they are, but that hourly rows do not serve.
    fn first_second_of_minutes(&self) -> Option<i64> {
        let (first, now) = (first_stored(self.table, self.clock), self.clock.now_seconds.into());
        let is_by_minute = Rollup::of(self.table).is_some() && self.table.interval == Some(60);
        let is_cut = self.range.lower? < first && first <= self.range.upper.unwrap_or(now);
        (is_by_minute && is_cut && !self.sources.has_older_hours).then_some(first)
    }

    /// When the store's traffic starts, if that is within the range and after its first minute.
    fn first_second_of_store(&self) -> Option<i64> {
        let (rollup, progress) = (Rollup::of(self.table)?, self.clock.store.rollups?);
        let lower = self.range.lower.filter(|it| *it < self.clock.store.closed_until())?;
        let first = self.clock.store.fact(Fact::FirstSecond, rollup.minutes)?;
        // Late rows that the job has yet to see may be even earlier.
        let late =
            progress.late_since.into_iter().chain((progress.stale != (0, 0)).then_some(progress.stale.0));
        let first = late.map(i64::from).filter(|it| *it < first / 60 * 60).fold(first, i64::min);
        let last = self.range.upper.unwrap_or(i64::MAX).min(self.clock.store.closed_until());
        Some(first).filter(|first| lower < first / 60 * 60 && *first <= last)
    }
}

/// Whether a filter may leave gaps in the range, as an `OR` of two ranges does.
fn has_gaps(predicate: &Predicate, is_required: bool) -> bool {
    match predicate {
        Predicate::All(terms) => terms.iter().any(|term| has_gaps(term, is_required)),
        Predicate::Any(terms) => terms.iter().any(|term| has_gaps(term, false)),
        Predicate::Not(term) => has_gaps(term, false),
        Predicate::Compare(Expr { kind: ExprKind::Field(name), .. }, relations) if name == "time" => {
            !is_required || relations.iter().any(|relation| relation.values.len() > 1)
        }
        _ => false,
    }
}
