//! A host's processes, and which of them had a PID at a given time.

use std::sync::Arc;

use foldhash::{HashMap, HashMapExt as _};

use super::period::Period;

/// Seconds by which a row may lie outside the lifetime of its process, since clocks are read at different
/// times and start times are rounded.
const TOLERANCE_SECONDS: u32 = 2;

/// A process's tags, as dictionary IDs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProcessTags {
    pub pid: u32,
    pub process_id: u32,
    /// Only set for systemd units that identify a service.
    pub unit_id: u32,
    /// The service that it declares, with its qualifiers. It is of the same kind as a unit's.
    pub declared_id: u32,
    pub container_id: u32,
    /// Its pod; `None` outside Kubernetes.
    pub pod: Option<PodRef>,
    /// Start time in Unix seconds; 0 if unknown.
    pub started: u32,
    /// A Unix second by which it had exited; 0 while it runs.
    pub ended: u32,
}

/// A reference to a process's pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodRef {
    pub pod_id: u32,
    /// The key for looking up the pod resource.
    pub uid: Arc<str>,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Processes {
    /// The last known process with each PID.
    latest: HashMap<u32, ProcessTags>,
    /// Processes whose PID was reused, sorted by PID and start time.
    earlier: Vec<ProcessTags>,
}

impl ProcessTags {
    fn was_running(&self, period: Period) -> bool {
        self.started <= period.last && (self.ended == 0 || period.first <= self.ended)
    }
}

impl Processes {
    pub(super) fn new(mut all: Vec<ProcessTags>) -> Self {
        all.sort_unstable_by_key(|process| (process.pid, process.started));
        let (mut latest, mut earlier) = (HashMap::with_capacity(all.len()), Vec::new());
        for process in all {
            let ended_by = process.started.saturating_sub(1).max(1);
            if let Some(before) = latest.insert(process.pid, process) {
                let ended = if before.ended == 0 { ended_by } else { before.ended.min(ended_by) };
                earlier.push(ProcessTags { ended, ..before });
            }
        }
        Self { latest, earlier }
    }

    /// The last known process with this PID, which may have exited.
    pub(super) fn latest(&self, pid: u32) -> Option<&ProcessTags> {
        if pid == 0 { None } else { self.latest.get(&pid) }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &ProcessTags> {
        self.latest.values()
    }

    /// The process that had this PID in that period. `None` if no known one had it, or several did.
    pub(super) fn during(&self, pid: u32, period: Period) -> Option<&ProcessTags> {
        let latest = self.latest(pid)?;
        let earlier = &self.earlier[self.earlier.partition_point(|earlier| earlier.pid < pid)..];
        for period in [period, period.widened(TOLERANCE_SECONDS, TOLERANCE_SECONDS)] {
            let all = earlier.iter().take_while(|earlier| earlier.pid == pid).chain([latest]);
            let mut running = all.filter(|process| process.was_running(period));
            if let Some(first) = running.next() {
                return running.next().is_none().then_some(first);
            }
        }
        None
    }

    /// Whether [`Self::during`] has one answer for every part of the period.
    pub(super) fn is_constant(&self, pid: u32, period: Period) -> bool {
        let [first, last] = [period.first, period.last].map(Period::at);
        self.latest(pid).is_none_or(|process| process.was_running(first) && process.was_running(last))
    }
}
