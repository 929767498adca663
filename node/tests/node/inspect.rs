//! Cluster introspection: each of two real nodes is queried about both, over HTTP and with `metaflow ctl`.

use std::{io::Read as _, path::Path, time::Duration};

use metaflow_testkit::{Store, cluster::TOLERATE_STALLS, eventually, free_port};
use metaflow_wire::{
    Batch, Heartbeat, Hello, PROTOCOL_VERSION, SyncRequest, seq, sync_request, sync_response,
};
use rustix::process::Signal;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;

use crate::{
    agents::now,
    test_node::{Node, acks_until, covers, program, requests},
};

/// The identity of `machine-1` with the key that all test agents have.
const IDENTITY: &str = "machine-1~7ba37425c313b42fecc07b58";

/// Polls an endpoint until its response satisfies a condition.
pub(crate) async fn poll_until(node: &Node, path: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    eventually(path, async || {
        let body = node.page(path).await.body;
        if wanted(&body) { Ok(body) } else { Err(body) }
    })
    .await
}

/// Starts two nodes and the store that they share. `settings` has further sections for both.
pub(crate) async fn start_pair(dirs: [&Path; 2], settings: &str) -> ([Node; 2], Store) {
    let store = Store::start(dirs[0]).await.unwrap();
    let ports = [free_port(), free_port()];
    let secret = dirs[0].join("secret");
    std::fs::write(&secret, "a cluster secret for tests that is long enough").unwrap();
    let cluster = |own: usize| {
        format!(
            "{}{settings}[cluster]\nlisten = \"127.0.0.1:{}\"\nseeds = [\"127.0.0.1:{}\"]\nsecret_file = \
             {secret:?}\n{TOLERATE_STALLS}",
            store.settings,
            ports[own],
            ports[1 - own]
        )
    };
    let settings = [cluster(0), cluster(1)];
    let (one, two) = tokio::join!(
        Node::start_member(dirs[0], 1, &settings[0]),
        Node::start_member(dirs[1], 2, &settings[1])
    );
    ([one, two], store)
}

/// Connects an agent that sends heartbeats until the returned task is dropped.
pub(crate) async fn connect(node: &Node, machine_id: &str) -> (u32, AbortOnDropHandle<()>) {
    let (sender, requests) = mpsc::channel(4);
    let hello = Hello {
        protocol_version: PROTOCOL_VERSION,
        key: vec![1; metaflow_wire::AGENT_KEY_BYTES],
        machine_id: machine_id.to_owned(),
        hostname: format!("{machine_id}-host"),
        ..Default::default()
    };
    sender.send(SyncRequest { body: Some(sync_request::Body::Hello(hello)) }).await.unwrap();
    let mut responses = node.agent().await.sync(ReceiverStream::new(requests)).await.unwrap().into_inner();
    let Some(sync_response::Body::Welcome(welcome)) = responses.message().await.unwrap().unwrap().body else {
        panic!("the first response is not a Welcome")
    };
    let heartbeats = tokio::spawn(async move {
        let _responses = responses;
        let heartbeat = SyncRequest { body: Some(sync_request::Body::Heartbeat(Heartbeat::default())) };
        while sender.send(heartbeat.clone()).await.is_ok() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    });
    (welcome.agent_id, AbortOnDropHandle::new(heartbeats))
}

