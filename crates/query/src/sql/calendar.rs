//! Evaluates SQL's date arithmetic and time functions, such as `now() - INTERVAL 5 MINUTE`.

use jiff::{RoundMode, Timestamp, Unit, ZonedDateTimeRound};
use sqlparser::ast::{BinaryOperator, DateTimeField};

use super::constant::Constant;
use crate::{clock::Clock, request::Request};

/// About 30 years.
const SHIFT_SECONDS_END: i128 = 1_000_000_000;

/// A duration. Days and months are calendar units, so a day may have 23 hours.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Interval {
    pub(super) months: i64,
    pub(super) days: i64,
    pub(super) micros: i64,
}

impl Clock {
    /// Evaluates `left + right` or `left - right` if one operand is a date or interval. Otherwise returns
    /// `None`.
    pub(super) fn shifted(&self, left: &Constant, op: &BinaryOperator, right: &Constant) -> Option<Constant> {
        let sign = match op {
            BinaryOperator::Plus => 1,
            BinaryOperator::Minus => -1,
            _ => return None,
        };
        match (left, right) {
            (Constant::Day(day), Constant::Integer(days)) => {
                let days = i64::try_from(*days).ok()?.checked_mul(sign)?;
                Some(Constant::Day(day.checked_add(jiff::Span::new().try_days(days).ok()?).ok()?))
            }
            (Constant::Timestamp(micros), Constant::Integer(seconds)) => {
                let shift = i64::try_from(*seconds).ok()?.checked_mul(sign * 1_000_000)?;
                // A larger number is itself a timestamp, and the result a duration.
                (seconds.abs() < SHIFT_SECONDS_END).then_some(Constant::Timestamp(micros.checked_add(shift)?))
            }
            (Constant::Interval(left), Constant::Interval(right)) => {
                Some(Constant::Interval(left.plus(right.times(sign)?)?))
            }
            (moment, Constant::Interval(interval)) => self.add_interval(moment, interval.times(sign)?),
            (Constant::Interval(interval), moment) if sign == 1 => self.add_interval(moment, *interval),
            _ => None,
        }
    }

    fn add_interval(
        &self,
        moment: &Constant,
        Interval { months, days, micros }: Interval,
    ) -> Option<Constant> {
        let mut start = self.timestamp(moment)?;
        if months != 0 || days != 0 {
            let calendar = jiff::Span::new().try_months(months).ok()?.try_days(days).ok()?;
            start = self.zoned(start)?.checked_add(calendar).ok()?.timestamp().as_microsecond();
        }
        let duration = jiff::SignedDuration::from_micros(micros);
        let end = Timestamp::from_microsecond(start).ok()?.checked_add(duration).ok()?;
        Some(Constant::Timestamp(end.as_microsecond()))
    }

    /// Converts a constant to microseconds since the Unix epoch.
    fn timestamp(&self, moment: &Constant) -> Option<i64> {
        match moment {
            Constant::Day(day) => self.local(day.at(0, 0, 0, 0)),
            Constant::Timestamp(micros) => Some(*micros),
            other => self.micros(&other.literal()?),
        }
    }

    /// Evaluates a time function. Returns `None` if the function is unknown or the arguments do not match.
    pub(super) fn function(&self, name: &str, arguments: &[Constant]) -> Option<Constant> {
        let now = i64::from(self.now_seconds) * 1_000_000;
        let day = |micros| Some(Constant::Day(self.zoned(micros)?.date()));
        match (name.to_ascii_lowercase().as_str(), arguments) {
            ("now", []) => Some(Constant::Timestamp(now)),
            ("closeduntil", []) => Some(Constant::Timestamp(i64::from(self.closed_until()) * 1_000_000)),
            ("today", []) => day(now),
            ("yesterday", []) => self.shifted(&day(now)?, &BinaryOperator::Minus, &Constant::Integer(1)),
            ("todate", [moment]) => day(self.timestamp(moment)?),
            ("todatetime" | "tounixtimestamp", [moment]) => self.timestamp(moment).map(Constant::Timestamp),
            // Minutes start at the same time in every zone, so the result needs no note about it.
            ("tostartofminute", [moment]) => self
                .timestamp(moment)
                .map(|micros| Constant::Timestamp(micros - micros.rem_euclid(60_000_000))),
            ("tostartofhour", [moment]) => self.truncated(moment, Unit::Hour),
            ("tostartofday", [moment]) => self.truncated(moment, Unit::Day),
            (_, [moment, Constant::Text(zone)]) => {
                let request = Request { timezone: Some(zone), ..Request::at(self.now_seconds) };
                let there = Self::new(&request).ok().filter(|_| !zone.is_empty())?;
                there.function(name, std::slice::from_ref(moment))
            }
            _ => None,
        }
    }

