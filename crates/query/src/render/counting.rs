//! The condition that makes an aggregation count each request and packet once.
//!
//! Rows are grouped by link (client address and server, see `server_key`). A link's timeline is cut into
//! spans, and in each span one side counts: the preferred one, unless another side observed more. The choice
//! depends only on the stored rows, so it corrects itself when late rows arrive.
//!
//! Hosts stamp one request at different times, so a cut between the two would count it twice or not at all.
//! The timeline is therefore cut only around spans that no request can leave:
//!
//! * *Matched*: both sides observed the same requests. The running difference between the sides' checksums
//!   has the same value before and after such a span, whatever the latency and clock skew.
//! * *One-sided*: no other side has a row within [`APART_SECONDS`].
//!
//! If both sides have a gap and no such span separates the gaps, the shorter one stays unfilled. A request
//! can only leave a matched span if its two stamps are more than a bucket apart and a gap overlaps them.
//!
//! * A server may finish a request minutes after its client gave up. Around timeouts that only the client
//!   saw, the client is preferred and the timeline is not cut.
//! * NAT that no agent sees changes the client address. A server's clients that only one side knows are
//!   therefore compared as one pool, as are all its clients if a row merges several.
//! * A host that forwards a connection is between its client and server. It also acts as the preferred client
//!   of the link that it forwards to (`relay_server_key`), so that the rows of that link do not count again.
//! * Where a sidecar's traffic is unreadable, the hops inside its pod stand in. The one from the client has
//!   the link of a Kubernetes service, which no other row has, so it counts only for edges. The one to the
//!   server has no client, so it counts only for services, as a third side of the server's pool.
//!
//! Server spans from applications have no link. They count only for a service that no agent has rows about in
//! the same period or the adjacent ones. A service that is known only by the name in its spans never counts
//! on a host with an agent, because that agent has the same requests under the name of a process.

use metaflow_schema::{
    TABLES, Table,
    enums::{Kind, L7Protocol, L7Type, ObservationPoint, ResponseStatus, SidecarHop},
    resent_spans::is_resent,
    tables::sides::{ANY_CLIENT_KEY, BOUNDARY_SECONDS, LOOPBACK_CLIENT_KEY},
};

use super::{Sql, Writer};

/// How long after a client's timeout the server may still report the request.
const LATE_SECONDS: i64 = 600;
/// Rows this recent may not have arrived from the other side yet.
const IN_FLIGHT_SECONDS: i64 = 8;
/// How far apart two sides may otherwise stamp one request, due to clock skew and delayed or lost responses.
const APART_SECONDS: i64 = 120;
/// The shortest period in which a service's spans either all count or do not.
const SPAN_PERIOD_SECONDS: i64 = 60;
const SERVER_SPAN: u8 = ObservationPoint::ServerApp as u8;

/// Where a row was observed. The number is an index into the statement's per-side arrays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Client = 1,
    /// Includes packets between processes on one host.
    Server = 2,
    Between = 3,
}

/// The parameters of the condition.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Counting {
    pub(crate) table: &'static str,
    pub(crate) preferred: Side,
    /// The query's conditions that select whole servers.
    pub(crate) servers: Vec<Sql>,
    /// The timeline can be cut at multiples of this.
    pub(crate) bucket_seconds: i64,
    /// The query's inclusive time range.
    pub(crate) lower: Option<i64>,
    pub(crate) upper: Option<i64>,
    pub(crate) now: u32,
}

/// What the sides are compared by in one table, as expressions on a row.
struct Measures {
    amount: String,
    /// Identifies the row's requests in its low 32 bits. Flows are compared by their amounts alone.
    checksum: &'static str,
    /// Attempts that the client gave up on.
    failures: String,
    answered: String,
    /// Whether the row may include other clients' traffic.
    is_sampled: &'static str,
    /// The factor by which amounts must differ. For requests, it keeps a brief gap from replacing the
    /// preferred side in a span of hours. Sides see different packets because of loss and offloading.
    tolerance: &'static str,
}

