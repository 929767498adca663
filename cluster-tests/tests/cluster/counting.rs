//! Request counting with three nodes and three hosts, each running an agent. A request observed by two agents
//! counts once, and both sides are labeled, whichever nodes the agents are connected to.

mod slow;

use std::{net::Ipv4Addr, time::Duration};

use anyhow::{Result, ensure};
use metaflow_testkit::{
    cluster::Cluster,
    hosts::{CONTAINER, Host},
    network::Network,
    wait_for,
};
use serde_json::Value;

pub(crate) const SERVERS: &str = "servers";
pub(crate) const HOSTS: [&str; 3] = ["ha", "hb", "hc"];
pub(crate) const CURL: &str = "curl -fsS --retry 10 --retry-connrefused";
/// An agent's gap is filled only when its minute has closed.
const TEST_TIMEOUT: Duration = Duration::from_secs(135);

pub(crate) struct Fleet {
    pub(crate) network: Network,
    pub(crate) cluster: Cluster,
    pub(crate) hosts: Vec<Host>,
}

impl Fleet {
    /// Runs a query and returns each row as a line of space-separated cells.
    async fn query(&self, node: usize, sql: &str) -> Result<Vec<String>> {
        // Agents are named without the fingerprints of their random keys.
        let name = |text: &str| metaflow_wire::host_machine_id(text).to_owned();
        let text = |cell: &Value| cell.as_str().map_or_else(|| cell.to_string(), name);
        let rows = self.cluster.nodes[node].sql("flow_metrics", sql).await?;
        Ok(rows.iter().map(|row| row.iter().map(text).collect::<Vec<_>>().join(" ")).collect())
    }

    pub(crate) async fn wait_for_agents(&self) -> Result<()> {
        wait_for("all agents to be served", TEST_TIMEOUT, async || {
            let mut sessions = 0.0;
            for node in &self.cluster.nodes {
                sessions += node.metric("metaflow_agent_sessions").await?;
            }
            ensure!(sessions == 3.0, "{sessions}");
            anyhow::Ok(())
        })
        .await
    }

    /// Sends requests from a host's address, but from outside its PID namespace, so that their client is
    /// always the host. It would be `curl` whenever the agent happened to scan the open socket.
    pub(crate) async fn request_without_process(&self, host: usize, url: &str) -> Result<()> {
        let enter = self.network.namespace(HOSTS[host]).enter;
        let mut command = tokio::process::Command::new(&enter[0]);
        let output = command.args(&enter[1..]).args(CURL.split(' ')).arg(url).output().await?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    }

    /// Waits until every node returns the expected result.
    pub(crate) async fn expect(&self, sql: &str, expected: &[&str]) -> Result<()> {
        for node in 0..self.cluster.nodes.len() {
            wait_for("the expected rows", TEST_TIMEOUT, async || {
                let rows = self.query(node, sql).await?;
                ensure!(rows == expected, "{sql}: {rows:#?}");
                anyhow::Ok(())
            })
            .await?;
        }
        Ok(())
    }
}

/// Runs a test on a thread in the nodes' network namespace.
pub(crate) fn run(test: impl AsyncFnOnce(Fleet) -> Result<()>) -> Result<()> {
    run_with_host_names(HOSTS, test)
}

/// Like `run`, with different host names.
pub(crate) fn run_with_host_names(
    names: [&str; 3],
    test: impl AsyncFnOnce(Fleet) -> Result<()>,
) -> Result<()> {
    run_with_nodes(3, names, test)
}

