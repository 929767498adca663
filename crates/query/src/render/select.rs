//! Renders a plan as SQL.

use metaflow_counting::sql::table_name;
use metaflow_schema::{Table, catalog::TagValue};

use super::{
    Layer, Registry, Sql, Writer, alias, aliased, aliases, clause, commas, derived, other_side, parts::Part,
    text,
};
use crate::column::ColumnKind;

/// The limit of a query that has none.
pub(crate) const UNLIMITED: u64 = u64::MAX;

/// Up to this many copies of an aggregate cost less than a subquery.
const COPIES_MAX: usize = 2;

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
    /// Set if buckets are days in this time zone. `step` is then an interval.
    pub(crate) zone: Option<String>,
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

/// A compiled expression.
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
    /// Whether it has ClickHouse's type `Date`.
    pub(crate) is_date: bool,
}

/// Renders the whole statement.
pub(crate) fn statement(plan: &Plan) -> String {
    let (layer, mut sql) = match (&plan.group, resolves_names(plan)) {
        (Some(group), false) if has_all_keys(plan, group) && repeats_aggregates(plan) => {
            (Layer::Groups, shared(plan))
        }
        (_, false) => (Layer::Rows, flat(plan)),
        (Some(group), true) => (Layer::Outer, grouped(plan, group)),
        (None, true) => (Layer::Outer, listed(plan)),
    };
    if let Some(limit) = plan.series_limit {
        sql = series_limited(plan, limit, sql);
    }
    if let Some(fill) = &plan.fill {
        sql = filled(plan, fill, sql);
    }
    sql += &plan.registry.writer(layer).order(plan, true);
    if !limits_before_lookup(plan) {
        sql += &limit(plan.limit, plan.offset);
    }
    sql
}

pub(super) fn limit(limit: u64, offset: u64) -> String {
    let limit = (limit != UNLIMITED).then(|| format!(" LIMIT {limit}"));
    limit.into_iter().chain((offset > 0).then(|| format!(" OFFSET {offset}"))).collect()
}

/// How a query starts.
pub(super) fn keyword(is_distinct: bool) -> &'static str {
    if is_distinct { "SELECT DISTINCT" } else { "SELECT" }
}

/// Whether to sort and limit before resolving names. This applies to row listings that are not ordered by a
/// name.
fn limits_before_lookup(plan: &Plan) -> bool {
    plan.group.is_none()
        && !plan.distinct
        && resolves_names(plan)
        && plan.order.iter().all(|order| !order.looked_up)
}

fn resolves_names(plan: &Plan) -> bool {
    plan.registry.aggregates_groups
        || plan.outputs.iter().any(|output| output.looked_up)
        || plan.order.iter().any(|order| order.looked_up)
        || plan.group.iter().flatten().any(|part| !matches!(part, Sql::Key(_)))
}

/// A single layer, for statements that resolve no names.
fn flat(plan: &Plan) -> String {
    let out = plan.registry.writer(Layer::Rows);
    let rows = out.rows(&out.outputs(plan), plan.table, plan.filter.as_ref());
    let group = out.clause(" GROUP BY ", plan.group.as_deref().unwrap_or_default());
    format!("{rows}{group}{}", out.clause(" HAVING ", plan.having.as_slice()))
}

fn has_all_keys(plan: &Plan, group: &[Sql]) -> bool {
    !group.is_empty() && (0..plan.registry.keys.len()).all(|number| group.contains(&Sql::Key(number)))
}

/// Whether the columns have many copies of an aggregate, as several percentiles of one latency do.
fn repeats_aggregates(plan: &Plan) -> bool {
    let mut uses = vec![0; plan.registry.aggregates.len()];
    for output in &plan.outputs {
        output.sql.walk(&mut |part| {
            if let Sql::Aggregate(number) = part {
                uses[*number] += 1;
            }
        });
    }
    uses.into_iter().any(|count: usize| count > COPIES_MAX)
}

