//! ZooKeeper service discovery. Two layouts are supported:
//!
//! * Dubbo: `/dubbo/INTERFACE/providers/URL`, where the URL contains the address and the application name.
//!   One application serves many interfaces on one port, so the application is used as the service.
//! * Curator, Spring Cloud and Dubbo 3: `/services/NAME/ID`, with the address as JSON in the znode.

mod client;
#[cfg(test)]
mod tests;

use std::{convert::Infallible, path::PathBuf, sync::Arc, time::Duration};

use anyhow::Context as _;
use metaflow_agent_config as config;
use serde::Deserialize;

use super::{DiscoveryProvider, Report, registry_snapshot::RegistrySnapshot};
use client::{Client, Stat};

/// How often ZooKeeper is polled for changes. The session timeout is longer, so no pings are needed.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const DUBBO: &str = "/dubbo";
const CURATOR: &str = "/services";

struct ZooKeeper {
    servers: String,
    /// File containing the user name and password.
    login: Option<PathBuf>,
    name: String,
}

/// Connects to ZooKeeper. `servers` lists one ensemble as `host:port,host:port`, optionally followed by a
/// chroot path.
pub(super) async fn find(
    servers: &str,
    config: &config::Sources,
) -> anyhow::Result<Arc<dyn DiscoveryProvider>> {
    let login = config.zookeeper_login_file.clone();
    let request = async {
        let mut client = Client::connect(servers, login.as_deref()).await?;
        let stats = client.stats(&[DUBBO, CURATOR].map(str::to_owned)).await?;
        client.close().await?;
        // An ensemble has no ID, so identify it by the oldest root znode, which has existed as long as its
        // services.
        let oldest = stats.into_iter().flatten().min_by_key(|stat| stat.created_zxid);
        let Stat { created_zxid, created_ms } = oldest.context("neither /dubbo nor /services exists")?;
        anyhow::Ok(format!("zookeeper/{created_ms:x}-{created_zxid:x}"))
    };
    let name = request.await.with_context(|| format!("failed to query ZooKeeper at {servers}"))?;
    Ok(Arc::new(ZooKeeper { servers: servers.to_owned(), login, name }))
}

#[tonic::async_trait]
impl DiscoveryProvider for ZooKeeper {
    fn name(&self) -> &str {
        &self.name
    }

    async fn watch(&self, report: &mut Report) -> anyhow::Result<Infallible> {
        let mut client = Client::connect(&self.servers, self.login.as_deref()).await?;
        let pause = POLL_INTERVAL.min(client.session_timeout / 3);
        loop {
            let mut registered = RegistrySnapshot::default();
            read_dubbo(&mut client, &mut registered).await?;
            read_curator(&mut client, &mut registered).await?;
            registered.send_to(&self.name, report).await?;
            tokio::time::sleep(pause).await;
        }
    }
}

async fn read_dubbo(client: &mut Client, registered: &mut RegistrySnapshot) -> anyhow::Result<()> {
    let interfaces = client.children(&[DUBBO.to_owned()]).await?.concat();
    let parent_paths: Vec<_> = interfaces.iter().map(|name| format!("{DUBBO}/{name}/providers")).collect();
    for (interface, providers) in interfaces.iter().zip(client.children(&parent_paths).await?) {
        for provider in providers {
            registered.add_provider(interface, &provider);
        }
    }
    Ok(())
}

/// The relevant fields of a Curator instance.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Instance {
    address: Option<String>,
    port: Option<u16>,
    ssl_port: Option<u16>,
}

async fn read_curator(client: &mut Client, registered: &mut RegistrySnapshot) -> anyhow::Result<()> {
    let services = client.children(&[CURATOR.to_owned()]).await?.concat();
    let parent_paths: Vec<_> = services.iter().map(|name| format!("{CURATOR}/{name}")).collect();
    let mut instances = Vec::new();
    for (service, ids) in services.iter().zip(client.children(&parent_paths).await?) {
        instances.extend(ids.into_iter().map(|id| (service, format!("{CURATOR}/{service}/{id}"))));
    }
    let paths: Vec<_> = instances.iter().map(|(_, path)| path.clone()).collect();
    for ((service, _), data) in instances.iter().zip(client.data(&paths).await?) {
        // The path may also be used for unrelated data.
        let Ok(Instance { address: Some(address), port, ssl_port }) = serde_json::from_slice(&data) else {
            continue;
        };
        for port in port.into_iter().chain(ssl_port) {
            registered.add(service, &address, port);
        }
    }
    Ok(())
}
