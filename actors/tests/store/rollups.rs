//! Rollups give the answers of the raw rows, take in late rows, and outlive their sources.

mod expressions;
mod lost_sources;

use metaflow_actors::store::{RollupJob, Store};
use metaflow_counting::{sql::table_name, view::Progress};
use metaflow_query::{Compiled, Request, Statement, StoreView, compile_with};
use metaflow_quota::Principal;
use metaflow_schema::{
    Table,
    rollup::INPUT_TABLES,
    tables::{APPLICATION_MAP_1M, APPLICATION_MAP_1S, L7_FLOW_LOG},
};
use metaflow_testkit::until;

use crate::{
    decoding::rows,
    kit::{self, NEW_YEAR, query_result, roll_up},
};

/// Three hours of traffic end ten minutes before the queries.
const START: u32 = NEW_YEAR - 11_400;
const UNTIL: u32 = NEW_YEAR - 900;

async fn cell(store: &Store, sql: &str) -> String {
    store.rows(sql).await.unwrap_or_else(|error| panic!("{sql}: {error}")).concat().join(" ")
}

/// Twelve links to four services, with a request every seven seconds. One server is an address without an
/// agent, and one client is on the internet.
async fn insert_traffic(store: &Store) {
    let names = "SELECT arrayJoin([10, 11, 42]) AS kind, number + 1, concat(kind, '-', number), 0";
    cell(store, &format!("INSERT INTO flow_tag.dictionary {names} FROM numbers(12)")).await;
    let shared = "time, start_second, observation_point, server_key, client_key, server_port, l7_protocol, \
                  ip_1, auto_service_type_1, auto_service_id_1, pod_id_1, auto_service_type_0, \
                  auto_service_id_0";
    let requests = "endpoint_id, request, response, server_error, rrt_sum, rrt_count, rrt_max, \
                    rrt_histogram, request_checksum";
    let latency = "1 + link % 2, 1, 1, noise % 9 = 0, 1000 + noise % 999 - point AS micros, 1, micros, \
                   if(noise % 5 = 0, '', toString(131 + noise % 4)), noise";
    let flows = "byte_tx, l4_byte_tx, packet_rx, rtt_sum, rtt_count, rtt_max";
    let bytes = "noise % 999, noise % 999, 1, noise % 99, 1, noise % 99";
    for (table, columns, values) in [("application_map", requests, latency), ("network_map", flows, bytes)] {
        for (interval, time) in [("1s", "second, 0"), ("1m", "second - second % 60, second % 60")] {
            let sql = format!(
                "INSERT INTO flow_metrics.`{table}.{interval}` ({shared}, {columns}) WITH number % 12 AS \
                 link, {START} + intDiv(number, 12) * 7 AS second, intHash32(number) AS noise, link % 6 AS \
                 pod SELECT {time}, point, intHash64(pod), 2 + link, 80, 20 + (link = 3 AND noise % 2 = 0), \
                 toIPv6(concat('10.0.0.', toString(pod))), if(pod = 5, 255, 10), (pod != 5) * (1 + pod % 3), \
                 (pod != 5) * (1 + pod), if(link = 0, 254, 10), (link > 0) * (1 + intDiv(link, 4)), \
                 {values} \
                 FROM numbers({}) ARRAY JOIN [3, 4] AS point WHERE if(point = 4, pod != 5, link != 0)",
                12 * 10_800 / 7,
            );
            cell(store, &sql).await;
        }
    }
}

fn compiled(query: &str, rollups: Option<Progress>) -> Statement {
    let request = Request { database: None, now_seconds: NEW_YEAR, timezone: None, is_distributed: false };
    match compile_with(query, &request, StoreView { rollups, ..StoreView::default() }) {
        Ok(Compiled::Select(statement)) => statement,
        other => panic!("{query}: {other:?}"),
    }
}

