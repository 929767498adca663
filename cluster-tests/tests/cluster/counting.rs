//! Who calls whom, and how often: three nodes and three hosts, each with an agent. A request that two agents
//! saw is one request, and both its ends have names, whichever nodes the agents are with.

use std::{net::Ipv4Addr, time::Duration};

use anyhow::{Result, ensure};
use metaflow_cluster_tests::{
    Value,
    cluster::Cluster,
    hosts::{CONTAINER, Host},
    network::Network,
    wait_for,
};

const SERVERS: &str = "servers";
const HOSTS: [&str; 3] = ["ha", "hb", "hc"];
pub(crate) const CURL: &str = "curl -fsS --retry 10 --retry-connrefused";
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) struct Fleet {
    pub(crate) network: Network,
    pub(crate) cluster: Cluster,
    pub(crate) hosts: Vec<Host>,
}

impl Fleet {
    /// All rows of an answer, each as a line with the cells between spaces.
    async fn ask(&self, node: usize, sql: &str) -> Result<Vec<String>> {
        // Agents are named without the fingerprints of their random keys.
        let name = |text: &str| metaflow_wire::host_machine_id(text).to_owned();
        let text = |cell: &Value| cell.as_str().map_or_else(|| cell.to_string(), name);
        let rows = self.cluster.nodes[node].sql("flow_metrics", sql).await?;
        Ok(rows.iter().map(|row| row.iter().map(text).collect::<Vec<_>>().join(" ")).collect())
    }

    pub(crate) async fn wait_for_agents(&self) -> Result<()> {
        wait_for("all agents to be served", PATIENCE, async || {
            let mut sessions = 0.0;
            for node in &self.cluster.nodes {
                sessions += node.metric("metaflow_agent_sessions").await?;
            }
            ensure!(sessions == 3.0, "{sessions}");
            anyhow::Ok(())
        })
        .await
    }

    /// Waits until every node gives this answer, and checks that it stays.
    pub(crate) async fn expect(&self, sql: &str, expected: &[&str]) -> Result<()> {
        for node in 0..self.cluster.nodes.len() {
            wait_for("the answer", PATIENCE, async || {
                let rows = self.ask(node, sql).await?;
                ensure!(rows == expected, "{sql}: {rows:#?}");
                anyhow::Ok(())
            })
            .await?;
        }
        Ok(())
    }
}

/// Runs a test on a thread whose sockets are where the nodes are.
pub(crate) fn run(test: impl AsyncFnOnce(Fleet) -> Result<()>) -> Result<()> {
    run_with_hosts_called(HOSTS, test)
}

/// The same with other names for the hosts.
pub(crate) fn run_with_hosts_called(
    names: [&str; 3],
    test: impl AsyncFnOnce(Fleet) -> Result<()>,
) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let places: Vec<String> = [SERVERS].iter().chain(&HOSTS).map(|place| (*place).to_owned()).collect();
    let network = Network::make(&places)?;
    network.enter(SERVERS)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let cluster = Cluster::start_at(&network.place(SERVERS), folder.path(), 3, "").await?;
        let mut hosts = Vec::new();
        for (name, called) in HOSTS.into_iter().zip(names) {
            let mut host = Host::start(&network, name, folder.path())?;
            host.run(&format!("hostname {called}"))?;
            host.start_agent(&format!("m-{name}"), &cluster.servers(), "")?;
            hosts.push(host);
        }
        let fleet = Fleet { network, cluster, hosts };
        fleet.wait_for_agents().await?;
        test(fleet).await
    })
}

#[test]
fn a_request_between_two_hosts_is_one_request_with_both_names_as_root() -> Result<()> {
    run(async |mut fleet| {
        fleet.hosts[2].start_nginx("", 80)?;
        let url = format!("http://{}/[1-100]", fleet.network.address("hc"));
        fleet.hosts[0].run(&format!("curl -fsS --retry 10 --retry-connrefused '{url}'"))?;
        fleet
            .expect(
                "SELECT auto_service_0, auto_service_1, Sum(request) AS requests FROM application_map.1s \
                 GROUP BY auto_service_0, auto_service_1",
                &["ha nginx 100"],
            )
            .await?;
        fleet
            .expect(
                "SELECT agent, Enum(observation_point), Sum(request) AS requests FROM application_map.1s \
                 GROUP BY agent, observation_point ORDER BY agent",
                &["m-ha c 100", "m-hc s 100"],
            )
            .await
    })
}

