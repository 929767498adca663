//! The node's startup and shutdown sequences.

use std::{
    path::Path,
    sync::{Arc, OnceLock},
    time::Duration,
};

use anyhow::Context as _;
use metaflow_actors::{
    local_state::Disk,
    metadata::{dictionary::NodeId, records::Records},
    querier,
    runtime::memory::Memory,
    store::{
        self, Credentials, DeletionJournal, Servers, Store, checkpoints::record_checkpoints, damage,
        retention, rollup::follow_view,
    },
};
use metaflow_engine::supervisor;
use tokio::{net::TcpListener, task::JoinHandle};

use super::{
    DataDir, Wiring, backup_target, checkpoints, limits, load,
    pipeline::Pipeline,
    reconcile::{KnownStore, Reconciler},
    shards,
};
use crate::{
    api::{
        connections::ListenerSettings,
        grpc::{self, ShutdownPhases},
        receivers::{self, Receivers},
    },
    auth::{cluster_secret::Secret, tokens::SharedTokens},
    backup,
    cluster::{
        agent_sessions::Sessions,
        drain,
        fleet::Fleet,
        membership::{Load, Membership},
        peers::Peers,
        placement, removals,
    },
    config::{self, Config},
};

/// Time for agents to read their final acknowledgments.
const STREAM_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for the actors to stop after the flush has completed or timed out.
const ACTOR_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Retry interval for an unresponsive ClickHouse server.
pub(super) const STORE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A running node.
pub(super) struct StartedNode {
    engine: Option<supervisor::Engine>,
    store: Store,
    pipeline: Pipeline,
    grpc: JoinHandle<()>,
    /// Tasks that watch the cluster view.
    watchers: Vec<JoinHandle<()>>,
    stop: ShutdownPhases,
    peers: Peers,
    sessions: Sessions,
    streams: Arc<grpc::Streams>,
}

/// Inputs for the gRPC server that serves agents and other nodes.
pub(super) struct GrpcServer {
    pub(super) listener: TcpListener,
    pub(super) listener_settings: ListenerSettings,
    /// This node's HTTP routes, for requests forwarded by other nodes.
    pub(super) routes: axum::Router,
    /// The tokens that agents must present; see [`grpc::AgentContext`].
    pub(super) tokens: Option<SharedTokens>,
    pub(super) secret: Option<Secret>,
}

