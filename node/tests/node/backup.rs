//! Backups of a running node, restored into an empty data directory.

use std::path::Path;

use metaflow_testkit::Store;
use metaflow_wire::{Batch, Welcome};
use serde_json::{Value, json};

use crate::{
    agents::now,
    secure::run,
    test_node::{Node, acks_until, configure, covers, requests},
};

/// Longer than the default, under which ClickHouse would discard the old rows as they are restored.
const RETENTION: &str = "[retention]\nrequests = \"10d\"\n";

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
async fn restore(file: &Path, dir: &Path, settings: &str, more: &[&str]) -> (Option<i32>, String) {
    let config = configure(dir, settings).config_file();
    let arguments = ["ctl", "restore", file.to_str().unwrap(), "--config", config.to_str().unwrap()];
    run(&[&arguments, more].concat()).await
}

/// Runs a statement directly in ClickHouse, and returns the response.
async fn store_sql(store: &Store, sql: &str) -> String {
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
    let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (file, today, last_week) = (old.path().join("backup.tar.zst"), now(), now() - 7 * 86_400);
    let node = Node::start_with(old.path(), RETENTION).await;
    let a = send(&node, "a", 1, 3, last_week, false).await;
    send(&node, "a", 2, 4, today, false).await;
    check_requests(&node, &["a /cart 7"]).await;
    let log = json!({"streams": [{"stream": {"app": "x"}, "values": [[format!("{today}000000000"), "hi"]]}]});
    assert_eq!(node.push("/loki/api/v1/push", log).await.0, 204);
    node.expect_rows("SELECT body FROM logs", json!([["hi"]])).await;
    succeeds(&node, &["tag", "service", "billing", "--address", ":7777"]).await;
    succeeds(&node, &["backup", file.to_str().unwrap()]).await;
    // The backup knows neither this agent's ID nor its batch, but the agent still has both.
    let b = send(&node, "b", 1, 5, today, false).await;
    drop(node);

    let (whole, cut) = (std::fs::read(&file).unwrap(), old.path().join("cut"));
    std::fs::write(&cut, &whole[..whole.len() - 1]).unwrap();
    for (file, settings, part) in [(&cut, RETENTION, "incomplete"), (&file, "", "retention.requests")] {
        let (code, text) = restore(file, new.path(), settings, &[]).await;
        assert!(code == Some(1) && text.contains(part) && !new.path().join("data").exists(), "{text}");
    }
    let (code, text) = restore(&file, new.path(), RETENTION, &[]).await;
    assert!(code == Some(0) && text.contains("flow_log.l7_flow_log"), "{text}");
    let (code, text) = restore(&file, new.path(), RETENTION, &[]).await;
    assert!(code == Some(1) && text.contains("already has a node's state"), "{text}");

    let node = Node::start_with(new.path(), RETENTION).await;
    check_requests(&node, &["a /cart 7"]).await;
    node.expect_rows("SELECT body FROM logs", json!([["hi"]])).await;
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
async fn shared_store_is_restored_only_while_empty_and_settings_at_any_time() {
    let [old, new, other] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let file = old.path().join("backup.tar.zst");
    let node = Node::start(old.path()).await;
    send(&node, "a", 1, 3, now(), false).await;
    check_requests(&node, &["a /cart 3"]).await;
    succeeds(&node, &["tag", "service", "billing", "--address", ":7777"]).await;
    succeeds(&node, &["backup", file.to_str().unwrap()]).await;
    drop(node);

    let store = Store::start(new.path()).await.unwrap();
    let (code, text) = restore(&file, new.path(), &store.settings, &[]).await;
    assert_eq!(code, Some(0), "{text}");
    // As in the store of an older release, which a refused restore must not migrate.
    store_sql(&store, "ALTER TABLE flow_metrics.`network_map.1s` DROP COLUMN packet_tx").await;
    let columns = "SELECT count() FROM system.columns WHERE database = 'flow_metrics'";
    let before = store_sql(&store, columns).await;
    let (code, text) = restore(&file, other.path(), &store.settings, &[]).await;
    assert!(code == Some(1) && text.contains("the store is not empty"), "{text}");
    assert_eq!(store_sql(&store, columns).await, before);
    let (code, text) = restore(&file, other.path(), &store.settings, &["--settings-only"]).await;
    assert_eq!(code, Some(0), "{text}");
    let node = Node::start_with(other.path(), &store.settings).await;
    assert!(succeeds(&node, &["tag", "list"]).await.contains("billing"));
    send(&node, "a", 2, 1, now(), false).await;
    check_requests(&node, &["a /cart 4"]).await;
}
