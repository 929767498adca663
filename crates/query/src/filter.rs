//! `WHERE`: conditions on rows.
//!
//! A name without an end on rows that have two matches either end.

mod compare;

use metaflow_schema::catalogue::{Family, Tag, TagValue};
use sqlparser::ast::Expr;

use crate::{
    Error,
    attribute::{self, Attribute, OfResource},
    budget::Budget,
    clock::Clock,
    condition::{self, Relation, Subjects, literals},
    expr::{self, Literal, bare, calculation, call, constant, name, refuse, start},
    metric,
    sql::Sql,
    statement::{Item, clip},
    tag::{self, Ends},
};

pub(crate) use compare::Comparison;

/// What conditions are resolved in.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    pub(crate) family: &'static Family,
    /// Selected columns: a filter may use their aliases.
    pub(crate) items: &'a [Item],
    pub(crate) clock: &'a Clock,
    pub(crate) budget: &'a Budget,
}

/// What a comparison is about.
enum Subject {
    Tag(Ends),
    /// `Enum(tag)`: its names.
    Names(Ends),
    Attribute(Attribute),
    /// An amount of a row.
    Metric(Sql),
}

/// The condition on rows that `expr` states.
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
            Subject::Attribute(Attribute::OfResource(OfResource { name, of })) => {
                let of_end = |owner| all(&|comparison| comparison.on_attribute(owner, &name));
                Ok(Sql::any(of.iter().map(of_end).collect::<Result<_, _>>()?))
            }
            Subject::Metric(amount) => all(&|comparison| comparison.on_number(amount.clone())),
        }
    }

    fn exists(&mut self, subject: &Expr) -> Result<Sql, Error> {
        match self::subject(subject, self)? {
            Subject::Tag(ends) | Subject::Names(ends) => either(ends, |tag| Ok(tag::exists(&tag.value))),
            Subject::Attribute(Attribute::OfRow(value)) => Ok(value.differs(Sql::text(""))),
            Subject::Attribute(Attribute::OfResource(OfResource { name, of })) => {
                Ok(Sql::any(of.iter().map(|owner| owner.has(&name)).collect()))
            }
            Subject::Metric(amount) => Ok(amount.differs(Sql::Integer(0))),
        }
    }
}

fn either(ends: Ends, one: impl Fn(&'static Tag) -> Result<Sql, Error>) -> Result<Sql, Error> {
    match ends {
        Ends::One(tag) => one(tag),
        Ends::Either(client, server) => Ok(Sql::any(vec![one(client)?, one(server)?])),
    }
}

fn subject(expr: &Expr, scope: &Scope<'_>) -> Result<Subject, Error> {
    let at = start(expr);
    if let Expr::Function(function) = bare(expr) {
        let call = call(function)?;
        if let ("enum", [argument]) = (call.name.to_ascii_lowercase().as_str(), call.arguments.as_slice()) {
            return match subject(argument, scope)? {
                Subject::Tag(ends) | Subject::Names(ends) => Ok(Subject::Names(ends)),
                attribute @ Subject::Attribute(_) => Ok(attribute),
                Subject::Metric(_) => Err(refuse(argument, "a metric has no names")),
            };
        }
        return Err(Error::at(call.place, format!("{} is not accepted in WHERE", clip(call.name))).hint(
            "compare the tag or metric itself, e.g. time >= '2026-01-02', pod ILIKE 'web%'; what is counted \
             of groups belongs into HAVING",
        ));
    }
    if let Expr::BinaryOp { .. } = bare(expr) {
        return Ok(Subject::Metric(calculated(expr, scope)?));
    }
    let Some(text) = name(expr) else {
        return Err(refuse(expr, "neither a tag nor a metric"));
    };
    // A tag or metric wins over an alias of the same name: `SELECT region_0 AS region` must not change what
    // WHERE means.
    if let Some(ends) = tag::find(scope.family, &text, at)? {
        return Ok(Subject::Tag(ends));
    }
    if let Some(metric) = scope.family.metric(&text) {
        return Ok(Subject::Metric(metric::of_row(metric, scope.family)));
    }
    let aliased = scope.items.iter().find(|item| item.alias.as_deref() == Some(text.as_str()));
    match aliased {
        // An alias of itself would go round for ever.
        Some(item) if expr::name(&item.expr).is_none_or(|inner| inner != text) => {
            let subject = subject(&item.expr, &Scope { items: &[], ..*scope })?;
            if let Subject::Metric(sql) | Subject::Attribute(Attribute::OfRow(sql)) = &subject {
                scope.budget.charge(sql, expr)?;
            }
            Ok(subject)
        }
        // Attributes come last, because nearly every name with a point can be one.
        _ => match attribute::find(scope.family, &text, at)? {
            Some(attribute) => Ok(Subject::Attribute(attribute)),
            None => Err(tag::unknown(scope.family, &text, at)),
        },
    }
}

/// A calculation with the numbers of a row.
fn calculated(expr: &Expr, scope: &Scope<'_>) -> Result<Sql, Error> {
    if let Expr::BinaryOp { left, op, right } = bare(expr) {
        let Some(symbol) = calculation(op) else {
            return Err(refuse(expr, "neither a tag nor a metric").hint("join conditions by AND and OR"));
        };
        return Ok(calculated(left, scope)?.calculated(symbol, calculated(right, scope)?));
    }
    match constant(expr, scope.clock)? {
        Some(Literal::Integer(number)) => return Ok(Sql::Integer(number)),
        Some(Literal::Float(number)) => return Ok(Sql::Float(number)),
        _ => {}
    }
    match subject(expr, scope)? {
        Subject::Metric(amount) => Ok(amount),
        Subject::Tag(Ends::One(Tag { value: TagValue::Number { column }, .. })) => Ok(Sql::Column(column)),
        _ => Err(refuse(expr, "not a number: it cannot be calculated with")),
    }
}
