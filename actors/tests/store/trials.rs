//! The querier first tries statements without ClickHouse's optimizer, and their limits never show in results.

use std::sync::Arc;

use serde_json::json;

use crate::{
    decoding::{Recorder, rows},
    kit::{self, NEW_YEAR},
};

#[tokio::test]
async fn a_statement_that_exceeds_its_trial_is_complete_and_skips_the_next() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // Many short lines, and two hours earlier a few long ones.
    for (seconds, body, lines) in [(60, "'x'", 300_000), (7_260, "repeat('x', 10000)", 2_000)] {
        let values = format!("toDateTime({NEW_YEAR} - {seconds}), {body}, number + 1 FROM numbers({lines})");
        store
            .rows(&format!("INSERT INTO telemetry.logs (time, body, pod_id) SELECT {values}"))
            .await
            .unwrap();
    }
    let store = Recorder(store, Arc::default());
    let (_supervisor, querier) = kit::querier(store.clone()).await;
    let trials = || Vec::from_iter(store.1.lock().unwrap().drain(..).map(|(_, is_trial)| is_trial));
    let ids = "(SELECT pod_id FROM logs WHERE time < now() - 7200 OR pod_id < 90000)";
    for (query, expected) in [
        ("SELECT uniqExact(pod_id) FROM logs WHERE time > now() - 900", 300_000),
        ("SELECT uniqExact(pod_id) FROM logs WHERE time < now() - 7200 AND upper(body) != 'X'", 2_000),
        (&format!("SELECT count() FROM {ids} a CROSS JOIN {ids} b WHERE a.pod_id = b.pod_id"), 95_999),
    ] {
        for attempts in [&[true, false][..], &[false]] {
            assert_eq!(rows(&querier, query).await, json!([[expected]]), "{query}");
            assert!(trials().ends_with(attempts), "{query}");
        }
    }
    let query = "SELECT max(pod_id) FROM logs WHERE time < now() - 7200";
    assert_eq!(rows(&querier, query).await, json!([[2_000]]));
    assert_eq!(trials().last(), Some(&true));
    engine.stop().await;
}
