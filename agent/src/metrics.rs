//! Counters of the agent process, as heartbeats report them and the status file shows them.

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

/// Most distinct reasons that are counted. Nodes can send reasons of their own, so a bound is needed.
const REASONS_MAX: usize = 64;

/// Reasons for lost rows or packets. The names are part of the status output.
pub mod reason {
    /// The spool reached its size limit, so the oldest batches were deleted.
    pub const SPOOL_FULL: &str = "spool_full";
    /// The disk could not be written to, and the memory for waiting batches was full.
    pub const DISK_FULL: &str = "disk_full";
    /// A record of the spool was damaged.
    pub const SPOOL_CORRUPT: &str = "spool_corrupt";
    /// The sealing thread fell behind the capture.
    pub const EMIT_BACKLOG: &str = "emit_backlog";
    /// The node refused a batch for good. The node's reason follows after a colon.
    pub const REJECTED: &str = "rejected";
    /// A batch exceeded the limits of the wire format.
    pub const BATCH_TOO_LARGE: &str = "batch_too_large";
    /// Packets that were ignored because the agent exceeded its resource limits or was switched off.
    pub const SHED_PACKETS: &str = "shed_packets";
    /// Connections that began while the agent exceeded its limits, and were not looked at in processes.
    pub const SHED_SOCKETS: &str = "shed_sockets";
    /// Packets that the kernel dropped before the agent read them.
    pub const KERNEL_DROPS: &str = "kernel_drops";
    /// Closed connections that the kernel could not report for lack of buffer space. Their last traffic is
    /// missing in their flows.
    pub const CONNECTION_ENDS: &str = "connection_ends";
    /// Records of the eBPF programs that were lost because their ring was full.
    pub const EVENT_DROPS: &str = "event_drops";
    /// Long transfers of which only the ends were copied, because the agent did not keep up.
    pub const SHORTENED_TRANSFERS: &str = "shortened_transfers";
    /// Socket transfers whose bytes could not be read (sendfile, io_uring).
    pub const UNSEEN_TRANSFERS: &str = "unseen_transfers";
    /// TLS connections whose plain text was not seen, because the program has no known TLS library or no
    /// symbols to probe.
    pub const UNSEEN_TLS: &str = "unseen_tls";
    /// Go programs that could not be probed: built with Go before 1.17, with an unknown version, or without
    /// debug information.
    pub const UNSEEN_GO: &str = "unseen_go_programs";
    /// Operations submitted to io_uring on kernels that do not tell which of them are transfers.
    pub const IO_URING_SUBMISSIONS: &str = "io_uring_submissions";
    /// Stack samples, file events and process events that were lost, because the kernel had no room for them
    /// or they exceeded what the agent keeps.
    pub const HOST_EVENT_DROPS: &str = "host_event_drops";
    /// Requests beyond `guard.request_rows_max`. Metrics count them, but the log has no row.
    pub const REQUEST_ROWS: &str = "request_rows";
    /// Events of sockets beyond `ebpf.sockets_max`.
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

