//! Processes that start and exit between two scans of the host, such as a `curl` or a health check.
//!
//! The eBPF probes report which programs start and which processes send or receive data. Processes that do
//! both are reported to the nodes like scanned ones, so that their requests are tagged. The numbers of cached
//! names and reported processes are bounded.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
    thread::Thread,
    time::{Duration, Instant},
};

use metaflow_wire::Process;
use rustc_hash::FxHashMap;

use crate::clock;
use crate::host::inventory::Snapshot;

/// Maximum cached process names; the most recent are kept.
const NAMES_MAX: usize = 4_096;
/// Maximum short-lived processes reported at a time; any others stay unnamed.
const REPORTED_MAX: usize = 256;
/// How long a short-lived process is reported. Nodes then remember it for rows in flight.
const REPORT_DURATION: Duration = Duration::from_secs(5);
/// Upper bound, in seconds, on the time from a process's start until it is noticed.
const DETECTION_DELAY_SECONDS: u64 = 10;
/// Maximum ancestors inspected: a shell, a script, and whatever it runs.
const PARENTS_MAX: usize = 8;

/// Collects the names and activity of short-lived processes from several threads, for the thread that reports
/// inventory to the nodes.
#[derive(Debug, Default)]
pub struct ShortLivedProcesses {
    known: Mutex<Tracker>,
    reporter: OnceLock<Thread>,
}

#[derive(Debug, Default)]
struct Tracker {
    /// Each process's program name and parent.
    names: FxHashMap<u32, (String, u32)>,
    order: VecDeque<u32>,
    /// Processes that sent or received data but have no name yet, with the deadline for one to arrive.
    nameless: FxHashMap<u32, Instant>,
    guests: FxHashMap<u32, ReportedProcess>,
    has_updates: bool,
}

#[derive(Debug)]
struct ReportedProcess {
    /// The name reported by the probes.
    name: String,
    until: Instant,
    /// Its last known details; it may have exited since.
    process: Process,
}

impl ShortLivedProcesses {
    /// Sets the thread to wake when there is a new process to report.
    pub fn set_reporter(&self, thread: Thread) {
        // Only one thread reports inventory, so this is set once.
        self.reporter.set(thread).ok();
    }

    /// Records that a process started this program.
    pub fn record_exec(&self, pid: u32, parent: u32, name: &str) {
        let mut known = self.known();
        if known.names.insert(pid, (name.to_owned(), parent)).is_none() {
            known.order.push_back(pid);
        }
        if known.order.len() > NAMES_MAX
            && let Some(oldest) = known.order.pop_front()
        {
            known.names.remove(&oldest);
        }
        if known.nameless.remove(&pid).is_some() || known.guests.contains_key(&pid) {
            self.start_reporting(known, pid);
        }
    }

    /// Records that a process that the last scan did not find sent or received data.
    pub fn record_traffic(&self, pid: u32) {
        let mut known = self.known();
        if known.names.contains_key(&pid) {
            self.start_reporting(known, pid);
        } else if known.nameless.len() < REPORTED_MAX {
            known.nameless.insert(pid, Instant::now() + REPORT_DURATION);
        }
    }

    fn start_reporting(&self, mut known: MutexGuard<'_, Tracker>, pid: u32) {
        let Some((name, _)) = known.names.get(&pid).cloned() else { return };
        let is_known = known.guests.get(&pid).is_some_and(|before| before.name == name);
        if is_known || known.guests.len() >= REPORTED_MAX {
            return;
        }
        // After an exec it is still the same process.
        let process = known.guests.remove(&pid).map_or_else(
            || Process {
                pid,
                started: (clock::now() / 1_000_000).saturating_sub(DETECTION_DELAY_SECONDS),
                ..Process::default()
            },
            |before| before.process,
        );
        let process = Process { name: name.clone(), ..process };
        known.guests.insert(pid, ReportedProcess { name, until: Instant::now() + REPORT_DURATION, process });
        known.has_updates = true;
        drop(known);
        self.wake_reporter();
    }

    /// Wakes the thread that reports inventory, so that nodes get an update soon.
    pub fn wake_reporter(&self) {
        if let Some(reporter) = self.reporter.get() {
            reporter.unpark();
        }
    }

    /// Whether any processes have not been added to a snapshot yet.
    pub fn has_updates(&self) -> bool {
        self.known().has_updates
    }

