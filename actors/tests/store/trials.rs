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
    let ids = "(SELECT pod_id AS id FROM logs WHERE time < now() - 7200)";
    let tables = format!("{ids} a CROSS JOIN {ids} b CROSS JOIN {ids} c CROSS JOIN {ids} d");
    let join = format!("SELECT count() FROM {tables} WHERE a.id = 1 AND b.id = 2 AND c.id = 3");
    for (query, expected) in [
        ("SELECT uniqExact(pod_id) FROM logs WHERE time > now() - 900", 300_000),
        ("SELECT uniqExact(pod_id) FROM logs WHERE time < now() - 7200 AND upper(body) != 'X'", 2_000),
        // This takes hours unless its filter is pushed down. A scalar subquery runs during the analysis.
        (&join, 2_000),
        (&format!("SELECT ({join})"), 2_000),
    ] {
        for attempts in [&[true, false][..], &[false]] {
            assert_eq!(rows(&querier, query).await, json!([[expected]]), "{query}");
            assert!(trials().ends_with(attempts), "{query}");
        }
    }
    let query = "SELECT max(pod_id) FROM logs WHERE time < now() - 7200";
    assert_eq!(rows(&querier, query).await, json!([[2_000]]));
    let all = std::mem::take(&mut *store.1.lock().unwrap());
    assert!(all.iter().any(|(sql, is_trial)| *is_trial && sql.contains("maxOrNull")), "{all:?}");
    engine.stop().await;
}
