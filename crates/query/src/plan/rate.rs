//! What a rate is divided by, and the notes on that.

use metaflow_schema::{
    rollup::{Level, Rollup},
    tables::rollup::MANIFEST,
};

use super::{
    Planner, bucket,
    counting::utc,
    range::{Range, first_stored},
};
use crate::{
    render::{Sql, counting::name},
    selection::{Expr, ExprKind, Predicate},
};

/// Rows take three to seven seconds to be stored, which lowers a rate over this range by about 2 %.
const SHORT_SECONDS: i64 = 300;

impl Planner<'_> {
    /// The seconds of the range that can have rows. `None` if it has no start.
    pub(super) fn seconds_of_range(&self) -> Option<i64> {
        let (units, now) = ([self.unit(), self.end_unit()], self.clock.now_seconds);
        let Some(first) = self.first_second() else {
            return self.range.covered(units, now);
        };
        // The row of that second may start earlier.
        let early = first % self.unit();
        let covered = Range { lower: Some(first - early), ..self.range }.covered(units, now)?;
        Some((covered - early).max(1))
    }

    /// The seconds of a row's bucket that can have rows. `width` is in seconds.
    pub(super) fn seconds_of_bucket(&mut self, width: i64) -> Sql {
        let number = |seconds: i64| Sql::Integer(seconds.into());
        let days = self.bucket_micros.and_then(|micros| bucket::local_days(micros, self.clock));
        // One low point among many narrow ones is not worth a preflight.
        let first = if width > 60 { self.first_second_of_store() } else { None };
        let Some(key) = self.bucket_key().filter(|_| days.is_some() || first.is_some()) else {
            return number(width);
        };
        let key = self.registry.key(key);
        let length =
            days.map_or_else(|| number(width), |days| bucket::length_of_days(key.clone(), days, self.clock));
        let Some(first) = first else { return length };
        let start =
            days.and_then(|days| self.clock.start_of_days(first, days)).unwrap_or(first - first % width);
        let before = Sql::Call("if", vec![key.equals(number(start)), number(first - start), number(0)]);
        Sql::Infix("-", vec![length, before])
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
        let (Range { lower, upper }, now) = (self.range, i64::from(self.clock.now_seconds));
        if lower.is_some_and(|it| now - it < SHORT_SECONDS - 1) && upper.is_none_or(|it| it >= now) {
            let note = "rates are too low while the rows of the last seconds are on their way: add time <= \
                        now() - 10";
            notes.push(note.to_owned());
        }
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
        (is_by_minute && is_cut && !self.reads_older_hours).then_some(first)
    }

    /// When the store's traffic starts, if that is within the range and after its first minute.
    fn first_second_of_store(&self) -> Option<i64> {
        let (rollup, progress) = (Rollup::of(self.table)?, self.clock.store.rollups?);
        let lower = self.range.lower.filter(|it| *it < self.closed_until())?;
        let first: i64 =
            self.budget.preflight(&self.clock.store, first_second(rollup), &Sql::Integer(1))?.parse().ok()?;
        // Late rows that the job has yet to see may be even earlier.
        let late =
            progress.late_since.into_iter().chain((progress.stale != (0, 0)).then_some(progress.stale.0));
        let first = late.map(i64::from).filter(|it| *it < first / 60 * 60).fold(first, i64::min);
        let last = self.range.upper.unwrap_or(i64::MAX).min(self.closed_until());
        Some(first).filter(|first| lower < first / 60 * 60 && *first <= last)
    }
}

/// A preflight for the Unix second of a rollup's first traffic, or else the start of the first window that
/// has rows of any kind. It is 0 without one. Hours may outlive their minutes.
fn first_second(rollup: &Rollup) -> String {
    format!(
        "WITH assumeNotNull((SELECT if(hour > 0 AND hour + 3600 <= minute, hour, minute) FROM (SELECT \
         toUInt32(minIf(time, width = 60)) AS minute, toUInt32(minIf(time, width = 3600)) AS hour FROM {}))) \
         AS start SELECT toString(greatest(start, toUInt32(min(first_time)))) FROM {} WHERE level = {} AND \
         time = toDateTime(start, 'UTC')",
        name(&MANIFEST),
        name(rollup.minutes),
        Level::Service as u8,
    )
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
