//! `SELECT`: from clauses to a statement of the store.
//!
//! Rows are grouped by ids; names are put on the groups. When a name is asked for, the statement has two
//! layers: the inner one groups rows by ids and keeps partial aggregates, the outer one turns ids into names
//! and merges the groups of one name. A name may have several ids (two nodes allocated for it at once), so
//! merging by name is what makes its figures whole; every aggregate can be merged, as a sum, a maximum or an
//! intermediate state. Looking up a name for each group instead of each row is about 2.5 times cheaper.

mod aggregate;
mod bucket;
mod delays;
mod having;
mod render;
mod value;

use sqlparser::ast::{Expr, Value};

pub(crate) use aggregate::FUNCTIONS;

use metaflow_schema::{
    Table,
    catalogue::{Family, TagValue},
};

use crate::{
    ColumnKind, Compiled, Error, ROWS_DEFAULT, Regexes, Request, ResultColumn,
    budget::Budget,
    clock::Clock,
    expr::{bare, check, refuse, start},
    filter,
    range::{self, Range},
    sql::{Registry, Sql},
    statement::{Item, Select},
};

/// The column that marks rows whose traffic another row counts.
const DUPLICATE: &str = "duplicate";
/// Columns that say where traffic was seen.
const PLACES: [&str; 5] = [DUPLICATE, "observation_point", "agent_id", "interface_index", "batch_seq"];

/// A value that a statement selects, groups, orders or filters groups by.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Output {
    pub(crate) sql: Sql,
    pub(crate) unit: String,
    pub(crate) kind: ColumnKind,
    /// A name is looked up for it.
    pub(crate) looked_up: bool,
    /// The tag that it is; none where it is made of several or of a metric.
    pub(crate) tag: Option<&'static TagValue>,
    /// A text that may hold a number, by which it is ordered then.
    pub(crate) is_attribute: bool,
}

/// The statement that is being compiled.
pub(crate) struct Compiler<'a> {
    items: &'a [Item],
    family: &'static Family,
    table: &'static Table,
    range: Range,
    bucket_micros: Option<u64>,
    fill_with: Option<bucket::Empty>,
    clock: &'a Clock,
    budget: &'a Budget,
    registry: Registry,
    /// The statement groups rows; else it lists them.
    grouped: bool,
    /// The selected columns, once they are compiled.
    outputs: Vec<Output>,
    names: Vec<String>,
}

/// All that rendering needs.
pub(crate) struct Plan {
    pub(crate) distinct: bool,
    pub(crate) table: &'static Table,
    pub(crate) registry: Registry,
    pub(crate) outputs: Vec<Output>,
    pub(crate) filter: Option<Sql>,
    /// What the result is grouped by; none where rows are listed.
    pub(crate) group: Option<Vec<Sql>>,
    pub(crate) having: Option<Sql>,
    pub(crate) fill: Option<Fill>,
    /// Groups that are alike but for the time are a series; so many series are kept.
    pub(crate) series_limit: Option<u64>,
    pub(crate) order: Vec<Ordering>,
    pub(crate) limit: u64,
    pub(crate) offset: u64,
}

/// Buckets without rows are shown too.
pub(crate) struct Fill {
    /// The selected column that is the bucket.
    pub(crate) output: usize,
    pub(crate) step: Sql,
    /// First bucket, and the end behind the last; none fills between the first and last that have rows.
    pub(crate) range: Option<(i64, i64)>,
    /// With null instead of 0.
    pub(crate) null: bool,
}

pub(crate) struct Ordering {
    pub(crate) sql: Sql,
    /// The selected column that it is.
    pub(crate) output: Option<usize>,
    pub(crate) looked_up: bool,
    /// By the numbers in it first.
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
    let asked = bucket::of(statement, clock)?;
    let table = source.table(range, asked.map(|bucket| bucket.micros), clock.now_seconds);
    let bucket = asked.map(|bucket| bucket.of_whole_rows(table));
    let wider = bucket.zip(asked).and_then(|(bucket, asked)| bucket.note(asked, table));
    let notes = wider.into_iter().chain(source.note(range, asked.is_some(), table)).collect();
    let grouped = !statement.group.is_empty()
        || statement.group_all
        || statement.having.is_some()
        || statement.items.iter().any(|item| aggregate::is_in(&item.expr));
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
    let (sql, limits) = (render::statement(&plan), crate::limits(limit));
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

/// A column's name: as the user named it, else as the user wrote it.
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
        let filter = self.counting_once(filter, having.as_ref());
        let fill = self.fill(statement)?;
        if fill.is_some() || statement.series_limit.is_some() || statement.distinct {
            self.order_is_selected(statement)?;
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

    /// Leaves out rows whose traffic another row counts, where rows are summed up. Whoever asks by the place
    /// where traffic was seen wants to know what was seen there, and gets all rows.
    fn counting_once(&self, filter: Option<Sql>, having: Option<&Sql>) -> Option<Sql> {
        let is_marked = self.table.columns().iter().any(|column| column.name == DUPLICATE);
        let Registry { keys, aggregates, .. } = &self.registry;
        let arguments = aggregates.iter().flat_map(|aggregate| &aggregate.arguments);
        let mut names_a_place = false;
        for sql in keys.iter().chain(arguments).chain(&filter).chain(having) {
            sql.walk(&mut |part| {
                names_a_place |= matches!(part, Sql::Column(name) if PLACES.contains(name));
            });
        }
        if !self.grouped || !is_marked || names_a_place {
            return filter;
        }
        Some(Sql::all(filter.into_iter().chain([Sql::Column(DUPLICATE).equals(Sql::Integer(0))]).collect()))
    }

    /// What conditions on rows are resolved in.
    fn scope(&self) -> filter::Scope<'a> {
        filter::Scope { family: self.family, items: self.items, clock: self.clock, budget: self.budget }
    }

