//! Probes the store's servers: those of this node's shard directly, and the others through one of those,
//! which is the way that queries take.

use std::{collections::BTreeSet, time::Duration};

use futures::{
    FutureExt as _, StreamExt as _,
    future::{join_all, select_ok},
    stream::FuturesUnordered,
};
use metaflow_engine::regions::Shard;
use metaflow_schema::ddl::ID_RANGES;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{
    Error, INTERNAL_RESPONSE_BYTES_MAX, PING_TIMEOUT, Store, checkpoints,
    remote::{self, PROBE_TIMEOUT, PROBE_TIMEOUT_MAX, connection_settings},
    topology::Server,
};

/// While all servers are slow, giving one up would only add repairs to their load. So the timeout grows by
/// this multiple of the time that the slowest recent probe took, up to [`PROBE_TIMEOUT_MAX`].
const SLOWNESS_FACTOR: u32 = 4;
/// A server that fails is left within this time plus the timeout.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The embedded engine has no other servers or nodes that could change its state.
const EMBEDDED_PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// Delays only the first start of a node, so it can allow for a slow link.
const CLAIMS_TIMEOUT: Duration = Duration::from_secs(10);

/// Probes every server until aborted. One that does not respond delays no other.
pub async fn follow_servers(store: &Store) {
    let probing = async {
        let (mut probes, mut running, mut next) = (FuturesUnordered::new(), BTreeSet::new(), Instant::now());
        let mut process = store.shared.process.clone();
        loop {
            tokio::select! {
                Some(url) = probes.next() => drop(running.remove(&url)),
                () = sleep_until(next) => {
                    next = Instant::now() + PROBE_INTERVAL;
                    if process.as_mut().is_some_and(|it| is_unchanged(store, it)) {
                        continue;
                    }
                    for url in store.topology().probed_urls() {
                        if running.insert(url.clone()) {
                            probes.push(async move { probe(store, &url).map(|()| url.clone()).await });
                        }
                    }
                }
            }
        }
    };
    let finding = async {
        loop {
            find_gateway(store).await;
            sleep(PROBE_INTERVAL).await;
        }
    };
    tokio::join!(probing, finding);
}

/// Whether the embedded engine needs no probe, because it responds and has not restarted since the last.
fn is_unchanged(store: &Store, process: &mut watch::Receiver<Option<u32>>) -> bool {
    let has_restarted = process.borrow_and_update().has_changed();
    let is_recent = |it: &Server| {
        it.is_reachable() && it.link.probed.is_some_and(|time| time.elapsed() < EMBEDDED_PROBE_INTERVAL)
    };
    !has_restarted && store.down_for().is_none() && store.topology().servers.values().all(is_recent)
}

/// Probes the servers of this node's shard.
pub async fn probe_own_shard(store: &Store) {
    join_all(store.topology().own_servers().map(|(url, _)| probe(store, url))).await;
}

/// Probes the servers of the other shards.
pub async fn probe_other_shards(store: &Store) {
    find_gateway(store).await;
    let topology = store.topology();
    let others: Vec<_> = topology.serving().filter(|(_, it)| it.member.shard != topology.own).collect();
    join_all(others.into_iter().map(|(url, _)| probe(store, url))).await;
}

/// Finds a server of another shard to query through, if none of this node's responds.
async fn find_gateway(store: &Store) {
    let topology = store.topology();
    let others = topology.serving().filter(|(_, it)| it.member.shard != topology.own);
    let candidates: Vec<_> = others.map(|(url, _)| url).collect();
    if candidates.is_empty() || topology.own_servers().any(|(_, server)| server.is_reachable()) {
        return;
    }
    let current = topology.gateway.clone().filter(|url| candidates.contains(&url));
    if let Some(url) = &current
        && ping_as_reader(&store.at(url)).await.is_ok()
    {
        return;
    }
    let pings = candidates
        .into_iter()
        .map(|url| Box::pin(async move { ping_as_reader(&store.at(url)).await.map(|()| url.clone()) }));
    let gateway = select_ok(pings).await.ok().map(|(url, _)| url);
    store.update(|topology| topology.gateway = gateway);
}

/// Checks the credentials of the user that queries run as.
pub async fn probe_reader(store: &Store) {
    // UNKNOWN_USER, WRONG_PASSWORD, REQUIRED_PASSWORD, AUTHENTICATION_FAILED.
    let is_rejected =
        matches!(ping_as_reader(store).await, Err(Error::Transient { code: 192..=194 | 516, .. }));
    store.update(|topology| topology.is_reader_rejected = is_rejected);
}

pub(super) async fn ping_as_reader(store: &Store) -> Result<(), Error> {
    let query = store.query("SELECT 1", &[], INTERNAL_RESPONSE_BYTES_MAX);
    timeout(PING_TIMEOUT, query).await.map_err(|_| Error::Unknown("timed out".to_owned()))?.map(drop)
}

