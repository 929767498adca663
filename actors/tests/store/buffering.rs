//! The writer buffers a steady trickle of rows until somebody waits for them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use metaflow_actors::runtime::rows::{Labeled, Outcome};
use metaflow_actors::runtime::{demand::UNREAD_AGE_MAX, memory::Budget};
use metaflow_actors::store::Store;
use metaflow_actors::writer::{BeforeInsert, Config, Writer, noop_before_insert};
use metaflow_schema::tables::NETWORK_MAP_1M;
use tokio::{sync::mpsc::Receiver, time::timeout};

use crate::kit::{self, NEW_YEAR, TEST_TIMEOUT};

#[tokio::test]
async fn buffered_rows_are_inserted_on_demand() {
    /// More than the burst that is inserted without buffering.
    const BATCHES: u64 = 22;
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let (report, mut outcomes) = kit::reports();
    let config = Config { age_min: Duration::ZERO, age_max: Duration::from_secs(3_600), ..Config::default() };
    let demand = config.demand.clone();
    let writer = Writer::start(store, config, noop_before_insert(), report, || ()).await;
    let budget = Budget::new(64 << 20);
    let write = async |seq| writer.handle().write(kit::labeled(&budget, seq, &[NEW_YEAR], false).await).await;
    let mut commit = async |within| timeout(within, outcomes.recv()).await.ok().flatten();
    for seq in 0..BATCHES {
        write(seq).await.unwrap();
        if seq >= 20 {
            demand.request(|number| number == NETWORK_MAP_1M.number);
            assert!(commit(Duration::from_millis(300)).await.is_none(), "batch {seq} was not buffered");
            demand.request(|_| true);
        }
        assert!(matches!(commit(TEST_TIMEOUT).await, Some(Outcome::Committed(id)) if id.seq == seq));
    }
    demand.drain();
    write(BATCHES).await.unwrap();
    assert!(matches!(commit(TEST_TIMEOUT).await, Some(Outcome::Committed(_))));
    writer.stop().await;
    engine.stop().await;
}

/// A writer that keeps unread rows, and has used up its burst of prompt inserts on the batches 0 to 19.
async fn buffering_writer(
    store: Store,
    budget: &Budget,
    hook: BeforeInsert,
) -> (Writer, Config, Receiver<Outcome>) {
    let (report, mut outcomes) = kit::reports();
    let config = Config { age_min: Duration::ZERO, age_unread: Some(UNREAD_AGE_MAX), ..Config::default() };
    let writer = Writer::start(store, config.clone(), hook, report, || ()).await;
    for seq in 0..20 {
        writer.handle().write(kit::labeled(budget, seq, &[NEW_YEAR], false).await).await.unwrap();
        timeout(TEST_TIMEOUT, outcomes.recv()).await.unwrap();
    }
    (writer, config, outcomes)
}

#[tokio::test]
async fn a_reader_gets_the_rows_that_were_kept_because_nobody_read_them() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let budget = Budget::new(64 << 20);
    let inserts = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&inserts);
    let count: BeforeInsert = Arc::new(move || {
        counter.fetch_add(1, Ordering::Relaxed);
        noop_before_insert()()
    });
    let (writer, Config { demand, age_max, .. }, mut outcomes) =
        buffering_writer(store, &budget, count).await;
    let before = inserts.load(Ordering::Relaxed);
    let write = async |seq| writer.handle().write(kit::labeled(&budget, seq, &[NEW_YEAR], false).await).await;
    for seq in 20..24 {
        write(seq).await.unwrap();
        assert!(timeout(age_max / 3, outcomes.recv()).await.is_err(), "batch {seq} was not buffered");
    }
    demand.catch_up(|_| false).await;
    assert_eq!(inserts.load(Ordering::Relaxed), before, "a reader of other tables ended the buffering");
    // Without the reader, they would wait for another three seconds. The insert itself may take longer.
    timeout(age_max / 2, demand.catch_up(|_| true)).await.ok();
    assert!(inserts.load(Ordering::Relaxed) > before, "the reader did not end the buffering");
    let outcome = timeout(TEST_TIMEOUT, outcomes.recv()).await.unwrap();
    assert!(matches!(outcome, Some(Outcome::Committed(id)) if id.seq == 20));
    writer.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn a_sparse_table_stays_buffered_until_its_agent_stops_sending() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let budget = Budget::new(64 << 20);
    let (writer, Config { demand, age_max, .. }, mut outcomes) =
        buffering_writer(store, &budget, noop_before_insert()).await;
    let batch = async |seq| kit::labeled(&budget, seq, &[NEW_YEAR], false).await;
    let started = Instant::now();
    writer.handle().write(batch(20).await).await.unwrap();
    for seq in 21..28 {
        let rows = kit::metric_rows(&NETWORK_MAP_1M, seq, &[NEW_YEAR]);
        writer.handle().write(Labeled { rows, ..batch(seq).await }).await.unwrap();
        let outcome = timeout(TEST_TIMEOUT, outcomes.recv()).await.unwrap();
        assert!(matches!(outcome, Some(Outcome::Committed(id)) if id.seq == seq), "{outcome:?}");
        assert!(timeout(age_max / 5, outcomes.recv()).await.is_err(), "the first table was not buffered");
    }
    assert!(demand.buffering().lag(started.elapsed()) < age_max, "buffering is reported as a lag");
    // A stopping agent waits for this.
    let outcome = timeout(UNREAD_AGE_MAX / 2, outcomes.recv()).await.unwrap();
    assert!(matches!(outcome, Some(Outcome::Committed(id)) if id.seq == 20));
    writer.stop().await;
    engine.stop().await;
}
