//! Which of the rows that are derived from spans count. They have no link, so they stand in for agents by
//! service and minute; `docs/design/counting.md` has the rules.

use metaflow_schema::{
    Table,
    enums::{Kind, L7Protocol, ObservationPoint, SpanRole},
    tables::L7_FLOW_LOG,
};
use serde::Deserialize;

use super::{Side, aliases, is_from_agent, side, stand_ins::StandIns};
use crate::{
    sql::{Seconds, minutes, table_name, within},
    store::Row,
};

pub(super) const CLIENT_SPAN: u8 = ObservationPoint::ClientApp as u8;
pub(super) const SERVER_SPAN: u8 = ObservationPoint::ServerApp as u8;
pub(super) const CALL: u8 = SpanRole::Call as u8;
/// Its spans always count: to an agent, a consumer is a client of its broker.
pub(super) const CONSUMER: u8 = SpanRole::Consumer as u8;
const NAMED: u8 = Kind::AppService as u8;
pub(super) const SERVICE: &str = "auto_service_type_1, auto_service_id_1";
pub(super) const SERVICE_COLUMNS: [&str; 2] = ["auto_service_type_1", "auto_service_id_1"];
/// What a span is compared by on its host: the server's port, or else the protocol.
pub(super) const TARGET: &str = "if(server_port = 0, -l7_protocol, server_port)";
pub(super) const MINUTE: &str = "toInt64(intDiv(toUnixTimestamp(time), 60))";
/// Identifies a span, or the one that sent an observed request.
pub(super) const OWN_KEY: &str = "cityHash64(trace_id, span_id)";
/// The spans per server and minute that are compared with single requests.
pub(super) const SAMPLES: u8 = 10;
/// How long after its request a span may start or end, in addition to a tenth of the duration. A framework
/// parses the request before, and may clean up afterwards.
const TOLERANCE_MICROS: u32 = 10_000;

/// What spans a range of a table has. Each case needs more subqueries than the one before.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Spans {
    #[default]
    None,
    /// An agent would have their requests under the same service.
    ByService,
    /// The agent on their host may have their requests under another service.
    ByHost,
    /// Some of those are servers, whose port may be missing or be that of a proxy.
    ByRequest,
}

/// The rows of one table that are derived from spans.
pub(super) struct SpanRows<'a> {
    pub(super) table: &'static Table,
    /// The table with the agents' rows that they may stand in for.
    pub(super) observations: &'static Table,
    pub(super) range: &'a Seconds,
    /// A condition that selects whole servers.
    pub(super) servers: &'a str,
    pub(super) spans: Spans,
    pub(super) stand_ins: &'a StandIns,
    /// See [`super::Counting::has_attribute`].
    pub(super) has_attribute: Option<&'a str>,
}

/// The spans in some minutes of one table.
#[derive(Debug, Clone, Copy, Row, Deserialize)]
pub(crate) struct FoundSpans {
    kinds: u8,
    /// In the table `spans`, whether there are callers without an agent. In the others, whether a span's
    /// server may have an alias.
    pub(crate) is_marked: bool,
}

impl FoundSpans {
    pub(crate) fn select(table: &Table, range: &Seconds) -> String {
        let (host, side, is_marked) = match table.sides.len() {
            1 => ("host_id".to_owned(), "", is_unobserved_call()),
            _ => (comparable_host(), "_1", aliases::is_suspect()),
        };
        format!(
            "SELECT toUInt8(max(if({}, 3, 1 + ({host} != 0)))) AS kinds, max({is_marked}) AS is_marked \
             FROM {} WHERE {} AND observation_point >= {CLIENT_SPAN}",
            is_unmatched_server(side),
            table_name(table),
            within(&minutes(range)),
        )
    }

    pub(crate) fn spans(self) -> Spans {
        Spans::from_number(self.kinds)
    }
}

impl Spans {
    /// With an unknown number, there may be any spans.
    pub(super) fn from_number(number: u8) -> Self {
        match number {
            0 => Self::None,
            1 => Self::ByService,
            2 => Self::ByHost,
            _ => Self::ByRequest,
        }
    }
}

