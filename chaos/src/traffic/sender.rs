//! A third-party sender with a ledger, and the checks of a store with mirrored servers.
//!
//! * I17: no acknowledged span or sample is lost, and none counts twice.
//! * I18: a result without a warning has all rows that were acknowledged, or returned, some seconds before.
//! * I19: after healing, the servers of a shard have the same rows, and no loss is reported.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use metaflow_schema::TABLES;
use metaflow_testkit::wait_for;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::SETTLE_TIMEOUT;
use crate::{
    checks::{Observer, text_rows},
    test_cluster::TestCluster,
};

const SEND_INTERVAL: Duration = Duration::from_millis(500);
/// As in OpenTelemetry's SDKs.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A node learns from its probes that a server has fallen behind, and acts on a probe for this long.
const VISIBLE_AFTER: Duration = Duration::from_secs(7);
const SAMPLES: &str = "/prometheus/api/v1/query?query=sum(count_over_time(chaos_sent[2h]))";
const SAMPLE_ROWS: &str = "SELECT Count(row) FROM telemetry.samples WHERE metric = 'chaos_sent'";
const SPANS: &str = "SELECT span_id FROM telemetry.spans GROUP BY span_id LIMIT 1000000";
const OBSERVATIONS: &str = "SELECT Count(row) FROM l7_flow_log";
const REQUESTS: &str = "SELECT Sum(request) FROM flow_metrics.application WHERE auto_service = 'sender'";

/// A count that only grows, with the times at which it was known.
#[derive(Debug, Clone, Default)]
pub(super) struct History(Arc<Mutex<VecDeque<(Instant, u64)>>>);

impl History {
    fn push(&self, count: u64) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push_back((Instant::now(), count));
    }

    /// The least that a query which starts now must return.
    fn floor(&self) -> u64 {
        let counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        counts.iter().filter(|(time, _)| time.elapsed() > VISIBLE_AFTER).map(|it| it.1).max().unwrap_or(0)
    }
}

/// Sends numbered spans and samples until stopped, and retries each on the next node. Returns their number.
pub(super) async fn send(
    observer: Observer,
    nodes: Vec<usize>,
    sent: History,
    stop: CancellationToken,
) -> u64 {
    let (mut number, mut turn) = (0_u64, 0);
    while stop.run_until_cancelled(sleep(SEND_INTERVAL)).await.is_some() {
        number += 1;
        // No two samples have the same time.
        let time_ns = (crate::now_seconds() * 1_000 + number % 1_000) * 1_000_000;
        let span = json!({
            "traceId": format!("{number:032x}"), "spanId": format!("{number:016x}"), "name": "job", "kind": 2,
            "startTimeUnixNano": (time_ns - 1_000_000_000).to_string(),
            "endTimeUnixNano": (time_ns - 999_000_000).to_string(),
        });
        let resource =
            json!({ "attributes": [{ "key": "service.name", "value": { "stringValue": "sender" } }] });
        let spans =
            json!({ "resourceSpans": [{ "resource": resource, "scopeSpans": [{ "spans": [span] }] }] });
        let sample = format!("chaos sent={number} {}", time_ns - 1_000_000_000);
        for (path, kind, body) in
            [("/v1/traces", "application/json", spans.to_string()), ("/write", "text/plain", sample)]
        {
            loop {
                turn += 1;
                if observer.post(nodes[turn % nodes.len()], path, kind, &body, SEND_TIMEOUT).await.is_ok() {
                    break;
                }
                sleep(SEND_INTERVAL).await;
            }
        }
        sent.push(number);
    }
    number
}

/// How many results were checked during the faults.
#[derive(Debug, Default)]
pub struct Checked {
    pub complete: usize,
    pub partial: usize,
    /// Of which the node was down, or returned an error.
    pub failed: usize,
}

