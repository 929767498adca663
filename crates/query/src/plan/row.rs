//! Compiles expressions on a table's rows: computed filters, group keys and arguments of aggregates.
//!
//! A function needs a tag's name in every row, which costs more than comparing or grouping IDs. So only the
//! tags inside such an expression are resolved this way.

use metaflow_schema::{
    catalog::{Tag, TagValue},
    epochs::UsedSince,
};

use super::{
    Planner,
    attribute::{self, Attribute},
    budget::Budget,
    compute::{self, Values},
    filter::Scope,
    metric, tag,
};
use crate::{
    ColumnKind, Error, Position,
    clock::Clock,
    functions::Signature,
    render::{Aggregate, Sql, select::Output},
    selection::{
        Expr, ExprKind,
        call::{Aggregation, Call, Callee},
    },
};

impl Values for Scope<'_> {
    fn clock(&self) -> &Clock {
        self.clock
    }

    fn budget(&self) -> &Budget {
        self.budget
    }

    fn leaf(&mut self, expr: &Expr) -> Result<Output, Error> {
        let at = expr.position;
        let ExprKind::Field(name) = &expr.kind else {
            return Err(Error::at(at, "this expression cannot be evaluated for a single row")
                .hint("select it on its own in a subquery, and use its result"));
        };
        if let Some(sides) = tag::find(self.family, name, at)? {
            return Ok(displayed(sides.displayed(), self.used_since));
        }
        if let Some(metric) = self.family.metric(name) {
            return Ok(Output::metric(metric::row_value(metric, self.family), metric.unit));
        }
        let sql = match attribute::find(self.family, name, at)? {
            Some(Attribute::OfRow(value)) => value,
            Some(Attribute::OfResource(attribute)) => {
                attribute.displayed_owner().value(&attribute.name, self.used_since)
            }
            None => return Err(tag::unknown(self.family, name, at)),
        };
        Ok(Output { is_attribute: true, ..Output::tag(sql) })
    }
}

impl Planner<'_> {
    /// Whether `expr` is a group key that must be computed before grouping.
    pub(super) fn is_computed_key(&self, expr: &Expr) -> bool {
        let is_computed = match &expr.kind {
            ExprKind::Field(name) => self.family.metric(name).is_some(),
            ExprKind::Call(_) | ExprKind::Arithmetic(..) | ExprKind::Negate(_) | ExprKind::Scalar(..) => true,
            _ => false,
        };
        let needs_groups =
            |part: &Expr| matches!(part.kind, ExprKind::Bucket | ExprKind::Seconds | ExprKind::Column(_));
        is_computed
            && self.selection.group_by.contains(expr)
            && !expr.is_aggregated()
            && !expr.contains(&needs_groups)
    }

    /// Computes `expr` for each row, and makes it a key.
    pub(super) fn row_key(&mut self, expr: &Expr) -> Result<Output, Error> {
        let output = self.scope().compute(expr)?;
        let kind = match output.kind {
            ColumnKind::Metric if self.grouped => ColumnKind::Tag,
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
    pub(super) fn call(&mut self, expr: &Expr, call: &Call) -> Result<Output, Error> {
        match &call.callee {
            Callee::Aggregate(aggregation) if expr.is_aggregate() => {
                let arguments = self.scope().arguments(call)?;
                self.require_for_call(aggregation, &call.arguments, &arguments);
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

/// A tag's display value in each row.
pub(super) fn displayed(tag: &'static Tag, since: Option<UsedSince>) -> Output {
    let kind = if tag.name == "time" { ColumnKind::Time } else { ColumnKind::Tag };
    Output { kind, tag: Some(&tag.value), ..Output::tag(tag::displayed_in_row(&tag.value, since)) }
}
