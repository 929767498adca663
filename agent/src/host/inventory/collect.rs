//! Scans /proc and netlink for processes and sockets, cheaply enough to run every second.
//!
//! Each scan reads the process list and one line per process. A process's details are read when it is new,
//! again in the next scan (it may have moved to its cgroup by then), and when its name changes. The links in
//! /proc/PID/fd are only read when a socket has an unknown inode, and at most [`LINKS_MAX`] per scan.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read as _},
    net::IpAddr,
    os::unix::ffi::OsStrExt as _,
};

use metaflow_wire::{Interface, Process};
use rustc_hash::{FxHashMap, FxHashSet};

use super::containers::{Containers, sidecars};
use super::process::{Stat, details};
use super::sockets::inherited_ports::{self, InheritedPorts};
use super::sockets::{self, Entry, namespaces};
use super::{Host, Listener, Snapshot, Socket, netlink};
use crate::{
    observed::{self, proc},
    watchdog,
};

/// Maximum processes reported; 10,000 fill half a message.
const PROCESSES_MAX: usize = 10_000;
/// Maximum listening sockets reported.
const LISTENERS_MAX: usize = 20_000;
/// Maximum /proc/PID/fd links read per scan; about 50 ms in the worst case.
const LINKS_MAX: usize = 20_000;
/// Maximum /proc/PID/fd links read per process.
const PROCESS_LINKS_MAX: usize = 1 << 20;
/// Maximum network namespaces whose sockets are read. By default, a Kubernetes node runs up to 110 pods.
const NAMESPACES_MAX: usize = 128;
/// Sockets in other network namespaces are read every Nth scan.
const OTHER_NAMESPACES_EVERY: u32 = 5;
/// Maximum size of one socket table: about 100,000 sockets.
const TEXT_MAX: usize = 16 << 20;
/// Maximum new processes per scan that are checked for a socket-activated listener.
const FRESH_MAX: usize = 64;
/// Number of scans that search for a socket's process. Kernel sockets have none.
const SEARCHES_MAX: u8 = 3;
/// Interfaces are read every Nth scan.
const INTERFACES_EVERY: u32 = 5;
/// Connections are read at least every Nth scan, even if the kernel's counters show that none opened or
/// closed.
const CONNECTIONS_EVERY: u32 = 10;
/// Connections in other network namespaces are read at least every Nth scan.
const OTHER_CONNECTIONS_EVERY: u32 = 60;
/// A young process is checked in every scan, and an older one only every few scans, since old processes
/// rarely exec.
const YOUNG_SCANS: u32 = 10;
const SETTLED_EVERY: u32 = 5;
/// The set of kernel threads is cleared every Nth scan, because their PIDs can be reused.
const KERNEL_THREADS_EVERY: u32 = 60;

/// Names of MetaFlow's own programs: the node (which also runs the engine) and the agent.
pub(crate) const OWN_PROGRAMS: [&str; 2] = ["metaflow", "metaflow-agent"];

const TCP: u8 = 6;
const UDP: u8 = 17;
const TABLES: [(&str, u8); 4] = [("tcp", TCP), ("tcp6", TCP), ("udp", UDP), ("udp6", UDP)];

struct TrackedProcess {
    stat: Stat,
    process: Process,
    namespace: u64,
    /// The process is new, so its details are read again in the next scan.
    is_fresh: bool,
    /// The scan in which the details were read.
    read_at: u32,
}

impl TrackedProcess {
    /// A number that identifies the process. The sum over all processes changes when one starts or exits.
    fn fingerprint(&self, pid: u32) -> u64 {
        u64::from(pid).wrapping_mul(self.stat.start_ticks | 1)
    }

    fn is_due(&self, pid: u32, scan: u32) -> bool {
        scan.wrapping_sub(self.read_at) < YOUNG_SCANS || scan.wrapping_add(pid).is_multiple_of(SETTLED_EVERY)
    }
}

/// The sockets of another network namespace.
#[derive(Default)]
struct NamespaceSockets {
    /// The kernel's TCP connection and socket counters, and the sum of the process fingerprints, when the
    /// sockets were read.
    counted: Option<([u32; 5], [u32; 2], u64)>,
    /// Whether the counters were the same in the previous scan. If not, a connection may be too new to have a
    /// process.
    is_settled: bool,
    read_at: u32,
    addresses: Vec<IpAddr>,
    tcp: Vec<(u8, Entry)>,
    udp: Vec<(u8, Entry)>,
}

