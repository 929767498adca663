//! Compiles the expressions that mean the same on a table's rows and on a subquery's: arithmetic, scalar
//! functions and comparisons of computed values.
//!
//! Timestamps are numbers, so that they look the same however they were computed. A date function gets its
//! argument converted to the caller's time zone, and a timestamp that it returns is converted back.

use metaflow_schema::catalog::TagValue;

use super::{
    bucket,
    budget::Budget,
    filter::{Comparison, Subjects, has_plain_names, operator_symbol},
    tag,
    value::{self, unknown_column},
};
use crate::{
    clock::{Clock, is_timezone},
    column::ColumnKind,
    error::{Error, Position},
    functions::{Function, Multiplier, SCALARS, Signature},
    render::{Sql, derived::VARIABLES, select::Output},
    selection::{
        Expr, ExprKind, Literal, Relation,
        call::{Call, Callee},
    },
};

/// The limit of a [`Multiplier`], in bytes. ClickHouse cannot interrupt a call, and searching a megabyte for
/// this many takes up to a second.
const MULTIPLIER_MAX: u16 = 1_024;

/// A context in which expressions are evaluated.
pub(super) trait Values: Subjects {
    fn clock(&self) -> &Clock;

    fn budget(&self) -> &Budget;

    /// Compiles a name, an aggregate, or anything else whose meaning depends on the context.
    fn leaf(&mut self, expr: &Expr) -> Result<Output, Error>;

    fn compute(&mut self, expr: &Expr) -> Result<Output, Error> {
        match &expr.kind {
            ExprKind::Literal(literal) => value::literal(literal, expr.position),
            ExprKind::Column(index) => Err(unknown_column(*index, expr.position)),
            ExprKind::Negate(inner) => Ok(self.number(inner)?.negated()),
            ExprKind::Scalar(function, inner) => Ok(self.number(inner)?.scalar(*function)),
            ExprKind::Arithmetic(left, operator, right) => {
                Ok(self.number(left)?.arithmetic(*operator, self.number(right)?))
            }
            ExprKind::Percentage(part, whole) => Ok(self.number(part)?.percentage(self.number(whole)?)),
            ExprKind::EnumName(inner) => Ok(match self.compute(inner)? {
                Output { sql, tag: Some(TagValue::Enum { values, .. }), .. } => {
                    let sql = tag::enum_name(sql, values);
                    self.budget().charge(&sql, expr.position)?;
                    Output::tag(sql)
                }
                other => other,
            }),
            ExprKind::Call(call) if !matches!(call.callee, Callee::Aggregate(_) | Callee::Input { .. }) => {
                self.call(call, expr.position)
            }
            _ => {
                let output = self.leaf(expr)?;
                self.budget().charge(&output.sql, expr.position)?;
                Ok(output)
            }
        }
    }

    fn number(&mut self, expr: &Expr) -> Result<Output, Error> {
        self.compute(expr)?.numeric(expr.position)
    }

    fn arguments(&mut self, call: &Call) -> Result<Vec<Output>, Error> {
        call.arguments.iter().map(|argument| self.compute(argument)).collect()
    }

    fn call(&mut self, call: &Call, at: Position) -> Result<Output, Error> {
        let mut arguments = self.arguments(call)?;
        if let Callee::Scalar(function) = call.callee {
            return scalar(function, arguments, self.clock(), self.budget(), at);
        }
        let output = match (&call.callee, arguments.pop()) {
            (Callee::Condition(predicate), _) => {
                Output::metric(Sql::Call("toUInt8", vec![self.condition(predicate)?]), "")
            }
            (Callee::HasKey, Some(Output { sql: Sql::Call("arrayElement", operands), .. })) => {
                Output::metric(Sql::Call("mapContains", operands), "")
            }
            (Callee::Bucket(step), Some(time)) => bucket::of_value(*step, time, self.clock(), at)?,
            (Callee::Mask(bits), Some(address)) => {
                let sql = tag::masked(address.sql, *bits);
                self.budget().charge(&sql, at)?;
                Output::tag(sql)
            }
            (Callee::Lambda(variables), Some(body)) => {
                Output::tag(Sql::Lambda(&VARIABLES[variables.clone()], Box::new(body.sql)))
            }
            (Callee::Variable(index), _) => Output::tag(Sql::Variable(VARIABLES[*index])),
            (Callee::Subquery(query), _) => match query.columns.as_slice() {
                [column] => Output { sql: query.value(), ..column.clone() },
                _ => Output::tag(query.value()),
            },
            (Callee::In(query), Some(subject)) => Output::metric(query.contains(subject.sql), ""),
            (Callee::Exists(query), _) => Output::metric(query.exists(), ""),
            _ => Output::tag(Sql::Computed("NULL")),
        };
        if matches!(call.callee, Callee::Subquery(_) | Callee::In(_) | Callee::Exists(_)) {
            self.budget().charge(&output.sql, at)?;
        }
        Ok(output)
    }

