//! The condition that a raw row is the observation that counts.
//!
//! Rows are matched by link: the client's address and the server (see `server_key`). The preferred side's
//! rows count, except where the rollup job has recorded a departure ([`crate::rollup::sides`]).
//! [`open`] has the rule for the minutes that the job has not reached.
//!
//! * Where a sidecar's traffic is unreadable, the hops inside its pod stand in. The one from the client has
//!   the link of a Kubernetes service, which no other row has, so it counts only for edges. The one to the
//!   server has no client, so it counts only for services, as a third side of the server's pool.
//! * An observer's rows do not count in the minutes in which the job found them to be [`copies`].
//! * Rows that are derived from [`spans`] have their own rules, and for edges get their [`callers`].
//!   They also name [`clients`] without an agent. The job finds the [`aliases`] that those rules miss.
//!   Queries read only the [`stand_ins`] among them, which are part of the job's [`findings`].

pub(crate) mod aliases;
pub(crate) mod callers;
pub(crate) mod clients;
mod columns;
pub(crate) mod copies;
pub(crate) mod findings;
pub(crate) mod open;
pub(crate) mod spans;
pub(crate) mod stand_ins;

use metaflow_schema::{
    Table,
    enums::{L7Protocol, ObservationPoint, SidecarHop},
    rollup::COUNTED_TABLES,
    tables::{
        rollup::{DEPARTURES, MANIFEST},
        sides::LOOPBACK_CLIENT_KEY,
    },
};

use super::{Sql, Writer};
use spans::{CALL, CLIENT_SPAN, SpanRows, Spans};

/// Identifies a request in the request log, on all sides.
pub(crate) const REQUEST_HASH: &str =
    "intHash32(if(req_tcp_seq = 0, resp_tcp_seq, req_tcp_seq) + request_id)";

/// Columns that select whole servers. Conditions on them also limit the rows that sides are compared by, so
/// that the primary key applies. Other conditions must not: sides disagree about clients, status and latency.
pub(crate) const SERVER_COLUMNS: [&str; 5] =
    ["auto_service_type_1", "auto_service_id_1", "ip_1", "server_port", "protocol"];
/// Columns of the request log by which ClickHouse can skip rows. Naming a peer or joining a caller never
/// changes them.
pub(crate) const REQUEST_COLUMNS: [&str; 7] = [
    "l7_protocol",
    "response_status",
    "response_code",
    "response_duration",
    "trace_id",
    "x_request_id_0",
    "x_request_id_1",
];

/// Added to the server of failed TLS handshakes; see [`Links::server`].
pub(crate) const TLS_OFFSET: u64 = 4;
/// An arbitrary odd number.
const CLIENT_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// Where a row was observed. The numbers are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Side {
    /// No row has it. It marks the departures that record [`copies`].
    Neither = 0,
    Client = 1,
    /// Includes packets between processes on one host.
    Server = 2,
    Between = 3,
}

/// Which of the job's results a statement reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Generations {
    /// The latest of each window in the manifest. Each region publishes its own.
    Published { is_distributed: bool },
    /// The one that the job is writing.
    Only(u64),
}

/// Unix seconds from an inclusive start to an exclusive end.
pub(crate) type Seconds = std::ops::Range<i64>;

/// The parameters of the condition.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Counting {
    /// The number of one of [`COUNTED_TABLES`].
    pub(crate) table: u32,
    pub(crate) preferred: Side,
    /// The query's conditions that select whole servers.
    pub(crate) servers: Vec<Sql>,
    /// The query's whole filter, if it pays to read only the departures of the servers that match it.
    pub(crate) narrowing: Option<Sql>,
    pub(crate) range: Seconds,
    /// Departures are recorded before this second.
    pub(crate) closed_until: i64,
    pub(crate) generations: Generations,
    /// The spans that are read from the table itself.
    pub(crate) spans: Spans,
    /// Set if spans are read with their callers instead.
    pub(crate) joined: Option<callers::Joined>,
    /// Narrows both.
    pub(crate) stand_ins: stand_ins::StandIns,
    /// The condition that a row has an attribute that the query uses. Spans replace the rows of agents that
    /// lack it.
    pub(crate) has_attribute: Option<Sql>,
}

