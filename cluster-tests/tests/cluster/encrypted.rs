//! All node-to-node traffic over mutual TLS: dictionary sync, forwarded requests, agent lists and a drain. A
//! third node knows the cluster secret but has a certificate from a different CA, and must be rejected in
//! both directions.

use std::{path::Path, process::Output, time::Duration};

use anyhow::{Context as _, Result, ensure};
use metaflow_cluster_tests::ledger::LedgerAgent;
use metaflow_testkit::{Node, StoreServer, binary, cluster, free_port, number, wait_for};
use metaflow_tls::{Client, ClientFiles, HTTP_2, Identity};
use serde_json::Value;
use tokio::process::Command;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const ROWS_PER_BATCH: u32 = 20;
const BATCHES: [u32; 2] = [3, 5];
const COUNT_ROWS: &str = "SELECT Count(row) AS n FROM l7_flow_log";

struct Cluster<'a> {
    dir: &'a Path,
    nodes: Vec<Node>,
    /// Held because the server is killed when this is dropped.
    _store: StoreServer,
}

/// Directory of the CA that signed a node's certificate. The last node has a different CA.
fn ca_directory(index: usize) -> &'static str {
    if index < BATCHES.len() { "tls" } else { "untrusted" }
}

async fn metaflow(arguments: &[&str]) -> Result<Output> {
    let program = binary("metaflow");
    let group = (arguments.first() != Some(&"query")).then_some("ctl");
    Ok(Command::new(program).args(group).args(arguments).kill_on_drop(true).output().await?)
}

