//! Reports programs whose traffic is not parsed because their port is excluded. This can also happen with the
//! default settings, if a program uses one of the ports excluded by default.

use std::{collections::HashSet, sync::Arc};

use metaflow_protocols::{UnparsedTraffic, unread};

use crate::host::inventory::{OWN_PROGRAMS, Snapshot};
use crate::metrics::Metrics;

pub(super) struct ExcludedServers {
    excluded_ports: Vec<u16>,
    metrics: Arc<Metrics>,
    /// Process ID and port of the servers already counted.
    counted: HashSet<(u32, u16)>,
}

impl ExcludedServers {
    pub(super) fn new(excluded_ports: Vec<u16>, metrics: Arc<Metrics>) -> Self {
        Self { excluded_ports, metrics, counted: HashSet::new() }
    }

    pub(super) fn update(&mut self, snapshot: &Snapshot) {
        let servers = snapshot.listeners.iter().map(|listener| (listener.pid, listener.port));
        let present: HashSet<_> = servers.filter(|(_, port)| self.excluded_ports.contains(port)).collect();
        let mut unread = UnparsedTraffic::default();
        for (pid, _) in present.difference(&self.counted) {
            let name = snapshot.processes.get(pid).map_or("", |process| process.name.as_str());
            if !OWN_PROGRAMS.contains(&name) {
                unread.add("", unread::EXCLUDED_PORTS, name, 1);
            }
        }
        self.metrics.record_unparsed(unread);
        self.counted = present;
    }
}

#[cfg(test)]
mod tests {
    use metaflow_wire::Process;

    use super::*;
    use crate::host::inventory::Listener;

    #[test]
    fn server_on_excluded_port_is_reported_once() {
        let process = |name: &str| Process { name: name.to_owned(), ..Process::default() };
        let listener = |port, pid| Listener { ip: [127, 0, 0, 1].into(), port, ip_protocol: 6, pid };
        let snapshot = Snapshot {
            processes: [(7, process("php-fpm")), (8, process("nginx")), (9, process("metaflow"))].into(),
            listeners: vec![listener(9_000, 7), listener(80, 8), listener(9_000, 9)],
            ..Snapshot::default()
        };
        let metrics = Arc::<Metrics>::default();
        let mut excluded = ExcludedServers::new(vec![9_000], Arc::clone(&metrics));
        excluded.update(&snapshot);
        excluded.update(&snapshot);
        let reported = metrics.unread();
        assert_eq!(reported.len(), 1);
        assert_eq!((reported[0].program.as_str(), reported[0].count), ("php-fpm", 1));
    }
}
