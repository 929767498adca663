//! The planner: resolves a [`Selection`] against the catalog and turns it into a [`Plan`] for rendering.
//!
//! Rows are grouped by ID, and names are resolved on the groups. A query that selects a name has two layers:
//! the inner one groups rows by ID and keeps partial aggregates, and the outer one resolves the IDs and
//! merges groups with the same name. The merge is needed because a name can have several IDs if two nodes
//! allocated one concurrently. Every aggregate is mergeable, as a sum, a maximum or an intermediate state.
//! Resolving names per group rather than per row is about 2.5 times cheaper.

mod aggregate;
mod attribute;
mod bucket;
mod budget;
mod compute;
mod context;
mod counting;
mod derived;
mod end;
mod failures;
mod filter;
mod keys;
pub(crate) mod latest;
pub(crate) mod listing;
mod metric;
mod needs;
mod parts;
mod peers;
pub(crate) mod query;
pub(crate) mod range;
mod rate;
mod row;
mod spans;
mod stored_counts;
mod tag;
mod value;

use metaflow_schema::{Table, catalog::LogicalTable, metrics::Metric, rollup::Rollup};

use budget::Budget;
use context::{Context, Sources};
use counting::RawRows;
use end::End;
use filter::{Subjects as _, having};
use needs::Needs;
use parts::Rollups;
use range::Range;
use stored_counts::StoredCounts;
use value::Columns;
pub(crate) use value::is_text;

use crate::{
    StoreView,
    clock::Clock,
    column::{ColumnKind, ResultColumn},
    error::{Error, Position},
    render::{
        Registry, Sql,
        select::{self, Ordering, Plan},
    },
    request::{ROWS_MAX, Request},
    rollup::Freshness,
    selection::{Column, Order, Predicate, Selection},
    statement::Statement,
};

/// Each pod costs a block of resources. In a longer list, it is cheaper to read the recent ones first.
const LISTED_PODS_MAX: u64 = 300;

/// Plans one selection on one table.
struct Planner<'a> {
    context: &'a Context<'a>,
    columns: Columns<'a>,
}

impl Selection {
    /// Checks the selection against the catalog and renders it as a ClickHouse statement.
    pub fn compile(&self, request: &Request<'_>) -> Result<Statement, Error> {
        self.compile_with(request, StoreView::default())
    }

    /// Like [`Self::compile`], for a store in this state.
    pub fn compile_with(&self, request: &Request<'_>, store: StoreView) -> Result<Statement, Error> {
        let clock = Clock::new(request)?.with_store(store);
        compile(self, request, &clock).map(|statement| statement.with_final_notes(&clock))
    }
}

fn compile(selection: &Selection, request: &Request<'_>, clock: &Clock) -> Result<Statement, Error> {
    let Selection { columns, limit, .. } = selection;
    if columns.is_empty() {
        return Err(Error::new("no columns are selected"));
    }
    if *limit > ROWS_MAX {
        return Err(
            Error::new(format!("the limit {limit} is too large")).hint(format!("the maximum is {ROWS_MAX}"))
        );
    }
    let mut budget = Budget::default();
    let (plan, notes) = plan(selection, request, clock, &mut budget, false)?;
    let columns = (columns.iter().zip(&plan.outputs))
        .map(|(column, output)| ResultColumn {
            name: column.name.clone(),
            unit: output.unit.clone(),
            kind: output.kind,
        })
        .collect();
    let statement = budget.finish(select::statement(&plan), columns, plan.limit)?;
    Ok(Statement { notes, ..statement })
}

/// The table that a selection without columns reads, and a query for an expression on each of its rows.
pub(crate) fn row_keys(
    selection: Selection,
    request: &Request<'_>,
    key: impl Fn(&Table) -> String,
) -> Result<(&'static Table, String), Error> {
    let selection = selection.select([crate::selection::field("time")]).limit(crate::relation::UNLIMITED);
    let mut budget = Budget::default();
    let (mut plan, _) = plan(&selection, request, &Clock::new(request)?, &mut budget, false)?;
    plan.outputs[0].sql = Sql::Rendered(key(plan.table));
    Ok((plan.table, budget.finish(select::statement(&plan), vec![], plan.limit)?.sql))
}

