//! Evaluates SQL's date arithmetic and time functions, such as `now() - INTERVAL 5 MINUTE`.

use jiff::Timestamp;
use sqlparser::ast::{BinaryOperator, DateTimeField};

use super::syntax::Constant;
use crate::{Request, clock::Clock};

/// A duration. Days and months are calendar units, so a day may have 23 hours.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Interval {
    months: i64,
    days: i64,
    micros: i64,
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
        Some(seconds(Timestamp::from_microsecond(start).ok()?.checked_add(duration).ok()?.as_microsecond()))
    }

    /// Converts a constant to microseconds since the Unix epoch.
    fn timestamp(&self, moment: &Constant) -> Option<i64> {
        match moment {
            Constant::Day(day) => self.local(day.at(0, 0, 0, 0)),
            other => self.micros(&other.clone().into_literal()?),
        }
    }

    /// Evaluates a time function. Returns `None` if the function is unknown or the arguments do not match.
    pub(super) fn function(&self, name: &str, arguments: &[Constant]) -> Option<Constant> {
        let now = i64::from(self.now_seconds) * 1_000_000;
        let day = |micros| Some(Constant::Day(self.zoned(micros)?.date()));
        match (name.to_ascii_lowercase().as_str(), arguments) {
            ("now", []) => Some(Constant::Integer(i128::from(self.now_seconds))),
            ("today", []) => day(now),
            ("yesterday", []) => self.shifted(&day(now)?, &BinaryOperator::Minus, &Constant::Integer(1)),
            ("todate", [moment]) => day(self.timestamp(moment)?),
            ("todatetime" | "tounixtimestamp", [moment]) => Some(seconds(self.timestamp(moment)?)),
            ("todatetime" | "tounixtimestamp", [moment, Constant::Text(zone)]) => {
                let request = Request {
                    database: None,
                    now_seconds: self.now_seconds,
                    timezone: Some(zone),
                    is_multi_region: false,
                };
                let there = Self::new(&request).ok().filter(|_| !zone.is_empty())?;
                Some(seconds(there.timestamp(moment)?))
            }
            _ => None,
        }
    }
}

/// Whether [`Clock::function`] supports this name.
pub(super) fn is_function(name: &str) -> bool {
    ["now", "today", "yesterday", "toDate", "toDateTime", "toUnixTimestamp"]
        .iter()
        .any(|known| known.eq_ignore_ascii_case(name))
}

/// Converts a timestamp to a literal in seconds.
fn seconds(micros: i64) -> Constant {
    match micros % 1_000_000 {
        0 => Constant::Integer(i128::from(micros / 1_000_000)),
        _ => Constant::Float(micros as f64 / 1e6),
    }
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

    /// The length in seconds, or `None` if it includes days or months, whose lengths vary.
    pub(super) fn seconds(self) -> Option<f64> {
        (self.months == 0 && self.days == 0).then_some(self.micros as f64 / 1e6)
    }

    fn times(self, factor: i64) -> Option<Self> {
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
