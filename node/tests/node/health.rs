//! `status` and `doctor` fail when data does not arrive, and blame the right component.

use metaflow_wire::seq;
use rustix::process::Signal;

use crate::{
    agents::now,
    inspect::{connect, poll_until, start_pair},
    test_node::{Node, acks_until, covers, requests},
};

const STATUS: &str = "/v1/cluster/status";

/// Checks that both commands fail with `part`, and blame neither a node nor permissions.
async fn check_failure(node: &Node, part: &str) {
    poll_until(node, STATUS, |status| status["problems"].to_string().contains(part)).await;
    for command in [&["status"][..], &["doctor", "--problems"]] {
        let (code, text) = node.ctl(command).await;
        assert!(code == Some(3) && text.contains(part), "{command:?}: {text}");
        assert!(!text.contains("did not respond") && !text.contains("store.user"), "{command:?}: {text}");
    }
}

#[tokio::test]
async fn lag_and_silent_agents_are_failures_at_every_node() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let ([one, two], store) =
        start_pair([dirs[0].path(), dirs[1].path()], "[ingest]\nlag_max = \"1s\"\n").await;
    let is_healthy =
        |status: &serde_json::Value| status["nodes_ready"] == 2 && status["problems"][0].is_null();
    poll_until(&two, STATUS, is_healthy).await;
    let (agent_id, sender, mut acks) = one.ingest("web").await;

    store.signal_engine(Signal::STOP);
    sender.send(requests(agent_id, seq(1, 1), 1, now())).await.unwrap();
    check_failure(&two, "ingestion lags by").await;
    store.signal_engine(Signal::CONT);
    acks_until(&mut acks, |ack| covers(&ack.committed, seq(1, 1))).await;

    // The agent has sent no heartbeat since it connected.
    check_failure(&two, "the agent on web-host is silent").await;
    let _heartbeats = connect(&two, "web").await;
    poll_until(&one, STATUS, is_healthy).await;
}
