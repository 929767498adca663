//! Scans /proc and netlink for processes and sockets, cheaply enough to do it every second.
//!
//! Each scan reads the list of processes and one line of each. The details of a process are read when it is
//! new, once more in the next scan (it may have moved to its cgroup by then), and when its name changes. The
//! links in /proc/PID/fd are read only when a socket has an unknown inode, and at most [`LINKS_MAX`] per
//! scan.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read as _},
    net::IpAddr,
    os::unix::ffi::OsStrExt as _,
};

use metaflow_wire::{Interface, Process};
use rustc_hash::{FxHashMap, FxHashSet};

use super::{
    Host, Listener, Snapshot, Socket,
    containers::Containers,
    details,
    inherited_ports::{self, Heirs},
    netlink, other_networks,
    process::Stat,
    sockets::{self, Entry},
};
use crate::{
    observed::{self, proc},
    watchdog,
};

/// Most processes that are reported: 10,000 fill half a message.
const PROCESSES_MAX: usize = 10_000;
/// Most listening sockets that are reported.
const LISTENERS_MAX: usize = 20_000;
/// Most links in /proc/PID/fd that are read in one scan; this takes about 50 ms in the worst case.
const LINKS_MAX: usize = 20_000;
/// Most links of one process that are read.
const PROCESS_LINKS_MAX: usize = 1 << 20;
/// Most network namespaces whose sockets are read.
const NAMESPACES_MAX: usize = 64;
/// The sockets of other network namespaces are read every so many scans.
const OTHER_NAMESPACES_EVERY: u32 = 5;
/// Longest text of one socket table: about 100,000 sockets.
const TEXT_MAX: usize = 16 << 20;
/// Most new processes in one scan that are checked for a listener of systemd.
const FRESH_MAX: usize = 64;
/// In how many scans the process of a socket is searched for. Sockets of the kernel have none.
const SEARCHES_MAX: u8 = 3;
/// The interfaces are read every so many scans.
const INTERFACES_EVERY: u32 = 5;
/// Connections are read at least every so many scans, even if the kernel's counters say that none began or
/// ended.
const CONNECTIONS_EVERY: u32 = 10;
/// The same for connections of other network namespaces.
const OTHER_CONNECTIONS_EVERY: u32 = 60;
/// A process is checked in every scan while it is young, and later only every few scans: old processes rarely
/// start another program.
const YOUNG_LOOKS: u32 = 10;
const SETTLED_EVERY: u32 = 5;
/// The list of kernel threads is cleared every so many scans, because their process ids can be reused.
const KERNEL_THREADS_EVERY: u32 = 60;

/// Names of MetaFlow's own programs: the node (which also runs the engine) and the agent.
pub(crate) const OWN: [&str; 2] = ["metaflow", "metaflow-agent"];

const TCP: u8 = 6;
const UDP: u8 = 17;
const TABLES: [(&str, u8); 4] = [("tcp", TCP), ("tcp6", TCP), ("udp", UDP), ("udp6", UDP)];

struct Known {
    stat: Stat,
    process: Process,
    namespace: u64,
    /// The process is new, so its details are read once more in the next scan.
    is_fresh: bool,
    /// The scan in which the details were read.
    read_at: u32,
}

impl Known {
    /// A number that identifies the process. The sum over all processes changes when one begins or ends.
    fn number(&self, pid: u32) -> u64 {
        u64::from(pid).wrapping_mul(self.stat.start_ticks | 1)
    }

    fn is_due(&self, pid: u32, look: u32) -> bool {
        look.wrapping_sub(self.read_at) < YOUNG_LOOKS || look.wrapping_add(pid).is_multiple_of(SETTLED_EVERY)
    }
}

/// Sockets of another network namespace.
#[derive(Default)]
struct Other {
    /// The kernel's counters of its TCP connections and sockets, and the sum of its processes, when the
    /// sockets were read.
    counted: Option<([u32; 5], [u32; 2], u64)>,
    /// The counters were the same in the scan before, too. If not, a connection may be so new that it has no
    /// process yet.
    is_settled: bool,
    read_at: u32,
    addresses: Vec<IpAddr>,
    tcp: Vec<(u8, Entry)>,
    udp: Vec<(u8, Entry)>,
}

