//! What the endpoints of the UI's pages share: the time range of a request, and the caveats of a response.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::query::Partial;

const LAST_SECONDS_DEFAULT: u32 = 900;
/// The widths of a chart's buckets.
const WIDTHS: [u32; 17] =
    [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1_800, 3_600, 7_200, 21_600, 43_200, 86_400];

/// A time range. Default: the last 15 minutes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TimeRange {
    /// Its length in seconds, unless it has `from`. Without `to`, a range of 15 minutes or more starts with a
    /// whole minute, and one of a day or more with a whole hour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last: Option<u32>,
    /// Its first Unix second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<u32>,
    /// The Unix second after its last. Default: it has no end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<u32>,
}

/// A result with its caveats.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Page<T> {
    #[serde(flatten)]
    #[schema(inline)]
    pub content: T,
    #[serde(flatten)]
    pub caveats: Caveats,
}

/// What a result is subject to.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Caveats {
    /// How to interpret it, and what was left out.
    pub notes: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partial: Option<Partial>,
    /// The Unix second at which its counts and rates end, if its range ends later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counted_until: Option<u32>,
    /// The Unix second from which its counts may still grow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provisional_since: Option<u32>,
}

impl TimeRange {
    pub fn last(seconds: u32) -> Self {
        Self { last: Some(seconds), from: None, to: None }
    }

    pub fn between(from: u32, to: u32) -> Self {
        Self { last: None, from: Some(from), to: Some(to) }
    }

    /// Its length, if it moves with the present.
    pub fn trailing(self) -> Option<u32> {
        (self.from.is_none() && self.to.is_none()).then(|| self.last.unwrap_or(LAST_SECONDS_DEFAULT))
    }

    /// Its Unix seconds, of which it has at least one. An open range ends with the current second.
    pub fn seconds(self, now: u32) -> std::ops::Range<u32> {
        let last = self.last.unwrap_or(LAST_SECONDS_DEFAULT);
        let end = self.to.unwrap_or_else(|| now.saturating_add(1));
        let unit = self.trailing().map_or(1, Self::start_unit);
        let start = self.from.unwrap_or_else(|| match unit {
            1 => end.saturating_sub(last),
            _ => now.saturating_sub(last) / unit * unit,
        });
        start..end.max(start.saturating_add(1))
    }

    /// Its length before its start is rounded.
    pub fn length(self, now: u32) -> u32 {
        self.trailing().unwrap_or_else(|| self.seconds(now).len() as u32)
    }

    /// A trailing range of this length starts at a multiple of the result, so that whole rollup rows serve it.
    pub fn start_unit(length: u32) -> u32 {
        match length {
            ..900 => 1,
            900..86_400 => 60,
            _ => 3_600,
        }
    }

    /// The width of the buckets in a chart with at most this many.
    pub fn bucket_seconds(self, now: u32, buckets: u32) -> u32 {
        let least = self.length(now).div_ceil(buckets);
        WIDTHS.into_iter().find(|width| *width >= least).unwrap_or(WIDTHS[WIDTHS.len() - 1])
    }

    /// The SQL condition, which still moves with the present when it is run again.
    pub fn condition(self, now: u32) -> String {
        let std::ops::Range { start, end } = self.seconds(now);
        match self.trailing().map(|last| (last, Self::start_unit(last))) {
            Some((last, 1)) => format!("time > now() - {last}"),
            Some((last, 60)) => format!("time >= toStartOfMinute(now() - {last})"),
            Some((last, _)) => format!("time >= toStartOfHour(now() - {last}, 'UTC')"),
            None if self.to.is_none() => format!("time >= {start}"),
            None => format!("time >= {start} AND time < {end}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u32 = 1_000_000;

    #[test]
    fn a_range_has_the_seconds_of_its_condition() {
        let open = TimeRange { from: Some(10), ..TimeRange::default() };
        for (range, seconds, condition) in [
            (TimeRange::last(300), 999_701..NOW + 1, "time > now() - 300"),
            (TimeRange::default(), 999_060..NOW + 1, "time >= toStartOfMinute(now() - 900)"),
            (TimeRange::last(86_400), 910_800..NOW + 1, "time >= toStartOfHour(now() - 86400, 'UTC')"),
            (TimeRange::between(10, 15), 10..15, "time >= 10 AND time < 15"),
            (TimeRange::between(10, 10), 10..11, "time >= 10 AND time < 11"),
            (TimeRange { to: Some(1_000), ..TimeRange::last(950) }, 50..1_000, "time >= 50 AND time < 1000"),
            (open, 10..NOW + 1, "time >= 10"),
        ] {
            assert_eq!((range.seconds(NOW), range.condition(NOW).as_str()), (seconds, condition));
        }
    }

    #[test]
    fn buckets_have_round_widths() {
        let width = |last, buckets| TimeRange::last(last).bucket_seconds(NOW, buckets);
        assert_eq!([width(900, 30), width(3_600, 100), width(30, 100)], [30, 60, 1]);
    }
}
