//! The task that works on one rule while this node owns it: evaluate, replicate the state, then notify.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::future::join_all;
use metaflow_actors::metadata::records::settings::Error;
use metaflow_actors::runtime::backoff::Backoff;
use metaflow_alerts::notification::{Notification, SERVICE_LABEL};
use metaflow_alerts::rules::Check;
use metaflow_alerts::settings::{self, Config};
use metaflow_alerts::state::{ALERTS_MAX, Losses, Samples, State};
use metaflow_api::alerts::{Alert, AlertState, Language, Rule, RuleHealth, RuleStatus};
use tokio::time::Instant;

use super::{Context, Source, TICK, base_url, checks, lock};
use crate::clock;
use crate::monitoring::events::Kind;

/// How often a state is replicated if only its values change.
const SAVE_INTERVAL_SECONDS: u32 = 60;
/// The longest pause between attempts to notify a receiver.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// A notification waits this long for the diagnosis, which all rules then share for a while.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(5);
const DIAGNOSIS_SECONDS: u32 = 15;

struct Runner<S> {
    ctx: Arc<Context<S>>,
    id: String,
    /// Outlives the rule's removal, for the last notifications.
    rule: Rule,
    state: State,
    /// When the rule was last evaluated, successfully or not.
    attempted_at: u32,
    omitted: usize,
    /// The state that was last replicated, and when.
    saved: (State, u32),
    /// The replicated states that are part of `state`, by key.
    absorbed: BTreeMap<String, String>,
    /// By receiver.
    retries: HashMap<String, (Instant, Backoff)>,
}

/// Returns when another node owns the rule, or when the rule is gone and nobody is owed a notification.
pub(super) async fn run<S: Source>(ctx: Arc<Context<S>>, id: String) {
    let (rule, state, saved, absorbed, retries) = Default::default();
    let mut runner = Runner { ctx, id, rule, state, attempted_at: 0, omitted: 0, saved, absorbed, retries };
    while runner.ctx.owns(&runner.id) && runner.step().await {
        tokio::time::sleep(TICK).await;
    }
}

impl<S> Drop for Runner<S> {
    fn drop(&mut self) {
        lock(&self.ctx.alerts.evaluations).remove(&self.id);
    }
}

impl<S: Source> Runner<S> {
    /// Does what is due. Returns whether there is more to do.
    async fn step(&mut self) -> bool {
        let config = self.ctx.config();
        let configured = config.rules.iter().find(|it| it.id == self.id && it.is_enabled).map(|it| &it.rule);
        match configured {
            Some(rule) if *rule != self.rule || self.is_due() => {
                self.rule = rule.clone();
                self.evaluate().await;
            }
            Some(_) => {}
            None => {
                lock(&self.ctx.alerts.evaluations).remove(&self.id);
                self.absorb(clock::seconds());
                let losses = self.state.end(clock::seconds());
                self.report(losses);
            }
        }
        // The query may have taken long enough for a silence to be added.
        let config = self.ctx.config();
        self.state.address(&config, clock::seconds());
        self.save().await;
        self.notify(&config).await;
        self.save().await;
        configured.is_some() || !self.state.is_empty() || !self.absorbed.is_empty()
    }

    /// Also true if the clock was set back.
    fn is_due(&self) -> bool {
        clock::seconds().abs_diff(self.attempted_at) >= self.rule.interval_seconds
    }

    async fn evaluate(&mut self) {
        let (now, started, result) = self.query().await;
        self.attempted_at = now;
        self.absorb(now);
        let firing_before = self.state.count(AlertState::Firing);
        let evaluation_ms = u32::try_from(started.elapsed().as_millis()).unwrap_or(u32::MAX);
        let mut status = RuleStatus {
            id: self.id.clone(),
            rule: Rule { name: self.rule.name.clone(), ..Rule::default() },
            evaluated_at: Some(now),
            evaluation_ms,
            ..RuleStatus::default()
        };
        match result
            .and_then(|samples| Ok((self.state.evaluate(&self.rule, &samples, now)?, samples.warnings)))
        {
            Ok((losses, warnings)) => {
                (status.health, status.warnings, self.omitted) = (RuleHealth::Ok, warnings, losses.omitted);
                if self.omitted > 0 {
                    let omitted = self.omitted;
                    status.warnings.push(format!("{omitted} results beyond {ALERTS_MAX} are left out"));
                }
                if let invalid @ 1.. = losses.invalid {
                    status.warnings.push(format!(
                        "{invalid} results are left out, because their labels repeat or are too large; \
                         aggregate them"
                    ));
                }
                self.report(losses);
            }
            Err(error) => (status.health, status.error) = (RuleHealth::Failing, error),
        }
        let (rule, firing, error) =
            (&self.rule.name, self.state.count(AlertState::Firing), status.error.clone());
        let before = lock(&self.ctx.alerts.evaluations).insert(self.id.clone(), (status, firing));
        if !error.is_empty() && before.is_none_or(|(before, _)| before.health != RuleHealth::Failing) {
            tracing::warn!(rule, error, "failed to evaluate an alerting rule");
        }
        if firing != firing_before {
            tracing::info!(rule, firing, "the number of firing alerts changed");
        }
    }

    /// Also returns the time at which the query started.
    async fn query(&self) -> (u32, Instant, Result<Samples, String>) {
        let Context { source, inspector, fleet, queries, .. } = &*self.ctx;
        let Rule { language, query, offset_seconds, .. } = &self.rule;
        // Checks do not wait for queries, because they report that the store is in trouble.
        let _permit = if *language == Language::Check { None } else { queries.acquire().await.ok() };
        let (now, started) = (clock::seconds(), Instant::now());
        let time = now.saturating_sub(*offset_seconds);
        let result = match language {
            Language::Promql => source.promql(query, time).await,
            Language::Sql => source.sql(query, time).await,
            Language::Check => match Check::parse(query) {
                Ok(check) => checks::measure(check, inspector, fleet, now).await,
                Err(error) => Err(error),
            },
        };
        (now, started, result)
    }