    /// The same with what nodes have added to the reason after a colon.
    fn of(&self, reason: &str) -> u64 {
        let is_meant = |name: &str| name.split(':').next() == Some(reason);
        self.0.iter().filter(|(name, _)| is_meant(name)).map(|(_, rows)| rows).sum()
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

/// What was seen and could not be read, or was left out as the settings say: by protocol, reason and program.
/// Unlike what [`Losses`] counts, it never was a row.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Unread(BTreeMap<(Cow<'static, str>, Cow<'static, str>, String), u64>);

/// Most entries. Each protocol has a few reasons, and each program with unread TLS has one entry.
const UNREAD_MAX: usize = 256;

/// Reasons for what is not read.
pub mod unread {
    /// A request whose response was not seen, although nothing says that there was none.
    pub const NO_RESPONSE: &str = "request without response";
    pub const NO_REQUEST: &str = "response without request";
    /// A parser lost its place, since bytes were missing or made no sense. What follows was read again.
    pub const LOST_PLACE: &str = "gap in a connection";
    /// More requests were open on a connection than are followed, so some have no response.
    pub const EXCESS_REQUESTS: &str = "too many open requests on a connection";
    /// A connection or a pair of ports whose protocol is not known.
    pub const UNKNOWN_PROTOCOL: &str = "connection with an unknown protocol";
    pub const UNREADABLE_TLS: &str = "connection of a program whose TLS cannot be read";
    pub const INDIRECT: &str = "transfer through io_uring or splice";
    pub const EXCLUDED_PORTS: &str = "server at a port of capture.excluded_ports";
    pub const EXCLUDED_PROCESSES: &str = "process left out by ebpf.excluded_processes";
    /// The kernel cannot tell what busy servers within the host send, and their packets are not captured.
    pub const NO_COUNTERS: &str = "second of a busy local server without tcp_diag";
    /// A process blocked a read of its files, or its user had used up their share of the agent's time.
    pub const BLOCKED_READS: &str = "read from a process that blocks the agent";
}

impl Unread {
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
        if self.0.len() >= UNREAD_MAX && !self.0.contains_key(&key) {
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

/// As text: `HTTP: response without request`.
impl Serialize for Unread {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let named =
            self.to_wire().into_iter().map(|unread| (metaflow_wire::unread_name(&unread), unread.count));
        serializer.collect_map(named)
    }
}

/// What a source of names has told since the agent's start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct SourceStatus {
    /// Resources that it has now.
    pub resources: u64,
    /// News of resources: that they are new, have changed or ended.
    pub told: u64,
    /// Why it failed last; empty if it never did.
    pub last_error: String,
    #[serde(skip)]
    failed_at: Option<Instant>,
}

/// Counters that several threads add to.
#[derive(Debug, Default)]
pub struct Metrics {
    pub packets: AtomicU64,
    pub bytes: AtomicU64,
    /// Frames that are not TCP or UDP packets.
    pub skipped: AtomicU64,
    pub kernel_drops: AtomicU64,
    /// Records of the eBPF programs.
    pub events: AtomicU64,
    /// Datagrams of Unix sockets, which are counted but not read.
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
    /// How much the guard reduces the load, 0 to 3.
    pub shedding: AtomicU32,
    rows: Mutex<BTreeMap<&'static str, u64>>,
    losses: Mutex<Losses>,
    unread: Mutex<Unread>,
    /// By name of the source.
    sources: Mutex<BTreeMap<String, SourceStatus>>,
    /// What was lost within the last minute, and what helps; empty: nothing.
    losing: Mutex<&'static str>,
    /// The last error, and whether it must still be reported to the node.
    last_error: Mutex<(String, bool)>,
}

/// Longest error text that is sent to nodes.
const ERROR_BYTES_MAX: usize = 200;
/// Every source that fails is asked again within this time.
const SOURCE_FAILS_FOR: Duration = Duration::from_secs(120);

impl Metrics {
    /// Remembers the last error, for operators who look at the agent from a node.
    pub fn fail(&self, error: &str) {
        let end = (0..=ERROR_BYTES_MAX.min(error.len())).rev().find(|end| error.is_char_boundary(*end));
        let text = error[..end.unwrap_or(0)].to_owned();
        *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = (text, true);
    }

    /// The last error if the node does not know it yet; otherwise empty.
    pub fn error_to_tell(&self) -> String {
        let mut error = self.last_error.lock().unwrap_or_else(PoisonError::into_inner);
        if std::mem::take(&mut error.1) { error.0.clone() } else { String::new() }
    }

    /// Makes the last error go out again, because the agent is with another node.
    pub fn tell_error_again(&self) {
        self.last_error.lock().unwrap_or_else(PoisonError::into_inner).1 = true;
    }

    pub(crate) fn set_losing(&self, words: &'static str) {
        *self.losing.lock().unwrap_or_else(PoisonError::into_inner) = words;
    }

    /// What was lost within the last minute, and what helps; empty: nothing.
    pub fn losing(&self) -> &'static str {
        *self.losing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn add(counter: &AtomicU64, value: u64) {
        counter.fetch_add(value, Ordering::Relaxed);
    }

    pub fn lose(&self, reason: &str, rows: u64) {
        self.losses.lock().unwrap_or_else(PoisonError::into_inner).add(reason, rows);
    }

    /// Adds to what was not read. An empty table costs nothing.
    pub fn leave_unread(&self, unread: Unread) {
        if !unread.0.is_empty() {
            self.unread.lock().unwrap_or_else(PoisonError::into_inner).merge(unread);
        }
    }

    pub fn unread(&self) -> Unread {
        self.unread.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn source_told(&self, source: &str, resources: u64, told: u64) {
        let mut sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner);
        let status = sources.entry(source.to_owned()).or_default();
        status.resources = resources;
        status.told += told;
    }

    /// Remembers why a source failed. Answers whether this error is another one than before.
    pub fn source_failed(&self, source: &str, error: &str) -> bool {
        self.fail(&format!("{source}: {error}"));
        let mut sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner);
        let status = sources.entry(source.to_owned()).or_default();
        status.failed_at = Some(Instant::now());
        let is_new = status.last_error != error;
        error.clone_into(&mut status.last_error);
        is_new
    }

    /// Notes that a source works again.
    pub fn source_works(&self, source: &str) {
        let mut sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(status) = sources.get_mut(source) {
            status.failed_at = None;
        }
    }

    /// What could not be asked at first is known by its real name from now on.
    pub fn source_found(&self, setting: &str) {
        self.sources.lock().unwrap_or_else(PoisonError::into_inner).remove(setting);
    }

    /// Sources that fail now, and why.
    pub fn failing_sources(&self) -> HashMap<String, String> {
        let sources = self.sources.lock().unwrap_or_else(PoisonError::into_inner);
        let fails =
            |status: &SourceStatus| status.failed_at.is_some_and(|at| at.elapsed() < SOURCE_FAILS_FOR);
        let failing = sources.iter().filter(|(_, status)| fails(status));
        failing.map(|(source, status)| (source.clone(), status.last_error.clone())).collect()
    }

    pub fn sources(&self) -> BTreeMap<String, SourceStatus> {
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
