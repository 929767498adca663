//! Shared test helpers: an embedded engine, numbered batches, and row counts of stored batches.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use metaflow_actors::{
    querier::{self, Querier, QueryBackend},
    runtime::{
        memory::Budget,
        rows::{BatchId, Labeled, Outcome, Report, Rows},
        supervisor::Supervisor,
    },
    store::{RollupJob, RollupRound, Store},
};
use metaflow_engine::supervisor::{Config, Engine, Limits, find_library};
use metaflow_query::{Compiled, Request, Statement, StoreView, compile_with, window_end};
use metaflow_schema::{ColumnData, Table, retention::Retention, tables::NETWORK_MAP_1S};
use metaflow_testkit::{binary, eventually};
use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::mpsc;

/// Long enough for a machine that is compiling at the same time.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// 2040-01-01 00:00 UTC, so that no table's TTL has expired.
pub(crate) const NEW_YEAR: u32 = 2_208_988_800;

pub(crate) fn config(dir: &Path) -> Config {
    let limits = Limits::new(1 << 30, 2);
    Config {
        limits,
        startup_timeout: TEST_TIMEOUT,
        ..Config::new(binary("metaflow"), find_library(None).unwrap(), dir.to_owned())
    }
}

pub(crate) async fn engine(dir: &Path) -> (Engine, Store) {
    let engine = Engine::start(config(dir)).await.unwrap();
    let store = Store::embedded(&engine, 1);
    store.migrate().await.unwrap();
    (engine, store)
}

/// Waits until the embedded engine is running and returns its PID.
pub(crate) async fn process(engine: &Engine) -> u32 {
    let mut process = engine.process();
    let id = process.wait_for(Option::is_some).await.unwrap();
    id.unwrap()
}

/// Sends a signal to one process.
pub(crate) fn signal(signal: Signal, process: u32) {
    let pid = Pid::from_raw(process.try_into().unwrap()).unwrap();
    kill_process(pid, signal).unwrap();
}

pub(crate) fn id(seq: u64) -> BatchId {
    BatchId { agent_id: 7, seq }
}

/// A batch with one row for each of these timestamps.
pub(crate) fn network(seq: u64, seconds: &[u32]) -> Rows {
    metric_rows(&NETWORK_MAP_1S, seq, seconds)
}

pub(crate) fn metric_rows(table: &'static Table, seq: u64, seconds: &[u32]) -> Rows {
    let rows = seconds.len();
    let columns = [
        ("time", ColumnData::U32(seconds.to_vec())),
        ("agent_id", ColumnData::U32(vec![7; rows])),
        ("batch_seq", ColumnData::U64(vec![seq; rows])),
    ];
    Rows::with_columns(table, rows, columns).unwrap()
}

pub(crate) async fn labeled(budget: &Budget, seq: u64, seconds: &[u32], maybe_duplicate: bool) -> Labeled {
    let rows = network(seq, seconds);
    let permit = budget.acquire(rows.bytes()).await;
    Labeled { id: id(seq), rows, maybe_duplicate, permit }
}

/// A callback for write outcomes, and a channel that receives them.
pub(crate) fn reports() -> (Report, mpsc::Receiver<Outcome>) {
    let (sender, receiver) = mpsc::channel(100_000);
    (Arc::new(move |outcome| sender.try_send(outcome).unwrap()), receiver)
}

/// Row count of each batch in a table, by sequence number.
pub(crate) async fn rows_per_batch(store: &Store, table: &Table) -> BTreeMap<u64, u64> {
    let sql =
        format!("SELECT batch_seq, count() FROM {}.`{}` GROUP BY batch_seq", table.database, table.name);
    let rows = eventually("the engine to respond", async || store.rows(&sql).await).await;
    rows.iter().map(|row| (row[0].parse().unwrap(), row[1].parse().unwrap())).collect()
}

/// Computes all minutes before `until`, decides on those that follow, and returns the last round.
pub(crate) async fn roll_up(store: &Store, until: u32) -> RollupRound {
    loop {
        let round = RollupJob::new(store.clone()).run(until).await.unwrap();
        if !round.has_backlog {
            store.decide_open_minutes(until).await.unwrap();
            return round;
        }
    }
}

pub(crate) async fn querier<S: QueryBackend>(store: S) -> (Supervisor, Querier<S>) {
    let config = querier::Config {
        running_max: 8,
        waiting_max: 64,
        timeout: TEST_TIMEOUT,
        memory_bytes: Some(1 << 30),
        retention: Retention::default(),
        cache_bytes: 64 << 20,
    };
    let supervisor = Supervisor::start().await.unwrap();
    let querier = Querier::start(&supervisor, store, config).await.unwrap();
    (supervisor, querier)
}

/// Compiles and runs a user query, and returns the sorted rows.
pub(crate) async fn query_result(store: &Store, query: &str) -> Vec<Vec<String>> {
    query_result_at(store, query, NEW_YEAR).await
}

pub(crate) async fn query_result_at(store: &Store, query: &str, now_seconds: u32) -> Vec<Vec<String>> {
    let sql = planned(store, query, now_seconds).await;
    let mut rows = store.rows(&sql).await.unwrap_or_else(|error| panic!("{query}: {error}"));
    rows.sort();
    rows
}

/// The statement that the querier would run for a query at this time.
pub(crate) async fn planned(store: &Store, query: &str, now_seconds: u32) -> String {
    statement(store, query, now_seconds).await.sql
}

pub(crate) async fn statement(store: &Store, query: &str, now_seconds: u32) -> Statement {
    compiled(query, now_seconds, view(store, now_seconds).await)
}

/// The view at this time, once the job has decided on the rows that a test has inserted behind its back.
pub(crate) async fn view(store: &Store, now_seconds: u32) -> StoreView {
    store.decide_open_minutes(window_end(now_seconds)).await.unwrap();
    store.refresh_view().await
}

pub(crate) fn compiled(query: &str, now_seconds: u32, view: StoreView) -> Statement {
    let request = Request { database: None, now_seconds, timezone: None, is_distributed: false };
    match compile_with(query, &request, view).unwrap_or_else(|error| panic!("{query}: {error}")) {
        Compiled::Select(statement) | Compiled::Catalog { more: Some(statement), .. } => statement,
        Compiled::Catalog { .. } => panic!("{query} does not read the store"),
    }
}

/// The rows that all statements have read so far.
pub(crate) async fn rows_read(store: &Store) -> u64 {
    let sql = "SELECT sum(value) FROM system.events WHERE event = 'SelectedRows'";
    store.rows(sql).await.unwrap()[0][0].parse().unwrap()
}
