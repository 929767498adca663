//! Chooses the sides of the minutes that the rollup job has not reached.
//!
//! Each pool of links (see [`crate::choice::sides`]) gets one side for all its rows, which may miss a gap but
//! counts nothing twice. It is the side with which the last closed minute ended, or else the only one that
//! has rows. The job lists the links and makes that choice, and statements follow it.

use metaflow_schema::tables::rollup::OPEN_MINUTES;

use super::{Generations, Links, Side, link_key, recorded};
use crate::sql::{Seconds, minutes, table_name, within};

/// How far before the open minutes a row of the preferred side keeps the others from counting.
const LOOKAROUND_SECONDS: i64 = 60;

/// A statement for the [`crate::choice::open::Link`]s of the minutes in a range, which follows a closed one.
pub(crate) fn select_links(links: Links, range: &Seconds, generations: Generations) -> String {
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
        "SELECT server, client, purposes, sides, relayed, continued FROM ({} UNION ALL {} UNION ALL SELECT \
         server, client, preferred, 0 AS no_sides, 0 AS not_relayed, winner {} AND last_second = 59)",
        sides("", &links.side(), "1"),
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
