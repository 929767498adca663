//! Time in queries: evaluates `now()` and converts numbers, dates and strings to timestamps.
//!
//! This module is pure: the caller passes in the current time, and the time zone database is bundled.

use std::cell::Cell;

use jiff::{
    Timestamp, ToSpan as _, Zoned,
    civil::DateTime,
    tz::{TimeZone, TimeZoneDatabase},
};
use sqlparser::{
    ast::{BinaryOperator, DateTimeField},
    tokenizer::Location,
};

use crate::sql::statement::clip;
use crate::sql::syntax::Literal;
use crate::{Error, Request};

/// Numbers below this are Unix seconds. The threshold is the year 5138 in seconds and March 1973 in
/// milliseconds, so no realistic timestamp is ambiguous.
const SECONDS_END: u128 = 100_000_000_000;

/// The current time and time zone of a query.
pub(crate) struct Clock {
    pub(crate) now_seconds: u32,
    /// Applies to strings without an explicit offset.
    zone: TimeZone,
    /// Whether any timestamp depended on `zone`. If so, the zone is reported to the client.
    zone_used: Cell<bool>,
}

/// A duration. Days and months are calendar units, so a day may have 23 hours.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Interval {
    months: i64,
    days: i64,
    micros: i64,
}

impl Clock {
    pub(crate) fn new(request: &Request<'_>) -> Result<Self, Error> {
        let zone = match request.timezone.filter(|name| !name.is_empty()) {
            None => TimeZone::UTC,
            Some(name) => TimeZoneDatabase::bundled().get(name).map_err(|_| {
                Error::at(Location::new(1, 1), format!("unknown time zone {}", clip(name)))
                    .hint("the timezone parameter must be an IANA name, e.g. Europe/Berlin")
            })?,
        };
        Ok(Self { now_seconds: request.now_seconds, zone, zone_used: Cell::new(false) })
    }

    /// The time zone, if any timestamp in the query depended on it.
    pub(crate) fn used_zone(&self) -> Option<&str> {
        self.zone.iana_name().filter(|_| self.zone_used.get())
    }

    /// Converts `literal` to microseconds since the Unix epoch.
    pub(crate) fn micros(&self, literal: &Literal) -> Option<i64> {
        match literal {
            Literal::Integer(number) => Some(integer_to_micros(*number)),
            Literal::Float(number) if number.abs() < SECONDS_END as f64 => {
                Some((number * 1e6).round() as i64)
            }
            Literal::Float(number) => Some(integer_to_micros(*number as i128)),
            Literal::Day(day) => self.local(day.at(0, 0, 0, 0)),
            Literal::Interval(_) => None,
            Literal::Text(text) => self.read(text.trim()),
        }
    }

    fn read(&self, text: &str) -> Option<i64> {
        // Eight digits are a date (20260102).
        if let Some(number) = text.parse::<i128>().ok().filter(|_| text.len() > 8) {
            return Some(integer_to_micros(number));
        }
        if let Ok(moment) = text.parse::<Timestamp>() {
            return Some(moment.as_microsecond());
        }
        self.local(text.parse::<DateTime>().ok()?)
    }

    fn local(&self, time: DateTime) -> Option<i64> {
        self.zone_used.set(true);
        Some(self.zone.to_ambiguous_timestamp(time).compatible().ok()?.as_microsecond())
    }

    fn zoned(&self, micros: i64) -> Option<Zoned> {
        Some(Timestamp::from_microsecond(micros).ok()?.to_zoned(self.zone.clone()))
    }

    /// Evaluates `left + right` or `left - right` if one operand is a date or interval. Otherwise returns
    /// `None`.
    pub(crate) fn shifted(&self, left: &Literal, op: &BinaryOperator, right: &Literal) -> Option<Literal> {
        let sign = match op {
            BinaryOperator::Plus => 1,
            BinaryOperator::Minus => -1,
            _ => return None,
        };
        match (left, right) {
            (Literal::Day(day), Literal::Integer(days)) => {
                let days = i64::try_from(*days).ok()?.checked_mul(sign)?;
                Some(Literal::Day(day.checked_add(jiff::Span::new().try_days(days).ok()?).ok()?))
            }
            (Literal::Interval(left), Literal::Interval(right)) => {
                Some(Literal::Interval(left.plus(right.times(sign)?)?))
            }
            (moment, Literal::Interval(interval)) => self.add_interval(moment, interval.times(sign)?),
            (Literal::Interval(interval), moment) if sign == 1 => self.add_interval(moment, *interval),
            _ => None,
        }
    }

    fn add_interval(&self, moment: &Literal, Interval { months, days, micros }: Interval) -> Option<Literal> {
        let zoned = self.zoned(self.micros(moment)?)?;
        let calendar = jiff::Span::new().try_months(months).ok()?.try_days(days).ok()?;
        if months != 0 || days != 0 {
            self.zone_used.set(true);
        }
        let moved = zoned.checked_add(calendar).ok()?.checked_add(micros.microseconds()).ok()?;
        Some(seconds(moved.timestamp().as_microsecond()))
    }

