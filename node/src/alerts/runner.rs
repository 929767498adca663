//! The task that works on one group while this node owns it.
//!
//! As in Prometheus, the rules are evaluated in order and for the same time, and each sees what those before
//! it have recorded. The times follow from the group's ID, so a new owner continues the same series.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
};

use metaflow_actors::metadata::placement::string_hash;
use metaflow_alerts::results::{self, Coverage, Samples};
use metaflow_alerts::settings::{self, Config, Configured};
use metaflow_alerts::{ALERT_METRICS, rules::BUILTIN};
use metaflow_api::alerts::{AlertState, Language, Rule, RuleHealth, RuleKind, RuleStatus};
use metaflow_promql::{Series, rules::GroupData};
use metaflow_query::language::Labels;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::group::{Group, Memory};
use super::notifier::Notifier;
use super::queries::{Queries, Recovery, blocking};
use super::{BYTES_MAX, Context, Source, TICK, lock};
use crate::clock;

struct Runner<S> {
    group: Arc<Group<S>>,
    config: Arc<Config>,
    rules: Arc<[Configured]>,
    data: Arc<Mutex<GroupData>>,
    /// The series of each rule's last evaluation, which become stale when the next one lacks them.
    outputs: HashMap<String, (HashSet<Labels>, Memory)>,
    recoveries: HashMap<String, Recovery>,
    /// The time of the last evaluation, and that of its samples.
    evaluated_at: u32,
    recorded_ms: i64,
    /// The samples up to this time are stored.
    written_ms: i64,
    write_error: Option<String>,
}

/// Returns when another node owns the group, or when it is gone and nobody is owed a notification.
pub(super) async fn run<S: Source>(ctx: Arc<Context<S>>, id: String) {
    let (rules, evaluated, events) = Default::default();
    let group = Arc::new(Group { ctx, id, rules, evaluated, events });
    let (config, rules, data, outputs, recoveries, evaluated_at, recorded_ms, written_ms, write_error) =
        Default::default();
    let mut runner = Runner {
        group: Arc::clone(&group),
        config,
        rules,
        data,
        outputs,
        recoveries,
        evaluated_at,
        recorded_ms,
        written_ms,
        write_error,
    };
    let (mut notifier, done) = (Notifier::new(&group), CancellationToken::new());
    let evaluate = async {
        while group.ctx.owns(&group.id) && runner.step().await {
            sleep(TICK).await;
        }
        done.cancel();
    };
    let notify = async {
        while !done.is_cancelled() {
            timeout(TICK, group.evaluated.notified()).await.ok();
            notifier.round().await;
        }
    };
    tokio::join!(evaluate, notify);
}

impl<S> Drop for Runner<S> {
    fn drop(&mut self) {
        let mut evaluations = lock(&self.group.ctx.alerts.evaluations);
        self.rules.iter().for_each(|it| drop(evaluations.remove(&it.id)));
    }
}

impl<S: Source> Runner<S> {
    /// Does what is due. Returns whether there is more to do.
    async fn step(&mut self) -> bool {
        // A series cannot have two samples at one time.
        if clock::seconds() == self.evaluated_at {
            return true;
        }
        let (has_changed, group) = (self.reconfigure(), Arc::clone(&self.group));
        let first = self.rules.first().map(|it| &it.rule);
        let (interval, offset) = first.map_or((1, 0), |it| (it.interval_seconds.max(1), it.offset_seconds));
        let phase = string_hash(1, &group.id) as u32;
        let slot = |time: u32| {
            time.saturating_sub(((u64::from(time) + u64::from(phase)) % u64::from(interval)) as u32)
        };
        if !has_changed && slot(clock::seconds()) == slot(self.evaluated_at) {
            return true;
        }
        let is_builtin = group.id.starts_with(BUILTIN);
        let waits = !is_builtin && first.is_some_and(|it| it.language != Language::Check);
        let _permit = if waits { group.ctx.groups.acquire().await.ok() } else { None };
        let now = if has_changed { clock::seconds() } else { slot(clock::seconds()) };
        let is_on_schedule = !has_changed && first.is_some();
        // A tick can be a little longer than the shortest interval.
        let missed =
            if is_on_schedule { now.saturating_sub(slot(self.evaluated_at) + 2) / interval } else { 0 };
        group.ctx.alerts.missed.fetch_add(missed.into(), Relaxed);
        self.evaluated_at = now;
        self.end_removed();
        let (rules, data) = (Arc::clone(&self.rules), Arc::clone(&self.data));
        let time = now.saturating_sub(offset);
        let queries = Queries { ctx: &group.ctx, data: &data, is_builtin, time };
        self.recorded_ms = queries.time_ms();
        queries.prefetch(&rules).await;
        for rule in rules.iter() {
            if group.ctx.owns(&group.id) {
                self.evaluate(&queries, rule, missed).await;
            }
        }
        lock(&data).prefetch.release();
        group.evaluated.notify_one();
        self.write(interval).await;
        !rules.is_empty() || !lock(&group.rules).is_empty()
    }

