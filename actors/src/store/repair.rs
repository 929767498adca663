//! Brings the servers of a shard up to date from each other.
//!
//! A repair is a resend: it claims the batches that a server lacks, as a node does with a resent batch, and
//! has ClickHouse copy them (`copy`). It is therefore safe beside writers and other repairs. Nodes report
//! their progress on the server, and leave it to one another only to save work.

pub(super) mod copy;
pub(super) mod deletions;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use futures::future::join_all;
use metaflow_schema::{
    TABLES, Table,
    ddl::{DROPPED, ID_RANGES, RESOURCES, RETENTION},
    tables::{DICTIONARY, rollup, summaries::SUMMARIES},
};
use tokio::time::{Instant, sleep, timeout};

pub(super) use deletions::RecordedDeletion;

use super::{
    Error, Extent, Store,
    gaps::{self, Gap, Part, partition_around},
    probes::{self, cause},
    regions::Shard,
    remote::PROBE_TIMEOUT_MAX,
    space,
    topology::{Debt, Origin, RepairProgress, Role, SETTLE_TIME, Server, Topology, record},
};

const REPORT_INTERVAL: Duration = Duration::from_secs(4);
/// After a failure, other nodes get their turn, which may have a better link.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// ClickHouse finds most damage when it starts, which causes a check at once.
const DAMAGE_INTERVAL: Duration = Duration::from_secs(60);
/// Row counts are compared only in partitions that ended this long ago, since the others are being written.
const COMPARED_AFTER_SECONDS: u64 = 300;

/// Rows that only one server had, which has lost them or has been removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostRows {
    /// The server that had them, and its ID at that time.
    pub source: String,
    pub source_id: String,
    /// The server that lacks them.
    pub server: String,
    /// The Unix second from which it has been behind, or 0.
    pub since: u32,
}

/// One node's repairs of its shard.
#[derive(Debug)]
pub struct Repairs {
    store: Store,
    /// When each server was last checked for damage, and its uptime then.
    checked: BTreeMap<String, (Instant, u64)>,
}

/// Gaps that one copy closes.
struct Step {
    source: String,
    extent: Extent,
    gaps: Vec<Gap>,
}

impl Repairs {
    pub fn new(store: Store) -> Self {
        Self { store, checked: BTreeMap::new() }
    }

