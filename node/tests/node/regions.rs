//! Two regions, each with a real store and a node, connected over TLS by links that the tests can break.

mod mirrors;
mod names;
mod replicated;
mod rollups;
mod shards;
mod slow;
mod unrelated;

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use metaflow_schema::{enums::Kind, tables::L7_FLOW_LOG};
use metaflow_testkit::{Store, eventually, free_port, until};
use metaflow_wire::{Batch, Columns, encode_batch, seq};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    process::Command,
    sync::watch,
};

use crate::agents::now;
use crate::profile::stacks;
use crate::test_node::{ApiResponse, Node, TEST_TIMEOUT, acks_until, covers, program};

const PASSWORD: &str = "the-password-of-the-user-that-writes";
const QUERY_PASSWORD: &str = "the-<query>-password-of-all-regions";
const TRACE_ID: &str = "0af7651916cd43dd8448eb211c80319c";
/// Observation points.
const CLIENT: u64 = 3;
const SERVER: u64 = 4;
const COUNT: &str = "SELECT Count(row) FROM l7_flow_log WHERE time > now() - 3600";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LinkState {
    Up,
    /// Connections are closed.
    Refusing,
    /// Nothing is delivered.
    Silent,
    /// Up until a statement with [`long_count`] passes, and then refusing or silent.
    UntilLongQuery {
        is_refusing: bool,
    },
}

/// Opens a TCP proxy to a port, and returns the proxy's port.
async fn link(target: u16, state: &watch::Sender<LinkState>) -> u16 {
    let (listener, state) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), state.clone());
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let state = state.clone();
            tokio::spawn(async move {
                let (from_server, to_server) =
                    TcpStream::connect(("127.0.0.1", target)).await.ok()?.into_split();
                let (from_client, to_client) = client.into_split();
                tokio::select! {
                    end = forward(from_client, to_server, &state) => end,
                    end = forward(from_server, to_client, &state) => end,
                }
            });
        }
    });
    port
}

async fn forward(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    state: &watch::Sender<LinkState>,
) -> Option<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let length = from.read(&mut buffer).await.ok().filter(|length| *length > 0)?;
        let current = *state.borrow();
        if let (LinkState::UntilLongQuery { is_refusing }, 6_000..) = (current, length) {
            state.send_replace(if is_refusing { LinkState::Refusing } else { LinkState::Silent });
        }
        if *state.subscribe().wait_for(|state| *state != LinkState::Silent).await.ok()? == LinkState::Refusing
        {
            return None;
        }
        to.write_all(&buffer[..length]).await.ok()?;
    }
}

/// [`COUNT`] with a statement that is much longer than a probe.
fn long_count() -> String {
    // Long constants are sent compressed.
    let digits: String = (1..1_200_u64).map(|n| n.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_string()).collect();
    format!("{COUNT} AND request_resource != '{digits}'")
}

/// The files of a cluster.
struct Files(tempfile::TempDir);

impl Files {
    async fn new() -> Self {
        let files = Self(tempfile::tempdir().unwrap());
        let mut bootstrap = Command::new(program());
        bootstrap.args(["ctl", "cert", "bootstrap", "--node", "store", "--directory"]).arg(files.0.path());
        assert!(bootstrap.output().await.unwrap().status.success());
        files.write("secret", "a cluster secret for tests that is long enough");
        files
    }

    fn write(&self, name: &str, text: &str) -> PathBuf {
        let path = self.0.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    }

    fn directory(&self, name: &str) -> PathBuf {
        let path = self.0.path().join(name);
        std::fs::create_dir_all(&path).unwrap();
        path
    }

    /// Starts a store server that listens on a port, and that the others reach through `link_port`.
    async fn store(&self, number: usize, ports: [u16; 2], query_password: &str) -> Store {
        self.store_with(number, ports, query_password, "").await
    }

