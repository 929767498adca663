//! Keeps gossip running. A session is one run of the library, and a supervisor starts the next when it ends.
//!
//! No failure here stops the node. If a session panics, exits or needs a new generation, that is counted and
//! a new session starts, with exponential backoff while they keep failing.

use std::{
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use metaflow_actors::runtime::backoff::Backoff;
use metaflow_api::cluster::MemberState;
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{
    NodeMetadata, View, generation,
    gossip::{Gossip, GossipMember, Identity, Settings, Wire, lock},
    known_members::{KnownMembers, Unreadable},
    seeds::Seeds,
    stats::{Restart, Stats, add},
    timing::Timing,
};
use crate::clock;

/// Time after which gossip drops dead members. Any longer would accumulate too many incarnations of a
/// crash-looping node.
const DEAD_GRACE: Duration = Duration::from_secs(600);
/// Backoff between sessions, doubled after each failure.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// A session that lasts this long resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(30);
/// Intervals allowed for restarted gossip to rediscover all members: twice the failure detection time.
const REDISCOVERY_INTERVALS: u32 = 10;
/// If this node has not polled gossip for this many intervals, it was paused or starved of CPU, so the
/// silence of others in that time means nothing.
const STALL_INTERVALS: u32 = 2;
/// Intervals allowed after such a pause for all members' heartbeats to arrive again.
const STALL_RECOVERY_INTERVALS: u32 = 5;
/// How long the cluster size must call for a different interval before the node switches. Nodes wait up to
/// twice as long depending on their ID, so that they do not all switch at once.
const TIMING_CHANGES_AFTER: Duration = Duration::from_secs(10);
/// Number of seed contacts that may be queued for the library.
const CONTACTS_MAX: usize = 64;

/// State that outlives individual sessions.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) cluster: String,
    pub(super) node_id: u16,
    pub(super) own_address: std::net::SocketAddr,
    pub(super) seeds: Vec<String>,
    /// If `None`, the interval depends on the number of members.
    pub(super) interval: Option<Duration>,
    pub(super) phi_threshold: f64,
    pub(super) generation_file: PathBuf,
    pub(super) metadata: watch::Sender<NodeMetadata>,
    pub(super) view: watch::Sender<Arc<View>>,
    pub(super) known_members: Mutex<KnownMembers>,
    pub(super) stats: Arc<Stats>,
    pub(super) leave: CancellationToken,
    /// How many times this node's process recently exited without leaving the cluster.
    pub(super) crashes: AtomicUsize,
    /// The timing of the current session.
    pub(super) timing: Mutex<Timing>,
}

/// Runs sessions until the node leaves the cluster.
pub(super) async fn supervise(shared: Arc<Shared>, wire: Wire) {
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    while !shared.leave.is_cancelled() {
        let started = Instant::now();
        // A separate task confines a panic to the session, and the `JoinSet` aborts the session with its
        // supervisor.
        let mut session = JoinSet::new();
        session.spawn(run_session(Arc::clone(&shared), wire.clone()));
        let reason = match session.join_next().await {
            Some(Ok(Ok(SessionEnd::Left))) | None => return,
            Some(Ok(Ok(SessionEnd::Restart(reason)))) => {
                tracing::warn!(?reason, "restarting gossip with a new generation");
                reason
            }
            Some(Ok(Err(error))) => {
                tracing::warn!(error = format!("{error:#}"), "failed to start gossip; retrying");
                Restart::Failed
            }
            Some(Err(error)) => {
                tracing::error!(%error, "gossip panicked");
                Restart::Panicked
            }
        };
        shared.stats.restart(reason);
        if started.elapsed() >= STABLE_AFTER {
            backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        }
        tokio::select! {
            () = tokio::time::sleep(backoff.next_delay()) => {}
            () = shared.leave.cancelled() => return,
        }
    }
}

enum SessionEnd {
    Left,
    Restart(Restart),
}

/// One run of the library.
struct Session {
    shared: Arc<Shared>,
    gossip: Gossip,
    alone: Arc<AtomicBool>,
    /// When the gossip state was last polled.
    polled_at: Instant,
    /// Since when the cluster size has called for different timing.
    wrong_timing_since: Option<Instant>,
}

async fn run_session(shared: Arc<Shared>, wire: Wire) -> anyhow::Result<SessionEnd> {
    // Subscribe before the session reads the metadata, so that no change is missed.
    let mut metadata = shared.metadata.subscribe();
    let mut session = Session::start(Arc::clone(&shared), &wire).await?;
    let timing = *lock(&shared.timing);
    let (greet, mut greetings) = mpsc::channel(CONTACTS_MAX);
    let seeds = Seeds {
        names: shared.seeds.clone(),
        own: shared.own_address,
        interval: timing.interval,
        alone: Arc::clone(&session.alone),
        stats: Arc::clone(&shared.stats),
    };
    // These tasks end with the session.
    let mut helpers = JoinSet::new();
    helpers.spawn(seeds.run(greet));
    let ended = session.gossip.ended();
    tokio::pin!(ended);
    let mut tick = tokio::time::interval(timing.interval);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = shared.leave.cancelled() => return Ok(SessionEnd::Left),
            ended = &mut ended => {
                let error = ended.err().map(|error| format!("{error:#}"));
                tracing::error!(error, "gossip stopped unexpectedly; restarting");
                return Ok(SessionEnd::Restart(Restart::Ended));
            }
            Some(address) = greetings.recv() => {
                session.gossip.contact(address);
                continue;
            }
            changed = metadata.changed() => {
                if changed.is_ok() {
                    let values = metadata.borrow_and_update().key_values();
                    session.gossip.publish(values).await;
                }
            }
            () = session.gossip.changed() => {}
            _ = tick.tick() => {}
        }
        if let Some(end) = session.poll_state().await {
            return Ok(end);
        }
    }
}

