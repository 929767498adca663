//! Aggregate functions.

use metaflow_schema::catalogue::TagValue;
use sqlparser::ast::Expr;

use super::{Compiler, Output};
use crate::Error;
use crate::error::nearest;
use crate::plan::attribute::{self, Attribute};
use crate::plan::metric::{Samples, TableMetric, per_second, plain};
use crate::plan::{filter, tag};
use crate::render::{Aggregate, Sql};
use crate::sql::statement::clip;
use crate::sql::syntax::{Call, call, constant, error_at, name, start};

/// A function as listed by `SHOW METRICS FUNCTIONS`.
#[derive(Debug)]
pub(crate) struct Function {
    pub(crate) name: &'static str,
    pub(crate) arguments: &'static str,
    pub(crate) doc: &'static str,
}

/// All aggregate functions.
pub(crate) const FUNCTIONS: &[Function] = &[
    Function { name: "Sum", arguments: "metric", doc: "total" },
    Function {
        name: "Avg",
        arguments: "metric",
        doc: "per-second rate for counters; weighted mean for latencies and ratios",
    },
    Function { name: "AAvg", arguments: "metric", doc: "arithmetic mean of the samples" },
    Function { name: "Max", arguments: "metric", doc: "largest sample; for latencies, the true maximum" },
    Function { name: "Min", arguments: "metric", doc: "smallest sample" },
    Function { name: "Stddev", arguments: "metric", doc: "standard deviation of the samples" },
    Function { name: "Spread", arguments: "metric", doc: "maximum minus minimum" },
    Function { name: "Rspread", arguments: "metric", doc: "maximum divided by minimum" },
    Function {
        name: "Percentile",
        arguments: "metric, level",
        doc: "quantile of the samples, with level from 0 to 1",
    },
    Function { name: "Median", arguments: "metric", doc: "Percentile(metric, 0.5)" },
    Function {
        name: "Apdex",
        arguments: "latency, threshold",
        doc: "Apdex score: share of satisfied requests, from 0 to 1",
    },
    Function { name: "Last", arguments: "metric", doc: "latest sample" },
    Function {
        name: "Histogram",
        arguments: "metric, bins",
        doc: "array of (lower, upper, height) of the samples",
    },
    Function { name: "PerSecond", arguments: "value", doc: "value per second" },
    Function {
        name: "Percentage",
        arguments: "value, value",
        doc: "first value as a percentage of the second",
    },
    Function { name: "Count", arguments: "row", doc: "number of rows" },
    Function { name: "Uniq", arguments: "tag, ...", doc: "approximate number of distinct values" },
    Function { name: "UniqExact", arguments: "tag, ...", doc: "exact number of distinct values" },
    Function { name: "TopK", arguments: "tag, ..., number", doc: "most frequent values, comma-separated" },
    Function { name: "Any", arguments: "tag, ...", doc: "an arbitrary value" },
];

/// ClickHouse's names for some of these functions.
const CLICKHOUSE_NAMES: &[(&str, &str)] =
    &[("quantile", "percentile"), ("quantileexact", "percentile"), ("stddevpop", "stddev")];

/// A function argument that is a tag or attribute rather than a metric.
#[derive(Clone)]
enum Dimension {
    Tag(&'static TagValue),
    /// The value of an attribute.
    Attribute(Sql),
}

impl Dimension {
    fn parts(&self) -> Vec<Sql> {
        match self {
            Self::Tag(value) => tag::parts(value),
            Self::Attribute(value) => vec![value.clone()],
        }
    }

    fn exists(&self) -> Sql {
        match self {
            Self::Tag(value) => tag::exists(value),
            Self::Attribute(value) => value.clone().not_equals(Sql::text("")),
        }
    }

