//! Agent configuration: `agent.toml`, and the subset of it that nodes can set remotely.
//!
//! This is a separate crate because both binaries need it: the agent to load its configuration, and the node
//! to reject settings that agents could not use. `actors` decides which agent gets which settings.

mod discovery;
mod ebpf;
mod floor;
mod intake;
mod parser;
mod plugins;
mod profile_and_events;
mod remote;
mod requests;
mod size;
#[cfg(test)]
mod tests;
mod tls;

use std::{
    collections::BTreeMap,
    net::{SocketAddr, ToSocketAddrs as _},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};

pub use discovery::{Registry, Sources};
pub use ebpf::{Ebpf, Enabled};
pub use floor::Refused;
pub use intake::{FileFormat, LogFiles, Logs, Metrics, Receivers, TextEncoding};
pub use metaflow_redact::{Patterns, Redaction, is_credential_name};
pub use parser::ParserConfig;
pub use plugins::Plugins;
pub use profile_and_events::{Events, Profile};
pub use remote::{Change, HOT, RemoteConfig, RemoteConfigError, TOML_BYTES_MAX, apply_hot, changes};
pub use requests::Requests;
pub use size::Size;
pub use tls::Tls;

/// Labels, region and zone are limited because nodes keep them in memory for every agent.
const LABELS_MAX: usize = 16;
const LABEL_BYTES_MAX: usize = 128;

/// The contents of `agent.toml`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Seed nodes as `host:port`, in order of preference. The agent discovers the other nodes through them.
    pub servers: Vec<String>,
    /// Identity of this host. If empty, the contents of `/etc/machine-id`.
    pub machine_id: String,
    /// Region of this host, whose nodes get its rows. If empty, the region of the agent's first node.
    pub region: String,
    /// Whether rows go to another region while no node in this one is reachable.
    pub region_failover: bool,
    /// Zone within the region.
    pub zone: String,
    /// Labels that groups can use to select agents, e.g. `team = "shop"`.
    pub labels: BTreeMap<String, String>,
    /// Directory for rows that have not been sent yet. Each agent needs its own.
    pub data_dir: PathBuf,
    /// If `false`, the agent captures nothing but still sends its buffered rows.
    pub enabled: bool,
    /// Allow unencrypted connections to nodes on other hosts when `tls.ca` is not set, and receivers on
    /// addresses other than loopback.
    pub insecure: bool,
    /// File with the token to present to nodes that use token authentication and do not require client
    /// certificates.
    pub token_file: Option<PathBuf>,
    pub tls: Tls,
    pub capture: Capture,
    pub ebpf: Ebpf,
    pub profile: Profile,
    pub events: Events,
    pub metrics: Metrics,
    pub receivers: Receivers,
    pub logs: Logs,
    pub redaction: Redaction,
    pub requests: Requests,
    pub protocols: Protocols,
    pub plugins: Plugins,
    pub discovery: Sources,
    pub spool: Spool,
    pub limits: ResourceLimits,
    pub logging: Logging,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Capture {
    /// Network interfaces to capture on. If empty, all interfaces.
    pub interfaces: Vec<String>,
    /// Traffic from or to these ports is ignored. The ports of `servers` are always ignored.
    pub excluded_ports: Vec<u16>,
    /// Number of bytes captured per packet. Packets are captured in full for servers whose protocols need
    /// more.
    pub snaplen: Size,
    /// Size of the ring buffer for captured packets.
    pub ring: Size,
    /// Maximum number of flows tracked at a time. Each takes about 1.2 KB.
    pub flows_max: usize,
    /// The tunnels whose inner traffic counts in metrics.
    pub count_tunnels: CountTunnels,
}

/// The tunnels whose inner traffic counts. That of other tunnels is logged as a duplicate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CountTunnels {
    None,
    /// Tunnels between other machines. Packets of the host's own tunnels count after decapsulation.
    #[default]
    Transit,
    All,
}

/// Protocols are named as in `l7_protocol`, ignoring case. The agent checks the names when it starts.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Protocols {
    /// Protocols that are neither detected nor parsed.
    pub disabled: Vec<String>,
    /// Server ports that carry only the given protocol, which is then detected on weaker evidence.
    pub ports: BTreeMap<String, Vec<u16>>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Spool {
    /// Maximum size of the spool. When it is full, the oldest rows are dropped and counted.
    pub bytes_max: Size,
    /// How often new rows are flushed to disk. Rows are sent only after they are flushed.
    #[serde(with = "humantime_serde")]
    pub flush_interval: Duration,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ResourceLimits {
    /// CPU limit, in percent of one core. Above it, the agent sheds load.
    pub cpu_percent_max: u32,
    /// Memory limit. Above it, the agent sheds load.
    pub memory_max: Size,
    /// Minimum free space to leave on the spool's disk.
    pub disk_free_min: Size,
    /// Maximum number of request log rows per second. Above it, rows are sampled, while metrics still count
    /// every request. 0 means no limit.
    pub request_rows_max: u32,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Logging {
    pub format: LogFormat,
    /// Log level or filter, e.g. `info` or `metaflow_agent=debug`. The `RUST_LOG` environment variable takes
    /// precedence.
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
            region_failover: false,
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
            metrics: Metrics::default(),
            receivers: Receivers::default(),
            logs: Logs::default(),
            redaction: Redaction::default(),
            requests: Requests::default(),
            protocols: Protocols::default(),
            plugins: Plugins::default(),
            discovery: Sources::default(),
            spool: Spool::default(),
            limits: ResourceLimits::default(),
            logging: Logging::default(),
        }
    }
}

