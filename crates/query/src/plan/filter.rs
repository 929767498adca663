//! Compiles predicates. This file resolves their operands on rows, and `having` does so on groups.
//!
//! On two-sided rows, a name without a side suffix matches either side.

mod compare;
pub(super) mod having;
mod text_index;

use metaflow_schema::{
    catalog::{LogicalTable, Tag},
    epochs::UsedSince,
};

use super::{
    attribute::{self, Attribute, OfResource},
    budget::Budget,
    compute::Values as _,
    metric, row,
    tag::{self, Sides},
    value,
};
use crate::{
    clock::Clock,
    error::{Error, clip},
    render::Sql,
    selection::{Column, Expr, ExprKind, Predicate, Relation, call::Callee},
};

pub(crate) use compare::{Comparison, has_plain_names, symbol as operator_symbol};

/// Resolves the left operands of predicates.
pub(crate) trait Subjects {
    /// See [`Predicate::Compare`].
    fn compare(&mut self, subject: &Expr, relations: &[Relation]) -> Result<Sql, Error>;

    /// See [`Predicate::Exists`].
    fn exists(&mut self, subject: &Expr) -> Result<Sql, Error>;

    /// See [`Predicate::Holds`].
    fn holds(&mut self, subject: &Expr) -> Result<Sql, Error>;

    fn condition(&mut self, predicate: &Predicate) -> Result<Sql, Error> {
        let always = Sql::all(vec![]);
        match predicate {
            Predicate::All(terms) => {
                let mut all = terms.iter().map(|term| self.condition(term)).collect::<Result<Vec<_>, _>>()?;
                all.retain(|term| *term != always);
                Ok(Sql::all(all))
            }
            Predicate::Any(terms) => {
                // Dashboards write `'$pod' = '.*' OR pod = '$pod'`. With all pods chosen, the second term
                // would look up names for nothing.
                let mut any = vec![];
                for term in terms {
                    match self.condition(term)? {
                        term if term == always => return Ok(always),
                        term => any.push(term),
                    }
                }
                any.retain(|term| *term != Sql::any(vec![]));
                Ok(Sql::any(any))
            }
            Predicate::Not(inner) => Ok(Sql::Not(Box::new(self.condition(inner)?))),
            Predicate::Exists(subject) => self.exists(subject),
            Predicate::Holds(subject) => self.holds(subject),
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
    pub(crate) used_since: Option<UsedSince>,
}

/// The left operand of a comparison.
enum Subject {
    /// With whether an enum's display names are meant.
    Tag(Sides, bool),
    Attribute(Attribute),
    /// A metric's per-row value.
    Metric(Sql),
}

impl Subjects for Scope<'_> {
    fn compare(&mut self, subject: &Expr, relations: &[Relation]) -> Result<Sql, Error> {
        let has_literals = relations.iter().flat_map(|relation| &relation.values).all(Expr::is_literal);
        if !is_name(subject) || !has_literals {
            return self.compare_values(subject, relations);
        }
        let (at, subject) = (subject.position, self.subject(subject)?);
        let comparisons = relations
            .iter()
            .map(|relation| Ok(Comparison::new(relation, self.clock, self.budget)?.among(self.used_since)))
            .collect::<Result<Vec<_>, Error>>()?;
        let all = |one: &dyn Fn(&Comparison<'_>) -> Result<Sql, Error>| {
            Ok(Sql::all(comparisons.iter().map(one).collect::<Result<_, Error>>()?))
        };
        let sql = match subject {
            Subject::Tag(sides, by_name) => {
                either(sides, |tag| all(&|comparison| comparison.on_tag(&tag.value, by_name)))
            }
            Subject::Attribute(Attribute::OfRow(value)) => {
                all(&|comparison| comparison.on_text_or_number(value.clone()))
            }
            Subject::Attribute(Attribute::OfResource(OfResource { name, owners })) => {
                let of_owner = |owner| all(&|comparison| comparison.on_attribute(owner, &name));
                Ok(Sql::any(owners.iter().map(of_owner).collect::<Result<_, _>>()?))
            }
            Subject::Metric(value) => all(&|comparison| comparison.on_number(value.clone())),
        }?;
        self.budget.charge(&sql, at)?;
        Ok(sql)
    }

    fn holds(&mut self, subject: &Expr) -> Result<Sql, Error> {
        // Like any other condition on a tag, `pod IN (SELECT ...)` matches either side.
        if let Some(Callee::In(query)) = subject.callee()
            && let Some(name) = subject.children().first().and_then(|tag| tag.as_field())
            && let Some(sides) = tag::find(self.family, &name.text, name.position)?
        {
            let sql = either(sides, |tag| Ok(query.contains(row::displayed(tag, self.used_since).sql)))?;
            self.budget.charge(&sql, name.position)?;
            return Ok(sql);
        }
        self.is_true(subject)
    }

    fn exists(&mut self, subject: &Expr) -> Result<Sql, Error> {
        if !is_name(subject) {
            return self.is_set(subject);
        }
        match self.subject(subject)? {
            Subject::Tag(sides, _) => either(sides, |tag| Ok(tag::exists(&tag.value))),
            Subject::Attribute(Attribute::OfRow(value)) => Ok(attribute::exists(self.family, value)),
            Subject::Attribute(Attribute::OfResource(OfResource { name, owners })) => {
                Ok(Sql::any(owners.iter().map(|owner| owner.has(&name, self.used_since)).collect()))
            }
            Subject::Metric(value) => {
                let metric = subject.as_field().and_then(|name| self.family.metric(&name.text));
                // Every row is a sample of a gauge, even if it is 0.
                Ok(match metric.and_then(|metric| metric.source.gauge()) {
                    Some(_) => Sql::Call("isFinite", vec![value]),
                    None => value.not_equals(Sql::Integer(0)),
                })
            }
        }
    }
}

impl Scope<'_> {
    fn subject(&self, expr: &Expr) -> Result<Subject, Error> {
        let at = expr.position;
        match &expr.kind {
            ExprKind::Field(name) => {
                if let Some(sides) = tag::find(self.family, name, at)? {
                    return Ok(Subject::Tag(sides, false));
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
                Subject::Tag(sides, _) => Ok(Subject::Tag(sides, true)),
                attribute @ Subject::Attribute(_) => Ok(attribute),
                Subject::Metric(_) => Err(Error::at(tag.position, "Enum() requires a tag, not a metric")),
            },
            ExprKind::Arithmetic(..) => Ok(Subject::Metric({ *self }.compute(expr)?.sql)),
            _ => Err(Error::at(at, "expected a tag or metric")),
        }
    }
}

/// Whether `expr` names something, which may be compared by ID and on either side.
fn is_name(expr: &Expr) -> bool {
    match &expr.kind {
        ExprKind::Field(_) | ExprKind::Column(_) => true,
        ExprKind::EnumName(inner) => is_name(inner),
        _ => false,
    }
}

fn either(sides: Sides, one: impl Fn(&'static Tag) -> Result<Sql, Error>) -> Result<Sql, Error> {
    match sides {
        Sides::One(tag) => one(tag),
        Sides::Either(client, server) => Ok(Sql::any(vec![one(client)?, one(server)?])),
    }
}
