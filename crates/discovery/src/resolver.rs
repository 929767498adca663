//! Host name resolution: providers may report `db.example:5432`, but rows contain IP addresses.
//!
//! Names are resolved again every minute, because a managed database changes its address on failover. If a
//! lookup fails, the last known addresses are kept.

use std::{
    collections::{BTreeSet, HashMap},
    net::IpAddr,
    time::{Duration, Instant},
};

use futures::{StreamExt as _, stream};
use tokio::{net::lookup_host, time::timeout};

/// How often each name is resolved.
pub(super) const RESOLVE_INTERVAL: Duration = Duration::from_secs(60);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent lookups. Each one occupies a thread.
const MAX_CONCURRENT_LOOKUPS: usize = 16;
/// Maximum number of names per provider. The rest are not resolved.
const NAMES_MAX: usize = 10_000;

#[derive(Debug, Default)]
pub(super) struct HostNames {
    cached: HashMap<String, CachedLookup>,
}

#[derive(Debug)]
struct CachedLookup {
    looked_up: Instant,
    /// Sorted, so that a different order does not look like a change.
    addresses: Vec<IpAddr>,
}

impl HostNames {
    /// Resolves `names` and evicts all other cached names. Returns the names that have no address.
    pub(super) async fn look_up(&mut self, names: BTreeSet<String>) -> Vec<String> {
        self.cached.retain(|name, _| names.contains(name));
        let now = Instant::now();
        let is_due = |name: &String| {
            let cached = self.cached.get(name);
            cached.is_none_or(|cached| now.duration_since(cached.looked_up) >= RESOLVE_INTERVAL)
        };
        let due: Vec<String> = names.into_iter().take(NAMES_MAX).filter(is_due).collect();
        let mut answers = stream::iter(due).map(look_up).buffer_unordered(MAX_CONCURRENT_LOOKUPS);
        while let Some((name, addresses)) = answers.next().await {
            let cached =
                self.cached.entry(name).or_insert(CachedLookup { looked_up: now, addresses: Vec::new() });
            cached.looked_up = now;
            if !addresses.is_empty() {
                cached.addresses = addresses;
            }
        }
        let unknown = self.cached.iter().filter(|(_, cached)| cached.addresses.is_empty());
        let mut unknown: Vec<String> = unknown.map(|(name, _)| name.clone()).collect();
        unknown.sort_unstable();
        unknown
    }

    /// The most recently resolved addresses of `name`.
    pub(super) fn addresses(&self, name: &str) -> &[IpAddr] {
        self.cached.get(name).map_or(&[], |cached| &cached.addresses)
    }
}

async fn look_up(name: String) -> (String, Vec<IpAddr>) {
    let found = timeout(RESOLVE_TIMEOUT, lookup_host((name.as_str(), 0))).await;
    let mut addresses: Vec<IpAddr> =
        found.into_iter().flatten().flatten().map(|address| address.ip().to_canonical()).collect();
    addresses.sort_unstable();
    addresses.dedup();
    (name, addresses)
}

/// Whether a string is a valid host name, such as `db-1.example`. A mistyped IP address is not.
pub(super) fn is_host_name(text: &str) -> bool {
    let is_part = |part: &str| {
        !part.is_empty()
            && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
    };
    let text = text.strip_suffix('.').unwrap_or(text);
    // A numeric last label indicates an IP address.
    let last = text.rsplit('.').next().unwrap_or_default();
    text.len() <= 253 && text.split('.').all(is_part) && !last.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_and_mistyped_addresses_are_not_host_names() {
        for name in ["localhost", "db-1.example", "db.example.", "_a.b", "7.example", "5b1f0c"] {
            assert!(is_host_name(name), "{name}");
        }
        for text in ["", "10.0.0.300", "10.0.0.0/8", "a b", "a..b", "http://a", "fd00::1", "*"] {
            assert!(!is_host_name(text), "{text}");
        }
    }

    #[tokio::test]
    async fn unresolvable_name_is_reported() {
        let mut names = HostNames::default();
        let wanted = || ["localhost", "no-such-host.invalid"].map(str::to_owned).into();
        assert_eq!(names.look_up(wanted()).await, ["no-such-host.invalid"]);
        assert!(names.addresses("localhost").iter().all(IpAddr::is_loopback));
        assert!(!names.addresses("localhost").is_empty());
        assert_eq!(names.look_up(wanted()).await, ["no-such-host.invalid"]);
        assert!(names.look_up(BTreeSet::new()).await.is_empty() && names.addresses("localhost").is_empty());
    }
}