/// Scans the host, caching what the next scan can reuse.
#[derive(Default)]
pub struct Collector {
    scans: u32,
    known: BTreeMap<u32, TrackedProcess>,
    kernel_threads: FxHashSet<u32>,
    /// Each socket's PID, by inode.
    inodes: FxHashMap<u64, u32>,
    /// The processes that use listeners inherited from systemd and other launchers.
    heirs: InheritedPorts,
    /// Sockets whose process was not found, with the number of attempts.
    searched: FxHashMap<u64, u8>,
    /// The PID at which the next search resumes, if the last one hit its link limit.
    search_from: u32,
    interfaces: Vec<Interface>,
    /// TCP connections, and the kernel's counters when they were read. The counters are `None` if some
    /// connections had no process yet.
    connections: Vec<(u8, Entry)>,
    counted: Option<[u32; 5]>,
    /// Listening TCP sockets and all UDP sockets. `in_use` holds the socket counts and the sum of the process
    /// fingerprints when they were read.
    listening: Vec<(u8, Entry)>,
    in_use: Option<([u32; 4], u64)>,
    /// Sockets of other network namespaces, by namespace inode.
    others: FxHashMap<u64, NamespaceSockets>,
    containers: Containers,
    /// The names of sidecar proxies.
    sidecars: Vec<String>,
    text: Vec<u8>,
}

impl Collector {
    pub fn new(sidecars: Vec<String>) -> Self {
        Self { sidecars, ..Self::default() }
    }

    pub fn scan(&mut self) -> (Snapshot, Host) {
        if self.scans.is_multiple_of(INTERFACES_EVERY) {
            match netlink::interfaces() {
                Ok(interfaces) => self.interfaces = interfaces,
                Err(error) => tracing::debug!(%error, "failed to read interfaces"),
            }
        }
        if self.scans.is_multiple_of(KERNEL_THREADS_EVERY) {
            self.kernel_threads.clear();
        }
        self.scans = self.scans.wrapping_add(1);
        self.scan_processes();
        let entries = self.read_tables();
        self.search(&entries);
        self.find_listener_heirs(&entries);
        let sockets = || {
            entries.iter().filter_map(|(ip_protocol, entry)| {
                let pid = *self.inodes.get(&entry.inode)?;
                let heir = self
                    .heirs
                    .owner(*ip_protocol, entry.local.port())
                    .filter(|_| is_launcher(&self.known, pid));
                Some((*ip_protocol, entry, heir.unwrap_or(pid)))
            })
        };
        let mut listeners: Vec<Listener> = sockets()
            .filter(|(_, entry, _)| entry.is_listener)
            .map(|(ip_protocol, Entry { local, .. }, pid)| Listener {
                ip: local.ip(),
                port: local.port(),
                ip_protocol,
                pid,
            })
            .collect();
        listeners.sort_unstable();
        listeners.dedup();
        listeners.truncate(LISTENERS_MAX);
        let own = self
            .known
            .iter()
            .filter(|(_, known)| OWN_PROGRAMS.contains(&known.process.name.as_str()))
            .map(|(pid, _)| *pid);
        let mut contained: Vec<IpAddr> =
            self.others.values().flat_map(|other| &other.addresses).copied().collect();
        contained.sort_unstable();
        let host = Host::new(
            netlink::addresses(&self.interfaces),
            sockets().map(|(ip_protocol, entry, pid)| Socket {
                ip_protocol,
                local: entry.local,
                remote: entry.remote,
                pid,
            }),
        )
        .with_own(own)
        .with_container_addresses(contained.iter().copied());
        self.finish_scan(host, listeners, &contained)
    }

