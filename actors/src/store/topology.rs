//! What a node knows about the store's servers, and which of them it reads and writes. No I/O.
//!
//! A server is identified by its URL. The list of members is a map in which the highest version of an entry
//! wins. Every server has a copy, and nodes merge the copies that their probes return.

mod history;
mod state;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use metaflow_engine::regions::{self, Shard};
use metaflow_query::Remote;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

pub(super) use history::{Census, DELETIONS_RUN, Partitions};
pub use history::{Checkpoint, LostRange};
pub(super) use state::{Comparison, record};
pub use state::{Debt, Member, Origin, Removal, Removals, RepairProgress, Role, State, StateRow};

/// Every insert is repeated for each, so more than this is a mistake.
pub const REPLICAS_MAX: usize = 4;
/// A node acts on a server's state for this long after it requested it. Repairs rely on that; see
/// [`SETTLE_TIME`].
const FRESH_FOR: Duration = Duration::from_secs(6);
/// After this long, every node that reads or writes knows of a change to a server.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(8);
/// A replica whose oldest missing insert is older than this is not read.
const DELAY_SECONDS_MAX: u64 = 5;
/// For how long writes skip a server that responds but missed one. It doubles with each miss in a row.
const AVOIDANCE_MIN: Duration = Duration::from_secs(5);
const AVOIDANCE_MAX: Duration = Duration::from_secs(60);
/// Healthy repairs fail once or twice, as when a starting node kills its own statements.
const REPAIR_FAILURES_MIN: u32 = 3;

/// The store as one node sees it. Without servers, the store is the one that the node was given.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Topology {
    /// The shard that this node writes to.
    pub own: Shard,
    /// Identifies the data of that shard. Empty until it has been read.
    pub origin: String,
    pub(super) servers: BTreeMap<String, Server>,
    /// The gaps that servers had when they last responded. They stay known while those servers are away.
    pub(super) debts: BTreeSet<Debt>,
    /// Whether the servers are `metaflow store`, whose engines reach each other through relays.
    pub(super) is_relayed: bool,
    #[serde(skip)]
    pub(super) internal_replication: bool,
    /// Spreads the queries of nodes over the servers of a shard.
    #[serde(skip)]
    pub(super) preference: usize,
    /// A server of another shard that this node queries through, while none of its own responds.
    #[serde(skip)]
    pub(super) gateway: Option<String>,
    /// This node's own shard rejects the query user's credentials, so queries fail.
    #[serde(skip)]
    pub is_reader_rejected: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Server {
    pub(super) member: Member,
    /// The result of the last probe that succeeded.
    pub(super) state: Option<Arc<State>>,
    /// The gaps that it is known to hold were recorded before this Unix second of its clock.
    #[serde(default)]
    gaps_until: u64,
    /// The same under each of its earlier IDs, while it is the source of any debt.
    #[serde(default)]
    earlier_gaps_until: BTreeMap<String, u64>,
    /// The Unix second at which they begin, if that is known.
    #[serde(default)]
    pub(super) gaps_since: Option<u64>,
    #[serde(skip)]
    pub(super) link: Link,
}

/// This process's experience with a server.
#[derive(Debug, Clone)]
pub(super) struct Link {
    /// Why the last probe failed.
    pub(super) error: Option<String>,
    /// When the probe that returned the state began.
    pub(super) probed: Option<Instant>,
    /// How long it took.
    latency: Duration,
    /// The configured URL that leads to it, if there is one.
    pub(super) endpoint: Option<String>,
    /// The origin that it last reported, even if that was refused.
    origin: Option<String>,
    /// Since when it has had no tables.
    pub(super) empty_since: Option<Instant>,
    /// The ID that it had when this process migrated its tables.
    pub(super) migrated: Option<String>,
    /// Writes skip it until then, because it failed to take some that another server took.
    pub(super) avoided_until: Option<Instant>,
    /// How often that has happened in a row.
    pub(super) misses: u32,
    /// How often this node has failed to repair it in a row, and the last cause. It may be unable to take a
    /// record of that.
    pub(super) repair_failures: (u32, String),
}

