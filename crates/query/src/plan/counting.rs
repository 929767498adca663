//! Decides whose figures a query reports: the client's or the server's.
//!
//! Both sides of a request store rows. An aggregation that refers to a client tag is about edges and prefers
//! the client's rows; any other is about services and prefers the server's. `render::counting` has the rule
//! for when another side fills in.

use metaflow_schema::{Table, catalog::TagValue, enums::SignalSource, metrics::Source};

use super::{Planner, filter::Subjects as _, metric::TableMetric, range::Range, tag};
use crate::{
    Error,
    render::{
        Aggregate, Sql,
        counting::{Counting, Side},
        select::{Output, Plan},
    },
    selection::{Aggregate as Function, Predicate},
};

/// Columns that identify the observation point. A query that refers to one gets all observations.
const OBSERVATION_COLUMNS: [&str; 12] = [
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
/// Columns that select whole servers. Conditions on them also limit the rows that sides are compared by, so
/// that the primary key applies. Other conditions must not: sides disagree about clients, status and latency.
const SERVER_COLUMNS: [&str; 5] =
    ["auto_service_type_1", "auto_service_id_1", "ip_1", "server_port", "protocol"];
/// The lengths in seconds of the buckets in which sides are compared.
const BUCKET_SECONDS: [i64; 5] = [5, 20, 60, 600, 3_600];
/// Per-minute rows are written in parts of up to this length. A shorter bucket could consist of only the two
/// seconds at the end of a minute, which a slow request can skip.
const MINUTE_PART_SECONDS: i64 = 20;
/// A query uses the shortest buckets of which its range has at most this many, to bound time and memory.
const BUCKETS_MAX: i64 = 120;

/// The side that a plan prefers, or `None` if it is about all observations. `is_aggregated` means that an
/// outer query aggregates its rows.
pub(super) fn preferred_side(plan: &Plan, is_aggregated: bool) -> Option<Side> {
    let used = used_columns(plan);
    let is_client_tag =
        |name: &&str| plan.table.columns().iter().any(|it| it.side == "_0" && it.name == *name);
    // Most spans do not count as requests, so a filter for them would otherwise leave nothing.
    let counts_once = (plan.group.is_some() || is_aggregated)
        && !selects_spans(plan)
        && is_observed_twice(plan.table)
        && !used.iter().any(|name| OBSERVATION_COLUMNS.contains(name));
    counts_once.then(|| if used.iter().any(is_client_tag) { Side::Client } else { Side::Server })
}

/// Whether a plan aggregates spans, which senders may have resent to another node. One that refers to the
/// producer of a row is about what is stored.
pub(super) fn counts_spans(plan: &Plan, is_aggregated: bool) -> bool {
    let used = used_columns(plan);
    (plan.group.is_some() || is_aggregated)
        && plan.table.field("parent_span_id").is_some()
        && (selects_spans(plan) || used.contains(&"app_service_id"))
        && !used.iter().any(|name| ["agent_id", "batch_seq"].contains(name))
}

fn used_columns(plan: &Plan) -> Vec<&'static str> {
    let arguments = plan.registry.aggregates.iter().flat_map(|aggregate| &aggregate.arguments);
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

fn is_observed_twice(table: &Table) -> bool {
    table.field("server_key").is_some()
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

/// Collects the top-level `AND` terms that select whole servers.
pub(super) fn server_conditions(filter: &Sql, found: &mut Vec<Sql>) {
    if let Sql::Infix("AND", terms) = filter {
        return terms.iter().for_each(|term| server_conditions(term, found));
    }
    let mut is_about_servers = true;
    filter.walk(&mut |part| match part {
        Sql::Column(name) => is_about_servers &= SERVER_COLUMNS.contains(name),
        Sql::Computed(_) | Sql::Rendered(_) => is_about_servers = false,
        _ => {}
    });
    found.extend(is_about_servers.then(|| filter.clone()));
}

impl Planner<'_> {
    /// Adds the condition that selects one side's rows.
    pub(super) fn count_once(&self, filter: Option<Sql>) -> Option<Sql> {
        let Some(preferred) = self.preferred else { return filter };
        let mut servers = vec![];
        filter.iter().for_each(|filter| server_conditions(filter, &mut servers));
        let (Range { lower, upper }, now) = (self.range, self.clock.now_seconds);
        let end = upper.unwrap_or_else(|| now.into());
        let width_min = match self.table.interval {
            Some(60) => MINUTE_PART_SECONDS,
            interval => interval.unwrap_or(0).into(),
        };
        let fits = |width: &i64| *width >= width_min && end - lower.unwrap_or(0) <= width * BUCKETS_MAX;
        let bucket_seconds = BUCKET_SECONDS.into_iter().find(fits).unwrap_or(3_600);
        let counting =
            Counting { table: self.table.name, preferred, servers, bucket_seconds, lower, upper, now };
        Some(Sql::all(filter.into_iter().chain([Sql::Counts(Box::new(counting))]).collect()))
    }

    /// Plans an aggregate. The sides' latencies differ by the network's, so a statistic of a latency uses the
    /// preferred side's rows, and the others only in groups without any.
    pub(super) fn aggregate_one_side(
        &mut self,
        function: &Function,
        filter: Option<&Predicate>,
        plan: impl Fn(&mut Self) -> Result<Output, Error>,
    ) -> Result<Output, Error> {
        let filter = filter.map(|filter| self.scope().condition(filter)).transpose()?;
        self.registry.condition.clone_from(&filter);
        let mut output = plan(self)?;
        if let Some((preferred, has_latency)) = self.preferred.zip(self.has_latency(function)) {
            self.registry.condition = Some(Sql::all(filter.into_iter().chain([preferred.rows()]).collect()));
            let arguments = vec![has_latency];
            let rows = Aggregate { function: "count", combinators: "If", parameters: vec![], arguments };
            let has_rows = Sql::Infix(">", vec![self.registry.aggregate(rows), Sql::Integer(0)]);
            output.sql = Sql::Call("if", vec![has_rows, plan(self)?.sql, output.sql]);
        }
        self.registry.condition = None;
        Ok(output)
    }

    /// If the function is a statistic of a latency, the condition that a row has that latency.
    fn has_latency(&self, function: &Function) -> Option<Sql> {
        let (Function::Avg(name)
        | Function::Mean(name)
        | Function::Stddev(name)
        | Function::Quantile { metric: name, .. }
        | Function::Apdex { metric: name, .. }) = function
        else {
            return None;
        };
        let metric = self.family.metric(&name.text)?;
        let bound = TableMetric { metric, family: self.family, table: self.table };
        match metric.source {
            Source::Latency { prefix } => Some(bound.part(prefix, "_count")),
            Source::SingleLatency { column } => Some(bound.column(column)),
            Source::Counter(_) | Source::Ratio { .. } | Source::Rows => None,
        }
        .map(super::metric::positive)
    }
}
