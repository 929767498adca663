//! The lifecycle of a cluster with real nodes and real agent senders: it forms, a fourth node joins, one node
//! is drained by command, one is killed, and one is stopped with SIGTERM. After each step every agent must be
//! served, and at the end every batch must be stored exactly once.

mod budgets;

use std::{path::Path, process::Output, time::Duration};

use anyhow::{Result, ensure};
use metaflow_agent::delivery::sender;
use metaflow_chaos::{agent::Agent, stored_batches};
use metaflow_testkit::{Node, StoreServer, binary, cluster, free_port, time_until, wait_for};
use serde_json::Value;

/// Much longer than anything here takes, because other builds may be using the machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const AGENTS: u32 = 24;
const ROWS: u32 = 10;

struct Cluster {
    nodes: Vec<Node>,
    agents: Vec<Agent>,
}

impl Cluster {
    /// The state of a node as seen by another node.
    async fn state(&self, seen_by: usize, node_id: u16) -> Result<String> {
        let page = self.nodes[seen_by].get("/v1/cluster/members").await?;
        let members = page["members"].as_array().cloned().unwrap_or_default();
        let state = members.iter().find(|member| member["node_id"] == node_id).map(|member| &member["state"]);
        Ok(state.and_then(Value::as_str).unwrap_or("unknown").to_owned())
    }

    /// Waits until the nodes in `seen_by` see the node in one of `states`. Returns how long that took.
    async fn wait_for_state(&self, seen_by: &[usize], node_id: u16, states: &[&str]) -> Result<Duration> {
        let mut taken = Duration::ZERO;
        for index in seen_by {
            taken += time_until("a node's state to be seen", TEST_TIMEOUT, async || {
                let state = self.state(*index, node_id).await?;
                ensure!(states.contains(&&*state), "node {} sees {node_id} as {state}", index + 1);
                Ok(())
            })
            .await?;
        }
        Ok(taken)
    }

    /// Number of agents that each of these nodes serves.
    async fn sessions(&self, nodes: &[usize]) -> Result<Vec<f64>> {
        let mut sessions = Vec::new();
        for node in nodes {
            sessions.push(self.nodes[*node].metric("metaflow_agent_sessions").await?);
        }
        Ok(sessions)
    }

    /// Waits until these nodes serve all agents, with at least one each. Returns how long that took.
    async fn wait_until_served_by(&self, nodes: &[usize]) -> Result<Duration> {
        time_until("all agents to be served", TEST_TIMEOUT, async || {
            let sessions = self.sessions(nodes).await?;
            let all = sessions.iter().sum::<f64>() == f64::from(AGENTS);
            let is_spread = sessions.iter().all(|sessions| *sessions > 0.0);
            let connected = self.agents.iter().filter(|agent| agent.is_connected()).count();
            ensure!(all && is_spread && connected == AGENTS as usize, "{sessions:?}, {connected} connected");
            Ok(())
        })
        .await
    }

    fn append(&mut self) -> Result<()> {
        self.agents.iter_mut().try_for_each(|agent| agent.append(ROWS, "shop.example"))
    }

    /// Runs `metaflow ctl` against a node.
    async fn ctl(&self, node: usize, arguments: &str) -> Result<(Option<i32>, String)> {
        let Output { status, stdout, stderr } = tokio::process::Command::new(binary("metaflow"))
            .arg("ctl")
            .args(arguments.split_whitespace())
            .env("METAFLOW_URL", self.nodes[node].http_url())
            .output()
            .await?;
        Ok((status.code(), String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned()))
    }

    async fn expect(&self, node: usize, arguments: &str, code: i32, part: &str) -> Result<()> {
        let (status, text) = self.ctl(node, arguments).await?;
        ensure!(status == Some(code), "ctl {arguments}: {status:?} instead of {code}: {text}");
        ensure!(text.contains(part), "ctl {arguments}: no {part:?} in {text}");
        Ok(())
    }

    /// Like `expect`, but retries for a while, because moving agents are briefly disconnected and a node may
    /// be slow.
    async fn expect_eventually(&self, node: usize, arguments: &str, code: i32, part: &str) -> Result<()> {
        wait_for("the expected output", TEST_TIMEOUT, async || self.expect(node, arguments, code, part).await)
            .await
    }
}

