//! The hosts of a run. Each has an agent, nginx, and a client that sends requests to the next two hosts: one
//! in its own region and, if there are two, one in the other.

use std::{
    net::Ipv4Addr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use metaflow_testkit::{Node, hosts::Host, network::Network, upgraded_binary, wait_for};

use super::ledger::Request;
use crate::plan::{Plan, REGIONS};

pub(super) const PORT: u16 = 80;
/// Requests to this port are not in the ledger.
pub(super) const WARM_UP_PORT: u16 = 81;
const CLIENT: &str = include_str!("../../programs/client.py");

#[derive(Default)]
pub(crate) struct Hosts {
    hosts: Vec<TrafficHost>,
}

struct TrafficHost {
    host: Host,
    dir: PathBuf,
    address: Ipv4Addr,
    servers: Vec<String>,
    settings: String,
}

/// The name of a host and of its network namespace.
pub(crate) fn host_name(host: usize) -> String {
    format!("host{host}")
}

/// Whether a host's agent fails over to the other region. With four hosts, one in each region does.
pub(super) fn has_failover(host: usize) -> bool {
    host >= REGIONS.len()
}

impl Hosts {
    /// Starts the servers and agents.
    pub(super) fn start(plan: &Plan, network: &Network, nodes: &[Node], dir: &Path) -> Result<Self> {
        let mut hosts = Self::default();
        for number in 0..plan.hosts {
            let (name, region) = (host_name(number), plan.region_of(number));
            let mut host = Host::start(network, &name, dir)?;
            host.start_nginx_at("", &[PORT, WARM_UP_PORT])?;
            // The other region's nodes come first, and have to redirect the agent.
            let mut order: Vec<usize> = (0..nodes.len()).collect();
            order.sort_by_key(|node| plan.home_of(*node) == region);
            hosts.hosts.push(TrafficHost {
                host,
                dir: dir.join(&name),
                address: network.address(&name),
                servers: order.into_iter().map(|node| nodes[node].grpc_address()).collect(),
                settings: format!(
                    "region = {:?}\nregion_failover = {}",
                    REGIONS[region],
                    has_failover(number)
                ),
            });
            hosts.start_agent(number)?;
        }
        Ok(hosts)
    }

    pub(super) fn addresses(&self) -> Vec<Ipv4Addr> {
        self.hosts.iter().map(|host| host.address).collect()
    }

    fn start_agent(&mut self, number: usize) -> Result<()> {
        let TrafficHost { host, servers, settings, .. } = &mut self.hosts[number];
        host.start_agent(&format!("m-{}", host_name(number)), servers, settings)
    }

    /// Sends a signal, such as `TERM`, to an agent.
    pub(crate) fn signal_agent(&mut self, number: usize, signal: &str) -> Result<()> {
        let host = &mut self.hosts[number].host;
        host.run(&format!("kill -{signal} $agent")).map(drop).with_context(|| host.log())
    }

    /// Waits until a signaled agent has exited, and starts it again.
    pub(crate) fn restart_agent(&mut self, number: usize) -> Result<()> {
        let host = &mut self.hosts[number].host;
        host.run("wait $agent 2>/dev/null || true")?;
        host.agent_program = upgraded_binary("metaflow-agent");
        self.start_agent(number)
    }

    pub(super) fn stop_agents(&mut self) -> Result<()> {
        (0..self.hosts.len()).try_for_each(|number| self.signal_agent(number, "TERM"))?;
        for TrafficHost { host, .. } in &mut self.hosts {
            host.run("wait $agent").with_context(|| format!("an agent failed:\n{}", host.log()))?;
        }
        Ok(())
    }

    /// Has each host send a request to another in its region.
    pub(super) fn send_warm_up_requests(&mut self) -> Result<()> {
        let addresses = self.addresses();
        for (number, TrafficHost { host, .. }) in self.hosts.iter_mut().enumerate() {
            let peer = addresses[(number + REGIONS.len()) % addresses.len()];
            host.run(&format!("curl -fsS http://{peer}:{WARM_UP_PORT}/ 2>&1"))?;
        }
        Ok(())
    }

    pub(super) fn start_clients(&mut self) -> Result<()> {
        let addresses = self.addresses();
        for (number, TrafficHost { host, dir, .. }) in self.hosts.iter_mut().enumerate() {
            std::fs::write(dir.join("client.py"), CLIENT)?;
            let [one, other] = [1, 2].map(|step| addresses[(number + step) % addresses.len()]);
            host.spawn(&format!("/usr/bin/python3 client.py {} {one} {other}", host_name(number)))?;
        }
        Ok(())
    }

    /// Lets the clients finish their current requests, and returns their ledgers.
    pub(super) async fn stop_clients(&self, timeout: Duration) -> Result<Vec<Request>> {
        self.hosts.iter().try_for_each(|host| std::fs::write(host.dir.join("stop"), ""))?;
        let mut requests = Vec::new();
        for (client, TrafficHost { host, dir, .. }) in self.hosts.iter().enumerate() {
            wait_for("a client to finish", timeout, async || {
                ensure!(dir.join("done").exists(), "{}", host.log());
                Ok(())
            })
            .await?;
            for line in std::fs::read_to_string(dir.join("ledger"))?.lines() {
                requests.push(self.parse(client, line).with_context(|| format!("ledger line {line:?}"))?);
            }
        }
        Ok(requests)
    }

    fn parse(&self, client: usize, line: &str) -> Result<Request> {
        let [id, server, start, end] = line.split(' ').collect::<Vec<_>>()[..] else {
            bail!("expected 4 fields")
        };
        let server: Ipv4Addr = server.parse()?;
        let server = self.hosts.iter().position(|host| host.address == server).context("unknown server")?;
        Ok(Request { id: id.to_owned(), client, server, start: start.parse()?, end: end.parse()? })
    }

    /// The last lines that each host's programs printed.
    pub(super) fn logs(&self) -> String {
        self.hosts.iter().map(|host| host.host.log() + "\n").collect()
    }
}