impl SpanRows<'_> {
    /// The condition that one of these rows is used instead of an agent's. The table does not have the
    /// servers of calls, so `with_calls` compares all servers.
    pub(super) fn stands_in(&self, with_calls: bool) -> String {
        let (is_listed, compared) = (self.stand_ins.condition(SERVICE_COLUMNS), self.stand_ins.compared());
        if compared.is_empty() {
            return is_listed;
        }
        let servers = if with_calls || compared.is_known() {
            compared.has_server()
        } else {
            format!("({SERVICE}) IN (SELECT {SERVICE} {})", self.reported())
        };
        let mut unobserved = format!("NOT {}", self.is_observed_by_service(&servers));
        // Spans that have arrived since the job's search must not escape a rule that it found unnecessary.
        if compared.is_known() {
            let host = comparable_host();
            unobserved += &format!(" AND ({host} = 0 OR {})", compared.has_host(&[&host], &[TARGET]));
            if self.spans < Spans::ByRequest {
                unobserved += &format!(" AND NOT ({})", is_unmatched_server("_1"));
            }
        }
        if self.spans >= Spans::ByHost {
            unobserved = format!("{unobserved} AND NOT {}", self.is_observed_on_host(true));
        }
        if self.spans == Spans::ByRequest {
            unobserved = format!("{unobserved} AND NOT {}", self.has_observed_requests());
        }
        let replaces = self.is_replaced().map(|it| format!(" OR observation_point = {SERVER_SPAN} AND {it}"));
        format!("({is_listed} AND (span_role = {CONSUMER} OR {unobserved}{}))", replaces.unwrap_or_default())
    }

    /// Like [`Self::stands_in`], but it compares no single requests, and so may hold for more rows.
    pub(super) fn may_stand_in(&self) -> String {
        let mut is_observed = self.is_observed_by_service("1");
        if self.spans >= Spans::ByHost {
            is_observed += &format!(" OR {}", self.is_observed_on_host(self.spans == Spans::ByRequest));
        }
        format!("(span_role = {CONSUMER} OR NOT ({is_observed}))")
    }

    /// The condition that only the spans of a row's service and minute have an attribute of the query.
    pub(super) fn is_replaced(&self) -> Option<String> {
        Some(format!(
            "({SERVICE}, {MINUTE}) IN (SELECT {SERVICE}, {MINUTE} AS minute FROM {} WHERE {} AND {} AND {} \
             AND auto_service_id_1 != 0 GROUP BY {SERVICE}, minute HAVING max(span_role = {}) AND NOT \
             max({}))",
            table_name(self.table),
            within(&minutes(self.range)),
            self.servers,
            self.has_attribute?,
            SpanRole::Server as u8,
            is_from_agent(),
        ))
    }

    /// The condition that agents observe a row's service. It compares only those that `servers` selects.
    fn is_observed_by_service(&self, servers: &str) -> String {
        format!(
            "(({SERVICE}, {MINUTE}) IN (SELECT {SERVICE}, minute + arrayJoin([-1, 0, 1]) FROM (\
             SELECT DISTINCT {SERVICE}, {MINUTE} AS minute {} AND {} AND auto_service_id_1 != 0 AND \
             {servers})))",
            self.observed(),
            self.servers,
        )
    }

    /// Compares a client by the port or else the protocol that it calls, and a server by its port. Without
    /// servers, there are several times fewer groups.
    fn is_observed_on_host(&self, with_servers: bool) -> String {
        let key = |side: u8, service: &str, target: &str| {
            format!("cityHash64({side}, host_id_{side}, toUInt32({service}), toInt32({target}))")
        };
        let served = key(1, "0", "server_port");
        let called = key(0, &format!("if(auto_service_type_0 = {NAMED}, 0, auto_service_id_0)"), TARGET);
        let mut keys = ["0", "auto_service_id_0"]
            .map(|service| ["server_port", "-l7_protocol"].map(|target| key(0, service, target)).join(", "))
            .join(", ");
        let mut columns = "host_id_0, auto_service_id_0, server_port, l7_protocol".to_owned();
        if with_servers {
            keys = format!("{keys}, {served}");
            columns += ", host_id_1";
        }
        let (host, has) = (comparable_host(), self.has_attribute.unwrap_or("0"));
        // A shard would take a constant for a column's position.
        let by_detail = if self.has_attribute.is_some() { ", detailed" } else { "" };
        // Most rows have the same keys in every minute, so the minutes stay together until the end.
        let keys = format!(
            "SELECT arrayJoin([{keys}]) AS key, detailed, groupUniqArrayArray(minutes) AS key_minutes \
             FROM (SELECT {columns}, {has} AS detailed, groupUniqArray({MINUTE}) AS minutes {} AND {} \
             GROUP BY {columns}{by_detail}) GROUP BY key, detailed",
            self.observed(),
            self.stand_ins
                .compared()
                .has_host(&["host_id_0", "host_id_1"], &["server_port", "(-l7_protocol)"]),
        );
        format!(
            "({host} != 0 AND (if(observation_point = {SERVER_SPAN}, {served}, {called}), {MINUTE}, {has}) \
             IN (SELECT key, arrayJoin(arrayDistinct(arrayFlatten(arrayMap(x -> [x - 1, x, x + 1], \
             key_minutes)))), arrayJoin(arrayDistinct([0, detailed])) FROM ({keys})))"
        )
    }

    /// Compares some spans of a server with the requests that the agent on its host has logged. One with the
    /// same connection suffices. Without a port, so does one with the same parent or path, or nearly all
    /// having the times of requests to one process.
    fn has_observed_requests(&self) -> String {
        let (log, nearby) = (table_name(&L7_FLOW_LOG), within(&around(self.range)));
        let spans = format!(
            "FROM {log} WHERE {nearby} AND {} AND {}",
            is_unmatched_server("_1"),
            self.stand_ins.has_server()
        );
        let times = "toUnixTimestamp64Micro(start_time), toUnixTimestamp64Micro(time)";
        let server = format!("cityHash64({SERVICE}, host_id_1, server_port)");
        let sampled = format!(
            "SELECT server, host, port, minute, length(sample) AS size, span, intDiv(span.3, 1000000) + \
             shift AS second FROM (SELECT {server} AS server, any(host_id_1) AS host, any(server_port) AS \
             port, {MINUTE} AS minute, groupArraySorted({SAMPLES})((flow_id, {times}, client_port, {}, \
             request_resource)) AS sample {spans} AND {} GROUP BY server, minute) ARRAY JOIN sample AS span \
             ARRAY JOIN [-1, 0, 1] AS shift",
            parent_key(),
            self.servers,
        );
        let has = self.has_attribute.unwrap_or("0");
        let logged = format!(
            "SELECT host_id_1 AS host, toInt64(toUnixTimestamp(time)) AS second, auto_service_id_1 AS \
             process, {has} AS detailed, (flow_id, {times}, client_port, {OWN_KEY}, request_resource) AS \
             seen FROM {log} WHERE {nearby} AND {} AND l7_protocol != {} AND {} = {} AND host_id_1 IN \
             (SELECT host_id_1 {spans})",
            is_from_agent(),
            L7Protocol::Tls as u8,
            side(),
            Side::Server as u8,
        );
        let [own, other] = ["span.6", "seen.6"].map(path);
        let tolerance = format!("{TOLERANCE_MICROS} + intDiv(seen.3 - seen.2, 10)");
        format!(
            "({server}, {MINUTE}, {has}) IN (SELECT server, minute + arrayJoin([-1, 0, 1]), arrayJoin([0, \
             has_detail]) FROM (SELECT server, minute, max(detailed) AS has_detail FROM ({logged}) AS logged \
             JOIN ({sampled}) AS sampled USING (host, second) GROUP BY server, minute, process HAVING \
             max(span.4 != 0 AND span.4 = seen.4 OR port = 0 AND (span.5 = seen.5 OR {own} != '' AND {own} = \
             {other})) OR uniqExactIf(span.1, port = 0 AND span.2 BETWEEN seen.2 AND least(seen.3, seen.2 + \
             {tolerance}) AND abs(span.3 - seen.3) <= {tolerance}) >= 0.8 * any(size)))"
        )
    }

    /// The clauses that select the agents' rows. TLS handshakes do not show that requests are read.
    fn observed(&self) -> String {
        format!(
            "FROM {} WHERE {} AND {} AND l7_protocol != {}",
            table_name(self.observations),
            within(&around(self.range)),
            is_from_agent(),
            L7Protocol::Tls as u8,
        )
    }

    /// The clauses that select the spans' rows.
    fn reported(&self) -> String {
        let (table, range) = (table_name(self.table), within(&minutes(self.range)));
        format!("FROM {table} WHERE {range} AND {} AND observation_point >= {CLIENT_SPAN}", self.servers)
    }
}

