//! Virtual networks: a VXLAN overlay between pods on two hosts with a gateway between them, and a virtual
//! machine behind a tap device.

mod slow;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use metaflow_testkit::{binary, hosts::CONTAINER, number, wait_for};
use serde_json::Value;
use serde_json::json;

use crate::counting::{CURL, Fleet, HOSTS, SERVERS, run_with_nodes};

const TIMEOUT: Duration = Duration::from_secs(60);
const URL: &str = "http://10.244.0.2:28480";
/// The one-way delay between the gateway and the server's host.
const DELAY_MS: u64 = 100;

/// Connects `ha` to the gateway `hb`, and a pod on `ha` to one on `hc` through that.
fn create_overlay(fleet: &mut Fleet) -> Result<()> {
    let [gateway, server] = ["hb", "hc"].map(|host| fleet.network.address(host));
    let namespace = fleet.network.namespace("hb").enter[1].replace("--net=", "");
    fleet.hosts[0].run(&format!(
        "ip link add uplink up type veth peer name downlink netns {namespace} && \
         ip address add 10.215.0.1/24 dev uplink && ip route add {server} via 10.215.0.2 onlink dev uplink"
    ))?;
    fleet.hosts[1].run(
        "ip link set downlink up && ip address add 10.215.0.2/24 dev downlink && \
         echo 1 >/proc/sys/net/ipv4/ip_forward",
    )?;
    fleet.hosts[2].run(&format!("ip route add 10.215.0.1 via {gateway}"))?;
    for (host, pod, remote) in [(0, 1, server.to_string()), (2, 2, "10.215.0.1".to_owned())] {
        let host = &mut fleet.hosts[host];
        host.add_container()?;
        // Without a port, Linux uses 8472.
        host.run(&format!(
            "ip link add overlay up master bridge0 type vxlan id 42 remote {remote} 2>/dev/null && \
             {CONTAINER} ip link set eth0 mtu 1450 && {CONTAINER} ip address add 10.244.0.{pod}/24 dev eth0"
        ))?;
    }
    Ok(())
}

/// Each span's agent, observation point and tunnel ID, and its self time in milliseconds.
async fn hops(fleet: &Fleet, path: &str) -> Result<Vec<(String, u64)>> {
    let node = &fleet.cluster.nodes[0];
    let sql = format!("SELECT _id FROM l7_flow_log WHERE request_resource = '{path}' LIMIT 1");
    let rows = node.sql("flow_log", &sql).await?;
    let request = json!({ "_id": rows.first().context("no row")?[0] });
    let url = format!("{}/v1/stats/querier/L7FlowTracing", node.http_url());
    let http = metaflow_tls::http::builder().no_proxy().build()?;
    let trace: Value = http.post(url).json(&request).send().await?.json().await?;
    let hop = |span: &Value| {
        let [agent, point] = ["agent", "tap_side"].map(|name| span[name].as_str().unwrap_or_default());
        let name = format!("{} {point} {}", metaflow_wire::host_machine_id(agent), span["tunnel_id"]);
        (name, span["selftime"].as_u64().unwrap_or(u64::MAX) / 1_000)
    };
    Ok(trace["DATA"]["tracing"].as_array().context("no spans")?.iter().map(hop).collect())
}

async fn check_counts(fleet: &Fleet, sent: &str) -> Result<()> {
    let each = "SELECT agent, Enum(observation_point), tunnel_id, Sum(request) FROM application_map.1s \
                WHERE endpoint LIKE '/counted%' GROUP BY 1, 2, 3 ORDER BY 1";
    fleet.expect(each, &["m-ha c 0 20", "m-hb rest 42 20", "m-hc s 0 20"]).await?;
    for table in ["application_map.1s", "flow_log.requests"] {
        let sql = format!(
            "SELECT auto_service_1, Sum(request) FROM {table} WHERE endpoint LIKE '/counted%' GROUP BY 1"
        );
        fleet.expect(&sql, &["nginx 20"]).await?;
    }
    let tunnels = "SELECT Enum(tunnel_type), tunnel_ip_0, tunnel_ip_1, Count(row) FROM flow_log.l7_flow_log \
                   WHERE tunnel_id = 42 AND endpoint LIKE '/counted%' GROUP BY 1, 2, 3";
    fleet.expect(tunnels, &[&format!("VXLAN 10.215.0.1 {} 80", fleet.network.address("hc"))]).await?;
    // Each agent and the total must have the bytes that the clients sent, and no agent has them as UDP.
    let bytes = "Sum(l4_byte_tx) FROM network_map.1s WHERE server_port = 28480";
    let each = HOSTS.map(|host| format!("m-{host} {sent}"));
    fleet
        .expect(&format!("SELECT agent, {bytes} GROUP BY 1 ORDER BY 1"), &each.each_ref().map(String::as_str))
        .await?;
    fleet.expect(&format!("SELECT {bytes}"), &[sent]).await?;
    let outer = "SELECT Sum(byte) FROM network_map.1s WHERE server_port = 8472 AND agent LIKE 'm-hb%'";
    let outer =
        number(fleet.cluster.nodes[0].sql("flow_metrics", outer).await?.first().and_then(|row| row.first()));
    ensure!(outer.unwrap_or(0.0) < 1_000.0, "{outer:?} bytes are more than ARP");
    Ok(())
}