    /// `options` are further arguments, each followed by a space.
    async fn store_with(
        &self,
        number: usize,
        [port, link_port]: [u16; 2],
        query_password: &str,
        options: &str,
    ) -> Store {
        let base = self.0.path().display();
        let [password, query_password] = [("password", PASSWORD), ("query-password", query_password)]
            .map(|(name, text)| self.write(&format!("{number}.{name}"), text).display().to_string());
        let arguments = format!(
            "{options}--listen 127.0.0.1:{port} --url https://127.0.0.1:{link_port} --certificate \
             {base}/store.crt --key {base}/store.key --ca {base}/ca.crt --password-file {password} \
             --query-password-file {query_password} --backups {}",
            self.directory("backups").display()
        );
        let mut store = Store::start_with(&self.directory(&format!("s{number}")), &arguments).await.unwrap();
        store.settings = store.settings.replace(&format!(":{link_port}\""), &format!(":{port}\""));
        store
    }

    /// Starts two servers. With a link, the other one reaches that server through it.
    async fn stores(&self, ports: [u16; 2], links: [Option<&watch::Sender<LinkState>>; 2]) -> [Store; 2] {
        let start = async |at: usize| {
            let link_port =
                if let Some(state) = links[at] { link(ports[at], state).await } else { ports[at] };
            self.store(at, [ports[at], link_port], QUERY_PASSWORD).await
        };
        tokio::join!(start(0), start(1)).into()
    }

    /// Runs a statement in a store, as the user that writes.
    async fn execute(&self, store: &Store, port: u16, sql: &str) -> String {
        let ca = metaflow_tls::ClientFiles { ca: self.0.path().join("ca.crt"), identity: None };
        let http = metaflow_tls::Client::load(ca, metaflow_tls::HTTP_1).unwrap().http().unwrap();
        let file = store.settings.lines().find_map(|line| line.strip_prefix("password_file = "));
        let password = std::fs::read_to_string(file.unwrap().trim_matches('"')).unwrap();
        let request = http.post(format!("https://127.0.0.1:{port}")).body(sql.to_owned());
        let request =
            request.header("X-ClickHouse-User", "metaflow").header("X-ClickHouse-Key", password.trim());
        request.send().await.unwrap().text().await.unwrap()
    }

    /// Starts two nodes of one cluster, each with a region and the section for its store.
    async fn nodes(&self, settings: [(&str, &str); 2]) -> [Node; 2] {
        self.nodes_with(settings, 100).await
    }

    async fn nodes_with<const N: usize>(&self, settings: [(&str, &str); N], phi_threshold: u8) -> [Node; N] {
        let (ports, secret) = (settings.map(|_| free_port()), self.0.path().join("secret"));
        let start = async |own: usize| {
            let (region, store) = settings[own];
            let cluster = format!(
                "{store}[cluster]\nregion = {region:?}\nlisten = \"127.0.0.1:{}\"\nseeds = \
                 [\"127.0.0.1:{}\"]\nphi_threshold = {phi_threshold}.0\nsecret_file = {secret:?}\n",
                ports[own],
                ports[(own + 1) % N]
            );
            let node_id = own as u16 + 1;
            Node::start_member(&self.directory(&format!("n{node_id}")), node_id, &cluster).await
        };
        let nodes = futures::future::join_all((0..N).map(start)).await;
        for node in &nodes {
            node.process.wait_for_members(N).await.unwrap();
        }
        nodes.try_into().unwrap_or_else(|_| unreachable!("each has started"))
    }
}

