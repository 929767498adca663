//! Tests of the writer while the embedded engine is killed or paused.

mod slow;

use std::{sync::Arc, time::Duration};

use metaflow_actors::runtime::memory::Budget;
use metaflow_actors::runtime::rows::{Labeled, Outcome};
use metaflow_actors::writer::{Config, Writer, noop_before_insert};
use metaflow_schema::tables::NETWORK_MAP_1S;
use metaflow_testkit::Random;
use rustix::process::Signal;

use crate::kit::{self, NEW_YEAR};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_engine_causes_bounded_backpressure_and_writer_catches_up() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let (report, mut outcomes) = kit::reports();
    let config = Config { age_max: Duration::from_millis(5), ..Config::default() };
    let writer = Writer::start(store.clone(), config, noop_before_insert(), report, || ()).await;
    let budget = Budget::new(1 << 20);
    let process = kit::process(&engine).await;
    kit::signal(Signal::STOP, process);
    let seconds = vec![NEW_YEAR; 100];
    let bytes = kit::network(0, &seconds).bytes();
    let mut written = 0;
    while let Some(permit) = budget.try_acquire(bytes) {
        let rows = kit::network(written, &seconds);
        writer
            .handle()
            .write(Labeled { id: kit::id(written), rows, maybe_duplicate: false, permit })
            .await
            .unwrap();
        written += 1;
    }
    assert!(written >= 10, "{written} batches fit");
    let starved = tokio::time::timeout(Duration::from_millis(300), budget.acquire(bytes)).await;
    assert!(starved.is_err(), "nothing is given back while nothing is stored");
    kit::signal(Signal::CONT, process);
    for _ in 0..written {
        assert!(matches!(outcomes.recv().await.unwrap(), Outcome::Committed(_)));
    }
    assert_eq!(budget.available(), budget.capacity());
    let expected: Vec<_> = (0..written).map(|seq| (seq, 100)).collect();
    assert_eq!(kit::rows_per_batch(&store, &NETWORK_MAP_1S).await.into_iter().collect::<Vec<_>>(), expected);
    writer.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn batches_from_a_previous_run_are_deduplicated_in_both_partitions() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let budget = Budget::new(64 << 20);
    for _run in 0..2 {
        let (report, mut outcomes) = kit::reports();
        let writer =
            Writer::start(store.clone(), Config::default(), noop_before_insert(), report, || ()).await;
        for seq in 0..3 {
            let batch = kit::labeled(&budget, seq, &[NEW_YEAR, NEW_YEAR + 3600], true).await;
            writer.handle().write(batch).await.unwrap();
        }
        writer.stop().await;
        for _ in 0..3 {
            assert!(matches!(outcomes.recv().await.unwrap(), Outcome::Committed(_)));
        }
    }
    let stored = kit::rows_per_batch(&store, &NETWORK_MAP_1S).await;
    assert_eq!(stored.into_iter().collect::<Vec<_>>(), [(0, 2), (1, 2), (2, 2)]);
    engine.stop().await;
}

#[tokio::test]
async fn rows_wait_until_their_tag_values_are_stored() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let (report, mut outcomes) = kit::reports();
    let dictionary = Arc::new(std::sync::atomic::AtomicU64::new(0));
    let flushes = Arc::clone(&dictionary);
    let before: metaflow_actors::writer::BeforeInsert = Arc::new(move || {
        // The first attempt fails, so the rows have to wait.
        let first = flushes.fetch_add(1, std::sync::atomic::Ordering::SeqCst) == 0;
        Box::pin(std::future::ready(if first { Err("not yet".to_owned()) } else { Ok(()) }))
    });
    let writer = Writer::start(store.clone(), Config::default(), before, report, || ()).await;
    let budget = Budget::new(64 << 20);
    for seq in 0..3 {
        writer.handle().write(kit::labeled(&budget, seq, &[NEW_YEAR; 5], false).await).await.unwrap();
    }
    writer.stop().await;
    let mut seen = Vec::new();
    while let Some(outcome) = outcomes.recv().await {
        seen.push(outcome);
    }
    assert!(
        seen.len() == 3 && seen.iter().all(|outcome| matches!(outcome, Outcome::Committed(_))),
        "{seen:?}"
    );
    let stored: Vec<_> = kit::rows_per_batch(&store, &NETWORK_MAP_1S).await.into_iter().collect();
    assert_eq!(stored, [(0, 5), (1, 5), (2, 5)]);
    assert_eq!(dictionary.load(std::sync::atomic::Ordering::SeqCst), 2);
    engine.stop().await;
}
