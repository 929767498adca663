//! Starts and stops the whole node.
//!
//! Start: data folder, own database, sockets, engine, tables, dictionary, replay of the write-ahead log. HTTP
//! answers as soon as the sockets are open, so that a probe can see what the start is waiting for.
//!
//! Stop: in a cluster, the node first tells the others, and its agents move while it still serves them. Then
//! it accepts no more rows, writes what it has accepted to the store within a deadline, and ends the engine
//! last. Nothing depends on a clean stop: kill -9 at any moment loses no acknowledged row.

mod actor_metrics;
mod agent_placement;
mod change_events;
mod credentials;
mod drain;
mod folder;
mod handle;
mod load;
mod loss_counts;
mod pipeline;
mod resources;
mod signals;
mod start;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::Context as _;
use tokio::{
    net::{TcpListener, TcpSocket},
    task::JoinHandle,
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use crate::{
    Environment,
    config::Config,
    connections::Door,
    grpc::Secret,
    http,
    membership::{self, Membership, State},
    metrics::{Listener, Metrics, Read, Reading},
    open_files,
    tokens::SharedTokens,
};

pub(crate) use agent_placement::{Guide, Guides};
use credentials::Credentials;
pub(crate) use drain::{plan, plan_of_left};
use folder::Folder;
pub(crate) use handle::{Parts, Running};
pub(crate) use signals::Signals;
use start::Started;

/// Agents and names each get this fraction (1/3) of the time for a stop. The rest is for rows.
const HAND_OVER_SHARE: u32 = 3;
/// The cause of a stop by command.
const DRAIN: &str = "drain";
/// After a drain, the node still answers for this long, so that the waiting command learns that it is empty.
const LAST_ANSWERS: Duration = Duration::from_secs(1);
const HTTP_ENDS_WITHIN: Duration = Duration::from_secs(2);

/// Number of connections that the kernel queues until they are accepted, if the system's limit
/// (net.core.somaxconn) is not lower. Thousands of agents connect at once after their node has died.
const BACKLOG: u32 = 16_384;

/// Runs a node until a signal ends it.
pub(crate) async fn run(config: Config, environment: Environment) -> anyhow::Result<()> {
    let mut signals = Signals::listen(environment.stop)?;
    let files = open_files::raise_limit();
    let Credentials { http: http_tls, grpc: grpc_tls, tokens, secret } = Credentials::load(&config)?;
    let folder = Folder::take(&config.data_dir)?;
    let http_listener = bind("http.listen", config.http.listen)?;
    let grpc_listener = bind("grpc.listen", config.grpc.listen)?;
    let (http_address, grpc_address) = (http_listener.local_addr()?, grpc_listener.local_addr()?);

    let membership = Arc::new(join(&config, &folder, secret.clone(), grpc_address, http_address).await?);
    let (parts, metrics) = parts_of(&config, &membership, grpc_tls.clone());
    let watching = tokio::spawn(change_events::watch(parts.clone()));
    let stop_http = CancellationToken::new();
    let guard = guard(&config, tokens.clone(), http_tls.clone());
    let services = http::Services { parts: parts.clone(), metrics: Arc::clone(&metrics), guard };
    let scheme = if http_tls.is_some() { "https" } else { "http" };
    let door = Door {
        listener: Listener::Http,
        tls: http_tls,
        connections_max: config.http.connections_max.get(),
        metrics: metrics.connections(),
    };
    let pages = http::pages(services.clone());
    let http = tokio::spawn(http::serve(http_listener, http::router(services), door, stop_http.clone()));
    let door = Door {
        listener: Listener::Grpc,
        tls: grpc_tls,
        connections_max: open_files::connections(config.grpc.connections_max.get(), files),
        metrics: metrics.connections(),
    };
    let tokens = credentials::tokens_of_agents(&config, tokens);
    let server = start::GrpcServer { listener: grpc_listener, door, pages, tokens, secret };
    let starting =
        start::start(&config, &folder, &parts, metrics.ingest(), &membership, server, environment.route);
    let started = tokio::select! {
        started = starting => started,
        signal = signals.next() => {
            tracing::info!(signal, "the node was stopped during its start");
            membership.leave().await;
            return Ok(());
        }
    };
    let started = started?;
    membership.set_state(State::Ready);
    let load = tokio::spawn(load::tell(parts.clone(), Arc::clone(&membership)));
    announce(&config, scheme, http_address, grpc_address);
    let cause = tokio::select! {
        signal = signals.next() => signal,
        () = parts.drain_is_wanted() => DRAIN,
    };
    tracing::info!(cause, "stopping");
    tokio::select! {
        () = stop(cause, &config, &parts, &membership, started, load) => {}
        signal = signals.next() => tracing::warn!(signal, "received a second signal: ending without waiting"),
    }
    watching.abort();
    if cause == DRAIN {
        tokio::time::sleep(LAST_ANSWERS).await;
    }
    stop_http.cancel();
    // Requests that are still running were answered, or failed with the store. Slow clients must not delay
    // the end.
    if tokio::time::timeout(HTTP_ENDS_WITHIN, http).await.is_err() {
        tracing::warn!("HTTP connections were still open at the end and are closed");
    }
    tracing::info!("stopped");
    Ok(())
}

/// What requests over HTTP are checked with.
fn guard(config: &Config, tokens: Option<SharedTokens>, tls: Option<metaflow_tls::Server>) -> http::Guard {
    let own_name = config.cluster.name_of(config.node_id);
    http::Guard::new(tokens, http::Names::new(config.http.names.clone(), own_name, tls))
}

fn announce(config: &Config, scheme: &str, http: SocketAddr, grpc: SocketAddr) {
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        node_id = config.node_id,
        http = %format_args!("{scheme}://{http}"),
        %grpc,
        data_dir = %config.data_dir.display(),
        "the node is ready"
    );
}

