//! Settings of the cluster: how this node appears in it, and where it finds the others.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use anyhow::ensure;
use serde::Deserialize;

use super::loopback;
use crate::{
    grpc::Secret,
    membership::{
        Facts, Transport,
        member::{LABEL_BYTES_MAX, WEIGHTS, is_label},
    },
};

/// Allowed time between two rounds of gossip. Shorter ones cost too much work, longer ones notice deaths too
/// late.
const INTERVALS: std::ops::RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_secs(10);
const SEEDS_MAX: usize = 64;

/// The cluster that this node belongs to.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Cluster {
    /// Name of the cluster. Nodes with another name are ignored.
    pub name: String,
    /// `host:port` of some nodes. Without any, the node is alone and opens no gossip socket.
    pub seeds: Vec<String>,
    /// UDP address on which this node gossips.
    pub listen: SocketAddr,
    /// Address at which others reach this node, if it differs from `listen`.
    pub advertise: Option<SocketAddr>,
    /// Name of this node for people. Default: `n` and its `node_id`.
    pub node_name: Option<String>,
    /// Nodes of the same zone may fail together, so copies are kept in several zones.
    pub zone: String,
    /// Agents are served by nodes of their own region.
    pub region: String,
    /// Share of the work, relative to other nodes: 1 to 16.
    pub weight: u8,
    /// Time between two rounds of gossip. Default: 200 ms, and 500 ms from 100 nodes on.
    #[serde(with = "humantime_serde")]
    pub gossip_interval: Option<Duration>,
    /// A node counts as dead when it was silent for this many times the mean interval between its messages.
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
    /// Whether this node belongs to a cluster with others.
    pub(crate) fn is_several(&self) -> bool {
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
        ensure!(!name.is_empty(), "cluster.name is empty");
        let labels = [("name", name), ("zone", zone), ("region", region)];
        let labels = labels.into_iter().chain(node_name.iter().map(|name| ("node_name", name)));
        for (setting, label) in labels {
            let is_short = label.len() <= LABEL_BYTES_MAX;
            ensure!(
                is_short && is_label(label),
                "cluster.{setting} = {label:?}: letters, digits and ._-+:/, at most {LABEL_BYTES_MAX} bytes"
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
                "cluster.advertise is missing: others cannot reach {others}, so say at which address they \
                 reach this node"
            );
        }
        ensure!(WEIGHTS.contains(weight), "cluster.weight must be {} to {}", WEIGHTS.start(), WEIGHTS.end());
        if let Some(interval) = gossip_interval {
            ensure!(INTERVALS.contains(interval), "cluster.gossip_interval must be 50ms to 10s");
        }
        ensure!((1.0..=100.0).contains(phi_threshold), "cluster.phi_threshold must be 1 to 100");
        Ok(())
    }

    /// How this node reaches the others.
    pub(crate) fn transport(&self, secret: Option<Secret>) -> Transport {
        match secret {
            Some(secret) if self.is_several() => {
                Transport::Udp { listen: self.listen, advertise: self.advertise, secret }
            }
            // The configuration is invalid if it has seeds and no secret.
            _ => Transport::Alone,
        }
    }

    /// What people call this node.
    pub(crate) fn name_of(&self, node_id: u16) -> String {
        self.node_name.clone().unwrap_or_else(|| format!("n{node_id}"))
    }

    /// What this node says of itself; `grpc` and `http` are where it listens.
    pub(crate) fn facts(&self, node_id: u16, grpc: SocketAddr, http: SocketAddr) -> Facts {
        let ip = self.advertise.unwrap_or(self.listen).ip();
        // If a socket listens on all addresses, others use the address of the gossip socket.
        let reached = |address: SocketAddr| {
            let ip = if address.ip().is_unspecified() { ip } else { address.ip() };
            Some(SocketAddr::new(ip, address.port()))
        };
        Facts {
            name: self.name_of(node_id),
            zone: self.zone.clone(),
            region: self.region.clone(),
            weight: self.weight,
            grpc: reached(grpc),
            http: reached(http),
            protocol: (metaflow_wire::PROTOCOL_VERSION_OLDEST, metaflow_wire::PROTOCOL_VERSION),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ..Facts::default()
        }
    }
}