#[tokio::test]
async fn the_values_of_tags_are_listed_from_the_rollups() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    insert_traffic(&store).await;
    let progress = roll_up(&store, UNTIL).await.progress;
    for (tag, table, filter, expected) in [
        ("auto_service", "application", "1 = 1", "10-0 10-1 10-2 10.0.0.5"),
        ("auto_service", "network_map", "1 = 1", "10-0 10-1 10-2 10.0.0.5 internet"),
        // The peers of a match do not match.
        ("auto_service", "application_map", "auto_service LIKE '%-1'", "10-1"),
        ("auto_service_0", "application_map", "auto_service_1 = '10.0.0.5'", "10-1 10-2"),
        ("pod", "application", "auto_service = '10-1'", "11-1 11-4"),
    ] {
        let query = format!("SHOW TAG {tag} VALUES FROM {table} WHERE time > {START} AND {filter}");
        assert!(compiled(&query, Some(progress)).reads.join("\n").contains(".1h by"), "{query}");
        for query in [format!("{query} AND server_key >= 0"), query] {
            let mut names =
                Vec::from_iter(query_result(&store, &query).await.into_iter().map(|it| it[1].clone()));
            names.sort();
            assert_eq!(names.join(" "), expected, "{query}");
        }
    }
    engine.stop().await;
}

#[tokio::test]
async fn every_level_gives_the_answer_of_the_raw_rows() {
    const FIGURES: &str = "Sum(request), Sum(error), round(Avg(rrt), 3), Max(rrt), Percentile(rrt, 0.95), \
                           Percentile(rrt, 0.1), \
                           round(Avg(error_ratio), 6), min(time), max(time), TopK(l7_protocol, 2)";
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    insert_traffic(&store).await;
    let progress = roll_up(&store, UNTIL).await.progress;
    assert_eq!(
        progress,
        Progress { minutes_until: UNTIL, hours_until: NEW_YEAR - 3_600, ..Progress::default() }
    );
    // With seconds at both ends; up to the open minutes; and over whole hours.
    let short = format!("time > {} AND time <= {}", NEW_YEAR - 2_000, NEW_YEAR - 1_111);
    let (open, long) = (format!("time > {}", NEW_YEAR - 1_511), format!("time > {}", START + 100));
    for (keys, figures, table, filter, level) in [
        ("auto_service", FIGURES, "application", "1 = 1", "service"),
        ("time(time, 3600)", FIGURES, "application", "auto_service IN ('10-1', '10.0.0.5')", "service"),
        (
            "time(time, 120)",
            "Sum(request), Max(request), Apdex(rrt, 1200), UniqExact(time), CountUpTo(rrt, 1200)",
            "application",
            "1 = 1",
            "service",
        ),
        ("auto_service_0, auto_service_1", FIGURES, "application_map", "1 = 1", "edge"),
        ("endpoint", FIGURES, "application", "auto_service = '10-1'", "endpoint"),
        ("pod, ip, server_port", FIGURES, "application", "1 = 1", "instance"),
        ("auto_service", "Uniq(pod), Avg(request)", "application", "1 = 1", "instance"),
        ("auto_service", "Sum(byte), round(Avg(rtt), 3), Max(rtt)", "network", "1 = 1", "service"),
        ("auto_service_0", "Sum(byte)", "network_map", "auto_service_1 LIKE '10%'", "edge"),
    ] {
        for range in [&short, &open, &long] {
            let query = |more| {
                format!(
                    "SELECT {keys}, {figures} FROM {table} WHERE {range} AND {filter}{more} GROUP BY {keys}"
                )
            };
            let (rolled, raw) = (query(""), query(" AND server_key >= 0"));
            let reads = compiled(&rolled, Some(progress)).reads.join("\n");
            let has_hours = range == &long && !keys.contains("120");
            assert!(reads.contains(&format!(".1m by {level}")), "{rolled}: {reads}");
            assert_eq!(reads.contains(".1h by"), has_hours, "{rolled}: {reads}");
            assert!(!compiled(&raw, Some(progress)).reads.join("\n").contains("rollup"), "{raw}");
            // At this time, the per-second and the per-minute rows end together.
            let rows = kit::query_result_at(&store, &rolled, NEW_YEAR + 7).await;
            assert!(!rows.is_empty(), "{rolled}");
            assert_eq!(rows, kit::query_result_at(&store, &raw, NEW_YEAR + 7).await, "{rolled}");
        }
    }
    // Many limits share one merged histogram.
    let counts: Vec<_> = (0..12).map(|at| format!("CountUpTo(rrt, {})", 800 + 100 * at)).collect();
    let count = async |counts: &[String]| {
        query_result(&store, &format!("SELECT {} FROM application WHERE {open}", counts.join(", ")))
            .await
            .concat()
    };
    assert_eq!(count(&counts).await, [count(&counts[..6]).await, count(&counts[6..]).await].concat());
    // No request is missing, whether or not the job keeps up.
    let all = "SELECT Sum(request) FROM application";
    for (filter, expected) in [("auto_service = '10.0.0.5'", "3085"), ("pod != 'gone'", "18514")] {
        assert_eq!(query_result(&store, &format!("{all} WHERE {filter}")).await, [[expected]], "{filter}");
    }
    assert_eq!(query_result(&store, all).await, [["18514"]]);
    let behind = compiled(all, Some(Progress { minutes_until: START + 600, ..Progress::default() }));
    assert_eq!(cell(&store, &behind.sql).await, "18514");
    assert!(behind.freshness.lag.unwrap().contains("behind"));
    // Nor does a job that has stopped count late rows for earlier minutes.
    let earlier = format!("{all} WHERE time >= {START} AND time < {START} + 300");
    let earlier = compiled(&earlier, Some(Progress { minutes_until: START + 600, ..Progress::default() }));
    assert!(earlier.freshness.late.unwrap().contains("the rollups only reach"));
    engine.stop().await;
}

