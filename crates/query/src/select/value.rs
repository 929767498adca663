//! Values of a statement: tags, buckets of time, metrics of rows, arithmetic.

use sqlparser::ast::{BinaryOperator, Expr, UnaryOperator};

use super::{Compiler, Output, bucket};
use crate::{
    ColumnKind, Error,
    attribute::{self, Attribute},
    expr::{Call, Literal, bare, calculation, call, constant, name, refuse, start},
    metric::{self, plain},
    sql::Sql,
    statement::clip,
    tag::{self, Ends},
};

impl Compiler<'_> {
    /// What `expr` stands for. `aliases`: names of selected columns count, and come first.
    pub(super) fn value(&mut self, expr: &Expr, aliases: bool) -> Result<Output, Error> {
        if aliases && let Some(output) = self.selected(expr) {
            return self.copy(output, expr);
        }
        if let Some(literal) = constant(expr, self.clock)? {
            return Ok(Output::metric(number(expr, &literal)?, ""));
        }
        match bare(expr) {
            Expr::BinaryOp { left, op, right } => self.arithmetic(expr, left, op, right, aliases),
            Expr::UnaryOp { op: UnaryOperator::Minus, expr } => {
                let value = self.value(expr, aliases)?;
                Ok(Output::metric(Sql::Call("negate", vec![value.sql]), &value.unit))
            }
            Expr::Function(function) => self.function(expr, &call(function)?, aliases),
            other => match name(other) {
                Some(name) => self.named(other, &name),
                None => Err(refuse(other, "not a value")
                    .hint("accepted are tags, metric functions and arithmetic of them")),
            },
        }
    }

    /// The selected column of that alias, or written in the same way.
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
            return Err(refuse(expr, format!("metric {} stands without a function", metric.name))
                .hint(format!("e.g. Sum({0}), Max({0})", metric.name)));
        }
        let amount = metric::of_row(metric, self.family);
        Ok(Output::metric(self.registry.key(amount), metric.unit))
    }

    fn tag(&mut self, ends: Ends) -> Output {
        let tag = ends.shown();
        let keys: Vec<Sql> = tag::parts(&tag.value).into_iter().map(|part| self.registry.key(part)).collect();
        let looked_up = tag::is_looked_up(&tag.value);
        let kind = if tag.name == "time" { ColumnKind::Time } else { ColumnKind::Tag };
        let sql = tag::shown_of_keys(&tag.value, &keys, &mut self.registry);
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
        let owner = attribute.shown();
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
                None => Err(refuse(expr, "a bucket of time inside of another expression")
                    .hint("select time(time, N) itself")),
            },
            ("enum", [argument]) => self.enum_name(argument),
            ("node_type", [argument]) => self.node_type(argument),
            // There are no icons; panels that ask for one get the number of none.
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

    /// A metric after a function that keeps its unit.
    fn rounded(
        &mut self,
        function: &'static str,
        value: &Expr,
        parameters: Vec<Sql>,
        aliases: bool,
    ) -> Result<Output, Error> {
        let output = self.value(value, aliases)?;
        if output.kind != ColumnKind::Metric {
            return Err(refuse(value, "a tag cannot be calculated with"));
        }
        let arguments = [output.sql].into_iter().chain(parameters).collect();
        Ok(Output::metric(Sql::Call(function, arguments), &output.unit))
    }

    fn enum_name(&mut self, argument: &Expr) -> Result<Output, Error> {
        let tag = self.tag_argument(argument)?.shown();
        let text = format!("{}_str{}", tag.base.strip_suffix("_str").unwrap_or(&tag.base), tag.side);
        match tag::find(self.family, &text, start(argument))? {
            Some(ends) => Ok(self.tag(ends)),
            // Every other tag is its own name already.
            None => Ok(self.tag(Ends::One(tag))),
        }
    }

    fn node_type(&mut self, argument: &Expr) -> Result<Output, Error> {
        let tag = self.tag_argument(argument)?.shown();
        let Some((part, shown)) = tag::node_type(&tag.value) else {
            return Ok(Output::tag(Sql::text(tag.base.as_str())));
        };
        let key = self.registry.key(part);
        Ok(Output::tag(shown(key)))
    }

    /// The tag that an argument names.
    pub(super) fn tag_argument(&self, argument: &Expr) -> Result<Ends, Error> {
        let place = start(argument);
        let Some(text) = name(argument) else { return Err(Error::at(place, "not the name of a tag")) };
        match tag::find(self.family, &text, place)? {
            Some(ends) => Ok(ends),
            None if self.family.metric(&text).is_some() => {
                Err(Error::at(place, format!("{} is a metric, not a tag", clip(&text))))
            }
            None if attribute::find(self.family, &text, place)?.is_some() => {
                let message = format!("{} is an attribute, which no row has itself", clip(&text));
                Err(Error::at(place, message).hint("select it, group by it, or compare it"))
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
        let Some(symbol) = calculation(op) else {
            return Err(refuse(expr, "not a value").hint("conditions belong into WHERE and HAVING"));
        };
        let (left_value, right_value) = (self.value(left, aliases)?, self.value(right, aliases)?);
        for (side, value) in [(left, &left_value), (right, &right_value)] {
            if value.kind == ColumnKind::Tag {
                return Err(refuse(side, "a tag cannot be calculated with"));
            }
        }
        let unit = if left_value.unit == right_value.unit && matches!(symbol, "+" | "-") {
            left_value.unit
        } else {
            String::new()
        };
        Ok(Output::metric(left_value.sql.calculated(symbol, right_value.sql), &unit))
    }

    /// The begin of a row's bucket.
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

    /// Seconds that a group covers: its bucket, else the range asked for, else the span between its first and
    /// last row.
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
        // Time passes also where no row meets the condition of a function.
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
        Literal::Text(_) => Err(refuse(expr, "a text is not a value")
            .hint("names of tags and columns stand without quotes, in double quotes or in backticks")),
        Literal::Day(_) | Literal::Interval(_) => {
            Err(refuse(expr, "a time is not a value").hint("times are compared in WHERE"))
        }
    }
}
