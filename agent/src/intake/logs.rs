//! Collects the host's logs. Each input has a thread, which waits while the [`Sink`] takes nothing.
//!
//! `files` and `journal` have a `saved` position, which advances together with the spool, so a crash neither
//! repeats nor loses records.

mod files;
mod journal;
mod saved;
mod syslog;

use std::{
    net::Ipv4Addr,
    sync::Arc,
    thread::JoinHandle,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use metaflow_intake_formats::{Batch, Group, Protocol, SenderKind, Signal, host::Host};
use metaflow_intake_server::Refusal;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::sink::{Provenance, Sink};
use super::timestamps::SenderClock;
use crate::config::Config;
use crate::delivery::spool::Fingerprint;
use crate::host::inventory::{Identity, Snapshot, boot_id};
use crate::metrics::reason;
use crate::{clock, watchdog};
use saved::Saved;

/// Pause when there is nothing to read, or nowhere to store it.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// What a record counts as besides its body, toward the rate limit and the size of a batch.
const RECORD_BYTES: usize = 128;
/// A batch is stored once it is this large.
const BATCH_BYTES: usize = 1 << 20;
/// Start times are rounded.
const START_TOLERANCE_SECONDS: i64 = 2;

/// What all inputs share.
struct Context {
    sink: Arc<Sink>,
    inventory: watch::Receiver<Arc<Snapshot>>,
    host_name: String,
    boot_id: String,
    bytes_per_second_max: u64,
    stop: CancellationToken,
}

/// Starts the inputs that are enabled. Their threads end soon after `stop`.
pub(crate) fn collect(
    config: &Config,
    sink: &Arc<Sink>,
    inventory: watch::Receiver<Arc<Snapshot>>,
    stop: &CancellationToken,
) -> anyhow::Result<Vec<JoinHandle<()>>> {
    let (logs, mut threads) = (&config.logs, Vec::new());
    let (sink, host_name, stop) = (Arc::clone(sink), Identity::read().hostname, stop.clone());
    let context = Arc::new(Context {
        sink,
        inventory,
        host_name,
        boot_id: boot_id().replace('-', ""),
        bytes_per_second_max: logs.rate_max.0,
        stop,
    });
    let mut spawn = |name: &'static str, run: Box<dyn FnOnce(&Context) + Send>| {
        let context = Arc::clone(&context);
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            let _watched = watchdog::watch(name);
            run(&context);
        });
        thread
            .map(|thread| threads.push(thread))
            .with_context(|| format!("failed to start the {name} thread"))
    };
    if logs.containers || !logs.files.is_empty() {
        let files = files::Files::new(logs, config.data_dir.join("log-positions"), &context);
        spawn("log files", Box::new(|context| files.run(context)))?;
    }
    if logs.journal {
        let journal = journal::Journal::new(logs, config.data_dir.join("journal-position"), &context);
        spawn("journal", Box::new(|context| journal.run(context)))?;
    }
    if !logs.syslog.is_empty() {
        let queue = syslog::listen(&logs.syslog, &context);
        spawn("syslog", Box::new(move |context| syslog::run(&queue, context)))?;
    }
    Ok(threads)
}

impl Context {
    /// Makes records durable, however long that takes, and then keeps to the rate limit. Returns `false` if
    /// the agent stops first.
    fn store(&self, input: &'static str, clock: SenderClock, groups: &[Group]) -> bool {
        let started = Instant::now();
        let is_stored = self.spool(input, clock, groups, drop);
        self.throttle(groups.iter().map(weight).sum(), started);
        is_stored
    }

    /// Like [`Self::store`], without the rate limit. `announce` gets the batches before each attempt.
    fn spool(
        &self,
        input: &'static str,
        clock: SenderClock,
        groups: &[Group],
        mut announce: impl FnMut(Vec<Fingerprint>),
    ) -> bool {
        let (protocol, address) = (Protocol::Otlp(Signal::Logs), Ipv4Addr::LOCALHOST.into());
        let (name, kind) = (&self.host_name, SenderKind::Receiver);
        let from = Provenance { input, name, protocol, address, kind, process: None, clock };
        while groups.iter().any(|group| !group.logs.is_empty()) {
            watchdog::beat();
            let batch = || Batch { groups: groups.to_vec(), ..Batch::default() };
            let store = |()| self.sink.store_announced(batch(), from, &mut announce);
            match watchdog::catch_panic(|| self.sink.check().and_then(store)) {
                Some(Ok(_)) => break,
                Some(Err(Refusal::Unavailable(_) | Refusal::OverQuota { .. }))
                    if self.stop.is_cancelled() =>
                {
                    return false;
                }
                Some(Err(Refusal::Unavailable(_) | Refusal::OverQuota { .. })) => self.pause(POLL_INTERVAL),
                // Retrying would block the input forever.
                Some(Err(Refusal::Invalid(_))) | None => {
                    self.count_lost(groups.iter().map(|group| group.logs.len() as u64).sum());
                    break;
                }
            }
        }
        true
    }

    fn throttle(&self, bytes: usize, started: Instant) {
        let due = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second_max as f64);
        while started.elapsed() < due && !self.stop.is_cancelled() {
            self.pause(due.saturating_sub(started.elapsed()).min(POLL_INTERVAL));
        }
    }

    fn pause(&self, time: Duration) {
        watchdog::idle(|| std::thread::park_timeout(time));
    }

    fn count_lost(&self, records: u64) {
        self.sink.metrics.record_loss(reason::LOG_RECORDS, records);
    }

    fn count_lost_position(&self) {
        self.sink.metrics.record_loss(reason::LOG_POSITIONS, 1);
    }

    fn report(&self, problem: &str) {
        tracing::warn!(problem, "some logs are missing or garbled");
        self.sink.metrics.record_error(problem);
    }

    /// Runs a decoder. A panic counts as a parser's.
    fn decode<T>(&self, decode: impl FnOnce(Host<'_>) -> T) -> Option<T> {
        let had_pid = |pid: u32, time_ns: i64| {
            let started = self.inventory.borrow().processes.get(&pid).map(|it| it.started.cast_signed());
            let second = time_ns / 1_000_000_000 + clock::offset_us() / 1_000_000;
            started.is_some_and(|started| started <= second + START_TOLERANCE_SECONDS)
        };
        let now_ns = clock::host_now().cast_signed() * 1_000;
        let host = Host { name: &self.host_name, boot_id: &self.boot_id, now_ns, had_pid: &had_pid };
        watchdog::catch_panic(|| decode(host))
    }
}

/// About the size of a group's rows.
fn weight(group: &Group) -> usize {
    let shared = RECORD_BYTES + group.resource.bytes() / 4;
    group.logs.iter().map(|log| shared + log.body.len() + log.attributes.bytes()).sum()
}
