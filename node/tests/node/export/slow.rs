//! The cases that only `./dev test all` runs.

use super::*;

/// An embedded engine would get the rows of these series only once a minute, and their samples wait for less.
#[tokio::test]
async fn a_steady_trickle_of_new_series_is_exported_promptly() {
    let (dir, other_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let other = Node::start(other_dir.path()).await;
    let settings = format!(
        "[sinks]\nmetrics = ['store', 'other']\n[exporters.other]\nprotocol = 'otlp'\nurl = '{}'\n",
        other.url
    );
    let node = Node::start_with(dir.path(), &settings).await;
    let mut pace = tokio::time::interval(Duration::from_millis(500));
    for pushed in 1..=160 {
        pace.tick().await;
        node.deliver("/write", format!("job,run={pushed} seconds=1")).await;
        let sent = node.metric("metaflow_exporter_sent_rows_total{exporter=\"other\"}").await;
        assert!(f64::from(pushed) - sent < 40.0, "only {sent} of {pushed} samples were exported");
    }
    other.expect_rows("SELECT Count(row) FROM samples WHERE metric = 'job_seconds'", json!([[160]])).await;
}
