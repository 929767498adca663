//! Plans a [`Query`]: selections and everything around them, as one statement with one budget.
//!
//! Planning runs from the outside in, because a subquery depends on its consumer in two ways. Columns that
//! nobody uses are dropped, which saves their lookups. And if the consumer aggregates, a listing returns each
//! request once instead of every observation, as if it had aggregated the rows itself.

use std::cell::RefCell;

use metaflow_schema::catalog::TagValue;

use super::{
    budget::Budget,
    compute::TimeUnit,
    derived::{self, Inputs},
    has_field, range,
};
use crate::{
    clock::Clock,
    column::{ColumnKind, ResultColumn},
    error::Error,
    relation::{Derived, Join, Query},
    render::{
        Sql,
        derived::{COLUMNS_MAX, alias, set_operation},
        select::{self, Output},
    },
    request::Request,
    selection::{
        Column, Expr, ExprKind, Literal, Predicate, Selection,
        call::{Callee, Subquery},
    },
    statement::Statement,
};

/// State for planning one statement.
pub(crate) struct Composer<'a> {
    request: &'a Request<'a>,
    clock: &'a Clock,
    budget: RefCell<Budget>,
    notes: RefCell<Vec<String>>,
    /// Whether the statement is only explained.
    is_explained: bool,
}

/// What a query's consumer does with its result.
#[derive(Clone, Copy, Default)]
struct Usage<'a> {
    /// Which columns it uses. `None` means all.
    columns: Option<&'a [bool]>,
    is_aggregated: bool,
}

impl<'a> Composer<'a> {
    pub(crate) fn new(request: &'a Request<'a>, clock: &'a Clock, is_explained: bool) -> Self {
        Self { request, clock, budget: RefCell::default(), notes: RefCell::default(), is_explained }
    }

    pub(crate) fn note(&self, note: String) {
        let mut notes = self.notes.borrow_mut();
        if !notes.contains(&note) {
            notes.push(note);
        }
    }

    /// Compiles a query that an expression refers to.
    pub(crate) fn subquery(&self, query: Query) -> Result<Subquery, Error> {
        self.plan(query, Usage::default())
    }

    /// Compiles the outermost query, which returns at most `rows` rows.
    pub(crate) fn statement(&self, query: Query, rows: u64) -> Result<Statement, Error> {
        self.aliased_statement(query, rows).map(|(statement, _)| statement)
    }

    /// Also returns the number in the first column's alias.
    pub(crate) fn aliased_statement(&self, query: Query, rows: u64) -> Result<(Statement, usize), Error> {
        let names: Vec<String> = query.columns().iter().map(|column| column.name.clone()).collect();
        let Subquery { sql, columns, first_alias } = self.subquery(query)?;
        let column = |(name, output): (String, Output)| {
            let unit = match output.time_unit() {
                Some(TimeUnit::Micros) => ResultColumn::UNIX_MICROS.to_owned(),
                Some(TimeUnit::Seconds) if output.kind != ColumnKind::Time => {
                    ResultColumn::UNIX_SECONDS.to_owned()
                }
                _ => output.unit,
            };
            ResultColumn { name, unit, kind: output.kind }
        };
        let columns = names.into_iter().zip(columns).map(column).collect();
        let statement = self.budget.borrow().finish(sql, columns, rows)?;
        Ok((Statement { notes: self.notes.take(), ..statement }, first_alias))
    }

    fn plan(&self, query: Query, usage: Usage<'_>) -> Result<Subquery, Error> {
        let planned = match query {
            Query::Table(selection) => self.table(*selection, usage)?,
            Query::Derived(derived) => self.derived(derived, usage)?,
            Query::Set(left, operator, right) => {
                let usage = Usage { columns: None, ..usage };
                let (mut left, right) = (self.plan(*left, usage)?, self.plan(*right, usage)?);
                for (column, other) in left.columns.iter_mut().zip(&right.columns) {
                    unify(column, other);
                }
                Subquery { sql: set_operation(&left.sql, operator, &right.sql), ..left }
            }
        };
        self.budget.borrow().check_length(&planned.sql)?;
        Ok(planned)
    }