/// Like [`flat`], but an inner query has each aggregate once, because ClickHouse analyzes every copy.
fn shared(plan: &Plan) -> String {
    let out = plan.registry.writer(Layer::Groups);
    let groups = groups_by_id(plan, Writer::aggregate);
    format!("{} FROM ({groups}){}", out.outputs(plan), out.clause(" WHERE ", plan.having.as_slice()))
}

/// The keys and aggregates of the groups of IDs. `aggregate` renders one of the latter.
fn groups_by_id<'a>(plan: &'a Plan, aggregate: fn(Writer<'a>, usize) -> String) -> String {
    let out = plan.registry.writer(Layer::Rows);
    let keys = &plan.registry.keys;
    let aggregates = (0..plan.registry.aggregates.len()).map(|number| aggregate(out, number));
    let columns = commas(aliased('k', out.each(keys)).chain(aliased('a', aggregates)));
    let rows = out.rows(&format!("SELECT {columns}"), plan.table, plan.filter.as_ref());
    format!("{rows} GROUP BY {}", commas(aliases('k', keys.len())))
}

/// The inner query groups by ID; the outer one resolves names and merges.
fn grouped(plan: &Plan, group: &[Sql]) -> String {
    let out = plan.registry.writer(Layer::Outer);
    // ClickHouse cannot tell that a grouped ID determines its name, so group by the name too.
    let outputs = plan.outputs.iter().map(|output| (&output.sql, output.looked_up));
    let orders = plan.order.iter().map(|order| (&order.sql, order.looked_up));
    let mut parts: Vec<&Sql> = group.iter().collect();
    for (sql, looked_up) in outputs.chain(orders) {
        if looked_up && !parts.contains(&sql) {
            parts.push(sql);
        }
    }
    let key = |part: &Sql| out.column_or(plan.outputs.iter().position(|output| output.sql == *part), part);
    format!(
        "{} FROM ({}){}{}",
        out.outputs(plan),
        out.named_groups(&groups_by_id(plan, Writer::partial)),
        clause(" GROUP BY ", parts.into_iter().map(key)),
        out.clause(" HAVING ", plan.having.as_slice()),
    )
}

/// The inner query selects rows; the outer one resolves names.
fn listed(plan: &Plan) -> String {
    let inner = plan.registry.writer(Layer::Rows);
    // `DISTINCT` leaves fewer rows to resolve. The outer query removes the duplicates caused by names with
    // several IDs.
    let head =
        format!("{} {}", keyword(plan.distinct), commas(aliased('k', inner.each(&plan.registry.keys))));
    let mut rows = inner.rows(&head, plan.table, plan.filter.as_ref());
    if limits_before_lookup(plan) {
        let limited = format!("{rows}{}{}", inner.order(plan, false), limit(plan.limit, plan.offset));
        rows = other_side::fill(&plan.registry, limited);
    }
    let out = plan.registry.writer(Layer::Outer);
    let is_streamed = plan.limit == UNLIMITED && !plan.distinct;
    let named = if is_streamed { out.named_rows(&rows) } else { out.named_groups(&rows) };
    format!("{} FROM ({named})", out.outputs(plan))
}

/// Keeps the series with the highest peak in their first metric.
fn series_limited(plan: &Plan, limit: u64, groups: String) -> String {
    let tags = commas(series_tags(plan));
    if tags.is_empty() || plan.group.is_none() {
        return groups;
    }
    let metric = plan.outputs.iter().position(|output| output.kind == ColumnKind::Metric);
    // Window functions, so that the groups are computed only once.
    format!(
        "SELECT {} FROM (SELECT *, dense_rank() OVER (ORDER BY peak DESC, {tags}) AS place FROM (SELECT *, \
         max({}) OVER (PARTITION BY {tags}) AS peak FROM ({groups}))) WHERE place <= {limit}",
        commas(aliases('c', plan.outputs.len())),
        Writer::plain().column_or(metric, &Sql::Integer(0)),
    )
}

