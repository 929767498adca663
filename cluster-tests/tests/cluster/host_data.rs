//! Usage metrics, receivers and logs, from a real agent to queries. Needs root, for the agent's capture.

use std::{io::Write as _, path::Path, process::Stdio, time::Duration};

use anyhow::{Result, ensure};
use metaflow_testkit::{Node, binary, free_port, tail, wait_for};
use serde_json::{Value, json};
use tokio::process::{Child, Command};
use tonic::{codegen::http::uri::PathAndQuery, transport::Endpoint};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const OTLP_LOGS: &str = "/opentelemetry.proto.collector.logs.v1.LogsService/Export";

/// A protobuf message with only this field.
#[derive(Clone, PartialEq, prost::Message)]
struct FirstField {
    #[prost(bytes = "vec", tag = "1")]
    content: Vec<u8>,
}

async fn start_agent(dir: &Path, port: u16) -> Result<Child> {
    let mut command = Command::new(binary("metaflow-agent"));
    command.arg("--config").arg(dir.join("agent.toml")).stdin(Stdio::null()).kill_on_drop(true);
    let agent = command.stderr(std::fs::File::create(dir.join("agent.log"))?).spawn()?;
    wait_for("the agent's inputs", TEST_TIMEOUT, async || {
        let log = std::fs::read_to_string(dir.join("agent.log"))?;
        ensure!(log.matches("listening for telemetry").count() == 3, "{log}");
        ensure!(dir.join("data/log-positions").exists(), "no log positions");
        Ok(tokio::net::TcpStream::connect(("127.0.0.1", port)).await?)
    })
    .await?;
    Ok(agent)
}

