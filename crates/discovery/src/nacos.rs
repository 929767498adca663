//! Nacos service discovery across all namespaces. Uses the API of versions 1 and 2, which version 3 serves if
//! its legacy APIs are enabled.

use std::{
    collections::HashMap,
    convert::Infallible,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use metaflow_agent_config::{self as config, Registry};
use reqwest::RequestBuilder;
use serde::{Deserialize, de::DeserializeOwned};

use super::{
    DiscoveryProvider, Report,
    http::Servers,
    registry_snapshot::{RegistrySnapshot, read_credentials},
};

/// How often Nacos is polled for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of services per response.
const PAGE_SIZE: usize = 500;
/// Maximum number of services read per namespace.
const SERVICES_MAX: usize = 100_000;
/// Nodes ignore providers with longer names.
const NAME_BYTES_MAX: usize = 256;
/// Prefix of Dubbo service names, each of which is an interface: `providers:shop.Orders:1.0:`.
const DUBBO_PROVIDER_PREFIX: &str = "providers:";

struct Nacos {
    servers: Servers,
    name: String,
    /// File containing the user name and password.
    login: Option<PathBuf>,
}

/// Response to a login request.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Token {
    access_token: String,
    /// Token lifetime in seconds.
    token_ttl: u64,
}

#[derive(Deserialize)]
struct Namespaces {
    data: Vec<Namespace>,
}

#[derive(Deserialize)]
struct Namespace {
    /// The namespace ID, which is empty for the default namespace.
    namespace: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Service {
    service_name: String,
    #[serde(default)]
    cluster_map: HashMap<String, Cluster>,
}

#[derive(Deserialize)]
struct Cluster {
    #[serde(default)]
    hosts: Vec<Instance>,
}

#[derive(Deserialize)]
struct Instance {
    ip: String,
    port: u16,
    #[serde(default)]
    metadata: HashMap<String, String>,
}

/// Connects to Nacos. `setting` lists the servers: `host:port,host:port`.
pub(super) async fn find(
    setting: &str,
    config: &config::Sources,
) -> anyhow::Result<Arc<dyn DiscoveryProvider>> {
    let servers = Servers::new(&Registry::new(setting), &config.tls)?;
    // Nacos has no cluster ID.
    let name = crate::registry_snapshot::fit(format!("nacos/{setting}"), NAME_BYTES_MAX);
    let nacos = Nacos { servers, name, login: config.nacos_login_file.clone() };
    let session = Session::begin(&nacos).await?;
    session.namespaces().await?;
    Ok(Arc::new(nacos))
}

#[tonic::async_trait]
impl DiscoveryProvider for Nacos {
    fn name(&self) -> &str {
        &self.name
    }

    async fn watch(&self, report: &mut Report) -> anyhow::Result<Infallible> {
        let mut session = Session::begin(self).await?;
        loop {
            let mut registered = RegistrySnapshot::default();
            for Namespace { namespace } in session.namespaces().await?.data {
                session.read(&namespace, &mut registered).await?;
            }
            registered.send_to(&self.name, report).await?;
            tokio::time::sleep(POLL_INTERVAL).await;
            if session.renew_at.is_some_and(|at| at <= Instant::now()) {
                session = Session::begin(self).await?;
            }
        }
    }
}

/// A session, authenticated if credentials are configured.
struct Session<'a> {
    nacos: &'a Nacos,
    token: String,
    renew_at: Option<Instant>,
}

impl<'a> Session<'a> {
    async fn begin(nacos: &'a Nacos) -> anyhow::Result<Self> {
        let Some(path) = &nacos.login else {
            return Ok(Self { nacos, token: String::new(), renew_at: None });
        };
        let (user, password) = read_credentials("nacos_login_file", path).await?;
        let form = [("username", user), ("password", password)];
        let request = |client: &reqwest::Client, server: &str| {
            client.post(format!("{server}/nacos/v1/auth/login")).form(&form)
        };
        let Token { access_token, token_ttl } =
            nacos.servers.fetch(request).await.context("failed to log in to Nacos")?;
        let renew_at = Instant::now() + Duration::from_secs(token_ttl.min(86_400) / 2);
        Ok(Self { nacos, token: access_token, renew_at: Some(renew_at) })
    }

    async fn namespaces(&self) -> anyhow::Result<Namespaces> {
        self.get("/nacos/v1/console/namespaces", |request| request).await
    }

