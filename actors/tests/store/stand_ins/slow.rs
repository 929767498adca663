//! The cases that only `./dev test all` runs.

use metaflow_actors::store::space;

use super::*;

#[tokio::test]
async fn the_same_spans_count_with_and_without_findings_and_in_rollups() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store, servers, settings) = one_of_two_shards(dir.path()).await;
    let settings = Vec::from_iter(settings.into_iter().map(|(name, value)| (name, value.to_owned())));
    let named = Row { server: (AppService, 4), ..SERVED };
    // The rows, and each edge's client, server and requests.
    let cases: [(&[Row], &str); 11] = [
        (&[OBSERVED, SERVED, CALLED, QUERIED, Row { port: 0, ..QUERIED }, named], "1 2 1"),
        (&[SERVED, CALLED], "1 2 1"),
        (&[OBSERVED, SERVED, CONSUMED], "1 2 1, 9 2 1"),
        (&[OBSERVED, CALLED, Row { port: 443, ..CALLED }], "1 2 1, 1 3 1"),
        (&[OBSERVED, QUERIED, Row { hosts: [0, 0], ..QUERIED }], "1 2 1, 1 3 1"),
        (&[OBSERVED, QUERIED, Row { hosts: [7, 0], ..QUERIED }, Row { port: 81, ..QUERIED }], "1 2 1, 1 3 2"),
        (&[Row { port: 0, ..QUERIED }], "1 3 1"),
        (&[OBSERVED, CALLED, named, Row { port: 81, ..named }], "1 2 1, 1 4 1"),
        (&[Row { hosts: [0, 0], ..CALLED }, Row { hosts: [0, 0], ..named }], "1 4 1"),
        // The inventory has changed between two batches of one delivery.
        (&[Row { relabeled: Some(8), ..SERVED }, CALLED], "1 2 1"),
        (&[Row { relabeled: Some(8), ..CALLED }], "1 3 1"),
    ];
    let mut end = START;
    for (rows, expected) in cases {
        let range = [end, end + 60];
        insert(&store, rows.iter().map(|row| (end, *row))).await;
        for closed_until in range {
            roll_up(&store, closed_until).await;
            for table in ["application_map", "requests"] {
                let sql = planned(&store, &query(table, true, range), end + 120).await;
                assert_eq!(result(&store, &sql).await, expected, "{table} in {range:?} at {closed_until}");
            }
        }
        let sql = distributed(&planned(&store, &query("requests", true, range), end + 120).await, &servers);
        assert_eq!(
            run(&store, &sql, &settings).await.unwrap().join(", ").replace(" |", ""),
            expected,
            "{sql}"
        );
        end += CASE_SECONDS;
    }
    let unknown = StoreView { rollups: store.rollup_progress().await, ..StoreView::default() };
    for is_edge in [false, true] {
        // A service's metrics keep their own labels.
        let range = [START, end - if is_edge { 0 } else { 2 * CASE_SECONDS }];
        let queries = ["requests", "application_map"].map(|table| query(table, is_edge, range));
        let whole = kit::compiled(&queries[0], end, unknown.clone());
        let expected = result(&store, &whole.sql).await;
        let raw = on_raw_rows(&queries[1]);
        for query in queries.into_iter().chain([raw]) {
            assert_eq!(result(&store, &planned(&store, &query, end).await).await, expected, "{query}");
        }
    }
    engine.stop().await;
}

