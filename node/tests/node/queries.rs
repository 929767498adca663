//! The endpoints and commands that are built on selections: top and traces, and how fresh their counts are.

mod slow;

use std::time::Duration;

use metaflow_schema::{rows::BUFFER_SECONDS, tables::APPLICATION_MAP_1S};
use metaflow_testkit::eventually;
use metaflow_wire::seq;
use serde_json::json;
use tokio::time::{Instant, timeout_at};

use crate::agents::now;
use crate::profile::batch;
use crate::services::send_spans_at;
use crate::test_node::{Node, acks_until, covers, requests};

#[tokio::test]
async fn top_and_traces_show_ingested_requests() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path()).await;
    let (agent_id, sender, mut acks) = node.ingest("machine-1").await;
    // `top` leaves out the latest seconds.
    let second = now() - 20;
    let cells =
        [("time", vec![second]), ("l7_protocol", vec![20]), ("request", vec![50]), ("timeout", vec![5])];
    let metrics = batch(agent_id, 1, &APPLICATION_MAP_1S, &[], cells);
    let log = requests(agent_id, metrics.seq + 1, 1, second);
    for batch in [metrics, log] {
        let seq = batch.seq;
        sender.send(batch).await.unwrap();
        acks_until(&mut acks, |ack| covers(&ack.committed, seq)).await;
    }

    // Their minute may be closed. Then the answer is provisional until the job has computed it again.
    let top = eventually("the requests to be counted", async || {
        let body = node.page("/v1/top?seconds=600").await.body;
        if body["services"] == json!([]) { Err(body) } else { Ok(body) }
    })
    .await;
    let service = &top["services"][0];
    assert!(service["protocol"] == "HTTP" && service["requests"] == 50 && service["errors"] == 5, "{top}");
    for seconds in ["0", "3601", "soon"] {
        assert_eq!(node.page(&format!("/v1/top?seconds={seconds}")).await.status, 400, "{seconds}");
    }
    let (_, table) = node.ctl(&["top", "--once", "--since", "10m"]).await;
    assert!(table.contains("10.0% (5)"), "{table}");
    for (more, is_listed) in [
        (["--filter", "protocol=http"], true),
        (["--filter", "protocol=dns"], false),
        (["--until", "9m"], false),
    ] {
        let (_, text) = node.ctl(&[&["top", "--since", "10m", "-o", "csv"][..], &more].concat()).await;
        assert_eq!(text.contains("HTTP"), is_listed, "{more:?}: {text}");
    }

    let (code, health) = node.ctl(&["diagnose", "--at", "0s"]).await;
    assert_eq!(code, Some(0), "{health}");
    for path in [
        "diagnosis?time=soon",
        "diagnosis?timezone=Mars",
        "changes",
        "changes?service=a&from=2&to=1",
        "incidents?from=2&to=1",
        "incidents?limit=0",
        "alert-history?timezone=Mars",
    ] {
        assert_eq!(node.page(&format!("/v1/{path}")).await.status, 400, "{path}");
    }

    let row_id = format!("{}-{agent_id}-0-2-0-0-0", second * 1_000_000);
    for (filter, is_listed) in [("code=2xx protocol=http /cart", true), ("status=error", false)] {
        let (code, list) = node.ctl(&["requests", "--filter", filter]).await;
        assert!(code == Some(0) && list.contains(&row_id) == is_listed, "{filter}: {list}");
    }
    let (code, tree) = node.ctl(&["trace", &row_id]).await;
    assert!(code == Some(0) && tree.contains("HTTP GET") && tree.contains("normal 200"), "{tree}");
    let (_, json) = node.ctl(&["trace", &row_id, "-o", "json"]).await;
    assert!(json.contains(r#""request_domain": "shop.example""#), "{json}");
    let tempo = node.page(&format!("/api/traces/{row_id}")).await;
    assert_eq!(tempo.body["batches"][0]["scopeSpans"][0]["spans"][0]["name"], "GET /cart", "{tempo:?}");
    node.terminate().await;
}

#[tokio::test]
async fn a_result_that_ends_at_the_default_limit_says_so() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let (agent_id, sender, mut acks) = node.ingest("busy").await;
    sender.send(requests(agent_id, 1, 10_001, now() - 5)).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, 1)).await;
    for (limit, rows, is_cut) in [("", 10_000, true), ("LIMIT 20000", 10_001, false)] {
        let response = node.sql("", &format!("SELECT endpoint FROM l7_flow_log {limit}")).await;
        assert_eq!((response.rows().len(), response.description().contains("may be more")), (rows, is_cut));
    }
    // A dashboard's variable that is set to All, in five times the reference fleet.
    let pods = Vec::from_iter((0..25_000).map(|pod| format!("'checkout-worker-7d9f8b6c54-{pod:05}'")));
    let pods = pods.join(", ");
    for (selected, rows, expected) in [
        ("Count(row)", format!("l7_flow_log WHERE request_domain IN ({pods}, 'shop.example')"), 10_001),
        ("Count(row)", format!("l7_flow_log WHERE pod_1 NOT IN ({pods})"), 10_001),
        ("Sum(request)", format!("application WHERE time > now() - 3600 AND pod IN ({pods})"), 0),
    ] {
        let response = node.sql("", &format!("SELECT {selected} FROM {rows}")).await;
        assert_eq!(response.rows(), [[expected]], "{rows:.60}: {}", response.description());
    }
}