/// The selected columns that identify a series.
fn series_tags(plan: &Plan) -> impl Iterator<Item = String> {
    let is_key = |output: &Output| output.kind == ColumnKind::Tag && !output.sql.has_aggregate();
    (0..plan.outputs.len()).filter(move |at| is_key(&plan.outputs[*at])).map(|at| alias('c', at))
}

/// Adds the empty time buckets to each series.
fn filled(plan: &Plan, fill: &Fill, mut series: String) -> String {
    let bound = |second: i64| match &fill.zone {
        Some(zone) => text(&Sql::Call("toDateTime", vec![Sql::Integer(second.into()), Sql::text(zone)])),
        None => second.to_string(),
    };
    if let Some(zone) = &fill.zone {
        series = derived::as_date_time(&series, fill.output, zone);
    }
    // ClickHouse fills separately for each value of the sort keys that precede the time, that is, per series.
    let mut filled = format!(
        "{series} ORDER BY {} WITH FILL{} STEP {}",
        commas(series_tags(plan).chain([alias('c', fill.output)])),
        fill.range.map(|(from, to)| format!(" FROM {} TO {}", bound(from), bound(to))).unwrap_or_default(),
        text(&fill.step),
    );
    if fill.zone.is_some() {
        filled = derived::as_seconds(&filled, fill.output);
    }
    format!("SELECT {} FROM ({filled})", commas(aliases('c', plan.outputs.len())))
}

impl Writer<'_> {
    /// The select list of the result.
    fn outputs(self, plan: &Plan) -> String {
        let nulls = plan.fill.as_ref().is_some_and(|fill| fill.null);
        let value = |Output { sql, kind, .. }: &Output| {
            let is_nullable = nulls && *kind == ColumnKind::Metric && !self.is_histogram(sql);
            if is_nullable { format!("toNullable({})", self.sql(sql)) } else { self.sql(sql) }
        };
        format!("{} {}", keyword(plan.distinct), commas(aliased('c', plan.outputs.iter().map(value))))
    }

    /// Whether the expression is a histogram: an array, which cannot be null.
    fn is_histogram(self, sql: &Sql) -> bool {
        match sql {
            Sql::Aggregate(number) => self.registry.aggregates[*number].function == "histogram",
            Sql::Call("arrayReduce", arguments) => {
                matches!(arguments.first(), Some(Sql::Text(function)) if function.starts_with("histogram"))
            }
            _ => false,
        }
    }

    /// The alias of a result column, or else an expression.
    fn column_or(self, output: Option<usize>, sql: &Sql) -> String {
        output.map_or_else(|| self.sql(sql), |output| alias('c', output))
    }

    /// Completes the select list `head` with `FROM` and `WHERE`.
    pub(super) fn rows(self, head: &str, table: &'static Table, filter: Option<&Sql>) -> String {
        let rows = match &self.registry.parts[..] {
            [] => self.series_rows(table, filter).unwrap_or_else(|| self.filtered_table(head, table, filter)),
            parts => format!("({})", Vec::from_iter(parts.iter().map(Part::select)).join(" UNION ALL ")),
        };
        format!("{head} FROM {rows}")
    }

    /// What follows `FROM` after the select list `head`.
    pub(super) fn filtered_table(self, head: &str, table: &'static Table, filter: Option<&Sql>) -> String {
        self.rows_with_spans(head, table, filter).unwrap_or_else(|| {
            table_name(table) + &clause(" WHERE ", filter.into_iter().map(|filter| self.sql(filter)))
        })
    }

    /// Renders `ORDER BY`. `outputs` indicates that the result column aliases are in scope.
    fn order(self, plan: &Plan, outputs: bool) -> String {
        let key = |order: &Ordering| {
            let column = self.column_or(order.output.filter(|_| outputs), &order.sql);
            let direction = if order.descending { " DESC" } else { "" };
            let number = order.by_number.then(|| format!("toFloat64OrNull({column}){direction}, "));
            format!("{}{column}{direction}", number.unwrap_or_default())
        };
        clause(" ORDER BY ", plan.order.iter().map(key))
    }
}