    fn table(&self, mut selection: Selection, usage: Usage<'_>) -> Result<Subquery, Error> {
        if !selection.distinct && !selection.is_grouped() {
            let family = range::source(&selection.table, self.request)?.family;
            let is_plain = |value: &Expr| value.as_field().is_some_and(|name| has_field(family, &name.text));
            usage.drop_unused(&mut selection.columns, is_plain);
        }
        let mut budget = self.budget.borrow_mut();
        let (mut plan, notes) =
            super::plan(&selection, self.request, self.clock, &mut budget, usage.is_aggregated)?;
        plan.registry.omits_names = self.is_explained;
        notes.into_iter().for_each(|note| self.note(note));
        let (sql, columns) = (select::statement(&plan), aliased(&plan.outputs, 0));
        Ok(Subquery { sql, columns, first_alias: 0 })
    }

    fn derived(&self, mut query: Box<Derived>, usage: Usage<'_>) -> Result<Subquery, Error> {
        let is_grouped = query.is_grouped();
        let is_filled = query.order_by.iter().any(|(_, fill)| fill.is_some());
        if !query.distinct && !is_grouped && !is_filled {
            usage.drop_unused(&mut query.columns, |value| {
                matches!(value.callee(), Some(Callee::Input { .. }))
            });
        }
        let used = used_columns(&mut query);
        let is_aggregated = is_grouped
            || usage.is_aggregated
            || query.results().iter().any(|result| result.contains(&Expr::is_window_aggregate));
        let (mut sources, mut joins) = (vec![], vec![]);
        for (source, used) in std::mem::take(&mut query.sources).into_iter().zip(&used) {
            // These joins only test whether there is a match, which any observation may be.
            let is_aggregated = is_aggregated && !matches!(source.join, Join::Semi | Join::Anti);
            let usage = Usage { columns: Some(used), is_aggregated };
            sources.push(self.plan(source.query, usage)?);
            joins.push((source.join, source.on));
        }
        // Aliases differ from those below them, so that ClickHouse cannot mistake one for the other.
        let first_alias = sources.iter().map(|source| source.first_alias + COLUMNS_MAX).max().unwrap_or(0);
        let inputs = Inputs { sources: &sources, clock: self.clock, budget: &self.budget.borrow() };
        let (sql, outputs) = derived::plan(&mut query, &joins, inputs, first_alias)?;
        Ok(Subquery { sql, columns: aliased(&outputs, first_alias), first_alias })
    }
}

impl Usage<'_> {
    /// Replaces unused columns with a constant, so that the others keep their positions.
    fn drop_unused(self, columns: &mut [Column], is_plain: impl Fn(&Expr) -> bool) {
        for (column, is_used) in columns.iter_mut().zip(self.columns.unwrap_or_default()) {
            if !is_used && is_plain(&column.value) {
                column.value.kind = ExprKind::Literal(Literal::Integer(0));
            }
        }
    }
}

/// For each source, which of its columns the query refers to.
fn used_columns(query: &mut Derived) -> Vec<Vec<bool>> {
    fn mark(expr: &Expr, used: &mut [Vec<bool>]) {
        if let Some(&Callee::Input { source, column }) = expr.callee() {
            used[source][column] = true;
        }
        expr.children().into_iter().for_each(|child| mark(child, used));
    }
    let mut used: Vec<_> =
        query.sources.iter().map(|source| vec![false; source.query.columns().len()]).collect();
    query.results().into_iter().for_each(|expr| mark(expr, &mut used));
    let conditions =
        query.sources.iter().flat_map(|source| &source.on).chain(&query.filter).chain(&query.having);
    conditions.flat_map(Predicate::operands).chain(&query.group_by).for_each(|expr| mark(expr, &mut used));
    used
}

fn aliased(outputs: &[Output], first_alias: usize) -> Vec<Output> {
    outputs.iter().zip(first_alias..).map(|(output, number)| output.like(alias(number))).collect()
}

/// Keeps what is true of a column in both operands of a set operation.
fn unify(column: &mut Output, other: &Output) {
    let kind_of = |tag: Option<&'static TagValue>| tag.map(std::mem::discriminant);
    let is_same_enum = !matches!(column.tag, Some(TagValue::Enum { .. })) || column.tag == other.tag;
    if column.time_unit() != other.time_unit() || column.kind != other.kind {
        *column = Output::tag(std::mem::replace(&mut column.sql, Sql::Integer(0)));
    } else if kind_of(column.tag) != kind_of(other.tag) || !is_same_enum {
        column.tag = None;
    }
    if column.unit != other.unit {
        column.unit.clear();
    }
}