/// Runs startup until the node accepts rows and serves queries.
pub(super) async fn start(
    config: &Config,
    dir: &DataDir,
    wiring: &Wiring,
    membership: &Membership,
    server: GrpcServer,
) -> anyhow::Result<StartedNode> {
    let GrpcServer { listener, listener_settings, routes: http_routes, tokens, secret } = server;
    let lifecycle = &wiring.http.lifecycle;
    lifecycle.set_stage("opening the local database");
    let database = dir.database();
    let memory = config.memory_split();
    let disk = tokio::task::spawn_blocking(move || Disk::open_with_memory_limit(&database, memory.database))
        .await??;
    lifecycle.set_stage("starting the store");
    let (engine, store) = open_store(config, dir).await?;
    lifecycle.set_stage("creating ClickHouse tables");
    let later_fleet = Arc::new(OnceLock::new());
    let shards = prepare_store(config, dir, wiring, &store, Arc::clone(&later_fleet)).await?;
    lifecycle.set_stage("opening the dictionary and WAL");
    let config = &with_inherited_retention(config, &store).await;
    let rows = Memory::new(memory.rows);
    let known = KnownStore::load(config, dir)?;
    // The ping also reads the store's clock, which the rows in the WAL are checked against.
    let is_intact = store.ping().await && KnownStore::is_intact(known.as_ref(), &store).await;
    let pipeline = Pipeline::start(config, disk.clone(), store.clone(), rows.clone(), is_intact).await?;
    limits::warn_of_lowered_settings(config, &disk, &store).await;
    wiring.http.backups.set(backup::Backups::new(config, disk, store.clone(), pipeline.demand.clone()));
    wiring.http.store.set(store.clone());
    let access = follow_access(wiring, pipeline.dictionary.records(), &store);
    let stop = ShutdownPhases::default();
    let (guides, placement) =
        placement::follow(membership.view(), config.shard().number, pipeline.dictionary.clone());
    let own = NodeId::new(config.node_id).context("node_id is out of range")?;
    let peers = Peers::new(own, guides.clone(), secret.clone(), config.tls.peers()?);
    pipeline.dictionary.set_owners(Arc::new(peers.clone()));
    pipeline.dictionary.records().set_cluster(Arc::new(peers.clone()));
    let fleet = build_fleet(own, &pipeline, &peers, wiring);
    later_fleet.get_or_init(|| fleet.clone());
    let replication = tokio::spawn(peers.clone().replicate(pipeline.dictionary.clone()));
    let rollouts = tokio::spawn(fleet.clone().watch_rollouts());
    let agents = grpc::AgentContext {
        plugin_pacer: grpc::PluginPacer::default(),
        controller: pipeline.controller.clone(),
        dictionary: pipeline.dictionary.clone(),
        ingester: pipeline.ingester.clone(),
        receivers: build_receivers(config, wiring, &pipeline, &store, &rows, &stop),
        memory: rows,
        metrics: wiring.http.metrics.ingest().clone(),
        stop: stop.clone(),
        streams: Arc::default(),
        sessions: Sessions::default(),
        guides,
        registry: pipeline.registry.clone(),
        proofs: grpc::Proofs::new(secret.clone()),
        tokens,
    };
    let querier = pipeline.start_querier(store.clone(), querier_config(config)).await?;
    let reconciler = Reconciler::new(known, &store, &fleet, &agents.receivers.intake);
    let reconciling = reconciler.start(config, pipeline.has_lost_wal, &wiring.http.cluster.membership).await;
    wiring.connect(&pipeline, &agents, &fleet, querier, store.clone(), memory.total);
    let alerts = wiring.run_alerts(&fleet);
    let rollups = run_rollups(&pipeline, wiring, own, peers.clone());
    let (sessions, streams) = (agents.sessions.clone(), Arc::clone(&agents.streams));
    let nodes = grpc::nodes::PeerService {
        dictionary: pipeline.dictionary.clone(),
        inspector: Some(Arc::clone(&wiring.http.inspector)),
        http_routes,
    };
    let grpc = tokio::spawn(grpc::serve(listener, agents, fleet, nodes, listener_settings, secret));
    let watchers = [placement, replication, rollouts, alerts, rollups, reconciling]
        .into_iter()
        .chain(shards)
        .chain(access)
        .collect();
    Ok(StartedNode { engine, store, pipeline, grpc, watchers, stop, peers, sessions, streams })
}

/// Applies the cluster's tokens and removals now, and starts the tasks that follow them.
fn follow_access(wiring: &Wiring, records: &Records, store: &Store) -> Vec<JoinHandle<()>> {
    let membership = Arc::clone(&wiring.http.cluster.membership);
    let mut tasks = vec![
        tokio::spawn(removals::follow(records, store.clone(), membership)),
        tokio::spawn(backup::revocations::keep_saved(store.clone(), records.clone())),
    ];
    tasks.extend(wiring.http.guard.tokens().map(|tokens| tokio::spawn(tokens.follow(records.settings()))));
    tasks
}

fn run_rollups(pipeline: &Pipeline, wiring: &Wiring, own: NodeId, peers: Peers) -> JoinHandle<()> {
    let membership = Arc::clone(&wiring.http.cluster.membership);
    let store_lag = move || {
        let view = Arc::clone(&membership.view().borrow());
        // The job does without a shard that is down.
        let writing = view.live().filter(|member| !member.metadata.store_down);
        let lag_ms = writing.map(|member| member.metadata.load.store_lag_ms).max();
        u32::try_from(lag_ms.unwrap_or(0) / 1_000).unwrap_or(u32::MAX)
    };
    let (maintenance, demand) = (pipeline.maintenance.clone(), pipeline.demand.clone());
    let owns = move |turn| peers.placement().job_owner(turn).is_none_or(|owner| owner == own);
    tokio::spawn(async move {
        let rollups = maintenance.clone().roll_up(demand, |until| owns(until / 60), store_lag);
        let windows = maintenance.decide_windows(|until| owns(until / 60));
        let summaries = maintenance.clone().summarize(|hour| owns(hour / 3_600));
        tokio::join!(rollups, windows, summaries, follow_view(&maintenance.store));
    })
}

