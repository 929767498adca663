//! Links that a runtime declares. The Java agent follows each request through executors and futures, and
//! names its socket just before a call is written. That replaces all inference for this call.

use super::links::Link;
use crate::ebpf::events::{Declaration, Task};
use crate::ebpf::recent_map::RecentMap;

/// Each thread's last declaration, and whether it is for a name lookup.
#[derive(Debug, Default)]
pub(crate) struct Declarations(RecentMap<u32, (Link, bool)>);

impl Declarations {
    /// `correlation_id` is that of the request on the declared socket, or 0 if none is pending.
    pub(crate) fn insert(&mut self, task: Task, declaration: Declaration, correlation_id: u64) {
        // A task may be a worker that goes on to other requests' jobs, so a handoff is never certain.
        let link = Link { correlation_id, is_heuristic: declaration.is_inherited, is_low_confidence: false };
        *self.0.at(task.thread) = (link, declaration.is_lookup);
    }

    /// Returns the link of a thread's transfer. Only the datagrams of a lookup leave it for the next.
    pub(crate) fn take(&mut self, task: Task, is_datagram: bool) -> Option<Link> {
        let (link, is_lookup) = *self.0.get(&task.thread)?;
        if !(is_lookup && is_datagram) {
            self.remove(task);
        }
        (is_lookup == is_datagram).then_some(link)
    }

    pub(crate) fn remove(&mut self, task: Task) {
        self.0.remove(&task.thread);
    }
}
