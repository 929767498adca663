//! Lowers aggregate and window functions.
//!
//! An aggregate of a table's own metric or tag has MetaFlow's meaning: `Avg(request)` is a rate, and
//! `Uniq(pod)` compares IDs. An aggregate of anything else is ClickHouse's function.

use metaflow_schema::catalog::{LogicalTable, Lookup, TagValue};
use sqlparser::ast::{self, NamedWindowExpr, WindowFrameBound, WindowFrameUnits, WindowType};

use super::{
    Clause, Lowerer,
    expr::{Term, scalar, values},
    function::{Call, invalid_call},
};
use crate::{
    error::{Error, Position, clip},
    functions::{self, AGGREGATES, WINDOWS},
    plan::is_text,
    selection::{
        Aggregate, Expr, ExprKind, Literal, Name, Predicate,
        call::{Aggregation, Callee, Frame, Window},
    },
    sql::{
        constant::Constant,
        syntax::{error_at, identifier, strip_parens, unsupported},
    },
};

/// A function as listed by `SHOW METRICS FUNCTIONS`.
#[derive(Debug)]
pub(in crate::sql) struct Function {
    pub(in crate::sql) name: &'static str,
    pub(in crate::sql) arguments: &'static str,
    pub(in crate::sql) doc: &'static str,
}

/// MetaFlow's own aggregate functions.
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
    Function { name: "CountUpTo", arguments: "latency, limit", doc: "number of responses up to the limit" },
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
const CLICKHOUSE_NAMES: &[(&str, &str)] = &[
    ("quantile", "percentile"),
    ("quantileexact", "percentile"),
    ("quantiletdigest", "percentile"),
    ("quantiles", "percentiles"),
    ("quantilesexact", "percentiles"),
    ("quantilestdigest", "percentiles"),
    ("stddevpop", "stddev"),
];
/// The ClickHouse functions that stand in for these on other values.
const EQUIVALENTS: &[(&str, &str)] =
    &[("aavg", "avg"), ("stddev", "stddevPop"), ("percentile", "quantileExact")];

/// More levels than this describe a distribution, which `Histogram` does better.
const LEVELS_MAX: usize = 16;

/// An aggregate call with its parts lowered.
struct Parts {
    /// In lowercase, without `If`.
    name: String,
    arguments: Vec<Expr>,
    /// Constants such as a quantile's level.
    parameters: Vec<Term>,
    filter: Option<Predicate>,
    position: Position,
}

