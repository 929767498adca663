//! Reads what the sides of each link have observed, for [`super::sides`] to compare.
//!
//! One pass over all rows finds the links whose sides differ ([`differences`]). Most of those have no agent
//! on one side, and need no comparison. Only the rest are read again, second by second ([`select`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use metaflow_schema::{
    Table,
    enums::{L7Type, ResponseStatus, SidecarHop},
    rollup::Rollup,
    tables::sides::{ANY_CLIENT_KEY, BOUNDARY_SECONDS},
};
use serde::Deserialize;

use super::{matches::Matches, sides::LATE_SECONDS};
use crate::{
    rules::{Links, REQUEST_HASH, Side, link_key, link_number, side_unless},
    sql::{each_of, is_one_of, minutes, seconds, table_name, within},
    store::{LinkQuery, Row},
};

/// The longest range of [`differences`], which has a bit for each minute.
pub const RANGE_SECONDS_MAX: u32 = 60 * u64::BITS;
/// Sides see different packets because of loss and offloading. Flows within this share count as equal.
const FLOW_DIFFERENCE_MAX: f64 = 0.01;
/// Sides also agree if they differ by fewer requests than a link has in this time. Otherwise the requests in
/// flight at the ends of the range would have every busy link compared second by second.
const IN_FLIGHT_SECONDS: f64 = 0.3;
/// The usual length of a range. A shorter one allows no greater share of its requests.
const USUAL_RANGE_SECONDS: usize = 300;

/// A link whose sides have not observed about the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Row, Deserialize)]
pub struct Difference {
    pub server: u64,
    pub client: u32,
    /// Set if no other side has rows of this link or of its server's other differences, and there is nothing
    /// else to consider, such as timeouts or forwarding.
    pub only_side: Option<Side>,
    /// A bit for each minute of the range in which the link has rows.
    pub minutes: u64,
    /// The stored column that `server` is derived from.
    pub server_key: u64,
}

/// What one agent observed of one side of a link in one bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Row, Deserialize)]
pub struct Observation {
    pub server: u64,
    pub client: u32,
    /// The start of the bucket.
    pub second: u32,
    pub side: Side,
    pub agent: u32,
    /// The server's Kubernetes cluster, and the VPC of its machine. Each is 0 if discovery does not know it.
    pub networks: [u32; 2],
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
            },
            _ => Self {
                amount: "l4_byte_tx + l4_byte_rx + syn_count + 1".to_owned(),
                checksum: "0",
                failures: "syn_timeout".to_owned(),
                has_failed: "syn_timeout > 0".to_owned(),
                answered: "packet_rx > 0".to_owned(),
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

/// A query for the [`Difference`]s in whole minutes and the seconds next to them.
///
/// Sides that agree in each region also agree in all. So only the links that differ in some region are
/// compared across regions, with all links of their server where those affect each other.
pub fn differences(
    table: &'static Table,
    range: Range<u32>,
    restarted: BTreeSet<u64>,
) -> LinkQuery<'static, u64> {
    let differing = move |columns: &str, condition: &str| {
        format!(
            "SELECT {columns} FROM ({}) ARRAY JOIN links AS link WHERE compares_all OR link.4",
            differing_servers(table, &range, &restarted, condition),
        )
    };
    let key = format!("DISTINCT if(compares_all OR is_merged, server, {})", link_key("server", "link.1"));
    let regional = differing(&key, "");
    let merged = move |keys: Option<Vec<u64>>| {
        let server = Links(table).server("");
        let is_wanted = keys.map(|keys| {
            format!(
                " AND ({} OR {})",
                is_one_of(&link_key(&server, "client_key"), &keys),
                is_one_of(&server, &keys)
            )
        });
        differing(
            "server, link.1 AS client, nullIf(toUInt8(common_side), 0) AS only_side, link.2 AS minutes, \
             link.3 AS server_key",
            &is_wanted.unwrap_or_default(),
        )
    };
    LinkQuery { regional, merged: Box::new(merged) }
}

