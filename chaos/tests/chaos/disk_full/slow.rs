//! The cases that only `./dev test all` runs.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn full_wal_disk_loses_no_acknowledged_row_as_root() -> Result<()> {
    check_recovery(&Case {
        mount_point: "data/state",
        // Space for a few WAL files, which are preallocated.
        bytes: 64 << 20,
        keep_free: "0B",
        errors: Some("metaflow_wal_write_errors_total"),
        health: "cannot write to the WAL",
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn full_data_disk_loses_no_acknowledged_row_as_root() -> Result<()> {
    check_recovery(&Case {
        mount_point: "data",
        bytes: 256 << 20,
        keep_free: "64MiB",
        errors: None,
        health: "is nearly full",
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn full_agent_disk_blocks_corpus_replay_without_loss_as_root() -> Result<()> {
    const LOOPS: u64 = 20;
    const REQUESTS: u64 = 390;
    let dir = tempfile::tempdir()?;
    let mut node = Node::start(&dir.path().join("node")).await?;
    let agent_dir = dir.path().join("agent");
    let disk = SmallDisk::mount(&agent_dir.join("data"), AGENT_DISK)?;
    let replay = |capture: &str, times: u64| Replay {
        dir: &agent_dir,
        server: node.grpc_address(),
        machine_id: "full",
        captures: vec![corpus().join("packets").join(capture)],
        extra_arguments: ["--at", "now", "--loop", &times.to_string()].map(String::from).to_vec(),
    };
    replay("redis/redis.pcap", 1).run(TEST_TIMEOUT).await?;
    disk.fill(0)?;
    let busy = replay("mysql/171-mysql.pcap", LOOPS);
    let mut child = busy.spawn()?;
    wait_for("the agent to report that its disk is full", TEST_TIMEOUT, async || {
        let text = std::fs::read_to_string(busy.log())?;
        ensure!(text.contains("No space left on device"), "its log:\n{text}");
        anyhow::Ok(())
    })
    .await?;
    ensure!(child.try_wait()?.is_none(), "the agent ended:\n{}", tail(&busy.log()));
    disk.empty()?;
    let status =
        tokio::time::timeout(TEST_TIMEOUT, child.wait()).await.context("the agent did not end")??;
    ensure!(status.success(), "the agent ended with {status}:\n{}", tail(&busy.log()));
    let sql = "SELECT Sum(request) FROM l7_flow_log WHERE agent LIKE 'full~%' AND l7_protocol = 60";
    let requests = node.number("flow_log", sql).await? as u64;
    ensure!(requests == LOOPS * REQUESTS, "{requests} requests are stored, {} were seen", LOOPS * REQUESTS);
    node.terminate().await
}
