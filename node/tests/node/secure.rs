//! TLS and tokens: which clients may connect, which are rejected, and with what message.

use std::path::{Path, PathBuf};

use metaflow_tls::{Client, ClientFiles, HTTP_1, HTTP_2, Identity};
use metaflow_wire::{
    ForwardRequest, Hello, LearnRequest, ListAgentsRequest, LookupRequest, PROTOCOL_VERSION, SyncRequest,
    agent_service_client::AgentServiceClient, fleet_service_client::FleetServiceClient,
    node_service_client::NodeServiceClient, sync_request,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    process::Command,
};
use tonic::transport::{Channel, Endpoint};

use crate::test_node::{Node, TEST_TIMEOUT, configure, program};

/// A node with certificates and tokens, and the credentials of its clients.
struct SecuredNode {
    process: metaflow_testkit::Node,
    dir: PathBuf,
    http_port: u16,
    grpc_port: u16,
    read: String,
    admin: String,
}

/// Runs a command. Returns its exit code and output.
pub(crate) async fn run(arguments: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(program());
    let output = command.args(arguments).kill_on_drop(true).output();
    let output = tokio::time::timeout(TEST_TIMEOUT, output).await.expect("the command exits").unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&text).into_owned())
}

fn port(url: &str) -> u16 {
    url.rsplit_once(':').unwrap().1.parse().unwrap()
}

pub(crate) async fn token(file: &Path, name: &str, scope: &str) -> String {
    let file = file.to_str().unwrap();
    let (code, text) =
        run(&["ctl", "token", "create", "--name", name, "--scope", scope, "--file", file]).await;
    assert_eq!(code, Some(0), "{text}");
    text.trim().to_owned()
}

async fn bootstrap(directory: &Path) {
    let directory = directory.to_str().unwrap();
    let (code, text) =
        run(&["ctl", "cert", "bootstrap", "--directory", directory, "--node", "n1", "--agents"]).await;
    assert_eq!(code, Some(0), "{text}");
}

impl SecuredNode {
    async fn start(dir: &Path) -> Self {
        let tls = dir.join("tls");
        bootstrap(&tls).await;
        let tokens = dir.join("tokens.toml");
        let (read, admin) = (token(&tokens, "reader", "read").await, token(&tokens, "root", "admin").await);
        let settings = format!(
            "http.tokens_file = {tokens:?}\n[tls]\ncertificate = {:?}\nkey = {:?}\nclient_ca = {:?}\n",
            tls.join("n1.crt"),
            tls.join("n1.key"),
            tls.join("ca.crt")
        );
        let mut process = configure(dir, &settings);
        process.use_tls(tls.join("ca.crt")).unwrap();
        process.restart().await.unwrap();
        let (http_port, grpc_port) = (port(&process.http_url()), port(&process.grpc_url()));
        Self { process, dir: dir.to_owned(), http_port, grpc_port, read, admin }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.process.log()).unwrap_or_default()
    }

    fn client(&self, dir: &str, identity: bool, protocol: &'static [u8]) -> Client {
        let dir = self.dir.join(dir);
        let identity =
            identity.then(|| Identity { certificate: dir.join("agent.crt"), key: dir.join("agent.key") });
        Client::load(ClientFiles { ca: dir.join("ca.crt"), identity }, protocol).unwrap()
    }

    async fn try_get(&self, path: &str, token: Option<&str>) -> Option<String> {
        self.https_request("GET", path, token).await
    }

    /// Sends an HTTPS request and returns the raw response, or `None` if nothing is listening yet.
    async fn https_request(&self, method: &str, path: &str, token: Option<&str>) -> Option<String> {
        let client = self.client("tls", false, HTTP_1);
        let mut stream = client.connect("127.0.0.1", self.http_port).await.ok()?;
        let token = token.map_or_else(String::new, |token| format!("authorization: Bearer {token}\r\n"));
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: n1\r\nconnection: close\r\ncontent-type: application/json\r\n\
             {token}\r\n"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await.ok();
        Some(String::from_utf8_lossy(&response).into_owned())
    }

    /// Sends Hello over TLS.
    async fn hello(&self, client: &Client) -> Result<(), String> {
        let endpoint = Endpoint::from_shared(format!("https://127.0.0.1:{}", self.grpc_port)).unwrap();
        let channel = endpoint.connect_with_connector(client.connector()).await;
        send_hello(channel.map_err(|error| format!("{:?}", error))?).await
    }
}