/// Hands over the agents and names, stores the rows, and ends all parts. This takes at most the configured
/// time, plus a few seconds for the parts to end.
async fn stop(
    cause: &str,
    config: &Config,
    parts: &Parts,
    membership: &Membership,
    mut started: Started,
    load: JoinHandle<()>,
) {
    let deadline = Instant::now() + config.stop_within;
    parts.stopping(cause);
    membership.set_state(State::Draining);
    if let Ok(running) = parts.started() {
        drain::agents_gone(running, membership, config.stop_within / HAND_OVER_SHARE).await;
        let names = running.peers.hand_over(&running.dictionary);
        if tokio::time::timeout(config.stop_within / HAND_OVER_SHARE, names).await.is_err() {
            tracing::warn!(
                "not all names could be sent to other nodes in time: they only know those in the store"
            );
        }
    }
    let is_empty = started.empty(deadline.saturating_duration_since(Instant::now())).await;
    load.abort();
    if let Some(work) = parts.work() {
        membership.set_load(work.load(0));
    }
    if is_empty {
        // The engine needs some seconds to end, but the node's work is already done.
        membership.set_state(State::Drained);
    }
    started.end().await;
    membership.leave().await;
}

/// Reads the actors' metrics and the end of the node's certificate.
fn readings(parts: &Parts, tls: Option<metaflow_tls::Server>) -> Read {
    let read = parts.readings();
    Box::new(move || {
        let mut readings = read();
        if let Some(tls) = &tls {
            let help = "When the node's certificate ends, in seconds since 1970";
            readings.push(Reading::gauge("tls_certificate_end_seconds", help, tls.certificate_end() as f64));
        }
        readings
    })
}

/// The node's parts for the interfaces, and its metrics.
fn parts_of(
    config: &Config,
    membership: &Arc<Membership>,
    tls: Option<metaflow_tls::Server>,
) -> (Parts, Arc<Metrics>) {
    let parts = Parts::new(config.clone(), Arc::clone(membership));
    let metrics = Arc::new(Metrics::new(readings(&parts, tls)));
    parts.metrics(Arc::clone(&metrics));
    parts.happened("starting");
    (parts, metrics)
}

/// Joins the cluster as a node that is starting.
async fn join(
    config: &Config,
    folder: &Folder,
    secret: Option<Secret>,
    grpc: SocketAddr,
    http: SocketAddr,
) -> anyhow::Result<Membership> {
    let cluster = &config.cluster;
    let member = membership::Config {
        cluster: cluster.name.clone(),
        node_id: config.node_id,
        facts: cluster.facts(config.node_id, grpc, http),
        seeds: cluster.seeds.clone(),
        interval: cluster.gossip_interval,
        phi_threshold: cluster.phi_threshold,
        generation_file: folder.gossip_generation(),
    };
    let membership = Membership::start(member, cluster.transport(secret)).await?;
    Ok(membership)
}

fn bind(setting: &str, address: SocketAddr) -> anyhow::Result<TcpListener> {
    listen(address)
        .with_context(|| format!("failed to listen on {setting} = {address}; is another node running?"))
}

fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Allows a restarted node to use its port again while old connections are still closing.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}
