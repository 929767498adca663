//! Retention applies to rows that are already stored, and IDs follow it.

use metaflow_actors::store::{
    Store, StoredPartition, resources,
    retention::{apply_retention, forget_absent_nodes, inherit_retention},
    space,
};
use metaflow_counting::view::Progress;
use metaflow_schema::{
    epochs,
    retention::{Retention, Signal},
    tables::{LOGS, NETWORK_MAP_1M, NETWORK_MAP_1S, rollup::NETWORK_1H},
};
use metaflow_testkit::until;

use crate::kit::{self, NEW_YEAR};

async fn cell(store: &Store, sql: &str) -> String {
    store.rows(sql).await.unwrap_or_else(|error| panic!("{sql}: {error}")).concat().join(" ")
}

#[tokio::test]
async fn the_longest_setting_applies_to_existing_rows_and_to_their_ids() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let logs = |days| Retention::default().with(Signal::Logs, days);
    cell(&store, "INSERT INTO telemetry.logs (time, body) VALUES (now() - 5 * 86400, 'old'), (now(), 'new')")
        .await;
    let days_of_parts = "SELECT DISTINCT round((toUInt32(delete_ttl_info_max) - toUInt32(max_time)) / 86400) \
                         FROM system.parts WHERE active AND table = 'logs'";
    let expect = async |sql: &str, expected: &str| {
        until(sql, async || cell(&store, sql).await == expected).await;
    };

    assert_eq!(apply_retention(&store, 1, logs(500)).await.unwrap(), Default::default());
    expect(days_of_parts, "500").await;
    // A node with a shorter setting changes nothing, however often it tries.
    let mutations = "SELECT count() FROM system.mutations";
    let before = cell(&store, mutations).await;
    for _ in 0..2 {
        assert_eq!(apply_retention(&store, 2, logs(2)).await.unwrap().overridden, [(Signal::Logs, 500, 1)]);
        forget_absent_nodes(&store).await.unwrap();
        apply_retention(&store, 1, logs(500)).await.unwrap();
    }
    assert_eq!(cell(&store, mutations).await, before);

    let epoch = epochs::epoch_of(store.seconds().await.unwrap());
    let names = [10, 45, 52, 53].map(|age| format!("(13, {age}, 'p{age}', {})", epoch - age));
    cell(&store, &format!("INSERT INTO flow_tag.dictionary VALUES {}", names.join(","))).await;
    let collect = async || {
        resources::delete_expired(&store, epoch, 0).await.unwrap();
        cell(&store, "SELECT id FROM flow_tag.dictionary ORDER BY id").await
    };
    assert_eq!(collect().await, "10 45 52");

    // The first node is gone.
    cell(&store, "ALTER TABLE flow_tag.retention DELETE WHERE node = 1 SETTINGS mutations_sync = 1").await;
    cell(&store, "INSERT INTO flow_tag.retention VALUES (1, 'logs', 500, 1000)").await;
    assert_eq!(apply_retention(&store, 2, logs(2)).await.unwrap().overridden.len(), 1);
    forget_absent_nodes(&store).await.unwrap();
    assert_eq!(apply_retention(&store, 2, logs(2)).await.unwrap(), Default::default());
    expect("SELECT body FROM telemetry.logs", "new").await;

    // Rows that an operator's TTL keeps for longer than any setting also keep their IDs.
    cell(&store, "ALTER TABLE event.file_event MODIFY TTL toDateTime(time) + INTERVAL 2 YEAR").await;
    cell(&store, "INSERT INTO event.file_event (time) VALUES (now() - 440 * 86400)").await;
    assert_eq!(apply_retention(&store, 2, logs(2)).await.unwrap().custom, ["file_event"]);
    assert_eq!(collect().await, "10 45");
    engine.stop().await;
}

#[tokio::test]
async fn minutes_serve_a_range_whose_seconds_a_full_disk_has_cost() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let start = NEW_YEAR - 7_200;
    let query = format!("SELECT Sum(byte) FROM network WHERE time >= {start} AND time < {}", start + 90);
    let reads_seconds = async || kit::planned(&store, &query, NEW_YEAR).await.contains("network_map.1s");
    assert!(reads_seconds().await);
    space::drop_partition(&store, &StoredPartition { table: &NETWORK_MAP_1S, start, rows: 0, bytes: 0 })
        .await
        .unwrap();
    assert!(!reads_seconds().await);
    engine.stop().await;
}

#[tokio::test]
async fn queries_warn_of_the_rows_that_a_full_disk_has_cost() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let (recent, old) = (NEW_YEAR - 2 * 86_400, NEW_YEAR - 20 * 86_400);
    for (table, start) in [(&LOGS, recent), (&NETWORK_MAP_1M, recent), (&NETWORK_1H, old)] {
        space::drop_partition(&store, &StoredPartition { table, start, rows: 0, bytes: 0 }).await.unwrap();
    }
    let progress = Progress { minutes_until: NEW_YEAR, hours_until: NEW_YEAR, ..Progress::default() };
    let hour = |start: u32| format!("time >= {start} AND time < {}", start + 3_600);
    for (query, warns) in [
        (format!("SELECT count() FROM logs WHERE time >= {recent}"), true),
        (format!("SELECT body FROM logs WHERE time < {recent}"), true),
        (format!("SELECT count() FROM logs WHERE time >= {}", recent + 3_600), false),
        ("SELECT count() FROM logs WHERE time >= 0 AND time <= now()".to_owned(), false),
        (format!("SELECT count() FROM spans WHERE time >= {recent}"), false),
        (format!("SELECT Sum(byte) FROM network_map WHERE {} GROUP BY host_0", hour(recent)), true),
        (format!("SELECT Sum(byte) FROM network WHERE {}", hour(old)), true),
        // Other rollups are still there.
        (format!("SELECT Sum(byte) FROM network WHERE {}", hour(recent)), false),
        (format!("SELECT Sum(byte) FROM network WHERE {} GROUP BY time(time, 60)", hour(old)), false),
        (format!("SELECT Sum(request) FROM application WHERE {}", hour(old)), false),
    ] {
        let view = metaflow_query::StoreView { rollups: Some(progress), ..store.known_view() };
        let notes = kit::compiled(&query, NEW_YEAR, view).notes.concat();
        assert_eq!(notes.contains("dropped to free disk space"), warns, "{query}: {notes}");
    }
    engine.stop().await;
}

#[tokio::test]
async fn a_store_of_an_earlier_release_keeps_its_raw_minutes_until_a_setting_shortens_them() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let raw = Signal::RawMinuteMetrics;
    let inherited = async |own: Retention| inherit_retention(&store, own, &[raw]).await.unwrap().days(raw);
    assert_eq!(inherited(Retention::default()).await, 3);
    store.rows("INSERT INTO flow_tag.retention VALUES (1, 'minute_metrics', 30, 1)").await.unwrap();
    assert_eq!(inherited(Retention::default()).await, 30);
    assert_eq!(inherited(Retention::default().with(Signal::MinuteMetrics, 7)).await, 7);
    let applied = apply_retention(&store, 2, Retention::default()).await.unwrap();
    assert_eq!(applied.overridden, [(raw, 30, 1)]);
    assert_eq!(apply_retention(&store, 1, Retention::default()).await.unwrap().overridden, []);
    engine.stop().await;
}
