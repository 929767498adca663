//! The fleet's requests and flows, as the agents on both sides would report them.
//!
//! A link is a client pod and a server pod. It has one endpoint and one request every two seconds, and
//! everything about a request is a function of its link and its second. Both sides observe it, except that
//! 4 % of the services have no agent, 2.5 % of the edges come from the internet, and one agent misses three
//! minutes. The per-minute rows are the exact sums of the per-second rows.

use std::ops::Range;

use metaflow_schema::{
    enums::{Kind, L7Protocol, L7Type, ObservationPoint, ResponseStatus, SignalSource},
    tags::INTERNET_EPC,
};

use super::{Size, names, spans, sql::Insert};

/// Also the number of a service's endpoints.
pub(super) const CLIENTS_PER_SERVICE: u32 = 4;
/// The seconds at which agents cut a minute's rows.
const MINUTE_PARTS: [u32; 5] = [0, 2, 20, 40, 58];
/// The agent with a gap, and the gap's seconds since the first row.
const GAP: (u32, Range<u32>) = (3, 300..480);

/// What an observation of the request of link `l` in second `t` has. `srv` is 1 on the server's side.
pub(super) const REQUEST: &str = "intHash64(l * 10000000000 + t) AS r, \
    toUInt32(400 * exp2(s1 % 12 / 3) * (0.5 - log((1 + r % 1000) / 1001))) + 20 * (1 - srv) AS us, \
    toUInt8(4 * log2(us / 4)) AS bucket, intDiv(r, 1000) % 500 = 0 AS fails, 800 + r % 900 AS size, \
    intDiv(r, 1000) % 50 = 1 AS connects";

/// Its end, in Unix microseconds.
pub(super) const ENDED: &str = "t * 1000000 + 200000 + r % 700000 AS ended";
/// A quarter of the links have trace headers, and five of those share each trace.
pub(super) const IS_TRACED: &str = "l % 4 = 0";
pub(super) const TRACE_ID: &str = "lower(hex(sipHash128(t, intDiv(l, 20))))";
/// Conditions on the server; see [`protocol`].
pub(super) const IS_DATABASE: &str = "s1 % 20 IN (1, 2)";
pub(super) const IS_QUEUE: &str = "s1 % 20 = 3";

/// A database has 40 statements, whose values the agent has removed.
pub(super) const RESOURCE: &str = "if(s1 % 20 IN (1, 2), \
    concat('SELECT * FROM t', toString(r % 40), ' WHERE id = ?'), concat('/items/', toString(r % 10000000)))";

/// The amounts of one request, and of several, under the names that [`metrics`] reads.
const ONE: &str = "1 AS n, fails AS failed, us AS us_sum, us AS us_max, toString(100 + bucket) AS histogram, \
    toUInt32(r) AS checksum, size AS bytes, connects AS opened";
const SUMS: &str = "count() AS n, sum(fails) AS failed, sum(us) AS us_sum, max(us) AS us_max, \
    arrayStringConcat(arrayMap((b, c) -> toString(c * 100 + b), sumMap([bucket], [1]).1, \
    sumMap([bucket], [1]).2), ',') AS histogram, toUInt32(sum(toUInt32(r))) AS checksum, sum(size) AS bytes, \
    sum(connects) AS opened";

/// The statements for these Unix seconds, and for the parts of minutes that end in them.
pub(super) fn statements(size: Size, shard: u32, first_second: u32, seconds: &Range<u32>) -> Vec<String> {
    let link = link(size);
    let own = names::is_in_shard(size, shard, "agent");
    let observations =
        |seconds: &Range<u32>| format!("{} AND {own}", observations(size, first_second, seconds));
    let with_spans = |seconds: &Range<u32>| format!("{} AND {}", observations(seconds), spans::is_sent());
    let each = |source| format!("(WITH {link}, {REQUEST} SELECT l, srv, t AS start, {ONE} FROM {source})");
    let mut statements = vec![request_log(size, &observations(seconds))];
    statements.extend(spans::statements(size, &with_spans(seconds)));
    statements.extend(metrics(size, "1s", &[observations(seconds), with_spans(seconds)].map(each)));
    let parts = part_start(seconds.start)..part_start(seconds.end);
    if !parts.is_empty() {
        let starts: Vec<u32> = (0..60).map(part_start).collect();
        let sums = |source| {
            format!(
                "(WITH {link}, {REQUEST} SELECT l, srv, t - t % 60 + {starts:?}[1 + t % 60] AS start, {SUMS} \
                 FROM {source} GROUP BY l, srv, start)"
            )
        };
        statements.extend(metrics(size, "1m", &[observations(&parts), with_spans(&parts)].map(sums)));
    }
    statements
}

fn part_start(second: u32) -> u32 {
    second - second % 60 + MINUTE_PARTS.into_iter().rfind(|start| *start <= second % 60).unwrap_or(0)
}

/// The two ends of link `l`: services `s0` and `s1`, pods `p0` and `p1`, and whether agents know them.
pub(super) fn link(size: Size) -> String {
    let Size { services, pods_per_service: pods, .. } = size;
    format!(
        "intDiv(l, {pods}) AS edge, 1 + intDiv(edge, {CLIENTS_PER_SERVICE}) AS s1, \
         1 + (s1 + intHash32(edge) % ({services} - 2)) % {services} AS caller, \
         if(caller % 25 = 0, caller - 1, caller) AS s0, (s1 - 1) * {pods} + 1 + l % {pods} AS p1, \
         (s0 - 1) * {pods} + 1 + (l + edge) % {pods} AS p0, s1 % 25 != 0 AS known1, \
         edge % 40 != 3 AS known0, {} AS agent, \
         1 + (s1 - 1) * {CLIENTS_PER_SERVICE} + (edge + l % {pods}) % {CLIENTS_PER_SERVICE} AS path",
        names::host_of(size, "if(srv, p1, p0)")
    )
}