    /// Evaluates a time function. Returns `None` if the function is unknown or the arguments do not match.
    pub(crate) fn function(&self, name: &str, arguments: &[Literal]) -> Option<Literal> {
        let now = i64::from(self.now_seconds) * 1_000_000;
        let day = |micros| {
            self.zone_used.set(true);
            Some(Literal::Day(self.zoned(micros)?.date()))
        };
        match (name.to_ascii_lowercase().as_str(), arguments) {
            ("now", []) => Some(Literal::Integer(i128::from(self.now_seconds))),
            ("today", []) => day(now),
            ("yesterday", []) => self.shifted(&day(now)?, &BinaryOperator::Minus, &Literal::Integer(1)),
            ("todate", [moment]) => day(self.micros(moment)?),
            ("todatetime" | "tounixtimestamp", [moment]) => Some(seconds(self.micros(moment)?)),
            ("todatetime" | "tounixtimestamp", [moment, Literal::Text(zone)]) => {
                let zone = TimeZoneDatabase::bundled().get(zone).ok()?;
                let there = Self { now_seconds: self.now_seconds, zone, zone_used: Cell::new(false) };
                Some(seconds(there.micros(moment)?))
            }
            _ => None,
        }
    }
}

/// Whether [`Clock::function`] supports this name.
pub(crate) fn is_function(name: &str) -> bool {
    ["now", "today", "yesterday", "toDate", "toDateTime", "toUnixTimestamp"]
        .iter()
        .any(|known| known.eq_ignore_ascii_case(name))
}

/// Converts seconds, milliseconds, microseconds or nanoseconds to microseconds, inferring the unit from the
/// magnitude.
fn integer_to_micros(number: i128) -> i64 {
    let size = number.unsigned_abs();
    let micros = if size < SECONDS_END {
        number * 1_000_000
    } else if size < SECONDS_END * 1_000 {
        number * 1_000
    } else if size < SECONDS_END * 1_000_000 {
        number
    } else {
        number / 1_000
    };
    i64::try_from(micros).unwrap_or(if number < 0 { i64::MIN } else { i64::MAX })
}

/// Converts a timestamp to a literal in seconds.
fn seconds(micros: i64) -> Literal {
    match micros % 1_000_000 {
        0 => Literal::Integer(i128::from(micros / 1_000_000)),
        _ => Literal::Float(micros as f64 / 1e6),
    }
}

impl Interval {
    /// Parses `INTERVAL number unit`. Returns `None` for units that are not durations, such as `DOW`.
    pub(crate) fn new(number: &Literal, unit: &DateTimeField) -> Option<Self> {
        let whole = match number {
            Literal::Integer(number) => i64::try_from(*number).ok()?,
            Literal::Text(text) => text.trim().parse().ok()?,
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
    pub(crate) fn seconds(self) -> Option<f64> {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn clock(timezone: Option<&str>) -> Clock {
        Clock::new(&Request { database: None, now_seconds: 1_700_000_000, timezone }).unwrap()
    }

    #[test]
    fn numbers_and_strings_parse_as_timestamps() {
        let text = |text: &str| Literal::Text(text.to_owned());
        for (literal, expected) in [
            (Literal::Integer(1_700_000_000), Some(1_700_000_000_000_000)),
            (Literal::Integer(1_700_000_000_123), Some(1_700_000_000_123_000)),
            (Literal::Integer(1_700_000_000_123_456), Some(1_700_000_000_123_456)),
            (Literal::Integer(1_700_000_000_123_456_789), Some(1_700_000_000_123_456)),
            (Literal::Float(1_700_000_000.5), Some(1_700_000_000_500_000)),
            (text("1700000000"), Some(1_700_000_000_000_000)),
            (text("2026-01-02 03:04:05"), Some(1_767_319_445_000_000)),
            (text("2026-01-02T03:04:05.25"), Some(1_767_319_445_250_000)),
            (text("2026-01-02 03:04"), Some(1_767_319_440_000_000)),
            (text("2026-01-02"), Some(1_767_308_400_000_000)),
            (text("20260102"), Some(1_767_308_400_000_000)),
            // An explicit offset overrides the client's time zone.
            (text("2026-01-02T03:04:05Z"), Some(1_767_323_045_000_000)),
            (text("2026-01-02T03:04:05-05:00"), Some(1_767_341_045_000_000)),
            (text("2026-13-02"), None),
            (text("yesterday"), None),
        ] {
            assert_eq!(clock(Some("Europe/Berlin")).micros(&literal), expected, "{literal:?}");
        }
    }

    #[test]
    fn zone_is_reported_only_when_used() {
        let clock = clock(Some("Asia/Tokyo"));
        let _ = clock.micros(&Literal::Text("2026-01-02T03:04:05Z".to_owned()));
        assert_eq!(clock.used_zone(), None);
        let _ = clock.micros(&Literal::Text("2026-01-02".to_owned()));
        assert_eq!(clock.used_zone(), Some("Asia/Tokyo"));
    }

    #[test]
    fn an_unknown_zone_is_refused() {
        let request = Request { database: None, now_seconds: 0, timezone: Some("Europe/Nowhere") };
        assert!(Clock::new(&request).is_err());
    }
}