#[test]
fn a_request_through_an_overlay_counts_once_and_its_trace_shows_every_hop_as_root() -> Result<()> {
    run_with_nodes(1, HOSTS, async |mut fleet| {
        let link = fleet.network.move_behind_link(&["hc".to_owned()])?;
        create_overlay(&mut fleet)?;
        fleet.hosts[2].start_nginx_at(CONTAINER, &[28_480, 28_481])?;
        // Wait until the agents have found the new interfaces and addresses.
        wait_for("a request at both ends of the tunnel", TIMEOUT, async || {
            fleet.hosts[0].run(&format!("{CONTAINER} {CURL} http://10.244.0.2:28481/"))?;
            let sql = "SELECT agent FROM l7_flow_log WHERE tunnel_id = 42 AND duplicate = 1 \
                       AND Enum(observation_point) IN ('c', 's') GROUP BY agent";
            ensure!(fleet.cluster.nodes[0].sql("flow_log", sql).await?.len() == 2);
            // The first scan of the container may have preceded nginx.
            let sql = "SELECT agent FROM l7_flow_log WHERE auto_service_1 = 'nginx' AND agent LIKE 'm-hc%'";
            ensure!(!fleet.cluster.nodes[0].sql("flow_log", sql).await?.is_empty(), "nginx is unknown");
            Ok(())
        })
        .await?;
        let curl = format!("{CONTAINER} {CURL} -w ' %{{size_request}}\\n' '{URL}/counted/[1-20]'");
        let sent = fleet.hosts[0].run(&format!("{curl} | awk '{{ sum += $2 }} END {{ print sum }}'"))?;
        check_counts(&fleet, &sent).await?;

        // The hosts share a kernel, so one more agent observes the processes of all of them.
        let dir = tempfile::tempdir()?;
        let config = format!(
            "servers = {:?}\nmachine_id = \"m-ebpf\"\ndata_dir = {:?}\ninsecure = true\n\
             capture.interfaces = [\"none\"]\nprofile.on_cpu = false\nevents.processes = false\n\
             ebpf = {{ enabled = \"required\", tls = false, only_ports = [28480] }}\n",
            fleet.cluster.servers(),
            dir.path().join("data"),
        );
        std::fs::write(dir.path().join("agent.toml"), config)?;
        let mut agent = fleet.network.namespace(SERVERS).command(binary("metaflow-agent"));
        let _agent = agent.arg("--config").arg(dir.path().join("agent.toml")).kill_on_drop(true).spawn()?;
        wait_for("the agent", TIMEOUT, async || {
            ensure!(dir.path().join("data/status.json").exists());
            Ok(())
        })
        .await?;
        link.set_delay(DELAY_MS)?;
        fleet.hosts[0].run(&format!("{CONTAINER} {CURL} {URL}/traced"))?;
        // Each host has the pod's interface, the VXLAN device and its uplink.
        let expected = [
            "m-ebpf c-p 0",
            "m-ha c 0",
            "m-ha c 0",
            "m-ha c 42",
            "m-hb rest 42",
            "m-hb rest 42",
            "m-hc s 42",
            "m-hc s 0",
            "m-hc s 0",
            "m-ebpf s-p 0",
        ];
        let hops = wait_for("every hop", TIMEOUT, async || {
            let hops = hops(&fleet, "/traced").await?;
            ensure!(hops.iter().map(|(name, _)| name).eq(expected), "{hops:?}");
            Ok(hops)
        })
        .await?;
        // The delay is between the gateway's second interface and the server's host. Processes are left out,
        // because they may have to wait for a CPU.
        let slow: Vec<_> = (1..8).filter(|at| hops[*at].1 >= DELAY_MS).collect();
        ensure!(slow == [5] && hops[5].1 >= 2 * DELAY_MS, "{hops:?}");
        Ok(())
    })
}