fn build_receivers(
    config: &Config,
    wiring: &Wiring,
    pipeline: &Pipeline,
    store: &Store,
    memory: &Memory,
    stop: &ShutdownPhases,
) -> Arc<Receivers> {
    let pipeline = receivers::Pipeline {
        dictionary: pipeline.dictionary.clone(),
        ingester: pipeline.ingester.clone(),
        memory: memory.intake.clone(),
        store: store.clone(),
        demand: pipeline.demand.clone(),
        membership: Arc::clone(&wiring.http.cluster.membership),
        stop: stop.accepting.clone(),
    };
    let secret = wiring.http.guard.secret.clone();
    Arc::new(Receivers::new(config, secret, pipeline, wiring.http.metrics.receivers().clone()))
}

fn build_fleet(own: NodeId, pipeline: &Pipeline, peers: &Peers, wiring: &Wiring) -> Fleet {
    Fleet {
        own,
        registry: pipeline.registry.clone(),
        controller: pipeline.controller.clone(),
        dictionary: pipeline.dictionary.clone(),
        tap: Arc::clone(&pipeline.tap),
        peers: peers.clone(),
        events: wiring.events.clone(),
        refused: wiring.http.metrics.refused_agents().clone(),
    }
}

/// If the store does not respond, maintenance inherits the retention before it changes any table.
async fn with_inherited_retention(config: &Config, store: &Store) -> Box<Config> {
    let mut config = Box::new(config.clone());
    match retention::inherit_retention(store, config.retention.days, &config.retention.unset).await {
        Ok(days) => config.retention.days = days,
        Err(error) => tracing::warn!(%error, "failed to read the store's retention"),
    }
    config
}

fn querier_config(config: &Config) -> querier::Config {
    let config::Query { running_max, waiting_max, timeout, memory } = &config.query;
    querier::Config {
        running_max: running_max.get(),
        waiting_max: *waiting_max,
        timeout: *timeout,
        memory_bytes: memory.map(|size| size.0),
        retention: config.retention.days,
        cache_bytes: config.memory_split().total / 4,
    }
}

pub(super) async fn open_store(
    config: &Config,
    dir: &DataDir,
) -> anyhow::Result<(Option<supervisor::Engine>, Store)> {
    match &config.store {
        config::Store::Embedded { library, memory, threads, backups } => {
            let library = supervisor::find_library(library.as_deref())?;
            let program = std::env::current_exe().context("failed to locate the current executable")?;
            let limits = config::engine_limits(*memory, *threads);
            let mut engine =
                supervisor::Config { limits, ..supervisor::Config::new(program, library, dir.engine()) };
            if let Some(target) = backups {
                engine.backups =
                    Some(backup_target::open(target, config.insecure).await.context("store.backups")?);
            }
            let engine =
                supervisor::Engine::start(engine).await.context("failed to start the embedded engine")?;
            super::warn_without_sandbox();
            let store = Store::embedded(&engine, config.node_id.into());
            Ok((Some(engine), store))
        }
        config::Store::Server {
            urls,
            ca: _,
            shard: _,
            internal_replication,
            user,
            password,
            password_file,
            query_user,
            query_password_file,
        } => {
            let password = match password {
                Some(password) => password.expose().to_owned(),
                None => read_password("store.password_file", password_file.as_deref()).await?,
            };
            let query_password =
                read_password("store.query_password_file", query_password_file.as_deref()).await?;
            let reader = query_user.clone().map(|user| Credentials { user, password: query_password });
            let compress = config::any_remote(urls);
            let (urls, user, internal_replication) = (urls.clone(), user.clone(), *internal_replication);
            let servers = Servers { urls, user, password, reader, internal_replication, compress };
            let tls = config::store_tls(&config.store)?;
            Ok((None, Store::servers_with_tls(tls.as_ref(), servers, config.node_id.into())))
        }
    }
}

