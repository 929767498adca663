//! Compiles `SELECT` to a ClickHouse statement.
//!
//! Rows are grouped by ID, and names are resolved on the groups. A query that selects a name has two layers:
//! the inner one groups rows by ID and keeps partial aggregates, and the outer one resolves the IDs and
//! merges groups with the same name. The merge is needed because a name can have several IDs if two nodes
//! allocated one concurrently. Every aggregate is mergeable, as a sum, a maximum or an intermediate state.
//! Resolving names per group rather than per row is about 2.5 times cheaper.

mod aggregate;
pub(crate) mod attribute;
mod bucket;
pub(crate) mod budget;
pub(crate) mod filter;
mod having;
mod latency;
pub(crate) mod metric;
pub(crate) mod range;
pub(crate) mod tag;
mod value;

use sqlparser::ast::{Expr, Value};

pub(crate) use aggregate::FUNCTIONS;

use metaflow_schema::{
    Table,
    catalogue::{LogicalTable, TagValue},
};

use crate::clock::Clock;
use crate::plan::budget::Budget;
use crate::plan::range::Range;
use crate::render::{Registry, Sql};
use crate::sql::statement::{Item, Select};
use crate::sql::syntax::{check, error_at, start, strip_parens};
use crate::{ColumnKind, Compiled, Error, ROWS_DEFAULT, Regexes, Request, ResultColumn};

/// The column that marks rows whose traffic is already counted by another row.
const DUPLICATE: &str = "duplicate";
/// Columns that identify the observation point.
const OBSERVATION_COLUMNS: [&str; 5] =
    [DUPLICATE, "observation_point", "agent_id", "interface_index", "batch_seq"];

/// A compiled expression from `SELECT`, `GROUP BY`, `ORDER BY` or `HAVING`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Output {
    pub(crate) sql: Sql,
    pub(crate) unit: String,
    pub(crate) kind: ColumnKind,
    /// Whether it needs a dictionary lookup.
    pub(crate) looked_up: bool,
    /// The underlying tag, or `None` for metrics and for combinations of tags.
    pub(crate) tag: Option<&'static TagValue>,
    /// Attributes are strings that may hold numbers, which then sort numerically.
    pub(crate) is_attribute: bool,
}

/// State for compiling one statement.
pub(crate) struct Compiler<'a> {
    items: &'a [Item],
    family: &'static LogicalTable,
    table: &'static Table,
    range: Range,
    bucket_micros: Option<u64>,
    fill_with: Option<bucket::FillValue>,
    clock: &'a Clock,
    budget: &'a Budget,
    registry: Registry,
    /// Whether the statement aggregates rows rather than listing them.
    grouped: bool,
    /// The select list, once compiled.
    outputs: Vec<Output>,
    names: Vec<String>,
}

/// Everything needed to render the statement.
pub(crate) struct Plan {
    pub(crate) distinct: bool,
    pub(crate) table: &'static Table,
    pub(crate) registry: Registry,
    pub(crate) outputs: Vec<Output>,
    pub(crate) filter: Option<Sql>,
    /// The grouping keys, or `None` if rows are listed.
    pub(crate) group: Option<Vec<Sql>>,
    pub(crate) having: Option<Sql>,
    pub(crate) fill: Option<Fill>,
    /// Maximum number of series. A series is a set of groups that differ only in time.
    pub(crate) series_limit: Option<u64>,
    pub(crate) order: Vec<Ordering>,
    pub(crate) limit: u64,
    pub(crate) offset: u64,
}

/// How to fill empty time buckets.
pub(crate) struct Fill {
    /// Index of the bucket column in the select list.
    pub(crate) output: usize,
    pub(crate) step: Sql,
    /// The first bucket and the exclusive end. If `None`, fills between the first and last non-empty buckets.
    pub(crate) range: Option<(i64, i64)>,
    /// Fill with null instead of 0.
    pub(crate) null: bool,
}

pub(crate) struct Ordering {
    pub(crate) sql: Sql,
    /// Its index in the select list, if selected.
    pub(crate) output: Option<usize>,
    pub(crate) looked_up: bool,
    /// Sort by numeric value first.
    pub(crate) by_number: bool,
    pub(crate) descending: bool,
}

