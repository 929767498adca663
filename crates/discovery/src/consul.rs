//! Consul service discovery for one datacenter. Uses blocking queries, so a new instance is named within a
//! second or two.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use metaflow_agent_config::{self as config, Registry};
use reqwest::{Client, RequestBuilder};
use serde::{Deserialize, de::DeserializeOwned};

use super::{DiscoveryProvider, Report, http::Servers, registry_snapshot::RegistrySnapshot};

/// How long a blocking query waits for a change before Consul responds anyway.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(60);
/// Bounds on the pause between catalog reads, which limits reading to 1/10 of wall time however often
/// services change.
const REFRESH_PAUSE_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(60);
/// Number of services fetched concurrently. Each may buffer a response of the maximum size.
const MAX_CONCURRENT_REQUESTS: usize = 4;
/// Consul's own service, which is present in every catalog.
const CONSUL_SERVICE: &str = "consul";
const NO_PERMISSION: &str =
    "no services are visible: the token in discovery.consul_token_file needs permission to read them";
/// Response header with the index of the latest change that the response reflects.
const INDEX_HEADER: &str = "x-consul-index";

struct Consul {
    servers: Servers,
    token_file: Option<PathBuf>,
    /// Empty for the servers' own datacenter.
    datacenter: String,
    name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Roots {
    /// Unique per Consul cluster, e.g. `11111111-2222-3333-4444-555555555555.consul`.
    trust_domain: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Instance {
    datacenter: String,
    /// Address of the machine the instance is registered on.
    #[serde(default)]
    address: String,
    #[serde(default)]
    service_address: String,
    service_port: u16,
    /// Additional addresses, such as the one used from other datacenters.
    service_tagged_addresses: Option<BTreeMap<String, TaggedAddress>>,
    service_tags: Option<Vec<String>>,
    service_meta: Option<BTreeMap<String, String>>,
    service_proxy: Option<Proxy>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TaggedAddress {
    address: String,
    port: u16,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Proxy {
    /// Set if the instance is a sidecar proxy.
    #[serde(default)]
    destination_service_name: String,
}

/// Connects to Consul. `setting` lists servers or agents of one cluster as `host:port,host:port`, optionally
/// followed by `/dc2` to select another datacenter.
pub(super) async fn find(
    setting: &str,
    config: &config::Sources,
) -> anyhow::Result<Arc<dyn DiscoveryProvider>> {
    let registry = Registry::new(setting);
    let servers = Servers::new(&registry, &config.tls)?;
    let (token_file, datacenter) = (config.consul_token_file.clone(), registry.path.to_owned());
    let mut consul = Consul { servers, token_file, datacenter, name: String::new() };
    let token = consul.token().await?;
    let itself: Vec<Instance> =
        consul.get(&token, &format!("catalog/service/{CONSUL_SERVICE}"), &[]).await?.1;
    let itself = itself.into_iter().next().context(NO_PERMISSION)?;
    // A cluster only has an ID if Connect is enabled, which is the default.
    let id = match consul.get::<Roots>(&token, "connect/ca/roots", &[]).await {
        Ok((_, roots)) => roots.trust_domain.split('.').next().map(|id| format!("{id}/")),
        Err(error) if format!("{error:#}").contains("Connect must be enabled") => None,
        Err(error) => return Err(error),
    };
    consul.name = format!("consul/{}{}", id.unwrap_or_default(), itself.datacenter);
    Ok(Arc::new(consul))
}

#[tonic::async_trait]
impl DiscoveryProvider for Consul {
    fn name(&self) -> &str {
        &self.name
    }

    async fn watch(&self, report: &mut Report) -> anyhow::Result<Infallible> {
        let mut last_index = 0;
        loop {
            // The token may have been rotated.
            let token = self.token().await?;
            let since =
                [("index", last_index.to_string()), ("wait", format!("{}s", BLOCKING_QUERY_WAIT.as_secs()))];
            let (index, services): (u64, BTreeMap<String, Vec<String>>) =
                self.get(&token, "catalog/services", &since).await?;
            // Without read permission, Consul returns an empty catalog. That must not remove the known
            // services.
            ensure!(services.contains_key(CONSUL_SERVICE), NO_PERMISSION);
            let began = Instant::now();
            self.read(&token, services.into_keys()).await?.send_to(&self.name, report).await?;
            tokio::time::sleep(
                (began.elapsed() * 9).clamp(*REFRESH_PAUSE_RANGE.start(), *REFRESH_PAUSE_RANGE.end()),
            )
            .await;
            // The index goes backward when Consul is restored from a snapshot.
            last_index = if index < last_index { 0 } else { index };
        }
    }
}

impl Consul {
    async fn token(&self) -> anyhow::Result<String> {
        let Some(path) = &self.token_file else { return Ok(String::new()) };
        let token = tokio::fs::read_to_string(path).await;
        let token = token
            .with_context(|| format!("failed to read discovery.consul_token_file {}", path.display()))?;
        Ok(token.trim().to_owned())
    }

    async fn read(
        &self,
        token: &str,
        services: impl Iterator<Item = String>,
    ) -> anyhow::Result<RegistrySnapshot> {
        let instances = async |name: String| {
            // Service names may contain any character.
            let name = name.replace('%', "%25").replace('/', "%2F").replace('?', "%3F").replace('#', "%23");
            let (_, instances): (_, Vec<Instance>) =
                self.get(token, &format!("catalog/service/{name}"), &[]).await?;
            anyhow::Ok(instances)
        };
        let mut read = stream::iter(services)
            .map(async |name| anyhow::Ok((name.clone(), instances(name).await?)))
            .buffer_unordered(MAX_CONCURRENT_REQUESTS);
        let mut registered = RegistrySnapshot::default();
        while let Some((name, instances)) = read.try_next().await? {
            instances.into_iter().for_each(|instance| add(&name, instance, &mut registered));
        }
        Ok(registered)
    }

    /// Sends a GET request and returns the Consul index and the parsed response.
    async fn get<T: DeserializeOwned>(
        &self,
        token: &str,
        path: &str,
        query: &[(&str, String)],
    ) -> anyhow::Result<(u64, T)> {
        let request = |client: &Client, server: &str| -> RequestBuilder {
            // Allow any server to respond, not only the leader.
            let request = client.get(format!("{server}/v1/{path}")).query(&[("stale", "")]).query(query);
            let request = request.timeout(BLOCKING_QUERY_WAIT * 2);
            let request = if token.is_empty() { request } else { request.header("X-Consul-Token", token) };
            if self.datacenter.is_empty() { request } else { request.query(&[("dc", &self.datacenter)]) }
        };
        let (headers, response) = self.servers.response(request).await.context("failed to query Consul")?;
        let index = headers.get(INDEX_HEADER).and_then(|index| index.to_str().ok()?.parse().ok());
        Ok((index.unwrap_or(0), response))
    }
}

fn add(name: &str, instance: Instance, registered: &mut RegistrySnapshot) {
    let Instance {
        datacenter,
        address,
        service_address,
        service_port,
        service_tagged_addresses,
        service_tags,
        service_meta,
        service_proxy,
    } = instance;
    // Name a sidecar proxy after the service it fronts.
    let service = service_proxy.map(|proxy| proxy.destination_service_name).filter(|name| !name.is_empty());
    let name = service.as_deref().unwrap_or(name);
    let address = if service_address.is_empty() { address } else { service_address };
    registered.add(name, &address, service_port);
    for TaggedAddress { address, port } in service_tagged_addresses.unwrap_or_default().into_values() {
        registered.add(name, &address, port);
    }
    registered.add_attribute(name, "datacentre", &datacenter);
    for tag in service_tags.unwrap_or_default() {
        registered.add_attribute(name, "tags", &tag);
    }
    for (key, value) in service_meta.unwrap_or_default() {
        registered.add_attribute(name, &format!("meta.{key}"), &value);
    }
}

#[cfg(test)]
mod tests;
