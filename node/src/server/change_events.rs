//! Records events that no other code reports, by diffing the state of the node and its cluster once per
//! second.
//!
//! Changes that last less than a second are missed, though counters still include them. Rejections are
//! reported at most once every few seconds per reason, so that a persistent client cannot evict all other
//! events.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

use metaflow_actors::ingester::Ingester;
use metaflow_actors::metadata::dictionary::{Dictionary, KindStats};
use metaflow_actors::store::Store;
use metaflow_api::cluster::MemberState;

use crate::cluster::agent_sessions::{AgentSample, Churn, Sessions};
use crate::cluster::membership::{Membership, View};
use crate::lifecycle::Deferred;
use crate::monitoring::events::{Events, Kind};
use crate::monitoring::metrics::Metrics;

const TICK: Duration = Duration::from_secs(1);
/// Minimum time between reports of rejections for the same reason.
const REFUSAL_REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The watched components that only exist after startup.
pub(super) struct Watched {
    pub(super) ingester: Ingester,
    pub(super) sessions: Sessions,
    pub(super) dictionary: Dictionary,
    pub(super) store: Store,
}

/// The observed state at one moment.
#[derive(Debug, Clone, Default)]
pub(super) struct Snapshot {
    /// Each other node's name and state, by ID.
    pub(super) members: BTreeMap<u16, (String, MemberState)>,
    /// Node IDs in use by two running nodes.
    pub(super) duplicates: Vec<u16>,
    /// Whether ClickHouse responds, or `None` if it has not been started yet.
    pub(super) store_responds: Option<bool>,
    pub(super) wal: WalState,
    pub(super) churn: Churn,
    /// Rejections since startup, by reason.
    pub(super) refused: BTreeMap<&'static str, u64>,
    /// Tag kinds for which half of this node's ID range is used.
    pub(super) half_used: Vec<&'static str>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum WalState {
    #[default]
    Open,
    Full,
    Failing,
}

/// A change to be recorded as an event.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DetectedChange {
    pub(super) kind: Kind,
    pub(super) subject: String,
    pub(super) text: String,
}

/// Detects changes against the last observed state.
#[derive(Debug, Default)]
pub(super) struct ChangeDetector {
    last: Snapshot,
    /// For each reason, the time of the last report and the rejection count at that point.
    reported: HashMap<&'static str, (Instant, u64)>,
}

impl ChangeDetector {
    /// Returns the changes since the last call.
    pub(super) fn step(&mut self, now: Instant, snapshot: Snapshot) -> Vec<DetectedChange> {
        let mut changes = Vec::new();
        let mut add = |kind, subject: &str, text: String| {
            changes.push(DetectedChange { kind, subject: subject.to_owned(), text });
        };
        members(&self.last, &snapshot, &mut add);
        match (self.last.store_responds, snapshot.store_responds) {
            (Some(true), Some(false)) => add(Kind::Store, "store", "is not responding".to_owned()),
            (Some(false), Some(true)) => add(Kind::Store, "store", "is responding again".to_owned()),
            (None, Some(false)) => add(Kind::Store, "store", "is not responding yet".to_owned()),
            (None, Some(true)) => add(Kind::Store, "store", "is responding".to_owned()),
            _ => {}
        }
        if self.last.wal != snapshot.wal {
            let text = match snapshot.wal {
                WalState::Open => "is accepting batches again",
                WalState::Full => "is full: agents buffer their rows until ClickHouse catches up",
                WalState::Failing => {
                    "writes are failing: the node accepts no data from agents (is the disk full?)"
                }
            };
            add(Kind::Wal, "write-ahead log", text.to_owned());
        }
        for (named, what) in
            [(&snapshot.churn.connected, "connected"), (&snapshot.churn.disconnected, "disconnected")]
        {
            if named.count > 0 {
                add(Kind::Agent, &subject(named), what.to_owned());
            }
        }
        for kind in snapshot.half_used.iter().filter(|kind| !self.last.half_used.contains(*kind)) {
            add(Kind::Dictionary, kind, "half of this node's IDs for this kind are used".to_owned());
        }
        for (reason, count) in &snapshot.refused {
            let before = self.reported.get(reason).copied();
            let (since, known) = before.map_or((None, 0), |(at, count)| (Some(at), count));
            let is_quiet =
                since.is_none_or(|at| now.saturating_duration_since(at) >= REFUSAL_REPORT_INTERVAL);
            if *count > known && is_quiet {
                add(Kind::Refusal, reason, format!("{} refused", count - known));
                self.reported.insert(reason, (now, *count));
            }
        }
        self.last = snapshot;
        changes
    }
}

fn members(last: &Snapshot, snapshot: &Snapshot, add: &mut impl FnMut(Kind, &str, String)) {
    for (id, (name, state)) in &snapshot.members {
        let text = match last.members.get(id) {
            None => format!("node {id} joined: {state}"),
            Some((_, before)) if before != state => {
                format!("node {id} changed from {before} to {state}")
            }
            Some(_) => continue,
        };
        add(Kind::Member, name, text);
    }
    for (id, (name, state)) in &last.members {
        if !snapshot.members.contains_key(id) {
            add(Kind::Member, name, format!("node {id}, which was {state}, is no longer a member"));
        }
    }
    for id in snapshot.duplicates.iter().filter(|id| !last.duplicates.contains(id)) {
        add(Kind::Member, &format!("node {id}"), "two running nodes use this ID".to_owned());
    }
    for id in last.duplicates.iter().filter(|id| !snapshot.duplicates.contains(id)) {
        add(Kind::Member, &format!("node {id}"), "this ID is unique again".to_owned());
    }
}

