//! The condition that makes an aggregation count each request and packet once.
//!
//! Rows are grouped by link (client address and server, see `server_key`) and by minute or hour. In each
//! group one side counts: the preferred one, unless another side observed more. The choice depends only on
//! the stored rows, so it corrects itself when late rows arrive.
//!
//! * Hosts may stamp one request on different sides of a bucket boundary. An excess that the adjacent
//!   bucket's first or last seconds can explain does not count. The excess does count if the side that
//!   observed less restarted in that bucket.
//! * If both sides restarted in one bucket, as in a rolling upgrade, each fills the other's gap: the bucket
//!   is split at the earlier restart.
//! * A server may finish a request minutes after its client gave up. After timeouts that only the client saw,
//!   the client is preferred, and the server's late rows are not an excess.
//! * NAT that no agent sees changes the client address. A server's clients that only one side knows are
//!   therefore compared as one pool, as are all its clients if a row merges several.
//! * A host that forwards a connection is between its client and server. It also acts as the preferred client
//!   of the link that it forwards to (`relay_server_key`), so that the rows of that link do not count again.

use metaflow_schema::{
    TABLES, Table,
    enums::{L7Protocol, ObservationPoint},
    tables::sides::{ANY_CLIENT_KEY, BOUNDARY_SECONDS, GENERATION_EPOCH, LOOPBACK_CLIENT_KEY},
};

use super::{Sql, Writer};

/// How long after a client's timeout the server may still report the request.
const LATE_SECONDS: i64 = 600;
/// Rows this recent may not have arrived from the other side yet.
const IN_FLIGHT_SECONDS: i64 = 8;
/// A bucket can be split at any of this many slots.
const SLOTS: i64 = 60;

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
    let between = Side::Between as u8;
    format!(
        "multiIf(observation_point = {rest} OR relay_server_key != 0, {between}, \
         observation_point IN ({client}, {process}), 1, 2)"
    )
}

