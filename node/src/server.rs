//! Node startup and shutdown.
//!
//! Startup order: data directory, local database, sockets, embedded ClickHouse, tables, dictionary, WAL
//! replay. HTTP is served as soon as the sockets are open, so that a health probe can see what startup is
//! waiting for.
//!
//! On shutdown, a clustered node first notifies the others and keeps serving its agents while they move. It
//! then stops accepting rows, flushes the accepted ones to ClickHouse within a deadline, and stops the
//! embedded engine last. Nothing depends on a clean shutdown: kill -9 at any time loses no acknowledged row.

mod actor_metrics;
mod backup_target;
mod change_events;
mod check;
mod checkpoints;
mod credentials;
mod data_dir;
mod limits;
mod load;
pub(crate) mod open_files;
mod pipeline;
mod reconcile;
mod resources;
pub(crate) mod restore;
mod shards;
mod signals;
mod start;
pub(crate) mod store;
mod wiring;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::Context as _;
use tokio::{
    net::{TcpListener, TcpSocket},
    task::JoinHandle,
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use crate::api::connections::ListenerSettings;
use crate::api::http;
use crate::auth::cluster_secret::Secret;
use crate::cluster::membership::{self, Membership, NodeMetadata, State, Transport};
use crate::config::Config;
use crate::inspect::{NO_SANDBOX, NO_SANDBOX_ADVICE};
use crate::monitoring::metrics::Listener;

pub(crate) use check::check_files;
use credentials::Credentials;
use data_dir::DataDir;
pub(crate) use signals::Signals;
use start::StartedNode;
use wiring::Wiring;

/// Handing over agents and the dictionary each get this fraction (1/3) of the shutdown timeout. The rest is
/// for rows.
const HAND_OVER_SHARE: u32 = 3;
/// The shutdown cause for a drain command.
const DRAIN: &str = "drain";
/// How long the node keeps serving HTTP after a drain, so that the waiting command sees it finish.
const DRAIN_LINGER: Duration = Duration::from_secs(1);
const HTTP_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The listen backlog, capped by net.core.somaxconn. Thousands of agents connect at once when their node
/// fails.
const BACKLOG: u32 = 16_384;

/// Runs a node until a signal stops it.
pub async fn run(config: Config) -> anyhow::Result<()> {
    let mut signals = Signals::listen()?;
    let files = open_files::raise_limit();
    let credentials = Credentials::load(&config)?;
    let dir = DataDir::acquire(&config.data_dir)?;
    let guard = credentials.authorizer(&config, &dir)?;
    let Credentials { http: http_tls, grpc: grpc_tls, tokens, secret, oidc: _ } = credentials;
    let http_listener = bind("http.listen", config.http.listen)?;
    let grpc_listener = bind("grpc.listen", config.grpc.listen)?;
    let (http_address, grpc_address) = (http_listener.local_addr()?, grpc_listener.local_addr()?);

    let membership = Arc::new(join(&config, &dir, secret.clone(), grpc_address, http_address).await?);
    let wiring = Wiring::new(&config, &membership, guard, grpc_tls.clone());
    wiring.record_event("starting");
    let watching = wiring.watch_changes();
    let stop_http = CancellationToken::new();
    let services = wiring.http.clone();
    let scheme = if http_tls.is_some() { "https" } else { "http" };
    let listener_settings = ListenerSettings {
        listener: Listener::Http,
        tls: http_tls,
        connections_max: config.http.connections_max.get(),
        metrics: wiring.http.metrics.connections(),
    };
    let routes = http::local_routes(services.clone());
    let http = tokio::spawn(http::serve(
        http_listener,
        http::router(services),
        listener_settings,
        stop_http.clone(),
    ));
    let listener_settings = ListenerSettings {
        listener: Listener::Grpc,
        tls: grpc_tls,
        connections_max: open_files::connections(config.grpc.connections_max.get(), files),
        metrics: wiring.http.metrics.connections(),
    };
    let tokens = credentials::agent_tokens(&config, tokens);
    let server = start::GrpcServer { listener: grpc_listener, listener_settings, routes, tokens, secret };
    let started = tokio::select! {
        started = start::start(&config, &dir, &wiring, &membership, server) => started,
        signal = signals.next() => {
            tracing::info!(signal, "node stopped during startup");
            membership.leave().await;
            return Ok(());
        }
        error = removal(&config, &membership) => Err(error),
    };
    let started = started?;
    membership.set_state(State::Ready);
    let load = started.report_load(Arc::clone(&membership));
    log_ready(&config, scheme, http_address, grpc_address);
    let cause = tokio::select! {
        signal = signals.next() => signal,
        () = wiring.http.lifecycle.drain_requested() => DRAIN,
        // It must write nothing more, so it ends as in a crash. Agents send their batches to other nodes.
        error = removal(&config, &membership) => return Err(error),
    };
    tracing::info!(cause, "stopping");
    tokio::select! {
        () = stop(cause, &config, &wiring, &membership, started, load) => {}
        signal = signals.next() => tracing::warn!(signal, "received a second signal; exiting immediately"),
    }
    watching.abort();
    if cause == DRAIN {
        tokio::time::sleep(DRAIN_LINGER).await;
    }
    close_http(&stop_http, http).await;
    tracing::info!("stopped");
    Ok(())
}

async fn close_http(stop: &CancellationToken, server: JoinHandle<()>) {
    stop.cancel();
    // Remaining requests have either been answered or failed when ClickHouse stopped. Slow clients must not
    // delay the exit.
    if tokio::time::timeout(HTTP_SHUTDOWN_TIMEOUT, server).await.is_err() {
        tracing::warn!("closing HTTP connections that are still open at shutdown");
    }
}

/// Resolves when this node learns that an operator has removed it.
async fn removal(config: &Config, membership: &Membership) -> anyhow::Error {
    membership.removed().await;
    anyhow::anyhow!(metaflow_actors::store::removal_message(config.node_id.into()))
}

fn log_ready(config: &Config, scheme: &str, http: SocketAddr, grpc: SocketAddr) {
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        node_id = config.node_id,
        http = %format_args!("{scheme}://{http}"),
        %grpc,
        data_dir = %config.data_dir.display(),
        "the node is ready"
    );
}

