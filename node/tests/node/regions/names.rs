//! Names that resources of several regions share.

use metaflow_testkit::{eventually, free_port};
use metaflow_wire::{Hello, PROTOCOL_VERSION};
use serde_json::json;

use super::Files;
use crate::test_node::handshake;

#[tokio::test]
async fn hosts_with_one_name_in_different_regions_are_told_apart() {
    let files = Files::new().await;
    let [eu, us] = files.stores([free_port(), free_port()], [None; 2]).await;
    let nodes = files.nodes([("eu", &eu.settings), ("us", &us.settings)]).await;
    for (node, machine_id) in nodes.iter().zip(["berlin", "boston"]) {
        let hello = Hello {
            protocol_version: PROTOCOL_VERSION,
            key: vec![1; metaflow_wire::AGENT_KEY_BYTES],
            machine_id: machine_id.to_owned(),
            hostname: "web-1".to_owned(),
            ..Hello::default()
        };
        handshake(&mut node.agent().await, hello).await.unwrap();
    }
    for node in &nodes {
        eventually("two names", async || {
            let rows = node.sql("", "SHOW TAG host VALUES FROM l7_flow_log").await.rows();
            let names = Vec::from_iter(rows.iter().map(|row| row[1].as_str().unwrap().split('~').next()));
            if names == [Some("web-1 (berlin"), Some("web-1 (boston")] { Ok(()) } else { Err(json!(rows)) }
        })
        .await;
    }
}
