//! Finds the callers of server spans, which are the sources of their parent spans.
//!
//! The two may arrive at different nodes, so they are joined in the store. Metric rows have no IDs, so edges
//! are computed from single spans: by the rollup job, and for what it does not cover.

use metaflow_schema::{
    Column, Table, Type,
    enums::{L7Type, ResponseStatus, SignalSource},
    histogram,
    metrics::COMPUTED,
    tables::{L7_FLOW_LOG, SPANS},
};

use super::{
    Counting, Seconds, name,
    spans::{CALL, CLIENT_SPAN, NAMED, SERVER_SPAN, SpanRows, Spans, around, is_resent},
    within,
};
use crate::render::{
    Registry, Sql, Writer,
    other_side::{EACH, cell},
    text,
};

const OWN_KEY: &str = "cityHash64(trace_id, span_id)";
/// How far from the end of a listed span its parent's end is searched for.
const LISTED_MARGIN_SECONDS: u32 = 120;

/// The part of a range whose spans are joined.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Joined {
    pub(crate) spans: Spans,
    /// The request log has expired before this second.
    pub(crate) from: i64,
    /// A later call may still be reported by its server.
    pub(crate) settled_until: i64,
}

/// The indexes of the keys by which a listing looks up the callers of its rows, after its limit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ListedCallers {
    parent: usize,
    trace_id: usize,
    second: usize,
}

impl Counting {
    /// A query for the agents' rows that pass `filters[0]`, and the spans that count and pass `filters[1]`.
    /// It has the columns that `uses` mentions. `across_shards` makes a subquery read all regions.
    pub(crate) fn with_callers(
        &self,
        table: &'static Table,
        joined: &Joined,
        (uses, filters): (&str, [&str; 2]),
        across_shards: &dyn Fn(&str) -> String,
    ) -> String {
        let names = Vec::from_iter(mentioned(table, uses).iter().map(|it| it.name.as_str())).join(", ");
        let columns = mentioned(table, &format!("{names} {}", filters[1]));
        format!(
            "SELECT {names} FROM {} WHERE {} UNION ALL SELECT {names} FROM ({}) WHERE {}",
            name(table),
            filters[0],
            self.joined_rows(table, joined, &columns, across_shards),
            filters[1],
        )
    }

    /// Server spans with their callers, and the client spans that no server span answers.
    fn joined_rows(
        &self,
        table: &'static Table,
        &Joined { spans, from, settled_until }: &Joined,
        columns: &[&Column],
        across_shards: &dyn Fn(&str) -> String,
    ) -> String {
        let (range, servers) =
            (&(self.range.start.max(from)..self.range.end), &text(&Sql::all(self.servers.clone())));
        let has_attribute = self.has_attribute.as_ref();
        let rows =
            SpanRows { table: &L7_FLOW_LOG, observations: table, range, servers, spans, has_attribute };
        let (log, nearby, parent) = (name(&L7_FLOW_LOG), within(&around(range)), parent_key());
        let (is_metric, selected) = (table.interval.is_some(), format!("{} AND {servers}", within(range)));
        let is_unobserved = |side| format!("auto_service_type{side} = {NAMED} AND host_id{side} = 0");
        let has_failed = format!("response_status = {}", ResponseStatus::ServerError as u8);
        let mut of_caller =
            vec![is_unobserved(""), format!("observation_point = {CLIENT_SPAN} AND {has_failed}")];
        let (mut inner, mut outer) = (vec![], vec![]);
        for (at, column) in columns.iter().enumerate() {
            let name = column.name.as_str();
            inner.push(format!("{} AS own{at}", of_log_row(table, column)));
            outer.push(match name.strip_suffix("_0").filter(|_| column.side == "_0") {
                Some(tag) => {
                    of_caller.push(tag.to_owned());
                    format!("if(call != 0, caller.{}, own{at}) AS {name}", of_caller.len())
                }
                // The client may have given up.
                None if name == "server_error" => {
                    format!("toUInt32(own{at} OR is_normal AND caller.2) AS {name}")
                }
                None => format!("own{at} AS {name}"),
            });
        }
        let wanted =
            format!("SELECT {parent} FROM {log} WHERE {selected} AND observation_point = {SERVER_SPAN}");
        let values = format!(
            "{}, {parent} AS parent, response_status = 0 AS is_normal, {} AND (span_role != {CALL} OR \
             host_id_1 = 0) AS stands_in, {} AS is_unobserved",
            inner.join(", "),
            across_shards(&rows.stands_in()),
            is_unobserved("_0"),
        );
        let read = mentioned(&L7_FLOW_LOG, &values);
        let filter = format!(
            "{}{}",
            across_shards(&rows.is_original()),
            if is_metric { " AND request_class = 0" } else { "" }
        );
        format!(
            "SELECT {} FROM (SELECT {values} FROM (SELECT {} FROM {log} WHERE {selected} AND {filter} UNION \
             ALL SELECT {} FROM {} WHERE {})) AS reported LEFT ANY JOIN ({}) AS callers ON parent = call \
             WHERE stands_in{}",
            outer.join(", "),
            Vec::from_iter(read.iter().map(|it| it.name.as_str())).join(", "),
            Vec::from_iter(read.iter().enumerate().map(|(at, it)| format!("{} AS sent{at}", of_call(it))))
                .join(", "),
            name(&SPANS),
            across_shards(&is_unanswered_call(&(range.start..range.end.min(settled_until)))),
            across_shards(&callers(&of_caller, &format!("{nearby} AND {OWN_KEY} IN ({wanted})"))),
            // The server's agent only knows such a client by its address.
            if is_metric { " OR is_unobserved OR caller.1" } else { "" },
        )
    }
}

