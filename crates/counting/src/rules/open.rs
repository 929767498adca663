//! Chooses the sides of the minutes that the rollup job has not reached.
//!
//! Each pool of links (see [`crate::choice::sides`]) gets one side for all its rows, which may miss a gap but
//! counts nothing twice. It is the side with which the last closed minute ended, or else the only one that
//! has rows. The job lists the links and makes that choice, and statements follow it.

use metaflow_schema::tables::{rollup::OPEN_MINUTES, sides::ANY_CLIENT_KEY};

use super::{Generations, Links, Side, link_key, recorded};
use crate::{
    sql::{Seconds, minutes, table_name, within},
    store::Regions,
};

/// How far before the open minutes a row of the preferred side keeps the others from counting.
const LOOKAROUND_SECONDS: i64 = 60;
/// The fields of a [`crate::choice::open::Link`].
const COLUMNS: &str = "server, client, purposes, sides, relayed, continued";

/// A statement for the [`crate::choice::open::Link`]s of the minutes in a range, which follows a closed one.
///
/// It leaves out the servers with only [usual](is_usual) links, which need no keys. Regions find the other
/// servers from the links that are not usual by their own rows.
pub(crate) fn select_links(
    links: Links,
    range: &Seconds,
    generations: Generations,
    regions: &Regions,
) -> String {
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
    // A host that forwards a connection acts as the client of the link that it forwards to.
    let relayed = sides("relay_", "1", "relay_server_key != 0");
    let observed = |filter: &str| format!("{} UNION ALL {relayed}", sides("", &links.side(), filter));
    let continued = format!(
        "SELECT server, client, preferred, 0 AS no_sides, 0 AS not_relayed, winner {} AND last_second = 59",
        recorded(links.0.number, generations, &(range.start - 60..range.start)),
    );
    let is_row_usual = is_usual("sides", "relayed OR continued != 0");
    let found = regions.each(&format!("SELECT {COLUMNS} FROM ({}) WHERE NOT {is_row_usual}", observed("1")));
    let is_wanted = found.map(|found| {
        format!(
            "{} IN (SELECT server FROM ({found} UNION ALL {continued}) GROUP BY server, client, purposes \
             HAVING NOT {})",
            links.server(""),
            is_usual("groupBitOr(sides)", "max(relayed OR continued != 0)"),
        )
    });
    format!(
        "SELECT {COLUMNS} FROM (SELECT {COLUMNS}, min({is_row_usual}) OVER (PARTITION BY server) AS is_usual \
         FROM ({} UNION ALL {continued})) WHERE NOT is_usual",
        observed(is_wanted.as_deref().unwrap_or("1")),
    )
}

/// The condition that a link has one client, rows of both ends, and nothing that `overrides` its preferred
/// side. If that holds for all links of a server, [`crate::choice::open`] has no exception for any.
fn is_usual(sides: &str, overrides: &str) -> String {
    format!("(client != {ANY_CLIENT_KEY} AND bitAnd({sides}, 3) = 3 AND NOT ({overrides}))")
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