/// Checks I18 until stopped.
pub(super) async fn watch(
    observer: Observer,
    nodes: usize,
    sent: History,
    stop: CancellationToken,
) -> Result<Checked> {
    let (mut checked, observed) = (Checked::default(), History::default());
    for (node, query) in (0..nodes).cycle().zip([SAMPLES, SPANS, OBSERVATIONS].into_iter().cycle()) {
        let floor = if query == OBSERVATIONS { &observed } else { &sent }.floor();
        let started = Instant::now();
        let Some(result) = stop.run_until_cancelled(count(&observer, node, query)).await else { break };
        match result {
            Ok(Some(count)) => {
                ensure!(
                    count >= floor,
                    "I18: node {node} returns {count} of {floor} without a warning: {query}"
                );
                checked.complete += 1;
                if query == OBSERVATIONS {
                    observed.push(count);
                }
            }
            Ok(None) => checked.partial += 1,
            Err(_) => checked.failed += 1,
        }
        // On a busy machine, repairs need their share of it.
        sleep(started.elapsed().clamp(CHECK_INTERVAL, CHECK_INTERVAL * 3)).await;
    }
    Ok(checked)
}

/// `None` if the result is partial.
async fn count(observer: &Observer, node: usize, query: &str) -> Result<Option<u64>> {
    let is_sql = query.starts_with("SELECT");
    let body = if is_sql { observer.query(node, query).await? } else { observer.page(node, query).await? };
    let is_partial = !body["partial"].is_null() || body["warnings"].to_string().contains("partial");
    let (rows, sample) = (text_rows(&body), body["data"]["result"][0]["value"][1].as_str());
    let count = match query {
        SPANS => rows.len() as u64,
        SAMPLES => sample.map_or(Ok(0), str::parse)?,
        _ => rows.concat().first().context("no rows")?.parse()?,
    };
    Ok((!is_partial).then_some(count))
}

/// Checks I17 and I19. All faults and senders must have ended.
pub(super) async fn check_end(cluster: &TestCluster<'_>, observer: &Observer, sent: u64) -> Result<()> {
    for node in 0..cluster.nodes.len() {
        wait_for("I19: every server to be complete", SETTLE_TIMEOUT, async || {
            let servers = observer.page(node, "/v1/stores").await?;
            ensure!(
                servers.as_array().into_iter().flatten().all(|it| it["state"] == "complete"),
                "{servers}"
            );
            Ok(())
        })
        .await?;
        for query in [SAMPLES, SAMPLE_ROWS, SPANS, REQUESTS] {
            wait_for("I17: all spans and samples to count once", SETTLE_TIMEOUT, async || {
                let count = count(observer, node, query).await?;
                ensure!(count == Some(sent), "node {node} returns {count:?} of {sent}: {query}");
                Ok(())
            })
            .await?;
        }
    }
    let losses = observer.page(0, "/v1/losses").await?;
    let is_wal = |loss: &Value| loss["kind"] == "wal";
    ensure!(losses.as_array().into_iter().flatten().all(is_wal), "I19: {losses}");
    for shard in 0..2 {
        wait_for("I19: the servers of a shard to agree", SETTLE_TIMEOUT, async || {
            compare(cluster, shard).await
        })
        .await?;
    }
    Ok(())
}

async fn compare(cluster: &TestCluster<'_>, shard: usize) -> Result<()> {
    // A sender's attempt that was never acknowledged may be on one server only, until they are compared.
    let tables =
        TABLES.iter().filter(|it| it.has_ledger() && ["flow_log", "flow_metrics"].contains(&it.database));
    let tables = tables.filter(|it| !it.name.starts_with("span")).map(|it| {
        format!(
            "SELECT '{1}', count(), sum(cityHash64(agent_id, batch_seq)) FROM {}.`{1}` WHERE agent_id \
         IN (SELECT agent_id FROM flow_log.l4_flow_log)",
            it.database, it.name
        )
    });
    let rollups = "SELECT 'rollups', count(), sum(cityHash64(time, generation, request)) FROM \
     rollup.`application.1m` WHERE (time, generation) IN (SELECT time, max(generation) FROM rollup.manifest \
     WHERE width = 60 GROUP BY time)";
    let sql = format!(
        "SELECT * FROM ({rollups} UNION ALL {}) ORDER BY 1",
        Vec::from_iter(tables).join(" UNION ALL ")
    );
    let [one, other] = cluster.plan.servers_of(shard);
    let (one, other) = (cluster.stores[one].sql(&sql).await?, cluster.stores[other].sql(&sql).await?);
    ensure!(one == other, "shard {shard}: {one:?} differs from {other:?}");
    Ok(())
}