/// Expressions on the rows of a counted table.
#[derive(Clone, Copy)]
pub(crate) struct Links(pub(crate) &'static Table);

impl Side {
    pub(crate) fn from_number(number: u8) -> Option<Self> {
        [Self::Client, Self::Server, Self::Between].into_iter().find(|side| *side as u8 == number)
    }

    /// The condition that a row is from this side.
    pub(crate) fn rows(self) -> Sql {
        Sql::Side.equals(Sql::Integer(self as i128))
    }
}

impl Generations {
    /// The condition on the rows of the windows of `width` seconds that start in a range.
    pub(crate) fn condition(self, width: u32, range: &Seconds) -> String {
        match self {
            Self::Only(generation) => format!("generation = {generation}"),
            Self::Published { is_distributed } => format!(
                "(time, generation) IN (SELECT time, max(generation) FROM {} WHERE width = {width} AND {} \
                 GROUP BY time{})",
                name(&MANIFEST),
                within(range),
                if is_distributed { ", shardNum()" } else { "" },
            ),
        }
    }
}

impl Links {
    /// Separates servers with the same key: loopback addresses of different hosts, and failed TLS handshakes,
    /// which are only seen in packets, from the requests on other connections. With the prefix `relay_`, it
    /// is the server that the row's host forwards to.
    pub(crate) fn server(self, prefix: &str) -> String {
        let tls = format!(" + (l7_protocol = {}) * {TLS_OFFSET}", L7Protocol::Tls as u8);
        let tls = if self.has_requests() { tls.as_str() } else { "" };
        format!("{prefix}server_key + ({prefix}client_key = {LOOPBACK_CLIENT_KEY}) * 8 * agent_id{tls}")
    }

    pub(crate) fn second(self) -> &'static str {
        match self.0.interval {
            Some(60) => "toUInt32(time + start_second)",
            _ => "toUnixTimestamp(time)",
        }
    }

    /// The condition that a row's [`Self::second`] is before this one.
    pub(crate) fn is_before(self, second: i64) -> String {
        let time = if self.0.interval == Some(60) { "time + start_second" } else { "time" };
        format!("({time} < {})", time_literal(second))
    }

    pub(crate) fn has_requests(self) -> bool {
        self.0.field("endpoint_id").is_some()
    }

    /// Like [`side`], but a hop from a sidecar competes with its server's rows instead of adding to them.
    pub(crate) fn side(self) -> String {
        let (inbound, between) = (SidecarHop::Inbound as u8, Side::Between as u8);
        if self.has_requests() {
            format!("if(sidecar_hop = {inbound}, {between}, {})", side())
        } else {
            side()
        }
    }

    /// Leaves out spans, and the rows of a log that the agent replaced by a better one of the same side.
    pub(crate) fn is_observation(self) -> String {
        if self.0.field("duplicate").is_some() { "duplicate = 0".to_owned() } else { is_from_agent() }
    }

    /// The sum of the preferred sides for which a row is eligible.
    pub(crate) fn purposes(self) -> String {
        format!("{} + 2 * {}", self.is_eligible(Side::Client), self.is_eligible(Side::Server))
    }

    /// The condition that a row is from a host that forwards it, or lacks one of the [`Self::purposes`].
    pub(crate) fn is_indirect(self) -> String {
        let inbound = SidecarHop::Inbound as u8;
        let hops =
            format!(" OR sidecar_hop = {inbound} OR sidecar_hop > {inbound} AND pod_cluster_id_1 != 0");
        format!("(relay_server_key != 0{})", if self.has_requests() { &hops } else { "" })
    }

    /// Leaves out the hops inside pods that do not count where this side is preferred.
    pub(crate) fn is_eligible(self, preferred: Side) -> String {
        use SidecarHop::{Inbound, Outbound, Passthrough};
        let [inbound, outbound, passthrough] = [Inbound, Outbound, Passthrough].map(|hop| hop as u8);
        match preferred {
            _ if !self.has_requests() => "1".to_owned(),
            Side::Client => {
                format!(
                    "(sidecar_hop != {inbound} AND (sidecar_hop != {passthrough} OR pod_cluster_id_1 = 0))"
                )
            }
            _ => format!("(sidecar_hop < {outbound} OR pod_cluster_id_1 = 0)"),
        }
    }
}

