//! The section `[sources]`: where names come from that no host knows.

use std::path::PathBuf;

use anyhow::ensure;
use serde::{Deserialize, Serialize};

use crate::{Tls, port_of};

/// Where a Consul on the agent's own host answers, if there is one.
pub const CONSUL_OF_HOST: &str = "127.0.0.1:8500";

const ENV_ALLOWLIST: [&str; 8] =
    ["APP_ENV", "ENV", "ENVIRONMENT", "LOG_LEVEL", "NODE_ENV", "OTEL_SERVICE_NAME", "STAGE", "VERSION"];

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Sources {
    /// Ask the cloud, where the host is a machine of one, for its region, zone, id and type.
    pub metadata_service: bool,
    /// Ask the Kubernetes in which the agent is a pod, or that `kubeconfig` names.
    pub kubernetes: bool,
    /// For an agent that is no pod: how it reaches the API of its Kubernetes.
    pub kubeconfig: Option<PathBuf>,
    /// What that Kubernetes is called.
    pub cluster_name: String,
    /// Environment variables of pods whose values are kept. All other values are dropped.
    pub env_allowlist: Vec<String>,
    /// Files with resources as JSON.
    pub files: Vec<PathBuf>,
    /// Regions of AWS whose machines, load balancers and the like are asked for, such as `eu-central-1`.
    pub aws_regions: Vec<String>,
    /// Servers or agents of Consul, each as `host:port`, with `/dc2` behind it for another datacentre than
    /// theirs. [`CONSUL_OF_HOST`] is only asked where there is one.
    pub consul: Vec<String>,
    /// A file with the token for a Consul that asks for one.
    pub consul_token_file: Option<PathBuf>,
    /// ZooKeepers where services are registered, each as `host:port,host:port/path`.
    pub zookeeper: Vec<String>,
    /// A file with `user:password` for a ZooKeeper that asks for it.
    pub zookeeper_login_file: Option<PathBuf>,
    /// The same of etcd; the path is what the keys of services begin with.
    pub etcd: Vec<String>,
    /// A file with `user:password` for an etcd that asks for it.
    pub etcd_login_file: Option<PathBuf>,
    /// Servers of Nacos, each as `host:port,host:port`.
    pub nacos: Vec<String>,
    /// A file with `user:password` for a Nacos that asks for it.
    pub nacos_login_file: Option<PathBuf>,
    /// Certificates for registries at `https://`.
    pub tls: Tls,
}

/// A registry as a setting names it: `host:port,host:port/path`, with `https://` in front of servers that are
/// to be asked through encrypted connections.
#[derive(Debug, PartialEq, Eq)]
pub struct Registry<'a> {
    pub is_encrypted: bool,
    pub servers: Vec<&'a str>,
    /// Where in the registry the services are.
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
            kubernetes: true,
            env_allowlist: ENV_ALLOWLIST.map(str::to_owned).into(),
            kubeconfig: None,
            cluster_name: "kubernetes".to_owned(),
            files: Vec::new(),
            aws_regions: Vec::new(),
            consul: vec![CONSUL_OF_HOST.to_owned()],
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
            ensure!(is_region, "sources.aws_regions: {region:?} is no region such as eu-central-1");
        }
        for (key, settings) in
            [("consul", consul), ("zookeeper", zookeeper), ("etcd", etcd), ("nacos", nacos)]
        {
            settings.iter().try_for_each(|setting| check_registry(key, setting))?;
        }
        ensure!(
            tls.certificate.is_some() == tls.key.is_some(),
            "sources.tls.certificate and sources.tls.key go together"
        );
        Ok(())
    }
}

fn check_registry(key: &str, setting: &str) -> anyhow::Result<()> {
    let Registry { is_encrypted, servers, path } = Registry::new(setting);
    ensure!(
        servers.iter().all(|server| port_of(server).is_some()),
        "sources.{key}: {setting:?} is not host:port, or several of them with commas between"
    );
    ensure!(
        key != "zookeeper" || !is_encrypted,
        "sources.zookeeper: {setting:?} has https://, but agents speak to ZooKeepers in plain text"
    );
    ensure!(
        key != "etcd" || !path.is_empty(),
        "sources.etcd: {setting:?} does not say with what the keys of services begin: write \"{}/services\"",
        setting.trim_end_matches('/')
    );
    ensure!(
        key != "nacos" || path.is_empty(),
        "sources.nacos: {setting:?} has a path: all namespaces are read"
    );
    Ok(())
}
