//! Lowers a parsed `SELECT` to a [`Selection`].
//!
//! Everything that is specific to SQL ends here: aliases, column positions, quoting, function names and
//! constant folding. An alias becomes a column reference rather than a copy, so the result is no larger than
//! the query. Tags and metrics are resolved later, by the planner.

mod bucket;
mod function;
mod predicate;

use metaflow_schema::catalog::{LogicalTable, Lookup};
use sqlparser::ast::{BinaryOperator, Expr, UnaryOperator, Value};

use super::{
    statement::{Item, Select},
    syntax::{Constant, call, check, constant, error_at, name, start, strip_parens},
};
use crate::{
    Error, ROWS_DEFAULT,
    clock::Clock,
    selection::{self, Arithmetic, Column, ExprKind, Order, Predicate, Selection, TimeRange},
};

pub(super) use function::FUNCTIONS;

/// The kind of clause being lowered, which determines what a name refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Clause {
    /// The select list. Aliases are not visible.
    Select,
    /// A row filter. A tag or metric takes precedence over an alias: `SELECT region_0 AS region` must not
    /// change the meaning of `WHERE`.
    Rows,
    /// `GROUP BY`, `HAVING` and `ORDER BY`. Selected columns take precedence.
    Groups,
}

#[derive(Clone, Copy)]
struct Lowerer<'a> {
    family: &'static LogicalTable,
    clock: &'a Clock,
    items: &'a [Item],
    /// The name of each item's column.
    names: &'a [String],
    has_step: bool,
    clause: Clause,
}

pub(super) fn select(
    statement: &Select,
    family: &'static LogicalTable,
    clock: &Clock,
) -> Result<Selection, Error> {
    let Select {
        distinct,
        items,
        table,
        filter,
        group,
        group_all,
        having,
        order,
        series_limit,
        limit,
        offset,
    } = statement;
    let exprs = items.iter().map(|item| &item.expr).chain(filter).chain(group).chain(having);
    exprs.chain(order.iter().map(|(expr, _)| expr)).try_for_each(check)?;
    let step = bucket::find_step(statement, clock)?;
    let names: Vec<String> = items.iter().map(column_name).collect();
    let [select, rows, groups] = [Clause::Select, Clause::Rows, Clause::Groups].map(|clause| Lowerer {
        family,
        clock,
        items,
        names: &names,
        has_step: step.is_some(),
        clause,
    });
    let filter = filter.as_ref().map(|expr| rows.predicate(expr)).transpose()?;
    let mut columns = Vec::with_capacity(items.len());
    for (item, name) in items.iter().zip(&names) {
        columns.push(Column { name: name.clone(), value: select.value(&item.expr)? });
    }
    let group_by = if *group_all {
        let keys = columns.iter().enumerate().filter(|(_, column)| !column.value.is_aggregated());
        keys.map(|(index, column)| selection::Expr {
            kind: ExprKind::Column(index),
            position: column.value.position,
        })
        .collect()
    } else {
        group.iter().map(|expr| groups.term(expr)).collect::<Result<_, _>>()?
    };
    let having = having.as_ref().map(|expr| groups.predicate(expr)).transpose()?;
    let order_by = (order.iter())
        .map(|(expr, descending)| Ok(Order { value: groups.term(expr)?, descending: *descending }))
        .collect::<Result<_, Error>>()?;
    Ok(Selection {
        table: table.clone(),
        range: TimeRange::default(),
        filter,
        columns,
        distinct: *distinct,
        group_by,
        step,
        having,
        order_by,
        series_limit: *series_limit,
        limit: limit.unwrap_or(ROWS_DEFAULT),
        offset: *offset,
        stored_tags: false,
    })
}

/// Lowers a row filter that has no select list to refer to.
pub(super) fn row_filter(
    expr: &Expr,
    family: &'static LogicalTable,
    clock: &Clock,
) -> Result<Predicate, Error> {
    check(expr)?;
    Lowerer { family, clock, items: &[], names: &[], has_step: false, clause: Clause::Rows }.predicate(expr)
}

