//! Replicates the alerts of a group's rules, and then sends their notifications.
//!
//! It works beside the evaluation, which a slow receiver therefore does not delay.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::future::join_all;
use metaflow_actors::metadata::records::settings::Error;
use metaflow_actors::runtime::backoff::Backoff;
use metaflow_alerts::notification::{Notification, service};
use metaflow_alerts::settings::Config;
use metaflow_alerts::state::{NOTIFIED_MAX, Update};
use metaflow_api::alerts::{AlertState, Receiver};
use metaflow_api::diagnosis::{Diagnosis, Finding};
use metaflow_diagnosis::incident;
use tokio::{task::spawn_blocking, time::Instant};

use super::group::{Group, Tracked};
use super::{Source, TICK, base_url, lock};
use crate::clock;
use crate::history::History;

/// The longest pause between attempts to notify a receiver.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// After this long, a round starts no more requests, so that one receiver does not hold up the others.
const ROUND_TIMEOUT: Duration = Duration::from_secs(5);

type Rules = BTreeMap<String, Arc<Mutex<Tracked>>>;
/// When each rule may next notify a receiver.
type Turns = HashMap<String, (Instant, Backoff)>;

pub(super) struct Notifier<'a, S> {
    group: &'a Group<S>,
    /// The configuration by which the alerts were addressed, and the number of its silences that had ended.
    addressed: (Arc<Config>, usize),
    /// By receiver.
    turns: HashMap<String, Turns>,
}

impl<'a, S: Source> Notifier<'a, S> {
    pub(super) fn new(group: &'a Group<S>) -> Self {
        Self { group, addressed: Default::default(), turns: HashMap::new() }
    }

    /// Does what is due.
    pub(super) async fn round(&mut self) {
        let (config, now) = (self.group.ctx.config(), clock::seconds());
        let ended = config.silences.iter().filter(|(silence, _)| silence.ends_at <= now).count();
        let is_new = !Arc::ptr_eq(&config, &self.addressed.0) || ended != self.addressed.1;
        self.addressed = (Arc::clone(&config), ended);
        let mut rules = Rules::new();
        for (id, shared) in lock(&self.group.rules).iter() {
            let mut tracked = lock(shared);
            tracked.is_touched |= is_new;
            if !tracked.state.is_empty() || !tracked.replica.is_empty() {
                rules.insert(id.clone(), Arc::clone(shared));
            }
        }
        self.save(&rules).await;
        let (mut before, mut requests) = (std::mem::take(&mut self.turns), vec![]);
        for route in &config.routes {
            let turns = before.remove(&route.receiver.name).unwrap_or_default();
            requests.push(self.notify(&route.receiver, &rules, turns));
        }
        let turns = join_all(requests).await;
        self.turns = config.routes.iter().map(|route| route.receiver.name.clone()).zip(turns).collect();
        self.save(&rules).await;
        self.save_history().await;
    }

