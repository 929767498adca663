//! Services with one name stay apart by environment and namespace, whatever named them.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use metaflow_schema::enums::Kind;
use metaflow_testkit::{eventually, until};
use metaflow_wire::{
    Address, Batch, Hello, IngestAck, Interface, InventoryUpdate, Listener, PROTOCOL_VERSION, Place, Process,
    Resource, ResourceKey, Resources, SyncRequest, SyncResponse, seq, sync_request::Body, sync_response,
};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::{StreamExt as _, wrappers::ReceiverStream};
use tonic::Streaming;

use crate::agents::now;
use crate::prometheus::instant;
use crate::receivers::attributes;
use crate::test_node::{Node, acks_until, covers, requests};

const SOURCE: &str = "kubernetes/c1";
/// The server's address in [`requests`].
const SERVER: [u8; 4] = [10, 0, 0, 2];

pub(crate) struct Agent {
    pub(crate) sender: mpsc::Sender<Batch>,
    acks: Streaming<IngestAck>,
    pub(crate) id: u32,
    batches: u32,
    _responses: Streaming<SyncResponse>,
}

impl Agent {
    pub(crate) async fn connect(node: &Node, host: &str, environment: &str, report: Body) -> Self {
        Self::on_machine(node, host, host, environment, report).await
    }

    pub(crate) async fn on_machine(
        node: &Node,
        machine_id: &str,
        host: &str,
        environment: &str,
        report: Body,
    ) -> Self {
        let hello = Hello {
            protocol_version: PROTOCOL_VERSION,
            key: vec![1; metaflow_wire::AGENT_KEY_BYTES],
            machine_id: machine_id.to_owned(),
            hostname: host.to_owned(),
            labels: [("environment".to_owned(), environment.to_owned())].into(),
            sources: vec![SOURCE.to_owned()],
            ..Hello::default()
        };
        let messages = [Body::Hello(hello), report].map(|body| SyncRequest { body: Some(body) });
        let mut client = node.agent().await;
        let messages = tokio_stream::iter(messages).chain(tokio_stream::pending());
        let mut responses = client.sync(messages).await.unwrap().into_inner();
        let Some(sync_response::Body::Welcome(welcome)) = responses.message().await.unwrap().unwrap().body
        else {
            panic!("the first response is not a welcome");
        };
        let (sender, batches) = mpsc::channel(1);
        let acks = client.ingest(ReceiverStream::new(batches)).await.unwrap().into_inner();
        Self { sender, acks, id: welcome.agent_id, batches: 0, _responses: responses }
    }

    pub(crate) async fn observe_request(&mut self) {
        self.batches += 1;
        let seq = seq(1, self.batches);
        self.sender.send(requests(self.id, seq, 1, now())).await.unwrap();
        acks_until(&mut self.acks, |ack| covers(&ack.committed, seq)).await;
    }
}

/// A host on which the process `api` is the server.
pub(crate) fn inventory() -> Body {
    declaring("")
}

/// The same, with the environment that the process declares.
fn declaring(environment: &str) -> Body {
    let addresses = vec![Address { ip: SERVER.to_vec(), prefix_length: 24 }];
    Body::Inventory(InventoryUpdate {
        version: 1,
        full: true,
        processes: vec![Process {
            pid: 7,
            name: "api".to_owned(),
            environment: environment.to_owned(),
            ..Process::default()
        }],
        listeners: vec![Listener { ip: SERVER.to_vec(), port: 80, ip_protocol: 6, pid: 7 }],
        interfaces: vec![Interface { addresses, ..Interface::default() }],
        ..InventoryUpdate::default()
    })
}

/// Sends requests until they are attributed to these services, since inventory and overrides take a moment.
async fn expect_servers(node: &Node, agents: &mut [Agent], condition: &str, expected: Value) {
    let sql = format!("SELECT auto_service_1 FROM l7_flow_log WHERE {condition} GROUP BY 1 ORDER BY 1");
    eventually(&format!("{sql} to return {expected}"), async || {
        for agent in &mut *agents {
            agent.observe_request().await;
        }
        let rows = Value::from(node.sql("", &sql).await.rows().concat());
        if rows == expected { Ok(()) } else { Err(rows) }
    })
    .await;
}