/// Whether the table has a tag, metric or attribute with this name.
pub(crate) fn has_field(family: &'static LogicalTable, name: &str) -> bool {
    matches!(tag::find(family, name, Position::NONE), Ok(Some(_)))
        || family.metric(name).is_some()
        || family.is_requests && [value::OTHER_DURATION, value::OTHER_STATUS].contains(&name)
        || matches!(attribute::find(family, name, Position::NONE), Ok(Some(_)))
}

/// Plans a selection that may be part of a larger statement, and returns notes for the client.
/// `is_aggregated` means that an outer query aggregates its rows.
fn plan(
    selection: &Selection,
    request: &Request<'_>,
    clock: &Clock,
    statement_budget: &mut Budget,
    is_aggregated: bool,
) -> Result<(Plan, Vec<String>), Error> {
    let source = range::source(&selection.table, request)?;
    let mut in_range = range::predicates(selection.range);
    let written = range::bounds(in_range.iter().chain(&selection.filter), clock);
    let width = selection.step.map(bucket::width_micros).transpose()?;
    let chosen = source.table(written, width, clock);
    in_range.extend(written.implied_end(chosen, clock));
    let filters: Vec<&Predicate> = in_range.iter().chain(&selection.filter).collect();
    let range = range::bounds(filters.iter().copied(), clock);
    let plan_table = |table: &'static Table| {
        let (bucket_micros, widened) = width.map(|width| bucket::align_to_rows(width, table)).unzip();
        let plan_for = |preferred, names_servers, sources| {
            let budget = statement_budget.clone();
            let context = Context {
                selection,
                family: source.family,
                table,
                is_interval_named: source.table.is_some(),
                range,
                bucket_micros,
                clock,
                budget: &budget,
                grouped: selection.is_grouped(),
                is_aggregated: is_aggregated || selection.is_grouped(),
                preferred,
                names_servers,
                sources,
                is_distributed: request.is_distributed,
            };
            let planned = Planner::new(&context).plan(&filters);
            planned.map(|(plan, notes)| (plan, budget, notes))
        };
        // The side depends on the columns that the query uses, which are only known after planning.
        let (mut plan, mut budget, mut notes) = plan_for(None, false, Sources::default())?;
        let preferred = counting::preferred_side(source.family, &plan, is_aggregated);
        let names_servers = preferred.is_some() && counting::names_servers(source.family, &plan);
        if preferred.is_some() {
            (plan, budget, notes) = plan_for(preferred, names_servers, Sources::default())?;
        }
        // What a rate is divided by depends on the tables, which are chosen last.
        let sources = Sources::of(&plan, range, clock);
        if sources != Sources::default() {
            (plan, budget, notes) = plan_for(preferred, names_servers, sources)?;
        }
        let of_table = [widened.flatten(), source.note(range, width.is_some(), table)];
        Ok::<_, Error>((plan, budget, Vec::from_iter(of_table.into_iter().flatten().chain(notes))))
    };
    let (mut plan, mut budget, mut notes) = plan_table(chosen)?;
    if chosen.interval == Some(1) && failures::are_used(&plan) {
        (plan, budget, notes) = plan_table(source.written_table(Range::default(), None, clock))?;
    }
    if plan.table.is_rollup() && plan.registry.parts.is_empty() {
        const REASON: &str = "hourly rows only have totals by service, edge, endpoint and instance";
        if source.table.is_some() {
            let name = source.family.name;
            let hint = format!("start the range within the retention of minutes, or in SQL use {name}.1m");
            return Err(Error::at(selection.table.position, REASON).hint(hint));
        }
        (plan, budget, notes) = plan_table(source.written_table(range, width, clock))?;
        let days = clock.store.retention.table_days(plan.table).unwrap_or(0);
        notes.push(format!("only the last {days} days are included, because {REASON}"));
    } else {
        notes.extend(expiry_notes(&plan, source.table.is_some(), range, clock, &budget));
    }
    failures::check(&plan, selection.table.position)?;
    record_range(&plan, range, clock, &budget);
    *statement_budget = budget;
    Ok((plan, notes))
}

/// Records which seconds a plan reads, and whether rows of those were dropped.
fn record_range(plan: &Plan, range: Range, clock: &Clock, budget: &Budget) {
    // Otherwise, each part has done so for its own table.
    if plan.registry.parts.is_empty() || Rollup::of(plan.table).is_none() {
        range.record_drops(plan.table, &range.rows(1), clock, budget);
    }
    budget.freshness().merge(Freshness { seconds: Some(range.rows(1)), ..Freshness::default() });
}

