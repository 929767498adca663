//! Backups of a running node, in a directory and in S3, restored into an empty store.

mod slow;

use std::path::Path;

use metaflow_schema::{
    ddl::{DROPPED, RETENTION, dropped_key},
    tables::LOGS,
};
use metaflow_testkit::{Store, free_port, until};
use metaflow_wire::{Batch, Welcome};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::{
    agents::now,
    secure::run,
    test_node::{Node, acks_until, configure, covers, requests},
};

/// The settings of a single node that backs up to a directory, and keeps requests for so many days.
fn single(backups: &Path, days: u32) -> String {
    format!("[store]\nmode = \"embedded\"\nbackups = {backups:?}\n[retention]\nrequests = \"{days}d\"\n")
}

/// Checks the number of stored requests by their agent's machine ID and their endpoint.
async fn check_requests(node: &Node, expected: &[&str]) {
    let sql = "SELECT agent, endpoint, Count(row) FROM l7_flow_log GROUP BY agent, endpoint ORDER BY agent";
    let response = node.sql("", sql).await;
    let name = |cell: &Value| cell.as_str().unwrap().split('~').next().unwrap().to_owned();
    let describe = |row: &Vec<Value>| format!("{} {} {}", name(&row[0]), name(&row[1]), row[2]);
    assert_eq!(response.rows().iter().map(describe).collect::<Vec<_>>(), expected, "{response:?}");
}

/// Sends a batch of requests and waits until it is committed. Returns the agent's ID.
async fn send(node: &Node, machine: &str, seq: u64, rows: u32, second: u64, resent: bool) -> u32 {
    let mut agent = node.connect(machine, &Welcome::default()).await;
    let (batches, mut acks) = agent.ingest().await;
    let agent_id = agent.welcome.agent_id;
    batches.send(Batch { resent, ..requests(agent_id, seq, rows, second) }).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, seq)).await;
    agent_id
}

/// Restores into `dir`, with a configuration that ends with `settings`.
async fn restore(name: &str, dir: &Path, settings: &str, more: &[&str]) -> (Option<i32>, String) {
    let config = configure(dir, settings).config_file();
    run(&[&["ctl", "restore", name, "--config", config.to_str().unwrap()], more].concat()).await
}

/// Makes a backup of this kind, and returns its name and the share of its bytes that it wrote.
async fn back_up(node: &Node, kind: &str) -> (String, f64) {
    let text = succeeds(node, &["backup"]).await;
    assert!(text.contains(&format!(" {kind} backup")), "{text}");
    let backup = node.page("/v1/backup").await.body;
    let share = backup["written_bytes"].as_f64().unwrap() / backup["total_bytes"].as_f64().unwrap();
    (text.split(' ').next().unwrap().to_owned(), share)
}

/// Runs a statement directly in ClickHouse, and returns the response.
pub(crate) async fn store_sql(store: &Store, sql: &str) -> String {
    let settings: toml::Table = toml::from_str(&store.settings).unwrap();
    let settings = &settings["store"];
    let password = std::fs::read_to_string(settings["password_file"].as_str().unwrap()).unwrap();
    let http = metaflow_tls::http::builder().no_proxy().build().unwrap();
    let request = http.post(settings["urls"][0].as_str().unwrap()).body(sql.to_owned());
    let request = request.header("X-ClickHouse-User", "metaflow").header("X-ClickHouse-Key", password.trim());
    request.send().await.unwrap().error_for_status().unwrap().text().await.unwrap()
}

async fn succeeds(node: &Node, arguments: &[&str]) -> String {
    let (code, text) = node.ctl(arguments).await;
    assert_eq!(code, Some(0), "{arguments:?}: {text}");
    text
}