    /// `contained` has the addresses in other network namespaces.
    fn finish_scan(
        &mut self,
        host: Host,
        listeners: Vec<Listener>,
        contained: &[IpAddr],
    ) -> (Snapshot, Host) {
        let processes = self.known.iter().map(|(pid, known)| (*pid, known.process.clone())).collect();
        let renamed = self.known.iter().filter(|(_, known)| known.stat.comm != known.process.name);
        let commands = renamed.map(|(pid, known)| (*pid, known.stat.comm.clone())).collect();
        let containers = self
            .containers
            .scan(self.known.iter().map(|(pid, known)| (*pid, known.process.container_id.as_str())));
        let mut interfaces = self.interfaces.clone();
        if !contained.is_empty() {
            interfaces.push(namespaces::interface(contained));
        }
        let members = self.known.values().map(|known| (&known.process, known.namespace));
        let addresses = |namespace| self.others.get(&namespace).map(|other| other.addresses.as_slice());
        let host = host.with_sidecar_pods(sidecars::find(&self.sidecars, members, &containers, addresses));
        (Snapshot { processes, commands, containers, listeners, interfaces, ..Snapshot::default() }, host)
    }

    fn scan_processes(&mut self) {
        let mut alive = FxHashSet::default();
        let mut due = Vec::new();
        for pid in proc::pids().take(PROCESSES_MAX * 4) {
            if self.kernel_threads.contains(&pid) {
                continue;
            }
            if self.known.get(&pid).is_some_and(|known| !known.is_due(pid, self.scans)) {
                alive.insert(pid);
            } else {
                due.push(pid);
            }
        }
        let mut stats = observed::run_each(&due, details::read_stat);
        for pid in due {
            watchdog::beat();
            let Some(stat) = stats.remove(&pid) else {
                // The read was blocked, so the process exists.
                alive.insert(pid);
                continue;
            };
            let Some(stat) = stat else { continue };
            if stat.is_kernel_thread {
                self.kernel_threads.insert(pid);
                continue;
            }
            alive.insert(pid);
            let known = self.known.get(&pid);
            let is_new = known.is_none_or(|known| known.stat != stat);
            if is_new || known.is_some_and(|known| known.is_fresh) {
                if self.known.len() >= PROCESSES_MAX && known.is_none() {
                    continue;
                }
                self.known
                    .insert(pid, TrackedProcess { read_at: self.scans, ..read_process(pid, stat, is_new) });
            }
        }
        self.known.retain(|pid, _| alive.contains(pid));
        // The wall clock may have been adjusted since the last scan.
        let host_started = details::host_started();
        for known in self.known.values_mut() {
            known.process.started = details::started(host_started, known.stat.start_ticks);
        }
    }

    /// Returns the sockets of every network namespace that has a process. This namespace's come from netlink;
    /// the others' come from files in /proc, which are more expensive and read less often.
    fn read_tables(&mut self) -> Vec<(u8, Entry)> {
        let own = proc::own_namespace("net").unwrap_or(0);
        let mut entries = Vec::new();
        self.read_own();
        entries.extend_from_slice(&self.listening);
        entries.extend_from_slice(&self.connections);
        // For each namespace: one of its processes, and a number that changes when a process starts or exits.
        let mut namespaces: FxHashMap<u64, (u32, u64)> = FxHashMap::default();
        // The namespace is 0 for processes that the agent may not inspect.
        let others = self.known.iter().filter(|(_, known)| ![0, own].contains(&known.namespace));
        for (pid, known) in others {
            if namespaces.len() < NAMESPACES_MAX || namespaces.contains_key(&known.namespace) {
                let (_, all) = namespaces.entry(known.namespace).or_insert((*pid, 0));
                *all = all.wrapping_add(known.fingerprint(*pid));
            }
        }
        self.others.retain(|namespace, _| namespaces.contains_key(namespace));
        let is_time = self.scans % OTHER_NAMESPACES_EVERY == 1;
        // A new container may start serving immediately.
        namespaces.retain(|namespace, _| is_time || !self.others.contains_key(namespace));
        for (namespace, (pid, all)) in namespaces {
            self.read_other(namespace, &pid.to_string(), all);
        }
        for NamespaceSockets { tcp, udp, .. } in self.others.values() {
            entries.extend(tcp.iter().chain(udp));
        }
        entries
    }

