//! Reads the samples of known series.
//!
//! ClickHouse returns them as stored: neither sorted nor grouped, which would cost it more than reading them.
//! They arrive in long runs of one series, so they are cheap to sort here. The row limit bounds the memory,
//! and a batch of series that reaches it is read again in smaller ones.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use metaflow_query::language::{Each, Error, text, unexpected_row};
use metaflow_query::{ROWS_MAX, Selection, selection::field};
use metaflow_schema::{native_histogram::NativeHistogram, tables::telemetry::HISTOGRAM_MARKER_BITS};
use serde_json::Value;

use super::series::{BATCH_SERIES_MAX, Found};
use crate::Series;
use crate::store::{Store, seconds};

/// The samples for which a batch is sized. The rest of the row limit is a margin for uneven series.
const BATCH_SAMPLES: usize = ROWS_MAX as usize / 5 * 4;
/// The scrape interval for which the first batch is sized. Later ones follow the samples of the previous one.
const INTERVAL_MS: i64 = 10_000;
/// How much a batch may grow at once, and how much one that was too large shrinks.
const RESIZE_FACTOR: usize = 8;
/// Samples after which a statement for native histograms takes no more series. They have up to 3 KB each with
/// the usual 160 buckets.
const PAGE_HISTOGRAMS: usize = 10_000;

/// Times in milliseconds, and values.
type Points = Vec<(i64, f64)>;

pub(super) struct Reader<'a> {
    store: Store<'a>,
    /// Exclusive.
    start_ms: i64,
    /// Inclusive.
    end_ms: i64,
    /// The number of series in the next batch.
    batch_series: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(store: Store<'a>, start_ms: i64, end_ms: i64) -> Self {
        let samples = usize::try_from((end_ms - start_ms) / INTERVAL_MS).unwrap_or(usize::MAX);
        let batch_series = (BATCH_SAMPLES / samples.max(1)).clamp(1, BATCH_SERIES_MAX);
        Self { store, start_ms, end_ms, batch_series }
    }

    /// Passes on the series that have samples.
    pub(super) fn read(&mut self, mut page: Vec<Found>, each: Each<'_, Series>) -> Result<(), Error> {
        let mut rest = page.as_mut_slice();
        while !rest.is_empty() {
            let count = self.batch_series.min(rest.len());
            let Some(points) = self.points(&rest[..count])? else {
                if count == 1 {
                    return Err(Error::TooLarge(format!(
                        "a series has {ROWS_MAX} samples or more in the range"
                    )));
                }
                self.batch_series = count.div_ceil(RESIZE_FACTOR);
                continue;
            };
            let samples_per_series = points.iter().map(Vec::len).sum::<usize>().div_ceil(count).max(1);
            let series_max = BATCH_SERIES_MAX.min(self.batch_series * RESIZE_FACTOR);
            self.batch_series = (BATCH_SAMPLES / samples_per_series).clamp(1, series_max);
            let batch;
            (batch, rest) = rest.split_at_mut(count);
            let mut with_histograms = vec![];
            for (found, points) in batch.iter_mut().zip(points) {
                let series = Series { labels: std::mem::take(&mut found.labels), ..self.sorted(points) };
                if series.values.iter().any(|value| value.to_bits() == HISTOGRAM_MARKER_BITS) {
                    with_histograms.push((&*found, series));
                } else if !series.values.is_empty() {
                    each(series)?;
                }
            }
            self.read_histograms(with_histograms, each)?;
        }
        Ok(())
    }

    /// The stored samples of each series, or `None` if they are too many for one statement.
    fn points(&self, batch: &[Found]) -> Result<Option<Vec<Points>>, Error> {
        let positions: HashMap<u64, usize> = batch.iter().enumerate().map(|(at, it)| (it.id, at)).collect();
        let (mut points, mut at, mut count) = (vec![Points::new(); batch.len()], 0, 0);
        self.store.backend.samples(self.selection(batch.iter()).limit(ROWS_MAX), &mut |(
            id,
            time_us,
            bits,
        )| {
            if id != batch[at].id {
                at = *positions.get(&id).ok_or_else(unexpected_row)?;
            }
            points[at].push((time_us / 1_000, f64::from_bits(bits)));
            count += 1;
            Ok(())
        })?;
        Ok((count < ROWS_MAX).then_some(points))
    }

    /// A series of the samples in the range, without labels.
    fn sorted(&self, mut points: Points) -> Series {
        points.retain(|(time_ms, _)| self.start_ms < *time_ms && *time_ms <= self.end_ms);
        // Unlike the unstable sort, this one merges the runs that are already sorted.
        points.sort_by_key(|(time_ms, _)| *time_ms);
        // A resent sample has the time of its predecessor.
        points.dedup_by_key(|(time_ms, _)| *time_ms);
        let (times_ms, values) = points.into_iter().unzip();
        Series { times_ms, values, ..Series::default() }
    }

    /// Replaces the markers in these series by their native histograms, and passes the series on.
    fn read_histograms(&self, mut all: Vec<(&Found, Series)>, each: Each<'_, Series>) -> Result<(), Error> {
        while !all.is_empty() {
            let (mut page, mut count) = (BTreeMap::new(), 0);
            while count < PAGE_HISTOGRAMS
                && let Some((found, series)) = all.pop()
            {
                count += series.values.len();
                page.insert(found.id, (found, series));
            }
            let selection = self.selection(page.values().map(|(found, _)| *found));
            self.store.rows(selection.select([field("native_histogram")]), &mut |row| {
                let [id, time_us, _, cell] = <[Value; 4]>::try_from(row).map_err(|_| unexpected_row())?;
                let (id, time_us) = id.as_u64().zip(time_us.as_i64()).ok_or_else(unexpected_row)?;
                let ((_, series), text) = (page.get_mut(&id).ok_or_else(unexpected_row)?, text(cell));
                if let Ok(at) = series.times_ms.binary_search(&(time_us / 1_000))
                    && !text.is_empty()
                {
                    let histogram = NativeHistogram::parse(&text).ok_or_else(unexpected_row)?;
                    series.set_histogram(at, Arc::new(histogram));
                }
                Ok(())
            })?;
            page.into_values().try_for_each(|(_, series)| each(series))?;
        }
        Ok(())
    }

    /// Selects the columns of a [`SampleRow`](metaflow_query::language::SampleRow) for these series.
    fn selection<'f>(&self, batch: impl Iterator<Item = &'f Found> + Clone) -> Selection {
        let metric_keys = BTreeSet::from_iter(batch.clone().map(|series| series.metric_key));
        Selection::new("samples")
            .range(seconds(self.start_ms, self.end_ms))
            .filter(field("metric_key").is_in(metric_keys))
            .filter(field("series_id").is_in(batch.map(|series| series.id)))
            .select(["series_id", "end_time", "value_bits"].map(field))
    }
}