/// A column's name: its alias, or the expression as written.
fn column_name(item: &Item) -> String {
    item.alias.clone().unwrap_or_else(|| item.expr.to_string().replace(['`', '"'], ""))
}

impl Lowerer<'_> {
    /// Lowers a `GROUP BY` or `ORDER BY` term, where `2` means the second selected column.
    fn term(self, expr: &Expr) -> Result<selection::Expr, Error> {
        let Expr::Value(value) = strip_parens(expr) else { return self.value(expr) };
        let Value::Number(digits, _) = &value.value else { return self.value(expr) };
        let count = self.items.len();
        match digits.parse::<usize>() {
            Ok(number) if (1..=count).contains(&number) => {
                Ok(selection::Expr { kind: ExprKind::Column(number - 1), position: start(expr) })
            }
            _ => Err(error_at(expr, format!("column position {digits} is out of range"))
                .hint(format!("positions range from 1 to {count}"))),
        }
    }

    fn value(self, expr: &Expr) -> Result<selection::Expr, Error> {
        Ok(selection::Expr { kind: self.kind(expr)?, position: start(expr) })
    }

    fn kind(self, expr: &Expr) -> Result<ExprKind, Error> {
        if let Some(index) = self.selected(expr) {
            return Ok(ExprKind::Column(index));
        }
        if let Some(constant) = constant(expr, self.clock)? {
            let is_date = matches!(constant, Constant::Day(_));
            return constant.into_literal().filter(|_| !is_date).map(ExprKind::Literal).ok_or_else(|| {
                error_at(expr, "a date or interval is not allowed here").hint("compare timestamps in WHERE")
            });
        }
        let value = |expr| self.value(expr).map(Box::new);
        match strip_parens(expr) {
            Expr::BinaryOp { left, op, right } => match arithmetic(op) {
                Some(operator) => Ok(ExprKind::Arithmetic(value(left)?, operator, value(right)?)),
                None => Err(self.not_a_value(
                    expr,
                    "combine conditions with AND or OR",
                    "conditions belong in WHERE or HAVING",
                )),
            },
            Expr::UnaryOp { op: UnaryOperator::Minus, expr } => Ok(ExprKind::Negate(value(expr)?)),
            Expr::Function(function) => self.function(&call(function)?),
            other => match name(other) {
                Some(name) if name.eq_ignore_ascii_case("time_interval") && self.clause != Clause::Rows => {
                    Ok(ExprKind::Seconds)
                }
                Some(name) => Ok(ExprKind::Field(name)),
                None => {
                    Err(self.not_a_value(other, "", "use tags, aggregate functions, or arithmetic on them"))
                }
            },
        }
    }

    fn not_a_value(self, expr: &Expr, row_hint: &str, hint: &str) -> Error {
        match self.clause {
            Clause::Rows => error_at(expr, "expected a tag or metric").hint(row_hint),
            Clause::Select | Clause::Groups => error_at(expr, "expected a value").hint(hint),
        }
    }

    /// The index of the selected column that `expr` refers to in this clause.
    fn selected(self, expr: &Expr) -> Option<usize> {
        match self.clause {
            Clause::Select => None,
            Clause::Rows => {
                let name = name(expr).filter(|name| !self.is_in_table(name))?;
                self.items.iter().position(|item| item.alias.as_ref() == Some(&name))
            }
            Clause::Groups => {
                let by_name = name(expr).and_then(|text| self.names.iter().position(|name| *name == text));
                by_name.or_else(|| self.items.iter().position(|item| item.expr == *expr))
            }
        }
    }

    /// Whether the table has a tag or metric with this name.
    fn is_in_table(self, name: &str) -> bool {
        !matches!(self.family.tag(name), Lookup::Unknown) || self.family.metric(name).is_some()
    }
}

fn arithmetic(op: &BinaryOperator) -> Option<Arithmetic> {
    Some(match op {
        BinaryOperator::Plus => Arithmetic::Add,
        BinaryOperator::Minus => Arithmetic::Subtract,
        BinaryOperator::Multiply => Arithmetic::Multiply,
        BinaryOperator::Divide => Arithmetic::Divide,
        BinaryOperator::Modulo => Arithmetic::Modulo,
        _ => return None,
    })
}
