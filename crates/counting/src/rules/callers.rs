//! Finds the callers of server spans, which are the sources of their parent spans.
//!
//! The two may arrive at different nodes, so they are joined in the store. Metric rows have no IDs, so edges
//! are computed from single spans: by the rollup job, and for what it does not cover.

use metaflow_schema::{
    Column, Table,
    enums::ResponseStatus,
    metrics::WEIGHT,
    tables::{L7_FLOW_LOG, SPANS},
};

use super::{
    Counting,
    clients::{Clients, is_unnamed},
    columns::{all_of_call, mentioned, names, of_log_row, reweighted},
    spans::{
        CLIENT_SPAN, OWN_KEY, SERVER_SPAN, SERVICE_COLUMNS, SpanRows, Spans, around, is_call_of_known_peer,
        parent_key,
    },
    stand_ins::StandIns,
};
use crate::sql::{Seconds, table_name, within};

/// How far from the end of a listed span its parent's end is searched for.
const LISTED_MARGIN_SECONDS: u32 = 120;

/// The part of a range whose spans are joined.
#[derive(Debug, Clone, PartialEq)]
pub struct Joined {
    pub spans: Spans,
    /// The request log has expired before this second.
    pub from: i64,
    /// A later call may still be reported by its server.
    pub settled_until: i64,
    /// Whether spans may name the [`Clients`] of agents' rows.
    pub names_clients: bool,
}

impl Joined {
    /// `None` if the rows that may count already have their clients.
    pub(super) fn narrowed(self, stand_ins: &StandIns) -> Option<Self> {
        let is_needed = self.names_clients || stand_ins.need_join();
        (is_needed && self.spans != Spans::None).then(|| Self { spans: stand_ins.narrow(self.spans), ..self })
    }
}

impl Counting {
    /// What follows `FROM` in a query for the rows that count, given this condition as `counts`, and pass
    /// `filter`. It has the columns that `uses` mentions. `across_shards` makes a subquery read all regions.
    pub fn rows(
        &self,
        table: &'static Table,
        (uses, [counts, filter]): (&str, [&str; 2]),
        across_shards: &dyn Fn(&str) -> String,
    ) -> String {
        let mut own = format!("{filter} AND {counts}");
        let Some(joined) = &self.joined else {
            return format!("{} WHERE {own}", table_name(table));
        };
        let names = names(&mentioned(table, uses));
        let columns = mentioned(table, &format!("{names} {filter}"));
        let mut derived = self.joined_rows(table, joined, &columns, across_shards);
        if joined.names_clients {
            let (range, servers) = &self.joined_part(joined);
            let clients = Clients { table, range, servers };
            own = format!("{own} AND NOT {}", clients.condition());
            derived = format!("{derived} UNION ALL {}", clients.rows(&columns, counts, across_shards));
        }
        format!(
            "(SELECT {names} FROM {} WHERE {own} UNION ALL SELECT {names} FROM ({derived}) WHERE {filter})",
            table_name(table),
        )
    }

    /// Its range, and the condition on its servers.
    fn joined_part(&self, joined: &Joined) -> (Seconds, String) {
        (self.range.start.max(joined.from)..self.range.end, self.servers.clone())
    }

    /// Server spans with their callers, and the client spans that no server span answers.
    fn joined_rows(
        &self,
        table: &'static Table,
        joined: &Joined,
        columns: &[&Column],
        across_shards: &dyn Fn(&str) -> String,
    ) -> String {
        let (range, servers) = &self.joined_part(joined);
        let (spans, stand_ins, has_attribute) =
            (joined.spans, &self.stand_ins, self.has_attribute.as_deref());
        let rows = SpanRows {
            table: &L7_FLOW_LOG,
            observations: table,
            range,
            servers,
            spans,
            stand_ins,
            has_attribute,
        };
        let (log, nearby, parent) = (table_name(&L7_FLOW_LOG), within(&around(range)), parent_key());
        let is_listed = stand_ins.without_calls().condition(SERVICE_COLUMNS);
        let (is_metric, selected) =
            (table.interval.is_some(), format!("{} AND {servers} AND {is_listed}", within(range)));
        let own = columns.iter().enumerate().map(|(at, it)| format!("{} AS own{at}", of_log_row(table, it)));
        let (outer, of_caller) = with_caller(table, columns);
        let wanted = format!(
            "{nearby} AND {OWN_KEY} IN (SELECT {parent} FROM {log} WHERE {selected} AND observation_point = \
             {SERVER_SPAN})"
        );
        let values = format!(
            "{}, {parent} AS parent, response_status = 0 AS is_normal, {WEIGHT} AS own_weight, {} AS \
             stands_in",
            Vec::from_iter(own).join(", "),
            across_shards(&format!("({}{})", rows.stands_in(true), self.and_is_no_alias())),
        );
        let read = mentioned(&L7_FLOW_LOG, &values);
        let filter = format!(
            "observation_point >= {CLIENT_SPAN}{}",
            if is_metric { " AND request_class = 0" } else { "" }
        );
        format!(
            "SELECT {} FROM (SELECT {values} FROM (SELECT {} FROM {log} WHERE {selected} AND {filter} UNION \
             ALL SELECT {} FROM {} WHERE {})) AS reported LEFT ANY JOIN ({}) AS callers ON parent = call \
             WHERE stands_in",
            outer.join(", "),
            names(&read),
            all_of_call(&read),
            table_name(&SPANS),
            across_shards(&self.is_unanswered_call(joined, range)),
            across_shards(&callers(&of_caller, if stand_ins.needs_callers() { &wanted } else { "0" })),
        )
    }

