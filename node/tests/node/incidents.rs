//! The detector, its incidents and objectives, on a node that gets only spans and metrics.

mod slow;

use std::{collections::BTreeMap, time::Duration};

use axum::{Json, Router, routing::post};
use metaflow_testkit::{eventually, wait_for};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::agents::now;
use crate::receivers::attributes;
use crate::services::send_spans;
use crate::span_graph::{CLIENT, SERVER};
use crate::test_node::Node;

/// The seconds of requests, and the last ones of them, which have the faults.
const SECONDS: u64 = 720;
const FAULT_SECONDS: u64 = 330;
/// The detector confirms an incident in its third round.
const DETECTOR_TIMEOUT: Duration = Duration::from_secs(300);

/// One request through `CHAIN-front`, `CHAIN-mid` and `CHAIN-leaf`.
#[derive(Clone, Copy)]
struct Request {
    chain: &'static str,
    endpoint: &'static str,
    version: &'static str,
    leaf_ms: u64,
    /// What each of the two calls spends in the network.
    network_ms: u64,
    is_failed: bool,
}

/// The `number`th request of a second to each chain.
fn requests(second: u64, number: u64, is_faulty: bool) -> [Request; 5] {
    let usual = |chain| Request {
        chain,
        endpoint: "/",
        version: "1",
        leaf_ms: 10 + second % 7,
        network_ms: 1,
        is_failed: false,
    };
    let (is_rare, when) = (number == 0 && second.is_multiple_of(30), |ms: u64| ms * u64::from(is_faulty));
    [
        Request { leaf_ms: 10 + when(300), version: if is_faulty { "2" } else { "1" }, ..usual("release") },
        Request { network_ms: 1 + when(200), ..usual("network") },
        Request {
            leaf_ms: 200 + when(3_000) * u64::from(number == 0 && second.is_multiple_of(20)),
            ..usual("tail")
        },
        Request {
            endpoint: if is_rare { "/rare" } else { "/" },
            is_failed: is_rare && is_faulty,
            ..usual("rare")
        },
        usual("healthy"),
    ]
}

/// Sends two requests per second and chain.
async fn send(node: &Node, seconds: std::ops::Range<u64>, onset: u64) {
    let mut services: BTreeMap<(String, &str), Vec<Value>> = BTreeMap::new();
    for (second, number) in seconds.flat_map(|second| [(second, 0), (second, 1)]) {
        for (at, request) in requests(second, number, second >= onset).into_iter().enumerate() {
            let Request { chain, endpoint, version, leaf_ms, network_ms, is_failed } = request;
            let trace = (second << 8) + (number << 4) + at as u64;
            let spans = [
                ("front", SERVER, 2),
                ("front", CLIENT, 2),
                ("mid", SERVER, 1),
                ("mid", CLIENT, 1),
                ("leaf", SERVER, 0),
            ];
            for (id, (tier, kind, calls)) in (1_u64..).zip(spans) {
                let (is_leaf, end_ns) = (tier == "leaf", second * 1_000_000_000);
                let ms = leaf_ms + calls * network_ms;
                let span_id = |id| format!("{:016x}", (trace << 4) + id);
                let service = (format!("{chain}-{tier}"), if is_leaf { version } else { "1" });
                services.entry(service).or_default().push(json!({
                    "traceId": format!("{trace:032x}"), "spanId": span_id(id),
                    "parentSpanId": if id == 1 { String::new() } else { span_id(id - 1) },
                    "name": if is_leaf { endpoint } else { "GET" }, "kind": kind,
                    "startTimeUnixNano": (end_ns - ms * 1_000_000).to_string(),
                    "endTimeUnixNano": end_ns.to_string(),
                    "status": { "code": if is_leaf && is_failed { 2 } else { 0 } },
                }));
            }
        }
    }
    for ((name, version), spans) in services {
        let resource =
            json!({ "attributes": attributes(&[("service.name", &name), ("service.version", version)]) });
        let body = json!({ "resourceSpans": [{ "resource": resource, "scopeSpans": [{ "spans": spans }] }] });
        assert_eq!(node.push("/v1/traces", body).await.0, 200);
    }
}

