//! Percentiles and Apdex. In metric tables they are computed from histograms, so they reflect individual
//! requests rather than per-row averages.

use metaflow_schema::metrics::Source;

use crate::{
    Error, Position,
    plan::{
        Planner,
        metric::{Histogram, Samples, TableMetric, plain, positive},
        value::number,
    },
    render::{Aggregate, Sql, select::Output},
    selection::{Aggregate as Function, Column, ExprKind, Literal, Selection},
};

/// Merging a histogram costs as much as comparing it with this many limits.
const ROW_LIMITS_MAX: usize = 10;

impl Planner<'_> {
    pub(super) fn percentile(&mut self, metric: TableMetric, level: f64) -> Sql {
        let histogram = metric.histogram().and_then(|it| Some((it, metric.maximum(&mut self.registry)?)));
        let Some((Histogram { latencies, counts, all }, maximum)) = histogram else {
            let weighted = matches!(metric.metric.source, Source::Latency { .. });
            let quantile = if weighted { "quantileTDigestWeighted" } else { "quantileExact" };
            return self.sampled(quantile, "quantileExact", vec![Sql::Float(level)], metric);
        };
        let quantiles = Aggregate {
            function: "quantilesExactWeighted",
            combinators: "ArrayIf",
            parameters: vec![],
            arguments: vec![latencies, counts, positive(all)],
        };
        let quantile = self.registry.quantile(quantiles, level);
        // A bucket's midpoint may exceed the slowest request. Without any request, the maximum is null,
        // which `least` would ignore.
        let is_empty = Sql::Call("isNull", vec![maximum.clone()]);
        Sql::Call("if", vec![is_empty, Sql::Computed("NULL"), Sql::Call("least", vec![quantile, maximum])])
    }

    pub(super) fn count_up_to(
        &mut self,
        metric: TableMetric,
        limit: f64,
        position: Position,
    ) -> Result<Output, Error> {
        let histogram = required_histogram(metric, position)?;
        let bound = || number(&Literal::Float(limit), position);
        let count = match limit {
            f64::INFINITY => histogram.all,
            _ if self.has_many_limits() => {
                let [latencies, counts] = self.merged(histogram);
                return Ok(Output::metric(sum_up_to(&latencies, &counts, bound()?), ""));
            }
            _ => sum_up_to(&histogram.latencies, &histogram.counts, bound()?),
        };
        Ok(Output::metric(self.registry.aggregate(plain("sum", vec![count])), ""))
    }

    pub(super) fn distribution(&mut self, metric: TableMetric, position: Position) -> Result<Output, Error> {
        let [latencies, counts] = self.merged(required_histogram(metric, position)?);
        let whole = Sql::Call("toUInt64", vec![Sql::Call("round", vec![Sql::Variable("d")])]);
        let latencies = Sql::Call("arrayMap", vec![Sql::Lambda(&["d"], Box::new(whole)), latencies]);
        let numbers = Sql::Call("arrayConcat", vec![latencies, counts]);
        Ok(Output::metric(Sql::Call("arrayStringConcat", vec![numbers, Sql::text(" ")]), ""))
    }

    /// The latencies and the counts of a group's histogram.
    fn merged(&mut self, Histogram { latencies, counts, all }: Histogram) -> [Sql; 2] {
        let sums = plain("sumMappedArrays", vec![latencies, counts, positive(all)]);
        let sums = self.registry.aggregate(Aggregate { combinators: "If", ..sums });
        [sums.clone().element(1), sums.element(2)]
    }

    /// Whether it is cheaper to merge the histograms once than to search each row's for every limit. With
    /// more keys than the time, a group may have only one row.
    fn has_many_limits(&self) -> bool {
        let is_count = |column: &&Column| match &column.value.kind {
            ExprKind::Aggregate(function, _) => matches!(**function, Function::CountUpTo { .. }),
            _ => false,
        };
        let Selection { columns, group_by, .. } = self.selection;
        group_by.len() <= 1 && columns.iter().filter(is_count).count() > ROW_LIMITS_MAX
    }

    /// The share of requests within the threshold, plus half of those within four times the threshold.
    pub(super) fn apdex(
        &mut self,
        position: Position,
        metric: TableMetric,
        threshold: f64,
    ) -> Result<Output, Error> {
        let limits = [threshold, 4.0 * threshold].map(Sql::Float);
        let counts = match (metric.histogram(), metric.samples(&mut self.registry)) {
            (Some(Histogram { latencies, counts, all }), _) => {
                let [satisfied, tolerated] = limits.map(|limit| sum_up_to(&latencies, &counts, limit));
                [satisfied, tolerated, all].map(|count| plain("sum", vec![count]))
            }
            (None, Samples::Rows { value, keep, .. }) => {
                // As conditions, the limits would take part in the choice of a side.
                let [satisfied, tolerated] = limits.map(|limit| {
                    plain("sum", vec![Sql::Infix("<=", vec![value.clone(), limit]), keep.clone()])
                });
                [satisfied, tolerated, plain("count", vec![keep])]
                    .map(|aggregate| Aggregate { combinators: "If", ..aggregate })
            }
            (None, Samples::Intervals { .. }) => {
                return Err(Error::at(position, format!("{} is not a latency metric", metric.metric.name))
                    .hint("Apdex requires a latency metric"));
            }
        };
        let [satisfied, tolerated, all] = counts.map(|count| self.registry.aggregate(count));
        // `tolerated` includes `satisfied`, so this counts requests between the limits as half.
        let halves = Sql::Infix("/", vec![Sql::Infix("+", vec![satisfied, tolerated]), Sql::Integer(2)]);
        Ok(Output::metric(halves.divided_by(all), ""))
    }
}

fn required_histogram(metric: TableMetric, position: Position) -> Result<Histogram, Error> {
    metric.histogram().ok_or_else(|| Error::at(position, format!("{} has no histogram", metric.metric.name)))
}

/// The number of requests in a histogram whose latency does not exceed `limit`.
fn sum_up_to(latencies: &Sql, counts: &Sql, limit: Sql) -> Sql {
    let is_below = Sql::Infix("<=", vec![Sql::Variable("d"), limit]);
    let count = Sql::Call("if", vec![is_below, Sql::Variable("n"), Sql::Integer(0)]);
    let each = Sql::Lambda(&["d", "n"], Box::new(count));
    Sql::Call("arraySum", vec![each, latencies.clone(), counts.clone()])
}
