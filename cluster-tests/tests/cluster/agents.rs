//! Hundreds of agents on a small cluster are all served, with balanced load. When a node dies, its agents
//! fail over evenly to the others. `./dev bench agents` does the same at a much larger scale.

use std::time::Duration;

use anyhow::{Result, ensure};
use metaflow_cluster_tests::virtual_agents::{Config, VirtualAgents};
use metaflow_testkit::{cluster::Cluster, wait_for};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const AGENTS: u32 = 300;
/// Placement balances shards to within 1.05 of the mean, but 300 agents map to shards at random, so their
/// load varies more.
const SPREAD_MAX: f64 = 1.35;

#[tokio::test(flavor = "multi_thread")]
async fn agents_of_a_killed_node_are_served_by_the_others() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = Cluster::start(dir.path(), 3, "").await?;
    let servers = cluster.servers();
    let config = Config { starts_per_second: 1_000, ..Config::new(AGENTS, servers.clone()) };
    let virtual_agents = VirtualAgents::start(config);
    let evenly_served_by = async |servers: &[String]| {
        wait_for("all agents to be served evenly", TEST_TIMEOUT, async || {
            let count = virtual_agents.count();
            ensure!(count.total() == AGENTS && count.lost == 0, "{count:?}");
            ensure!(count.spread(servers) <= SPREAD_MAX, "{count:?}");
            Ok(count)
        })
        .await
    };
    evenly_served_by(&servers).await?;

    cluster.nodes[0].kill().await?;
    wait_for("agents to lose their node", TEST_TIMEOUT, async || {
        let count = virtual_agents.count();
        ensure!(count.served[&servers[0]] == 0, "{count:?}");
        Ok(())
    })
    .await?;
    let then = evenly_served_by(&servers[1..]).await?;
    ensure!(then.all_breaks() > 0, "no agent noticed the crash: {then:?}");
    wait_for("heartbeat responses", TEST_TIMEOUT, async || {
        let answered = virtual_agents.count().replies - then.replies;
        ensure!(answered >= u64::from(AGENTS), "{answered}");
        Ok(())
    })
    .await
}