    fn display(&self, parts: &[Sql]) -> Sql {
        match self {
            Self::Tag(value) => tag::displayed(value, parts),
            Self::Attribute(_) => parts[0].clone(),
        }
    }
}

/// Upper limit for `TopK`. ClickHouse's memory use grows with it, and more would no longer be a summary.
const TOP_MAX: i128 = 1_000;
const BINS_MAX: i128 = 1_000;

/// The lowercase canonical name of an aggregate function, or `None` if `name` is not one.
fn known(name: &str) -> Option<String> {
    let name = name.to_ascii_lowercase();
    let other = CLICKHOUSE_NAMES.iter().find(|(own, _)| *own == name).map(|(_, ours)| (*ours).to_owned());
    other.or_else(|| FUNCTIONS.iter().any(|known| known.name.eq_ignore_ascii_case(&name)).then_some(name))
}

/// Strips the `If` suffix: `sumIf` is `sum` over the rows that satisfy its last argument. Returns `None` for
/// other names.
fn conditional(name: &str) -> Option<&str> {
    let (base, suffix) = name.split_at_checked(name.len().checked_sub(2)?)?;
    // These operate on values, not on rows.
    let of_values = ["persecond", "percentage"].contains(&base.to_ascii_lowercase().as_str());
    (suffix.eq_ignore_ascii_case("if") && !of_values && known(base).is_some()).then_some(base)
}

/// Whether `expr` contains an aggregate.
pub(super) fn contains_aggregate(expr: &Expr) -> bool {
    match expr {
        Expr::Function(function) => call(function).is_ok_and(|call| {
            known(call.name).is_some()
                || conditional(call.name).is_some()
                || call.arguments.into_iter().any(contains_aggregate)
        }),
        Expr::BinaryOp { left, right, .. } => contains_aggregate(left) || contains_aggregate(right),
        Expr::UnaryOp { expr, .. } | Expr::Nested(expr) => contains_aggregate(expr),
        _ => false,
    }
}

impl Compiler<'_> {
    pub(super) fn aggregate(&mut self, call: &Call<'_>, aliases: bool) -> Result<Output, Error> {
        if let (Some(base), [arguments @ .., condition]) = (conditional(call.name), call.arguments.as_slice())
        {
            let condition = filter::condition(condition, &self.scope())?;
            let outer = self.registry.condition.replace(condition);
            let value = self.aggregate(
                &Call { name: base, arguments: arguments.to_vec(), location: call.location },
                false,
            );
            self.registry.condition = outer;
            return value;
        }
        let function = known(call.name).unwrap_or_default();
        match (function.as_str(), call.arguments.as_slice()) {
            ("count", []) => Ok(self.rows()),
            ("count", [argument]) => self.count(argument),
            ("uniq" | "uniqexact", tags @ [_, ..]) => self.distinct(&function, tags),
            ("any", tags @ [_, ..]) => self.any_value(tags),
            ("topk", [tags @ .., number]) if !tags.is_empty() => self.most_frequent(tags, number),
            ("persecond", [value]) => {
                let value = self.value(value, aliases)?;
                let unit = per_second(&value.unit);
                let seconds = self.seconds();
                Ok(Output::metric(value.sql.divided_by(seconds), &unit))
            }
            ("percentage", [part, whole]) => {
                let (part, whole) = (self.value(part, aliases)?, self.value(whole, aliases)?);
                let share = part.sql.divided_by(whole.sql);
                Ok(Output::metric(Sql::Infix("*", vec![share, Sql::Integer(100)]), "%"))
            }
            ("sum" | "avg" | "aavg" | "max" | "min" | "stddev" | "spread" | "rspread" | "last", [metric]) => {
                if let Some(value) = self.aggregate_non_metric(&function, metric) {
                    return Ok(value);
                }
                let metric = self.metric_argument(metric)?;
                self.measure(&function, metric, call)
            }
            ("percentile" | "apdex" | "histogram", [metric, number]) => {
                let value = self.parameter(number)?;
                self.parametric(&function, metric, number, value)
            }
            ("median", [metric]) => self.parametric("percentile", metric, metric, 0.5),
            _ => Err(invalid_call(call)),
        }
    }

