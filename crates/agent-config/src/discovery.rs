//! The `[discovery]` section: service discovery providers, which supply metadata that is not available on the
//! host.

use std::path::PathBuf;

use anyhow::ensure;
use serde::{Deserialize, Serialize};

use crate::{Tls, port_of};

const ENV_ALLOWLIST: [&str; 8] =
    ["APP_ENV", "ENV", "ENVIRONMENT", "LOG_LEVEL", "NODE_ENV", "OTEL_SERVICE_NAME", "STAGE", "VERSION"];

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Sources {
    /// On a cloud instance, query the metadata service for the region, zone, instance ID and instance type.
    pub metadata_service: bool,
    /// On a KVM host, report the virtual machines and their addresses.
    pub virtual_machines: bool,
    /// Watch the Kubernetes cluster that the agent runs in, or the one given by `kubeconfig`.
    pub kubernetes: bool,
    /// Kubeconfig file for an agent that does not run as a pod.
    pub kubeconfig: Option<PathBuf>,
    /// Name of the Kubernetes cluster.
    pub cluster_name: String,
    /// Environment variables of pods whose values are kept. All other values are dropped.
    pub env_allowlist: Vec<String>,
    /// JSON files that list resources.
    pub files: Vec<PathBuf>,
    /// AWS regions in which to discover instances, load balancers and other resources, such as
    /// `eu-central-1`.
    pub aws_regions: Vec<String>,
    /// Consul servers or agents, each as `host:port`. Append e.g. `/dc2` to query another datacenter.
    pub consul: Vec<String>,
    /// File with the Consul token, if one is required.
    pub consul_token_file: Option<PathBuf>,
    /// ZooKeeper ensembles used as service registries, each as `host:port,host:port/path`.
    pub zookeeper: Vec<String>,
    /// File with `user:password` for ZooKeeper, if required.
    pub zookeeper_login_file: Option<PathBuf>,
    /// etcd clusters used as service registries, each as `host:port,host:port/path`, where the path is the
    /// key prefix of the services.
    pub etcd: Vec<String>,
    /// File with `user:password` for etcd, if required.
    pub etcd_login_file: Option<PathBuf>,
    /// Nacos clusters, each as `host:port,host:port`.
    pub nacos: Vec<String>,
    /// File with `user:password` for Nacos, if required.
    pub nacos_login_file: Option<PathBuf>,
    /// Certificates for `https://` registries.
    pub tls: Tls,
}

/// A parsed registry address: `host:port,host:port/path`. An `https://` prefix on a server enables TLS.
#[derive(Debug, PartialEq, Eq)]
pub struct Registry<'a> {
    pub is_encrypted: bool,
    pub servers: Vec<&'a str>,
    /// The path under which services are registered.
    pub path: &'a str,
}

impl<'a> Registry<'a> {
    pub fn new(setting: &'a str) -> Self {
        let mut registry = Self { is_encrypted: false, servers: Vec::new(), path: "" };
        let mut rest = setting.trim();
        loop {
            if let Some(server) = rest.strip_prefix("https://") {
                (registry.is_encrypted, rest) = (true, server);
            }
            rest = rest.strip_prefix("http://").unwrap_or(rest);
            let (server, after) = rest.split_at(rest.find([',', '/']).unwrap_or(rest.len()));
            registry.servers.push(server.trim());
            match after.strip_prefix(',') {
                Some(next) => rest = next.trim_start(),
                None => {
                    registry.path = after.strip_prefix('/').unwrap_or(after).trim_end_matches('/');
                    return registry;
                }
            }
        }
    }
}

impl Default for Sources {
    fn default() -> Self {
        Self {
            metadata_service: true,
            virtual_machines: true,
            kubernetes: true,
            env_allowlist: ENV_ALLOWLIST.map(str::to_owned).into(),
            kubeconfig: None,
            cluster_name: "kubernetes".to_owned(),
            files: Vec::new(),
            aws_regions: Vec::new(),
            consul: Vec::new(),
            consul_token_file: None,
            zookeeper: Vec::new(),
            zookeeper_login_file: None,
            etcd: Vec::new(),
            etcd_login_file: None,
            nacos: Vec::new(),
            nacos_login_file: None,
            tls: Tls::default(),
        }
    }
}

impl Sources {
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        let Self { aws_regions, consul, zookeeper, etcd, nacos, tls, .. } = self;
        for region in aws_regions {
            let is_region = region.contains('-')
                && region.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
            ensure!(is_region, "discovery.aws_regions: {region:?} is not a region name such as eu-central-1");
        }
        for (key, settings) in
            [("consul", consul), ("zookeeper", zookeeper), ("etcd", etcd), ("nacos", nacos)]
        {
            settings.iter().try_for_each(|setting| check_registry(key, setting))?;
        }
        ensure!(
            tls.certificate.is_some() == tls.key.is_some(),
            "discovery.tls.certificate and discovery.tls.key must be set together"
        );
        Ok(())
    }
}

fn check_registry(key: &str, setting: &str) -> anyhow::Result<()> {
    let Registry { is_encrypted, servers, path } = Registry::new(setting);
    ensure!(
        servers.iter().all(|server| port_of(server).is_some()),
        "discovery.{key}: {setting:?} is not host:port or a comma-separated list of host:port"
    );
    ensure!(
        key != "zookeeper" || !is_encrypted,
        "discovery.zookeeper: {setting:?} uses https://, but TLS is not supported for ZooKeeper"
    );
    ensure!(
        key != "etcd" || !path.is_empty(),
        "discovery.etcd: {setting:?} is missing the key prefix of the services: use e.g. \"{}/services\"",
        setting.trim_end_matches('/')
    );
    ensure!(
        key != "nacos" || path.is_empty(),
        "discovery.nacos: {setting:?} must not have a path: all namespaces are read"
    );
    Ok(())
}
