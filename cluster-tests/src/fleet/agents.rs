//! Runs an agent for each host, and writes the host's packets to it.

use std::{convert::Infallible, fs::File, path::Path, process::Stdio, time::Duration};

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use metaflow_schema::enums::Kind;
use metaflow_testkit::binary;
use tokio::{
    io::AsyncWriteExt as _,
    process::{Child, ChildStdin, Command},
};

use super::{
    clock,
    discovery::{ENVIRONMENT, key},
    size::{Size, has_agent, host_address, host_name, pod_address},
    traffic::{
        SECOND_US, Traffic,
        packets::{Capture, file_header},
    },
};

/// The most traffic that is written at once.
const CHUNK_US: u64 = 10 * SECOND_US;
/// Packets that were much later would miss the window in which the job first sees their second.
const WRITE_INTERVAL: Duration = Duration::from_millis(250);

/// Starts the agents of all hosts, which wait for their packets. `servers` are the addresses of the nodes.
pub(super) fn start(dir: &Path, size: Size, servers: &[String]) -> Result<Vec<Child>> {
    let config = dir.join("agent.toml");
    // The limit is per second of the agent's clock, in which it gets minutes of its backlog.
    let settings = format!("[limits]\nrequest_rows_max = 0\n[labels]\nenvironment = {ENVIRONMENT:?}\n");
    std::fs::write(&config, settings)?;
    let start = |host: u32| {
        let name = host_name(host);
        let pods = (1..=size.pods()).filter(|pod| size.host_of(*pod) == host);
        let pods = pods.filter(|pod| has_agent(size.service_of(*pod))).map(pod_address);
        Command::new(binary("metaflow-agent"))
            .args(["follow", "--host-name", &name, "--machine-id", &key(Kind::Host, host, 0)])
            .args([host_address(host)].into_iter().chain(pods).map(|address| format!("--address={address}")))
            .args(["--server", &servers[host as usize % servers.len()]])
            .arg("--config")
            .arg(&config)
            .arg("--data-dir")
            .arg(dir.join(&name))
            .stdin(Stdio::piped())
            .stderr(File::create(dir.join(format!("{name}.log")))?)
            .kill_on_drop(true)
            .spawn()
            .context("failed to start an agent")
    };
    (1..=size.hosts).map(start).collect()
}

/// Writes the backlog as fast as the agents read it, and then continues in real time.
///
/// An agent keeps the times of packets that arrive faster than they were captured. Were they steadily late,
/// it would take that for a wrong clock.
pub(super) async fn feed(traffic: Traffic, mut inputs: Vec<ChildStdin>) -> Result<Infallible> {
    let mut capture = Capture::new(traffic);
    let mut until_us = u64::from(traffic.first_second) * SECOND_US;
    let mut streams = vec![file_header(); inputs.len()];
    loop {
        let mut writes = vec![];
        for (input, stream) in inputs.iter_mut().zip(&streams) {
            writes.push(input.write_all(stream));
        }
        try_join_all(writes).await.context("an agent has exited")?;
        if until_us + CHUNK_US > clock::micros() {
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
        until_us = clock::micros().min(until_us + CHUNK_US);
        streams = capture.take_until(until_us);
    }
}
