//! The condition that a raw row is the observation that counts.
//!
//! Rows are matched by link: the client's address and the server (see `server_key`). The preferred side's
//! rows count, except where the rollup job has recorded a departure ([`crate::choice::sides`]).
//! [`open`] has the rule for the minutes that the job has not reached.
//!
//! * Where a sidecar's traffic is unreadable, the hops inside its pod stand in. The one from the client has
//!   the link of a Kubernetes service, which no other row has, so it counts only for edges. The one to the
//!   server has no client, so it counts only for services, as a third side of the server's pool.
//! * An observer's rows do not count in the minutes in which the job found them to be [`copies`].
//! * Rows that are derived from [`spans`] have their own rules, and for edges get their [`callers`].
//!   They also name [`clients`] without an agent. The job finds the [`aliases`] that those rules miss.
//!   Queries read only the [`stand_ins`] among them, which are part of the job's [`findings`].
//! * [`peers`] that were stored as addresses get the names that their own rows have.

pub(crate) mod aliases;
pub mod callers;
pub(crate) mod clients;
mod columns;
pub(crate) mod copies;
pub mod findings;
pub(crate) mod open;
pub mod peers;
pub mod spans;
pub mod stand_ins;

use metaflow_schema::{
    Table,
    enums::{L7Protocol, ObservationPoint, SidecarHop},
    tables::{
        rollup::{DEPARTURES, MANIFEST},
        sides::LOOPBACK_CLIENT_KEY,
    },
};
use serde::Deserialize;

use crate::sql::{Seconds, minutes, table_name, time_literal, within};
use spans::{CALL, CLIENT_SPAN, SpanRows, Spans};

/// Identifies a request in the request log, on all sides.
pub(crate) const REQUEST_HASH: &str =
    "intHash32(if(req_tcp_seq = 0, resp_tcp_seq, req_tcp_seq) + request_id)";

/// Columns that select whole servers. Conditions on them also limit the rows that sides are compared by, so
/// that the primary key applies. Other conditions must not: sides disagree about clients, status and latency.
pub const SERVER_COLUMNS: [&str; 5] =
    ["auto_service_type_1", "auto_service_id_1", "ip_1", "server_port", "protocol"];
/// Columns of the request log by which ClickHouse can skip rows. Naming a peer or joining a caller never
/// changes them.
pub const REQUEST_COLUMNS: [&str; 7] = [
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(from = "u8")]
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
pub enum Generations {
    /// The latest of each window in the manifest. Each region publishes its own.
    Published { is_distributed: bool },
    /// The one that the job is writing.
    Only(u64),
}

/// The parameters of the condition.
#[derive(Debug, Clone, PartialEq)]
pub struct Counting {
    pub links: Links,
    pub preferred: Side,
    /// The query's condition on the stored columns that selects whole servers.
    pub servers: String,
    pub range: Seconds,
    /// Departures are recorded before this second.
    pub closed_until: i64,
    pub generations: Generations,
    /// The spans that are read from the table itself.
    pub spans: Spans,
    /// Set if spans are read with their callers instead.
    pub joined: Option<callers::Joined>,
    /// Narrows both.
    pub stand_ins: stand_ins::StandIns,
    /// The condition that a row has an attribute that the query uses. Spans replace the rows of agents that
    /// lack it.
    pub has_attribute: Option<String>,
}

