//! Metrics queries: functions of applications' spans, as a source of the PromQL evaluator.
//!
//! As in Tempo, a sample covers the spans that started in the step before it. A label's value is the JSON of
//! an OTLP value, so that it keeps its type.

mod read;
mod totals;

use std::cell::Cell;

use metaflow_promql::{Fetch, Series, Source, Steps};
use metaflow_query::language::{Each, Error, NAME};

use crate::{Backend, expr::Expr, spanset::Query};
pub(crate) use totals::label;

/// Limit on the memory for one function's totals, and on that of the evaluator.
const BYTES_MAX: usize = 64 << 20;

#[derive(Debug)]
pub(crate) struct Metrics {
    pub(crate) promql: String,
    /// Names a series without labels.
    pub(crate) name: String,
    pub(crate) leaves: Vec<Leaf>,
}

/// A function of the spans that a query selects.
#[derive(Debug)]
pub(crate) struct Leaf {
    pub(crate) query: Query,
    pub(crate) function: Function,
    /// The indexes of the field that it is applied to, and of those that become labels.
    pub(crate) subject: Option<usize>,
    pub(crate) by: Vec<usize>,
}

#[derive(Debug)]
pub(crate) enum Function {
    Rate,
    Count,
    Min,
    Max,
    Avg,
    Sum,
    Quantiles(Vec<f64>),
    Histogram,
    /// Counts this many values of each attribute, in the spans that pass the condition and in the others.
    Compare(Expr, usize),
}

/// Consecutive steps.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Grid {
    /// Exclusive.
    pub(crate) start_ms: i64,
    pub(crate) step_ms: i64,
    pub(crate) steps: i64,
}

struct Spans<'a> {
    leaves: &'a [Leaf],
    backend: &'a dyn Backend,
    grid: Grid,
    is_cut_short: Cell<bool>,
}

impl Metrics {
    /// The series, and whether spans are missing because a search reached its limits.
    pub(crate) fn evaluate(&self, backend: &dyn Backend, grid: Grid) -> Result<(Vec<Series>, bool), Error> {
        let steps = Steps::range(grid.end_ms(0), grid.end_ms(grid.steps - 1), grid.step_ms)?;
        let source = Spans { leaves: &self.leaves, backend, grid, is_cut_short: Cell::new(false) };
        match metaflow_promql::Query::parse(&self.promql, steps)?.evaluate(&source, BYTES_MAX)?.value {
            metaflow_promql::Value::Matrix(series) => Ok((series, source.is_cut_short.get())),
            _ => Err(Error::Execution("the result is not a set of series".to_owned())),
        }
    }
}

impl Leaf {
    /// The PromQL for the leaf with this index. A sample does not carry over to later steps.
    pub(crate) fn selector(index: usize) -> String {
        format!("last_over_time(leaf{index}[1ms])")
    }
}

impl Function {
    pub(crate) fn has_buckets(&self) -> bool {
        matches!(self, Self::Quantiles(_) | Self::Histogram)
    }
}

impl Grid {
    fn end_ms(self, step: i64) -> i64 {
        self.start_ms + (step + 1) * self.step_ms
    }
}

impl Source for Spans<'_> {
    fn select(&self, fetch: &Fetch<'_>, each: Each<'_, Series>) -> Result<(), Error> {
        let name = fetch.matchers.iter().find(|it| it.name == NAME);
        let leaf = name.and_then(|it| self.leaves.get(it.text.strip_prefix("leaf")?.parse::<usize>().ok()?));
        let leaf = leaf.expect("the parser has written the selector");
        let mut totals = totals::Totals::new(leaf, self.grid);
        match leaf.query.condition(crate::view::View::Spans) {
            Some(condition) => read::groups(self.backend, &condition, &mut totals)?,
            None => {
                self.is_cut_short.set(read::traces(self.backend, &mut totals)? || self.is_cut_short.get())
            }
        }
        totals.finish(each)
    }

    fn check_canceled(&self) -> Result<(), Error> {
        self.backend.check_canceled()
    }
}
