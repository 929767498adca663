//! Compiles value expressions: tags, time buckets, per-row metrics and arithmetic.

use metaflow_schema::{catalog::TagValue, enums::ResponseStatus};

use super::{
    Planner,
    attribute::{self, Attribute},
    bucket,
    compute::TimeUnit,
    metric::{self, per_second, plain},
    tag::{self, Sides},
};
use crate::{
    ColumnKind, Error, Position, ROWS_DEFAULT,
    error::clip,
    render::{Sql, select::Output},
    selection::{Arithmetic, Expr, ExprKind, Literal, Name, Scalar},
};

/// The columns of `requests` that come from another row.
pub(super) const OTHER_DURATION: &str = "other_duration";
pub(super) const OTHER_STATUS: &str = "other_status";

impl Planner<'_> {
    pub(super) fn value(&mut self, expr: &Expr) -> Result<Output, Error> {
        let output = self.uncharged_value(expr)?;
        // These expand to many nodes, and aliases can repeat them.
        if matches!(expr.kind, ExprKind::Field(_) | ExprKind::EnumName(_) | ExprKind::NodeType(_))
            || expr.is_aggregate()
        {
            self.budget.charge(&output.sql, expr.position)?;
        }
        Ok(output)
    }

    fn uncharged_value(&mut self, expr: &Expr) -> Result<Output, Error> {
        let at = expr.position;
        match &expr.kind {
            ExprKind::Call(_) if expr.step().is_some() && expr.step() == self.selection.step => {
                self.bucket(at)
            }
            _ if self.is_computed_key(expr) => self.row_key(expr),
            ExprKind::Call(call) => self.call(expr, call),
            ExprKind::Literal(value) => literal(value, at),
            ExprKind::Field(name) => self.field(name, at),
            ExprKind::Column(index) => {
                let output = self.outputs.get(*index).ok_or_else(|| unknown_column(*index, at))?;
                self.budget.charge(&output.sql, at)?;
                Ok(output.clone())
            }
            ExprKind::Bucket => self.bucket(at),
            ExprKind::Nanos => {
                let nanos = Sql::Call("toUnixTimestamp64Nano", vec![Sql::Column("time")]);
                Ok(Output::tag(self.registry.key(nanos)))
            }
            ExprKind::Seconds => Ok(Output::metric(self.seconds(), "s")),
            ExprKind::EnumName(tag) => self.enum_name(tag),
            ExprKind::NodeType(tag) => self.node_type(tag),
            ExprKind::IconId(tag) => self.tag_argument(tag).map(|_| Output::tag(Sql::Integer(0))),
            ExprKind::Negate(value) => Ok(self.number(value)?.negated()),
            ExprKind::Arithmetic(left, operator, right) => {
                Ok(self.number(left)?.arithmetic(*operator, self.number(right)?))
            }
            ExprKind::Scalar(function, value) => Ok(self.number(value)?.scalar(*function)),
            ExprKind::PerSecond(value) => {
                let value = self.value(value)?;
                Ok(Output::metric(value.sql.divided_by(self.seconds()), &per_second(&value.unit)))
            }
            ExprKind::Percentage(part, whole) => Ok(self.number(part)?.percentage(self.number(whole)?)),
            ExprKind::Aggregate(function, filter) => self.aggregate(function, filter.as_deref(), at),
        }
    }

    fn number(&mut self, expr: &Expr) -> Result<Output, Error> {
        self.value(expr)?.numeric(expr.position)
    }

    fn bucket(&mut self, at: Position) -> Result<Output, Error> {
        let bucket = self.bucket_key().ok_or_else(|| Error::at(at, "a time bucket requires a step"))?;
        Ok(Output::time(self.registry.key(bucket)))
    }

    fn field(&mut self, name: &str, at: Position) -> Result<Output, Error> {
        if let Some(sides) = tag::find(self.family, name, at)? {
            return Ok(self.tag(sides));
        }
        if let Some(attribute) = attribute::find(self.family, name, at)? {
            return Ok(self.attribute(&attribute));
        }
        if self.family.is_requests && [OTHER_DURATION, OTHER_STATUS].contains(&name) {
            return self.other_side(name, at);
        }
        let metric = self.family.metric(name).ok_or_else(|| tag::unknown(self.family, name, at))?;
        if self.grouped {
            return Err(Error::at(at, format!("metric {} requires an aggregate function", metric.name))
                .hint(format!("e.g. Sum({0}), Max({0})", metric.name)));
        }
        let value = metric::row_value(metric, self.family);
        Ok(Output::metric(self.registry.key(value), metric.unit))
    }

    /// What the side that does not count has observed of a listed request.
    fn other_side(&mut self, name: &str, at: Position) -> Result<Output, Error> {
        if self.grouped || self.selection.distinct || self.selection.limit > ROWS_DEFAULT {
            let message = format!("{name} can only be selected in a list of up to {ROWS_DEFAULT} requests");
            return Err(Error::at(at, message).hint("l7_flow_log has the rows of all sides"));
        }
        let other = self.registry.other_side();
        let output = if name == OTHER_DURATION {
            Output::metric(Sql::Call("nullIf", vec![Sql::Key(other.duration), Sql::Integer(0)]), "us")
        } else {
            let is_missing = Sql::Infix("<", vec![Sql::Key(other.status), Sql::Integer(0)]);
            let status = tag::enum_name(Sql::Key(other.status), ResponseStatus::VALUES);
            Output::tag(Sql::Call("if", vec![is_missing, Sql::text(""), status]))
        };
        Ok(Output { looked_up: true, ..output })
    }

    fn tag(&mut self, sides: Sides) -> Output {
        let tag = sides.displayed();
        let keys: Vec<Sql> = tag::parts(&tag.value).into_iter().map(|part| self.registry.key(part)).collect();
        let looked_up = tag::is_looked_up(&tag.value);
        let kind = if tag.name == "time" { ColumnKind::Time } else { ColumnKind::Tag };
        let sql = tag::displayed_from_keys(&tag.value, &keys, &mut self.registry);
        Output { kind, looked_up, tag: Some(&tag.value), ..Output::tag(sql) }
    }

    pub(super) fn attribute(&mut self, attribute: &Attribute) -> Output {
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

    fn enum_name(&mut self, argument: &Expr) -> Result<Output, Error> {
        let name = argument.as_field().ok_or_else(|| Error::at(argument.position, "expected a tag name"))?;
        let tag = self.tag_argument(&name)?.displayed();
        let text = format!("{}_str{}", tag.base.strip_suffix("_str").unwrap_or(&tag.base), tag.side);
        match tag::find(self.family, &text, name.position)? {
            Some(sides) => Ok(self.tag(sides)),
            // All other tags already display as names.
            None => Ok(self.tag(Sides::One(tag))),
        }
    }

    fn node_type(&mut self, argument: &Name) -> Result<Output, Error> {
        let tag = self.tag_argument(argument)?.displayed();
        let Some((part, shown)) = tag::node_type(&tag.value) else {
            return Ok(Output::tag(Sql::text(tag.base.as_str())));
        };
        let key = self.registry.key(part);
        Ok(Output::tag(shown(key)))
    }

    /// Resolves an argument as a tag.
    pub(super) fn tag_argument(&self, Name { text, position }: &Name) -> Result<Sides, Error> {
        match tag::find(self.family, text, *position)? {
            Some(sides) => Ok(sides),
            None if self.family.metric(text).is_some() => {
                Err(Error::at(*position, format!("{} is a metric, not a tag", clip(text))))
            }
            None if attribute::find(self.family, text, *position)?.is_some() => {
                let message = format!("{} is an attribute and cannot be used here", clip(text));
                Err(Error::at(*position, message).hint("attributes can be selected, grouped by or compared"))
            }
            None => Err(tag::unknown(self.family, text, *position)),
        }
    }

    /// The start of a row's bucket.
    pub(super) fn bucket_key(&self) -> Option<Sql> {
        if let Some(days) = bucket::local_days(self.bucket_micros?, self.clock) {
            return Some(bucket::start_of_days(Sql::Column("time"), days, self.clock));
        }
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

    /// The seconds that a group covers: its part of its bucket or of its rows' interval, else the query's
    /// time range, else the time between its first and last row.
    pub(super) fn seconds(&mut self) -> Sql {
        self.needs.has_duration = true;
        if let Some(micros) = self.bucket_micros {
            return match micros % 1_000_000 {
                0 => self.seconds_of_bucket((micros / 1_000_000).cast_signed()),
                _ => Sql::Float(micros as f64 / 1e6),
            };
        }
        let is_time = |key: &&Expr| key.as_field().is_some_and(|name| name.text == "time");
        if let Some(time) = self.selection.group_by.iter().find(is_time) {
            return self.seconds_of_row(time);
        }
        self.needs.has_rate = true;
        if let Some(seconds) = self.seconds_of_range() {
            return Sql::Integer(i128::from(seconds));
        }
        let second = Sql::Call("toUnixTimestamp", vec![Sql::Column("time")]);
        // Elapsed time does not depend on the condition of an `If` function.
        let condition = self.registry.condition.take();
        let last = self.registry.aggregate(plain("max", vec![second.clone()]));
        let first = self.registry.aggregate(plain("min", vec![second]));
        self.registry.condition = condition;
        let end = Sql::Infix("+", vec![last, Sql::Integer(self.unit().into())]);
        self.seconds_between(first, end)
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
            is_date: false,
        }
    }

    /// A value of the same type that needs no lookup.
    pub(super) fn like(&self, sql: Sql) -> Self {
        Self { sql, unit: self.unit.clone(), looked_up: false, ..*self }
    }

    /// Whether the value is known to be a string.
    pub(super) fn is_text(&self) -> bool {
        self.is_attribute || self.tag.is_some_and(is_text)
    }

    /// Fails if the value is known not to be a number.
    pub(super) fn numeric(self, at: Position) -> Result<Self, Error> {
        if self.is_text() || matches!(self.sql, Sql::Text(_)) {
            return Err(Error::at(at, "expected a number, found a string")
                .hint("convert it with toFloat64OrNull(), or join strings with concat()"));
        }
        Ok(self)
    }

    pub(super) fn negated(self) -> Self {
        Self::metric(Sql::Call("negate", vec![self.sql]), &self.unit)
    }

    pub(super) fn scalar(self, function: Scalar) -> Self {
        let (function, digits) = match function {
            Scalar::Round { digits } => {
                ("round", digits.map(|digits| Sql::Integer(digits.clamp(-30, 30).into())))
            }
            Scalar::Floor => ("floor", None),
            Scalar::Ceil => ("ceil", None),
            Scalar::Abs => ("abs", None),
        };
        Self::metric(Sql::Call(function, [self.sql].into_iter().chain(digits).collect()), &self.unit)
    }

    pub(super) fn arithmetic(self, operator: Arithmetic, right: Self) -> Self {
        let is_sum = matches!(operator, Arithmetic::Add | Arithmetic::Subtract);
        let placeholder = Sql::Integer(0);
        let output = match (self.time_unit(), right.time_unit()) {
            (Some(_), None) if is_sum => self.like(placeholder),
            (Some(TimeUnit::Micros), Some(TimeUnit::Micros)) if is_sum => Self::metric(placeholder, "us"),
            _ if is_sum && self.unit == right.unit => Self::metric(placeholder, &self.unit),
            _ => Self::metric(placeholder, ""),
        };
        Self { sql: self.sql.arithmetic(symbol(operator), right.sql), ..output }
    }

    pub(super) fn percentage(self, whole: Self) -> Self {
        Self::metric(Sql::Infix("*", vec![self.sql.divided_by(whole.sql), Sql::Integer(100)]), "%")
    }
}