/// Expressions on the rows of a counted table.
#[derive(Debug, Clone, Copy)]
pub struct Links(pub &'static Table);

impl PartialEq for Links {
    fn eq(&self, other: &Self) -> bool {
        self.0.number == other.0.number
    }
}

impl From<u8> for Side {
    fn from(number: u8) -> Self {
        match number {
            1 => Self::Client,
            2 => Self::Server,
            _ => Self::Between,
        }
    }
}

impl Generations {
    /// The condition on the rows of the windows of `width` seconds that start in a range.
    pub fn condition(self, width: u32, range: &Seconds) -> String {
        match self {
            Self::Only(generation) => format!("generation = {generation}"),
            Self::Published { is_distributed } => format!(
                "(time, generation) IN (SELECT time, max(generation) FROM {} WHERE width = {width} AND {} \
                 GROUP BY time{})",
                table_name(&MANIFEST),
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

    pub fn second(self) -> &'static str {
        match self.0.interval {
            Some(60) => "toUInt32(time + start_second)",
            _ => "toUnixTimestamp(time)",
        }
    }

    /// The condition that a row's [`Self::second`] is before this one.
    pub fn is_before(self, second: i64) -> String {
        let time = if self.0.interval == Some(60) { "time + start_second" } else { "time" };
        format!("({time} < {})", time_literal(second))
    }

    pub fn has_requests(self) -> bool {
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
pub fn side() -> String {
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

impl Counting {
    /// The condition that a row counts. `servers` is [`Self::servers`] for rows whose peers are named.
    /// `narrowing` is the query's whole filter, if it pays to read only the departures of its servers.
    pub fn condition(&self, servers: &str, narrowing: Option<&str>) -> String {
        let Self { preferred, ref range, closed_until, .. } = *self;
        let (links, side, second) = (self.links, self.links.side(), self.links.second());
        let link = link_key(&links.server(""), "client_key");
        let unless = |has_departed: String| format!("({side} = {}) != ({has_departed})", preferred as u8);
        let closed = || {
            let keys = [format!("intDiv({second}, 60)"), second.to_owned()].map(|it| time_key(&link, &it));
            let departures = self.departures(narrowing);
            unless(keys.map(|key| format!("{key} + {side} IN ({departures})")).join(" OR "))
        };
        let open = || unless(open::has_departed(links, preferred));
        let wins = match (range.start < closed_until, range.end > closed_until) {
            (_, false) => closed(),
            (false, true) => open(),
            (true, true) => format!("if({second} < {closed_until}, {}, {})", closed(), open()),
        };
        self.with_spans(format!("({} AND {wins} AND {})", self.competes(), self.is_no_copy(links)), servers)
    }

    /// Extends the condition on the agents' rows to those that are derived from spans.
    fn with_spans(&self, mut observed: String, servers: &str) -> String {
        let Self { spans, ref range, ref joined, ref has_attribute, .. } = *self;
        let stand_ins = &self.stand_ins.without_calls();
        let (table, has_attribute) = (self.links.0, has_attribute.as_deref());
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
        let is_no_alias = self.and_is_no_alias();
        format!("({observed} OR {} AND {is_span} AND {}{is_no_alias})", within(range), rows.stands_in(false))
    }

    fn competes(&self) -> String {
        format!("{} AND {}", self.links.is_observation(), self.links.is_eligible(self.preferred))
    }

    /// Two keys for each minute or second in which the preferred side does not count: its own and the
    /// winner's.
    fn departures(&self, narrowing: Option<&str>) -> String {
        let Self { links, preferred, ref range, closed_until, generations, .. } = *self;
        let link = link_key("server", "client");
        let narrowing = narrowing.map(|filter| {
            let table = table_name(links.0);
            format!(" AND server IN (SELECT {} FROM {table} WHERE {filter})", links.server(""))
        });
        format!(
            "SELECT {} + arrayJoin([preferred, winner]) {} AND preferred = {} AND winner != preferred{}",
            time_key(
                &link,
                "arrayJoin(if(last_second - first_second = 59, [intDiv(toUInt64(time), 60)], \
                 range(toUInt64(time) + first_second, toUInt64(time) + last_second + 1)))"
            ),
            recorded(links.0.number, generations, &minutes(&(range.start..range.end.min(closed_until)))),
            preferred as u8,
            narrowing.unwrap_or_default(),
        )
    }
}

/// The clauses that select a table's departures in these minutes.
fn recorded(table: u32, generations: Generations, minutes: &Seconds) -> String {
    let published = generations.condition(60, minutes);
    format!("FROM {} WHERE source = {table} AND {} AND {published}", table_name(&DEPARTURES), within(minutes))
}

fn is_from_agent() -> String {
    format!("observation_point < {}", ObservationPoint::ClientApp as u8)
}
