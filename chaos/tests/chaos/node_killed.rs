//! A node is repeatedly killed with `kill -9` under load. Everything it acknowledged must be stored exactly
//! once.

use std::time::Duration;

use anyhow::{Result, ensure};
use metaflow_chaos::{check_ledger, now_seconds, stored_batches};
use metaflow_cluster_tests::{
    ledger::LedgerAgent,
    store_proxy::{Hold, Proxy},
};
use metaflow_testkit::{Node, Random, StoreServer, rounds};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Enough for twenty starts of the node and its embedded engine on a slow machine.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(420);
const ROWS_PER_BATCH: u32 = 200;

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_batches_are_stored_once_despite_node_kills() -> Result<()> {
    let kills = rounds(4, 20);
    let dir = tempfile::tempdir()?;
    let mut node = Node::start(dir.path()).await?;
    let url = node.grpc_url();
    let mut agent = LedgerAgent::new("ledger", 7, 1_000_000, ROWS_PER_BATCH, now_seconds());
    let mut schedule = Random::from_environment(20);
    let killing = async {
        for _ in 0..kills {
            tokio::time::sleep(Duration::from_millis(schedule.within(20..900))).await;
            node.kill().await?;
            node.restart().await?;
        }
        anyhow::Ok(())
    };
    tokio::select! {
        ended = agent.run(|| url.clone(), TOTAL_TIMEOUT) => ended?,
        killed = killing => killed?,
    }
    agent.send_no_more_than(0);
    agent.run(|| url.clone(), TEST_TIMEOUT).await?;
    // A kill while the agent is reconnecting breaks no stream, so not every kill is noticed.
    ensure!(agent.breaks >= kills / 2, "the agent noticed {} of {kills} kills", agent.breaks);
    let stored = stored_batches(&node, "flow_log", "l7_flow_log", "ledger").await?;
    ensure!(stored.len() == agent.committed.len(), "{} batches are stored", stored.len());
    check_ledger(&agent, &stored, u64::from(ROWS_PER_BATCH))?;
    node.terminate().await
}

/// Kills the node at the worst moment: ClickHouse has the rows, but the node's WAL does not record that yet.
#[tokio::test(flavor = "multi_thread")]
async fn kill_between_insert_and_wal_commit_duplicates_no_row() -> Result<()> {
    let kills = rounds(2, 10);
    let dir = tempfile::tempdir()?;
    let mut server = StoreServer::configure(&dir.path().join("server"))?;
    server.start().await?;
    let proxy = Proxy::start(&server.address(), "l7_flow_log").await?;
    let mut node =
        Node::configure(&dir.path().join("node"), &server.node_configuration_through(proxy.url()))?;
    node.restart().await?;
    let url = node.grpc_url();
    let mut agent = LedgerAgent::new("ledger", 7, 1_000_000, ROWS_PER_BATCH, now_seconds());
    let killing = async {
        for _ in 0..kills {
            proxy.hold(Hold::Response, TEST_TIMEOUT).await?;
            node.kill().await?;
            proxy.release();
            node.restart().await?;
        }
        anyhow::Ok(())
    };
    tokio::select! {
        ended = agent.run(|| url.clone(), TOTAL_TIMEOUT) => ended?,
        killed = killing => killed?,
    }
    agent.send_no_more_than(0);
    agent.run(|| url.clone(), TEST_TIMEOUT).await?;
    ensure!(agent.breaks >= kills, "the agent noticed {} of {kills} kills", agent.breaks);
    let stored = stored_batches(&node, "flow_log", "l7_flow_log", "ledger").await?;
    ensure!(stored.len() == agent.committed.len(), "{} batches are stored", stored.len());
    check_ledger(&agent, &stored, u64::from(ROWS_PER_BATCH))?;
    node.terminate().await
}