    /// The condition that a span calls a known peer, and that its server has not reported the same request.
    fn is_unanswered_call(&self, joined: &Joined, range: &Seconds) -> String {
        let range = range.start..range.end.min(joined.settled_until);
        if range.is_empty() || !self.stand_ins.has_calls() {
            return "0".to_owned();
        }
        let observed = if joined.names_clients { format!(" OR {}", is_unnamed()) } else { String::new() };
        // An observed request has its client's span ID. With B3 propagation, so does a server span.
        format!(
            "{} AND {} AND {} AND {OWN_KEY} NOT IN (SELECT \
             cityHash64(trace_id, arrayJoin([parent_span_id, span_id])) FROM {} WHERE {} AND \
             (observation_point = {SERVER_SPAN}{observed}))",
            within(&range),
            is_call_of_known_peer(),
            self.stand_ins.condition(["peer_service_type", "peer_service_id"]),
            table_name(&L7_FLOW_LOG),
            within(&around(&range)),
        )
    }
}

/// The join that gives the `listed` spans, which are the clauses of a query, a `call` and a tuple `caller`
/// with these tags. They have the key of their parent, their trace ID and their Unix second.
pub fn join_listed(listed: &str, [parent, trace_id, second]: &[String; 3], tags: &[String]) -> String {
    // The first two have an index.
    let wanted = format!(
        "(toStartOfFiveMinutes(time), trace_id, {OWN_KEY}) IN (SELECT toStartOfFiveMinutes(toDateTime(\
         {second} + arrayJoin([-1, 1]) * {LISTED_MARGIN_SECONDS})), {trace_id}, {parent} {listed} WHERE \
         {parent} != 0)"
    );
    format!(" AS listed LEFT ANY JOIN ({}) AS callers ON {parent} = call", callers(tags, &wanted))
}

/// The columns of a span that is joined with its caller, and the values of the tuple `caller` that they use.
fn with_caller(table: &Table, columns: &[&Column]) -> (Vec<String>, Vec<String>) {
    let has_failed = format!("response_status = {}", ResponseStatus::ServerError as u8);
    let mut of_caller = vec![
        format!("observation_point = {CLIENT_SPAN} AND {has_failed}"),
        format!("if({}, {WEIGHT}, 0)", is_call_of_known_peer()),
    ];
    // A call counts by itself where the server has sampled its span out. So a request is seen if either side
    // keeps it, which is as likely as for the side that keeps more.
    let weight = "if(caller.2 = 0, own_weight, least(own_weight, caller.2))";
    let mut outer = vec![];
    for (at, column) in columns.iter().enumerate() {
        let name = column.name.as_str();
        let value = match name.strip_suffix("_0").filter(|_| column.side == "_0") {
            Some(tag) => {
                of_caller.push(tag.to_owned());
                format!("if(call != 0, caller.{}, own{at})", of_caller.len())
            }
            // The client may have given up.
            None if name == "server_error" => {
                format!("toUInt32((own{at} > 0 OR is_normal AND caller.1) * {weight})")
            }
            None => reweighted(table, column, &format!("own{at}"), ["own_weight", weight]),
        };
        outer.push(format!("{value} AS {name}"));
    }
    (outer, of_caller)
}

/// A query for each `call` among the `wanted` spans, with a tuple `caller` of these values.
fn callers(values: &[String], wanted: &str) -> String {
    // Where a client and a server share an ID, its children are the server's.
    format!(
        "SELECT {OWN_KEY} AS call, argMax(tuple({}), observation_point) AS caller FROM {} WHERE {wanted} \
         GROUP BY call",
        values.join(", "),
        table_name(&SPANS),
    )
}
