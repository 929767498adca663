//! `HAVING`: conditions on groups. Metrics are compared with numbers and with one another, tags by what is
//! shown of them.

use sqlparser::ast::Expr;

use super::{Compiler, Output, follows};
use crate::{
    ColumnKind, Error,
    clock::Clock,
    condition::{self, Relation, Subjects, literals},
    expr::refuse,
    filter::Comparison,
    sql::Sql,
};

/// The groups of a statement.
struct Groups<'c, 'a> {
    compiler: &'c mut Compiler<'a>,
    /// What is grouped by. A name that is compared follows from it and is added: the engine cannot know that
    /// it follows.
    group: &'c mut Vec<Sql>,
}

impl Compiler<'_> {
    pub(super) fn having(&mut self, expr: &Expr, group: &mut Vec<Sql>) -> Result<Sql, Error> {
        condition::condition(expr, &mut Groups { compiler: self, group })
    }
}

impl Groups<'_, '_> {
    /// What `expr` is in a group: a metric, or a tag that all its rows have in common.
    fn value(&mut self, expr: &Expr) -> Result<Output, Error> {
        let value = self.compiler.value(expr, true)?;
        if !follows(&value.sql, self.group) {
            return Err(refuse(expr, "compared, but not grouped by")
                .hint("add it to GROUP BY, or compare it in WHERE, which chooses rows"));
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
            return Err(refuse(single, "a metric has no pattern").hint("compare it with a number"));
        }
        let other = self.value(single)?;
        if other.kind == ColumnKind::Tag {
            return Err(refuse(single, "a metric is compared with a tag"));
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
                    self.literals(relation, |comparison| comparison.on_moment(&value.sql, 1_000_000))?
                }
                (ColumnKind::Tag, Some(tag)) => {
                    // A name is compared as it is shown; all else by what it is read from, which is grouped
                    // by.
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
        // What a tag lacks is shown as an empty text or 0, what a metric lacks as null.
        Ok(match value.kind {
            ColumnKind::Tag => {
                let text = Sql::Call("toString", vec![value.sql]);
                Sql::Not(Box::new(Sql::In(Box::new(text), vec![Sql::text(""), Sql::text("0")])))
            }
            ColumnKind::Metric | ColumnKind::Time => Sql::Call("isNotNull", vec![value.sql]),
        })
    }
}
