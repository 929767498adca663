//! A node's advertised metadata and its encoding as gossip key-value pairs.
//!
//! Values that cannot be parsed are ignored and counted, so that newer or foreign nodes cause no errors.

use std::net::SocketAddr;

use metaflow_actors::store::regions::Shard;
pub use metaflow_api::cluster::Load;
use serde::Serialize;

use crate::config::{self, WEIGHTS, is_label};

/// Valid node IDs.
pub(super) const NODE_IDS: std::ops::RangeInclusive<u16> = 1..=1023;

/// A node's lifecycle state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// Accepts nothing yet.
    #[default]
    Starting,
    Ready,
    /// Handing over its load and accepting nothing new.
    Draining,
    /// Has no load left, so going silent is not a failure.
    Drained,
}

impl State {
    pub(crate) const ALL: [Self; 4] = [Self::Starting, Self::Ready, Self::Draining, Self::Drained];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Ready => "ready",
            Self::Draining => "draining",
            Self::Drained => "drained",
        }
    }
}

/// The metadata that a node advertises.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeMetadata {
    pub name: String,
    pub zone: String,
    pub region: String,
    /// The ID of the store that it writes to. Empty while that is unknown.
    pub store: String,
    /// That store's number among the shards of its region.
    pub store_shard: u32,
    /// The servers of that shard, by which other shards find it.
    pub store_urls: Vec<String>,
    /// Whether that shard takes only resent batches.
    pub store_draining: bool,
    /// Share of the load relative to other nodes.
    pub weight: u8,
    pub grpc: Option<SocketAddr>,
    pub http: Option<SocketAddr>,
    pub state: State,
    /// Whether the node has been ready long enough to be assigned load. The node decides this itself, because
    /// the others would disagree on the timing.
    pub eligible: bool,
    /// Whether its store has not responded for several seconds.
    pub store_down: bool,
    /// Whether it sheds its load, because its disk is full or it alone has lost the store.
    pub cannot_store: bool,
    /// Whether its clock disagrees with that of the majority.
    pub clock_wrong: bool,
    /// The process's first generation. A change means that the node has restarted.
    pub start: u64,
    /// The oldest and newest supported wire protocol versions.
    pub protocol: (u32, u32),
    /// The software version.
    pub version: String,
    pub load: Load,
    /// The node's wall clock at its last update, in Unix milliseconds, or 0 if unknown.
    pub clock_ms: u64,
}

impl Default for NodeMetadata {
    fn default() -> Self {
        Self {
            name: String::new(),
            zone: String::new(),
            region: String::new(),
            store: String::new(),
            store_shard: 0,
            store_urls: Vec::new(),
            store_draining: false,
            weight: 1,
            grpc: None,
            http: None,
            state: State::Starting,
            eligible: false,
            store_down: false,
            cannot_store: false,
            clock_wrong: false,
            start: 0,
            protocol: (0, 0),
            version: String::new(),
            load: Load::default(),
            clock_ms: 0,
        }
    }
}

/// The keys in the order of `key_values`. They double as the metric labels for malformed values. Gossip
/// requires each to start with an ASCII letter.
pub(super) const KEYS: [&str; 22] = [
    "name",
    "zone",
    "region",
    "store",
    "store_shard",
    "store_urls",
    "store_draining",
    "weight",
    "grpc",
    "http",
    "state",
    "eligible",
    "store_down",
    "cannot_store",
    "clock_wrong",
    "start",
    "protocol",
    "version",
    "load_agents",
    "load_wal_bytes",
    "load_store_lag_ms",
    "clock_ms",
];

impl NodeMetadata {
    /// The shard that it writes to.
    pub(crate) fn shard(&self) -> Shard {
        Shard { region: self.region.clone(), number: self.store_shard }
    }

    /// Whether the node has finished an orderly stop.
    pub(crate) fn has_stored_all(&self) -> bool {
        self.state == State::Drained && self.load.store_lag_ms == 0
    }