pub(crate) fn compile(
    statement: &Select,
    request: &Request<'_>,
    clock: &Clock,
    budget: &Budget,
) -> Result<Compiled, Error> {
    for expr in expressions(statement) {
        check(expr)?;
    }
    let source = range::source(&statement.table, request)?;
    let range = range::bounds(statement.filter.as_ref(), clock)?;
    let requested = bucket::find_bucket(statement, clock)?;
    let table = source.table(range, requested.map(|bucket| bucket.micros), clock.now_seconds);
    let bucket = requested.map(|bucket| bucket.aligned_to_rows(table));
    let wider = bucket.zip(requested).and_then(|(bucket, requested)| bucket.note(requested, table));
    let notes = wider.into_iter().chain(source.note(range, requested.is_some(), table)).collect();
    let grouped = !statement.group.is_empty()
        || statement.group_all
        || statement.having.is_some()
        || statement.items.iter().any(|item| aggregate::contains_aggregate(&item.expr));
    let mut compiler = Compiler {
        items: &statement.items,
        family: source.family,
        table,
        range,
        bucket_micros: bucket.map(|bucket| bucket.micros),
        fill_with: bucket.and_then(|bucket| bucket.fill),
        clock,
        budget,
        registry: Registry::default(),
        grouped,
        outputs: vec![],
        names: statement.items.iter().map(name_of).collect(),
    };
    let plan = compiler.plan(statement)?;
    let limit = plan.limit;
    let columns = plan
        .outputs
        .iter()
        .zip(compiler.names)
        .map(|(output, name)| ResultColumn { name, unit: output.unit.clone(), kind: output.kind })
        .collect();
    let (sql, limits) = (crate::render::select::statement(&plan), crate::limits(limit));
    Ok(Compiled::Select { sql, columns, limits, notes, regexes: Regexes::default() })
}

fn expressions(statement: &Select) -> impl Iterator<Item = &Expr> {
    let Select {
        distinct: _,
        items,
        table: _,
        filter,
        group,
        group_all: _,
        having,
        order,
        series_limit: _,
        limit: _,
        offset: _,
    } = statement;
    items
        .iter()
        .map(|item| &item.expr)
        .chain(filter)
        .chain(group)
        .chain(having)
        .chain(order.iter().map(|(expr, _)| expr))
}

/// A column's name: its alias, or the expression as written.
fn name_of(item: &Item) -> String {
    item.alias.clone().unwrap_or_else(|| item.expr.to_string().replace(['`', '"'], ""))
}

impl<'a> Compiler<'a> {
    fn plan(&mut self, statement: &Select) -> Result<Plan, Error> {
        let scope = self.scope();
        let filter = statement.filter.as_ref().map(|expr| filter::condition(expr, &scope)).transpose()?;
        for item in self.items {
            let output = self.value(&item.expr, false)?;
            self.outputs.push(output);
        }
        let mut group = if self.grouped { Some(self.groups(statement)?) } else { None };
        let having = match (&statement.having, &mut group) {
            (Some(expr), Some(group)) => Some(self.having(expr, group)?),
            _ => None,
        };
        let mut order = Vec::with_capacity(statement.order.len());
        for (expr, descending) in &statement.order {
            order.push(self.ordering(expr, *descending, group.as_deref())?);
        }
        let filter = self.exclude_duplicates(filter, having.as_ref());
        let fill = self.fill(statement)?;
        if fill.is_some() || statement.series_limit.is_some() || statement.distinct {
            self.check_order_is_selected(statement)?;
        }
        Ok(Plan {
            distinct: statement.distinct,
            table: self.table,
            registry: std::mem::take(&mut self.registry),
            outputs: self.outputs.clone(),
            filter,
            group,
            having,
            fill,
            series_limit: statement.series_limit,
            order,
            limit: statement.limit.unwrap_or(ROWS_DEFAULT),
            offset: statement.offset,
        })
    }

    /// Excludes duplicate rows from aggregations. A query that references the observation point is about what
    /// was seen there, so it gets all rows.
    fn exclude_duplicates(&self, filter: Option<Sql>, having: Option<&Sql>) -> Option<Sql> {
        let is_marked = self.table.columns().iter().any(|column| column.name == DUPLICATE);
        let Registry { keys, aggregates, .. } = &self.registry;
        let arguments = aggregates.iter().flat_map(|aggregate| &aggregate.arguments);
        let mut uses_observation_point = false;
        for sql in keys.iter().chain(arguments).chain(&filter).chain(having) {
            sql.walk(&mut |part| {
                uses_observation_point |=
                    matches!(part, Sql::Column(name) if OBSERVATION_COLUMNS.contains(name));
            });
        }
        if !self.grouped || !is_marked || uses_observation_point {
            return filter;
        }
        Some(Sql::all(filter.into_iter().chain([Sql::Column(DUPLICATE).equals(Sql::Integer(0))]).collect()))
    }

