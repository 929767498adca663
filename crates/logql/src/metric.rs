//! Turns log lines into the series that PromQL's evaluator reads.
//!
//! Samples that are only added up are merged into buckets whose edges are those of the query's ranges.

use std::collections::HashMap;

use metaflow_promql::{Evaluation, Fetch, Series, Source};
use metaflow_query::language::{Backend, Each, Error, Labels, unexpected_row};
use metaflow_query::selection::{Aggregate, Arithmetic, Expr, ExprKind, Literal, Scalar, field};

use crate::{
    Memory,
    pipeline::{
        Stage,
        entry::{ERROR, ERROR_DETAILS, Entry},
    },
    store::{Reader, Scan, total_bytes},
    syntax::metric::{Grouping, Leaf, MetricQuery},
};

/// Memory for the intermediate results of one query, as in PromQL.
const EVALUATION_BYTES_MAX: usize = 128 << 20;
const MS_NS: i64 = 1_000_000;

struct Logs<'a> {
    backend: &'a dyn Backend,
    leaves: &'a [Leaf],
}

/// The samples of a leaf, as Unix milliseconds and values.
struct Samples<'a> {
    leaf: &'a Leaf,
    series: HashMap<Labels, Vec<(i64, f64)>>,
    memory: Memory,
}

impl MetricQuery {
    pub(crate) fn evaluate(&self, backend: &dyn Backend) -> Result<Evaluation, Error> {
        self.query.evaluate(&Logs { backend, leaves: &self.leaves }, EVALUATION_BYTES_MAX)
    }
}

impl Source for Logs<'_> {
    fn select(&self, fetch: &Fetch<'_>, each: Each<'_, Series>) -> Result<(), Error> {
        let index = fetch.matchers.first().and_then(|name| name.value()?.strip_prefix("log_")?.parse().ok());
        let leaf = index.and_then(|index: usize| self.leaves.get(index));
        let leaf = leaf.ok_or_else(|| Error::Invalid("expected a stream selector".to_owned()))?;
        let mut samples = Samples { leaf, series: HashMap::new(), memory: Memory::default() };
        samples.read(self.backend, fetch)?;
        let mut all = Vec::from_iter(samples.series);
        all.sort_unstable_by(|(left, _), (right, _)| left.cmp(right));
        all.into_iter().try_for_each(|(labels, mut points)| {
            // Several lines may have the same millisecond, which functions of ranges tolerate.
            points.sort_by_key(|(time_ms, _)| *time_ms);
            let mut series = Series { labels, ..Series::default() };
            points.into_iter().for_each(|(time_ms, value)| series.push(time_ms, value));
            each(series)
        })
    }

    fn check_canceled(&self) -> Result<(), Error> {
        self.backend.check_canceled()
    }
}

