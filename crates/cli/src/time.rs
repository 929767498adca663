//! Times and durations as people type them.

use std::time::Duration;

use crate::explore::query::local_timezone;

/// A time, given as a duration before now or as a date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Moment {
    Ago(Duration),
    /// In Unix seconds.
    At(u32),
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
        Self::parse_in(text, local_timezone().as_deref())
    }

    fn parse_in(text: &str, timezone: Option<&str>) -> Result<Self, String> {
        // Tables show local times with a space. The form with a T is that of logs and JSON, which use UTC.
        let timezone = timezone.filter(|_| !text.contains(['T', 't']));
        if let Some(micros) = metaflow_query::parse_time(text, timezone) {
            return Ok(Self::At(u32::try_from(micros.max(0) / 1_000_000).unwrap_or(u32::MAX)));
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
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW_YORK: Option<&str> = Some("America/New_York");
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
            ("0s", SECOND + 100),
        ] {
            assert_eq!(
                Moment::parse_in(text, NEW_YORK).unwrap().seconds_at(SECOND + 100),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn printed_times_can_be_typed_back() {
        let in_table = metaflow_query::format_time(i64::from(SECOND) * 1_000_000 + 250, NEW_YORK).unwrap();
        for text in [in_table, metaflow_alerts::timestamp(SECOND)] {
            assert_eq!(Moment::parse_in(&text, NEW_YORK), Ok(Moment::At(SECOND)), "{text}");
        }
    }

    #[test]
    fn what_could_be_misread_is_refused() {
        for (text, cause) in
            [("30M", "ambiguous"), ("1h 30 M", "ambiguous"), ("15", "10m"), ("1/2/27", "10m")]
        {
            assert!(Moment::parse_in(text, None).unwrap_err().contains(cause), "{text}");
        }
        assert_eq!(parse_duration("2months"), humantime::parse_duration("2M").map_err(|it| it.to_string()));
    }
}
