//! The cases that only `./dev test all` runs.

use super::*;

#[tokio::test]
async fn a_rate_of_minutes_is_the_same_in_a_range_that_is_older_than_they_are() {
    const DAY: u32 = 86_400;
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // One request a second for 40 days, as one row a day.
    let insert = format!(
        "INSERT INTO flow_metrics.`application_map.1m` (time, server_key, client_key, observation_point, \
         request) SELECT toDateTime({NEW_YEAR} - (1 + number) * {DAY}), 1000, 5, 4, {DAY} FROM numbers(40)"
    );
    store.rows(&insert).await.unwrap();
    kit::roll_up(&store, NEW_YEAR).await;
    // The store's own clock is earlier, so it expires nothing.
    for (table, days) in [("flow_metrics.`application_map.1m`", 3), ("rollup.`application.1m`", 30)] {
        let sql = format!(
            "ALTER TABLE {table} DELETE WHERE time < {} SETTINGS mutations_sync = 1",
            NEW_YEAR - days * DAY
        );
        store.rows(&sql).await.unwrap();
    }
    let mut rates = vec![];
    for (table, start, end, filter) in [
        ("application", 38, 0, ""),
        ("application", 38, 0, "AND server_key > 0"),
        ("application", NEW_YEAR / DAY, 0, ""),
        ("application.1m", 38, 0, ""),
        ("application.1m", 38, 0, "AND server_key > 0"),
        ("application.1m", 38, 33, ""),
        ("application.1s", 38, 0, ""),
    ] {
        let query = format!(
            "SELECT round(Avg(request), 2) FROM {table} WHERE time >= now() - {} AND time < now() - {} \
             {filter}",
            start * DAY,
            end * DAY
        );
        rates.extend(store.rows(&kit::statement(&store, &query, NEW_YEAR).await.sql).await.unwrap().concat());
    }
    assert_eq!(rates, ["1"; 7]);
    for (filter, is_cut) in [("", false), ("WHERE server_key > 0", true)] {
        let query = format!("SELECT Sum(request) FROM application.1m {filter}");
        let freshness = kit::statement(&store, &query, NEW_YEAR).await.freshness;
        assert_eq!(freshness.warnings.iter().any(|it| it.contains("raw_minute_metrics")), is_cut, "{query}");
    }
    // Only rollups outlive the minutes.
    for (filter, expected) in
        [("", "minutes older than 30 days"), ("AND server_key > 0", "rows older than 3 days")]
    {
        let query =
            format!("SELECT Sum(request) FROM application.1m WHERE time >= now() - {} {filter}", 38 * DAY);
        let notes = kit::statement(&store, &query, NEW_YEAR).await.notes;
        assert!(matches!(&notes[..], [note] if note.starts_with(expected)), "{notes:?}");
    }
    engine.stop().await;
}