    /// Aggregates numbers and timestamps that are not metrics, as in `max(time)` or
    /// `avg(attribute.db.response.returned_rows)`. Returns `None` for anything else.
    fn aggregate_non_metric(&mut self, function: &str, argument: &Expr) -> Option<Output> {
        let dimension = self.dimension(argument).ok()?;
        let (functions, unit) = match &dimension {
            Dimension::Tag(TagValue::Time) => (&["max", "min"][..], "s"),
            Dimension::Tag(TagValue::Micros { .. }) => (&["max", "min"][..], "us"),
            Dimension::Tag(TagValue::Number { .. }) => (&["max", "min"][..], ""),
            Dimension::Tag(_) => return None,
            Dimension::Attribute(_) => (&["max", "min", "sum", "avg"][..], ""),
        };
        let function = functions.iter().find(|known| **known == function)?;
        let arguments = match dimension {
            Dimension::Tag(value) => vec![tag::parts(value).remove(0), tag::exists(value)],
            Dimension::Attribute(value) => {
                let number = |name, value| Sql::Call(name, vec![value]);
                let is_number = number("isNotNull", number("toFloat64OrNull", value.clone()));
                vec![number("toFloat64OrZero", value), is_number]
            }
        };
        let numbers = Aggregate { function, combinators: "OrNullIf", parameters: vec![], arguments };
        Some(Output::metric(self.registry.aggregate(numbers), unit))
    }

    fn dimension(&self, argument: &Expr) -> Result<Dimension, Error> {
        let (text, location) = (name(argument).unwrap_or_default(), start(argument));
        if tag::find(self.family, &text, location)?.is_none()
            && let Some(attribute) = attribute::find(self.family, &text, location)?
        {
            return Ok(Dimension::Attribute(match attribute {
                Attribute::OfRow(value) => value,
                Attribute::OfResource(attribute) => attribute.displayed_owner().value(&attribute.name),
            }));
        }
        Ok(Dimension::Tag(&self.tag_argument(argument)?.displayed().value))
    }

    fn metric_argument(&self, argument: &Expr) -> Result<TableMetric, Error> {
        let Some(text) = name(argument) else {
            return Err(error_at(argument, "expected a metric name")
                .hint("a function takes a single metric; apply arithmetic to the results"));
        };
        match self.family.metric(&text) {
            Some(metric) => Ok(TableMetric { metric, family: self.family, table: self.table }),
            None => match self.tag_argument(argument) {
                Ok(_) => Err(error_at(argument, format!("{} is a tag, not a metric", clip(&text)))
                    .hint(format!("SHOW METRICS FROM {} lists the metrics", self.family.name))),
                Err(error) => Err(error),
            },
        }
    }

    fn measure(&mut self, function: &str, metric: TableMetric, call: &Call<'_>) -> Result<Output, Error> {
        let unit = metric.metric.unit;
        Ok(match function {
            "sum" => match metric.sum(&mut self.registry) {
                Some(sum) => Output::metric(sum, unit),
                None => {
                    let message = format!("{} is a ratio and cannot be summed", metric.metric.name);
                    return Err(
                        Error::at(call.location, message).hint(format!("use Avg({})", metric.metric.name))
                    );
                }
            },
            "avg" => match metric.mean(&mut self.registry) {
                Some(mean) => Output::metric(mean, unit),
                None => {
                    let seconds = self.seconds();
                    let sum = metric.sum(&mut self.registry).ok_or_else(|| invalid_call(call))?;
                    Output::metric(sum.divided_by(seconds), &per_second(unit))
                }
            },
            "max" => Output::metric(self.extreme("max", metric), unit),
            "min" => Output::metric(self.extreme("min", metric), unit),
            "spread" => {
                let ends = vec![self.extreme("max", metric), self.extreme("min", metric)];
                Output::metric(Sql::Infix("-", ends), unit)
            }
            "rspread" => {
                let (largest, smallest) = (self.extreme("max", metric), self.extreme("min", metric));
                Output::metric(largest.divided_by(smallest), "")
            }
            "last" => Output::metric(self.last(metric), unit),
            "stddev" => Output::metric(self.sampled("stddevPop", "", vec![], metric), unit),
            _ => Output::metric(self.sampled("avg", "", vec![], metric), unit),
        })
    }