fn subject(named: &AgentSample) -> String {
    let ids: Vec<String> = named.ids.iter().map(u32::to_string).collect();
    let more = named.count - named.ids.len() as u64;
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    format!("agent {}{more}", ids.join(", "))
}

impl Snapshot {
    /// A snapshot with the members of a cluster view.
    pub(super) fn from_view(view: &View) -> Self {
        let others = view.members.iter().filter(|member| member.node_id != view.own);
        Self {
            members: others
                .map(|member| (member.node_id, (member.metadata.name.clone(), member.state())))
                .collect(),
            duplicates: view.duplicates.iter().map(|duplicate| duplicate.node_id).collect(),
            ..Self::default()
        }
    }
}

/// Watches for changes until the task is aborted.
pub(super) async fn watch(
    membership: Arc<Membership>,
    metrics: Arc<Metrics>,
    watched: Deferred<Watched>,
    events: Events,
) {
    let mut detector = ChangeDetector::default();
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let mut snapshot = Snapshot::from_view(&membership.view().borrow());
        snapshot.refused = metrics.refusals().counts();
        if let Some(watched) = watched.get() {
            watched.observe(&mut snapshot);
        }
        for DetectedChange { kind, subject, text } in detector.step(Instant::now(), snapshot) {
            events.record(kind, subject, text);
        }
    }
}

impl Watched {
    fn observe(&self, snapshot: &mut Snapshot) {
        let wal = self.ingester.wal();
        snapshot.wal = match () {
            () if wal.is_failing() => WalState::Failing,
            () if wal.available_bytes() == 0 => WalState::Full,
            () => WalState::Open,
        };
        snapshot.churn = self.sessions.take_churn();
        let kinds = self.dictionary.stats().into_iter();
        let is_half = |stats: &KindStats| stats.used_fraction() >= 0.5;
        snapshot.half_used = kinds.filter(is_half).map(|stats| stats.kind.name()).collect();
        snapshot.store_responds = Some(self.store.down_for().is_none());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(changes: Vec<DetectedChange>) -> Vec<String> {
        changes
            .into_iter()
            .map(|DetectedChange { kind, subject, text }| format!("{} {subject}: {text}", kind.name()))
            .collect()
    }

    fn with_member(state: MemberState) -> Snapshot {
        Snapshot { members: [(2, ("n2".to_owned(), state))].into(), ..Snapshot::default() }
    }

    #[test]
    fn changes_are_reported_once() {
        let mut detector = ChangeDetector::default();
        let now = Instant::now();
        let mut step = |snapshot: Snapshot| texts(detector.step(now, snapshot));
        assert!(step(Snapshot::default()).is_empty());
        assert_eq!(step(with_member(MemberState::Ready)), ["member n2: node 2 joined: ready"]);
        assert!(step(with_member(MemberState::Ready)).is_empty());
        assert_eq!(step(with_member(MemberState::Dead)), ["member n2: node 2 changed from ready to dead"]);
        assert_eq!(
            step(Snapshot {
                duplicates: vec![2],
                store_responds: Some(false),
                ..with_member(MemberState::Dead)
            }),
            ["member node 2: two running nodes use this ID", "store store: is not responding yet"]
        );
        let full = Snapshot { store_responds: Some(true), wal: WalState::Full, ..Snapshot::default() };
        let reported = step(full.clone());
        assert_eq!(reported.len(), 4, "{reported:?}");
        assert!(step(Snapshot { wal: WalState::Full, ..full }).is_empty());
        let open = Snapshot { store_responds: Some(false), half_used: vec!["pod"], ..Snapshot::default() };
        let reported = step(open);
        assert_eq!(reported[0], "store store: is not responding");
        assert_eq!(reported[1], "wal write-ahead log: is accepting batches again");
        assert!(reported[2].starts_with("dictionary pod: half"));
    }

    #[test]
    fn refusals_are_rate_limited_without_losing_counts() {
        let mut detector = ChangeDetector::default();
        let start = Instant::now();
        let mut step = |seconds, count| {
            let snapshot = Snapshot { refused: [("no_token", count)].into(), ..Snapshot::default() };
            texts(detector.step(start + Duration::from_secs(seconds), snapshot))
        };
        assert_eq!(step(0, 3), ["refusal no_token: 3 refused"]);
        assert!(step(1, 5).is_empty() && step(9, 9).is_empty());
        assert_eq!(step(10, 9), ["refusal no_token: 6 refused"]);
        assert!(step(30, 9).is_empty());
    }

    #[test]
    fn many_agents_are_one_event() {
        let connected = AgentSample { count: 1000, ids: vec![1, 2] };
        let snapshot = Snapshot { churn: Churn { connected, ..Churn::default() }, ..Snapshot::default() };
        let reported = texts(ChangeDetector::default().step(Instant::now(), snapshot));
        assert_eq!(reported, ["agent agent 1, 2 and 998 more: connected"]);
    }
}