    /// The metadata that this node advertises. `grpc` and `http` are its listen addresses.
    pub(crate) fn from_config(
        cluster: &config::Cluster,
        node_id: u16,
        grpc: SocketAddr,
        http: SocketAddr,
    ) -> Self {
        let ip = cluster.advertise.unwrap_or(cluster.listen).ip();
        // For a wildcard listen address, advertise the gossip socket's IP.
        let advertised = |address: SocketAddr| {
            let ip = if address.ip().is_unspecified() { ip } else { address.ip() };
            Some(SocketAddr::new(ip, address.port()))
        };
        Self {
            name: cluster.display_name(node_id),
            zone: cluster.zone.clone(),
            region: cluster.region.clone(),
            weight: cluster.weight,
            grpc: advertised(grpc),
            http: advertised(http),
            protocol: (metaflow_wire::PROTOCOL_VERSION_OLDEST, metaflow_wire::PROTOCOL_VERSION),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ..Self::default()
        }
    }

    /// The key-value pairs in the order of [`KEYS`].
    pub(super) fn key_values(&self) -> Vec<(String, String)> {
        let Self {
            name,
            zone,
            region,
            store,
            store_shard,
            store_urls,
            store_draining,
            weight,
            grpc,
            http,
            state,
            eligible,
            store_down,
            cannot_store,
            clock_wrong,
            start,
            protocol: (oldest, newest),
            version,
            load: Load { agents, wal_bytes, store_lag_ms },
            clock_ms,
        } = self;
        let address = |address: &Option<SocketAddr>| address.map(|a| a.to_string()).unwrap_or_default();
        let values = [
            name.clone(),
            zone.clone(),
            region.clone(),
            store.clone(),
            store_shard.to_string(),
            store_urls.join(" "),
            store_draining.to_string(),
            weight.to_string(),
            address(grpc),
            address(http),
            state.name().to_owned(),
            eligible.to_string(),
            store_down.to_string(),
            cannot_store.to_string(),
            clock_wrong.to_string(),
            start.to_string(),
            format!("{oldest}-{newest}"),
            version.clone(),
            agents.to_string(),
            wal_bytes.to_string(),
            store_lag_ms.to_string(),
            clock_ms.to_string(),
        ];
        KEYS.iter().map(|key| (*key).to_owned()).zip(values).collect()
    }

    /// Parses key-value pairs, calling `malformed` with the key of each invalid value. Unknown keys come from
    /// newer nodes and are ignored.
    pub(super) fn parse<'a>(
        values: impl IntoIterator<Item = (&'a str, &'a str)>,
        mut malformed: impl FnMut(&'static str),
    ) -> Self {
        let mut metadata = Self::default();
        for (key, value) in values {
            let Some(key) = KEYS.iter().find(|known| **known == key) else { continue };
            if metadata.set_value(key, value).is_none() {
                malformed(key);
            }
        }
        metadata
    }

    fn set_value(&mut self, key: &str, value: &str) -> Option<()> {
        match key {
            "name" => self.name = label(value)?,
            "zone" => self.zone = label(value)?,
            "region" => self.region = label(value)?,
            "store" => self.store = label(value)?,
            "store_shard" => self.store_shard = value.parse().ok()?,
            "store_urls" => self.store_urls = value.split_whitespace().map(url).collect::<Option<_>>()?,
            "store_draining" => self.store_draining = value.parse().ok()?,
            "version" => self.version = label(value)?,
            "weight" => self.weight = value.parse().ok().filter(|weight| WEIGHTS.contains(weight))?,
            "grpc" => self.grpc = address(value)?,
            "http" => self.http = address(value)?,
            "state" => self.state = State::ALL.into_iter().find(|state| state.name() == value)?,
            "eligible" => self.eligible = value.parse().ok()?,
            "store_down" => self.store_down = value.parse().ok()?,
            "cannot_store" => self.cannot_store = value.parse().ok()?,
            "clock_wrong" => self.clock_wrong = value.parse().ok()?,
            "start" => self.start = value.parse().ok()?,
            "protocol" => {
                let (oldest, newest) = value.split_once('-')?;
                let range = (oldest.parse().ok()?, newest.parse().ok()?);
                self.protocol = Some(range).filter(|(oldest, newest)| oldest <= newest)?;
            }
            "load_agents" => self.load.agents = value.parse().ok()?,
            "load_wal_bytes" => self.load.wal_bytes = value.parse().ok()?,
            "load_store_lag_ms" => self.load.store_lag_ms = value.parse().ok()?,
            _ => self.clock_ms = value.parse().ok()?,
        }
        Some(())
    }
}

