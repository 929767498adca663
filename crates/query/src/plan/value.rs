//! Compiles value expressions: tags, time buckets, per-row metrics and arithmetic.

use metaflow_schema::{catalog::TagValue, enums::ResponseStatus};

use super::{
    aggregate::Aggregates,
    attribute,
    compute::{self, TimeUnit, Values as _},
    context::Context,
    keys,
    metric::{self, per_second},
    needs::Needs,
    rate,
    tag::{self, Sides},
};
use crate::{
    column::ColumnKind,
    error::{Error, Position},
    functions::Signature,
    render::{Aggregate, Registry, Sql, select::Output},
    request::ROWS_DEFAULT,
    selection::{
        Arithmetic, Expr, ExprKind, Literal, Name, Scalar,
        call::{Aggregation, Call, Callee},
    },
};

/// The columns of `requests` that come from another row.
pub(super) const OTHER_DURATION: &str = "other_duration";
pub(super) const OTHER_STATUS: &str = "other_status";

/// Compiles the expressions of a selection, and collects what they use.
pub(super) struct Columns<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) registry: Registry,
    pub(super) needs: Needs,
    /// The result columns planned so far.
    pub(super) outputs: Vec<Output>,
}

impl Columns<'_> {
    pub(super) fn value(&mut self, expr: &Expr) -> Result<Output, Error> {
        let output = self.uncharged_value(expr)?;
        // These expand to many nodes, and aliases can repeat them.
        if matches!(expr.kind, ExprKind::Field(_) | ExprKind::EnumName(_) | ExprKind::NodeType(_))
            || expr.is_aggregate()
        {
            self.context.budget.charge(&output.sql, expr.position)?;
        }
        Ok(output)
    }

    fn uncharged_value(&mut self, expr: &Expr) -> Result<Output, Error> {
        let at = expr.position;
        match &expr.kind {
            ExprKind::Call(_) if expr.step().is_some() && expr.step() == self.context.selection.step => {
                self.bucket(at)
            }
            _ if self.is_computed_key(expr) => self.row_key(expr),
            ExprKind::Call(call) => self.call(expr, call),
            ExprKind::Literal(value) => literal(value, at),
            ExprKind::Field(name) => self.field(name, at),
            ExprKind::Column(index) => {
                let output = self.outputs.get(*index).ok_or_else(|| unknown_column(*index, at))?;
                self.context.budget.charge(&output.sql, at)?;
                Ok(output.clone())
            }
            ExprKind::Bucket => self.bucket(at),
            ExprKind::Nanos => {
                let nanos = Sql::Call("toUnixTimestamp64Nano", vec![Sql::Column("time")]);
                Ok(Output::tag(self.registry.key(nanos)))
            }
            ExprKind::Side => Ok(Output::tag(self.registry.key(Sql::Side))),
            ExprKind::Seconds => Ok(Output::metric(self.seconds(), "s")),
            ExprKind::EnumName(tag) => self.enum_name(tag),
            ExprKind::NodeType(tag) => self.node_type(tag),
            ExprKind::IconId(tag) => self.context.tag_argument(tag).map(|_| Output::tag(Sql::Integer(0))),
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
            ExprKind::Aggregate(function, filter) => {
                let mut aggregates = Aggregates {
                    context: self.context,
                    registry: &mut self.registry,
                    needs: &mut self.needs,
                };
                aggregates.plan(function, filter.as_deref(), at)
            }
        }
    }

    fn number(&mut self, expr: &Expr) -> Result<Output, Error> {
        self.value(expr)?.numeric(expr.position)
    }

    fn bucket(&mut self, at: Position) -> Result<Output, Error> {
        let bucket =
            self.context.bucket_key().ok_or_else(|| Error::at(at, "a time bucket requires a step"))?;
        Ok(Output::time(self.registry.key(bucket)))
    }

    fn field(&mut self, name: &str, at: Position) -> Result<Output, Error> {
        if let Some(sides) = tag::find(self.context.family, name, at)? {
            return Ok(keys::tag(&mut self.registry, sides));
        }
        if let Some(attribute) = attribute::find(self.context.family, name, at)? {
            return Ok(keys::attribute(&mut self.registry, &attribute));
        }
        if self.context.family.is_requests && [OTHER_DURATION, OTHER_STATUS].contains(&name) {
            return self.other_side(name, at);
        }
        let metric =
            self.context.family.metric(name).ok_or_else(|| tag::unknown(self.context.family, name, at))?;
        if self.context.grouped {
            return Err(Error::at(at, format!("metric {} requires an aggregate function", metric.name))
                .hint(format!("e.g. Sum({0}), Max({0})", metric.name)));
        }
        let value = metric::row_value(metric, self.context.family);
        Ok(Output::metric(self.registry.key(value), metric.unit))
    }

    /// What the side that does not count has observed of a listed request.
    fn other_side(&mut self, name: &str, at: Position) -> Result<Output, Error> {
        if self.context.grouped
            || self.context.selection.distinct
            || self.context.selection.limit > ROWS_DEFAULT
        {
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

    fn enum_name(&mut self, argument: &Expr) -> Result<Output, Error> {
        let name = argument.as_field().ok_or_else(|| Error::at(argument.position, "expected a tag name"))?;
        let tag = self.context.tag_argument(&name)?.displayed();
        let text = format!("{}_str{}", tag.base.strip_suffix("_str").unwrap_or(&tag.base), tag.side);
        // All other tags already display as names.
        let sides = tag::find(self.context.family, &text, name.position)?.unwrap_or(Sides::One(tag));
        Ok(keys::tag(&mut self.registry, sides))
    }

    fn node_type(&mut self, argument: &Name) -> Result<Output, Error> {
        let tag = self.context.tag_argument(argument)?.displayed();
        let Some((part, shown)) = tag::node_type(&tag.value) else {
            return Ok(Output::tag(Sql::text(tag.base.as_str())));
        };
        let key = self.registry.key(part);
        Ok(Output::tag(shown(key)))
    }

    fn seconds(&mut self) -> Sql {
        rate::seconds(self.context, &mut self.registry, &mut self.needs)
    }

    /// Whether `expr` is a group key that must be computed before grouping.
    fn is_computed_key(&self, expr: &Expr) -> bool {
        let is_computed = match &expr.kind {
            ExprKind::Field(name) => self.context.family.metric(name).is_some(),
            ExprKind::Call(_) | ExprKind::Arithmetic(..) | ExprKind::Negate(_) | ExprKind::Scalar(..) => true,
            _ => false,
        };
        let needs_groups =
            |part: &Expr| matches!(part.kind, ExprKind::Bucket | ExprKind::Seconds | ExprKind::Column(_));
        is_computed
            && self.context.selection.group_by.contains(expr)
            && !expr.is_aggregated()
            && !expr.contains(&needs_groups)
    }

    /// Computes `expr` for each row, and makes it a key.
    fn row_key(&mut self, expr: &Expr) -> Result<Output, Error> {
        let output = self.context.scope().compute(expr)?;
        let kind = match output.kind {
            ColumnKind::Metric if self.context.grouped => ColumnKind::Tag,
            kind => kind,
        };
        let sql = match output.sql {
            // ClickHouse would take the number for a column position.
            Sql::Integer(_) => Sql::Call("materialize", vec![output.sql]),
            sql => sql,
        };
        Ok(Output { sql: self.registry.key(sql), kind, ..output })
    }

    /// Plans a call of a ClickHouse function.
    fn call(&mut self, expr: &Expr, call: &Call) -> Result<Output, Error> {
        match &call.callee {
            Callee::Aggregate(aggregation) if expr.is_aggregate() => {
                let arguments = self.context.scope().arguments(call)?;
                self.needs.require_for_call(self.context, aggregation, &call.arguments, &arguments);
                self.aggregate_values(aggregation, arguments, expr.position)
            }
            _ => self.row_key(expr),
        }
    }

    fn aggregate_values(
        &mut self,
        aggregation: &Aggregation,
        arguments: Vec<Output>,
        at: Position,
    ) -> Result<Output, Error> {
        let Aggregation { function, parameters, is_conditional, window: _ } = aggregation;
        let output = compute::result(*function, &arguments, at)?;
        let combinators = match function.signature {
            _ if !is_conditional => "",
            // Without a row, `min` would contribute 0 when groups with the same name are merged.
            Signature::Choice => "OrNullIf",
            _ => "If",
        };
        let sql = self.registry.aggregate(Aggregate {
            function: function.name,
            combinators,
            parameters: compute::parameters(parameters, at)?,
            arguments: arguments.into_iter().map(|argument| argument.sql).collect(),
        });
        Ok(match output.kind {
            // Only the bucket may have this kind, because empty buckets are filled by it.
            ColumnKind::Time => Output { tag: Some(&TagValue::Time), ..Output::metric(sql, "s") },
            _ => Output { sql, ..output },
        })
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