    /// Reads this namespace's sockets if sockets or processes have come or gone. Skipped otherwise, because
    /// the kernel has to walk large tables.
    fn read_own(&mut self) {
        let of = |ip_protocol| move |entry| (ip_protocol, entry);
        let is_time = self.scans.is_multiple_of(CONNECTIONS_EVERY);
        let counted = netlink::connection_counters("self");
        if counted.is_none() || counted != self.counted || is_time {
            let (connections, is_complete) = self.tcp_sockets(sockets::CONNECTED);
            self.connections = connections;
            self.counted = counted.filter(|_| is_complete);
        }
        let processes =
            self.known.iter().fold(0, |all: u64, (pid, known)| all.wrapping_add(known.fingerprint(*pid)));
        let in_use = netlink::sockets_in_use("self").map(|in_use| (in_use, processes));
        if in_use.is_none() || in_use != self.in_use || is_time {
            let (mut listening, _) = self.tcp_sockets(sockets::LISTENING);
            match netlink::udp_sockets() {
                Ok(sockets) => listening.extend(sockets.into_iter().map(of(UDP))),
                // UDP has its own kernel module, which may be missing.
                Err(_) => self.read_proc_tables("self", UDP, &mut listening),
            }
            (self.listening, self.in_use) = (listening, in_use);
        }
    }

    /// This namespace's TCP sockets in these states, and whether all of them have a process.
    fn tcp_sockets(&mut self, states: u32) -> (Vec<(u8, Entry)>, bool) {
        if let Ok((found, is_complete)) = netlink::tcp_sockets(states) {
            return (found.into_iter().map(|entry| (TCP, entry)).collect(), is_complete);
        }
        // The kernel lacks the tcp_diag module.
        let mut found = Vec::new();
        self.read_proc_tables("self", TCP, &mut found);
        found.retain(|(_, entry)| entry.is_listener == (states == sockets::LISTENING));
        (found, true)
    }

    /// Reads another namespace's sockets if connections or processes have come or gone. Skipped otherwise,
    /// because the kernel walks the connections of all namespaces, which takes milliseconds.
    fn read_other(&mut self, namespace: u64, process: &str, processes: u64) {
        let counted = netlink::connection_counters(process)
            .zip(netlink::sockets_in_use(process))
            .map(|(connections, [tcp, tcp6, ..])| (connections, [tcp, tcp6], processes));
        let mut other = self.others.remove(&namespace).unwrap_or_default();
        let is_same = counted.is_some() && counted == other.counted;
        let age = self.scans.wrapping_sub(other.read_at);
        if !is_same || !other.is_settled || age >= OTHER_CONNECTIONS_EVERY {
            let addresses = namespaces::addresses(process);
            other = NamespaceSockets {
                counted,
                is_settled: is_same,
                read_at: self.scans,
                addresses,
                ..NamespaceSockets::default()
            };
            self.read_proc_tables(process, TCP, &mut other.tcp);
            namespaces::expand_wildcard_listeners(&mut other.tcp, &other.addresses);
        }
        other.udp.clear();
        self.read_proc_tables(process, UDP, &mut other.udp);
        namespaces::expand_wildcard_listeners(&mut other.udp, &other.addresses);
        self.others.insert(namespace, other);
    }

    fn read_proc_tables(&mut self, process: &str, ip_protocol: u8, entries: &mut Vec<(u8, Entry)>) {
        for (table, _) in TABLES.iter().filter(|(_, protocol)| *protocol == ip_protocol) {
            // Each read makes the kernel restart from the top of its table, so a few large reads are cheaper.
            self.text.clear();
            let read = proc::net_table(process, table)
                .and_then(|mut file| read_in_large_chunks(&mut file, &mut self.text));
            if read.is_ok() {
                let text = String::from_utf8_lossy(&self.text);
                entries.extend(sockets::parse(&text).map(|entry| (ip_protocol, entry)));
            }
        }
    }

