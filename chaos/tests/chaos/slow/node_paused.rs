//! Two nodes share ClickHouse. One is paused mid-insert, its agent resends the same batches to the other, and
//! then the paused node resumes. No row may be stored twice.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use metaflow_chaos::{check_ledger, now_seconds, stored_batches};
use metaflow_cluster_tests::{
    ledger::LedgerAgent,
    store_proxy::{Hold, Proxy},
};
use metaflow_testkit::{Node, StoreServer, cluster, free_port, wait_for};
use rustix::process::{Signal, kill_process};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const BATCHES: u32 = 60;
/// Few enough that the pause does not outlast the insert: ClickHouse closes a connection that is idle for 30
/// s.
const IN_FLIGHT_MAX: usize = 24;
/// Enough rows that an insert is large enough to be paused midway.
const ROWS_PER_BATCH: u32 = 1_000;

/// How long ClickHouse spends on an insert from the first node. This is longer than an agent waits for its
/// batch, and longer than a claim waits before canceling the insert.
const SLOW_SECONDS: u32 = 12;

/// Slows down the first node's inserts by making ClickHouse sleep in each, after it has checked the claims.
async fn slow_down(server: &StoreServer) -> Result<()> {
    let is_slow = format!("if(startsWith(queryID(), 'metaflow-1-'), sleep({SLOW_SECONDS}) = 0, 1)");
    server.sql(format!("ALTER TABLE flow_log.l7_flow_log ADD CONSTRAINT slow CHECK {is_slow}")).await?;
    Ok(())
}

/// Waits until ClickHouse is executing an insert from the first node.
async fn wait_for_running_insert(server: &StoreServer) -> Result<()> {
    wait_for("the store to begin with an insert", TEST_TIMEOUT, async || {
        let inserts = "SELECT query_id FROM system.processes WHERE query_kind = 'Insert' AND query LIKE \
             '%l7_flow_log%'";
        let running = server.sql(inserts).await?;
        ensure!(running.iter().any(|query_id| query_id.starts_with("metaflow-1-")), "{running:?} run");
        anyhow::Ok(())
    })
    .await?;
    // Later inserts are fast again. This one keeps the constraint that it started with.
    server.sql("ALTER TABLE flow_log.l7_flow_log DROP CONSTRAINT slow").await?;
    Ok(())
}

/// Pauses the first node during an insert until the other node has stored everything, then checks the stored
/// rows.
async fn pause(
    nodes: &[Node; 2],
    proxy: &Proxy,
    name: &str,
    moment: impl Future<Output = Result<()>>,
) -> Result<()> {
    let urls = nodes.each_ref().map(Node::grpc_url);
    let at = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&at);
    let mut agent = LedgerAgent::new(name, 3, BATCHES, ROWS_PER_BATCH, now_seconds());
    agent.response_timeout = Duration::from_secs(3);
    agent.in_flight_max = IN_FLIGHT_MAX;
    let sending = tokio::spawn(async move {
        let result = agent.run(|| urls[seen.load(Ordering::Relaxed)].clone(), TEST_TIMEOUT * 2).await;
        (agent, result)
    });
    moment.await?;
    let stopped = nodes[0].pid().context("the node runs")?;
    kill_process(stopped, Signal::STOP)?;
    at.store(1, Ordering::Relaxed);
    let sent = sending.await;
    kill_process(stopped, Signal::CONT)?;
    proxy.release();
    let (agent, result) = sent?;
    result?;
    ensure!(agent.breaks >= 1, "the agent never left the stopped node");
    nodes[0].wait_for_empty_wal(TEST_TIMEOUT).await?;
    let stored = stored_batches(&nodes[1], "flow_log", "l7_flow_log", name).await?;
    ensure!(stored.len() == BATCHES as usize, "{} batches are stored", stored.len());
    check_ledger(&agent, &stored, u64::from(ROWS_PER_BATCH))
}

#[tokio::test(flavor = "multi_thread")]
async fn node_paused_mid_insert_duplicates_no_row() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut server = StoreServer::configure(&dir.path().join("server"))?;
    server.start().await?;
    let proxy = Proxy::start(&server.address(), "l7_flow_log").await?;
    let gossip = [free_port(), free_port()];
    let configure = |index: usize, url: &str| {
        let table = cluster::table(dir.path(), gossip[index], &gossip)?;
        let configuration = format!("{}\n{table}", server.node_configuration_through(url));
        let id = u16::try_from(index + 1)?;
        Node::configure_member(&dir.path().join(format!("node-{index}")), id, &configuration)
    };
    let mut nodes = [configure(0, proxy.url())?, configure(1, &format!("http://{}", server.address()))?];
    for node in &mut nodes {
        node.restart().await?;
    }
    pause(&nodes, &proxy, "unsent", proxy.hold(Hold::All, TEST_TIMEOUT)).await?;
    pause(&nodes, &proxy, "half", proxy.hold(Hold::Remainder, TEST_TIMEOUT)).await?;
    slow_down(&server).await?;
    pause(&nodes, &proxy, "begun", wait_for_running_insert(&server)).await?;
    for node in &mut nodes {
        node.terminate().await?;
    }
    Ok(())
}
