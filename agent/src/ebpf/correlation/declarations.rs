//! Links that a runtime declares. The agents for Java and Node.js follow each request through executors,
//! futures and callbacks, and name its socket just before a call is written. That replaces all inference for
//! this call.

use super::links::Link;
use crate::ebpf::events::{Declaration, Task};
use crate::ebpf::recent_map::RecentMap;

/// Each entry is a link, and whether it is for a name lookup.
#[derive(Debug, Default)]
pub(crate) struct Declarations {
    /// Each thread's last declaration.
    threads: RecentMap<u32, (Link, bool)>,
    /// By process and socket or job. Node.js holds a write back until the TLS handshake is complete, and
    /// resolves names on other threads.
    deferred: RecentMap<(u32, u64), (Link, bool)>,
}

impl Declarations {
    /// `correlation_id` is that of the request on the declared socket, or 0 if none is pending.
    pub(crate) fn insert(&mut self, task: Task, declaration: Declaration, correlation_id: u64) {
        // A task may be a worker that goes on to other requests' jobs, so a handoff is never certain.
        let link = Link { correlation_id, is_heuristic: declaration.is_inherited, is_low_confidence: false };
        *self.threads.at(task.thread) = (link, declaration.is_lookup);
    }

    /// Returns the link of a thread's transfer. Only the datagrams of a lookup leave it for the next.
    pub(crate) fn take(&mut self, task: Task, is_datagram: bool) -> Option<Link> {
        let (link, is_lookup) = *self.threads.get(&task.thread)?;
        if !(is_lookup && is_datagram) {
            self.remove(task);
        }
        (is_lookup == is_datagram).then_some(link)
    }

    pub(crate) fn remove(&mut self, task: Task) {
        self.threads.remove(&task.thread);
    }

    /// Moves a thread's declaration to a socket or a job.
    pub(crate) fn defer(&mut self, task: Task, key: u64) {
        match self.threads.remove(&task.thread) {
            Some(declared) => *self.deferred.at((task.pid, key)) = declared,
            None => self.on_removed(task.pid, key),
        }
    }

    /// Replaces a thread's declaration with that of the job that it begins.
    pub(crate) fn resume(&mut self, task: Task, job: u64) {
        self.remove(task);
        self.on_write(task, job);
    }

    /// Gives a thread the declaration that waits for this socket, if there is one.
    pub(crate) fn on_write(&mut self, task: Task, socket: u64) {
        if let Some(declared) = self.deferred.remove(&(task.pid, socket)) {
            *self.threads.at(task.thread) = declared;
        }
    }

    pub(crate) fn on_removed(&mut self, pid: u32, socket: u64) {
        self.deferred.remove(&(pid, socket));
    }
}