/// Scans the host and remembers what the next scan can reuse.
#[derive(Default)]
pub struct Collector {
    looks: u32,
    known: BTreeMap<u32, Known>,
    kernel_threads: FxHashSet<u32>,
    /// Process of each socket, by inode.
    inodes: FxHashMap<u64, u32>,
    /// Processes that use the listeners of systemd and others.
    heirs: Heirs,
    /// Sockets whose process was not found, and how often it was searched for.
    searched: FxHashMap<u64, u8>,
    /// Process at which the next search continues, when the last one reached its limit of links.
    search_from: u32,
    interfaces: Vec<Interface>,
    /// TCP connections, and the kernel's counters when they were read. The counters are none if some
    /// connections had no process yet.
    connections: Vec<(u8, Entry)>,
    counted: Option<[u32; 5]>,
    /// Listening TCP sockets and all UDP sockets. `in_use` has the number of sockets and the sum of the
    /// processes when they were read.
    listening: Vec<(u8, Entry)>,
    in_use: Option<([u32; 4], u64)>,
    /// Sockets of other network namespaces, by the namespace's inode.
    others: FxHashMap<u64, Other>,
    containers: Containers,
    text: Vec<u8>,
}

impl Collector {
    pub fn look(&mut self) -> (Snapshot, Host) {
        if self.looks.is_multiple_of(INTERFACES_EVERY) {
            match netlink::interfaces() {
                Ok(interfaces) => self.interfaces = interfaces,
                Err(error) => tracing::debug!(%error, "failed to read interfaces"),
            }
        }
        if self.looks.is_multiple_of(KERNEL_THREADS_EVERY) {
            self.kernel_threads.clear();
        }
        self.looks = self.looks.wrapping_add(1);
        self.look_at_processes();
        let entries = self.read_tables();
        self.search(&entries);
        self.hand_over(&entries);
        let sockets = || {
            entries.iter().filter_map(|(ip_protocol, entry)| {
                let pid = *self.inodes.get(&entry.inode)?;
                let heir =
                    self.heirs.of(*ip_protocol, entry.local.port()).filter(|_| is_launcher(&self.known, pid));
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
            .filter(|(_, known)| OWN.contains(&known.process.name.as_str()))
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
        .with_contained(contained.iter().copied());
        let processes = self.known.iter().map(|(pid, known)| (*pid, known.process.clone())).collect();
        let containers = self
            .containers
            .look(self.known.iter().map(|(pid, known)| (*pid, known.process.container_id.as_str())));
        let mut interfaces = self.interfaces.clone();
        if !contained.is_empty() {
            interfaces.push(other_networks::interface(&contained));
        }
        (Snapshot { processes, containers, listeners, interfaces, ..Snapshot::default() }, host)
    }

    fn look_at_processes(&mut self) {
        let mut alive = FxHashSet::default();
        let mut due = Vec::new();
        for pid in proc::pids().take(PROCESSES_MAX * 4) {
            if self.kernel_threads.contains(&pid) {
                continue;
            }
            if self.known.get(&pid).is_some_and(|known| !known.is_due(pid, self.looks)) {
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
                self.known.insert(pid, Known { read_at: self.looks, ..read_known(pid, stat, is_new) });
            }
        }
        self.known.retain(|pid, _| alive.contains(pid));
        // The wall clock may have been set since the last scan.
        let host_started = details::host_started();
        for known in self.known.values_mut() {
            known.process.started = details::started(host_started, known.stat.start_ticks);
        }
    }

    /// Returns the sockets of every network namespace that has a process. Those of this namespace come from
    /// netlink; those of others from files in /proc, which cost more and are read less often.
    fn read_tables(&mut self) -> Vec<(u8, Entry)> {
        let own = proc::own_namespace("net").unwrap_or(0);
        let mut entries = Vec::new();
        self.read_own();
        entries.extend_from_slice(&self.listening);
        entries.extend_from_slice(&self.connections);
        // For each namespace one of its processes, and a number that changes when a process begins or ends.
        let mut namespaces: FxHashMap<u64, (u32, u64)> = FxHashMap::default();
        // The namespace is 0 for processes that the agent may not inspect.
        let others = self.known.iter().filter(|(_, known)| ![0, own].contains(&known.namespace));
        for (pid, known) in others {
            if namespaces.len() < NAMESPACES_MAX || namespaces.contains_key(&known.namespace) {
                let (_, all) = namespaces.entry(known.namespace).or_insert((*pid, 0));
                *all = all.wrapping_add(known.number(*pid));
            }
        }
        self.others.retain(|namespace, _| namespaces.contains_key(namespace));
        let is_time = self.looks % OTHER_NAMESPACES_EVERY == 1;
        // A new container may serve at once.
        namespaces.retain(|namespace, _| is_time || !self.others.contains_key(namespace));
        for (namespace, (pid, all)) in namespaces {
            self.read_other(namespace, &pid.to_string(), all);
        }
        for Other { tcp, udp, .. } in self.others.values() {
            entries.extend(tcp.iter().chain(udp));
        }
        entries
    }

    /// Reads the sockets of this network namespace, if sockets or processes began or ended. It is not done
    /// every time, because the kernel has to go through large tables.
    fn read_own(&mut self) {
        let of = |ip_protocol| move |entry| (ip_protocol, entry);
        let is_time = self.looks.is_multiple_of(CONNECTIONS_EVERY);
        let counted = netlink::connections_counted("self");
        if counted.is_none() || counted != self.counted || is_time {
            let (connections, is_whole) = self.tcp_sockets(sockets::CONNECTED);
            self.connections = connections;
            self.counted = counted.filter(|_| is_whole);
        }
        let processes =
            self.known.iter().fold(0, |all: u64, (pid, known)| all.wrapping_add(known.number(*pid)));
        let in_use = netlink::sockets_in_use("self").map(|in_use| (in_use, processes));
        if in_use.is_none() || in_use != self.in_use || is_time {
            let (mut listening, _) = self.tcp_sockets(sockets::LISTENING);
            match netlink::udp_sockets() {
                Ok(sockets) => listening.extend(sockets.into_iter().map(of(UDP))),
                // UDP has a kernel module of its own, which may be missing.
                Err(_) => self.read_texts("self", UDP, &mut listening),
            }
            (self.listening, self.in_use) = (listening, in_use);
        }
    }

    /// The TCP sockets of this network namespace in these states, and whether each has a process.
    fn tcp_sockets(&mut self, states: u32) -> (Vec<(u8, Entry)>, bool) {
        if let Ok((found, is_whole)) = netlink::tcp_sockets(states) {
            return (found.into_iter().map(|entry| (TCP, entry)).collect(), is_whole);
        }
        // The kernel lacks the module for it (tcp_diag).
        let mut found = Vec::new();
        self.read_texts("self", TCP, &mut found);
        found.retain(|(_, entry)| entry.is_listener == (states == sockets::LISTENING));
        (found, true)
    }

    /// Reads the sockets of another network namespace, if connections or processes began or ended. It is not
    /// done every time: the kernel goes through the connections of all namespaces, which takes milliseconds.
    fn read_other(&mut self, namespace: u64, process: &str, processes: u64) {
        let counted = netlink::connections_counted(process)
            .zip(netlink::sockets_in_use(process))
            .map(|(connections, [tcp, tcp6, ..])| (connections, [tcp, tcp6], processes));
        let mut other = self.others.remove(&namespace).unwrap_or_default();
        let is_same = counted.is_some() && counted == other.counted;
        let age = self.looks.wrapping_sub(other.read_at);
        if !is_same || !other.is_settled || age >= OTHER_CONNECTIONS_EVERY {
            let addresses = other_networks::addresses(process);
            other =
                Other { counted, is_settled: is_same, read_at: self.looks, addresses, ..Other::default() };
            self.read_texts(process, TCP, &mut other.tcp);
            other_networks::spread_listeners(&mut other.tcp, &other.addresses);
        }
        other.udp.clear();
        self.read_texts(process, UDP, &mut other.udp);
        other_networks::spread_listeners(&mut other.udp, &other.addresses);
        self.others.insert(namespace, other);
    }

    fn read_texts(&mut self, process: &str, ip_protocol: u8, entries: &mut Vec<(u8, Entry)>) {
        for (table, _) in TABLES.iter().filter(|(_, protocol)| *protocol == ip_protocol) {
            // Each read makes the kernel start at the beginning of its table, so few large reads are cheaper.
            self.text.clear();
            let read = proc::net_table(process, table)
                .and_then(|mut file| read_in_large_pieces(&mut file, &mut self.text));
            if read.is_ok() {
                let text = String::from_utf8_lossy(&self.text);
                entries.extend(sockets::parse(&text).map(|entry| (ip_protocol, entry)));
            }
        }
    }

    /// Finds out who uses the listeners of processes that listen for others.
    fn hand_over(&mut self, entries: &[(u8, Entry)]) {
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
        self.heirs.forget_reused(start_of);
        for (ip_protocol, entry) in entries.iter().filter(|(_, entry)| !entry.is_listener) {
            let port = (*ip_protocol, entry.local.port());
            if listening.contains_key(&port)
                && let Some(pid) = self.inodes.get(&entry.inode)
                && !is_launcher(&self.known, *pid)
                && let Some(start_ticks) = start_of(*pid)
            {
                self.heirs.learn(port, *pid, start_ticks, start_of);
            }
        }
        // A service that systemd has just started has the listener itself.
        let fresh =
            self.known.iter().filter(|(pid, known)| known.is_fresh && !is_launcher(&self.known, **pid));
        for (pid, known) in fresh.take(FRESH_MAX) {
            let inodes: FxHashSet<u64> = descriptors(*pid).flatten().collect();
            for port in listening.iter().filter(|(_, inode)| inodes.contains(inode)).map(|(port, _)| *port) {
                self.heirs.learn(port, *pid, known.stat.start_ticks, start_of);
            }
        }
    }

    /// Finds the processes of sockets that are new.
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
        // Begins where the last search ended and goes round once.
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
                // The process that a listener was opened for has it, too.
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

/// Whether a process listens for others.
fn is_launcher(known: &BTreeMap<u32, Known>, pid: u32) -> bool {
    known.get(&pid).is_some_and(|known| inherited_ports::LAUNCHERS.contains(&known.process.name.as_str()))
}

/// For each open file of a process the inode of its socket, if it is one. Nothing if the process has ended,
/// or belongs to another user and may not be read.
fn descriptors(pid: u32) -> impl Iterator<Item = Option<u64>> {
    let inodes = proc::descriptors(pid, |descriptors| {
        let inode = |open: proc::Descriptor| sockets::parse_link(open.target()?.as_os_str().as_bytes());
        descriptors.take(PROCESS_LINKS_MAX).map(inode).collect::<Vec<_>>()
    });
    inodes.into_iter().flatten()
}

fn read_in_large_pieces(file: &mut File, text: &mut Vec<u8>) -> io::Result<()> {
    const PIECE: usize = 256 << 10;
    while text.len() < TEXT_MAX {
        let length = text.len();
        text.resize(length + PIECE, 0);
        let read = file.read(&mut text[length..])?;
        text.truncate(length + read);
        if read == 0 {
            break;
        }
    }
    Ok(())
}

fn read_known(pid: u32, stat: Stat, is_fresh: bool) -> Known {
    let skipped = observed::skipped_calls();
    let (process, namespace) = (details::read(pid, &stat), proc::namespace(pid, "net").unwrap_or(0));
    // Details that could not be read in time are read again.
    let is_fresh = is_fresh || observed::skipped_calls() != skipped;
    Known { stat, process, namespace, is_fresh, read_at: 0 }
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
    use crate::{emit::HostInfo as _, flow::Ends};

    #[test]
    fn its_own_listener_and_connections_are_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let connection = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        let (snapshot, host) = Collector::default().look();
        let pid = std::process::id();
        let own = Listener { ip: server.ip(), port: server.port(), ip_protocol: TCP, pid };
        assert!(snapshot.listeners.contains(&own), "{:?}", snapshot.listeners);
        let process = &snapshot.processes[&pid];
        assert!(!process.name.is_empty() && process.start_ticks > 0, "{process:?}");
        let ends = Ends {
            client_ip: client.ip(),
            server_ip: server.ip(),
            client_port: client.port(),
            server_port: server.port(),
            ip_protocol: TCP,
        };
        assert_eq!(host.pids(&ends), (pid, pid));
        drop(connection);
    }

    #[test]
    fn a_child_is_noticed_when_it_starts_and_when_it_ends() {
        let mut collector = Collector::default();
        let (before, _) = collector.look();
        let mut child = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        let pid = child.id();
        let (during, _) = collector.look();
        let delta = during.delta(&before, 2).unwrap();
        assert!(delta.processes.iter().any(|process| process.pid == pid), "{delta:?}");
        drop(child.stdin.take());
        child.wait().unwrap();
        let (after, _) = collector.look();
        assert!(after.delta(&during, 3).unwrap().gone_pids.contains(&pid));
    }

    #[test]
    fn listeners_of_another_network_namespace_are_found_and_forgotten_as_root() {
        const PROGRAM: &str = "import socket, sys\n\
            for line in sys.stdin:\n\
            \x20   server = socket.create_server(('', int(line)))\n\
            \x20   print(line, flush=True)\n";
        if !rustix::process::geteuid().is_root() {
            return;
        }
        let mut command = Command::new("unshare");
        command.args(["--net", "/usr/bin/python3", "-c", PROGRAM]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut input = child.stdin.take().unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut collector = Collector::default();
        // Each listener replaces the one before, so the number of sockets stays the same.
        for port in [7_001, 7_002, 7_003] {
            writeln!(input, "{port}").unwrap();
            output.next().unwrap().unwrap();
            output.next().unwrap().unwrap();
            let is_found = (0..=OTHER_CONNECTIONS_EVERY + OTHER_NAMESPACES_EVERY).any(|_| {
                let (snapshot, _) = collector.look();
                let own = snapshot.listeners.iter().filter(|listener| listener.pid == child.id());
                own.map(|listener| listener.port).eq([port])
            });
            assert!(is_found, "{port}");
        }
        drop(input);
        child.wait().unwrap();
    }

    #[test]
    fn a_look_costs_little() {
        let mut collector = Collector::default();
        collector.look();
        // Measured as CPU time of this thread, so other programs on the machine do not matter.
        let used = || clock_gettime(ClockId::ThreadCPUTime);
        let begin = used();
        for _ in 0..5 {
            collector.look();
        }
        // The goal is 10 ms in a release build on a quiet machine; this limit is ten times as high.
        let each = Duration::try_from(used() - begin).unwrap() / 5;
        assert!(each.as_millis() < 500, "{each:?}");
    }
}