impl Lowerer<'_> {
    /// Lowers the call if it is one of an aggregate or window function.
    pub(super) fn aggregate(self, call: &Call<'_>) -> Result<Option<Expr>, Error> {
        let (name, at) = (call.name.to_ascii_lowercase(), call.position);
        let conditional = name.strip_suffix("if").filter(|base| is_aggregate(base));
        let window_only = functions::Function::find(WINDOWS, &name);
        if conditional.is_none() && window_only.is_none() && !is_aggregate(&name) {
            return Ok(None);
        }
        if self.clause == Clause::Rows {
            return Err(Error::at(at, format!("{} is not allowed here", clip(&call.name))).hint(
                "conditions on aggregates belong in HAVING; to aggregate or group by one, use a subquery",
            ));
        }
        let parts = self.parts(call, conditional.unwrap_or(&name), conditional.is_some())?;
        let value = match (call.over, self.table()) {
            (Some(over), _) => parts.clickhouse(Some(self.window(over, at)?))?,
            (None, _) if window_only.is_some() => {
                return Err(Error::at(at, format!("{} requires OVER", clip(&call.name)))
                    .hint("e.g. row_number() OVER (PARTITION BY pod ORDER BY time)"));
            }
            (None, Some(family)) if parts.is_own(family) => parts.own(self)?,
            (None, _) => parts.clickhouse(None)?,
        };
        Ok(Some(value))
    }

    fn parts(self, call: &Call<'_>, name: &str, is_conditional: bool) -> Result<Parts, Error> {
        // A window function runs after grouping, so its arguments may be aggregates.
        let rows = if call.over.is_some() { self } else { Self { clause: Clause::Rows, ..self } };
        let mut arguments = call.arguments.clone();
        let mut conditions = Vec::from_iter(call.filter);
        if is_conditional {
            conditions.push(arguments.pop().ok_or_else(|| {
                Error::at(call.position, "expected a condition").hint("e.g. countIf(response_code >= 500)")
            })?);
        }
        let mut parameters = call.parameters.clone();
        match (name, arguments.as_mut_slice()) {
            ("count", [only]) if is_row(only) => arguments.clear(),
            ("histogram", [metric, ..]) if self.table().is_some() => *metric = without_sum(metric),
            _ => {}
        }
        // `Percentile(rrt, 0.9)` is `quantile(0.9)(rrt)`.
        let has_last = matches!(
            name,
            "percentile" | "quantile" | "quantileexact" | "apdex" | "countupto" | "histogram" | "topk"
        );
        if has_last && parameters.is_empty() && arguments.len() > 1 {
            parameters.extend(arguments.pop());
        }
        let mut conditions = conditions.iter().map(|it| rows.predicate(it)).collect::<Result<Vec<_>, _>>()?;
        let mut arguments = values(rows.terms(arguments)?)?;
        let name = if call.is_distinct { "uniqexact" } else { name };
        if name == "count" && arguments.len() == 1 {
            conditions.extend(arguments.pop().filter(|value| !value.is_literal()).map(Predicate::Exists));
        }
        let filter = if conditions.len() > 1 { Some(Predicate::All(conditions)) } else { conditions.pop() };
        let parameters = self.terms(parameters)?;
        Ok(Parts { name: name.to_owned(), arguments, parameters, filter, position: call.position })
    }

    fn window(self, over: &WindowType, at: Position) -> Result<Window, Error> {
        let spec = match over {
            WindowType::WindowSpec(spec) => spec,
            WindowType::NamedWindow(name) => match self.windows.iter().find(|it| it.0.value == name.value) {
                Some(ast::NamedWindowDefinition(_, NamedWindowExpr::WindowSpec(spec))) => spec,
                _ => {
                    return Err(Error::at(name.span, format!("unknown window {}", clip(&name.value)))
                        .hint("define it with WINDOW name AS (PARTITION BY ... ORDER BY ...)"));
                }
            },
        };
        let ast::WindowSpec { window_name, partition_by, order_by, window_frame } = spec;
        if window_name.is_some() || order_by.iter().any(|order| order.with_fill.is_some()) {
            return Err(unsupported(at, "this window", "use PARTITION BY, ORDER BY, and ROWS or RANGE"));
        }
        let bound = |bound: &WindowFrameBound| {
            let offset = |expr| self.count(expr).map(|offset| offset as i64);
            match bound {
                WindowFrameBound::CurrentRow => Ok(Some(0)),
                WindowFrameBound::Preceding(rows) => {
                    Ok(rows.as_deref().map(offset).transpose()?.map(|it| -it))
                }
                WindowFrameBound::Following(rows) => rows.as_deref().map(offset).transpose(),
            }
        };
        let frame = match window_frame {
            None => None,
            Some(ast::WindowFrame { units, start_bound, end_bound }) => {
                let end_bound = end_bound.as_ref().unwrap_or(&WindowFrameBound::CurrentRow);
                if matches!(start_bound, WindowFrameBound::Following(None))
                    || matches!(end_bound, WindowFrameBound::Preceding(None))
                {
                    return Err(Error::at(at, "the frame ends before it starts").hint("swap its bounds"));
                }
                let is_rows = *units == WindowFrameUnits::Rows;
                Some(Frame { is_rows, start: bound(start_bound)?, end: bound(end_bound)? })
            }
        };
        let order_by = order_by.iter().map(|order| super::select::sort(order, self.value(&order.expr)?));
        let order_by = order_by.collect::<Result<_, _>>()?;
        Ok(Window { partition_by: values(self.terms(partition_by)?)?, order_by, frame })
    }

    /// A constant number of rows, which fits `i64`.
    pub(super) fn count(self, expr: &ast::Expr) -> Result<u64, Error> {
        match self.term(expr)?.constant() {
            Some(Constant::Integer(count)) if *count >= 0 => Ok((*count).min(i64::MAX.into()) as u64),
            _ => Err(error_at(expr, "expected a non-negative integer").hint("use a literal, e.g. 10")),
        }
    }
}

