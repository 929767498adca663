//! Names and counts of requests that were made while nodes or an agent were away.

use anyhow::Result;

use crate::counting::{CURL, run};

const SERVICES: &str = "SELECT host_0, auto_service_1, Sum(request) FROM flow_log.l7_flow_log \
    GROUP BY 1, 2 ORDER BY 2";
const AGENTS: &str = "SELECT agent, Sum(request) FROM flow_log.l7_flow_log GROUP BY agent ORDER BY agent";

#[test]
fn requests_without_any_node_count_once_with_the_names_of_their_time_as_root() -> Result<()> {
    run(async |mut fleet| {
        for node in &mut fleet.cluster.nodes {
            node.kill().await?;
        }
        let url = format!("http://{}/?[1-10]", fleet.network.address("hc"));
        // Two programs serve one port in turn, and both have ended when the nodes return.
        for name in ["early", "late"] {
            let program = "import runpy; runpy.run_module('http.server', run_name='__main__')";
            fleet.hosts[2].run(&format!("echo \"{program}\" >{name}.py"))?;
            fleet.hosts[2].spawn(&format!("/usr/bin/python3 {name}.py 80"))?;
            fleet.hosts[0].run(&format!("{CURL} --rate 4/s '{url}'"))?;
            // All rows of a batch get the names of one moment, and a batch has up to two seconds.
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
fn the_serving_host_counts_while_the_agent_of_the_asking_one_is_dead_as_root() -> Result<()> {
    run(async |mut fleet| {
        fleet.hosts[2].start_nginx("", 80)?;
        let requests = format!("{CURL} 'http://{}/[1-10]'", fleet.network.address("hc"));
        fleet.hosts[0].run(&requests)?;
        fleet.expect(AGENTS, &["m-ha 10", "m-hc 10"]).await?;
        // Nodes know to the second when an agent was there.
        fleet.hosts[0].run(&format!("kill -9 $agent; sleep 1; {requests}; sleep 1"))?;
        // It only knows of one node, and hears of the others from that.
        fleet.hosts[0].start_agent("m-ha", &fleet.cluster.servers()[..1], "")?;
        fleet.wait_for_agents().await?;
        fleet.hosts[0].run(&requests)?;
        fleet.expect(AGENTS, &["m-ha 20", "m-hc 30"]).await?;
        fleet.expect(SERVICES, &["ha nginx 30"]).await?;
        // What it says to another node is no traffic of its host.
        fleet.cluster.nodes.remove(0).kill().await?;
        fleet.wait_for_agents().await?;
        fleet.hosts[0].run(&requests)?;
        fleet.expect(AGENTS, &["m-ha 30", "m-hc 40"]).await?;
        fleet.expect("SELECT DISTINCT server_port FROM network_map.1s WHERE protocol = 6", &["80"]).await
    })
}
