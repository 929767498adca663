//! Lowers function calls: their names, alternative spellings and arguments.

use sqlparser::ast::Expr;

use super::{Clause, Lowerer, bucket};
use crate::{
    Error,
    error::{clip, nearest},
    selection::{Aggregate, ExprKind, Name, Scalar},
    sql::syntax::{Call, call, constant, error_at, name, start},
};

/// A function as listed by `SHOW METRICS FUNCTIONS`.
#[derive(Debug)]
pub(in crate::sql) struct Function {
    pub(in crate::sql) name: &'static str,
    pub(in crate::sql) arguments: &'static str,
    pub(in crate::sql) doc: &'static str,
}

/// All aggregate functions.
pub(in crate::sql) const FUNCTIONS: &[Function] = &[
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

impl Lowerer<'_> {
    pub(super) fn function(self, call: &Call<'_>) -> Result<ExprKind, Error> {
        let value = |expr| self.value(expr).map(Box::new);
        Ok(match (call.name.to_ascii_lowercase().as_str(), call.arguments.as_slice()) {
            ("enum", [tag]) if self.clause == Clause::Rows => ExprKind::EnumName(value(tag)?),
            ("enum", [tag]) => {
                ExprKind::EnumName(Box::new(Self { clause: Clause::Select, ..self }.value(tag)?))
            }
            _ if self.clause == Clause::Rows => {
                return Err(Error::at(
                    call.location,
                    format!("{} is not supported in WHERE", clip(call.name)),
                )
                .hint(
                    "compare the tag or metric directly, e.g. time >= '2026-01-02', pod ILIKE 'web%'; \
                     conditions on aggregates belong in HAVING",
                ));
            }
            (name, _) if bucket::is_function(name) && self.has_step => ExprKind::Bucket,
            (name, _) if bucket::is_function(name) => {
                return Err(Error::at(call.location, "a time bucket cannot be nested in another expression")
                    .hint("select time(time, N) on its own"));
            }
            ("node_type", [tag]) => ExprKind::NodeType(tag_name(tag)?),
            ("icon_id", [tag]) => ExprKind::IconId(tag_name(tag)?),
            ("round", [number]) => ExprKind::Scalar(Scalar::Round { digits: None }, value(number)?),
            ("round", [number, digits]) => ExprKind::Scalar(
                Scalar::Round { digits: Some(self.parameter(digits)? as i8) },
                value(number)?,
            ),
            ("floor", [number]) => ExprKind::Scalar(Scalar::Floor, value(number)?),
            ("ceil", [number]) => ExprKind::Scalar(Scalar::Ceil, value(number)?),
            ("abs", [number]) => ExprKind::Scalar(Scalar::Abs, value(number)?),
            ("persecond", [number]) => ExprKind::PerSecond(value(number)?),
            ("percentage", [part, whole]) => ExprKind::Percentage(value(part)?, value(whole)?),
            (_, arguments) => match (conditional(call.name), arguments) {
                (Some(name), [arguments @ .., condition]) => {
                    let filter = Self { clause: Clause::Rows, ..self }.predicate(condition)?;
                    let call = Call { name, arguments: arguments.to_vec(), location: call.location };
                    ExprKind::Aggregate(Box::new(self.aggregate(&call)?), Some(Box::new(filter)))
                }
                _ => ExprKind::Aggregate(Box::new(self.aggregate(call)?), None),
            },
        })
    }

    fn aggregate(self, call: &Call<'_>) -> Result<Aggregate, Error> {
        let names = |tags: &[&Expr]| tags.iter().map(|tag| tag_name(tag)).collect::<Result<Vec<_>, _>>();
        Ok(match (known(call.name).unwrap_or_default().as_str(), call.arguments.as_slice()) {
            ("count", []) => Aggregate::Count,
            ("count", [argument]) => self.count(argument)?,
            ("sum", [metric]) => Aggregate::Sum(metric_name(metric)?),
            ("avg", [metric]) => Aggregate::Avg(metric_name(metric)?),
            ("aavg", [metric]) => Aggregate::Mean(metric_name(metric)?),
            ("max", [metric]) => Aggregate::Max(metric_name(metric)?),
            ("min", [metric]) => Aggregate::Min(metric_name(metric)?),
            ("stddev", [metric]) => Aggregate::Stddev(metric_name(metric)?),
            ("spread", [metric]) => Aggregate::Spread(metric_name(metric)?),
            ("rspread", [metric]) => Aggregate::RelativeSpread(metric_name(metric)?),
            ("last", [metric]) => Aggregate::Last(metric_name(metric)?),
            ("median", [metric]) => Aggregate::Quantile { metric: metric_name(metric)?, level: 0.5 },
            ("percentile", [metric, level]) => {
                let level = self.parameter(level)?;
                let level = if level > 1.0 { level / 100.0 } else { level };
                Aggregate::Quantile { metric: metric_name(metric)?, level }
            }
            ("apdex", [metric, threshold]) => {
                Aggregate::Apdex { metric: metric_name(metric)?, threshold: self.parameter(threshold)? }
            }
            ("histogram", [metric, bins]) => {
                Aggregate::Histogram { metric: metric_name(without_sum(metric)?)?, bins: self.size(bins)? }
            }
            ("uniq", tags @ [_, ..]) => Aggregate::Distinct { tags: names(tags)?, exact: false },
            ("uniqexact", tags @ [_, ..]) => Aggregate::Distinct { tags: names(tags)?, exact: true },
            ("any", tags @ [_, ..]) => Aggregate::Any(names(tags)?),
            ("topk", [tags @ .., count]) if !tags.is_empty() => {
                Aggregate::TopK { tags: names(tags)?, count: self.size(count)? }
            }
            _ => return Err(invalid_call(call)),
        })
    }

    fn count(self, argument: &Expr) -> Result<Aggregate, Error> {
        let counts_rows = name(argument).is_some_and(|name| name.eq_ignore_ascii_case("row"))
            || constant(argument, self.clock)?.is_some_and(|constant| constant.number().is_some());
        if !counts_rows {
            return Err(error_at(argument, "Count only counts rows")
                .hint("use Count(row), or Uniq(tag) for distinct values"));
        }
        Ok(Aggregate::Count)
    }

    fn parameter(self, expr: &Expr) -> Result<f64, Error> {
        let number = constant(expr, self.clock)?.and_then(|constant| constant.number());
        number.ok_or_else(|| error_at(expr, "expected a number"))
    }

    /// A number of bins or values. The cast saturates, and the planner checks the range.
    fn size(self, expr: &Expr) -> Result<u32, Error> {
        let number = self.parameter(expr)?;
        if number.fract() == 0.0 { Ok(number as u32) } else { Err(error_at(expr, "expected an integer")) }
    }
}

fn tag_name(expr: &Expr) -> Result<Name, Error> {
    let text = name(expr).ok_or_else(|| error_at(expr, "expected a tag name"))?;
    Ok(Name { text, position: start(expr) })
}

fn metric_name(expr: &Expr) -> Result<Name, Error> {
    tag_name(expr).map_err(|_| {
        error_at(expr, "expected a metric name")
            .hint("a function takes a single metric; apply arithmetic to the results")
    })
}

/// Unwraps `Sum(metric)`, because a counter's samples are already per-interval sums.
fn without_sum(expr: &Expr) -> Result<&Expr, Error> {
    let Expr::Function(function) = expr else { return Ok(expr) };
    let call = call(function)?;
    match call.arguments.as_slice() {
        [metric] if call.name.eq_ignore_ascii_case("sum") => Ok(metric),
        _ => Ok(expr),
    }
}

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
