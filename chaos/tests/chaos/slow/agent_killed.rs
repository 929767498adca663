//! The agent is killed with `kill -9` while it fills its spool and while it sends. Everything in the spool
//! must be stored exactly once.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use metaflow_agent::delivery::spool::{Config, Spool};
use metaflow_chaos::stored_batches;
use metaflow_schema::TABLES;
use metaflow_testkit::{Node, Random, Replay, corpus, wait_for};

const KILLS: u32 = 5;

/// Copies the spool and returns the row count of each batch in it.
fn spooled(data: &Path, copy: &Path) -> Result<BTreeMap<u64, u32>> {
    let status = std::process::Command::new("cp").arg("-r").arg(data).arg(copy).status()?;
    ensure!(status.success(), "failed to copy {}", data.display());
    let (mut spool, _) = Spool::open(Config::new(copy.to_owned(), 1 << 30), u32::MAX)?;
    let mut batches = BTreeMap::new();
    let mut after = None;
    while let Some((seq, _)) = spool.next_after(after) {
        after = Some(seq);
        let batch = spool.read(seq)?.with_context(|| format!("batch {seq:#x} cannot be read"))?;
        batches.insert(seq, batch.rows);
    }
    Ok(batches)
}

fn replay<'a>(dir: &'a Path, server: &str, capture: &str, times: &str) -> Replay<'a> {
    Replay {
        dir,
        server: server.to_owned(),
        machine_id: "killed",
        captures: vec![corpus().join("packets").join(capture)],
        extra_arguments: ["--at", "now", "--loop", times].map(String::from).to_vec(),
    }
}

async fn kill_after(agent: &Replay<'_>, milliseconds: u64) -> Result<()> {
    let mut child = agent.spawn()?;
    tokio::time::sleep(Duration::from_millis(milliseconds)).await;
    child.kill().await.context("failed to kill the agent")
}

/// Number of stored rows for every batch, across all tables.
async fn stored(node: &Node) -> Result<BTreeMap<u64, u64>> {
    let mut all = BTreeMap::new();
    for table in TABLES.iter().filter(|table| table.has_ledger()) {
        for (seq, rows) in stored_batches(node, table.database, table.name, "killed").await? {
            ensure!(all.insert(seq, rows).is_none(), "batch {seq:#x} is in two tables");
        }
    }
    Ok(all)
}

#[tokio::test(flavor = "multi_thread")]
async fn spooled_corpus_batches_are_stored_once_despite_agent_kills() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut node = Node::start(&dir.path().join("node")).await?;
    let server = node.grpc_address();
    // The agent gets its ID, and then the node stops, so that the agent can only fill its spool.
    let agent_dir: PathBuf = dir.path().join("agent");
    replay(&agent_dir, &server, "redis/redis.pcap", "1").run(Duration::from_secs(60)).await?;
    node.terminate().await?;
    let mut schedule = Random::from_environment(5);
    let busy = replay(&agent_dir, &server, "mysql/171-mysql.pcap", "100000");
    for _ in 0..KILLS {
        kill_after(&busy, schedule.within(300..1_500)).await?;
    }
    // On a slow machine, the first kills may come before there is much to lose.
    let mut copies = 0;
    let waiting = wait_for("some batches to be spooled", Duration::from_secs(120), async || {
        copies += 1;
        let waiting = spooled(&agent_dir.join("data"), &dir.path().join(format!("copy-{copies}")))?;
        if waiting.len() <= 20 {
            kill_after(&busy, 3_000).await?;
            anyhow::bail!("only {} are", waiting.len());
        }
        Ok(waiting)
    })
    .await?;

    node.restart().await?;
    let short = replay(&agent_dir, &server, "redis/redis.pcap", "1");
    for _ in 0..KILLS {
        kill_after(&short, schedule.within(50..700)).await?;
    }
    short.run(Duration::from_secs(120)).await?;

    let stored = stored(&node).await?;
    for (seq, rows) in &waiting {
        let found = stored.get(seq).copied().unwrap_or(0);
        ensure!(
            found == u64::from(*rows),
            "batch {seq:#x} was spooled with {rows} rows; the store has {found}"
        );
    }
    node.terminate().await
}
