//! The agent's own counters, reported in heartbeats and in the status file.

mod recent_losses;

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashMap},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use metaflow_wire::Loss;
use serde::Serialize;

pub(crate) use self::recent_losses::RecentLosses;

/// Cardinality limit for loss reasons, needed because nodes can send their own.
const REASONS_MAX: usize = 64;

/// Reasons for lost rows or packets. The names are part of the status output.
pub mod reason {
    /// The spool reached its size limit, so the oldest batches were deleted.
    pub const SPOOL_FULL: &str = "spool_full";
    /// The disk was not writable and the in-memory batch buffer was full.
    pub const DISK_FULL: &str = "disk_full";
    /// A spool record was corrupt.
    pub const SPOOL_CORRUPT: &str = "spool_corrupt";
    /// The encoder thread fell behind the capture.
    pub const EMIT_BACKLOG: &str = "emit_backlog";
    /// The node permanently rejected a batch. The node's reason is appended after a colon.
    pub const REJECTED: &str = "rejected";
    /// A batch exceeded the limits of the wire format.
    pub const BATCH_TOO_LARGE: &str = "batch_too_large";
    /// Packets ignored because the agent exceeded its resource limits or was disabled.
    pub const SHED_PACKETS: &str = "shed_packets";
    /// Connections not observed in processes because they were opened while the agent exceeded its limits.
    pub const SHED_SOCKETS: &str = "shed_sockets";
    /// Packets that the kernel dropped before the agent read them.
    pub const KERNEL_DROPS: &str = "kernel_drops";
    /// Closed connections that the kernel could not report for lack of buffer space. Their final traffic is
    /// missing from their flows.
    pub const CONNECTION_ENDS: &str = "connection_ends";
    /// eBPF records lost because the ring buffer was full.
    pub const EVENT_DROPS: &str = "event_drops";
    /// Long transfers of which only the start and end were copied, because the agent could not keep up.
    pub const SHORTENED_TRANSFERS: &str = "shortened_transfers";
    /// Socket transfers whose bytes could not be read (sendfile, io_uring).
    pub const UNSEEN_TRANSFERS: &str = "unseen_transfers";
    /// TLS connections whose plaintext was not captured, because the program has no supported TLS library or
    /// no symbols to probe.
    pub const UNSEEN_TLS: &str = "unseen_tls";
    /// Go programs that could not be probed: built with Go before 1.17, with an unknown version, or without
    /// debug information.
    pub const UNSEEN_GO: &str = "unseen_go_programs";
    /// io_uring submissions on kernels that do not expose which of them are transfers.
    pub const IO_URING_SUBMISSIONS: &str = "io_uring_submissions";
    /// Stack samples, file events and process events lost because the kernel's buffer was full or they
    /// exceeded the agent's limits.
    pub const HOST_EVENT_DROPS: &str = "host_event_drops";
    /// Requests beyond `limits.request_rows_max`. They count in metrics but get no row in the request log.
    pub const REQUEST_ROWS: &str = "request_rows";
    /// Events from sockets beyond `ebpf.sockets_max`.
    pub const EXCESS_SOCKETS: &str = "excess_sockets";
    /// Connections and files that were given up because their parser panicked.
    pub const PARSER_PANICS: &str = "parser_panics";
}

/// Losses by reason.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Losses(BTreeMap<String, u64>);

impl Losses {
    pub fn add(&mut self, reason: &str, rows: u64) {
        if rows == 0 {
            return;
        }
        if let Some(sum) = self.0.get_mut(reason) {
            *sum += rows;
        } else if self.0.len() < REASONS_MAX {
            self.0.insert(reason.to_owned(), rows);
        } else {
            *self.0.entry("other".to_owned()).or_default() += rows;
        }
    }

    pub fn get(&self, reason: &str) -> u64 {
        self.0.get(reason).copied().unwrap_or(0)
    }