    /// Compiles a function with a numeric parameter. `number` is the expression that `value` came from.
    fn parametric(
        &mut self,
        function: &str,
        metric: &Expr,
        number: &Expr,
        value: f64,
    ) -> Result<Output, Error> {
        let histogram_of_sum = match metric {
            Expr::Function(inner) if function == "histogram" => {
                let inner = call(inner)?;
                match (inner.name.to_ascii_lowercase().as_str(), inner.arguments.as_slice()) {
                    // A counter's samples are already per-interval sums.
                    ("sum", [metric]) => Some(*metric),
                    _ => None,
                }
            }
            _ => None,
        };
        let metric_name = histogram_of_sum.unwrap_or(metric);
        let metric = self.metric_argument(metric_name)?;
        match function {
            "percentile" => {
                let level = if value > 1.0 { value / 100.0 } else { value };
                if !(0.0..=1.0).contains(&level) {
                    return Err(error_at(number, "invalid quantile level").hint("from 0 to 1, e.g. 0.95"));
                }
                Ok(Output::metric(self.percentile(metric, level), metric.metric.unit))
            }
            "apdex" => self.apdex(metric_name, metric, value),
            _ => {
                if value.fract() != 0.0 || !(1.0..=BINS_MAX as f64).contains(&value) {
                    return Err(error_at(number, "invalid number of bins")
                        .hint(format!("use an integer up to {BINS_MAX}")));
                }
                let bins = vec![Sql::Integer(value as i128)];
                Ok(Output::metric(self.sampled("histogram", "histogram", bins, metric), ""))
            }
        }
    }

    fn extreme(&mut self, function: &'static str, metric: TableMetric) -> Sql {
        if function == "max"
            && let Some(maximum) = metric.maximum(&mut self.registry)
        {
            return maximum;
        }
        self.sampled(function, "", vec![], metric)
    }