    /// Addresses and replicates the states that have changed, and retires the absorbed ones. A failure does
    /// not hold back notifications, which may be about this very disk.
    async fn save(&self, rules: &Rules) {
        let touched = Vec::from_iter(rules.values().filter(|rule| lock(rule).is_touched).cloned());
        if touched.is_empty() {
            return;
        }
        let (fleet, config) = (&self.group.ctx.fleet, self.group.ctx.config());
        let records = fleet.dictionary.records().clone();
        let work = move || {
            let plan = |tracked: &mut Tracked| {
                tracked.is_touched = false;
                tracked.state.address(&config, clock::seconds());
                tracked.replica.plan(&tracked.state, clock::seconds())
            };
            let updates: Vec<Update> = touched.iter().map(|rule| plan(&mut lock(rule))).collect();
            let writes = updates.iter().flat_map(|update| update.writes.clone()).collect();
            let written = records.update_settings(|_| Ok::<_, Error>(writes)).and_then(|mut written| {
                for (key, body) in updates.iter().flat_map(|update| &update.retired) {
                    written.extend(records.retire_setting(key, body)?);
                }
                Ok(written)
            });
            touched
                .iter()
                .zip(&updates)
                .for_each(|(rule, it)| lock(rule).replica.finish(it, written.is_ok()));
            written.map_err(|error| error.to_string())
        };
        match spawn_blocking(work).await.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(written) if written.is_empty() => {}
            // Anti-entropy brings it to the nodes that do not respond.
            Ok(written) => drop(fleet.peers.broadcast(written).await),
            Err(error) => {
                tracing::error!(group = self.group.id, error, "failed to store the state of alerts")
            }
        }
    }

    async fn notify(&self, receiver: &Receiver, rules: &Rules, mut turns: Turns) -> Turns {
        let (started, first) = (Instant::now(), || (Instant::now(), Backoff::new(TICK, RETRY_INTERVAL_MAX)));
        turns.retain(|id, _| rules.contains_key(id));
        let mut queue = Vec::from_iter(rules.keys().map(|id| (turns.get(id).map(|(at, _)| *at), id)));
        queue.sort_unstable();
        for (at, id) in queue {
            while at <= Some(started) && started.elapsed() < ROUND_TIMEOUT {
                let sent = self.send(receiver, &rules[id]).await;
                match sent {
                    Some(0) => {}
                    Some(_) => turns.extend([(id.clone(), first())]),
                    None => {
                        let (at, backoff) = turns.entry(id.clone()).or_insert_with(first);
                        *at = Instant::now() + backoff.next_delay();
                    }
                }
                if sent != Some(NOTIFIED_MAX) {
                    break;
                }
            }
        }
        turns
    }

    /// Makes a request if any alerts are due. Returns their number, unless it fails.
    async fn send(&self, receiver: &Receiver, rule: &Mutex<Tracked>) -> Option<usize> {
        let (ctx, now) = (&self.group.ctx, clock::seconds());
        let (alerts, omitted) = {
            let Tracked { rule, state, omitted, .. } = &*lock(rule);
            (state.due(&receiver.name, receiver.kind, rule, &ctx.config(), now), *omitted)
        };
        if alerts.is_empty() {
            return Some(0);
        }
        let needs_diagnosis =
            alerts.iter().any(|it| it.state == AlertState::Firing && service(&it.labels).is_some());
        let diagnoses = &if needs_diagnosis { self.diagnoses().await } else { BTreeMap::new() };
        let (alerts, base_url) = (&alerts, &base_url(&ctx.inspector));
        let body = Notification { alerts, omitted, diagnoses, base_url, now }.body(receiver.kind);
        ctx.alerts.deliveries.send(receiver, body).await.ok()?;
        let mut tracked = lock(rule);
        tracked.state.delivered(&receiver.name, alerts, now);
        tracked.is_touched = true;
        Some(alerts.len())
    }

    /// The sentence of each service's open incident.
    async fn diagnoses(&self) -> BTreeMap<String, String> {
        let read = |history: &History| {
            let Diagnosis { findings, .. } =
                incident::diagnosis(&history.live(clock::seconds())?, clock::seconds());
            // The most serious finding of a service is the first, and so is inserted last.
            let by_service =
                findings.into_iter().rev().flat_map(|Finding { summary, service, affected, .. }| {
                    affected.into_iter().chain([service]).map(move |service| (service, summary.clone()))
                });
            Ok(by_service.collect())
        };
        History::of(&self.group.ctx.fleet).run(read).await.unwrap_or_else(|error| {
            tracing::warn!(error, "sending notifications without a diagnosis");
            BTreeMap::new()
        })
    }

    async fn save_history(&self) {
        let evaluations = std::mem::take(&mut *lock(&self.group.events));
        if evaluations.is_empty() {
            return;
        }
        let fleet = &self.group.ctx.fleet;
        match History::of(fleet).run(move |history| history.write_alerts(&evaluations)).await {
            Ok(written) => drop(fleet.peers.broadcast(written).await),
            Err(error) => {
                tracing::error!(group = self.group.id, error, "failed to store the history of alerts")
            }
        }
    }
}
