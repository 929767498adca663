//! Compiles expressions on a table's rows: computed filters, group keys and arguments of aggregates.
//!
//! A function needs a tag's name in every row, which costs more than comparing or grouping IDs. So only the
//! tags inside such an expression are resolved this way.

use metaflow_schema::{catalog::Tag, epochs::UsedSince};

use super::{attribute, budget::Budget, compute::Values, filter::Scope, metric, tag};
use crate::{
    clock::Clock,
    column::ColumnKind,
    error::Error,
    render::select::Output,
    selection::{Expr, ExprKind},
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
        let attribute =
            attribute::find(self.family, name, at)?.ok_or_else(|| tag::unknown(self.family, name, at))?;
        Ok(Output { is_attribute: true, ..Output::tag(attribute.in_row(self.used_since)) })
    }
}

/// A tag's display value in each row.
pub(super) fn displayed(tag: &'static Tag, since: Option<UsedSince>) -> Output {
    let kind = if tag.name == "time" { ColumnKind::Time } else { ColumnKind::Tag };
    Output { kind, tag: Some(&tag.value), ..Output::tag(tag::displayed_in_row(&tag.value, since)) }
}