#[tokio::test]
async fn values_are_ranked_by_their_traffic_and_not_by_their_rows() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    cell(&store, "INSERT INTO flow_tag.dictionary VALUES (10, 1, 'steady', 0), (10, 2, 'busy', 0)").await;
    let rows =
        format!("({START}, 4, 10, 1, 1, 1), ({START} + 60, 4, 10, 1, 1, 1), ({START}, 4, 10, 2, 2, 5)");
    let columns = "time, observation_point, auto_service_type_1, auto_service_id_1, server_key";
    for (table, amount) in [("application", "request"), ("network", "byte_tx")] {
        for rows_of in ["1s", "1m"].map(|interval| format!("flow_metrics.`{table}_map.{interval}`")) {
            cell(&store, &format!("INSERT INTO {rows_of} ({columns}, {amount}) VALUES {rows}")).await;
        }
    }
    let rollups = Some(roll_up(&store, UNTIL).await.progress);
    for source in ["application WHERE", "network WHERE", "application WHERE server_key >= 0 AND"] {
        let query = format!("SELECT TopK(auto_service, 2) FROM {source} time >= {START} AND time < {UNTIL}");
        for is_distributed in [false, true] {
            let request = Request { database: None, now_seconds: NEW_YEAR, timezone: None, is_distributed };
            let compiled = compile_with(&query, &request, StoreView { rollups, ..StoreView::default() });
            let Ok(Compiled::Select(statement)) = compiled else { panic!("{compiled:?}") };
            assert_eq!(cell(&store, &statement.sql).await, "busy,steady", "{query}");
        }
    }
    engine.stop().await;
}

#[tokio::test]
async fn links_whose_sides_agree_or_that_have_only_one_are_compared_in_one_pass() {
    const ROWS: u64 = 60_000;
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // The first server has no agent. The request log has no rollups, so nothing else reads it.
    let sql = format!(
        "INSERT INTO flow_log.l7_flow_log (time, server_key, client_key, req_tcp_seq, observation_point) \
         SELECT toDateTime({START} + number % 60), intHash64(number % 100), 5, number, \
         if(number % 100 = 0, 3, arrayJoin([3, 4])) FROM numbers({})",
        ROWS / 2
    );
    cell(&store, &sql).await;
    let before = kit::rows_read(&store).await;
    RollupJob::new(store.clone()).run(START + 60).await.unwrap();
    // Two more passes count the rows of each minute.
    assert_eq!((kit::rows_read(&store).await - before) / ROWS, 3);
    assert_eq!(query_result(&store, "SELECT count() FROM requests").await, [["30300"]]);
    engine.stop().await;
}

