//! Decides whether spans and agents have one server under two names, and whose rows then count.
//!
//! A wrong merge would hide a server, so requests that merely look alike must also be as many as the spans.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use metaflow_schema::tables::sides::ANY_CLIENT_KEY;
use serde::Deserialize;

use crate::{
    rules::aliases::{matches, volumes},
    sql::{each_of, seconds},
    store::Row,
};

/// The share of the compared spans that must have a request, and of the requests that must have a span.
const SHARE_MIN: f64 = 0.8;
/// By which share two counts of the same requests may differ, because clocks put them into other minutes.
const SKEW: f64 = 0.02;

/// The requests on one link that match some spans of a service in a minute.
#[derive(Debug, Clone, Copy, Default, Row, Deserialize)]
pub struct Match {
    minute: u32,
    service: u32,
    host: u32,
    server: u64,
    client: u32,
    /// How many of the spans were compared.
    samples: u32,
    /// The requests that all of them stand for, and the variance of that number if they are sampled.
    total: f64,
    variance: f64,
    /// Each has a bit for every compared span with such a request: one with the same protocol or path at the
    /// same time; one to a database of the same name; and one with the same trace header or connection.
    similar: u32,
    same_database: u32,
    same_request: u32,
    /// Whether agents know more than the server's address.
    is_named: bool,
    /// Whether the server is on the spans' own host, where other rules apply.
    is_on_host: bool,
}

/// The agents' requests by minute, server and client.
pub type Volumes = BTreeMap<(u32, u64, u32), f64>;

/// A server with two names in one minute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Alias {
    /// These spans do not count.
    Spans { service: u32, host: u32 },
    /// The agents' rows of this server do not count, because they know only its address.
    Address { server: u64 },
}

impl Match {
    /// A statement for the matches in whole minutes, ordered by minute, service and host.
    pub fn select(range: &Range<u32>) -> String {
        matches(&seconds(range))
    }

    fn covers(&self, bits: u32) -> bool {
        f64::from(bits.count_ones()) >= SHARE_MIN * f64::from(self.samples)
    }

    fn is_as_many(&self, requests: f64) -> bool {
        (requests - self.total).abs() <= 1.0 + SKEW * self.total + 2.0 * self.variance.sqrt()
    }
}

/// A statement for the [`Volumes`] of the servers that have matches. Their other clients are added up.
pub fn select_volumes(range: &Range<u32>, matches: &[Match]) -> String {
    let servers = each_of(matches.iter().map(|it| it.server).collect());
    let clients = each_of(matches.iter().map(|it| it.client.into()).collect());
    let client = format!("if(client_key IN (SELECT {clients}), client_key, {ANY_CLIENT_KEY})");
    volumes(&seconds(range), &format!("server IN (SELECT {servers})"), &client)
}

/// The aliases, each with its minute.
pub fn find(matches: &[Match], volumes: &Volumes) -> Vec<(u32, Alias)> {
    let key = |it: &Match| (it.minute, it.service, it.host);
    let groups = matches.chunk_by(|one, other| key(one) == key(other));
    groups.flat_map(|all| of_service(all, volumes).into_iter().map(move |it| (all[0].minute, it))).collect()
}

fn of_service(all: &[Match], volumes: &Volumes) -> Vec<Alias> {
    let Match { minute, service, host, total, .. } = all[0];
    let links = same_requests(all, volumes);
    if links.is_empty() || all.iter().any(|it| it.is_on_host) {
        return vec![];
    }
    let is_named = |server: &u64| all.iter().any(|it| it.server == *server && it.is_named);
    let addresses = BTreeSet::from_iter(links.iter().map(|it| it.server).filter(|it| !is_named(it)));
    let of_server = |server: &u64| volumes.range((minute, *server, 0)..=(minute, *server, u32::MAX));
    let observed: f64 = addresses.iter().flat_map(of_server).map(|(_, requests)| requests).sum();
    // Fewer spans are sampled at a rate that they do not state.
    if addresses.is_empty() || total < SHARE_MIN * observed {
        return vec![Alias::Spans { service, host }];
    }
    addresses.into_iter().map(|server| Alias::Address { server }).collect()
}

/// The links that have the spans' requests, by the best evidence that there is.
fn same_requests<'a>(all: &'a [Match], volumes: &Volumes) -> Vec<&'a Match> {
    let spans = &all[0];
    let bits = |of: fn(&Match) -> u32| all.iter().map(of).fold(0, |one, other| one | other);
    let having = |of: fn(&Match) -> u32| Vec::from_iter(all.iter().filter(|it| of(it) != 0));
    // A port may be in use for two servers at once.
    if bits(|it| it.same_request).count_ones() >= spans.samples.min(2) {
        return having(|it| it.same_request);
    }
    if spans.covers(bits(|it| it.same_database)) {
        return having(|it| it.same_database);
    }
    let requests = |it: &Match| volumes.get(&(it.minute, it.server, it.client)).copied().unwrap_or(0.0);
    let are_same = |links: &&[Match]| {
        spans.covers(links.iter().fold(0, |bits, it| bits | it.similar))
            && spans.is_as_many(links.iter().map(requests).sum())
    };
    [all].into_iter().chain(all.chunks(1)).find(are_same).into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: u32 = 0x3ff;
    const SPANS: &[Alias] = &[Alias::Spans { service: 3, host: 0 }];

    /// Each link has the number of its requests. There are 50 spans.
    fn check(links: &[(Match, f64)], expected: &[Alias]) {
        let volumes = links.iter().map(|(it, requests)| ((0, it.server, it.client), *requests)).collect();
        let found = find(&Vec::from_iter(links.iter().map(|(it, _)| *it)), &volumes);
        assert_eq!(Vec::from_iter(found.into_iter().map(|(_, it)| it)), expected, "{links:?}");
    }

    fn similar(server: u64, similar: u32) -> Match {
        Match { service: 3, server, samples: 10, total: 50.0, similar, is_named: true, ..Match::default() }
    }

    #[test]
    fn similar_requests_must_be_as_many_as_the_spans() {
        check(&[(similar(1, ALL), 51.0)], SPANS);
        check(&[(similar(1, ALL), 900.0)], &[]);
        check(&[(similar(1, 0xf), 50.0)], &[]);
        check(&[(similar(1, 0x1f), 20.0), (similar(2, 0x3e0), 30.0)], SPANS);
        check(&[(similar(1, ALL), 900.0), (similar(2, ALL), 50.0)], SPANS);
        check(&[(Match { variance: 150.0, ..similar(1, ALL) }, 70.0)], SPANS);
    }

    #[test]
    fn headers_and_names_suffice() {
        check(&[(Match { same_database: ALL, ..similar(1, ALL) }, 900.0)], SPANS);
        check(&[(Match { same_request: 3, ..similar(1, 3) }, 900.0)], SPANS);
        check(&[(Match { same_request: 1, ..similar(1, 1) }, 900.0)], &[]);
        check(&[(Match { same_request: ALL, is_on_host: true, ..similar(1, ALL) }, 50.0)], &[]);
    }

    #[test]
    fn spans_replace_a_bare_address_unless_they_lack_requests() {
        let proxy = Match { same_request: ALL, ..similar(1, ALL) };
        let address = Match { server: 2, is_named: false, ..proxy };
        check(&[(proxy, 50.0), (address, 30.0)], &[Alias::Address { server: 2 }]);
        check(&[(address, 500.0)], SPANS);
    }
}