/// Posts with a process that lives only for this request, and returns the status.
async fn curl(port: u16, path: &str, header: &str, body: &str) -> Result<String> {
    let mut command = Command::new("curl");
    command.args(["-s", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}", "-H", header, "-d", body]);
    Ok(String::from_utf8(command.arg(format!("http://127.0.0.1:{port}{path}")).output().await?.stdout)?)
}

async fn export_log(port: u16, body: &str) -> Result<()> {
    let field = |content, number| {
        let mut out = Vec::new();
        prost::encoding::bytes::encode(number, &content, &mut out);
        out
    };
    // The string value of the body of a record of a scope.
    let content = [1, 5, 2, 2].into_iter().fold(body.as_bytes().to_vec(), field);
    let channel = Endpoint::from_shared(format!("http://127.0.0.1:{port}"))?.connect().await?;
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await?;
    let codec = tonic_prost::ProstCodec::<FirstField, FirstField>::default();
    let request = tonic::Request::new(FirstField { content });
    client.unary(request, PathAndQuery::from_static(OTLP_LOGS), codec).await?;
    Ok(())
}

async fn expect_rows(node: &Node, dir: &Path, sql: &str, expected: Value) -> Result<()> {
    wait_for(sql, TEST_TIMEOUT, async || {
        let rows = json!(node.sql("", sql).await?);
        ensure!(rows == expected, "{rows}\n{}", tail(&dir.join("agent.log")));
        Ok(())
    })
    .await
}

/// Only the node knows which names are new, so the first responses are successes.
async fn expect_warning_of_too_many_names(port: u16) -> Result<()> {
    let send = async |service: &str, count: u32| {
        let span = |number: u32| {
            let (trace, name) =
                (format!("{:016x}{number:016x}", service.len()), format!("{service} {number}"));
            json!({
                "traceId": trace, "spanId": format!("{number:016x}"), "name": name, "kind": 2,
                "startTimeUnixNano": now_ns(), "endTimeUnixNano": now_ns(),
            })
        };
        let name = json!({ "key": "service.name", "value": { "stringValue": service } });
        let spans = json!([{ "spans": Vec::from_iter((1..=count).map(span)) }]);
        let body =
            json!({ "resourceSpans": [{ "resource": { "attributes": [name] }, "scopeSpans": spans }] });
        let request = metaflow_tls::http::builder()
            .no_proxy()
            .build()?
            .post(format!("http://127.0.0.1:{port}/v1/traces"));
        anyhow::Ok(request.json(&body).send().await?.error_for_status()?.text().await?)
    };
    send("scanned", 1_010).await?;
    wait_for("the warning", TEST_TIMEOUT, async || {
        let text = send("scanned", 1).await?;
        ensure!(text.contains("the limit is 1000"), "{text}");
        Ok(())
    })
    .await?;
    ensure!(send("cart", 1).await? == "{}");
    Ok(())
}

fn now_ns() -> String {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos().to_string()
}

#[tokio::test]
async fn telemetry_is_tagged_and_survives_an_absent_node_and_a_killed_agent_as_root() -> Result<()> {
    let temporary = tempfile::tempdir()?;
    let (dir, port, syslog) = (temporary.path(), free_port(), free_port().to_string());
    let mut node = Node::configure(&dir.join("node"), "")?;
    let configuration = format!(
        "servers = ['{}']\ndata_dir = '{root}/data'\nebpf.enabled = 'off'\nmetrics.interval = '2s'\n\
         limits.cpu_percent_max = 1000\nreceivers = {{ enabled = true, listen = ['127.0.0.1:{port}'] }}\n\
         [logs]\nsyslog = ['127.0.0.1:{syslog}']\n\
         files = [{{ path = '{root}/shop*.log', record_start = ['^\\S'] }}]\n",
        node.grpc_address(),
        root = dir.display()
    );
    std::fs::write(dir.join("agent.toml"), configuration)?;

    let mut agent = start_agent(dir, port).await?;
    export_log(port, "acknowledged").await?;
    agent.kill().await?;
    let mut file = std::fs::File::create(dir.join("shop.log"))?;
    file.write_all(b"ERROR no login with password=hunter2\n  at main\n")?;
    let _agent = start_agent(dir, port).await?;
    node.restart().await?;

    for (transport, format) in [("--udp", "--rfc3164"), ("--tcp", "--rfc5424")] {
        let mut logger = Command::new("logger");
        logger.args(["-n", "127.0.0.1", "-P", &syslog, "-t", "cron", "-p", "warning", transport, format]);
        ensure!(logger.arg(format!("by {transport}")).status().await?.success());
    }
    let expected = json!([
        ["ERROR no login with password=?\n  at main", "shop", 17],
        ["acknowledged", "", 0],
        ["by --tcp", "cron", 13],
        ["by --udp", "cron", 13],
    ]);
    expect_rows(&node, dir, "SELECT body, app_service, severity FROM logs ORDER BY body", expected).await?;

    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let sql = "SELECT host, process FROM samples WHERE metric = 'process_memory_usage_bytes' AND value > 0 \
               AND process = 'metaflow-agent' GROUP BY host, process";
    expect_rows(&node, dir, sql, json!([[host, "metaflow-agent"]])).await?;

    ensure!(curl(port, "/write", "accept: */*", "queue depth=3").await? == "204");
    ensure!(curl(port, "/write", "accept: */*", "queue depth=").await? == "400");
    ensure!(curl(port, "/write", "origin: https://example.com", "queue depth=4").await? == "403");
    let sql = "SELECT host, process, value FROM samples WHERE metric = 'queue_depth'";
    expect_rows(&node, dir, sql, json!([[host, "curl", 3]])).await?;
    let sql = "SELECT Max(value) FROM samples WHERE metric = 'metaflow_agent_receiver_items_total' \
               AND label.protocol = 'syslog'";
    expect_rows(&node, dir, sql, json!([[2]])).await?;

    expect_warning_of_too_many_names(port).await?;

    wait_for("doctor to name the sender of a rejected line", TEST_TIMEOUT, async || {
        curl(port, "/write", "accept: */*", "queue depth=5\nqueue depth=").await?;
        let mut doctor = Command::new(binary("metaflow"));
        let report =
            String::from_utf8(doctor.args(["doctor", "--url", &node.http_url()]).output().await?.stdout)?;
        ensure!(report.contains(&format!("on {host}: influx from curl")), "{report}");
        Ok(())
    })
    .await
}
