//! Counters for traffic that produced no request records, so that operators can see what is missing and why.

use std::{borrow::Cow, collections::BTreeMap};

/// Traffic that was observed but could not be parsed or was excluded by configuration, by protocol, reason
/// and program. It never became rows, so it does not count as lost.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnparsedTraffic(BTreeMap<(Cow<'static, str>, Cow<'static, str>, String), u64>);

/// Maximum number of entries. Each protocol has a few reasons, and each program with unreadable TLS has one
/// entry.
const UNPARSED_ENTRIES_MAX: usize = 256;

/// Reasons for unparsed traffic.
pub mod unread {
    /// A request whose response was not captured, with no evidence that none was sent.
    pub const NO_RESPONSE: &str = "request without response";
    pub const NO_REQUEST: &str = "response without request";
    /// A parser lost sync because bytes were missing or malformed. Parsing resumed afterward.
    pub const LOST_SYNC: &str = "gap in a connection";
    /// A connection had more pending requests than are tracked, so some have no response.
    pub const EXCESS_REQUESTS: &str = "too many open requests on a connection";
    /// A connection or port pair with an unrecognized protocol.
    pub const UNKNOWN_PROTOCOL: &str = "connection with an unknown protocol";
    pub const UNREADABLE_TLS: &str = "connection of a program whose TLS cannot be read";
    /// A TLS library's read or write for which there is no evidence of the connection.
    pub const UNATTRIBUTED_TLS: &str = "TLS plaintext whose connection is unknown";
    pub const INDIRECT: &str = "transfer through io_uring or splice";
    pub const UNREADABLE_PAYLOAD: &str = "transfer whose payload cannot be read";
    /// The kernel does not expose which submissions are transfers.
    pub const URING_SUBMISSIONS: &str = "io_uring submission that may be a transfer";
    /// Built with Go before 1.17, or with an unknown version and without debug information.
    pub const UNPROBED_GO: &str = "Go program that cannot be probed";
    /// It counts in profiles, but may lack callers.
    pub const SHALLOW_STACKS: &str = "stack sample unwound only by frame pointers";
    /// It counts in the metrics, but its interval has so many rows that it lacks its endpoint or more.
    pub const MERGED_METRICS: &str = "metric update beyond the cardinality limit";
    pub const EXCLUDED_PORTS: &str = "server at a port of capture.excluded_ports";
    pub const EXCLUDED_PROCESSES: &str = "process left out by ebpf.excluded_processes";
    /// The kernel cannot report the traffic of busy host-local servers, and their packets are not captured.
    pub const NO_COUNTERS: &str = "second of a busy local server without tcp_diag";
    /// A process blocked a read of its files, or its user had exhausted their time budget.
    pub const BLOCKED_READS: &str = "read from a process that blocks the agent";
    /// The bodies of too many pending requests were already held for plugins.
    pub const NOT_ENRICHED: &str = "request that plugins had no memory for";
}

impl UnparsedTraffic {
    pub fn add(
        &mut self,
        protocol: impl Into<Cow<'static, str>>,
        reason: impl Into<Cow<'static, str>>,
        program: &str,
        count: u64,
    ) {
        if count == 0 {
            return;
        }
        let mut key = (protocol.into(), reason.into(), program.to_owned());
        if self.0.len() >= UNPARSED_ENTRIES_MAX && !self.0.contains_key(&key) {
            key = ("".into(), "other".into(), String::new());
        }
        *self.0.entry(key).or_default() += count;
    }

    pub fn get(&self, protocol: &str, reason: &str) -> u64 {
        let entries = self.0.iter().filter(|((one, other, _), _)| one == protocol && other == reason);
        entries.map(|(_, count)| count).sum()
    }

    pub fn merge(&mut self, other: Self) {
        for ((protocol, reason, program), count) in other.0 {
            self.add(protocol, reason, &program, count);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The protocol, reason, program and count of each entry.
    pub fn entries(&self) -> impl Iterator<Item = (&str, &str, &str, u64)> {
        self.0.iter().map(|((protocol, reason, program), count)| (&**protocol, &**reason, &**program, *count))
    }
}