/// Requests as (observation point, client, endpoint, trace ID). The client also determines the server.
fn requests(agent_id: u32, second: u64, rows: &[(u64, u64, &str, &str)]) -> Batch {
    let mut strings = vec![String::new()];
    strings.extend(rows.iter().flat_map(|(_, _, endpoint, trace)| [*endpoint, *trace].map(str::to_owned)));
    let all = |value: u64| vec![value; rows.len()];
    let each = |value: &dyn Fn(usize) -> u64| (0..rows.len()).map(value).collect::<Vec<_>>();
    let cells = L7_FLOW_LOG.cells([
        ("server_ip", all(1)),
        ("server_port", all(80)),
        ("protocol", all(6)),
        ("observation_point", each(&|at| rows[at].0)),
        ("client_key", each(&|at| rows[at].1)),
        ("server_key", each(&|at| rows[at].1 << 8)),
        ("flow_id", each(&|at| at as u64 + 1)),
        ("start_time", all(second * 1_000_000)),
        ("time", all(second * 1_000_000 + 500)),
        ("response_duration", all(500)),
        ("l7_protocol", all(20)),
        ("l7_type", all(2)),
        ("endpoint_id", each(&|at| 2 * at as u64 + 1)),
        ("trace_id", each(&|at| 2 * at as u64 + 2)),
    ]);
    let addresses = vec![vec![10, 0, 0, 1], vec![10, 0, 0, 2]];
    let columns = Columns { strings, addresses, elements: vec![], cells };
    encode_batch(agent_id, seq(1, 2), &L7_FLOW_LOG, rows.len() as u32, &columns)
}

/// Stores a profile and these requests as a new agent.
async fn ingest(node: &Node, machine: &str, second: u64, rows: &[(u64, u64, &str, &str)]) {
    let (agent_id, batches, mut acks) = node.ingest(machine).await;
    for batch in [stacks(agent_id, second), requests(agent_id, second, rows)] {
        let number = batch.seq;
        batches.send(batch).await.unwrap();
        acks_until(&mut acks, |ack| covers(&ack.committed, number)).await;
    }
}

/// Two requests go from one node's agent to the other's, and each has one whose client is not observed.
async fn ingest_crossing(nodes: [&Node; 2], second: u64) {
    let crossing = |point| [(point, 7, "/cart", TRACE_ID), (point, 7, "/cart", "")];
    ingest(nodes[0], "berlin", second, &[&crossing(CLIENT)[..], &[(SERVER, 8, "/cart", "")]].concat()).await;
    ingest(nodes[1], "boston", second, &[&crossing(SERVER)[..], &[(SERVER, 9, "/pay", "")]].concat()).await;
}

/// Repeats a query until its result is complete, or until it is partial.
async fn query_until(node: &Node, sql: &str, is_partial: bool) -> ApiResponse {
    eventually(sql, async || {
        let response = node.sql("", sql).await;
        assert_eq!(response.status, 200, "{sql}: {response:?}");
        if response.body["partial"].is_object() == is_partial { Ok(response) } else { Err(response.body) }
    })
    .await
}

async fn complete(node: &Node, sql: &str) -> Value {
    json!(query_until(node, sql, false).await.rows())
}

/// A series has the same ID in every region.
async fn check_telemetry(nodes: [&Node; 2], second: u64) {
    for (at, node) in (1..).zip(nodes) {
        let lines = format!("shop,host=web,job=cart sold={at},note=\"n{at}\" {}", second + at);
        node.deliver("/write?precision=s", lines).await;
    }
    let sql = "SELECT app_service, label.host, Sum(value) FROM samples WHERE metric = 'shop_sold' \
               AND time > now() - 3600 GROUP BY app_service, label.host";
    nodes[0].expect_rows(sql, json!([["cart", "web", 3]])).await;
    nodes[1]
        .expect_rows("SELECT metric FROM series WHERE app_service = 'cart'", json!([["shop_sold"]]))
        .await;
    nodes[1].expect_rows("SELECT Count(row) FROM logs", json!([[2]])).await;
    let counted =
        nodes[1].page("/loki/api/v1/query?query=sum(count_over_time({metaflow_service=\"cart\"}[1h]))").await;
    assert_eq!(counted.body["data"]["result"][0]["value"][1], "2", "{counted:?}");
    let sql = "SELECT auto_service, count() FROM logs WHERE auto_service = 'cart' GROUP BY 1";
    assert_eq!(nodes[1].push("/", sql).await, (200, "cart\t2\n".to_owned()));
    let found = nodes[1].page("/tempo/api/search?q={name=\"/cart\"}").await.body;
    assert!(found["traces"].as_array().unwrap().iter().any(|trace| trace["traceID"] == TRACE_ID), "{found}");
}

