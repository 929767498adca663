//! Compiles `HAVING` conditions. Metrics are compared with numbers or other metrics, and tags by their
//! display value.

use super::{Comparison, Subjects, compare::symbol, has_plain_names};
use crate::{
    column::ColumnKind,
    error::Error,
    plan::{is_determined_by, value::Columns},
    render::{Sql, select::Output},
    selection::{Expr, ExprKind, Predicate, Relation},
};

/// Resolves the operands of `HAVING`.
struct Groups<'c, 'a> {
    columns: &'c mut Columns<'a>,
    /// The grouping keys. A name used in a comparison is added, because ClickHouse cannot tell that the keys
    /// determine it.
    group: &'c mut Vec<Sql>,
}

pub(in crate::plan) fn plan(
    columns: &mut Columns<'_>,
    predicate: &Predicate,
    group: &mut Vec<Sql>,
) -> Result<Sql, Error> {
    Groups { columns, group }.condition(predicate)
}

impl Groups<'_, '_> {
    /// Compiles `expr` for a group: a metric, or a tag that all the group's rows share.
    fn value(&mut self, expr: &Expr) -> Result<Output, Error> {
        let value = self.columns.value(expr)?;
        if !is_determined_by(&value.sql, self.group) {
            return Err(Error::at(expr.position, "HAVING expression is not in GROUP BY")
                .hint("add it to GROUP BY, or filter rows with WHERE instead"));
        }
        if value.looked_up && !self.group.contains(&value.sql) {
            self.group.push(value.sql.clone());
        }
        Ok(value)
    }

    fn metric(&mut self, value: &Output, relation: &Relation) -> Result<Sql, Error> {
        let [single] = relation.values.as_slice() else {
            return self.literals(relation, |comparison| comparison.on_number(value.sql.clone()));
        };
        if relation.operator.is_pattern() {
            return Err(Error::at(single.position, "metrics cannot be matched against a pattern")
                .hint("compare it with a number"));
        }
        let other = self.value(single)?;
        if other.kind == ColumnKind::Tag {
            return Err(Error::at(single.position, "cannot compare a metric with a tag"));
        }
        Ok(Sql::Infix(symbol(relation.operator), vec![value.sql.clone(), other.sql]))
    }

    fn literals(
        &self,
        relation: &Relation,
        compare: impl Fn(&Comparison<'_>) -> Result<Sql, Error>,
    ) -> Result<Sql, Error> {
        compare(&Comparison::new(relation, self.columns.context.clock, self.columns.context.budget)?)
    }
}

impl Subjects for Groups<'_, '_> {
    fn compare(&mut self, subject: &Expr, relations: &[Relation]) -> Result<Sql, Error> {
        let value = self.value(subject)?;
        let mut conditions = Vec::with_capacity(relations.len());
        for relation in relations {
            // A computed value may have a tag's type, but not its key.
            let tag =
                value.tag.filter(|_| !matches!(subject.kind, ExprKind::Arithmetic(..) | ExprKind::Call(_)));
            conditions.push(match (value.kind, tag) {
                (ColumnKind::Metric, _) => self.metric(&value, relation)?,
                (ColumnKind::Time, _) => {
                    self.literals(relation, |comparison| comparison.on_timestamp(&value.sql, 1_000_000))?
                }
                (ColumnKind::Tag, Some(tag)) if has_plain_names(tag, relation) => {
                    self.literals(relation, |comparison| comparison.on_display_name(&value.sql))?
                }
                (ColumnKind::Tag, Some(tag)) => {
                    // Names are compared by display value, and other tags by their underlying grouping key.
                    let part = if value.looked_up { value.sql.clone() } else { value.sql.keys().remove(0) };
                    self.literals(relation, |comparison| comparison.on_part(tag, part.clone(), false))?
                }
                (ColumnKind::Tag, None) => {
                    let text = Sql::Call("toString", vec![value.sql.clone()]);
                    self.literals(relation, |comparison| comparison.on_text_or_number(text.clone()))?
                }
            });
        }
        Ok(Sql::all(conditions))
    }

    fn holds(&mut self, subject: &Expr) -> Result<Sql, Error> {
        Ok(self.value(subject)?.numeric(subject.position)?.sql.not_equals(Sql::Integer(0)))
    }

    fn exists(&mut self, subject: &Expr) -> Result<Sql, Error> {
        let value = self.value(subject)?;
        // A missing tag is an empty string or 0; a missing metric is null.
        Ok(match value.kind {
            ColumnKind::Tag => {
                let text = Sql::Call("toString", vec![value.sql]);
                Sql::Not(Box::new(Sql::In(Box::new(text), vec![Sql::text(""), Sql::text("0")])))
            }
            ColumnKind::Metric | ColumnKind::Time => Sql::Call("isNotNull", vec![value.sql]),
        })
    }
}
