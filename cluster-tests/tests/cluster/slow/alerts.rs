//! Crashes the node that evaluates an alerting rule or runs the detector, and checks what the node that takes
//! over does.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result, ensure};
use metaflow_testkit::{Node, binary, cluster::Cluster, wait_for};
use serde_json::{Value, json};
use tokio::sync::mpsc;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The detector starts a minute after its node.
const DETECTOR_TIMEOUT: Duration = Duration::from_secs(240);
/// They share their group, and so their owner, with the rule that fires.
const PENDING_RULES: usize = 2;

/// The owner of each rule, and since when its alert has been active.
type Owners = BTreeMap<String, (Value, Value)>;

#[tokio::test(flavor = "multi_thread")]
async fn alerts_survive_the_crash_of_their_node() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (url, mut notifications) = webhook().await?;
    let Cluster { mut nodes, store: _store } = Cluster::start(dir.path(), 3, "").await?;
    wait_for("all nodes to be assigned work", WAIT_TIMEOUT, async || {
        let members = ctl(&nodes[0], &["member", "list", "-o", "json"]).await?;
        ensure!(members.as_array().into_iter().flatten().all(|it| it["eligible"] == true), "{members}");
        Ok(())
    })
    .await?;
    let pending = (0..PENDING_RULES).map(|number| format!("{{alert: P{number}, expr: vector(1), for: 1h}}"));
    let rules = pending.collect::<Vec<_>>().join(", ");
    let yaml =
        format!("groups: [{{name: g, interval: 1s, rules: [{{alert: F, expr: fault_level > 0}}, {rules}]}}]");
    let file = dir.path().join("rules.yaml");
    std::fs::write(&file, yaml)?;
    ctl(&nodes[0], &["alert", "receiver", "set", "hook", &url]).await?;
    ctl(&nodes[0], &["alert", "rule", "apply", &file.to_string_lossy()]).await?;
    set_fault(&nodes[0], 1).await?;
    let firing = next(&mut notifications, "firing").await?;
    let before =
        wait_for("all rules to be evaluated", WAIT_TIMEOUT, async || owners(&nodes[0]).await).await?;
    ensure!(notifications.is_empty(), "more than one node sent the notification");

    let members = ctl(&nodes[0], &["member", "list", "-o", "json"]).await?;
    let owner = members.as_array().and_then(|all| all.iter().position(|it| it["name"] == before["F"].0));
    let owner = owner.context("the owner is not a member")?;
    let survivor = (owner + 1) % nodes.len();
    nodes[owner].kill().await?;
    // The next owner never sees the condition.
    set_fault(&nodes[survivor], 0).await?;
    let resolved = next(&mut notifications, "resolved").await?;
    ensure!(resolved["startsAt"] == firing["startsAt"], "{firing} was resolved as {resolved}");
    let after =
        wait_for("all rules to be taken over", WAIT_TIMEOUT, async || owners(&nodes[survivor]).await).await?;
    ensure!(before.iter().any(|(name, (node, _))| name != "F" && *node != after[name].0), "{before:?}");
    ensure!(before.iter().all(|(name, (_, since))| *since == after[name].1), "{before:?} became {after:?}");

    nodes[owner].restart().await?;
    wait_for("the rules to return, with their alerts", WAIT_TIMEOUT, async || {
        let owners = owners(&nodes[survivor]).await?;
        ensure!(owners == before, "{before:?} became {owners:?}");
        Ok(())
    })
    .await?;
    ensure!(notifications.is_empty(), "the restarted node repeated a notification");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn incidents_survive_the_crash_of_their_node() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let Cluster { mut nodes, store: _store } = Cluster::start(dir.path(), 2, "").await?;
    let incident_when = async |node: &Node, is_failing: bool, is_wanted: &dyn Fn(&Value) -> bool| {
        wait_for("the incident", DETECTOR_TIMEOUT, async || {
            send_requests(node, is_failing).await?;
            let mut all = node.get("/v1/incidents").await?;
            ensure!(all["incidents"][1].is_null() && is_wanted(&all["incidents"][0]), "{all}");
            Ok(all["incidents"][0].take())
        })
        .await
    };
    let opened = incident_when(&nodes[0], true, &|it| it["impact"][0]["failed"].as_u64() > Some(0)).await?;
    incident_when(&nodes[1], true, &|it| it["id"] == opened["id"]).await?;

    let has_opened =
        |node: &Node| std::fs::read_to_string(node.log()).is_ok_and(|it| it.contains("opened an incident"));
    let owner = nodes.iter().position(has_opened).context("no node has logged the incident")?;
    nodes[owner].kill().await?;
    let ended = incident_when(&nodes[1 - owner], false, &|it| it["end"].is_number()).await?;
    ensure!((&ended["id"], &ended["start"]) == (&opened["id"], &opened["start"]), "{opened} became {ended}");

    nodes[owner].restart().await?;
    incident_when(&nodes[owner], false, &|it| it["end"] == ended["end"]).await?;
    Ok(())
}