/// Each region has one sample of every series.
async fn check_promql(nodes: [&Node; 2], second: u64) {
    for (at, node) in (1..).zip(nodes) {
        let line = |id| format!("stock,pod=web-{id} items={at} {}\n", second + at);
        node.deliver("/write?precision=s", (0..150).map(line).collect::<String>()).await;
    }
    nodes[0].expect_rows("SELECT Count(row) FROM samples WHERE metric = 'stock_items'", json!([[300]])).await;
    for (matchers, expected) in
        [("", "450"), (r#"pod="web-7""#, "3"), (r#"pod=~"web-.",metaflow_az="""#, "30")]
    {
        let query = format!("sum(sum_over_time(stock_items{{{matchers}}}[1h]))");
        let body = nodes[1].page(&format!("/prometheus/api/v1/query?query={query}")).await.body;
        assert_eq!(body["data"]["result"][0]["value"][1], expected, "{query}: {body}");
    }
}

async fn post(node: &Node, path: &str, body: Value) -> Value {
    node.http.post(format!("{}{path}", node.url)).json(&body).send().await.unwrap().json().await.unwrap()
}

async fn trace(node: &Node) -> Value {
    post(node, "/v1/stats/querier/L7FlowTracing", json!({ "trace_id": TRACE_ID })).await
}

async fn profile(node: &Node) -> Value {
    post(node, "/v1/profile/ProfileTracing", json!({ "app_service": "shop" })).await
}

#[tokio::test]
async fn a_node_whose_own_store_is_down_queries_the_other_regions() {
    let files = Files::new().await;
    let [eu_store, us_store] = files.stores([free_port(), free_port()], [None; 2]).await;
    let [eu, us] = files.nodes([("eu", &eu_store.settings), ("us", &us_store.settings)]).await;
    ingest_crossing([&eu, &us], now() / 60 * 60 - 30).await;
    assert_eq!(complete(&eu, COUNT).await, json!([[6]]));
    eu_store.kill().await.unwrap();
    let response = eu.sql("", &format!("{COUNT} AND endpoint = '/pay'")).await;
    assert_eq!(response.body["partial"]["missing_regions"], json!(["eu"]), "{response:?}");
    assert_eq!(response.rows(), [[json!(1)]]);
}

async fn check_complete(node: &Node) {
    let from = "FROM requests WHERE time > now() - 3600";
    let count = format!("SELECT Count(row) {from}");
    for (sql, expected) in [
        (COUNT.to_owned(), json!([[6]])),
        (format!("{count} AND auto_service_0 != 'x' AND auto_service_1 != 'x'"), json!([[4]])),
        (format!("{count} AND endpoint = '/cart'"), json!([[3]])),
        (count, json!([[4]])),
        (
            format!("SELECT endpoint, Count(row) {from} GROUP BY 1 ORDER BY 1"),
            json!([["/cart", 3], ["/pay", 1]]),
        ),
        (
            format!("SELECT endpoint, Count(row) AS n {from} GROUP BY 1 ORDER BY n LIMIT 1"),
            json!([["/pay", 1]]),
        ),
        (format!("SELECT Uniq(endpoint), TopK(endpoint, 2) {from}"), json!([[2, "/cart,/pay"]])),
        (
            format!("SELECT Any(endpoint), Uniq(auto_instance_1) {from} AND endpoint = '/pay'"),
            json!([["/pay", 1]]),
        ),
        (format!("SELECT endpoint {from} AND endpoint LIKE '/p%'"), json!([["/pay"]])),
    ] {
        // The rows may be late for their minute, which is then computed again.
        eventually(&sql, async || {
            let rows = complete(node, &sql).await;
            if rows == expected { Ok(()) } else { Err(rows) }
        })
        .await;
    }
    let values = query_until(node, "SHOW TAG endpoint VALUES FROM l7_flow_log", false).await.rows();
    assert_eq!(values.iter().map(|row| row[1].clone()).collect::<Vec<_>>(), ["/cart", "/pay"]);
    let trace = trace(node).await;
    let spans = trace["DATA"]["tracing"].as_array().unwrap_or_else(|| panic!("{trace}"));
    let mut spans: Vec<_> =
        spans.iter().map(|span| format!("{} {}", span["tap_side"], span["endpoint"])).collect();
    spans.sort();
    assert_eq!(spans, [r#""c-p" "/cart""#, r#""s-p" "/cart""#], "{trace}");
    assert_eq!(profile(node).await["DATA"]["node_values"]["values"][0][3], 8_000_000);
}

/// Checks an edge of which each region stored its own side, and only the address of the other.
async fn check_peer_names(files: &Files, stores: [&Store; 2], ports: [u16; 2], node: &Node, second: u64) {
    rollups::insert_edge(files, stores, ports, second, 4242).await;
    let edges = "SELECT auto_service_0, auto_service_1, Sum(request) FROM application_map.1s WHERE";
    for filter in ["time > now() - 600", "time > now() - 7200 AND auto_service_1 = 'backend'"] {
        let sql = format!("{edges} {filter} GROUP BY 1, 2");
        node.expect_rows(&sql, json!([["frontend", "backend", 3]])).await;
    }
    let others = format!("{edges} time > now() - 600 AND auto_service_1 != 'backend' GROUP BY 1, 2");
    node.expect_rows(&others, json!([])).await;
    // These rows bypassed the dictionary, which has no name for their endpoint.
    let verification = node.page("/v1/dictionary/verify").await.body;
    let unresolved = &verification["nodes"][0]["store"]["unresolved"]["examples"];
    assert_eq!(unresolved[0], "flow_metrics.application_map.1s: endpoint 4242", "{verification}");
}

async fn check_partial(node: &Node) {
    let (trace, profile, top) = (trace(node).await, profile(node).await, node.page("/v1/top").await.body);
    assert_eq!(trace["DATA"]["tracing"].as_array().unwrap().len(), 1);
    for body in [trace, profile, top] {
        assert_eq!(body["partial"]["missing_regions"], json!(["us"]), "{body}");
    }
    for path in ["/v1/profile/folded".to_owned(), format!("/api/traces/{TRACE_ID}")] {
        let response = node.http.get(format!("{}{path}", node.url)).send().await.unwrap();
        assert_eq!(response.status(), 206, "{path}");
        assert_eq!(response.headers()["metaflow-missing-regions"], "us");
    }
    for (path, status) in [("/", 503), ("/?skip_unavailable_shards=1", 200)] {
        assert_eq!(node.push(path, "SELECT Sum(request) FROM application").await.0, status, "{path}");
    }
    let lines = node.page("/loki/api/v1/query_range?query={}").await.body;
    let trace = node.page(&format!("/tempo/api/v2/traces/{TRACE_ID}")).await.body;
    for message in [&lines["warnings"][0], &trace["message"]] {
        assert!(message.to_string().contains("region us"), "{lines} {trace}");
    }
    assert_eq!(node.page("/tempo/api/search").await.body["metrics"]["totalJobs"], 2);
    for command in [&["query", COUNT][..], &["trace", TRACE_ID], &["profile"], &["top", "--once"]] {
        let output = Command::new(program()).args(command).env("METAFLOW_URL", &node.url).output().await;
        let errors = String::from_utf8(output.unwrap().stderr).unwrap();
        assert_eq!(errors.matches("partial result: the store of region us").count(), 1, "{errors}");
    }
    for command in [&["query", COUNT][..], &["trace", TRACE_ID], &["profile"]] {
        let mut cli = Command::new(program());
        let output = cli.args(command).args(["-o", "json"]).env("METAFLOW_URL", &node.url).output().await;
        let document: Value = serde_json::from_slice(&output.unwrap().stdout).unwrap();
        assert_eq!(document["partial"]["missing_regions"], json!(["us"]), "{command:?}: {document}");
    }
    for command in ["status", "doctor"] {
        let (code, text) = node.ctl(&[command]).await;
        assert!(code == Some(3) && text.contains("the store of region us is unreachable"), "{text}");
    }
}

/// Checks that a shard needs TLS and a password, and that the reader can neither write nor leave it.
async fn check_store_access(files: &Files, store: &Store, port: u16, other_port: u16) {
    let ca = metaflow_tls::ClientFiles { ca: files.0.path().join("ca.crt"), identity: None };
    let http = metaflow_tls::Client::load(ca, metaflow_tls::HTTP_1).unwrap().http().unwrap();
    let run = async |scheme: &str, password: &str, sql: &str| {
        let request = http.post(format!("{scheme}://127.0.0.1:{port}")).body(sql.to_owned());
        let request =
            request.header("X-ClickHouse-User", "metaflow_query").header("X-ClickHouse-Key", password);
        request.send().await.unwrap().text().await.unwrap()
    };
    let count = "SELECT count() FROM flow_log.l7_flow_log";
    assert_eq!(run("https", QUERY_PASSWORD, count).await, "3\n", "only this region's rows");
    assert!(run("https", "guess", count).await.contains("Authentication failed"));
    assert!(run("http", QUERY_PASSWORD, count).await.contains("requires TLS"));
    assert!(
        run("https", QUERY_PASSWORD, "TRUNCATE TABLE flow_log.l7_flow_log").await.contains("ACCESS_DENIED")
    );
    let remote = |host: &str| {
        format!("SELECT 7 FROM remote(shards, addresses_expr = '{host}', database = view(SELECT 1))")
    };
    let host = |port: u16| metaflow_engine::regions::host(&format!("https://127.0.0.1:{port}"));
    assert_eq!(run("https", QUERY_PASSWORD, &remote(&host(other_port))).await, "7\n");
    let refused = run("https", QUERY_PASSWORD, &remote(&host(1))).await;
    assert!(refused.contains("does not list it as a member"), "{refused}");
    for sql in [format!("EXPLAIN QUERY TREE {}", remote(&host(other_port))), remote("example.org")] {
        let response = run("https", QUERY_PASSWORD, &sql).await;
        assert!(!response.contains("password-of-all-regions"), "{response}");
    }

    // A local user must not reach the native port, where `default` has no password.
    let arguments =
        std::fs::read_to_string(format!("/proc/{}/cmdline", store.engine().unwrap().as_raw_nonzero()))
            .unwrap();
    let options = arguments.split('\0').filter_map(|argument| argument.split_once("-port="));
    let ports: Vec<_> = options.map(|(_, port)| port).collect();
    assert_eq!(ports.len(), 2, "the native port and one tunnel");
    for port in ports {
        // Landlock allows a tunnel's port on any host.
        let refused = run("https", QUERY_PASSWORD, &remote(&format!("127.0.0.2:{port}"))).await;
        assert!(refused.contains("Permission denied"), "{refused}");
        let (mut stream, mut response) =
            (TcpStream::connect(format!("127.0.0.1:{port}")).await.unwrap(), vec![]);
        let hello = stream.write_all(b"\0\x02ch\x1a\x07\xb9\xa9\x03\0\x07default\0").await;
        drop((hello, stream.read_to_end(&mut response).await));
        assert_eq!(response, b"");
    }
}

#[tokio::test]
async fn unauthenticated_connections_do_not_lock_a_node_out_of_the_store() {
    /// More than the store's limit.
    const CONNECTIONS: usize = 1_100;
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    let (files, ports) = (Files::new().await, [free_port(), free_port()]);
    let store = files.store(0, [ports[0]; 2], QUERY_PASSWORD).await;
    let ca = metaflow_tls::ClientFiles { ca: files.0.path().join("ca.crt"), identity: None };
    let tls = metaflow_tls::Client::load(ca, metaflow_tls::HTTP_1).unwrap();
    let mut attackers: Vec<Box<dyn AsyncRead + Unpin>> = Vec::new();
    // These stall before or during the TLS handshake, and the next ones after it.
    for start in [&b""[..], b"\x16\x03\x01\x02\x00garbage"].into_iter().cycle().take(CONNECTIONS) {
        let mut stream = TcpStream::connect(("127.0.0.1", ports[0])).await.unwrap();
        stream.write_all(start).await.unwrap();
        attackers.push(Box::new(stream));
    }
    for start in [&b""[..], b"POST / HTTP/1.1\r\n", b"\x00\xff\xff\xff\xff\xff"] {
        let mut stream = tls.connect("127.0.0.1", ports[0]).await.unwrap();
        stream.write_all(start).await.unwrap();
        stream.flush().await.unwrap();
        attackers.push(Box::new(stream));
    }
    let node = Node::start_with(&files.directory("node"), &in_region(&store, "eu")).await;
    assert_eq!(complete(&node, COUNT).await, json!([[0]]));
    // Those that were not evicted time out, with either a close or a reset.
    let closed = async {
        for mut attacker in attackers {
            drop(attacker.read_to_end(&mut Vec::new()).await);
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, closed).await.expect("the store closes every stalled connection");
}

fn in_region(store: &Store, region: &str) -> String {
    format!("{}[cluster]\nregion = {region:?}\n", store.settings)
}

/// The log of a node that refuses to start.
async fn startup_errors(directory: &Path, settings: &str) -> String {
    let file = crate::test_node::configure(directory, settings).config_file();
    let node = Command::new(program()).args(["node", "--config"]).arg(file).kill_on_drop(true).output();
    let output = tokio::time::timeout(TEST_TIMEOUT, node).await.expect("the node exits").unwrap();
    String::from_utf8(output.stderr).unwrap()
}

#[tokio::test]
async fn a_new_node_does_not_start_with_the_store_or_a_node_id_of_another_region() {
    let files = Files::new().await;
    let [eu, us] = files.stores([free_port(), free_port()], [None; 2]).await;
    let [retired, other] = files.nodes([("eu", &eu.settings), ("us", &us.settings)]).await;
    for node in [&retired, &other] {
        until("the regions to meet", async || node.check("shards").await.contains("also reads")).await;
    }
    retired.terminate().await;
    let errors = startup_errors(&files.directory("misplaced"), &in_region(&eu, "us")).await;
    assert!(errors.contains("belongs to shard \"eu\""), "{errors}");
    let errors = startup_errors(&files.directory("reused"), &in_region(&us, "us")).await;
    assert!(errors.contains("node_id 1 has already been used in region \"eu\""), "{errors}");
}

#[tokio::test]
async fn a_wrong_query_password_is_not_blamed_on_another_region() {
    let files = Files::new().await;
    let store = files.store(0, [free_port(); 2], QUERY_PASSWORD).await;
    let wrong = files.write("wrong.password", "not-the-password-of-the-store");
    let (settings, _) = store.settings.split_once("query_password_file").unwrap();
    let settings = format!("{settings}query_password_file = {wrong:?}\n[cluster]\nregion = \"eu\"\n");
    let node = Node::start_with(&files.directory("node"), &settings).await;
    for (command, expected) in
        [("status", "rejects store.query_user"), ("doctor", "store.query_password_file")]
    {
        let (code, text) = node.ctl(&[command]).await;
        assert!(code == Some(3) && text.contains(expected), "{text}");
        assert!(!text.contains("region us") && !text.contains("partial"), "{text}");
    }
}
