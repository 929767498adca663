//! Keeps a rule's state and its replicated copies in step.
//!
//! A state is replicated in parts, each of which is a state itself. An alert's part follows from its labels,
//! so a change rewrites few of them.

use std::collections::BTreeMap;

use super::{ENTRY_BYTES, Entry, State};
use crate::settings::{self, Settings};
use crate::{SETTING_BYTES_MAX, chunks, results::hash, to_json};

/// How often a state is replicated if only its values change, and how much rarer that is for each part.
const REFRESH_SECONDS: usize = 55;
const PART_SECONDS: usize = 5;
const REFRESH_SECONDS_MAX: usize = 600;

#[derive(Debug)]
pub struct Replica {
    rule_id: String,
    /// The prefix of this node's keys.
    prefix: String,
    /// This node's parts by key, with a hash of what matters in them, or `None` if they must be written.
    saved: BTreeMap<String, Option<u64>>,
    refreshed_at: u32,
    /// The parts of other nodes that the state includes, by key.
    absorbed: BTreeMap<String, String>,
}

/// What must happen to the settings, in this order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Update {
    pub writes: Vec<(String, Option<String>)>,
    /// Keys to delete if they still have these bodies.
    pub retired: BTreeMap<String, String>,
}

impl Replica {
    pub fn new(rule_id: &str, node_id: u16) -> Self {
        let (prefix, (saved, absorbed)) = (settings::state_prefix(rule_id, node_id), Default::default());
        Self { rule_id: rule_id.to_owned(), prefix, saved, refreshed_at: 0, absorbed }
    }

    /// Whether no setting is left to delete.
    pub fn is_empty(&self) -> bool {
        self.saved.is_empty() && self.absorbed.is_empty()
    }

    /// The bodies that other owners, or an earlier run, have left. The caller must absorb them.
    pub fn take_new(&mut self, settings: &Settings) -> Vec<String> {
        // Another owner may have retired this node's parts.
        self.saved.iter_mut().filter(|(key, _)| !settings.contains_key(*key)).for_each(|(_, it)| *it = None);
        let mut new = vec![];
        for (key, body) in settings::states(settings, &self.rule_id) {
            if self.saved.contains_key(key) || self.absorbed.get(key) == Some(body) {
                continue;
            }
            if key.starts_with(&self.prefix) {
                self.saved.insert(key.clone(), None);
            } else {
                self.absorbed.insert(key.clone(), body.clone());
            }
            new.push(body.clone());
        }
        new
    }

    /// The caller must pass the outcome to [`Self::finish`].
    pub fn plan(&mut self, state: &State, now: u32) -> Update {
        let count = state.bytes().div_ceil(SETTING_BYTES_MAX * 3 / 4).next_power_of_two();
        let mut buckets = vec![vec![]; count];
        state.alerts.iter().for_each(|alert| buckets[alert.id as usize % count].push(alert));
        let interval = REFRESH_SECONDS_MAX.min(REFRESH_SECONDS + PART_SECONDS * count);
        let is_stale = now.abs_diff(self.refreshed_at) as usize >= interval;
        self.refreshed_at = if is_stale { now } else { self.refreshed_at };
        let (mut before, mut writes) = (std::mem::take(&mut self.saved), vec![]);
        for (bucket, all) in buckets.iter().enumerate() {
            for (part, alerts) in chunks(all, SETTING_BYTES_MAX, |it| ENTRY_BYTES + it.bytes).enumerate() {
                let key = format!("{}{bucket}.{part}", self.prefix);
                let essence = alerts.iter().map(|alert| essence(alert)).reduce(u64::wrapping_add);
                if before.remove(&key) != Some(essence) || is_stale {
                    let alerts = alerts.iter().copied().cloned().collect();
                    let State { evaluated_at, complete_at, .. } = *state;
                    let part = State { evaluated_at, complete_at, alerts, ..State::default() };
                    writes.push((key.clone(), Some(to_json(&part))));
                }
                self.saved.insert(key, essence);
            }
        }
        // They stay known until they are gone, or they would be absorbed again.
        self.saved.extend(before.keys().map(|key| (key.clone(), None)));
        writes.extend(before.into_keys().map(|key| (key, None)));
        Update { writes, retired: self.absorbed.clone() }
    }

    pub fn finish(&mut self, update: &Update, is_stored: bool) {
        if !is_stored {
            self.saved.values_mut().for_each(|essence| *essence = None);
            return;
        }
        for (key, _) in update.writes.iter().filter(|(_, body)| body.is_none()) {
            self.saved.remove(key);
        }
        self.absorbed.retain(|key, body| update.retired.get(key) != Some(body));
    }
}

/// A hash of all but values and the times of repeated events.
fn essence(alert: &Entry) -> u64 {
    let Entry { id, active_at, fired_at, resolved_at, missing_since, notified, disputed, .. } = alert;
    let notified = Vec::from_iter(notified.iter().map(|(name, at)| (name, *at > 0)));
    hash((id, active_at, fired_at, resolved_at, missing_since, notified, disputed))
}
