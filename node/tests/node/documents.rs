//! Dashboards and saved views through the API and the CLI. Conflicts between nodes have unit tests.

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
