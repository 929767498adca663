//! Two nodes share ClickHouse, and the one serving the agent is killed repeatedly. The agent fails over and
//! resends its uncommitted batches, while the killed node restarts with the same batches in its WAL. Each
//! batch must be stored exactly once.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use metaflow_chaos::{check_ledger, now_seconds, stored_batches};
use metaflow_cluster_tests::ledger::LedgerAgent;
use metaflow_testkit::{Node, Random, StoreServer, cluster, free_port, number, wait_for};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const KILLS: u32 = 6;
/// Number of batches stored before each kill, so that it happens while others are in flight.
const BATCHES_PER_KILL: u32 = 170;
const ROWS_PER_BATCH: u32 = 100;

#[tokio::test(flavor = "multi_thread")]
async fn alternating_node_crashes_lose_and_duplicate_no_row() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut server = StoreServer::configure(&dir.path().join("server"))?;
    server.start().await?;
    let gossip = [free_port(), free_port()];
    let mut nodes = Vec::new();
    for (index, port) in gossip.iter().enumerate() {
        let table = cluster::table(dir.path(), *port, &gossip)?;
        let configuration = format!("{}\n{table}", server.node_configuration());
        let name = format!("node-{index}");
        let mut node =
            Node::configure_member(&dir.path().join(name), u16::try_from(index + 1)?, &configuration)?;
        node.restart().await?;
        nodes.push(node);
    }
    nodes[0].wait_for_members(2).await?;

    let urls: Vec<String> = nodes.iter().map(Node::grpc_url).collect();
    let at = AtomicUsize::new(0);
    let mut agent = LedgerAgent::new("ledger", 3, 1_000_000, ROWS_PER_BATCH, now_seconds());
    let mut schedule = Random::from_environment(11);
    let killing = async {
        for kill in 1..=KILLS {
            let (victim, other) = if at.load(Ordering::Relaxed) == 0 { (0, 1) } else { (1, 0) };
            let share = f64::from(BATCHES_PER_KILL * ROWS_PER_BATCH * kill);
            wait_for("a share of the rows to be stored", TEST_TIMEOUT, async || {
                let stored = nodes[other].sql("flow_log", "SELECT Count(row) FROM l7_flow_log").await?;
                let rows = number(stored.first().and_then(|row| row.first())).unwrap_or(0.0);
                ensure!(rows >= share, "{rows} of {share} rows are");
                anyhow::Ok(())
            })
            .await?;
            tokio::time::sleep(Duration::from_millis(schedule.below(200))).await;
            at.store(other, Ordering::Relaxed);
            nodes[victim].kill().await?;
            nodes[victim].restart().await?;
        }
        anyhow::Ok(())
    };
    let next = || urls[at.load(Ordering::Relaxed)].clone();
    tokio::select! {
        ended = agent.run(next, TEST_TIMEOUT * 6) => ended.context("the agent ended early")?,
        killed = killing => killed?,
    }
    agent.send_no_more_than(0);
    agent.run(next, TEST_TIMEOUT).await?;
    ensure!(agent.breaks >= KILLS, "the agent noticed {} of {KILLS} kills", agent.breaks);
    // Before exiting, the restarted nodes store whatever is still in their WALs and not yet in ClickHouse.
    for node in &mut nodes[1..] {
        node.terminate().await?;
    }
    wait_for("the logs to be empty", TEST_TIMEOUT, async || {
        let left = nodes[0].metric("metaflow_wal_batches").await?;
        ensure!(left == 0.0, "{left} batches are in the log");
        anyhow::Ok(())
    })
    .await?;
    let stored = stored_batches(&nodes[0], "flow_log", "l7_flow_log", "ledger").await?;
    ensure!(stored.len() == agent.committed.len(), "{} batches are stored", stored.len());
    check_ledger(&agent, &stored, u64::from(ROWS_PER_BATCH))?;
    let names =
        nodes[0].sql("flow_log", "SELECT request_domain FROM l7_flow_log GROUP BY request_domain").await?;
    ensure!(names.len() == 20, "names of both nodes are one name each: {names:?}");
    nodes[0].terminate().await
}