    /// Merges the states that other owners have left.
    fn absorb(&mut self, now: u32) {
        let states = settings::states(&self.ctx.fleet.dictionary.records().settings().borrow(), &self.id);
        // Another owner may have taken this node's state, which must then be written again.
        let own_key = self.own_key();
        if states.iter().all(|(key, _)| *key != own_key) {
            self.saved = Default::default();
        }
        for (key, body) in states {
            if self.absorbed.get(&key) == Some(&body) {
                continue;
            }
            match serde_json::from_str(&body) {
                Ok(state) => {
                    let losses = self.state.absorb(state, &self.rule, now);
                    self.report(losses);
                }
                Err(error) => tracing::warn!(key, %error, "dropping an unreadable alert state"),
            }
            self.absorbed.insert(key, body);
            self.saved.1 = 0;
        }
    }

    fn report(&self, Losses { omitted: _, invalid: _, restarted, undelivered }: Losses) {
        let rule = &self.rule.name;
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

    /// Replicates the state if it has changed, and retires the absorbed ones. A failure does not hold back
    /// notifications, which may be about this very disk.
    async fn save(&mut self) {
        let now = clock::seconds();
        let (saved, saved_at) = &self.saved;
        let is_stale = !self.absorbed.is_empty() && now.abs_diff(*saved_at) >= SAVE_INTERVAL_SECONDS;
        if !is_stale && !self.state.has_changed_since(saved) {
            return;
        }
        self.saved = (self.state.clone(), now);
        let body = serde_json::to_string(&self.state).ok().filter(|_| !self.state.is_empty());
        let (own_key, records) = (self.own_key(), self.ctx.fleet.dictionary.records().clone());
        let own: BTreeMap<_, _> = body.iter().map(|body| (own_key.clone(), body.clone())).collect();
        let mut others = self.absorbed.clone();
        others.remove(&own_key);
        let write = move || {
            let mut written = records.update_settings(|_| Ok::<_, Error>(vec![(own_key, body)]))?;
            for (key, body) in others {
                written.extend(records.retire_setting(&key, &body)?);
            }
            Ok::<_, Error>(written)
        };
        match tokio::task::spawn_blocking(write).await {
            Ok(Ok(written)) => {
                self.absorbed = own;
                // Anti-entropy brings it to the nodes that do not respond.
                self.ctx.fleet.peers.broadcast(written).await;
            }
            Ok(Err(error)) => {
                tracing::error!(rule = self.rule.name, %error, "failed to store an alert state")
            }
            Err(error) => tracing::error!(rule = self.rule.name, %error, "failed to store an alert state"),
        }
    }

    async fn notify(&mut self, config: &Config) {
        let now = clock::seconds();
        self.retries.retain(|name, _| config.routes.iter().any(|route| route.receiver.name == *name));
        let receivers = config.routes.iter().map(|route| &route.receiver);
        let due: Vec<_> = receivers
            .filter(|receiver| self.retries.get(&receiver.name).is_none_or(|(at, _)| *at <= Instant::now()))
            .map(|it| (it, self.state.due(&it.name, it.kind, &self.rule, config, now)))
            .filter(|(_, alerts)| !alerts.is_empty())
            .collect();
        if due.is_empty() {
            return;
        }
        let is_about_service =
            |it: &Alert| it.state == AlertState::Firing && it.labels.contains_key(SERVICE_LABEL);
        let needs_diagnosis = due.iter().any(|(_, alerts)| alerts.iter().any(is_about_service));
        let diagnoses = &if needs_diagnosis { self.diagnoses().await } else { Arc::default() };
        let (base_url, omitted) = (&base_url(&self.ctx.inspector), self.omitted);
        let mut requests = Vec::new();
        for (receiver, alerts) in &due {
            let body = Notification { alerts, omitted, diagnoses, base_url, now }.body(receiver.kind);
            requests.push(self.ctx.alerts.deliveries.send(receiver, body));
        }
        let results = join_all(requests).await;
        for ((receiver, alerts), result) in due.iter().zip(results) {
            if result.is_ok() {
                self.state.delivered(&receiver.name, alerts, now);
                self.retries.remove(&receiver.name);
            } else {
                let first = || (Instant::now(), Backoff::new(TICK, RETRY_INTERVAL_MAX));
                let (at, backoff) = self.retries.entry(receiver.name.clone()).or_insert_with(first);
                *at = Instant::now() + backoff.next_delay();
            }
        }
    }

    /// Empty if the diagnosis fails or is slow.
    async fn diagnoses(&self) -> Arc<BTreeMap<String, String>> {
        let mut cached = self.ctx.diagnoses.lock().await;
        if clock::seconds().abs_diff(cached.0) >= DIAGNOSIS_SECONDS {
            let result = tokio::time::timeout(DIAGNOSIS_TIMEOUT, self.ctx.source.diagnoses()).await;
            let diagnoses =
                result.unwrap_or_else(|_| Err("it timed out".to_owned())).unwrap_or_else(|error| {
                    tracing::warn!(error, "sending notifications without a diagnosis");
                    BTreeMap::new()
                });
            *cached = (clock::seconds(), Arc::new(diagnoses));
        }
        Arc::clone(&cached.1)
    }

    fn own_key(&self) -> String {
        settings::state_key(&self.id, self.ctx.fleet.own.get())
    }
}
