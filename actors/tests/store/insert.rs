//! Tests with one embedded engine and no faults: inserts into every table, deduplication, migrations, users
//! and restarts.

use bytes::Bytes;
use metaflow_actors::store::{Error, FenceCondition, Insert, Migration, Store, fence};
use metaflow_engine::supervisor::{Config, Engine, Limits};
use metaflow_schema::{
    Rows, TABLES,
    tables::{L7_FLOW_LOG, LOGS, NETWORK_MAP_1S, SPANS},
};

use crate::kit::{self, NEW_YEAR};

/// A Native block with one row of zeros and empty strings, built from the table declaration alone.
fn zeros(table: &'static metaflow_schema::Table) -> Bytes {
    Rows::with_columns(table, 1, []).unwrap().encode_native().into()
}

fn insert(store: &Store, table: &'static metaflow_schema::Table, block: Bytes, token: &str) -> Insert {
    Insert {
        table,
        block,
        token: token.to_owned(),
        fence: FenceCondition::Unfenced,
        pushes: None,
        query_id: store.query_id(),
    }
}

async fn count(store: &Store, sql: &str) -> u64 {
    store.rows(sql).await.unwrap()[0][0].parse().unwrap()
}

/// A backlog is inserted in full blocks, and a block that fails is sent again as it is.
#[tokio::test]
async fn the_smallest_engine_takes_full_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let limits = Limits::new(Limits::MEMORY_BYTES_MIN, 2);
    let engine = Engine::start(Config { limits, ..kit::config(dir.path()) }).await.unwrap();
    let store = Store::embedded(&engine, 1);
    store.migrate().await.unwrap();
    store.rows("SYSTEM STOP MERGES").await.unwrap();
    let rows = metaflow_actors::writer::Config::default().rows_max;
    for table in [&L7_FLOW_LOG, &NETWORK_MAP_1S, &LOGS, &SPANS] {
        let block = Rows::with_columns(table, rows, []).unwrap().encode_native().into();
        let result = store.insert(&insert(&store, table, block, "a")).await;
        assert!(result.is_ok(), "{}: {result:?}", table.name);
    }
    engine.stop().await;
}

#[tokio::test]
async fn inserts_into_every_table_are_deduplicated_by_token() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    assert_eq!(store.migrate().await.unwrap(), Default::default(), "a second migration finds nothing to do");
    // Otherwise the TTL would immediately drop rows dated 1970.
    store.rows("SYSTEM STOP MERGES").await.unwrap();
    for table in TABLES {
        for token in ["a", "a", "b"] {
            store.insert(&insert(&store, table, zeros(table), token)).await.unwrap();
        }
        let parts = format!(
            "SELECT sum(rows) FROM system.parts WHERE active AND database = '{}' AND table = '{}'",
            table.database, table.name
        );
        assert_eq!(count(&store, &parts).await, 2, "{}", table.name);
    }
    engine.stop().await;
}

#[tokio::test]
async fn large_block_is_one_part_and_its_batches_can_be_looked_up() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let rows = kit::network(5, &vec![NEW_YEAR; 100_000]);
    let block = Bytes::from(rows.encode_native());
    store.rows("SYSTEM STOP MERGES").await.unwrap();
    store.insert(&insert(&store, &NETWORK_MAP_1S, block, "x")).await.unwrap();
    let parts = "SELECT count() FROM system.parts WHERE active AND table = 'network_map.1s'";
    assert_eq!(count(&store, parts).await, 1);

    let ids: Vec<_> = (0..10_000).map(kit::id).collect();
    let hour = NEW_YEAR / 3600;
    let stored = fence::stored_batches(&store, &NETWORK_MAP_1S, hour, &ids).await.unwrap();
    assert_eq!(stored.into_iter().collect::<Vec<_>>(), [kit::id(5)]);
    assert!(fence::stored_batches(&store, &NETWORK_MAP_1S, hour + 1, &ids).await.unwrap().is_empty());
    engine.stop().await;
}