    /// See [`crate::selection::Predicate::Holds`].
    fn is_true(&mut self, expr: &Expr) -> Result<Sql, Error> {
        let value = self.compute(expr)?;
        if value.is_text() {
            return Err(Error::at(expr.position, "expected a condition")
                .hint("use exist(tag), or compare with a value"));
        }
        Ok(match expr.callee() {
            // ClickHouse can only use an index for these if they stand alone.
            Some(
                Callee::In(_) | Callee::HasKey | Callee::Scalar(Function { signature: Signature::Truth, .. }),
            ) => value.sql,
            _ => value.sql.not_equals(Sql::Integer(0)),
        })
    }

    /// Compares a value as it is displayed, rather than by ID.
    fn compare_values(&mut self, subject: &Expr, relations: &[Relation]) -> Result<Sql, Error> {
        let value = self.compute(subject)?;
        let mut conditions = Vec::with_capacity(relations.len());
        for relation in relations {
            if relation.values.iter().all(Expr::is_literal) {
                let comparison = Comparison::new(relation, self.clock(), self.budget())?;
                let is_column = matches!(subject.callee(), Some(Callee::Input { .. }));
                conditions.push(match value.tag {
                    Some(tag) if is_column && has_plain_names(tag, relation) => {
                        comparison.on_display_name(&value.sql)?
                    }
                    _ => value.compare(&comparison, self.clock())?,
                });
                continue;
            }
            if relation.operator.is_pattern() {
                return Err(Error::at(subject.position, "a pattern must be a string literal")
                    .hint("use startsWith, endsWith or position to search for a computed string"));
            }
            let mut alternatives = Vec::with_capacity(relation.values.len());
            for expr in &relation.values {
                self.budget().charge(&value.sql, expr.position)?;
                let operands = comparable([value.clone(), self.compute(expr)?], self.clock());
                alternatives.push(Sql::Infix(operator_symbol(relation.operator), operands));
            }
            conditions.push(Sql::any(alternatives));
        }
        Ok(Sql::all(conditions))
    }

    /// A missing tag is an empty string or 0; any other missing value is null.
    fn is_set(&mut self, subject: &Expr) -> Result<Sql, Error> {
        let value = self.compute(subject)?;
        Ok(match value.tag {
            _ if value.is_text() => value.sql.not_equals(Sql::text("")),
            Some(TagValue::Enum { values, .. }) if values.iter().any(|it| it.value == 0) => Sql::Integer(1),
            Some(_) => value.sql.not_equals(Sql::Integer(0)),
            None => Sql::Call("isNotNull", vec![value.sql]),
        })
    }
}

/// How a value represents a point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TimeUnit {
    Seconds,
    Micros,
    Date,
}

impl Output {
    pub(super) fn time(sql: Sql) -> Self {
        Self { unit: "s".to_owned(), kind: ColumnKind::Time, ..Self::tag(sql) }
    }

    pub(super) fn time_unit(&self) -> Option<TimeUnit> {
        match (self.kind, self.tag) {
            (_, Some(TagValue::Micros { .. })) => Some(TimeUnit::Micros),
            (ColumnKind::Time, _) | (_, Some(TagValue::Time)) => Some(TimeUnit::Seconds),
            _ => self.is_date.then_some(TimeUnit::Date),
        }
    }

