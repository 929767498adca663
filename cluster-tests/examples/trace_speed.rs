//! Measures how long it takes to find and assemble a trace of 1,000 spans among many rows, on a real node
//! with embedded ClickHouse.
//!
//! The argument is the number of rows in millions (default 10). They are spread in bursts over the past hour,
//! with the trace in the middle of one burst. Prints the latency of the first (cold) query, and the best and
//! median of the following ones. This is done once by trace ID and once starting from a row deep inside the
//! trace.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use metaflow_cluster_tests::{ledger::LedgerAgent, synthetic_traces};
use metaflow_testkit::Node;
use serde_json::Value;
use serde_json::json;

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
/// Two rows for the frontend and four per service, 1,002 spans in total.
const SERVICES: u32 = 250;
const ROWS_PER_BATCH: u32 = 5_000;
const BURSTS: u32 = 50;
const ATTEMPTS: usize = 20;

#[tokio::main]
async fn main() -> Result<()> {
    let millions: u32 =
        std::env::args().nth(1).map_or(Ok(10), |text| text.parse()).context("not a number")?;
    let dir = tempfile::tempdir()?;
    let mut node = Node::start(&dir.path().join("node")).await?;
    let now = now_seconds();
    let batches = millions * 1_000_000 / ROWS_PER_BATCH / BURSTS;
    for burst in 0..BURSTS {
        let second = now - 3_500 + u64::from(burst) * 3_400 / u64::from(BURSTS);
        let url = node.grpc_url();
        LedgerAgent::new(&format!("burst-{burst}"), 1, batches, ROWS_PER_BATCH, second)
            .run(|| url.clone(), Duration::from_secs(600))
            .await?;
    }
    let start = (now - 3_500 + 25 * 3_400 / u64::from(BURSTS)) * 1_000_000;
    synthetic_traces::deliver(&node.grpc_url(), "trace", |agent, seq| {
        synthetic_traces::batch(agent, seq, TRACE, SERVICES, start)
    })
    .await?;
    let rows = node.number("flow_log", "SELECT Count(row) FROM l7_flow_log").await?;
    let (by_id, spans) = measure(&node, json!({ "trace_id": TRACE })).await?;
    let deep = spans.iter().find(|span| span["request_resource"] == "/data/100").context("no such span")?;
    let (by_row, _) = measure(&node, json!({ "_id": deep["_id"] })).await?;
    let text = format!(
        "rows in ClickHouse: {rows}\nspans: {}\nby trace ID: {by_id}\nby row: {by_row}\n",
        spans.len()
    );
    #[expect(clippy::print_stdout, reason = "a benchmark prints its result")]
    {
        print!("{text}");
    }
    node.terminate().await
}

async fn measure(node: &Node, query: Value) -> Result<(String, Vec<Value>)> {
    let http = metaflow_tls::http::builder().no_proxy().build()?;
    let url = format!("{}/v1/stats/querier/L7FlowTracing", node.http_url());
    let (mut times, mut spans, mut rounds) = (Vec::new(), Vec::new(), Value::Null);
    for _ in 0..=ATTEMPTS {
        let begin = Instant::now();
        let response: Value = http.post(&url).json(&query).send().await?.json().await?;
        times.push(begin.elapsed().as_millis());
        spans = response["DATA"]["tracing"].as_array().with_context(|| format!("{response}"))?.clone();
        rounds = response["DATA"]["rounds"].clone();
    }
    ensure!(spans.len() == synthetic_traces::rows(SERVICES) as usize, "{} spans", spans.len());
    let first = times.remove(0);
    times.sort_unstable();
    Ok((
        format!("first {first} ms, best {} ms, median {} ms, {rounds} rounds", times[0], times[ATTEMPTS / 2]),
        spans,
    ))
}

#[expect(clippy::disallowed_methods, reason = "rows must be younger than the table's TTL")]
fn now_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_secs())
}
