//! Finds the observers that have the same requests although their link, side or time does not show it.
//!
//! TCP sequence numbers identify a request whatever happens to its addresses, and whichever clock stamps it.
//! The job draws a sample from each link that may be affected, and searches the logs for it. Three things can
//! turn up:
//!
//! * Another side has the request on another link, because of NAT that no agent reports. Those links are
//!   compared as one.
//! * Another observer has it on the same side: a second router, or a second agent on a host. In each minute,
//!   only one of them counts, and the other's rows are *copies*.
//! * The other side has it minutes apart, as in recordings from hosts with wrong clocks. The job then
//!   compares a range that includes both.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    ops::Range,
};

use metaflow_schema::{
    Table,
    enums::SidecarHop,
    tables::{
        APPLICATION_MAP_1M, L4_FLOW_LOG, L7_FLOW_LOG, NETWORK_MAP_1M,
        sides::{ANY_CLIENT_KEY, BOUNDARY_SECONDS},
    },
};
use serde::Deserialize;

use super::{
    observations::{Comparison, Difference, Observation},
    sides::APART_SECONDS,
};
use crate::{
    rules::{Links, Side, TLS_OFFSET, link_key, side},
    sql::{each_of, is_one_of, table_name, within},
    store::{LinkQuery, Row},
};

/// Enough samples of a link to find the backends of a load balancer.
const SAMPLES_PER_LINK: usize = 128;
/// With more, each link gets fewer. They take 2 MB, and are sent to every shard.
const SAMPLES_MAX: usize = 250_000;
/// The observers of one request that are considered.
const OBSERVERS_MAX: usize = 16;
/// Observers whose amounts are within about this factor rank by their IDs, so that the one that counts does
/// not change with the requests in flight.
const RANK_STEP: f64 = 1.02;

/// The rows of a log that can be recognized at another observer.
pub(crate) struct Source {
    log: &'static Table,
    /// Has the same links in far fewer rows.
    metrics: &'static Table,
    condition: String,
    identity: &'static str,
    /// Must be equal too, but is costly to read.
    detail: &'static str,
}

/// One agent's rows of one side of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Observer {
    pub agent: u32,
    pub server: u64,
    pub client: u32,
    pub side: Side,
}

/// Two observers with a common request. Each is a server, a client, a side, an agent and a `server_key`.
#[derive(Row, Deserialize)]
pub(crate) struct Pair {
    one: (u64, u32, Side, u32, u64),
    other: (u64, u32, Side, u32, u64),
}

/// A link of which one side both starts and ends minutes after the other.
#[derive(Row, Deserialize)]
pub(crate) struct ShiftedLink {
    pub(crate) link: u64,
    pub(crate) first_minute: u32,
    pub(crate) last_minute: u32,
}

/// The observers that have requests in common.
#[derive(Debug, Default)]
pub struct Matches {
    /// Their links, each with its `server_key`.
    links: BTreeMap<(u64, u32), u64>,
    /// The links that have requests of another link.
    translated: HashSet<(u64, u32)>,
    /// For a server, a lower one of its group.
    parents: HashMap<u64, u64>,
    /// For an observer, the others on its side.
    rivals: HashMap<Observer, Vec<Observer>>,
}

impl Source {
    pub(crate) fn all() -> [Self; 2] {
        [Self::requests(), Self::unparsed_connections()]
    }

    /// Datagrams match only on one link, because a resolver may send the same query to several servers.
    fn requests() -> Self {
        Self {
            log: &L7_FLOW_LOG,
            metrics: &APPLICATION_MAP_1M,
            condition: format!(
                "if(protocol = 6, req_tcp_seq != 0 AND resp_tcp_seq != 0 AND sidecar_hop = {}, \
                 protocol = 17 AND request_id != 0)",
                SidecarHop::None as u8
            ),
            identity: "if(protocol = 6, cityHash64(req_tcp_seq, resp_tcp_seq), \
                       cityHash64(server_key, client_key, client_port, request_id, toUnixTimestamp(time)))",
            detail: "cityHash64(request_resource)",
        }
    }

    fn unparsed_connections() -> Self {
        Self {
            log: &L4_FLOW_LOG,
            metrics: &NETWORK_MAP_1M,
            condition: "l7_request = 0 AND syn_seq != 0 AND synack_seq != 0".to_owned(),
            identity: "cityHash64(syn_seq, synack_seq)",
            detail: "protocol",
        }
    }

    /// The clauses that select its rows in a range, of the servers that a condition selects.
    fn rows(&self, range: &Range<u32>, servers: Option<&str>) -> String {
        let Self { log, condition, .. } = self;
        format!(
            "FROM {}{} WHERE {} AND duplicate = 0 AND client_key != {ANY_CLIENT_KEY} AND {condition}",
            table_name(log),
            prewhere(servers),
            within(range)
        )
    }