#[tokio::test]
async fn any_node_locates_agents_batches_and_tag_values() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let ([mut one, two], store) = start_pair([dirs[0].path(), dirs[1].path()], "").await;
    let balance = poll_until(&two, "/v1/balance", |page| {
        page["now"]["nodes"].as_array().is_some_and(|nodes| {
            nodes.len() == 2 && nodes.iter().all(|node| node["shards"].as_u64() > Some(0))
        })
    })
    .await;
    assert!(balance["now"]["shards_max_to_mean"].as_f64().unwrap() <= 1.05, "{balance}");
    let moves = two.page("/v1/balance?without=n1").await.body;
    assert_eq!(moves["then"]["nodes"].as_array().map(Vec::len), Some(1), "{moves}");
    assert!(moves["moves"]["shards"].as_u64() > Some(0), "{moves}");

    // This sends its own Hello, which would replace an earlier control stream.
    let (_, sender, mut acks) = one.ingest("machine-1").await;
    let (agent_id, _heartbeats) = connect(&one, "machine-1").await;
    check_agents(&two, agent_id).await;
    let batch = seq(1, 1);
    sender.send(requests(agent_id, batch, 7, now())).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, batch)).await;
    let mut damaged: Batch = requests(agent_id, seq(1, 2), 1, now());
    damaged.crc ^= 1;
    sender.send(damaged).await.unwrap();
    acks_until(&mut acks, |ack| ack.rejected.iter().any(|rejection| rejection.seq == seq(1, 2))).await;
    check_batches(&two, agent_id).await;
    // While ClickHouse is paused, the batch is in flight, and the node reports where it is.
    store.signal_engine(Signal::STOP).unwrap();
    sender.send(requests(agent_id, seq(1, 4), 2, now())).await.unwrap();
    let path = format!("/v1/ingest/trace?agent={agent_id}&seq=1:4");
    let part = "in the WAL of n1 for";
    let trace = poll_until(&two, &path, |page| page["nodes"][0]["state"] == "inserting").await;
    assert!(trace["conclusion"].as_str().unwrap().contains(part), "{trace}");
    let wal = poll_until(&two, "/v1/wal", |page| {
        page["nodes"][0]["response"]["oldest_seconds"].as_f64() > Some(0.5)
    })
    .await;
    assert_eq!(
        (&wal["nodes"][0]["response"]["batches"], &wal["nodes"][0]["response"]["writing"]),
        (&1.into(), &1.into())
    );
    store.signal_engine(Signal::CONT).unwrap();
    poll_until(&two, &path, |page| page["is_stored"] == true).await;
    names(&two, &one).await;
    check_hosts(&two).await;
    let _second_agent = check_events(&two, &one).await;
    check_invalid_requests(&two).await;
    // The second agent's name takes a moment to reach the replica.
    poll_until(&two, "/v1/dictionary/verify", |page| page["is_consistent"] == true).await;
    check_commands(&two, agent_id, dirs[0].path()).await;

    one.process.kill().await.unwrap();
    let silent = poll_until(&two, "/v1/wal", |page| page["nodes"][0]["error"].is_string()).await;
    assert_eq!(silent["nodes"][1]["response"]["state"], "open", "the other nodes still respond: {silent}");
    let trace = two.page(&format!("/v1/ingest/trace?agent={agent_id}&seq=9:9")).await.body;
    assert!(trace["conclusion"].as_str().unwrap().contains("one node did not respond"), "{trace}");
    let (code, text) = two.ctl(&["wal", "status"]).await;
    assert!(code == Some(3) && text.contains("n1: "), "{text}");
    check_dead_peer(&two, dirs[0].path()).await;
    check_removed_peer(one, two).await;
}

/// The first node has been removed while it was dead.
async fn check_removed_peer(mut one: Node, two: Node) {
    let refusal = format!("{:#}", one.process.restart().await.unwrap_err());
    assert!(refusal.contains("node 1 was removed from the cluster"), "{refusal}");
    one.process.take_exit_status().unwrap();
    assert_eq!(two.ctl(&["member", "show", "n1"]).await.0, Some(1));
    for (arguments, code, part) in [
        (&["member", "remove", "n2", "--force"][..], 4, "cannot remove itself"),
        (&["member", "remove", "7"], 4, "--force"),
        (&["member", "readmit", "7"], 1, "those are [1]"),
        (&["member", "readmit", "1"], 0, "node 1 can start again"),
    ] {
        let (found, text) = two.ctl(arguments).await;
        assert!(found == Some(code) && text.contains(part), "{arguments:?}: {found:?} {text}");
    }
    one.process.restart().await.unwrap();
    poll_until(&two, "/v1/cluster/members/n1", |member| member["state"] == "ready").await;
    assert_eq!(two.ctl(&["member", "remove", "n1", "--force"]).await.0, Some(0));
    let ending = format!("{:#}", one.process.ended().await.unwrap_err());
    assert!(ending.contains("exit status: 1"), "{ending}");
    two.terminate().await;
}

