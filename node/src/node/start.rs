//! The start, step by step, and what a started node must do to stop.

use std::{path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use metaflow_actors::{
    dictionary::NodeId,
    disk::Disk,
    memory::Memory,
    querier::{self, Querier},
    store::{self, Credentials, Servers, Store, embedded},
};
use tokio::{net::TcpListener, task::JoinHandle};

use super::{Folder, Parts, Running, agent_placement, pipeline::Pipeline};
use crate::{
    Route,
    config::{self, Config},
    connections::Door,
    fleet::Fleet,
    grpc::{self, Stop},
    membership::Membership,
    metrics::Ingest,
    peers::Peers,
    tokens::SharedTokens,
};

/// Time for agents to take their last acknowledgements.
const STREAMS_END_WITHIN: Duration = Duration::from_secs(2);
/// Time for the actors to end once there is nothing left to store, or once it was given up.
const ACTORS_END_WITHIN: Duration = Duration::from_secs(5);

/// Pause before a server that did not answer is asked again.
pub(super) const STORE_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// A node that runs.
pub(super) struct Started {
    engine: Option<embedded::Engine>,
    pipeline: Pipeline,
    grpc: JoinHandle<()>,
    /// Of the cluster's view.
    followers: Vec<JoinHandle<()>>,
    stop: Stop,
}

/// What the server for agents and other nodes is made of.
pub(super) struct GrpcServer {
    pub(super) listener: TcpListener,
    pub(super) door: Door,
    /// What this node answers over HTTP, for requests that other nodes hand on.
    pub(super) pages: axum::Router,
    /// What agents must show; see [`grpc::Agents`].
    pub(super) tokens: Option<SharedTokens>,
    pub(super) secret: Option<grpc::Secret>,
}

/// Everything up to the moment when rows are taken and queries answered.
pub(super) async fn start(
    config: &Config,
    folder: &Folder,
    parts: &Parts,
    metrics: &Ingest,
    membership: &Membership,
    server: GrpcServer,
    route: Route,
) -> anyhow::Result<Started> {
    let GrpcServer { listener, door, pages, tokens, secret } = server;
    parts.stage("opening the node's database");
    let database = folder.database();
    let memory = config.memory.split();
    let disk = tokio::task::spawn_blocking(move || Disk::open_within(&database, memory.database)).await??;
    parts.stage("starting the store");
    let (engine, store) = open_store(config, folder).await?;
    parts.stage("making the store's tables");
    make_tables(config, parts, &store).await?;
    parts.stage("opening dictionary and write-ahead log");
    let rows = Memory::new(memory.rows);
    let pipeline = Pipeline::start(config, disk, store.clone(), rows.clone()).await?;
    let stop = Stop::default();
    let (guides, guide) = agent_placement::follow(membership.view(), pipeline.dictionary.clone());
    let own = NodeId::new(config.node_id).context("node_id is out of range")?;
    let peers = Peers::new(own, guides.clone(), secret.clone(), config.tls.peers()?).over(route);
    pipeline.dictionary.set_owners(Arc::new(peers.clone()));
    let fleet = fleet_of(own, &pipeline, &peers, parts);
    let names = tokio::spawn(peers.clone().keep_alike(pipeline.dictionary.clone()));
    let documents = tokio::spawn(fleet.clone().keep_alike());
    let hosts = tokio::spawn(fleet.clone().follow_hosts());
    let rollouts = tokio::spawn(fleet.clone().watch_rollouts());
    let agents = grpc::Agents {
        controller: pipeline.controller.clone(),
        dictionary: pipeline.dictionary.clone(),
        ingester: pipeline.ingester.clone(),
        memory: rows.clone(),
        metrics: metrics.clone(),
        stop: stop.clone(),
        streams: Arc::default(),
        sessions: grpc::Sessions::default(),
        guides,
        registry: pipeline.registry.clone(),
        proofs: grpc::Proofs::new(secret.clone()),
        tokens,
    };
    let querier = querier_config(&config.query);
    let querier = Querier::start(&pipeline.supervisor, store.clone(), querier)
        .await
        .context("failed to start the querier")?;
    parts.running(Running {
        supervisor: pipeline.supervisor.clone(),
        querier,
        store,
        memory_bytes: memory.total,
        memory: rows,
        controller: pipeline.controller.clone(),
        dictionary: pipeline.dictionary.clone(),
        ingester: pipeline.ingester.clone(),
        labeler: Arc::clone(&pipeline.labeler),
        writer: Arc::clone(&pipeline.writer),
        streams: Arc::clone(&agents.streams),
        sessions: agents.sessions.clone(),
        guides: agents.guides.clone(),
        peers,
        fleet: fleet.clone(),
    });
    let nodes =
        grpc::nodes::Nodes { dictionary: pipeline.dictionary.clone(), parts: Some(parts.clone()), pages };
    let grpc = tokio::spawn(grpc::serve(listener, agents, fleet, nodes, door, secret));
    let followers = vec![guide, names, documents, hosts, rollouts];
    Ok(Started { engine, pipeline, grpc, followers, stop })
}

fn fleet_of(own: NodeId, pipeline: &Pipeline, peers: &Peers, parts: &Parts) -> Fleet {
    Fleet {
        own,
        registry: pipeline.registry.clone(),
        controller: pipeline.controller.clone(),
        dictionary: pipeline.dictionary.clone(),
        tap: Arc::clone(&pipeline.tap),
        peers: peers.clone(),
        events: parts.events().clone(),
    }
}

fn querier_config(query: &config::Query) -> querier::Config {
    let config::Query { running_max, waiting_max, timeout, memory } = query;
    querier::Config {
        running_max: running_max.get(),
        waiting_max: *waiting_max,
        timeout: *timeout,
        memory_bytes: memory.0,
    }
}

async fn open_store(config: &Config, folder: &Folder) -> anyhow::Result<(Option<embedded::Engine>, Store)> {
    match &config.store {
        config::Store::Embedded { library } => {
            let library = embedded::find_library(library.as_deref())?;
            let program = std::env::current_exe().context("failed to find this program")?;
            let engine = embedded::Config::new(program, library, folder.engine());
            let engine =
                embedded::Engine::start(engine).await.context("failed to start the embedded engine")?;
            crate::store::warn_without_sandbox();
            let store = Store::embedded(&engine, config.node_id.into());
            Ok((Some(engine), store))
        }
        config::Store::Server {
            urls,
            authority: _,
            cluster,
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
            let compress = config::leave_machine(urls);
            let (urls, user, cluster) = (urls.clone(), user.clone(), cluster.clone());
            let servers = Servers { urls, user, password, reader, cluster, compress };
            let tls = config::store_tls(&config.store)?;
            Ok((None, Store::servers_over(tls.as_ref(), servers, config.node_id.into())))
        }
    }
}

/// Without a file, the password is empty.
async fn read_password(setting: &str, file: Option<&Path>) -> anyhow::Result<String> {
    let Some(file) = file else { return Ok(String::new()) };
    let text = tokio::fs::read_to_string(file).await;
    Ok(text.with_context(|| format!("failed to read {setting} {}", file.display()))?.trim_end().to_owned())
}

async fn log_broken_parts(store: &Store) {
    match store.broken_parts().await {
        Ok(tables) => {
            for store::BrokenParts { loss, advice } in tables {
                tracing::error!(loss, advice, "the store has damaged parts");
            }
        }
        Err(error) => tracing::warn!(%error, "failed to check the store for damaged parts"),
    }
}

/// A server may be down or unreachable for a while: that is no reason to end, and whoever asks for the node's
/// health is told.
async fn make_tables(config: &Config, parts: &Parts, store: &Store) -> anyhow::Result<()> {
    let may_come_later = matches!(config.store, config::Store::Server { .. });
    loop {
        match store.migrate().await {
            Ok(_) => {
                log_broken_parts(store).await;
                return Ok(());
            }
            Err(error @ (store::Error::Unknown(_) | store::Error::Transient { .. })) if may_come_later => {
                parts.stage("making the store's tables: the store does not answer or refuses, see the log");
                tracing::warn!(%error, "the store's tables cannot be made, trying again");
                tokio::time::sleep(STORE_AGAIN_AFTER).await;
            }
            Err(error) => return Err(error).context("failed to make the store's tables"),
        }
    }
}

impl Started {
    /// Hands what was accepted to the store and ends all streams; gives up waiting after `within`, since the
    /// write-ahead log has what is left. Says whether nothing is left.
    pub(super) async fn empty(&mut self, within: Duration) -> bool {
        self.stop.taking.cancel();
        let is_empty = self.pipeline.flush(within).await;
        self.stop.serving.cancel();
        let grpc_end = self.grpc.abort_handle();
        if tokio::time::timeout(STREAMS_END_WITHIN, &mut self.grpc).await.is_err() {
            // Agents that do not read their answers: they will send again what they do not know to be stored.
            grpc_end.abort();
        }
        is_empty
    }

    /// Ends everything, in the order of the row path.
    pub(super) async fn end(self) {
        let Self { engine, pipeline, grpc: _, followers, stop: _ } = self;
        for follower in followers {
            follower.abort();
        }
        pipeline.stop(ACTORS_END_WITHIN).await;
        if let Some(engine) = engine {
            engine.stop().await;
        }
    }
}
