//! Test harness: loads the eBPF programs, turns their records into calls, and starts the child processes to
//! observe.

use std::collections::{HashMap, HashSet};
use std::io::{BufRead as _, BufReader, Write as _};
use std::ops::ControlFlow;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use metaflow_agent::clock;
use metaflow_agent::ebpf::events;
use metaflow_agent::ebpf::loader::{HookMode, Losses, Probes, Settings, Verdict, VerifierStats};
use metaflow_agent::ebpf::request::ProcessRequest;
use metaflow_agent::ebpf::sockets::{Config, Sockets};
use metaflow_agent::ebpf::verdict::SocketVerdict;
use metaflow_agent::network::capture::LocalConnections;
use metaflow_testkit::holds_within;
use rustix::process::{Pid, Signal, kill_process_group};

/// Generous, because the machine is shared. Only failing tests wait this long.
const TEST_TIMEOUT: Duration = Duration::from_secs(100);

/// Whether this kernel's BTF has the socket tracepoints that the first hook mode needs.
pub(crate) fn has_socket_tracepoints() -> bool {
    let types = std::fs::read("/sys/kernel/btf/vmlinux").unwrap();
    memchr::memmem::find(&types, b"\0btf_trace_sock_send_length\0").is_some()
}

/// Callers must be in `sampled` or have `socket_layer` in their name, so that older kernels skip them.
#[track_caller]
pub(crate) fn require_socket_tracepoints() {
    assert!(has_socket_tracepoints(), "this test needs a kernel with the tracepoint sock_send_length");
}

/// Whether the kernel supports multi-uprobe links, which attach a program at many offsets with one
/// descriptor.
pub(crate) fn has_uprobe_multi() -> bool {
    let types = std::fs::read("/sys/kernel/btf/vmlinux").unwrap();
    memchr::memmem::find(&types, b"\0bpf_uprobe_multi_link\0").is_some()
}

/// The hook modes that this kernel supports.
pub(crate) fn hook_modes() -> impl Iterator<Item = HookMode> {
    HookMode::ALL
        .into_iter()
        .filter(|hook_mode| *hook_mode != HookMode::SocketLayer || has_socket_tracepoints())
}

pub(crate) struct Watch {
    probes: Probes,
    sockets: Sockets,
    calls: Vec<ProcessRequest>,
    started: Instant,
    /// Number of events and payload bytes, by the port of either side.
    events: HashMap<u16, (u64, u64)>,
    /// Local and remote port of each connection whose body is not copied.
    skipped: HashSet<[u16; 2]>,
    ignored_sockets: usize,
    unseen_tls: Vec<u32>,
    /// Processes that have no TLS functions to probe.
    pub(crate) unprobeable: Vec<u32>,
}

impl Watch {
    pub(crate) fn start(settings: Settings) -> Self {
        let (probes, report) = Probes::open(&settings);
        let probes = probes.unwrap_or_else(|| panic!("{report:#?}"));
        let expected = match settings.first_hook_mode {
            HookMode::SocketLayer if !has_socket_tracepoints() => HookMode::SyscallExit,
            hook_mode => hook_mode,
        };
        assert_eq!(probes.hook_mode(), expected, "{report:#?}");
        let config = Config {
            sockets_max: 65_536,
            parser_config: Arc::default(),
            tls: settings.tls,
            correlation_id_base: 0,
        };
        let mut sockets = Sockets::new(config);
        sockets.set_clock(clock::wall_minus_monotonic_us());
        let mut watch = Self {
            probes,
            sockets,
            calls: Vec::new(),
            started: Instant::now(),
            events: HashMap::new(),
            skipped: HashSet::new(),
            ignored_sockets: 0,
            unseen_tls: Vec::new(),
            unprobeable: Vec::new(),
        };
        // Probe the libraries of programs that are already running.
        for _ in 0..50 {
            watch.poll();
        }
        watch
    }

    /// Processes pending records.
    pub(crate) fn poll(&mut self) {
        self.poll_with_delayed_verdicts(|| ());
    }