    /// Applies `function` to a metric's samples. `reduced` is its name for arrays, if different.
    pub(super) fn sampled(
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

    fn count(&mut self, argument: &Expr) -> Result<Output, Error> {
        let counts_rows = name(argument).is_some_and(|name| name.eq_ignore_ascii_case("row"))
            || constant(argument, self.clock)?.is_some_and(|literal| literal.number().is_some());
        if !counts_rows {
            return Err(error_at(argument, "Count only counts rows")
                .hint("use Count(row), or Uniq(tag) for distinct values"));
        }
        Ok(self.rows())
    }

    /// The number of rows.
    fn rows(&mut self) -> Output {
        Output::metric(self.registry.aggregate(plain("count", vec![])), "")
    }

    fn distinct(&mut self, function: &str, tags: &[&Expr]) -> Result<Output, Error> {
        let (parts, exists, _) = self.tags(tags)?;
        let mut arguments: Vec<Sql> = parts.into_iter().flatten().collect();
        for tag in tags {
            if let Dimension::Tag(value) = self.dimension(tag)? {
                arguments.extend(tag::host(value));
            }
        }
        arguments.push(exists);
        let function = if function == "uniq" { "uniq" } else { "uniqExact" };
        let uniq = Aggregate { function, combinators: "If", parameters: vec![], arguments };
        Ok(Output::metric(self.registry.aggregate(uniq), ""))
    }

    fn any_value(&mut self, tags: &[&Expr]) -> Result<Output, Error> {
        let (parts, exists, display) = self.tags(tags)?;
        let value = Sql::Call("tuple", parts.into_iter().flatten().collect());
        let any = Aggregate {
            function: "any",
            combinators: "If",
            parameters: vec![],
            arguments: vec![value, exists],
        };
        let any = self.registry.aggregate(any);
        Ok(Output::tag(display(&any)))
    }

    fn most_frequent(&mut self, tags: &[&Expr], number: &Expr) -> Result<Output, Error> {
        let count = self.parameter(number)?;
        if count.fract() != 0.0 || !(1.0..=TOP_MAX as f64).contains(&count) {
            return Err(
                error_at(number, "invalid number of values").hint(format!("use an integer up to {TOP_MAX}"))
            );
        }
        let (parts, exists, display) = self.tags(tags)?;
        let value = Sql::Call("tuple", parts.into_iter().flatten().collect());
        let top = Aggregate {
            function: "topK",
            combinators: "If",
            parameters: vec![Sql::Integer(count as i128)],
            arguments: vec![value, exists],
        };
        let top = self.registry.aggregate(top);
        let one = Sql::Call("toString", vec![display(&Sql::Variable("x"))]);
        let texts = Sql::Call("arrayMap", vec![Sql::Lambda(&["x"], Box::new(one)), top]);
        Ok(Output::tag(Sql::Call("arrayStringConcat", vec![texts, Sql::text(",")])))
    }

    /// Resolves tag arguments. Returns each tag's parts, a condition that a row has at least one of the tags,
    /// and a function that formats a tuple of all parts.
    #[expect(clippy::type_complexity, reason = "only used by three adjacent functions")]
    fn tags(&self, arguments: &[&Expr]) -> Result<(Vec<Vec<Sql>>, Sql, impl Fn(&Sql) -> Sql + use<>), Error> {
        let mut values = vec![];
        for argument in arguments {
            values.push(self.dimension(argument)?);
        }
        let parts: Vec<Vec<Sql>> = values.iter().map(Dimension::parts).collect();
        let exists = Sql::any(values.iter().map(Dimension::exists).collect());
        let widths: Vec<usize> = parts.iter().map(Vec::len).collect();
        let display = move |tuple: &Sql| {
            let mut at = 0;
            let mut texts = vec![];
            for (value, width) in values.iter().zip(&widths) {
                let own: Vec<Sql> =
                    (0..*width).map(|part| tuple.clone().element((at + part) as i128 + 1)).collect();
                texts.push(value.display(&own));
                at += width;
            }
            if texts.len() == 1 {
                return texts.remove(0);
            }
            let texts = texts.into_iter().map(|text| Sql::Call("toString", vec![text])).collect();
            Sql::Call("arrayStringConcat", vec![Sql::Array(texts), Sql::text(" ")])
        };
        Ok((parts, exists, display))
    }

    pub(super) fn parameter(&self, expr: &Expr) -> Result<f64, Error> {
        match constant(expr, self.clock)?.and_then(|literal| literal.number()) {
            Some(number) => Ok(number),
            None => Err(error_at(expr, "expected a number")),
        }
    }
}

fn invalid_call(call: &Call<'_>) -> Error {
    let known = FUNCTIONS.iter().find(|function| function.name.eq_ignore_ascii_case(call.name));
    match known {
        Some(Function { name, arguments, .. }) => {
            let message = format!("{name} does not take {} arguments", call.arguments.len());
            Error::at(call.location, message).hint(format!("use {name}({arguments})"))
        }
        None => {
            let names = FUNCTIONS.iter().map(|function| function.name).chain(["time", "Enum", "node_type"]);
            let hint = nearest(call.name, names, "SHOW METRICS FUNCTIONS lists the functions");
            Error::at(call.location, format!("unknown function {}", clip(call.name))).hint(hint)
        }
    }
}
