//! Adds up spans by labels and step, and turns the totals into a function's series.

use std::collections::BTreeMap;

use metaflow_otlp::messages::AnyValue;
use metaflow_promql::Series;
use metaflow_query::language::{Each, Error, Labels, SearchGuard};

use super::{BYTES_MAX, Function, Grid, Leaf};
use crate::{
    expr::Record,
    value::{Type, Value},
};

/// The values in one bucket differ by less than 4.5%, which bounds the error of a quantile.
pub(super) const BUCKETS_PER_DOUBLING: f64 = 16.0;
/// Tells apart the series of `compare`.
const META_TYPE: &str = "__meta_type";
/// The least memory of a map, and that of each further entry.
const MAP_BYTES: usize = 600;
const ENTRY_BYTES: usize = 80;

/// Some spans, and their values.
#[derive(Clone, Copy)]
pub(super) struct Summary {
    pub(super) count: f64,
    pub(super) sum: f64,
    pub(super) min: f64,
    pub(super) max: f64,
}

pub(super) struct Totals<'a> {
    pub(super) leaf: &'a Leaf,
    pub(super) grid: Grid,
    series: BTreeMap<Labels, Buckets>,
    bytes: usize,
}

/// By step and, for quantiles, by magnitude.
type Buckets = BTreeMap<(i64, i32), Summary>;

/// A value as a label.
pub(crate) fn label(value: &Value) -> String {
    serde_json::to_string(&AnyValue { value: Some(value.to_otlp()) }).expect("all keys are strings")
}

impl<'a> Totals<'a> {
    pub(super) fn new(leaf: &'a Leaf, grid: Grid) -> Self {
        // A count without labels is 0 rather than missing.
        let is_single = leaf.by.is_empty() && leaf.subject.is_none();
        Self { leaf, grid, series: is_single.then(Default::default).into_iter().collect(), bytes: 0 }
    }

    /// Adds spans that have the same values.
    pub(super) fn add(
        &mut self,
        step: i64,
        record: Record<'_>,
        count: f64,
        guard: &SearchGuard<'_>,
    ) -> Result<(), Error> {
        let value = self.leaf.subject.map_or(Some(0.0), |at| record.get(at).number());
        let Some(value) = value.filter(|it| it.is_finite()) else { return Ok(()) };
        let summary = Summary { count, sum: count * value, min: value, max: value };
        let Function::Compare(selection, _) = &self.leaf.function else {
            return self.add_summary(step, record, summary);
        };
        let group = if selection.find(record, guard)?.is_some() { "selection" } else { "baseline" };
        let [group, total] = [group.to_owned(), format!("{group}_total")].map(|it| label(&Value::Text(it)));
        for at in &self.leaf.by {
            let scope = &record.fields[*at].name;
            let pairs = match record.get(*at) {
                Value::Map(all) => all.iter().map(|(key, value)| (format!("{scope}.{key}"), value)).collect(),
                value => vec![(scope.clone(), value)],
            };
            for (name, value) in pairs {
                for (kind, value) in [(&group, value), (&total, &Value::Nil)] {
                    self.insert(
                        Labels::from_iter([(META_TYPE, &**kind), (&name, &label(value))]),
                        (step, 0),
                        summary,
                    )?;
                }
            }
        }
        Ok(())
    }

    /// Adds spans that have the same labels and, if the function has buckets, are in the same one.
    pub(super) fn add_summary(
        &mut self,
        step: i64,
        record: Record<'_>,
        summary: Summary,
    ) -> Result<(), Error> {
        let (mut labels, mut bucket) = (Labels::default(), 0);
        for at in self.leaf.by.iter().filter(|at| *record.get(**at) != Value::Nil) {
            labels.set(&record.fields[*at].name, &label(record.get(*at)));
        }
        let doublings = summary.max.abs().max(f64::MIN_POSITIVE).log2();
        match self.leaf.function {
            // Tempo's buckets are the powers of two from 2 on.
            Function::Histogram => labels.set(
                "__bucket",
                &label(&Value::Float(summary.max.max(2.0).log2().ceil().exp2() / self.unit())),
            ),
            Function::Quantiles(_) => {
                let magnitude = ((doublings - f64::from(f64::MIN_EXP - 1)) * BUCKETS_PER_DOUBLING).ceil();
                bucket = magnitude.copysign(summary.max) as i32;
            }
            _ => {}
        }
        if let Some(first) = self.leaf.by.first().filter(|_| labels == Labels::default()) {
            labels.set(&record.fields[*first].name, &label(&Value::Nil));
        }
        self.insert(labels, (step, bucket), summary)
    }