    /// The value that groups or orders: `2` is the second selected column.
    fn column(&mut self, expr: &Expr) -> Result<Output, Error> {
        match self.position(expr)? {
            Some(at) => self.copy(&self.outputs[at], expr),
            None => self.value(expr, true),
        }
    }

    /// The selected column that a number in `GROUP BY` or `ORDER BY` means.
    fn position(&self, expr: &Expr) -> Result<Option<usize>, Error> {
        let Expr::Value(value) = bare(expr) else { return Ok(None) };
        let Value::Number(digits, _) = &value.value else { return Ok(None) };
        let count = self.outputs.len();
        match digits.parse::<usize>() {
            Ok(number) if (1..=count).contains(&number) => Ok(Some(number - 1)),
            _ => Err(refuse(expr, format!("no selected column has the number {digits}"))
                .hint(format!("numbers of columns go from 1 to {count}"))),
        }
    }

    /// What `GROUP BY` says, and that every selected column without an aggregate follows from it.
    fn groups(&mut self, statement: &Select) -> Result<Vec<Sql>, Error> {
        let mut group: Vec<Sql> = vec![];
        let selected = statement.items.iter().map(|item| &item.expr).filter(|expr| !aggregate::is_in(expr));
        let exprs: Vec<&Expr> =
            if statement.group_all { selected.collect() } else { statement.group.iter().collect() };
        for expr in exprs {
            let output = self.column(expr)?;
            if output.sql.has_aggregate()
                || (output.kind == ColumnKind::Metric && output.sql.keys().is_empty())
            {
                return Err(refuse(expr, "not a tag: rows are grouped by tags")
                    .hint(format!("SHOW TAGS FROM {} lists them", self.family.name)));
            }
            // What is shown of a key follows from the key; only a looked-up name joins groups.
            let parts = if output.looked_up { vec![output.sql] } else { output.sql.keys() };
            for part in parts {
                if !group.contains(&part) {
                    group.push(part);
                }
            }
        }
        for (item, output) in self.items.iter().zip(&self.outputs) {
            if !follows(&output.sql, &group) {
                let name = name_of(item);
                return Err(refuse(&item.expr, format!("{name} is selected but not grouped by"))
                    .hint(format!("add it to GROUP BY, or write Any({name})")));
            }
        }
        Ok(group)
    }

    fn ordering(&mut self, expr: &Expr, descending: bool, group: Option<&[Sql]>) -> Result<Ordering, Error> {
        let value = self.column(expr)?;
        if group.is_some_and(|group| !follows(&value.sql, group)) {
            return Err(refuse(expr, "ordered by what is not grouped by").hint("add it to GROUP BY"));
        }
        let output = self.outputs.iter().position(|output| output.sql == value.sql);
        let (looked_up, by_number) = (value.looked_up, value.is_attribute);
        Ok(Ordering { sql: value.sql, output, looked_up, by_number, descending })
    }

    /// Series are picked, buckets filled and doubles dropped where only the selected columns are left.
    fn order_is_selected(&self, statement: &Select) -> Result<(), Error> {
        for (expr, _) in &statement.order {
            if self.position(expr)?.is_none() && self.selected(expr).is_none() {
                return Err(refuse(expr, "ordered by what is not selected").hint(
                    "select it: with DISTINCT, SLIMIT or filled buckets, only selected columns order",
                ));
            }
        }
        Ok(())
    }

    fn unknown(&self, expr: &Expr, name: &str) -> Error {
        crate::tag::unknown(self.family, name, start(expr))
    }
}

/// Whether a value is made of aggregates and of what is grouped by alone.
fn follows(sql: &Sql, group: &[Sql]) -> bool {
    group.contains(sql) || sql.keys().iter().all(|key| group.contains(key))
}
