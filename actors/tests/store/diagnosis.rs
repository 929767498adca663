//! A diagnosis on the real engine: its selections are valid, and their rows lead to the causes.

mod objectives;
mod risks;

use metaflow_actors::querier::diagnosis;
use metaflow_api::diagnosis::{Cause, ChangeKind, ChangesRequest, State};
use metaflow_api::incidents::{Deployment, Period};
use metaflow_diagnosis::{Context, DeploymentHistory, Detector, ServiceFigures, Source};
use metaflow_query::selection::{Aggregate, Selection, TimeRange};

use crate::kit::{self, NEW_YEAR};

const ROWS: &str = include_str!("diagnosis/rows.sql");

/// What an agent sent during ten minutes in which twenty faults from public postmortems were injected into as
/// many chains of real programs: Go, Java, PostgreSQL, MariaDB and Redis. Three more chains had a clean
/// restart, a traffic peak and a heavy tail. Metrics are summed per 10 s, and requests and logs are sampled.
/// It consists of `INSERT` statements with empty lines between them.
const RECORDING: &[u8] = include_bytes!("diagnosis/recording.sql.zst");

/// When the recording ends. The first fault was injected seven minutes earlier.
const RECORDING_END: u32 = 1_798_578_780;

#[tokio::test]
async fn recorded_faults_of_real_programs_are_explained() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // The rows are older than their retention.
    store.rows("SYSTEM STOP TTL MERGES").await.unwrap();
    let recording = String::from_utf8(zstd::decode_all(RECORDING).unwrap()).unwrap();
    for insert in recording.split("\n\n") {
        store.rows(insert).await.unwrap();
    }
    kit::roll_up(&store, RECORDING_END - 60).await;
    let (supervisor, querier) = kit::querier(store).await;
    let (mut detector, context) = (Detector::default(), Context::default());
    let mut examine = async |time| {
        detector
            .examine(&diagnosis::source(&querier, time), &context, (time, time), None)
            .await
            .unwrap()
            .diagnosis
    };

    let before = examine(RECORDING_END - 420).await;
    assert!(before.findings.is_empty(), "{:#?}", before.findings);
    // A round explains only so many services.
    examine(RECORDING_END - 10).await;
    examine(RECORDING_END - 5).await;
    let all = examine(RECORDING_END).await;
    assert_eq!(all.notes, [""; 0]);
    let sentences = Vec::from_iter(all.findings.iter().map(|it| (&it.service, it.cause, &it.summary)));
    let mut missing = vec![
        ("bill-db", "--read-only option"),
        ("cart-api", "nil pointer dereference"),
        ("export-api", "export-worker, which takes work from export-redis"),
        ("feed-api", "out of memory"),
        ("geo-tiles", "retransmi"),
        ("ledger-core.jar", "does not respond"),
        ("mail-api", "file descriptors"),
        ("order-db", "DROP INDEX"),
        ("price-api", "SIGSTOP"),
        ("recs-engine.jar", "garbage"),
        ("search-api", "seo-crawler"),
        ("seats-api", "pool"),
        ("sess-redis", "OOM command not allowed"),
        ("ship-dns", "NXDOMAIN"),
        ("sms-provider", "429"),
        ("social-api", "social-users"),
        ("stock-db", "ALTER TABLE"),
        ("thumb-api", "CPU quota"),
        ("token-vault", "certificate"),
        ("upload-api", "space"),
    ];
    missing.retain(|(service, words)| {
        !sentences.iter().any(|(name, _, text)| name == service && text.contains(words))
    });
    assert!(missing.is_empty(), "{missing:?} are not among {sentences:#?}");
    // Neither the three chains without a fault, nor a victim, nor a Redis whose clients block on it.
    let is_innocent = |name: &str| {
        ["wiki-", "news-", "report-", "export-redis", "login-api"].iter().any(|it| name.starts_with(it))
            || name.ends_with("-web")
    };
    assert!(!sentences.iter().any(|(name, ..)| is_innocent(name)), "{sentences:#?}");
    for step in [60, 1_800] {
        compare_windows_with_sql(&diagnosis::source(&querier, RECORDING_END), step).await;
    }
    supervisor.stop().await;
    engine.stop().await;
}

async fn compare_windows_with_sql(source: &impl Source<Error: std::fmt::Debug>, step: u32) {
    let period = RECORDING_END - 540..RECORDING_END - 60;
    let mut totals = [0.0; 6];
    let mut add = |ServiceFigures { counts, latencies, .. }: ServiceFigures<'_>| {
        let fast = latencies.iter().filter(|(micros, _)| *micros <= 100_000);
        let fast = fast.map(|(_, count)| f64::from(*count)).sum();
        let parts = [
            counts.requests,
            counts.responses,
            counts.timeouts,
            counts.failed_connections,
            counts.micros,
            fast,
        ];
        totals.iter_mut().zip(parts).for_each(|(total, part)| *total += part);
    };
    source.services(period.clone(), step, &mut add).await.unwrap();
    let sums = ["request", "response", "timeout", "failed_connection", "rrt"];
    let selection = Selection::new("application.1m")
        .range(TimeRange::between(period.start.into(), u64::from(period.end) - 1))
        .select(sums.map(|metric| Aggregate::Sum(metric.into())))
        .select([Aggregate::CountUpTo { metric: "rrt".into(), limit: 1e5 }]);
    assert!(totals[0] > 0.0);
    assert_eq!(source.select::<[f64; 6]>(selection).await.unwrap(), [totals]);
}

