//! *Aliases*: servers that spans know by one name and agents by another.
//!
//! The rollup job compares single requests to find them, and [`crate::choice::aliases`] decides which rows
//! count. Queries only follow its records.

use metaflow_schema::{
    enums::{Kind, L7Protocol, SpanRole},
    metrics::WEIGHT,
    tables::{L7_FLOW_LOG, SPANS},
};

use super::{
    Counting, Links, Side,
    clients::is_unnamed,
    is_from_agent,
    peers::is_unresolved,
    recorded, side,
    spans::{MINUTE, OWN_KEY, SAMPLES, SERVER_SPAN, around, path},
};
use crate::sql::{Seconds, minutes, table_name, within};

/// The `preferred` of the rows in `departures` that record an alias.
pub(crate) const RECORD: Side = Side::Server;
/// For how long the open minutes expect an alias to continue.
const CONTINUED_SECONDS: i64 = 300;
/// The links that are considered for one service and minute.
const LINKS_MAX: usize = 200;
const NAMED: u8 = Kind::AppService as u8;
/// Stands for the ID of the database if a span names none.
const ANY_DATABASE: &str = "-1";
/// The Unix second at which a row's minute starts.
const START: &str = "toUInt32(toStartOfMinute(time))";
const SECOND: &str = "toInt64(toUnixTimestamp(time))";
/// The span ID in the headers of a server span's request.
const HEADER: &str = "if(parent_span_id = '', span_id, parent_span_id)";
/// How much a match of a span and a request shows; see [`crate::choice::aliases::Match`].
const SIMILAR: u8 = 1;
const SAME_DATABASE: u8 = 2;
const SAME_REQUEST: u8 = 3;

impl Counting {
    /// Extends a condition on spans, so that it is false for those whose requests agents have under another
    /// name.
    pub(super) fn and_is_no_alias(&self) -> String {
        if !self.stand_ins.may_have_aliases() {
            return String::new();
        }
        let (open, mut range) = (self.closed_until, minutes(&self.range));
        let mut recorded_minutes = MINUTE.to_owned();
        if range.end > open {
            let recent = open - CONTINUED_SECONDS;
            range = range.start.min(recent)..open;
            recorded_minutes =
                format!("arrayJoin(if({MINUTE} >= {}, [{MINUTE}, {}], [{MINUTE}]))", recent / 60, open / 60);
        }
        format!(
            " AND NOT ({} AND (auto_service_id_1, host_id_1, least({MINUTE}, {})) IN (SELECT \
             toUInt32(server), client, {recorded_minutes} {} AND preferred = {}))",
            is_suspect(),
            open / 60,
            recorded(SPANS.number, self.generations, &range),
            RECORD as u8,
        )
    }
}

/// The condition that a row is from a span, and that an agent would have its server under another name.
pub(crate) fn is_suspect() -> String {
    format!(
        "auto_service_type_1 = {NAMED} AND (span_role = {} OR span_role = {} AND host_id_0 = 0 AND host_id_1 \
         = 0)",
        SpanRole::Server as u8,
        SpanRole::Dependency as u8,
    )
}

/// A query for the [`crate::choice::aliases::Match`]es in a range of whole minutes.
pub(crate) fn matches(range: &Seconds) -> String {
    let suspects = format!(
        "FROM {} WHERE {} AND {} AND request_class = 0",
        table_name(&L7_FLOW_LOG),
        within(range),
        is_suspect()
    );
    let spans = format!(
        "FROM (SELECT * {suspects} ORDER BY time, flow_id LIMIT {SAMPLES} BY auto_service_id_1, host_id_1, \
         {MINUTE})"
    );
    let totals = format!(
        "SELECT auto_service_id_1 AS service, host_id_1 AS host, {START} AS minute, \
         toFloat64(sum({WEIGHT})) AS total, toFloat64(sum({WEIGHT} * sampled_out)) AS variance {suspects} \
         GROUP BY service, host, minute"
    );
    let [similar, same_database, same_request] = [SIMILAR, SAME_DATABASE, SAME_REQUEST]
        .map(|least| format!("toUInt32(groupBitOrIf(bit, strength >= {least}))"));
    // A proxy passes trace headers on, but has another connection to its server.
    let is_compatible = format!(
        "(strength = {SAME_REQUEST} OR port = 0 OR port = observed_port) AND NOT (is_at_server AND own_port \
         != 0 AND own_port != observed_own_port)"
    );
    format!(
        "SELECT minute, service, host, server, client, samples, total, variance, similar, same_database, \
         same_request, is_named, is_on_host FROM (SELECT minute, service, host, server, client, \
         toUInt32(any(size)) AS samples, {similar} AS similar, {same_database} AS same_database, \
         {same_request} AS same_request, max(has_name) AS is_named, max(host != 0 AND host = observed_host) \
         AS is_on_host FROM ({}) AS logged JOIN ({}) AS sampled USING (clue) WHERE {is_compatible} GROUP BY \
         minute, service, host, server, client) AS links JOIN ({totals}) AS totals USING (minute, service, \
         host) ORDER BY minute, service, host, is_on_host DESC, bitCount(same_request) DESC, \
         bitCount(similar) DESC, server, client LIMIT {LINKS_MAX} BY minute, service, host",
        logged(range, &spans),
        sampled(&spans),
    )
}