#[test]
fn a_request_through_address_translation_is_one_request_to_the_program_that_serves_as_root() -> Result<()> {
    const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 1);
    const IN_CONTAINER: Ipv4Addr = Ipv4Addr::new(172, 17, 0, 2);
    run(async |mut fleet| {
        let [asks, serves] = ["ha", "hc"].map(|host| fleet.network.address(host));
        // One host publishes a port of its container.
        fleet.hosts[2].add_container()?;
        fleet.hosts[2].start_nginx(CONTAINER, 80)?;
        fleet.hosts[2].forward((serves, 8_080), (IN_CONTAINER, 80))?;
        // Another one has a virtual address for it, as Kubernetes has for services.
        fleet.hosts[0].add_container()?;
        fleet.hosts[0].forward((SERVICE, 80), (serves, 8_080))?;
        // An agent looks for new containers every five seconds.
        fleet.hosts[0].run("sleep 6")?;
        fleet.hosts[0].run(&format!("{CONTAINER} {CURL} 'http://{SERVICE}/[1-50]'"))?;
        fleet
            .expect(
                "SELECT auto_service_1, ip_1, server_port, Sum(request) AS requests FROM application_map.1s \
                 GROUP BY auto_service_1, ip_1, server_port",
                &[&format!("nginx {serves} 8080 50")],
            )
            .await?;
        // Each host reports it once, and the real client is known as far as its own host.
        fleet
            .expect(
                "SELECT agent, Enum(observation_point), ip_0, Sum(request) AS requests FROM \
                 application_map.1s GROUP BY agent, observation_point, ip_0 ORDER BY agent",
                &["m-ha c 172.17.0.2 50", &format!("m-hc s {asks} 50")],
            )
            .await
    })
}

#[test]
fn a_request_through_a_third_host_is_one_request_as_root() -> Result<()> {
    run(async |mut fleet| {
        let [asks, between, serves] = HOSTS.map(|host| fleet.network.address(host));
        fleet.hosts[2].start_nginx("", 80)?;
        // As a node port of Kubernetes does, whose pod is on another node.
        fleet.hosts[1].add_container()?;
        fleet.hosts[1].forward((between, 30_080), (serves, 80))?;
        let masquerade = format!("ip daddr {serves} meta l4proto tcp ct original proto-dst 30080 masquerade");
        fleet.hosts[1].run(&format!("nft 'add rule ip nat sending {masquerade}'"))?;
        fleet.hosts[0].run(&format!("{CURL} 'http://{between}:30080/[1-60]'"))?;
        // A gateway, which leaves the client's address as it is. Answers go back through it.
        fleet.hosts[1].forward((between, 8_080), (serves, 80))?;
        fleet.hosts[1].run("echo 0 | tee /proc/sys/net/ipv4/conf/*/send_redirects")?;
        for client in [asks, fleet.network.address(SERVERS)] {
            fleet.hosts[2].run(&format!("ip route add {client} via {between}"))?;
        }
        fleet.hosts[0].run(&format!("{CURL} 'http://{between}:8080/[1-50]'"))?;
        // A router.
        fleet.hosts[0].run(&format!("ip route add {serves} via {between}"))?;
        fleet.hosts[0].run(&format!("{CURL} 'http://{serves}/[1-40]'"))?;
        let requests = "SELECT ip_0, ip_1, server_port, Sum(request) AS requests FROM";
        let groups = "GROUP BY ip_0, ip_1, server_port ORDER BY requests DESC";
        let mut expected = vec![
            format!("{asks} {between} 30080 60"),
            format!("{asks} {between} 8080 50"),
            format!("{asks} {serves} 80 40"),
        ];
        let lines: Vec<&str> = expected.iter().map(String::as_str).collect();
        for table in ["application_map.1s", "flow_log.l7_flow_log"] {
            fleet.expect(&format!("{requests} {table} {groups}"), &lines).await?;
        }
        let services = "SELECT auto_service_1, Sum(request) FROM application_map.1s GROUP BY 1";
        fleet.expect(services, &["nginx 150"]).await?;
        // A client without an agent: the host of the server knows most.
        let client = fleet.network.address(SERVERS);
        let url = format!("http://{between}:8080/[1-30]");
        let output = tokio::process::Command::new("curl").args(["-fsS", &url]).output().await?;
        ensure!(output.status.success(), "{output:?}");
        expected.push(format!("{client} {serves} 80 30"));
        let lines: Vec<&str> = expected.iter().map(String::as_str).collect();
        fleet.expect(&format!("{requests} application_map.1s {groups}"), &lines).await
    })
}

#[test]
fn the_first_requests_to_new_servers_count_once_in_the_log_as_root() -> Result<()> {
    run(async |mut fleet| {
        let serves = fleet.network.address("hc");
        // Each port is a server of its own, of which the nodes hear when it is asked.
        let ports: Vec<u16> = (8_001..8_021).collect();
        fleet.hosts[2].start_nginx_at("", &ports)?;
        // The asking host is busy: its agent stands still for a second.
        let pause = "kill -STOP $agent; sleep 1; kill -CONT $agent";
        fleet.hosts[0].spawn(&format!("(sleep 1; {pause})"))?;
        fleet.hosts[0].run(&format!("{CURL} --rate 5/s 'http://{serves}:[8001-8020]/'"))?;
        // Both agents have sent all their rows.
        let each = "SELECT agent, Sum(request) FROM flow_log.l7_flow_log GROUP BY agent ORDER BY agent";
        fleet.expect(each, &["m-ha 20", "m-hc 20"]).await?;
        let sql = "SELECT Sum(request) AS requests FROM flow_log.l7_flow_log";
        fleet.expect(sql, &["20"]).await
    })
}
