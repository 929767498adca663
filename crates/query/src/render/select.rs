//! Renders a plan as SQL.

use metaflow_schema::{Table, catalog::TagValue};

use super::{Layer, Registry, Sql, Writer, derived};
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
    let mut out = layers(plan);
    if let Some(limit) = plan.series_limit {
        out = series_limited(plan, limit, out);
    }
    if let Some(fill) = &plan.fill {
        out = filled(plan, fill, &out);
    }
    out.order(plan, true);
    if !limits_before_lookup(plan) {
        out.limit(plan.limit, plan.offset);
    }
    out.out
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

/// Renders everything except the final `ORDER BY` and `LIMIT`.
fn layers(plan: &Plan) -> Writer<'_> {
    match (&plan.group, resolves_names(plan)) {
        (Some(group), false) if has_all_keys(plan, group) && repeats_aggregates(plan) => shared(plan),
        (_, false) => flat(plan),
        (Some(group), true) => grouped(plan, group),
        (None, true) => listed(plan),
    }
}

/// A single layer, for statements that resolve no names.
fn flat(plan: &Plan) -> Writer<'_> {
    let mut out = Writer::new(&plan.registry, Layer::Rows);
    out.outputs(plan);
    out.rows(plan.table, plan.filter.as_ref());
    if let Some(group) = plan.group.as_deref().filter(|group| !group.is_empty()) {
        out.raw(" GROUP BY ");
        out.list(group);
    }
    out.having(plan);
    out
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
fn shared(plan: &Plan) -> Writer<'_> {
    let mut out = Writer::new(&plan.registry, Layer::Groups);
    out.outputs(plan);
    out.from(&groups_by_id(plan, Writer::aggregate));
    if let Some(having) = &plan.having {
        out.raw(" WHERE ");
        out.sql(having);
    }
    out
}

/// The keys and aggregates of the groups of IDs. `aggregate` writes one of the latter.
fn groups_by_id<'a>(plan: &'a Plan, aggregate: fn(&mut Writer<'a>, usize)) -> Writer<'a> {
    let mut inner = Writer::new(&plan.registry, Layer::Rows);
    inner.raw("SELECT ");
    inner.keys(&plan.registry.keys);
    for number in 0..plan.registry.aggregates.len() {
        inner.raw(", ");
        aggregate(&mut inner, number);
        inner.raw(" AS ");
        inner.alias('a', number);
    }
    inner.rows(plan.table, plan.filter.as_ref());
    inner.raw(" GROUP BY ");
    inner.key_aliases();
    inner
}

/// The inner query groups by ID; the outer one resolves names and merges.
fn grouped<'a>(plan: &'a Plan, group: &[Sql]) -> Writer<'a> {
    let inner = groups_by_id(plan, Writer::partial);
    let mut out = Writer::new(&plan.registry, Layer::Outer);
    out.outputs(plan);
    out.named_groups(&inner);
    // ClickHouse cannot tell that a grouped ID determines its name, so group by the name too.
    let outputs = plan.outputs.iter().map(|output| (&output.sql, output.looked_up));
    let orders = plan.order.iter().map(|order| (&order.sql, order.looked_up));
    let mut parts: Vec<&Sql> = group.iter().collect();
    for (sql, looked_up) in outputs.chain(orders) {
        if looked_up && !parts.contains(&sql) {
            parts.push(sql);
        }
    }
    for (at, part) in parts.into_iter().enumerate() {
        out.raw(if at > 0 { ", " } else { " GROUP BY " });
        match plan.outputs.iter().position(|output| output.sql == *part) {
            Some(output) => out.alias('c', output),
            None => out.sql(part),
        }
    }
    out.having(plan);
    out
}

/// The inner query selects rows; the outer one resolves names.
fn listed(plan: &Plan) -> Writer<'_> {
    let mut inner = Writer::new(&plan.registry, Layer::Rows);
    // Leaves fewer rows to resolve. The outer query removes the duplicates caused by names with several IDs.
    inner.raw(if plan.distinct { "SELECT DISTINCT " } else { "SELECT " });
    inner.keys(&plan.registry.keys);
    inner.rows(plan.table, plan.filter.as_ref());
    if limits_before_lookup(plan) {
        inner.order(plan, false);
        inner.limit(plan.limit, plan.offset);
        inner = super::other_side::fill(inner);
    }
    let mut out = Writer::new(&plan.registry, Layer::Outer);
    out.outputs(plan);
    if plan.limit == UNLIMITED && !plan.distinct {
        out.named_rows(&inner);
    } else {
        out.named_groups(&inner);
    }
    out
}

/// Keeps the series with the highest peak in their first metric.
fn series_limited<'a>(plan: &'a Plan, limit: u64, groups: Writer<'a>) -> Writer<'a> {
    let tags = series_tags(plan);
    if tags.is_empty() || plan.group.is_none() {
        return groups;
    }
    let mut out = Writer::new(&plan.registry, groups.layer);
    let names = |out: &mut Writer<'a>| {
        for (at, tag) in tags.iter().enumerate() {
            out.raw(if at > 0 { ", " } else { "" });
            out.alias('c', *tag);
        }
    };
    // Window functions, so that the groups are computed only once.
    out.raw("SELECT ");
    out.output_aliases(plan);
    out.raw(" FROM (SELECT *, dense_rank() OVER (ORDER BY peak DESC, ");
    names(&mut out);
    out.raw(") AS place FROM (SELECT *, max(");
    match plan.outputs.iter().position(|output| output.kind == ColumnKind::Metric) {
        Some(metric) => out.alias('c', metric),
        None => out.raw("0"),
    }
    out.raw(") OVER (PARTITION BY ");
    names(&mut out);
    out.raw(") AS peak");
    out.from(&groups);
    out.raw(")) WHERE place <= ");
    out.number(limit);
    out
}