    /// Like `poll`, but calls `meanwhile` before the resulting verdicts reach the kernel.
    pub(crate) fn poll_with_delayed_verdicts(&mut self, meanwhile: impl FnOnce()) {
        let Self { probes, sockets, calls, events: counts, .. } = self;
        let mut executed = Vec::new();
        let taken = probes.poll(&mut |record| {
            if let Ok(event) = events::read(record) {
                if let events::Event::Exec { task } = event {
                    executed.push(task.pid);
                }
                if let events::Event::Transfer { endpoints, data, .. } = event {
                    for port in [endpoints.local.port(), endpoints.remote.port()] {
                        let (events, bytes) = counts.entry(port).or_default();
                        (*events, *bytes) = (*events + 1, *bytes + data.payload.len() as u64);
                    }
                }
                sockets.event(&event, calls);
            }
            ControlFlow::Continue(())
        });
        let now_ms = self.started.elapsed().as_millis() as u64;
        for pid in executed {
            probes.on_exec(pid, now_ms);
        }
        for pid in sockets.take_new_socket_pids() {
            probes.on_new_socket(pid, now_ms);
        }
        probes.search_libraries(now_ms);
        if taken.seen_until.is_some() {
            sockets.on_lost_records(&probes.take_lost());
        }
        sockets.tick(taken.seen_until, calls);
        for pid in sockets.take_unseen_tls().into_keys() {
            probes.on_unseen_tls(pid, now_ms);
            self.unseen_tls.push(pid);
        }
        self.unprobeable.extend(probes.take_unprobeable());
        meanwhile();
        for (source, is_brief) in sockets.overload().take_brief_sources() {
            probes.set_brief(source, is_brief);
        }
        for (target, verdict) in sockets.take_verdicts() {
            self.ignored_sockets += usize::from(verdict == SocketVerdict::Ignore);
            if let SocketVerdict::Skip { .. } = verdict {
                self.skipped.insert([(target.identity >> 16) as u16, target.identity as u16]);
            }
            if let Some(event) = probes.set_socket_verdict(target, verdict) {
                sockets.event(&event, calls);
            }
        }
    }

    /// Ends a one-second sampling interval, with a budget of `rows_max` rows for the next.
    pub(crate) fn sample(&mut self, rows_max: u32) {
        let share = self.sockets.sample(rows_max, Duration::from_secs(1));
        self.probes.set_sample_rate(share);
        self.poll();
    }

    /// Publishes the state that the packet capture thread needs.
    pub(crate) fn publish(&mut self, within_host: &Mutex<LocalConnections>, time: Duration) {
        let mut within_host = within_host.lock().unwrap();
        within_host.busy_ports = self.sockets.overload().busy_ports(time).to_vec();
        within_host.add(self.sockets.overload().take_served());
    }

