//! One agent that causes many inserts does not make another agent wait for all of them.

use std::{sync::Arc, time::Duration};

use metaflow_actors::runtime::memory::Budget;
use metaflow_actors::runtime::rows::{BatchId, Labeled, Outcome};
use metaflow_actors::writer::{BeforeInsert, Config, Writer};
use tokio::sync::Notify;

use crate::kit::{self, NEW_YEAR, TEST_TIMEOUT};

/// Writes `first`, and one row of another agent once the inserts have begun. Returns how many of the batches
/// were stored before that row.
async fn stored_before_another_agent(first: Vec<Labeled>, is_shared: bool) -> usize {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let (report, mut outcomes) = kit::reports();
    let inserting = Arc::new(Notify::new());
    let signal = Arc::clone(&inserting);
    let before_insert: BeforeInsert = Arc::new(move || {
        signal.notify_one();
        Box::pin(std::future::ready(Ok(())))
    });
    // Small blocks, so that a few hundred rows need many inserts.
    let config = Config { age_max: Duration::from_millis(20), rows_max: 10, is_shared, ..Config::default() };
    let writer = Writer::start(store, config, before_insert, report, || ()).await;
    for batch in first {
        writer.handle().write(batch).await.unwrap();
    }
    inserting.notified().await;
    let id = BatchId { agent_id: 8, seq: 1_000 };
    let row = kit::labeled(&Budget::new(1 << 20), id.seq, &[NEW_YEAR], false).await;
    writer.handle().write(Labeled { id, ..row }).await.unwrap();
    let mut before = 0;
    while tokio::time::timeout(TEST_TIMEOUT, outcomes.recv()).await.unwrap() != Some(Outcome::Committed(id)) {
        before += 1;
    }
    drop(writer);
    engine.stop().await;
    before
}

#[tokio::test]
async fn rows_in_many_partitions_do_not_delay_another_agent() {
    let hours: Vec<_> = (0..72).map(|hour| NEW_YEAR - hour * 3_600).collect();
    let batch = kit::labeled(&Budget::new(1 << 20), 1, &hours, false).await;
    assert_eq!(stored_before_another_agent(vec![batch], false).await, 0);
}

#[tokio::test]
async fn many_resent_batches_do_not_delay_another_agent() {
    let (budget, mut batches) = (Budget::new(1 << 20), Vec::new());
    for seq in 0..300 {
        batches.push(kit::labeled(&budget, seq, &[NEW_YEAR], true).await);
    }
    let before = stored_before_another_agent(batches, true).await;
    assert!(before < 100, "{before}");
}
