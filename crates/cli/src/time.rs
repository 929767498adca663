//! Times and durations as people type them.

use std::time::Duration;

use metaflow_query::{format_time, parse_time};

use crate::explore::query::local_timezone;

/// A text that means another time here than in UTC has no offset.
const OTHER_ZONE: &str = "Etc/GMT-1";

/// A time, given as a duration before now or as a date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Moment {
    Ago(Duration),
    /// In Unix seconds.
    At(u32),
    /// What a clock in the user's time zone shows, as the Unix second at which it would in UTC.
    Local(u32),
}

/// Parses a duration such as `1h 30m`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    if has_ambiguous_unit(text) {
        return Err("the unit M is ambiguous: write m for minutes, or months".to_owned());
    }
    humantime::parse_duration(text).map_err(|error| error.to_string())
}

fn has_ambiguous_unit(text: &str) -> bool {
    text.split(|letter: char| !letter.is_alphabetic()).any(|unit| unit == "M")
}

impl Moment {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if text == "now" {
            return Ok(Self::Ago(Duration::ZERO));
        }
        if let Some(micros) = parse_time(text, None) {
            // Tables show local times with a space. The form with a T is that of logs, which use UTC.
            let is_local = !text.contains(['T', 't']) && parse_time(text, Some(OTHER_ZONE)) != Some(micros);
            return Ok(if is_local { Self::Local(to_seconds(micros)) } else { Self::At(to_seconds(micros)) });
        }
        parse_duration(text).map(Self::Ago).map_err(|error| match has_ambiguous_unit(text) {
            true => error,
            false => "expected a duration such as 10m, or a time such as 2026-01-02T03:04:05Z".to_owned(),
        })
    }

    /// In Unix seconds.
    pub(crate) fn seconds(self) -> u32 {
        self.seconds_at(crate::clock::seconds())
    }

    pub(crate) fn seconds_at(self, now: u32) -> u32 {
        match self {
            Self::Ago(ago) => now.saturating_sub(u32::try_from(ago.as_secs()).unwrap_or(u32::MAX)),
            Self::At(seconds) => seconds,
            Self::Local(_) => self.in_zone(&local_timezone().unwrap_or_default()).seconds_at(now),
        }
    }

    /// Reads a local time in this zone instead of the machine's. An unknown zone is UTC.
    pub(crate) fn in_zone(self, timezone: &str) -> Self {
        let Self::Local(shown) = self else { return self };
        let text = format_time(i64::from(shown) * 1_000_000, None);
        Self::At(text.and_then(|text| parse_time(&text, Some(timezone))).map_or(shown, to_seconds))
    }
}

fn to_seconds(micros: i64) -> u32 {
    u32::try_from(micros.max(0) / 1_000_000).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW_YORK: &str = "America/New_York";
    /// 2027-01-08 19:17:04 UTC.
    const SECOND: u32 = 1_799_435_824;

    #[test]
    fn typed_times_select_what_was_meant() {
        for (text, expected) in [
            ("2027-01-09T03:17:04.317+08:00", SECOND),
            ("2027-01-09T00:47:04+05:30", SECOND),
            ("2027-01-08T14:17:04-05:00", SECOND),
            ("2027-01-08 19:17:04Z", SECOND),
            ("2027-01-08T19:17:04", SECOND),
            ("2027-01-08 14:17", SECOND - 4),
            ("2027-01-08", SECOND - 14 * 3_600 - 17 * 60 - 4),
            ("1799435824", SECOND),
            ("1799435824317", SECOND),
            ("30m", SECOND + 100 - 1_800),
            ("now", SECOND + 100),
        ] {
            assert_eq!(
                Moment::parse(text).unwrap().in_zone(NEW_YORK).seconds_at(SECOND + 100),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn printed_times_can_be_typed_back() {
        let in_table = format_time(i64::from(SECOND) * 1_000_000 + 250, Some(NEW_YORK)).unwrap();
        for text in [in_table, metaflow_alerts::timestamp(SECOND)] {
            assert_eq!(Moment::parse(&text).unwrap().in_zone(NEW_YORK), Moment::At(SECOND), "{text}");
        }
    }

    #[test]
    fn what_could_be_misread_is_refused() {
        for (text, cause) in
            [("30M", "ambiguous"), ("1h 30 M", "ambiguous"), ("15", "10m"), ("1/2/27", "10m")]
        {
            assert!(Moment::parse(text).unwrap_err().contains(cause), "{text}");
        }
        assert_eq!(parse_duration("2months"), humantime::parse_duration("2M").map_err(|it| it.to_string()));
    }
}