/// A row's [`Side`] as a number.
pub(crate) fn side() -> String {
    side_unless("relay_server_key != 0")
}

/// The [`Side`] of a row's observation point, unless this condition puts the row between the two.
pub(crate) fn side_unless(is_between: &str) -> String {
    use ObservationPoint::{Client, ClientApp, ClientProcess, Rest};
    let [rest, client, process, span] = [Rest, Client, ClientProcess, ClientApp].map(|point| point as u8);
    let between = Side::Between as u8;
    format!(
        "multiIf(observation_point = {rest} OR {is_between}, {between}, \
         observation_point IN ({client}, {process}, {span}), 1, 2)"
    )
}

/// One integer for a link, which is cheaper to look up than a tuple. `server` is a hash. A side, which is
/// below 4, can be added to the result.
pub(crate) fn link_key(server: &str, client: &str) -> String {
    format!("{server} + {client} * {CLIENT_FACTOR:#x}")
}

/// The value of [`link_key`].
pub(crate) fn link_number(server: u64, client: u32) -> u64 {
    server.wrapping_add(u64::from(client).wrapping_mul(CLIENT_FACTOR))
}

/// Like [`link_key`], for a minute or a Unix second. Their numbers are too far apart to be confused.
fn time_key(link: &str, time: &str) -> String {
    format!("{link} + {time} * 0xc2b2ae3d27d4eb4f")
}

/// The quoted name of a table, with its database.
pub fn name(Table { database, name, .. }: &Table) -> String {
    format!("{database}.`{name}`")
}

/// The condition that `time` is in a range.
pub(crate) fn within(range: &Seconds) -> String {
    value_within("time", range)
}

/// Like [`within`], for an expression on a row's time.
pub(crate) fn value_within(time: &str, range: &Seconds) -> String {
    let [start, end] = [range.start, range.end].map(|second| second.clamp(0, u32::MAX.into()));
    if end == i64::from(u32::MAX) {
        return format!("{time} >= toDateTime({start}, 'UTC')");
    }
    format!("{time} >= toDateTime({start}, 'UTC') AND {time} < {}", time_literal(end))
}

/// A string takes the column's type. With a `DateTime` as the end of a range, ClickHouse would skip a log's
/// parts that start within the last second, and with a `DateTime64`, it would convert each row of other
/// tables.
pub(crate) fn time_literal(second: i64) -> String {
    let time = jiff::Timestamp::from_second(second.clamp(0, u32::MAX.into())).unwrap_or_default();
    time.strftime("'%F %T'").to_string()
}

/// The whole minutes that a range touches.
pub(crate) fn minutes(range: &Seconds) -> Seconds {
    range.start.div_euclid(60) * 60..(range.end + 59).div_euclid(60) * 60
}

impl Writer<'_> {
    fn rendered(&self, sql: &Sql) -> String {
        let mut writer = Writer::new(self.registry, self.layer);
        writer.sql(sql);
        writer.out
    }

    pub(super) fn counts(&mut self, counting: &Counting) {
        let Some(table) = COUNTED_TABLES.into_iter().find(|it| it.number == counting.table) else { return };
        let rendered = |sql: &Sql| self.rendered(sql);
        let query = Query {
            counting,
            links: Links(table),
            table: name(table),
            servers: rendered(&Sql::all(counting.servers.clone())),
            narrowing: counting.narrowing.as_ref().map(rendered),
        };
        self.out.push_str(&query.condition());
    }
}