impl Parts {
    fn own_name(&self) -> &str {
        CLICKHOUSE_NAMES.iter().find(|(name, _)| *name == self.name).map_or(&self.name, |(_, own)| own)
    }

    /// Whether MetaFlow's function applies. It also gets the mistakes that it has better errors for.
    fn is_own(&self, family: &'static LogicalTable) -> bool {
        let Some(names) = self.arguments.iter().map(Expr::as_field).collect::<Option<Vec<_>>>() else {
            return false;
        };
        let tag = names.first().and_then(|name| match family.tag(&name.text) {
            Lookup::One(tag) | Lookup::Either(_, tag) => Some(&tag.value),
            Lookup::ClientOfOneSided | Lookup::Unknown => None,
        });
        match self.own_name() {
            "count" => true,
            "uniq" | "uniqexact" | "any" | "topk" => names.iter().all(|it| family.metric(&it.text).is_none()),
            "min" | "max" => tag.is_none_or(|tag| {
                matches!(tag, TagValue::Number { .. } | TagValue::Time | TagValue::Micros { .. })
            }),
            name => (name == "percentiles" || is_own_function(name)) && tag.is_none_or(is_text),
        }
    }

    fn own(self, lowerer: Lowerer<'_>) -> Result<Expr, Error> {
        let names: Vec<Name> = self.arguments.iter().filter_map(Expr::as_field).collect();
        let numbers = self.parameters.iter().map(number).collect::<Result<Vec<_>, _>>()?;
        let (at, filter) = (self.position, self.filter.clone().map(Box::new));
        let call =
            |aggregate| Expr { kind: ExprKind::Aggregate(Box::new(aggregate), filter.clone()), position: at };
        let quantile = |metric: &Name, level: f64| Aggregate::Quantile {
            metric: metric.clone(),
            level: fraction(level),
        };
        // The cast saturates, and the planner checks the range.
        let size = |number: f64| if number.fract() == 0.0 { number as u32 } else { 0 };
        Ok(call(match (self.own_name(), names.as_slice(), numbers.as_slice()) {
            ("count", [], []) => Aggregate::Count,
            ("sum", [metric], []) => Aggregate::Sum(metric.clone()),
            ("avg", [metric], []) => Aggregate::Avg(metric.clone()),
            ("aavg", [metric], []) => Aggregate::Mean(metric.clone()),
            ("max", [metric], []) => Aggregate::Max(metric.clone()),
            ("min", [metric], []) => Aggregate::Min(metric.clone()),
            ("stddev", [metric], []) => Aggregate::Stddev(metric.clone()),
            ("spread", [metric], []) => Aggregate::Spread(metric.clone()),
            ("rspread", [metric], []) => Aggregate::RelativeSpread(metric.clone()),
            ("last", [metric], []) => Aggregate::Last(metric.clone()),
            ("median", [metric], []) => quantile(metric, 0.5),
            ("percentile", [metric], []) if self.name != "percentile" => quantile(metric, 0.5),
            ("percentile", [metric], [level]) => quantile(metric, *level),
            ("percentiles", [metric], [_, ..]) if numbers.len() <= LEVELS_MAX => {
                // Each level copies the filter, whose size is at most that of the query so far.
                let copied = if filter.is_some() { lowerer.context.nodes.get() } else { 0 };
                lowerer.context.charge(copied * numbers.len(), metric.text.len() * numbers.len(), at)?;
                return Ok(scalar(
                    "array",
                    numbers.iter().map(|it| call(quantile(metric, *it))).collect(),
                    at,
                ));
            }
            ("countupto", [metric], [limit]) => {
                Aggregate::CountUpTo { metric: metric.clone(), limit: *limit }
            }
            ("apdex", [metric], [threshold]) => {
                Aggregate::Apdex { metric: metric.clone(), threshold: *threshold }
            }
            ("histogram", [metric], [bins]) => {
                Aggregate::Histogram { metric: metric.clone(), bins: size(*bins) }
            }
            ("uniq", [_, ..], []) => Aggregate::Distinct { tags: names, exact: false },
            ("uniqexact", [_, ..], []) => Aggregate::Distinct { tags: names, exact: true },
            ("any", [_, ..], []) => Aggregate::Any(names),
            ("topk", [_, ..], []) => Aggregate::TopK { tags: names, count: 10 },
            ("topk", [_, ..], [count]) => Aggregate::TopK { tags: names, count: size(*count) },
            ("percentiles", ..) => {
                return Err(Error::at(at, format!("expected 1 to {LEVELS_MAX} levels and one metric"))
                    .hint("e.g. quantiles(0.5, 0.99)(rrt)"));
            }
            (name, ..) => return Err(invalid_call(name, names.len() + numbers.len(), at)),
        }))
    }

