//! Query behavior when the embedded engine hangs, when there are too many concurrent queries, and when the
//! client disconnects. Also checks that the engine exits when its node is killed.

mod slow;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use metaflow_testkit::{Node, StoreServer, wait_for};
use rustix::process::Signal;

const TEST_TIMEOUT: Duration = Duration::from_secs(30);
const SQL: &str = "SELECT Count(row) FROM l7_flow_log";

async fn running(node: &Node, expected: f64) -> Result<()> {
    wait_for("the number of running queries", TEST_TIMEOUT, async || {
        let running = node.metric("metaflow_queries_running").await?;
        ensure!(running == expected, "{running} run, {expected} are expected");
        Ok(())
    })
    .await
}

/// Starts a query with its own client, so that aborting the task closes the connection.
fn spawn_query(node: &Node, sql: &'static str) -> tokio::task::JoinHandle<Result<u16>> {
    let url = format!("{}/v1/query/", node.http_url());
    tokio::spawn(async move {
        let client = metaflow_tls::http::builder().no_proxy().build()?;
        let response = client.post(url).form(&[("db", "flow_log"), ("sql", sql)]).send().await?;
        Ok(response.status().as_u16())
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn excess_query_is_rejected_and_disconnect_frees_its_slot() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut node = Node::start_with(dir.path(), "[query]\nrunning_max = 1\nwaiting_max = 0").await?;
    ensure!(spawn_query(&node, SQL).await?? == 200, "a first query");
    node.signal_engine(Signal::STOP)?;
    let gone = spawn_query(&node, SQL);
    running(&node, 1.0).await?;
    // The same query would share the running one's execution.
    let (status, response) = node.query_raw("flow_log", "SELECT Count(row) FROM l4_flow_log").await?;
    let reason = response["DESCRIPTION"].as_str().unwrap_or_default();
    ensure!(
        status == 429 && reason.contains("too many queries: 1 running and 0 queued"),
        "{status} {response}"
    );
    ensure!(node.metric("metaflow_queries_total{outcome=\"Busy\"}").await? == 1.0, "it is counted");

    gone.abort();
    running(&node, 0.0).await?;
    let waits = spawn_query(&node, SQL);
    running(&node, 1.0).await?;
    node.signal_engine(Signal::CONT)?;
    ensure!(waits.await?? == 200, "the canceled query's slot is reused");
    node.terminate().await
}

/// The node's own queries are never suspended, so an editor's must not pass for those.
#[tokio::test(flavor = "multi_thread")]
async fn rules_of_users_are_a_client_of_their_own() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut node = Node::start(dir.path()).await?;
    node.signal_engine(Signal::STOP)?;
    let yaml = "groups: [{name: g, rules: [{alert: A, sql: SELECT count() AS value FROM logs}]}]";
    let change = serde_json::json!({ "apply_rules": { "yaml": yaml } });
    let request = node.http_builder()?.build()?.post(format!("{}/v1/alerts", node.http_url()));
    request.json(&change).send().await?.error_for_status()?;
    wait_for("the rule to run", TEST_TIMEOUT, async || {
        let listed = node.get("/v1/queries").await?;
        ensure!(listed.to_string().contains("rules:sql"), "{listed}");
        Ok(())
    })
    .await?;
    node.signal_engine(Signal::CONT)?;
    node.terminate().await
}

/// When a client disconnects, ClickHouse must cancel its query.
#[tokio::test(flavor = "multi_thread")]
async fn query_is_canceled_when_its_client_disconnects() -> Result<()> {
    // Each of the 40 blocks takes 2 s to read, which in total is much longer than canceling the query may
    // take.
    const INSERTS: u32 = 40;
    const ROWS: u32 = 50_000;
    const SECONDS_PER_ROW: f64 = 0.000_04;
    const CANCEL_TIMEOUT: Duration = Duration::from_secs(15);
    let dir = tempfile::tempdir()?;
    let mut server = StoreServer::configure(&dir.path().join("server"))?;
    server.start().await?;
    let configuration = format!("{}\n[query]\ntimeout = \"10min\"", server.node_configuration());
    let mut node = Node::start_with(dir.path(), &configuration).await?;
    for _ in 0..INSERTS {
        server
            .sql(format!("INSERT INTO flow_log.l7_flow_log (time) SELECT now() FROM numbers({ROWS})"))
            .await?;
    }
    let slow = format!("request_length UInt64 ALIAS toUInt64(sleepEachRow({SECONDS_PER_ROW}))");
    for change in ["DROP COLUMN request_length".to_owned(), format!("ADD COLUMN {slow}")] {
        server.sql(format!("ALTER TABLE flow_log.l7_flow_log {change}")).await?;
    }

    let query = spawn_query(&node, "SELECT Max(request_length) FROM l7_flow_log");
    let running = async || {
        server
            .sql(
                "SELECT query_id FROM system.processes WHERE query LIKE '%l7_flow_log%' AND query NOT \
            LIKE '%processes%'",
            )
            .await
    };
    wait_for("the store to work", TEST_TIMEOUT, async || {
        ensure!(!running().await?.is_empty() && !query.is_finished(), "no query runs");
        Ok(())
    })
    .await?;
    query.abort();
    wait_for("the store to be done with it", CANCEL_TIMEOUT, async || {
        let running = running().await?;
        ensure!(running.is_empty(), "{running:?} run");
        Ok(())
    })
    .await?;
    node.terminate().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_does_not_outlive_its_killed_node() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut node = Node::start(dir.path()).await?;
    let engine = node.engine().context("the node has an engine")?.as_raw_nonzero();
    node.kill().await?;
    wait_for("the engine to end", TEST_TIMEOUT, async || {
        // An exited process stays visible until its parent has reaped it.
        let stat = std::fs::read_to_string(format!("/proc/{engine}/stat")).unwrap_or_default();
        let is_gone = stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with(['Z', 'X']));
        ensure!(is_gone, "{stat}");
        Ok(())
    })
    .await
}