impl Default for Link {
    fn default() -> Self {
        Self {
            error: Some("it has not responded yet".to_owned()),
            probed: None,
            latency: Duration::ZERO,
            endpoint: None,
            origin: None,
            empty_since: None,
            migrated: None,
            avoided_until: None,
            misses: 0,
            repair_failures: (0, String::new()),
        }
    }
}

/// Whether a server can be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Condition {
    Complete,
    /// It lacks rows, for this many seconds if that is known.
    Behind(Option<u64>),
    /// It is new or was emptied, and has not been given the shard's history yet.
    Empty,
    Unreachable(String),
}

/// A server, for operators.
#[derive(Debug, Clone)]
pub struct ServerStatus {
    pub url: String,
    pub shard: Shard,
    pub role: Role,
    pub condition: Condition,
    pub repair: Option<RepairProgress>,
}

/// The servers that a statement reads.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Route {
    /// The server that runs it.
    pub(super) coordinator: Option<String>,
    /// At most one of each shard.
    pub(super) servers: Vec<String>,
    /// The shards of which none is read, or one that is not complete.
    pub(super) missing: Vec<String>,
}

impl Server {
    pub(super) fn new(member: Member) -> Self {
        Self {
            member,
            state: None,
            gaps_until: 0,
            earlier_gaps_until: BTreeMap::new(),
            gaps_since: None,
            link: Link::default(),
        }
    }

    /// Notes that it holds gaps for another server now, for rows from the Unix second `since` on.
    pub(super) fn note_gaps(&mut self, since: Option<u64>) {
        self.gaps_since = self.gaps_since.into_iter().chain(since).min();
        // Both terms are rounded down.
        let now =
            self.state.as_ref().zip(self.link.probed).map(|(it, at)| it.now + at.elapsed().as_secs() + 2);
        self.gaps_until = now.unwrap_or(u64::MAX);
    }

    /// Why this node's repairs of it keep failing.
    pub(super) fn repair_error(&self) -> Option<String> {
        let (count, cause) = &self.link.repair_failures;
        (*count >= REPAIR_FAILURES_MIN).then(|| cause.clone())
    }

    /// The last report on its repair, or this node's own failure if no node is at work.
    fn repair(&self) -> Option<RepairProgress> {
        let state = self.state.as_ref()?;
        let failure = self.repair_error().filter(|_| state.repairers().next().is_none());
        let failure = failure.map(|error| RepairProgress { error: Some(error), ..RepairProgress::default() });
        failure.or_else(|| state.last_repair())
    }

    pub(super) fn is_reachable(&self) -> bool {
        self.link.error.is_none()
    }

    /// Whether its state is recent enough for something that happened at this time.
    pub(super) fn is_fresh(&self, at: Instant) -> bool {
        self.link.probed.is_some_and(|probed| probed + FRESH_FOR > at)
    }

    /// Changes when it is emptied, or has lost rows.
    pub(super) fn id(&self) -> &str {
        self.state.as_ref().map_or("", |state| &state.id)
    }

    pub(super) fn is_migrated(&self) -> bool {
        self.link.migrated.as_deref() == Some(self.id())
    }

    pub(super) fn is_avoided(&self) -> bool {
        self.link.avoided_until.is_some_and(|until| Instant::now() < until)
    }

    /// The origin of its data, if it was given that under this URL and since it became a member. A copied
    /// directory, or one that comes back after its removal, has missed rows that no gap records.
    pub(super) fn origin(&self, url: &str) -> Option<&str> {
        let origin = self.state.as_ref()?.origin.as_ref()?;
        (origin.url == url && origin.since == self.member.since).then_some(&origin.id)
    }
}

impl Topology {
    /// All shards, starting with this node's. A region's first shard exists even if no server of it is known.
    pub fn shards(&self) -> Vec<Shard> {
        let known = self.serving().map(|(_, server)| &server.member.shard).chain([&self.own]);
        let first = |shard: &Shard| Shard { region: shard.region.clone(), number: 0 };
        let mut others: BTreeSet<Shard> = known.flat_map(|shard| [shard.clone(), first(shard)]).collect();
        others.remove(&self.own);
        [self.own.clone()].into_iter().chain(others).collect()
    }

    /// The shards of this node's region, starting with its own.
    pub fn region_shards(&self) -> Vec<Shard> {
        self.shards().into_iter().filter(|shard| shard.region == self.own.region).collect()
    }

