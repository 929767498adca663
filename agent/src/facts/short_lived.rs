//! Processes that start and end between two scans of the host, such as a `curl` or a health check.
//!
//! The eBPF probes report which programs start, and which processes send or receive. Those that did both are
//! reported to the nodes like scanned processes, so that their requests have a name. The number of remembered
//! names and of reported processes is bounded.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
    thread::Thread,
    time::{Duration, Instant},
};

use metaflow_wire::Process;
use rustc_hash::FxHashMap;

use super::Snapshot;
use crate::clock;

/// Most processes whose names are remembered; the latest are kept.
const NAMES_MAX: usize = 4_096;
/// Most short-lived processes that are reported at one time; others get no name.
const GUESTS_MAX: usize = 256;
/// How long such a process is reported. Nodes remember it for rows that are still on their way.
const TOLD_FOR: Duration = Duration::from_secs(5);
/// A process is noticed so many seconds after its start at the latest.
const NOTICED_WITHIN: u64 = 10;
/// Most parents of a process that are looked at: a shell, a script, what runs in it.
const PARENTS_MAX: usize = 8;

/// Collects names and activity of short-lived processes from several threads, for the thread that reports
/// facts to the nodes.
#[derive(Debug, Default)]
pub struct ShortLivedProcesses {
    known: Mutex<Known>,
    teller: OnceLock<Thread>,
}

#[derive(Debug, Default)]
struct Known {
    /// The program of each process, and its parent.
    names: FxHashMap<u32, (String, u32)>,
    order: VecDeque<u32>,
    /// Processes that sent or received but have no known name yet, and until when the name is waited for.
    nameless: FxHashMap<u32, Instant>,
    guests: FxHashMap<u32, Guest>,
    has_news: bool,
}

#[derive(Debug)]
struct Guest {
    /// As the probes report it.
    name: String,
    until: Instant,
    /// What was last known of it; it may have ended since.
    process: Process,
}

impl ShortLivedProcesses {
    /// Sets the thread to wake when there is a new process to report.
    pub fn told_by(&self, thread: Thread) {
        // Only one thread reports facts, so the value is set once.
        self.teller.set(thread).ok();
    }

