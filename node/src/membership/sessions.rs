//! Keeps gossip running. A session lasts from one start of the library to its end; a supervisor then starts
//! the next one.
//!
//! No failure here ends the node. If a session panics, ends or needs a new generation, this is counted and
//! another session follows. The pause between sessions grows while they keep failing.

use std::{
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{
    Facts, View, generation,
    gossip::{Gossip, Identity, Seen, Settings, Wire, lock},
    known_members::{KnownMembers, Unreadable},
    seeds::Seeds,
    stats::{Restart, Stats, add},
    timing::Timing,
};
use crate::clock;

/// Time after which gossip forgets dead members. A longer time would keep too many starts of a node that
/// restarts all the time.
const DEAD_GRACE: Duration = Duration::from_secs(600);
/// Pause between two sessions. It is doubled while they fail.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// A session that lasted this long counts as successful.
const STABLE_AFTER: Duration = Duration::from_secs(30);
/// Number of intervals in which restarted gossip learns all members again. It is twice the time for noticing
/// a death.
const RELEARN_INTERVALS: u32 = 10;
/// If this node did not look at gossip for this many intervals, it was paused or had no CPU. Then it does not
/// matter that it heard nobody in that time.
const ABSENT_INTERVALS: u32 = 2;
/// Number of intervals after such a pause until all members have been heard again.
const REHEAR_INTERVALS: u32 = 5;
/// How long the size of the cluster must call for another interval before the node changes it. Depending on
/// its id, a node waits up to twice as long, so that not all of them change at once.
const TIMING_CHANGES_AFTER: Duration = Duration::from_secs(10);
/// Number of greetings that may wait for the library.
const GREETINGS_MAX: usize = 64;

/// State that all sessions share and that exists between them.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) cluster: String,
    pub(super) node_id: u16,
    pub(super) own_address: std::net::SocketAddr,
    pub(super) seeds: Vec<String>,
    /// None: depends on the number of members.
    pub(super) interval: Option<Duration>,
    pub(super) phi_threshold: f64,
    pub(super) generation_file: PathBuf,
    pub(super) facts: watch::Sender<Facts>,
    pub(super) view: watch::Sender<Arc<View>>,
    pub(super) known_members: Mutex<KnownMembers>,
    pub(super) stats: Arc<Stats>,
    pub(super) leave: CancellationToken,
    /// How often this node's process has recently ended without leaving the cluster.
    pub(super) crashes: AtomicUsize,
    /// The timing of the current session.
    pub(super) timing: Mutex<Timing>,
}

/// Runs sessions until the node leaves the cluster.
pub(super) async fn supervise(shared: Arc<Shared>, wire: Wire) {
    let mut pause = PAUSE_MIN;
    while !shared.leave.is_cancelled() {
        let started = Instant::now();
        // As a task of its own, so that a panic only ends the session. In a set, so that the session ends
        // with its supervisor.
        let mut session = JoinSet::new();
        session.spawn(session_of(Arc::clone(&shared), wire.clone()));
        let reason = match session.join_next().await {
            Some(Ok(Ok(End::Left))) | None => return,
            Some(Ok(Ok(End::Restart(reason)))) => {
                tracing::warn!(?reason, "gossip is restarted with a new generation");
                reason
            }
            Some(Ok(Err(error))) => {
                tracing::warn!(error = format!("{error:#}"), "failed to start gossip; trying again");
                Restart::Failed
            }
            Some(Err(error)) => {
                tracing::error!(%error, "gossip panicked");
                Restart::Panicked
            }
        };
        shared.stats.restart(reason);
        pause = if started.elapsed() >= STABLE_AFTER { PAUSE_MIN } else { (pause * 2).min(PAUSE_MAX) };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = shared.leave.cancelled() => return,
        }
    }
}

enum End {
    Left,
    Restart(Restart),
}

/// One start of the library.
struct Session {
    shared: Arc<Shared>,
    gossip: Gossip,
    alone: Arc<AtomicBool>,
    /// When the state of gossip was last read.
    looked: Instant,
    /// Since when the timing should be another one.
    wrong_timing_since: Option<Instant>,
}

async fn session_of(shared: Arc<Shared>, wire: Wire) -> anyhow::Result<End> {
    // Subscribe before the session reads the facts, so that no change is missed in between.
    let mut facts = shared.facts.subscribe();
    let mut session = Session::start(Arc::clone(&shared), &wire).await?;
    let timing = *lock(&shared.timing);
    let (greet, mut greetings) = mpsc::channel(GREETINGS_MAX);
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
            () = shared.leave.cancelled() => return Ok(End::Left),
            ended = &mut ended => {
                let error = ended.err().map(|error| format!("{error:#}"));
                tracing::error!(error, "gossip ended unexpectedly and is restarted");
                return Ok(End::Restart(Restart::Ended));
            }
            Some(address) = greetings.recv() => {
                session.gossip.greet(address);
                continue;
            }
            changed = facts.changed() => {
                if changed.is_ok() {
                    let values = facts.borrow_and_update().key_values();
                    session.gossip.publish(values).await;
                }
            }
            () = session.gossip.changed() => {}
            _ = tick.tick() => {}
        }
        if let Some(end) = session.look().await {
            return Ok(end);
        }
    }
}