/// Sends the spans of ten requests to one service, which end now.
async fn send_requests(node: &Node, is_failing: bool) -> Result<()> {
    let nanos = std::time::UNIX_EPOCH.elapsed()?.as_nanos();
    let span = |number: u64| {
        json!({
            "traceId": format!("{nanos:032x}"), "spanId": format!("{number:016x}"), "name": "GET", "kind": 2,
            "startTimeUnixNano": (nanos - 1_000_000).to_string(), "endTimeUnixNano": nanos.to_string(),
            "status": { "code": if is_failing { 2 } else { 0 } },
        })
    };
    let resource = json!({ "attributes": [{ "key": "service.name", "value": { "stringValue": "cart" } }] });
    let spans =
        json!([{ "resource": resource, "scopeSpans": [{ "spans": Vec::from_iter((1..=10).map(span)) }] }]);
    let request = node.http_builder()?.build()?.post(format!("{}/v1/traces", node.http_url()));
    request.json(&json!({ "resourceSpans": spans })).send().await?.error_for_status()?;
    Ok(())
}

/// The alert in the next notification, which must have this status.
async fn next(notifications: &mut mpsc::Receiver<Value>, status: &str) -> Result<Value> {
    let body = tokio::time::timeout(WAIT_TIMEOUT, notifications.recv()).await.ok().flatten();
    let mut body = body.with_context(|| format!("no {status} notification arrived"))?;
    ensure!(body["status"] == status, "expected {status}: {body}");
    Ok(body["alerts"][0].take())
}

/// Writes the metric `fault_level` through a node.
async fn set_fault(node: &Node, value: u8) -> Result<()> {
    let client = node.http_builder()?.build()?;
    let request = client.post(format!("{}/write", node.http_url()));
    request.body(format!("fault,instance=10.0.0.1:80 level={value}")).send().await?.error_for_status()?;
    Ok(())
}

/// Fails unless a node reports that each of the test's rules is evaluated and has an alert.
async fn owners(node: &Node) -> Result<Owners> {
    let rules = ctl(node, &["alert", "rule", "list", "-o", "json"]).await?;
    let mut owners = Owners::new();
    for rule in rules.as_array().into_iter().flatten().filter(|rule| rule["group"] == "g") {
        let since = &rule["alerts"][0]["active_at"];
        ensure!(rule["health"] == "ok" && since.is_number(), "{rule}");
        owners.insert(
            rule["name"].as_str().unwrap_or_default().to_owned(),
            (rule["node"].clone(), since.clone()),
        );
    }
    ensure!(owners.len() == PENDING_RULES + 1, "{rules}");
    Ok(owners)
}

/// Runs `metaflow ctl` against a node. Returns its output if that is JSON.
async fn ctl(node: &Node, arguments: &[&str]) -> Result<Value> {
    let mut command = tokio::process::Command::new(binary("metaflow"));
    let output = command.env("METAFLOW_URL", node.http_url()).arg("ctl").args(arguments).output().await?;
    ensure!(output.status.success(), "{arguments:?}: {output:?}");
    Ok(serde_json::from_slice(&output.stdout).unwrap_or_default())
}

/// Starts a webhook. Returns its URL and the bodies that it receives.
async fn webhook() -> Result<(String, mpsc::Receiver<Value>)> {
    let (sender, notifications) = mpsc::channel(64);
    let receive = async move |axum::Json(body)| drop(sender.send(body).await);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let router = axum::Router::new().route("/", axum::routing::post(receive));
    tokio::spawn(async { axum::serve(listener, router).await });
    Ok((url, notifications))
}