    /// Finds the processes that use listeners opened for them by a launcher.
    fn find_listener_heirs(&mut self, entries: &[(u8, Entry)]) {
        let of_launcher =
            |entry: &Entry| self.inodes.get(&entry.inode).is_some_and(|pid| is_launcher(&self.known, *pid));
        let listening: FxHashMap<(u8, u16), u64> = entries
            .iter()
            .filter(|(_, entry)| entry.is_listener && of_launcher(entry))
            .map(|(ip_protocol, entry)| ((*ip_protocol, entry.local.port()), entry.inode))
            .collect();
        if listening.is_empty() {
            return;
        }
        let start_of = |pid: u32| self.known.get(&pid).map(|known| known.stat.start_ticks);
        self.heirs.remove_reused(start_of);
        for (ip_protocol, entry) in entries.iter().filter(|(_, entry)| !entry.is_listener) {
            let port = (*ip_protocol, entry.local.port());
            if listening.contains_key(&port)
                && let Some(pid) = self.inodes.get(&entry.inode)
                && !is_launcher(&self.known, *pid)
                && let Some(start_ticks) = start_of(*pid)
            {
                self.heirs.record(port, *pid, start_ticks, start_of);
            }
        }
        // A service that systemd has just started holds the listener itself.
        let fresh =
            self.known.iter().filter(|(pid, known)| known.is_fresh && !is_launcher(&self.known, **pid));
        for (pid, known) in fresh.take(FRESH_MAX) {
            let inodes: FxHashSet<u64> = descriptors(*pid).flatten().collect();
            for port in listening.iter().filter(|(_, inode)| inodes.contains(inode)).map(|(port, _)| *port) {
                self.heirs.record(port, *pid, known.stat.start_ticks, start_of);
            }
        }
    }

    /// Finds the processes that own new sockets.
    fn search(&mut self, entries: &[(u8, Entry)]) {
        let present: FxHashSet<u64> = entries.iter().map(|(_, entry)| entry.inode).collect();
        let known = &self.known;
        self.inodes.retain(|inode, pid| present.contains(inode) && known.contains_key(pid));
        self.searched.retain(|inode, _| present.contains(inode));
        let mut wanted: FxHashSet<u64> = present
            .into_iter()
            .filter(|inode| !self.inodes.contains_key(inode))
            .filter(|inode| self.searched.get(inode).is_none_or(|times| *times < SEARCHES_MAX))
            .collect();
        if wanted.is_empty() {
            return;
        }
        let mut links = 0;
        let listening: FxHashSet<u64> =
            entries.iter().filter(|(_, entry)| entry.is_listener).map(|(_, entry)| entry.inode).collect();
        // Resume where the last search ended and wrap around once.
        let order = known.range(self.search_from..).chain(known.range(..self.search_from));
        let mut search_from = 0;
        for pid in order.map(|(pid, _)| *pid) {
            if wanted.is_empty() {
                break;
            }
            if links >= LINKS_MAX {
                search_from = pid;
                break;
            }
            let is_launcher = is_launcher(known, pid);
            for inode in descriptors(pid) {
                links += 1;
                let Some(inode) = inode.filter(|inode| wanted.contains(inode)) else { continue };
                self.inodes.insert(inode, pid);
                // Keep searching: the process that the listener was opened for also holds it.
                if !(is_launcher && listening.contains(&inode)) {
                    wanted.remove(&inode);
                }
            }
        }
        self.search_from = search_from;
        if search_from == 0 {
            for inode in wanted {
                *self.searched.entry(inode).or_default() += 1;
            }
        }
    }
}

/// Whether a process opens listeners on behalf of others.
fn is_launcher(known: &BTreeMap<u32, TrackedProcess>, pid: u32) -> bool {
    known.get(&pid).is_some_and(|known| inherited_ports::LAUNCHERS.contains(&known.process.name.as_str()))
}

/// For each of a process's open files, its inode if it is a socket. Empty if the process has exited, or
/// belongs to another user and cannot be read.
fn descriptors(pid: u32) -> impl Iterator<Item = Option<u64>> {
    let inodes = proc::descriptors(pid, |descriptors| {
        let inode = |open: proc::Descriptor| sockets::parse_link(open.target()?.as_os_str().as_bytes());
        descriptors.take(PROCESS_LINKS_MAX).map(inode).collect::<Vec<_>>()
    });
    inodes.into_iter().flatten()
}