/// The first line of the file. Others are for store servers during a rotation. Without a file, the password
/// is empty.
pub(super) async fn read_password(setting: &str, file: Option<&Path>) -> anyhow::Result<String> {
    let Some(file) = file else { return Ok(String::new()) };
    let text = tokio::fs::read_to_string(file).await;
    let text = text.with_context(|| format!("failed to read {setting} {}", file.display()))?;
    Ok(text.lines().map(str::trim_end).find(|line| !line.is_empty()).unwrap_or_default().to_owned())
}

async fn log_broken_parts(store: &Store) {
    match damage::broken_parts(store).await {
        Ok(tables) => {
            for store::BrokenParts { loss, advice } in tables {
                tracing::error!(loss, advice, "the store has damaged parts");
            }
        }
        Err(error) => tracing::warn!(%error, "failed to check the store for damaged parts"),
    }
}

/// Creates the tables, after waiting for an external server. Returns the tasks that follow the servers.
async fn prepare_store(
    config: &Config,
    dir: &DataDir,
    wiring: &Wiring,
    store: &Store,
    fleet: Arc<OnceLock<Fleet>>,
) -> anyhow::Result<Vec<JoinHandle<()>>> {
    let checkpoints = checkpoints::load(dir, store)?;
    let (lifecycle, membership) = (&wiring.http.lifecycle, &wiring.http.cluster.membership);
    let task = if let config::Store::Server { .. } = config.store {
        Some(shards::follow(config, (dir, lifecycle), store, membership, fleet).await?)
    } else {
        store.migrate().await.context("failed to create ClickHouse tables")?;
        None
    };
    log_broken_parts(store).await;
    let deletions = DeletionJournal::new(store.clone(), dir.store_deletions()).start().await;
    Ok(task.into_iter().chain([tokio::spawn(checkpoints), tokio::spawn(deletions)]).collect())
}

impl StartedNode {
    /// Starts the task that gossips the node's load.
    pub(super) fn report_load(&self, membership: Arc<Membership>) -> JoinHandle<()> {
        let (ingester, sessions) = (self.pipeline.ingester.clone(), self.sessions.clone());
        let demand = self.pipeline.demand.clone();
        tokio::spawn(load::report_load(ingester, demand, sessions, self.store.clone(), membership))
    }

    pub(super) fn load(&self, store_lag_ms: u64) -> Load {
        load::measure(&self.pipeline.ingester, &self.sessions, store_lag_ms)
    }

    /// Hands the agents and then the dictionary over to other nodes. Each step takes at most `timeout`.
    pub(super) async fn hand_over(&self, membership: &Membership, timeout: Duration) {
        self.pipeline.demand.drain();
        let (sessions, streams) = (&self.sessions, &self.streams);
        drain::wait_for_agents_to_leave(|| sessions.count().max(streams.open()), membership, timeout).await;
        if tokio::time::timeout(timeout, self.peers.hand_over(&self.pipeline.dictionary)).await.is_err() {
            tracing::warn!(
                "timed out handing over the dictionary: other nodes only have the tag values in ClickHouse"
            );
        }
    }

    /// Flushes accepted batches to ClickHouse and closes all streams. Gives up after `timeout`, since the
    /// rest is safe in the WAL. Returns whether the WAL is empty.
    pub(super) async fn flush(&mut self, timeout: Duration) -> bool {
        self.stop.accepting.cancel();
        let is_empty = self.pipeline.flush(timeout).await;
        self.stop.serving.cancel();
        let grpc_end = self.grpc.abort_handle();
        if tokio::time::timeout(STREAM_SHUTDOWN_TIMEOUT, &mut self.grpc).await.is_err() {
            // Some agents are not reading responses. They will resend whatever was not acknowledged.
            grpc_end.abort();
        }
        is_empty
    }

    /// Stops everything in pipeline order.
    pub(super) async fn shutdown(self) {
        let Self { engine, store, pipeline, watchers, .. } = self;
        for follower in watchers {
            follower.abort();
        }
        pipeline.stop(ACTOR_SHUTDOWN_TIMEOUT).await;
        if let Some(engine) = engine {
            // The last one may be half a minute old.
            if !matches!(
                tokio::time::timeout(store::PING_TIMEOUT, record_checkpoints(&store)).await,
                Ok(Ok(()))
            ) {
                tracing::warn!("failed to record a last checkpoint in the store");
            }
            engine.stop().await;
        }
    }
}