/// Sends server spans of the service `api`.
pub(crate) async fn send_spans(node: &Node, count: u8, resource: &[(&str, &str)]) {
    send_spans_at(node, now() - 30, count, resource).await;
}

pub(crate) async fn send_spans_at(node: &Node, second: u64, count: u8, resource: &[(&str, &str)]) {
    let span = |number: u8| {
        json!({
            "traceId": format!("{count:032x}"), "spanId": format!("{:016x}", number + 1), "name": "serve",
            "kind": 2, "startTimeUnixNano": format!("{second}000000000"),
            "endTimeUnixNano": format!("{second}001000000"),
        })
    };
    let resource = [&[("service.name", "api"), ("host.name", "elsewhere")], resource].concat();
    let scopes = json!([{ "spans": (0..count).map(span).collect::<Value>() }]);
    let spans = json!([{ "resource": { "attributes": attributes(&resource) }, "scopeSpans": scopes }]);
    node.deliver("/v1/traces", json!({ "resourceSpans": spans })).await;
}

#[tokio::test]
async fn processes_and_defined_services_are_qualified_by_their_hosts_environment() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let mut agents = vec![];
    for host in ["web-1", "web-2"] {
        agents.push(Agent::connect(&node, host, "prod", inventory()).await);
    }
    let is_api = "process_1 = 'api'";
    expect_servers(&node, &mut agents, is_api, json!(["api"])).await;
    expect_servers(&node, &mut agents, "auto_service = 'api' AND auto_environment = 'prod'", json!(["api"]))
        .await;
    agents.push(Agent::connect(&node, "web-3", "staging", inventory()).await);
    agents.push(Agent::connect(&node, "web-4", "", inventory()).await);
    expect_servers(&node, &mut agents, is_api, json!(["api (none)", "api (prod)", "api (staging)"])).await;
    let hosts = "SELECT host_1, auto_instance_1 FROM l7_flow_log WHERE auto_service = 'api (prod)' \
                 GROUP BY 1, 2 ORDER BY 1";
    node.expect_rows(hosts, json!([["web-1", "api (prod)"], ["web-2", "api (prod)"]])).await;
    assert_eq!(node.sql("", "SHOW TAG process VALUES FROM l7_flow_log").await.rows().len(), 1);
    let mut declared = vec![];
    for (host, environment) in [("web-5", "qa"), ("web-6", "staging")] {
        declared.push(Agent::connect(&node, host, "prod", declaring(environment)).await);
    }
    let theirs = "process_1 = 'api' AND host_1 IN ('web-3', 'web-5', 'web-6')";
    expect_servers(&node, &mut declared, theirs, json!(["api (qa)", "api (staging)"])).await;

    let define = ["tag", "service", "billing-api", "--as", "billing", "--process", "api"];
    assert_eq!(node.ctl(&[&define[..], &["--namespace", "shop"]].concat()).await.0, Some(0));
    let expected = json!(["billing (prod/shop)", "billing (shop)", "billing (staging/shop)"]);
    expect_servers(&node, &mut agents, "service.namespace = 'shop'", expected.clone()).await;
    expect_servers(&node, &mut agents, "service = 'billing'", expected).await;
    assert_eq!(node.ctl(&[&define[..], &["--environment", "test"]].concat()).await.0, Some(0));
    expect_servers(&node, &mut agents, "auto_environment_1 = 'test'", json!(["billing (test)"])).await;
}

