//! Reads what the sides of each link have observed, for [`super::sides`] to compare.

use std::ops::Range;

use metaflow_schema::{
    Table,
    enums::{L7Type, ResponseStatus},
    tables::sides::BOUNDARY_SECONDS,
};

use super::{Side, seconds, sides::LATE_SECONDS};
use crate::render::counting::{Links, REQUEST_HASH, link_key, minutes, name, within};

/// Sides see different packets because of loss and offloading. Flows within this share count as equal.
const FLOW_DIFFERENCE_MAX: f64 = 0.01;

/// What one side observed of a link in one bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Observation {
    pub server: u64,
    pub client: u32,
    /// The start of the bucket.
    pub second: u32,
    pub side: Side,
    /// Requests and responses, or bytes.
    pub amount: u64,
    /// Identifies the requests. Flows are compared by their amounts alone.
    pub checksum: u32,
    /// Attempts that were given up on.
    pub failures: u32,
    /// Whether it may count for edges.
    pub is_for_edges: bool,
    /// Whether it may count for services.
    pub is_for_services: bool,
    pub is_answered: bool,
    /// Whether it may include other clients' traffic.
    pub is_sampled: bool,
    /// Whether its host forwards the connection.
    pub is_relayed: bool,
}

/// How the sides are compared in one table.
#[derive(Debug, Clone, Copy)]
pub struct Comparison {
    /// The timeline can be cut at multiples of this.
    pub bucket_seconds: u32,
    /// The factor by which another side must have observed more than the preferred one.
    pub tolerance: f64,
}

/// The fields of an [`Observation`], as expressions on a row.
struct Measures {
    amount: String,
    checksum: &'static str,
    failures: String,
    has_failed: String,
    answered: String,
    is_sampled: &'static str,
}

impl Observation {
    /// The length of a row of [`select`].
    pub const BYTES: usize = 34;

    /// Decodes a row of [`select`].
    pub fn decode(row: &[u8; Self::BYTES]) -> Self {
        let number = |at: usize, bytes: usize| {
            row[at..at + bytes].iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
        };
        let flag = |bit: u8| row[33] >> bit & 1 == 1;
        Self {
            server: number(0, 8),
            client: number(8, 4) as u32,
            second: number(12, 4) as u32,
            amount: number(16, 8),
            checksum: number(24, 4) as u32,
            failures: number(28, 4) as u32,
            side: match row[32] {
                1 => Side::Client,
                2 => Side::Server,
                _ => Side::Between,
            },
            is_for_edges: flag(0),
            is_for_services: flag(1),
            is_answered: flag(2),
            is_sampled: flag(3),
            is_relayed: flag(4),
        }
    }
}

impl Comparison {
    pub fn of(table: &'static Table) -> Self {
        let has_requests = Links(table).has_requests();
        Self {
            bucket_seconds: match table.interval {
                // Per-minute rows are written in parts of up to this length.
                Some(60) => 20,
                _ if has_requests => 1,
                _ => 5,
            },
            tolerance: if has_requests { 1.001 } else { 1.05 },
        }
    }
}

impl Measures {
    fn of(table: &Table) -> Self {
        match table.family {
            "application_map" => Self {
                amount: "toUInt64(request) + response + pending".to_owned(),
                checksum: "request_checksum",
                failures: "timeout".to_owned(),
                has_failed: "timeout > 0".to_owned(),
                answered: "response > 0".to_owned(),
                is_sampled: "0",
            },
            "l7_flow_log" => Self {
                amount: format!("(1 + (l7_type = {})) * (1 + toUInt64(sampled_out))", L7Type::Session as u8),
                checksum: REQUEST_HASH,
                failures: format!(
                    "(response_status = {}) * (1 + toUInt64(sampled_out))",
                    ResponseStatus::Timeout as u8
                ),
                has_failed: format!("response_status = {}", ResponseStatus::Timeout as u8),
                answered: format!("l7_type != {}", L7Type::Request as u8),
                is_sampled: "sampled_out > 0",
            },
            _ => Self {
                amount: "l4_byte_tx + l4_byte_rx + syn_count + 1".to_owned(),
                checksum: "0",
                failures: "syn_timeout".to_owned(),
                has_failed: "syn_timeout > 0".to_owned(),
                answered: "packet_rx > 0".to_owned(),
                is_sampled: "0",
            },
        }
    }
}

