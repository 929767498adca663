//! Names that resources of several regions share.

use metaflow_testkit::{eventually, free_port};

use super::Files;
use crate::services::{Agent, inventory};

#[tokio::test]
async fn hosts_with_one_name_in_different_regions_are_told_apart() {
    let files = Files::new().await;
    let [eu, us] = files.stores([free_port(), free_port()], [None; 2]).await;
    let nodes = files.nodes([("eu", &eu.settings), ("us", &us.settings)]).await;
    let mut agents = vec![];
    for (node, machine_id) in nodes.iter().zip(["berlin", "boston"]) {
        agents.push(Agent::on_machine(node, machine_id, "web-1", "", inventory()).await);
    }
    let sql = "SELECT host_1 FROM l7_flow_log WHERE host_1 = 'web-1' GROUP BY 1 ORDER BY 1";
    for node in &nodes {
        eventually("two names", async || {
            for agent in &mut agents {
                agent.observe_request().await;
            }
            let rows = node.sql("", sql).await.rows();
            // Their addresses are equal too, so they are displayed with their agents' identities.
            let names = Vec::from_iter(rows.iter().filter_map(|row| row[0].as_str()?.split('~').next()));
            if names == ["web-1 (berlin", "web-1 (boston"] { Ok(()) } else { Err(format!("{rows:?}")) }
        })
        .await;
    }
}
