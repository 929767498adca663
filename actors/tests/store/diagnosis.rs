//! A diagnosis on the real engine: its selections are valid, and their rows lead to the causes.

use metaflow_actors::querier::{Config, Querier};
use metaflow_actors::runtime::supervisor::Supervisor;
use metaflow_api::diagnosis::{Cause, ChangeKind, ChangesRequest, State};
use metaflow_diagnosis::{Context, Detector};
use metaflow_schema::retention::Retention;

use crate::kit::{self, NEW_YEAR, TEST_TIMEOUT};

const ROWS: &str = include_str!("diagnosis/rows.sql");

#[tokio::test]
async fn two_incidents_among_many_services_are_explained() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, store) = kit::engine(dir.path()).await;
    // More services than are examined in any case.
    for insert in ROWS.replace("{services}", "80").replace("{seconds}", "240").split_terminator(";\n") {
        store.rows(insert).await.unwrap();
    }
    let retention = Retention::default();
    let config = Config {
        running_max: 8,
        waiting_max: 64,
        timeout: TEST_TIMEOUT,
        memory_bytes: Some(1 << 30),
        retention,
    };
    let supervisor = Supervisor::start().await.unwrap();
    let querier = Querier::start(&supervisor, store, config).await.unwrap();
    let (source, context) = (querier.at(NEW_YEAR), Context::default());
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
    let changes = metaflow_diagnosis::changes(&source, &request, NEW_YEAR).await.unwrap().changes;
    assert!(
        matches!(&changes[..], [it] if (it.time, it.kind) == (NEW_YEAR - 60, ChangeKind::Crash)),
        "{changes:?}"
    );
    supervisor.stop().await;
    engine.stop().await;
}
