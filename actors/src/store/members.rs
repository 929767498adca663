//! Keeps the servers of this node's shard in line with the list of members, and changes that list.
//!
//! Every node of a shard does all of this. The steps are idempotent, so there is no leader.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use futures::future::join_all;
use metaflow_engine::regions::{RELAY_MACRO, URL_MACRO, placeholder};
use metaflow_schema::ddl::{SERVER_RECORDS, SERVER_STATE};
use tokio::time::{Instant, timeout};

use super::{
    Error, Extent, Store,
    gaps::{self, Part},
    probes::{self, cause},
    regions::{SHARDS_MAX, Shard},
    remote::PROBE_TIMEOUT,
    removals,
    topology::{Debt, Member, Origin, REPLICAS_MAX, Role, SETTLE_TIME, Server, State, Topology, record},
};

/// A configured URL may belong to a server that has left for good, and each attempt may take seconds.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(15);
/// Keeps the engine's connections to the other servers; see [`keep_connections`].
const SESSION_TIMEOUT: Duration = Duration::from_secs(60);

/// One node's part in the upkeep of its shard.
#[derive(Debug)]
pub struct Upkeep {
    store: Store,
    /// The configured URLs that have not responded yet, with the last error.
    unresolved: BTreeMap<String, String>,
    next_attempt: Instant,
    is_only_url: bool,
    /// When this node first saw each server as retired.
    retired: BTreeMap<String, Instant>,
}

impl Upkeep {
    /// Makes `store` use all servers of `own`. `saved` is from [`save_topology`] in an earlier run.
    pub fn new(store: &Store, own: Shard, saved: Option<&str>) -> Result<Self, serde_json::Error> {
        let mut topology = saved.map(serde_json::from_str::<Topology>).transpose()?.unwrap_or_default();
        let servers = store.shared.client.servers();
        (topology.own, topology.preference) = (own, store.shared.node_id as usize);
        topology.internal_replication = servers.internal_replication;
        store.update(|known| *known = topology);
        let is_only_url = servers.urls.len() == 1;
        let unresolved = servers.urls.into_iter().map(|url| (url, String::new())).collect();
        let (next_attempt, retired) = (Instant::now(), BTreeMap::new());
        Ok(Self { store: store.clone(), unresolved, next_attempt, is_only_url, retired })
    }

    /// Whether the shard has a server that this node can write to.
    pub fn is_ready(&self) -> bool {
        let topology = self.store.topology();
        let has_origin = |url, server: &Server| topology.internal_replication || server.origin(url).is_some();
        topology
            .members_of(&topology.own)
            .any(|(url, it)| it.is_reachable() && it.is_migrated() && has_origin(url, it))
    }

    /// Why the node cannot write to its shard yet.
    pub fn obstacle(&self) -> String {
        let topology = self.store.topology();
        let unresolved = self.unresolved.iter().map(|(url, error)| format!("{url}: {error}"));
        let unreachable = topology
            .own_servers()
            .filter_map(|(url, it)| Some(format!("{url}: {}", it.link.error.as_ref()?)));
        let reasons: Vec<_> = unresolved.chain(unreachable).collect();
        if reasons.is_empty() {
            "none of its servers is a member with the shard's data".to_owned()
        } else {
            reasons.join("; ")
        }
    }

    /// Does what is due. [`Error::Setup`] means that the node's configuration does not fit the store.
    pub async fn run(&mut self) -> Result<(), Error> {
        let resolved = self.resolve().await;
        // Before any write: a migration would give the dictionary this node's password, which may be old.
        removals::ensure_admitted(&self.store)?;
        let topology = self.store.topology();
        let prepared = join_all(topology.own_servers().map(|(url, _)| prepare(&self.store, url))).await;
        let recorded = record_members(&self.store).await;
        // A server that has never responded may be the one with the data.
        let may_found = self.unresolved.is_empty() || !self.store.topology().origin.is_empty();
        let founded = if may_found { found_shard(&self.store).await } else { Ok(()) };
        self.advance_roles();
        let noticed = write_notices(&self.store).await;
        [resolved, recorded, founded, noticed].into_iter().chain(prepared).collect()
    }

