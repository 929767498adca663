//! Benchmarks gossip at several cluster sizes: time to form the cluster, time until all nodes detect a
//! failure, and traffic.
//!
//! All nodes run in this process on an in-memory network, so this measures the protocol rather than the
//! machine's sockets. 200 nodes would need more than two cores, so at that size all intervals are multiplied
//! by `stretch` and the results are divided by it. Detection time is that of the slowest surviving node.
//! `mistakes` counts false positives: live nodes that were considered dead.
#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use metaflow_node::cluster::membership::{Config, Membership, Network, NodeMetadata, State, Transport, View};

struct Size {
    nodes: u16,
    /// Gossip interval in milliseconds.
    interval_ms: u32,
    /// Target for failure detection, in seconds.
    target_secs: f64,
    /// Factor by which all intervals are slowed down.
    stretch: u32,
    /// Number of nodes to kill, one at a time.
    deaths: usize,
}

const SIZES: [Size; 4] = [
    Size { nodes: 3, interval_ms: 200, target_secs: 1.1, stretch: 1, deaths: 2 },
    Size { nodes: 5, interval_ms: 200, target_secs: 1.1, stretch: 1, deaths: 3 },
    Size { nodes: 50, interval_ms: 200, target_secs: 1.7, stretch: 1, deaths: 5 },
    Size { nodes: 200, interval_ms: 500, target_secs: 3.0, stretch: 8, deaths: 2 },
];
/// Number of idle rounds over which baseline traffic is measured.
const IDLE_ROUNDS: u32 = 10;
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    println!(
        "nodes  interval  formed     bytes/s/node    datagrams/s/node  mistakes: forming, later  failure \
         detected by all (target)"
    );
    // An optional argument selects a single cluster size.
    let only: Option<u16> = std::env::args().nth(1).map(|size| size.parse()).transpose()?;
    for size in SIZES.into_iter().filter(|size| only.is_none_or(|only| only == size.nodes)) {
        let dir = tempfile::tempdir()?;
        let nodes = size.nodes;
        if let Err(error) = measure(dir.path(), size).await {
            println!("{nodes:>5}  {error:#}");
        }
    }
    Ok(())
}

async fn measure(dir: &Path, size: Size) -> anyhow::Result<()> {
    let Size { nodes, interval_ms, target_secs, stretch, deaths } = size;
    let interval = Duration::from_millis(interval_ms.into()) * stretch;
    let since = |began: Instant| began.elapsed().as_secs_f64() / f64::from(stretch);
    let network = Network::default();
    let began = Instant::now();
    let mut members = Vec::new();
    for node_id in 1..=nodes {
        members.push(start(dir, node_id, interval, &network).await?);
    }
    wait_for_all(&members, |view| view.live().count() == usize::from(nodes))
        .await
        .context("while forming the cluster")?;
    let formed = since(began);

    let mistakes_before: u32 = members.iter().map(|member| flaps(&member.view().borrow())).sum();
    let (bytes, datagrams) = network.sent();
    let rested = Instant::now();
    tokio::time::sleep(interval * IDLE_ROUNDS).await;
    let (bytes_after, datagrams_after) = network.sent();
    let rate = |before: u64, after: u64| (after - before) as f64 / since(rested) / f64::from(nodes);
    let (bytes, datagrams) = (rate(bytes, bytes_after), rate(datagrams, datagrams_after));

    let mut noticed = Vec::new();
    for _ in 0..deaths.min(members.len() - 1) {
        drop(members.pop());
        let died = Instant::now();
        let left = members.len();
        wait_for_all(&members, |view| view.live().count() == left).await.context("after killing a node")?;
        noticed.push(format!("{:.1}", since(died)));
    }
    // Each survivor should detect each failure exactly once.
    let right: usize = (0..noticed.len()).map(|_| members.len()).sum();
    let mistakes: u32 = members.iter().map(|member| flaps(&member.view().borrow())).sum();
    let mistakes = (mistakes as usize).saturating_sub(right);
    println!(
        "{nodes:>5}  {interval_ms:>5} ms  {formed:>4.1} s  {bytes:>15.0}  {datagrams:>18.0}  \
         {mistakes_before:>17}, {mistakes:<5}  {} s ({target_secs:.1} s)",
        noticed.join(", "),
    );
    Ok(())
}

fn flaps(view: &View) -> u32 {
    view.members.iter().map(|member| member.flaps).sum()
}

async fn start(
    dir: &Path,
    node_id: u16,
    interval: Duration,
    network: &Network,
) -> anyhow::Result<Membership> {
    let address = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let metadata = NodeMetadata {
        name: format!("n{node_id}"),
        zone: format!("zone-{}", node_id % 3),
        region: "region".to_owned(),
        grpc: Some(address(node_id)),
        http: Some(address(node_id)),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..NodeMetadata::default()
    };
    let config = Config {
        cluster: "speed".to_owned(),
        node_id,
        metadata,
        seeds: vec![address(1).to_string()],
        interval: Some(interval),
        phi_threshold: 5.0,
        generation_file: dir.join(node_id.to_string()),
    };
    let member = Membership::start(config, Transport::Memory(network.clone(), address(node_id))).await?;
    member.set_state(State::Ready);
    Ok(member)
}

/// Waits until every node's view satisfies the condition.
async fn wait_for_all(members: &[Membership], condition: impl Fn(&View) -> bool) -> anyhow::Result<()> {
    let waiting = async {
        for member in members {
            member.view().wait_for(|view| condition(view)).await.context("membership stopped")?;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(CONVERGENCE_TIMEOUT, waiting)
        .await
        .context("timed out: the benchmark needs more than one core, or the machine is busy")?
}