    pub(super) fn finish(mut self, each: Each<'_, Series>) -> Result<(), Error> {
        if let Function::Compare(_, values) = self.leaf.function {
            self.keep_most_frequent(values);
        }
        for (labels, buckets) in &self.series {
            let levels = if let Function::Quantiles(levels) = &self.leaf.function {
                levels.iter().copied().map(Some).collect()
            } else {
                vec![None]
            };
            for level in levels {
                let mut series = Series { labels: labels.clone(), ..Series::default() };
                level.iter().for_each(|level| series.labels.set("p", &label(&Value::Float(*level))));
                for step in 0..self.grid.steps {
                    let buckets =
                        Vec::from_iter(buckets.range((step, i32::MIN)..=(step, i32::MAX)).map(|it| *it.1));
                    self.value(&buckets, level)
                        .into_iter()
                        .for_each(|it| series.push(self.grid.end_ms(step), it));
                }
                each(series)?;
            }
        }
        Ok(())
    }

    fn value(&self, buckets: &[Summary], level: Option<f64>) -> Option<f64> {
        let count = buckets.iter().fold(0.0, |count, it| count + it.count);
        let value = match self.leaf.function {
            Function::Rate => return Some(count * 1e3 / self.grid.step_ms as f64),
            Function::Count | Function::Histogram | Function::Compare(..) => return Some(count),
            Function::Min => buckets.first()?.min,
            Function::Max => buckets.first()?.max,
            Function::Sum => buckets.first()?.sum,
            Function::Avg => buckets.first()?.sum / count,
            Function::Quantiles(_) => {
                // Ends as the number of values in the bucket that follow the wanted one.
                let mut after = -(level? * count).ceil().max(1.0);
                let Summary { count, min, max, .. } = buckets.iter().find(|bucket| {
                    after += bucket.count;
                    after >= 0.0
                })?;
                max - (max - min) * after / (count - 1.0).max(1.0)
            }
        };
        Some(value / self.unit())
    }

    /// Durations are returned in seconds.
    fn unit(&self) -> f64 {
        let is_duration =
            self.leaf.subject.is_some_and(|at| self.leaf.query.fields[at].kind == Type::Duration);
        if is_duration { 1e9 } else { 1.0 }
    }

    fn insert(&mut self, labels: Labels, key: (i64, i32), new: Summary) -> Result<(), Error> {
        let buckets = self.series.entry(labels).or_insert_with_key(|labels| {
            self.bytes += labels.bytes() + MAP_BYTES;
            Buckets::new()
        });
        let old = buckets.entry(key).or_insert_with(|| {
            self.bytes += ENTRY_BYTES;
            Summary { count: 0.0, sum: 0.0, ..new }
        });
        *old = Summary {
            count: old.count + new.count,
            sum: old.sum + new.sum,
            min: old.min.min(new.min),
            max: old.max.max(new.max),
        };
        if self.bytes > BYTES_MAX {
            return Err(Error::TooLarge(format!("the series need more than {} MiB", BYTES_MAX >> 20)));
        }
        Ok(())
    }

    /// Keeps this many values of each attribute, in the selection and in the baseline.
    fn keep_most_frequent(&mut self, values: usize) {
        let mut all = Vec::from_iter(std::mem::take(&mut self.series));
        all.sort_by_cached_key(|(_, buckets)| {
            std::cmp::Reverse(buckets.values().map(|it| it.count as u64).sum::<u64>())
        });
        let mut counts = BTreeMap::<Labels, usize>::new();
        self.series.extend(all.into_iter().filter(|(labels, _)| {
            let group = labels.iter().map(|(name, _)| (name, labels.get(META_TYPE))).collect();
            *counts.entry(group).and_modify(|count| *count += 1).or_insert(1) <= values
        }));
    }
}