/// An expression whose sum shows how complete a metric table is, compared with that of another interval.
pub fn volume(table: &Table) -> &'static str {
    match table.family {
        "application_map" => "toUInt64(request) + response + pending",
        "network_map" => "packet_tx + packet_rx + l4_byte_tx + l4_byte_rx",
        _ => "toUInt64(0)",
    }
}

/// A statement for the observations in whole minutes and the seconds next to them, ordered by server. Earlier
/// rows are read only for their failures. It leaves out the links whose sides agree, which are most.
///
/// Every subquery aggregates a table directly, so that each shard and region reduces its own rows.
pub fn select(table: &'static Table, range: &Range<u32>) -> String {
    let Measures { amount, checksum, failures, has_failed, answered, is_sampled } = Measures::of(table);
    let (links, range, edge) = (Links(table), seconds(range), i64::from(BOUNDARY_SECONDS));
    let (second, side, first) = (links.second(), links.side(), range.start - edge);
    // Most rows in the range are earlier ones. ClickHouse would read their other columns, too.
    let rows = format!(
        "FROM {} PREWHERE {} AND ({second} >= {first} OR {has_failed}) WHERE {second} < {} AND {}",
        name(table),
        within(&minutes(&(range.start - i64::from(LATE_SECONDS)..range.end + edge))),
        range.end + edge,
        links.is_observation(),
    );
    let amount = format!("if({second} < {first}, {failures}, {amount})");
    let checksum = format!("({second} >= {first}) * toUInt64({checksum})");
    let purposes = links.purposes();
    let link = link_key(&links.server(""), "client_key");
    let agree = if links.has_requests() {
        "totals[1] = totals[2] AND (totals[3] = 0 OR totals[3] = totals[1])".to_owned()
    } else {
        format!("arrayMax(totals) <= least(totals[1], totals[2]) * {}", 1.0 + FLOW_DIFFERENCE_MAX)
    };
    // A hop inside a pod is compared with all links of its server.
    let differing = format!(
        "SELECT arrayJoin(if(max(is_special), groupArray(link), groupArrayIf(link, abandoned != 0 OR \
         NOT ({agree})))) FROM (SELECT {link} AS link, any({}) AS of_server, \
         sumResample(1, 4, 1)({amount} + bitShiftLeft({checksum}, 32), {side}) AS totals, \
         sum(toInt64({failures}) * [1, -1, 0][{side}]) AS abandoned, \
         max(relay_server_key != 0 OR {purposes} != 3) AS is_special {rows} GROUP BY link) GROUP BY \
         of_server",
        links.server(""),
    );
    let width = Comparison::of(table).bucket_seconds;
    let buckets = |prefix: &str, side: &str, filter: &str| {
        format!(
            "SELECT {} AS server, {prefix}client_key AS client, \
             toUInt32(intDiv({second}, {width}) * {width}) AS bucket, toUInt64(sum({amount})) AS total, \
             toUInt32(sum({checksum})) AS hash, toUInt32(sum({failures})) AS failed, toUInt8({side}) AS \
             side, toUInt8({purposes}) AS purposes, \
             4 * max({answered}) + 8 * max({is_sampled}) + 16 * max(relay_server_key != 0) AS flags \
             {rows} AND {filter} GROUP BY server, client, bucket, side, purposes",
            links.server(prefix),
        )
    };
    format!(
        "SELECT server, client, bucket, total, hash, failed, side, toUInt8(purposes + flags) \
         FROM ({} UNION ALL {}) ORDER BY server",
        buckets("", &side, &format!("{link} IN ({differing})")),
        // A host that forwards a connection acts as the client of the link that it forwards to.
        buckets("relay_", "1", "relay_server_key != 0"),
    )
}