/// Allocates the next generation. Also returns the number of recent crashes.
async fn take_generation(shared: &Arc<Shared>) -> anyhow::Result<(u64, usize)> {
    let start = generation::Start {
        is_process_start: shared.metadata.borrow().start == 0,
        clock_seconds: clock::seconds(),
    };
    let shared = Arc::clone(shared);
    let taking = tokio::task::spawn_blocking(move || {
        generation::next(&shared.generation_file, start)
            .with_context(|| format!("failed to write {}", shared.generation_file.display()))
    });
    taking.await.context("generation allocation panicked")?
}

impl Session {
    async fn start(shared: Arc<Shared>, wire: &Wire) -> anyhow::Result<Self> {
        let (generation, crashes) = take_generation(&shared).await?;
        shared.crashes.store(crashes, Ordering::Relaxed);
        let node = shared.node_id.to_string().into();
        let own = Identity { node, generation, address: shared.own_address };
        let timing = shared.target_timing();
        *lock(&shared.timing) = timing;
        // A process is identified by its first generation.
        shared.metadata.send_if_modified(|metadata| {
            let first = metadata.start == 0;
            if first {
                metadata.start = generation;
            }
            first
        });
        let settings = Settings {
            cluster: shared.cluster.clone(),
            own: own.clone(),
            timing,
            phi_threshold: shared.phi_threshold,
            dead_grace: DEAD_GRACE,
        };
        let values = shared.metadata.borrow().key_values();
        let gossip = Gossip::start(settings, wire, Arc::clone(&shared.stats), values).await?;
        lock(&shared.known_members)
            .start_rediscovery((Instant::now() + timing.interval * REDISCOVERY_INTERVALS).into_std());
        tracing::debug!(generation, address = %own.address, "gossip started");
        let alone = Arc::new(AtomicBool::new(true));
        Ok(Self { shared, gossip, alone, polled_at: Instant::now(), wrong_timing_since: None })
    }

    /// Polls the gossip state. Returns a reason if the session must end.
    async fn poll_state(&mut self) -> Option<SessionEnd> {
        let shared = Arc::clone(&self.shared);
        let seen = self.gossip.observe(|identity| lock(&shared.known_members).version(identity)).await;
        self.alone.store(seen.iter().filter(|seen| seen.live).count() <= 1, Ordering::Relaxed);
        let (now, clock_ms) = (Instant::now(), clock::milliseconds());
        let absent = now.duration_since(std::mem::replace(&mut self.polled_at, now));
        let view = {
            let mut known_members = lock(&shared.known_members);
            let interval = lock(&shared.timing).interval;
            if absent > interval * STALL_INTERVALS {
                known_members.start_rediscovery((now + interval * STALL_RECOVERY_INTERVALS).into_std());
            }
            known_members.observe(seen, now.into_std(), clock_ms, |unreadable| match unreadable {
                Unreadable::NodeId => add(&shared.stats.foreign_ids, 1),
                Unreadable::Key(key) => shared.stats.malformed(key),
            })
        };
        shared.publish(view);
        self.needs_other_timing(now)
    }

    fn needs_other_timing(&mut self, now: Instant) -> Option<SessionEnd> {
        if self.shared.target_timing() == *lock(&self.shared.timing) {
            self.wrong_timing_since = None;
            return None;
        }
        let since = *self.wrong_timing_since.get_or_insert(now);
        let spread = TIMING_CHANGES_AFTER.mul_f64(f64::from(self.shared.node_id % 100) / 100.0);
        (now.duration_since(since) >= TIMING_CHANGES_AFTER + spread)
            .then_some(SessionEnd::Restart(Restart::Timing))
    }
}

impl Shared {
    /// Publishes a view with only this node, for use until other members are known.
    pub(super) fn publish_own_view(&self) {
        let node = self.node_id.to_string().into();
        let identity = Identity { node, generation: 0, address: self.own_address };
        let values = Some(self.metadata.borrow().key_values());
        let own = GossipMember { identity, heartbeat: 1, version: 1, live: true, values };
        let view = lock(&self.known_members).observe(
            vec![own],
            Instant::now().into_std(),
            clock::milliseconds(),
            |_| {},
        );
        self.publish(view);
    }

    /// The appropriate timing for the current cluster size.
    fn target_timing(&self) -> Timing {
        let timing = *lock(&self.timing);
        let members = self.view.borrow().live().count();
        self.interval.map_or_else(|| Timing::for_cluster_size(members, Some(timing)), Timing::from_interval)
    }

    /// Publishes the view if it changed, and logs notable changes.
    fn publish(&self, view: View) {
        self.view.send_if_modified(|last| {
            if **last == view {
                return false;
            }
            log_changes(last, &view);
            *last = Arc::new(view);
            true
        });
    }
}

/// Logs membership changes.
fn log_changes(before: &View, after: &View) {
    for member in after.members.iter().filter(|member| member.node_id != after.own) {
        let previous = before.member(member.node_id).map(super::Member::state);
        let (node_id, address, state) = (member.node_id, member.gossip, member.state());
        let was = previous.map(MemberState::name);
        match (previous, state) {
            (Some(previous), state) if previous == state => {}
            (_, MemberState::Dead) => tracing::warn!(node_id, %address, was, "member is dead"),
            (_, state) => {
                tracing::info!(node_id, %address, was, now = state.name(), "member changed state")
            }
        }
    }
    for duplicate in after.duplicates.iter().filter(|duplicate| !before.duplicates.contains(duplicate)) {
        let (node_id, addresses) = (duplicate.node_id, &duplicate.addresses);
        tracing::error!(node_id, ?addresses, "two running nodes use the same node_id: change one of them");
    }
}