/// Whether a tag is displayed as a string.
pub(crate) fn is_text(tag: &TagValue) -> bool {
    !matches!(
        tag,
        TagValue::Number { .. }
            | TagValue::Enum { .. }
            | TagValue::Internet { .. }
            | TagValue::Time
            | TagValue::Micros { .. }
    )
}

pub(super) fn literal(literal: &Literal, at: Position) -> Result<Output, Error> {
    match literal {
        Literal::Text(text) => Ok(Output::tag(Sql::text(text))),
        _ => Ok(Output::metric(number(literal, at)?, "")),
    }
}

pub(super) fn number(literal: &Literal, at: Position) -> Result<Sql, Error> {
    match literal {
        Literal::Integer(number) => Ok(Sql::Integer(*number)),
        Literal::Float(number) if number.is_finite() => Ok(Sql::Float(*number)),
        Literal::Float(_) => Err(Error::at(at, "expected a finite number")),
        Literal::Text(_) => Err(Error::at(at, "expected a number, found a string")),
    }
}

pub(super) fn unknown_column(index: usize, at: Position) -> Error {
    Error::at(at, format!("the column with index {index} cannot be referenced here"))
}

/// The operator in ClickHouse's syntax.
const fn symbol(operator: Arithmetic) -> &'static str {
    match operator {
        Arithmetic::Add => "+",
        Arithmetic::Subtract => "-",
        Arithmetic::Multiply => "*",
        Arithmetic::Divide => "/",
        Arithmetic::Modulo => "%",
    }
}