/// A disk that has 20 minutes left at `start`, and a consumer whose lag has grown for six by then.
async fn send_metrics(node: &Node, seconds: std::ops::Range<u64>, start: u64) {
    let lines = seconds.filter(|second| second.abs_diff(start).is_multiple_of(30)).map(|second| {
        let (time, free) = (second * 1_000_000_000, ((start + 1_200 - second) / 30) << 29);
        let disk = "system_filesystem_usage,job=metaflow-agent,host_name=db-1,\
                    system_filesystem_mountpoint=/data";
        format!(
            "{disk},system_filesystem_state=free bytes={free} {time}\n\
             {disk},system_filesystem_state=used bytes={} {time}\n\
             kafka_consumergroup,consumergroup=billing,topic=orders lag={} {time}\n",
            (100_u64 << 30) - free,
            5 + 100 * (second + 360).saturating_sub(start) / 30
        )
    });
    let lines = String::from_iter(lines);
    if !lines.is_empty() {
        assert_eq!(node.push("/write", lines).await.0, 204);
    }
}

/// The services and causes of findings, in the order of their names.
fn causes<'a>(findings: impl Iterator<Item = &'a Value>) -> Vec<String> {
    let text = |it: &Value| it.as_str().unwrap_or_default().to_owned();
    let mut all =
        Vec::from_iter(findings.map(|it| format!("{}: {}", text(&it["service"]), text(&it["cause"]))));
    all.sort();
    all
}

#[tokio::test]
async fn faults_in_spans_become_incidents_with_one_notification_each() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start_with(dir.path(), "http.public_url = 'https://ui.example/'\n").await;
    let (sender, mut notifications) = mpsc::channel(64);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let receive = async move |Json(body): Json<Value>| drop(sender.send(body).await);
    tokio::spawn(async { axum::serve(listener, Router::new().route("/", post(receive))).await });
    let matchers = r#"alertname=~"Incident|ErrorBudgetBurn""#;
    assert_eq!(node.ctl(&["alert", "receiver", "set", "hook", &url, "--match", matchers]).await.0, Some(0));
    let objective = ["slo", "set", "release-front", "--latency", "100ms", "--target", "99.5"];
    assert_eq!(node.ctl(&objective).await.0, Some(0));

    let start = now();
    let (mut sent, onset) = (start, start - FAULT_SECONDS);
    send(&node, sent - SECONDS..sent, onset).await;
    let mut firing = vec![];
    let expected = [
        "billing: backlog",
        "network-mid: unknown",
        "rare-leaf: endpoint",
        "release-leaf: deployment",
        "tail-leaf: unknown",
    ];
    send_metrics(&node, start - 1_170..start, start).await;
    start_detector(&node, start).await;
    wait_for("a notification for each cause and for the objective", DETECTOR_TIMEOUT, async || {
        let end = now();
        if end >= sent + 10 {
            // A series without a sample for two minutes is no longer a risk.
            send_metrics(&node, sent..end, start).await;
            send(&node, std::mem::replace(&mut sent, end)..end, onset).await;
        }
        while let Ok(body) = notifications.try_recv() {
            firing.extend(body["alerts"].as_array().into_iter().flatten().cloned());
        }
        let labels = firing
            .iter()
            .map(|it| &it["labels"])
            .filter(|it| it["alertname"] == "Incident" && it["cause"] != "limit");
        anyhow::ensure!(causes(labels) == expected && firing.len() == expected.len() + 2, "{firing:#?}");
        Ok(())
    })
    .await
    .unwrap();

    let alert = |name: &str, value: &str| firing.iter().find(|it| it["labels"][name] == value).unwrap();
    let (release, burn) = (alert("cause", "deployment"), alert("alertname", "ErrorBudgetBurn"));
    let id = release["labels"]["incident"].as_str().unwrap();
    assert_eq!(release["generatorURL"], format!("https://ui.example/incidents/{id}"));
    assert!(
        release["annotations"]["impact"]
            .as_str()
            .unwrap()
            .starts_with("release-leaf: the mean latency is 310 ms, up from 10 ms"),
        "{release}"
    );
    assert!(
        burn["annotations"]["summary"]
            .as_str()
            .unwrap()
            .ends_with("99.5% of the requests to release-front take at most 100 ms"),
        "{burn}"
    );
    assert!(alert("cause", "limit")["annotations"]["summary"].as_str().unwrap().contains("/data"));
    check_records(&node, id, onset).await;
    check_budget(&node, sent - onset).await;
    check_second_service_with_the_name(&node, id, sent, onset).await;
    node.terminate().await;
}

/// Waits only until the rollups have the backlog that was sent up to `end`, which the warm-up is for.
async fn start_detector(node: &Node, end: u64) {
    node.process.wait_for_empty_wal(DETECTOR_TIMEOUT).await.unwrap();
    let closed = (end - 12) / 60 * 60;
    let sql = format!(
        "SELECT Sum(request) FROM application WHERE time >= {} AND time < {closed}",
        end - SECONDS - 60
    );
    eventually("the rollups to have the backlog", async || {
        let body = node.sql("", &sql).await.body;
        if body["provisional_since"].is_null() { Ok(()) } else { Err(body) }
    })
    .await;
    node.process.end_warm_up().unwrap();
}