#[tokio::test]
async fn a_minute_stays_open_until_its_rows_have_arrived_but_is_not_opened_again() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let sql = format!(
        "INSERT INTO flow_metrics.`application_map.1s` (time, server_key, client_key, request, \
         observation_point) SELECT {START} + number, 8, 5, 1, 4 FROM numbers(120)"
    );
    cell(&store, &sql).await;
    let mut job = RollupJob::new(store.clone());
    for (arrived, minutes, reached) in [(60, 1, 60), (0, 0, 60), (120, 1, 120)] {
        let round = job.run_on_arrived(START + 120, START + arrived).await.unwrap();
        assert_eq!((round.minutes, round.progress.minutes_until), (minutes, START + reached), "{arrived}");
    }
    engine.stop().await;
}

#[tokio::test]
async fn the_per_minute_rows_save_a_pass_over_the_per_second_rows() {
    const ROWS: u64 = 60_000;
    let passes = async |tables: &[(&str, u32, u32)]| {
        let dir = tempfile::tempdir().unwrap();
        let (engine, store) = kit::engine(dir.path()).await;
        // Of 500 servers, the first has no agent.
        for (interval, seconds, requests) in tables {
            let sql = format!(
                "INSERT INTO flow_metrics.`application_map.{interval}` (time, server_key, client_key, \
                 request, observation_point) SELECT {START} + intDiv(number, 500), intHash64(number % 500), \
                 5, {requests}, if(number % 500 = 0, 3, arrayJoin([3, 4])) FROM numbers({})",
                500 * seconds
            );
            cell(&store, &sql).await;
        }
        let before = kit::rows_read(&store).await;
        RollupJob::new(store.clone()).run(START + 60).await.unwrap();
        let read = kit::rows_read(&store).await - before;
        let raw = "SELECT Sum(request) FROM application.1s WHERE server_key > 0";
        assert_eq!(query_result(&store, raw).await, [["30060"]]);
        engine.stop().await;
        (read + ROWS / 2) / ROWS
    };
    let tables = [("1s", 60, 1), ("1m", 1, 60)];
    // Two count the rows, one looks for unnamed peers, and two add them up for services and for edges.
    assert_eq!([passes(&tables).await, passes(&tables[..1]).await], [5, 6]);
}

#[tokio::test]
async fn per_second_rows_count_where_the_per_minute_rows_have_other_links() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // Each is a server's key, a client's, and the requests. Only the clients have agents.
    let seconds = ["70, 5, 1", "70, 6, 2", "80, 5, 4"];
    let cases = [
        ("merged clients", ["70, 1, 3", "80, 5, 4"].as_slice()),
        ("merged servers", &["0, 0, 7"]),
        ("a killed agent", &["70, 5, 1"]),
    ];
    for (time, (name, minutes)) in (START..).step_by(3_600).zip(cases) {
        for (interval, rows) in [("1s", &seconds[..]), ("1m", minutes)] {
            let rows = Vec::from_iter(rows.iter().map(|row| format!("({time}, 3, {row})"))).join(", ");
            let columns = "time, observation_point, server_key, client_key, request";
            let table = format!("flow_metrics.`application_map.{interval}`");
            cell(&store, &format!("INSERT INTO {table} ({columns}) VALUES {rows}")).await;
        }
        roll_up(&store, UNTIL).await;
        let raw = format!("SELECT Sum(request) FROM application.1s WHERE server_key > 0 AND time = {time}");
        assert_eq!(query_result(&store, &raw).await, [["7"]], "{name}");
    }
    engine.stop().await;
}

