//! Decides whose figures a query reports: the client's or the server's.
//!
//! Both sides of a request store rows. An aggregation of metrics that refers to a client tag is about edges
//! and prefers the client's rows; any other is about services and prefers the server's. So does the relation
//! `requests`. In the logs themselves, a row is a row.

use metaflow_counting::{
    rules::{Counting, Links, REQUEST_COLUMNS, SERVER_COLUMNS, Side, findings::SpanPlan, peers::Peers},
    sql::Seconds,
    view::Progress,
};
use metaflow_schema::{
    Table,
    catalog::{LogicalTable, TagValue},
    enums::SignalSource,
    rollup::Rollup,
    tables::L7_FLOW_LOG,
};

use super::{
    context::Context,
    end::End,
    needs::Needs,
    peers::name_peers,
    range::{END, Range},
    spans, tag,
};
use crate::{
    clock::format_time,
    render::{Registry, Sql, counting::Counts, select::Plan, text},
    rollup::Freshness,
};

/// Columns that identify the observation point. A query of metrics that refers to one gets all observations.
const OBSERVATION_COLUMNS: [&str; 13] = [
    "span_role",
    "duplicate",
    "sidecar_hop",
    "observation_point",
    "agent_id",
    "interface_index",
    "batch_seq",
    "app_service_id",
    "tunnel_type",
    "tunnel_id",
    "tunnel_ip_0",
    "tunnel_ip_1",
    "reported_service_id",
];
/// Over a longer range, it pays to find out first which servers' departures a query needs.
const UNNARROWED_SECONDS_MAX: i64 = 3_600;

/// The side that a plan prefers, or `None` if it is about all observations. `is_aggregated` means that an
/// outer query aggregates its rows.
pub(super) fn preferred_side(family: &LogicalTable, plan: &Plan, is_aggregated: bool) -> Option<Side> {
    let is_aggregated = plan.group.is_some() || is_aggregated;
    // The columns that a list shows must not change which rows it has.
    let used =
        if is_aggregated { used_columns(plan) } else { plan.filter.iter().flat_map(columns).collect() };
    let is_client_tag =
        |name: &&str| family.tables[0].columns().iter().any(|it| it.side == "_0" && it.name == *name);
    let counts_once =
        family.is_requests || is_aggregated && Rollup::of(plan.table).is_some() && !names_observations(plan);
    counts_once.then(|| if used.iter().any(is_client_tag) { Side::Client } else { Side::Server })
}

/// Whether a plan selects some servers or groups by them, instead of aggregating all.
pub(super) fn names_servers(family: &LogicalTable, plan: &Plan) -> bool {
    let terms = plan.filter.as_ref().map(Sql::terms).unwrap_or_default();
    let selected = terms.into_iter().filter(|term| !is_exclusion(term));
    let is_server_tag = |name| family.tables[0].columns().iter().any(|it| it.side == "_1" && it.name == name);
    let mut used = plan.registry.keys.iter().chain(selected).flat_map(columns);
    used.any(|name| name == "server_port" || is_server_tag(name))
}

/// A note for a total over a log, which is a common way to count everything twice.
pub(super) fn log_note(family: &LogicalTable, plan: &Plan) -> Option<String> {
    let counted = match family.name {
        "l7_flow_log" => "requests",
        "l4_flow_log" => "network_map",
        _ => return None,
    };
    (!names_observations(plan) && !selects_spans(plan)).then(|| {
        format!("{} has a row for each side that observed the traffic; {counted} counts it once", family.name)
    })
}

fn names_observations(plan: &Plan) -> bool {
    used_columns(plan).iter().any(|name| OBSERVATION_COLUMNS.contains(name))
}

fn used_columns(plan: &Plan) -> Vec<&'static str> {
    let arguments = plan.registry.arguments();
    // A row ID contains the observation point, but `argMax(_id, rrt)` only asks for an example.
    let row_id = tag::parts(&TagValue::RowId);
    let arguments = arguments.filter(|argument| !row_id.contains(argument));
    plan.registry
        .keys
        .iter()
        .chain(arguments)
        .chain(&plan.filter)
        .chain(&plan.having)
        .flat_map(columns)
        .collect()
}

fn selects_spans(plan: &Plan) -> bool {
    let is_span = Sql::Column("signal_source").equals(Sql::Integer(SignalSource::Otel as i128));
    plan.filter.as_ref().map(Sql::terms).unwrap_or_default().contains(&&is_span)
}

pub(super) fn columns(sql: &Sql) -> Vec<&'static str> {
    let mut names = vec![];
    sql.walk(&mut |part| {
        if let Sql::Column(name) = part {
            names.push(*name);
        }
    });
    names
}

/// The top-level `AND` terms that select whole servers.
pub(super) fn server_conditions(filter: Option<&Sql>) -> Vec<Sql> {
    conditions_on(&SERVER_COLUMNS, filter)
}

/// Whether a condition holds for all values but some.
fn is_exclusion(sql: &Sql) -> bool {
    match sql {
        Sql::Not(inner) => !is_exclusion(inner),
        _ => matches!(sql, Sql::Infix("!=", _)),
    }
}

/// The part of a filter on the request log that also limits the rows that need a name.
pub(super) fn request_condition(table: &Table, filter: Option<&Sql>) -> Sql {
    Sql::all(conditions_on(&REQUEST_COLUMNS, filter.filter(|_| table.number == L7_FLOW_LOG.number)))
}

