//! Bounds on CPU, memory or time, which `./dev bench budgets` checks on a release build.

use super::*;

/// Every batch is rejected, but only after it has been read in full.
#[tokio::test(flavor = "multi_thread")]
async fn many_agents_that_send_the_largest_batches_at_once_stay_within_the_memory_budget() {
    const AGENTS: usize = 60;
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start_with(dir.path(), "[memory]\nbudget = \"192MiB\"\n").await;
    let largest = Batch {
        payload: vec![7; BATCH_BYTES_MAX].into(),
        uncompressed_bytes: 1,
        ..requests(0, seq(1, 1), 1, now())
    };
    let mut streams = Vec::new();
    for agent in 0..AGENTS {
        let (agent_id, sender, acks) = node.ingest(&format!("machine-{agent}")).await;
        streams.push((Batch { agent_id, ..largest.clone() }, (sender, acks)));
    }
    let sending = streams.into_iter().map(async |(batch, (sender, mut acks))| {
        sender.send(batch).await.unwrap();
        acks_until(&mut acks, |ack| !ack.rejected.is_empty()).await;
    });
    futures::future::join_all(sending).await;
    let peak = node.process.peak_bytes().unwrap();
    assert!(peak < 192 << 20, "peak memory: {peak} bytes");
    node.terminate().await;
}
