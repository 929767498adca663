//! Runs this node's part in the store: probes its servers, maintains and repairs those of the node's shard,
//! and finds the other shards by gossip.

use std::{
    fs, io,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use metaflow_actors::store::{
    Error, Repairs, Store, Upkeep, members, probes, regions::Shard, removals, rollup::report_late_rows,
};
use tokio::{
    task::{JoinHandle, spawn_blocking},
    time::{Instant, MissedTickBehavior, interval, sleep},
};

use super::data_dir::{DataDir, pin_shard};
use super::{reconcile, resources, start::STORE_RETRY_INTERVAL};
use crate::cluster::{fleet::Fleet, membership::Membership};
use crate::config::Config;
use crate::lifecycle::Lifecycle;

const WAITING: &str = "creating tables: ClickHouse is not responding or returns errors, see the log output";
/// Upkeep and repairs make no request unless the probes have found something to do.
const UPKEEP_INTERVAL: Duration = Duration::from_millis(500);
const READER_INTERVAL: Duration = Duration::from_secs(10);
/// All nodes of a shard together compare its servers about this often.
const COMPARE_INTERVAL: Duration = Duration::from_secs(600);

/// Waits until a server of this node's shard is ready, and starts the task that follows all servers. Losses
/// are recorded once `fleet` is set.
pub(super) async fn follow(
    config: &Config,
    (dir, lifecycle): (&DataDir, &Lifecycle),
    store: &Store,
    membership: &Arc<Membership>,
    fleet: Arc<OnceLock<Fleet>>,
) -> anyhow::Result<JoinHandle<()>> {
    let own = config.shard();
    let pinned = pin_shard(&dir.path, own.number)?;
    ensure!(
        pinned == own.number,
        "store.shard is {}, but this node's WAL and IDs belong to shard {pinned}: correct store.shard, or \
         start a new node with another node_id and data_dir",
        own.number
    );
    let file = dir.store_topology();
    let saved = match fs::read_to_string(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        text => Some(text.with_context(|| format!("failed to read {}", file.display()))?),
    };
    let upkeep = Upkeep::new(store, own, saved.as_deref());
    let mut upkeep = upkeep.with_context(|| format!("{} is damaged: delete it", file.display()))?;
    join(&mut upkeep, store, || lifecycle.set_stage(WAITING)).await?;
    let mut follower =
        Follower { store: store.clone(), membership: Arc::clone(membership), upkeep, file, saved };
    follower.step().await;
    probes::probe_reader(store).await;
    probes::probe_other_shards(store).await;
    removals::ensure_admitted(store)?;
    check_node_id(store, config.node_id).await?;
    let (late_rows, store, membership) = (report_late_rows(store), store.clone(), Arc::clone(membership));
    Ok(tokio::spawn(async move {
        tokio::join!(
            probes::follow_servers(&store),
            every(READER_INTERVAL, || probes::probe_reader(&store)),
            follower.run(),
            late_rows,
            repair(&store, &fleet),
            compare(&store, &membership),
            resources::copy_from_shards(store.clone()),
        );
    }))
}

/// Waits until a server of the shard is ready, and calls `waiting` while none is.
pub(super) async fn join(upkeep: &mut Upkeep, store: &Store, waiting: impl Fn()) -> anyhow::Result<()> {
    loop {
        probes::probe_own_shard(store).await;
        let result = upkeep.run().await;
        if let Err(error @ (Error::Setup(_) | Error::Refused { .. })) = result {
            return Err(error).context("failed to set up the store");
        }
        if upkeep.is_ready() {
            return Ok(());
        }
        let obstacle = upkeep.obstacle();
        tracing::warn!(obstacle, error = result.err().map(|it| it.to_string()), "waiting for the store");
        waiting();
        sleep(STORE_RETRY_INTERVAL).await;
    }
}

async fn every<F: Future<Output = ()>>(period: Duration, work: impl Fn() -> F) {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        work().await;
    }
}

struct Follower {
    store: Store,
    membership: Arc<Membership>,
    upkeep: Upkeep,
    file: PathBuf,
    /// The text in `file`.
    saved: Option<String>,
}

impl Follower {
    async fn run(mut self) {
        let mut was_failing = false;
        loop {
            sleep(UPKEEP_INTERVAL).await;
            let error = self.step().await;
            if let Some(error) = error.as_ref().filter(|_| !was_failing) {
                tracing::warn!(%error, "failed to maintain the store's servers, retrying");
            }
            was_failing = error.is_some();
        }
    }

    async fn step(&mut self) -> Option<Error> {
        let view = self.membership.view().borrow().clone();
        for metadata in view.live().chain(view.dead()).map(|member| &member.metadata) {
            let shard = metadata.shard();
            members::discover(&self.store, &shard, &metadata.store, &metadata.store_urls);
        }
        let result = self.upkeep.run().await;
        self.membership.set_store(&self.store.topology());
        if let Some(text) =
            members::save_topology(&self.store).filter(|text| self.saved.as_ref() != Some(text))
        {
            let (file, copy) = (self.file.clone(), text.clone());
            match spawn_blocking(move || metaflow_files::replace(&file, copy, metaflow_files::PRIVATE))
                .await
                .unwrap_or_else(|it| Err(it.into()))
            {
                Ok(()) => self.saved = Some(text),
                Err(error) => {
                    return Some(Error::Setup(format!("failed to write {}: {error}", self.file.display())));
                }
            }
        }
        result.err()
    }
}

async fn repair(store: &Store, fleet: &OnceLock<Fleet>) {
    let report = |rows| async move {
        let Some(fleet) = fleet.get() else { return false };
        fleet.report_loss(reconcile::lost_rows(&rows)).await.is_ok()
    };
    let checking = async {
        let mut repairs = Repairs::new(store.clone());
        loop {
            repairs.check_damage().await;
            sleep(UPKEEP_INTERVAL).await;
        }
    };
    let repairs = Repairs::new(store.clone());
    tokio::join!(checking, every(UPKEEP_INTERVAL, || repairs.run(&report)));
}

async fn compare(store: &Store, membership: &Membership) {
    let (repairs, mut last) = (Repairs::new(store.clone()), Instant::now());
    loop {
        sleep(COMPARE_INTERVAL).await;
        let origin = store.topology().origin.clone();
        let nodes = membership.view().borrow().live().filter(|it| it.metadata.store == origin).count();
        if last.elapsed() >= COMPARE_INTERVAL * u32::try_from(nodes).unwrap_or(1) {
            last = Instant::now();
            if let Err(error) = repairs.compare().await {
                tracing::warn!(%error, "failed to compare the servers of this node's shard");
            }
        }
    }
}

/// Refuses a new node whose ID another shard has used. Gossip only detects nodes that run at the same time,
/// and only after both have allocated IDs. A region must be able to start nodes while it is cut off.
async fn check_node_id(store: &Store, node_id: u16) -> anyhow::Result<()> {
    match probes::shard_using(store, node_id).await {
        Ok(None) => {}
        Ok(Some(Shard { region, number })) => bail!(
            "node_id {node_id} has already been used in region {region:?} (shard {number}), so their \
             dictionary IDs would collide: choose a node_id that no node has used"
        ),
        Err(error) => tracing::warn!(%error, "failed to check whether another shard has used this node_id"),
    }
    Ok(())
}
