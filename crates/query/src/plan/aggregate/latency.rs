//! The statistics of a latency's distribution. They describe individual requests: in metric tables they are
//! computed from histograms, and in logs each row has its weight.

use metaflow_schema::metrics::Source;

use super::Aggregates;
use crate::{
    error::{Error, Position},
    plan::{
        metric::{Histogram, Samples, TableMetric, counted, plain, positive},
        value::number,
    },
    render::{Aggregate, Sql, select::Output},
    selection::{Aggregate as Function, Column, ExprKind, Literal, Selection},
};

/// Merging a histogram costs as much as comparing it with this many limits.
const ROW_LIMITS_MAX: usize = 10;
/// Where a level lies exactly between two values, this selects the higher one, as `quantileExact` does.
const LEVEL_MARGIN: f64 = 1e-12;

impl Aggregates<'_> {
    pub(super) fn percentile(&mut self, metric: TableMetric, level: f64) -> Sql {
        let histogram = metric.histogram().and_then(|it| Some((it, metric.maximum(self.registry)?)));
        let Some((Histogram { latencies, counts, all }, maximum)) = histogram else {
            let (quantile, level) = match metric.metric.source {
                Source::Latency { .. } => ("quantileTDigestWeighted", level),
                Source::SingleLatency { .. } if metric.weight().is_some() => {
                    ("quantileExactWeighted", (level + LEVEL_MARGIN).min(1.0))
                }
                _ => ("quantileExact", level),
            };
            return self.sampled(quantile, "quantileExact", vec![Sql::Float(level)], metric);
        };
        let quantiles =
            Aggregate::new("quantilesExactWeighted", "ArrayIf", vec![latencies, counts, positive(all)]);
        up_to(self.registry.quantile(quantiles, level), maximum)
    }

    pub(super) fn minimum(&mut self, metric: TableMetric) -> Sql {
        let histogram = metric.histogram().and_then(|it| Some((it, metric.maximum(self.registry)?)));
        let Some((Histogram { latencies, all, .. }, maximum)) = histogram else {
            return self.sampled("min", "", vec![], metric);
        };
        let least =
            Aggregate::new("min", "OrNullIf", vec![Sql::Call("arrayMin", vec![latencies]), positive(all)]);
        up_to(self.registry.aggregate(least), maximum)
    }

    /// ClickHouse has no weighted standard deviation.
    pub(super) fn deviation(&mut self, metric: TableMetric) -> Sql {
        let Some(Histogram { latencies, counts, all }) = self.weighted_latencies(metric) else {
            return self.sampled("stddevPop", "", vec![], metric);
        };
        let [count, sum, squares] = [0, 1, 2].map(|power| {
            let factors = std::iter::repeat_n(Sql::Variable("d"), power);
            let count = Sql::Call("toFloat64", vec![Sql::Variable("n")]);
            let term = factors.fold(count, |term, factor| Sql::Infix("*", vec![term, factor]));
            let each = vec![Sql::Lambda(&["d", "n"], Box::new(term)), latencies.clone(), counts.clone()];
            let sum = Aggregate::new("sum", "If", vec![Sql::Call("arraySum", each), positive(all.clone())]);
            self.registry.aggregate(sum)
        });
        let mean = Sql::Call("pow", vec![sum.divided_by(count.clone()), Sql::Integer(2)]);
        // Rounding can make a variance of 0 negative.
        let variance = Sql::Call("abs", vec![Sql::Infix("-", vec![squares.divided_by(count), mean])]);
        Sql::Call("sqrt", vec![variance])
    }

    /// An array of `(lower, upper, height)`. ClickHouse's `histogram` takes no weights, so latencies get bins
    /// whose bounds grow by one factor, without the empty ones.
    pub(super) fn bins(&mut self, metric: TableMetric, bins: Sql) -> Sql {
        let Some(histogram) = self.weighted_latencies(metric) else {
            return self.sampled("histogram", "histogram", vec![bins], metric);
        };
        let call = |name, operands: &[&Sql]| Sql::Call(name, operands.iter().copied().cloned().collect());
        let infix = |symbol, left: &Sql, right: &Sql| Sql::Infix(symbol, vec![left.clone(), right.clone()]);
        let (one, [d, i, n]) = (Sql::Integer(1), ["d", "i", "n"].map(Sql::Variable));
        let [lower, upper] = [self.minimum(metric), self.maximum(metric)]
            .map(|it| call("toFloat64", &[&call("greatest", &[&call("ifNull", &[&it, &one]), &one])]));
        let range = infix("/", &upper, &lower);
        // A midpoint may lie outside the range, and all latencies may be equal.
        let clamped = call("greatest", &[&call("least", &[&call("toFloat64", &[&d]), &upper]), &lower]);
        let width = call("greatest", &[&call("log", &[&range]), &Sql::Float(f64::EPSILON)]);
        let share = infix("/", &call("log", &[&infix("/", &clamped, &lower)]), &width);
        let bin = call("least", &[&infix("*", &share, &bins), &infix("-", &bins, &one)]);
        let [latencies, counts] = self.merged(histogram);
        let each = Sql::Lambda(&["d"], Box::new(call("toUInt32", &[&bin])));
        let [keys, counts] = [call("arrayMap", &[&each, &latencies]), counts].map(|it| Sql::Array(vec![it]));
        let sums = call("arrayReduce", &[&Sql::text("sumMappedArrays"), &keys, &counts]);
        let bound = |at: &Sql| infix("*", &lower, &call("pow", &[&range, &infix("/", at, &bins)]));
        let entry = Sql::Tuple(vec![bound(&i), bound(&infix("+", &i, &one)), call("toFloat64", &[&n])]);
        let each = Sql::Lambda(&["i", "n"], Box::new(entry));
        Sql::Call("arrayMap", vec![each, sums.clone().element(1), sums.element(2)])
    }

    /// A row's histogram, or its one latency with its weight.
    fn weighted_latencies(&self, metric: TableMetric) -> Option<Histogram> {
        let Source::SingleLatency { column } = metric.metric.source else { return metric.histogram() };
        let (all, counts) = (metric.column(column), Sql::Array(vec![metric.weight()?]));
        Some(Histogram { latencies: Sql::Array(vec![all.clone()]), counts, all })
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
        let sums = Aggregate::new("sumMappedArrays", "If", vec![latencies, counts, positive(all)]);
        let sums = self.registry.aggregate(sums);
        [sums.clone().element(1), sums.element(2)]
    }

    /// Whether it is cheaper to merge the histograms once than to search each row's for every limit. With
    /// more keys than the time, a group may have only one row.
    fn has_many_limits(&self) -> bool {
        let is_count = |column: &&Column| match &column.value.kind {
            ExprKind::Aggregate(function, _) => matches!(**function, Function::CountUpTo { .. }),
            _ => false,
        };
        let Selection { columns, group_by, .. } = self.context.selection;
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
        let counts = match (metric.histogram(), metric.samples(self.registry)) {
            (Some(Histogram { latencies, counts, all }), _) => {
                let [satisfied, tolerated] = limits.map(|limit| sum_up_to(&latencies, &counts, limit));
                [satisfied, tolerated, all].map(|count| plain("sum", vec![count]))
            }
            (None, Samples::Rows { value, keep, weight }) => {
                // As conditions, the limits would take part in the choice of a side.
                let [satisfied, tolerated] = limits.map(|limit| {
                    let is_within = Sql::Infix("<=", vec![value.clone(), limit]);
                    let weigh = |count, weight: &Sql| Sql::Infix("*", vec![count, weight.clone()]);
                    counted(Some(weight.iter().fold(is_within, weigh)), keep.clone())
                });
                [satisfied, tolerated, counted(weight, keep)]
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

/// A bucket's midpoint may exceed the slowest request. Without any request, the maximum is null, which
/// `least` would ignore.
fn up_to(midpoint: Sql, maximum: Sql) -> Sql {
    let is_empty = Sql::Call("isNull", vec![maximum.clone()]);
    Sql::Call("if", vec![is_empty, Sql::Computed("NULL"), Sql::Call("least", vec![midpoint, maximum])])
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