    /// The value as ClickHouse's `DateTime` or `DateTime64` in this zone.
    pub(super) fn date_time(self, zone: &str) -> Sql {
        let (function, value) = match self.time_unit() {
            Some(TimeUnit::Micros) => ("fromUnixTimestamp64Micro", Sql::Call("toInt64", vec![self.sql])),
            _ => ("toDateTime", self.sql),
        };
        Sql::Call(function, vec![value, Sql::text(zone)])
    }

    /// The value in microseconds since the Unix epoch. Anything but a timestamp is taken as seconds.
    pub(super) fn micros(self, clock: &Clock) -> Sql {
        let seconds = match self.time_unit() {
            Some(TimeUnit::Micros) => return self.sql,
            Some(TimeUnit::Date) => Sql::Call("toUnixTimestamp", vec![self.date_time(clock.zone())]),
            _ => self.sql,
        };
        Sql::Call("toInt64", vec![Sql::Infix("*", vec![seconds, Sql::Integer(1_000_000)])])
    }

    fn compare(&self, comparison: &Comparison<'_>, clock: &Clock) -> Result<Sql, Error> {
        let sql = self.sql.clone();
        match (self.time_unit(), self.tag) {
            (Some(TimeUnit::Seconds), _) => comparison.on_timestamp(&sql, 1_000_000),
            (Some(_), _) => comparison.on_timestamp(&self.clone().micros(clock), 1),
            (_, Some(tag @ TagValue::Address { .. })) => {
                comparison.on_part(tag, Sql::Call("toIPv6OrDefault", vec![sql]), false)
            }
            (_, Some(tag @ TagValue::Enum { .. })) => comparison.on_part(tag, sql, false),
            _ if self.is_attribute => comparison.on_text_or_number(sql),
            _ if self.is_text() => comparison.on_text(sql),
            _ if self.kind == ColumnKind::Metric || self.tag.is_some() => comparison.on_number(sql),
            _ => comparison.on_value(sql),
        }
    }
}

/// Converts timestamps in different units to a common one.
fn comparable(values: [Output; 2], clock: &Clock) -> Vec<Sql> {
    let differ = values[0].time_unit().zip(values[1].time_unit()).is_some_and(|(left, right)| left != right);
    values.into_iter().map(|value| if differ { value.micros(clock) } else { value.sql }).collect()
}

/// What is known about the result of a function, with a placeholder for its `sql`.
pub(super) fn result(function: Function, arguments: &[Output], at: Position) -> Result<Output, Error> {
    let unknown = Sql::Integer(0);
    let mut values = arguments.iter().filter(|argument| argument.sql != Sql::Computed("NULL"));
    let first = match function.signature {
        Signature::Truth | Signature::Number | Signature::DatePart | Signature::DateDifference => {
            return Ok(Output::metric(unknown, ""));
        }
        Signature::Measure => {
            let first = values.next().map(|first| first.like(unknown.clone()).numeric(at)).transpose()?;
            return Ok(Output::metric(unknown, first.as_ref().map_or("", |first| &first.unit)));
        }
        Signature::Choice => values.next(),
        Signature::Branch => {
            let branches = arguments.chunks(2).filter_map(<[Output]>::last);
            // A literal says little about the unit of the other branches.
            let rank = |branch: &&Output| match branch.sql {
                Sql::Computed("NULL") => 2,
                Sql::Integer(_) | Sql::Float(_) => 1,
                _ => 0,
            };
            branches.min_by_key(rank)
        }
        _ => None,
    };
    Ok(match first {
        // The other arguments of a scalar function need not be values of the same tag.
        Some(first) if first.time_unit().is_none() && Function::find(SCALARS, function.name).is_some() => {
            Output { tag: None, ..first.like(unknown) }
        }
        Some(first) => first.like(unknown),
        None => Output::tag(unknown),
    })
}

