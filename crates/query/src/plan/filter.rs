//! Compiles `WHERE` conditions.
//!
//! On two-sided rows, a name without a side suffix matches either side.

mod compare;

use metaflow_schema::catalogue::{LogicalTable, Tag, TagValue};
use sqlparser::ast::Expr;

use crate::Error;
use crate::clock::Clock;
use crate::plan::attribute::{self, Attribute, OfResource};
use crate::plan::budget::Budget;
use crate::plan::metric;
use crate::plan::tag::{self, Sides};
use crate::render::Sql;
use crate::sql::predicate::{self as condition, Relation, Subjects, literals};
use crate::sql::statement::{Item, clip};
use crate::sql::syntax::{
    self as expr, Literal, arithmetic_symbol, call, constant, error_at, name, start, strip_parens,
};

pub(crate) use compare::Comparison;

/// The name resolution context for conditions.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    pub(crate) family: &'static LogicalTable,
    /// The select list, whose aliases a filter may use.
    pub(crate) items: &'a [Item],
    pub(crate) clock: &'a Clock,
    pub(crate) budget: &'a Budget,
}

/// The left operand of a comparison.
enum Subject {
    Tag(Sides),
    /// `Enum(tag)`: the tag's display names.
    Names(Sides),
    Attribute(Attribute),
    /// A metric's per-row value.
    Metric(Sql),
}

/// Compiles `expr` as a row filter.
pub(crate) fn condition(expr: &Expr, scope: &Scope<'_>) -> Result<Sql, Error> {
    condition::condition(expr, &mut { *scope })
}

impl Subjects for Scope<'_> {
    fn clock(&self) -> &Clock {
        self.clock
    }

    fn compare(&mut self, left: &Expr, relations: &[Relation<'_>]) -> Result<Sql, Error> {
        let subject = subject(left, self)?;
        let mut values = Vec::with_capacity(relations.len());
        for relation in relations {
            values.push(literals(&relation.values, self.family, self.clock)?);
        }
        let all = |one: &dyn Fn(&Comparison<'_>) -> Result<Sql, Error>| {
            let comparisons = relations.iter().zip(&values).map(|(relation, values)| {
                one(&Comparison {
                    operator: relation.operator,
                    values,
                    clock: self.clock,
                    budget: self.budget,
                })
            });
            Ok(Sql::all(comparisons.collect::<Result<_, Error>>()?))
        };
        match subject {
            Subject::Tag(ends) => either(ends, |tag| all(&|comparison| comparison.on_tag(&tag.value, false))),
            Subject::Names(ends) => {
                either(ends, |tag| all(&|comparison| comparison.on_tag(&tag.value, true)))
            }
            Subject::Attribute(Attribute::OfRow(value)) => {
                all(&|comparison| comparison.on_text_or_number(value.clone()))
            }
            Subject::Attribute(Attribute::OfResource(OfResource { name, owners })) => {
                let of_end = |owner| all(&|comparison| comparison.on_attribute(owner, &name));
                Ok(Sql::any(owners.iter().map(of_end).collect::<Result<_, _>>()?))
            }
            Subject::Metric(amount) => all(&|comparison| comparison.on_number(amount.clone())),
        }
    }

    fn exists(&mut self, subject: &Expr) -> Result<Sql, Error> {
        match self::subject(subject, self)? {
            Subject::Tag(ends) | Subject::Names(ends) => either(ends, |tag| Ok(tag::exists(&tag.value))),
            Subject::Attribute(Attribute::OfRow(value)) => Ok(value.not_equals(Sql::text(""))),
            Subject::Attribute(Attribute::OfResource(OfResource { name, owners })) => {
                Ok(Sql::any(owners.iter().map(|owner| owner.has(&name)).collect()))
            }
            Subject::Metric(amount) => Ok(amount.not_equals(Sql::Integer(0))),
        }
    }
}

fn either(ends: Sides, one: impl Fn(&'static Tag) -> Result<Sql, Error>) -> Result<Sql, Error> {
    match ends {
        Sides::One(tag) => one(tag),
        Sides::Either(client, server) => Ok(Sql::any(vec![one(client)?, one(server)?])),
    }
}

fn subject(expr: &Expr, scope: &Scope<'_>) -> Result<Subject, Error> {
    let at = start(expr);
    if let Expr::Function(function) = strip_parens(expr) {
        let call = call(function)?;
        if let ("enum", [argument]) = (call.name.to_ascii_lowercase().as_str(), call.arguments.as_slice()) {
            return match subject(argument, scope)? {
                Subject::Tag(ends) | Subject::Names(ends) => Ok(Subject::Names(ends)),
                attribute @ Subject::Attribute(_) => Ok(attribute),
                Subject::Metric(_) => Err(error_at(argument, "Enum() requires a tag, not a metric")),
            };
        }
        return Err(Error::at(call.location, format!("{} is not supported in WHERE", clip(call.name))).hint(
            "compare the tag or metric directly, e.g. time >= '2026-01-02', pod ILIKE 'web%'; conditions on \
             aggregates belong in HAVING",
        ));
    }
    if let Expr::BinaryOp { .. } = strip_parens(expr) {
        return Ok(Subject::Metric(row_arithmetic(expr, scope)?));
    }
    let Some(text) = name(expr) else {
        return Err(error_at(expr, "expected a tag or metric"));
    };
    // A tag or metric takes precedence over an alias of the same name: `SELECT region_0 AS region` must not
    // change the meaning of WHERE.
    if let Some(ends) = tag::find(scope.family, &text, at)? {
        return Ok(Subject::Tag(ends));
    }
    if let Some(metric) = scope.family.metric(&text) {
        return Ok(Subject::Metric(metric::row_value(metric, scope.family)));
    }
    let aliased = scope.items.iter().find(|item| item.alias.as_deref() == Some(text.as_str()));
    match aliased {
        // A self-referencing alias would recurse forever.
        Some(item) if expr::name(&item.expr).is_none_or(|inner| inner != text) => {
            let subject = subject(&item.expr, &Scope { items: &[], ..*scope })?;
            if let Subject::Metric(sql) | Subject::Attribute(Attribute::OfRow(sql)) = &subject {
                scope.budget.charge(sql, expr)?;
            }
            Ok(subject)
        }
        // Try attributes last, because almost any dotted name can be one.
        _ => match attribute::find(scope.family, &text, at)? {
            Some(attribute) => Ok(Subject::Attribute(attribute)),
            None => Err(tag::unknown(scope.family, &text, at)),
        },
    }
}

/// Compiles arithmetic on a row's numeric values.
fn row_arithmetic(expr: &Expr, scope: &Scope<'_>) -> Result<Sql, Error> {
    if let Expr::BinaryOp { left, op, right } = strip_parens(expr) {
        let Some(symbol) = arithmetic_symbol(op) else {
            return Err(error_at(expr, "expected a tag or metric").hint("combine conditions with AND or OR"));
        };
        return Ok(row_arithmetic(left, scope)?.arithmetic(symbol, row_arithmetic(right, scope)?));
    }
    match constant(expr, scope.clock)? {
        Some(Literal::Integer(number)) => return Ok(Sql::Integer(number)),
        Some(Literal::Float(number)) => return Ok(Sql::Float(number)),
        _ => {}
    }
    match subject(expr, scope)? {
        Subject::Metric(amount) => Ok(amount),
        Subject::Tag(Sides::One(Tag { value: TagValue::Number { column }, .. })) => Ok(Sql::Column(column)),
        _ => Err(error_at(expr, "arithmetic requires a numeric operand")),
    }
}