#[tokio::test]
async fn a_timeout_that_only_per_second_rows_have_keeps_the_late_response_from_counting() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // The client's agent is killed before it has written the minute.
    let (timeout, response) = (format!("{START}, 3, 0, 1"), format!("{START} + 420, 4, 1, 0"));
    for (intervals, row, until) in [(&["1s"][..], timeout, 420), (&["1s", "1m"], response, 480)] {
        for interval in intervals {
            let columns = "server_key, client_key, request, time, observation_point, response, timeout";
            let table = format!("flow_metrics.`application_map.{interval}`");
            cell(&store, &format!("INSERT INTO {table} ({columns}) VALUES (70, 5, 1, {row})")).await;
        }
        roll_up(&store, START + until).await;
    }
    let range = format!("time >= {START} AND time < {START} + 480");
    let raw = format!("SELECT Sum(request) FROM application_map.1s WHERE {range} AND pid_0 = 0");
    assert_eq!(query_result(&store, &raw).await, [["1"]]);
    engine.stop().await;
}

#[tokio::test]
async fn a_search_for_late_rows_reads_older_minutes_only_if_they_have_some() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // A merged granule with both old and open rows would have to be read.
    cell(&store, "SYSTEM STOP MERGES").await;
    let insert = async |table: &Table, second: u32, rows: u32| {
        let rows = format!("SELECT toDateTime({second}), 4 FROM numbers({rows})");
        cell(&store, &format!("INSERT INTO {} (time, observation_point) {rows}", table_name(table))).await
    };
    // The day before, earlier in the same hour, and an open minute.
    let seconds = [UNTIL - 86_400, UNTIL - 901, UNTIL];
    for table in INPUT_TABLES {
        for second in seconds {
            insert(table, second, 5_000).await;
        }
    }
    roll_up(&store, UNTIL).await;
    let search = async || RollupJob::new(store.clone()).run(UNTIL).await.unwrap().minutes;
    let before = kit::rows_read(&store).await;
    assert_eq!(search().await, 0);
    let read = kit::rows_read(&store).await - before;
    assert!(read < 5_000, "{read} rows were read");
    for table in INPUT_TABLES {
        insert(table, seconds[1] - 30, 1).await;
        assert_eq!(search().await, 1, "{}", table.name);
    }
    engine.stop().await;
}

#[tokio::test]
async fn late_rows_are_found_on_both_sides_of_the_start_of_the_recent_minutes() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // The tables' periods of one, five and fifteen minutes start at different times before this.
    let until = UNTIL + 840;
    let insert = async |table: &Table, seconds: String| {
        let sql = format!("INSERT INTO {} (time) SELECT toDateTime({seconds})", table_name(table));
        cell(&store, &sql).await
    };
    for table in INPUT_TABLES {
        insert(table, format!("{until} - 1 - 60 * arrayJoin(range(16))")).await;
    }
    roll_up(&store, until).await;
    for (table, first_recent) in [(&APPLICATION_MAP_1S, 2), (&L7_FLOW_LOG, 4), (&APPLICATION_MAP_1M, 14)] {
        for minutes_ago in [first_recent, first_recent + 1] {
            insert(table, (until - 60 * minutes_ago).to_string()).await;
            assert_eq!(roll_up(&store, until).await.minutes, 1, "{}, {minutes_ago}", table.name);
        }
    }
    engine.stop().await;
}

#[tokio::test]
async fn a_pool_with_more_links_than_a_statement_lists_counts_once() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // Under NAT, the sides know 60,000 clients by different addresses. The server has missed a third.
    let sql = format!(
        "INSERT INTO flow_metrics.`application_map.1s` (time, server_key, client_key, request, \
         observation_point) SELECT {START}, 7, 2 + number, 1, 3 + (number >= 60000) FROM numbers(100000)"
    );
    cell(&store, &sql).await;
    roll_up(&store, UNTIL).await;
    assert_eq!(query_result(&store, "SELECT Sum(request) FROM application").await, [["60000"]]);
    engine.stop().await;
}

