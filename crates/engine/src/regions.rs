//! Shards, and the names by which one store server's engine refers to the others.

use std::{fmt, net::Ipv4Addr, str::FromStr};

use ring::digest::{SHA256, digest};

/// The ClickHouse macro with the URL that identifies a server, however a node reaches it.
pub const URL_MACRO: &str = "metaflow_url";
/// The macro that is defined where statements must name other servers by [`host`].
pub const RELAY_MACRO: &str = "metaflow_relay";
/// The named collection with the credentials for other servers, which keeps them out of statements.
pub(crate) const COLLECTION: &str = "shards";

/// Loopback addresses that ClickHouse does not take for its own: 127.128.0.0/9.
const PLACEHOLDERS: u32 = 0x7f80_0000;
const PLACEHOLDER_MASK: u32 = 0x007f_ffff;

/// A part of a region's store. The first one is named like the region, and the others `eu/1`, `eu/2` and so
/// on. Adding a shard therefore changes neither the name of another, nor which one is the first.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct Shard {
    pub region: String,
    pub number: u32,
}

impl Shard {
    /// The first shard has its region's rollups.
    pub fn is_first(&self) -> bool {
        self.number == 0
    }
}

impl fmt::Display for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_first() { f.write_str(&self.region) } else { write!(f, "{}/{}", self.region, self.number) }
    }
}

impl FromStr for Shard {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let (region, number) = name.rsplit_once('/').unwrap_or((name, "0"));
        let number = number.parse().map_err(|_| "expected the shard's number after the /, as in eu/1")?;
        Ok(Self { region: region.to_owned(), number })
    }
}

/// The address at which every engine reaches the server with this URL, through its own relay.
pub fn placeholder(url: &str) -> Ipv4Addr {
    let hash = digest(&SHA256, url.as_bytes());
    let bits = hash.as_ref().first_chunk().map_or(0, |bytes| u32::from_be_bytes(*bytes));
    // The last address is the broadcast address.
    Ipv4Addr::from_bits(PLACEHOLDERS | (bits % PLACEHOLDER_MASK))
}

pub(crate) fn is_placeholder(address: Ipv4Addr) -> bool {
    address.to_bits() & !PLACEHOLDER_MASK == PLACEHOLDERS
}

/// The host name of a [`placeholder`]. Engines send each other parts of statements, so it is the same in all
/// of them, but the server's own engine resolves it to itself (`process::network`).
pub fn host(url: &str) -> String {
    format!("s{:08x}.store", placeholder(url).to_bits())
}

/// The placeholder that a [`host`] stands for.
pub(crate) fn resolve(host: &str) -> Option<Ipv4Addr> {
    let bits = u32::from_str_radix(host.strip_prefix('s')?.strip_suffix(".store")?, 16).ok()?;
    Some(Ipv4Addr::from_bits(bits)).filter(|address| is_placeholder(*address))
}

/// The leading arguments with which the table function `remote` reads these hosts.
pub fn servers(hosts: impl IntoIterator<Item = String>) -> String {
    format!("{COLLECTION}, addresses_expr = '{}'", Vec::from_iter(hosts).join(","))
}
