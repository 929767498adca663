//! Watches the store, and reconciles it with this node after it has been replaced, restored or damaged.
//!
//! The data directory remembers the store's [`Fingerprint`]. When that changes, the node writes again what it
//! has written once and assumes to be there: its tables, ID range, tag values, resources and series. The new
//! fingerprint is saved last, so an interrupted repair is repeated.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::Context as _;
use metaflow_actors::metadata::dictionary::{ClaimStore as _, Name};
use metaflow_actors::store::{Fingerprint, LostRows, Store, health, ranges, regions::LostRange};
use metaflow_api::losses::{Loss, LossKind};
use metaflow_intake::Intake;
use tokio::{
    sync::{Mutex, Notify},
    task::{JoinHandle, spawn_blocking},
    time::{Instant, sleep, timeout},
};

use super::data_dir::DataDir;
use super::pipeline::{insert_names, random};
use crate::clock;
use crate::cluster::fleet::Fleet;
use crate::cluster::losses;
use crate::cluster::membership::Membership;
use crate::cluster::stores::backlog::ROW_AGE_SECONDS_MAX;
use crate::config::{self, Config};
use crate::monitoring::events::Kind;

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Replacing a store interrupts it, which causes a check at once. This is for tables that are dropped.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Alerting rules move to other nodes after this long, which a busy store's slow response does not reach.
const DOWN_AFTER: Duration = Duration::from_secs(5);
/// Tag values per insert.
const PAGE_ENTRIES: usize = 10_000;

/// The fingerprint that the store had when it was last complete.
pub(super) struct KnownStore {
    file: PathBuf,
    /// `None` on the first start.
    fingerprint: Option<Fingerprint>,
}

impl KnownStore {
    /// `None` where ClickHouse replicates: its servers have different fingerprints and repair each other.
    pub(super) fn load(config: &Config, dir: &DataDir) -> anyhow::Result<Option<Self>> {
        if matches!(config.store, config::Store::Server { internal_replication: true, .. }) {
            return Ok(None);
        }
        let file = dir.store_fingerprint();
        let fingerprint = read(&file).with_context(|| format!("failed to read {}", file.display()))?;
        Ok(Some(Self { file, fingerprint }))
    }

    /// Whether the store has all that this node has written, as far as is known.
    pub(super) async fn is_intact(known: Option<&Self>, store: &Store) -> bool {
        let Some(known) = known else { return true };
        health::fingerprint(store)
            .await
            .is_ok_and(|found| found.is_some_and(|found| !known.needs_repair(&found)))
    }

    fn needs_repair(&self, found: &Fingerprint) -> bool {
        let is_damaged = found.damage.is_some_and(|damage| damage != 0);
        let differs =
            |known: &Fingerprint| known.id != found.id || (is_damaged && known.damage != found.damage);
        self.fingerprint.as_ref().map_or(is_damaged, differs)
    }

    async fn save(&mut self, found: Fingerprint) -> anyhow::Result<()> {
        if self.fingerprint.as_ref() != Some(&found) {
            let (file, text) = (self.file.clone(), format!("{} {}\n", found.id, found.damage.unwrap_or(0)));
            let written =
                spawn_blocking(move || metaflow_files::replace(&file, text, metaflow_files::PRIVATE)).await?;
            written.with_context(|| format!("failed to write {}", self.file.display()))?;
            self.fingerprint = Some(found);
        }
        Ok(())
    }
}

fn read(file: &Path) -> anyhow::Result<Option<Fingerprint>> {
    let text = match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text?,
    };
    let parse = |(id, damage): (&str, &str)| Some((id.to_owned(), damage.parse().ok()?));
    let (id, damage) = text.trim().split_once(' ').and_then(parse).context("it is damaged: delete it")?;
    Ok(Some(Fingerprint { id, loss: None, damage: Some(damage) }))
}

pub(super) struct Reconciler {
    known: Mutex<Option<KnownStore>>,
    /// The last count of [`health::lost_parts`] that this process has dealt with.
    lost_parts: AtomicU64,
    store: Store,
    fleet: Fleet,
    intake: Arc<Intake>,
}

impl Reconciler {
    pub(super) fn new(known: Option<KnownStore>, store: &Store, fleet: &Fleet, intake: &Arc<Intake>) -> Self {
        Self {
            known: Mutex::new(known),
            lost_parts: AtomicU64::new(0),
            store: store.clone(),
            fleet: fleet.clone(),
            intake: Arc::clone(intake),
        }
    }

    /// Reports and repairs what was lost while the node was away, and starts the task that goes on watching.
    pub(super) async fn start(
        self,
        config: &Config,
        has_lost_wal: bool,
        membership: &Arc<Membership>,
    ) -> JoinHandle<()> {
        if has_lost_wal && let Err(error) = self.fleet.report_loss(lost_wal(config)).await {
            tracing::warn!(%error, "failed to record the loss");
        }
        self.check().await;
        tokio::spawn(self.run(Arc::clone(membership)))
    }

    async fn run(self, membership: Arc<Membership>) {
        let is_due = Notify::new();
        let pinging = async {
            let (mut was_down, mut origin) = (false, self.store.topology().origin.clone());
            loop {
                let (is_down, topology) = (!self.store.ping().await, self.store.topology());
                let is_new = std::mem::replace(&mut origin, topology.origin.clone()) != topology.origin;
                if std::mem::replace(&mut was_down, is_down) && !is_down || is_new {
                    is_due.notify_one();
                }
                membership.set_store_down(self.store.down_for().is_some_and(|time| time >= DOWN_AFTER));
                sleep(PING_INTERVAL).await;
            }
        };
        let checking = async {
            loop {
                timeout(CHECK_INTERVAL, is_due.notified()).await.ok();
                if self.store.down_for().is_none() {
                    self.check().await;
                }
            }
        };
        tokio::join!(pinging, checking);
    }