#[tokio::test]
async fn a_service_whose_agent_cannot_read_its_requests_is_judged_by_its_spans() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    store.rows("INSERT INTO flow_tag.dictionary VALUES (13, 1, 'api', 0)").await.unwrap();
    for (table, seconds) in [("1s", 1), ("1m", 60)] {
        let sql = format!(
            "INSERT INTO flow_metrics.`application_map.{table}` (time, observation_point, span_role, \
             host_id_1, auto_service_type_1, auto_service_id_1, request, response, rrt_count, rrt_sum) \
             WITH number * {seconds} AS age, 10 * {seconds} AS n SELECT toDateTime({NEW_YEAR} - age), 7, 1, \
             1, 13, 1, n, n, n, n * if(age <= 60, 500000, 2000) FROM numbers(1, intDiv(600, {seconds}))"
        );
        store.rows(&sql).await.unwrap();
    }
    kit::roll_up(&store, NEW_YEAR).await;
    let (supervisor, querier) = kit::querier(store).await;
    let source = diagnosis::source(&querier, NEW_YEAR);
    let context = Context::default();
    let round = Detector::default().examine(&source, &context, (NEW_YEAR, NEW_YEAR), None).await.unwrap();
    let services = round.diagnosis.services.iter().map(|health| (health.service.as_str(), health.state));
    assert_eq!(Vec::from_iter(services), [("api", State::Slow)]);
    supervisor.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn two_incidents_among_many_services_are_explained() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // More services than are examined in any case.
    for insert in ROWS.replace("{services}", "80").replace("{seconds}", "240").split_terminator(";\n") {
        store.rows(insert).await.unwrap();
    }
    let (supervisor, querier) = kit::querier(store).await;
    let (source, context) = (diagnosis::source(&querier, NEW_YEAR), Context::default());
    let diagnose = async |time| {
        Detector::default().examine(&source, &context, (time, NEW_YEAR), None).await.unwrap().diagnosis
    };

    let mut all = diagnose(NEW_YEAR).await;
    assert_eq!(all.notes, [""; 0]);
    all.findings.iter_mut().for_each(|finding| metaflow_diagnosis::localize(finding, "Europe/Berlin"));
    let [dead, slow] = &all.findings[..] else { panic!("{:#?}", all.findings) };
    assert_eq!(dead.summary, "s2 has been down since 00:59: it was killed by SIGSEGV at 00:59.");
    assert!(dead.evidence[1].text.ends_with("connections to 10.0.0.1:2 were refused"), "{dead:#?}");
    assert_eq!((slow.service.as_str(), slow.cause, slow.subject.as_str()), ("s80", Cause::Cpu, "rank"));
    assert_eq!(slow.affected, ["s20", "s5", "s1"]);
    assert!(slow.evidence.iter().any(|it| it.text.contains("started to log `ranking")), "{slow:#?}");
    let states: Vec<_> = all.services.iter().map(|it| it.state).take(6).collect();
    assert_eq!(states, [State::Down, State::Slow, State::Slow, State::Slow, State::Slow, State::Healthy]);
    assert_eq!(all.services.len(), 80);

    let earlier = diagnose(NEW_YEAR - 70).await;
    assert!(earlier.findings.is_empty() && earlier.services.len() == 80, "{earlier:#?}");
    assert!(diagnose(0).await.services.is_empty());

    let request = ChangesRequest { service: "s2".into(), ..Default::default() };
    let changes = metaflow_diagnosis::changes(&source, &request, &DeploymentHistory::default(), NEW_YEAR)
        .await
        .unwrap()
        .changes;
    assert!(
        matches!(&changes[..], [it] if (it.time, it.kind) == (NEW_YEAR - 60, ChangeKind::Crash)),
        "{changes:?}"
    );
    supervisor.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn a_filling_disk_is_found_among_hundreds_that_fluctuate() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let series =
        "1 + intDiv(number, 2) AS host, number % 2 AS is_free, 'system_filesystem_usage_bytes' AS name";
    for insert in [
        "INSERT INTO flow_tag.dictionary SELECT 3, number, concat('h', toString(number)), 0 \
         FROM numbers(1, 600)"
            .to_owned(),
        format!(
            "INSERT INTO telemetry.series (time, metric, metric_key, series_id, host_id, labels) \
             WITH {series} SELECT {NEW_YEAR} - ago, name, 1, number, host, \
             map('job', 'metaflow-agent', \
             'system_filesystem_mountpoint', '/', 'system_filesystem_state', if(is_free, 'free', 'used')) \
             FROM numbers(1200) ARRAY JOIN [0, 3600] AS ago"
        ),
        format!(
            "INSERT INTO telemetry.samples (time, metric_key, series_id, value) WITH {series}, \
             if(host = 555, 5e9 + n * 2e8, 5e10 + n % 2 * 2e9) AS free SELECT {NEW_YEAR} - 30 * n, 1, \
             number, if(is_free, free, 1e11 - free) FROM numbers(1200) ARRAY JOIN range(60) AS n"
        ),
    ] {
        store.rows(&insert).await.unwrap();
    }
    let (supervisor, querier) = kit::querier(store).await;
    let (source, context) = (diagnosis::source(&querier, NEW_YEAR), Context::default());
    let round = Detector::default().examine(&source, &context, (NEW_YEAR, NEW_YEAR), None).await.unwrap();
    let found = Vec::from_iter(round.diagnosis.findings.iter().map(|it| (it.service.as_str(), it.state)));
    assert_eq!((found, round.diagnosis.notes.clone()), (vec![("h555", State::AtRisk)], vec![]));
    supervisor.stop().await;
    engine.stop().await;
}