#[tokio::test]
async fn replaced_generations_are_deleted() {
    const DAY: u32 = NEW_YEAR - 2 * 86_400;
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // Generations from long ago: the first minute has two, and the second one and an unpublished successor.
    let rows = format!("({DAY}, 1), ({DAY}, 2), ({DAY} + 60, 1), ({DAY} + 60, 2)");
    cell(&store, &format!("INSERT INTO rollup.`application.1m` (time, generation) VALUES {rows}")).await;
    // The next day is in the same partition.
    let rows = format!("({DAY}, 4), ({DAY}, 5), ({DAY} + 86400, 1)");
    cell(&store, &format!("INSERT INTO rollup.`application.1d` (time, generation) VALUES {rows}")).await;
    let rows = format!("({DAY}, 60, 1, 0), ({DAY}, 60, 2, 0), ({DAY} + 60, 60, 1, 0), ({DAY}, 3600, 3, 3)");
    let rows = format!("{rows}, ({DAY}, 86400, 4, 0), ({DAY}, 86400, 5, 3)");
    cell(&store, &format!("INSERT INTO rollup.manifest (time, width, generation, digest) VALUES {rows}"))
        .await;
    roll_up(&store, UNTIL).await;
    for (table, expected) in
        [("`application.1m`", "2 1 2"), ("`application.1d`", "5 1"), ("manifest", "2 3 5 1")]
    {
        let sql = format!("SELECT generation FROM rollup.{table} ORDER BY time, generation");
        until(&sql, async || cell(&store, &sql).await == expected).await;
    }
    engine.stop().await;
}

#[tokio::test]
async fn a_request_in_the_last_second_of_a_closed_minute_counts() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let row = format!("(time, observation_point) VALUES (toDateTime64({}.5, 6), 3)", UNTIL - 1);
    cell(&store, &format!("INSERT INTO flow_log.l7_flow_log {row}")).await;
    roll_up(&store, UNTIL).await;
    assert_eq!(query_result(&store, "SELECT count() FROM requests").await, [["1"]]);
    engine.stop().await;
}

#[tokio::test]
async fn a_late_row_in_the_latest_partition_of_any_table_is_noticed() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let (late, until) = (NEW_YEAR - 3_000, NEW_YEAR - 600);
    for table in metaflow_schema::rollup::INPUT_TABLES {
        let name = metaflow_counting::sql::table_name(table);
        cell(&store, &format!("INSERT INTO {name} (time) SELECT toDateTime({late})")).await;
        assert_eq!(roll_up(&store, until).await.minutes, 1, "{name}");
    }
    engine.stop().await;
}

#[tokio::test]
async fn late_rows_correct_their_window_and_rollups_outlive_their_source() {
    const START: u32 = NEW_YEAR - 40 * 86_400;
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let insert = async |values: &str| {
        let columns = "time, observation_point, request";
        cell(&store, &format!("INSERT INTO flow_metrics.`application_map.1m` ({columns}) {values}")).await;
    };
    let hours = async || {
        let query = format!(
            "SELECT time(time, 3600), Sum(request) FROM application WHERE time > {} GROUP BY 1",
            START - 86_400
        );
        query_result(&store, &query).await.iter().map(|row| row[1].clone()).collect::<Vec<_>>()
    };
    let work = async |store: &Store| {
        let round = RollupJob::new(store.clone()).run(UNTIL).await.unwrap();
        (round.minutes, round.hours)
    };
    // Three hours around midnight.
    insert(&format!(
        "SELECT {START} - 3600 + number * 60, 2, 100 FROM (SELECT arrayJoin(range(180)) AS number)"
    ))
    .await;
    roll_up(&store, UNTIL).await;
    assert_eq!(hours().await, ["6000"; 3]);
    assert_eq!(work(&store).await, (0, 0));

    // A late row changes one minute and one hour, even if two nodes notice it at once.
    let late = format!("VALUES ({START}, 2, 7)");
    insert(&late).await;
    let other = Store::embedded(&engine, 2);
    let both = tokio::join!(work(&store), work(&other));
    assert!(matches!(both.0.0 + both.1.0, 1 | 2), "{both:?}");
    assert_eq!(hours().await, ["6000", "6007", "6000"]);

    // A node that dies before it publishes leaves rows that nobody reads. One that was paused publishes an
    // older generation.
    for table in ["application.1h", "manifest"] {
        let (generation, value) =
            if table == "manifest" { ("1", "digest") } else { ("generation + 1", "request") };
        let copy =
            format!("SELECT * REPLACE ({generation} AS generation, 1 AS {value}) FROM rollup.`{table}`");
        cell(&store, &format!("INSERT INTO rollup.`{table}` {copy}")).await;
    }
    assert_eq!(hours().await, ["6000", "6007", "6000"]);

    cell(&store, "TRUNCATE TABLE flow_metrics.`application_map.1m`").await;
    insert(&late).await;
    assert_eq!(work(&store).await, (0, 0));
    assert_eq!(hours().await, ["6000", "6007", "6000"]);
    let expiry = "SELECT DISTINCT intDiv(toUInt32(delete_ttl_info_max) - toUInt32(max_time), 86400) \
                  FROM system.parts WHERE active AND rows > 0 AND table = 'application.1h'";
    assert_eq!(cell(&store, expiry).await, "365");
    engine.stop().await;
}

