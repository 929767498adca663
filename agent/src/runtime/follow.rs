//! Follows another host's live capture on standard input, and reports it as that host's agent would.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use anyhow::{Context as _, ensure};
use tokio_util::sync::CancellationToken;

use super::offline::{Offline, Origin};
use super::{Status, run};
use crate::config::Config;
use crate::endpoints::ServerPorts;
use crate::host::inventory::{Host, Identity, Snapshot};
use crate::network::capture::StreamSource;
use crate::plugins::Plugins;
use crate::runtime::pipeline::capture;

/// How long to wait for a node after the stream has ended. Anything left is sent by the next run.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
const HOST_NAME_BYTES_MAX: usize = 253;

/// The host whose packets the stream has.
#[derive(Debug, Clone)]
pub struct Follow {
    pub host_name: String,
    pub addresses: Vec<IpAddr>,
    pub data_dir: Option<PathBuf>,
    pub machine_id: Option<String>,
}

/// Returns when the stream ends. The inner error reports a corrupt stream, or batches that were not
/// committed.
pub async fn follow(
    mut config: Config,
    follow: Follow,
    stop: CancellationToken,
) -> anyhow::Result<(Status, anyhow::Result<()>)> {
    let Follow { host_name, addresses, data_dir, machine_id } = follow;
    ensure!(is_host_name(&host_name), "a host name has only letters, digits, '-', '_' and '.'");
    config.data_dir = data_dir.unwrap_or_else(|| config.data_dir.join(format!("follow-{host_name}")));
    let origin = Origin {
        machine_id: machine_id.unwrap_or_else(|| format!("host-{host_name}")),
        identity: Identity { hostname: host_name, ..Identity::default() },
        inventory: snapshot(&addresses),
        host: Host::new(addresses, []),
        emit: run::emit_config(&config, false),
        spool_bytes_wait: None,
        plugins: Plugins::local(&config.plugins)?,
    };
    let flows = run::flow_config(&config, ServerPorts::default());
    let agent = Offline::start(config, origin)?;
    let mut source = StreamSource::start(std::io::stdin()).context("failed to start the stream thread")?;
    tracing::info!("following the capture on standard input");
    let read =
        agent.read(flows, &stop, move |feed, halt| Ok(capture(&mut source, feed, None, halt)?)).await?;
    let (status, delivered) =
        agent.finish(DRAIN_TIMEOUT, !stop.is_cancelled(), &CancellationToken::new()).await?;
    Ok((status, read.and(delivered)))
}

/// The name becomes part of a path.
fn is_host_name(name: &str) -> bool {
    (1..=HOST_NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// An inventory with only addresses, by which nodes tag the host's side of each row.
fn snapshot(addresses: &[IpAddr]) -> Snapshot {
    let address = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => metaflow_wire::Address { ip: ip.octets().to_vec(), prefix_length: 32 },
        IpAddr::V6(ip) => metaflow_wire::Address { ip: ip.octets().to_vec(), prefix_length: 128 },
    };
    let addresses = addresses.iter().map(address).collect();
    let interface = metaflow_wire::Interface { name: "stream".to_owned(), addresses, ..Default::default() };
    Snapshot { interfaces: vec![interface], ..Snapshot::default() }
}
