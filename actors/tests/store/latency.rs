//! A latency statistic uses the preferred side's rows, and the other side's only in groups without any.

use metaflow_schema::enums::ObservationPoint::{self, ClientProcess, ServerProcess};

use crate::kit::{self, NEW_YEAR, query_result};

const START: u32 = NEW_YEAR - 3_600;

/// The server's port, the side and the latency of requests to different servers. 0 is without a response.
const REQUESTS: [(u16, ObservationPoint, u32); 7] = [
    (1, ClientProcess, 128),
    (1, ServerProcess, 8_192),
    (1, ClientProcess, 16_384),
    (2, ClientProcess, 128),
    (3, ServerProcess, 0),
    (3, ClientProcess, 128),
    (4, ServerProcess, 0),
];

#[tokio::test]
async fn the_latencies_of_two_sides_are_never_mixed() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let row = |(server, (port, point, micros)): (u32, (u16, ObservationPoint, u32))| {
        format!("({port}, {}, {}, {micros})", server * 1_000, point as u8)
    };
    let rows = Vec::from_iter((1..).zip(REQUESTS).map(row)).join(", ");
    let source = format!("values('port UInt16, server UInt64, point UInt8, micros UInt32', {rows})");
    for (table, columns, values) in [
        ("flow_log.l7_flow_log", "l7_type, response_duration", "2, micros"),
        (
            "flow_metrics.`application_map.1s`",
            "request, rrt_count, rrt_sum, rrt_max",
            "1, micros > 0, micros, micros",
        ),
    ] {
        let insert = format!(
            "INSERT INTO {table} (time, server_port, server_key, client_key, observation_point, {columns}) \
             SELECT toDateTime({START}), port, server, 5, point, {values} FROM {source}"
        );
        store.rows(&insert).await.unwrap();
    }
    kit::roll_up(&store, NEW_YEAR).await;
    // `N` is null.
    let expected = ["1 3 8192 8192 0", "2 1 128 128 1", "3 2 128 128 1", "4 1 N N N"];
    // Raw rows and rollups. A name among the keys makes the statement merge partial aggregates.
    for (table, filter) in
        [("requests", "1 = 1"), ("application", "server_key > 0"), ("application", "1 = 1")]
    {
        for keys in ["server_port", "server_port, pod_1"] {
            let query = format!(
                "SELECT server_port, Sum(request), Avg(rrt), Percentile(rrt, 0.95), Apdex(rrt, 500) \
                 FROM {table} WHERE time >= {START} AND {filter} GROUP BY {keys}"
            );
            let rows = Vec::from_iter(query_result(&store, &query).await.iter().map(|row| row.join(" ")));
            assert_eq!(rows, expected, "{query}");
        }
    }
    engine.stop().await;
}