#[tokio::test]
async fn a_node_that_has_just_started_warns_if_it_cannot_read_how_far_the_rollups_reach() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let warning = async || {
        let (_supervisor, querier) = kit::querier(Store::embedded(&engine, 2)).await;
        let querier = querier.admit(Principal::system(), "");
        rows(&querier, &format!("SELECT Sum(request) FROM application WHERE time >= {START}")).await;
        querier.freshness().lag
    };
    assert_eq!(warning().await, None, "the job has yet to run for the first time");
    cell(&store, "DETACH TABLE rollup.progress").await;
    assert!(warning().await.is_some_and(|it| it.contains("may be too low")));
    engine.stop().await;
}

#[tokio::test]
async fn long_ranges_read_days_which_take_in_late_rows() {
    const MIDNIGHT: u32 = NEW_YEAR - 5 * 86_400;
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let insert = async |values: String| {
        let table = "flow_metrics.`application_map.1m` (time, observation_point, request)";
        cell(&store, &format!("INSERT INTO {table} {values}")).await;
        Some(roll_up(&store, UNTIL).await.progress)
    };
    // The minutes on both sides of two midnights.
    let progress = insert(format!("SELECT {MIDNIGHT} + arrayJoin([-60, 0, 86340, 86400]), 2, 100")).await;
    let range =
        format!("FROM application WHERE time >= {} AND time < {}", MIDNIGHT - 3_600, MIDNIGHT + 86_460);
    let query = |step| format!("SELECT Sum(request) {range} GROUP BY time(time, {step})");
    for (step, has_days, expected) in [(86_400, true, "100 100 200"), (43_200, false, "100 100 100 100")] {
        assert_eq!(compiled(&query(step), progress).reads.concat().contains(".1d by"), has_days);
        assert_eq!(query_result(&store, &query(step)).await.concat().join(" "), expected);
    }
    insert(format!("VALUES ({MIDNIGHT} + 7200, 2, 7)")).await;
    assert_eq!(query_result(&store, &query(86_400)).await.concat(), ["100", "100", "207"]);
    engine.stop().await;
}

#[tokio::test]
async fn a_small_agent_without_seconds_is_not_left_out() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let large = format!("({START}, 2, 1, 100000)");
    for (interval, rows) in [("1s", large.clone()), ("1m", format!("{large}, ({START}, 2, 2, 1)"))] {
        let table = format!("flow_metrics.`application_map.{interval}`");
        let columns = "time, observation_point, server_key, request";
        cell(&store, &format!("INSERT INTO {table} ({columns}) VALUES {rows}")).await;
    }
    roll_up(&store, UNTIL).await;
    assert_eq!(query_result(&store, "SELECT Sum(request) FROM application").await, [["100001"]]);
    engine.stop().await;
}