    /// Finds out which members the configured URLs lead to, and adds those that are new.
    pub async fn resolve(&mut self) -> Result<(), Error> {
        if self.is_ready() && Instant::now() < self.next_attempt {
            return Ok(());
        }
        let store = &self.store;
        let responses = join_all(self.unresolved.keys().map(|url| identify(store, url))).await;
        self.next_attempt = Instant::now() + RESOLVE_INTERVAL;
        for (endpoint, response) in self.unresolved.clone().into_keys().zip(responses) {
            let Identity { url, is_relayed, state } = match response {
                Ok(identity) => identity,
                Err(error @ Error::Setup(_)) => return Err(error),
                Err(error) => {
                    self.unresolved.insert(endpoint, cause(&error));
                    continue;
                }
            };
            store.update(|topology| {
                topology.is_relayed = is_relayed;
                state.iter().flat_map(|it| &it.members).for_each(|(url, member)| topology.merge(url, member));
            });
            store.topology().check_own(&url, state.as_ref())?;
            if self.is_only_url && !store.topology().servers.contains_key(&url) {
                probes::probe_own_shard(store).await;
                store.update(Topology::remove_lone_server);
            }
            store.update(|topology| {
                topology.merge(
                    &url,
                    &Member { shard: topology.own.clone(), role: Role::Active, since: 0, version: 0 },
                );
                topology
                    .servers
                    .entry(url.clone())
                    .and_modify(|it| it.link.endpoint = Some(endpoint.clone()));
            });
            probes::probe(store, &url).await;
            self.unresolved.remove(&endpoint);
        }
        Ok(())
    }

    fn advance_roles(&mut self) {
        let topology = self.store.topology();
        self.retired
            .retain(|url, _| topology.servers.get(url).is_some_and(|it| it.member.role == Role::Retired));
        for (url, server) in topology.own_servers() {
            let since = (server.member.role == Role::Retired)
                .then(|| *self.retired.entry(url.clone()).or_insert_with(Instant::now));
            let has_settled =
                since.zip(server.link.probed).is_some_and(|(since, probed)| probed >= since + SETTLE_TIME)
                    || since.is_some_and(|since| !server.is_reachable() && since.elapsed() >= SETTLE_TIME);
            if let Some(role) = topology.next_role(url, server, has_settled) {
                tracing::info!(url, ?role, "a store server is leaving");
                let member = Member { role, version: server.member.version + 1, ..server.member.clone() };
                self.store.update(|topology| topology.merge(url, &member));
            }
        }
    }
}

/// The URL, kind and state that a server reports.
struct Identity {
    url: String,
    is_relayed: bool,
    /// `None` if it has no tables.
    state: Option<State>,
}

impl Topology {
    /// The server to give an origin because none has any, and that origin.
    pub fn founder(&self) -> Option<(&String, Origin)> {
        let members = || self.members_of(&self.own);
        let is_blank =
            |(url, it): (&String, &Server)| it.is_reachable() && it.is_migrated() && it.origin(url).is_none();
        if self.internal_replication || !members().all(is_blank) {
            return None;
        }
        let states = members().filter_map(|(url, server)| Some((url, server, server.state.as_ref()?)));
        let (url, server, state) = states.min_by_key(|(_, _, it)| {
            (
                it.origin.is_none(),
                !it.has_data,
                Reverse(it.history.loss.as_ref().map(|loss| loss.seconds.start)),
            )
        })?;
        let (id, loss) =
            state.origin.as_ref().map_or((&state.id, &state.history.loss), |it| (&it.id, &it.loss));
        let (since, epoch) = (server.member.since, state.history.epoch);
        Some((url, Origin { id: id.clone(), url: url.clone(), since, epoch, loss: loss.clone() }))
    }