/// The path of a request's target. A span may have the whole URL, or only a name such as `GET /cart`.
pub(super) fn path(target: &str) -> String {
    // Most targets start with their path, and a regular expression takes a microsecond.
    format!(
        "if(startsWith({target}, '/'), substring(substringIndex({target}, '?', 1), 2), \
         extract({target}, '^(?:[A-Z]+ )?(?:[a-z]+://[^/]*)?/?([^?]*)'))"
    )
}

/// The minutes of a range and those next to them.
pub(super) fn around(range: &Seconds) -> Seconds {
    let range = minutes(range);
    range.start - 60..range.end + 60
}

/// A span's host, if an agent there would have its request under another server; otherwise 0.
pub(super) fn comparable_host() -> String {
    format!(
        "if(observation_point = {CLIENT_SPAN}, host_id_0, if(auto_service_type_1 = {NAMED} AND server_port \
         != 0, host_id_1, 0))"
    )
}

/// The condition on the table `spans` that a span may count as an edge by itself.
pub(super) fn is_call_of_known_peer() -> String {
    format!("span_role = {CALL} AND peer_service_type != 0")
}

/// The condition on the table `spans` that a client is on a host without an agent.
pub(super) fn is_unobserved_call() -> String {
    format!("observation_point = {CLIENT_SPAN} AND host_id = 0 AND auto_service_id != 0")
}

/// The condition that a span's server is on a host with an agent, but is known only by its reported name.
pub(super) fn is_unmatched_server(side: &str) -> String {
    format!(
        "observation_point = {SERVER_SPAN} AND span_role = {} AND auto_service_type{side} = {NAMED} AND \
         host_id{side} != 0",
        SpanRole::Server as u8
    )
}

/// The condition that a row's parent span names its client. A consumer's client is already named: its queue.
pub(super) fn needs_caller() -> String {
    format!("observation_point = {SERVER_SPAN} AND auto_service_type_0 != {NAMED}")
}

/// The key of the span that names a row's client, or 0.
pub fn parent_key() -> String {
    format!("if({} AND parent_span_id != '', cityHash64(trace_id, parent_span_id), 0)", needs_caller())
}