    /// The name resolution context for row filters.
    fn scope(&self) -> filter::Scope<'a> {
        filter::Scope { family: self.family, items: self.items, clock: self.clock, budget: self.budget }
    }

    /// Compiles a `GROUP BY` or `ORDER BY` term, where `2` means the second selected column.
    fn column(&mut self, expr: &Expr) -> Result<Output, Error> {
        match self.position(expr)? {
            Some(at) => self.copy(&self.outputs[at], expr),
            None => self.value(expr, true),
        }
    }

    /// Resolves a column position in `GROUP BY` or `ORDER BY`.
    fn position(&self, expr: &Expr) -> Result<Option<usize>, Error> {
        let Expr::Value(value) = strip_parens(expr) else { return Ok(None) };
        let Value::Number(digits, _) = &value.value else { return Ok(None) };
        let count = self.outputs.len();
        match digits.parse::<usize>() {
            Ok(number) if (1..=count).contains(&number) => Ok(Some(number - 1)),
            _ => Err(error_at(expr, format!("column position {digits} is out of range"))
                .hint(format!("positions range from 1 to {count}"))),
        }
    }

    /// Compiles `GROUP BY` and checks that it determines every non-aggregate selected column.
    fn groups(&mut self, statement: &Select) -> Result<Vec<Sql>, Error> {
        let mut group: Vec<Sql> = vec![];
        let selected =
            statement.items.iter().map(|item| &item.expr).filter(|expr| !aggregate::contains_aggregate(expr));
        let exprs: Vec<&Expr> =
            if statement.group_all { selected.collect() } else { statement.group.iter().collect() };
        for expr in exprs {
            let output = self.column(expr)?;
            if output.sql.has_aggregate()
                || (output.kind == ColumnKind::Metric && output.sql.keys().is_empty())
            {
                return Err(error_at(expr, "only tags can be used in GROUP BY")
                    .hint(format!("SHOW TAGS FROM {} lists them", self.family.name)));
            }
            // A key determines its display value; only looked-up names can merge groups.
            let parts = if output.looked_up { vec![output.sql] } else { output.sql.keys() };
            for part in parts {
                if !group.contains(&part) {
                    group.push(part);
                }
            }
        }
        for (item, output) in self.items.iter().zip(&self.outputs) {
            if !is_determined_by(&output.sql, &group) {
                let name = name_of(item);
                return Err(error_at(&item.expr, format!("{name} is selected but not in GROUP BY"))
                    .hint(format!("add it to GROUP BY, or use Any({name})")));
            }
        }
        Ok(group)
    }

    fn ordering(&mut self, expr: &Expr, descending: bool, group: Option<&[Sql]>) -> Result<Ordering, Error> {
        let value = self.column(expr)?;
        if group.is_some_and(|group| !is_determined_by(&value.sql, group)) {
            return Err(error_at(expr, "ORDER BY expression is not in GROUP BY").hint("add it to GROUP BY"));
        }
        let output = self.outputs.iter().position(|output| output.sql == value.sql);
        let (looked_up, by_number) = (value.looked_up, value.is_attribute);
        Ok(Ordering { sql: value.sql, output, looked_up, by_number, descending })
    }

    /// `SLIMIT`, bucket filling and `DISTINCT` run at a stage where only the selected columns remain.
    fn check_order_is_selected(&self, statement: &Select) -> Result<(), Error> {
        for (expr, _) in &statement.order {
            if self.position(expr)?.is_none() && self.selected(expr).is_none() {
                return Err(error_at(expr, "ORDER BY expression is not selected").hint(
                    "add it to SELECT: with DISTINCT, SLIMIT or filled buckets, only selected columns can be \
                     used in ORDER BY",
                ));
            }
        }
        Ok(())
    }

    fn unknown(&self, expr: &Expr, name: &str) -> Error {
        crate::plan::tag::unknown(self.family, name, start(expr))
    }
}

/// Whether an expression consists only of aggregates and grouping keys.
fn is_determined_by(sql: &Sql, group: &[Sql]) -> bool {
    group.contains(sql) || sql.keys().iter().all(|key| group.contains(key))
}
