//! The agent's configuration: the file `agent.toml`, and the part of it that nodes may set.
//!
//! It is a crate of its own because agent and node need it: the agent runs with it, and a node refuses
//! settings that agents could not use. `actors` decides which agent gets which settings.

mod ebpf;
mod floor;
mod patterns;
mod profile_and_events;
mod remote;
mod session;
mod size;
mod sources;
#[cfg(test)]
mod tests;
mod tls;

use std::{
    collections::BTreeMap,
    net::ToSocketAddrs as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};

pub use ebpf::{Ebpf, Enabled};
pub use floor::Refused;
pub use patterns::Patterns;
pub use profile_and_events::{Events, Profile};
pub use remote::{Change, HOT, Problem, Remote, TEXT_BYTES_MAX, changes, take_hot};
pub use session::{Session, is_credential_name};
pub use size::Size;
pub use sources::{CONSUL_OF_HOST, Registry, Sources};
pub use tls::Tls;

/// Limits for labels, region and zone, because nodes keep them in memory for every agent.
const LABELS_MAX: usize = 16;
const PLACE_BYTES_MAX: usize = 128;

/// The whole file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Some nodes as `host:port`, the preferred one first. The agent learns the others from them.
    pub servers: Vec<String>,
    /// Identity of this host. Empty: the content of `/etc/machine-id`.
    pub machine_id: String,
    /// Region of this host. Nodes of the same region are preferred. Empty: the region of the node.
    pub region: String,
    /// Part of the region.
    pub zone: String,
    /// Labels by which groups can select agents, e.g. `team = "shop"`.
    pub labels: BTreeMap<String, String>,
    /// Folder for rows that are not sent yet. Each agent needs its own.
    pub data_dir: PathBuf,
    /// With `false` the agent captures nothing, but still sends the rows that it has.
    pub enabled: bool,
    /// Allows plain text to nodes on other hosts, when `[tls]` has no authority.
    pub insecure: bool,
    /// A file with the token that nodes ask for where they have tokens and ask for no certificate.
    pub token_file: Option<PathBuf>,
    pub tls: Tls,
    pub capture: Capture,
    pub ebpf: Ebpf,
    pub profile: Profile,
    pub events: Events,
    pub session: Session,
    pub sources: Sources,
    pub spool: Spool,
    pub guard: Guard,
    pub log: Log,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Capture {
    /// Names of network interfaces; empty: all.
    pub interfaces: Vec<String>,
    /// Traffic from or to these ports is ignored. The ports of `servers` are always ignored.
    pub excluded_ports: Vec<u16>,
    /// Bytes of each packet that are captured. Packets of servers whose protocols need more are captured
    /// whole.
    pub snaplen: Size,
    /// Memory for packets that wait for the agent.
    pub ring: Size,
    /// Most flows that are followed at a time; each takes about 1.2 KB.
    pub flows_max: usize,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Spool {
    /// Largest size of the spool. When it is full, the oldest rows are dropped and counted.
    pub bytes_max: Size,
    /// How often new rows are written to disk. They are sent after that.
    #[serde(with = "humantime_serde")]
    pub flush_interval: Duration,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Guard {
    /// CPU time that the agent may use, in percent of one CPU. When it needs more, it looks at less.
    pub cpu_percent_max: u32,
    /// Memory that the agent may use. When it needs more, it looks at less.
    pub memory_max: Size,
    /// Free space that the agent leaves on the disk of its spool.
    pub disk_free_min: Size,
    /// Most requests a second that become rows of the request log. When there are more, a sample becomes
    /// rows, and metrics still count all. 0: no limit.
    pub request_rows_max: u32,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Log {
    pub format: LogFormat,
    /// A level or a filter, e.g. `info` or `metaflow_agent=debug`. The environment variable `RUST_LOG` wins.
    pub filter: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    Text,
    Json,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            servers: vec!["127.0.0.1:20035".to_owned()],
            machine_id: String::new(),
            region: String::new(),
            zone: String::new(),
            labels: BTreeMap::new(),
            data_dir: PathBuf::from("/var/lib/metaflow-agent"),
            enabled: true,
            insecure: false,
            token_file: None,
            tls: Tls::default(),
            capture: Capture::default(),
            ebpf: Ebpf::default(),
            profile: Profile::default(),
            events: Events::default(),
            session: Session::default(),
            sources: Sources::default(),
            spool: Spool::default(),
            guard: Guard::default(),
            log: Log::default(),
        }
    }
}

impl Default for Capture {
    fn default() -> Self {
        Self {
            interfaces: Vec::new(),
            // gRPC, HTTP and gossip of nodes; HTTP and TCP of the store's engine.
            excluded_ports: vec![20030, 20035, 20416, 8123, 9000],
            snaplen: Size(2 << 10),
            ring: Size(16 << 20),
            flows_max: 65_536,
        }
    }
}

impl Default for Spool {
    fn default() -> Self {
        Self { bytes_max: Size(1 << 30), flush_interval: Duration::from_millis(200) }
    }
}

impl Default for Guard {
    fn default() -> Self {
        Self {
            cpu_percent_max: 100,
            memory_max: Size(512 << 20),
            disk_free_min: Size(512 << 20),
            request_rows_max: 10_000,
        }
    }
}

impl Default for Log {
    fn default() -> Self {
        Self { format: LogFormat::Text, filter: "info".to_owned() }
    }
}

impl Config {
    /// Reads a file and checks what it says.
    pub fn load(path: &Path) -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(path)
            .with_context(|| format!("failed to read configuration {}", path.display()))?;
        Self::parse(&text).with_context(|| format!("configuration {} is not valid", path.display()))
    }

    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let config: Self = toml::from_str(text)?;
        config.check()?;
        Ok(config)
    }

    pub fn check(&self) -> anyhow::Result<()> {
        for server in &self.servers {
            ensure!(port_of(server).is_some(), "server {server:?} is not host:port");
            ensure!(
                self.insecure || self.tls.authority.is_some() || is_local(server),
                "server {server:?} is on another host and tls.authority is not set: set it (`metaflow ctl \
                 cert bootstrap` makes certificates), or write insecure = true to send in plain text"
            );
        }
        self.tls.check()?;
        ensure!(self.labels.len() <= LABELS_MAX, "labels: more than {LABELS_MAX}");
        let labels = self.labels.iter().flat_map(|(name, value)| [("labels", name), ("labels", value)]);
        for (key, text) in [
            ("region", &self.region),
            ("zone", &self.zone),
            ("sources.cluster_name", &self.sources.cluster_name),
        ]
        .into_iter()
        .chain(labels)
        {
            ensure!(text.len() <= PLACE_BYTES_MAX, "{key}: {text:?} is longer than {PLACE_BYTES_MAX} bytes");
        }
        ensure!(self.capture.snaplen.0 >= 96, "capture.snaplen is below 96 bytes, which hold the headers");
        ensure!(self.capture.snaplen.0 <= 64 << 10, "capture.snaplen is above 64 KiB, the longest packet");
        ensure!(self.capture.ring.0 >= 1 << 20, "capture.ring is below 1 MiB");
        ensure!(self.capture.flows_max > 0, "capture.flows_max is 0");
        self.ebpf.check()?;
        self.session.check()?;
        self.profile.check()?;
        self.events.check()?;
        self.sources.check()?;
        ensure!(
            self.spool.bytes_max.0 >= 8 << 20,
            "spool.bytes_max is below 8 MiB, two of the largest batches"
        );
        ensure!(!self.spool.flush_interval.is_zero(), "spool.flush_interval is 0");
        ensure!(self.guard.cpu_percent_max > 0, "guard.cpu_percent_max is 0");
        ensure!(self.guard.memory_max.0 >= 64 << 20, "guard.memory_max is below 64 MiB");
        Ok(())
    }

    /// All ports whose traffic is ignored: those of the configuration and those of the nodes.
    pub fn excluded_ports(&self) -> Vec<u16> {
        let mut ports = self.capture.excluded_ports.clone();
        ports.extend(self.servers.iter().filter_map(|server| port_of(server)));
        ports.sort_unstable();
        ports.dedup();
        ports
    }
}

fn port_of(server: &str) -> Option<u16> {
    let (host, port) = server.rsplit_once(':')?;
    // Addresses are checked here; names are resolved when they are used.
    let is_name = !host.is_empty() && !host.contains([':', '/', ' ', '@']);
    (is_name || (host.starts_with('[') && server.to_socket_addrs().is_ok())).then(|| port.parse().ok())?
}

/// Whether `host:port` is on this host.
pub fn is_local(server: &str) -> bool {
    server.rsplit_once(':').is_some_and(|(host, _)| metaflow_tls::is_local(host))
}
