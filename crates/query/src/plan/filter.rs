//! Compiles predicates. This file resolves their operands on rows, and `having` does so on groups.
//!
//! On two-sided rows, a name without a side suffix matches either side.

mod compare;
mod having;

use metaflow_schema::catalog::{LogicalTable, Tag, TagValue};

use super::{
    attribute::{self, Attribute, OfResource},
    budget::Budget,
    metric,
    tag::{self, Sides},
    value,
};
use crate::{
    Error,
    clock::Clock,
    error::clip,
    render::Sql,
    selection::{Column, Expr, ExprKind, Predicate, Relation},
};

pub(crate) use compare::Comparison;

/// Resolves the left operands of predicates.
pub(crate) trait Subjects {
    /// See [`Predicate::Compare`].
    fn compare(&mut self, subject: &Expr, relations: &[Relation]) -> Result<Sql, Error>;

    /// See [`Predicate::Exists`].
    fn exists(&mut self, subject: &Expr) -> Result<Sql, Error>;

    fn condition(&mut self, predicate: &Predicate) -> Result<Sql, Error> {
        let mut each = |terms: &[Predicate]| -> Result<Vec<Sql>, Error> {
            terms.iter().map(|term| self.condition(term)).collect()
        };
        match predicate {
            Predicate::All(terms) => each(terms).map(Sql::all),
            Predicate::Any(terms) => each(terms).map(Sql::any),
            Predicate::Not(inner) => Ok(Sql::Not(Box::new(self.condition(inner)?))),
            Predicate::Exists(subject) => self.exists(subject),
            Predicate::Compare(subject, relations) => self.compare(subject, relations),
        }
    }
}

/// The name resolution context for row filters.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    pub(crate) family: &'static LogicalTable,
    /// The result columns, which a filter may refer to.
    pub(crate) columns: &'a [Column],
    pub(crate) clock: &'a Clock,
    pub(crate) budget: &'a Budget,
}

/// The left operand of a comparison.
enum Subject {
    Tag(Sides),
    /// The tag's display names.
    Names(Sides),
    Attribute(Attribute),
    /// A metric's per-row value.
    Metric(Sql),
}

impl Subjects for Scope<'_> {
    fn compare(&mut self, subject: &Expr, relations: &[Relation]) -> Result<Sql, Error> {
        let subject = self.subject(subject)?;
        let comparisons = relations.iter().map(|relation| Comparison::new(relation, self.clock, self.budget));
        let comparisons = comparisons.collect::<Result<Vec<_>, _>>()?;
        let all = |one: &dyn Fn(&Comparison<'_>) -> Result<Sql, Error>| {
            Ok(Sql::all(comparisons.iter().map(one).collect::<Result<_, Error>>()?))
        };
        match subject {
            Subject::Tag(sides) => {
                either(sides, |tag| all(&|comparison| comparison.on_tag(&tag.value, false)))
            }
            Subject::Names(sides) => {
                either(sides, |tag| all(&|comparison| comparison.on_tag(&tag.value, true)))
            }
            Subject::Attribute(Attribute::OfRow(value)) => {
                all(&|comparison| comparison.on_text_or_number(value.clone()))
            }
            Subject::Attribute(Attribute::OfResource(OfResource { name, owners })) => {
                let of_owner = |owner| all(&|comparison| comparison.on_attribute(owner, &name));
                Ok(Sql::any(owners.iter().map(of_owner).collect::<Result<_, _>>()?))
            }
            Subject::Metric(value) => all(&|comparison| comparison.on_number(value.clone())),
        }
    }

    fn exists(&mut self, subject: &Expr) -> Result<Sql, Error> {
        match self.subject(subject)? {
            Subject::Tag(sides) | Subject::Names(sides) => either(sides, |tag| Ok(tag::exists(&tag.value))),
            Subject::Attribute(Attribute::OfRow(value)) => Ok(value.not_equals(Sql::text(""))),
            Subject::Attribute(Attribute::OfResource(OfResource { name, owners })) => {
                Ok(Sql::any(owners.iter().map(|owner| owner.has(&name)).collect()))
            }
            Subject::Metric(value) => Ok(value.not_equals(Sql::Integer(0))),
        }
    }
}

impl Scope<'_> {
    fn subject(&self, expr: &Expr) -> Result<Subject, Error> {
        let at = expr.position;
        match &expr.kind {
            ExprKind::Field(name) => {
                if let Some(sides) = tag::find(self.family, name, at)? {
                    return Ok(Subject::Tag(sides));
                }
                if let Some(metric) = self.family.metric(name) {
                    return Ok(Subject::Metric(metric::row_value(metric, self.family)));
                }
                // Try attributes last, because almost any dotted name can be one.
                let attribute = attribute::find(self.family, name, at)?;
                attribute.map(Subject::Attribute).ok_or_else(|| tag::unknown(self.family, name, at))
            }
            ExprKind::Column(index) => {
                let column = self.columns.get(*index).ok_or_else(|| value::unknown_column(*index, at))?;
                if column.value.is_aggregated() {
                    let message = format!("{} is an aggregate and cannot filter rows", clip(&column.name));
                    return Err(Error::at(at, message).hint("conditions on aggregates belong in HAVING"));
                }
                // A column that refers to itself would recurse forever.
                let subject = Scope { columns: &[], ..*self }.subject(&column.value)?;
                if let Subject::Metric(sql) | Subject::Attribute(Attribute::OfRow(sql)) = &subject {
                    self.budget.charge(sql, at)?;
                }
                Ok(subject)
            }
            ExprKind::EnumName(tag) => match self.subject(tag)? {
                Subject::Tag(sides) | Subject::Names(sides) => Ok(Subject::Names(sides)),
                attribute @ Subject::Attribute(_) => Ok(attribute),
                Subject::Metric(_) => Err(Error::at(tag.position, "Enum() requires a tag, not a metric")),
            },
            ExprKind::Arithmetic(left, operator, right) => Ok(Subject::Metric(
                self.number(left)?.arithmetic(value::symbol(*operator), self.number(right)?),
            )),
            ExprKind::Literal(literal) if literal.is_number() => {
                value::number(literal, at).map(Subject::Metric)
            }
            _ => Err(Error::at(at, "expected a tag or metric")),
        }
    }

    /// Compiles an operand of arithmetic on a row's values.
    fn number(&self, expr: &Expr) -> Result<Sql, Error> {
        match self.subject(expr)? {
            Subject::Metric(value) => Ok(value),
            Subject::Tag(Sides::One(Tag { value: TagValue::Number { column }, .. })) => {
                Ok(Sql::Column(column))
            }
            _ => Err(Error::at(expr.position, "arithmetic requires a numeric operand")),
        }
    }
}

fn either(sides: Sides, one: impl Fn(&'static Tag) -> Result<Sql, Error>) -> Result<Sql, Error> {
    match sides {
        Sides::One(tag) => one(tag),
        Sides::Either(client, server) => Ok(Sql::any(vec![one(client)?, one(server)?])),
    }
}
