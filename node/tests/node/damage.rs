//! Tests that damaged embedded ClickHouse files are reported with the data loss and the remedy.

use std::{fs, path::Path};

use metaflow_testkit::eventually;
use metaflow_wire::seq;
use serde_json::json;

use crate::{
    agents::now,
    lifecycle::failed_start,
    test_node::{Node, acks_until, covers, requests},
};

/// Runs a node until it has stored seven rows.
async fn store_rows(dir: &Path) {
    let node = Node::start(dir).await;
    let (agent_id, sender, mut acks) = node.ingest("machine-1").await;
    sender.send(requests(agent_id, seq(1, 1), 7, now())).await.unwrap();
    acks_until(&mut acks, |ack| covers(&ack.committed, seq(1, 1))).await;
    drop((sender, acks));
    node.terminate().await;
}

fn empty_parts(table: &Path) {
    let parts = fs::read_dir(table).unwrap().flat_map(|part| fs::read_dir(part.unwrap().path()));
    for file in parts.flatten().map(|file| file.unwrap().path()).filter(|file| file.is_file()) {
        fs::write(file, "").unwrap();
    }
}

fn log(dir: &Path) -> String {
    fs::read_to_string(dir.join("node.log")).unwrap()
}

#[tokio::test]
async fn emptied_parts_fail_the_doctor_until_they_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    store_rows(dir.path()).await;
    let table = dir.path().join("data/store/data/data/flow_log/l7_flow_log");
    empty_parts(&table);
    let node = Node::start(dir.path()).await;
    let check = node.check("store parts").await;
    for part in ["fail", "flow_log.l7_flow_log has 1 damaged part", "UTC", "/detached/broken*"] {
        assert!(check.contains(part), "{check}");
    }
    assert!(log(dir.path()).contains("1 damaged part"));
    for part in fs::read_dir(table.join("detached")).unwrap() {
        fs::remove_dir_all(part.unwrap().path()).unwrap();
    }
    assert!(node.check("store parts").await.contains("no damaged parts"));
}

#[tokio::test]
async fn an_older_disk_and_a_deleted_table_directory_make_results_partial() {
    const COUNT: &str = "SELECT Count(row) FROM l7_flow_log WHERE time > now() - 3600";
    let dir = tempfile::tempdir().unwrap();
    let (store, copy) = (dir.path().join("data/store"), dir.path().join("copy"));
    let check = async |cause: &str, rows: u64, losses: usize| {
        let node = Node::start(dir.path()).await;
        let response = node.sql("", COUNT).await;
        let partial = &response.body["partial"];
        assert!(partial.to_string().contains(cause) && partial.is_object() == (losses > 0), "{response:?}");
        assert_eq!(response.rows(), [[serde_json::json!(rows)]]);
        assert_eq!(node.page("/v1/losses").await.body.as_array().unwrap().len(), losses);
        node.terminate().await;
    };
    store_rows(dir.path()).await;
    let copied = tokio::process::Command::new("cp").arg("-a").args([&store, &copy]).status().await;
    assert!(copied.unwrap().success());
    check("", 7, 0).await;

    fs::remove_dir_all(&store).unwrap();
    fs::rename(copy, &store).unwrap();
    check("the store returned with an older disk: rows from", 7, 1).await;

    fs::remove_dir_all(store.join("data/data/flow_log/l7_flow_log").canonicalize().unwrap()).unwrap();
    check("the store has lost files of flow_log.l7_flow_log", 0, 2).await;
}

#[tokio::test]
async fn an_older_disk_brings_no_deleted_rows_back() {
    const BODIES: &str = "SELECT body FROM logs WHERE time > now() - 3600 AND body LIKE '%by %'";
    let dir = tempfile::tempdir().unwrap();
    let (store, copy) = (dir.path().join("data/store"), dir.path().join("copy"));
    let node = Node::start(dir.path()).await;
    let time = format!("{}000000000", now() - 100);
    let stream = json!({ "stream": { "a": "b" }, "values": [[time, "by ann"], [time, "by bob"]] });
    assert_eq!(node.push("/loki/api/v1/push", &json!({ "streams": [stream] })).await.0, 204);
    node.expect_rows(&format!("{BODIES} ORDER BY 1"), json!([["by ann"], ["by bob"]])).await;
    node.terminate().await;
    let copied = tokio::process::Command::new("cp").arg("-a").args([&store, &copy]).status().await;
    assert!(copied.unwrap().success());

    let node = Node::start(dir.path()).await;
    assert_eq!(node.ctl(&["delete", "logs", "--where", "body = 'by ann'", "--since", "1h"]).await.0, Some(0));
    let journal = eventually("the deletion to be copied", async || {
        let files = fs::read_dir(dir.path().join("data/store-deletions")).unwrap();
        let mut paths = files.map(|file| file.unwrap().path());
        let path = paths.find(|path| path.extension().is_some_and(|it| it != "new"));
        path.ok_or("there is no copy")
    })
    .await;
    assert!(!fs::read_to_string(journal).unwrap().contains("by ann"));
    node.terminate().await;

    fs::remove_dir_all(&store).unwrap();
    fs::rename(copy, &store).unwrap();
    let node = Node::start(dir.path()).await;
    assert_eq!(node.sql("", BODIES).await.rows(), [["by bob"]]);
    assert_eq!(node.page("/v1/losses").await.body.as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn tag_values_in_damaged_parts_are_written_again() {
    let dir = tempfile::tempdir().unwrap();
    store_rows(dir.path()).await;
    empty_parts(&dir.path().join("data/store/data/data/flow_tag/dictionary"));
    let node = Node::start(dir.path()).await;
    node.expect_rows("SELECT Count(row), Any(endpoint) FROM l7_flow_log", serde_json::json!([[7, "/cart"]]))
        .await;
    assert_eq!(node.page("/v1/losses").await.body, serde_json::json!([]));
}

#[tokio::test]
async fn a_damaged_password_is_replaced_and_a_damaged_definition_is_explained() {
    let dir = tempfile::tempdir().unwrap();
    store_rows(dir.path()).await;
    let store = dir.path().join("data/store");
    fs::write(store.join("password"), b"\xff\0<").unwrap();
    fs::write(store.join("query-password"), "").unwrap();
    let node = Node::start(dir.path()).await;
    let rows = node.sql("flow_log", "SELECT Count(row), Any(endpoint) FROM l7_flow_log").await.rows();
    assert_eq!(serde_json::json!(rows), serde_json::json!([[7, "/cart"]]));
    assert!(log(dir.path()).contains("replacing a damaged engine password"));
    node.terminate().await;

    let definition = store.join("data/metadata/flow_log/l7_flow_log.sql");
    fs::write(&definition, "ATTACH TABLE (").unwrap();
    let text = failed_start(&["--config".as_ref(), dir.path().join("node.toml").as_ref()], None).await;
    assert!(text.contains("l7_flow_log.sql is damaged") && text.contains("up to 7 rows"), "{text}");
    fs::remove_file(definition).unwrap();
    Node::start(dir.path()).await.terminate().await;
}