/// Takes the next generation. Also returns how often the node has recently crashed.
async fn take_generation(shared: &Arc<Shared>) -> anyhow::Result<(u64, usize)> {
    let start =
        generation::Start { of_process: shared.facts.borrow().start == 0, clock_seconds: clock::seconds() };
    let shared = Arc::clone(shared);
    let taking = tokio::task::spawn_blocking(move || {
        generation::next(&shared.generation_file, start)
            .with_context(|| format!("failed to write {}", shared.generation_file.display()))
    });
    taking.await.context("taking a generation panicked")?
}

impl Session {
    async fn start(shared: Arc<Shared>, wire: &Wire) -> anyhow::Result<Self> {
        let (generation, crashes) = take_generation(&shared).await?;
        shared.crashes.store(crashes, Ordering::Relaxed);
        let node = shared.node_id.to_string().into();
        let own = Identity { node, generation, address: shared.own_address };
        let timing = shared.right_timing();
        *lock(&shared.timing) = timing;
        // The first generation of a process identifies the process.
        shared.facts.send_if_modified(|facts| {
            let first = facts.start == 0;
            if first {
                facts.start = generation;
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
        let values = shared.facts.borrow().key_values();
        let gossip = Gossip::start(settings, wire, Arc::clone(&shared.stats), values).await?;
        lock(&shared.known_members)
            .relearn((Instant::now() + timing.interval * RELEARN_INTERVALS).into_std());
        tracing::debug!(generation, address = %own.address, "gossip started");
        let alone = Arc::new(AtomicBool::new(true));
        Ok(Self { shared, gossip, alone, looked: Instant::now(), wrong_timing_since: None })
    }

    /// Reads the state of gossip. Returns a reason if the session must end.
    async fn look(&mut self) -> Option<End> {
        let shared = Arc::clone(&self.shared);
        let seen = self.gossip.observe(|identity| lock(&shared.known_members).version(identity)).await;
        self.alone.store(seen.iter().filter(|seen| seen.live).count() <= 1, Ordering::Relaxed);
        let (now, clock_ms) = (Instant::now(), clock::milliseconds());
        let absent = now.duration_since(std::mem::replace(&mut self.looked, now));
        let view = {
            let mut known_members = lock(&shared.known_members);
            let interval = lock(&shared.timing).interval;
            if absent > interval * ABSENT_INTERVALS {
                known_members.relearn((now + interval * REHEAR_INTERVALS).into_std());
            }
            known_members.observe(seen, now.into_std(), clock_ms, |unreadable| match unreadable {
                Unreadable::NodeId => add(&shared.stats.foreign_ids, 1),
                Unreadable::Key(key) => shared.stats.malformed(key),
            })
        };
        shared.publish(view);
        self.needs_other_timing(now)
    }

    fn needs_other_timing(&mut self, now: Instant) -> Option<End> {
        if self.shared.right_timing() == *lock(&self.shared.timing) {
            self.wrong_timing_since = None;
            return None;
        }
        let since = *self.wrong_timing_since.get_or_insert(now);
        let spread = TIMING_CHANGES_AFTER.mul_f64(f64::from(self.shared.node_id % 100) / 100.0);
        (now.duration_since(since) >= TIMING_CHANGES_AFTER + spread).then_some(End::Restart(Restart::Timing))
    }
}

impl Shared {
    /// Shows only this node in the view, for a node that has not heard from others.
    pub(super) fn see_only_oneself(&self) {
        let node = self.node_id.to_string().into();
        let identity = Identity { node, generation: 0, address: self.own_address };
        let values = Some(self.facts.borrow().key_values());
        let own = Seen { identity, heartbeat: 1, version: 1, live: true, values };
        let view = lock(&self.known_members).observe(
            vec![own],
            Instant::now().into_std(),
            clock::milliseconds(),
            |_| {},
        );
        self.publish(view);
    }

    /// The right timing for the current size of the cluster.
    fn right_timing(&self) -> Timing {
        let timing = *lock(&self.timing);
        let members = self.view.borrow().live().count();
        self.interval.map_or_else(|| Timing::of_members(members, Some(timing)), Timing::of_interval)
    }

    /// Publishes the view if it has changed, and logs important changes.
    fn publish(&self, view: View) {
        self.view.send_if_modified(|last| {
            if **last == view {
                return false;
            }
            tell(last, &view);
            *last = Arc::new(view);
            true
        });
    }
}

/// Logs what has changed in the cluster.
fn tell(before: &View, after: &View) {
    for member in after.members.iter().filter(|member| member.node_id != after.own) {
        let was = before.member(member.node_id).map(super::Member::word);
        let (node_id, address, word) = (member.node_id, member.gossip, member.word());
        match (was, word) {
            (Some(was), word) if was == word => {}
            (_, "dead") => tracing::warn!(node_id, %address, was, "a member is dead"),
            (_, word) => tracing::info!(node_id, %address, was, now = word, "a member changed"),
        }
    }
    for duplicate in after.duplicates.iter().filter(|duplicate| !before.duplicates.contains(duplicate)) {
        let (node_id, addresses) = (duplicate.node_id, &duplicate.addresses);
        tracing::error!(node_id, ?addresses, "two running nodes use one node_id: give one of them another");
    }
}