/// A query for each `server` with a difference, and its `links`. `condition` is empty or starts with `AND`.
///
/// The links of the agents that have `restarted` must agree exactly, because two gaps can cancel out. So must
/// all links of a server whose rows may merge clients, because one may have the requests that another lacks.
///
/// The innermost queries aggregate the table directly, so that each shard reduces its own rows. They compute
/// as little as they can, and their keys fit into 16 bytes, which halves the cost of grouping.
fn differing_servers(
    table: &'static Table,
    range: &Range<u32>,
    restarted: &BTreeSet<u64>,
    condition: &str,
) -> String {
    let Measures { amount, checksum, failures, .. } = Measures::of(table);
    let (links, (rows, is_early)) = (Links(table), rows(table, range));
    // Earlier rows wrap around, and are shifted out.
    let minute = format!("intDiv(toUInt32(toUInt32(time) - {}), 60)", range.start);
    let has_restarted = match restarted.is_empty() || !links.has_requests() {
        true => "0".to_owned(),
        false => format!("max(agent_id IN (SELECT {}))", each_of(restarted.clone())),
    };
    // Most rows in the range are earlier ones. With `WHERE`, ClickHouse would read all their columns.
    let by_point = format!(
        "SELECT {} AS server, client_key AS client, observation_point, {} AS is_indirect, {is_early} AS \
         is_early, sum({amount}) AS total, sum({checksum}) AS hash, sum({failures}) AS failed, \
         groupBitOr(bitShiftLeft(toUInt64(1), {minute})) AS active, any(server_key) AS point_key, \
         {has_restarted} AS restarted FROM {} PREWHERE {rows}{condition} \
         GROUP BY server, client, observation_point, is_indirect, is_early",
        links.server(""),
        links.is_indirect(),
        table_name(table),
    );
    let agree = if links.has_requests() {
        // The lower half is the amount. Equal amounts may still be those of different requests.
        let [client, server, between] = [1, 2, 3].map(|side| format!("toUInt32(totals[{side}])"));
        format!(
            "totals[1] = totals[2] AND (totals[3] = 0 OR totals[3] = totals[1]) OR NOT max(restarted) AND \
             (max(client = {ANY_CLIENT_KEY}) OVER (PARTITION BY server)) = 0 AND \
             greatest({client}, {server}, {between}) + 2 <= least({client}, {server}) * {}",
            1.0 + IN_FLIGHT_SECONDS / range.len().max(USUAL_RANGE_SECONDS) as f64
        )
    } else {
        format!("arrayMax(totals) <= least(totals[1], totals[2]) * {}", 1.0 + FLOW_DIFFERENCE_MAX)
    };
    let by_link = format!(
        "WITH {} AS side, sum(toInt64(failed) * [1, -1, 0][side]) != 0 AS is_abandoned, \
         sumResample(1, 4, 1)(if(is_early, failed, total + bitShiftLeft(hash, 32)), side) AS totals \
         SELECT server, client, groupBitOr(active) AS minutes, is_abandoned OR NOT ({agree}) AS differs, \
         if(min(side) = max(side) AND NOT is_abandoned, min(side), 0) AS only_side, \
         max(is_indirect) AS has_indirect, any(point_key) AS key FROM ({by_point}) GROUP BY server, client",
        side_unless("is_indirect"),
    );
    // A hop inside a pod is compared with all links of its server. A forwarded link always differs.
    format!(
        "SELECT server, groupArray((client, minutes, key, differs)) AS links, \
         max(has_indirect) AS compares_all, max(client = {ANY_CLIENT_KEY}) AS is_merged, \
         groupUniqArrayIf(only_side, differs) AS sides, \
         if(length(sides) = 1 AND NOT compares_all, sides[1], 0) AS common_side FROM ({by_link} \
         UNION ALL SELECT DISTINCT {}, relay_client_key, 0, 1, 0, 0, relay_server_key FROM {} \
         WHERE {rows} AND relay_server_key != 0) GROUP BY server HAVING compares_all OR max(differs)",
        links.server("relay_"),
        table_name(table),
    )
}

/// A statement for whether the [`differences`] of the per-minute rows also serve the per-second rows,
/// given that both have the same [`volume`] in each minute of the range.
///
/// They must also have the same failures before it. And a minute may have so many links that an agent merges
/// them, although none of its seconds has.
pub fn have_same_links(rollup: &Rollup, range: &Range<u32>) -> String {
    let Rollup { raw_seconds, raw_minutes, .. } = *rollup;
    let Measures { failures, has_failed, .. } = Measures::of(raw_minutes);
    let (links, range) = (Links(raw_minutes), seconds(range));
    let (is_observation, early) =
        (links.is_observation(), range.start - i64::from(LATE_SECONDS)..range.start);
    let [of_seconds, of_minutes] = [(raw_seconds, 1), (raw_minutes, -1)].map(|(table, sign)| {
        format!(
            "SELECT {sign} * toInt64(sum({failures})) AS failed, 0 AS merged FROM {} PREWHERE {has_failed} \
             WHERE {} AND {is_observation}",
            table_name(table),
            within(&early),
        )
    });
    // A hop from a sidecar has no client in either table.
    let hops = format!(" AND sidecar_hop != {}", SidecarHop::Inbound as u8);
    format!(
        "SELECT sum(failed) = 0 AND sum(merged) = 0 FROM ({of_seconds} UNION ALL {of_minutes} UNION ALL \
         SELECT 0, count() FROM {} PREWHERE client_key = {ANY_CLIENT_KEY}{} OR server_key = 0 \
         WHERE {} AND {is_observation})",
        table_name(raw_minutes),
        if links.has_requests() { &hops } else { "" },
        within(&range),
    )
}

