//! Lowers time bucket functions, such as `time(time, 60, 1, 0)`, to a step.

use std::time::Duration;

use sqlparser::ast::{Expr, Value};

use crate::{
    Error,
    clock::Clock,
    selection::{Fill, Step},
    sql::{
        statement::Select,
        syntax::{Call, Constant, call, constant, error_at, name, strip_parens},
    },
};

/// ClickHouse's fixed-width bucket functions, with their widths in seconds.
const CLICKHOUSE_NAMES: &[(&str, f64)] = &[
    ("tostartofsecond", 1.0),
    ("tostartofminute", 60.0),
    ("tostartoffiveminutes", 300.0),
    ("tostartoftenminutes", 600.0),
    ("tostartoffifteenminutes", 900.0),
    ("tostartofhour", 3_600.0),
];

/// Whether the lowercase `name` is a time bucket function.
pub(super) fn is_function(name: &str) -> bool {
    name == "time" || name == "tostartofinterval" || CLICKHOUSE_NAMES.iter().any(|(known, _)| *known == name)
}

/// Finds the statement's time bucket.
pub(super) fn find_step(statement: &Select, clock: &Clock) -> Result<Option<Step>, Error> {
    let mut found = None;
    for expr in statement.items.iter().map(|item| &item.expr).chain(&statement.group) {
        let Expr::Function(function) = expr else { continue };
        let call = call(function)?;
        if !is_function(&call.name.to_ascii_lowercase()) {
            continue;
        }
        let bucket = read(expr, &call, clock)?;
        if found.is_some_and(|other| other != bucket) {
            return Err(error_at(expr, "conflicting time buckets")
                .hint("a query can only have one bucket definition"));
        }
        found = Some(bucket);
    }
    Ok(found)
}

fn read(expr: &Expr, call: &Call<'_>, clock: &Clock) -> Result<Step, Error> {
    let refused = || error_at(expr, "invalid time bucket").hint("use time(time, 60) for 60 s buckets");
    let function = call.name.to_ascii_lowercase();
    let number = |expr| Ok::<_, Error>(constant(expr, clock)?.and_then(|literal| literal.number()));
    let known = CLICKHOUSE_NAMES.iter().find(|(name, _)| *name == function).map(|(_, seconds)| *seconds);
    let (time, seconds, rest) = match (call.arguments.as_slice(), known) {
        ([time], Some(seconds)) => (time, Some(seconds), [].as_slice()),
        ([time, width], None) if function == "tostartofinterval" => match constant(width, clock)? {
            Some(Constant::Interval(interval)) => (time, interval.seconds(), [].as_slice()),
            _ => return Err(refused()),
        },
        ([time, width, rest @ ..], None) if function == "time" => (time, number(width)?, rest),
        _ => return Err(refused()),
    };
    if name(time).is_none_or(|name| name != "time") || rest.len() > 2 {
        return Err(refused());
    }
    let seconds = seconds
        .filter(|seconds| (0.000_001..=Step::WIDTH_MAX.as_secs_f64()).contains(seconds))
        .ok_or_else(refused)?;
    if let Some(window) = rest.first()
        && number(window)? != Some(1.0)
    {
        return Err(error_at(window, "a window over several buckets is not supported").hint("write 1"));
    }
    let fill = rest.get(1).map_or(Ok(None), |fill| fill_value(fill, clock))?;
    Ok(Step { width: Duration::from_micros((seconds * 1e6).round() as u64), fill })
}

fn fill_value(expr: &Expr, clock: &Clock) -> Result<Option<Fill>, Error> {
    if matches!(strip_parens(expr), Expr::Value(value) if value.value == Value::Null) {
        return Ok(Some(Fill::Null));
    }
    let text = match constant(expr, clock)? {
        Some(Constant::Text(text)) => text,
        Some(Constant::Integer(number)) => number.to_string(),
        Some(Constant::Float(number)) => number.to_string(),
        Some(Constant::Day(_) | Constant::Interval(_)) => "?".to_owned(),
        None => name(expr).unwrap_or_default(),
    };
    match text.to_ascii_lowercase().as_str() {
        "" | "none" => Ok(None),
        "0" => Ok(Some(Fill::Zero)),
        "null" => Ok(Some(Fill::Null)),
        _ => Err(error_at(expr, "invalid fill value").hint("use 0, null or none")),
    }
}