    /// Returns whether the group's rules have changed.
    fn reconfigure(&mut self) -> bool {
        let before = std::mem::replace(&mut self.config, self.group.ctx.config());
        if Arc::ptr_eq(&before, &self.config) || self.rules.iter().eq(self.config.group(&self.group.id)) {
            return false;
        }
        let new: Arc<[_]> = self.config.group(&self.group.id).into_iter().cloned().collect();
        let ids: HashSet<_> = new.iter().map(|it| &it.id).collect();
        for gone in self.rules.iter().filter(|it| !ids.contains(&it.id)) {
            lock(&self.group.ctx.alerts.evaluations).remove(&gone.id);
            self.recoveries.remove(&gone.id);
            // Right after their last samples, because another group may continue these series.
            for labels in self.outputs.remove(&gone.id).into_iter().flat_map(|(series, _)| series) {
                lock(&self.data).recorded.end(labels, self.recorded_ms + 1);
            }
        }
        self.rules = new;
        true
    }

    /// Resolves the alerts of rules that no longer exist, and forgets them once that is delivered.
    fn end_removed(&self) {
        let (group, now) = (&self.group, self.evaluated_at);
        let mut ids: BTreeSet<String> = lock(&group.rules).keys().cloned().collect();
        ids.extend(
            settings::rules_with_state(&group.ctx.fleet.dictionary.records().settings().borrow(), &group.id)
                .filter(|id| settings::group_id(id) == group.id)
                .map(str::to_owned),
        );
        for rule in self.rules.iter().filter(|it| it.rule.kind == RuleKind::Alerting) {
            ids.remove(&rule.id);
        }
        for id in ids {
            let is_done = group.update(&id, None, now, |tracked| {
                group.report(&tracked.rule.name, tracked.state.end(now));
                tracked.state.is_empty() && tracked.replica.is_empty()
            });
            if is_done {
                lock(&group.rules).remove(&id);
            }
        }
    }

    async fn evaluate(&mut self, queries: &Queries<'_, S>, configured: &Configured, missed: u32) {
        let (Configured { id, rule, .. }, started) = (configured, Instant::now());
        let mut status = RuleStatus {
            id: id.clone(),
            rule: Rule { name: rule.name.clone(), kind: rule.kind, ..Rule::default() },
            health: RuleHealth::Ok,
            evaluated_at: Some(self.evaluated_at),
            ..RuleStatus::default()
        };
        if let Err(error) = self.apply(queries, configured, &mut status).await {
            (status.health, status.error) = (RuleHealth::Failing, error);
        }
        if missed > 0 {
            status
                .warnings
                .push(format!("{missed} evaluations were skipped: the node's rules take too long"));
        }
        self.add_write_error(&mut status);
        status.evaluation_ms = u32::try_from(started.elapsed().as_millis()).unwrap_or(u32::MAX);
        // The alerts of earlier owners are taken over even if the query fails.
        let count =
            || self.group.update(id, Some(rule), self.evaluated_at, |it| it.state.count(AlertState::Firing));
        let (firing, error) =
            (if rule.kind == RuleKind::Alerting { count() } else { 0 }, status.error.clone());
        let before = lock(&queries.ctx.alerts.evaluations).insert(id.clone(), (status, firing));
        let (before, firing_before) = before.unwrap_or_default();
        if !error.is_empty() && before.health != RuleHealth::Failing {
            tracing::warn!(rule = rule.name, error, "failed to evaluate a rule");
        }
        if firing != firing_before {
            tracing::info!(rule = rule.name, firing, "the number of firing alerts changed");
        }
    }