impl Side {
    /// The condition that a row is from this side.
    pub(crate) fn rows(self) -> Sql {
        Sql::Side.equals(Sql::Integer(self as i128))
    }
}

impl Measures {
    fn of(table: &Table) -> Self {
        let requests = Self {
            amount: "toUInt64(request) + response + pending".to_owned(),
            checksum: "request_checksum",
            failures: "timeout".to_owned(),
            answered: "response > 0".to_owned(),
            is_sampled: "0",
            tolerance: "1.001",
        };
        let flows = Self {
            amount: "l4_byte_tx + l4_byte_rx + syn_count + 1".to_owned(),
            checksum: "0",
            failures: "syn_timeout".to_owned(),
            answered: "packet_rx > 0".to_owned(),
            is_sampled: "0",
            tolerance: "1.05",
        };
        match table.family {
            "application_map" => requests,
            "l7_flow_log" => Self {
                amount: format!("(1 + (l7_type = {})) * (1 + toUInt64(sampled_out))", L7Type::Session as u8),
                checksum: "intHash32(if(req_tcp_seq = 0, resp_tcp_seq, req_tcp_seq) + request_id)",
                failures: format!(
                    "(response_status = {}) * (1 + toUInt64(sampled_out))",
                    ResponseStatus::Timeout as u8
                ),
                answered: format!("l7_type != {}", L7Type::Request as u8),
                is_sampled: "sampled_out > 0",
                ..requests
            },
            "l4_flow_log" => Self { failures: "(syn_count > 0 AND packet_rx = 0)".to_owned(), ..flows },
            _ => flows,
        }
    }
}

/// A row's [`Side`] as a number.
pub(super) fn side() -> String {
    use ObservationPoint::{Client, ClientProcess, Rest};
    let [rest, client, process] = [Rest, Client, ClientProcess].map(|point| point as u8);
    let between = Side::Between as u8;
    format!(
        "multiIf(observation_point = {rest} OR relay_server_key != 0, {between}, \
         observation_point IN ({client}, {process}), 1, 2)"
    )
}

/// One integer for a side of a link in a bucket, which is cheaper to look up than a tuple. `server` is a
/// hash, and the factors are arbitrary odd numbers. The side, which is below 4, is added to the result.
fn key(server: &str, client: &str, bucket: &str) -> String {
    format!("{server} + {client} * 0x9e3779b97f4a7c15 + {bucket} * 0xc2b2ae3d27d4eb4f")
}

impl Writer<'_> {
    pub(super) fn counts(&mut self, counting: &Counting) {
        let Some(table) = TABLES.into_iter().find(|table| table.name == counting.table) else { return };
        let mut servers = Writer::new(self.registry, self.layer);
        servers.sql(&Sql::all(counting.servers.clone()));
        let query = Query { counting, table, measures: Measures::of(table), servers: servers.out };
        self.out.push_str(&query.condition());
    }
}

/// The subqueries of the condition. Each method selects from the next one.
struct Query<'a> {
    counting: &'a Counting,
    table: &'static Table,
    measures: Measures,
    /// The rendered [`Counting::servers`].
    servers: String,
}