#[tokio::test]
async fn the_markers_of_a_long_range_do_not_read_all_spans_of_a_busy_service() {
    const SPANS: u64 = 90_000;
    const START: u32 = NEW_YEAR - 9_000;
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    let columns = "time, observation_point, auto_service_type_1, auto_service_id_1";
    // All services report new versions after 70 and 140 minutes, and get a new image after 100.
    for sql in [
        "INSERT INTO flow_tag.dictionary VALUES (13, 1, 'busy', 0), (13, 2, 'quiet', 0), \
         (13, 3, 'paused', 0), (14, 1, 'a', 0), (14, 2, 'b', 0)",
        "INSERT INTO flow_tag.resources (kind, key, name, attributes, version) \
         VALUES (14, 'a', 'a', {'image': 'a'}, 1), (14, 'b', 'b', {'image': 'b'}, 1)",
        &format!(
            "INSERT INTO flow_metrics.`application_map.1s` ({columns}, container_id_1, request) \
             SELECT {START} + 60 * number, 4, 13, arrayJoin([1, 2, 3]) AS service, 1 + (number >= 100), 9 \
             FROM numbers(150) WHERE service != 3 OR number NOT BETWEEN 30 AND 32"
        ),
    ] {
        store.rows(sql).await.unwrap();
    }
    // Large parts in several partitions at once would exceed the engine's memory.
    for first in (0..SPANS).step_by(9_000) {
        let sql = format!(
            "INSERT INTO flow_log.l7_flow_log ({columns}, duplicate, attributes) \
             WITH intDiv(number, 10) AS at \
             SELECT toDateTime({START} + at), 7, 13, if(number % 600 = 0, 2, 1 + number % 2 * 2), 1, \
             map('service.version', toString(intDiv(at, 4200))) FROM numbers({first}, 9000)"
        );
        store.rows(&sql).await.unwrap();
    }
    kit::roll_up(&store, NEW_YEAR).await;
    let (supervisor, querier) = kit::querier(store.clone()).await;
    let expected = [(70, "0 to 1"), (100, "a to b"), (140, "1 to 2")]
        .map(|(minute, versions)| (START + 60 * minute, format!("changed from version {versions}")));
    let is_truncated = async |service: &str, history: &DeploymentHistory| {
        let request = ChangesRequest { service: service.into(), from: Some(START), to: None };
        let all =
            metaflow_diagnosis::changes(&diagnosis::source(&querier, NEW_YEAR), &request, history, NEW_YEAR)
                .await
                .unwrap();
        assert_eq!(Vec::from_iter(all.changes.into_iter().map(|it| (it.time, it.text))), expected);
        all.truncated
    };
    let unchecked = vec![Period { from: START, to: START + 3_000 }];
    assert!(
        !is_truncated("quiet", &DeploymentHistory { deployments: vec![], unchecked: unchecked.clone() })
            .await
    );
    let recorded = expected.clone().map(|(time, text)| Deployment { time, service: "busy".into(), text });
    let history = DeploymentHistory { deployments: recorded.into(), unchecked: vec![] };
    let before = kit::rows_read(&store).await;
    assert!(!is_truncated("busy", &history).await);
    let read = kit::rows_read(&store).await - before;
    assert!(read < SPANS / 2, "read {read} rows");
    assert!(is_truncated("paused", &history).await, "a deployment in the pause would not be recorded");
    assert!(is_truncated("busy", &DeploymentHistory { unchecked, ..history }).await);
    supervisor.stop().await;
    engine.stop().await;
}