impl ListedCallers {
    pub(crate) fn is_needed(registry: &Registry) -> bool {
        registry.keys.iter().any(|key| client_tag(key).is_some())
    }

    /// `None` if the listing shows no tag of the client.
    pub(crate) fn new(registry: &mut Registry) -> Option<Self> {
        registry.keys.iter().find_map(client_tag)?;
        let mut key = |sql| crate::render::position(&mut registry.keys, sql);
        let parent = key(Sql::Rendered(parent_key()));
        Some(Self {
            parent,
            trace_id: key(Sql::Column("trace_id")),
            second: key(Sql::Call("toUnixTimestamp", vec![Sql::Column("time")])),
        })
    }

    /// Replaces the client's tags among the `values` of these keys, and returns the join that they need.
    pub(in crate::render) fn fill(self, keys: &[Sql], values: &mut [String]) -> String {
        let mut tags = vec![];
        for (tag, value) in keys.iter().zip(values).filter_map(|(key, it)| Some((client_tag(key)?, it))) {
            tags.push(tag.to_owned());
            *value = format!("if(call != 0, caller.{}, {value})", tags.len());
        }
        let [parent, trace_id, second] = [self.parent, self.trace_id, self.second].map(cell);
        // The first two have an index.
        let wanted = format!(
            "(toStartOfFiveMinutes(time), trace_id, {OWN_KEY}) IN (SELECT toStartOfFiveMinutes(toDateTime(\
             {second} + arrayJoin([-1, 1]) * {LISTED_MARGIN_SECONDS})), {trace_id}, {parent} {EACH} WHERE \
             {parent} != 0)"
        );
        format!(" AS listed LEFT ANY JOIN ({}) AS callers ON {parent} = call", callers(&tags, &wanted))
    }
}

impl Writer<'_> {
    /// Writes `FROM` if the filter counts spans with their callers.
    pub(in crate::render) fn rows_with_callers(&mut self, table: &'static Table, filter: &Sql) -> bool {
        let (counts, others): (Vec<_>, Vec<_>) =
            filter.terms().into_iter().partition(|it| matches!(it, Sql::Counts(_)));
        let [Sql::Counts(counting)] = counts[..] else { return false };
        let Some(joined) = &counting.joined else { return false };
        let arguments = self.registry.aggregates.iter().flat_map(|aggregate| &aggregate.arguments);
        let uses = Sql::Tuple(self.registry.keys.iter().chain(arguments).cloned().collect());
        let uses = format!("{} {}", self.out, self.rendered(&uses));
        let filters =
            [self.rendered(filter), self.rendered(&Sql::all(others.into_iter().cloned().collect()))];
        let rows = counting.with_callers(table, joined, (&uses, [&filters[0], &filters[1]]), &str::to_owned);
        self.out.push_str(&format!(" FROM ({rows})"));
        true
    }
}