    /// The names of the shards that queries would leave out, or read incompletely.
    pub fn missing_shards(&self) -> Vec<String> {
        self.route(&self.shards(), None).missing
    }

    /// Whether this node's shard takes only resent batches.
    pub fn is_draining(&self) -> bool {
        self.members_of(&self.own).any(|(_, server)| server.member.role == Role::Draining)
    }

    /// The URLs of the servers that this node writes to.
    pub fn own_urls(&self) -> Vec<String> {
        self.members_of(&self.own).map(|(url, _)| url.clone()).collect()
    }

    /// Whether queries read the data with this origin, or know that they cannot reach this shard.
    pub fn accounts_for(&self, shard: &Shard, origin: &str) -> bool {
        let is_read = self.serving().any(|(url, server)| server.origin(url) == Some(origin));
        let servers: Vec<_> = self.members_of(shard).collect();
        let is_reported = !servers.is_empty() && self.missing_shards().contains(&shard.to_string());
        origin == self.origin || is_read || is_reported
    }

    pub fn statuses(&self) -> Vec<ServerStatus> {
        let members = self.servers.iter().filter(|(_, server)| server.member.role != Role::Removed);
        let mut statuses: Vec<_> = members
            .map(|(url, server)| {
                let condition = self.condition(url, server);
                let is_repairable = matches!(condition, Condition::Behind(_) | Condition::Empty);
                let repair = server.repair().filter(|_| is_repairable);
                let Member { shard, role, .. } = server.member.clone();
                ServerStatus { url: url.clone(), shard, role, condition, repair }
            })
            .collect();
        statuses.sort_by(|one, other| one.shard.cmp(&other.shard));
        statuses
    }

    fn condition(&self, url: &str, server: &Server) -> Condition {
        match (&server.link.error, &server.state) {
            (Some(_), _) if server.link.empty_since.is_some() => Condition::Empty,
            (Some(error), _) => Condition::Unreachable(error.clone()),
            // The next write skips it, so it would not be safe to stop the other one.
            _ if server.is_avoided() && self.is_mirrored() => Condition::Behind(None),
            _ if self.is_complete(url) => Condition::Complete,
            (_, Some(state)) if self.internal_replication => Condition::Behind(state.delay_seconds),
            (_, Some(state)) if server.origin(url).is_some() => {
                let gaps = self.servers.values().flat_map(|it| &it.state).flat_map(|it| &it.gaps);
                let oldest = gaps.filter(|gaps| gaps.debt.server == url).map(|gaps| gaps.oldest).min();
                Condition::Behind(oldest.filter(|it| *it > 0).map(|it| state.now.saturating_sub(it)))
            }
            (_, Some(state)) if state.history.epoch > 0 => Condition::Behind(None),
            _ => Condition::Empty,
        }
    }

    /// The servers that are read and written.
    pub(super) fn serving(&self) -> impl Iterator<Item = (&String, &Server)> {
        self.servers.iter().filter(|(_, server)| server.member.role.is_serving())
    }