async fn send_hello(channel: Channel) -> Result<(), String> {
    let hello = Hello {
        protocol_version: PROTOCOL_VERSION,
        key: vec![1; metaflow_wire::AGENT_KEY_BYTES],
        machine_id: "m".to_owned(),
        hostname: "h".to_owned(),
        agent_version: "0.0.0".to_owned(),
        ..Default::default()
    };
    let request = SyncRequest { body: Some(sync_request::Body::Hello(hello)) };
    let responses = AgentServiceClient::new(channel).sync(tokio_stream::once(request)).await;
    let mut responses = responses.map_err(|status| format!("{status:?}"))?.into_inner();
    responses.message().await.map(drop).map_err(|status| format!("{status:?}"))
}

#[tokio::test]
async fn stalled_handshakes_do_not_make_an_agent_wait() {
    let dir = tempfile::tempdir().unwrap();
    let node = SecuredNode::start(dir.path()).await;
    // More than the handshakes that get a turn at one time.
    let mut stalled = Vec::new();
    for _ in 0..600 {
        let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", node.grpc_port)).await.unwrap();
        stream.write_all(&[0x16]).await.unwrap();
        stalled.push(stream);
    }
    let client = node.client("tls", true, HTTP_2);
    // A stalled handshake ends after 10 s.
    let handshake = client.connect("127.0.0.1", node.grpc_port);
    tokio::time::timeout(std::time::Duration::from_secs(7), handshake).await.unwrap().unwrap();
}

#[tokio::test]
async fn clients_need_a_certificate_and_a_token() {
    let dir = tempfile::tempdir().unwrap();
    let node = SecuredNode::start(dir.path()).await;
    check_agents(&node).await;
    check_requests(&node).await;
    check_commands(&node).await;

    for path in ["/v1/doctor", metaflow_api::endpoints::CLUSTER_AGENTS.path] {
        let body = node.try_get(path, Some(&node.admin)).await.unwrap();
        assert!(body.contains("127.0.0.1 (no TLS, no valid client certificate"), "{body}");
    }

    let metrics = node.try_get("/metrics", Some(&node.read)).await.unwrap();
    for name in [
        "metaflow_tls_certificate_expiry_seconds",
        "http_requests_unauthorized_total{reason=\"no_token\"}",
        "http_requests_unauthorized_total{reason=\"unknown_token\"}",
        "http_requests_unauthorized_total{reason=\"scope\"}",
        "connections_refused_total{listener=\"Grpc\",reason=\"handshake\"}",
        "connections_refused_total{listener=\"Grpc\",reason=\"plain_text\"}",
        "connections_refused_total{listener=\"Http\",reason=\"plain_text\"}",
    ] {
        assert!(metrics.contains(name), "{name} is not in\n{metrics}");
    }
    let log = node.log();
    for secret in [&node.read, &node.admin, "mf_wrong", "PRIVATE KEY"] {
        assert!(!log.contains(secret), "{log}");
    }
}

async fn check_agents(node: &SecuredNode) {
    node.hello(&node.client("tls", true, HTTP_2)).await.unwrap();
    let without = node.hello(&node.client("tls", false, HTTP_2)).await.unwrap_err();
    assert!(without.contains("CertificateRequired"), "{without}");
    bootstrap(&node.dir.join("other")).await;
    let strange = node.hello(&node.client("other", true, HTTP_2)).await.unwrap_err();
    assert!(strange.contains("UnknownIssuer"), "{strange}");
    let plain = Endpoint::from_shared(format!("http://127.0.0.1:{}", node.grpc_port)).unwrap();
    let refused = match plain.connect().await {
        Ok(channel) => send_hello(channel).await.unwrap_err(),
        Err(error) => format!("{error:?}"),
    };
    assert!(refused.contains("this node requires TLS"), "{refused}");
}

