//! Latency percentiles from the metrics tables.

use metaflow_schema::{
    Table,
    histogram::Histogram,
    tables::{APPLICATION_MAP_1M, APPLICATION_MAP_1S},
};
use metaflow_testkit::eventually;
use metaflow_wire::Batch;

use crate::agents::now;
use crate::profile::batch;
use crate::test_node::{Node, acks_until, covers};

/// Two rows of 50 requests each, where one request takes a second and the rest take 20 ms. A third row has
/// the same 100 requests as an older agent would send them.
fn requests(agent_id: u32, counter: u32, table: &Table, time: u64) -> Batch {
    let mut histogram = Histogram::default();
    histogram.add(20_000, 49);
    histogram.add(1_000_000, 1);
    let texts = ["/cart", "/earlier", &histogram.to_string()];
    let cells = [
        ("time", vec![time; 3]),
        ("server_port", vec![80, 81, 80]),
        ("endpoint_id", vec![1, 1, 2]),
        ("request", vec![50, 50, 100]),
        ("response", vec![50, 50, 100]),
        ("rrt_sum", vec![1_980_000, 1_980_000, 3_960_000]),
        ("rrt_count", vec![50, 50, 100]),
        ("rrt_max", vec![1_000_000; 3]),
        ("rrt_histogram", vec![3, 3, 0]),
    ];
    batch(agent_id, counter, table, &texts, cells)
}

#[tokio::test]
async fn second_and_minute_percentiles_match_the_requests() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let (agent_id, sender, mut acks) = node.ingest("machine-1").await;
    let minute = now() / 60 * 60;
    for (counter, table) in [(1, &APPLICATION_MAP_1S), (2, &APPLICATION_MAP_1M)] {
        let batch = requests(agent_id, counter, table, minute);
        let number = batch.seq;
        sender.send(batch).await.unwrap();
        acks_until(&mut acks, |ack| covers(&ack.committed, number)).await;
    }
    for table in ["application.1s", "application_map.1m"] {
        let sql = format!(
            "SELECT endpoint, Percentile(rrt, 0.99), Median(rrt), Apdex(rrt, 50000), Max(rrt), Sum(request) \
             FROM `{table}` GROUP BY endpoint ORDER BY endpoint"
        );
        let response = eventually("the counted figures to reach the minute", async || {
            let response = node.sql("flow_metrics", &sql).await;
            if response.rows().is_empty() { Err(format!("{response:?}")) } else { Ok(response) }
        })
        .await;
        for (row, (endpoint, expected)) in response.rows().iter().zip([
            ("/cart", [1_000_000.0, 20_000.0, 0.98, 1_000_000.0, 100.0]),
            // Only the average is known.
            ("/earlier", [39_600.0, 39_600.0, 1.0, 1_000_000.0, 100.0]),
        ]) {
            assert_eq!(row[0], endpoint, "{table}: {response:?}");
            for (cell, expected) in row[1..].iter().zip(expected) {
                let error = cell.as_f64().unwrap() / expected - 1.0;
                assert!(error.abs() < 0.1, "{table}: {cell} instead of {expected}: {response:?}");
            }
        }
        assert_eq!(response.rows().len(), 2, "{table}: {response:?}");
    }
    node.terminate().await;
}