    /// The end of the rollups, but at most one minute before the current one: a job that lags must not look
    /// like missing traffic.
    fn closed_until(&self) -> u32 {
        let minute = self.now_seconds / 60 * 60;
        self.store.rollups.unwrap_or_default().minutes_until.clamp(minute.saturating_sub(60), minute)
    }

    fn truncated(&self, moment: &Constant, unit: Unit) -> Option<Constant> {
        let down = ZonedDateTimeRound::new().smallest(unit).mode(RoundMode::Trunc);
        let start = self.zoned(self.timestamp(moment)?)?.round(down).ok()?;
        Some(Constant::Timestamp(start.timestamp().as_microsecond()))
    }
}

/// Whether [`Clock::function`] supports this name.
pub(super) fn is_function(name: &str) -> bool {
    "now today yesterday toDate toDateTime toUnixTimestamp toStartOfMinute toStartOfHour toStartOfDay \
     closedUntil"
        .split(' ')
        .any(|known| known.eq_ignore_ascii_case(name))
}

impl Interval {
    /// Parses `INTERVAL number unit`. Returns `None` for units that are not durations, such as `DOW`.
    pub(super) fn new(number: &Constant, unit: &DateTimeField) -> Option<Self> {
        let whole = match number {
            Constant::Integer(number) => i64::try_from(*number).ok()?,
            Constant::Text(text) => text.trim().parse().ok()?,
            _ => return None,
        };
        let none = Self::default();
        let micros = |size: i64| Some(Self { micros: whole.checked_mul(size)?, ..none });
        match unit {
            DateTimeField::Year | DateTimeField::Years => {
                Some(Self { months: whole.checked_mul(12)?, ..none })
            }
            DateTimeField::Quarter => Some(Self { months: whole.checked_mul(3)?, ..none }),
            DateTimeField::Month | DateTimeField::Months => Some(Self { months: whole, ..none }),
            DateTimeField::Week(None) | DateTimeField::Weeks => {
                Some(Self { days: whole.checked_mul(7)?, ..none })
            }
            DateTimeField::Day | DateTimeField::Days => Some(Self { days: whole, ..none }),
            DateTimeField::Hour | DateTimeField::Hours => micros(3_600_000_000),
            DateTimeField::Minute | DateTimeField::Minutes => micros(60_000_000),
            DateTimeField::Second | DateTimeField::Seconds => micros(1_000_000),
            DateTimeField::Millisecond | DateTimeField::Milliseconds => micros(1_000),
            DateTimeField::Microsecond | DateTimeField::Microseconds => micros(1),
            _ => None,
        }
    }

    /// The ClickHouse functions that add this interval to a timestamp, each with its second argument.
    pub(super) fn additions(self) -> impl Iterator<Item = (&'static str, i64)> {
        let time = match self.micros % 1_000_000 {
            0 => ("addSeconds", self.micros / 1_000_000),
            _ => ("addMicroseconds", self.micros),
        };
        [("addMonths", self.months), ("addDays", self.days), time]
            .into_iter()
            .filter(|(_, count)| *count != 0)
    }

    pub(super) fn times(self, factor: i64) -> Option<Self> {
        Some(Self {
            months: self.months.checked_mul(factor)?,
            days: self.days.checked_mul(factor)?,
            micros: self.micros.checked_mul(factor)?,
        })
    }

    fn plus(self, other: Self) -> Option<Self> {
        Some(Self {
            months: self.months.checked_add(other.months)?,
            days: self.days.checked_add(other.days)?,
            micros: self.micros.checked_add(other.micros)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use metaflow_counting::view::Progress;

    use crate::{Compiled, Request, StoreView, compile_with};

    #[test]
    fn closed_minutes_need_raw_rows_only_if_the_job_is_a_minute_late() {
        const MINUTE: u32 = 1_699_999_980;
        let request = Request::at(MINUTE + 40);
        // The last range starts before the retention of minutes.
        for (seconds, lag, table, end) in [
            (480, 0, "rollup.", "22:13:00"),
            (480, 60, "rollup.", "22:12:00"),
            (480, 120, "flow_metrics.", "22:12:00"),
            (45 * 86_400, 0, "rollup.", "22:13:00"),
        ] {
            let range = format!("time >= {} AND time < closedUntil()", MINUTE - seconds);
            let query = format!("SELECT Sum(request) FROM application WHERE {range}");
            let rollups = Some(Progress { minutes_until: MINUTE - lag, ..Progress::default() });
            let compiled = compile_with(&query, &request, StoreView { rollups, ..StoreView::default() });
            let Ok(Compiled::Select(statement)) = compiled else { panic!("{compiled:?}") };
            let last = statement.reads.last().unwrap();
            assert!(
                last.contains(table) && last.contains(&format!("until 2023-11-14 {end}")),
                "{seconds}, {lag}: {last}"
            );
        }
    }
}
