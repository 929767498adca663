//! Full disks: a node never acknowledges what is not durable, never loses what it acknowledged, and resumes
//! once there is space again.

mod slow;

use std::{path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use metaflow_actors::store::Store;
use metaflow_agent::delivery::spool::{Config, Spool};
use metaflow_chaos::{check_ledger, now_seconds, stored_batches};
use metaflow_cluster_tests::ledger::{LedgerAgent, request_batch};
use metaflow_engine::supervisor;
use metaflow_testkit::{Node, Replay, binary, corpus, disk::SmallDisk, tail, wait_for};

const TEST_TIMEOUT: Duration = Duration::from_secs(120);
const AGENT_DISK: u64 = 4 << 20;
const ROWS_PER_BATCH: u32 = 1_000;

/// Which of the node's disks is small, and how the node reports that it is full.
struct Case {
    /// Mount point, relative to the test's directory.
    mount_point: &'static str,
    bytes: u64,
    /// Value of the `wal.keep_free` setting.
    keep_free: &'static str,
    /// Name of a counter that increases when writes to the disk fail.
    errors: Option<&'static str>,
    /// Expected substring of the node's health report.
    health: &'static str,
}

/// Fills the disk while rows arrive, until the node stops accepting them. The node must report this and keep
/// serving queries.
async fn fill_until_refused(node: &Node, disk: &SmallDisk, case: &Case) -> Result<()> {
    wait_for("rows to be stored", TEST_TIMEOUT, async || {
        let committed = node.metric("metaflow_ingest_batches_committed_total").await?;
        ensure!(committed >= 20.0, "only {committed} batches are committed");
        Ok(())
    })
    .await?;
    let before = match case.errors {
        Some(counter) => node.metric(counter).await?,
        None => 0.0,
    };
    wait_for("the node to notice that its disk is full", TEST_TIMEOUT, async || {
        disk.fill(0)?;
        let errors = match case.errors {
            Some(counter) => node.metric(counter).await? - before,
            None => 1.0,
        };
        let credit = node.metric("metaflow_ingest_credit_bytes").await?;
        ensure!(errors > 0.0 && credit == 0.0, "{:?} rose by {errors}, credit {credit}", case.errors);
        // The node may briefly be healthy when other files free some space.
        let (status, text) = node.health().await?;
        ensure!(status == 503 && text.contains(case.health), "health: {status} {text}");
        let (status, response) = node.query_raw("flow_log", "SELECT Count(row) FROM l7_flow_log").await?;
        ensure!(status == 200, "a query: {status} {response}");
        Ok(())
    })
    .await
}

async fn check_recovery(case: &Case) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let disk = SmallDisk::mount(&dir.path().join(case.mount_point), case.bytes)?;
    let configuration = format!("[memory]\nbudget = \"192MiB\"\n[wal]\nkeep_free = {:?}", case.keep_free);
    let mut node = Node::start_with(dir.path(), &configuration).await?;
    let url = node.grpc_url();

    // Kill the node while the disk is full. What it acknowledged must survive without the agent resending it.
    let mut killed = LedgerAgent::new("killed", 1, 1_000_000, ROWS_PER_BATCH, now_seconds());
    tokio::select! {
        ended = killed.run(|| url.clone(), TEST_TIMEOUT * 2) => ended.context("the agent ended early")?,
        refused = fill_until_refused(&node, &disk, case) => refused?,
    }
    node.kill().await?;
    disk.empty()?;
    node.restart().await?;
    node.wait_for_empty_wal(TEST_TIMEOUT).await?;
    ensure!(killed.received.len() > 20, "only {} batches were acknowledged", killed.received.len());
    let stored = stored_batches(&node, "flow_log", "l7_flow_log", "killed").await?;
    check_ledger(&killed, &stored, u64::from(ROWS_PER_BATCH))?;

    // This time the node is not killed, and must recover on its own.
    let mut surviving = LedgerAgent::new("surviving", 1, 1_000_000, ROWS_PER_BATCH, now_seconds());
    tokio::select! {
        ended = surviving.run(|| url.clone(), TEST_TIMEOUT * 2) => ended.context("the agent ended early")?,
        refused = fill_until_refused(&node, &disk, case) => refused?,
    }
    surviving.send_no_more_than(0);
    disk.empty()?;
    let result = surviving.run(|| url.clone(), TEST_TIMEOUT).await;
    result.with_context(|| format!("the node's log ends with:\n{}", tail(&node.log())))?;
    let stored = stored_batches(&node, "flow_log", "l7_flow_log", "surviving").await?;
    ensure!(stored.len() == surviving.committed.len(), "{} batches are stored", stored.len());
    check_ledger(&surviving, &stored, u64::from(ROWS_PER_BATCH))?;
    ensure!(node.health().await?.0 == 200, "the node has not recovered");
    node.terminate().await
}

