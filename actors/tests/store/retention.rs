//! Retention applies to rows that are already stored, and IDs and rollups follow it.

use metaflow_actors::store::{RollupProgress, Store};
use metaflow_schema::{
    epochs,
    retention::{Retention, Signal},
};
use metaflow_testkit::until;

use crate::kit::{self, NEW_YEAR, query_result};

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

    assert_eq!(store.apply_retention(1, logs(500)).await.unwrap(), Default::default());
    expect(days_of_parts, "500").await;
    // A node with a shorter setting changes nothing, however often it tries.
    let mutations = "SELECT count() FROM system.mutations";
    let before = cell(&store, mutations).await;
    for _ in 0..2 {
        assert_eq!(store.apply_retention(2, logs(2)).await.unwrap().overridden, [(Signal::Logs, 500, 1)]);
        store.forget_absent_nodes().await.unwrap();
        store.apply_retention(1, logs(500)).await.unwrap();
    }
    assert_eq!(cell(&store, mutations).await, before);

    let epoch = epochs::epoch_of(store.seconds().await.unwrap());
    let names = [10, 45, 52, 53].map(|age| format!("(13, {age}, 'p{age}', {})", epoch - age));
    cell(&store, &format!("INSERT INTO flow_tag.dictionary VALUES {}", names.join(","))).await;
    let collect = async || {
        store.delete_expired(epoch, 0).await.unwrap();
        cell(&store, "SELECT id FROM flow_tag.dictionary ORDER BY id").await
    };
    assert_eq!(collect().await, "10 45 52");

    // The first node is gone.
    cell(&store, "ALTER TABLE flow_tag.retention DELETE WHERE node = 1 SETTINGS mutations_sync = 1").await;
    cell(&store, "INSERT INTO flow_tag.retention VALUES (1, 'logs', 500, 1000)").await;
    assert_eq!(store.apply_retention(2, logs(2)).await.unwrap().overridden.len(), 1);
    store.forget_absent_nodes().await.unwrap();
    assert_eq!(store.apply_retention(2, logs(2)).await.unwrap(), Default::default());
    expect("SELECT body FROM telemetry.logs", "new").await;

    // Rows that an operator's TTL keeps for longer than any setting also keep their IDs.
    cell(&store, "ALTER TABLE event.file_event MODIFY TTL toDateTime(time) + INTERVAL 2 YEAR").await;
    cell(&store, "INSERT INTO event.file_event (time) VALUES (now() - 440 * 86400)").await;
    assert_eq!(store.apply_retention(2, logs(2)).await.unwrap().custom, ["file_event"]);
    assert_eq!(collect().await, "10 45");
    engine.stop().await;
}

#[tokio::test]
async fn rollups_count_resent_spans_once() {
    const START: u32 = NEW_YEAR - 40 * 86_400;
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // The sender, the batch and the checksum. Only the first two rows are known to have the same spans.
    let span = metaflow_schema::enums::ObservationPoint::ServerApp as u8;
    let rows = ["1, 1, 7", "2, 1, 7", "2, 2, 8", "2, 3, 0", "2, 4, 0"];
    let rows = rows.map(|row| format!("({START}, {span}, 5, '535', {row})"));
    let columns = "time, observation_point, request, rrt_histogram, agent_id, batch_seq, request_checksum";
    let values = rows.join(", ");
    cell(&store, &format!("INSERT INTO flow_metrics.`application_map.1m` ({columns}) VALUES {values}")).await;
    let mut progress = RollupProgress::default();
    assert_eq!(store.roll_up(&mut progress).await.unwrap(), 1);
    assert_eq!(store.roll_up(&mut progress).await.unwrap(), 0);
    let rows = "SELECT sum(request), min(rrt_histogram) FROM flow_metrics.`application_map.1h`";
    assert_eq!(cell(&store, rows).await, "20 1535");
    engine.stop().await;
}

#[tokio::test]
async fn rollups_match_the_minutes_take_in_late_rows_and_outlive_their_source() {
    const START: u32 = NEW_YEAR - 40 * 86_400;
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // Three hours around midnight. One row in three has no histogram.
    let insert = async |endpoint: u32| {
        let sql = format!(
            "INSERT INTO flow_metrics.`application_map.1m` (time, observation_point, endpoint_id, request, \
             rrt_sum, rrt_count, rrt_max, rrt_histogram) SELECT {START} - 3600 + number * 60, 2, {endpoint}, \
             100, 190000, 100, 1000000 + number, ['9835,271', '10035', ''][number % 3 + 1] \
             FROM (SELECT arrayJoin(range(180)) AS number)"
        );
        cell(&store, &sql).await;
    };
    let figures = async |table: &str| {
        let columns = "Sum(request), Avg(rrt), Max(rrt), Percentile(rrt, 99.9)";
        let range = format!("time >= {} AND time < {}", START - 3_600, START + 7_200);
        query_result(
            &store,
            &format!("SELECT time(time, 3600) AS t, {columns} FROM {table} WHERE {range} GROUP BY t"),
        )
        .await
    };
    let mut progress = RollupProgress::default();
    for endpoint in [1, 2] {
        insert(endpoint).await;
        assert_eq!(store.roll_up(&mut progress).await.unwrap(), 3);
        assert_eq!(store.roll_up(&mut progress).await.unwrap(), 0);
        assert_eq!(figures("application.1h").await, figures("application.1m").await);
    }
    let rows = "SELECT count(), any(rrt_histogram) FROM flow_metrics.`application_map.1h`";
    assert_eq!(cell(&store, rows).await, "6 596035,4071");

    // A late row changes one hour, even if two nodes notice it at once.
    let late = format!("(time, observation_point, request) VALUES ({START}, 2, 7)");
    cell(&store, &format!("INSERT INTO flow_metrics.`application_map.1m` {late}")).await;
    let (other, mut other_progress) = (Store::embedded(&engine, 2), RollupProgress::default());
    let (one, two) = tokio::join!(store.roll_up(&mut progress), other.roll_up(&mut other_progress));
    assert!(matches!(one.unwrap() + two.unwrap(), 1 | 2));
    let expected = figures("application.1m").await;
    assert_eq!(expected.iter().map(|row| row[1].as_str()).collect::<Vec<_>>(), ["12000", "12007", "12000"]);

    cell(&store, "TRUNCATE TABLE flow_metrics.`application_map.1m`").await;
    cell(&store, &format!("INSERT INTO flow_metrics.`application_map.1m` {late}")).await;
    assert_eq!(store.roll_up(&mut progress).await.unwrap(), 0);
    assert_eq!(figures("application").await, expected, "a range this old is served by the rollup");
    let expiry = "SELECT DISTINCT intDiv(toUInt32(delete_ttl_info_max) - toUInt32(max_time), 86400) \
                  FROM system.parts WHERE active AND rows > 0 AND table = 'application_map.1h'";
    assert_eq!(cell(&store, expiry).await, "365");
    assert_eq!(cell(&store, "SELECT count() FROM system.tables WHERE name LIKE 'rollup%'").await, "0");
    engine.stop().await;
}
