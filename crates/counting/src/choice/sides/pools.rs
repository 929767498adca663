//! Groups the observations of a server into the pools whose sides are compared with each other.

use std::collections::BTreeMap;

use metaflow_schema::tables::sides::ANY_CLIENT_KEY;

use super::{Matches, Observation, Side};

type Pool<'a> = Vec<&'a Observation>;

/// A client that both sides know is a pool of its own, as is one that never reached the server. The others
/// share one, because NAT may have changed their addresses.
pub(super) fn pools<'a>(all: impl Iterator<Item = &'a Observation>, matches: &Matches) -> Vec<Pool<'a>> {
    let mut links = BTreeMap::<(u64, u32), Pool<'a>>::new();
    for observation in all {
        links.entry((observation.server, observation.client)).or_default().push(observation);
    }
    let is_merged = links.keys().any(|(_, client)| *client == ANY_CLIENT_KEY);
    let is_mixed = |link: &Pool<'_>| is_merged || matches.is_translated(link[0]);
    let (mut pools, shared): (Vec<_>, Vec<_>) = links.into_values().partition(|link| {
        let has = |holds: fn(&Observation) -> bool| link.iter().any(|it| holds(it));
        let is_known = has(|it| it.side == Side::Client) && has(|it| it.side == Side::Server);
        let is_unanswered = has(|it| it.failures > 0) && !has(|it| it.is_answered);
        has(|it| it.is_relayed) || !is_mixed(link) && (is_known || is_unanswered)
    });
    // Several clusters or VPCs may have a server at one address. They are told apart only if that is known
    // for every link.
    let is_everywhere = |kind: &usize| shared.iter().all(|link| !is_mixed(link) && network(link, *kind) != 0);
    let kind = (0..2).find(is_everywhere);
    let mut by_network = BTreeMap::<u32, Pool<'a>>::new();
    for link in shared {
        by_network.entry(kind.map_or(0, |kind| network(&link, kind))).or_default().extend(link);
    }
    pools.extend(by_network.into_values());
    pools
}

/// One of the [`Observation::networks`], or 0 if the link's observations disagree about it.
fn network(link: &[&Observation], kind: usize) -> u32 {
    let first = link[0].networks[kind];
    if link.iter().all(|observation| observation.networks[kind] == first) { first } else { 0 }
}