async fn check_requests(node: &SecuredNode) {
    for (method, path, token, status, part) in [
        ("GET", "/health/live", None, 200, "alive"),
        ("GET", "/metrics", None, 401, "scope read"),
        ("GET", "/metrics", Some("mf_wrong"), 401, "scope read"),
        ("GET", "/metrics", Some(node.read.as_str()), 200, "metaflow_uptime_seconds"),
        ("GET", "/v1/query?sql=SHOW%20TABLES", None, 401, "\"OPT_STATUS\":\"UNAUTHORIZED\""),
        ("GET", "/v1/query?sql=SHOW%20TABLES", Some(&node.read), 200, "l7_flow_log"),
        ("DELETE", "/v1/agents", Some(&node.read), 403, "does not have the scope admin"),
        ("DELETE", "/v1/agents", Some(&node.admin), 405, ""),
        ("GET", "/v1/status", Some(&node.admin), 200, "\"ready\":true"),
    ] {
        let response = node.https_request(method, path, token).await.unwrap();
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{method} {path}: {response}");
        assert!(response.contains(part), "{method} {path}: {response}");
        assert_eq!(response.contains("www-authenticate: Bearer"), status == 401, "{response}");
    }
}

async fn check_commands(node: &SecuredNode) {
    let (http, https) =
        (format!("http://127.0.0.1:{}", node.http_port), format!("https://127.0.0.1:{}", node.http_port));
    let (ca, other) = (node.dir.join("tls/ca.crt"), node.dir.join("other/ca.crt"));
    let (ca, other) = (ca.to_str().unwrap(), other.to_str().unwrap());
    let query = &["query", "SHOW TABLES"];
    for (arguments, code, part) in [
        (&["--url", &https, "--ca", ca, "--token", &node.read][..], 0, "l7_flow_log"),
        (&["--url", &https, "--ca", ca], 1, "scope read"),
        (&["--url", &https, "--ca", ca, "--token", "mf_wrong"], 1, "token is unknown"),
        (&["--url", &https, "--ca", other, "--token", &node.read], 2, "UnknownIssuer"),
        (&["--url", &https, "--token", &node.read], 1, "--ca"),
        (&["--url", &http, "--token", &node.read], 1, "https://"),
    ] {
        let (exit, text) = run(&[query, arguments].concat()).await;
        assert_eq!(exit, Some(code), "{arguments:?}: {text}");
        assert!(text.contains(part), "{arguments:?}: {text}");
    }
}

#[tokio::test]
async fn insecure_configuration_fails_to_start() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    for (settings, part) in [
        ("[grpc]\nlisten = \"0.0.0.0:0\"", "tls.certificate"),
        ("[http]\nlisten = \"0.0.0.0:0\"", "insecure = true"),
        (
            "[http]\nlisten = \"0.0.0.0:0\"\n[tls]\ncertificate = \"/none.crt\"\nkey = \"/none.key\"",
            "http.tokens_file",
        ),
        ("[tls]\ncertificate = \"/none.crt\"\nkey = \"/none.key\"", "/none.crt"),
        ("[http]\ntokens_file = \"/none.toml\"", "/none.toml"),
        ("[cluster]\nsecret_file = \"/none.secret\"", "/none.secret"),
    ] {
        let file = dir.path().join("node.toml");
        std::fs::write(&file, format!("data_dir = {data:?}\n{settings}\n")).unwrap();
        let (code, text) = run(&["node", "--config", file.to_str().unwrap()]).await;
        assert_eq!(code, Some(1), "{settings}: {text}");
        assert!(text.contains(part), "{settings}: {text}");
    }
    assert!(!data.exists());
}

/// A standalone node has no peers. A client that can connect as an agent must not be able to make
/// node-to-node calls.
#[tokio::test]
async fn standalone_node_rejects_node_to_node_calls() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let channel = Endpoint::new(node.grpc.clone()).unwrap().connect().await.unwrap();
    let mut nodes = NodeServiceClient::new(channel.clone());
    let mut fleet = FleetServiceClient::new(channel);
    let refused = [
        nodes.forward(ForwardRequest::default()).await.map(drop).unwrap_err(),
        nodes.learn(LearnRequest::default()).await.map(drop).unwrap_err(),
        nodes.lookup(LookupRequest::default()).await.map(drop).unwrap_err(),
        fleet.list_agents(ListAgentsRequest::default()).await.map(drop).unwrap_err(),
    ];
    for status in refused {
        assert_eq!(status.code(), tonic::Code::Unauthenticated, "{status}");
        assert!(status.message().contains("cluster.secret_file"), "{status}");
    }
}

