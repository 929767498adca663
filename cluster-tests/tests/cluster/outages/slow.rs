//! The cases that only `./dev test all` runs.

use super::*;

#[test]
fn server_host_counts_while_the_client_agent_is_down_as_root() -> Result<()> {
    run(async |mut fleet| {
        fleet.hosts[2].start_nginx("", 80)?;
        let requests = format!("{CURL} 'http://{}/[1-10]'", fleet.network.address("hc"));
        fleet.hosts[0].run(&requests)?;
        fleet.expect(AGENTS, &["m-ha 10", "m-hc 10"]).await?;
        fleet.hosts[0].run(&format!("kill -9 $agent; sleep 1; {requests}; sleep 1"))?;
        // The agent is configured with one node, and discovers the others through it.
        fleet.hosts[0].start_agent("m-ha", &fleet.cluster.servers()[..1], "")?;
        fleet.wait_for_agents().await?;
        fleet.hosts[0].run(&requests)?;
        fleet.expect(AGENTS, &["m-ha 20", "m-hc 30"]).await?;
        fleet.expect(SERVICES, &["ha nginx 30"]).await?;
        // The agent's traffic to another node is not reported as traffic of its host.
        fleet.cluster.nodes.remove(0).kill().await?;
        fleet.wait_for_agents().await?;
        fleet.hosts[0].run(&requests)?;
        fleet.expect(AGENTS, &["m-ha 30", "m-hc 40"]).await?;
        fleet.expect("SELECT DISTINCT server_port FROM network_map.1s WHERE protocol = 6", &["80"]).await
    })
}
