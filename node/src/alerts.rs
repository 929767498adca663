//! Evaluates the rules that this node owns, stores the series that they record, and sends notifications.
//!
//! Placement gives each group of rules one owner in the whole cluster, where a `runner` evaluates it while a
//! `notifier` replicates and sends its alerts. The logic is in `metaflow_alerts`. Two nodes may own a group
//! for a moment, or for as long as the network is split; that repeats notifications, but loses none. The
//! `detector` is placed in the same way, and built-in rules report its incidents.

mod checks;
mod delivery;
mod detector;
mod group;
mod late;
mod notifier;
mod outage;
mod queries;
mod runner;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use metaflow_actors::metadata::placement::{shard_of, string_hash};
use metaflow_actors::querier::Querier;
use metaflow_actors::store::Store;
use metaflow_actors::store::regions::{MissingShards, Topology};
use metaflow_alerts::rules;
use metaflow_alerts::settings::{self, Config, Settings};
use metaflow_api::alerts::{Alerting, RuleHealth, RuleStatus};
use metaflow_promql::Series;
use metaflow_query::language::{Backend, Error};
use metaflow_query::rollup::Freshness;
use metaflow_quota::Principal;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::clock;
use crate::cluster::fleet::Fleet;
use crate::cluster::membership::View;
use crate::cluster::stores::{self, backlog};
use crate::inspect::Inspector;
use crate::monitoring::metrics::Reading;

pub(crate) use delivery::{Deliveries, base_url, check_url};

/// How often ownership, schedules and retries are checked.
const TICK: Duration = Duration::from_secs(1);
/// Time for a starting node to find the others and fetch the settings that it has missed.
const JOIN_DELAY: Duration = Duration::from_secs(5);
/// Time for agents to connect and send their backlog, before built-in rules judge what is missing.
const BUILTIN_DELAY: Duration = Duration::from_secs(60);
/// Concurrent queries of the built-in rules, and of all others, which leaves most of the querier to users.
const QUERIES_MAX: usize = 2;
/// Users' groups that are evaluated at a time. Each holds its prefetched samples meanwhile.
const GROUPS_MAX: usize = 8;
/// The alerts and the labels of the recorded series that all rules keep between evaluations.
const BYTES_MAX: usize = 256 << 20;
/// Not a valid region name, so placement chooses among the nodes of all regions.
const ANY_REGION: &str = "*";

/// What a rule's result is subject to.
pub(crate) struct Caveats {
    /// Why it may be incomplete, which keeps alerts from resolving.
    pub(crate) gaps: Vec<String>,
    /// What is reported without that effect, because it may last: for example, that requests count twice.
    pub(crate) warnings: BTreeSet<String>,
    /// A note if it may lack rows that arrived late. That is a gap only after an outage, because it never
    /// ends while a host's clock is slow.
    pub(crate) late: Option<String>,
}

/// Runs the queries that rules and notifications need. Errors are shown to users.
pub(crate) trait Source: Send + Sync + 'static {
    /// Runs `work` on a blocking thread. Also returns the reasons why it may have read incomplete data.
    fn read<T: Send + 'static>(
        &self,
        principal: Principal,
        work: impl FnOnce(&dyn Backend) -> Result<T, Error> + Send + 'static,
    ) -> impl Future<Output = Result<(T, Caveats), String>> + Send;

    /// Stores samples.
    fn write(&self, series: Vec<Series>) -> impl Future<Output = Result<(), String>> + Send;

    /// `time` is in Unix seconds. Each series has one sample.
    fn sql(
        &self,
        principal: Principal,
        query: &str,
        time: u32,
    ) -> impl Future<Output = Result<(Vec<Series>, Caveats), String>> + Send;

    fn querier(&self) -> Result<Querier<Store>, String>;
}

/// What this node's runners report.
#[derive(Default)]
pub(crate) struct Alerts {
    /// The last evaluation of each owned rule, by ID, and the number of its firing alerts.
    evaluations: Mutex<BTreeMap<String, (RuleStatus, usize)>>,
    pub(crate) deliveries: Deliveries,
    /// Resolved notifications that were given up.
    undelivered: AtomicU64,
    /// Evaluations of groups that were skipped, because earlier ones took too long.
    missed: AtomicU64,
}

/// What all runners share.
struct Context<S> {
    alerts: Arc<Alerts>,
    source: S,
    fleet: Fleet,
    inspector: Arc<Inspector>,
    config: watch::Sender<Arc<Config>>,
    builtin_queries: Semaphore,
    user_queries: Semaphore,
    groups: Semaphore,
    /// How much of [`BYTES_MAX`] is taken.
    bytes: Arc<AtomicUsize>,
    started: Instant,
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
        let (dropped, missed) = (self.undelivered.load(Relaxed), self.missed.load(Relaxed));
        readings.extend([
            Reading::gauge("alert_rules", "Rules that this node evaluates", evaluations.len() as f64),
            Reading::gauge("alert_rules_failing", "Rules whose last evaluation failed", failing as f64),
            Reading::counter("alert_evaluations_missed", "Skipped evaluations of rule groups", missed),
            Reading::gauge("alerts_firing", "Firing alerts of this node's rules", firing as f64),
            Reading::counter("alert_notifications_sent", "Requests that a receiver accepted", sent),
            Reading::counter("alert_notifications_failed", "Requests to receivers that failed", failed),
            Reading::counter("alert_notifications_dropped", "Alerts given up before delivery", dropped),
        ]);
    }
}