    /// Repairs the store if it needs that. After a failure, the next call tries again.
    async fn check(&self) {
        let checked = match &mut *self.known.lock().await {
            Some(known) => self.try_check(known).await,
            None => self.check_replicas().await,
        };
        if let Err(error) = checked {
            tracing::warn!(error = format!("{error:#}"), "failed to reconcile the store, retrying");
        }
    }

    /// ClickHouse repairs a replica by itself, and only counts the parts that all have lost. Those may have
    /// rows of any time, or tag values.
    async fn check_replicas(&self) -> anyhow::Result<()> {
        let parts = health::lost_parts(&self.store).await?;
        if parts > self.lost_parts.load(Relaxed) {
            let shard = self.store.topology().own.clone();
            let cause = format!("all replicas of {shard} have lost {parts} parts");
            let loss = losses::of_rows(LossKind::Store, &cause, &cause, 0..clock::seconds() + 1);
            if self.fleet.losses().iter().all(|known| known.id != loss.id) {
                self.fleet.report_loss(loss).await?;
            }
            self.repair().await?;
        }
        self.lost_parts.store(parts, Relaxed);
        Ok(())
    }

    async fn try_check(&self, known: &mut KnownStore) -> anyhow::Result<()> {
        let mut found = health::fingerprint(&self.store).await?;
        if found.as_ref().is_none_or(|found| known.needs_repair(found)) {
            self.store.migrate().await.context("failed to create ClickHouse tables")?;
            found = health::fingerprint(&self.store).await?;
        }
        let found = found.context("the tables have disappeared again")?;
        // On its first start, a node only knows of the losses that the store has a record of.
        if known.fingerprint.as_ref().map_or_else(|| found.loss.is_some(), |before| before.id != found.id) {
            self.report(&found).await?;
        }
        if known.needs_repair(&found) {
            self.repair().await?;
        }
        known.save(found).await
    }

    async fn repair(&self) -> anyhow::Result<()> {
        let (started, Fleet { own, dictionary, controller, events, .. }) = (Instant::now(), &self.fleet);
        // Otherwise a node that later loses its disk would assign the same IDs again.
        if let Some(last) = dictionary.last_range() {
            ranges::id_ranges(&self.store, *own).record(last..last + 1, random()).await?;
        }
        let (mut after, mut count, start) = ((0, 0), 0, clock::seconds());
        loop {
            let names = dictionary.clone();
            let page = spawn_blocking(move || names.entries_after(after, PAGE_ENTRIES)).await??;
            let Some((last, _)) = page.last() else { break };
            (after, count) = ((last.kind as u8, last.id), count + page.len());
            let names: Vec<Name> = page.into_iter().map(|(it, _)| (it.kind, it.id, it.name.into())).collect();
            insert_names(self.store.clone(), names, dictionary.epoch_to_store(), start).await?;
        }
        controller.resources().forget_reports();
        self.intake.forget_stored();
        let text = format!("wrote {count} tag values again in {:.1} s", started.elapsed().as_secs_f64());
        tracing::info!("{text}");
        events.record(Kind::Store, "store", text);
        Ok(())
    }

    /// Reports what the store lost when it got this fingerprint.
    async fn report(&self, Fingerprint { id, loss, .. }: &Fingerprint) -> anyhow::Result<()> {
        let LostRange { cause, seconds } = match loss {
            Some(loss) => loss.clone(),
            None => LostRange {
                cause: "was replaced".to_owned(),
                seconds: 0..health::first_use(&self.store).await? + 1,
            },
        };
        if seconds.is_empty() {
            return Ok(());
        }
        let cause = if self.store.is_distributed() {
            format!("the store of {} {cause}", self.store.topology().own)
        } else {
            format!("the store {cause}")
        };
        let loss = losses::of_rows(LossKind::Store, id, &cause, first_row(seconds.start)..seconds.end);
        Ok(self.fleet.report_loss(loss).await?)
    }
}

pub(super) fn lost_rows(LostRows { source, source_id, server, since }: &LostRows) -> Loss {
    let cause = format!("{source} was emptied, reverted or removed while {server} was behind it");
    let seconds = first_row(*since)..clock::seconds() + 1;
    losses::of_rows(LossKind::Store, &format!("{source_id} {server}"), &cause, seconds)
}

/// The earliest time of the rows that are normally stored from this Unix second on.
fn first_row(stored: u32) -> u32 {
    u32::try_from(i64::from(stored) - ROW_AGE_SECONDS_MAX).unwrap_or(0)
}

fn lost_wal(config: &Config) -> Loss {
    let (name, time) = (config.cluster.display_name(config.node_id), clock::seconds());
    let missing = if config.cluster.is_multi_node() {
        "samples of recording rules"
    } else {
        "third-party telemetry and samples of recording rules"
    };
    let description = format!(
        "node {name} returned without its write-ahead log: {missing} that it had not stored yet are missing, \
         while agents resend their rows"
    );
    let id = format!("wal-{}-{time}", config.node_id);
    Loss { id, kind: LossKind::Wal, time, start: None, end: None, description, is_acknowledged: false }
}