fn node(dir: &Path, index: usize, gossip: &[u16], store: &StoreServer) -> Result<Node> {
    let table = cluster::table(dir, gossip[index], &gossip[..3])?;
    let configuration = format!("{}\n{table}zone = \"z{index}\"\n", store.node_configuration());
    Node::configure_member(&dir.join(format!("node-{index}")), u16::try_from(index + 1)?, &configuration)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_forms_grows_is_drained_and_loses_nodes_while_its_agents_are_served() -> Result<()> {
    run_lifecycle().await.map(drop)
}

/// How long the cluster took for each change.
#[derive(Debug)]
struct Times {
    /// From the start of the last node.
    formed: Duration,
    drained: Duration,
    death_noticed: Duration,
    /// From a node's death until others served its agents.
    agents_served: Duration,
}

async fn run_lifecycle() -> Result<Times> {
    let dir = tempfile::tempdir()?;
    let mut store = StoreServer::configure(&dir.path().join("server"))?;
    store.start().await?;
    let gossip = [free_port(), free_port(), free_port(), free_port()];
    let mut cluster = Cluster { nodes: Vec::new(), agents: Vec::new() };
    for index in 0..gossip.len() {
        cluster.nodes.push(node(dir.path(), index, &gossip, &store)?);
    }
    let formed = form(&mut cluster).await?;
    let server = cluster.nodes[0].grpc_address();
    for number in 0..AGENTS {
        let config = sender::Config::new(vec![server.clone()]);
        cluster.agents.push(Agent::start(dir.path(), number, config)?);
    }
    cluster.append()?;
    cluster.wait_until_served_by(&[0, 1, 2]).await?;
    cluster.expect_eventually(0, "member reachability", 0, " ms").await?;
    cluster.expect_eventually(1, "--member 3 status -o json", 0, "\"node_id\": 3").await?;
    join(&mut cluster).await?;
    let drained = drain(&mut cluster).await?;
    let (death_noticed, agents_served) = kill_node(&mut cluster).await?;
    stop_with_sigterm(&mut cluster).await?;

    wait_for("every batch to be committed", TEST_TIMEOUT, async || {
        let left = cluster.agents.iter().filter(|agent| !agent.is_done()).count();
        ensure!(left == 0, "{left} spools are not empty");
        anyhow::Ok(())
    })
    .await?;
    for agent in &cluster.agents {
        let name = &agent.name;
        let stored = stored_batches(&cluster.nodes[0], "flow_log", "l7_flow_log", name).await?;
        let whole = stored.values().all(|rows| *rows == u64::from(ROWS));
        ensure!(stored.len() == agent.batches as usize && whole, "{name}: {stored:?}");
    }
    cluster.nodes[0].terminate().await?;
    Ok(Times { formed, drained, death_noticed, agents_served })
}

/// Three nodes see each other soon after the last of them has started.
async fn form(cluster: &mut Cluster) -> Result<Duration> {
    for node in &mut cluster.nodes[..3] {
        node.spawn()?;
    }
    for node in &mut cluster.nodes[..3] {
        node.ready().await?;
    }
    let mut formed = Duration::ZERO;
    for node_id in 1..=3 {
        formed += cluster.wait_for_state(&[0, 1, 2], node_id, &["ready"]).await?;
    }
    Ok(formed)
}

/// A fourth node joins and gets its share of the agents, which `status` shows.
async fn join(cluster: &mut Cluster) -> Result<()> {
    cluster.nodes[3].restart().await?;
    cluster.wait_until_served_by(&[0, 1, 2, 3]).await?;
    cluster.append()?;
    // Some agents may still be moving.
    wait_for("the status of four nodes", TEST_TIMEOUT, async || {
        let status = cluster.nodes[0].get("/v1/cluster/status").await?;
        let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
        let fourth = nodes.iter().find(|node| node["node_id"] == 4).cloned().unwrap_or_default();
        let (expected, mean) = (fourth["agents_expected"].as_f64().unwrap_or(0.0), f64::from(AGENTS) / 4.0);
        ensure!(
            (mean * 0.9..=mean * 1.1).contains(&expected),
            "expected {expected} of {AGENTS} agents: {status}"
        );
        ensure!(status["agents"] == AGENTS && status["nodes_ready"] == 4, "{status}");
        anyhow::Ok(())
    })
    .await?;
    cluster.expect_eventually(3, "status", 0, "4 of 4 nodes ready, 24 agents").await
}

/// The second node is drained by a command sent to the first, and exits.
async fn drain(cluster: &mut Cluster) -> Result<Duration> {
    // It owns nothing in the moment in which another node has become eligible and it has not.
    cluster.expect_eventually(0, "member drain n2 --dry-run", 0, "PARTITIONS").await?;
    ensure!(cluster.state(0, 2).await? == "ready", "a dry run drains nothing");
    cluster.append()?;
    let draining = cluster.expect(0, "member drain n2 --wait --timeout 50s", 0, "agents will move");
    let ended = cluster.wait_for_state(&[0], 2, &["drained", "left"]);
    let ((), emptied) = tokio::try_join!(draining, ended)?;
    cluster.nodes[1].ended().await?;
    cluster.wait_until_served_by(&[0, 2, 3]).await?;
    cluster.wait_for_state(&[0, 2, 3], 2, &["left"]).await?;
    cluster.expect_eventually(0, "status", 0, "3 of").await?;
    Ok(emptied)
}

/// The third node is killed. The others detect this and take over its agents.
async fn kill_node(cluster: &mut Cluster) -> Result<(Duration, Duration)> {
    cluster.append()?;
    cluster.nodes[2].kill().await?;
    let noticed = cluster.wait_for_state(&[0, 3], 3, &["dead"]).await?;
    let served = noticed + cluster.wait_until_served_by(&[0, 3]).await?;
    cluster.expect_eventually(0, "status", 3, "is dead").await?;
    cluster.expect(0, "member drain n1", 4, "--force").await?;
    cluster.expect(0, "member remove n4", 4, "not dead").await?;
    cluster.expect(0, "member show n9", 1, "the nodes are n1").await?;
    cluster.expect(3, "member remove n3", 0, "n3 is removed from the member list of").await?;
    cluster.wait_for_state(&[0, 3], 3, &["unknown"]).await?;
    cluster.expect_eventually(0, "status", 0, "2 of").await?;
    Ok((noticed, served))
}

/// SIGTERM drains a node just like the command: the fourth node's agents move to the first while the fourth
/// is still serving.
async fn stop_with_sigterm(cluster: &mut Cluster) -> Result<()> {
    cluster.append()?;
    cluster.nodes[3].terminate().await?;
    cluster.wait_until_served_by(&[0]).await?;
    cluster.wait_for_state(&[0], 4, &["drained", "left"]).await.map(drop)
}
