//! Checks the agent's peak memory under its most demanding load: pipelined Redis. The test needs root, BPF
//! and the Debian packages redis-server and redis-tools, so its name contains `as_root`.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use metaflow_testkit::{free_port, holds_within, tail};

/// Limit for the whole process, with packet capture and eBPF: ring buffers shared with the kernel (32 MiB by
/// its accounting), code, symbols, and rows in flight.
const BOUND_MB: f64 = 100.0;
/// Agents from other tests on this machine have to exit first.
const TEST_TIMEOUT: Duration = Duration::from_secs(180);
/// Total number of requests, and the pipeline depth.
const REQUESTS: &str = "3000000";
const PIPELINE: &str = "64";

/// A child process that is killed when dropped.
struct Program(Child);

impl Program {
    fn start(command: &mut Command, log: &Path) -> Self {
        let log = File::create(log).unwrap();
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        Self(command.spawn().unwrap())
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// Starts an agent that observes everything, and waits until it has examined the existing processes.
fn agent(dir: &Path) -> Program {
    let config = format!(
        "servers = []\nmachine_id = \"memory\"\ndata_dir = {:?}\n[ebpf]\nenabled = \"required\"\n\
         [limits]\ncpu_percent_max = 1000\ndisk_free_min = \"1 MiB\"\n",
        dir.join("data")
    );
    let (file, log) = (dir.join("agent.toml"), dir.join("agent.log"));
    fs::write(&file, config).unwrap();
    // The page cache holds a newly linked file in large blocks, which count as resident as a whole.
    let program = File::open(env!("CARGO_BIN_EXE_metaflow-agent")).unwrap();
    program.sync_all().unwrap();
    rustix::fs::fadvise(&program, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    let start = || {
        Program::start(Command::new(env!("CARGO_BIN_EXE_metaflow-agent")).arg("--config").arg(&file), &log)
    };
    let mut agent = start();
    let has_started = holds_within(TEST_TIMEOUT, || {
        if agent.0.try_wait().unwrap().is_some() {
            agent = start();
        }
        let log = fs::read_to_string(&log).unwrap();
        log.contains("capturing") && log.contains("process lifecycle events")
    });
    assert!(has_started, "{}", tail(&log));
    // Reset the peak RSS.
    fs::write(format!("/proc/{}/clear_refs", agent.0.id()), "5").unwrap();
    agent
}

/// Peak resident memory of a process.
fn peak_mb(pid: u32) -> f64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.split_whitespace().next().unwrap().parse::<f64>().unwrap() * 1_024.0 / 1e6
}

/// Number of requests in the agent's status file.
fn sessions(dir: &Path) -> u64 {
    let text = fs::read_to_string(dir.join("data/status.json")).unwrap_or_default();
    let status: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
    status["sessions"].as_u64().unwrap_or(0)
}

#[test]
fn pipelined_overload_uses_bounded_memory_as_root() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_port();
    let number = port.to_string();
    let mut server = Command::new("redis-server");
    server.args(["--port", &number, "--bind", "127.0.0.1", "--save", "", "--appendonly", "no", "--dir"]);
    let _server = Program::start(server.arg(dir.path()), &dir.path().join("redis.log"));
    assert!(holds_within(TEST_TIMEOUT, || TcpStream::connect(("127.0.0.1", port)).is_ok()));
    let agent = agent(dir.path());
    let client = Command::new("redis-benchmark")
        .args(["-p", &number, "-P", PIPELINE, "-c", "32", "-n", REQUESTS, "-t", "get", "-q"])
        .output()
        .unwrap();
    assert!(client.status.success(), "{client:?}");
    assert!(holds_within(TEST_TIMEOUT, || sessions(dir.path()) > 10_000));
    let peak = peak_mb(agent.0.id());
    eprintln!("{peak:.1} MB");
    let status = fs::read_to_string(dir.path().join("data/status.json")).unwrap();
    assert!(peak < BOUND_MB, "{peak} MB\n{status}");
}
