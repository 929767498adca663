//! Asks a Consul for the services of a datacentre. It answers when something has changed, so a new instance
//! has its name within a second or two.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    fs::File,
    io::{BufRead as _, BufReader},
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use reqwest::{Client, RequestBuilder};
use serde::{Deserialize, de::DeserializeOwned};

use super::{Report, Source, http::Servers, registered::Registered};
use crate::config::{self, Registry};
use crate::observed::proc;

/// How long Consul waits for a change before it answers all the same.
const WAIT: Duration = Duration::from_secs(60);
/// Reading all services takes the agent a tenth of its time at most, however often they change.
const PAUSES: std::ops::RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(60);
/// Services that are read at a time.
const AT_ONCE: usize = 8;
/// The service that a Consul itself is, which each of them has.
const ITSELF: &str = "consul";
const NO_RIGHT: &str = "it shows no services: sources.consul_token_file needs the right to read them";
/// The header of an answer that says up to which change it goes.
const INDEX: &str = "x-consul-index";

struct Consul {
    servers: Servers,
    token_file: Option<PathBuf>,
    /// Empty: the one of the servers.
    datacentre: String,
    name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Roots {
    /// `11111111-2222-3333-4444-555555555555.consul`, other for each Consul.
    trust_domain: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Instance {
    datacenter: String,
    /// Of the machine that it registered at.
    #[serde(default)]
    address: String,
    #[serde(default)]
    service_address: String,
    service_port: u16,
    /// Where it is reached from other datacentres, and the like.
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
    /// Set where it is the proxy beside a service.
    #[serde(default)]
    destination_service_name: String,
}

/// Whether a Consul serves this host at [`config::CONSUL_OF_HOST`]. Nothing is sent to find out: another
/// program could be there, and a connection that fails would be a trouble in the host's own metrics.
pub(super) fn is_on_this_host() -> bool {
    let is_served = ["/proc/self/net/tcp", "/proc/self/net/tcp6"].into_iter().any(|table| {
        // Sockets that listen come first, and there can be very many others.
        let lines = File::open(table).into_iter().flat_map(|table| BufReader::new(table).lines());
        let mut sockets = lines.map_while(Result::ok).skip(1).take_while(|socket| socket.contains(" 0A "));
        sockets.any(|socket| is_port_of_consul(&socket))
    });
    let is_consul = |name: String| name.trim_end() == "consul";
    is_served && proc::pids().any(|pid| proc::text(pid, "comm", 64).is_some_and(is_consul))
}

/// A line of the kernel's table has the address and port as hexadecimal numbers: `0: 0100007F:2134`.
fn is_port_of_consul(socket: &str) -> bool {
    let place = socket.split_whitespace().nth(1).and_then(|place| place.split_once(':'));
    place.is_some_and(|(address, port)| {
        port == "2134" && (address == "0100007F" || address.bytes().all(|digit| digit == b'0'))
    })
}

/// `setting` names servers or agents of one Consul: `host:port,host:port`, with `/dc2` behind it for another
/// datacentre than theirs.
pub(super) async fn find(setting: &str, config: &config::Sources) -> anyhow::Result<Arc<dyn Source>> {
    let registry = Registry::new(setting);
    let servers = Servers::new(&registry, &config.tls)?;
    let (token_file, datacentre) = (config.consul_token_file.clone(), registry.path.to_owned());
    let mut consul = Consul { servers, token_file, datacentre, name: String::new() };
    let token = consul.token().await?;
    let itself: Vec<Instance> = consul.get(&token, &format!("catalog/service/{ITSELF}"), &[]).await?.1;
    let itself = itself.into_iter().next().context(NO_RIGHT)?;
    // Only with Connect, which is on by default, a Consul has an id.
    let id = match consul.get::<Roots>(&token, "connect/ca/roots", &[]).await {
        Ok((_, roots)) => roots.trust_domain.split('.').next().map(|id| format!("{id}/")),
        Err(error) if format!("{error:#}").contains("Connect must be enabled") => None,
        Err(error) => return Err(error),
    };
    consul.name = format!("consul/{}{}", id.unwrap_or_default(), itself.datacenter);
    Ok(Arc::new(consul))
}

#[tonic::async_trait]
impl Source for Consul {
    fn name(&self) -> &str {
        &self.name
    }

    async fn ask(&self, report: &mut Report) -> anyhow::Result<Infallible> {
        let mut known = 0;
        loop {
            // It may have been replaced.
            let token = self.token().await?;
            let since = [("index", known.to_string()), ("wait", format!("{}s", WAIT.as_secs()))];
            let (index, services): (u64, BTreeMap<String, Vec<String>>) =
                self.get(&token, "catalog/services", &since).await?;
            // Without the right to read them, Consul answers that there are none. Their names must stay.
            ensure!(services.contains_key(ITSELF), NO_RIGHT);
            let began = Instant::now();
            self.read(&token, services.into_keys()).await?.tell(&self.name, report).await?;
            tokio::time::sleep((began.elapsed() * 9).clamp(*PAUSES.start(), *PAUSES.end())).await;
            // Changes are counted anew when a Consul was restored.
            known = if index < known { 0 } else { index };
        }
    }
}

impl Consul {
    async fn token(&self) -> anyhow::Result<String> {
        let Some(path) = &self.token_file else { return Ok(String::new()) };
        let token = tokio::fs::read_to_string(path).await;
        let token =
            token.with_context(|| format!("failed to read sources.consul_token_file {}", path.display()))?;
        Ok(token.trim().to_owned())
    }

    async fn read(&self, token: &str, services: impl Iterator<Item = String>) -> anyhow::Result<Registered> {
        let instances = async |name: String| {
            // Names can have any letter.
            let name = name.replace('%', "%25").replace('/', "%2F").replace('?', "%3F").replace('#', "%23");
            let (_, instances): (_, Vec<Instance>) =
                self.get(token, &format!("catalog/service/{name}"), &[]).await?;
            anyhow::Ok(instances)
        };
        let mut read = stream::iter(services)
            .map(async |name| anyhow::Ok((name.clone(), instances(name).await?)))
            .buffer_unordered(AT_ONCE);
        let mut registered = Registered::default();
        while let Some((name, instances)) = read.try_next().await? {
            instances.into_iter().for_each(|instance| add(&name, instance, &mut registered));
        }
        Ok(registered)
    }

    /// An answer, and up to which change it goes.
    async fn get<T: DeserializeOwned>(
        &self,
        token: &str,
        path: &str,
        query: &[(&str, String)],
    ) -> anyhow::Result<(u64, T)> {
        let request = |client: &Client, server: &str| -> RequestBuilder {
            // Any server may answer, not only the leader.
            let request = client.get(format!("{server}/v1/{path}")).query(&[("stale", "")]).query(query);
            let request = request.timeout(WAIT * 2);
            let request = if token.is_empty() { request } else { request.header("X-Consul-Token", token) };
            if self.datacentre.is_empty() { request } else { request.query(&[("dc", &self.datacentre)]) }
        };
        let (headers, answer) = self.servers.answer(request).await.context("failed to ask the Consul")?;
        let index = headers.get(INDEX).and_then(|index| index.to_str().ok()?.parse().ok());
        Ok((index.unwrap_or(0), answer))
    }
}

fn add(name: &str, instance: Instance, registered: &mut Registered) {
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
    // People know the service, not the proxy beside it.
    let service = service_proxy.map(|proxy| proxy.destination_service_name).filter(|name| !name.is_empty());
    let name = service.as_deref().unwrap_or(name);
    let address = if service_address.is_empty() { address } else { service_address };
    registered.add(name, &address, service_port);
    for TaggedAddress { address, port } in service_tagged_addresses.unwrap_or_default().into_values() {
        registered.add(name, &address, port);
    }
    registered.describe(name, "datacentre", &datacenter);
    for tag in service_tags.unwrap_or_default() {
        registered.describe(name, "tags", &tag);
    }
    for (key, value) in service_meta.unwrap_or_default() {
        registered.describe(name, &format!("meta.{key}"), &value);
    }
}

#[cfg(test)]
mod tests;