#[tokio::test]
async fn a_filter_on_requests_does_not_change_which_spans_count() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store, servers, settings) = one_of_two_shards(dir.path()).await;
    let settings = Vec::from_iter(settings.into_iter().map(|(name, value)| (name, value.to_owned())));
    let failed = |row| Row { code: 503, ..row };
    let unobserved = Row { server: (Process, 4), relabeled: Some(8), ..SERVED };
    let rows = [
        // The agent's observation counts, although only the span passes the filter.
        (START, OBSERVED),
        (START, failed(SERVED)),
        // A caller that does not pass it still names the client.
        (START + 1, CALLED),
        (START + 1, failed(unobserved)),
        (START + 2, failed(Row { port: 81, ..CALLED })),
    ];
    insert(&store, rows).await;
    for closed_until in [START, START + 60] {
        roll_up(&store, closed_until).await;
        for (is_edge, filter, expected) in [
            (false, "response_code >= 500", "4 1"),
            (true, "response_code >= 500", "1 3 1, 1 4 1"),
            (true, "response_code >= 500 AND server_port = 81 AND protocol != 17 AND ip_1 = '::'", "1 3 1"),
            (true, "response_duration > 500 AND trace_id != '' AND response_status = 0", "1 3 1, 1 4 1"),
            (true, "response_code < 500 AND l7_protocol = 20", "1 2 1"),
        ] {
            let query = query("requests", is_edge, [START, START + 60]);
            let query = query.replace("WHERE", &format!("WHERE {filter} AND"));
            let on_shards = async |sql: &str| {
                let rows = run(&store, &distributed(sql, &servers), &settings).await;
                rows.unwrap_or_else(|error| panic!("{error}: {sql}"))
            };
            let statement = kit::statement(&store, &query, START + 120).await;
            assert_eq!(result(&store, &statement.sql).await, expected, "{query}");
            assert_eq!(on_shards(&statement.sql).await.join(", ").replace(" |", ""), expected, "{query}");
        }
    }
    engine.stop().await;
}

#[tokio::test]
async fn the_metrics_of_spans_count_where_a_full_disk_has_cost_the_spans() {
    for tables in DROPPED_TABLES {
        let dir = tempfile::tempdir().unwrap();
        let (engine, store, servers, settings) = one_of_two_shards(dir.path()).await;
        let settings = Vec::from_iter(settings.into_iter().map(|(name, value)| (name, value.to_owned())));
        let hours = [START, START + 3_600];
        insert(&store, hours.into_iter().flat_map(|start| [(start, CALLED), (start, SERVED)])).await;
        roll_up(&store, NEW_YEAR).await;
        let raw = on_raw_rows(&query("application_map.1m", true, [START, NEW_YEAR]));
        for (hour, expected) in hours.into_iter().zip(["0 2 1, 1 2 1", "0 2 2"]) {
            drop_hour(&store, tables, hour).await;
            let statement = kit::statement(&store, &raw, NEW_YEAR).await;
            assert_eq!(result(&store, &statement.sql).await, expected, "{tables:?}");
            assert!(statement.notes.concat().contains("have no client"), "{tables:?}");
            let facts = metaflow_counting::view::Fact::select(true);
            let lost = run(&store, &distributed(&facts, &servers), &settings).await.unwrap();
            assert!(lost.iter().any(|row| row.starts_with("2 |") && !row.ends_with("| 0")), "{lost:?}");
        }
        engine.stop().await;
    }
}

/// The log then starts as early as before, as it also does if another shard still has the hour.
#[tokio::test]
async fn a_late_span_in_a_dropped_hour_does_not_replace_the_others_of_its_minute() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let call = |start| [(start, CALLED), (start, SERVED)];
    insert(&store, [START, START + 3_540, START + 3_600].into_iter().flat_map(call)).await;
    roll_up(&store, NEW_YEAR).await;
    space::drop_partition(&store, &StoredPartition { table: &L7_FLOW_LOG, start: START, rows: 0, bytes: 0 })
        .await
        .unwrap();
    // The job computes the last two minutes together.
    insert(&store, [START + 3_540, START + 3_600].into_iter().flat_map(call)).await;
    let edges = query("application_map.1m", true, [START + 3_540, NEW_YEAR]);
    let check = async |query: &str| {
        let found = result(&store, &planned(&store, query, NEW_YEAR).await).await;
        assert_eq!(found, "0 2 2, 1 2 2", "{query}");
    };
    check(&on_raw_rows(&edges)).await;
    roll_up(&store, NEW_YEAR).await;
    check(&edges).await;
    engine.stop().await;
}

#[tokio::test]
async fn minutes_serve_the_seconds_that_a_full_disk_has_cost() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    insert(&store, [(START + 60, OBSERVED)]).await;
    roll_up(&store, NEW_YEAR).await;
    let partition = StoredPartition { table: &APPLICATION_MAP_1S, start: START, rows: 0, bytes: 0 };
    space::drop_partition(&store, &partition).await.unwrap();
    let raw = on_raw_rows(&query("application", false, [START + 10, START + 100]));
    let statement = kit::statement(&store, &raw, NEW_YEAR).await;
    assert_eq!(result(&store, &statement.sql).await, "2 1");
    assert!(statement.notes.concat().contains("rounded"), "{:?}", statement.notes);
    engine.stop().await;
}