/// Why a result may be incomplete, as clauses that follow "while".
pub(crate) fn gaps(
    view: &View,
    topology: &Topology,
    missing: &MissingShards,
    freshness: &Freshness,
) -> Vec<String> {
    let regions = Vec::from_iter(missing.names());
    let regions = (!regions.is_empty()).then(|| format!("regions are missing: {}", regions.join(", ")));
    let lag = freshness.lag.clone().or_else(|| {
        let read = freshness.seconds.as_ref()?;
        backlog::stranded(view, topology, read)
            .or_else(|| backlog::delayed(view, read, clock::seconds().into()))
    });
    let lag = lag.map(|lag| format!("counts may be too low: {lag}"));
    [regions, stores::describe_unrelated(view, topology), lag].into_iter().flatten().collect()
}

/// Keeps a runner going for each group that this node owns, until it is aborted.
pub(crate) async fn run(alerts: Arc<Alerts>, source: impl Source, fleet: Fleet, inspector: Arc<Inspector>) {
    if inspector.config.cluster.is_multi_node() {
        tokio::time::sleep(JOIN_DELAY).await;
    }
    let started = Instant::now();
    let mut settings = fleet.dictionary.records().settings();
    settings.mark_changed();
    let (config, bytes) = Default::default();
    let [builtin_queries, user_queries, groups] = [QUERIES_MAX, QUERIES_MAX, GROUPS_MAX].map(Semaphore::new);
    let ctx = Arc::new(Context {
        alerts,
        source,
        fleet,
        inspector,
        config,
        builtin_queries,
        user_queries,
        groups,
        bytes,
        started,
    });
    let (mut known, mut group_ids) = (None, BTreeSet::new());
    let mut runners: HashMap<String, AbortOnDropHandle<()>> = HashMap::new();
    loop {
        if settings.has_changed().unwrap_or(false) {
            let (configured, with_state) = split(&settings.borrow_and_update(), known.as_ref());
            if let Some(configured) = configured {
                let parse = move || (Config::new(&configured), configured);
                let Ok((config, configured)) = tokio::task::spawn_blocking(parse).await else { return };
                ctx.alerts.deliveries.retain(&config);
                ctx.config.send_replace(Arc::new(config));
                known = Some(configured);
            }
            // A rule that is gone still needs its alerts resolved.
            group_ids = with_state;
            group_ids.extend(ctx.config().group_ids().cloned());
        }
        ctx.alerts.deliveries.store(&ctx.fleet).await;
        runners.retain(|_, runner| !runner.is_finished());
        let uptime = started.elapsed() + Duration::from_secs(clock::lead_seconds("uptime").into());
        for id in group_ids.iter().map(String::as_str).chain([detector::ID]) {
            let is_held_back = id.starts_with(rules::BUILTIN) && uptime < BUILTIN_DELAY;
            if !is_held_back && !runners.contains_key(id) && ctx.owns(id) {
                let runner = match id {
                    detector::ID => tokio::spawn(detector::run(Arc::clone(&ctx))),
                    _ => tokio::spawn(runner::run(Arc::clone(&ctx), id.to_owned())),
                };
                runners.insert(id.to_owned(), AbortOnDropHandle::new(runner));
            }
        }
        tokio::time::sleep(TICK).await;
    }
}

/// The settings that configure rules, unless they are `known`, and the IDs of the groups that have a state.
fn split(all: &Settings, known: Option<&Settings>) -> (Option<Settings>, BTreeSet<String>) {
    let configured = || settings::with_prefix(all, settings::CONFIG_KEY);
    let is_new = known.is_none_or(|known| configured().ne(known));
    let copy = is_new.then(|| configured().map(|(key, body)| (key.clone(), body.clone())).collect());
    (copy, settings::rules_with_state(all, "").map(|id| settings::group_id(id).to_owned()).collect())
}

impl<S> Context<S> {
    fn config(&self) -> Arc<Config> {
        Arc::clone(&self.config.borrow())
    }

    fn owns(&self, group_id: &str) -> bool {
        let (hash, snapshot) = (string_hash(0, group_id) as u32, self.fleet.peers.placement());
        let is_owner = snapshot.placement().is_none_or(|placement| {
            let primary = placement.servers(ANY_REGION, shard_of(hash)).primary();
            let view = self.inspector.cluster.view();
            // Built-in rules need no store. If they moved with it, two owners would resolve its alerts.
            let stays = group_id.starts_with(rules::BUILTIN) && group_id != detector::ID;
            primary.is_some_and(|primary| {
                view.own == if stays { primary.get() } else { owner(&view, primary.get(), hash) }
            })
        });
        is_owner && !self.inspector.lifecycle.is_stopping()
    }
}

/// The primary node of a group, or a stand-in while the primary has no store to query.
fn owner(view: &View, primary: u16, hash: u32) -> u16 {
    if view.member(primary).is_none_or(|member| !member.metadata.store_down) {
        return primary;
    }
    let able: Vec<_> = view.live().filter(|it| it.metadata.eligible && !it.metadata.store_down).collect();
    (hash as usize).checked_rem(able.len()).map_or(primary, |index| able[index].node_id)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