pub(crate) fn run_with_nodes(
    nodes: u16,
    names: [&str; 3],
    test: impl AsyncFnOnce(Fleet) -> Result<()>,
) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let namespaces: Vec<String> =
        [SERVERS].iter().chain(&HOSTS).map(|namespace| (*namespace).to_owned()).collect();
    let network = Network::create(&namespaces)?;
    network.enter(SERVERS)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let cluster = Cluster::start_at(&network.namespace(SERVERS), dir.path(), nodes, "").await?;
        let mut hosts = Vec::new();
        for (name, called) in HOSTS.into_iter().zip(names) {
            let mut host = Host::start(&network, name, dir.path())?;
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
        fleet.request_without_process(0, &url).await?;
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
fn request_through_nat_counts_once_for_the_real_server_as_root() -> Result<()> {
    const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 1);
    const IN_CONTAINER: Ipv4Addr = Ipv4Addr::new(172, 17, 0, 2);
    run(async |mut fleet| {
        let [client_ip, server_ip] = ["ha", "hc"].map(|host| fleet.network.address(host));
        // One host publishes a port of its container.
        fleet.hosts[2].add_container()?;
        fleet.hosts[2].start_nginx(CONTAINER, 80)?;
        fleet.hosts[2].forward((server_ip, 8_080), (IN_CONTAINER, 80))?;
        // Another host has a virtual IP for it, like a Kubernetes service.
        fleet.hosts[0].add_container()?;
        fleet.hosts[0].forward((SERVICE, 80), (server_ip, 8_080))?;
        // Agents scan for new containers every five seconds.
        fleet.hosts[0].run("sleep 6")?;
        fleet.hosts[0].run(&format!("{CONTAINER} {CURL} 'http://{SERVICE}/[1-50]'"))?;
        fleet
            .expect(
                "SELECT auto_service_1, ip_1, server_port, Sum(request) AS requests FROM application_map.1s \
                 GROUP BY auto_service_1, ip_1, server_port",
                &[&format!("nginx {server_ip} 8080 50")],
            )
            .await?;
        // Each host reports it once, and only the client's own host knows the real client address.
        fleet
            .expect(
                "SELECT agent, Enum(observation_point), ip_0, Sum(request) AS requests FROM \
                 application_map.1s GROUP BY agent, observation_point, ip_0 ORDER BY agent",
                &["m-ha c 172.17.0.2 50", &format!("m-hc s {client_ip} 50")],
            )
            .await
    })
}

#[test]
fn a_request_through_a_third_host_is_one_request_as_root() -> Result<()> {
    run(async |mut fleet| {
        let [client_ip, middle_ip, server_ip] = HOSTS.map(|host| fleet.network.address(host));
        fleet.hosts[2].start_nginx("", 80)?;
        // Like a Kubernetes node port whose pod is on another node.
        fleet.hosts[1].add_container()?;
        fleet.hosts[1].forward((middle_ip, 30_080), (server_ip, 80))?;
        let masquerade =
            format!("ip daddr {server_ip} meta l4proto tcp ct original proto-dst 30080 masquerade");
        fleet.hosts[1].run(&format!("nft 'add rule ip nat sending {masquerade}'"))?;
        fleet.hosts[0].run(&format!("{CURL} 'http://{middle_ip}:30080/[1-60]'"))?;
        // A gateway that preserves the client's address. Responses go back through it.
        fleet.hosts[1].forward((middle_ip, 8_080), (server_ip, 80))?;
        fleet.hosts[1].run("echo 0 | tee /proc/sys/net/ipv4/conf/*/send_redirects")?;
        for client in [client_ip, fleet.network.address(SERVERS)] {
            fleet.hosts[2].run(&format!("ip route add {client} via {middle_ip}"))?;
        }
        fleet.hosts[0].run(&format!("{CURL} 'http://{middle_ip}:8080/[1-50]'"))?;
        // A router.
        fleet.hosts[0].run(&format!("ip route add {server_ip} via {middle_ip}"))?;
        fleet.hosts[0].run(&format!("{CURL} 'http://{server_ip}/[1-40]'"))?;
        let requests = "SELECT ip_0, ip_1, server_port, Sum(request) AS requests FROM";
        let groups = "GROUP BY ip_0, ip_1, server_port ORDER BY requests DESC";
        let mut expected = vec![
            format!("{client_ip} {middle_ip} 30080 60"),
            format!("{client_ip} {middle_ip} 8080 50"),
            format!("{client_ip} {server_ip} 80 40"),
        ];
        let lines: Vec<&str> = expected.iter().map(String::as_str).collect();
        for table in ["application_map.1s", "flow_log.requests"] {
            fleet.expect(&format!("{requests} {table} {groups}"), &lines).await?;
        }
        let services = "SELECT auto_service_1, Sum(request) FROM application_map.1s GROUP BY 1";
        fleet.expect(services, &["nginx 150"]).await?;
        // For a client without an agent, the gateway's observation counts.
        let client = fleet.network.address(SERVERS);
        let url = format!("http://{middle_ip}:8080/[1-30]");
        let output = tokio::process::Command::new("curl").args(["-fsS", &url]).output().await?;
        ensure!(output.status.success(), "{output:?}");
        expected.push(format!("{client} {server_ip} 80 30"));
        let lines: Vec<&str> = expected.iter().map(String::as_str).collect();
        fleet.expect(&format!("{requests} application_map.1s {groups}"), &lines).await
    })
}

