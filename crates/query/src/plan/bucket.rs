//! Time buckets: `time(time, N)`, and filling empty buckets.

use metaflow_schema::Table;
use sqlparser::ast::{Expr, Value};

use super::{Compiler, Fill};
use crate::clock::Clock;
use crate::plan::metric::row_seconds;
use crate::render::Sql;
use crate::sql::statement::Select;
use crate::sql::syntax::{Call, Literal, call, constant, error_at, name, strip_parens};
use crate::{ColumnKind, Error};

/// A year exceeds any retention period, and the bound keeps the arithmetic exact.
const SECONDS_MAX: f64 = 366.0 * 86_400.0;
/// Maximum number of filled buckets. A screen can only show a few thousand.
const FILLED_MAX: i128 = 100_000;

/// ClickHouse's fixed-width bucket functions, with their widths in seconds.
const CLICKHOUSE_NAMES: &[(&str, f64)] = &[
    ("tostartofsecond", 1.0),
    ("tostartofminute", 60.0),
    ("tostartoffiveminutes", 300.0),
    ("tostartoftenminutes", 600.0),
    ("tostartoffifteenminutes", 900.0),
    ("tostartofhour", 3_600.0),
];

/// A parsed `time(time, width, window, fill)`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Bucket {
    pub(super) micros: u64,
    /// The value for empty buckets. `None` omits them.
    pub(super) fill: Option<FillValue>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FillValue {
    Zero,
    Null,
}

impl Bucket {
    /// Rounds the width up to a multiple of `table`'s row interval. A bucket boundary inside a row would
    /// over- or undercount.
    pub(super) fn aligned_to_rows(self, table: &Table) -> Self {
        let Some(seconds) = row_seconds(table) else { return self };
        let row = u64::from(seconds) * 1_000_000;
        Self { micros: self.micros.div_ceil(row) * row, ..self }
    }

    /// A note for the client if the bucket width was adjusted.
    pub(super) fn note(self, requested: Self, table: &Table) -> Option<String> {
        let [is, requested] = [self, requested].map(|bucket| bucket.micros as f64 / 1e6);
        let seconds = row_seconds(table).filter(|_| is != requested)?;
        Some(format!(
            "time buckets are {is} s wide instead of {requested} s, because each row of {} aggregates \
             {seconds} s",
            table.name
        ))
    }
}

/// Whether the lowercase `name` is a time bucket function.
pub(super) fn is_function(name: &str) -> bool {
    name == "time" || name == "tostartofinterval" || CLICKHOUSE_NAMES.iter().any(|(known, _)| *known == name)
}

/// Finds the statement's time bucket.
pub(super) fn find_bucket(statement: &Select, clock: &Clock) -> Result<Option<Bucket>, Error> {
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

fn read(expr: &Expr, call: &Call<'_>, clock: &Clock) -> Result<Bucket, Error> {
    let refused = || error_at(expr, "invalid time bucket").hint("use time(time, 60) for 60 s buckets");
    let function = call.name.to_ascii_lowercase();
    let number = |expr| Ok::<_, Error>(constant(expr, clock)?.and_then(|literal| literal.number()));
    let known = CLICKHOUSE_NAMES.iter().find(|(name, _)| *name == function).map(|(_, seconds)| *seconds);
    let (time, seconds, rest) = match (call.arguments.as_slice(), known) {
        ([time], Some(seconds)) => (time, Some(seconds), [].as_slice()),
        ([time, width], None) if function == "tostartofinterval" => match constant(width, clock)? {
            Some(Literal::Interval(interval)) => (time, interval.seconds(), [].as_slice()),
            _ => return Err(refused()),
        },
        ([time, width, rest @ ..], None) if function == "time" => (time, number(width)?, rest),
        _ => return Err(refused()),
    };
    if name(time).is_none_or(|name| name != "time") || rest.len() > 2 {
        return Err(refused());
    }
    let seconds =
        seconds.filter(|seconds| (0.000_001..=SECONDS_MAX).contains(seconds)).ok_or_else(refused)?;
    if let Some(window) = rest.first()
        && number(window)? != Some(1.0)
    {
        return Err(error_at(window, "a window over several buckets is not supported").hint("write 1"));
    }
    let fill = rest.get(1).map_or(Ok(None), |fill| empty(fill, clock))?;
    Ok(Bucket { micros: (seconds * 1e6).round() as u64, fill })
}

fn empty(expr: &Expr, clock: &Clock) -> Result<Option<FillValue>, Error> {
    if matches!(strip_parens(expr), Expr::Value(value) if value.value == Value::Null) {
        return Ok(Some(FillValue::Null));
    }
    let text = match constant(expr, clock)? {
        Some(Literal::Text(text)) => text,
        Some(Literal::Integer(number)) => number.to_string(),
        Some(Literal::Float(number)) => number.to_string(),
        Some(Literal::Day(_) | Literal::Interval(_)) => "?".to_owned(),
        None => name(expr).unwrap_or_default(),
    };
    match text.to_ascii_lowercase().as_str() {
        "" | "none" => Ok(None),
        "0" => Ok(Some(FillValue::Zero)),
        "null" => Ok(Some(FillValue::Null)),
        _ => Err(error_at(expr, "invalid fill value").hint("use 0, null or none")),
    }
}

impl Compiler<'_> {
    /// Plans how empty buckets are filled.
    pub(super) fn fill(&self, statement: &Select) -> Result<Option<Fill>, Error> {
        let (Some(empty), Some(micros)) = (self.fill_with, self.bucket_micros) else { return Ok(None) };
        let bucket = self.outputs.iter().position(|output| output.kind == ColumnKind::Time);
        let Some(output) = bucket.filter(|_| self.grouped) else { return Ok(None) };
        let step = match micros % 1_000_000 {
            0 => Sql::Integer(i128::from(micros / 1_000_000)),
            _ => Sql::Float(micros as f64 / 1e6),
        };
        let range = match (self.range.lower, micros % 1_000_000) {
            (Some(lower), 0) => {
                let (width, interval) =
                    ((micros / 1_000_000) as i64, i64::from(self.table.interval.unwrap_or(1)));
                // A row's timestamp is the start of its interval, so a row that starts before the bound is
                // excluded.
                let first = (lower + interval - 1).div_euclid(interval) * interval;
                let end = self.range.upper.unwrap_or_else(|| i64::from(self.clock.now_seconds)) + 1;
                Some((first.div_euclid(width) * width, end))
            }
            _ => None,
        };
        if let Some((from, to)) = range
            && i128::from(to - from) * 1_000_000 / i128::from(micros) > FILLED_MAX
        {
            let expr = &statement.items[output].expr;
            return Err(error_at(expr, format!("more than {FILLED_MAX} buckets"))
                .hint("use wider buckets or a shorter time range"));
        }
        Ok(Some(Fill { output, step, range, null: empty == FillValue::Null }))
    }
}