/// Hands over the agents and dictionary, flushes the rows and stops all components. Takes at most the
/// configured timeout, plus a few seconds for the components to stop.
async fn stop(
    cause: &str,
    config: &Config,
    wiring: &Wiring,
    membership: &Membership,
    mut started: StartedNode,
    load: JoinHandle<()>,
) {
    let deadline = Instant::now() + config.shutdown_timeout;
    wiring.http.lifecycle.set_stopping();
    wiring.record_event(format!("stopping: {cause}"));
    membership.set_state(State::Draining);
    started.hand_over(membership, config.shutdown_timeout / HAND_OVER_SHARE).await;
    let is_empty = started.flush(deadline.saturating_duration_since(Instant::now())).await;
    load.abort();
    // Queries warn of the rows that stay behind.
    let view = membership.view().borrow().clone();
    let reported = view.member(view.own).map(|it| it.metadata.load.store_lag_ms);
    let lag_ms = if is_empty { 0 } else { reported.unwrap_or(0).max(1) };
    membership.set_load(started.load(lag_ms));
    if is_empty {
        // Embedded ClickHouse takes a few seconds to stop, but the node's work is already done.
        membership.set_state(State::Drained);
    }
    started.shutdown().await;
    membership.leave().await;
}

fn warn_without_sandbox() {
    if !metaflow_engine::process::sandbox::is_supported() {
        tracing::warn!(advice = NO_SANDBOX_ADVICE, "{NO_SANDBOX}");
    }
}

/// Joins the cluster in the starting state.
async fn join(
    config: &Config,
    dir: &DataDir,
    secret: Option<Secret>,
    grpc: SocketAddr,
    http: SocketAddr,
) -> anyhow::Result<Membership> {
    let cluster = &config.cluster;
    let member = membership::Config {
        cluster: cluster.name.clone(),
        node_id: config.node_id,
        metadata: NodeMetadata::from_config(cluster, config.node_id, grpc, http),
        seeds: cluster.seeds.clone(),
        interval: cluster.gossip_interval,
        phi_threshold: cluster.phi_threshold,
        generation_file: dir.gossip_generation(),
    };
    let transport = match secret {
        Some(secret) if cluster.is_multi_node() => {
            Transport::Udp { listen: cluster.listen, advertise: cluster.advertise, secret }
        }
        // The configuration is invalid if it has seeds and no secret.
        _ => Transport::Standalone,
    };
    Membership::start(member, transport).await
}

fn bind(setting: &str, address: SocketAddr) -> anyhow::Result<TcpListener> {
    listen(address)
        .with_context(|| format!("failed to listen on {setting} = {address}; is another node running?"))
}

fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Lets a restarted node rebind its port while old connections are still closing.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}
