//! The condition that makes an aggregation count each request and packet once.
//!
//! Rows are grouped by link (client address and server, see `server_key`) and by minute or hour. In each
//! group one side counts: the preferred one, unless another side observed more. The choice depends only on
//! the stored rows, so it corrects itself when late rows arrive.
//!
//! * Hosts may stamp one request on different sides of a bucket boundary. An excess that the adjacent
//!   bucket's first or last seconds can explain does not count.
//! * A server may finish a request minutes after its client gave up. After timeouts that only the client saw,
//!   the client is preferred, and the server's late rows are not an excess.
//! * NAT that no agent sees changes the client address. A server's clients that only one side knows are
//!   therefore compared as one pool, as are all its clients if a row merges several.
//! * A host that forwards a connection is between its client and server. It also acts as the preferred client
//!   of the link that it forwards to (`relay_server_key`), so that the rows of that link do not count again.

use metaflow_schema::{
    TABLES, Table,
    enums::{L7Protocol, ObservationPoint},
    tables::sides::{ANY_CLIENT_KEY, BOUNDARY_SECONDS, LOOPBACK_CLIENT_KEY},
};

use super::{Sql, Writer};

/// How long after a client's timeout the server may still report the request.
const LATE_SECONDS: i64 = 600;
/// Rows this recent may not have arrived from the other side yet.
const IN_FLIGHT_SECONDS: i64 = 8;

/// Where a row was observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Between = 0,
    Client = 1,
    /// Includes packets between processes on one host.
    Server = 2,
}

/// The parameters of the condition.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Counting {
    pub(crate) table: &'static str,
    pub(crate) preferred: Side,
    /// The query's conditions that select whole servers.
    pub(crate) servers: Vec<Sql>,
    pub(crate) bucket_seconds: i64,
    /// The query's inclusive time range.
    pub(crate) lower: Option<i64>,
    pub(crate) upper: Option<i64>,
    pub(crate) now: u32,
}

/// What the sides are compared by in one table, as expressions on a row.
struct Measures {
    amount: &'static str,
    /// Attempts that the client gave up on.
    failures: &'static str,
    answered: &'static str,
    /// Whether the row may include other clients' traffic.
    is_sampled: &'static str,
    /// The factor by which amounts must differ. Sides see different packets because of loss and offloading.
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
            amount: "toUInt64(request) + response + pending",
            failures: "timeout",
            answered: "response > 0",
            is_sampled: "0",
            tolerance: "1",
        };
        let flows = Self {
            amount: "l4_byte_tx + l4_byte_rx + syn_count + 1",
            failures: "syn_timeout",
            answered: "packet_rx > 0",
            is_sampled: "0",
            tolerance: "1.05",
        };
        match table.family {
            "application_map" => requests,
            "l7_flow_log" => Self {
                amount: "(1 + (l7_type = 2)) * (1 + toUInt64(sampled_out))",
                failures: "(response_status = 2) * (1 + toUInt64(sampled_out))",
                answered: "l7_type != 0",
                is_sampled: "sampled_out > 0",
                ..requests
            },
            "l4_flow_log" => Self { failures: "(syn_count > 0 AND packet_rx = 0)", ..flows },
            _ => flows,
        }
    }
}

/// A row's [`Side`] as a number.
pub(super) fn side() -> String {
    use ObservationPoint::{Client, ClientProcess, Rest};
    let [rest, client, process] = [Rest, Client, ClientProcess].map(|point| point as u8);
    format!(
        "multiIf(observation_point = {rest} OR relay_server_key != 0, 0, \
         observation_point IN ({client}, {process}), 1, 2)"
    )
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

struct Query<'a> {
    counting: &'a Counting,
    table: &'static Table,
    measures: Measures,
    /// The rendered [`Counting::servers`].
    servers: String,
}

