//! Labels and counts of requests made while the nodes or an agent were down.

use anyhow::Result;

use crate::counting::{CURL, run};

const SERVICES: &str = "SELECT host_0, auto_service_1, Sum(request) FROM flow_log.requests \
    GROUP BY 1, 2 ORDER BY 2";
const AGENTS: &str = "SELECT agent, Sum(request) FROM flow_log.l7_flow_log GROUP BY agent ORDER BY agent";

#[test]
fn requests_during_an_outage_count_once_with_their_original_names_as_root() -> Result<()> {
    run(async |mut fleet| {
        for node in &mut fleet.cluster.nodes {
            node.kill().await?;
        }
        let url = format!("http://{}/?[1-10]", fleet.network.address("hc"));
        // Two programs serve the same port in turn, and both have exited by the time the nodes are back.
        for name in ["early", "late"] {
            let program = "import runpy; runpy.run_module('http.server', run_name='__main__')";
            fleet.hosts[2].run(&format!("echo \"{program}\" >{name}.py"))?;
            fleet.hosts[2].spawn(&format!("/usr/bin/python3 {name}.py 80"))?;
            fleet.hosts[0].run(&format!("{CURL} --rate 4/s '{url}'"))?;
            // All rows in a batch are labeled as of one point in time, and a batch spans up to two seconds.
            fleet.hosts[2].run("kill $!; sleep 3")?;
        }
        for node in &mut fleet.cluster.nodes {
            node.spawn()?;
        }
        fleet.expect(AGENTS, &["m-ha 20", "m-hc 20"]).await?;
        fleet.expect(SERVICES, &["ha early.py 10", "ha late.py 10"]).await
    })
}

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