/// A [`Counting`] with its parts rendered.
struct Query<'a> {
    counting: &'a Counting,
    links: Links,
    table: String,
    servers: String,
    narrowing: Option<String>,
}

impl Query<'_> {
    fn condition(&self) -> String {
        let Counting { preferred, ref range, closed_until, .. } = *self.counting;
        let (links, side, second) = (self.links, self.links.side(), self.links.second());
        let link = link_key(&links.server(""), "client_key");
        let unless = |has_departed: String| format!("({side} = {}) != ({has_departed})", preferred as u8);
        let closed = || {
            let keys = [format!("intDiv({second}, 60)"), second.to_owned()].map(|it| time_key(&link, &it));
            let departures = self.departures();
            unless(keys.map(|key| format!("{key} + {side} IN ({departures})")).join(" OR "))
        };
        let open = || unless(open::has_departed(links, preferred));
        let wins = match (range.start < closed_until, range.end > closed_until) {
            (_, false) => closed(),
            (false, true) => open(),
            (true, true) => format!("if({second} < {closed_until}, {}, {})", closed(), open()),
        };
        self.with_spans(format!("({} AND {wins} AND {})", self.competes(), self.counting.is_no_copy(links)))
    }

    /// Extends the condition on the agents' rows to those that are derived from spans.
    fn with_spans(&self, mut observed: String) -> String {
        let Counting { spans, ref range, ref joined, ref has_attribute, .. } = *self.counting;
        let stand_ins = &self.counting.stand_ins.without_calls();
        let (table, servers, has_attribute) = (self.links.0, &self.servers, has_attribute.as_ref());
        let rows = SpanRows { table, observations: table, range, servers, spans, stand_ins, has_attribute };
        if let Some(is_replaced) = rows.is_replaced() {
            observed = format!("({observed} AND NOT {is_replaced})");
        }
        if spans == Spans::None {
            return observed;
        }
        let range = &(range.start..joined.as_ref().map_or(range.end, |it| it.from));
        let rows = SpanRows { range, ..rows };
        let is_span = format!("span_role != {CALL} AND observation_point >= {CLIENT_SPAN}");
        let is_no_alias = self.counting.and_is_no_alias();
        format!("({observed} OR {} AND {is_span} AND {}{is_no_alias})", within(range), rows.stands_in(false))
    }

    fn competes(&self) -> String {
        format!("{} AND {}", self.links.is_observation(), self.links.is_eligible(self.counting.preferred))
    }

    /// Two keys for each minute or second in which the preferred side does not count: its own and the
    /// winner's.
    fn departures(&self) -> String {
        let Counting { table, preferred, ref range, closed_until, generations, .. } = *self.counting;
        let link = link_key("server", "client");
        let narrowing = self.narrowing.as_ref().map(|filter| {
            format!(" AND server IN (SELECT {} FROM {} WHERE {filter})", self.links.server(""), self.table)
        });
        format!(
            "SELECT {} + arrayJoin([preferred, winner]) {} AND preferred = {} AND winner != preferred{}",
            time_key(
                &link,
                "arrayJoin(if(last_second - first_second = 59, [intDiv(toUInt64(time), 60)], \
                 range(toUInt64(time) + first_second, toUInt64(time) + last_second + 1)))"
            ),
            recorded(table, generations, &minutes(&(range.start..range.end.min(closed_until)))),
            preferred as u8,
            narrowing.unwrap_or_default(),
        )
    }
}

/// The clauses that select a table's departures in these minutes.
fn recorded(table: u32, generations: Generations, minutes: &Seconds) -> String {
    let published = generations.condition(60, minutes);
    format!("FROM {} WHERE source = {table} AND {} AND {published}", name(&DEPARTURES), within(minutes))
}

fn is_from_agent() -> String {
    format!("observation_point < {}", ObservationPoint::ClientApp as u8)
}