impl Query<'_> {
    /// The set has only the exceptions, which are few: the preferred side where it loses, and the winner.
    fn condition(&self) -> String {
        let (preferred, side) = (self.counting.preferred as u8, side());
        let (server, bucket) = (self.server("server_key", "client_key"), self.bucket());
        format!(
            "({}({side} = {preferred}) != (({server}, client_key, {bucket}, {side}) IN (\
             SELECT server, arrayJoin(clients), bucket, arrayJoin([{preferred}, winner]) FROM ({}) \
             WHERE winner != {preferred})))",
            self.not_duplicate(),
            self.winners(),
        )
    }

    /// The side that counts for each pool and bucket.
    fn winners(&self) -> String {
        let width = self.counting.bucket_seconds;
        let window = |name: &str, from: String, to: String| {
            format!("{name} AS (PARTITION BY server, pool ORDER BY bucket RANGE BETWEEN {from} AND {to})")
        };
        let windows = [
            window("before", "1 PRECEDING".into(), "1 PRECEDING".into()),
            window("after", "1 FOLLOWING".into(), "1 FOLLOWING".into()),
            window("lately", format!("{} PRECEDING", (LATE_SECONDS / width).max(1)), "CURRENT ROW".into()),
        ];
        let exceeds = |side: Side, other: Side, allowance: &str| {
            let (side, other, tolerance) = (side as u8, other as u8, self.measures.tolerance);
            format!(
                "amount{side} > amount{other} * {tolerance} + (amount{other} > 0) * recent{side} + greatest(\
                 least(head{side}, sum(tail{other}) OVER before), \
                 least(tail{side}, sum(head{other}) OVER after)){allowance}"
            )
        };
        let prefers_client = match self.counting.preferred {
            Side::Client => "1",
            Side::Server | Side::Between => "sum(abandoned + relays) OVER lately > 0",
        };
        format!(
            "SELECT server, clients, bucket, multiIf({} AND {}, 0, {prefers_client}, if({}, 2, 1), {}, 1, 2) \
             AS winner FROM ({}) WINDOW {}",
            exceeds(Side::Between, Side::Client, ""),
            exceeds(Side::Between, Side::Server, ""),
            // A late request adds itself and its response.
            exceeds(Side::Server, Side::Client, " + 2 * sum(abandoned) OVER lately"),
            exceeds(Side::Client, Side::Server, ""),
            self.pools(),
            windows.join(", "),
        )
    }

    /// Each side's amounts for each pool and bucket. A client that both sides know is a pool of its own, as
    /// is one that never reached the server.
    fn pools(&self) -> String {
        let sums = ["amount", "head", "tail", "recent"].map(|name| {
            [0, 1, 2].map(|side| format!("sumIf({name}, side = {side}) AS {name}{side}")).join(", ")
        });
        // Both windows have the same partition and order. If one partition key is a prefix of the other,
        // ClickHouse 26.7 returns wrong results inside `IN`.
        let order = "PARTITION BY server ORDER BY client RANGE";
        let is_own_pool = "max(forwarded) OVER link OR NOT max(merged) OVER whole AND (\
             max(side = 1) OVER link AND max(side = 2) OVER link \
             OR max(failures > 0) OVER link AND NOT max(answered) OVER link)";
        format!(
            "SELECT server, pool, bucket, groupUniqArray(client) AS clients, {}, sum(relayed) AS relays, \
             greatest(toInt64(sumIf(failures, side = 1)) - toInt64(sumIf(failures, side = 2)), 0) \
             AS abandoned FROM (SELECT *, if({is_own_pool}, client, {ANY_CLIENT_KEY}) AS pool \
             FROM ({} UNION ALL {}) WINDOW link AS ({order} CURRENT ROW), \
             whole AS ({order} BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING)) \
             GROUP BY server, pool, bucket",
            sums.join(", "),
            self.links(false),
            self.links(true),
        )
    }

    /// The amounts for each link, bucket and side: of the rows' own links, or of those that they relay to.
    fn links(&self, is_relay: bool) -> String {
        let Measures { amount, failures, answered, is_sampled, tolerance: _ } = self.measures;
        let (server, client, side, rows) = match is_relay {
            false => ("server_key", "client_key", side(), self.servers.as_str()),
            true => ("relay_server_key", "relay_client_key", "1".to_owned(), "relay_server_key != 0"),
        };
        let (width, second, now) = (self.counting.bucket_seconds, self.second(), self.counting.now);
        let (edge, Table { database, name, .. }) = (i64::from(BOUNDARY_SECONDS), self.table);
        // A per-minute row is written after the last second that it covers.
        let in_flight = IN_FLIGHT_SECONDS + if self.table.interval == Some(60) { 20 } else { 0 };
        format!(
            "SELECT {} AS server, {client} AS client, {} AS bucket, {side} AS side, sum({amount}) AS amount, \
             sumIf({amount}, {second} % {width} < {edge}) AS head, \
             sumIf({amount}, {second} % {width} >= {}) AS tail, \
             sumIf({amount}, {second} BETWEEN {} AND {now}) AS recent, \
             sum({failures}) AS failures, max({answered}) AS answered, \
             max({client} = {ANY_CLIENT_KEY} OR {is_sampled}) AS merged, \
             max(relay_server_key != 0) AS forwarded, {} AS relayed \
             FROM {database}.`{name}` WHERE {}{}{rows} GROUP BY server, client, bucket, side",
            self.server(server, client),
            self.bucket(),
            width - edge,
            i64::from(now) - in_flight,
            u8::from(is_relay),
            self.range(),
            self.not_duplicate(),
        )
    }

    /// Conditions for the query's buckets, the seconds next to them, and earlier failures.
    fn range(&self) -> String {
        let Counting { bucket_seconds: width, lower, upper, .. } = *self.counting;
        let edge = i64::from(BOUNDARY_SECONDS.max(self.table.interval.unwrap_or(0)));
        let time = |second: i64| format!("toDateTime({}, 'UTC')", second.clamp(0, u32::MAX.into()));
        let from = lower.map(|lower| {
            let (start, failures) = (lower / width * width, self.measures.failures);
            let [late, next_to] = [LATE_SECONDS, edge].map(|seconds| time(start - seconds));
            format!("time >= {late} AND (time >= {next_to} OR {failures} > 0) AND ")
        });
        let to = upper.map(|upper| format!("time < {} AND ", time((upper / width + 1) * width + edge)));
        from.into_iter().chain(to).collect()
    }

    /// Separates servers with the same key: loopback addresses of different hosts, and failed TLS handshakes,
    /// which are only seen in packets, from the requests on other connections.
    fn server(&self, server: &str, client: &str) -> String {
        let has_requests = self.table.field("endpoint_id").is_some();
        let tls = format!(" + (l7_protocol = {})", L7Protocol::Tls as u8);
        let tls = if has_requests { tls.as_str() } else { "" };
        format!("{server} + ({client} = {LOOPBACK_CLIENT_KEY}) * 2 * agent_id{tls}")
    }

    fn second(&self) -> &'static str {
        match self.table.interval {
            Some(60) => "(toUnixTimestamp(time) + start_second)",
            _ => "toUnixTimestamp(time)",
        }
    }

    fn bucket(&self) -> String {
        format!("toInt64(intDiv(toUnixTimestamp(time), {}))", self.counting.bucket_seconds)
    }

    /// Logs also keep the observations that the agent replaced by a better one of the same side.
    fn not_duplicate(&self) -> &'static str {
        if self.table.field("duplicate").is_some() { "duplicate = 0 AND " } else { "" }
    }
}