/// Checks what a node reports about a dead peer, and the fix that it suggests.
async fn check_dead_peer(node: &Node, dir: &Path) {
    poll_until(node, "/v1/cluster/members/n1", |member| member["state"] == "dead").await;
    let bundle = dir.join("bundle-without-n1.tar.gz").display().to_string();
    for (arguments, code, part) in [
        (&["doctor"][..], 3, "n1    fail    node"),
        (&["doctor", "--problems"], 3, "n1: node: check whether it is running"),
        (&["status"], 3, "is dead or unreachable"),
        (&["member", "show", "n1"], 0, "it is dead"),
        (&["member", "drain", "n1", "--dry-run"], 4, "member remove n1"),
        (&["member", "drain", "n1", "--force"], 4, "member remove n1"),
        (&["member", "reachability", "-o", "csv"], 3, "from,to,milliseconds,error\r\n"),
        (&["debug", "bundle", "--file", &bundle], 3, "(missing in wal.json, dictionary.json, "),
        (&["member", "remove", "n1", "--dry-run"], 0, "n1 would be removed from the member list of n2"),
        (&["member", "show", "n1"], 0, "it is dead"),
        (&["member", "remove", "n1"], 0, "n1 is removed from the member list of n2"),
        (&["member", "show", "n1"], 1, "unknown node \"n1\""),
    ] {
        let (found, text) = node.ctl(arguments).await;
        assert_eq!(found, Some(code), "{arguments:?}: {text}");
        assert!(text.contains(part), "{arguments:?}: {text}");
    }
}

/// Runs every subcommand against the node that has neither the agent nor the batch.
async fn check_commands(node: &Node, agent_id: u32, dir: &Path) {
    let agent = agent_id.to_string();
    let bundle = dir.join("bundle.tar.gz").display().to_string();
    for (arguments, code, part) in [
        (&["shard", "explain", "machine-1-host"][..], 0, "it is connected to n1"),
        (&["shard", "explain", "nobody"], 1, "no node knows"),
        (&["balance", "--without", "n1"], 0, "would move"),
        (&["dict", "stats"], 0, "IDS USED"),
        (&["dict", "lookup", "agent", IDENTITY], 0, "partition"),
        (&["dict", "resolve", "agent", &agent, "-o", "json"], 0, IDENTITY),
        (&["dict", "verify"], 0, "0 of 1024 partitions differ"),
        (&["wal", "status", "-o", "wide"], 0, "SYNCS"),
        (&["ingest", "trace", &agent, "1:1"], 0, "stored: 7 rows"),
        (&["ingest", "trace", &agent, "1:9"], 3, "not in any node's WAL"),
        (
            &["ingest", "trace", "machine-1-host", "1:1"],
            0,
            &format!("agent {agent} machine-1-host, batch 1:1"),
        ),
        (&["ingest", "trace", "machine-1", "1:1"], 0, "stored: 7 rows"),
        (&["ingest", "trace", "nobody", "1:1"], 1, "no node knows an agent"),
        (&["agent", "show", &agent, "-o", "json"], 0, "\"node\": \"n1\""),
        (&["doctor", "--node", "n1"], 0, "disk sync"),
        (&["events", "--kind", "agent"], 0, "connected"),
        (&["events", "--kind", "noise"], 1, "one of node, member"),
        (&["debug", "bundle", "--file", &bundle], 0, "bundle.tar.gz"),
        (&["debug", "bundle", "--file", &bundle], 1, "failed to write"),
    ] {
        let (found, text) = node.ctl(arguments).await;
        assert_eq!(found, Some(code), "{arguments:?}: {text}");
        assert!(text.contains(part), "{arguments:?}: {text}");
    }
}

