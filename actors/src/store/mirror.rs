//! Writes to all servers of a shard.
//!
//! Each server is read-after-write consistent by itself, so whatever makes a write idempotent on one server
//! does so on each. A write is complete when every server has it, or one has it and holds a gap for each of
//! the others. That one must be complete while a complete one responds, or the shard would be left without
//! any. Where ClickHouse replicates, one server is enough.

use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _, future::select_ok, stream::FuturesUnordered};
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    Error, Extent, Insert, Store,
    gaps::{self, Part},
    probes,
    topology::{Debt, Server, Topology},
};

/// How long the other servers have once the first has a write, unless that one took longer itself.
const GRACE: Duration = Duration::from_secs(4);
/// The same for a copy, which nothing but the rollup job waits for.
const COPY_GRACE: Duration = Duration::from_secs(30);

/// A server's URL, and its ID before the write began.
type Target = (String, String);

impl Topology {
    /// The servers that a write is attempted on.
    pub fn targets(&self) -> Vec<Target> {
        let filters: [fn(&Server) -> bool; 3] = [
            |it| it.is_reachable() && it.is_migrated() && !it.is_avoided(),
            |it| it.is_reachable() && it.is_migrated(),
            // Probes also fail when the only server is merely busy.
            Server::is_migrated,
        ];
        let choices = filters.into_iter().map(|filter| {
            let servers = self.members_of(&self.own).filter(|(_, server)| filter(server));
            servers.map(|(url, server)| (url.clone(), server.id().to_owned())).collect::<Vec<_>>()
        });
        { choices }.find(|targets| !targets.is_empty() && self.awaited(targets).is_none()).unwrap_or_default()
    }

    /// A complete server that responds, unless one of these is complete. A write must not go on without it,
    /// however slow it is.
    pub fn awaited(&self, holders: &[Target]) -> Option<&String> {
        let is_usable =
            |(url, it): &(&String, &Server)| it.is_reachable() && it.is_migrated() && self.is_complete(url);
        let (url, _) = self.members_of(&self.own).find(is_usable)?;
        (!holders.iter().any(|(holder, _)| self.is_complete(holder))).then_some(url)
    }

    /// Whether this server responds, and has mirrors of which none is complete.
    pub(super) fn is_only_complete(&self, url: &str) -> bool {
        let complete =
            self.members_of(&self.own).map(|(it, _)| it.as_str()).filter(|it| self.is_complete(it));
        self.is_mirrored() && self.is_reachable(url) && complete.eq([url])
    }

    /// Takes in debts that this node has just recorded, for rows from the Unix second `since` on.
    pub fn add_debts(&mut self, debts: Vec<Debt>, since: Option<u64>) {
        for debt in debts {
            self.servers.entry(debt.source.clone()).and_modify(|it| it.note_gaps(since));
            self.debts.insert(debt);
        }
    }

    /// Whether requests to this server should be given up, because another one responds and it does not.
    pub(super) fn is_abandoned(&self, url: &str) -> bool {
        !self.is_reachable(url) && self.members_of(&self.own).any(|(_, server)| server.is_reachable())
    }
}

/// Inserts one block of the dictionary into every server.
pub async fn insert_tag_values(store: &Store, insert: &Insert) -> Result<(), Error> {
    mirrored(store, Part::Dictionary.into(), |server| async move { server.insert(insert).await }).await
}

/// Runs `write` with the client of each server, and returns the first result. After an error, any of the
/// servers may have the write, or get it later.
pub(super) async fn mirrored<T, F>(
    store: &Store,
    extent: Extent,
    write: impl Fn(Store) -> F,
) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let topology = store.topology();
    let part = extent.part;
    let value = if topology.servers.is_empty() || topology.internal_replication || store.pinned.is_some() {
        write(store.clone()).await?
    } else {
        write_to(store, topology.targets(), Vec::new(), extent, write).await?
    };
    store.shared.checkpoints.note_write(part);
    Ok(value)
}

/// Like [`mirrored`], for data that `source` has already and `copy` gives to another server.
pub(super) async fn mirrored_from<F>(
    store: &Store,
    source: &str,
    extent: Extent,
    copy: impl Fn(Store) -> F,
) -> Result<(), Error>
where
    F: Future<Output = Result<(), Error>>,
{
    let topology = store.topology();
    let Some(server) = topology.servers.get(source).filter(|_| topology.is_mirrored()) else {
        return Ok(());
    };
    let others = topology.targets().into_iter().filter(|(url, _)| url != source).collect();
    write_to(store, others, vec![((source.to_owned(), server.id().to_owned()), ())], extent, copy).await
}