/// The top-level `AND` terms that depend on nothing but these columns.
fn conditions_on(columns: &[&str], filter: Option<&Sql>) -> Vec<Sql> {
    let is_other = |part: &Sql| match part {
        Sql::Column(name) => !columns.contains(name),
        _ => matches!(part, Sql::Computed(_) | Sql::Rendered(_) | Sql::Side),
    };
    filter.into_iter().flat_map(Sql::terms).filter(|term| !term.contains(is_other)).cloned().collect()
}

/// A line for `EXPLAIN`.
pub(super) fn describe_read(source: &str, range: &Seconds) -> String {
    let from = (range.start > 0).then(|| format!(" from {}", utc(range.start)));
    let to = (range.end < END).then(|| format!(" until {}", utc(range.end)));
    format!("reads {source}{}{}", from.unwrap_or_default(), to.unwrap_or_default())
}

pub(super) fn utc(second: i64) -> String {
    format_time(second * 1_000_000, None).unwrap_or_default()
}

/// Selects the raw rows that count for a planned query.
pub(super) struct RawRows<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) registry: &'a Registry,
    pub(super) needs: &'a Needs,
}

impl RawRows<'_> {
    /// Completes a filter on a range of a raw table, so that peers are named and only the rows that count
    /// remain. `bounds` is the same range before it was rounded to the table's interval.
    pub(super) fn select(
        &self,
        table: &'static Table,
        (bounds, range): (Range, Seconds),
        filter: Option<Sql>,
    ) -> (Option<Sql>, Option<Peers>) {
        let (filter, peers) = name_peers(self.context, self.registry, table, bounds, filter);
        let end = End::of(self.context, self.needs);
        (self.count_once(table, end.cut(range), end.add_to(table, filter)), peers)
    }

    /// Adds the condition that selects the rows that the job has chosen.
    fn count_once(&self, table: &'static Table, range: Seconds, filter: Option<Sql>) -> Option<Sql> {
        let Some(preferred) = self.context.preferred else { return filter };
        record_read(self.context, &format!("{}.{}", table.database, table.name), &range);
        let closed_until = self.context.clock.store.closed_until();
        let has_attribute = spans::has_attribute(self.context, self.registry, filter.as_ref());
        let spans =
            spans::plan(self.context, self.registry, self.needs, table, &range, has_attribute.is_some());
        let is_selective = |filter: &Sql| columns(filter).iter().any(|name| *name != "time");
        let is_long = range.end.min(closed_until) - range.start > UNNARROWED_SECONDS_MAX;
        // A filter on the client would not find the rows that only get its name later.
        let may_narrow = is_long && !spans.joined.as_ref().is_some_and(|joined| joined.names_clients);
        let has_attribute = has_attribute.filter(|_| !spans.is_empty());
        let SpanPlan { spans, joined, stand_ins } = spans;
        let servers = Sql::all(server_conditions(filter.as_ref()));
        let rule = Counting {
            spans,
            joined,
            stand_ins,
            has_attribute: has_attribute.as_ref().map(text),
            links: Links(table),
            preferred,
            servers: text(&servers),
            range,
            closed_until,
            generations: self.context.generations(),
        };
        let narrowing = filter.clone().filter(|filter| may_narrow && is_selective(filter));
        let counts = Sql::Counts(Box::new(Counts { rule, servers, narrowing }));
        Some(Sql::all(filter.into_iter().chain([counts]).collect()))
    }
}

/// Records that counted rows are read from `source`, and what that makes the result subject to.
pub(super) fn record_read(context: &Context<'_>, source: &str, range: &Seconds) {
    let Progress { minutes_until, stale, late_since, .. } = context.clock.store.rollups.unwrap_or_default();
    let open = (range.end > minutes_until.into()).then(|| range.start.max(minutes_until.into()));
    let is_behind =
        context.clock.store.rollups.is_some_and(|it| it.lag_seconds(context.clock.now_seconds).is_some());
    let behind = open.filter(|_| is_behind).map(|open| {
        // Without any rollups, there is no time at which they stopped.
        let since = if minutes_until == 0 { open } else { minutes_until.into() };
        format!(
            "the rollups are behind: since {} UTC, counts come from raw rows and may be too low",
            utc(since)
        )
    });
    let stale = (range.start < stale.1.into() && range.end > stale.0.into()).then(|| {
        let [from, to] = [stale.0, stale.1].map(|second| utc(second.into()));
        format!(
            "the rollups are behind: some rows for {from} to {to} UTC may not be counted yet, because \
             they arrived late or their shard was unreachable"
        )
    });
    let late = late_since.map(i64::from).filter(|it| *it < range.end).map(|it| it.max(range.start));
    let provisional_since = open.into_iter().chain(late).min().and_then(|since| u32::try_from(since).ok());
    let late = late.filter(|since| *since < minutes_until.into()).map(|since| {
        format!("rows that arrived late for {} UTC or later may not be counted yet", utc(since))
    });
    // Nodes forget their late rows by the time that a running job would have counted them.
    let late = late.or_else(|| {
        let note = "rows that arrived late may not be counted yet, because the rollups only reach";
        (is_behind && open.is_none()).then(|| format!("{note} {} UTC", utc(minutes_until.into())))
    });
    let freshness = Freshness { provisional_since, lag: behind.or(stale), late, ..Freshness::default() };
    context.budget.explain(describe_read(source, range));
    context.budget.freshness().merge(freshness);
}