/// That changes the display name of the first, but not its incident.
async fn check_second_service_with_the_name(node: &Node, id: &str, mut sent: u64, onset: u64) {
    send_spans(node, 200, &[("service.name", "release-leaf"), ("deployment.environment", "test")]).await;
    wait_for("the incident to go on under the new name", DETECTOR_TIMEOUT, async || {
        let end = now();
        if end >= sent + 5 {
            send(node, std::mem::replace(&mut sent, end)..end, onset).await;
        }
        let body = node.page("/v1/incidents?service=release-leaf").await.body;
        let [incident] = &body["incidents"].as_array().unwrap()[..] else { panic!("{body}") };
        assert!(incident["id"] == id && incident["end"].is_null(), "{incident}");
        let names = Vec::from_iter(incident["impact"].as_array().unwrap().iter().map(|it| &it["service"]));
        anyhow::ensure!(names.len() == 3 && names[0] == "release-leaf (none)", "{incident}");
        Ok(())
    })
    .await
    .unwrap();
}

async fn check_records(node: &Node, id: &str, onset: u64) {
    let incident = node.page(&format!("/v1/incidents/{id}")).await.body;
    assert!(
        incident["start"].as_u64().unwrap().abs_diff(onset) <= 10 && incident["end"].is_null(),
        "{incident}"
    );
    assert_eq!(incident["finding"]["affected"], json!(["release-mid", "release-front"]));
    let summary = incident["finding"]["summary"].as_str().unwrap();
    assert!(summary.contains("it changed from version 1 to 2"), "{summary}");

    let [fresh, stored] =
        [node.page("/v1/diagnosis").await.body, node.page("/v1/diagnosis?stored=true").await.body];
    let findings = |diagnosis: &Value| causes(diagnosis["findings"].as_array().unwrap().iter());
    assert_eq!((findings(&fresh), &fresh["notes"]), (findings(&stored), &json!([])));
    let of_one = node.page("/v1/diagnosis?service=release-front").await.body;
    assert_eq!((&of_one["findings"][0]["incident"], &of_one["findings"][1]), (&json!(id), &Value::Null));

    let listed = node.page("/v1/incidents?service=release-leaf").await.body;
    assert_eq!((&listed["incidents"][0]["id"], &listed["incidents"][1]), (&json!(id), &Value::Null));
    assert_eq!(listed["deployments"][0]["text"], "changed from version 1 to 2", "{listed}");
    eventually("the alerts to be in the history", async || {
        let (_, text) = node.ctl(&["alert", "history", "--service", "release-front"]).await;
        if text.contains("firing") && text.contains("ErrorBudgetBurn") { Ok(()) } else { Err(text) }
    })
    .await;
}

/// `faulty_seconds` have been sent, of which the last minute or two are not closed.
async fn check_budget(node: &Node, faulty_seconds: u64) {
    let all = node.page("/v1/objectives?service=release-front").await.body;
    let [latency, availability] = &all["objectives"].as_array().unwrap()[..] else { panic!("{all}") };
    let [requests, bad] = ["requests", "bad"].map(|name| latency[name].as_u64().unwrap());
    assert!(
        requests - bad == 2 * (SECONDS - FAULT_SECONDS)
            && (FAULT_SECONDS..=faulty_seconds).contains(&(bad / 2)),
        "{all}"
    );
    let expected = 1.0 - bad as f64 / requests as f64 / 0.005;
    assert!((latency["budget_left"].as_f64().unwrap() - expected).abs() < 1e-6, "{all}");
    assert_eq!((&availability["is_default"], &availability["budget_left"]), (&json!(true), &json!(1.0)));

    let mut outdated = latency["objective"].clone();
    outdated["target"] = json!(0.9);
    for (old, expected) in [(&outdated, 409), (&Value::Null, 409), (&latency["objective"], 200)] {
        let change = json!({ "replace": { "old": old, "new": latency["objective"] } });
        let (status, text) = node.push("/v1/objectives", &change).await;
        assert!(status == expected && text.contains("99.5%"), "{old}: {text}");
    }

    let (status, preview) = node.push("/v1/objectives/preview", &latency["objective"]).await;
    let preview: Value = serde_json::from_str(&preview).unwrap();
    assert!(status == 200 && preview["firing"].as_array().unwrap().len() == 1, "{preview}");
}