/// Collects a debug bundle from a node that is waiting for ClickHouse. It must not contain any secrets.
#[tokio::test]
async fn no_secret_is_in_a_bundle() {
    let dir = tempfile::tempdir().unwrap();
    let tokens = dir.path().join("tokens");
    let created = tokio::process::Command::new(program())
        .args(["ctl", "token", "create", "--name", "operator", "--scope", "read", "--file"])
        .arg(&tokens)
        .output();
    let token = String::from_utf8(created.await.unwrap().stdout).unwrap().trim().to_owned();
    let (cluster, password) = ("the-secret-of-the-cluster-0123456789abcdef", "the password of the store");
    let secret_file = dir.path().join("secret");
    std::fs::write(&secret_file, cluster).unwrap();
    let settings = format!(
        "http.tokens_file = {tokens:?}\n[cluster]\nsecret_file = {secret_file:?}\n\
         [store]\nmode = \"server\"\nurls = [\"http://127.0.0.1:1\"]\npassword = \"{password}\"\n"
    );
    let node = Node::spawn_with(dir.path(), &settings).await;
    let file = dir.path().join("bundle.tar.gz");
    let (code, text) =
        node.ctl(&["debug", "bundle", "--file", &file.display().to_string(), "--token", &token]).await;
    assert_eq!(code, Some(3), "what needs the store is missing: {text}");
    let stored = std::fs::read_to_string(&tokens).unwrap();
    let digest = stored.split('"').find(|part| part.len() == 64).expect("a digest is in the file");
    let mut names = Vec::new();
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(std::fs::File::open(&file).unwrap()));
    for entry in archive.entries().unwrap() {
        let mut entry = entry.unwrap();
        let mut text = String::new();
        entry.read_to_string(&mut text).unwrap();
        let name = entry.path().unwrap().display().to_string();
        for secret in [cluster, password, &token, digest] {
            assert!(!text.contains(secret), "{name} has {secret}");
        }
        names.push(name);
    }
    for name in [
        "status.json",
        "members.json",
        "doctor.json",
        "node-1/log.txt",
        "node-1/configuration.txt",
        "node-1/metrics.txt",
    ] {
        assert!(names.contains(&format!("metaflow-bundle/{name}")), "{name} is not in {names:?}");
    }
}

/// The agent is connected to the other node, and can be looked up by ID or by either name.
async fn check_agents(node: &Node, agent_id: u32) {
    for name in [&agent_id.to_string(), "machine-1-host", "machine-1"] {
        let shard = node.page(&format!("/v1/shard?agent={name}")).await.body;
        assert_eq!(shard["agent_id"], agent_id, "{shard}");
        assert_eq!(shard["connected_to"], serde_json::json!(["n1"]), "{shard}");
        assert_eq!(shard["candidates"].as_array().map(Vec::len), Some(2), "{shard}");
        assert_eq!(shard["candidates"][0]["verdict"], "primary", "{shard}");
    }
}

async fn check_batches(node: &Node, agent_id: u32) {
    for (batch, is_stored, part) in [
        (seq(1, 1).to_string(), true, "stored: 7 rows in flow_log.l7_flow_log"),
        ("1:2".to_owned(), false, "rejected by n1 and lost: payload checksum"),
        ("1:3".to_owned(), false, "not in any node's WAL or in a table"),
    ] {
        let trace = node.page(&format!("/v1/ingest/trace?agent={agent_id}&seq={batch}")).await.body;
        assert!(trace["conclusion"].as_str().unwrap().contains(part), "{trace}");
        assert_eq!(trace["is_stored"], is_stored, "{trace}");
    }
    let wal = node.page("/v1/wal").await.body;
    for at in 0..2 {
        assert_eq!(wal["nodes"][at]["response"]["state"], "open", "{wal}");
        assert_eq!(wal["nodes"][at]["response"]["batches"], 0, "{wal}");
    }
    assert_eq!(wal["nodes"][0]["response"]["committed"], 1, "{wal}");
}