    /// The notices that servers of this node's shard lack and can take, each with the Unix second from which
    /// the server may lack rows.
    pub fn missing_notices(&self) -> Vec<(Debt, u32)> {
        let is_due = |debt: &&Debt| {
            let is_usable = |(url, it): (&String, &Server)| *url == debt.server && it.is_reachable();
            !self.debts.contains(&debt.notice()) && self.members_of(&self.own).any(is_usable)
        };
        let since = |debt: &Debt| u32::try_from(self.servers.get(&debt.source)?.gaps_since?).ok();
        self.debts.iter().filter(is_due).map(|debt| (debt.notice(), since(debt).unwrap_or(0))).collect()
    }

    /// Refuses a server in `store.urls` that is not this node's to write to.
    fn check_own(&self, url: &str, state: Option<&State>) -> Result<(), Error> {
        let own = self.own.to_string();
        match self.servers.get(url).map(|server| &server.member) {
            Some(Member { shard, role, .. }) if *shard != self.own && *role != Role::Removed => {
                Err(Error::Setup(format!(
                    "store.urls: {url} belongs to shard {:?}, but cluster.region and store.shard name \
                     {own:?}",
                    shard.to_string()
                )))
            }
            // Its rollups and those of the first shard would count the same rows.
            None if !self.own.is_first() && state.is_some_and(|it| it.has_data && it.members.is_empty()) => {
                Err(Error::Setup(format!(
                    "store.urls: {url} has the rows of a first shard, so it cannot be {own}"
                )))
            }
            _ => Ok(()),
        }
    }

    /// A shard's only server is replaced or moved by changing its URL in the nodes' configuration.
    fn remove_lone_server(&mut self) {
        let servers: Vec<_> = self.own_servers().map(|(url, it)| (url.clone(), it.clone())).collect();
        if let [(url, server)] = servers.as_slice()
            && !server.is_reachable()
        {
            tracing::warn!(url, "store.urls names another server than before, which replaces this one");
            self.merge(
                url,
                &Member { role: Role::Removed, version: server.member.version + 1, ..server.member.clone() },
            );
        }
    }

    /// Refuses a server that cannot join a shard.
    fn check_new(&self, Identity { url, is_relayed, state }: &Identity, shard: &Shard) -> Result<(), String> {
        let twin = self.serving().find(|(other, _)| placeholder(other) == placeholder(url));
        Err(match self.members_of(shard).count() {
            0 => format!(
                "there is no shard {:?}: start nodes with that store.shard and its servers in store.urls",
                shard.to_string()
            ),
            REPLICAS_MAX.. => format!("a shard has at most {REPLICAS_MAX} servers"),
            _ if *is_relayed != self.is_relayed => {
                "either all servers are `metaflow store`, or none".to_owned()
            }
            _ if !self.internal_replication && state.as_ref().is_some_and(|it| it.has_data) => {
                // Even if it was a member: it may have rows that have been deleted since.
                format!("{url} has been in use: empty its directory")
            }
            _ => match twin {
                Some((other, _)) => {
                    format!("{url} has the same internal address as {other}: choose another port")
                }
                None => return Ok(()),
            },
        })
    }
}

/// A client for each of the configured URLs.
pub fn configured_servers(store: &Store) -> Vec<Store> {
    match store.shared.process {
        Some(_) => vec![store.clone()],
        None => store.shared.client.servers().urls.iter().map(|url| store.at(url)).collect(),
    }
}

/// What [`Upkeep::new`] needs after a restart, if a server is away by then.
pub fn save_topology(store: &Store) -> Option<String> {
    let topology = store.topology();
    serde_json::to_string(&*topology).ok().filter(|_| topology.is_recorded())
}

