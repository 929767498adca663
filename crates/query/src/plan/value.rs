//! Compiles value expressions: tags, time buckets, per-row metrics and arithmetic.

use sqlparser::ast::{BinaryOperator, Expr, UnaryOperator};

use super::{Compiler, Output, bucket};
use crate::plan::attribute::{self, Attribute};
use crate::plan::metric::{self, plain};
use crate::plan::tag::{self, Sides};
use crate::render::Sql;
use crate::sql::statement::clip;
use crate::sql::syntax::{
    Call, Literal, arithmetic_symbol, call, constant, error_at, name, start, strip_parens,
};
use crate::{ColumnKind, Error};

impl Compiler<'_> {
    /// Compiles `expr`. If `aliases` is set, selected columns can be referenced by name and take precedence.
    pub(super) fn value(&mut self, expr: &Expr, aliases: bool) -> Result<Output, Error> {
        if aliases && let Some(output) = self.selected(expr) {
            return self.copy(output, expr);
        }
        if let Some(literal) = constant(expr, self.clock)? {
            return Ok(Output::metric(number(expr, &literal)?, ""));
        }
        match strip_parens(expr) {
            Expr::BinaryOp { left, op, right } => self.arithmetic(expr, left, op, right, aliases),
            Expr::UnaryOp { op: UnaryOperator::Minus, expr } => {
                let value = self.value(expr, aliases)?;
                Ok(Output::metric(Sql::Call("negate", vec![value.sql]), &value.unit))
            }
            Expr::Function(function) => self.function(expr, &call(function)?, aliases),
            other => match name(other) {
                Some(name) => self.named(other, &name),
                None => Err(error_at(other, "expected a value")
                    .hint("use tags, aggregate functions, or arithmetic on them")),
            },
        }
    }

    /// The selected column with this alias or an identical expression.
    pub(super) fn selected(&self, expr: &Expr) -> Option<&Output> {
        let by_name = name(expr).and_then(|text| self.names.iter().position(|name| *name == text));
        let same = || self.items.iter().position(|item| item.expr == *expr);
        by_name.or_else(same).and_then(|at| self.outputs.get(at))
    }

    /// Copies the selected column that `reference` refers to.
    pub(super) fn copy(&self, output: &Output, reference: &Expr) -> Result<Output, Error> {
        self.budget.charge(&output.sql, reference)?;
        Ok(output.clone())
    }

    fn named(&mut self, expr: &Expr, text: &str) -> Result<Output, Error> {
        if text.eq_ignore_ascii_case("time_interval") {
            return Ok(Output::metric(self.seconds(), "s"));
        }
        if let Some(ends) = tag::find(self.family, text, start(expr))? {
            return Ok(self.tag(ends));
        }
        if let Some(attribute) = attribute::find(self.family, text, start(expr))? {
            return Ok(self.attribute(&attribute));
        }
        let Some(metric) = self.family.metric(text) else { return Err(self.unknown(expr, text)) };
        if self.grouped {
            return Err(error_at(expr, format!("metric {} requires an aggregate function", metric.name))
                .hint(format!("e.g. Sum({0}), Max({0})", metric.name)));
        }
        let amount = metric::row_value(metric, self.family);
        Ok(Output::metric(self.registry.key(amount), metric.unit))
    }

    fn tag(&mut self, ends: Sides) -> Output {
        let tag = ends.displayed();
        let keys: Vec<Sql> = tag::parts(&tag.value).into_iter().map(|part| self.registry.key(part)).collect();
        let looked_up = tag::is_looked_up(&tag.value);
        let kind = if tag.name == "time" { ColumnKind::Time } else { ColumnKind::Tag };
        let sql = tag::displayed_from_keys(&tag.value, &keys, &mut self.registry);
        Output { sql, unit: String::new(), kind, looked_up, tag: Some(&tag.value), is_attribute: false }
    }

    fn attribute(&mut self, attribute: &Attribute) -> Output {
        let attribute = match attribute {
            Attribute::OfRow(value) => {
                let sql = self.registry.key(value.clone());
                return Output { is_attribute: true, ..Output::tag(sql) };
            }
            Attribute::OfResource(attribute) => attribute,
        };
        let owner = attribute.displayed_owner();
        let kind = match owner.kind() {
            number @ Sql::Integer(_) => number,
            of_row => self.registry.key(of_row),
        };
        let id = self.registry.key(owner.id());
        let sql = self.registry.lookup(kind, id, Some(attribute.name.clone()));
        Output { looked_up: true, is_attribute: true, ..Output::tag(sql) }
    }

    fn function(&mut self, expr: &Expr, call: &Call<'_>, aliases: bool) -> Result<Output, Error> {
        match (call.name.to_ascii_lowercase().as_str(), call.arguments.as_slice()) {
            (name, _) if bucket::is_function(name) => match self.bucket_key() {
                Some(bucket) => {
                    let sql = self.registry.key(bucket);
                    Ok(Output { unit: "s".to_owned(), kind: ColumnKind::Time, ..Output::tag(sql) })
                }
                None => Err(error_at(expr, "a time bucket cannot be nested in another expression")
                    .hint("select time(time, N) on its own")),
            },
            ("enum", [argument]) => self.enum_name(argument),
            ("node_type", [argument]) => self.node_type(argument),
            // Icons are not supported, so panels that request one get 0 (no icon).
            ("icon_id", [argument]) => self.tag_argument(argument).map(|_| Output::tag(Sql::Integer(0))),
            ("round", [value]) => self.rounded("round", value, vec![], aliases),
            ("round", [value, digits]) => {
                let digits = self.parameter(digits)?.clamp(-30.0, 30.0) as i128;
                self.rounded("round", value, vec![Sql::Integer(digits)], aliases)
            }
            ("floor", [value]) => self.rounded("floor", value, vec![], aliases),
            ("ceil", [value]) => self.rounded("ceil", value, vec![], aliases),
            ("abs", [value]) => self.rounded("abs", value, vec![], aliases),
            _ => self.aggregate(call, aliases),
        }
    }

    /// Applies a function that preserves the metric's unit.
    fn rounded(
        &mut self,
        function: &'static str,
        value: &Expr,
        parameters: Vec<Sql>,
        aliases: bool,
    ) -> Result<Output, Error> {
        let output = self.value(value, aliases)?;
        if output.kind != ColumnKind::Metric {
            return Err(error_at(value, "arithmetic is not supported on tags"));
        }
        let arguments = [output.sql].into_iter().chain(parameters).collect();
        Ok(Output::metric(Sql::Call(function, arguments), &output.unit))
    }

    fn enum_name(&mut self, argument: &Expr) -> Result<Output, Error> {
        let tag = self.tag_argument(argument)?.displayed();
        let text = format!("{}_str{}", tag.base.strip_suffix("_str").unwrap_or(&tag.base), tag.side);
        match tag::find(self.family, &text, start(argument))? {
            Some(ends) => Ok(self.tag(ends)),
            // All other tags already display as names.
            None => Ok(self.tag(Sides::One(tag))),
        }
    }

    fn node_type(&mut self, argument: &Expr) -> Result<Output, Error> {
        let tag = self.tag_argument(argument)?.displayed();
        let Some((part, shown)) = tag::node_type(&tag.value) else {
            return Ok(Output::tag(Sql::text(tag.base.as_str())));
        };
        let key = self.registry.key(part);
        Ok(Output::tag(shown(key)))
    }

    /// Resolves an argument as a tag.
    pub(super) fn tag_argument(&self, argument: &Expr) -> Result<Sides, Error> {
        let location = start(argument);
        let Some(text) = name(argument) else { return Err(Error::at(location, "expected a tag name")) };
        match tag::find(self.family, &text, location)? {
            Some(ends) => Ok(ends),
            None if self.family.metric(&text).is_some() => {
                Err(Error::at(location, format!("{} is a metric, not a tag", clip(&text))))
            }
            None if attribute::find(self.family, &text, location)?.is_some() => {
                let message = format!("{} is an attribute and cannot be used here", clip(&text));
                Err(Error::at(location, message).hint("attributes can be selected, grouped by or compared"))
            }
            None => Err(self.unknown(argument, &text)),
        }
    }

    fn arithmetic(
        &mut self,
        expr: &Expr,
        left: &Expr,
        op: &BinaryOperator,
        right: &Expr,
        aliases: bool,
    ) -> Result<Output, Error> {
        let Some(symbol) = arithmetic_symbol(op) else {
            return Err(error_at(expr, "expected a value").hint("conditions belong in WHERE or HAVING"));
        };
        let (left_value, right_value) = (self.value(left, aliases)?, self.value(right, aliases)?);
        for (side, value) in [(left, &left_value), (right, &right_value)] {
            if value.kind == ColumnKind::Tag {
                return Err(error_at(side, "arithmetic is not supported on tags"));
            }
        }
        let unit = if left_value.unit == right_value.unit && matches!(symbol, "+" | "-") {
            left_value.unit
        } else {
            String::new()
        };
        Ok(Output::metric(left_value.sql.arithmetic(symbol, right_value.sql), &unit))
    }

    /// The start of a row's bucket.
    pub(super) fn bucket_key(&self) -> Option<Sql> {
        let micros = i128::from(self.bucket_micros?);
        let start = |moment: Sql, width: i128| {
            Sql::Infix("*", vec![Sql::Call("intDiv", vec![moment, Sql::Integer(width)]), Sql::Integer(width)])
        };
        if micros % 1_000_000 == 0 {
            return Some(start(Sql::Call("toUnixTimestamp", vec![Sql::Column("time")]), micros / 1_000_000));
        }
        let precise = Sql::Call("toDateTime64", vec![Sql::Column("time"), Sql::Integer(6), Sql::text("UTC")]);
        let bucket = start(Sql::Call("toUnixTimestamp64Micro", vec![precise]), micros);
        Some(Sql::Infix("/", vec![bucket, Sql::Integer(1_000_000)]))
    }

    /// The seconds that a group covers: the bucket width, else the query's time range, else the time between
    /// its first and last row.
    pub(super) fn seconds(&mut self) -> Sql {
        if let Some(micros) = self.bucket_micros {
            return match micros % 1_000_000 {
                0 => Sql::Integer(i128::from(micros / 1_000_000)),
                _ => Sql::Float(micros as f64 / 1e6),
            };
        }
        let interval = self.table.interval.unwrap_or(1);
        if let Some(seconds) = self.range.covered(interval, self.clock.now_seconds) {
            return Sql::Integer(i128::from(seconds));
        }
        let second = Sql::Call("toUnixTimestamp", vec![Sql::Column("time")]);
        // Elapsed time does not depend on the condition of an `If` function.
        let condition = self.registry.condition.take();
        let last = self.registry.aggregate(plain("max", vec![second.clone()]));
        let first = self.registry.aggregate(plain("min", vec![second]));
        self.registry.condition = condition;
        Sql::Infix("+", vec![Sql::Infix("-", vec![last, first]), Sql::Integer(i128::from(interval))])
    }
}

impl Output {
    pub(super) fn metric(sql: Sql, unit: &str) -> Self {
        Self { unit: unit.to_owned(), kind: ColumnKind::Metric, ..Self::tag(sql) }
    }

    pub(super) fn tag(sql: Sql) -> Self {
        Self {
            sql,
            unit: String::new(),
            kind: ColumnKind::Tag,
            looked_up: false,
            tag: None,
            is_attribute: false,
        }
    }
}

fn number(expr: &Expr, literal: &Literal) -> Result<Sql, Error> {
    match literal {
        Literal::Integer(number) => Ok(Sql::Integer(*number)),
        Literal::Float(number) => Ok(Sql::Float(*number)),
        Literal::Text(_) => Err(error_at(expr, "a string literal is not allowed here")
            .hint("write tag and column names unquoted, in double quotes or in backticks")),
        Literal::Day(_) | Literal::Interval(_) => {
            Err(error_at(expr, "a date or interval is not allowed here").hint("compare timestamps in WHERE"))
        }
    }
}