fn limit_multiplier(
    function: Function,
    arguments: &mut [Output],
    budget: &Budget,
    at: Position,
) -> Result<(), Error> {
    let Some(multiplier @ (Multiplier::Needle(index) | Multiplier::Literal(index))) = function.multiplier()
    else {
        return Ok(());
    };
    let Some(Output { sql, .. }) = arguments.get_mut(index) else { return Ok(()) };
    let message = format!("argument {} of {} is limited to {MULTIPLIER_MAX} bytes", index + 1, function.name);
    match (&*sql, multiplier) {
        (Sql::Text(text), _) if text.len() <= MULTIPLIER_MAX.into() => {}
        (Sql::Integer(length), _) if *length <= MULTIPLIER_MAX.into() => {}
        (Sql::Text(_), _) | (_, Multiplier::Literal(_)) => {
            return Err(Error::at(at, message).hint("pass a literal within that limit"));
        }
        (_, Multiplier::Needle(_)) => {
            budget.charge(sql, at)?;
            let length = Sql::Call("length", vec![sql.clone()]);
            let is_long = Sql::Infix(">", vec![length, Sql::Integer(MULTIPLIER_MAX.into())]);
            let check = Sql::Call("throwIf", vec![is_long, Sql::text(&message)]);
            *sql = Sql::Call("if", vec![check, Sql::text(""), sql.clone()]);
        }
    }
    Ok(())
}

fn scalar(
    function: Function,
    mut arguments: Vec<Output>,
    clock: &Clock,
    budget: &Budget,
    at: Position,
) -> Result<Output, Error> {
    limit_multiplier(function, &mut arguments, budget, at)?;
    let output = result(function, &arguments, at)?;
    let first_unit = arguments.first().and_then(Output::time_unit);
    let timestamps = match function.signature {
        Signature::Regex(index) => {
            let Some(Output { sql: Sql::Text(pattern), .. }) = arguments.get_mut(index) else {
                return Err(Error::at(at, format!("{} requires a literal pattern", function.name))
                    .hint(format!("pass a regular expression in single quotes as argument {}", index + 1)));
            };
            *pattern = budget.add_regex(pattern, at)?;
            0..0
        }
        Signature::DatePart | Signature::DateText | Signature::Date | Signature::Timestamp => 0..1,
        Signature::DateDifference => 1..3,
        _ if function.name == "toString" && first_unit.is_some_and(|unit| unit != TimeUnit::Date) => 0..1,
        _ => 0..0,
    };
    if timestamps.is_empty() {
        let arguments = arguments.into_iter().map(|argument| argument.sql).collect();
        return Ok(Output { sql: Sql::Call(function.name, arguments), ..output });
    }
    if arguments.len() < timestamps.end {
        return Err(Error::at(at, format!("{} has too few arguments", function.name))
            .hint("e.g. toHour(time), dateDiff('second', start_time, end_time)"));
    }
    let zone = match arguments[timestamps.end..].last() {
        Some(Output { sql: Sql::Text(zone), .. }) if is_timezone(zone) => {
            let zone = zone.clone();
            arguments.pop();
            zone
        }
        _ => clock.zone().to_owned(),
    };
    let first_tag = arguments[0].tag;
    let converted = arguments.into_iter().enumerate().map(|(index, argument)| {
        if timestamps.contains(&index) { argument.date_time(&zone) } else { argument.sql }
    });
    let arguments: Vec<Sql> = converted.collect();
    if arguments.len() == 1 && matches!(function.name, "toDateTime" | "toUnixTimestamp" | "fromUnixTimestamp")
    {
        return Ok(Output::time(Sql::Call("toUnixTimestamp", arguments)));
    }
    let sql = Sql::Call(function.name, arguments);
    let is_shift = function.name.starts_with("add") || function.name.starts_with("subtract");
    Ok(match function.signature {
        Signature::Timestamp if is_shift && first_unit == Some(TimeUnit::Micros) => {
            Output { tag: first_tag, ..Output::tag(Sql::Call("toUnixTimestamp64Micro", vec![sql])) }
        }
        Signature::Timestamp => {
            Output::time(Sql::Call("toUnixTimestamp", vec![Output::tag(sql).date_time(&zone)]))
        }
        Signature::Date => Output { is_date: true, ..Output::tag(sql) },
        _ => Output { sql, ..output },
    })
}

/// The parameters of an aggregate function.
pub(super) fn parameters(literals: &[Literal], at: Position) -> Result<Vec<Sql>, Error> {
    literals.iter().map(|literal| value::number(literal, at)).collect()
}
