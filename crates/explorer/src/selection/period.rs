//! A page's time range in SQL, and the buckets of its charts.

use std::ops::Range;

use metaflow_api::common::{self, PageRequest};
use metaflow_query::{Error, selection::step_for};

/// The minutes before this are in the rollups, so a statement that ends here reads no raw rows.
const CLOSED: &str = "time < closedUntil()";

#[derive(Debug, Clone)]
pub(crate) struct Period {
    /// In Unix seconds.
    pub(crate) range: Range<u32>,
    /// Its length, if it ends now. Its condition then moves with the present in the SQL editor.
    trailing: Option<u32>,
}

impl Period {
    pub(crate) fn new(page: &PageRequest, now: u32) -> Result<Self, Error> {
        let range = page.range(now).map_err(Error::new)?;
        let trailing = page.from.is_none().then(|| page.last.unwrap_or(PageRequest::LAST_DEFAULT));
        Ok(Self { range, trailing })
    }

    pub(crate) fn last(seconds: u32, now: u32) -> Self {
        Self { range: common::latest(seconds, now), trailing: Some(seconds) }
    }

    pub(crate) fn between(range: Range<u32>) -> Self {
        Self { range, trailing: None }
    }

    /// Its part that is not in the future.
    pub(crate) fn past(&self, now: u32) -> Range<u32> {
        self.range.start..self.range.end.min(now.saturating_add(1))
    }

    /// The last seconds of its [`Self::past`].
    pub(crate) fn end(&self, seconds: u32, now: u32) -> Self {
        let end = self.past(now).end;
        self.trailing
            .map_or_else(|| Self::between(end.saturating_sub(seconds)..end), |_| Self::last(seconds, now))
    }

    pub(crate) fn condition(&self) -> String {
        match self.trailing.map(|last| (last, self.rollup_seconds())) {
            Some((last, 1)) => format!("time > now() - {last}"),
            Some((last, 60)) => format!("time >= toStartOfMinute(now() - {last})"),
            Some((last, _)) => format!("time >= toStartOfHour(now() - {last}, 'UTC')"),
            None => format!("time >= {} AND time < {}", self.range.start, self.range.end),
        }
    }

    /// Like [`Self::condition`], but from a length on without the open minutes, which cost more than all the
    /// rollups.
    pub(crate) fn closed_from(&self, length: u32) -> String {
        match self.trailing {
            Some(last) if last >= length => format!("{} AND {CLOSED}", self.condition()),
            _ => self.condition(),
        }
    }

    /// The width of the buckets in a chart with at most this many.
    pub(crate) fn bucket_seconds(&self, buckets: u32) -> u32 {
        step_for(self.length(), buckets).min(86_400)
    }

    /// Like [`Self::bucket_seconds`], in whole rows of the rollups. Buckets of half an hour would need a
    /// day's rows by minute.
    pub(crate) fn rollup_bucket_seconds(&self, buckets: u32) -> u32 {
        self.bucket_seconds(buckets).max(self.rollup_seconds()).max(60)
    }

    fn length(&self) -> u32 {
        self.trailing.unwrap_or(self.range.end - self.range.start)
    }

    fn rollup_seconds(&self) -> u32 {
        common::start_unit(self.length())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_ranges_start_with_whole_rollup_rows() {
        let closed = |last| Period::last(last, 1_000_000).closed_from(86_400);
        assert_eq!(closed(300), "time > now() - 300");
        assert_eq!(closed(900), "time >= toStartOfMinute(now() - 900)");
        assert_eq!(closed(86_400), "time >= toStartOfHour(now() - 86400, 'UTC') AND time < closedUntil()");
    }

    #[test]
    fn the_end_of_a_range_is_not_in_the_future() {
        assert_eq!(Period::between(0..9_000).end(300, 999).condition(), "time >= 700 AND time < 1000");
    }
}
