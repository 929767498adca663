//! Time in queries: the current time, and the conversion of numbers and strings to timestamps.
//!
//! This module is pure: the caller passes in the current time, and the time zone database is bundled.

use std::cell::Cell;

use jiff::{
    Timestamp, ZonedDateTime,
    civil::{DateTime, date},
    tz::{TimeZone, TimeZoneDatabase},
};

use crate::{
    StoreView,
    error::{Error, clip},
    request::{Options, Request},
    selection::Literal,
};

/// Numbers below this are Unix seconds. The threshold is the year 5138 in seconds and March 1973 in
/// milliseconds, so no realistic timestamp is ambiguous.
const SECONDS_END: u128 = 100_000_000_000;

/// The current time and time zone of a query.
pub(crate) struct Clock {
    pub(crate) now_seconds: u32,
    pub(crate) store: StoreView,
    pub(crate) options: Options,
    /// Applies to strings without an explicit offset.
    zone: TimeZone,
    /// Whether any timestamp depended on `zone`. If so, the zone is reported to the client.
    zone_used: Cell<bool>,
}

impl Clock {
    pub(crate) fn new(request: &Request<'_>) -> Result<Self, Error> {
        let zone = match request.timezone.filter(|name| !name.is_empty()) {
            None => TimeZone::UTC,
            Some(name) => TimeZoneDatabase::bundled().get(name).map_err(|_| {
                Error::new(format!("unknown time zone {}", clip(name)))
                    .hint("the timezone parameter must be an IANA name, e.g. Europe/Berlin")
            })?,
        };
        Ok(Self {
            now_seconds: request.now_seconds,
            store: StoreView::default(),
            options: Options::default(),
            zone,
            zone_used: Cell::new(false),
        })
    }

    fn in_zone(timezone: Option<&str>) -> Option<Self> {
        Self::new(&Request { timezone, ..Request::at(0) }).ok()
    }

    pub(crate) fn with_store(self, store: StoreView) -> Self {
        Self { store, ..self }
    }

    pub(crate) fn with_options(self, options: Options) -> Self {
        Self { options, ..self }
    }

    /// The time zone, if any timestamp in the query depended on it.
    pub(crate) fn used_zone(&self) -> Option<&str> {
        self.zone.iana_name().filter(|_| self.zone_used.get())
    }

    /// The name of the time zone, for ClickHouse's date functions.
    pub(crate) fn zone(&self) -> &str {
        self.zone_used.set(true);
        self.zone.iana_name().unwrap_or("UTC")
    }

    pub(crate) fn is_utc(&self) -> bool {
        matches!(self.zone.iana_name(), None | Some("UTC" | "Etc/UTC"))
    }

    /// Whether local days start with an hour of UTC, now and half a year ago.
    pub(crate) fn has_whole_hour_offset(&self) -> bool {
        let now = i64::from(self.now_seconds);
        let moments = [now, now - 182 * 86_400].map(Timestamp::from_second);
        moments.into_iter().flatten().all(|moment| self.zone.to_offset(moment).seconds() % 3_600 == 0)
    }

    /// Converts `literal` to microseconds since the Unix epoch.
    pub(crate) fn micros(&self, literal: &Literal) -> Option<i64> {
        match literal {
            Literal::Integer(number) => Some(integer_to_micros(*number)),
            Literal::Float(number) if number.abs() < SECONDS_END as f64 => {
                Some((number * 1e6).round() as i64)
            }
            Literal::Float(number) => Some(integer_to_micros(*number as i128)),
            Literal::Text(text) => self.read(text.trim()),
        }
    }

    pub(crate) fn read(&self, text: &str) -> Option<i64> {
        // Eight digits are a date (20260102).
        if let Some(number) = text.parse::<i128>().ok().filter(|_| text.len() > 8) {
            return Some(integer_to_micros(number));
        }
        if let Ok(moment) = text.parse::<Timestamp>() {
            return Some(moment.as_microsecond());
        }
        self.local(text.parse::<DateTime>().ok()?)
    }

    pub(crate) fn local(&self, time: DateTime) -> Option<i64> {
        self.zone_used.set(true);
        Some(self.zone.to_ambiguous_timestamp(time).compatible().ok()?.as_microsecond())
    }

    /// The start of the bucket of `days` local days that contains a Unix second.
    pub(crate) fn start_of_days(&self, second: i64, days: i64) -> Option<i64> {
        let (epoch, date) = (date(1970, 1, 1), self.zoned(second.checked_mul(1_000_000)?)?.date());
        let first = i64::from(date.since(epoch).ok()?.get_days()).div_euclid(days) * days;
        let first = epoch.checked_add(jiff::Span::new().try_days(first).ok()?).ok()?;
        Some(self.local(first.at(0, 0, 0, 0))? / 1_000_000)
    }

    /// The date and time of a timestamp in the query's time zone.
    pub(crate) fn zoned(&self, micros: i64) -> Option<ZonedDateTime> {
        self.zone_used.set(true);
        Some(Timestamp::from_microsecond(micros).ok()?.to_zoned_datetime(self.zone.clone()))
    }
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

/// Whether `name` is valid for [`Request::timezone`].
pub fn is_timezone(name: &str) -> bool {
    !name.is_empty() && Clock::in_zone(Some(name)).is_some()
}

/// Parses a date, a time or a Unix timestamp as SQL does, into microseconds since the Unix epoch. The zone
/// applies unless the text has an offset.
pub fn parse_time(text: &str, timezone: Option<&str>) -> Option<i64> {
    Clock::in_zone(timezone)?.read(text.trim())
}

/// Formats microseconds since the Unix epoch as the date and time in a zone, with a fraction if there is one.
/// Returns `None` if the zone is unknown or the time out of range.
pub fn format_time(micros: i64, timezone: Option<&str>) -> Option<String> {
    let clock = Clock::in_zone(timezone)?;
    let format = if micros % 1_000_000 == 0 { "%F %T" } else { "%F %T%.6f" };
    Some(clock.zoned(micros)?.strftime(format).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clock(timezone: Option<&str>) -> Clock {
        Clock::new(&Request { database: None, now_seconds: 1_700_000_000, timezone, is_distributed: false })
            .unwrap()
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
    fn times_are_formatted_in_the_zone() {
        let format = |micros| crate::format_time(micros, Some("Europe/Berlin"));
        assert_eq!(format(1_767_319_445_000_000).unwrap(), "2026-01-02 03:04:05");
        assert_eq!(format(1_767_319_445_250_000).unwrap(), "2026-01-02 03:04:05.250000");
        assert_eq!(format(i64::MAX), None);
    }

    #[test]
    fn an_unknown_zone_is_refused() {
        let request = Request {
            database: None,
            now_seconds: 0,
            timezone: Some("Europe/Nowhere"),
            is_distributed: false,
        };
        assert!(Clock::new(&request).is_err());
    }
}