async fn names(node: &Node, other: &Node) {
    let found = poll_until(node, &format!("/v1/dictionary/lookup?kind=agent&name={IDENTITY}"), |page| {
        page["nodes"].as_array().is_some_and(|nodes| {
            nodes.iter().all(|node| node["ids"].as_array().is_some_and(|ids| ids.len() == 1))
        })
    })
    .await;
    assert!(found["owner"].is_string() && found["replicas"].as_array().map(Vec::len) == Some(1), "{found}");
    let id = found["canonical_id"].as_u64().unwrap();
    let resolved = node.page(&format!("/v1/dictionary/resolve?kind=agent&id={id}")).await.body;
    assert_eq!(resolved["names"], serde_json::json!([IDENTITY]), "{resolved}");
    let fine = poll_until(node, "/v1/dictionary/verify", |page| page["is_consistent"] == true).await;
    assert!(fine["nodes"][0]["store"]["compared"]["entries"].as_u64() > Some(2), "{fine}");
    let stats = node.page("/v1/dictionary/stats").await.body;
    assert!(
        stats["nodes"][0]["response"]["kinds"].as_array().is_some_and(|kinds| kinds.len() > 2),
        "{stats}"
    );
    assert_eq!(other.metric("metaflow_dictionary_aliases{kind=\"agent\"}").await, 0.0);
}

async fn check_hosts(node: &Node) {
    let doctor = node.page("/v1/doctor").await.body;
    for at in 0..2 {
        let checks = doctor["nodes"][at]["response"]["checks"].as_array().unwrap();
        for name in
            ["socket", "gossip socket", "mtu", "clock", "disk space", "disk sync", "file limit", "store"]
        {
            assert!(checks.iter().any(|check| check["check"] == name), "{name} is not in {doctor}");
        }
        let tables = checks.iter().filter(|check| check["check"] == "table").collect::<Vec<_>>();
        assert!(tables.len() == 1 && tables[0]["health"] == "ok", "{doctor}");
    }
    let settings = node.page("/v1/settings").await.body;
    assert!(
        settings["nodes"][0]["response"]["configuration"].as_str().unwrap().contains("node_id: 1"),
        "{settings}"
    );
    let logs = node.page("/v1/logs?node=n1").await.body;
    let lines = logs["nodes"][0]["response"]["lines"].to_string();
    assert!(
        lines.contains("the node is ready") && logs["nodes"].as_array().map(Vec::len) == Some(1),
        "{logs}"
    );
}

/// Connects another agent and returns its heartbeat task.
async fn check_events(node: &Node, other: &Node) -> AbortOnDropHandle<()> {
    let of = |page: &Value, at: usize| page["nodes"][at]["response"]["events"].to_string();
    poll_until(node, "/v1/events", |page| {
        of(page, 1).contains("node 1 joined")
            && of(page, 0).contains("connected")
            && of(page, 0).contains("is responding")
    })
    .await;
    let page = node.page("/v1/events").await.body;
    let next = |at: usize| page["nodes"][at]["response"]["next"].as_u64().unwrap();
    let (_, heartbeats) = connect(other, "machine-2").await;
    let path = format!("/v1/events?kind=agent&after=1:{},2:{}", next(0), next(1));
    let page = poll_until(node, &path, |page| of(page, 0).contains("connected")).await;
    assert_eq!(page["nodes"][0]["response"]["events"][0]["kind"], "agent", "{page}");
    heartbeats
}

async fn check_invalid_requests(node: &Node) {
    for (path, part) in [
        ("/v1/shard", "agent"),
        ("/v1/shard?agent=nobody", "no node knows"),
        ("/v1/balance?without=n9", "n9"),
        ("/v1/ingest/trace?agent=1&seq=x", "GENERATION:COUNTER"),
        ("/v1/dictionary/lookup?kind=colour&name=x", "pod_ns"),
        ("/v1/wal?node=n7", "the nodes are n1, n2"),
        ("/v1/events?kind=noise", "one of `node`, `member`"),
        ("/v1/balance?with=x", "with: invalid digit"),
    ] {
        let response = node.page(path).await;
        assert_eq!(response.status, 400, "{path}");
        assert!(response.description().contains(part), "{path}: {response:?}");
    }
}
