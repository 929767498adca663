//! A cluster of two nodes loses a disk, its store or the right time.

mod slow;

use std::{fs, path::PathBuf, time::Duration};

use metaflow_schema::enums::ObservationPoint;
use metaflow_testkit::disk::SmallDisk;
use metaflow_testkit::{Location, Store, clock, cluster, eventually, free_port, until};
use metaflow_wire::{
    Address, Batch, Container, Heartbeat, Hello, Interface, InventoryUpdate, PROTOCOL_VERSION, SyncRequest,
    Welcome, agent_service_client::AgentServiceClient, seq, sync_request::Body, sync_response,
};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;

use crate::agents::now;
use crate::backup::store_sql;
use crate::profile::stacks;
use crate::prometheus::instant;
use crate::test_node::{Node, acks_until, covers, requests};

const DAY: i64 = 86_400;

struct Cluster {
    nodes: [Node; 2],
    store: Store,
    store_port: u16,
    dir: TempDir,
}

impl Cluster {
    /// The second node has a clock of its own.
    async fn start() -> Self {
        let (dir, store_port) = (tempfile::tempdir().unwrap(), free_port());
        let store = start_store(&dir, store_port).await;
        let nodes = start_nodes(&dir, [(&store, ""), (&store, "")]).await;
        Self { nodes, store, store_port, dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts an empty store with the same address and passwords.
    async fn replace_store(self) -> Self {
        let engine = self.store.engine().unwrap();
        self.store.kill().await.unwrap();
        until("the engine to exit", async || !has_open_files(engine.as_raw_pid())).await;
        fs::remove_dir_all(self.dir.path().join("store/data")).unwrap();
        Self { store: start_store(&self.dir, self.store_port).await, ..self }
    }
}

pub(crate) fn has_open_files(pid: i32) -> bool {
    fs::read_dir(format!("/proc/{pid}/fd")).is_ok_and(|mut files| files.next().is_some())
}

async fn start_store(dir: &TempDir, port: u16) -> Store {
    Store::start_with(dir.path(), &format!("--listen 127.0.0.1:{port}")).await.unwrap()
}

/// Starts n1 and n2, each with a store and a region, and waits until both take work.
async fn start_nodes(dir: &TempDir, places: [(&Store, &str); 2]) -> [Node; 2] {
    let (ports, file) = ([free_port(), free_port()], dir.path().join("clock"));
    clock::set_offset(&file, 0).unwrap();
    let start = async |own: usize, environment| {
        let (store, region) = places[own];
        let table = cluster::table(dir.path(), ports[own], &ports).unwrap();
        let settings = format!("{}{table}{}region = {region:?}\n", store.settings, cluster::TOLERATE_STALLS);
        let (path, location) =
            (dir.path().join(format!("n{}", own + 1)), Location { environment, ..Location::default() });
        let mut process =
            metaflow_testkit::Node::configure_in(&path, own as u16 + 1, location, &settings).unwrap();
        process.restart().await.unwrap();
        Node::new(process)
    };
    let nodes: [Node; 2] =
        tokio::join!(start(0, Vec::new()), start(1, clock::environment(&file).unwrap())).into();
    for node in &nodes {
        expect_members(node, "eligible", json!([true, true])).await;
    }
    nodes
}

async fn expect_members(node: &Node, field: &str, expected: Value) {
    eventually(&format!("{field} to be {expected}"), async || {
        let body = node.page("/v1/cluster/members").await.body;
        let found: Value = body["members"].as_array().unwrap().iter().map(|it| it[field].clone()).collect();
        if found == expected { Ok(()) } else { Err(body) }
    })
    .await;
}

/// Returns the status.
async fn push_line(node: &Node, line: &str) -> u16 {
    let streams = json!({ "streams": [{ "stream": {}, "values": [[format!("{}000000000", now()), line]] }] });
    node.push("/loki/api/v1/push", streams).await.0
}

/// Waits until `doctor` has this verdict on lost data, and returns the loss's ID.
async fn expect_loss(node: &Node, verdict: &str, text: &str) -> String {
    let check = eventually("the loss to be reported", async || {
        let check = node.check("lost data").await;
        if check.contains(text) { Ok(check) } else { Err(check) }
    })
    .await;
    assert!(check.contains(verdict), "{check}");
    eventually("this node to list one loss", async || {
        let losses = node.page("/v1/losses").await.body;
        match losses.as_array().unwrap().as_slice() {
            [loss] => Ok(loss["id"].as_str().unwrap().to_owned()),
            _ => Err(losses),
        }
    })
    .await
}

/// Keeps a control stream open as an agent does: on each new one, it starts with a full inventory.
/// Returns once the node has the first.
async fn keep_connected(node: &Node, welcome: Welcome, containers: Vec<Container>) -> AbortOnDropHandle<()> {
    let (url, Welcome { agent_id, agent_id_proof, .. }) = (node.grpc.clone(), welcome);
    let hello = Hello {
        protocol_version: PROTOCOL_VERSION,
        key: vec![1; metaflow_wire::AGENT_KEY_BYTES],
        machine_id: "machine-1".to_owned(),
        hostname: "machine-1-host".to_owned(),
        agent_id,
        agent_id_proof,
        ..Default::default()
    };
    let addresses = vec![Address { ip: vec![10, 0, 0, 2], prefix_length: 24 }];
    let interfaces = vec![Interface { addresses, ..Default::default() }];
    let inventory = InventoryUpdate { version: 1, full: true, interfaces, containers, ..Default::default() };
    let (reported, mut is_reported) = watch::channel(false);
    let task = AbortOnDropHandle::new(tokio::spawn(async move {
        let mut client = AgentServiceClient::connect(url).await.unwrap();
        loop {
            let (sender, messages) = mpsc::channel(4);
            let send = async |body| sender.send(SyncRequest { body: Some(body) }).await.is_ok();
            send(Body::Hello(hello.clone())).await;
            let mut responses = client.sync(ReceiverStream::new(messages)).await.unwrap().into_inner();
            while let Ok(Some(response)) = responses.message().await {
                if matches!(response.body, Some(sync_response::Body::Welcome(_))) {
                    send(Body::Inventory(inventory.clone())).await;
                }
                // The node handles a stream's messages in order.
                if matches!(response.body, Some(sync_response::Body::Heartbeat(_))) {
                    reported.send_replace(true);
                }
                tokio::time::sleep(Duration::from_millis(500)).await;
                send(Body::Heartbeat(Heartbeat::default())).await;
            }
        }
    }));
    is_reported.changed().await.unwrap();
    task
}

pub(crate) async fn apply_rules(node: &Node, dir: &TempDir, groups: &str) {
    let file = dir.path().join("rules.yaml");
    fs::write(&file, format!("groups:\n{groups}")).unwrap();
    let (code, text) = node.ctl(&["alert", "rule", "apply", file.to_str().unwrap()]).await;
    assert_eq!(code, Some(0), "{text}");
}

/// Waits until the rules with this name are as `is_expected` wants them.
pub(crate) async fn expect_rules(node: &Node, name: &str, is_expected: impl Fn(&[&Value]) -> bool) {
    eventually(&format!("the state of {name}"), async || {
        let body = node.page("/v1/alerts").await.body;
        let rules: Vec<_> =
            body["rules"].as_array().unwrap().iter().filter(|it| it["name"] == name).collect();
        if !rules.is_empty() && is_expected(&rules) { Ok(()) } else { Err(json!(rules)) }
    })
    .await;
}

#[tokio::test]
async fn queries_rules_and_the_detector_warn_of_one_stuck_batch_while_others_are_stored() {
    const COUNT: &str = "SELECT Count(row) AS value FROM l7_flow_log WHERE time >= now() - 3600";
    const PARTS: &str = "ALTER TABLE flow_log.l7_flow_log MODIFY SETTING max_parts_in_total";
    let cluster = Cluster::start().await;
    let [one, two] = &cluster.nodes;
    let group = format!("- {{ name: g, interval: 5s, rules: [{{ alert: Counted, sql: '{COUNT}' }}] }}\n");
    apply_rules(two, &cluster.dir, &group).await;
    let (agent_id, sender, mut acks) = one.ingest("machine-1").await;
    store_sql(&cluster.store, &format!("{PARTS} = 0")).await;
    sender.send(requests(agent_id, seq(1, 1), 1, now())).await.unwrap();
    let (other_id, other, mut other_acks) = one.ingest("machine-2").await;
    let _others = AbortOnDropHandle::new(tokio::spawn(async move {
        for seq in (1..).map(|counter| seq(1, counter)) {
            other.send(Batch { seq, ..stacks(other_id, now()) }).await.unwrap();
            acks_until(&mut other_acks, |ack| covers(&ack.committed, seq)).await;
        }
    }));

    let is_behind = |text: &Value| text.to_string().contains("s behind on node n1");
    until("SQL to warn", async || is_behind(&two.sql("", COUNT).await.body["DESCRIPTION"])).await;
    let export = two.http.post(format!("{}/v1/query/", two.url)).form(&[("sql", COUNT), ("format", "csv")]);
    let headers = format!("{:?}", export.send().await.unwrap().headers());
    assert!(is_behind(&headers.as_str().into()), "{headers}");
    for path in [
        "/prometheus/api/v1/query?query=rate(metaflow_requests_total[5m])",
        "/loki/api/v1/query_range?query={job=\"a\"}",
    ] {
        let body = two.page(path).await.body;
        assert!(is_behind(&body["warnings"]), "{path}: {body}");
    }
    for path in ["/v1/objectives", "/v1/log-patterns?filter=time > now() - 900"] {
        let body = two.page(path).await.body;
        assert!(is_behind(&body["partial"]), "{path}: {body}");
    }
    let trace = two.http.get(format!("{}/tempo/api/v2/traces/1", two.url)).send().await.unwrap();
    let reason = trace.text().await.unwrap();
    assert!(reason.contains("not found") && is_behind(&reason.as_str().into()), "{reason}");
    let search = two.page("/tempo/api/search?q={}").await.body;
    assert!(
        search["metrics"]["completedJobs"].as_u64() < search["metrics"]["totalJobs"].as_u64(),
        "{search}"
    );
    expect_rules(two, "Counted", |rules| is_behind(&rules[0]["warnings"])).await;
    let notes = async |stored| two.page(&format!("/v1/diagnosis?stored={stored}")).await.body["notes"].take();
    assert!(is_behind(&notes(false).await));
    cluster.nodes.iter().for_each(|node| node.process.end_warm_up().unwrap());
    eventually("the detector to keep incidents open", async || {
        let notes = notes(true).await;
        if is_behind(&notes) && notes.to_string().contains("no incident ends") { Ok(()) } else { Err(notes) }
    })
    .await;

    store_sql(&cluster.store, &format!("{PARTS} = 100000")).await;
    acks_until(&mut acks, |ack| covers(&ack.committed, seq(1, 1))).await;
    expect_rules(two, "Counted", |rules| !is_behind(&rules[0]["warnings"])).await;
}

#[tokio::test]
async fn rollups_that_are_behind_show_in_doctor_and_in_responses_but_lose_no_requests() {
    let cluster = Cluster::start().await;
    let [one, two] = &cluster.nodes;
    let stopped = now() / 60 * 60 - 600;
    let requests_in = |interval| {
        format!(
            "INSERT INTO flow_metrics.`application_map.{interval}` (time, request, server_key, \
             observation_point) VALUES ({stopped} + 300, 3, 1, {})",
            ObservationPoint::Server as u8
        )
    };
    let rewind = format!(
        "INSERT INTO rollup.progress (version, minutes_until) SELECT max(version) + 1, {stopped} \
         FROM rollup.progress"
    );
    for sql in [
        format!("ALTER TABLE rollup.progress ADD CONSTRAINT stopped CHECK minutes_until = {stopped}"),
        rewind.clone(),
        requests_in("1s"),
        requests_in("1m"),
    ] {
        store_sql(&cluster.store, &sql).await;
    }
    let count = format!("SELECT Sum(request) FROM application.1m WHERE time >= {stopped}");
    let is_behind = |text: &Value| text.to_string().contains("the rollups are behind: since");
    for node in [one, two] {
        until("SQL to warn", async || {
            // A node's insert that started before the constraint may have replaced the row.
            store_sql(&cluster.store, &rewind).await;
            is_behind(&node.sql("", &count).await.body["partial"])
        })
        .await;
        assert_eq!(node.sql("", &count).await.rows(), [[3]]);
        let check = node.check("rollups").await;
        assert!(check.contains("minutes behind") || check.contains("failed to compute"), "{check}");
    }
    let body =
        two.page("/prometheus/api/v1/query?query=sum(increase(metaflow_requests_total[1h]))").await.body;
    assert!(is_behind(&body["warnings"]) && body["data"]["result"][0]["value"][1] == "3", "{body}");
    assert!(is_behind(&two.page("/v1/top").await.body["partial"]));

    store_sql(&cluster.store, "ALTER TABLE rollup.progress DROP CONSTRAINT stopped").await;
    until("the rollups to catch up", async || two.sql("", &count).await.body["partial"].is_null()).await;
    assert_eq!(two.sql("", &count).await.rows(), [[3]]);
}

#[tokio::test]
async fn a_container_that_ends_during_an_outage_keeps_its_name_across_a_restart() {
    let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
    let store = start_store(&dir, port).await;
    let mut node = Node::start_with(&dir.path().join("n1"), &store.settings).await;
    let (welcome, engine) = (node.welcome("machine-1", &Welcome::default()).await, store.engine().unwrap());
    store.kill().await.unwrap();
    until("the engine to exit", async || !has_open_files(engine.as_raw_pid())).await;
    let container = Container { id: "c0ffee".to_owned(), name: "job".to_owned(), ..Container::default() };
    drop(keep_connected(&node, welcome, vec![container]).await);
    let failures = || fs::read_to_string(node.process.log()).unwrap().matches("store resource names").count();
    let before = failures();
    until("the node to have tried", async || failures() >= before + 2).await;
    node.process.kill().await.unwrap();

    let store = start_store(&dir, port).await;
    node.process.restart().await.unwrap();
    let sql = "SELECT name FROM flow_tag.resources WHERE key = 'c0ffee'";
    until("the name to be stored", async || store_sql(&store, sql).await.contains("job")).await;
}

#[tokio::test]
async fn a_node_with_a_wrong_clock_takes_no_work_and_destroys_no_rows() {
    let cluster = Cluster::start().await;
    let [one, two] = &cluster.nodes;
    let (agent_id, sender, mut acks) = two.ingest("machine-1").await;
    // Beyond the retention of the request log, and beyond `ingest.future_max`.
    for (number, offset) in [(1, 40 * DAY), (2, -4 * DAY)] {
        clock::set_offset(&cluster.path("clock"), offset).unwrap();
        expect_members(one, "eligible_reason", json!([null, "its clock disagrees with the majority"])).await;
        let (status, text) = two.process.health().await.unwrap();
        assert!(status == 503 && text.contains("clock"), "{text}");
        assert_eq!(push_line(two, "retried elsewhere").await, 503);
        assert_eq!(one.process.health().await.unwrap().0, 200);

        sender.send(requests(agent_id, seq(1, number), 7, now())).await.unwrap();
        let ack = acks_until(&mut acks, |ack| !ack.committed.is_empty() || !ack.rejected.is_empty()).await;
        assert!(covers(&ack.committed, seq(1, number)), "{ack:?}");

        clock::set_offset(&cluster.path("clock"), 0).unwrap();
        expect_members(one, "eligible", json!([true, true])).await;
    }
    one.expect_rows("SELECT Count(row) FROM l7_flow_log", json!([[14]])).await;
}
