//! Nodes of one cluster that were given different stores by mistake.

use super::*;

#[tokio::test]
async fn nodes_with_unrelated_stores_are_reported() {
    let files = Files::new().await;
    let directories = ["one", "other"].map(|name| files.directory(name));
    let (one, other) =
        tokio::try_join!(Store::start(&directories[0]), Store::start(&directories[1])).unwrap();
    let nodes = files.nodes([("eu", &one.settings), ("eu", &other.settings)]).await;
    for node in &nodes {
        let response = query_until(node, COUNT, true).await;
        assert_eq!(response.body["partial"]["missing_regions"], json!(["eu"]));
        assert!(response.description().contains("unrelated store"), "{response:?}");
    }
    let rules = directories[0].join("rules.yaml");
    let yaml = "groups: [{ name: g, interval: 1s, rules: [{ alert: A, expr: vector(1) }] }]";
    std::fs::write(&rules, yaml).unwrap();
    assert_eq!(nodes[0].ctl(&["alert", "rule", "apply", rules.to_str().unwrap()]).await.0, Some(0));
    let warns = async || nodes[0].page("/v1/alerts").await.body.to_string().contains("unrelated store");
    until("the rule to warn", warns).await;
    for (command, expected) in [("status", "unrelated store"), ("doctor", "store.shard")] {
        let (code, text) = nodes[0].ctl(&[command]).await;
        assert!(code == Some(3) && text.contains(expected), "{text}");
    }
}