/// One integer for a side of a link in a bucket or slot, which is cheaper to look up than a tuple. `server`
/// is a hash, and the factors are arbitrary odd numbers.
fn key(server: &str, client: &str, period: &str, side: &str) -> String {
    format!("{server} + {client} * 0x9e3779b97f4a7c15 + ({period} * 4 + {side}) * 0xc2b2ae3d27d4eb4f")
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
        let (side, second) = (side(), self.second());
        format!(
            "({}({side} = {}) != arrayExists(period -> {} IN ({}), \
             [intDiv({second}, {width}), intDiv({second}, {})]))",
            self.not_duplicate(),
            preferred as u8,
            key(&self.server(""), "client_key", "period", &side),
            self.exceptions(),
            width / SLOTS,
        )
    }

    /// Two keys for each bucket or slot in which the preferred side does not count: its own and the winner's.
    fn exceptions(&self) -> String {
        let preferred = self.counting.preferred as u8;
        let other = 3 - preferred;
        let slots = format!(
            "arrayFilter(slot -> (slot <= split) = (restarts[{preferred}] = split), \
             range(bucket * {SLOTS}, (bucket + 1) * {SLOTS}))"
        );
        let periods = format!("arrayJoin(if(split > 0, {slots}, [bucket]))");
        let sides = format!("arrayJoin([{preferred}, if(split > 0, {other}, winner)])");
        format!(
            "SELECT {} FROM ({}) WHERE winner != {preferred} OR split > 0",
            key("server", "arrayJoin(clients)", &periods, &sides),
            self.winners(),
        )
    }

    /// The side that counts for each pool and bucket, and the slot after which the bucket is split, or 0.
    fn winners(&self) -> String {
        let over = |from: &str, to: &str| {
            format!("OVER (PARTITION BY server, pool ORDER BY bucket RANGE BETWEEN {from} AND {to})")
        };
        let late_buckets = (LATE_SECONDS / self.counting.bucket_seconds).max(1);
        let with_neighbors = format!(
            "SELECT *, any(tails) {} AS before, any(heads) {} AS after, sum(abandoned) {} AS late FROM ({})",
            over("1 PRECEDING", "1 PRECEDING"),
            over("1 FOLLOWING", "1 FOLLOWING"),
            over(&format!("{late_buckets} PRECEDING"), "CURRENT ROW"),
            self.pools(),
        );
        // A late request adds itself and its response.
        let observed_more = format!(
            "amounts[side] > amounts[best] * {} + (amounts[best] > 0) * recents[side] + (side > 1) * 2 * \
             late + (restarts[best] = 0) * greatest(least(heads[side], before[best]), least(tails[side], \
             after[best]))",
            self.measures.tolerance,
        );
        // Splitting needs two sides that observe the same traffic.
        let can_split = format!(
            "restarts[1] != restarts[2] AND pool != {ANY_CLIENT_KEY} AND late + relayed = 0 \
             AND 2 * least(amounts[1], amounts[2]) > arrayMax(amounts)"
        );
        format!(
            "SELECT server, clients, bucket, restarts, ({can_split}) * least(restarts[1], restarts[2]) AS \
             split, arrayFold((best, side) -> if({observed_more}, side, best), [1, 2, 3], if(late + relayed \
             > 0, 1, {})) AS winner FROM ({with_neighbors})",
            self.counting.preferred as u8,
        )
    }

    /// Per-side arrays for each pool and bucket. A client that both sides know is a pool of its own, as is
    /// one that never reached the server. `restarts` has the slot in which a side's agent restarted, or 0.
    fn pools(&self) -> String {
        let sums = ["amount", "head", "tail", "recent"]
            .map(|name| format!("sumResample(1, 4, 1)({name}, side) AS {name}s"))
            .join(", ");
        let width = self.counting.bucket_seconds;
        let started = format!("bitShiftRight(last_batch, 32) + {GENERATION_EPOCH}");
        let restart = format!(
            "(bitShiftRight(bitXor(first_batch, last_batch), 32) > 0 AND intDiv({started}, {width}) = \
             bucket) * intDiv({started}, {})",
            width / SLOTS
        );
        // Both windows have the same partition and order. If one partition key is a prefix of the other,
        // ClickHouse 26.7 returns wrong results inside `IN`.
        let order = "PARTITION BY server ORDER BY client RANGE";
        let pool = format!(
            "if(is_relayed OR NOT max(sampled OR client = {ANY_CLIENT_KEY}) OVER whole \
             AND (groupBitOr(side % 3) OVER link = 3 \
             OR max(failures) OVER link > 0 AND NOT max(answered) OVER link), client, {ANY_CLIENT_KEY})"
        );
        format!(
            "SELECT server, pool, bucket, groupUniqArray(client) AS clients, {sums}, \
             maxResample(1, 4, 1)({restart}, side) AS restarts, max(is_relayed) AS relayed, \
             greatest(sum(toInt64(failures) * [1, -1, 0][side]), 0) AS abandoned \
             FROM (SELECT *, intDiv(bucket_side, 4) AS bucket, bucket_side % 4 AS side, \
             max(forwarded) OVER link > 0 AS is_relayed, {pool} AS pool FROM ({} UNION ALL {}) \
             WINDOW link AS ({order} CURRENT ROW), \
             whole AS ({order} BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING)) \
             GROUP BY server, pool, bucket",
            self.links("", &side(), &self.servers),
            self.links("relay_", "1", "relay_server_key != 0"),
        )
    }

    /// The amounts for each link, bucket and side. With the prefix `relay_`, rows are grouped by the link
    /// that they forward to.
    ///
    /// This selects from the table itself, so that each shard aggregates its own rows. The grouping keys fit
    /// into 16 bytes, for which ClickHouse has a faster hash table.
    fn links(&self, prefix: &str, side: &str, filter: &str) -> String {
        let Measures { amount, failures, answered, is_sampled, tolerance: _ } = self.measures;
        let (width, second, now) = (self.counting.bucket_seconds, self.second(), self.counting.now);
        let (edge, Table { database, name, .. }) = (i64::from(BOUNDARY_SECONDS), self.table);
        // A per-minute row is written after the last second that it covers.
        let in_flight = IN_FLIGHT_SECONDS + if self.table.interval == Some(60) { 20 } else { 0 };
        format!(
            "SELECT {} AS server, {prefix}client_key AS client, \
             toUInt32(intDiv({second}, {width}) * 4 + {side}) AS bucket_side, sum({amount}) AS amount, \
             sumIf({amount}, {second} % {width} < {edge}) AS head, \
             sumIf({amount}, {second} % {width} >= {}) AS tail, \
             sumIf({amount}, {second} BETWEEN {} AND {now}) AS recent, sum({failures}) AS failures, \
             max({answered}) AS answered, max({is_sampled}) AS sampled, max(relay_server_key) AS forwarded, \
             min(batch_seq) AS first_batch, max(batch_seq) AS last_batch \
             FROM {database}.`{name}` WHERE {}{}{filter} GROUP BY server, client, bucket_side",
            self.server(prefix),
            width - edge,
            i64::from(now) - in_flight,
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
    fn server(&self, prefix: &str) -> String {
        let has_requests = self.table.field("endpoint_id").is_some();
        let tls = format!(" + (l7_protocol = {})", L7Protocol::Tls as u8);
        let tls = if has_requests { tls.as_str() } else { "" };
        format!("{prefix}server_key + ({prefix}client_key = {LOOPBACK_CLIENT_KEY}) * 2 * agent_id{tls}")
    }

    fn second(&self) -> &'static str {
        match self.table.interval {
            Some(60) => "toUInt32(time + start_second)",
            _ => "toUnixTimestamp(time)",
        }
    }

    /// Logs also keep the observations that the agent replaced by a better one of the same side.
    fn not_duplicate(&self) -> &'static str {
        if self.table.field("duplicate").is_some() { "duplicate = 0 AND " } else { "" }
    }
}
