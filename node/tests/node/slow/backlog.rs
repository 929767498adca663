//! After an outage, agents resend their backlog to nodes that share a store.

use std::time::Instant;

use futures::future::join_all;
use metaflow_wire::{Batch, seq};

use crate::{
    agents::now,
    inspect::start_pair,
    test_node::{Node, acks_until, requests},
};

const AGENTS: u64 = 8;
/// Length of the outage. Each agent has one batch for each second.
const SECONDS: u32 = 600;
const ROWS: u32 = 3;

/// Resends all agents' backlogs and waits until they are committed.
async fn resend(node: &Node, seconds: u32, start: u64) {
    join_all((0..AGENTS).map(async |agent| {
        let (agent_id, sender, mut acks) = node.ingest(&format!("machine-{agent}")).await;
        let sending = async {
            for at in 0..seconds {
                let batch = requests(agent_id, seq(1, at + 1), ROWS, start + u64::from(at));
                sender.send(Batch { resent: true, ..batch }).await.unwrap();
            }
        };
        let committing = async {
            let mut committed = 0;
            while committed < u64::from(seconds) {
                let ack = acks_until(&mut acks, |ack| !ack.committed.is_empty()).await;
                committed += ack.committed.iter().map(|range| range.last - range.first + 1).sum::<u64>();
            }
        };
        tokio::join!(sending, committing);
    }))
    .await;
}

#[tokio::test]
async fn backlog_of_resent_batches_drains_in_few_inserts() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let ([node, _other], _store) = start_pair([dirs[0].path(), dirs[1].path()], "").await;
    let start = now() - u64::from(SECONDS);
    // These are stored already when the backlog arrives.
    resend(&node, 50, start).await;

    let began = Instant::now();
    resend(&node, SECONDS, start).await;
    let took = began.elapsed();

    let batches = AGENTS * u64::from(SECONDS);
    let count = node.sql("flow_log", "SELECT Count(row) FROM l7_flow_log").await.rows();
    assert_eq!(count, [[batches * u64::from(ROWS)]]);
    let inserts = node.metric("metaflow_writer_inserts_total{table=\"l7_flow_log\"}").await;
    eprintln!("{batches} batches of {SECONDS} s drained in {took:?} with {inserts} inserts");
    // A block is inserted about once a second, so a busy machine needs more of them.
    assert!((1..=batches / 25).contains(&(inserts as u64)), "{inserts} inserts for {batches} batches");
    assert!(took.as_secs() < u64::from(SECONDS / 5), "{took:?}");
}
