//! Incidents about risks end on evidence, and not on silence.

use metaflow_actors::querier::diagnosis;
use metaflow_diagnosis::{Context, Detector, incident};

use crate::kit::{self, NEW_YEAR};

/// A disk fills and a consumer falls behind. After an hour of silence, both are fine.
#[tokio::test]
async fn a_risk_outlasts_silence_and_ends_with_good_samples() {
    const SILENT_FROM: u32 = NEW_YEAR - 4_200;
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    for insert in [
        "INSERT INTO flow_tag.dictionary VALUES (3, 1, 'db-1', 0)".to_owned(),
        format!(
            "INSERT INTO telemetry.series (time, metric, metric_key, series_id, host_id, labels) \
             SELECT {NEW_YEAR} - ago, if(number = 2, 'kafka_consumergroup_lag', \
             'system_filesystem_usage_bytes'), 1 + intDiv(number, 2), number, 1, \
             if(number = 2, map('consumergroup', 'billing', 'topic', 'orders'), \
             map('job', 'metaflow-agent', 'system_filesystem_mountpoint', '/', \
             'system_filesystem_state', if(number = 1, 'free', 'used'))) \
             FROM numbers(3) ARRAY JOIN [0, 3600, 7200] AS ago"
        ),
        format!(
            "INSERT INTO telemetry.samples (time, metric_key, series_id, value) \
             WITH if(is_bad, 5e9 + n * 2e8, 5e10) AS free, if(is_bad, greatest(5, 1200 - 100 * n), 5) AS lag \
             SELECT if(is_bad, {SILENT_FROM}, {NEW_YEAR}) - 30 * n, 1 + intDiv(number, 2), number, \
             multiIf(number = 0, 1e11 - free, number = 1, free, lag) \
             FROM numbers(3) ARRAY JOIN range(40) AS n ARRAY JOIN [0, 1] AS is_bad"
        ),
    ] {
        store.rows(&insert).await.unwrap();
    }
    let (supervisor, querier) = kit::querier(store).await;
    let (source, mut context) = (diagnosis::source(&querier, NEW_YEAR), Context::default());
    for (time, expected) in
        [(SILENT_FROM, [false; 2].as_slice()), (SILENT_FROM + 2_400, &[]), (NEW_YEAR, &[true; 2])]
    {
        let round = Detector::default().examine(&source, &context, (time, NEW_YEAR), None).await.unwrap();
        let (changed, _) = incident::advance(&context.incidents, &[], &round, true, time);
        let have_ended = Vec::from_iter(changed.iter().map(|record| record.incident.end.is_some()));
        assert_eq!((&have_ended[..], &round.diagnosis.notes[..]), (expected, &[][..]), "{changed:#?}");
        context.incidents.extend(changed);
    }
    supervisor.stop().await;
    engine.stop().await;
}
