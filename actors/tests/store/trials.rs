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

#[tokio::test]
async fn a_large_fleet_runs_no_trials() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let store = Recorder(store, Arc::default());
    let (_supervisor, querier) = kit::querier(store.clone()).await;
    let runs_trials = async || {
        assert_eq!(rows(&querier, "SELECT count() FROM logs WHERE time > now() - 900").await, json!([[0]]));
        store.1.lock().unwrap().drain(..).any(|(_, is_trial)| is_trial)
    };
    assert!(runs_trials().await);
    let table = "flow_metrics.`application_map.1s` (time, observation_point, request)";
    store.0.rows(&format!("INSERT INTO {table} VALUES ({NEW_YEAR} - 120, 2, 1)")).await.unwrap();
    kit::roll_up_large(&store.0, NEW_YEAR - 60).await;
    assert!(store.0.rollup_progress().await.unwrap().is_large);
    assert!(!runs_trials().await);
    engine.stop().await;
}

#[tokio::test]
async fn no_setting_of_a_server_makes_a_limit_cut_a_result_off() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let values = format!("toDateTime({NEW_YEAR}), number FROM numbers(100000)");
    store.rows(&format!("INSERT INTO telemetry.logs (time, pod_id) SELECT {values}")).await.unwrap();
    for (limit, mode, rows) in [
        ("max_rows_to_read", "read_overflow_mode", "SELECT pod_id FROM telemetry.logs"),
        ("max_rows_to_group_by", "group_by_overflow_mode", "SELECT pod_id FROM telemetry.logs GROUP BY 1"),
        ("max_rows_in_distinct", "distinct_overflow_mode", "SELECT DISTINCT pod_id FROM telemetry.logs"),
    ] {
        // As a profile would set them.
        let settings = [(limit, "10".to_owned()), (mode, "break".to_owned())];
        let result = store.query(&format!("SELECT sum(pod_id) FROM ({rows})"), &settings, 1 << 10).await;
        assert!(
            result
                .as_ref()
                .is_err_and(|it| it.to_string().contains("TOO_MANY_ROWS")
                    || it.to_string().contains("SET_SIZE_LIMIT")),
            "{mode}: {result:?}"
        );
    }
    engine.stop().await;
}
