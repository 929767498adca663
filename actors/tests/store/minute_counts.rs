//! Counts of log records and spans, and their exceptions, on the real engine: what they return and read.

use metaflow_actors::store::Store;
use metaflow_schema::enums::Kind;

use crate::kit::{self, NEW_YEAR};

const ROWS: u64 = 180_000;
const START: u32 = NEW_YEAR - 3_600;

/// An hour of three services, and of two addresses without one. Every 1,000th row has an exception.
async fn insert(store: &Store, table: &str, columns: &str, values: &str) {
    let [process, ip] = [Kind::Process, Kind::Ip].map(|kind| kind as u8);
    let names = format!("INSERT INTO flow_tag.dictionary SELECT {process}, number, concat('web', number), 0");
    store.rows(&format!("{names} FROM numbers(1, 3)")).await.unwrap();
    let sql = format!(
        "INSERT INTO telemetry.{table} (time, auto_service_type, auto_service_id, ip, exception_group, \
         {columns}) WITH intHash32(number) % 4 AS service \
         SELECT fromUnixTimestamp64Milli(toInt64({START} * 1000 + number * 20)), \
         if(service = 0, {ip}, {process}), service, concat('::', 1 + number % 2), \
         if(number % 1000 = 0, 'a', ''), {values} FROM numbers({ROWS})"
    );
    store.rows(&sql).await.unwrap();
}

async fn run(store: &Store, query: &str) -> (Vec<Vec<String>>, u64) {
    let sql = kit::planned(store, query, NEW_YEAR).await;
    let before = kit::rows_read(store).await;
    let mut rows = store.rows(&sql).await.unwrap_or_else(|error| panic!("{query}: {error}"));
    rows.sort();
    (rows, kit::rows_read(store).await - before)
}

/// Checks that a query returns what single rows yield, and returns the number of rows that it read.
async fn compare(store: &Store, query: &str) -> u64 {
    let (rows, read) = run(store, query).await;
    assert!(!rows.is_empty(), "{query}");
    assert_eq!(rows, run(store, &query.replace("WHERE", "WHERE pid = 0 AND")).await.0, "{query}");
    read
}

async fn check(store: &Store, table: &str, key: &str) {
    let cheap = [
        format!("SELECT time(time, 300) AS t, {key} AS k, count() FROM {table} WHERE RANGE GROUP BY t, k"),
        format!("SELECT auto_service, countIf({key} > 1) FROM {table} WHERE RANGE GROUP BY auto_service"),
        format!("SHOW TAG auto_service VALUES FROM {table} WHERE RANGE"),
        format!("SELECT count() FROM {table} WHERE RANGE AND auto_service LIKE 'web%'"),
        format!("SELECT count() FROM {table} WHERE RANGE AND auto_service = 'none'"),
        format!("SELECT count() FROM {table} WHERE RANGE AND exception_group != ''"),
    ];
    let others = [
        format!("SELECT time(time, 90) AS t, count() FROM {table} WHERE RANGE GROUP BY t"),
        format!("SELECT arrayJoin([1, 2]) AS x, count() FROM {table} WHERE RANGE AND x = 1 GROUP BY x"),
        format!("SELECT ip, count() FROM {table} WHERE RANGE GROUP BY ip"),
        format!("SELECT countIf(time > {}) FROM {table} WHERE RANGE", START + 90),
        format!("SELECT count(), max(time) FROM {table} WHERE RANGE"),
        format!("SELECT count() FROM {table} WHERE RANGE AND auto_service = '::2'"),
    ];
    for query in &cheap {
        let read = compare(store, &query.replace("RANGE", &format!("time >= {}", START + 60))).await;
        assert!(read < ROWS / 8, "{query} read {read} rows");
    }
    let range = format!("time > {} AND time <= {}", START + 7, START + 3_000);
    for query in cheap.iter().chain(&others) {
        compare(store, &query.replace("RANGE", &range)).await;
    }
    let total = format!("SELECT count() FROM {table} WHERE {range}");
    assert_eq!(run(store, &total).await.0, [[(2_993 * 50).to_string()]]);
    let delete = format!("ALTER TABLE telemetry.{table} DELETE WHERE ip = '::1' SETTINGS mutations_sync = 1");
    store.rows(&delete).await.unwrap();
    assert_eq!(run(store, &total).await.0, [[(2_993 * 25).to_string()]]);
    // As after a migration, a part lacks the projection.
    let clear = "CLEAR PROJECTION minute_counts SETTINGS mutations_sync = 1";
    let copy =
        format!("INSERT INTO telemetry.{table} SELECT * FROM telemetry.{table} ORDER BY time LIMIT 500");
    store.rows(&format!("ALTER TABLE telemetry.{table} {clear}")).await.unwrap();
    store.rows(&copy).await.unwrap();
    compare(store, &cheap[0].replace("RANGE", "time > 0")).await;
}

#[tokio::test]
async fn log_records_are_counted_without_reading_them() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    insert(&store, "logs", "level", "number % 3").await;
    check(&store, "logs", "level").await;
    engine.stop().await;
}

#[tokio::test]
async fn spans_are_counted_without_reading_them() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    insert(&store, "spans", "duration_ns", "number % 97 * 700").await;
    check(&store, "spans", "roundDown(duration_bucket, [0, 1, 10, 32])").await;
    engine.stop().await;
}

#[tokio::test]
async fn streams_are_listed_without_reading_their_lines() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let labels = "map('app', toString(number % 7), if(number = 5, 'rare', 'job'), 'a')";
    insert(&store, "logs", "labels", labels).await;
    for query in [
        "SELECT label.app, count() FROM logs WHERE RANGE GROUP BY label.app",
        "SELECT label.app FROM logs WHERE RANGE AND label.rare = 'a' GROUP BY label.app",
        "SELECT label FROM logs WHERE RANGE AND exist(label.job) GROUP BY label",
    ] {
        let read = compare(&store, &query.replace("RANGE", &format!("time >= {START}"))).await;
        assert!(read < ROWS / 100, "{query} read {read} rows");
        compare(&store, &query.replace("RANGE", &format!("time > {}", START - 90))).await;
        compare(&store, &query.replace("RANGE", &format!("time < {}", START + 1))).await;
    }
    engine.stop().await;
}
