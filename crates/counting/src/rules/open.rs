//! Chooses the sides of the minutes that the rollup job has not reached.
//!
//! Each pool of links (see [`crate::choice::sides`]) gets one side for all its rows, which may miss a gap but
//! counts nothing twice. It is the side with which the last closed minute ended, or else the only one that
//! has rows. The job lists the links and makes that choice, and statements follow it.

use metaflow_schema::tables::{rollup::OPEN_MINUTES, sides::ANY_CLIENT_KEY};

use super::{Generations, Links, Side, link_key, recorded};
use crate::sql::{Seconds, is_one_of, minutes, table_name, within};

/// How far before the open minutes a row of the preferred side keeps the others from counting.
const LOOKAROUND_SECONDS: i64 = 60;
/// The fields of a [`crate::choice::open::Link`].
const COLUMNS: &str = "server, client, purposes, sides, relayed, continued";

/// A statement for the [`crate::choice::open::Link`]s of the minutes in a range, which follows a closed one.
/// It has all links of the servers with an [unusual](is_usual) one, among these `servers` if there is a list.
pub(crate) fn select_links(
    links: Links,
    range: &Seconds,
    generations: Generations,
    servers: Option<&[u64]>,
) -> String {
    let is_wanted = |server: &str| servers.map_or_else(|| "1".to_owned(), |list| is_one_of(server, list));
    format!(
        "SELECT {COLUMNS} FROM (SELECT {COLUMNS}, min({}) OVER (PARTITION BY server) AS is_usual FROM ({})) \
         WHERE NOT is_usual AND {}",
        is_usual(),
        all_links(links, range, generations, &is_wanted(&links.server(""))),
        is_wanted("server"),
    )
}

/// Like [`select_links`], for only the unusual ones.
pub(crate) fn select_unusual_links(links: Links, range: &Seconds, generations: Generations) -> String {
    format!("SELECT {COLUMNS} FROM ({}) WHERE NOT {}", all_links(links, range, generations, "1"), is_usual())
}

/// The condition that a link has one client and rows of both ends, and continues no departure. A server whose
/// links are all like that needs no keys.
fn is_usual() -> String {
    format!("(client != {ANY_CLIENT_KEY} AND bitAnd(sides, 3) = 3 AND NOT relayed AND continued = 0)")
}

fn all_links(links: Links, range: &Seconds, generations: Generations, filter: &str) -> String {
    let around = within(&minutes(&(range.start - LOOKAROUND_SECONDS..range.end)));
    let sides = |prefix: &str, side: &str, filter: &str| {
        format!(
            "SELECT {} AS server, {prefix}client_key AS client, toUInt8({}) AS purposes, \
             groupBitOr([1, 2, 4][{side}]) AS sides, max(relay_server_key != 0) AS relayed, \
             toUInt8(0) AS continued FROM {} \
             WHERE {around} AND {} AND {filter} GROUP BY server, client, purposes",
            links.server(prefix),
            links.purposes(),
            table_name(links.0),
            links.is_observation(),
        )
    };
    format!(
        "{} UNION ALL {} UNION ALL SELECT server, client, preferred, 0 AS no_sides, 0 AS not_relayed, winner \
         {} AND last_second = 59",
        sides("", &links.side(), filter),
        // A host that forwards a connection acts as the client of the link that it forwards to.
        sides("relay_", "1", "relay_server_key != 0"),
        recorded(links.0.number, generations, &(range.start - 60..range.start)),
    )
}

/// The condition that a row's side swaps its part with another: it counts although it is not the preferred
/// one, or the other way around. A link's exception undoes that of its server.
pub(super) fn has_departed(links: Links, preferred: Side) -> String {
    // The regions decide at different moments, and a mix of their choices might count two sides.
    let keys = format!(
        "SELECT arrayJoin(argMax({}, version)) FROM {} WHERE source = {}",
        if preferred == Side::Client { "edge_keys" } else { "service_keys" },
        table_name(&OPEN_MINUTES),
        links.0.number,
    );
    let (server, side) = (links.server(""), links.side());
    let link = link_key(&server, "client_key");
    format!("(bitNot({server}) + {side} IN ({keys})) != ({link} + {side} IN ({keys}))")
}
