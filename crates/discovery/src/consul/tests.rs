//! Tests against a mock Consul server.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::{
    super::{http::serve_strings, registry_snapshot::summarize},
    *,
};

fn instance(address: &str, port: u16) -> Value {
    json!({
        "Datacenter": "dc1", "Address": "10.0.0.1", "ServiceAddress": address, "ServicePort": port,
        "ServiceTags": ["v1"], "ServiceMeta": { "team": "shop" }, "ServiceTaggedAddresses": null,
        "ServiceProxy": { "MeshGateway": {} },
    })
}

#[tokio::test]
async fn services_are_read_with_a_token_and_reported_on_change() {
    let has_changed = Arc::new(AtomicBool::new(false));
    let changed = Arc::clone(&has_changed);
    let has_lost_right = Arc::new(AtomicBool::new(false));
    let lost = Arc::clone(&has_lost_right);
    let (address, _serving) = serve_strings(move |head, _| {
        if !head.contains("x-consul-token: t1") {
            return Err(403);
        }
        let path = head.split(['?', ' ']).nth(1).unwrap();
        let response = match path {
            "/v1/catalog/service/consul" => json!([instance("", 8300)]),
            "/v1/connect/ca/roots" => json!({ "TrustDomain": "6abae4e8.consul", "Roots": [] }),
            "/v1/catalog/services" if lost.load(Ordering::Relaxed) => json!({}),
            "/v1/catalog/services" => {
                json!({ "consul": [], "web": ["v1"], "web-sidecar-proxy": [], "odd/name": [] })
            }
            "/v1/catalog/service/web" if changed.load(Ordering::Relaxed) => json!([instance("10.0.0.9", 80)]),
            "/v1/catalog/service/web" => {
                let mut second = instance("10.0.0.8", 80);
                let wan = json!({ "wan": { "Address": "203.0.113.7", "Port": 8080 } });
                second["ServiceTaggedAddresses"] = wan;
                second["ServiceTags"] = json!(["v2"]);
                json!([instance("10.0.0.7", 80), second])
            }
            "/v1/catalog/service/web-sidecar-proxy" => {
                let mut proxy = instance("10.0.0.7", 21000);
                proxy["ServiceProxy"] = json!({ "DestinationServiceName": "web" });
                json!([proxy])
            }
            "/v1/catalog/service/odd%2fname" => json!([]),
            _ => return Err(404),
        };
        Ok(response.to_string())
    })
    .await;
    let token = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(token.path(), "t1\n").unwrap();
    let config = config::Sources { consul_token_file: Some(token.path().to_owned()), ..Default::default() };
    let source = find(&address, &config).await.unwrap();
    assert_eq!(source.name(), "consul/6abae4e8/dc1");
    let (node, mut reported) = mpsc::channel(10);
    let mut report = Report::new(source.name().to_owned(), node, Arc::default());
    let task = tokio::spawn(async move { source.watch(&mut report).await.unwrap_err().to_string() });
    let first = reported.recv().await.unwrap().resources;
    assert_eq!(first[1].attributes["tags"], "v1, v2");
    assert_eq!(first[1].attributes["meta.team"], "shop");
    let expected = "web 10.0.0.7:80/6 10.0.0.7:21000/6 10.0.0.8:80/6 203.0.113.7:8080/6";
    assert_eq!(summarize(first), ["consul 10.0.0.1:8300/6", expected]);
    has_changed.store(true, Ordering::Relaxed);
    assert_eq!(summarize(reported.recv().await.unwrap().resources), ["web 10.0.0.7:21000/6 10.0.0.9:80/6"]);
    // A token that loses its permission sees an empty catalog, which must not remove any service.
    has_lost_right.store(true, Ordering::Relaxed);
    assert!(task.await.unwrap().contains("consul_token_file"));
    assert!(reported.try_recv().is_err());
    let error = format!("{:#}", find(&address, &config::Sources::default()).await.err().unwrap());
    assert!(error.contains("403"), "{error}");
}

/// Any local user can listen on Consul's port.
#[test]
fn no_consul_is_queried_by_default() {
    assert!(config::Sources::default().consul.is_empty());
}

#[tokio::test]
async fn a_response_of_many_tiny_values_is_refused_before_it_is_decoded() {
    let tags = r#""a","#.repeat(1 << 20);
    let response = format!(r#"[{{"Datacenter":"dc1","ServicePort":1,"ServiceTags":[{tags}"a"]}}]"#);
    let (address, _serving) = serve_strings(move |_, _| Ok(response.clone())).await;
    let error = format!("{:#}", find(&address, &config::Sources::default()).await.err().unwrap());
    assert!(error.contains("more than 500000 values"), "{error}");
}