/// Adds the servers that a node of another shard writes to, unless that shard can be reached already.
pub fn discover(store: &Store, shard: &Shard, origin: &str, urls: &[String]) {
    let topology = store.topology();
    // Nodes of several regions may share one server.
    if origin == topology.origin && !topology.internal_replication {
        return;
    }
    let is_known = *shard == topology.own || topology.members_of(shard).any(|(_, it)| it.is_reachable());
    let is_new = |url: &&String| !is_known && !topology.servers.contains_key(*url);
    for url in urls.iter().filter(is_new).take(REPLICAS_MAX) {
        if topology.shards().len() < SHARDS_MAX && topology.members_of(shard).count() < 2 * REPLICAS_MAX {
            tracing::info!(url, %shard, "found a store server of another shard");
            let member = Member { shard: shard.clone(), role: Role::Active, since: 0, version: 0 };
            store.update(|topology| topology.merge(url, &member));
        }
    }
}

/// Adds a server to a shard, or keeps one that is draining or leaving. Returns the URL that identifies
/// it.
pub async fn add_server(store: &Store, endpoint: &str, shard: &Shard) -> Result<String, Error> {
    let unreachable = |error| Error::Setup(format!("{endpoint} cannot be used: {}", cause(&error)));
    let identity = identify(store, endpoint).await.map_err(unreachable)?;
    let (topology, url) = (store.topology(), &identity.url);
    let known = topology.servers.get(url).map(|server| &server.member);
    let version = next_version(store, known);
    let member = match known.filter(|member| member.role.is_serving()) {
        Some(member) if member.shard == *shard => Member { role: Role::Active, version, ..member.clone() },
        Some(Member { shard, .. }) => {
            return Err(Error::Setup(format!("{url} belongs to shard {:?}", shard.to_string())));
        }
        None => {
            topology.check_new(&identity, shard).map_err(Error::Setup)?;
            let is_draining = topology.members_of(shard).any(|(_, it)| it.member.role == Role::Draining);
            let role = if is_draining { Role::Draining } else { Role::Active };
            Member { shard: shard.clone(), role, since: version, version }
        }
    };
    change_member(store, url, member).await.map(|()| url.clone())
}

/// Changes the role of a member.
pub async fn set_role(store: &Store, url: &str, role: Role) -> Result<(), Error> {
    let topology = store.topology();
    let known = topology.servers.get(url).map(|server| &server.member);
    let known = known.ok_or_else(|| Error::Setup(format!("{url} is not a member of the store")))?;
    let version = next_version(store, Some(known));
    change_member(store, url, Member { role, version, ..known.clone() }).await
}

fn next_version(store: &Store, known: Option<&Member>) -> u64 {
    let now_ms = store.clock().seconds().map_or(0, |seconds| u64::from(seconds) * 1_000);
    // Above the versions that a leaving server gets by itself in the meantime.
    now_ms.max(known.map_or(0, |member| member.version) + 10)
}

async fn change_member(store: &Store, url: &str, member: Member) -> Result<(), Error> {
    store.update(|topology| topology.merge(url, &member));
    record_members(store).await
}

async fn identify(store: &Store, endpoint: &str) -> Result<Identity, Error> {
    let client = store.shared.client.at(endpoint);
    let sql = format!(
        "SELECT macro, substitution FROM system.macros WHERE macro IN ('{URL_MACRO}', '{RELAY_MACRO}')"
    );
    let macros = timeout(PROBE_TIMEOUT, client.select::<(String, String)>(&sql)).await;
    let macros = macros.map_err(|_| Error::Unknown("timed out".to_owned()))??;
    let value = |name: &str| macros.iter().find(|(key, _)| key == name).map(|(_, value)| value.clone());
    let url = value(URL_MACRO).unwrap_or_else(|| endpoint.trim_end_matches('/').to_owned());
    let state = match client.select(&format!("SELECT kind, key, value, version FROM {SERVER_STATE}")).await {
        Ok(rows) => Some(State::parse(&url, rows)?),
        Err(error) if error.is_missing_table() => None,
        Err(error) => return Err(error),
    };
    Ok(Identity { url, is_relayed: value(RELAY_MACRO).is_some(), state })
}

