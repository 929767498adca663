//! Chooses the sides of the minutes that the rollup job has not reached.
//!
//! Each pool of links (see [`crate::rollup::sides`]) gets one side for all its rows, which may miss a gap but
//! counts nothing twice. It is the side with which the last computed minute ended, or else the only one that
//! has rows.

use metaflow_schema::tables::sides::ANY_CLIENT_KEY;

use super::{Generations, Links, Seconds, Side, link_key, minutes, name, recorded, within};
use crate::preflight::RESULT_BYTES_MAX;

/// How far around the open minutes a row of the preferred side keeps the others from counting.
const LOOKAROUND_SECONDS: i64 = 60;
const PREFERENCES: [Side; 2] = [Side::Client, Side::Server];

/// The rows whose sides are chosen.
pub(crate) struct OpenMinutes<'a> {
    pub(crate) links: Links,
    pub(crate) range: Seconds,
    /// A condition that selects whole servers.
    pub(crate) servers: &'a str,
    /// The end of the closed minute whose sides continue.
    pub(crate) continued: Option<(i64, Generations)>,
}

/// The sides that count where one of them is preferred, from [`OpenMinutes::preflight`].
///
/// A link that appears after the preflight may have the same requests as another in its pool, as under NAT.
/// So the shared pool's side is recorded for its whole server, and other links as exceptions to that.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct OpenSides {
    /// Each has a list of keys, and a list of their sides.
    servers: [String; 2],
    links: [String; 2],
}

impl OpenMinutes<'_> {
    /// A query for two keys per link on which the preferred side does not count: its own and the winner's.
    pub(super) fn departures(&self, preferred: Side) -> String {
        format!(
            "SELECT {} + arrayJoin([preference, chosen]) FROM ({}) WHERE chosen != preference",
            link_key("server", "arrayJoin(clients)"),
            self.pools(&[preferred]),
        )
    }

    /// A preflight for [`OpenSides::parse`]. One pass over the rows serves both services and edges.
    pub(crate) fn preflight(&self) -> String {
        let servers = format!(
            "SELECT preference, sum(pool_rows) AS server_rows, \
             maxIf(chosen, pool = {ANY_CLIENT_KEY}) AS shared, if(shared = 0, preference, shared) AS usual, \
             arrayFilter(x -> x.2 != preference, [(server, usual)]) AS of_server, \
             arrayFilter(x -> x.2 != usual, groupArray(({}, chosen))) AS of_links FROM ({}) \
             GROUP BY preference, server",
            link_key("server", "pool"),
            self.pools(&PREFERENCES),
        );
        let mut lists = vec![];
        for preferred in PREFERENCES {
            for entries in ["of_server", "of_links"] {
                let all = format!("groupArrayArrayIf({entries}, preference = {})", preferred as u8);
                lists.extend([1, 2].map(|at| format!("arrayStringConcat({all}.{at}, ',')")));
            }
        }
        format!(
            "SELECT intDiv(sum(server_rows), {}), substring(arrayStringConcat([{}], ' '), 1, \
             {RESULT_BYTES_MAX}) FROM ({servers})",
            PREFERENCES.len(),
            lists.join(", "),
        )
    }

    /// A query for the `chosen` side of each `preference`, `server` and `pool`.
    fn pools(&self, preferences: &[Side]) -> String {
        let Self { links, ref range, servers, continued } = *self;
        let around = range.start - LOOKAROUND_SECONDS..range.end + LOOKAROUND_SECONDS;
        let around = within(&if links.0.interval == Some(60) { minutes(&around) } else { around });
        let is_sampled = if links.0.interval.is_none() { "sampled_out > 0" } else { "0" };
        let sides = |prefix: &str, side: &str, filter: &str| {
            format!(
                "SELECT {} AS server, {prefix}client_key AS client, toUInt8({}) AS purposes, \
                 groupBitOr([1, 2, 4][{side}]) AS sides, max(relay_server_key != 0) AS relayed, \
                 max({is_sampled}) AS sampled, toUInt8(0) AS continued, count() AS side_rows FROM {} \
                 WHERE {around} AND {} AND {filter} GROUP BY server, client, purposes",
                links.server(prefix),
                links.purposes(),
                name(links.0),
                links.is_observation(),
            )
        };
        // A host that forwards a connection acts as the client of the link that it forwards to.
        let mut sources =
            vec![sides("", &links.side(), servers), sides("relay_", "1", "relay_server_key != 0")];
        if let Some((end, generations)) = continued {
            let last = recorded(links.0.number, generations, &(end - 60..end));
            sources.push(format!(
                "SELECT server, client, preferred, 0, 0, 0, winner, 0 {last} AND last_second = 59"
            ));
        }
        let preferences: Vec<_> = preferences.iter().map(|side| *side as u8).collect();
        let by_link = format!(
            "SELECT preference, server, client, groupBitOr(sides) AS link_sides, max(relayed) AS \
             link_relayed, max(continued) AS link_continued, sum(side_rows) AS link_rows, \
             max(max(sampled) OR client = {ANY_CLIENT_KEY}) OVER (PARTITION BY server, preference) AS \
             is_merged FROM ({}) ARRAY JOIN {preferences:?} AS preference \
             WHERE bitAnd(purposes, preference) > 0 GROUP BY preference, server, client",
            sources.join(" UNION ALL "),
        );
        format!(
            "SELECT preference, server, if(link_relayed OR bitAnd(link_sides, 3) = 3 AND NOT is_merged, \
             client, {ANY_CLIENT_KEY}) AS pool, groupArray(client) AS clients, sum(link_rows) AS pool_rows, \
             groupBitOr(link_sides) AS seen, multiIf(max(link_continued) > 0, max(link_continued), \
             bitAnd(seen, preference) > 0 AND NOT max(link_relayed), preference, bitAnd(seen, 1) > 0, 1, \
             bitAnd(seen, 2) > 0, 2, 3) AS chosen FROM ({by_link}) GROUP BY preference, server, pool"
        )
    }
}

impl OpenSides {
    /// `None` if the result was cut off.
    pub(crate) fn parse(result: &str, preferred: Side) -> Option<Self> {
        if result.len() >= RESULT_BYTES_MAX || result.contains(['\'', '\\']) {
            return None;
        }
        let mut lists = result.split(' ').skip(4 * PREFERENCES.iter().position(|it| *it == preferred)?);
        let mut pair = || Some([lists.next()?, lists.next()?].map(str::to_owned));
        Some(Self { servers: pair()?, links: pair()? })
    }

    /// An expression for the side that counts on a row's link.
    pub(super) fn winner(&self, links: Links, preferred: Side) -> String {
        let server = links.server("");
        let link = link_key(&server, "client_key");
        let look_up = |otherwise: String, (key, [keys, sides]): (String, &[String; 2])| {
            if keys.is_empty() {
                return otherwise;
            }
            // ClickHouse analyzes one string much faster than a list of numbers.
            format!(
                "transform({key}, CAST('[{keys}]', 'Array(UInt64)'), CAST('[{sides}]', 'Array(UInt8)'), \
                 {otherwise})"
            )
        };
        [(server, &self.servers), (link, &self.links)]
            .into_iter()
            .fold((preferred as u8).to_string(), look_up)
    }
}
