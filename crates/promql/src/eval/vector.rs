//! The representation of an instant vector across all steps.

use std::{collections::HashMap, sync::Arc};

use metaflow_query::language::{Error, Labels};
use metaflow_schema::native_histogram::NativeHistogram;

use super::Context;
use crate::{STALE_BITS, Series, Steps, source::histogram_bytes};

/// One series of an instant vector.
#[derive(Debug)]
pub(super) struct Track {
    pub(super) labels: Labels,
    /// Whether the metric name is to be dropped from the final result.
    pub(super) drops_name: bool,
    pub(super) values: Values,
}

/// An optional value per step. Absent ones are stale markers, which halves the size.
#[derive(Debug)]
pub(super) struct Values {
    /// NaN where the value is a histogram, so that presence is handled alike for both.
    numbers: Vec<f64>,
    /// Empty, or as long as `numbers`.
    histograms: Vec<Option<Arc<NativeHistogram>>>,
}

/// A value of either type.
#[derive(Debug, Clone)]
pub(super) enum Point {
    Float(f64),
    Histogram(Arc<NativeHistogram>),
}

impl From<NativeHistogram> for Point {
    fn from(histogram: NativeHistogram) -> Self {
        Self::Histogram(Arc::new(histogram))
    }
}

impl Track {
    pub(super) fn bytes(&self) -> usize {
        Self::bytes_for(&self.labels, self.values.len()) + histogram_bytes(&self.values.histograms)
    }

    /// Labels count twice, because most operations build a key from them.
    pub(super) fn bytes_for(labels: &Labels, steps: usize) -> usize {
        steps.saturating_mul(8).saturating_add(2 * (size_of::<Self>() + labels.bytes()))
    }

    pub(super) fn into_series(self, steps: Steps) -> Series {
        let count = self.values.iter().count();
        let (times_ms, values) = (Vec::with_capacity(count), Vec::with_capacity(count));
        let mut series = Series { labels: self.labels, times_ms, values, ..Series::default() };
        for (at, (step, value)) in self.values.iter().enumerate() {
            series.push(steps.time_ms(step), value);
            if let Some(histogram) = self.values.histogram(step) {
                series.set_histogram(at, Arc::clone(histogram));
            }
        }
        series
    }
}

impl Values {
    pub(super) fn absent(steps: usize) -> Self {
        Self { numbers: vec![f64::from_bits(STALE_BITS); steps], histograms: vec![] }
    }

    pub(super) fn len(&self) -> usize {
        self.numbers.len()
    }

    pub(super) fn get(&self, step: usize) -> Option<f64> {
        Some(self.numbers[step]).filter(|value| value.to_bits() != STALE_BITS)
    }

    pub(super) fn set(&mut self, step: usize, value: Option<f64>) {
        if let Some(histogram) = self.histograms.get_mut(step) {
            *histogram = None;
        }
        self.numbers[step] = match value {
            None => f64::from_bits(STALE_BITS),
            // An ingested NaN may differ from the marker only in its sign.
            Some(value) if value.is_nan() => f64::NAN,
            Some(value) => value,
        };
    }

    /// False if all values are floats.
    pub(super) fn may_have_histograms(&self) -> bool {
        !self.histograms.is_empty()
    }

    pub(super) fn histogram(&self, step: usize) -> Option<&Arc<NativeHistogram>> {
        self.histograms.get(step)?.as_ref()
    }

    pub(super) fn point(&self, step: usize) -> Option<Point> {
        self.histogram(step).cloned().map(Point::Histogram).or_else(|| self.get(step).map(Point::Float))
    }

    /// Like `set`, but accounts for the memory of a histogram.
    pub(super) fn put(&mut self, ctx: &Context<'_>, step: usize, point: Option<Point>) -> Result<(), Error> {
        match point {
            None => self.set(step, None),
            Some(Point::Float(value)) => self.set(step, Some(value)),
            Some(Point::Histogram(histogram)) => {
                ctx.work(histogram.size())?;
                self.histograms.resize(self.numbers.len(), None);
                (self.numbers[step], self.histograms[step]) = (f64::NAN, Some(histogram));
                ctx.reserve(histogram_bytes(&self.histograms[step..=step]))?;
            }
        }
        Ok(())
    }

    /// Removes the histograms, and returns them with their steps.
    pub(super) fn take_histograms(&mut self) -> Vec<(usize, Arc<NativeHistogram>)> {
        let all = std::mem::take(&mut self.histograms).into_iter().enumerate();
        all.filter_map(|(step, it)| Some((step, it?))).inspect(|(step, _)| self.set(*step, None)).collect()
    }

    /// The steps that have a value.
    pub(super) fn iter(&self) -> impl Iterator<Item = (usize, f64)> {
        self.numbers.iter().copied().enumerate().filter(|(_, value)| value.to_bits() != STALE_BITS)
    }

    /// Replaces or removes the values that are present.
    pub(super) fn update(&mut self, apply: impl Fn(usize, f64) -> Option<f64>) {
        for step in 0..self.len() {
            self.set(step, self.get(step).and_then(|value| apply(step, value)));
        }
    }

    /// All values, with NaN for absent ones.
    pub(super) fn into_dense(self) -> Vec<f64> {
        self.numbers
    }
}

/// Groups items by key, in the order of their first appearance.
pub(super) fn group<T>(
    ctx: &Context<'_>,
    items: impl IntoIterator<Item = T>,
    key: impl Fn(&T) -> Labels,
) -> Result<Vec<(Labels, Vec<T>)>, Error> {
    let mut groups: HashMap<Labels, (usize, Vec<T>)> = HashMap::new();
    for item in items {
        let (key, next) = (key(&item), groups.len());
        ctx.work(key.bytes())?;
        groups.entry(key).or_insert_with(|| (next, Vec::with_capacity(1))).1.push(item);
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_unstable_by_key(|(_, (position, _))| *position);
    Ok(groups.into_iter().map(|(key, (_, items))| (key, items)).collect())
}

/// Joins series with equal labels, which must not have values at the same step.
pub(super) fn merge(ctx: &Context<'_>, tracks: Vec<Track>) -> Result<Vec<Track>, Error> {
    let mut merged: Vec<Track> = vec![];
    for (_, tracks) in group(ctx, tracks, |track| track.labels.clone())? {
        let first = merged.len();
        for track in tracks {
            let Some(same) = merged[first..].iter_mut().find(|it| it.drops_name == track.drops_name) else {
                merged.push(track);
                continue;
            };
            ctx.work(track.values.len())?;
            for (step, _) in track.values.iter() {
                if same.values.get(step).is_some() {
                    let labels = &track.labels;
                    return Err(Error::Execution(format!("several series have the same labels {labels}")));
                }
                same.values.put(ctx, step, track.values.point(step))?;
            }
        }
    }
    Ok(merged)
}

/// For each step, the number of series that have a value.
pub(super) fn counts<'a>(
    ctx: &Context<'_>,
    tracks: impl IntoIterator<Item = &'a Track>,
    steps: Steps,
) -> Result<Vec<u32>, Error> {
    ctx.work(steps.count())?;
    let mut counts = vec![0; steps.count()];
    for track in tracks {
        ctx.work(counts.len())?;
        track.values.iter().for_each(|(step, _)| counts[step] += 1);
    }
    Ok(counts)
}
