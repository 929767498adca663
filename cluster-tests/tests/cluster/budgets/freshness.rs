//! How soon a request can be queried on a single machine, whose node buffers the rows that nobody reads.

use std::time::Duration;

use anyhow::{Result, ensure};
use metaflow_testkit::{Node, hosts::Host, network::Network, wait_for};

use crate::counting::CURL;

const HOST: &str = "host";
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The promise in docs/sql.md.
const DELAY_MAX: Duration = Duration::from_secs(20);

#[test]
fn a_new_request_counts_within_20_seconds_as_root() -> Result<()> {
    let (dir, network) = (tempfile::tempdir()?, Network::create(&[HOST.to_owned()])?);
    network.enter(HOST)?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let node = Node::start(&dir.path().join("node")).await?;
        let mut host = Host::start(&network, HOST, dir.path())?;
        host.start_nginx("", 80)?;
        host.start_agent("machine", &[node.grpc_address()], "")?;
        wait_for("the agent", START_TIMEOUT, async || {
            ensure!(node.metric("metaflow_agent_sessions").await? > 0.0, "{}", host.log());
            Ok(())
        })
        .await?;
        // The first also waits for the agent to start up.
        for (endpoint, timeout) in [("/first", START_TIMEOUT), ("/next", DELAY_MAX)] {
            host.run(&format!("{CURL} http://127.0.0.1{endpoint}"))?;
            wait_for(endpoint, timeout, async || {
                for table in ["application", "application_map", "flow_log.requests"] {
                    let filter = format!("time >= now() - 900 AND endpoint = '{endpoint}'");
                    let sql = format!("SELECT Sum(request) FROM {table} WHERE {filter}");
                    let count = node.number("flow_metrics", &sql).await?;
                    ensure!(count == 1.0, "{count}: {sql}");
                }
                Ok(())
            })
            .await?;
        }
        Ok(())
    })
}
