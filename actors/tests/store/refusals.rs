//! Inserts that ClickHouse rejects for their content, and queries that their caller cancels.

use std::time::Duration;

use metaflow_actors::runtime::memory::Budget;
use metaflow_actors::runtime::rows::{Labeled, Outcome, Rows};
use metaflow_actors::store::Store;
use metaflow_actors::writer::{Config, Writer, noop_before_insert};
use metaflow_schema::{ColumnData, tables::L7_FLOW_LOG, texts::StringColumn};
use metaflow_testkit::until;

use crate::kit::{self, NEW_YEAR};

/// Strings of this length are rejected. See `forbid_long_strings`.
const LONG: &str = "a resource that is longer than the column";

/// A batch of `rows` requests for one resource.
async fn requests(budget: &Budget, seq: u64, rows: usize, resource: &str) -> Labeled {
    let mut resources = StringColumn::default();
    (0..rows).for_each(|_| resources.push_str(resource));
    let columns = [
        ("time", ColumnData::I64(vec![i64::from(NEW_YEAR) * 1_000_000; rows])),
        ("agent_id", ColumnData::U32(vec![7; rows])),
        ("batch_seq", ColumnData::U64(vec![seq; rows])),
        ("request_resource", ColumnData::Text(resources)),
    ];
    let rows = Rows::with_columns(&L7_FLOW_LOG, rows, columns).unwrap();
    let permit = budget.acquire(rows.bytes()).await;
    Labeled { id: kit::id(seq), rows, maybe_duplicate: false, permit }
}

/// Alters the table so that it only accepts strings of up to 16 bytes.
async fn forbid_long_strings(store: &Store) {
    store
        .rows("ALTER TABLE flow_log.l7_flow_log MODIFY COLUMN request_resource FixedString(16)")
        .await
        .unwrap();
}

#[tokio::test]
async fn rejected_batch_does_not_affect_others_in_its_block() {
    const BATCHES: u64 = 40;
    const POISONOUS: [u64; 3] = [0, 17, 18];
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    forbid_long_strings(&store).await;
    let (report, mut outcomes) = kit::reports();
    // All batches go into one block.
    let hour = Duration::from_secs(3600);
    let config = Config { age_min: hour, age_max: hour, ..Config::default() };
    let writer = Writer::start(store.clone(), config, noop_before_insert(), report, || ()).await;
    let metrics = std::sync::Arc::clone(writer.handle().metrics());
    let budget = Budget::new(64 << 20);
    for seq in 0..BATCHES {
        let resource = if POISONOUS.contains(&seq) { LONG } else { "/cart" };
        writer.handle().write(requests(&budget, seq, seq as usize + 1, resource).await).await.unwrap();
    }
    writer.stop().await;
    let mut rejected = Vec::new();
    for _ in 0..BATCHES {
        match tokio::time::timeout(kit::TEST_TIMEOUT, outcomes.recv()).await.unwrap().unwrap() {
            Outcome::Committed(id) => assert!(!POISONOUS.contains(&id.seq), "{id:?}"),
            Outcome::Rejected(id, reason) => {
                assert!(reason.contains("FixedString"), "{reason}");
                rejected.push(id.seq);
            }
        }
    }
    rejected.sort_unstable();
    assert_eq!(rejected, POISONOUS);
    let expected: Vec<_> =
        (0..BATCHES).filter(|seq| !POISONOUS.contains(seq)).map(|seq| (seq, seq + 1)).collect();
    assert_eq!(kit::rows_per_batch(&store, &L7_FLOW_LOG).await.into_iter().collect::<Vec<_>>(), expected);
    let table = metaflow_schema::TABLES.iter().position(|table| table.name == L7_FLOW_LOG.name).unwrap();
    let lost = metrics.tables[table].rows_rejected.load(std::sync::atomic::Ordering::Relaxed);
    assert_eq!(lost, POISONOUS.iter().map(|seq| seq + 1).sum::<u64>());
    assert_eq!(budget.available(), budget.capacity());
    engine.stop().await;
}

#[tokio::test]
async fn query_is_canceled_when_its_caller_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let count = "SELECT count() FROM system.processes WHERE query LIKE 'SELECT sum(number)%'";
    let running = async |expected: &str| {
        until(count, async || store.rows(count).await.is_ok_and(|rows| rows[0][0] == expected)).await;
    };
    let endless = tokio::spawn({
        let store = store.clone();
        let settings = [("wait_end_of_query", "1".to_owned())];
        async move { store.query("SELECT sum(number) FROM numbers(1000000000000)", &settings, 1000).await }
    });
    running("1").await;
    endless.abort();
    running("0").await;
    engine.stop().await;
}