/// The source of the rows `(l, srv, t)` that an agent observes in these seconds.
fn observations(size: Size, first_second: u32, seconds: &Range<u32>) -> String {
    let (Range { start, end }, (agent, gap)) = (seconds, GAP);
    let ticks = (end - start).div_ceil(2);
    format!(
        "(SELECT toUInt32(intDiv(number, 2 * {ticks})) AS l, toUInt8(intDiv(number, {ticks}) % 2) AS srv, \
         toUInt32({start} + number % {ticks} * 2 + (l + {start}) % 2) AS t FROM numbers({})) \
         WHERE t < {end} AND if(srv, known1, known0) AND NOT (agent = {agent} AND t >= {} AND t < {})",
        2 * ticks * size.links(),
        first_second + gap.start,
        first_second + gap.end,
    )
}

/// The protocol of service `s1`: a tenth are databases, a twentieth are queues, and a few are resolvers.
pub(super) fn protocol() -> String {
    use L7Protocol::{Dns, Http1, Kafka, PostgreSql, Redis};
    let [sql, redis, kafka, dns, http] = [PostgreSql, Redis, Kafka, Dns, Http1].map(|it| it as u8);
    format!(
        "multiIf(s1 % 20 = 1, {sql}, s1 % 20 = 2, {redis}, s1 % 20 = 3, {kafka}, s1 % 100 = 4, {dns}, {http})"
    )
}

/// The columns that all tables have. `client` is the client's observation point, and the server's follows it.
fn shared(size: Size, client: ObservationPoint, batch: &str) -> Insert {
    let insert = Insert::default()
        .set("observation_point", format!("{} + srv", client as u8))
        .set("l7_protocol", protocol())
        .set("l3_epc_id_0", format!("if(known0, 0, {INTERNET_EPC})"))
        .set_all([("agent_id", "agent"), ("batch_seq", batch), ("protocol", "6"), ("server_port", "8080")])
        .set_all([("server_key", "intHash64(p1)"), ("client_key", "intHash32(2 * p0 + known0)")]);
    let insert = names::tags(insert, size, "_0", "p0", "known0", Kind::Internet);
    names::tags(insert, size, "_1", "p1", "known1", Kind::Ip)
}

fn request_log(size: Size, observations: &str) -> String {
    let trace = &format!("if({IS_TRACED}, {TRACE_ID}, '')");
    shared(size, ObservationPoint::ClientProcess, "t")
        .set("signal_source", SignalSource::Ebpf as u8)
        .set("l7_type", L7Type::Session as u8)
        .set("response_status", format!("fails * {}", ResponseStatus::ServerError as u8))
        .set_all([
            ("time", "fromUnixTimestamp64Micro(toInt64(ended + 10 * (1 - srv)))"),
            ("start_time", "fromUnixTimestamp64Micro(toInt64(ended + 10 * (1 - srv) - us))"),
            ("response_duration", "us"),
            ("flow_id", "l"),
            ("client_port", "30000 + l"),
            ("request_type_id", "1"),
            ("endpoint_id", "path"),
            ("request_resource", RESOURCE),
            ("response_code", "if(fails, 500, 200)"),
            ("request_length", "300"),
            ("response_length", "size"),
            ("req_tcp_seq", "toUInt32(r)"),
            ("resp_tcp_seq", "bitShiftRight(r, 32)"),
            ("trace_id", trace),
            ("syscall_trace_id_request", "t * 100000 + 2 * l + srv"),
            ("syscall_trace_id_response", "t * 100000 + 2 * l + srv"),
        ])
        .into_sql("flow_log.l7_flow_log", &format!("{}, {REQUEST}, {ENDED}", link(size)), observations)
}

/// The statements for the metrics of one interval, given the amounts of observations and of spans.
fn metrics(size: Size, interval: &str, [observed, sent]: &[String; 2]) -> [String; 3] {
    let time = if interval == "1m" { "start - start % 60" } else { "start" };
    let timed = |client| {
        shared(size, client, "start").set("time", time).set("start_second", format!("start - ({time})"))
    };
    let amounts = [
        ("endpoint_id", "path"),
        ("request", "n"),
        ("response", "n"),
        ("server_error", "failed"),
        ("rrt_sum", "us_sum"),
        ("rrt_count", "n"),
        ("rrt_max", "us_max"),
        ("rrt_histogram", "histogram"),
    ];
    let requests =
        timed(ObservationPoint::ClientProcess).set_all(amounts).set("request_checksum", "checksum");
    let derived = spans::derived(size).set_all(amounts).set_all([("time", time), ("batch_seq", "start")]);
    let flows = timed(ObservationPoint::Client).set_all([
        ("packet_tx", "2 * n"),
        ("packet_rx", "2 * n"),
        ("byte_tx", "432 * n"),
        ("byte_rx", "bytes + 132 * n"),
        ("l4_byte_tx", "300 * n"),
        ("l4_byte_rx", "bytes"),
        ("new_flow", "opened"),
        ("closed_flow", "opened"),
        ("syn_count", "opened"),
        ("synack_count", "opened"),
        ("rtt_count", "opened"),
        ("rtt_sum", "200 * opened"),
        ("rtt_max", "200 * (opened > 0)"),
    ]);
    [
        ("application_map", requests, observed),
        ("application_map", derived, sent),
        ("network_map", flows, observed),
    ]
    .map(|(table, insert, amounts)| {
        insert.into_sql(&format!("flow_metrics.`{table}.{interval}`"), &link(size), amounts)
    })
}
