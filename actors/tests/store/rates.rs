//! A rate over a whole range is per second of the time that can have rows.

mod slow;

use metaflow_actors::{querier::pages::top, store::Store};
use metaflow_api::query::TopRequest;
use metaflow_counting::view::Progress;
use metaflow_query::StoreView;

use crate::kit::{self, NEW_YEAR};

/// The agents started here, 10 minutes and 30 seconds ago.
const START: u32 = NEW_YEAR - 630;

#[tokio::test]
async fn a_rate_leaves_out_the_time_before_the_first_data() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // Port 1 has ten requests a second, and port 2 only has 63 in the last one.
    for (table, time) in [("1s", "second"), ("1m", "intDiv(second, 60) * 60")] {
        let insert = format!(
            "INSERT INTO flow_metrics.`application_map.{table}` (time, start_second, server_port, \
             server_key, client_key, observation_point, request) SELECT toDateTime({time}), second - {time}, \
             port, 1000 * port, 5, 4, [10, 63][port] FROM (SELECT {START} + least(number, 629) AS second, \
             1 + intDiv(number, 630) AS port FROM numbers(631))"
        );
        store.rows(&insert).await.unwrap();
    }
    // No minute has closed yet, or the range starts within the first one.
    let (_supervisor, querier) = kit::querier(store.clone()).await;
    for (seconds, now, covered) in [(600, START + 27, 20), (60, START + 47, 40)] {
        store.refresh_view().await;
        let top = Box::pin(top::read(&querier, &TopRequest { seconds, until: None }, now)).await.unwrap();
        assert_eq!((top.seconds, top.services[0].requests), (covered, 10 * u64::from(covered)));
        let query = format!("SELECT Avg(request) FROM application WHERE time > now() - {seconds}");
        assert_eq!(kit::query_result_at(&store, &query, now).await, [["10"]]);
    }
    kit::roll_up(&store, NEW_YEAR).await;
    let since = "rates are per second since 2039-12-31 23:49:30 UTC, when the data starts";
    for (seconds, port, expected, notes) in [
        (900, 1, "10", &[since][..]),
        (86_400, 1, "10", &[since]),
        (900, 2, "0.1", &[since]),
        (360, 2, "0.175", &[]),
    ] {
        let query = format!(
            "SELECT Avg(request) FROM application WHERE time >= now() - {seconds} AND time < now() \
             AND server_port = {port}"
        );
        let statement = kit::statement(&store, &query, NEW_YEAR).await;
        assert_eq!(store.rows(&statement.sql).await.unwrap(), [[expected]], "{query}");
        assert_eq!(statement.notes, notes, "{query}");
    }
    let by_hour = "SELECT time(time, 3600) AS t, Avg(request) FROM application WHERE time >= now() - 86400 \
                   AND server_port = 1 GROUP BY t";
    assert_eq!(kit::query_result(&store, by_hour).await, [[(NEW_YEAR - 3_600).to_string(), "10".to_owned()]]);
    let by_row = "SELECT DISTINCT r FROM (SELECT time, Avg(request) AS r FROM application.1m WHERE time >= \
                  now() - 360 AND server_port = 1 GROUP BY time)";
    assert_eq!(kit::query_result(&store, by_row).await, [["10"]]);
    let top =
        Box::pin(top::read(&querier, &TopRequest { seconds: 900, until: Some(NEW_YEAR - 1) }, NEW_YEAR + 60))
            .await
            .unwrap();
    assert_eq!((top.seconds, top.services[0].requests), (630, 6_363));
    // Late rows elsewhere in the range do not change its start.
    let view = kit::view(&store, NEW_YEAR).await;
    let rollups = view.rollups.map(|progress| Progress { late_since: Some(NEW_YEAR - 120), ..progress });
    let query = "SELECT Avg(request) FROM application WHERE time >= now() - 900";
    assert_eq!(kit::compiled(query, NEW_YEAR, StoreView { rollups, ..view }).notes, [since]);
    engine.stop().await;
}

/// Ten requests a second until ten seconds before the new year. Three are pending when the open minute
/// starts.
async fn insert_steady(store: &Store) {
    for (table, time) in [("1s", "second"), ("1m", "intDiv(second, 60) * 60")] {
        let insert = format!(
            "INSERT INTO flow_metrics.`application_map.{table}` (time, start_second, server_key, client_key, \
             observation_point, auto_service_type_0, ip_0, request, pending) SELECT toDateTime({time}), \
             second - {time}, 1000, 5, 4, 255, toIPv6('10.0.0.1'), 10, 3 * (second = {NEW_YEAR} - 60) \
             FROM (SELECT {NEW_YEAR} - 180 + number AS second FROM numbers(170))"
        );
        store.rows(&insert).await.unwrap();
    }
    kit::roll_up(store, NEW_YEAR - 60).await;
}

#[tokio::test]
async fn a_steady_rate_is_the_same_up_to_now_and_in_the_first_and_the_last_bucket() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    insert_steady(&store).await;
    // The last five seconds have not been stored yet.
    let now = NEW_YEAR - 5;
    for (table, seconds, width) in
        [("application", 30, 15), ("application", 130, 120), ("application.1m", 115, 120)]
    {
        for (bucket, group) in [(String::new(), ""), (format!(", time(time, {width}) AS t"), "GROUP BY t")] {
            let query =
                format!("SELECT Avg(request){bucket} FROM {table} WHERE time >= now() - {seconds} {group}");
            let statement = kit::statement(&store, &query, now).await;
            let rows = store.rows(&statement.sql).await.unwrap();
            assert!(!rows.is_empty() && rows.iter().all(|row| row[0] == "10"), "{query}: {rows:?}");
            assert_eq!(statement.freshness.counted_until, Some(NEW_YEAR - 20), "{query}");
        }
    }
    engine.stop().await;
}

#[tokio::test]
async fn top_ends_with_the_newest_window() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    insert_steady(&store).await;
    let (_supervisor, querier) = kit::querier(store.clone()).await;
    for (seconds, until, covered) in [(60, None, 60), (30, None, 30), (60, Some(NEW_YEAR - 30), 60)] {
        let top = Box::pin(top::read(&querier, &TopRequest { seconds, until }, NEW_YEAR - 10)).await.unwrap();
        let [service] = &top.services[..] else { panic!("{top:?}") };
        assert_eq!((top.seconds, service.requests, service.pending), (covered, 10 * u64::from(covered), 3));
        assert_eq!(Vec::from_iter(&service.callers), ["10.0.0.1"]);
        assert_eq!(top.until, until.map_or(NEW_YEAR - 20, |last| last + 1));
    }
    engine.stop().await;
}

#[tokio::test]
async fn a_minutes_active_flows_are_not_the_sum_of_its_seconds() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    for (table, rows) in [("1s", 60), ("1m", 1)] {
        let insert = format!(
            "INSERT INTO flow_metrics.`network_map.{table}` (time, server_key, client_key, \
             observation_point, flow_load, packet_tx) SELECT toDateTime({NEW_YEAR} - 120 + number), 1000, 5, \
             2, 5, 300 / {rows} FROM numbers({rows})"
        );
        store.rows(&insert).await.unwrap();
    }
    kit::roll_up(&store, NEW_YEAR).await;
    for seconds in [900, 7_200] {
        let query = format!(
            "SELECT Max(flow_load), Avg(flow_load) FROM network WHERE time >= now() - {seconds} AND time < \
             now() - 60"
        );
        assert_eq!(kit::query_result(&store, &query).await, [["5", "5"]], "{query}");
    }
    engine.stop().await;
}