/// Gives a server this release's tables.
async fn prepare(store: &Store, url: &String) -> Result<(), Error> {
    let topology = store.topology();
    let Some(server) = topology.servers.get(url).filter(|it| it.member.role.is_serving()) else {
        return Ok(());
    };
    // While it has no tables, a node that still takes it for complete gets errors instead of no rows.
    let has_history = topology.own_servers().any(|(other, it)| other != url && it.origin(other).is_some());
    let is_due = match server.link.empty_since {
        Some(since) => {
            !has_history
                || server.member.since > 0 && server.state.is_none()
                || since.elapsed() >= SETTLE_TIME
        }
        None => server.is_reachable() && !server.is_migrated(),
    };
    if is_due {
        store.at(url).migrate().await?;
        probes::refresh(store, url).await?;
        store.update(|topology| topology.note_migrated(url));
    }
    Ok(())
}

/// Writes the entries that the servers of this node's shard lack. Succeeds if one of them has all.
async fn record_members(store: &Store) -> Result<(), Error> {
    let topology = &store.topology();
    if !topology.is_recorded() {
        return Ok(());
    }
    let usable = topology.own_servers().filter(|(_, server)| server.is_reachable());
    let writes =
        usable.filter_map(|(url, it)| Some((url, it.state.as_ref()?))).map(|(url, state)| async move {
            let is_newer = |(url, it): &(&String, &Server)| {
                state.members.get(*url).is_none_or(|known| known.version < it.member.version)
            };
            let rows = topology.servers.iter().filter(is_newer);
            let rows: Vec<_> =
                rows.map(|(url, it)| record("member", url, &it.member, Some(it.member.version))).collect();
            if rows.is_empty() {
                return Ok(());
            }
            store.at(url).write_records(&rows).await?;
            probes::refresh(store, url).await
        });
    let results = join_all(writes).await;
    let none = Err(Error::Unknown("no server of this node's shard responds".to_owned()));
    results.into_iter().fold(none, |so_far, result| so_far.or(result))
}

/// Gives one server an origin if none has any, so that the others are seeded from it.
async fn found_shard(store: &Store) -> Result<(), Error> {
    let topology = store.topology();
    let Some((url, origin)) = topology.founder() else { return Ok(()) };
    store.at(url).write_records(&[record("origin", "", &origin, None)]).await?;
    probes::refresh(store, url).await
}

/// Records on each server that it is behind, so that this outlives the servers that hold its gaps.
async fn write_notices(store: &Store) -> Result<(), Error> {
    let topology = store.topology();
    for (notice, since) in topology.missing_notices() {
        let (url, extent) = (notice.server.clone(), Extent { part: Part::Notice, seconds: since..u32::MAX });
        gaps::open_gaps(&store.at(&url), &[notice], &[extent]).await?;
        probes::refresh(store, &url).await?;
    }
    Ok(())
}

/// The URLs of the members that this server's relay may connect to.
pub async fn peers(store: &Store) -> Result<Vec<String>, Error> {
    let sql = format!(
        "SELECT key FROM {SERVER_RECORDS} FINAL WHERE kind = 'member' AND JSONExtractString(value, \
         'role') != 'removed'"
    );
    match store.select(&sql).await {
        Err(error) if error.is_missing_table() => Ok(Vec::new()),
        urls => urls,
    }
}

/// Keeps the engine's connections to these servers for a minute. ClickHouse pools the connections to a
/// server only while a table refers to it. Otherwise, every statement would begin with TLS handshakes.
pub async fn keep_connections(store: &Store, urls: &[String]) -> Result<(), Error> {
    let servers =
        metaflow_engine::regions::servers(urls.iter().map(|url| metaflow_engine::regions::host(url)));
    let sql = format!(
        "CREATE TEMPORARY TABLE IF NOT EXISTS connections (dummy UInt8) \
         ENGINE = Remote({servers}, database = 'system', table = 'one')"
    );
    // A new list gets a new session, and the old one expires.
    let session = crate::metadata::placement::string_hash(0, servers).to_string();
    store
        .execute(&sql, &[("session_id", session), ("session_timeout", SESSION_TIMEOUT.as_secs().to_string())])
        .await
}
