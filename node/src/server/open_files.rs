//! The open file limit. A node needs one file descriptor per connection, plus a reserve for everything else.
//!
//! Most systems set a low soft limit for compatibility with old programs, so the node raises it.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors reserved for everything but agent connections: the local database, HTTP, gossip, other
/// nodes and ClickHouse.
const RESERVED_FILES: u64 = 1_024;
/// Agent connections allowed even if the limit is very low, so that operators see refused connections rather
/// than a node with no agents.
const AGENTS_MIN: usize = 64;

/// Raises the limit as far as possible and returns it. `None` means unlimited.
pub(crate) fn raise_limit() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile);
    match setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum }) {
        Ok(()) => limit.maximum,
        Err(error) => {
            tracing::warn!(%error, "failed to raise the open file limit");
            limit.current
        }
    }
}

/// The agent connection limit: the configured value, capped by the open file limit.
pub(crate) fn connections(wanted: usize, limit: Option<u64>) -> usize {
    let files = limit.map_or(u64::MAX, |limit| limit.saturating_sub(RESERVED_FILES));
    let possible = usize::try_from(files).unwrap_or(usize::MAX).max(AGENTS_MIN);
    if possible < wanted {
        tracing::info!(
            wanted,
            possible,
            limit,
            "grpc.connections_max is too high for the open file limit: raise LimitNOFILE in the systemd \
             unit, or ulimit -Hn"
        );
    }
    wanted.min(possible)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_files_for_everything_else() {
        assert_eq!(connections(4_096, None), 4_096);
        assert_eq!(connections(4_096, Some(20_000)), 4_096);
        assert_eq!(connections(65_536, Some(20_000)), 18_976);
        assert_eq!(connections(4_096, Some(512)), 64);
    }

    #[test]
    fn soft_limit_is_raised_to_hard_limit() {
        let raised = raise_limit();
        assert_eq!(getrlimit(Resource::Nofile).current, raised);
        assert_eq!(getrlimit(Resource::Nofile).maximum, raised);
    }
}