    /// Repairs the servers that need it, unless another node does. `report` must record a loss durably and
    /// return whether it has; until then, the server that lacks the rows counts as incomplete.
    pub async fn run<F: Future<Output = bool>>(&self, report: &impl Fn(LostRows) -> F) {
        let (store, topology) = (&self.store, self.store.topology());
        if topology.internal_replication {
            return;
        }
        for (url, server) in topology.members_of(&topology.own) {
            let is_taken =
                server.state.iter().flat_map(|it| it.repairers()).any(|it| it != store.shared.node_id);
            if topology.is_complete(url) && server.link.repair_failures.0 > 0 {
                store.update(|topology| topology.note_repair(url, None));
            }
            if !is_taken
                && topology.can_repair(url)
                && let Err(error) = repair(store, url, report).await
            {
                tracing::warn!(url, error = cause(&error), "failed to repair a store server, retrying");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Records gaps for the parts that a server has found damaged.
    pub async fn check_damage(&mut self) {
        let topology = self.store.topology();
        self.checked.retain(|url, _| topology.servers.contains_key(url));
        for (url, server) in topology.members_of(&topology.own).filter(|(_, it)| it.is_reachable()) {
            let Some(state) = server.state.as_ref().filter(|_| !topology.internal_replication) else {
                continue;
            };
            let is_recent = |(time, uptime): &(Instant, u64)| {
                time.elapsed() < DAMAGE_INTERVAL
                    && state.uptime_seconds >= *uptime + time.elapsed().as_secs() / 2
            };
            if topology.is_mirrored() && !self.checked.get(url).is_some_and(is_recent) {
                self.checked.insert(url.clone(), (Instant::now(), state.uptime_seconds));
                if let Err(error) = record_damage(&self.store, url, state.damage).await {
                    tracing::warn!(url, %error, "failed to check a store server for damaged parts");
                }
            }
        }
    }

    /// Copies what complete servers lack although no gap says so, such as the rows of a node that was lost
    /// between its inserts into two servers. Costs little unless their row counts differ.
    pub async fn compare(&self) -> Result<(), Error> {
        let (store, topology) = (&self.store, self.store.topology());
        let complete = topology
            .members_of(&topology.own)
            .filter(|(url, it)| it.is_reachable() && topology.is_complete(url));
        let mut servers = Vec::new();
        for (url, server) in complete.filter(|_| topology.is_mirrored() && !topology.internal_replication) {
            let now = server.state.as_ref().map_or(0, |state| state.now);
            let mut rows = BTreeMap::new();
            for (_, partition) in space::partitions(&store.at(url)).await? {
                let Extent { part, seconds } =
                    Extent::of_table(partition.table, partition_around(partition.table, partition.start));
                if partition.table.has_ledger() && u64::from(seconds.end) + COMPARED_AFTER_SECONDS < now {
                    *rows.entry((part, seconds.start, seconds.end)).or_insert(0) += partition.rows;
                }
            }
            servers.push((url, rows));
        }
        for (target, has) in &servers {
            for (source, rows) in servers.iter().filter(|(source, _)| source != target) {
                deletions::exchange_deletions(store, target, source).await?;
                let differing = rows.iter().filter(|(key, rows)| **rows > 0 && has.get(key) != Some(rows));
                let differing =
                    differing.map(|(&(part, start, end), _)| Extent { part, seconds: start..end });
                for extent in differing.chain([Part::Resources.into()]) {
                    // The difference may be rows that only the source has yet to delete.
                    if let Part::Rows(at) = extent.part
                        && deletions::is_deleting(&store.at(target), TABLES[at]).await?
                    {
                        continue;
                    }
                    copy::copy(&store.at(target), source, &extent).await?;
                }
            }
        }
        Ok(())
    }
}

impl Topology {
    /// Whether a server needs a repair, and that could make progress.
    pub fn can_repair(&self, url: &str) -> bool {
        let server = self.servers.get(url).filter(|it| it.is_reachable() && it.is_migrated());
        let can_close =
            |debt: &Debt| debt.server == url && (self.is_reachable(&debt.source) || self.is_gone(debt));
        server.is_some_and(|server| match server.origin(url) {
            Some(_) => self.debts.iter().any(can_close),
            None => self.donor(url).is_some(),
        })
    }

    /// The notice of a debt to a complete server that responds, from which another one can get everything.
    pub fn donor(&self, url: &str) -> Option<Debt> {
        let others = self.own_servers().filter(|(other, it)| *other != url && it.is_reachable());
        let mut staying = others.filter(|(_, it)| it.member.role != Role::Retired);
        // What the server itself had before it was emptied is gone either way.
        staying.find(|(other, _)| self.is_complete(other)).map(|(other, it)| notice(url, other, it))
    }

    /// The origin that a server gets when it is seeded from `donor`, or `None` if it has one.
    pub fn origin_from(&self, donor: &str, url: &str) -> Option<Origin> {
        let server = self.servers.get(url).filter(|it| it.origin(url).is_none())?;
        let (since, epoch) = (server.member.since, server.state.as_ref()?.history.epoch);
        let theirs = self.servers.get(donor)?.state.as_ref()?.origin.clone()?;
        Some(Origin { url: url.to_owned(), since, epoch, ..theirs })
    }

    /// Takes in how this node's repair of a server has ended.
    pub(super) fn note_repair(&mut self, url: &str, error: Option<&Error>) {
        let Some(server) = self.servers.get_mut(url) else { return };
        let failures = &mut server.link.repair_failures;
        match error {
            None => *failures = (0, String::new()),
            // Another node is storing the same batches.
            Some(Error::Fenced(_)) => {}
            Some(error) => *failures = (failures.0.saturating_add(1), cause(error)),
        }
    }

    /// Whether the source of a debt no longer has the rows.
    pub fn is_gone(&self, debt: &Debt) -> bool {
        let source = self.servers.get(&debt.source);
        source.is_none_or(|it| {
            it.member.role == Role::Removed || it.is_reachable() && it.id() != debt.source_id
        })
    }
}

/// Copies a shard's dictionary to its region's first shard, whose rollups go on using the IDs. Its ID
/// ranges keep a later node from assigning them again. Returns false if some may be missing, because no
/// complete server of the shard responds.
pub async fn hand_over_names(store: &Store, shard: &Shard) -> Result<bool, Error> {
    // A server that is only busy may have missed its last probe.
    let known = store.topology();
    let silent = known.members_of(shard).filter(|(_, server)| !server.is_reachable());
    join_all(silent.map(|(url, _)| timeout(PROBE_TIMEOUT_MAX, probes::refresh(store, url)))).await;
    let (topology, first) = (store.topology(), Shard { number: 0, ..shard.clone() });
    let Some(source) = topology.choose(shard).filter(|url| topology.is_reachable(url)) else {
        return Ok(false);
    };
    for (url, server) in topology.members_of(&first) {
        if !server.is_reachable() {
            return Err(Error::Unfinished(format!("{url} is unreachable")));
        }
        for part in [Part::IdRanges, Part::Dictionary] {
            copy::copy(&store.at(url), source, &part.into()).await?;
        }
    }
    Ok(topology.is_complete(source))
}

async fn repair<F: Future<Output = bool>>(
    store: &Store,
    url: &String,
    report: &impl Fn(LostRows) -> F,
) -> Result<(), Error> {
    let failure = || store.topology().servers.get(url).and_then(Server::repair_error);
    let progress =
        Mutex::new(RepairProgress { is_running: true, error: failure(), ..RepairProgress::default() });
    let current = || progress.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let publish = async |progress: RepairProgress| {
        let node = store.shared.node_id.to_string();
        store.at(url).write_records(&[record("repair", &node, &progress, None)]).await?;
        probes::refresh(store, url).await
    };
    // Of the nodes that have started at the same time, the one with the lowest ID goes on.
    let is_first = || {
        let state = store.topology().servers.get(url).and_then(|server| server.state.clone());
        state.is_none_or(|state| state.repairers().all(|node| node >= store.shared.node_id))
    };
    let reporting = async {
        while is_first() {
            sleep(REPORT_INTERVAL).await;
            publish(current()).await?;
        }
        Ok(())
    };
    let result = match publish(current()).await {
        Ok(()) => tokio::select! {
            biased;
            result = reporting => result,
            result = Box::pin(close_all_gaps(store, url, &progress, report)) => result,
        },
        Err(error) => Err(error),
    };
    store.update(|topology| topology.note_repair(url, result.as_ref().err()));
    let published = publish(RepairProgress { is_running: false, error: failure(), ..current() }).await;
    probes::probe_own_shard(store).await;
    result.and(published)
}

async fn close_all_gaps<F: Future<Output = bool>>(
    store: &Store,
    url: &String,
    progress: &Mutex<RepairProgress>,
    report: &impl Fn(LostRows) -> F,
) -> Result<(), Error> {
    let known = store.topology();
    let sources = known.own_servers().filter(|(source, it)| *source != url && it.is_reachable());
    let sources = Vec::from_iter(sources.map(|(source, _)| source));
    for source in &sources {
        deletions::exchange_deletions(store, url, source).await?;
    }
    seed(store, url).await?;
    let (topology, target) = (store.topology(), store.at(url));
    let (notices, mut gaps): (Vec<_>, Vec<_>) =
        gaps::gaps_of(&target, url).await?.into_iter().partition(|gap| gap.extent.part == Part::Notice);
    for source in sources {
        gaps.extend(gaps::gaps_of(&store.at(source), url).await?);
    }
    // A source that has gone back to an older disk still has the rows of the gaps on that disk.
    let (lost, gaps): (Vec<_>, Vec<_>) =
        gaps.into_iter().partition(|gap| gap.debt.is_notice && topology.is_gone(&gap.debt));
    let steps = steps(gaps.into_iter().filter(|gap| topology.is_reachable(&gap.debt.source)));
    progress.lock().unwrap_or_else(PoisonError::into_inner).total = steps.len();
    for Step { source, extent, gaps } in steps {
        copy::copy(&target, &source, &extent).await?;
        store.shared.checkpoints.note_write(extent.part);
        let (own, theirs): (Vec<_>, Vec<_>) = gaps.into_iter().partition(|gap| gap.debt.is_notice);
        gaps::close_gaps(&target, &own).await?;
        gaps::close_gaps(&store.at(&source), &theirs).await?;
        let mut progress = progress.lock().unwrap_or_else(PoisonError::into_inner);
        (progress.done, progress.error) = (progress.done + 1, None);
    }
    record_repair(store, url).await?;
    let (lost_notices, notices): (Vec<_>, Vec<_>) =
        notices.into_iter().partition(|it| topology.is_gone(&it.debt));
    give_up(store, url, &[lost, lost_notices].concat(), report).await?;
    for notice in notices.into_iter().filter(|it| topology.is_reachable(&it.debt.source)) {
        if gaps::gaps_of(&store.at(&notice.debt.source), url).await?.is_empty() {
            // Otherwise this node would write the notice again.
            probes::refresh(store, &notice.debt.source).await?;
            gaps::close_gaps(&target, &[notice]).await?;
        }
    }
    Ok(())
}

/// Records on a server which others have no gaps for it now, for nodes that still know of earlier ones.
async fn record_repair(store: &Store, url: &String) -> Result<(), Error> {
    let topology = store.topology();
    for (source, _) in topology.own_servers().filter(|(source, it)| *source != url && it.is_reachable()) {
        probes::refresh(store, source).await?;
        let state = store.topology().servers.get(source).and_then(|server| server.state.clone());
        if let Some(state) = state.filter(|state| state.gaps.iter().all(|it| it.debt.server != *url)) {
            store.at(url).write_records(&[record("repaired", &state.id, &(), Some(state.now))]).await?;
        }
    }
    Ok(())
}

/// Closes the gaps whose source no longer has the rows. Another complete server has them too, if there is
/// one; otherwise they are lost.
async fn give_up<F: Future<Output = bool>>(
    store: &Store,
    url: &str,
    gaps: &[Gap],
    report: &impl Fn(LostRows) -> F,
) -> Result<(), Error> {
    let (topology, target) = (store.topology(), store.at(url));
    match topology.donor(url) {
        _ if gaps.is_empty() => return Ok(()),
        Some(donor) => open_all_gaps(store, donor).await?,
        None => {
            for debt in BTreeSet::from_iter(gaps.iter().map(|it| it.debt.clone())) {
                let starts = gaps.iter().filter(|it| it.debt == debt).map(|it| it.extent.seconds.start);
                let since = starts.min().unwrap_or(0);
                let Debt { server, source, source_id, .. } = debt;
                if !report(LostRows { source, source_id, server, since }).await {
                    return Err(Error::Unfinished("a loss of rows has not been recorded yet".to_owned()));
                }
            }
        }
    }
    gaps::close_gaps(&target, gaps).await
}

/// Gives a server without an origin gaps for everything that another one has, and then that one's origin.
async fn seed(store: &Store, url: &String) -> Result<(), Error> {
    let topology = store.topology();
    let Some(server) = topology.servers.get(url).filter(|server| server.origin(url).is_none()) else {
        return Ok(());
    };
    let incomplete = || Error::Unfinished("no other server is complete".to_owned());
    let donor = topology.donor(url).ok_or_else(incomplete)?;
    let origin = topology.origin_from(&donor.source, url).ok_or_else(incomplete)?;
    let state = topology.servers.get(&donor.source).and_then(|it| it.state.clone()).unwrap_or_default();
    if state.members.get(url).is_none_or(|member| member.since != server.member.since) {
        return Err(Error::Unfinished(format!("{} does not list it yet", donor.source)));
    }
    // From then on, every write either reaches it or leaves a gap.
    if state.has_data {
        sleep(SETTLE_TIME).await;
    }
    // Those on an older disk would be reported as lost if their source has been emptied since.
    let superseded = gaps::gaps_of(&store.at(url), url).await?;
    let superseded = Vec::from_iter(superseded.into_iter().filter(|gap| topology.is_gone(&gap.debt)));
    open_all_gaps(store, donor).await?;
    gaps::close_gaps(&store.at(url), &superseded).await?;
    probes::refresh(store, url).await?;
    if store.topology().servers.get(url).is_none_or(|now| now.id() != server.id()) {
        return Err(Error::Unfinished("it was emptied again".to_owned()));
    }
    store.at(url).write_records(&[record("origin", "", &origin, None)]).await
}

async fn open_all_gaps(store: &Store, notice: Debt) -> Result<(), Error> {
    let partitions =
        space::partitions(&store.at(&notice.source)).await?.into_iter().filter(|(_, it)| it.rows > 0);
    let rows =
        partitions.filter_map(|(_, it)| extent_of(it.table, it.start)).filter(|it| it.part != Part::Rollups);
    let whole = [Part::Retention, Part::IdRanges, Part::Dictionary, Part::Resources].map(Extent::from);
    // The server may have kept the manifest of rollups that it has lost.
    let rollups = Extent { part: Part::Rollups, seconds: 0..u32::MAX };
    let extents: Vec<_> = whole.into_iter().chain([rollups]).chain(rows).collect();
    gaps::open_gaps(&store.at(&notice.server), std::slice::from_ref(&notice), &extents).await
}

async fn record_damage(store: &Store, url: &String, known: u64) -> Result<(), Error> {
    let sql = format!(
        "SELECT concat(database, '.', table), toUInt32OrZero(ifNull(partition_id, '')), \
         groupBitXor(cityHash64(table, name)) FROM system.detached_parts WHERE startsWith(name, \
         'broken') AND database IN ('{}') GROUP BY 1, 2",
        metaflow_schema::ddl::databases().join("', '")
    );
    let (mut hash, mut extents) = (0, Vec::new());
    for (name, start, part_hash) in store.at(url).select::<(String, u32, u64)>(&sql).await? {
        hash ^= part_hash;
        let tags = [
            (RETENTION, Part::Retention),
            (DROPPED, Part::Retention),
            (ID_RANGES, Part::IdRanges),
            (RESOURCES, Part::Resources),
        ];
        extents.extend(tags.into_iter().filter(|(table, _)| *table == name).map(|(_, part)| part.into()));
        let table = TABLES.into_iter().find(|it| format!("{}.{}", it.database, it.name) == name);
        extents.extend(table.and_then(|table| extent_of(table, start)));
    }
    let topology = store.topology();
    let other =
        topology.members_of(&topology.own).filter(|(other, it)| *other != url && it.origin(other).is_some());
    let Some((donor, source)) =
        other.min_by_key(|(other, _)| !topology.is_complete(other)).filter(|_| hash != known)
    else {
        return Ok(());
    };
    // The whole of the rollups is compared only by their manifest.
    for extent in &mut extents {
        if extent.part == Part::Rollups {
            extent.seconds = 0..u32::MAX;
        }
    }
    gaps::open_gaps(&store.at(url), &[notice(url, donor, source)], &extents).await?;
    store.at(url).write_records(&[record("damage", "", &hash, None)]).await?;
    probes::refresh(store, url).await
}

fn notice(url: &str, source: &str, server: &Server) -> Debt {
    Debt {
        server: url.to_owned(),
        source: source.to_owned(),
        source_id: server.id().to_owned(),
        is_notice: true,
    }
}

/// What to copy for a table's partition. Each server keeps its own record of the days that it has summarized.
fn extent_of(table: &Table, start: u32) -> Option<Extent> {
    if std::ptr::eq(table, &DICTIONARY) {
        Some(Part::Dictionary.into())
    } else if table.database != rollup::DATABASE || std::ptr::eq(table, &SUMMARIES) {
        Some(Extent::of_table(table, partition_around(table, start)))
    } else {
        (table.name != metaflow_schema::tables::summaries::DAYS.name).then(|| Part::Rollups.into())
    }
}

/// Combines gaps into as few copies as possible, in the order of [`Part`].
fn steps(gaps: impl Iterator<Item = Gap>) -> Vec<Step> {
    let widened = |gap: Gap| {
        let mut extent = gap.extent.clone();
        // A batch is copied whole, and its rows may be anywhere in the partition.
        if let Part::Rows(at) = extent.part
            && TABLES[at].has_ledger()
        {
            extent.seconds = partition_around(TABLES[at], extent.seconds.start);
        }
        (extent, gap)
    };
    let mut gaps: Vec<_> = gaps.map(widened).collect();
    gaps.sort_by_key(|(extent, gap)| (extent.part, gap.debt.source.clone(), extent.seconds.start));
    let mut steps = Vec::<Step>::new();
    for (extent, gap) in gaps {
        let continues = |last: &&mut Step| {
            let is_same_partition = match extent.part {
                Part::Rows(at) => {
                    partition_around(TABLES[at], last.extent.seconds.start).contains(&extent.seconds.start)
                }
                _ => true,
            };
            (last.extent.part, &last.source) == (extent.part, &gap.debt.source)
                && extent.seconds.start <= last.extent.seconds.end
                && is_same_partition
        };
        match steps.last_mut().filter(continues) {
            Some(last) => {
                last.extent.seconds.end = last.extent.seconds.end.max(extent.seconds.end);
                last.gaps.push(gap);
            }
            None => steps.push(Step { source: gap.debt.source.clone(), extent, gaps: vec![gap] }),
        }
    }
    steps
}