#[tokio::test]
async fn restored_node_has_old_rows_and_stores_new_and_resent_ones_once() {
    let [old, new, backups] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    // Under the default retention, ClickHouse would discard last week's rows as they are restored.
    let (settings, today, last_week) = (single(backups.path(), 10), now(), now() - 7 * 86_400);
    let node = Node::start_with(old.path(), &settings).await;
    let a = send(&node, "a", 1, 3, last_week, false).await;
    let log = json!({"streams": [{"stream": {"app": "x"}, "values": [[format!("{today}000000000"), "hi"]]}]});
    assert_eq!(node.push("/loki/api/v1/push", log).await.0, 204);
    node.expect_rows("SELECT body FROM logs", json!([["hi"]])).await;

    // An increment whose first base is gone can neither be restored, nor be the base of another.
    let (first, _) = back_up(&node, "full").await;
    back_up(&node, "incremental").await;
    let (orphan, _) = back_up(&node, "incremental").await;
    std::fs::remove_dir_all(backups.path().join(first)).unwrap();
    let (base, _) = back_up(&node, "full").await;
    // Nor can a base in which one bit has changed.
    let parts = backups.path().join(base).join("shard-0/rows/data/flow_log/l7_flow_log");
    let file = std::fs::read_dir(parts).unwrap().next().unwrap().unwrap().path().join("data.bin");
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[100] ^= 1;
    std::fs::write(file, bytes).unwrap();
    back_up(&node, "full").await;

    send(&node, "a", 2, 4, today, false).await;
    check_requests(&node, &["a /cart 7"]).await;
    succeeds(&node, &["tag", "service", "billing", "--address", ":7777"]).await;
    let (name, share) = back_up(&node, "incremental").await;
    assert!(share < 0.6, "{share}");
    // The backup knows neither this agent's ID nor its batch, but the agent still has both.
    let b = send(&node, "b", 1, 5, today, false).await;
    drop(node);

    let short = single(backups.path(), 3);
    for (name, settings, part) in [
        (&orphan, settings.as_str(), "lacks a backup that it is based on"),
        (&name, &short, "retention.requests"),
        (&name, "", "no backup location"),
    ] {
        let (code, text) = restore(name, new.path(), settings, &[]).await;
        assert!(code == Some(1) && text.contains(part), "{text}");
    }
    let (code, text) = restore(&name, new.path(), &settings, &[]).await;
    assert!(code == Some(0) && text.contains("flow_log.l7_flow_log"), "{text}");
    let (code, text) = restore(&name, new.path(), &settings, &[]).await;
    assert!(code == Some(1) && text.contains("the store is not empty"), "{text}");

    let node = Node::start_with(new.path(), &settings).await;
    check_requests(&node, &["a /cart 7"]).await;
    node.expect_rows("SELECT body FROM logs", json!([["hi"]])).await;
    for (range, is_lost) in [("time > now() - 600", true), ("time < now() - 600", false)] {
        let response = node.sql("", &format!("SELECT Count(row) FROM logs WHERE {range}")).await;
        let is_partial =
            response.body["partial"].to_string().contains("was restored from a backup: rows from");
        assert_eq!(is_partial, is_lost, "{response:?}");
    }
    assert!(succeeds(&node, &["tag", "list"]).await.contains("billing"));
    assert!(succeeds(&node, &["audit"]).await.contains("billing"));
    let c = send(&node, "c", 1, 6, today, false).await;
    assert!(c > b + 60_000, "{c} is not above the IDs that were assigned after the backup, such as {b}");
    assert_eq!(send(&node, "a", 2, 4, today, true).await, a);
    send(&node, "a", 3, 1, today, true).await;
    send(&node, "b", 1, 5, today, true).await;
    check_requests(&node, &["a /cart 8", "b /cart 5", "c /cart 6"]).await;
    succeeds(&node, &["dict", "verify"]).await;
}

#[tokio::test]
async fn a_restored_store_keeps_the_retention_of_other_nodes_and_knows_what_was_dropped() {
    let [old, new, backups] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let start_store = async |dir: &Path| {
        let arguments = format!("--listen 127.0.0.1:{} --backups {}", free_port(), backups.path().display());
        Store::start_with(&dir.join("server"), &arguments).await.unwrap()
    };
    let store = start_store(old.path()).await;
    let node = Node::start_with(old.path(), &store.settings).await;
    store_sql(&store, &format!("INSERT INTO {RETENTION} VALUES (9, 'logs', 40, {}000)", now())).await;
    let dropped = format!("({}, {})", dropped_key(&LOGS), now() / 86_400 * 86_400 - 86_400);
    store_sql(&store, &format!("INSERT INTO {DROPPED} VALUES {dropped}")).await;
    let (name, _) = back_up(&node, "full").await;
    drop((node, store));

    let store = start_store(new.path()).await;
    let (code, text) = restore(&name, new.path(), &store.settings, &[]).await;
    assert!(code == Some(1) && text.contains("set it to \"40d\""), "{text}");
    let settings = format!("{}[retention]\nlogs = \"40d\"\n", store.settings);
    let (code, text) = restore(&name, new.path(), &settings, &[]).await;
    assert_eq!(code, Some(0), "{text}");
    let node = Node::start_with(new.path(), &settings).await;
    let response = node.sql("", "SELECT Count(row) FROM logs WHERE time > now() - 5 * 86400").await;
    assert!(response.body.to_string().contains("dropped to free disk space"), "{response:?}");
}

/// SeaweedFS, with a bucket `backups` that requires a signature.
async fn start_s3(dir: &Path, port: u16) -> tokio::process::Child {
    let key = json!({"accessKey": "id", "secretKey": "secret"});
    let identity = json!({"name": "a", "credentials": [key], "actions": ["Admin"]});
    std::fs::write(dir.join("s3.json"), json!({"identities": [identity]}).to_string()).unwrap();
    let mut weed = Command::new("weed");
    weed.current_dir(dir).args(["server", "-dir=.", "-ip=127.0.0.1", "-s3", "-s3.config=s3.json"]);
    weed.args([
        "-s3.port.iceberg=0",
        "-master.volumeSizeLimitMB=64",
        "-volume.max=20",
        "-volume.minFreeSpace=0",
    ]);
    weed.arg(format!("-s3.port={port}"));
    for service in [
        "master.port",
        "master.port.grpc",
        "volume.port",
        "volume.port.grpc",
        "filer.port",
        "filer.port.grpc",
        "s3.port.grpc",
    ] {
        weed.arg(format!("-{service}={}", free_port()));
    }
    let log = std::fs::File::create(dir.join("log")).unwrap();
    let server =
        weed.stderr(log).kill_on_drop(true).spawn().expect("`./dev test long-tests` installs SeaweedFS");
    let mut create = Command::new("curl");
    create.args(["-fs", "--noproxy", "*", "-XPUT", "--aws-sigv4", "aws:amz:us-east-1:s3", "-u", "id:secret"]);
    create.args([
        "-H",
        "x-amz-content-sha256: UNSIGNED-PAYLOAD",
        &format!("http://127.0.0.1:{port}/backups"),
    ]);
    until("the bucket", async || create.output().await.unwrap().status.success()).await;
    server
}