#[tokio::test(flavor = "multi_thread")]
async fn merge_that_runs_out_of_space_keeps_its_source_parts_as_root() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let _disk = SmallDisk::mount(dir.path(), 32 << 20)?;
    let config =
        supervisor::Config::new(binary("metaflow"), supervisor::find_library(None)?, dir.path().into());
    let engine = supervisor::Engine::start(config).await?;
    let store = Store::embedded(&engine, 1);
    store.rows("CREATE DATABASE flow_log").await?;
    let without_background_merges = "CREATE TABLE flow_log.ones (n UInt64) ENGINE = MergeTree ORDER BY n \
        SETTINGS max_bytes_to_merge_at_max_space_in_pool = 0";
    store.rows(without_background_merges).await?;
    for _ in 0..8 {
        store.rows("INSERT INTO flow_log.ones SELECT arrayJoin(arrayWithConstant(1000000, 1))").await?;
    }
    // The engine reserves space by the size of the compressed sources, but then writes 64 MB.
    store.rows("ALTER TABLE flow_log.ones MODIFY COLUMN n CODEC(NONE)").await?;
    let merged = store.rows("OPTIMIZE TABLE flow_log.ones FINAL").await;
    ensure!(matches!(&merged, Err(error) if error.to_string().contains("fsync")), "the merge: {merged:?}");
    let sum = store.rows("SELECT sum(n) FROM flow_log.ones").await?;
    ensure!(sum == [["8000000"]], "{sum:?}");
    Ok(())
}

#[test]
fn a_spool_on_a_full_disk_counts_what_it_drops_and_keeps_the_rest_as_root() -> Result<()> {
    const BATCHES: u32 = 200;
    let dir = tempfile::tempdir()?;
    let disk = SmallDisk::mount(dir.path(), AGENT_DISK)?;
    let config =
        |path: &Path| Config { memory_bytes_max: 256 << 10, ..Config::new(path.to_owned(), 1 << 30) };
    let (mut spool, _) = Spool::open(config(dir.path()), 1)?;
    let mut durable = Vec::new();
    let mut appended = 0;
    for counter in 0..BATCHES {
        if counter == BATCHES / 4 {
            disk.fill(0)?;
        }
        let batch = request_batch(1, 0, 200 + counter, now_seconds());
        appended += u64::from(batch.rows);
        let seq = spool.append(batch, 1).context("a number")?;
        if spool.flush().is_ok() {
            durable.push(seq);
        }
    }
    let lost = spool.losses().get("disk_full");
    ensure!(lost > 0 && spool.losses().total() == lost, "lost: {lost} of {}", spool.losses().total());
    disk.empty()?;
    spool.flush()?;
    drop(spool);
    let (mut spool, recovery) = Spool::open(config(dir.path()), 1)?;
    ensure!(recovery.corrupt_records == 0, "{recovery:?}");
    let (mut kept, mut after, mut found) = (0, None, Vec::new());
    while let Some((seq, _)) = spool.next_after(after) {
        kept += u64::from(spool.read(seq)?.context("it can be read")?.rows);
        found.push(seq);
        after = Some(seq);
    }
    ensure!(durable.iter().all(|seq| found.contains(seq)), "a batch that was durable is gone");
    ensure!(kept + lost == appended, "{appended} rows: {kept} are kept, {lost} counted as lost");
    Ok(())
}