    async fn read(&self, namespace: &str, registered: &mut RegistrySnapshot) -> anyhow::Result<()> {
        let size = PAGE_SIZE.to_string();
        for page in 1..=SERVICES_MAX / PAGE_SIZE {
            let page = page.to_string();
            let query = [
                ("withInstances", "true"),
                ("pageNo", &page),
                ("pageSize", &size),
                ("namespaceId", namespace),
            ];
            let services: Vec<Service> =
                self.get("/nacos/v1/ns/catalog/services", |request| request.query(&query)).await?;
            let count = services.len();
            services.into_iter().for_each(|service| add(service, registered));
            if count < PAGE_SIZE {
                return Ok(());
            }
        }
        anyhow::bail!("namespace {namespace:?} has more than {SERVICES_MAX} services")
    }

    async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        with: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> anyhow::Result<T> {
        let request = |client: &reqwest::Client, server: &str| {
            let request = with(client.get(format!("{server}{path}")));
            if self.token.is_empty() { request } else { request.query(&[("accessToken", &self.token)]) }
        };
        self.nacos.servers.fetch(request).await.context("failed to query Nacos")
    }
}

fn add(Service { service_name, cluster_map }: Service, registered: &mut RegistrySnapshot) {
    for Instance { ip, port, metadata } in cluster_map.into_values().flat_map(|cluster| cluster.hosts) {
        let interface = service_name.strip_prefix(DUBBO_PROVIDER_PREFIX);
        let name = match interface {
            // One application serves many interfaces on one port.
            Some(interface) => metadata
                .get("application")
                .map_or_else(|| interface.split(':').next().unwrap_or_default(), String::as_str),
            // Dubbo also registers clients, with a port that is not theirs.
            None if service_name.starts_with("consumers:") => continue,
            None => &service_name,
        };
        registered.add(name, &ip, port);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::sync::mpsc;

    use super::{
        super::{http::serve, registry_snapshot::summarize},
        *,
    };

    #[tokio::test]
    async fn services_of_all_namespaces_are_reported_after_login() {
        let (address, _serving) = serve(|head, body| {
            if head.contains("/auth/login") {
                assert_eq!(body, "username=reader&password=a%3Ab");
                return json!({ "accessToken": "t1", "tokenTtl": 18000, "globalAdmin": false });
            }
            if !head.contains("accesstoken=t1") {
                return json!(null);
            }
            if head.contains("/namespaces") {
                return json!({ "code": 200, "data": [{ "namespace": "" }, { "namespace": "test" }] });
            }
            let instance = |ip: &str, port: u16| json!({ "ip": ip, "port": port, "metadata": {} });
            let service = |name: &str, host| {
                json!({ "serviceName": name, "clusterMap": { "DEFAULT": { "hosts": [host] } } })
            };
            if head.contains("namespaceid=test") {
                return json!([service("orders", instance("10.1.0.7", 80))]);
            }
            let provider = json!({ "ip": "10.0.0.8", "port": 20880, "metadata": { "application": "bills" } });
            json!([
                service("orders", instance("10.0.0.7", 80)),
                service("providers:shop.Bills:1.0:", provider),
                service("providers:shop.Old::", instance("10.0.0.9", 20880)),
                service("consumers:shop.Bills:1.0:", instance("10.0.0.7", 20880)),
                { "serviceName": "empty", "groupName": "DEFAULT_GROUP" },
            ])
        })
        .await;
        let login = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(login.path(), "reader:a:b\n").unwrap();
        let config =
            config::Sources { nacos_login_file: Some(login.path().to_owned()), ..Default::default() };
        let source = find(&address, &config).await.unwrap();
        let (node, mut reported) = mpsc::channel(10);
        let mut report = Report::new(source.name().to_owned(), node, Arc::default());
        let task = tokio::spawn(async move { source.watch(&mut report).await });
        let expected =
            ["bills 10.0.0.8:20880/6", "orders 10.0.0.7:80/6 10.1.0.7:80/6", "shop.Old 10.0.0.9:20880/6"];
        assert_eq!(summarize(reported.recv().await.unwrap().resources), expected);
        task.abort();
        let error = format!("{:#}", find(&address, &config::Sources::default()).await.err().unwrap());
        assert!(error.contains("403"), "{error}");
    }
}
