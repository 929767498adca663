//! Compiles `HAVING` conditions. Metrics are compared with numbers or other metrics, and tags by their
//! display value.

use sqlparser::ast::Expr;

use super::{Compiler, Output, is_determined_by};
use crate::clock::Clock;
use crate::plan::filter::Comparison;
use crate::render::Sql;
use crate::sql::predicate::{self as condition, Relation, Subjects, literals};
use crate::sql::syntax::error_at;
use crate::{ColumnKind, Error};

/// Resolves the operands of `HAVING`.
struct Groups<'c, 'a> {
    compiler: &'c mut Compiler<'a>,
    /// The grouping keys. A name used in a comparison is added, because ClickHouse cannot tell that the keys
    /// determine it.
    group: &'c mut Vec<Sql>,
}

impl Compiler<'_> {
    pub(super) fn having(&mut self, expr: &Expr, group: &mut Vec<Sql>) -> Result<Sql, Error> {
        condition::condition(expr, &mut Groups { compiler: self, group })
    }
}

impl Groups<'_, '_> {
    /// Compiles `expr` for a group: a metric, or a tag that all the group's rows share.
    fn value(&mut self, expr: &Expr) -> Result<Output, Error> {
        let value = self.compiler.value(expr, true)?;
        if !is_determined_by(&value.sql, self.group) {
            return Err(error_at(expr, "HAVING expression is not in GROUP BY")
                .hint("add it to GROUP BY, or filter rows with WHERE instead"));
        }
        if value.looked_up && !self.group.contains(&value.sql) {
            self.group.push(value.sql.clone());
        }
        Ok(value)
    }

    fn metric(&mut self, value: &Output, relation: &Relation<'_>) -> Result<Sql, Error> {
        let [single] = relation.values.as_slice() else {
            return self.literals(relation, |comparison| comparison.on_number(value.sql.clone()));
        };
        if relation.operator.is_pattern() {
            return Err(error_at(single, "metrics cannot be matched against a pattern")
                .hint("compare it with a number"));
        }
        let other = self.value(single)?;
        if other.kind == ColumnKind::Tag {
            return Err(error_at(single, "cannot compare a metric with a tag"));
        }
        Ok(Sql::Infix(relation.operator.symbol(), vec![value.sql.clone(), other.sql]))
    }

    fn literals(
        &self,
        relation: &Relation<'_>,
        compare: impl Fn(&Comparison<'_>) -> Result<Sql, Error>,
    ) -> Result<Sql, Error> {
        let Compiler { clock, budget, .. } = *self.compiler;
        let values = literals(&relation.values, self.compiler.family, clock)?;
        compare(&Comparison { operator: relation.operator, values: &values, clock, budget })
    }
}

impl Subjects for Groups<'_, '_> {
    fn clock(&self) -> &Clock {
        self.compiler.clock
    }

    fn compare(&mut self, subject: &Expr, relations: &[Relation<'_>]) -> Result<Sql, Error> {
        let value = self.value(subject)?;
        let mut conditions = Vec::with_capacity(relations.len());
        for relation in relations {
            conditions.push(match (value.kind, value.tag) {
                (ColumnKind::Metric, _) => self.metric(&value, relation)?,
                (ColumnKind::Time, _) => {
                    self.literals(relation, |comparison| comparison.on_timestamp(&value.sql, 1_000_000))?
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