    /// After an error, the rule's alerts and series are unchanged.
    async fn apply(
        &mut self,
        queries: &Queries<'_, S>,
        configured: &Configured,
        status: &mut RuleStatus,
    ) -> Result<(), String> {
        let Configured { id, rule, .. } = configured;
        let first = || Recovery::after(self.group.earlier_outage(configured, self.evaluated_at));
        let mut samples =
            queries.samples(rule, self.recoveries.entry(id.clone()).or_insert_with(first)).await?;
        (status.results, status.warnings) =
            (samples.values.len() as u32, std::mem::take(&mut samples.warnings));
        let mut unknown = lock(&self.data).unknown_metrics(&rule.query);
        unknown.retain(|name| !ALERT_METRICS.contains(&name.as_str()));
        if !unknown.is_empty() {
            status.health = if samples.values.is_empty() { RuleHealth::NoData } else { RuleHealth::Ok };
            let names = Vec::from_iter(unknown).join(", ");
            status.warnings.push(format!("no series of {names:.300} has ever been received or recorded"));
        }
        let is_complete = samples.coverage == Coverage::Complete || rule.kind == RuleKind::Alerting;
        let series = match rule.kind {
            RuleKind::Recording => results::recorded(rule, samples.values)?,
            RuleKind::Alerting => {
                self.update_alerts(queries, configured, samples, &mut status.warnings).await?
            }
        };
        let (previous, memory) =
            self.outputs.entry(id.clone()).or_insert_with(|| (HashSet::new(), self.group.memory()));
        let bytes = series.iter().map(|it| size_of::<Series>() + it.labels.bytes()).sum();
        if rule.kind == RuleKind::Recording && !memory.can_hold(bytes) {
            return Err(format!("the series and alerts of this node's rules exceed {} MiB", BYTES_MAX >> 20));
        }
        memory.set(bytes);
        let (data, before, time_ms) = (Arc::clone(&self.data), std::mem::take(previous), self.recorded_ms);
        let ended = if is_complete { before } else { HashSet::new() };
        let conflicts;
        (*previous, conflicts) = blocking(move || record(&mut lock(&data), series, ended, time_ms)).await?;
        if conflicts > 0 && rule.kind == RuleKind::Recording {
            status
                .warnings
                .push(format!("{conflicts} series keep the value of an earlier rule of the group"));
        }
        Ok(())
    }

    /// Returns the samples of the alerts' metrics.
    async fn update_alerts(
        &self,
        queries: &Queries<'_, S>,
        configured: &Configured,
        samples: Samples,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<Series>, String> {
        let mut active = queries.active(&configured.rule, samples).await?;
        warnings.append(&mut active.warnings);
        let (group, Configured { id, rule, .. }, now) =
            (Arc::clone(&self.group), configured.clone(), self.evaluated_at);
        let update = move || {
            group.update(&id, Some(&rule), now, |tracked| {
                let losses = tracked.state.evaluate(&rule, active, tracked.memory.free(), now);
                group.report(&rule.name, losses);
                tracked.omitted = losses.omitted;
                // Imported rules and dashboards that read these metrics expect only their own alerts.
                (if id.starts_with(BUILTIN) { vec![] } else { tracked.state.series() }, losses.omitted)
            })
        };
        let (series, omitted) = blocking(update).await?;
        if omitted > 0 {
            warnings
                .push(format!("{omitted} results are left out: the rule or its node has too many alerts"));
        }
        Ok(series)
    }

    /// Stores the new samples, and recent ones that failed before.
    async fn write(&mut self, interval_seconds: u32) {
        let series = lock(&self.data).recorded.since(self.written_ms.min(self.recorded_ms - 1));
        lock(&self.data).recorded.expire(self.recorded_ms + i64::from(interval_seconds) * 1_000);
        let result = self.group.ctx.source.write(series).await;
        let had_failed = std::mem::replace(&mut self.write_error, result.err()).is_some();
        match &self.write_error {
            None => self.written_ms = self.recorded_ms,
            Some(_) if had_failed => {}
            Some(error) => {
                tracing::warn!(group = self.group.id, error, "failed to store the series of rules");
                let mut evaluations = lock(&self.group.ctx.alerts.evaluations);
                for rule in self.rules.iter() {
                    evaluations.entry(rule.id.clone()).and_modify(|(status, _)| self.add_write_error(status));
                }
            }
        }
    }

    fn add_write_error(&self, status: &mut RuleStatus) {
        let Some(error) = self.write_error.as_ref().filter(|_| status.results > 0) else { return };
        let text = format!("failed to store the group's series: {error}");
        match status.rule.kind {
            RuleKind::Recording => (status.health, status.error) = (RuleHealth::Failing, text),
            RuleKind::Alerting => status.warnings.push(text),
        }
    }
}

/// Returns the labels of the series, and how many of them already had another value.
fn record(
    data: &mut GroupData,
    all: Vec<Series>,
    mut previous: HashSet<Labels>,
    time_ms: i64,
) -> (HashSet<Labels>, usize) {
    let (mut current, mut conflicts) = (HashSet::with_capacity(all.len()), 0);
    for mut series in all {
        series.times_ms[0] = time_ms;
        conflicts += usize::from(!data.recorded.add(&series));
        previous.remove(&series.labels);
        current.insert(series.labels);
    }
    previous.into_iter().for_each(|labels| data.recorded.end(labels, time_ms));
    (current, conflicts)
}
