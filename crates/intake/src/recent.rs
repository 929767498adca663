//! Remembers what was stored last, so that a retry does not store it again.

use foldhash::HashSet;

/// Keys in each of two generations (18 MB each). A span has one for each table that it is added to.
const RECENT_MAX: usize = 900_000;

#[derive(Debug, Default)]
pub(crate) struct RecentKeys {
    current: HashSet<u64>,
    previous: HashSet<u64>,
}

impl RecentKeys {
    pub(crate) fn extend(&mut self, keys: Vec<u64>) {
        for key in keys {
            if self.current.len() >= RECENT_MAX {
                self.previous = std::mem::take(&mut self.current);
            }
            self.current.insert(key);
        }
    }

    pub(crate) fn contains(&self, key: u64) -> bool {
        self.current.contains(&key) || self.previous.contains(&key)
    }
}
