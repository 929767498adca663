//! Aggregate functions.

mod latency;
mod tags;

use metaflow_counting::rules::Side;
use metaflow_schema::{catalog::TagValue, metrics::Source};

use tags::Dimension;

use super::{
    context::Context,
    filter::Subjects as _,
    metric::{Samples, TableMetric, per_second, plain, positive},
    needs::Needs,
    rate, tag,
};
use crate::{
    error::{Error, Position, clip},
    render::{Aggregate, Registry, Sql, counting::is_from, select::Output},
    selection::{Aggregate as Function, Name, Predicate},
};

/// Plans the aggregates of a selection.
pub(super) struct Aggregates<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) registry: &'a mut Registry,
    pub(super) needs: &'a mut Needs,
}

impl Aggregates<'_> {
    /// Plans an aggregate. The sides' latencies differ by the network's, so a statistic of a latency uses the
    /// preferred side's rows, and the others only in groups without any. Around their timeouts, clients' rows
    /// replace the server's. A group with such timeouts uses all rows, or it would leave out the slow ones.
    /// A total of all servers does not, because one timeout would add those that have no agent.
    pub(super) fn plan(
        &mut self,
        function: &Function,
        filter: Option<&Predicate>,
        at: Position,
    ) -> Result<Output, Error> {
        let plan = |this: &mut Self| this.function(function, at);
        let filter = filter.map(|filter| self.context.scope().condition(filter)).transpose()?;
        self.needs.require(self.context, function);
        self.needs.conditions.extend(filter.clone());
        let (preferred, has_latency) = self.context.preferred.zip(self.has_latency(function)).unzip();
        let terms = Vec::from_iter(has_latency.into_iter().chain(filter));
        let condition = (!terms.is_empty()).then(|| Sql::all(terms));
        let output = self.with_rows(condition.clone(), preferred, plan)?;
        let may_mix = preferred == Some(Side::Server) && self.context.names_servers;
        let timeouts = self.find("timeout").filter(|_| may_mix);
        let sum = |this: &mut Self| timeouts?.sum(this.registry);
        let Some(timeouts) = self.with_rows(Some(is_from(Side::Client)), None, sum) else {
            return Ok(output);
        };
        let of_all_rows = self.with_rows(condition, None, plan)?.sql;
        Ok(Output { sql: Sql::Call("if", vec![positive(timeouts), of_all_rows, output.sql]), ..output })
    }

    /// Plans aggregates of the rows that satisfy a condition, and of those only one side's if it has any.
    fn with_rows<T>(
        &mut self,
        condition: Option<Sql>,
        side: Option<Side>,
        plan: impl FnOnce(&mut Self) -> T,
    ) -> T {
        (self.registry.condition, self.registry.preferred_rows) = (condition, side.map(is_from));
        let planned = plan(self);
        (self.registry.condition, self.registry.preferred_rows) = (None, None);
        planned
    }

    /// If the function is a statistic of a latency, the condition that a row has that latency.
    fn has_latency(&self, function: &Function) -> Option<Sql> {
        let (Function::Avg(name)
        | Function::Mean(name)
        | Function::Stddev(name)
        | Function::Quantile { metric: name, .. }
        | Function::Apdex { metric: name, .. }) = function
        else {
            return None;
        };
        let bound = self.find(&name.text)?;
        match bound.metric.source {
            Source::Latency { prefix } => Some(bound.part(prefix, "_count")),
            Source::SingleLatency { column } => Some(bound.column(column)),
            Source::Counter(_) | Source::Ratio { .. } | Source::Rows => None,
        }
        .map(positive)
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
        let (unit, tag) = match dimension {
            Dimension::Tag(value @ TagValue::Time) if is_extreme => ("s", Some(value)),
            Dimension::Tag(value @ TagValue::Micros { .. }) if is_extreme => ("us", Some(value)),
            Dimension::Tag(TagValue::Number { .. }) if is_extreme => ("", None),
            Dimension::Tag(_) | Dimension::Named(_) => return None,
            Dimension::Attribute(_) => ("", None),
        };
        let arguments = match dimension {
            Dimension::Tag(value) | Dimension::Named(value) => {
                vec![tag::parts(value).remove(0), tag::exists(value)]
            }
            Dimension::Attribute(attribute) => {
                let value = attribute.in_row(self.registry.used_since);
                let number = |name, value| Sql::Call(name, vec![value]);
                let is_number = number("isNotNull", number("toFloat64OrNull", value.clone()));
                vec![number("toFloat64OrZero", value), is_number]
            }
        };
        let numbers = Aggregate::new(function, "OrNullIf", arguments);
        Some(Output { tag, ..Output::metric(self.registry.aggregate(numbers), unit) })
    }

    fn find(&self, name: &str) -> Option<TableMetric> {
        let Context { family, table, .. } = *self.context;
        Some(TableMetric { metric: family.metric(name)?, family, table })
    }

    fn metric(&self, name: &Name) -> Result<TableMetric, Error> {
        if let Some(metric) = self.find(&name.text) {
            return Ok(metric);
        }
        self.context.tag_argument(name)?;
        Err(Error::at(name.position, format!("{} is a tag, not a metric", clip(&name.text)))
            .hint(format!("SHOW METRICS FROM {} lists the metrics", self.context.family.name)))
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
        metric.sum(self.registry).ok_or_else(|| {
            Error::at(at, format!("{name} is a ratio and cannot be summed")).hint(format!("use Avg({name})"))
        })
    }

    fn average(&mut self, metric: TableMetric, at: Position) -> Result<Output, Error> {
        if let Some(mean) = metric.mean(self.registry) {
            return Ok(Output::metric(mean, metric.metric.unit));
        }
        let seconds = rate::seconds(self.context, self.registry, self.needs);
        if metric.metric.name == "flow_load" {
            // A flow is in each row once, however long the row's interval is.
            let interval = Sql::Integer(self.context.table.interval.unwrap_or(1).into());
            let total = Sql::Infix("*", vec![self.sum(metric, at)?, interval]);
            return Ok(Output::metric(total.divided_by(seconds), metric.metric.unit));
        }
        Ok(Output::metric(self.sum(metric, at)?.divided_by(seconds), &per_second(metric.metric.unit)))
    }

    fn maximum(&mut self, metric: TableMetric) -> Sql {
        metric.maximum(self.registry).unwrap_or_else(|| self.sampled("max", "", vec![], metric))
    }

    fn mean_of_samples(&mut self, metric: TableMetric) -> Sql {
        let is_latency = matches!(metric.metric.source, Source::SingleLatency { .. });
        let of_requests = metric.weight().filter(|_| is_latency).and_then(|_| metric.mean(self.registry));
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
        match metric.samples(self.registry) {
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
        match metric.samples(self.registry) {
            Samples::Rows { value, keep, .. } => self.registry.aggregate(Aggregate::new(
                "argMax",
                "OrNullIf",
                vec![value, Sql::Column("time"), keep],
            )),
            Samples::Intervals { values } => Sql::Call("arrayElement", vec![values, Sql::Integer(-1)]),
        }
    }

    fn map_keys(&mut self, name: &Name) -> Result<Output, Error> {
        let TagValue::Map { column } = &self.context.tag_argument(name)?.displayed().value else {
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
