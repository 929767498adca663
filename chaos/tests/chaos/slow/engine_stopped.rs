//! The embedded engine is paused for a minute under load. The node must keep accepting batches into its WAL
//! and stay within its memory budget, and must store everything afterward.

mod budgets;

use std::time::Duration;

use anyhow::{Result, ensure};
use metaflow_chaos::{check_ledger, now_seconds, stored_batches};
use metaflow_cluster_tests::ledger::LedgerAgent;
use metaflow_testkit::{Node, wait_for};
use rustix::process::Signal;
use tokio::time::Instant;

const PAUSE_DURATION: Duration = Duration::from_secs(60);
/// Memory budget of the whole process, over its entire lifetime.
const BUDGET: u64 = 192 << 20;
const BATCHES: u32 = 1_200;
const ROWS_PER_BATCH: u32 = 2_000;
/// One agent may only use a share of the memory, so it takes several to fill it.
const AGENTS: u32 = 12;

fn machine_id(index: u32) -> String {
    format!("ledger-{index}")
}

async fn send(index: u32, url: String) -> Result<LedgerAgent> {
    let mut agent = LedgerAgent::new(&machine_id(index), 9, BATCHES / AGENTS, ROWS_PER_BATCH, now_seconds());
    // Like a real agent with a spool, keep sending as long as batches are received.
    agent.in_flight_max = BATCHES as usize;
    agent.run(|| url.clone(), Duration::from_secs(400)).await?;
    Ok(agent)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_minute_engine_pause_loses_no_row() -> Result<()> {
    pause_engine().await.map(drop)
}

/// Returns the node's peak memory.
async fn pause_engine() -> Result<u64> {
    let dir = tempfile::tempdir()?;
    let mut node =
        Node::start_with(dir.path(), &format!("[memory]\nbudget = \"{}MiB\"", BUDGET >> 20)).await?;
    let sending: Vec<_> = (0..AGENTS).map(|agent| tokio::spawn(send(agent, node.grpc_url()))).collect();
    wait_for("the first rows to be stored", Duration::from_secs(60), async || {
        let committed = node.metric("metaflow_ingest_batches_committed_total").await?;
        ensure!(committed > 0.0, "none is");
        Ok(())
    })
    .await?;
    node.signal_engine(Signal::STOP)?;
    let end = Instant::now() + PAUSE_DURATION;
    let allowed = node.metric("metaflow_memory_budget_bytes").await?;
    let mut most_rows = 0_f64;
    let (mut logged, mut committed) = (0.0, 0.0);
    // A slow machine needs longer to send them all.
    while Instant::now() < end
        || (logged + committed < f64::from(BATCHES) && Instant::now() < end + PAUSE_DURATION)
    {
        most_rows = most_rows.max(node.metric("metaflow_memory_used_bytes").await?);
        logged = node.metric("metaflow_wal_batches").await?;
        committed = node.metric("metaflow_ingest_batches_committed_total").await?;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let credit = node.metric("metaflow_ingest_credit_bytes").await?;
    let on_disk = node.metric("metaflow_wal_batches_on_disk").await?;
    node.signal_engine(Signal::CONT)?;
    ensure!(
        logged + committed == f64::from(BATCHES) && credit > 0.0,
        "the node stopped accepting: {committed} batches are stored, {logged} are in the log, credit {credit}"
    );
    ensure!(on_disk > logged / 2.0, "{on_disk} of {logged} batches left memory: too few for this test");
    ensure!(allowed > 0.0 && allowed < BUDGET as f64, "the rows' share is {allowed} of {BUDGET} bytes");
    ensure!(most_rows <= allowed, "rows took {most_rows} bytes, their share is {allowed}");
    ensure!(most_rows > allowed / 2.0, "there was no pressure: {most_rows} bytes of {allowed}");

    for (index, sending) in (0..).zip(sending) {
        let agent = sending.await??;
        let stored = stored_batches(&node, "flow_log", "l7_flow_log", &machine_id(index)).await?;
        ensure!(stored.len() == (BATCHES / AGENTS) as usize, "{} batches are stored", stored.len());
        check_ledger(&agent, &stored, u64::from(ROWS_PER_BATCH))?;
    }
    // The kernel tracks the peak, so this covers the pause, the catch-up and the query.
    let peak = node.peak_bytes()?;
    node.terminate().await.map(|()| peak)
}
