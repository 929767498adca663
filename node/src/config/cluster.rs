//! Cluster settings: this node's identity in the cluster, and how it finds the other nodes.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use anyhow::ensure;
use metaflow_actors::metadata::placement::view::WEIGHT_MAX;
use serde::Deserialize;

use super::loopback;

/// Valid gossip intervals. Shorter ones are too expensive, and longer ones detect failures too late.
const INTERVALS: std::ops::RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_secs(10);
const SEEDS_MAX: usize = 64;
/// Maximum length of a node's name, zone or region.
pub(crate) const LABEL_BYTES_MAX: usize = 64;

/// Valid relative weights.
pub(crate) const WEIGHTS: std::ops::RangeInclusive<u8> = 1..=WEIGHT_MAX;

/// The cluster that this node belongs to.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Cluster {
    /// Cluster name. Nodes with a different cluster name are ignored.
    pub name: String,
    /// Seed nodes as `host:port`. If empty, the node runs standalone and opens no gossip socket.
    pub seeds: Vec<String>,
    /// UDP address for gossip.
    pub listen: SocketAddr,
    /// Address that other nodes use to reach this node, if different from `listen`.
    pub advertise: Option<SocketAddr>,
    /// Display name of this node. Default: `n` followed by its `node_id`.
    pub node_name: Option<String>,
    /// Failure domain. Nodes in one zone may fail together, so replicas are spread across zones.
    pub zone: String,
    /// Agents are served by nodes in their own region.
    pub region: String,
    /// Share of the load relative to other nodes, from 1 to 16.
    pub weight: u8,
    /// Time between gossip rounds. Default: 200 ms, or 500 ms with 100 or more nodes.
    #[serde(with = "humantime_serde")]
    pub gossip_interval: Option<Duration>,
    /// A node is considered dead after a silence of this many times the mean interval between its messages.
    pub phi_threshold: f64,
    /// File with the secret that all nodes of the cluster share. Required with `seeds`.
    pub secret_file: Option<PathBuf>,
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            name: "metaflow".to_owned(),
            seeds: vec![],
            listen: loopback(20037),
            advertise: None,
            node_name: None,
            zone: String::new(),
            region: String::new(),
            weight: 1,
            gossip_interval: None,
            phi_threshold: 5.0,
            secret_file: None,
        }
    }
}

impl Cluster {
    /// Whether this node is part of a multi-node cluster.
    pub(crate) fn is_multi_node(&self) -> bool {
        !self.seeds.is_empty()
    }

    pub(super) fn check(&self) -> anyhow::Result<()> {
        let Self {
            name,
            seeds,
            listen,
            advertise,
            node_name,
            zone,
            region,
            weight,
            gossip_interval,
            phi_threshold,
            secret_file: _,
        } = self;
        ensure!(!name.is_empty(), "cluster.name must not be empty");
        let labels = [("name", name), ("zone", zone), ("region", region)];
        let labels = labels.into_iter().chain(node_name.iter().map(|name| ("node_name", name)));
        for (setting, label) in labels {
            let is_short = label.len() <= LABEL_BYTES_MAX;
            ensure!(
                is_short && is_label(label),
                "cluster.{setting} = {label:?}: must contain only letters, digits and ._-+:/ and be at most \
                 {LABEL_BYTES_MAX} bytes"
            );
        }
        ensure!(seeds.len() <= SEEDS_MAX, "cluster.seeds has more than {SEEDS_MAX} entries");
        for seed in seeds {
            let port = seed.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port);
            let is_seed = port.is_some_and(|port| port.parse::<u16>().is_ok_and(|port| port != 0));
            ensure!(is_seed, "cluster.seeds: {seed:?} is not host:port");
        }
        if !seeds.is_empty() {
            let others = advertise.unwrap_or(*listen);
            ensure!(
                !others.ip().is_unspecified(),
                "cluster.advertise is not set and other nodes cannot reach {others}: set it to an address \
                 that they can reach"
            );
        }
        ensure!(WEIGHTS.contains(weight), "cluster.weight must be {} to {}", WEIGHTS.start(), WEIGHTS.end());
        if let Some(interval) = gossip_interval {
            ensure!(INTERVALS.contains(interval), "cluster.gossip_interval must be 50ms to 10s");
        }
        ensure!((1.0..=100.0).contains(phi_threshold), "cluster.phi_threshold must be 1 to 100");
        Ok(())
    }

    /// This node's display name.
    pub(crate) fn display_name(&self, node_id: u16) -> String {
        self.node_name.clone().unwrap_or_else(|| format!("n{node_id}"))
    }
}

/// Whether a name is safe to use in tables, metric labels and log lines.
pub(crate) fn is_label(text: &str) -> bool {
    text.len() <= LABEL_BYTES_MAX && text.chars().all(|c| c.is_alphanumeric() || "._-+:/".contains(c))
}
