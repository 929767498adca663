//! The cases that only `./dev test all` runs.

use super::*;

/// Waits until a service has incidents, and returns its only one.
async fn incident_of(node: &Node, service: &str) -> Value {
    wait_for(service, DETECTOR_TIMEOUT, async || {
        let body = node.page(&format!("/v1/incidents?service={service}")).await.body;
        let [incident] = &body["incidents"].as_array().unwrap()[..] else { anyhow::bail!("{body}") };
        Ok(incident.clone())
    })
    .await
    .unwrap()
}

#[tokio::test]
async fn spans_that_arrive_an_hour_late_open_their_incident() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let onset = (now() - 3_600) / 60 * 60;
    send(&node, onset - 180..onset + 60, onset).await;
    send(&node, onset + 60..onset + 180, u64::MAX).await;
    start_detector(&node, onset + 240).await;
    let incident = incident_of(&node, "release-leaf").await;
    let is_near = |field: &str, time: u64| incident[field].as_u64().is_some_and(|it| it.abs_diff(time) <= 10);
    assert!(is_near("start", onset) && is_near("end", onset + 60), "{incident}");
    assert_eq!(incident["finding"]["cause"], "deployment", "{incident}");
    node.terminate().await;
}