#[tokio::test]
async fn services_from_sdks_and_kubernetes_are_one_only_if_all_parts_are_equal() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let key = |kind: Kind, key: &str| ResourceKey { kind: kind as u32, key: key.to_owned() };
    let service = Resource {
        key: Some(key(Kind::PodService, "s1")),
        name: "api".to_owned(),
        detail: "shop".to_owned(),
        parents: vec![key(Kind::PodCluster, "c1")],
        places: vec![Place { ip: SERVER.to_vec(), port: 80, ip_protocol: 6, prefix_length: 0 }],
        ..Resource::default()
    };
    let source = SOURCE.to_owned();
    let listing = Resources { source, resources: vec![service], gone: vec![], begins: true, ends: true };
    let mut agent = Agent::connect(&node, "node-1", "prod", Body::Resources(listing)).await;
    until("the node to read the service", async || {
        let metrics = node.http.get(format!("{}/metrics", node.url)).send().await.unwrap();
        metrics.text().await.unwrap().contains("metaflow_resources{source=\"kubernetes/c1\"} 1")
    })
    .await;
    agent.observe_request().await;
    let (prod, shop) = (("deployment.environment.name", "prod"), ("service.namespace", "shop"));
    send_spans(&node, 2, &[prod, shop]).await;
    let all = "SELECT auto_service, auto_environment, auto_namespace, Sum(request) FROM l7_flow_log \
               GROUP BY 1, 2, 3 ORDER BY 1";
    node.expect_rows(all, json!([["api", "prod", "shop", 3]])).await;

    send_spans(&node, 4, &[("deployment.environment", "staging"), shop]).await;
    send_spans(&node, 5, &[prod, ("k8s.namespace.name", "blog")]).await;
    let expected = json!([
        ["api (prod/blog)", "prod", "blog", 5],
        ["api (prod/shop)", "prod", "shop", 3],
        ["api (staging/shop)", "staging", "shop", 4],
    ]);
    node.expect_rows(all, expected).await;
    let count = |condition: &str| format!("SELECT Sum(request) FROM application WHERE {condition}");
    for (condition, expected) in [
        ("auto_service = 'api'", 11),
        ("auto_service = 'api (prod/blog)'", 5),
        ("auto_namespace = 'shop'", 6),
        ("auto_environment != 'prod'", 4),
    ] {
        node.expect_rows(&count(condition), json!([[expected]])).await;
    }
    let values = "SHOW TAG auto_environment VALUES FROM application";
    node.expect_rows(values, json!([["prod", "prod"], ["staging", "staging"]])).await;

    let query = r#"round(sum by (service) (increase(metaflow_requests_total{auto_namespace="shop"}[10m])))"#;
    let response = node.page(&format!("/prometheus/api/v1/query?query={query}")).await.body;
    let series = response["data"]["result"].as_array().unwrap_or_else(|| panic!("{response}"));
    let mut series: Vec<_> =
        series.iter().map(|it| format!("{} {}", it["metric"]["service"], it["value"][1])).collect();
    series.sort();
    assert_eq!(series, [r#""api (prod/shop)" "2""#, r#""api (staging/shop)" "4""#]);
}

/// Otherwise, deploying a service in a second namespace would silence the rules and objectives of the first.
#[tokio::test]
async fn a_plain_name_selects_all_services_that_share_it() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let second = now() - 150;
    for (count, namespace) in [(2, "one"), (3, "two")] {
        let resource = [("service.name", "api"), ("service.namespace", namespace)];
        send_spans_at(&node, second, count, &resource).await;
        let (resource, time) = (json!({ "attributes": attributes(&resource) }), format!("{second}000000000"));
        let gauge =
            json!({ "name": "g", "gauge": { "dataPoints": [{ "timeUnixNano": time, "asInt": count }] } });
        let metrics = json!([{ "resource": resource, "scopeMetrics": [{ "metrics": [gauge] }] }]);
        node.deliver("/v1/metrics", json!({ "resourceMetrics": metrics })).await;
        let lines = vec![json!({ "timeUnixNano": time, "body": { "stringValue": "hello" } }); count.into()];
        let logs = json!([{ "resource": resource, "scopeLogs": [{ "logRecords": lines }] }]);
        node.deliver("/v1/logs", json!({ "resourceLogs": logs })).await;
    }
    let closed = "SELECT auto_service, Sum(request) FROM application WHERE time < closedUntil() GROUP BY 1 \
                  ORDER BY 1";
    node.expect_rows(closed, json!([["api (one)", 2], ["api (two)", 3]])).await;
    for (having, groups) in [("= 'api'", 2), ("= 'api (one)'", 1), ("LIKE '%pi'", 2), ("!= 'api'", 0)] {
        let sql = closed.replace("ORDER", &format!("HAVING auto_service {having} ORDER"));
        let outer = format!("SELECT * FROM ({closed}) WHERE auto_service {having}");
        for sql in [sql, outer] {
            assert_eq!(node.sql("", &sql).await.rows().len(), groups, "{sql}");
        }
    }
    record_by_service(&node, dir.path(), second).await;

    for (matcher, expected) in [
        (r#"="api""#, "5"),
        (r#"=~"a.i""#, "5"),
        (r#"="api (one)""#, "2"),
        (r#"!="api""#, "0"),
        (r#"!="api (one)""#, "3"),
        (r#"!~"ap|.*two.""#, "2"),
    ] {
        for (api, query) in [
            ("prometheus", format!("increase(metaflow_requests_total{{service{matcher}}}[1h])")),
            ("prometheus", format!("service:requests{{service{matcher}}}")),
            ("prometheus", format!("g{{metaflow_service{matcher}}}")),
            ("loki", format!(r#"count_over_time({{service_name="api",metaflow_service{matcher}}}[1h])"#)),
        ] {
            let path = format!("/{api}/api/v1/query?query=sum({query}) or vector(0)");
            let body = node.page(&path).await.body;
            let total = body["data"]["result"][0]["value"][1].as_str().and_then(|it| it.parse::<f64>().ok());
            assert_eq!(total.map(|it| it.round().to_string()).as_deref(), Some(expected), "{query}: {body}");
        }
    }
    expect_traces_by_plain_name(&node, second).await;
    let [since, until] = [second, second + 1]
        .map(|it| humantime::format_rfc3339(UNIX_EPOCH + Duration::from_secs(it)).to_string());
    let (_, top) = node.ctl(&["top", "--since", &since, "--until", &until, "--filter", "service=api"]).await;
    assert!(top.contains("api (one)") && top.contains("api (two)"), "{top}");
    let diagnosis = node.page("/v1/diagnosis?service=api").await.body;
    assert_eq!(diagnosis["services"].as_array().map(Vec::len), Some(2), "{diagnosis}");

    for (service, target) in [("api", "90"), ("api (two)", "50")] {
        assert_eq!(node.ctl(&["slo", "set", service, "--target", target]).await.0, Some(0));
    }
    let body = node.page("/v1/objectives?service=api").await.body;
    let describe = |it: &Value| {
        format!("{} {} {}", it["objective"]["service"], it["objective"]["target"], it["requests"])
    };
    let objectives = Vec::from_iter(body["objectives"].as_array().unwrap().iter().map(describe));
    assert_eq!(objectives, [r#""api" 0.9 2"#, r#""api (two)" 0.5 3"#], "{body}");
    assert!(body["notes"].to_string().contains("api (one)"), "{body}");
}

async fn expect_traces_by_plain_name(node: &Node, second: u64) {
    for (test, expected) in [(r#"="api""#, 2), (r#"=~"a.i""#, 2), (r#"=~"api|x""#, 2), (r#"!~"a.i""#, 0)] {
        let range = format!("start={second}&end={}", second + 1);
        let body = node.page(&format!("/tempo/api/search?q={{.metaflow.service{test}}}&{range}")).await.body;
        assert_eq!(body["traces"].as_array().map(Vec::len), Some(expected), "{test}: {body}");
    }
}

/// Records `service:requests`, and checks that only there a plain name selects qualified ones.
async fn record_by_service(node: &Node, dir: &Path, second: u64) {
    let rules = json!({ "groups": [{ "name": "services", "interval": "1s", "rules": [
        { "record": "service:requests", "expr": "sum by (service) (increase(metaflow_requests_total[1h]))" },
        { "record": "service:copy", "expr": "service:requests" },
        { "record": "service:sent", "expr": "sum by (service) (sent_bytes)" },
        { "record": "api:requests", "expr": r#"round(sum(service:copy{service="api"}))"# },
    ] }] });
    let file = dir.join("rules.yaml");
    std::fs::write(&file, rules.to_string()).unwrap();
    assert_eq!(node.ctl(&["alert", "rule", "apply", file.to_str().unwrap()]).await.0, Some(0));
    let line = format!(r"sent,service=api\ (one) bytes=1 {second}000000000");
    node.deliver("/write", line).await;
    let query =
        r#"sum(api:requests) + count(service:sent{service!="api"}) unless count(sent_bytes{service="api"})"#;
    eventually("the recorded series", async || {
        let result = instant(node, query, now()).await;
        if result == json!([[{}, "6"]]) { Ok(()) } else { Err(result) }
    })
    .await;
}
