//! Finds the process that serves a port that another process opened for it. No I/O.
//!
//! systemd listens on behalf of socket-activated services, and PM2 on behalf of its cluster processes. Such
//! listeners are reported as belonging to the serving process, or requests would be attributed to the
//! supervisor.

use rustc_hash::FxHashMap;

/// Processes that listen on behalf of others.
pub(in crate::host::inventory) const LAUNCHERS: [&str; 5] =
    ["PM2", "inetd", "supervisord", "systemd", "xinetd"];
/// Maximum ports tracked.
const PORTS_MAX: usize = 4_096;

/// The process that serves each inherited port, by protocol and port.
#[derive(Debug, Default)]
pub(in crate::host::inventory) struct InheritedPorts(FxHashMap<(u8, u16), PortOwner>);

#[derive(Debug)]
struct PortOwner {
    pid: u32,
    start_ticks: u64,
}

impl InheritedPorts {
    /// Records a process that holds the listener or one of its connections. If there are several, the first
    /// is kept while it runs, because every change is sent to the nodes. `start_of` returns a running
    /// process's start time.
    pub(in crate::host::inventory) fn record(
        &mut self,
        port: (u8, u16),
        pid: u32,
        start_ticks: u64,
        start_of: impl Fn(u32) -> Option<u64>,
    ) {
        let is_served = self.0.get(&port).is_some_and(|heir| start_of(heir.pid) == Some(heir.start_ticks));
        if !is_served && (self.0.len() < PORTS_MAX || self.0.contains_key(&port)) {
            self.0.insert(port, PortOwner { pid, start_ticks });
        }
    }

    /// Drops processes whose PID has been reused. Exited ones are kept, since there is no successor yet and
    /// nodes still know their names.
    pub(in crate::host::inventory) fn remove_reused(&mut self, start_of: impl Fn(u32) -> Option<u64>) {
        self.0.retain(|_, heir| start_of(heir.pid).is_none_or(|start_ticks| start_ticks == heir.start_ticks));
    }

    pub(in crate::host::inventory) fn owner(&self, ip_protocol: u8, port: u16) -> Option<u32> {
        self.0.get(&(ip_protocol, port)).map(|heir| heir.pid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listener_belongs_to_the_first_running_server() {
        let mut heirs = InheritedPorts::default();
        let port = (6, 80);
        heirs.record(port, 10, 1, |_| Some(1));
        heirs.record(port, 11, 1, |_| Some(1));
        assert_eq!((heirs.owner(6, 80), heirs.owner(17, 80)), (Some(10), None));
        // The process exited.
        heirs.remove_reused(|_| None);
        assert_eq!(heirs.owner(6, 80), Some(10));
        heirs.record(port, 11, 1, |_| None);
        assert_eq!(heirs.owner(6, 80), Some(11));
        // Its PID was reused.
        heirs.remove_reused(|_| Some(2));
        assert_eq!(heirs.owner(6, 80), None);
    }
}