async fn bootstrap(directory: &Path, nodes: &[&str]) -> Result<()> {
    let directory = directory.display().to_string();
    let mut arguments = vec!["cert", "bootstrap", "--agents", "--directory", &directory];
    nodes.iter().for_each(|node| arguments.extend(["--node", node]));
    let output = metaflow(&arguments).await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

impl<'a> Cluster<'a> {
    async fn start(dir: &'a Path) -> Result<Self> {
        bootstrap(&dir.join("tls"), &["n1", "n2"]).await?;
        bootstrap(&dir.join("untrusted"), &["n3"]).await?;
        std::fs::write(dir.join("secret"), cluster::SECRET)?;
        let mut store = StoreServer::configure(&dir.join("store"))?;
        store.start().await?;
        let gossip = [free_port(), free_port(), free_port()];
        let seeds = gossip.map(|port| format!("\"127.0.0.1:{port}\"")).join(", ");
        let mut nodes = Vec::new();
        for (index, port) in gossip.iter().enumerate() {
            let (node_id, tls) = (u16::try_from(index + 1)?, dir.join(ca_directory(index)));
            let configuration = format!(
                "{}\n[cluster]\nlisten = \"127.0.0.1:{port}\"\nseeds = [{seeds}]\nsecret_file = {:?}\n\
                 {}[tls]\ncertificate = {:?}\nkey = {:?}\nclient_ca = {:?}\n",
                store.node_configuration(),
                dir.join("secret"),
                cluster::TOLERATE_STALLS,
                tls.join(format!("n{node_id}.crt")),
                tls.join(format!("n{node_id}.key")),
                tls.join("ca.crt"),
            );
            let mut node = Node::configure_member(&dir.join(format!("n{node_id}")), node_id, &configuration)?;
            node.use_tls(tls.join("ca.crt"))?;
            node.spawn()?;
            nodes.push(node);
        }
        Ok(Self { dir, nodes, _store: store })
    }

    /// Runs a command against a node. Returns its exit code, JSON output and stderr.
    async fn try_ctl(&self, index: usize, arguments: &[&str]) -> Result<(Option<i32>, Value, String)> {
        let url = self.nodes[index].http_url();
        let ca = self.dir.join(ca_directory(index)).join("ca.crt").display().to_string();
        let access = ["--url", &url, "--ca", &ca, "-o", "json"];
        let output = metaflow(&[arguments, &access].concat()).await?;
        let response = serde_json::from_slice(&output.stdout).unwrap_or(Value::Null);
        Ok((output.status.code(), response, String::from_utf8_lossy(&output.stderr).into_owned()))
    }

    /// Like `try_ctl`, but the command must succeed. Returns its JSON output.
    async fn ctl(&self, index: usize, arguments: &[&str]) -> Result<Value> {
        let (code, response, stderr) = self.try_ctl(index, arguments).await?;
        ensure!(code == Some(0), "{arguments:?} at n{}: {code:?}: {stderr} {response}", index + 1);
        Ok(response)
    }

    /// Waits until all nodes see each other. This includes the third node, because gossip does not use
    /// certificates.
    async fn wait_for_membership(&self) -> Result<()> {
        for node in &self.nodes {
            node.wait_for_members(self.nodes.len()).await?;
        }
        Ok(())
    }

    async fn send(&self) -> Result<()> {
        let file = |name: &str| self.dir.join("tls").join(name);
        let identity = Identity { certificate: file("agent.crt"), key: file("agent.key") };
        let files = ClientFiles { ca: file("ca.crt"), identity: Some(identity) };
        let tls = Client::load(files, HTTP_2)?;
        let now = std::time::UNIX_EPOCH.elapsed()?.as_secs();
        for (index, batches) in BATCHES.into_iter().enumerate() {
            let mut agent = LedgerAgent::new(&format!("ledger-{index}"), 4, batches, ROWS_PER_BATCH, now);
            agent.tls = Some(tls.clone());
            let url = self.nodes[index].grpc_url();
            agent.run(|| url.clone(), TEST_TIMEOUT).await?;
        }
        Ok(())
    }
}

/// What node `from` reports about its connection to node `to`: a latency in milliseconds or an error.
fn reached(rows: &Value, from: u64, to: u64) -> Option<&Value> {
    let row = rows.as_array()?.iter().find(|row| row["node_id"] == from)?;
    row["reaches"].as_array()?.iter().find(|other| other["node_id"] == to)
}

fn error(reached: Option<&Value>) -> &str {
    reached.and_then(|reached| reached["error"].as_str()).unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_one_ca_cooperate_and_reject_an_untrusted_node() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = Cluster::start(dir.path()).await?;
    cluster.wait_for_membership().await?;
    cluster.send().await?;
    check_queries(&cluster).await?;
    check_dictionary(&cluster).await?;
    check_forwarding(&cluster).await?;
    check_untrusted_node(&cluster).await?;
    // Remove the third node, because nobody can serve its shards.
    cluster.nodes[2].kill().await?;
    // It needs force once the third node is known to be dead, because only the first one remains.
    let (_, drained, stderr) = cluster.try_ctl(0, &["member", "drain", "n2", "--wait", "--force"]).await?;
    ensure!(stderr.is_empty(), "{stderr} {drained}");
    cluster.nodes[1].ended().await?;
    let (code, again, stderr) = cluster.try_ctl(0, &["member", "drain", "n2", "--wait"]).await?;
    ensure!(code == Some(0) && again["notes"][0] == "it has already left", "{code:?} {stderr} {again}");
    cluster.nodes[0].terminate().await
}

/// A query to either node finds the rows that both have received.
async fn check_queries(cluster: &Cluster<'_>) -> Result<()> {
    let all = f64::from(BATCHES.iter().sum::<u32>() * ROWS_PER_BATCH);
    for index in 0..BATCHES.len() {
        wait_for("a node to return the rows of both", TEST_TIMEOUT, async || {
            let (code, response, stderr) =
                cluster.try_ctl(index, &["query", "--db", "flow_log", COUNT_ROWS]).await?;
            let found = number(response["values"][0].get(0));
            ensure!(code == Some(0) && found == Some(all), "{code:?} {stderr} {response}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// A tag value has the same ID on both nodes, whichever one assigned it.
async fn check_dictionary(cluster: &Cluster<'_>) -> Result<()> {
    for index in 0..BATCHES.len() {
        wait_for("names to be known to both", TEST_TIMEOUT, async || {
            let machine = format!("ledger-{index}");
            let (_, agents, stderr) = cluster.try_ctl(0, &["agent", "list"]).await?;
            let agent = agents.as_array().into_iter().flatten().find(|agent| agent["host"] == machine);
            let identity = agent.and_then(|agent| agent["machine_id"].as_str());
            let identity = identity.with_context(|| format!("{stderr} {agents}"))?;
            let (_, found, stderr) = cluster.try_ctl(0, &["dict", "lookup", "agent", identity]).await?;
            let nodes = found["nodes"].as_array().with_context(|| format!("{stderr} {found}"))?;
            let known = |node_id: u64| {
                let node = nodes.iter().find(|node| node["node_id"] == node_id)?;
                node["ids"][0]["id"].as_u64().filter(|id| *id != 0)
            };
            ensure!(known(1).is_some() && known(1) == known(2), "{found}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Checks requests that are forwarded to another node, and those that fan out to all nodes.
async fn check_forwarding(cluster: &Cluster<'_>) -> Result<()> {
    let own = cluster.ctl(0, &["--member", "n2", "member", "show", "n2"]).await?;
    ensure!(own["node_id"] == 2, "{own}");
    wait_for("the nodes to reach each other", TEST_TIMEOUT, async || {
        let (_, rows, stderr) = cluster.try_ctl(0, &["member", "reachability"]).await?;
        for (from, to) in [(1, 2), (2, 1)] {
            let is_reached =
                reached(&rows, from, to).is_some_and(|reached| reached["milliseconds"].is_number());
            ensure!(is_reached, "{stderr} {rows}");
        }
        Ok(())
    })
    .await?;
    wait_for("the agents of both nodes", TEST_TIMEOUT, async || {
        let (_, agents, stderr) = cluster.try_ctl(1, &["agent", "list"]).await?;
        let text = agents.to_string();
        ensure!(text.contains("ledger-0") && text.contains("ledger-1"), "{stderr} {text}");
        Ok(())
    })
    .await
}

/// The node with the other CA can neither reach nor be reached by the others, and each side reports why.
async fn check_untrusted_node(cluster: &Cluster<'_>) -> Result<()> {
    for (index, from, to) in [(0, 1, 3), (2, 3, 1)] {
        // At first, a node may only report that its peer is slow.
        wait_for("a node to report why it cannot reach the other", TEST_TIMEOUT, async || {
            let (code, rows, stderr) = cluster.try_ctl(index, &["member", "reachability"]).await?;
            let reason = error(reached(&rows, from, to));
            ensure!(code == Some(3) && reason.contains("UnknownIssuer"), "{stderr} {rows}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}