#[tokio::test]
async fn errors_are_classified_by_cause() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let torn = zeros(&NETWORK_MAP_1S).slice(..40);
    let refused = store.insert(&insert(&store, &NETWORK_MAP_1S, torn, "t")).await;
    assert!(matches!(refused, Err(Error::Refused { .. })), "{refused:?}");
    let two_partitions = kit::network(1, &[NEW_YEAR, NEW_YEAR + 3600]).encode_native();
    let split = store.insert(&insert(&store, &NETWORK_MAP_1S, two_partitions.into(), "p")).await;
    assert!(matches!(split, Err(Error::Transient { code: 252, .. })), "{split:?}");
    let large = store.query("SELECT number FROM numbers(1000000)", &[], 1000).await;
    assert!(matches!(large, Err(Error::TooLarge(1000))), "{large:?}");
    let write = store.query("TRUNCATE TABLE flow_metrics.`network_map.1s`", &[], 1000).await;
    assert!(matches!(write, Err(Error::Transient { code: 497, .. })), "{write:?}");
    let file = store.rows("SELECT * FROM file('/etc/passwd', 'LineAsString')").await;
    assert!(matches!(file, Err(Error::Transient { code: 497, .. })), "{file:?}");
    engine.stop().await;
}

#[tokio::test]
async fn columns_and_indexes_of_a_newer_release_are_added() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    store.rows("ALTER TABLE flow_metrics.`network_map.1s` DROP COLUMN packet_tx").await.unwrap();
    store.rows("ALTER TABLE flow_metrics.`network_map.1s` MODIFY COLUMN packet_rx UInt32").await.unwrap();
    let parts = ["INDEX by_trace_id", "PROJECTION trace_keys"];
    for part in parts {
        store.rows(&format!("ALTER TABLE flow_log.l7_flow_log DROP {part}")).await.unwrap();
    }
    let migration = store.migrate().await.unwrap();
    let definition = store.rows("SHOW CREATE TABLE flow_log.l7_flow_log").await.unwrap().concat().concat();
    assert!(parts.iter().all(|part| definition.contains(part)), "{definition}");
    assert_eq!(migration.added, ["flow_metrics.network_map.1s.packet_tx"]);
    assert_eq!(migration.mismatched.len(), 1, "{migration:?}");
    engine.stop().await;
}

#[tokio::test]
async fn migrating_a_current_schema_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let sql = format!("INSERT INTO flow_log.l7_flow_log (time) VALUES (toDateTime({NEW_YEAR}))");
    store.rows(&sql).await.unwrap();
    assert_eq!(store.migrate().await.unwrap(), Migration::default());
    let mutations = store.rows("SELECT command FROM system.mutations").await.unwrap();
    assert!(mutations.is_empty(), "{mutations:?}");
    engine.stop().await;
}

#[tokio::test]
async fn data_and_names_survive_a_restart_and_a_second_engine_waits_its_turn() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let block = kit::network(3, &[NEW_YEAR]).encode_native();
    store.insert(&insert(&store, &NETWORK_MAP_1S, block.into(), "x")).await.unwrap();
    store.rows("INSERT INTO flow_tag.dictionary VALUES (1, 2, 'web', 0)").await.unwrap();

    let mut impatient = kit::config(dir.path());
    impatient.startup_timeout = std::time::Duration::from_millis(500);
    let refused = Engine::start(impatient).await.unwrap_err().to_string();
    assert!(refused.contains("another engine is using"), "{refused}");

    let waiting = tokio::spawn(Engine::start(kit::config(dir.path())));
    engine.stop().await;
    let engine = waiting.await.unwrap().unwrap();
    let store = Store::embedded(&engine, 1);
    store.migrate().await.unwrap();
    assert_eq!(kit::rows_per_batch(&store, &NETWORK_MAP_1S).await.into_iter().collect::<Vec<_>>(), [(3, 1)]);
    let name = store.rows("SELECT dictGet('flow_tag.names', 'name', (1, 2))").await.unwrap();
    assert_eq!(name, [["web"]]);
    engine.stop().await;
}

#[tokio::test]
async fn missing_library_error_explains_how_to_install_it() {
    let error = metaflow_engine::supervisor::find_library(Some("/nowhere/libchdb.so".as_ref()));
    assert!(error.unwrap_err().to_string().contains("./dev engine"));
}