fn read_in_large_chunks(file: &mut File, text: &mut Vec<u8>) -> io::Result<()> {
    const CHUNK_BYTES: usize = 256 << 10;
    while text.len() < TEXT_MAX {
        let length = text.len();
        text.resize(length + CHUNK_BYTES, 0);
        let read = file.read(&mut text[length..])?;
        text.truncate(length + read);
        if read == 0 {
            break;
        }
    }
    Ok(())
}

fn read_process(pid: u32, stat: Stat, is_fresh: bool) -> TrackedProcess {
    let skipped = observed::skipped_calls();
    let (process, namespace) = (details::read(pid, &stat), proc::namespace(pid, "net").unwrap_or(0));
    // Details that could not be read in time are read again.
    let is_fresh = is_fresh || observed::skipped_calls() != skipped;
    TrackedProcess { stat, process, namespace, is_fresh, read_at: 0 }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead as _, BufReader, Write as _},
        net::{TcpListener, TcpStream},
        process::{Command, Stdio},
        time::Duration,
    };

    use rustix::time::{ClockId, clock_gettime};

    use super::*;
    use crate::endpoints::FlowEndpoints;
    use crate::host::lookup::HostInfo as _;

    #[test]
    fn its_own_listener_and_connections_are_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let connection = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        let (snapshot, host) = Collector::default().scan();
        let pid = std::process::id();
        let own = Listener { ip: server.ip(), port: server.port(), ip_protocol: TCP, pid };
        assert!(snapshot.listeners.contains(&own), "{:?}", snapshot.listeners);
        let process = &snapshot.processes[&pid];
        assert!(!process.name.is_empty() && process.start_ticks > 0, "{process:?}");
        let endpoints = FlowEndpoints {
            client_ip: client.ip(),
            server_ip: server.ip(),
            client_port: client.port(),
            server_port: server.port(),
            ip_protocol: TCP,
        };
        assert_eq!(host.pids(&endpoints), (pid, pid));
        drop(connection);
    }

    #[test]
    fn a_child_is_noticed_when_it_starts_and_when_it_ends() {
        let mut collector = Collector::default();
        let (before, _) = collector.scan();
        let mut child = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        let pid = child.id();
        let (during, _) = collector.scan();
        let delta = during.delta(&before, 2).unwrap();
        assert!(delta.processes.iter().any(|process| process.pid == pid), "{delta:?}");
        drop(child.stdin.take());
        child.wait().unwrap();
        let (after, _) = collector.scan();
        assert!(after.delta(&during, 3).unwrap().gone_pids.contains(&pid));
    }

    #[test]
    fn listeners_of_another_network_namespace_are_found_and_forgotten_as_root() {
        const PROGRAM: &str = "import socket, sys\n\
            for line in sys.stdin:\n\
            \x20   server = socket.create_server(('', int(line)))\n\
            \x20   print(line, flush=True)\n";
        assert!(rustix::process::geteuid().is_root(), "this test needs root");
        let mut command = Command::new("unshare");
        command.args(["--net", "/usr/bin/python3", "-c", PROGRAM]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut input = child.stdin.take().unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut collector = Collector::default();
        // Each listener replaces the previous one, so the number of sockets stays the same.
        for port in [7_001, 7_002, 7_003] {
            writeln!(input, "{port}").unwrap();
            output.next().unwrap().unwrap();
            output.next().unwrap().unwrap();
            let is_found = (0..=OTHER_CONNECTIONS_EVERY + OTHER_NAMESPACES_EVERY).any(|_| {
                let (snapshot, _) = collector.scan();
                let own = snapshot.listeners.iter().filter(|listener| listener.pid == child.id());
                own.map(|listener| listener.port).eq([port])
            });
            assert!(is_found, "{port}");
        }
        drop(input);
        child.wait().unwrap();
    }

    #[test]
    fn scan_is_cheap() {
        let mut collector = Collector::default();
        collector.scan();
        // Measure this thread's CPU time, so that other programs on the machine do not matter.
        let used = || clock_gettime(ClockId::ThreadCPUTime);
        let begin = used();
        for _ in 0..5 {
            collector.scan();
        }
        // The target is 10 ms in a release build on an idle machine; this limit is much more lenient.
        let each = Duration::try_from(used() - begin).unwrap() / 5;
        assert!(each.as_millis() < 500, "{each:?}");
    }
}