#[tokio::test]
async fn counts_are_provisional_until_the_rollups_have_the_late_rows() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let minute = now() / 60 * 60 - 7_200;
    let sum = |table: &str, [from, to]: [u64; 2]| {
        format!("SELECT Sum(request) FROM {table} WHERE time >= {} AND time < {}", minute + from, minute + to)
    };
    let expect_settled = async |expected: u64| {
        eventually("the minute to be computed", async || {
            let response = node.sql("", &sum("application", [0, 60])).await;
            let is_settled = response.body["provisional_since"].is_null();
            assert!(!is_settled || response.rows() == [[expected]], "{response:?}");
            if is_settled { Ok(()) } else { Err(response.body) }
        })
        .await;
    };
    expect_settled(0).await;
    send_spans_at(&node, minute + 20, 10, &[]).await;
    node.expect_rows(&sum("requests", [0, 60]), json!([[10]])).await;
    let promql = "/prometheus/api/v1/query?query=round(sum(increase(metaflow_requests_total[3h])))";
    let body = node.page(promql).await.body;
    let total = body["data"]["result"][0]["value"][1].as_str();
    assert!(total == Some("10") || body["infos"].to_string().contains("arrived late"), "{body}");
    expect_settled(10).await;
    // A range within that minute is not rounded.
    for (range, expected) in [([10, 50], 10), ([0, 10], 0)] {
        assert_eq!(node.sql("", &sum("application", range)).await.rows(), [[expected]], "{range:?}");
    }
}

/// An embedded engine gets a steady trickle of rows only once a minute, unless somebody reads them.
#[tokio::test]
async fn the_first_query_after_a_quiet_time_includes_buffered_rows() {
    const BATCHES_PER_SECOND: u32 = 2;
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start(directory.path()).await;
    let (agent_id, sender, mut acks) = node.ingest("machine-1").await;
    let (mut sent, mut committed) = (0, 0);
    while sent - committed < 2 * BUFFER_SECONDS * BATCHES_PER_SECOND {
        assert!(sent < 200 * BATCHES_PER_SECOND, "the node does not buffer");
        sent += 1;
        sender.send(requests(agent_id, seq(1, sent), 1, now())).await.unwrap();
        let next = Instant::now() + Duration::from_secs(1) / BATCHES_PER_SECOND;
        while let Ok(ack) = timeout_at(next, acks.message()).await {
            let ranges = ack.unwrap().unwrap().committed;
            committed = (committed..=sent).rfind(|at| covers(&ranges, seq(1, *at))).unwrap_or(committed);
        }
    }
    let response = node.sql("flow_log", "SELECT Count(row) FROM l7_flow_log").await;
    let old_enough = u64::from(sent - BUFFER_SECONDS * BATCHES_PER_SECOND);
    assert!(response.rows()[0][0].as_u64() >= Some(old_enough), "{sent} rows were sent: {response:?}");
}