impl Samples<'_> {
    fn read(&mut self, backend: &dyn Backend, fetch: &Fetch<'_>) -> Result<(), Error> {
        let Leaf { query, counts_bytes, is_additive, grouping } = self.leaf;
        // A range excludes its start and includes its end.
        let [start_ns, end_ns] =
            [fetch.start_ms, fetch.end_ms].map(|ms| ms.saturating_mul(MS_NS).saturating_add(1));
        let mut reader = Reader::new(backend, query, start_ns..end_ns)?;
        if matches!(grouping, Grouping::Only(names) if names.is_empty()) {
            // No label is left, so the stages after the last filter can only clear its errors.
            let matters = |stage: &&Stage| stage.is_filter() || *counts_bytes && stage.changes_line();
            let count = reader.stages.iter().rposition(matters).map_or(0, |last| last + 1);
            let may_fail = reader.stages[..count].iter().any(|stage| stage.may_fail());
            let clearing = reader.stages.iter().rposition(|stage| may_fail && stage.may_clear_error());
            reader.stages.truncate(count.max(clearing.map_or(0, |last| last + 1)));
        }
        let (columns, is_unwrapped) = (
            match grouping {
                Grouping::Only(names) if reader.stages.iter().any(|it| it.reads_all_labels()) => {
                    reader.all_columns(names.iter().map(String::as_str))?
                }
                Grouping::Only(names) => reader.named_columns(names.iter().map(String::as_str))?,
                Grouping::Except(_) => reader.all_columns(fetch.named_labels.iter().map(String::as_str))?,
            },
            reader.stages.iter().any(|stage| matches!(stage, Stage::Unwrap(..))),
        );
        let width_ms = if *is_additive { gcd(fetch.range_ms, fetch.step_ms.unwrap_or(0)) } else { 1 };
        let bucket_end_ms = |number: i64| fetch.start_ms.saturating_add(number.saturating_mul(width_ms));
        if reader.stages.iter().all(|it| matches!(it, Stage::Filter(_) | Stage::Drop(_) | Stage::Keep(_))) {
            let total = if *counts_bytes { total_bytes() } else { Aggregate::Count.into() };
            let bucket = bucket_number(i128::from(fetch.start_ms) * 1_000, width_ms);
            return reader.groups(&columns, vec![bucket], vec![total], |entry, cells| {
                let number =
                    |at: usize| cells.get(at).and_then(|cell| cell.as_f64()).ok_or_else(unexpected_row);
                self.add(&entry, bucket_end_ms(number(0)? as i64), number(1)?)
            });
        }
        reader.scan(&columns, Scan { is_backward: false, rows_expected: usize::MAX }, |entry| {
            let value = match (is_unwrapped, counts_bytes) {
                (true, _) => entry.value,
                (false, true) => entry.line.len() as f64,
                (false, false) => 1.0,
            };
            let time_ms = (entry.time_ns + MS_NS - 1) / MS_NS;
            let number = (time_ms - fetch.start_ms + width_ms - 1) / width_ms;
            self.add(&entry, bucket_end_ms(number), value).map(|()| true)
        })
    }

    fn add(&mut self, entry: &Entry, time_ms: i64, value: f64) -> Result<(), Error> {
        // A parser's errors can be counted by a grouped query that names them.
        let names_error = || {
            matches!(&self.leaf.grouping, Grouping::Only(names) if names.contains(ERROR)
                || self.leaf.query.stages.iter().any(|stage| stage.inputs().contains(&ERROR)))
        };
        let error = entry.get(ERROR);
        if !(error.is_empty() || error.ends_with("ParserErr") && names_error()) {
            return Err(Error::Execution(format!(
                "pipeline error {}: {}; skip such lines with | {ERROR}=\"\"",
                entry.get(ERROR),
                entry.get(ERROR_DETAILS)
            )));
        }
        let labels = entry.labels(|name, _| match &self.leaf.grouping {
            Grouping::Only(names) => names.contains(name),
            Grouping::Except(names) => !names.contains(name),
        });
        if !self.series.contains_key(&labels) {
            self.memory.charge(2 * size_of::<Series>() + labels.bytes())?;
        }
        let points = self.series.entry(labels).or_default();
        match points.last_mut() {
            Some((last_ms, sum)) if self.leaf.is_additive && *last_ms == time_ms => *sum += value,
            _ => {
                self.memory.charge(size_of::<(i64, f64)>())?;
                points.push((time_ms, value));
            }
        }
        Ok(())
    }
}

/// The number of the first bucket that ends at or after a row's time. Bucket 0 ends at `origin_us`.
pub(crate) fn bucket_number(origin_us: i128, width_ms: i64) -> Expr {
    let with_us = |left: Expr, operator, micros: i128| {
        Expr::from(ExprKind::Arithmetic(Box::new(left), operator, Box::new(Literal::Integer(micros).into())))
    };
    let elapsed = with_us(field("end_time"), Arithmetic::Subtract, origin_us);
    let buckets = with_us(elapsed, Arithmetic::Divide, i128::from(width_ms) * 1_000);
    ExprKind::Scalar(Scalar::Ceil, Box::new(buckets)).into()
}

fn gcd(left: i64, right: i64) -> i64 {
    if right == 0 { left } else { gcd(right, left % right) }
}
