//! End-to-end trace test: rows are ingested, stored in embedded ClickHouse, found and assembled. Checked
//! through both HTTP APIs and the CLI.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use metaflow_cluster_tests::synthetic_traces;
use metaflow_testkit::{Node, binary};
use serde_json::Value;
use serde_json::json;

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const SERVICES: u32 = 30;

#[expect(clippy::disallowed_methods, reason = "rows must be younger than the table's TTL")]
fn now_micros() -> Result<u64> {
    Ok(u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros())?)
}

#[tokio::test]
async fn a_trace_is_found_by_its_id_and_by_any_of_its_rows() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut node = Node::start(&dir.path().join("node")).await?;
    let start = now_micros()? - 2_000_000;
    synthetic_traces::deliver(&node.grpc_url(), "one", |agent, seq| {
        synthetic_traces::batch(agent, seq, TRACE, SERVICES, start)
    })
    .await?;
    // Another agent has a trace at the same time and between the same addresses.
    synthetic_traces::deliver(&node.grpc_url(), "two", |agent, seq| {
        synthetic_traces::batch(agent, seq, "ffffffffffffffffffffffffffffffff", SERVICES, start + 11)
    })
    .await?;
    let http = metaflow_tls::http::builder().no_proxy().build()?;
    let url = format!("{}/v1/stats/querier/L7FlowTracing", node.http_url());
    let find = async |query: Value| -> Result<Vec<Value>> {
        let response = http.post(&url).json(&query).send().await?;
        ensure!(response.status().is_success(), "{}", response.text().await?);
        let response: Value = response.json().await?;
        Ok(response["DATA"]["tracing"].as_array().context("no spans")?.clone())
    };
    let spans = find(json!({ "trace_id": TRACE })).await?;
    check(&spans)?;
    // Search from a row deep in the trace that has no trace ID.
    let deep = spans.iter().find(|span| span["request_resource"] == "/data/17").context("no such span")?;
    ensure!(find(json!({ "_id": deep["_id"] })).await? == spans, "another trace from {}", deep["_id"]);

    // SQL returns the same IDs.
    let id = deep["_id"].as_str().context("no id")?;
    let sql = format!("SELECT Count(row) FROM l7_flow_log WHERE _id = '{id}'");
    ensure!(node.number("flow_log", &sql).await? == 1.0, "{sql}");

    let url_of_tempo = format!("{}/api/traces/{TRACE}", node.http_url());
    let response = http.get(&url_of_tempo).header("Accept", "application/protobuf").send().await?;
    ensure!(response.headers()["content-type"] == "application/protobuf", "{response:?}");
    let body = response.bytes().await?;
    ensure!(body.windows(8).any(|part| part == b"/data/17"), "{} bytes", body.len());

    let response = http.get(&url_of_tempo).send().await?;
    let response: Value = response.json().await?;
    let batches = response["batches"].as_array().context("no batches")?;
    let count: usize =
        batches.iter().filter_map(|batch| batch["scopeSpans"][0]["spans"].as_array()).map(Vec::len).sum();
    ensure!(count == spans.len(), "{count} spans");
    let none = http.get(format!("{}/api/traces/abc", node.http_url())).send().await?;
    ensure!(none.status() == 404, "{}", none.status());
    let nonsense = http.post(&url).json(&json!({ "trace_id": "it's" })).send().await?;
    ensure!(nonsense.status() == 400, "{}", nonsense.status());

    let shown = tokio::process::Command::new(binary("metaflow"))
        .args(["trace", "--hops", "--url", &node.http_url(), TRACE])
        .output()
        .await?;
    let text = String::from_utf8_lossy(&shown.stdout);
    ensure!(shown.status.success(), "{}{text}", String::from_utf8_lossy(&shown.stderr));
    ensure!(text.contains(&format!("{} spans in", spans.len())), "{text}");
    ensure!(text.contains("HTTP GET /data/17") && text.contains("syscall"), "{text}");
    node.terminate().await
}

/// Checks that every row is present, with each service a child of the frontend and each database call a child
/// of its service.
fn check(spans: &[Value]) -> Result<()> {
    ensure!(spans.len() == synthetic_traces::rows(SERVICES) as usize, "{} spans", spans.len());
    let path = |span: &Value| span["request_resource"].as_str().unwrap_or_default().to_owned();
    for span in spans {
        let parent =
            usize::try_from(span["parent_id"].as_i64().unwrap_or(-1)).ok().map(|at| path(&spans[at]));
        let own = path(span);
        let expected = match (span["reason"].as_str(), own.strip_prefix("/data/")) {
            (None, _) => None,
            (Some("tcp_seq"), _) => Some(own.clone()),
            (Some("syscall"), Some(nth)) => Some(format!("/service/{nth}")),
            (Some("syscall"), None) => Some("/front".to_owned()),
            (Some(other), _) => anyhow::bail!("{other} below {parent:?}"),
        };
        ensure!(parent == expected, "{own} is below {parent:?}: {span}");
    }
    ensure!(spans.iter().filter(|span| span["parent_id"] == -1).count() == 1, "one root");
    Ok(())
}
