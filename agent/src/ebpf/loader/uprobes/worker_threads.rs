//! Worker threads for slow operations, so that the eBPF thread can keep reading records. One analyzes files,
//! which takes a tenth of a second for a large executable. The other detaches probes, which is slow in the
//! kernel.

use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};

use rustix::process::setpriority_process;

use super::binary::{self, BinaryAnalysis, Error};
use super::file_leases::Lease;
use super::mapped_files::FileKey;
use super::probed_file::PendingDetach;
use crate::ebpf::loader::tracepoints::Link;
use crate::observed::MappedFile;
use crate::watchdog;

/// Nice value of the analysis thread. It still gets a tenth of a busy CPU, so a program is probed within a
/// second or two.
const NICE: i32 = 10;
/// Queue capacity per thread, in files.
const QUEUE_MAX: usize = 1_024;

/// Number of threads that detach probes concurrently. The kernel takes a tenth of a second per link, more on
/// a busy host, but many in parallel take no longer than one. Before Linux 6.6 it still detaches them
/// serially.
const DETACH_THREADS: usize = 32;

/// The analysis result for one file.
pub(super) struct AnalyzedFile {
    pub(super) key: FileKey,
    pub(super) result: Result<(BinaryAnalysis, Lease), Error>,
}

pub(super) struct WorkerThreads {
    work: SyncSender<(FileKey, u32, MappedFile)>,
    analyzed: Receiver<AnalyzedFile>,
    unused: SyncSender<PendingDetach>,
}

impl WorkerThreads {
    /// Starts the threads, which exit when the returned handle is dropped. `tls` enables the search for TLS
    /// libraries.
    pub(super) fn start(tls: bool) -> std::io::Result<Self> {
        let (work, jobs) = sync_channel::<(FileKey, u32, MappedFile)>(QUEUE_MAX);
        let (results, analyzed) = sync_channel(QUEUE_MAX);
        std::thread::Builder::new().name("files".to_owned()).spawn(move || {
            // Yield to other programs, including those waiting for a CPU.
            setpriority_process(None, NICE).ok();
            let _watched = watchdog::watch("files");
            while let Ok((key, pid, file)) = watchdog::idle(|| jobs.recv()) {
                let result = binary::analyze(pid, &file, tls);
                if watchdog::idle(|| results.send(AnalyzedFile { key, result }).is_err()) {
                    return;
                }
            }
        })?;
        let (unused, files) = sync_channel::<PendingDetach>(QUEUE_MAX);
        std::thread::Builder::new().name("probes".to_owned()).spawn(move || {
            let _watched = watchdog::watch("probes");
            while let Ok(first) = watchdog::idle(|| files.recv()) {
                detach(std::iter::once(first).chain(files.try_iter()));
            }
        })?;
        Ok(Self { work, analyzed, unused })
    }

    /// Queues a file for analysis. Returns false if the queue is full; the caller must retry later.
    pub(super) fn analyze(&self, key: FileKey, pid: u32, file: MappedFile) -> bool {
        self.work.try_send((key, pid, file)).is_ok()
    }

    /// Queues probes for detaching, or detaches them on the calling thread if the queue is full.
    pub(super) fn detach(&self, held: PendingDetach) {
        if let Err(TrySendError::Full(held) | TrySendError::Disconnected(held)) = self.unused.try_send(held) {
            detach([held]);
        }
    }

    pub(super) fn next(&self) -> Option<AnalyzedFile> {
        self.analyzed.try_recv().ok()
    }
}

/// Detaches probes and blocks until the kernel has finished.
pub(super) fn detach(files: impl IntoIterator<Item = PendingDetach>) {
    let (links, leases): (Vec<_>, Vec<_>) = files.into_iter().map(|held| (held.links, held.lease)).unzip();
    let mut links: Vec<Link> = links.into_iter().flatten().collect();
    let each = links.len().div_ceil(DETACH_THREADS);
    std::thread::scope(|scope| {
        while links.len() > each {
            let part = links.split_off(links.len() - each);
            // If no thread can be started, the links are dropped here.
            std::thread::Builder::new().spawn_scoped(scope, move || drop(part)).ok();
        }
        for link in links {
            drop(link);
            watchdog::beat();
        }
    });
    drop(leases);
}