    /// A query for the links that do not have exactly one observer on each end, and their `key`s.
    fn irregular_links(&self, range: &Range<u32>, servers: Option<&str>) -> String {
        let side = side();
        format!(
            "SELECT {} AS link, any(server_key) AS key FROM {}{} WHERE {} AND {} GROUP BY link \
             HAVING min({side}) != 1 OR max({side}) != 2 OR uniqUpTo(2)(agent_id * 4 + {side}) != 2",
            link(),
            table_name(self.metrics),
            prewhere(servers),
            within(range),
            Links(self.metrics).is_observation(),
        )
    }

    /// A query for the `server_key`s whose requests may have a match in whole minutes. A link that has both
    /// its observers in one region is not compared with other regions.
    pub(crate) fn select_servers<'a>(&'a self, range: &'a Range<u32>) -> LinkQuery<'a, u64> {
        let merged = move |links: Option<Vec<u64>>| {
            let is_wanted = links.map(|links| is_one_of(&link(), &links));
            let irregular = self.irregular_links(range, is_wanted.as_deref());
            format!("SELECT DISTINCT key FROM ({irregular}) ORDER BY key")
        };
        let regional = format!("SELECT link FROM ({})", self.irregular_links(range, None));
        LinkQuery { regional, merged: Box::new(merged) }
    }

    /// The condition that a row is among the samples from a range of the `links`, which is a query. The
    /// lowest hashes are a sample that every run of the job draws alike.
    fn is_sample(&self, range: &Range<u32>, links: &str, servers: Option<&str>) -> String {
        let (identity, link) = (self.identity, link());
        format!(
            "{identity} IN (SELECT sample FROM (SELECT groupArraySorted({SAMPLES_PER_LINK})({identity}) AS \
             samples {} AND {link} IN ({links}) GROUP BY {link}, agent_id) \
             ARRAY JOIN samples AS sample, arrayEnumerate(samples) AS place \
             ORDER BY place LIMIT {SAMPLES_MAX})",
            self.rows(range, servers),
        )
    }

    /// A statement for the [`Pair`]s with a sample from these servers, except for the two sides of one link.
    /// Where a host reports its NAT, the rows themselves tie the links together. One common datagram could be
    /// a coincidence.
    pub(crate) fn select_pairs(&self, range: &Range<u32>, server_keys: &[u64]) -> String {
        let Self { identity, detail, .. } = self;
        let servers = has_server_key(server_keys.iter().copied().collect());
        let irregular = format!("SELECT link FROM ({})", self.irregular_links(range, Some(&servers)));
        let side = side();
        format!(
            "SELECT one, other FROM (SELECT max(protocol = 6) AS is_tcp, \
             groupUniqArray({OBSERVERS_MAX})(({}, client_key, {side}, agent_id, server_key)) AS observers \
             {} AND {} GROUP BY {identity}, {detail} HAVING max(relay_server_key) = 0) \
             ARRAY JOIN observers AS one ARRAY JOIN observers AS other \
             WHERE one < other AND (one.1 != other.1 OR one.2 != other.2 OR one.3 = other.3) \
             GROUP BY one, other HAVING max(is_tcp) OR count() > 1",
            server(),
            self.rows(range, None),
            self.is_sample(range, &irregular, Some(&servers)),
        )
    }
}

impl Observer {
    pub(super) fn of(&Observation { agent, server, client, side, .. }: &Observation) -> Self {
        Self { agent, server, client, side }
    }

    fn link(self) -> (u64, u32) {
        (self.server, self.client)
    }
}

impl Matches {
    pub(crate) fn add(&mut self, Pair { one, other }: Pair) {
        // What holds for the requests on a link also holds for its failed handshakes.
        for offset in [0, TLS_OFFSET] {
            self.insert([one, other].map(|(server, client, side, agent, server_key)| {
                (Observer { agent, server: server.wrapping_add(offset), client, side }, server_key)
            }));
        }
    }

    pub(super) fn insert(&mut self, pair: [(Observer, u64); 2]) {
        self.links.extend(pair.map(|(observer, server_key)| (observer.link(), server_key)));
        let [one, other] = pair.map(|(observer, _)| observer);
        if one.link() != other.link() {
            self.translated.extend([one.link(), other.link()]);
        }
        let groups = [one, other].map(|observer| self.group(observer.server));
        if groups[0] != groups[1] {
            self.parents.insert(groups[0].max(groups[1]), groups[0].min(groups[1]));
        }
        if one.side == other.side {
            self.rivals.entry(one).or_default().push(other);
            self.rivals.entry(other).or_default().push(one);
        }
    }

    /// The lowest of the servers that are compared together with this one.
    pub fn group(&self, mut server: u64) -> u64 {
        while let Some(parent) = self.parents.get(&server) {
            server = *parent;
        }
        server
    }

    /// Whether one of the [`Self::links`] has this server.
    pub fn has_server(&self, server: u64) -> bool {
        self.links.range((server, 0)..=(server, u32::MAX)).next().is_some()
    }

    /// The links that must be compared second by second, even if their sides agree.
    pub fn links(&self) -> impl Iterator<Item = Difference> {
        self.links.iter().map(|(&(server, client), &server_key)| Difference {
            server,
            client,
            server_key,
            only_side: None,
            minutes: 0,
        })
    }

