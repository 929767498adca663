//! ClickHouse as a separate server. It may start later than the node, and may be killed at any time, even
//! between an insert and its response.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use metaflow_chaos::{check_ledger, now_seconds, stored_batches};
use metaflow_cluster_tests::{
    ledger::LedgerAgent,
    store_proxy::{Hold, Proxy},
};
use metaflow_testkit::{Node, StoreServer, rounds, wait_for};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of batches stored before each kill.
const BATCHES_PER_KILL: u32 = 300;
const ROWS_PER_BATCH: u32 = 200;

#[tokio::test(flavor = "multi_thread")]
async fn late_and_killed_server_loses_and_duplicates_no_row() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut server = StoreServer::configure(&dir.path().join("server"))?;
    let proxy = Proxy::start(&server.address(), "l7_flow_log").await?;
    let mut node =
        Node::configure(&dir.path().join("node"), &server.node_configuration_through(proxy.url()))?;
    node.spawn()?;
    wait_for("the node to report what it waits for", TEST_TIMEOUT, async || {
        let (status, text) = node.health().await?;
        ensure!(status == 503 && text.contains("ClickHouse is not responding"), "{status} {text}");
        let (status, response) = node.query_raw("flow_log", "SELECT Count(row) FROM l7_flow_log").await?;
        ensure!(status == 503 && response["DESCRIPTION"] == "the node is starting", "{status} {response}");
        Ok(())
    })
    .await?;
    server.start().await?;
    node.ready().await?;

    let url = node.grpc_url();
    let mut agent = LedgerAgent::new("ledger", 3, 1_000_000, ROWS_PER_BATCH, now_seconds());
    tokio::select! {
        ended = agent.run(|| url.clone(), TEST_TIMEOUT * 6) => ended.context("the agent ended early")?,
        killed = kill_repeatedly(&mut server, &proxy, &node) => killed?,
    }
    agent.send_no_more_than(0);
    agent.run(|| url.clone(), TEST_TIMEOUT).await?;
    let stored = stored_batches(&node, "flow_log", "l7_flow_log", "ledger").await?;
    ensure!(stored.len() == agent.committed.len(), "{} batches are stored", stored.len());
    check_ledger(&agent, &stored, u64::from(ROWS_PER_BATCH))?;
    let rows = node.sql("flow_log", "SELECT request_domain FROM l7_flow_log GROUP BY request_domain").await?;
    ensure!(rows.len() == 20, "names come out of the server's dictionary: {rows:?}");
    node.terminate().await
}

/// Kills ClickHouse repeatedly, each time between an insert and its response.
async fn kill_repeatedly(server: &mut StoreServer, proxy: &Proxy, node: &Node) -> Result<()> {
    for kill in 1..=rounds(1, 3) {
        let share = f64::from(BATCHES_PER_KILL * kill);
        wait_for("a share of the rows to be stored", TEST_TIMEOUT, async || {
            let committed = node.metric("metaflow_ingest_batches_committed_total").await?;
            ensure!(committed >= share, "{committed} of {share} batches are");
            Ok(())
        })
        .await?;
        proxy.hold(Hold::Response, TEST_TIMEOUT).await?;
        server.kill().await?;
        proxy.release();
        let (status, response) = node.query_raw("flow_log", "SELECT Count(row) FROM l7_flow_log").await?;
        let reason = response["DESCRIPTION"].as_str().unwrap_or_default();
        ensure!(status == 503 && reason.contains("ClickHouse is unreachable"), "{status} {response}");
        // The node asks the store once a second, and not for each check.
        wait_for("the node to notice", Duration::from_secs(5), async || {
            let (status, text) = node.health().await?;
            ensure!(status == 503 && text.contains("ClickHouse is not responding"), "{status} {text}");
            Ok(())
        })
        .await?;
        // Queries that do not need ClickHouse still succeed.
        ensure!(node.query_raw("flow_log", "SHOW TABLES").await?.0 == 200, "SHOW TABLES");
        server.start().await?;
    }
    Ok(())
}