/// The selected columns that identify a series.
fn series_tags(plan: &Plan) -> Vec<usize> {
    let is_key = |at: &usize| {
        let output = &plan.outputs[*at];
        output.kind == ColumnKind::Tag && !output.sql.has_aggregate()
    };
    (0..plan.outputs.len()).filter(is_key).collect()
}

/// Adds the empty time buckets to each series.
fn filled<'a>(plan: &'a Plan, fill: &Fill, series: &Writer<'a>) -> Writer<'a> {
    let mut out = Writer::new(&plan.registry, series.layer);
    out.raw("SELECT ");
    out.output_aliases(plan);
    out.raw(" FROM (");
    let start = out.out.len();
    match &fill.zone {
        Some(zone) => out.out.push_str(&derived::as_date_time(&series.out, fill.output, zone)),
        None => out.out.push_str(&series.out),
    }
    out.raw(" ORDER BY ");
    // ClickHouse fills separately for each value of the sort keys that precede the time, that is, per series.
    for tag in series_tags(plan) {
        out.alias('c', tag);
        out.raw(", ");
    }
    out.alias('c', fill.output);
    out.raw(" WITH FILL");
    if let Some((from, to)) = fill.range {
        for (keyword, second) in [(" FROM ", from), (" TO ", to)] {
            out.raw(keyword);
            let second = Sql::Integer(second.into());
            out.sql(&match &fill.zone {
                Some(zone) => Sql::Call("toDateTime", vec![second, Sql::text(zone)]),
                None => second,
            });
        }
    }
    out.raw(" STEP ");
    out.sql(&fill.step);
    if fill.zone.is_some() {
        let days = out.out.split_off(start);
        out.out.push_str(&derived::as_seconds(&days, fill.output));
    }
    out.raw(")");
    out
}

impl Writer<'_> {
    fn outputs(&mut self, plan: &Plan) {
        self.raw(if plan.distinct { "SELECT DISTINCT " } else { "SELECT " });
        let nulls = plan.fill.as_ref().is_some_and(|fill| fill.null);
        for (at, output) in plan.outputs.iter().enumerate() {
            self.raw(if at > 0 { ", " } else { "" });
            let nullable = nulls && output.kind == ColumnKind::Metric && !self.is_histogram(&output.sql);
            self.raw(if nullable { "toNullable(" } else { "" });
            self.sql(&output.sql);
            self.raw(if nullable { ")" } else { "" });
            self.raw(" AS ");
            self.alias('c', at);
        }
    }

    /// Whether the expression is a histogram: an array, which cannot be null.
    fn is_histogram(&self, sql: &Sql) -> bool {
        match sql {
            Sql::Aggregate(number) => self.registry.aggregates[*number].function == "histogram",
            Sql::Call("arrayReduce", arguments) => {
                matches!(arguments.first(), Some(Sql::Text(function)) if function.starts_with("histogram"))
            }
            _ => false,
        }
    }

    fn output_aliases(&mut self, plan: &Plan) {
        for at in 0..plan.outputs.len() {
            self.raw(if at > 0 { ", " } else { "" });
            self.alias('c', at);
        }
    }

    pub(super) fn keys(&mut self, keys: &[Sql]) {
        for (at, key) in keys.iter().enumerate() {
            self.raw(if at > 0 { ", " } else { "" });
            self.sql(key);
            self.raw(" AS ");
            self.alias('k', at);
        }
    }

    fn key_aliases(&mut self) {
        for at in 0..self.registry.keys.len() {
            self.raw(if at > 0 { ", " } else { "" });
            self.alias('k', at);
        }
    }

    pub(super) fn from(&mut self, inner: &Writer<'_>) {
        self.raw(" FROM (");
        self.out.push_str(&inner.out);
        self.raw(")");
    }

    pub(super) fn rows(&mut self, table: &'static Table, filter: Option<&Sql>) {
        if !self.registry.parts.is_empty() {
            return self.parts();
        }
        if self.series_rows(table, filter) {
            return;
        }
        self.filtered_table(table, filter);
    }

    pub(super) fn filtered_table(&mut self, table: &'static Table, filter: Option<&Sql>) {
        if self.rows_with_spans(table, filter) {
            return;
        }
        self.raw(" FROM ");
        self.table(table);
        if let Some(filter) = filter {
            self.raw(" WHERE ");
            self.sql(filter);
        }
    }

    fn having(&mut self, plan: &Plan) {
        if let Some(having) = &plan.having {
            self.raw(" HAVING ");
            self.sql(having);
        }
    }

    /// Renders `ORDER BY`. `outputs` indicates that the result column aliases are in scope.
    fn order(&mut self, plan: &Plan, outputs: bool) {
        for (at, order) in plan.order.iter().enumerate() {
            self.raw(if at > 0 { ", " } else { " ORDER BY " });
            let direction = if order.descending { " DESC" } else { "" };
            let column = |out: &mut Self| match order.output.filter(|_| outputs) {
                Some(output) => out.alias('c', output),
                None => out.sql(&order.sql),
            };
            if order.by_number {
                self.raw("toFloat64OrNull(");
                column(self);
                self.raw(")");
                self.raw(direction);
                self.raw(", ");
            }
            column(self);
            self.raw(direction);
        }
    }

    pub(super) fn limit(&mut self, limit: u64, offset: u64) {
        if limit != UNLIMITED {
            self.raw(" LIMIT ");
            self.number(limit);
        }
        if offset > 0 {
            self.raw(" OFFSET ");
            self.number(offset);
        }
    }
}
