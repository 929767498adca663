//! Dashboards and saved views through the API and the CLI.

use metaflow_testkit::{Store, free_port, until};
use serde_json::{Value, json};

use crate::test_node::Node;

#[tokio::test]
async fn documents_survive_a_restart_and_edits_are_not_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start(dir.path()).await;
    let file = dir.path().join("shop.json");
    let apply = async |node: &Node, text: &str, more: &[&str]| {
        std::fs::write(&file, text).unwrap();
        node.ctl(&[&["dashboard", "apply", file.to_str().unwrap()], more].concat()).await
    };
    let (code, text) = apply(&node, "{\n\"title\": }", &[]).await;
    assert!(code == Some(1) && text.contains("shop.json: line 2, column 10: expected value"), "{text}");
    // Larger than a setting and than other requests.
    let panel =
        |number| json!({ "type": "geomap", "title": "World", "description": format!("{number:600}") });
    let large = json!({ "title": "Shop", "panels": Vec::from_iter((0..900).map(panel)) }).to_string();
    let (code, text) = apply(&node, &large, &[file.to_str().unwrap()]).await;
    assert!(code == Some(1) && text.contains("are the same dashboard"), "{text}");
    for expected in ["shop: created", "shop: unchanged"] {
        let (code, text) = apply(&node, &large, &[]).await;
        assert!(code == Some(0) && text.contains(expected) && text.contains("type geomap"), "{text}");
    }

    let version = node.page("/v1/dashboards/shop").await.body["version"].clone();
    let edit = |note| {
        let text = json!({ "title": "Shop", "description": note }).to_string();
        json!({ "save": { "json": text, "replaces": [version] } })
    };
    assert_eq!(node.push("/v1/dashboards", edit("first")).await.0, 200);
    assert_eq!(node.push("/v1/dashboards", edit("second")).await.0, 409);
    let (code, text) = apply(&node, &large, &[]).await;
    assert!(code == Some(4) && text.contains("--force"), "{text}");
    let view = |query| json!({ "save": { "name": "Slow / EU", "page": "logs", "query": query } });
    assert_eq!(node.push("/v1/views", view("filter=a")).await.0, 200);
    assert_eq!(node.push("/v1/views", view("filter=b")).await.0, 409);

    node.process.terminate().await.unwrap();
    node.process.restart().await.unwrap();
    let saved = &node.page("/v1/views").await.body[0];
    assert_eq!((&saved["name"], &saved["query"]), (&json!("Slow / EU"), &json!("filter=a")));
    let model: Value = node.ctl(&["dashboard", "get", "shop"]).await.1.parse().unwrap();
    assert_eq!(model, json!({ "uid": "shop", "title": "Shop", "description": "first" }));
    assert_eq!(apply(&node, &large, &["--force"]).await.0, Some(0));
    assert!(node.page("/v1/audit").await.body.to_string().contains("POST /v1/dashboards"));
    assert_eq!(node.ctl(&["dashboard", "delete", "shop"]).await.0, Some(0));
    assert_eq!(node.page("/v1/dashboards").await.body, json!([]));
}

#[tokio::test]
async fn edits_that_two_nodes_accept_apart_both_survive() {
    let dir = tempfile::tempdir().unwrap();
    let (store, ports) = (Store::start(dir.path()).await.unwrap(), [free_port(), free_port()]);
    let secret = dir.path().join("secret");
    std::fs::write(&secret, "a cluster secret for tests that is long enough").unwrap();
    let start = async |node_id: u16| {
        let own = dir.path().join(node_id.to_string());
        std::fs::create_dir_all(&own).unwrap();
        let (port, seed) = (ports[usize::from(node_id) - 1], ports[0]);
        let cluster =
            format!("listen = '127.0.0.1:{port}'\nseeds = ['127.0.0.1:{seed}']\nphi_threshold = 100.0");
        Node::start_member(
            &own,
            node_id,
            &format!("{}[cluster]\n{cluster}\nsecret_file = {secret:?}\n", store.settings),
        )
        .await
    };
    let save = async |node: &Node, title: &str, replaces: &[&str]| {
        let text = json!({ "uid": "shop", "title": title }).to_string();
        node.push("/v1/dashboards", json!({ "save": { "json": text, "replaces": replaces } })).await.0
    };
    let has_versions = async |node: &Node, count| {
        node.page("/v1/dashboards/shop").await.body["current"].as_array().map(Vec::len) == Some(count)
    };
    let (mut first, mut second) = (start(1).await, start(2).await);
    first.process.wait_for_members(2).await.unwrap();
    assert_eq!(save(&first, "Base", &[]).await, 200);
    until("the dashboard to reach the second node", async || has_versions(&second, 1).await).await;

    second.process.kill().await.unwrap();
    assert_eq!(save(&first, "Left", &["1.1"]).await, 200);
    first.process.kill().await.unwrap();
    second.process.restart().await.unwrap();
    assert_eq!(save(&second, "Right", &["1.1"]).await, 200);
    first.process.restart().await.unwrap();
    for node in [&first, &second] {
        until("each node to have both edits", async || has_versions(node, 2).await).await;
    }
    assert!(second.page("/v1/dashboards/shop?version=1.2").await.body.to_string().contains("Left"));
    assert_eq!(save(&second, "Blind", &["2.1"]).await, 409);
    assert_eq!(save(&second, "Both", &["1.2", "2.1"]).await, 200);
    until("the choice to reach the first node", async || has_versions(&first, 1).await).await;
}
