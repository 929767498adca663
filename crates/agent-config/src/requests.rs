//! The `[requests]` section: which requests count in metrics.

use anyhow::ensure;
use serde::{Deserialize, Serialize};

/// Maximum entries per list. Each request is compared with all of them.
const ENTRIES_MAX: usize = 32;

const PROBE_PATHS: [&str; 4] = ["/healthz", "/livez", "/readyz", "/grpc.health.v1.Health/Check"];
/// The proxies of service meshes come first, because the application behind one may be a proxy too.
#[rustfmt::skip]
const SIDECARS: [&str; 11] = [
    "istio-proxy", "linkerd-proxy", "envoy", "proxy", "sidecar", "ghostunnel", "stunnel", "haproxy",
    "traefik", "caddy", "nginx",
];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Requests {
    /// Whether health probes and scrapes count in request metrics. They are always logged.
    pub count_probes: bool,
    /// Requests for exactly these paths are probes.
    pub probe_paths: Vec<String>,
    /// Requests whose user agent starts with one of these are probes, besides the well-known ones.
    pub probe_user_agents: Vec<String>,
    /// A pod's sidecar proxy is the first of these that names one of its processes, or is part of the name
    /// of one of its containers.
    pub sidecars: Vec<String>,
}

impl Default for Requests {
    fn default() -> Self {
        Self {
            count_probes: false,
            probe_paths: PROBE_PATHS.map(str::to_owned).into(),
            probe_user_agents: Vec::new(),
            sidecars: SIDECARS.map(str::to_owned).into(),
        }
    }
}

impl Requests {
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let Self { count_probes: _, probe_paths, probe_user_agents, sidecars } = self;
        for (key, list) in
            [("probe_paths", probe_paths), ("probe_user_agents", probe_user_agents), ("sidecars", sidecars)]
        {
            ensure!(list.len() <= ENTRIES_MAX, "requests.{key} has more than {ENTRIES_MAX} entries");
            ensure!(!list.iter().any(String::is_empty), "requests.{key} must not contain an empty string");
        }
        if let Some(path) = probe_paths.iter().find(|path| !path.starts_with('/') || path.contains('?')) {
            anyhow::bail!("requests.probe_paths: {path:?} must start with a slash and have no query");
        }
        Ok(())
    }
}
