//! The representation of an instant vector across all steps.

use std::collections::HashMap;

use super::Context;
use crate::{Error, Labels, STALE_BITS, Series, Steps};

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
pub(super) struct Values(Vec<f64>);

impl Track {
    pub(super) fn bytes(&self) -> usize {
        Self::bytes_for(&self.labels, self.values.len())
    }

    /// Labels count twice, because most operations build a key from them.
    pub(super) fn bytes_for(labels: &Labels, steps: usize) -> usize {
        steps.saturating_mul(8).saturating_add(2 * (size_of::<Self>() + labels.bytes()))
    }

    pub(super) fn into_series(self, steps: Steps) -> Series {
        let count = self.values.iter().count();
        let (times_ms, values) = (Vec::with_capacity(count), Vec::with_capacity(count));
        let mut series = Series { labels: self.labels, times_ms, values, is_exact: false };
        self.values.iter().for_each(|(step, value)| series.push(steps.time_ms(step), value));
        series
    }
}

impl Values {
    pub(super) fn absent(steps: usize) -> Self {
        Self(vec![f64::from_bits(STALE_BITS); steps])
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn get(&self, step: usize) -> Option<f64> {
        Some(self.0[step]).filter(|value| value.to_bits() != STALE_BITS)
    }

    pub(super) fn set(&mut self, step: usize, value: Option<f64>) {
        self.0[step] = match value {
            None => f64::from_bits(STALE_BITS),
            // An ingested NaN may differ from the marker only in its sign.
            Some(value) if value.is_nan() => f64::NAN,
            Some(value) => value,
        };
    }

    /// The steps that have a value.
    pub(super) fn iter(&self) -> impl Iterator<Item = (usize, f64)> {
        self.0.iter().copied().enumerate().filter(|(_, value)| value.to_bits() != STALE_BITS)
    }

    /// Replaces or removes the values that are present.
    pub(super) fn update(&mut self, apply: impl Fn(usize, f64) -> Option<f64>) {
        for step in 0..self.len() {
            self.set(step, self.get(step).and_then(|value| apply(step, value)));
        }
    }

    /// All values, with NaN for absent ones.
    pub(super) fn into_dense(self) -> Vec<f64> {
        self.0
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
            for (step, value) in track.values.iter() {
                if same.values.get(step).is_some() {
                    let labels = &track.labels;
                    return Err(Error::Execution(format!("several series have the same labels {labels}")));
                }
                same.values.set(step, Some(value));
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