    pub(super) fn members_of<'a>(
        &'a self,
        shard: &'a Shard,
    ) -> impl Iterator<Item = (&'a String, &'a Server)> {
        self.serving().filter(move |(_, server)| server.member.shard == *shard)
    }

    /// The servers of this node's shard that it probes, which includes those that are only copied from.
    pub(super) fn own_servers(&self) -> impl Iterator<Item = (&String, &Server)> {
        self.servers.iter().filter(|(_, it)| it.member.shard == self.own && it.member.role != Role::Removed)
    }

    pub(super) fn probed_urls(&self) -> Vec<String> {
        let others = self.serving().filter(|(_, server)| server.member.shard != self.own);
        self.own_servers().chain(others).map(|(url, _)| url.clone()).collect()
    }

    /// The longest that the last probe of a server of this node's shard took, of those that responded.
    pub(super) fn slowest_probe(&self) -> Duration {
        let responding = self.own_servers().filter(|(_, server)| server.is_reachable());
        responding.map(|(_, server)| server.link.latency).max().unwrap_or_default()
    }

    /// Whether this node's shard has several servers.
    pub(super) fn is_mirrored(&self) -> bool {
        self.own_servers().nth(1).is_some()
    }

    /// A store of one server needs no list of members, so that server can be moved or replaced freely.
    pub(super) fn is_recorded(&self) -> bool {
        self.servers.len() > 1 || !self.own.is_first()
    }

    pub(super) fn is_reachable(&self, url: &str) -> bool {
        self.servers.get(url).is_some_and(Server::is_reachable)
    }

    /// Whether a server has all rows of its shard, as far as is known.
    pub fn is_complete(&self, url: &str) -> bool {
        let Some(server) = self.servers.get(url) else { return false };
        if self.internal_replication {
            let delay = server.state.as_ref().and_then(|state| state.delay_seconds);
            return delay.is_some_and(|seconds| seconds <= DELAY_SECONDS_MAX);
        }
        server.origin(url).is_some() && !self.debts.iter().any(|debt| debt.server == url)
    }

    /// For how much longer another node may take the server of a debt for complete, by the source's last
    /// state. It has then acted on a state from before the first open gap for as long as it may.
    pub(super) fn time_until_known(&self, debt: &Debt) -> Duration {
        let is_read =
            self.servers.get(&debt.server).is_some_and(|server| server.origin(&debt.server).is_some());
        let state =
            self.servers.get(&debt.source).and_then(|source| source.state.as_ref()).filter(|_| is_read);
        let age = state.and_then(|state| {
            let gaps = state.gaps.iter().find(|gaps| gaps.debt == *debt)?;
            // Both times are rounded down.
            Some(Duration::from_secs(state.now.saturating_sub(gaps.oldest + 1)))
        });
        age.map_or(Duration::ZERO, |age| FRESH_FOR.saturating_sub(age))
    }

    /// Whether a server has gone back to a time before a mirror's last deletion, and has not been repaired.
    pub(super) fn has_deleted_rows(&self, url: &str) -> bool {
        let Some(server) = self.servers.get(url).filter(|it| it.origin(url).is_none()) else { return false };
        let loss = server.state.as_ref().and_then(|state| state.history.loss.as_ref());
        let mirrors = self.members_of(&server.member.shard).filter(|(other, _)| *other != url);
        let deleted_ms = mirrors.flat_map(|(_, it)| &it.state).map(|it| it.deleted_ms).max().unwrap_or(0);
        loss.is_some_and(|loss| deleted_ms > u64::from(loss.seconds.start) * 1_000)
    }

    /// The server of a shard to read: one that responds and is complete, or else the nearest to that.
    pub(super) fn choose<'a>(&'a self, shard: &'a Shard) -> Option<&'a String> {
        let mut servers: Vec<_> = self.members_of(shard).collect();
        // ClickHouse's replicas do not see each other's inserts at once, so all nodes keep to the same one.
        if !self.internal_replication && !servers.is_empty() {
            let first = self.preference % servers.len();
            servers.rotate_left(first);
        }
        let rank = |(url, server): &(&String, &Server)| {
            let is_avoided = self.internal_replication && server.is_avoided();
            (!server.is_reachable(), is_avoided, !self.is_complete(url), server.origin(url).is_none())
        };
        servers.into_iter().min_by_key(rank).map(|(url, _)| url)
    }

    /// How to read these shards. `pinned` is the server of this node's shard to use.
    pub(super) fn route(&self, shards: &[Shard], pinned: Option<&String>) -> Route {
        let own = pinned.or_else(|| self.choose(&self.own));
        let is_down = pinned.is_none() && own.is_some_and(|url| !self.is_reachable(url));
        let gateway = self.gateway.as_ref().filter(|_| is_down);
        let mut route = Route { coordinator: gateway.or(own).cloned(), ..Route::default() };
        for shard in shards {
            // Without an alternative, this node's own server is tried even if its probes fail.
            let server = if *shard == self.own {
                own.filter(|_| gateway.is_none())
            } else {
                self.choose(shard).filter(|url| self.is_reachable(url) && !self.has_deleted_rows(url))
            };
            let is_alone = *shard == self.own && gateway.is_none() && !self.is_mirrored();
            if !is_alone && !server.is_some_and(|url| self.is_complete(url)) {
                route.missing.push(shard.to_string());
            }
            route.servers.extend(server.cloned());
        }
        route
    }

    /// How one server reads these others.
    pub(super) fn remote<'a>(&self, urls: impl IntoIterator<Item = &'a String>) -> Remote {
        let urls = Vec::from_iter(urls);
        // A relay encrypts what its engine sends. A table function has one protocol for all its servers, so
        // it must not be the weaker one.
        let is_secure = !self.is_relayed && urls.iter().any(|url| url.starts_with("https://"));
        let host = |url: &String| {
            if self.is_relayed {
                return regions::host(url);
            }
            // The servers' native port is the same as that of the one that runs the statement.
            let authority =
                url.split_once("://").map_or(url.as_str(), |(_, rest)| rest.trim_end_matches('/'));
            let has_port = |(_, port): &(&str, &str)| port.bytes().all(|byte| byte.is_ascii_digit());
            authority.rsplit_once(':').filter(has_port).map_or(authority, |(host, _)| host).replace('\'', "")
        };
        Remote { servers: regions::servers(urls.into_iter().map(host)), is_secure }
    }

    /// Adopts a member's entry if it is newer than the known one.
    pub fn merge(&mut self, url: &str, member: &Member) {
        match self.servers.get_mut(url) {
            Some(known) if known.member.version >= member.version => {}
            Some(known) => known.member = member.clone(),
            None => drop(self.servers.insert(url.to_owned(), Server::new(member.clone()))),
        }
        if member.role == Role::Removed && !self.servers[url].member.role.is_serving() {
            // The nodes of a shard remember what its removed server had, and report that as lost.
            let is_own = member.shard == self.own;
            self.debts.retain(|debt| debt.server != url && (is_own || debt.is_notice || debt.source != url));
        }
    }

    /// Takes in the result of a probe that began at `started`.
    pub fn observe(&mut self, url: &str, state: State, started: Instant) {
        let Some(server) = self.servers.get(url).filter(|it| it.link.probed <= Some(started)) else { return };
        let is_own = server.member.shard == self.own;
        let conflict = self.conflict(url, server, &state);
        if conflict.is_none() {
            for (name, member) in &state.members {
                // Another shard may have learned of a server from a node whose store is unrelated to this
                // one.
                if is_own || member.version > 0 || member.shard != self.own {
                    self.merge(name, member);
                }
            }
            self.update_debts(url, &state);
        }
        let is_source = self.debts.iter().any(|debt| debt.source == url);
        let Some(server) = self.servers.get_mut(url) else { return };
        if !server.is_reachable() {
            (server.link.avoided_until, server.link.misses) = (None, 0);
        }
        (server.link.probed, server.link.empty_since) = (Some(started), None);
        server.link.origin = state.origin.as_ref().map(|origin| origin.id.clone());
        (server.link.error, server.link.latency) = (conflict, started.elapsed());
        if server.is_reachable() {
            let oldest = state.gaps.iter().filter(|it| !it.debt.is_notice).map(|it| it.oldest).min();
            if !is_source {
                (server.gaps_since, server.earlier_gaps_until) = (None, BTreeMap::new());
            } else if server.id() != state.id {
                server.earlier_gaps_until.insert(server.id().to_owned(), server.gaps_until);
            }
            server.state = Some(Arc::new(state));
            if oldest.is_some() {
                server.note_gaps(oldest);
            }
            if let Some(origin) = server.origin(url).filter(|_| is_own) {
                self.origin = origin.to_owned();
            }
        }
    }

    /// Takes in the failure of a probe that began at `started`.
    pub fn observe_failure(&mut self, url: &str, reason: String, is_empty: bool, started: Instant) {
        let link = self.servers.get_mut(url).map(|server| &mut server.link);
        let Some(link) = link.filter(|link| link.probed <= Some(started)) else { return };
        if link.error.is_none() {
            tracing::warn!(url, reason, "a store server is unreachable");
        }
        link.empty_since = is_empty.then(|| link.empty_since.unwrap_or(started));
        link.error = Some(reason);
    }

    /// Has writes skip a server that has failed to take one.
    pub(super) fn avoid(&mut self, url: &str) {
        let Some(server) = self.servers.get_mut(url).filter(|it| !it.is_avoided()) else { return };
        let duration = (AVOIDANCE_MIN * 2_u32.pow(server.link.misses.min(8))).min(AVOIDANCE_MAX);
        tracing::warn!(url, ?duration, "a store server failed to take a write, avoiding it");
        server.link.misses += 1;
        server.link.avoided_until = Some(Instant::now() + duration);
    }

    /// Notes that a server has this release's tables.
    pub fn note_migrated(&mut self, url: &str) {
        if let Some(server) = self.servers.get_mut(url) {
            server.link.migrated = Some(server.id().to_owned());
        }
    }

    /// Why a server with this state must not be used as this member.
    fn conflict(&self, url: &str, server: &Server, state: &State) -> Option<String> {
        let shard = &server.member.shard;
        match state.members.get(url) {
            Some(listed) if listed.shard != *shard && listed.version >= server.member.version => {
                return Some(format!("it belongs to shard {:?}", listed.shard.to_string()));
            }
            None if *shard != self.own && !state.has_data => {
                return Some("no node of its shard has connected to it yet".to_owned());
            }
            _ => {}
        }
        // The server that this node knew first keeps its place. Writing to one twice would repeat rows.
        let is_twin = |(name, other): &(&String, &Server)| *name != url && other.id() == state.id;
        let twin =
            self.serving().find(is_twin).filter(|_| server.id() != state.id && !self.internal_replication);
        if let Some((name, _)) = twin {
            return Some(format!("it is the same server as {name}, or has a copy of its directory"));
        }
        let origin =
            state.origin.as_ref().map(|it| it.id.as_str()).filter(|it| server.origin(url) != Some(it))?;
        let (name, _) = self.members_of(shard).find(|(name, other)| {
            // Both may have been replaced while this node was away.
            let agrees = other.link.origin.as_deref() == Some(origin);
            *name != url && !agrees && other.origin(name).is_some_and(|theirs| theirs != origin)
        })?;
        Some(format!("its data is unrelated to that of {name}: empty its directory, or remove it"))
    }

    /// Replaces the debts that a server holds by those in its new state.
    fn update_debts(&mut self, url: &str, state: &State) {
        let Self { servers, debts, own, .. } = self;
        let is_own = servers[url].member.shard == *own;
        let was_emptied = servers[url].state.as_ref().is_some_and(|before| before.id != state.id);
        let is_member = |url: &String| servers.get(url).is_some_and(|it| it.member.role.is_serving());
        let is_gone = |debt: &Debt| {
            servers
                .get(&debt.source)
                .is_none_or(|it| it.member.role == Role::Removed || it.id() != debt.source_id)
        };
        // This node may have been away during the repair, and the source may have been emptied since.
        let is_repaired = |debt: &Debt| {
            let times = state.repaired.get(&debt.source_id).zip(servers.get(&debt.source));
            times.is_some_and(|(repaired, source)| {
                repaired >= source.earlier_gaps_until.get(&debt.source_id).unwrap_or(&source.gaps_until)
            })
        };
        debts.retain(|debt| {
            if debt.server == url {
                // Once the server itself knows that rows are gone, its repair reports their loss.
                let knows = state.gaps.iter().any(|it| it.debt == debt.notice());
                !(debt.is_notice || was_emptied || is_repaired(debt) || (knows && is_gone(debt)))
            } else {
                debt.is_notice || debt.source != url || (is_own && debt.source_id != state.id)
            }
        });
        debts.extend(state.gaps.iter().map(|it| it.debt.clone()).filter(|debt| is_member(&debt.server)));
    }

    /// The role that a server of this node's shard moves on to, on its way out.
    pub(super) fn next_role(&self, url: &str, server: &Server, has_settled: bool) -> Option<Role> {
        let others = || self.members_of(&self.own).filter(|(_, it)| it.member.role != Role::Leaving);
        let is_ready = |(url, other): (&String, &Server)| other.is_reachable() && self.is_complete(url);
        match server.member.role {
            // While it works, it stays until its replacement has everything.
            Role::Leaving if others().any(is_ready) && (others().all(is_ready) || !server.is_reachable()) => {
                Some(Role::Retired)
            }
            Role::Retired if has_settled && !self.debts.iter().any(|debt| debt.source == url) => {
                Some(Role::Removed)
            }
            _ => None,
        }
    }
}