/// A query for each `call` among the `wanted` spans, with a tuple `caller` of these values.
fn callers(values: &[String], wanted: &str) -> String {
    // Where a client and a server share an ID, its children are the server's.
    format!(
        "SELECT {OWN_KEY} AS call, argMax(tuple({}), observation_point) AS caller FROM {} WHERE {wanted} \
         GROUP BY call",
        values.join(", "),
        name(&SPANS),
    )
}

/// The condition that a span calls a known peer, and that no server span describes the same request.
fn is_unanswered_call(range: &Seconds) -> String {
    let calls = format!("{} AND span_role = {CALL} AND peer_service_type != 0", within(range));
    // With B3 propagation, a client and its server share a span ID.
    format!(
        "{calls} AND {OWN_KEY} NOT IN (SELECT cityHash64(trace_id, arrayJoin([parent_span_id, span_id])) \
         FROM {} WHERE {} AND observation_point = {SERVER_SPAN}) AND NOT {}",
        name(&L7_FLOW_LOG),
        within(&around(range)),
        is_resent(&SPANS, &calls),
    )
}

/// A column of the request log, computed from a client span. Its endpoint has no ID.
fn of_call(column: &Column) -> String {
    let name = column.name.strip_suffix(column.side).unwrap_or_default();
    let own = if column.side == "_1" {
        format!("peer_{}", name.trim_start_matches("auto_"))
    } else {
        name.to_owned()
    };
    match (name, column.cells) {
        (_, Type::Micros) => format!("toDateTime64({name}, 6, 'UTC')"),
        ("attributes", _) => "mapApply((key, value) -> (lower(key), value), \
             CAST(mapUpdate(resource, attributes), 'Map(String, String)'))"
            .to_owned(),
        _ if SPANS.columns().iter().any(|it| it.name == own) => own,
        ("response_duration", _) => "intDiv(duration_ns, 1000)".to_owned(),
        ("response_exception", _) => "status_message".to_owned(),
        ("flow_id", _) => "span_key".to_owned(),
        ("request_id", _) => "toUInt32(span_key)".to_owned(),
        ("l7_type", _) => (L7Type::Session as u8).to_string(),
        ("signal_source", _) => (SignalSource::Otel as u8).to_string(),
        (_, Type::Text) => "''".to_owned(),
        (_, Type::Ip) => "toIPv6('::')".to_owned(),
        _ => "0".to_owned(),
    }
}

/// The key of the span that names a row's client, or 0. A consumer's client is already named: its queue.
fn parent_key() -> String {
    format!(
        "if(observation_point = {SERVER_SPAN} AND parent_span_id != '' AND auto_service_type_0 != {NAMED}, \
         cityHash64(trace_id, parent_span_id), 0)"
    )
}

fn client_tag(key: &Sql) -> Option<&'static str> {
    let column = L7_FLOW_LOG.columns().iter().find(|it| it.side == "_0" && *key == Sql::Column(&it.name))?;
    column.name.strip_suffix("_0")
}

/// `time`, and the columns whose names occur in rendered SQL. One too many only costs time.
fn mentioned(table: &Table, sql: &str) -> Vec<&'static Column> {
    let words = sql.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let words: std::collections::HashSet<_> = words.chain(["time"]).collect();
    table.columns().iter().filter(|column| words.contains(column.name.as_str())).collect()
}

/// A column of `table`, computed from one row of the request log.
fn of_log_row(table: &Table, column: &Column) -> String {
    let name = column.name.as_str();
    let computed = COMPUTED.iter().find(|(known, family, _)| (*known, *family) == (name, L7_FLOW_LOG.family));
    match (name, table.interval) {
        ("time", Some(width)) => {
            format!("toDateTime(intDiv(toUnixTimestamp(time), {width}) * {width}, 'UTC')")
        }
        _ if L7_FLOW_LOG.columns().iter().any(|it| it.name == name) => name.to_owned(),
        ("rrt_sum" | "ttlb_sum", _) => "response_duration".to_owned(),
        ("rrt_max" | "ttlb_max", _) => format!("toUInt32(least(response_duration, {}))", u32::MAX),
        ("rrt_count" | "ttlb_count", _) => "1".to_owned(),
        ("rrt_histogram", _) => histogram::of_one("response_duration"),
        _ => computed.map_or_else(|| "0".to_owned(), |(.., value)| format!("toUInt32({value})")),
    }
}
