//! Chooses the sides of the open minutes from a list of their links.
//!
//! A link that appears after the choice may have the same requests as another in its pool, as under NAT. So
//! the shared pool's side is recorded for its whole server, and other links as exceptions to that.

use std::collections::BTreeMap;

use metaflow_schema::tables::sides::ANY_CLIENT_KEY;
use serde::Deserialize;

use crate::{
    rules::{Side, link_number},
    store::Row,
};

const BOTH_SIDES: u8 = Side::Client as u8 | Side::Server as u8;

/// What the rows or the last closed minute show of a link, which may have several of these.
#[derive(Row, Deserialize)]
pub struct Link {
    server: u64,
    client: u32,
    /// The sum of the preferred sides that it serves.
    purposes: u8,
    /// See [`Seen`].
    sides: u8,
    relayed: bool,
    continued: u8,
}

/// What is known of a link or a pool.
#[derive(Clone, Copy, Default)]
struct Seen {
    /// A bit for each side with rows.
    sides: u8,
    is_relayed: bool,
    /// The side with which the last closed minute ended, or 0.
    continued: u8,
}

/// The keys of `OPEN_MINUTES` for edges and for services.
pub fn choose(mut links: Vec<Link>) -> [Vec<u64>; 2] {
    links.sort_unstable_by_key(|link| (link.server, link.client));
    [Side::Client, Side::Server].map(|preferred| keys(&links, preferred as u8))
}

/// The servers that may need keys, given the links that are unusual by one region's rows. Those that only
/// have their ends in two regions are usual.
pub(crate) fn unusual_servers(mut links: Vec<Link>) -> Vec<u64> {
    let key = |link: &Link| (link.server, link.client, link.purposes);
    links.sort_unstable_by_key(key);
    let is_unusual = |rows: &&[Link]| {
        let Seen { sides, is_relayed, continued } =
            rows.iter().map(Link::seen).fold(Seen::default(), Seen::merge);
        rows[0].client == ANY_CLIENT_KEY || sides & BOTH_SIDES != BOTH_SIDES || is_relayed || continued != 0
    };
    links
        .chunk_by(|one, other| key(one) == key(other))
        .filter(is_unusual)
        .map(|rows| rows[0].server)
        .collect()
}

/// Two keys for each server on which the preferred side does not count, and for each link that differs from
/// its server: that of the side which loses, and the winner's.
fn keys(links: &[Link], preferred: u8) -> Vec<u64> {
    let mut keys = vec![];
    let mut swap = |key: u64, loser: u8, winner: u8| {
        if winner != loser {
            keys.extend([loser, winner].map(|side| key.wrapping_add(side.into())));
        }
    };
    let links = Vec::from_iter(links.iter().filter(|link| link.purposes & preferred != 0));
    for links in links.chunk_by(|one, other| one.server == other.server) {
        let (server, pools) = (links[0].server, pools(links));
        let usual = pools.get(&ANY_CLIENT_KEY).map_or(preferred, |shared| shared.winner(preferred));
        swap(!server, preferred, usual);
        for (client, seen) in pools {
            swap(link_number(server, client), usual, seen.winner(preferred));
        }
    }
    keys
}

/// The pools of one server, by their client. The links that do not stand alone share one.
fn pools(rows: &[&Link]) -> BTreeMap<u32, Seen> {
    let is_merged = rows.iter().any(|row| row.client == ANY_CLIENT_KEY);
    let mut pools = BTreeMap::<u32, Seen>::new();
    for rows in rows.chunk_by(|one, other| one.client == other.client) {
        let link = rows.iter().map(|row| row.seen()).fold(Seen::default(), Seen::merge);
        let stands_alone = link.is_relayed || link.sides & BOTH_SIDES == BOTH_SIDES && !is_merged;
        let pool = pools.entry(if stands_alone { rows[0].client } else { ANY_CLIENT_KEY }).or_default();
        *pool = pool.merge(link);
    }
    pools
}

impl Link {
    fn seen(&self) -> Seen {
        Seen { sides: self.sides, is_relayed: self.relayed, continued: self.continued }
    }
}

impl Seen {
    fn merge(self, other: Self) -> Self {
        Self {
            sides: self.sides | other.sides,
            is_relayed: self.is_relayed || other.is_relayed,
            continued: self.continued.max(other.continued),
        }
    }

    fn winner(self, preferred: u8) -> u8 {
        if self.continued != 0 {
            return self.continued;
        }
        // On a relayed link, no side is preferred.
        let first = (!self.is_relayed).then_some(preferred);
        let mut order = first.into_iter().chain([Side::Client as u8, Side::Server as u8]);
        order.find(|side| self.sides & side != 0).unwrap_or(Side::Between as u8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: u64 = 1 << 32;

    /// Each link has a client, its sides and the side that continues. Checks the side that counts for the
    /// services of the clients 5, 6 and 7.
    fn check(links: &[(u32, u8, u8)], expected: [u8; 3]) {
        let link = |&(client, sides, continued): &(u32, u8, u8)| Link {
            server: SERVER,
            client,
            purposes: BOTH_SIDES,
            sides,
            relayed: false,
            continued,
        };
        let [_, keys] = choose(links.iter().map(link).collect());
        for (client, winner) in (5..).zip(expected) {
            let has = |key: u64, side: u8| keys.contains(&key.wrapping_add(side.into()));
            let counts =
                |side: &u8| (*side == 2) ^ has(!SERVER, *side) ^ has(link_number(SERVER, client), *side);
            assert_eq!(Vec::from_iter((1..=3).filter(counts)), [winner], "client {client} of {links:?}");
        }
    }

    #[test]
    fn a_link_with_its_ends_in_two_regions_is_usual() {
        let link = |(server, client, sides, continued)| Link {
            server,
            client,
            purposes: BOTH_SIDES,
            sides,
            relayed: false,
            continued,
        };
        let clients = [(1, 5, 1, 0), (2, 5, 1, 0), (3, ANY_CLIENT_KEY, 1, 0), (4, 5, 1, 1)];
        let servers = [(1, 5, 2, 0), (2, 6, 2, 0), (3, ANY_CLIENT_KEY, 2, 0), (4, 5, 2, 0)];
        assert_eq!(unusual_servers(clients.into_iter().chain(servers).map(link).collect()), [2, 2, 3, 4]);
    }

    #[test]
    fn exactly_one_side_counts_even_for_a_client_that_appears_later() {
        check(&[(5, 3, 0)], [2, 2, 2]);
        check(&[(5, 1, 0)], [1, 1, 1]);
        check(&[(5, 1, 0), (6, 3, 0)], [1, 2, 1]);
        // Under NAT, the sides know one client by two addresses.
        check(&[(5, 1, 0), (6, 2, 0)], [2, 2, 2]);
        check(&[(5, 4, 0), (6, 3, 0), (6, 0, 1)], [3, 1, 3]);
    }
}