/// A statement for the observations of some [`differences`] of a range, ordered by [`Matches::group`]. It
/// takes up to 84 bytes for each.
pub fn select(
    table: &'static Table,
    range: &Range<u32>,
    differences: &[Difference],
    matches: &Matches,
) -> String {
    let Measures { amount, checksum, failures, has_failed: _, answered } = Measures::of(table);
    let (links, (rows, is_early)) = (Links(table), rows(table, range));
    let (second, purposes, width) = (links.second(), links.purposes(), Comparison::of(table).bucket_seconds);
    let buckets = |prefix: &str, side: &str, filter: &str| {
        format!(
            "SELECT {} AS server, {prefix}client_key AS client, \
             toUInt32(intDiv({second}, {width}) * {width}) AS bucket, \
             toUInt64(sum(if({is_early}, {failures}, {amount}))) AS total, \
             toUInt32(sumIf({checksum}, NOT {is_early})) AS hash, toUInt32(sum({failures})) AS failed, \
             toUInt8({side}) AS side, toUInt8({purposes}) AS purposes, \
             max({answered}) AS is_answered, max(relay_server_key != 0) AS is_relayed, \
             agent_id AS agent, toUInt32(min(pod_cluster_id_1)) AS cluster, \
             toUInt32(min(if(chost_id_1 = 0, 0, vpc_id_1))) AS vpc FROM {} PREWHERE {filter} \
             WHERE {rows} AND {} IN (SELECT link FROM wanted) \
             GROUP BY server, client, bucket, side, purposes, agent",
            links.server(prefix),
            table_name(table),
            link_key("server", "client"),
        )
    };
    let wanted = each_of(differences.iter().map(|it| link_number(it.server, it.client)).collect());
    let server_keys = each_of(differences.iter().map(|it| it.server_key).collect());
    format!(
        "WITH wanted AS (SELECT {wanted} AS link) \
         SELECT server, client, bucket AS second, side, agent, (cluster, vpc) AS networks, total AS amount, \
         hash AS checksum, failed AS failures, bitTest(purposes, 0) AS is_for_edges, bitTest(purposes, 1) AS \
         is_for_services, is_answered, is_relayed FROM ({} UNION ALL {}) ORDER BY {}",
        buckets("", &links.side(), &format!("server_key IN (SELECT {server_keys})")),
        // A host that forwards a connection acts as the client of the link that it forwards to.
        buckets("relay_", "1", "relay_server_key != 0"),
        group_of_server(differences, matches),
    )
}

fn group_of_server(differences: &[Difference], matches: &Matches) -> String {
    let groups = differences.iter().map(|link| (link.server, matches.group(link.server)));
    let groups = BTreeMap::from_iter(groups.filter(|(server, group)| server != group));
    if groups.is_empty() {
        return "server".to_owned();
    }
    let (servers, groups): (Vec<_>, Vec<_>) = groups.into_iter().unzip();
    format!(
        "transform(server, CAST('{servers:?}', 'Array(UInt64)'), CAST('{groups:?}', 'Array(UInt64)'), server)"
    )
}

/// The condition for the rows to compare, and the condition that one of them is from before the range.
/// Those are read only for their failures.
fn rows(table: &'static Table, range: &Range<u32>) -> (String, String) {
    let (links, range, edge) = (Links(table), seconds(range), i64::from(BOUNDARY_SECONDS));
    let is_early = links.is_before(range.start - edge);
    let rows = format!(
        "{} AND (NOT {is_early} OR {}) AND {} AND {}",
        within(&minutes(&(range.start - i64::from(LATE_SECONDS)..range.end + edge))),
        Measures::of(table).has_failed,
        links.is_before(range.end + edge),
        links.is_observation(),
    );
    (rows, is_early)
}