    fn clickhouse(self, window: Option<Window>) -> Result<Expr, Error> {
        let Self { name, mut arguments, parameters, filter, position } = self;
        let known =
            EQUIVALENTS.iter().find(|(own, _)| *own == name).map_or(name.as_str(), |(_, other)| other);
        let Some(function) =
            [AGGREGATES, WINDOWS].into_iter().find_map(|it| functions::Function::find(it, known))
        else {
            return Err(Error::at(position, format!("{name} requires a metric of a table"))
                .hint("apply it to a metric's name in the SELECT that reads the table"));
        };
        let parameter = |term: &Term| match number(term)? {
            level if name == "percentile" => Ok(Literal::Float(fraction(level))),
            number if !(0.0..=f64::from(Aggregate::SIZE_MAX)).contains(&number) => {
                Err(Error::at(term.position(), "invalid parameter")
                    .hint(format!("use a number from 0 to {}", Aggregate::SIZE_MAX)))
            }
            number if number.fract() == 0.0 => Ok(Literal::Integer(number as i128)),
            number => Ok(Literal::Float(number)),
        };
        let parameters = parameters.iter().map(parameter).collect::<Result<_, _>>()?;
        let is_conditional = filter.is_some();
        arguments.extend(filter.map(|filter| Callee::Condition(filter).with(vec![], position)));
        Ok(Callee::Aggregate(Aggregation { function, parameters, is_conditional, window })
            .with(arguments, position))
    }
}

fn is_aggregate(name: &str) -> bool {
    is_own_function(name) || functions::Function::find(AGGREGATES, name).is_some()
}

fn is_own_function(name: &str) -> bool {
    // These two operate on values, not on rows.
    !["persecond", "percentage"].contains(&name)
        && FUNCTIONS.iter().any(|it| it.name.eq_ignore_ascii_case(name))
}

/// Whether this is the argument of DeepFlow's `Count(row)`.
fn is_row(expr: &ast::Expr) -> bool {
    matches!(identifier(expr), Some([word]) if word.value.eq_ignore_ascii_case("row"))
}

/// Unwraps `Sum(metric)`, because a counter's samples are already per-interval sums.
fn without_sum(expr: &ast::Expr) -> &ast::Expr {
    let ast::Expr::Function(function) = strip_parens(expr) else { return expr };
    match Call::new(function) {
        Ok(Call { name, parameters, arguments, filter: None, over: None, .. })
            if name.eq_ignore_ascii_case("sum") && parameters.is_empty() && arguments.len() == 1 =>
        {
            arguments[0]
        }
        _ => expr,
    }
}

fn number(term: &Term) -> Result<f64, Error> {
    term.constant().and_then(Constant::number).ok_or_else(|| Error::at(term.position(), "expected a number"))
}

/// A quantile's level, which may be given in percent.
fn fraction(level: f64) -> f64 {
    if level > 1.0 { level / 100.0 } else { level }
}