impl Default for Capture {
    fn default() -> Self {
        Self {
            interfaces: Vec::new(),
            // The nodes' gossip, gRPC and HTTP ports. Their ClickHouse traffic is recognized by its process.
            excluded_ports: vec![20037, 20035, 20416],
            snaplen: Size(2 << 10),
            ring: Size(16 << 20),
            flows_max: 65_536,
            count_tunnels: CountTunnels::default(),
        }
    }
}

impl Default for Spool {
    fn default() -> Self {
        Self { bytes_max: Size(1 << 30), flush_interval: Duration::from_millis(200) }
    }
}

impl Default for ResourceLimits {
    fn default() -> Self {
        Self {
            cpu_percent_max: 100,
            memory_max: Size(512 << 20),
            disk_free_min: Size(512 << 20),
            request_rows_max: 10_000,
        }
    }
}

impl Default for Logging {
    fn default() -> Self {
        Self { format: LogFormat::Text, filter: "info".to_owned() }
    }
}

impl Config {
    /// Reads and validates a configuration file.
    pub fn load(path: &Path) -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(path)
            .with_context(|| format!("failed to read configuration {}", path.display()))?;
        Self::parse(&text).with_context(|| format!("invalid configuration {}", path.display()))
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
                self.insecure || self.tls.ca.is_some() || is_local(server),
                "server {server:?} is on another host and tls.ca is not set: set it (`metaflow ctl \
                 cert bootstrap` creates certificates), or set insecure = true to connect without TLS"
            );
        }
        self.tls.check()?;
        ensure!(self.labels.len() <= LABELS_MAX, "labels: at most {LABELS_MAX} are allowed");
        let labels = self.labels.iter().flat_map(|(name, value)| [("labels", name), ("labels", value)]);
        for (key, text) in [
            ("region", &self.region),
            ("zone", &self.zone),
            ("discovery.cluster_name", &self.discovery.cluster_name),
        ]
        .into_iter()
        .chain(labels)
        {
            ensure!(text.len() <= LABEL_BYTES_MAX, "{key}: {text:?} is longer than {LABEL_BYTES_MAX} bytes");
        }
        ensure!(
            self.capture.snaplen.0 >= 96,
            "capture.snaplen must be at least 96 bytes to fit the packet headers"
        );
        ensure!(
            self.capture.snaplen.0 <= 64 << 10,
            "capture.snaplen must be at most 64 KiB, the maximum packet size"
        );
        ensure!(self.capture.ring.0 >= 1 << 20, "capture.ring must be at least 1 MiB");
        ensure!(self.capture.flows_max > 0, "capture.flows_max must be greater than 0");
        self.ebpf.check()?;
        self.redaction.check()?;
        self.requests.check()?;
        self.plugins.check()?;
        self.profile.check()?;
        self.events.check()?;
        self.metrics.check()?;
        self.receivers.check(self.insecure)?;
        self.logs.check(self.insecure)?;
        self.discovery.check()?;
        ensure!(
            self.spool.bytes_max.0 >= 8 << 20,
            "spool.bytes_max must be at least 8 MiB, twice the maximum batch size"
        );
        ensure!(!self.spool.flush_interval.is_zero(), "spool.flush_interval must be greater than 0");
        ensure!(
            self.spool.flush_interval <= Duration::from_secs(60),
            "spool.flush_interval must be at most 1m, because rows are sent only after they are flushed"
        );
        ensure!(self.limits.cpu_percent_max > 0, "limits.cpu_percent_max must be greater than 0");
        ensure!(self.limits.memory_max.0 >= 64 << 20, "limits.memory_max must be at least 64 MiB");
        Ok(())
    }

    pub fn parser(&self) -> ParserConfig {
        ParserConfig::new(&self.redaction, &self.requests)
    }

    /// All ports whose traffic is ignored: the configured ones plus the nodes' ports.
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
    // IP addresses are validated here; host names are resolved on use.
    let is_name = !host.is_empty() && !host.contains([':', '/', ' ', '@']);
    (is_name || (host.starts_with('[') && server.to_socket_addrs().is_ok())).then(|| port.parse().ok())?
}

/// Whether `host:port` is on this host. Names other than `localhost` could resolve to any machine.
pub fn is_local(server: &str) -> bool {
    server.rsplit_once(':').is_some_and(|(host, _)| host.eq_ignore_ascii_case("localhost"))
        || server.parse::<SocketAddr>().is_ok_and(|address| address.ip().to_canonical().is_loopback())
}
