//! The cases that only `./dev test all` runs.

use super::*;

/// Other sides, peers and spans are all looked up in rows that do not pass the filter.
#[tokio::test]
async fn a_list_of_rare_failures_does_not_read_the_requests_between_them() {
    const REQUESTS: u64 = 600_000;
    const START: u32 = NEW_YEAR - 3_000;
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    execute(&store, &["SYSTEM STOP MERGES"]).await;
    let [client, server, span] = [ClientProcess, ServerProcess, ClientApp].map(|it| it as u8);
    let (process, dependency) = (Process as u8, SpanRole::Dependency as u8);
    let shared = "observation_point, span_role, auto_service_type_0, auto_service_type_1, auto_service_id_1, \
                  host_id_0, server_key, client_key";
    // One server fails twice, and stamps the first failure in a later period than its client does.
    let rows = format!(
        "WITH number % 100 + 1 AS service, number IN (107, {REQUESTS} - 93) AS fails, \
         toDateTime({START} + intDiv(number, 200) + 590 * (number = 107 AND point = {server})) AS second \
         SELECT point, (point = {span}) * {dependency}, if(fails AND point = {server}, 255, {process}), \
         {process}, service, 1, (point != {span}) * intHash64(service), 5"
    );
    let log = "time, duplicate, req_tcp_seq, response_status, response_duration";
    let logged =
        format!("second, point = {span}, number + 1, fails * {}, point", ResponseStatus::Timeout as u8);
    for (table, columns, values) in [
        ("flow_log.l7_flow_log", log, &*logged),
        ("flow_metrics.`application_map.1s`", "time, request", "second, 1"),
        ("flow_metrics.`application_map.1m`", "time, request", "toStartOfMinute(second), 1"),
    ] {
        for first in (0..REQUESTS).step_by(60_000) {
            let insert = format!(
                "INSERT INTO {table} ({shared}, {columns}) {rows}, {values} FROM numbers({first}, 60000) \
                 ARRAY JOIN [{client}, {server}, {span}] AS point WHERE point != {span} OR fails"
            );
            execute(&store, &[&insert]).await;
        }
    }
    kit::roll_up(&store, NEW_YEAR).await;
    for (filter, other) in [("", client), ("AND host_id_0 = 1", server)] {
        let query = format!(
            "SELECT auto_service_type_0, other_duration FROM requests WHERE time >= {START} AND \
             response_status_str = 'timeout' {filter} ORDER BY time DESC LIMIT 10"
        );
        let before = kit::rows_read(&store).await;
        let listed = kit::query_result(&store, &query).await;
        let read = kit::rows_read(&store).await - before;
        // A client is never that much earlier unless it gave up, and then its own row counts.
        let found = listed.iter().filter(|row| row[1] == other.to_string()).count();
        assert_eq!([listed.len(), found], [2, if other == server { 2 } else { 1 }], "{query}: {listed:?}");
        assert!(read < REQUESTS, "{query} read {read} rows");
    }
    engine.stop().await;
}