/// Notes on the rows at the start of a range that have expired. If other tags would have given more, the
/// note is a warning, which every language passes on.
fn expiry_notes(
    plan: &Plan,
    is_interval_named: bool,
    range: Range,
    clock: &Clock,
    budget: &Budget,
) -> Vec<String> {
    let is_raw = plan.registry.parts.is_empty();
    if is_raw && let Some(warning) = range.raw_minutes_warning(plan.table, clock) {
        budget.freshness().warnings.insert(warning);
        return vec![];
    }
    if is_interval_named && parts::reads_older_hours(plan, range, clock) {
        range.older_hours_notes(plan.table, clock).collect()
    } else if is_interval_named || plan.table.interval != Some(60) || is_raw {
        let table = if is_raw { plan.table } else { range::longest_kept(plan.table) };
        Vec::from_iter(range.expiry_note(table, clock))
    } else {
        // Hourly rollups have what the minutes have lost.
        vec![]
    }
}

/// The metrics that `*` and `DESCRIBE` list. A query that selects `value_bits` also gets stale markers and
/// resent samples, so it has to ask for that by name. Single rows lack some [`failures`].
pub(crate) fn star_metrics(family: &'static LogicalTable) -> impl Iterator<Item = &'static Metric> {
    family.metrics.iter().filter(move |it| it.name != "value_bits" && !failures::includes(family, it))
}

impl<'a> Planner<'a> {
    fn new(context: &'a Context<'a>) -> Self {
        let mut registry = Registry::default();
        registry.is_distributed = context.is_distributed;
        registry.used_since = context.range.used_since(context.clock);
        Self { context, columns: Columns { context, registry, needs: Needs::default(), outputs: vec![] } }
    }

    fn end(&self) -> End {
        End::of(self.context, &self.columns.needs)
    }

    /// Also returns notes for the client.
    fn plan(mut self, filters: &[&Predicate]) -> Result<(Plan, Vec<String>), Error> {
        let Selection { distinct, series_limit, limit, offset, .. } = *self.context.selection;
        let conditions = filters
            .iter()
            .map(|filter| self.context.scope().condition(filter))
            .collect::<Result<Vec<_>, _>>()?;
        let filter = (!conditions.is_empty()).then(|| Sql::all(conditions));
        for column in &self.context.selection.columns {
            let output = self.columns.value(&column.value)?;
            self.columns.outputs.push(output);
        }
        let mut group = if self.context.grouped { Some(self.groups()?) } else { None };
        let having = match (&self.context.selection.having, &mut group) {
            (Some(predicate), Some(group)) => Some(having::plan(&mut self.columns, predicate, group)?),
            _ => None,
        };
        let fill = bucket::fill(self.context, self.end())?;
        // These run at a stage where only the result columns remain.
        let must_be_selected = fill.is_some() || series_limit.is_some() || distinct;
        // ClickHouse would take a constant for the position of a column.
        let order = (self.context.selection.order_by.iter().filter(|order| !order.value.is_literal()))
            .map(|order| self.ordering(order, group.as_deref(), must_be_selected))
            .collect::<Result<Vec<_>, _>>()?;
        self.check_order(&order)?;
        self.columns.needs.sorts_by_name = order.iter().any(|order| order.looked_up);
        self.columns.registry.may_have_many_pods = (self.context.grouped || limit > LISTED_PODS_MAX)
            && peers::named_servers(self.context.table, filter.as_ref()).is_none();
        self.end().record(self.context.budget);
        let filter = self.read_rows(filters, filter)?;
        let Columns { context, mut registry, needs, outputs } = self.columns;
        let span_note = spans::finish(context, &mut registry, filter.as_ref());
        let rate_notes = rate::notes(context, &needs, filters);
        context.budget.record_coverage(rate::coverage(context, &needs));
        let Context { family, table, .. } = *context;
        let plan = Plan {
            distinct,
            table,
            registry,
            outputs,
            filter,
            group,
            having,
            fill,
            series_limit,
            order,
            limit,
            offset,
        };
        let note = counting::log_note(family, &plan).filter(|_| needs.has_total);
        Ok((plan, note.or(span_note).into_iter().chain(rate_notes).collect()))
    }

    /// The other side is looked up for the rows within the limit, so the order must be known before that.
    fn check_order(&self, order: &[Ordering]) -> Result<(), Error> {
        let mut orders =
            self.context.selection.order_by.iter().filter(|order| !order.value.is_literal()).zip(order);
        match orders.find(|(_, order)| order.looked_up).filter(|_| self.columns.registry.other_side.is_some())
        {
            Some((order, _)) => {
                Err(Error::at(order.value.position, "a list with the other side cannot be sorted by this")
                    .hint("sort by a column of the listed row, such as start_time or response_duration"))
            }
            None => Ok(()),
        }
    }

    /// Decides where the rows come from, and returns the filter for the planned table if that is read.
    fn read_rows(&mut self, filters: &[&Predicate], filter: Option<Sql>) -> Result<Option<Sql>, Error> {
        let (context, end) = (self.context, self.end());
        let Columns { registry, needs, .. } = &mut self.columns;
        let mut counts = StoredCounts { context, registry, end };
        if context.preferred.is_some() && Rollup::of(context.table).is_some() || counts.suffice() {
            let terms = filters.iter().flat_map(|filter| filter.terms());
            let terms = terms.filter(|term| !range::is_bound(term, context.clock));
            // These are compiled for the second time, and must not be charged twice.
            let budget = context.budget.uncharged();
            let mut scope = filter::Scope { budget: &budget, ..context.scope() };
            let terms = terms.map(|term| scope.condition(term)).collect::<Result<Vec<_>, _>>()?;
            // A part's filter is in a subquery, where `arrayJoin` would not share its rows with the keys'.
            let repeats_rows =
                terms.iter().any(|term| term.contains(|it| matches!(it, Sql::Call("arrayJoin", _))));
            if !repeats_rows && (counts.read(&terms) || Rollups { context, registry, needs }.read(&terms)) {
                return Ok(None);
            }
        }
        if context.table.is_rollup() {
            return Ok(filter);
        }
        let seconds = context.range.rows(context.table.interval.unwrap_or(1).into());
        let (filter, peers) =
            RawRows { context, registry, needs }.select(context.table, (context.range, seconds), filter);
        registry.peers = peers;
        Ok(filter)
    }

    /// Compiles the group keys and checks that they determine every non-aggregate result column.
    fn groups(&mut self) -> Result<Vec<Sql>, Error> {
        let mut group: Vec<Sql> = vec![];
        for expr in &self.context.selection.group_by {
            let output = self.columns.value(expr)?;
            if output.sql.has_aggregate()
                || (output.kind == ColumnKind::Metric && output.sql.keys().is_empty())
            {
                return Err(Error::at(expr.position, "GROUP BY cannot use aggregates or constants")
                    .hint(format!("SHOW TAGS FROM {} lists the tags", self.context.family.name)));
            }
            // A key determines its display value; only looked-up names can merge groups.
            let parts = if output.looked_up { vec![output.sql] } else { output.sql.keys() };
            for part in parts {
                if !group.contains(&part) {
                    group.push(part);
                }
            }
        }
        for (Column { name, value }, output) in
            self.context.selection.columns.iter().zip(&self.columns.outputs)
        {
            if !is_determined_by(&output.sql, &group) {
                return Err(Error::at(value.position, format!("{name} is selected but not in GROUP BY"))
                    .hint(format!("add it to GROUP BY, or use Any({name})")));
            }
        }
        Ok(group)
    }

    fn ordering(
        &mut self,
        order: &Order,
        group: Option<&[Sql]>,
        must_be_selected: bool,
    ) -> Result<Ordering, Error> {
        let (value, at) = (self.columns.value(&order.value)?, order.value.position);
        if group.is_some_and(|group| !is_determined_by(&value.sql, group)) {
            return Err(Error::at(at, "ORDER BY expression is not in GROUP BY").hint("add it to GROUP BY"));
        }
        let output = self.columns.outputs.iter().position(|output| output.sql == value.sql);
        if must_be_selected && output.is_none() {
            return Err(Error::at(at, "ORDER BY expression is not selected").hint(
                "add it to SELECT: with DISTINCT, SLIMIT or filled buckets, only selected columns can be \
                 used in ORDER BY",
            ));
        }
        let (looked_up, by_number) = (value.looked_up, value.is_attribute);
        Ok(Ordering { sql: value.sql, output, looked_up, by_number, descending: order.descending })
    }
}

/// Whether an expression consists only of aggregates and grouping keys.
fn is_determined_by(sql: &Sql, group: &[Sql]) -> bool {
    group.contains(sql) || sql.keys().iter().all(|key| group.contains(key))
}
