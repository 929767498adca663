//! Threads for slow work, so that the eBPF thread can go on reading records. One examines files, which takes
//! a tenth of a second for a large program. One removes probes, since the kernel takes long over that.

use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};

use rustix::process::setpriority_process;

use super::binary::{self, Error, Findings};
use super::file_leases::Lease;
use super::mapped_files::FileKey;
use super::probed_file::Held;
use super::tracepoints::Link;
use crate::observed::MappedFile;
use crate::watchdog;

/// Priority of the thread that examines files. It still gets a tenth of a busy CPU, so a program is probed
/// within a second or two.
const NICE: i32 = 10;
/// Most files that wait for each thread.
const QUEUE_MAX: usize = 1_024;

/// Number of threads that remove probes at the same time. The kernel takes a tenth of a second for each link,
/// and longer on a busy host, but many at once take no longer than one. Before Linux 6.6 it still removes
/// them one after the other.
const DETACH_THREADS: usize = 32;

/// The result for one file.
pub(super) struct Examined {
    pub(super) key: FileKey,
    pub(super) result: Result<(Findings, Lease), Error>,
}

pub(super) struct WorkerThreads {
    work: SyncSender<(FileKey, u32, MappedFile)>,
    examined: Receiver<Examined>,
    unused: SyncSender<Held>,
}

impl WorkerThreads {
    /// `tls`: whether to look for TLS libraries. The threads end when this handle is dropped.
    pub(super) fn start(tls: bool) -> std::io::Result<Self> {
        let (work, jobs) = sync_channel::<(FileKey, u32, MappedFile)>(QUEUE_MAX);
        let (results, examined) = sync_channel(QUEUE_MAX);
        std::thread::Builder::new().name("files".to_owned()).spawn(move || {
            // Other programs go first, also those that wait for a CPU.
            setpriority_process(None, NICE).ok();
            let _watched = watchdog::watch("files");
            while let Ok((key, pid, file)) = watchdog::idle(|| jobs.recv()) {
                let result = binary::examine(pid, &file, tls);
                if watchdog::idle(|| results.send(Examined { key, result }).is_err()) {
                    return;
                }
            }
        })?;
        let (unused, files) = sync_channel::<Held>(QUEUE_MAX);
        std::thread::Builder::new().name("probes".to_owned()).spawn(move || {
            let _watched = watchdog::watch("probes");
            while let Ok(first) = watchdog::idle(|| files.recv()) {
                detach(std::iter::once(first).chain(files.try_iter()));
            }
        })?;
        Ok(Self { work, examined, unused })
    }

    /// False if there is no room: the caller must ask again later.
    pub(super) fn examine(&self, key: FileKey, pid: u32, file: MappedFile) -> bool {
        self.work.try_send((key, pid, file)).is_ok()
    }

    /// If the queue is full, the caller removes the probes itself.
    pub(super) fn detach(&self, held: Held) {
        if let Err(TrySendError::Full(held) | TrySendError::Disconnected(held)) = self.unused.try_send(held) {
            detach([held]);
        }
    }

    pub(super) fn next(&self) -> Option<Examined> {
        self.examined.try_recv().ok()
    }
}

/// Removes probes, and waits until the kernel has done it.
pub(super) fn detach(files: impl IntoIterator<Item = Held>) {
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
