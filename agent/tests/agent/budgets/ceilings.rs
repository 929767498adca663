//! Checks that the whole agent stays within its resource limits under real loopback traffic. Needs root.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::park_timeout;
use std::time::{Duration, Instant};

/// CPU limit in percent of one CPU. An idle agent uses less than 1 %.
const CPU_LIMIT_PERCENT: u32 = 4;
/// Window over which CPU usage is measured.
const MEASUREMENT_WINDOW: Duration = Duration::from_secs(3);
/// How much load must be shed depends on the machine. Each of the three steps takes three checks, one second
/// apart, after the 15 s of startup, and other programs may compete for CPU.
const TEST_TIMEOUT: Duration = Duration::from_secs(75);

struct Agent(Child);

impl Agent {
    /// Starts an agent without a node that either captures one interface or uses eBPF.
    fn start(dir: &Path, log: &Path, interface: &str, ebpf: &str) -> Self {
        let config = format!(
            "servers = []\nmachine_id = \"ceilings\"\ndata_dir = {:?}\n[capture]\ninterfaces = \
             [{interface:?}]\n[ebpf]\nenabled = {ebpf:?}\n\
             [profile]\non_cpu = false\n[events]\nprocesses = false\n[limits]\ncpu_percent_max = \
             {CPU_LIMIT_PERCENT}\ndisk_free_min = \"1 MiB\"\n",
            dir.join("data")
        );
        let file = dir.join("agent.toml");
        fs::write(&file, config).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_metaflow-agent"));
        command.arg("--config").arg(file).stdin(Stdio::null()).stdout(Stdio::null());
        Self(command.stderr(File::create(log).unwrap()).spawn().unwrap())
    }

    /// Total CPU time: fields 14 and 15 of `/proc/PID/stat`, located from the end of the process name.
    fn cpu(&self) -> Duration {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.0.id())).unwrap();
        let fields = stat.rsplit_once(')').unwrap().1.split_ascii_whitespace();
        let ticks: u64 = fields.skip(11).take(2).map(|field| field.parse::<u64>().unwrap()).sum();
        Duration::from_millis(ticks * 1_000 / rustix::param::clock_ticks_per_second())
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// Sends datagrams until `stop`, each to a different loopback address. That makes each one a new flow, which
/// costs far more than another packet of an existing flow.
fn udp_load(stop: &AtomicBool) {
    const FLOWS: u32 = 1 << 14;
    let one = UdpSocket::bind("127.0.0.1:0").unwrap();
    let other = UdpSocket::bind("0.0.0.0:0").unwrap();
    let port = other.local_addr().unwrap().port();
    let mut buffer = [0; 512];
    let addresses = (0..FLOWS).map(|nth| Ipv4Addr::from(u32::from(Ipv4Addr::LOCALHOST) + nth)).cycle();
    for address in addresses.take_while(|_| !stop.load(Ordering::Relaxed)) {
        one.send_to(&buffer, (address, port)).unwrap();
        other.recv(&mut buffer).unwrap();
    }
}

/// Sends HTTP requests until `stop`, constantly opening new connections.
fn request(stop: &AtomicBool) {
    const REQUEST: &[u8] = b"GET /a HTTP/1.1\r\nHost: lo\r\n\r\n";
    const RESPONSE: &[u8] = b"HTTP/1.1 204 No Content\r\n\r\n";
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let mut buffer = [0; 512];
    while !stop.load(Ordering::Relaxed) {
        let mut client = TcpStream::connect(address).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        for _ in 0..4 {
            client.write_all(REQUEST).unwrap();
            server.read_exact(&mut buffer[..REQUEST.len()]).unwrap();
            server.write_all(RESPONSE).unwrap();
            client.read_exact(&mut buffer[..RESPONSE.len()]).unwrap();
        }
    }
}

#[test]
fn agent_keeps_its_cpu_limit_under_ebpf_load_as_root() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root");
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    // This interface does not exist, so no packets are captured.
    assert_sheds_load(&Agent::start(dir.path(), &log, "none0", "required"), &log, request);
}

#[test]
fn agent_sheds_load_until_below_its_cpu_limit_as_root() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root");
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    assert_sheds_load(&Agent::start(dir.path(), &log, "lo", "off"), &log, udp_load);
}

/// Applies a load and waits until the agent has shed enough to stay below its CPU limit.
fn assert_sheds_load(agent: &Agent, log: &Path, load: fn(&AtomicBool)) {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| load(&stop));
        let begun = Instant::now();
        let has_shed = || fs::read_to_string(log).unwrap().contains("agent is shedding load");
        let ceiling = f64::from(CPU_LIMIT_PERCENT) / 100.0;
        let mut used = f64::MAX;
        while (!has_shed() || used > ceiling) && begun.elapsed() < TEST_TIMEOUT {
            let (before, measured) = (agent.cpu(), Instant::now());
            while measured.elapsed() < MEASUREMENT_WINDOW {
                park_timeout(MEASUREMENT_WINDOW);
            }
            used = (agent.cpu() - before).as_secs_f64() / measured.elapsed().as_secs_f64();
        }
        stop.store(true, Ordering::Relaxed);
        let text = fs::read_to_string(log).unwrap();
        assert!(has_shed(), "the agent never shed load:\n{text}");
        assert!(used <= ceiling, "{used} of a CPU:\n{text}");
    });
}