pub(super) async fn probe(store: &Store, url: &String) {
    let (topology, started) = (store.topology(), Instant::now());
    let Some(server) = topology.servers.get(url) else { return };
    let is_own = server.member.shard == topology.own;
    let coordinator = topology.route(&[], None).coordinator.map(|url| store.at(&url));
    let patience = if topology.is_only_complete(url) {
        PROBE_TIMEOUT_MAX
    } else {
        (PROBE_TIMEOUT + topology.slowest_probe() * SLOWNESS_FACTOR).min(PROBE_TIMEOUT_MAX)
    };
    let result = timeout(patience, refresh(store, url)).await;
    let error = match result {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error,
        Err(_) => Error::Unknown(format!("timed out after {patience:.1?}")),
    };
    // The failure of the server in between says nothing about this one.
    if let Some(coordinator) = coordinator.filter(|_| !is_own)
        && ping_as_reader(&coordinator).await.is_err()
    {
        return;
    }
    let is_empty = error.is_missing_table();
    let reason = if is_empty { "it has no tables yet".to_owned() } else { cause(&error) };
    store.update(|topology| topology.observe_failure(url, reason, is_empty, started));
}

/// Reads a server's state, however long that takes. A failure is not recorded.
pub(super) async fn refresh(store: &Store, url: &String) -> Result<(), Error> {
    let started = Instant::now();
    let state = checkpoints::read_state(store, url, false).await?;
    store.update(|topology| {
        let was_reachable = topology.is_reachable(url);
        topology.observe(url, state, started);
        if !was_reachable && topology.is_reachable(url) {
            tracing::info!(url, "a store server is reachable");
        }
    });
    Ok(())
}

/// The free and the total bytes of a server's fullest disk.
pub async fn disk(store: &Store, url: &String) -> Option<(u64, u64)> {
    let sql = "SELECT free_space, total_space FROM system.disks ORDER BY free_space LIMIT 1";
    timeout(PROBE_TIMEOUT, remote::rows_on(store, url, sql)).await.ok()?.ok()?.pop()
}

/// Whether the server that this node reads reaches another one.
pub async fn is_reached_by_mirror(store: &Store, url: &String) -> bool {
    let remote = store.topology().remote([url]);
    let sql = format!("SELECT * FROM {}", remote.call("database = view(SELECT 1)"));
    let settings = connection_settings();
    let query = store.query(&sql, &settings, INTERNAL_RESPONSE_BYTES_MAX);
    timeout(PING_TIMEOUT, query).await.is_ok_and(|result| result.is_ok())
}

/// Another shard that has ID ranges of this node ID, if this node's own has none. Nodes claim ranges in
/// their own shards, so a new node with that ID would allocate the same IDs again. Fails if none was
/// found and a shard did not respond.
pub async fn shard_using(store: &Store, node_id: u16) -> Result<Option<Shard>, Error> {
    let claims = format!("SELECT node FROM {ID_RANGES} WHERE node = {node_id} LIMIT 1");
    if !store.is_distributed() || !store.select::<u16>(&claims).await?.is_empty() {
        return Ok(None);
    }
    let (topology, claims) = (&store.topology(), &claims);
    let lookups = topology.shards().into_iter().skip(1).map(|shard| async move {
        let unreachable = || Error::Unknown(format!("shard {shard} is unreachable"));
        let url = topology.choose(&shard).ok_or_else(unreachable)?;
        let rows = timeout(CLAIMS_TIMEOUT, remote::rows_on::<u16>(store, url, claims))
            .await
            .map_err(|_| unreachable())??;
        Ok((!rows.is_empty()).then(|| shard.clone()))
    });
    let results: Vec<Result<Option<Shard>, Error>> = join_all(lookups).await;
    match results.iter().flatten().flatten().next() {
        Some(shard) => Ok(Some(shard.clone())),
        None => results.into_iter().find(Result::is_err).unwrap_or(Ok(None)),
    }
}

/// The innermost of the exceptions that ClickHouse wraps around each other, without its code and version.
pub(super) fn cause(error: &Error) -> String {
    let text = match error {
        Error::Unknown(message) => message.clone(),
        Error::Fenced(_) => "another node claimed the same batches".to_owned(),
        other => other.to_string(),
    };
    let innermost = text.rsplit("Exception: ").next().unwrap_or_default();
    // The address is that of the tunnel.
    let relayed = innermost.strip_prefix("Received from ").and_then(|rest| rest.split_once(". "));
    relayed
        .map_or(innermost, |(_, message)| message)
        .split(". (")
        .next()
        .unwrap_or_default()
        .trim()
        .to_owned()
}
