//! The alerts of a group's rules, which its runner and its notifier share.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use metaflow_alerts::settings::Configured;
use metaflow_alerts::state::{Losses, Replica, State};
use metaflow_api::alerts::{Rule, RuleKind};
use metaflow_api::incidents::AlertEvent;
use tokio::sync::Notify;

use super::outage::Outage;
use super::{BYTES_MAX, Context, lock};
use crate::monitoring::events::Kind;

/// How old the replicated state of a rule with few alerts can be.
const REPLICA_AGE_SECONDS: u32 = 60;

pub(super) struct Group<S> {
    pub(super) ctx: Arc<Context<S>>,
    pub(super) id: String,
    /// By ID.
    pub(super) rules: Mutex<BTreeMap<String, Arc<Mutex<Tracked>>>>,
    pub(super) evaluated: Notify,
    /// What the notifier has yet to add to the history: a rule's ID, and the events of one evaluation.
    pub(super) events: Mutex<Vec<(String, Vec<AlertEvent>)>>,
}

/// An alerting rule, which outlives its removal for the last notifications.
pub(super) struct Tracked {
    pub(super) rule: Rule,
    pub(super) state: State,
    pub(super) replica: Replica,
    /// The number of results that have no alert.
    pub(super) omitted: usize,
    /// Whether the state may have changed since the notifier replicated it.
    pub(super) is_touched: bool,
    pub(super) memory: Memory,
}

/// A part of [`BYTES_MAX`], which is returned on drop.
pub(super) struct Memory {
    bytes: usize,
    total: Arc<AtomicUsize>,
}

impl<S> Group<S> {
    /// Changes a rule's alerts, after merging those that other owners have left. This is CPU-bound.
    pub(super) fn update<T>(
        &self,
        id: &str,
        rule: Option<&Rule>,
        now: u32,
        change: impl FnOnce(&mut Tracked) -> T,
    ) -> T {
        let new = || {
            let (replica, memory) = (Replica::new(id, self.ctx.fleet.own.get()), self.memory());
            let (rule, state) = Default::default();
            Arc::new(Mutex::new(Tracked { rule, state, replica, omitted: 0, is_touched: true, memory }))
        };
        let shared = Arc::clone(lock(&self.rules).entry(id.to_owned()).or_insert_with(new));
        let tracked = &mut *lock(&shared);
        if let Some(rule) = rule.filter(|rule| **rule != tracked.rule) {
            tracked.rule = rule.clone();
        }
        let bodies = tracked.replica.take_new(&self.ctx.fleet.dictionary.records().settings().borrow());
        if !bodies.is_empty() {
            let warn = |error| tracing::warn!(id, %error, "dropping an unreadable alert state");
            let states = bodies.iter().filter_map(|body| serde_json::from_str(body).map_err(warn).ok());
            self.report(&tracked.rule.name, tracked.state.absorb(states.collect(), &tracked.rule, now));
        }
        let result = change(tracked);
        let events = tracked.state.take_events(&tracked.rule);
        lock(&self.events).extend((!events.is_empty()).then(|| (id.to_owned(), events)));
        tracked.is_touched = true;
        tracked.memory.set(tracked.state.bytes());
        result
    }

    /// The time before this node's first evaluation of a rule in which its alerts had no complete one.
    pub(super) fn earlier_outage(&self, Configured { id, rule, .. }: &Configured, now: u32) -> Outage {
        let is_alerting = rule.kind == RuleKind::Alerting;
        let last = is_alerting.then(|| self.update(id, Some(rule), now, |it| it.state.complete_at()));
        // A takeover is no outage, but the time before this node started may well be one.
        let uptime = u32::try_from(self.ctx.started.elapsed().as_secs()).unwrap_or(u32::MAX);
        let tolerance = uptime.min(rule.interval_seconds.saturating_add(REPLICA_AGE_SECONDS));
        let due = last.flatten().map(|at| at.saturating_add(tolerance));
        Outage::between(due.unwrap_or(now), now)
    }

    pub(super) fn memory(&self) -> Memory {
        Memory { bytes: 0, total: Arc::clone(&self.ctx.bytes) }
    }

    pub(super) fn report(&self, rule: &str, Losses { omitted: _, restarted, undelivered }: Losses) {
        if restarted > 0 {
            let text = format!("{restarted} pending alerts start over: no evaluation for more than an hour");
            tracing::warn!(rule, "{text}");
            self.ctx.fleet.events.record(Kind::Node, format!("rule {rule}"), text);
        }
        if undelivered > 0 {
            tracing::warn!(rule, undelivered, "gave up on the notifications of resolved alerts");
            self.ctx.alerts.undelivered.fetch_add(undelivered as u64, Relaxed);
        }
    }
}

impl Memory {
    pub(super) fn free(&self) -> usize {
        BYTES_MAX.saturating_sub(self.total.load(Relaxed))
    }

    pub(super) fn can_hold(&self, bytes: usize) -> bool {
        bytes <= self.bytes + self.free()
    }

    pub(super) fn set(&mut self, bytes: usize) {
        self.total.fetch_add(bytes, Relaxed);
        self.total.fetch_sub(std::mem::replace(&mut self.bytes, bytes), Relaxed);
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        self.set(0);
    }
}
