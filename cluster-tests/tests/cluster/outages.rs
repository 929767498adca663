//! Labels and counts of requests made while the nodes or an agent were down.

mod slow;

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