async fn write_to<T, F>(
    store: &Store,
    mut pending: Vec<Target>,
    done: Vec<(Target, T)>,
    extent: Extent,
    write: impl Fn(Store) -> F,
) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let started = Instant::now();
    let mut attempts = FuturesUnordered::new();
    for target in pending.clone() {
        let attempt = write(store.at(&target.0));
        attempts.push(async move { (target, attempt.await) });
    }
    let mut updates = store.shared.topology.subscribe();
    let (mut holders, mut values): (Vec<_>, Vec<_>) = done.into_iter().unzip();
    let mut result =
        values.pop().ok_or_else(|| Error::Unknown("no server of this node's shard is ready".to_owned()));
    let (mut failed, mut deadline) = (Vec::new(), result.is_ok().then(|| started + COPY_GRACE));
    while !pending.is_empty() {
        let are_gone = |now: &std::sync::Arc<Topology>| pending.iter().all(|(url, _)| now.is_abandoned(url));
        let finished = tokio::select! {
            biased;
            finished = attempts.next() => finished,
            () = updates.wait_for(are_gone).map(drop) => None,
            () = sleep_until(deadline.unwrap_or(started)), if deadline.is_some() => {
                if pending.iter().any(|(url, _)| store.topology().awaited(&holders) == Some(url)) {
                    deadline = Some(Instant::now() + GRACE);
                    continue;
                }
                None
            }
        };
        let Some((target, outcome)) = finished else { break };
        pending.retain(|it| *it != target);
        if outcome.is_ok() { &mut holders } else { &mut failed }.push(target);
        if result.is_err() {
            deadline = outcome.is_ok().then(|| Instant::now() + GRACE.max(started.elapsed()));
            result = outcome;
        }
    }
    // An insert that is still running is either seen or fenced by the repair's claim.
    drop(attempts);
    let value = result?;
    if let Some(url) = store.topology().awaited(&holders) {
        return Err(Error::Unfinished(format!(
            "{url} has not taken a write, and no other server is complete"
        )));
    }
    failed.append(&mut pending);
    record_misses(store, &holders, &failed);
    record_gaps(store, &holders, extent).await.map(|()| value)
}

/// Runs a statement that may be repeated on every server.
pub(super) async fn write_everywhere(
    store: &Store,
    extent: impl Into<Extent>,
    sql: &str,
) -> Result<(), Error> {
    mirrored(store, extent.into(), |server| async move { server.write(sql).await }).await
}

fn record_misses(store: &Store, holders: &[Target], failed: &[Target]) {
    let topology = store.topology();
    let has_recovered = |(url, _): &Target| topology.servers.get(url).is_some_and(|it| it.link.misses > 0);
    if failed.is_empty() && !holders.iter().any(has_recovered) {
        return;
    }
    store.update(|topology| {
        for (url, server) in &mut topology.servers {
            if holders.iter().any(|(holder, _)| holder == url) {
                server.link.misses = 0;
            }
        }
    });
    failed.iter().for_each(|(url, _)| store.avoid(url));
}

/// Holds a write back until no node reads a server that lacks it, which only delays those of the first
/// seconds of a failure.
async fn wait_until_known(
    store: &Store,
    source: &String,
    debts: &[Debt],
    extent: &Extent,
) -> Result<(), Error> {
    // A repair may have closed the earlier gaps since the last probe.
    probes::refresh(store, source).await?;
    let topology = store.topology();
    let wait = debts.iter().map(|debt| topology.time_until_known(debt)).max().unwrap_or_default();
    if !wait.is_zero() {
        gaps::open_lasting_gaps(&store.at(source), debts, extent).await?;
        sleep(wait).await;
    }
    Ok(())
}

/// Records a gap for every member that is not among the holders.
async fn record_gaps(store: &Store, holders: &[Target], extent: Extent) -> Result<(), Error> {
    // A server that has just joined is seeded only after all writers must know of it.
    let is_fresh =
        |(url, _): &Target| store.topology().servers.get(url).is_some_and(|it| it.is_fresh(Instant::now()));
    if !store.is_embedded() && !holders.iter().any(is_fresh) {
        let refreshes: Vec<_> = holders.iter().map(|(url, _)| probes::refresh(store, url).boxed()).collect();
        select_ok(refreshes).await?;
    }
    let topology = store.topology();
    let is_intact = |(url, id): &&Target| topology.own_servers().any(|it| it.0 == url && it.1.id() == id);
    let holders: Vec<_> = holders.iter().filter(is_intact).collect();
    let members = topology.members_of(&topology.own).map(|(url, _)| url);
    let lacking: Vec<_> = members.filter(|url| !holders.iter().any(|(holder, _)| holder == *url)).collect();
    let mut result = Err(Error::Unknown("the server was replaced during the write".to_owned()));
    for (source, source_id) in holders {
        let debt = |server: &&String| Debt {
            server: (*server).clone(),
            source: source.clone(),
            source_id: source_id.clone(),
            is_notice: false,
        };
        let debts: Vec<_> = lacking.iter().map(debt).collect();
        result = gaps::open_gaps(&store.at(source), &debts, std::slice::from_ref(&extent)).await;
        if result.is_ok() {
            if !debts.is_empty() {
                let since = matches!(extent.part, Part::Rows(_)).then_some(extent.seconds.start.into());
                store.update(|topology| topology.add_debts(debts.clone(), since));
                if since.is_some() {
                    wait_until_known(store, source, &debts, &extent).await?;
                }
            }
            break;
        }
    }
    result
}