    /// Like `get`, but includes reasons to which a node appended details after a colon.
    fn get_with_details(&self, reason: &str) -> u64 {
        let matches_reason = |name: &str| name.split(':').next() == Some(reason);
        self.0.iter().filter(|(name, _)| matches_reason(name)).map(|(_, rows)| rows).sum()
    }

    pub fn merge(&mut self, other: &Self) {
        for (reason, rows) in &other.0 {
            self.add(reason, *rows);
        }
    }

    pub fn total(&self) -> u64 {
        self.0.values().sum()
    }

    pub fn to_wire(&self) -> Vec<Loss> {
        self.0.iter().map(|(reason, rows)| Loss { reason: reason.clone(), rows: *rows }).collect()
    }
}

/// Traffic that was observed but could not be parsed or was excluded by configuration, by protocol, reason
/// and program. Unlike [`Losses`], it never became rows.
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
    pub const INDIRECT: &str = "transfer through io_uring or splice";
    pub const EXCLUDED_PORTS: &str = "server at a port of capture.excluded_ports";
    pub const EXCLUDED_PROCESSES: &str = "process left out by ebpf.excluded_processes";
    /// The kernel cannot report the traffic of busy host-local servers, and their packets are not captured.
    pub const NO_COUNTERS: &str = "second of a busy local server without tcp_diag";
    /// A process blocked a read of its files, or its user had used up their share of the agent's time.
    pub const BLOCKED_READS: &str = "read from a process that blocks the agent";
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

    pub fn to_wire(&self) -> Vec<metaflow_wire::Unread> {
        let entries = self.0.iter().map(|((protocol, reason, program), count)| metaflow_wire::Unread {
            protocol: protocol.to_string(),
            reason: reason.to_string(),
            program: program.clone(),
            count: *count,
        });
        entries.collect()
    }
}

/// Serializes keys as strings such as `HTTP: response without request`.
impl Serialize for UnparsedTraffic {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let named = self
            .to_wire()
            .into_iter()
            .map(|unread| (metaflow_wire::describe_unparsed(&unread), unread.count));
        serializer.collect_map(named)
    }
}

/// Status of a discovery provider since the agent started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct DiscoveryProviderStatus {
    /// Current number of resources.
    pub resources: u64,
    /// Number of resource updates: additions, changes and deletions.
    pub told: u64,
    /// The last error, or empty if it has never failed.
    pub last_error: String,
    #[serde(skip)]
    failed_at: Option<Instant>,
}

/// Counters shared between threads.
#[derive(Debug, Default)]
pub struct Metrics {
    pub packets: AtomicU64,
    pub bytes: AtomicU64,
    /// Frames that are not TCP or UDP packets.
    pub skipped: AtomicU64,
    pub kernel_drops: AtomicU64,
    /// Records from the eBPF programs.
    pub events: AtomicU64,
    /// Unix socket datagrams, which are counted but not parsed.
    pub unix_datagrams: AtomicU64,
    pub shed_packets: AtomicU64,
    pub flows: AtomicU64,
    pub sessions: AtomicU64,
    pub batches_sealed: AtomicU64,
    pub memory_bytes: AtomicU64,
    /// CPU usage in percent of one CPU.
    pub cpu_percent: AtomicU32,
    /// CPU time of the eBPF programs, in percent of one CPU.
    pub ebpf_percent: AtomicU32,
    /// Load shedding level, 0 to 3.
    pub shedding: AtomicU32,
    rows: Mutex<BTreeMap<&'static str, u64>>,
    losses: Mutex<Losses>,
    unread: Mutex<UnparsedTraffic>,
    /// Keyed by discovery provider name.
    sources: Mutex<BTreeMap<String, DiscoveryProviderStatus>>,
    /// Describes data lost in the last minute and the remedy; empty if nothing was lost.
    recent_loss: Mutex<&'static str>,
    /// The last error, and whether it has yet to be reported to the node.
    last_error: Mutex<(String, bool)>,
}

/// Maximum length of an error message sent to nodes.
const ERROR_BYTES_MAX: usize = 200;
/// A failing discovery provider is always retried within this time.
const PROVIDER_FAILURE_TTL: Duration = Duration::from_secs(120);