#[test]
fn first_requests_to_new_servers_count_once_in_the_request_log_as_root() -> Result<()> {
    run(async |mut fleet| {
        let server_ip = fleet.network.address("hc");
        // Each port is a separate server, which the nodes first see when it gets a request.
        let ports: Vec<u16> = (8_001..8_021).collect();
        fleet.hosts[2].start_nginx_at("", &ports)?;
        // Simulate a busy client host by pausing its agent for a second.
        let pause = "kill -STOP $agent; sleep 1; kill -CONT $agent";
        fleet.hosts[0].spawn(&format!("(sleep 1; {pause})"))?;
        fleet.hosts[0].run(&format!("{CURL} --rate 5/s 'http://{server_ip}:[8001-8020]/'"))?;
        // Wait until both agents have sent all their rows.
        let each = "SELECT agent, Sum(request) FROM flow_log.l7_flow_log GROUP BY agent ORDER BY agent";
        fleet.expect(each, &["m-ha 20", "m-hc 20"]).await?;
        let sql = "SELECT Sum(request) AS requests FROM flow_log.requests";
        fleet.expect(sql, &["20"]).await
    })
}

#[test]
fn list_chart_and_csv_agree_with_nginx_through_a_rolling_restart_as_root() -> Result<()> {
    run_with_nodes(1, HOSTS, async |mut fleet| {
        fleet.hosts[2].start_nginx("", 80)?;
        let server = fleet.network.address("hc");
        let send = |name: &str, count| format!("{CURL} --rate 5/s 'http://{server}/{name}/[1-{count}]'");
        fleet.hosts[0].run(&send("first", 10))?;
        // Each agent misses two seconds, and both observe the requests in between.
        for host in [0, 2] {
            fleet.hosts[host].run("kill $agent; wait $agent")?;
            fleet.hosts[0].run(&send(&format!("gap-{}", HOSTS[host]), 10))?;
            fleet.hosts[host].start_agent(&format!("m-{}", HOSTS[host]), &fleet.cluster.servers(), "")?;
            fleet.wait_for_agents().await?;
            fleet.hosts[0].run(&send(&format!("after-{}", HOSTS[host]), 40))?;
        }
        // nginx logs a request after it has sent the response.
        let log = wait_for("nginx to log every request", TEST_TIMEOUT, async || {
            let log = fleet.hosts[2].run("cut -d' ' -f7 access.log")?;
            ensure!(log.lines().count() == 110, "{log}");
            anyhow::Ok(log)
        })
        .await?;
        let mut logged: Vec<&str> = log.lines().collect();
        logged.sort_unstable();

        fleet.cluster.nodes[0].close_minutes()?;
        let recent = "WHERE time > now() - 600";
        let list = format!("SELECT request_resource FROM flow_log.requests {recent} ORDER BY 1");
        fleet.expect(&list, &logged).await?;
        for keys in ["auto_service_1", "auto_service_0"] {
            let chart = format!(
                "SELECT time(time, 60), {keys}, Sum(request) AS n FROM application_map {recent} GROUP BY 1, 2"
            );
            fleet.expect(&format!("SELECT sum(n) FROM ({chart})"), &["110"]).await?;
        }
        let mut command = tokio::process::Command::new(metaflow_testkit::binary("metaflow"));
        command.args(["requests", "-n", "1000", "-o", "csv", "--url", &fleet.cluster.nodes[0].http_url()]);
        let csv = String::from_utf8(command.output().await?.stdout)?;
        let mut lines = csv.lines().map(|line| line.split(',').collect::<Vec<_>>());
        let (names, rows) = (lines.next().unwrap_or_default(), Vec::from_iter(lines));
        let column = |name| {
            let at = names.iter().position(|it| *it == name);
            Vec::from_iter(rows.iter().filter_map(|cells| cells.get(at?).copied()))
        };
        // Endpoints have the phase of a request, but not its number.
        let [exported, logged] = [column("endpoint"), logged].map(|paths| {
            let mut phases =
                Vec::from_iter(paths.iter().map(|path| path.split('/').nth(1).map(str::to_owned)));
            phases.sort_unstable();
            phases
        });
        ensure!(exported == logged, "{csv}");
        let seen_twice = column("other_status").into_iter().filter(|it| *it == "normal").count();
        ensure!((80..=90).contains(&seen_twice), "{csv}");
        Ok(())
    })
}
