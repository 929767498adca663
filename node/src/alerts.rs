//! Evaluates the alerting rules that this node owns, and sends their notifications.
//!
//! Placement gives each rule one owner in the whole cluster, where a `runner` task works on it. The logic is
//! in `metaflow_alerts`. Two nodes may own a rule for a moment, or for as long as the network is split; that
//! repeats notifications, but loses none.

mod checks;
mod delivery;
mod runner;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use metaflow_actors::metadata::placement::{shard_of, string_hash};
use metaflow_alerts::settings::{self, Config, Settings};
use metaflow_alerts::{rules, state::Samples};
use metaflow_api::alerts::{Alerting, RuleHealth, RuleStatus};
use tokio::sync::{Semaphore, watch};
use tokio_util::task::AbortOnDropHandle;

use crate::cluster::fleet::Fleet;
use crate::inspect::Inspector;
use crate::monitoring::metrics::Reading;

pub(crate) use delivery::{Deliveries, base_url, check_url};

/// How often ownership, schedules and retries are checked.
const TICK: Duration = Duration::from_secs(1);
/// Time for a starting node to find the others and fetch the settings that it has missed.
const JOIN_DELAY: Duration = Duration::from_secs(5);
/// Time for agents to connect and send their backlog, before built-in rules judge what is missing.
const BUILTIN_DELAY: Duration = Duration::from_secs(60);
/// Concurrent queries of rules, which leaves most of the querier to users.
const QUERIES_MAX: usize = 2;
/// Not a valid region name, so placement chooses among the nodes of all regions.
const ANY_REGION: &str = "*";

/// Runs the queries that rules and notifications need. Errors are shown to users.
pub(crate) trait Source: Send + Sync + 'static {
    /// `time` is in Unix seconds.
    fn promql(&self, query: &str, time: u32) -> impl Future<Output = Result<Samples, String>> + Send;

    fn sql(&self, query: &str, time: u32) -> impl Future<Output = Result<Samples, String>> + Send;

    /// The cause of each service's problem, where it is known.
    fn diagnoses(&self) -> impl Future<Output = Result<BTreeMap<String, String>, String>> + Send;
}

/// What this node's runners report.
#[derive(Default)]
pub(crate) struct Alerts {
    /// The last evaluation of each owned rule, by ID, and the number of its firing alerts.
    evaluations: Mutex<BTreeMap<String, (RuleStatus, usize)>>,
    pub(crate) deliveries: Deliveries,
    /// Resolved notifications that were given up.
    undelivered: AtomicU64,
}

/// What all runners share.
struct Context<S> {
    alerts: Arc<Alerts>,
    source: S,
    fleet: Fleet,
    inspector: Arc<Inspector>,
    config: watch::Sender<Arc<Config>>,
    queries: Semaphore,
    /// The latest diagnoses and their time.
    diagnoses: tokio::sync::Mutex<(u32, Arc<BTreeMap<String, String>>)>,
}

impl Alerts {
    /// This node's evaluations and deliveries.
    pub(crate) fn report(&self) -> Alerting {
        let rules = lock(&self.evaluations).values().map(|(status, _)| status.clone()).collect();
        Alerting { rules, receivers: self.deliveries.report(), ..Alerting::default() }
    }

    /// The names of the rules whose last evaluation failed.
    pub(crate) fn failing_rules(&self) -> BTreeSet<String> {
        let evaluations = lock(&self.evaluations);
        let failing = evaluations.values().filter(|(status, _)| status.health == RuleHealth::Failing);
        failing.map(|(status, _)| status.rule.name.clone()).collect()
    }

    pub(crate) fn readings(&self, readings: &mut Vec<Reading>) {
        let evaluations = lock(&self.evaluations);
        let failing = evaluations.values().filter(|(status, _)| status.health == RuleHealth::Failing).count();
        let firing: usize = evaluations.values().map(|(_, firing)| firing).sum();
        let (sent, failed) = self.deliveries.counts();
        let dropped = self.undelivered.load(Relaxed);
        readings.extend([
            Reading::gauge("alert_rules", "Rules that this node evaluates", evaluations.len() as f64),
            Reading::gauge("alert_rules_failing", "Rules whose last evaluation failed", failing as f64),
            Reading::gauge("alerts_firing", "Firing alerts of this node's rules", firing as f64),
            Reading::counter("alert_notifications_sent", "Requests that a receiver accepted", sent),
            Reading::counter("alert_notifications_failed", "Requests to receivers that failed", failed),
            Reading::counter("alert_notifications_dropped", "Alerts given up before delivery", dropped),
        ]);
    }
}

/// Keeps a runner going for each rule that this node owns, until it is aborted.
pub(crate) async fn run(alerts: Arc<Alerts>, source: impl Source, fleet: Fleet, inspector: Arc<Inspector>) {
    if inspector.config.cluster.is_multi_node() {
        tokio::time::sleep(JOIN_DELAY).await;
    }
    let started = tokio::time::Instant::now();
    let mut settings = fleet.dictionary.records().settings();
    settings.mark_changed();
    let (config, diagnoses) = Default::default();
    let queries = Semaphore::new(QUERIES_MAX);
    let ctx = Arc::new(Context { alerts, source, fleet, inspector, config, queries, diagnoses });
    let (mut known, mut rule_ids) = (None, BTreeSet::new());
    let mut runners: HashMap<String, AbortOnDropHandle<()>> = HashMap::new();
    loop {
        if settings.has_changed().unwrap_or(false) {
            let (configured, with_state) = split(&settings.borrow_and_update());
            if known.as_ref() != Some(&configured) {
                let parse = move || (Config::new(&configured), configured);
                let Ok((config, configured)) = tokio::task::spawn_blocking(parse).await else { return };
                ctx.alerts.deliveries.retain(&config);
                ctx.config.send_replace(Arc::new(config));
                known = Some(configured);
            }
            // A rule that is gone still needs its alerts resolved.
            rule_ids = with_state;
            rule_ids.extend(ctx.config().rules.iter().filter(|it| it.is_enabled).map(|it| it.id.clone()));
        }
        runners.retain(|_, runner| !runner.is_finished());
        for id in &rule_ids {
            let is_held_back = id.starts_with(rules::BUILTIN) && started.elapsed() < BUILTIN_DELAY;
            if !is_held_back && !runners.contains_key(id) && ctx.owns(id) {
                let runner = tokio::spawn(runner::run(Arc::clone(&ctx), id.clone()));
                runners.insert(id.clone(), AbortOnDropHandle::new(runner));
            }
        }
        tokio::time::sleep(TICK).await;
    }
}

/// The settings that configure alerting, and the IDs of the rules that have a state.
fn split(all: &Settings) -> (Settings, BTreeSet<String>) {
    let configured = settings::with_prefix(all, settings::CONFIG_KEY);
    let configured = configured.map(|(key, body)| (key.clone(), body.clone())).collect();
    (configured, settings::rules_with_state(all).map(str::to_owned).collect())
}

impl<S> Context<S> {
    fn config(&self) -> Arc<Config> {
        Arc::clone(&self.config.borrow())
    }

    fn owns(&self, rule_id: &str) -> bool {
        let shard = shard_of(string_hash(0, rule_id) as u32);
        let snapshot = self.fleet.peers.placement();
        let is_primary = snapshot
            .placement()
            .is_none_or(|placement| placement.servers(ANY_REGION, shard).primary() == Some(self.fleet.own));
        is_primary && !self.inspector.lifecycle.is_stopping()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
