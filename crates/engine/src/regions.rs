//! Shards, and the names under which the engine's configuration describes them to its clients.

use std::{fmt, str::FromStr};

/// The ClickHouse macros with a store's own shard, and with the other shards separated by spaces.
pub const SHARD_MACRO: &str = "metaflow_shard";
pub const PEERS_MACRO: &str = "metaflow_peers";
/// The named collection with the credentials for other shards, which keeps them out of statements.
pub(crate) const COLLECTION: &str = "shards";

/// A part of a region's store. The first one is named like the region, and the others `eu/1`, `eu/2` and so
/// on. Adding a shard therefore changes neither the name of another, nor which one is the first.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shard {
    pub region: String,
    pub number: u32,
}

impl Shard {
    /// The first shard has its region's rollups.
    pub fn is_first(&self) -> bool {
        self.number == 0
    }

    /// The host name by which every engine reaches it (`process::network`).
    pub(crate) fn host(&self) -> String {
        format!("{}.{}.shard", self.region, self.number)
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
        let (region, number) = name.split_once('/').unwrap_or((name, "0"));
        let is_word = |word: &str| {
            !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        };
        if !region.split('-').all(is_word) {
            return Err("a region's name consists of letters, digits and _, joined by single -");
        }
        let number = number.parse().map_err(|_| "expected the shard's number after the /, as in eu/1")?;
        Ok(Self { region: region.to_owned(), number })
    }
}

/// The leading arguments with which the table function `remote` reads these shards.
pub fn servers<'a>(shards: impl IntoIterator<Item = &'a Shard>) -> String {
    let hosts: Vec<_> = shards.into_iter().map(Shard::host).collect();
    format!("{COLLECTION}, addresses_expr = '{}'", hosts.join(","))
}