fn label(value: &str) -> Option<String> {
    is_label(value).then(|| value.to_owned())
}

fn url(value: &str) -> Option<String> {
    let is_plain = value.len() <= 300 && value.bytes().all(|byte| byte.is_ascii_graphic());
    (is_plain && value.parse::<reqwest::Url>().is_ok()).then(|| value.to_owned())
}

/// Parses an address. An empty string means that the node does not serve this protocol.
fn address(value: &str) -> Option<Option<SocketAddr>> {
    if value.is_empty() { Some(None) } else { value.parse().ok().map(Some) }
}

/// Parses a node ID from a gossip ID.
pub(super) fn node_id(text: &str) -> Option<u16> {
    // Accept only the canonical form, so that each node has exactly one gossip ID.
    text.parse().ok().filter(|id: &u16| NODE_IDS.contains(id) && id.to_string() == text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::LABEL_BYTES_MAX;

    fn metadata() -> NodeMetadata {
        NodeMetadata {
            name: "n7".to_owned(),
            zone: "fra-1".to_owned(),
            region: "eu".to_owned(),
            store: "9f1c".to_owned(),
            store_shard: 2,
            store_urls: vec!["https://a:1".to_owned(), "https://[::1]:2".to_owned()],
            store_draining: true,
            weight: 12,
            grpc: Some("10.0.0.7:20035".parse().unwrap()),
            http: Some("[fd00::7]:20416".parse().unwrap()),
            state: State::Draining,
            eligible: true,
            store_down: true,
            cannot_store: true,
            clock_wrong: true,
            start: 12,
            protocol: (1, 2),
            version: "0.2.0".to_owned(),
            load: Load { agents: 3, wal_bytes: 4, store_lag_ms: 5 },
            clock_ms: 1_700_000_000_123,
        }
    }

    fn parse(values: &[(&str, &str)]) -> (NodeMetadata, Vec<&'static str>) {
        let mut malformed = Vec::new();
        let metadata = NodeMetadata::parse(values.iter().copied(), |key| malformed.push(key));
        (metadata, malformed)
    }

    #[test]
    fn metadata_round_trips() {
        let written = metadata().key_values();
        let borrowed: Vec<(&str, &str)> = written.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        assert_eq!(parse(&borrowed), (metadata(), vec![]));
        let empty = NodeMetadata::default().key_values();
        let borrowed: Vec<(&str, &str)> = empty.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        assert_eq!(parse(&borrowed), (NodeMetadata::default(), vec![]));
    }

    #[test]
    fn malformed_values_are_reported_and_unknown_keys_ignored() {
        let long = "x".repeat(LABEL_BYTES_MAX + 1);
        let cases: [(&str, &str); 13] = [
            ("name", "a\nb"),
            ("zone", &long),
            ("region", "\u{202e}"),
            ("weight", "0"),
            ("weight", "17"),
            ("grpc", "example.com"),
            ("state", "Ready"),
            ("eligible", "yes"),
            ("start", "-1"),
            ("protocol", "2-1"),
            ("protocol", "1"),
            ("load_agents", "18446744073709551616"),
            ("clock_ms", ""),
        ];
        for (key, value) in cases {
            assert_eq!(parse(&[(key, value), ("zone", "z")]).1, [key], "{key} {value}");
        }
        let (metadata, malformed) = parse(&[("colour", "red"), ("\u{e9}", ""), ("weight", "7")]);
        assert_eq!((metadata.weight, malformed), (7, vec![]));
    }

    #[test]
    fn node_ids_must_be_canonical() {
        assert_eq!(node_id("17"), Some(17));
        for text in ["0", "1024", "017", "+17", " 17", "", "x", "99999"] {
            assert_eq!(node_id(text), None, "{text:?}");
        }
    }
}