    pub(super) fn is_translated(&self, observation: &Observation) -> bool {
        self.translated.contains(&(observation.server, observation.client))
    }

    /// The observers whose rows are copies, each with a minute. The one with the most traffic counts, except
    /// in the minutes of its gaps. Parallel routers have no request in common, so they all count.
    pub(super) fn copies(&self, all: &[Observation], comparison: Comparison) -> BTreeSet<(Observer, u32)> {
        let mut amounts = BTreeMap::<(Observer, u32), f64>::new();
        for observation in all.iter().filter(|it| self.rivals.contains_key(&Observer::of(it))) {
            *amounts.entry((Observer::of(observation), observation.second)).or_default() +=
                observation.amount as f64;
        }
        let amount = |observer: Observer, seconds: Range<u32>| -> f64 {
            amounts.range((observer, seconds.start)..(observer, seconds.end)).map(|(_, amount)| amount).sum()
        };
        let mut observers = Vec::from_iter(amounts.keys().map(|(observer, _)| *observer));
        observers.dedup();
        observers
            .sort_by_cached_key(|observer| Reverse(amount(*observer, 0..u32::MAX).log(RANK_STEP) as u64));
        let margin = comparison.bucket_seconds.max(BOUNDARY_SECONDS);
        let mut copies = BTreeSet::new();
        for minute in BTreeSet::from_iter(amounts.keys().map(|(_, second)| second / 60 * 60)) {
            let around = minute.saturating_sub(margin)..minute + 60 + margin;
            let mut counted = BTreeSet::new();
            for &observer in &observers {
                let own = amount(observer, minute..minute + 60);
                let rivals = self.rivals[&observer].iter().copied().filter(|rival| counted.contains(rival));
                let rivals = BTreeSet::from_iter(rivals);
                // With the margins, they have all that this one stamped within the minute.
                let theirs: f64 = rivals.iter().map(|rival| amount(*rival, around.clone())).sum();
                if rivals.is_empty() || own > theirs * comparison.tolerance {
                    counted.retain(|other| !rivals.contains(other));
                    counted.insert(observer);
                }
            }
            let others = observers.iter().filter(|observer| !counted.contains(*observer));
            let active = others.filter(|observer| amount(**observer, minute..minute + 60) > 0.0);
            copies.extend(active.map(|observer| (*observer, minute)));
        }
        copies
    }
}

/// A statement for the [`ShiftedLink`]s of these servers in the `horizon` that have rows in `range`.
pub(crate) fn select_shifted_links(
    range: &Range<u32>,
    horizon: &Range<u32>,
    server_keys: BTreeSet<u64>,
) -> String {
    let side = side();
    let [of_start, of_end] = ["minIf", "maxIf"].map(|extreme| {
        format!("toInt64({extreme}(time, {side} = 1)) - toInt64({extreme}(time, {side} = 2))")
    });
    format!(
        "SELECT {} AS link, toUInt32(min(time)) AS first_minute, toUInt32(max(time)) AS last_minute FROM {} \
         PREWHERE {} WHERE {} AND {} GROUP BY link \
         HAVING max({side} = 1) AND max({side} = 2) AND max({}) AND (least({of_start}, {of_end}) > \
         {APART_SECONDS} OR greatest({of_start}, {of_end}) < -{APART_SECONDS}) LIMIT {}",
        link(),
        table_name(&APPLICATION_MAP_1M),
        has_server_key(server_keys),
        within(horizon),
        Links(&APPLICATION_MAP_1M).is_observation(),
        within(range),
        SAMPLES_MAX / SAMPLES_PER_LINK,
    )
}

/// A statement for those of these links whose sides have the same request minutes apart.
pub(crate) fn select_skewed_links(range: &Range<u32>, horizon: &Range<u32>, links: BTreeSet<u64>) -> String {
    let (source, links) = (Source::requests(), format!("SELECT {}", each_of(links)));
    let (link, side) = (link(), side());
    format!(
        "SELECT DISTINCT {link} AS link {} AND link IN ({links}) AND {} GROUP BY link, {} \
         HAVING min({side}) != max({side}) AND dateDiff('second', min(time), max(time)) > {APART_SECONDS}",
        source.rows(horizon, None),
        source.is_sample(range, &links, None),
        source.identity,
    )
}

/// A row's server, without the offset of TLS handshakes.
fn server() -> String {
    Links(&NETWORK_MAP_1M).server("")
}

fn link() -> String {
    format!("({})", link_key(&server(), "client_key"))
}

fn has_server_key(keys: BTreeSet<u64>) -> String {
    format!("server_key IN (SELECT {})", each_of(keys))
}

/// Rows are sorted by their service, so ClickHouse reads no other column where a few servers have none.
fn prewhere(servers: Option<&str>) -> String {
    servers.map(|servers| format!(" PREWHERE {servers}")).unwrap_or_default()
}