impl Metrics {
    /// Records the last error, so that operators can see it from a node.
    pub fn record_error(&self, error: &str) {
        let end = (0..=ERROR_BYTES_MAX.min(error.len())).rev().find(|end| error.is_char_boundary(*end));
        let text = error[..end.unwrap_or(0)].to_owned();
        *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = (text, true);
    }

    /// Returns the last error if it has not been reported to the node yet; otherwise an empty string.
    pub fn take_unreported_error(&self) -> String {
        let mut error = self.last_error.lock().unwrap_or_else(PoisonError::into_inner);
        if std::mem::take(&mut error.1) { error.0.clone() } else { String::new() }
    }

    /// Marks the last error as unreported after the agent switches nodes.
    pub fn resend_last_error(&self) {
        self.last_error.lock().unwrap_or_else(PoisonError::into_inner).1 = true;
    }

    pub(crate) fn set_recent_loss(&self, message: &'static str) {
        *self.recent_loss.lock().unwrap_or_else(PoisonError::into_inner) = message;
    }

    /// Describes data lost in the last minute and the remedy; empty if nothing was lost.
    pub fn recent_loss(&self) -> &'static str {
        *self.recent_loss.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add(counter: &AtomicU64, value: u64) {
        counter.fetch_add(value, Ordering::Relaxed);
    }

    pub fn record_loss(&self, reason: &str, rows: u64) {
        self.losses.lock().unwrap_or_else(PoisonError::into_inner).add(reason, rows);
    }

    /// Adds to the unparsed traffic counters. Free if `unread` is empty.
    pub fn record_unparsed(&self, unread: UnparsedTraffic) {
        if !unread.0.is_empty() {
            self.unread.lock().unwrap_or_else(PoisonError::into_inner).merge(unread);
        }
    }

    pub fn unread(&self) -> UnparsedTraffic {
        self.unread.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn record_provider_updates(&self, source: &str, resources: u64, told: u64) {
        let mut sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner);
        let status = sources.entry(source.to_owned()).or_default();
        status.resources = resources;
        status.told += told;
    }

    /// Records a discovery provider's error. Returns whether it differs from the previous one.
    pub fn record_provider_error(&self, source: &str, error: &str) -> bool {
        self.record_error(&format!("{source}: {error}"));
        let mut sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner);
        let status = sources.entry(source.to_owned()).or_default();
        status.failed_at = Some(Instant::now());
        let is_new = status.last_error != error;
        error.clone_into(&mut status.last_error);
        is_new
    }

    /// Records that a discovery provider has recovered.
    pub fn record_provider_recovery(&self, source: &str) {
        let mut sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(status) = sources.get_mut(source) {
            status.failed_at = None;
        }
    }

    /// Removes the placeholder entry of a provider that was unreachable at first and is now tracked under its
    /// real name.
    pub fn remove_provider_placeholder(&self, setting: &str) {
        self.sources.lock().unwrap_or_else(PoisonError::into_inner).remove(setting);
    }

    /// Returns the currently failing discovery providers and their errors.
    pub fn failing_providers(&self) -> HashMap<String, String> {
        let sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner);
        let fails = |status: &DiscoveryProviderStatus| {
            status.failed_at.is_some_and(|at| at.elapsed() < PROVIDER_FAILURE_TTL)
        };
        let failing = sources.iter().filter(|(_, status)| fails(status));
        failing.map(|(source, status)| (source.clone(), status.last_error.clone())).collect()
    }

    pub fn sources(&self) -> BTreeMap<String, DiscoveryProviderStatus> {
        self.sources.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn add_rows(&self, table: &'static str, rows: u64) {
        *self.rows.lock().unwrap_or_else(PoisonError::into_inner).entry(table).or_default() += rows;
    }

    pub fn losses(&self) -> Losses {
        self.losses.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn rows(&self) -> BTreeMap<&'static str, u64> {
        self.rows.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