/// A query for the requests by minute, server and client, given a condition on `server` and an expression
/// that keeps the `client`s of interest.
pub(crate) fn volumes(range: &Seconds, is_wanted: &str, client: &str) -> String {
    format!(
        "SELECT minute, server, client, toFloat64(max(requests)) FROM (SELECT {START} AS minute, {} AS \
         server, toUInt32({client}) AS client, {} AS side, sum({WEIGHT}) AS requests FROM {} WHERE {} AND \
         duplicate = 0 AND request_class = 0 AND {is_wanted} GROUP BY minute, server, client, side) GROUP BY \
         minute, server, client",
        Links(&L7_FLOW_LOG).server(""),
        side(),
        table_name(&L7_FLOW_LOG),
        within(range),
    )
}

/// A query for each `clue` by which one of the `spans` may be found among the agents' requests.
fn sampled(spans: &str) -> String {
    // Two hosts stamp a request at slightly different times.
    let near = format!("{SECOND} + shift");
    let shifted =
        |key: String, strength: &str| format!("arrayMap(shift -> ({key}, toUInt8({strength})), [-1, 0, 1])");
    let similar = &SIMILAR.to_string();
    // Every Redis has a database 0.
    let by_name = &format!("if(l7_protocol = {}, {SIMILAR}, {SAME_DATABASE})", L7Protocol::Redis as u8);
    // An agent that missed the start of a connection does not know its database.
    let of_call = format!(
        "if(mapContains(attributes, 'db.namespace') OR mapContains(attributes, 'db.name'), arrayConcat({}, \
         {}), {})",
        shifted(database("request_domain_id", &near), by_name),
        shifted(database("0", &near), similar),
        shifted(database(ANY_DATABASE, &near), similar),
    );
    let of_server = format!(
        "arrayConcat([(cityHash64(trace_id, {HEADER}), toUInt8({SAME_REQUEST}))], if(client_port = 0, [], \
         {}), if({} = '', [], {}))",
        shifted(connection(&near), &SAME_REQUEST.to_string()),
        path("request_resource"),
        shifted(target(&near), similar),
    );
    format!(
        "SELECT service, host, minute, size, bit, port, own_port, found.1 AS clue, found.2 AS strength FROM \
         (SELECT auto_service_id_1 AS service, host_id_1 AS host, {START} AS minute, count() OVER \
         (PARTITION BY service, host, minute) AS size, bitShiftLeft(toUInt32(1), row_number() OVER \
         (PARTITION BY service, host, minute ORDER BY flow_id)) AS bit, server_port AS port, client_port AS \
         own_port, if(observation_point = {SERVER_SPAN}, {of_server}, {of_call}) AS clues {spans}) ARRAY \
         JOIN clues AS found"
    )
}

/// A query for each `clue` of the agents' requests that may match one of the `spans`.
fn logged(range: &Seconds, spans: &str) -> String {
    // Clues are costly, and the first spans of each minute can match only few requests.
    let may_match = format!(
        "({SECOND} IN (SELECT {SECOND} + arrayJoin([-1, 0, 1]) {spans}) OR span_id IN (SELECT {HEADER} \
         {spans}))"
    );
    format!(
        "SELECT {} AS server, client_key AS client, host_id_1 AS observed_host, server_port AS \
         observed_port, client_port AS observed_own_port, NOT {} AS has_name, {} = {} AS is_at_server, \
         arrayJoin(arrayConcat([{OWN_KEY}, {}, {}], if({}, [{}, {}], []))) AS clue FROM {} WHERE {} AND {} \
         AND l7_protocol != {} AND {may_match}",
        Links(&L7_FLOW_LOG).server(""),
        is_unresolved("_1"),
        side(),
        Side::Server as u8,
        connection(SECOND),
        target(SECOND),
        is_unnamed(),
        database("request_domain_id", SECOND),
        database(ANY_DATABASE, SECOND),
        table_name(&L7_FLOW_LOG),
        within(&around(range)),
        is_from_agent(),
        L7Protocol::Tls as u8,
    )
}

fn connection(second: &str) -> String {
    format!("cityHash64(ip_0, client_port, {second})")
}

fn target(second: &str) -> String {
    format!("cityHash64({}, {second})", path("request_resource"))
}

fn database(id: &str, second: &str) -> String {
    format!("cityHash64(l7_protocol, toInt64({id}), {second})")
}
