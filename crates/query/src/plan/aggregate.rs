//! Aggregate functions.

mod latency;
mod tags;

use metaflow_schema::{catalog::TagValue, metrics::Source};

use tags::Dimension;

use super::{
    Planner,
    attribute::Attribute,
    metric::{Samples, TableMetric, per_second, plain},
    tag,
};
use crate::{
    Error, Position,
    error::clip,
    render::{Aggregate, Sql, select::Output},
    selection::{Aggregate as Function, Name, Predicate},
};

impl Planner<'_> {
    pub(super) fn aggregate(
        &mut self,
        function: &Function,
        filter: Option<&Predicate>,
        at: Position,
    ) -> Result<Output, Error> {
        self.aggregate_one_side(function, filter, |this| this.function(function, at))
    }

    fn function(&mut self, function: &Function, at: Position) -> Result<Output, Error> {
        if let Some(output) = self.aggregate_non_metric(function) {
            return Ok(output);
        }
        match function {
            Function::Count => Ok(Output::metric(self.registry.aggregate(plain("count", vec![])), "")),
            Function::Sum(name) => {
                let metric = self.metric(name)?;
                Ok(Output::metric(self.sum(metric, at)?, metric.metric.unit))
            }
            Function::Avg(name) => self.average(self.metric(name)?, at),
            Function::Mean(name) => self.measure(name, Self::mean_of_samples),
            Function::Max(name) => self.measure(name, Self::maximum),
            Function::Min(name) => self.measure(name, Self::minimum),
            Function::Stddev(name) => self.measure(name, Self::deviation),
            Function::Spread(name) => self.measure(name, |this, metric| {
                Sql::Infix("-", vec![this.maximum(metric), this.minimum(metric)])
            }),
            Function::RelativeSpread(name) => {
                let metric = self.metric(name)?;
                Ok(Output::metric(self.maximum(metric).divided_by(self.minimum(metric)), ""))
            }
            Function::Last(name) => self.measure(name, Self::last),
            Function::Quantile { metric, level } if (0.0..=1.0).contains(level) => {
                self.measure(metric, |this, metric| this.percentile(metric, *level))
            }
            Function::Quantile { .. } => {
                Err(Error::at(at, "invalid quantile level").hint("from 0 to 1, e.g. 0.95"))
            }
            Function::Apdex { metric, threshold } if (4.0 * threshold).is_finite() => {
                self.apdex(metric.position, self.metric(metric)?, *threshold)
            }
            Function::Apdex { .. } => {
                Err(Error::at(at, "invalid Apdex threshold").hint("use a finite number"))
            }
            Function::CountUpTo { metric, limit } => self.count_up_to(self.metric(metric)?, *limit, at),
            Function::Distribution(name) => self.distribution(self.metric(name)?, at),
            Function::Keys(name) => self.map_keys(name),
            Function::Histogram { metric, bins } => {
                let (metric, bins) = (self.metric(metric)?, size(*bins, "bins", at)?);
                Ok(Output::metric(self.bins(metric, bins), ""))
            }
            Function::Distinct { tags, .. } | Function::TopK { tags, .. } | Function::Any(tags)
                if tags.is_empty() =>
            {
                Err(Error::at(at, "the aggregate requires at least one tag"))
            }
            Function::Distinct { tags, exact } => self.distinct(*exact, tags),
            Function::TopK { tags, count } => self.most_frequent(tags, size(*count, "values", at)?),
            Function::Any(tags) => self.any_value(tags),
        }
    }

    /// Aggregates numbers and timestamps that are not metrics, as in `max(time)` or
    /// `avg(attribute.db.response.returned_rows)`. Returns `None` for anything else.
    fn aggregate_non_metric(&mut self, function: &Function) -> Option<Output> {
        let (function, name, is_extreme) = match function {
            Function::Max(name) => ("max", name, true),
            Function::Min(name) => ("min", name, true),
            Function::Sum(name) => ("sum", name, false),
            Function::Avg(name) => ("avg", name, false),
            _ => return None,
        };
        let dimension = self.dimension(name, false).ok()?;
        let unit = match &dimension {
            Dimension::Tag(TagValue::Time) if is_extreme => "s",
            Dimension::Tag(TagValue::Micros { .. }) if is_extreme => "us",
            Dimension::Tag(TagValue::Number { .. }) if is_extreme => "",
            Dimension::Tag(_) | Dimension::Named(_) => return None,
            Dimension::Attribute(_) => "",
        };
        let tag = match dimension {
            Dimension::Tag(value) if !unit.is_empty() => Some(value),
            _ => None,
        };
        let arguments = match dimension {
            Dimension::Tag(value) | Dimension::Named(value) => {
                vec![tag::parts(value).remove(0), tag::exists(value)]
            }
            Dimension::Attribute(attribute) => {
                let value = match attribute {
                    Attribute::OfRow(value) => value,
                    Attribute::OfResource(attribute) => {
                        attribute.displayed_owner().value(&attribute.name, self.registry.used_since)
                    }
                };
                let number = |name, value| Sql::Call(name, vec![value]);
                let is_number = number("isNotNull", number("toFloat64OrNull", value.clone()));
                vec![number("toFloat64OrZero", value), is_number]
            }
        };
        let numbers = Aggregate { function, combinators: "OrNullIf", parameters: vec![], arguments };
        Some(Output { tag, ..Output::metric(self.registry.aggregate(numbers), unit) })
    }

    fn metric(&self, name: &Name) -> Result<TableMetric, Error> {
        if let Some(metric) = self.family.metric(&name.text) {
            return Ok(TableMetric { metric, family: self.family, table: self.table });
        }
        self.tag_argument(name)?;
        Err(Error::at(name.position, format!("{} is a tag, not a metric", clip(&name.text)))
            .hint(format!("SHOW METRICS FROM {} lists the metrics", self.family.name)))
    }

    /// Applies an aggregate that preserves the metric's unit.
    fn measure(
        &mut self,
        name: &Name,
        aggregate: impl FnOnce(&mut Self, TableMetric) -> Sql,
    ) -> Result<Output, Error> {
        let metric = self.metric(name)?;
        Ok(Output::metric(aggregate(self, metric), metric.metric.unit))
    }

    fn sum(&mut self, metric: TableMetric, at: Position) -> Result<Sql, Error> {
        let name = metric.metric.name;
        metric.sum(&mut self.registry).ok_or_else(|| {
            Error::at(at, format!("{name} is a ratio and cannot be summed")).hint(format!("use Avg({name})"))
        })
    }

    fn average(&mut self, metric: TableMetric, at: Position) -> Result<Output, Error> {
        if let Some(mean) = metric.mean(&mut self.registry) {
            return Ok(Output::metric(mean, metric.metric.unit));
        }
        let seconds = self.seconds();
        if metric.metric.name == "flow_load" {
            // A flow is in each row once, however long the row's interval is.
            let interval = Sql::Integer(self.table.interval.unwrap_or(1).into());
            let total = Sql::Infix("*", vec![self.sum(metric, at)?, interval]);
            return Ok(Output::metric(total.divided_by(seconds), metric.metric.unit));
        }
        Ok(Output::metric(self.sum(metric, at)?.divided_by(seconds), &per_second(metric.metric.unit)))
    }

    fn maximum(&mut self, metric: TableMetric) -> Sql {
        metric.maximum(&mut self.registry).unwrap_or_else(|| self.sampled("max", "", vec![], metric))
    }

    fn mean_of_samples(&mut self, metric: TableMetric) -> Sql {
        let is_latency = matches!(metric.metric.source, Source::SingleLatency { .. });
        let of_requests =
            metric.weight().filter(|_| is_latency).and_then(|_| metric.mean(&mut self.registry));
        of_requests.unwrap_or_else(|| self.sampled("avg", "", vec![], metric))
    }

    /// Applies `function` to a metric's samples. `reduced` is its name for arrays, if different.
    fn sampled(
        &mut self,
        function: &'static str,
        reduced: &'static str,
        parameters: Vec<Sql>,
        metric: TableMetric,
    ) -> Sql {
        match metric.samples(&mut self.registry) {
            Samples::Rows { value, keep, weight } => {
                let weight = weight.filter(|_| function.ends_with("Weighted"));
                let arguments = [Some(value), weight, Some(keep)].into_iter().flatten().collect();
                // An empty histogram is an empty array, never null.
                let combinators = if function == "histogram" { "If" } else { "OrNullIf" };
                self.registry.aggregate(Aggregate { function, combinators, parameters, arguments })
            }
            Samples::Intervals { values } => {
                let name = if reduced.is_empty() { function } else { reduced };
                let or_null = if name == "histogram" { "" } else { "OrNull" };
                let parameters = match parameters.first() {
                    Some(Sql::Float(level)) => format!("({level:?})"),
                    Some(Sql::Integer(number)) => format!("({number})"),
                    _ => String::new(),
                };
                Sql::Call("arrayReduce", vec![Sql::Text(format!("{name}{or_null}{parameters}")), values])
            }
        }
    }

    fn last(&mut self, metric: TableMetric) -> Sql {
        match metric.samples(&mut self.registry) {
            Samples::Rows { value, keep, .. } => self.registry.aggregate(Aggregate {
                function: "argMax",
                combinators: "OrNullIf",
                parameters: vec![],
                arguments: vec![value, Sql::Column("time"), keep],
            }),
            Samples::Intervals { values } => Sql::Call("arrayElement", vec![values, Sql::Integer(-1)]),
        }
    }

    fn map_keys(&mut self, name: &Name) -> Result<Output, Error> {
        let TagValue::Map { column } = &self.tag_argument(name)?.displayed().value else {
            return Err(Error::at(name.position, format!("{} is not a map", clip(&name.text))));
        };
        let keys = Sql::Call("mapKeys", vec![Sql::Column(column)]);
        Ok(Output::tag(self.registry.aggregate(plain("groupUniqArrayArray", vec![keys]))))
    }
}

/// Validates a number of bins or values.
fn size(count: u32, what: &str, at: Position) -> Result<Sql, Error> {
    if (1..=Function::SIZE_MAX).contains(&count) {
        return Ok(Sql::Integer(count.into()));
    }
    Err(Error::at(at, format!("invalid number of {what}"))
        .hint(format!("use an integer up to {}", Function::SIZE_MAX)))
}
