//! Finds *overlaps*: servers that spans know by one name and agents by another, so that both rows count.
//!
//! Nothing ties the two names together for certain, so queries warn instead of merging them. The rollup job
//! records the overlaps of each minute, and a preflight searches the open minutes.

use metaflow_schema::{
    enums::{Kind, L7Protocol, SpanRole},
    names::of_ids,
    tables::{L7_FLOW_LOG, SPANS, rollup::DEPARTURES},
};

use super::{
    Seconds,
    clients::is_unnamed,
    is_from_agent, name,
    spans::{MINUTE, OWN_KEY, SAMPLES, SERVER_SPAN, around, path},
    within,
};

/// The value of `preferred` in the rows of `departures` that record an overlap.
pub const RECORD: u8 = 1;
/// A warning names at most this many servers.
const NAMES_MAX: u8 = 3;
const NAMED: u8 = Kind::AppService as u8;
/// Stands for the ID of the database if a span names none.
const ANY_DATABASE: &str = "-1";
const SECOND: &str = "toInt64(toUnixTimestamp(time))";

/// The condition that a row is from a span, and that an agent would have its server under another name.
pub(super) fn is_suspect() -> String {
    format!(
        "auto_service_type_1 = {NAMED} AND (span_role = {} OR span_role = {} AND host_id_0 = 0 AND host_id_1 \
         = 0)",
        SpanRole::Server as u8,
        SpanRole::Dependency as u8,
    )
}

/// A query for each `minute` of a range and each `service` with an overlap in it.
///
/// It compares some of the service's spans with the agents' requests. One with the same trace header or
/// connection suffices. Otherwise, nearly all must have a request with the same target at the same time.
pub(crate) fn find(range: &Seconds) -> String {
    let (log, path) = (name(&L7_FLOW_LOG), path("request_resource"));
    let connection = "cityHash64(ip_0, client_port)";
    let target = |port: &str, second: &str| format!("cityHash64(toUInt16({port}), {path}, {second})");
    let database = |name: &str, second: &str| format!("cityHash64(l7_protocol, toInt64({name}), {second})");
    // Two hosts stamp a request at slightly different times.
    let near = format!("{SECOND} + shift");
    let shifted = |key: String| format!("arrayMap(shift -> {key}, [-1, 0, 1])");
    // An agent that missed the start of a connection does not know its database.
    let of_call = format!(
        "if(mapContains(attributes, 'db.namespace') OR mapContains(attributes, 'db.name'), arrayConcat({}, \
         {}), {})",
        shifted(database("request_domain_id", &near)),
        shifted(database("0", &near)),
        shifted(database(ANY_DATABASE, &near)),
    );
    let spans = format!(
        "FROM (SELECT * FROM {log} WHERE {} AND {} AND request_class = 0 ORDER BY time, flow_id LIMIT \
         {SAMPLES} BY auto_service_id_1, host_id_1, {MINUTE})",
        within(range),
        is_suspect(),
    );
    let header = "if(parent_span_id = '', span_id, parent_span_id)";
    let sampled = format!(
        "SELECT auto_service_id_1 AS service, host_id_1 AS host, {MINUTE} * 60 AS minute, flow_id AS span, \
         count() OVER (PARTITION BY service, host, minute) AS size, observation_point = {SERVER_SPAN} AS \
         is_server, if(is_server, [cityHash64(trace_id, {header}), if(client_port = 0, 0, {connection})], \
         []) AS proofs, multiIf(NOT is_server, {of_call}, {path} = '', [], {}) AS hints {spans}",
        shifted(target("server_port", &near)),
    );
    // Clues are costly, and the first spans of each minute can match only few requests.
    let may_match = format!(
        "({SECOND} IN (SELECT {SECOND} + arrayJoin([-1, 0, 1]) {spans}) OR span_id IN (SELECT {header} \
         {spans}) OR client_port IN (SELECT client_port {spans}))"
    );
    let logged = format!(
        "SELECT host_id_1 AS observed_host, arrayJoin(arrayConcat([{OWN_KEY}, {connection}, {}, {}], if({}, \
         [{}, {}], []))) AS clue FROM {log} WHERE {} AND {} AND l7_protocol != {} AND {may_match}",
        target("server_port", SECOND),
        target("0", SECOND),
        is_unnamed(),
        database("request_domain_id", SECOND),
        database(ANY_DATABASE, SECOND),
        within(&around(range)),
        is_from_agent(),
        L7Protocol::Tls as u8,
    );
    // A server that its own host's agent observes is matched by `spans`, whichever proxies are before it.
    format!(
        "SELECT DISTINCT minute, service FROM ({logged}) AS logged JOIN (SELECT service, host, minute, span, \
         size, arrayJoin(arrayConcat(proofs, hints)) AS clue, has(proofs, clue) AS is_proof FROM \
         ({sampled})) AS sampled USING (clue) GROUP BY minute, service, host HAVING NOT max(host != 0 AND \
         host = observed_host) AND (max(is_proof) OR uniqExact(span) >= 0.8 * any(size))"
    )
}

/// A query for the start of the first minute with a recorded overlap and the end of the last, or two zeros.
pub fn recorded_range() -> String {
    format!("SELECT toUInt32(min(time)), if(count() = 0, 0, toUInt32(max(time)) + 60) {}", records())
}

/// A preflight for the names of the overlaps that the job has recorded in a range. `servers` is a condition
/// on the service.
pub(crate) fn closed_preflight(range: &Seconds, servers: &str) -> String {
    names(&format!("SELECT server AS service {} AND {}", records(), within(range)), servers)
}

/// The same for minutes that the job has not reached.
pub(crate) fn open_preflight(range: &Seconds, servers: &str) -> String {
    names(&find(range), servers)
}

fn names(overlaps: &str, servers: &str) -> String {
    let is_overlap = format!(
        "kind = {NAMED} AND id IN (SELECT DISTINCT auto_service_id_1 FROM (SELECT {NAMED} AS \
         auto_service_type_1, toUInt32(service) AS auto_service_id_1 FROM ({overlaps})) WHERE {servers} \
         LIMIT {NAMES_MAX})"
    );
    of_ids("arrayStringConcat(arraySort(groupUniqArray(shown)), ', ')", &is_overlap)
}

/// Spans and requests never disappear before their rollups, so any generation will do.
fn records() -> String {
    format!("FROM {} WHERE source = {} AND preferred = {RECORD}", name(&DEPARTURES), SPANS.number)
}