    /// Notes that a process has started this program.
    pub fn began(&self, pid: u32, parent: u32, name: &str) {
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
            self.welcome(known, pid);
        }
    }

    /// Notes that a process sent or received something, although the last scan did not find it.
    pub fn spoke(&self, pid: u32) {
        let mut known = self.known();
        if known.names.contains_key(&pid) {
            self.welcome(known, pid);
        } else if known.nameless.len() < GUESTS_MAX {
            known.nameless.insert(pid, Instant::now() + TOLD_FOR);
        }
    }

    fn welcome(&self, mut known: MutexGuard<'_, Known>, pid: u32) {
        let Some((name, _)) = known.names.get(&pid).cloned() else { return };
        let is_known = known.guests.get(&pid).is_some_and(|before| before.name == name);
        if is_known || known.guests.len() >= GUESTS_MAX {
            return;
        }
        // One that started another program is still the same process.
        let process = known.guests.remove(&pid).map_or_else(
            || Process {
                pid,
                started: (clock::now() / 1_000_000).saturating_sub(NOTICED_WITHIN),
                ..Process::default()
            },
            |before| before.process,
        );
        let process = Process { name: name.clone(), ..process };
        known.guests.insert(pid, Guest { name, until: Instant::now() + TOLD_FOR, process });
        known.has_news = true;
        drop(known);
        self.wake_teller();
    }

    /// Wakes the thread that reports facts, because there is something that nodes should know soon.
    pub fn wake_teller(&self) {
        if let Some(teller) = self.teller.get() {
            teller.unpark();
        }
    }

    /// Whether there are processes that were not added to a snapshot yet.
    pub fn has_news(&self) -> bool {
        self.known().has_news
    }

    /// Adds the processes to a snapshot. `look` reads the details of a process that is still running.
    pub fn add_to(&self, snapshot: &mut Snapshot, look: impl Fn(u32) -> Option<Process>) {
        let mut known = self.known();
        let now = Instant::now();
        known.guests.retain(|_, guest| now < guest.until);
        known.nameless.retain(|_, until| now < *until);
        known.has_news = false;
        let Known { names, guests, .. } = &mut *known;
        for (pid, guest) in guests {
            if snapshot.processes.contains_key(pid) {
                continue;
            }
            if let Some(process) = look(*pid) {
                guest.process = process;
            } else if guest.process.container_id.is_empty()
                && let Some(parent) = parent(*pid, names, &snapshot.processes)
            {
                // It has ended. It was in the same container, pod or unit. When a container has ended, too,
                // the nearest parent is its runtime, which says less than what was known.
                guest.process.unit.clone_from(&parent.unit);
                guest.process.container_id.clone_from(&parent.container_id);
                guest.process.pod_uid.clone_from(&parent.pod_uid);
            }
            snapshot.processes.insert(*pid, guest.process.clone());
        }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The nearest parent that a scan has found.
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

    fn told(guests: &ShortLivedProcesses) -> Vec<(u32, String)> {
        let mut snapshot = Snapshot::default();
        snapshot.processes.insert(1, Process { pid: 1, name: "init".to_owned(), ..Process::default() });
        guests.add_to(&mut snapshot, |_| None);
        snapshot.processes.into_iter().map(|(pid, process)| (pid, process.name)).collect()
    }

    #[test]
    fn who_spoke_is_told_by_its_name_whichever_is_heard_first() {
        let guests = ShortLivedProcesses::default();
        guests.told_by(std::thread::current());
        for (pid, name) in [(1, "other"), (7, "sh"), (7, "curl"), (8, "silent")] {
            guests.began(pid, 1, name);
        }
        assert!(!guests.has_news());
        guests.spoke(1);
        guests.spoke(7);
        guests.spoke(9);
        assert!(guests.has_news());
        let init = (1, "init".to_owned());
        assert_eq!(
            told(&guests),
            [init.clone(), (7, "curl".to_owned())],
            "what was found itself is known better"
        );
        assert!(!guests.has_news());
        guests.began(9, 1, "sh");
        guests.began(9, 1, "dig");
        assert!(guests.has_news());
        assert_eq!(told(&guests), [init, (7, "curl".to_owned()), (9, "dig".to_owned())]);
    }

    #[test]
    fn who_has_ended_was_in_the_container_of_its_parent() {
        let guests = ShortLivedProcesses::default();
        // A script in a container runs curl in a shell of its own.
        guests.began(21, 20, "sh");
        guests.began(22, 21, "curl");
        guests.spoke(22);
        let mut snapshot = Snapshot::default();
        let script = Process { pid: 20, container_id: "web".to_owned(), ..Process::default() };
        snapshot.processes.insert(20, script);
        guests.add_to(&mut snapshot, |_| None);
        assert_eq!(snapshot.processes[&22].container_id, "web");
        // The container ends.
        guests.began(20, 1, "sh");
        snapshot.processes = [(1, Process::default())].into();
        guests.add_to(&mut snapshot, |_| None);
        assert_eq!(snapshot.processes[&22].container_id, "web");
    }

    #[test]
    fn a_host_that_starts_processes_without_end_is_remembered_within_bounds() {
        let guests = ShortLivedProcesses::default();
        for pid in 0..3 * NAMES_MAX as u32 {
            guests.began(pid, 1, "cc");
            guests.spoke(pid);
            guests.spoke(u32::MAX - pid);
        }
        let known = guests.known();
        let sizes = [known.names.len(), known.order.len(), known.nameless.len(), known.guests.len()];
        assert_eq!(sizes, [NAMES_MAX, NAMES_MAX, GUESTS_MAX, GUESTS_MAX]);
    }
}
