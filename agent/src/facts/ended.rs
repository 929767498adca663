//! Keeps what has ended in the facts for as long as rows may need it for their names. Pure code.
//!
//! Rows of clients on other hosts find a server by its port, up to a minute after it has closed. Nodes
//! remember ended processes themselves, but know nothing of those that came and went while no node was
//! reached.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{Listener, Snapshot};

/// Looks at the host, one a second, for which something is kept. Those without a node do not count. Rows
/// that sum up a minute come a few seconds after its end.
const LOOKS_KEPT: u32 = 70;
/// Most listeners and processes that are kept. Rows of others get the name of their host.
const LISTENERS_MAX: usize = 256;
const PROCESSES_MAX: usize = 2_048;

/// What has ended, each with the number of looks that it is still kept for.
#[derive(Debug, Default)]
pub struct Ended {
    listeners: BTreeMap<Listener, u32>,
    processes: BTreeMap<u32, u32>,
}

impl Ended {
    /// Adds to a new snapshot what is still needed of the one before.
    pub fn keep(&mut self, before: &Snapshot, now: &mut Snapshot, has_node: bool) {
        let left = |looks: Option<&u32>| looks.unwrap_or(&LOOKS_KEPT).checked_sub(has_node.into());
        let is_unheard = |pid: &u32| !has_node || self.processes.contains_key(pid);
        let ports: BTreeSet<_> = now.listeners.iter().map(|open| (open.port, open.ip_protocol)).collect();
        let closed = before.listeners.iter().filter(|known| now.listeners.binary_search(known).is_err());
        // A port that is open again is the new server's, unless rows of the old one wait in spools.
        let is_needed =
            |old: &&Listener| !ports.contains(&(old.port, old.ip_protocol)) || is_unheard(&old.pid);
        let mut closed: Vec<_> = closed.filter(is_needed).collect();
        // Sockets of UDP clients look like listeners. They have high ports, and so come last.
        closed.sort_by_key(|listener| listener.port);
        let kept = closed.into_iter().filter_map(|old| Some((*old, left(self.listeners.get(old))?)));
        self.listeners = kept.take(LISTENERS_MAX).collect();
        now.listeners.extend(self.listeners.keys());
        now.listeners.sort_unstable();

        let servers_first = self.listeners.keys().map(|old| &old.pid).chain(before.processes.keys());
        self.processes = servers_first
            .filter(|pid| !now.processes.contains_key(pid) && is_unheard(pid))
            .filter_map(|pid| Some((*pid, left(self.processes.get(pid))?)))
            .take(PROCESSES_MAX)
            .collect();
        for process in self.processes.keys().filter_map(|pid| before.processes.get(pid)) {
            now.processes.insert(process.pid, process.clone());
            if let Some((id, container)) = before.containers.get_key_value(&process.container_id)
                && !now.containers.contains_key(id)
            {
                Arc::make_mut(&mut now.containers).insert(id.clone(), container.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use metaflow_wire::Process;

    use super::*;

    /// Listeners and processes that are left of an ended server, after looks without a node and with one.
    fn left_after(without: u32, with: u32) -> (usize, usize) {
        let mut facts = Snapshot {
            processes: [(7, Process { pid: 7, ..Process::default() })].into(),
            listeners: vec![Listener { ip: [0; 4].into(), port: 80, ip_protocol: 6, pid: 7 }],
            ..Snapshot::default()
        };
        let mut ended = Ended::default();
        for look in 0..without + with {
            ended.keep(&std::mem::take(&mut facts), &mut facts, look >= without);
        }
        (facts.listeners.len(), facts.processes.len())
    }

    #[test]
    fn a_server_that_ended_is_told_until_its_last_rows_have_reached_a_node() {
        assert_eq!(left_after(0, 65), (1, 0));
        assert_eq!(left_after(3_600, 65), (1, 1));
        assert_eq!(left_after(3_600, 75), (0, 0));
    }
}
