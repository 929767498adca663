//! Probes the store's servers: those of this node's shard directly, and the others through one of those,
//! which is the way that queries take.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::{
    FutureExt as _, StreamExt as _,
    future::{join_all, select_ok},
    stream::FuturesUnordered,
};
use metaflow_query::distributed;
use metaflow_schema::ddl::ID_RANGES;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{
    Error, INTERNAL_RESPONSE_BYTES_MAX, PING_TIMEOUT, Store, client, number,
    regions::{Shard, connection_settings},
    row,
    topology::{Server, Topology},
};

/// Allows for a new connection, which takes five round trips. Queries wait this long for a broken link.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// While all servers are slow, giving one up would only add repairs to their load. So the timeout grows by
/// this multiple of the time that the slowest recent probe took, up to a limit.
const SLOWNESS_FACTOR: u32 = 4;
pub(super) const PROBE_TIMEOUT_MAX: Duration = Duration::from_secs(15);
/// A server that fails is left within this time plus the timeout.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The embedded engine has no other servers or nodes that could change its state.
const EMBEDDED_PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// Delays only the first start of a node, so it can allow for a slow link.
const CLAIMS_TIMEOUT: Duration = Duration::from_secs(10);

impl Store {
    pub fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.shared.topology.borrow())
    }

    pub(super) fn update<T: Default>(&self, change: impl FnOnce(&mut Topology) -> T) -> T {
        let mut result = T::default();
        self.shared.topology.send_modify(|topology| result = change(Arc::make_mut(topology)));
        result
    }

    /// Probes every server until aborted. One that does not respond delays no other.
    pub async fn follow_servers(&self) {
        let probing = async {
            let (mut probes, mut running, mut next) =
                (FuturesUnordered::new(), BTreeSet::new(), Instant::now());
            let mut process = self.shared.process.clone();
            loop {
                tokio::select! {
                    Some(url) = probes.next() => drop(running.remove(&url)),
                    () = sleep_until(next) => {
                        next = Instant::now() + PROBE_INTERVAL;
                        if process.as_mut().is_some_and(|it| self.is_unchanged(it)) {
                            continue;
                        }
                        for url in self.topology().probed_urls() {
                            if running.insert(url.clone()) {
                                probes.push(async move { self.probe(&url).map(|()| url.clone()).await });
                            }
                        }
                    }
                }
            }
        };
        let finding = async {
            loop {
                self.find_gateway().await;
                sleep(PROBE_INTERVAL).await;
            }
        };
        tokio::join!(probing, finding);
    }

    /// Whether the embedded engine needs no probe, because it responds and has not restarted since the last.
    fn is_unchanged(&self, process: &mut watch::Receiver<Option<u32>>) -> bool {
        let has_restarted = process.borrow_and_update().has_changed();
        let is_recent = |it: &Server| {
            it.is_reachable() && it.link.probed.is_some_and(|time| time.elapsed() < EMBEDDED_PROBE_INTERVAL)
        };
        !has_restarted && self.down_for().is_none() && self.topology().servers.values().all(is_recent)
    }

    /// Probes the servers of this node's shard.
    pub async fn probe_own_shard(&self) {
        join_all(self.topology().own_servers().map(|(url, _)| self.probe(url))).await;
    }

    /// Probes the servers of the other shards.
    pub async fn probe_other_shards(&self) {
        self.find_gateway().await;
        let topology = self.topology();
        let others: Vec<_> = topology.serving().filter(|(_, it)| it.member.shard != topology.own).collect();
        join_all(others.into_iter().map(|(url, _)| self.probe(url))).await;
    }

    /// Finds a server of another shard to query through, if none of this node's responds.
    async fn find_gateway(&self) {
        let topology = self.topology();
        let others = topology.serving().filter(|(_, it)| it.member.shard != topology.own);
        let candidates: Vec<_> = others.map(|(url, _)| url).collect();
        if candidates.is_empty() || topology.own_servers().any(|(_, server)| server.is_reachable()) {
            return;
        }
        let current = topology.gateway.clone().filter(|url| candidates.contains(&url));
        if let Some(url) = &current
            && self.at(url).ping_as_reader().await.is_ok()
        {
            return;
        }
        let pings = candidates
            .into_iter()
            .map(|url| Box::pin(async move { self.at(url).ping_as_reader().await.map(|()| url.clone()) }));
        let gateway = select_ok(pings).await.ok().map(|(url, _)| url);
        self.update(|topology| topology.gateway = gateway);
    }

    /// Checks the credentials of the user that queries run as.
    pub async fn probe_reader(&self) {
        // UNKNOWN_USER, WRONG_PASSWORD, REQUIRED_PASSWORD, AUTHENTICATION_FAILED.
        let is_rejected =
            matches!(self.ping_as_reader().await, Err(Error::Transient { code: 192..=194 | 516, .. }));
        self.update(|topology| topology.is_reader_rejected = is_rejected);
    }

    async fn ping_as_reader(&self) -> Result<(), Error> {
        let query = self.query("SELECT 1", &[], INTERNAL_RESPONSE_BYTES_MAX);
        timeout(PING_TIMEOUT, query).await.map_err(|_| Error::Unknown("timed out".to_owned()))?.map(drop)
    }

    pub(super) async fn probe(&self, url: &String) {
        let (topology, started) = (self.topology(), Instant::now());
        let Some(server) = topology.servers.get(url) else { return };
        let is_own = server.member.shard == topology.own;
        let coordinator = topology.route(&[], None).coordinator.map(|url| self.at(&url));
        let patience = if topology.is_only_complete(url) {
            PROBE_TIMEOUT_MAX
        } else {
            (PROBE_TIMEOUT + topology.slowest_probe() * SLOWNESS_FACTOR).min(PROBE_TIMEOUT_MAX)
        };
        let result = timeout(patience, self.refresh(url)).await;
        let error = match result {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error,
            Err(_) => Error::Unknown(format!("timed out after {patience:.1?}")),
        };
        // The failure of the server in between says nothing about this one.
        if let Some(coordinator) = coordinator.filter(|_| !is_own)
            && coordinator.ping_as_reader().await.is_err()
        {
            return;
        }
        let is_empty = error.is_missing_table();
        let reason = if is_empty { "it has no tables yet".to_owned() } else { cause(&error) };
        self.update(|topology| topology.observe_failure(url, reason, is_empty, started));
    }

    /// Reads a server's state, however long that takes. A failure is not recorded.
    pub(super) async fn refresh(&self, url: &String) -> Result<(), Error> {
        let started = Instant::now();
        let state = self.read_state(url, false).await?;
        self.update(|topology| {
            let was_reachable = topology.is_reachable(url);
            topology.observe(url, state, started);
            if !was_reachable && topology.is_reachable(url) {
                tracing::info!(url, "a store server is reachable");
            }
        });
        Ok(())
    }

    /// Runs a query on one server of any shard.
    pub(super) async fn rows_on(&self, url: &String, sql: &str) -> Result<Vec<Vec<String>>, Error> {
        let topology = self.topology();
        if topology.servers.get(url).is_some_and(|server| server.member.shard == topology.own) {
            return self.at(url).client().rows(sql).await;
        }
        let remote = topology.remote([url]);
        let sql = match distributed(sql, &remote) {
            // A system table. For others, this form would cost twice as much.
            same if same == sql => {
                format!("SELECT * FROM {}", remote.call(&format!("database = view({sql})")))
            }
            rewritten => rewritten,
        };
        let mut settings = connection_settings();
        settings.push(("receive_timeout", PROBE_TIMEOUT_MAX.as_secs().to_string()));
        let coordinator =
            topology.route(&[], None).coordinator.map_or_else(|| self.clone(), |it| self.at(&it));
        client::parse_rows(coordinator.query(&sql, &settings, INTERNAL_RESPONSE_BYTES_MAX).await?)
    }

    /// The free and the total bytes of a server's fullest disk.
    pub async fn disk(&self, url: &String) -> Option<(u64, u64)> {
        let sql = "SELECT free_space, total_space FROM system.disks ORDER BY free_space LIMIT 1";
        let [free, total] =
            row(timeout(PROBE_TIMEOUT, self.rows_on(url, sql)).await.ok()?.ok()?.pop()?).ok()?;
        number(&free).ok().zip(number(&total).ok())
    }

    /// Whether the server that this node reads reaches another one.
    pub async fn is_reached_by_mirror(&self, url: &String) -> bool {
        let remote = self.topology().remote([url]);
        let sql = format!("SELECT * FROM {}", remote.call("database = view(SELECT 1)"));
        let settings = connection_settings();
        let query = self.query(&sql, &settings, INTERNAL_RESPONSE_BYTES_MAX);
        timeout(PING_TIMEOUT, query).await.is_ok_and(|result| result.is_ok())
    }

    /// Another shard that has ID ranges of this node ID, if this node's own has none. Nodes claim ranges in
    /// their own shards, so a new node with that ID would allocate the same IDs again. Fails if none was
    /// found and a shard did not respond.
    pub async fn shard_using(&self, node_id: u16) -> Result<Option<Shard>, Error> {
        let claims = format!("SELECT node FROM {ID_RANGES} WHERE node = {node_id} LIMIT 1");
        if !self.is_distributed() || !self.rows(&claims).await?.is_empty() {
            return Ok(None);
        }
        let (topology, claims) = (&self.topology(), &claims);
        let lookups = topology.shards().into_iter().skip(1).map(|shard| async move {
            let unreachable = || Error::Unknown(format!("shard {shard} is unreachable"));
            let url = topology.choose(&shard).ok_or_else(unreachable)?;
            let rows =
                timeout(CLAIMS_TIMEOUT, self.rows_on(url, claims)).await.map_err(|_| unreachable())??;
            Ok((!rows.is_empty()).then(|| shard.clone()))
        });
        let results: Vec<Result<Option<Shard>, Error>> = join_all(lookups).await;
        match results.iter().flatten().flatten().next() {
            Some(shard) => Ok(Some(shard.clone())),
            None => results.into_iter().find(Result::is_err).unwrap_or(Ok(None)),
        }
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
