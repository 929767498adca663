//! A tail gets each row once, whatever its times, or counts it as skipped.

use metaflow_actors::querier::tail::{TailQuery, poll_sql};
use metaflow_actors::runtime::memory::Permit;
use metaflow_actors::runtime::rows::Labeled;
use metaflow_actors::store::Store;
use metaflow_actors::writer::{Config, Writer, noop_before_insert};
use metaflow_schema::{
    ColumnData, Rows, Table,
    tables::{LOGS, SPANS},
};
use serde_json::json;

use crate::kit::{self, NEW_YEAR};

const NOW_MS: u64 = NEW_YEAR as u64 * 1_000;

/// Stores a batch whose rows have been in a spool for a day.
async fn write(store: &Store, table: &'static Table, seq: u64, count: usize, clock_ms: fn() -> u64) {
    let columns = [
        ("time", ColumnData::I64(vec![i64::from(NEW_YEAR - 86_400) * 1_000_000_000 + 500_000_000; count])),
        ("batch_seq", ColumnData::U64(vec![seq; count])),
    ];
    let rows = Rows::with_columns(table, count, columns).unwrap();
    let (report, _outcomes) = kit::reports();
    let config = Config { clock_ms, ..Config::default() };
    let writer = Writer::start(store.clone(), config, noop_before_insert(), report, || ()).await;
    let batch = Labeled { id: kit::id(seq), rows, maybe_duplicate: false, permit: Permit::default() };
    writer.handle().write(batch).await.unwrap();
    writer.stop().await;
}

#[tokio::test]
async fn late_rows_and_slow_inserts_are_followed_and_skipped_rows_are_counted() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let (_supervisor, querier) = kit::querier(store.clone()).await;
    for table in [&LOGS, &SPANS] {
        let sql = format!("SELECT batch_seq FROM {} WHERE batch_seq != 9 ORDER BY 1 LIMIT 3", table.name);
        let mut request = TailQuery { table, sql, cursor: None };
        let mut poll = async || {
            let response = poll_sql(&querier, &request, NOW_MS).await.unwrap();
            request.cursor = Some(response.cursor);
            json!([response.rows, response.skipped])
        };
        write(&store, table, 1, 1, || NOW_MS - 3_600_000).await;
        write(&store, table, 2, 1, || NOW_MS).await;
        assert_eq!(poll().await, json!([[[1], [2]], 0]));
        // It began before the one that has been read.
        write(&store, table, 3, 1, || NOW_MS - 100_000).await;
        assert_eq!(poll().await, json!([[[3]], 0]));
        write(&store, table, 4, 10, || NOW_MS).await;
        write(&store, table, 9, 5, || NOW_MS).await;
        assert_eq!(poll().await, json!([[[4], [4], [4]], 7]));
        assert_eq!(poll().await, json!([[], 0]));
    }
    for sql in ["SELECT count() FROM logs", "SELECT time FROM spans", "SHOW TABLES"] {
        let request = TailQuery { table: &LOGS, sql: sql.to_owned(), cursor: None };
        let error = poll_sql(&querier, &request, NOW_MS).await.unwrap_err();
        assert!(error.to_string().contains("expected a SELECT from logs"), "{sql}: {error}");
    }
    engine.stop().await;
}