impl Query<'_> {
    fn condition(&self) -> String {
        let Counting { preferred, bucket_seconds: width, .. } = *self.counting;
        let (side, bucket) = (self.side(), format!("intDiv({}, {width})", self.second()));
        let observed = format!(
            "({}({side} = {}) != ({} + {side} IN ({})))",
            self.eligible(),
            preferred as u8,
            key(&self.server(""), "client_key", &bucket),
            self.exceptions(),
        );
        if self.has_requests() { format!("({observed} OR {})", self.unobserved_spans()) } else { observed }
    }

    /// The condition that a row is from a server span that stands in for an agent's observation.
    fn unobserved_spans(&self) -> String {
        let width = self.counting.bucket_seconds.max(SPAN_PERIOD_SECONDS);
        let (period, (start, end)) = (format!("intDiv({}, {width})", self.second()), self.bounds());
        let (Table { database, name, .. }, servers) = (self.table, &self.servers);
        let from = start.map(|start| format!("time >= {} AND ", time((start / width - 1) * width)));
        let to = end.map(|end| format!("time < {} AND ", time((end / width + 2) * width)));
        let range: String = from.into_iter().chain(to).collect();
        let service = "auto_service_type_1, auto_service_id_1";
        let table = format!("{database}.`{name}`");
        // Rollups have already left out what was resent.
        let first_copy = match self.table.interval {
            Some(3_600) => String::new(),
            _ => format!(
                " AND NOT {}",
                is_resent(&table, &format!("{range}{servers}"), self.measures.checksum)
            ),
        };
        format!(
            "observation_point = {SERVER_SPAN} AND (auto_service_type_1 != {} OR host_id_1 = 0) AND \
             ({service}, toInt64({period})) IN (SELECT {service}, \
             arrayJoin(arrayFilter(it -> NOT hasAny(observed, [it - 1, it, it + 1]), reported)) \
             FROM (SELECT {service}, \
             groupUniqArrayIf(toInt64({period}), observation_point = {SERVER_SPAN}) AS reported, \
             groupUniqArrayIf(toInt64({period}), {}) AS observed \
             FROM {table} WHERE {range}{servers} GROUP BY {service})){first_copy}",
            Kind::AppService as u8,
            is_from_agent(),
        )
    }

    /// Two keys for each bucket in which the preferred side does not count: its own and the winner's.
    fn exceptions(&self) -> String {
        let preferred = self.counting.preferred as u8;
        // A late request adds itself and its response.
        let observed_more = format!(
            "totals[side] > totals[best] * {} + (side > 1) * 2 * timeouts AND with_margins[side] > \
             with_margins[best] OR with_margins[side] > 0 AND with_margins[best] = 0",
            self.measures.tolerance,
        );
        format!(
            "SELECT arrayJoin(span_keys) + arrayJoin([{preferred}, winner]) \
             FROM (SELECT groupArrayArray(row.keys) AS span_keys, sumForEach(row.settled) AS totals, \
             sumForEach(row.amounts) AS with_margins, sum(row.abandoned) AS timeouts, \
             arrayFold((best, side) -> if({observed_more}, side, best), [1, 2, 3], \
             if(timeouts + max(row.relayed) > 0, 1, {preferred})) AS winner \
             FROM ({}) ARRAY JOIN rows AS row, spans AS span GROUP BY server, pool, span) \
             WHERE winner != {preferred}",
            self.spans(),
        )
    }

    /// Each pool's buckets in order (`rows`), and the number of the span that each belongs to (`spans`).
    fn spans(&self) -> String {
        let over = |since: i64| {
            let [before, after] = [since, APART_SECONDS].map(|it| (it / self.counting.bucket_seconds).max(1));
            format!(
                "OVER (PARTITION BY server, pool ORDER BY bucket RANGE BETWEEN {before} PRECEDING AND \
                 {after} FOLLOWING)"
            )
        };
        let with_neighbors = format!(
            "SELECT *, sum(abandoned) {} AS late, groupBitOr(sides) {} AS nearby FROM ({})",
            over(LATE_SECONDS),
            over(APART_SECONDS),
            self.pools(),
        );
        // A bucket is matched if it lies between the first and the last occurrence of a balance.
        let is_first = |balances| format!("arrayMap(n -> n = 1, arrayEnumerateUniq({balances}))");
        let matched = format!(
            "arrayPopBack(arrayCumSum(arrayMap((first, last) -> first - last, {}, arrayReverse({}))))",
            is_first("balances"),
            is_first("arrayReverse(balances)"),
        );
        // Consecutive buckets of one kind form a span: 0 is undecided, 8 matched, and others are one-sided.
        let kind = "multiIf(it.late > 0, 0, matched > 0, 8, bitCount(it.nearby) = 1, it.nearby, 0)";
        let row = "CAST((bucket, step, late, nearby, abandoned, relayed, keys, amounts, settled), \
             'Tuple(bucket UInt32, step Int64, late Int64, nearby UInt8, abandoned Int64, relayed UInt8, \
             keys Array(UInt64), amounts Array(UInt64), settled Array(UInt64))')";
        format!(
            "SELECT server, pool, arraySort(it -> it.bucket, groupArray({row})) AS rows, \
             arrayCumSum(arrayPushFront(arrayMap(it -> it.step, rows), 0)) AS balances, \
             arrayCumSum(change -> change != 0, arrayDifference(arrayMap((it, matched) -> {kind}, rows, \
             {matched}))) AS spans FROM ({with_neighbors}) GROUP BY server, pool"
        )
    }

    /// Per-side arrays for each pool and bucket. A client that both sides know is a pool of its own, as is
    /// one that never reached the server. `step` is 0 if the preferred side and the rest agree.
    fn pools(&self) -> String {
        // Both windows have the same partition and order. If one partition key is a prefix of the other,
        // ClickHouse 26.7 returns wrong results inside `IN`.
        let order = "PARTITION BY server ORDER BY client RANGE";
        let pool = format!(
            "if(is_relayed OR NOT max(sampled OR client = {ANY_CLIENT_KEY}) OVER whole \
             AND (groupBitOr(side % 3) OVER link = 3 \
             OR max(failures) OVER link > 0 AND NOT max(answered) OVER link), client, {ANY_CLIENT_KEY})"
        );
        format!(
            "SELECT server, pool, bucket, groupArray({}) AS keys, \
             sumResample(1, 4, 1)(amount, side) AS amounts, \
             sumResample(1, 4, 1)(amount - margin, side) AS settled, groupBitOr([1, 2, 4][side]) AS sides, \
             sum(toInt64(amount + bitShiftLeft(checksum, 32)) * if(side = {}, 1, -1)) AS step, \
             max(is_relayed) AS relayed, greatest(sum(toInt64(failures) * [1, -1, 0][side]), 0) AS abandoned \
             FROM (SELECT *, intDiv(bucket_side, 4) AS bucket, bucket_side % 4 AS side, \
             max(forwarded) OVER link > 0 AS is_relayed, {pool} AS pool FROM ({} UNION ALL {}) \
             WINDOW link AS ({order} CURRENT ROW), \
             whole AS ({order} BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING)) \
             GROUP BY server, pool, bucket",
            key("server", "client", "bucket"),
            self.counting.preferred as u8,
            self.links("", &self.side(), &self.servers),
            self.links("relay_", "1", "relay_server_key != 0"),
        )
    }

    /// The amounts for each link, bucket and side. With the prefix `relay_`, rows are grouped by the link
    /// that they forward to. `margin` is the part that may have no counterpart among the rows read, because
    /// it is outside the query's buckets or very recent. It cannot be the only reason to replace a side.
    ///
    /// This selects from the table itself, so that each shard aggregates its own rows. The grouping keys fit
    /// into 16 bytes, for which ClickHouse has a faster hash table.
    fn links(&self, prefix: &str, side: &str, filter: &str) -> String {
        let Measures { amount, checksum, failures, answered, is_sampled, tolerance: _ } = &self.measures;
        let (width, second, now) = (self.counting.bucket_seconds, self.second(), self.counting.now);
        let ((start, end), Table { database, name, .. }) = (self.bounds(), self.table);
        // A per-minute row is written after the last second that it covers.
        let in_flight = IN_FLIGHT_SECONDS + if self.table.interval == Some(60) { 20 } else { 0 };
        // Earlier rows are read only for their failures.
        let first = start.unwrap_or(0) - self.edge();
        let amount = format!("if({second} < {first}, {failures}, {amount})");
        format!(
            "SELECT {} AS server, {prefix}client_key AS client, \
             toUInt32(intDiv({second}, {width}) * 4 + {side}) AS bucket_side, sum({amount}) AS amount, \
             sumIf({amount}, {second} NOT BETWEEN {} AND {} OR {second} BETWEEN {} AND {now}) AS margin, \
             sum({checksum}) AS checksum, sum({failures}) AS failures, max({answered}) AS answered, \
             max({is_sampled}) AS sampled, max(relay_server_key) AS forwarded \
             FROM {database}.`{name}` WHERE {}{}{filter} GROUP BY server, client, bucket_side",
            self.server(prefix),
            start.unwrap_or(0),
            end.unwrap_or(1 << 32) - 1,
            i64::from(now) - in_flight,
            self.range(),
            self.eligible(),
        )
    }

    /// The start and the exclusive end of the buckets and rows that the query's time range touches.
    fn bounds(&self) -> (Option<i64>, Option<i64>) {
        let Counting { bucket_seconds, lower, upper, .. } = *self.counting;
        let width = bucket_seconds.max(self.table.interval.unwrap_or(0).into());
        (lower.map(|lower| lower / width * width), upper.map(|upper| (upper / width + 1) * width))
    }

    /// Conditions for the query's buckets, the seconds next to them, and earlier failures.
    fn range(&self) -> String {
        let ((start, end), second, edge) = (self.bounds(), self.second(), self.edge());
        let from = start.map(|start| {
            let (late, failures) = (time(start - LATE_SECONDS.max(edge)), &self.measures.failures);
            format!("time >= {late} AND ({second} >= {} OR {failures} > 0) AND ", start - edge)
        });
        let to = end.map(|end| format!("time < {} AND {second} < {} AND ", time(end + edge), end + edge));
        from.into_iter().chain(to).collect()
    }

    /// The seconds next to the query's buckets that are read too. Hourly rows are not split at their ends.
    fn edge(&self) -> i64 {
        if self.table.interval == Some(3_600) { 3_600 } else { BOUNDARY_SECONDS.into() }
    }

    /// Separates servers with the same key: loopback addresses of different hosts, and failed TLS handshakes,
    /// which are only seen in packets, from the requests on other connections.
    fn server(&self, prefix: &str) -> String {
        let tls = format!(" + (l7_protocol = {}) * 4", L7Protocol::Tls as u8);
        let tls = if self.has_requests() { tls.as_str() } else { "" };
        format!("{prefix}server_key + ({prefix}client_key = {LOOPBACK_CLIENT_KEY}) * 8 * agent_id{tls}")
    }

    fn second(&self) -> &'static str {
        match self.table.interval {
            Some(60) => "toUInt32(time + start_second)",
            _ => "toUnixTimestamp(time)",
        }
    }

    fn has_requests(&self) -> bool {
        self.table.field("endpoint_id").is_some()
    }

    /// Like [`side`], but a hop from a sidecar competes with its server's rows instead of adding to them.
    fn side(&self) -> String {
        let (inbound, between) = (SidecarHop::Inbound as u8, Side::Between as u8);
        if self.has_requests() {
            format!("if(sidecar_hop = {inbound}, {between}, {})", side())
        } else {
            side()
        }
    }

    /// Leaves out spans, the rows of a log that the agent replaced by a better one of the same side, and the
    /// hops inside pods that do not count for this kind of query.
    fn eligible(&self) -> String {
        use SidecarHop::{Inbound, Outbound, Passthrough};
        let [inbound, outbound, passthrough] = [Inbound, Outbound, Passthrough].map(|hop| hop as u8);
        let hops = match self.counting.preferred {
            _ if !self.has_requests() => String::new(),
            Side::Client => {
                format!(
                    "sidecar_hop != {inbound} AND (sidecar_hop != {passthrough} OR pod_cluster_id_1 = 0) AND "
                )
            }
            Side::Server | Side::Between => {
                format!("(sidecar_hop < {outbound} OR pod_cluster_id_1 = 0) AND ")
            }
        };
        match self.table.field("duplicate") {
            Some(_) => format!("duplicate = 0 AND {hops}"),
            None if self.has_requests() => format!("{} AND {hops}", is_from_agent()),
            None => hops,
        }
    }
}

fn is_from_agent() -> String {
    format!("observation_point < {}", ObservationPoint::ClientApp as u8)
}

fn time(second: i64) -> String {
    format!("toDateTime({}, 'UTC')", second.clamp(0, u32::MAX.into()))
}