    /// Runs a command to completion and returns its output.
    pub(crate) fn run(&mut self, command: &mut Command) -> String {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        assert!(self.poll_until(|_| child.try_wait().unwrap().is_some()), "{command:?} does not exit");
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{command:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a Python program.
    pub(crate) fn python(&mut self, program: &str, arguments: &[&str]) -> String {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(program.as_bytes()).unwrap();
        self.run(Command::new("/usr/bin/python3").arg(file.path()).args(arguments))
    }

    /// Starts a Python program that runs until it is dropped.
    pub(crate) fn serve(&self, program: &str, arguments: &[&str]) -> TestProcess {
        TestProcess::start(Command::new("/usr/bin/python3").arg("-c").arg(program).args(arguments))
    }

    /// Processes records until the condition holds.
    pub(crate) fn until(&mut self, mut condition: impl FnMut(&Self) -> bool) {
        let holds = self.poll_until(&mut condition);
        assert!(holds, "{:?} {:?} {:#?}", self.losses(), self.sockets.counters(), self.calls);
    }

    /// Returns false after a timeout.
    fn poll_until(&mut self, mut condition: impl FnMut(&Self) -> bool) -> bool {
        holds_within(TEST_TIMEOUT, || {
            let holds = condition(self);
            if !holds {
                self.poll();
            }
            holds
        })
    }

    /// Waits until a program's TLS library has been probed.
    pub(crate) fn wait_for_libraries(&mut self, process: &TestProcess) {
        self.until(|watch| watch.probes.has_uprobes(process.id()));
    }

    pub(crate) fn has_uprobes(&self, pid: u32) -> bool {
        self.probes.has_uprobes(pid)
    }

    pub(crate) fn is_probed(&self, process: &TestProcess) -> bool {
        self.probes.has_uprobes(process.id())
    }

    pub(crate) fn hook_mode(&self) -> HookMode {
        self.probes.hook_mode()
    }

    pub(crate) fn losses(&self) -> Losses {
        self.probes.losses()
    }

    /// Number of open BPF link descriptors that do not belong to a probed file.
    pub(crate) fn other_descriptors(&self) -> usize {
        let links = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        let names = links.filter_map(|link| std::fs::read_link(link.path()).ok());
        names.filter(|name| name.to_str().is_some_and(|name| name.contains("bpf_link"))).count()
            - self.probes.probed_files().map(|(_, _, descriptors)| descriptors).sum::<usize>()
    }

    /// Number of probes in files under a directory, and of the descriptors that hold them.
    pub(crate) fn probes_below(&self, dir: &Path) -> [usize; 2] {
        let files = self.probes.probed_files().filter(|(path, ..)| path.starts_with(dir));
        files.fold([0; 2], |[probes, held], (_, more, by)| [probes + more, held + by])
    }

    pub(crate) fn program_ids(&self) -> Vec<u32> {
        self.probes.program_ids()
    }

    pub(crate) fn verified(&self) -> Vec<VerifierStats> {
        self.probes.verified()
    }

    /// Pauses or resumes the probes, as when an operator disables or enables the agent.
    pub(crate) fn set_paused(&mut self, paused: bool) {
        if paused {
            self.probes.pause();
        } else {
            self.probes.resume().unwrap();
        }
        assert_eq!(self.probes.is_paused(), paused);
    }

    /// Adds a process to the allowlist.
    pub(crate) fn list_process(&mut self, pid: u32) {
        self.probes.set_process_verdict(pid, Some(Verdict::Listed));
    }

    /// Processes whose TLS traffic could not be observed.
    pub(crate) fn unseen_tls(&self) -> &[u32] {
        &self.unseen_tls
    }

    /// Number of sockets on this port for which the kernel skips the rest of a body.
    pub(crate) fn skipping_sockets(&self, port: u16) -> usize {
        self.skipped.iter().filter(|ports| ports.contains(&port)).count()
    }

    /// Number of transfers from or to a port.
    pub(crate) fn events(&self, port: u16) -> u64 {
        self.events.get(&port).map_or(0, |(events, _)| *events)
    }

    /// How many times the kernel was instructed to ignore a socket.
    pub(crate) fn ignored_sockets(&self) -> usize {
        self.ignored_sockets
    }

    /// Payload bytes that the kernel has copied from transfers on this port.
    pub(crate) fn copied(&self, port: u16) -> u64 {
        self.events.get(&port).map_or(0, |(_, bytes)| *bytes)
    }

    /// Waits for this many calls to a port.
    pub(crate) fn calls_until(&mut self, port: u16, count: usize) -> Vec<ProcessRequest> {
        assert!(
            self.poll_until(|watch| watch.calls_to(port).len() >= count),
            "{} of {count} at {:?}, {:?}: {:#?}",
            self.calls_to(port).len(),
            self.hook_mode(),
            self.losses(),
            self.calls_to(port)
        );
        self.calls_to(port)
    }

    /// The calls through the Unix socket with this path.
    pub(crate) fn calls_through(&self, path: &str) -> Vec<ProcessRequest> {
        self.calls.iter().filter(|call| call.record.texts.socket_path() == path).cloned().collect()
    }

    /// The calls in which a process is the client or the server.
    pub(crate) fn calls_of(&self, pid: u32) -> Vec<ProcessRequest> {
        self.calls.iter().filter(|call| [call.client_pid, call.server_pid].contains(&pid)).cloned().collect()
    }

    pub(crate) fn calls_to(&self, port: u16) -> Vec<ProcessRequest> {
        self.calls.iter().filter(|call| call.info.endpoints.server_port == port).cloned().collect()
    }
}

/// A child process with piped stdin and stdout. Dropping it kills its whole process group.
pub(crate) struct TestProcess {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl TestProcess {
    pub(crate) fn start(command: &mut Command) -> Self {
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        Self { child, output }
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    /// Writes a line to the child's stdin.
    pub(crate) fn send_line(&mut self, line: &str) {
        let mut input = self.child.stdin.take().unwrap();
        writeln!(input, "{line}").unwrap();
        input.flush().unwrap();
        self.child.stdin = Some(input);
    }

    /// Reads the next line from the child's stdout.
    pub(crate) fn line(&mut self) -> String {
        let mut line = String::new();
        assert_ne!(self.output.read_line(&mut line).unwrap(), 0, "it ended");
        line.trim().to_owned()
    }
}

impl Drop for TestProcess {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // The test may have been waiting for a program that is itself stuck.
            Command::new("ps").args(["-eo", "pgid,pid,stat,wchan:32,args"]).status().ok();
        }
        // The child has not been reaped yet, so the process group ID is still its own.
        kill_process_group(Pid::from_child(&self.child), Signal::KILL).unwrap();
        self.child.wait().unwrap();
    }
}
