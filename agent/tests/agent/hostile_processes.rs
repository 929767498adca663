//! A real agent beside hostile processes of the user `nobody`, as root and with the capabilities of the
//! systemd unit.

use std::fs::{self, File, Permissions};
use std::io::{BufRead as _, BufReader};
use std::os::unix::{fs::PermissionsExt as _, process::CommandExt as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use metaflow_agent::host::inventory::Collector;
use metaflow_testkit::holds_within;
use rustix::process::{Pid, Signal, kill_process, setpriority_process};

const NOBODY: u32 = 65_534;
const UNIT: &str = include_str!("../../../deploy/systemd/metaflow-agent.service");
const TIMEOUT: Duration = Duration::from_secs(60);
/// Each attack on memory used to take more than a gigabyte.
const MEMORY_KIB_MAX: u64 = 256 << 10;

struct Attacker {
    process: Child,
    /// Java processes whose argument files are, respectively, a root-only secret and a file that they own.
    javas: Vec<u32>,
}

impl Attacker {
    fn start(directory: &Path) -> Self {
        fs::set_permissions(directory, Permissions::from_mode(0o777)).unwrap();
        fs::write(directory.join("secret"), "Hunter2").unwrap();
        fs::set_permissions(directory.join("secret"), Permissions::from_mode(0o600)).unwrap();
        let mut command = Command::new("/usr/bin/python3");
        command.args(["-c", include_str!("hostile_processes/attack.py")]).arg(directory);
        command.uid(NOBODY).gid(NOBODY).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().unwrap();
        let line = BufReader::new(process.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        Self { process, javas: line.split(' ').map(|pid| pid.parse().unwrap()).collect() }
    }
}

impl Drop for Attacker {
    fn drop(&mut self) {
        // This closes its input.
        self.process.wait().unwrap();
    }
}

struct Program(Child);

impl Drop for Program {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

fn wait_until(what: &str, log: &Path, condition: impl FnMut() -> bool) {
    assert!(holds_within(TIMEOUT, condition), "{what}:\n{}", fs::read_to_string(log).unwrap());
}

/// Starts the agent through `setpriv` with these options while the attacks run.
fn survives(options: &[String]) {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let _attacker = Attacker::start(directory.path());
    let config = format!("servers = []\ndata_dir = {:?}\n[ebpf]\nenabled = \"required\"\n", path("data"));
    fs::write(path("agent.toml"), config).unwrap();
    let mut command = Command::new("setpriv");
    command.args(options).args([env!("CARGO_BIN_EXE_metaflow-agent"), "--config"]).arg(path("agent.toml"));
    command
        .env("RUST_LOG", "info,metaflow_agent::ebpf::loader=debug")
        .stderr(File::create(path("log")).unwrap());
    let mut agent = Program(command.spawn().unwrap());
    // A new copy of a TLS library shows that files are still examined after the crafted one.
    // It is deleted, as by an upgrade, so opening it needs CAP_CHECKPOINT_RESTORE.
    let library = "import os, ssl, shutil, ctypes, sys\n\
        path = next(line.split()[-1] for line in open('/proc/self/maps') if 'libssl' in line)\n\
        copy = os.open(shutil.copy(path, sys.argv[1]), os.O_RDONLY); os.remove(sys.argv[1])\n\
        ctypes.CDLL(f'/proc/self/fd/{copy}'); sys.stdin.read()";
    wait_until("the agent does not start", &path("log"), || path("data/status.json").exists());
    // Files are examined at a low priority, which takes minutes on a busy machine.
    for thread in fs::read_dir(format!("/proc/{}/task", agent.0.id())).unwrap() {
        let id = thread.unwrap().file_name().to_str().unwrap().parse().unwrap();
        setpriority_process(Pid::from_raw(id), -5).ok();
    }
    let mut command = Command::new("/usr/bin/python3");
    command.args(["-c", library]).arg(path("libssl-copy.so")).uid(NOBODY).gid(NOBODY).stdin(Stdio::piped());
    let _user_of_tls = Program(command.spawn().unwrap());
    wait_until("a new library is not probed", &path("log"), || {
        let log = fs::read_to_string(path("log")).unwrap();
        log.lines().any(|line| line.contains("attached probes to file") && line.contains("libssl-copy.so"))
    });
    let status = fs::read_to_string(format!("/proc/{}/status", agent.0.id())).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
    assert!(peak.unwrap().parse::<u64>().unwrap() < MEMORY_KIB_MAX, "{status}");
    // The exit code is 0 only if every thread shut down cleanly.
    kill_process(Pid::from_child(&agent.0), Signal::TERM).unwrap();
    wait_until("SIGTERM does not end the agent", &path("log"), || agent.0.try_wait().unwrap().is_some());
    assert!(agent.0.wait().unwrap().success(), "{}", fs::read_to_string(path("log")).unwrap());
}

#[test]
fn an_agent_survives_hostile_processes_with_all_and_with_few_capabilities_as_root() {
    survives(&[]);
    // Only the first list: the agent must also work without CAP_SYS_ADMIN, which operators may remove.
    let line = UNIT.replace("\\\n", "");
    let names = line.lines().find_map(|line| line.strip_prefix("AmbientCapabilities=")).unwrap();
    let names: String =
        names.split_whitespace().map(|name| name.replace("CAP_", ",+").to_lowercase()).collect();
    let sets = ["--inh-caps", "--ambient-caps", "--bounding-set"].map(|set| format!("{set}=-all{names}"));
    let user = ["--reuid=61234", "--regid=61234", "--clear-groups", "--no-new-privs"].map(str::to_owned);
    survives(&[&sets[..], &user].concat());
}

#[test]
fn an_argument_file_of_root_does_not_become_a_process_name_as_root() {
    let directory = tempfile::tempdir().unwrap();
    let attacker = Attacker::start(directory.path());
    let (snapshot, _) = Collector::default().scan();
    let [thief, honest] = [0, 1].map(|nth| snapshot.processes[&attacker.javas[nth]].name.as_str());
    assert!(!thief.contains("Hunter2") && honest.contains("Shop"), "{thief} {honest}");
}