/// If a node has tokens and requires no client certificate, an agent must present a token with the agent
/// scope. A sender's token may be public, as in a Sentry DSN.
#[tokio::test]
async fn agent_needs_an_agent_token_if_tokens_are_configured() {
    let dir = tempfile::tempdir().unwrap();
    let tokens = dir.path().join("tokens.toml");
    let agent = token(&tokens, "agents", "agent").await;
    let (ingest, read) = (token(&tokens, "sender", "ingest").await, token(&tokens, "reader", "read").await);
    let node = Node::start_with(dir.path(), &format!("http.tokens_file = {tokens:?}\n")).await;
    for (token, part) in [
        (None, Some("sent no token")),
        (Some("mf_wrong"), Some("token is unknown")),
        (Some(read.as_str()), Some("does not have the scope agent")),
        (Some(ingest.as_str()), Some("does not have the scope agent")),
        (Some(agent.as_str()), None),
    ] {
        let channel = Endpoint::new(node.grpc.clone()).unwrap().connect().await.unwrap();
        let shown = move |mut request: tonic::Request<()>| {
            let value = token.map(|token| format!("Bearer {token}").parse().unwrap());
            value.map(|value| request.metadata_mut().insert("authorization", value));
            Ok(request)
        };
        let mut client = AgentServiceClient::with_interceptor(channel, shown);
        let hello = Hello {
            protocol_version: PROTOCOL_VERSION,
            key: vec![1; metaflow_wire::AGENT_KEY_BYTES],
            machine_id: "machine-1".to_owned(),
            ..Default::default()
        };
        let hello = SyncRequest { body: Some(sync_request::Body::Hello(hello)) };
        let Some(part) = part else {
            let mut responses = client.sync(tokio_stream::once(hello)).await.unwrap().into_inner();
            responses.message().await.unwrap().unwrap();
            client.ingest(tokio_stream::empty()).await.unwrap();
            continue;
        };
        let refused = [
            client.sync(tokio_stream::once(hello)).await.map(drop).unwrap_err(),
            client.ingest(tokio_stream::empty()).await.map(drop).unwrap_err(),
        ];
        for status in refused {
            assert_eq!(status.code(), tonic::Code::Unauthenticated, "{status}");
            assert!(status.message().contains(part) && status.message().contains("token_file"), "{status}");
        }
    }
}

/// Any web page opened in a browser on this machine can send requests to a node that has no tokens.
#[tokio::test]
async fn cross_site_requests_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start_with(dir.path(), "http.allowed_hosts = [\"metaflow.example\"]\n").await;
    let own = node.url.trim_start_matches("http://").to_owned();
    let query = "/v1/query/?sql=SHOW%20TABLES";
    let drain = "/v1/cluster/members/n1/drain?dry_run=true";
    let json = ("content-type", "application/json");
    let link = [("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate")];
    for (method, path, head, status, part) in [
        ("GET", query, &[][..], 200, "l7_flow_log"),
        ("GET", query, &[("host", "metaflow.example")], 200, "l7_flow_log"),
        ("GET", query, &[("host", "evil.example")], 403, "http.allowed_hosts"),
        ("GET", "/health/live", &[("host", "evil.example")], 403, "http.allowed_hosts"),
        ("POST", query, &[("origin", "http://evil.example")], 403, "cross-site request"),
        (
            "GET",
            query,
            &[("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "no-cors")],
            403,
            "cross-site request",
        ),
        ("GET", query, &link, 403, "Open it"),
        ("GET", "/prometheus/api/v1/query?query=1", &link, 403, "Open it"),
        ("GET", "/console?sql=SELECT%201", &link, 403, "Open it"),
        ("GET", "/v1/", &link, 200, "/v1/query"),
        ("POST", drain, &[], 415, "Content-Type: application/json"),
        ("POST", drain, &[("content-type", "text/plain")], 415, "Content-Type: application/json"),
        ("POST", drain, &[json, ("origin", "http://evil.example")], 403, "cross-site request"),
        ("OPTIONS", drain, &[("origin", "http://evil.example")], 403, "cross-site request"),
        ("POST", drain, &[json], 200, "risks"),
    ] {
        let mut request = node.http.request(method.parse().unwrap(), format!("http://{own}{path}"));
        for (name, value) in head {
            request = request.header(*name, *value);
        }
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), status, "{method} {path} {head:?}");
        assert!(!response.headers().contains_key("access-control-allow-origin"));
        let text = response.text().await.unwrap();
        assert!(text.contains(part), "{method} {path} {head:?}: {text}");
    }
    assert_eq!(node.metric("metaflow_http_requests_unauthorized_total{reason=\"host\"}").await, 2.0);
}