    /// Adds the processes to a snapshot. `look` reads the details of a process that is still running.
    pub fn add_to(&self, snapshot: &mut Snapshot, look: impl Fn(u32) -> Option<Process>) {
        let mut known = self.known();
        let now = Instant::now();
        known.guests.retain(|_, guest| now < guest.until);
        known.nameless.retain(|_, until| now < *until);
        known.has_updates = false;
        let Tracker { names, guests, .. } = &mut *known;
        for (pid, guest) in guests {
            if snapshot.processes.contains_key(pid) {
                continue;
            }
            if let Some(process) = look(*pid) {
                guest.process = process;
            } else if guest.process.container_id.is_empty()
                && let Some(parent) = parent(*pid, names, &snapshot.processes)
            {
                // It has exited, so assume its parent's container, pod and unit. But keep a known container:
                // if that has stopped too, the nearest ancestor is its runtime, which is less informative.
                guest.process.unit.clone_from(&parent.unit);
                guest.process.container_id.clone_from(&parent.container_id);
                guest.process.pod_uid.clone_from(&parent.pod_uid);
            }
            snapshot.processes.insert(*pid, guest.process.clone());
        }
    }

    fn known(&self) -> MutexGuard<'_, Tracker> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The nearest ancestor that a scan has found.
fn parent<'a>(
    pid: u32,
    names: &FxHashMap<u32, (String, u32)>,
    found: &'a BTreeMap<u32, Process>,
) -> Option<&'a Process> {
    let parents = std::iter::successors(Some(pid), |pid| names.get(pid).map(|(_, parent)| *parent));
    parents.skip(1).take(PARENTS_MAX).find_map(|parent| found.get(&parent))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported_names(guests: &ShortLivedProcesses) -> Vec<(u32, String)> {
        let mut snapshot = Snapshot::default();
        snapshot.processes.insert(1, Process { pid: 1, name: "init".to_owned(), ..Process::default() });
        guests.add_to(&mut snapshot, |_| None);
        snapshot.processes.into_iter().map(|(pid, process)| (pid, process.name)).collect()
    }

    #[test]
    fn process_with_traffic_is_named_in_either_event_order() {
        let guests = ShortLivedProcesses::default();
        guests.set_reporter(std::thread::current());
        for (pid, name) in [(1, "other"), (7, "sh"), (7, "curl"), (8, "silent")] {
            guests.record_exec(pid, 1, name);
        }
        assert!(!guests.has_updates());
        guests.record_traffic(1);
        guests.record_traffic(7);
        guests.record_traffic(9);
        assert!(guests.has_updates());
        let init = (1, "init".to_owned());
        assert_eq!(
            reported_names(&guests),
            [init.clone(), (7, "curl".to_owned())],
            "scanned processes take precedence"
        );
        assert!(!guests.has_updates());
        guests.record_exec(9, 1, "sh");
        guests.record_exec(9, 1, "dig");
        assert!(guests.has_updates());
        assert_eq!(reported_names(&guests), [init, (7, "curl".to_owned()), (9, "dig".to_owned())]);
    }

    #[test]
    fn exited_process_inherits_its_parents_container() {
        let guests = ShortLivedProcesses::default();
        // A script in a container runs curl in a subshell.
        guests.record_exec(21, 20, "sh");
        guests.record_exec(22, 21, "curl");
        guests.record_traffic(22);
        let mut snapshot = Snapshot::default();
        let script = Process { pid: 20, container_id: "web".to_owned(), ..Process::default() };
        snapshot.processes.insert(20, script);
        guests.add_to(&mut snapshot, |_| None);
        assert_eq!(snapshot.processes[&22].container_id, "web");
        // The container stops.
        guests.record_exec(20, 1, "sh");
        snapshot.processes = [(1, Process::default())].into();
        guests.add_to(&mut snapshot, |_| None);
        assert_eq!(snapshot.processes[&22].container_id, "web");
    }

    #[test]
    fn memory_is_bounded_under_process_churn() {
        let guests = ShortLivedProcesses::default();
        for pid in 0..3 * NAMES_MAX as u32 {
            guests.record_exec(pid, 1, "cc");
            guests.record_traffic(pid);
            guests.record_traffic(u32::MAX - pid);
        }
        let known = guests.known();
        let sizes = [known.names.len(), known.order.len(), known.nameless.len(), known.guests.len()];
        assert_eq!(sizes, [NAMES_MAX, NAMES_MAX, REPORTED_MAX, REPORTED_MAX]);
    }
}
