//! Compiles value expressions: tags, time buckets, per-row metrics and arithmetic.

use super::{
    Planner,
    attribute::{self, Attribute},
    metric::{self, per_second, plain},
    tag::{self, Sides},
};
use crate::{
    ColumnKind, Error, Position,
    error::clip,
    render::{Sql, select::Output},
    selection::{Arithmetic, Expr, ExprKind, Literal, Name, Scalar},
};

impl Planner<'_> {
    pub(super) fn value(&mut self, expr: &Expr) -> Result<Output, Error> {
        let at = expr.position;
        match &expr.kind {
            ExprKind::Literal(literal) => Ok(Output::metric(number(literal, at)?, "")),
            ExprKind::Field(name) => self.field(name, at),
            ExprKind::Column(index) => {
                let output = self.outputs.get(*index).ok_or_else(|| unknown_column(*index, at))?;
                self.budget.charge(&output.sql, at)?;
                Ok(output.clone())
            }
            ExprKind::Bucket => {
                let bucket =
                    self.bucket_key().ok_or_else(|| Error::at(at, "a time bucket requires a step"))?;
                let sql = self.registry.key(bucket);
                Ok(Output { unit: "s".to_owned(), kind: ColumnKind::Time, ..Output::tag(sql) })
            }
            ExprKind::Seconds => Ok(Output::metric(self.seconds(), "s")),
            ExprKind::EnumName(tag) => self.enum_name(tag),
            ExprKind::NodeType(tag) => self.node_type(tag),
            ExprKind::IconId(tag) => self.tag_argument(tag).map(|_| Output::tag(Sql::Integer(0))),
            ExprKind::Negate(value) => {
                let value = self.value(value)?;
                Ok(Output::metric(Sql::Call("negate", vec![value.sql]), &value.unit))
            }
            ExprKind::Arithmetic(left, operator, right) => self.arithmetic(left, *operator, right),
            ExprKind::Scalar(function, value) => self.scalar(*function, value),
            ExprKind::PerSecond(value) => {
                let value = self.value(value)?;
                Ok(Output::metric(value.sql.divided_by(self.seconds()), &per_second(&value.unit)))
            }
            ExprKind::Percentage(part, whole) => {
                let share = self.value(part)?.sql.divided_by(self.value(whole)?.sql);
                Ok(Output::metric(Sql::Infix("*", vec![share, Sql::Integer(100)]), "%"))
            }
            ExprKind::Aggregate(function, filter) => self.aggregate(function, filter.as_deref(), at),
        }
    }

    fn field(&mut self, name: &str, at: Position) -> Result<Output, Error> {
        if let Some(sides) = tag::find(self.family, name, at)? {
            return Ok(self.tag(sides));
        }
        if let Some(attribute) = attribute::find(self.family, name, at)? {
            return Ok(self.attribute(&attribute));
        }
        let metric = self.family.metric(name).ok_or_else(|| tag::unknown(self.family, name, at))?;
        if self.grouped {
            return Err(Error::at(at, format!("metric {} requires an aggregate function", metric.name))
                .hint(format!("e.g. Sum({0}), Max({0})", metric.name)));
        }
        let value = metric::row_value(metric, self.family);
        Ok(Output::metric(self.registry.key(value), metric.unit))
    }

    fn tag(&mut self, sides: Sides) -> Output {
        let tag = sides.displayed();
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

    fn scalar(&mut self, function: Scalar, value: &Expr) -> Result<Output, Error> {
        let output = self.value(value)?;
        if output.kind != ColumnKind::Metric {
            return Err(Error::at(value.position, "arithmetic is not supported on tags"));
        }
        let (function, digits) = match function {
            Scalar::Round { digits } => {
                ("round", digits.map(|digits| Sql::Integer(digits.clamp(-30, 30).into())))
            }
            Scalar::Floor => ("floor", None),
            Scalar::Ceil => ("ceil", None),
            Scalar::Abs => ("abs", None),
        };
        let arguments = [output.sql].into_iter().chain(digits).collect();
        Ok(Output::metric(Sql::Call(function, arguments), &output.unit))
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

    fn arithmetic(&mut self, left: &Expr, operator: Arithmetic, right: &Expr) -> Result<Output, Error> {
        let (left_value, right_value) = (self.value(left)?, self.value(right)?);
        for (side, value) in [(left, &left_value), (right, &right_value)] {
            if value.kind == ColumnKind::Tag {
                return Err(Error::at(side.position, "arithmetic is not supported on tags"));
            }
        }
        let unit = if left_value.unit == right_value.unit
            && matches!(operator, Arithmetic::Add | Arithmetic::Subtract)
        {
            left_value.unit
        } else {
            String::new()
        };
        Ok(Output::metric(left_value.sql.arithmetic(symbol(operator), right_value.sql), &unit))
    }

    /// The start of a row's bucket.
    fn bucket_key(&self) -> Option<Sql> {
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

pub(super) fn number(literal: &Literal, at: Position) -> Result<Sql, Error> {
    match literal {
        Literal::Integer(number) => Ok(Sql::Integer(*number)),
        Literal::Float(number) if number.is_finite() => Ok(Sql::Float(*number)),
        Literal::Float(_) => Err(Error::at(at, "expected a finite number")),
        Literal::Text(_) => Err(Error::at(at, "a string literal is not allowed here")
            .hint("write tag and column names unquoted, in double quotes or in backticks")),
    }
}

pub(super) fn unknown_column(index: usize, at: Position) -> Error {
    Error::at(at, format!("the column with index {index} cannot be referenced here"))
}

/// The operator in ClickHouse's syntax.
pub(super) const fn symbol(operator: Arithmetic) -> &'static str {
    match operator {
        Arithmetic::Add => "+",
        Arithmetic::Subtract => "-",
        Arithmetic::Multiply => "*",
        Arithmetic::Divide => "/",
        Arithmetic::Modulo => "%",
    }
}
