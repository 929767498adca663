//! Stores each distinct string and address in a batch once; rows refer to them by index.

use std::{collections::hash_map::Entry, net::IpAddr};

use rustc_hash::FxHashMap;

/// Size of the cache of recent strings, which avoids hashing because consecutive rows mostly repeat them.
/// Must be a power of two.
const RECENT: usize = 64;

/// The deduplicated strings and addresses of one batch.
#[derive(Debug)]
pub struct Pool {
    strings: Vec<String>,
    string_indexes: FxHashMap<String, u32>,
    /// Indexes of recently used strings, by [`recent_slot`].
    recent: [u32; RECENT],
    addresses: Vec<Vec<u8>>,
    address_indexes: FxHashMap<IpAddr, u32>,
    /// Bytes of addresses, plus strings counted once per use.
    bytes: usize,
    /// Bytes of already stored strings, counted once per additional use.
    shared_bytes: usize,
}

impl Default for Pool {
    fn default() -> Self {
        Self {
            // In the wire format, index 0 is the empty string.
            strings: vec![String::new()],
            string_indexes: FxHashMap::default(),
            recent: [0; RECENT],
            // Likewise, rows without an address get the unspecified one.
            addresses: vec![vec![0; 16]],
            address_indexes: FxHashMap::default(),
            bytes: 0,
            shared_bytes: 0,
        }
    }
}

impl Pool {
    #[inline]
    pub(super) fn text(&mut self, text: &str) -> u32 {
        if text.is_empty() {
            return 0;
        }
        let slot = recent_slot(text);
        let recent = self.recent[slot];
        // ClickHouse stores the string in every row, so each use counts.
        self.bytes += text.len();
        if self.strings.get(recent as usize).is_some_and(|known| known == text) {
            self.shared_bytes += text.len();
            return recent;
        }
        let index = self.intern(text);
        self.recent[slot] = index;
        index
    }

    #[inline]
    fn intern(&mut self, text: &str) -> u32 {
        if let Some(index) = self.string_indexes.get(text) {
            self.shared_bytes += text.len();
            return *index;
        }
        // Batches are cut long before 2^32 strings.
        let index = u32::try_from(self.strings.len()).unwrap_or(0);
        self.bytes += 4;
        self.strings.push(text.to_owned());
        self.string_indexes.insert(text.to_owned(), index);
        index
    }

    #[inline]
    pub(super) fn address(&mut self, address: IpAddr) -> u32 {
        match self.address_indexes.entry(address.to_canonical()) {
            Entry::Occupied(entry) => *entry.get(),
            Entry::Vacant(entry) => {
                let octets = match *entry.key() {
                    IpAddr::V4(address) => address.octets().to_vec(),
                    IpAddr::V6(address) => address.octets().to_vec(),
                };
                self.bytes += octets.len() + 2;
                self.addresses.push(octets);
                *entry.insert(u32::try_from(self.addresses.len() - 1).unwrap_or(0))
            }
        }
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    #[inline]
    pub(super) fn shared_bytes(&self) -> usize {
        self.shared_bytes
    }

    pub(super) fn into_tables(self) -> (Vec<String>, Vec<Vec<u8>>) {
        (self.strings, self.addresses)
    }
}

/// A cheap hash of the string's length and three of its bytes.
#[inline]
fn recent_slot(text: &str) -> usize {
    let byte = |at: usize| text.as_bytes().get(at).map_or(0, |byte| usize::from(*byte));
    let last = byte(text.len().saturating_sub(1));
    (text.len() ^ (byte(0) << 1) ^ (byte(text.len() / 2) << 2) ^ (last << 3)) % RECENT
}
