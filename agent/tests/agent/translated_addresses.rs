//! Requests through NAT, with real packets and nftables rules: a client and a server in separate network
//! namespaces, and a forwarding host between them. Needs root, iproute2, nftables and Python.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use metaflow_agent::aggregate::{self, Emitter};
use metaflow_agent::clock;
use metaflow_agent::ebpf::loader::Loopback;
use metaflow_agent::host::inventory::{Conntrack, Host};
use metaflow_agent::network::capture::{LiveConfig, LiveSource, Source as _};
use metaflow_agent::network::flow::{Config, FlowTable, Output};
use metaflow_agent::network::packet::decode;
use metaflow_testkit::rerun;

const REQUESTS: usize = 20;
/// Sends requests to a virtual IP that no interface has.
const CLIENT: &str = "
import socket, sys
print('ready', flush=True)
sys.stdin.readline()
for _ in range(20):
    with socket.create_connection(('10.96.0.1', 80)) as server:
        server.sendall(b'GET /stock HTTP/1.1\\r\\nHost: shop\\r\\n\\r\\n')
        server.recv(1000)
";
const SERVER: &str = "
import socket, sys
print('ready', flush=True)
sys.stdin.readline()
server = socket.create_server(('10.9.2.2', 8080))
print('listens', flush=True)
while True:
    client, _ = server.accept()
    client.recv(1000)
    client.sendall(b'HTTP/1.1 204 No Content\\r\\n\\r\\n')
    client.close()
";
const RULES: &str = "
table ip nat {
    chain coming { type nat hook prerouting priority -100;
        ip daddr 10.96.0.1 tcp dport 80 dnat to 10.9.2.2:8080; }
    chain sending { type nat hook postrouting priority 100; ip saddr 10.9.1.2 masquerade; }
}";

#[track_caller]
fn run(line: &str) {
    let status = Command::new("sh").args(["-c", line]).status().unwrap();
    assert!(status.success(), "{line}");
}

/// A program in its own network namespace, killed when dropped.
struct Peer(Child, BufReader<std::process::ChildStdout>);

impl Peer {
    /// `network` is the third octet of its address.
    fn start(program: &str, network: u8) -> Self {
        let mut command = Command::new("unshare");
        command.args(["--net", "/usr/bin/python3", "-c", program]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let mut peer = Self(child, output);
        peer.expect_line("ready");
        let pid = peer.0.id();
        let inside = format!("nsenter --net=/proc/{pid}/ns/net ip");
        run(&format!("ip link add peer{network} type veth peer name eth0 netns {pid}"));
        run(&format!("ip address add 10.9.{network}.1/24 dev peer{network} && ip link set peer{network} up"));
        run(&format!("{inside} address add 10.9.{network}.2/24 dev eth0 && {inside} link set eth0 up"));
        run(&format!("{inside} route add default via 10.9.{network}.1"));
        peer
    }

    fn expect_line(&mut self, expected: &str) {
        let mut line = String::new();
        self.1.read_line(&mut line).unwrap();
        assert_eq!(line.trim(), expected);
    }

    fn go(&mut self) {
        self.0.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// Captures until each request has been observed on both sides of the host.
fn capture(source: &mut LiveSource) -> Output {
    let (mut table, mut output) = (FlowTable::new(Config::default()), Output::default());
    let deadline = Instant::now() + Duration::from_secs(30);
    while output.records.len() < 2 * REQUESTS {
        assert!(Instant::now() < deadline, "{} views of {REQUESTS} requests", output.records.len());
        let mut take = |frame: &metaflow_agent::network::packet::Frame<'_>| {
            if let Ok(packet) = decode(frame) {
                table.packet(&packet, &mut output);
            }
        };
        source.poll(Duration::from_millis(100), &mut take).unwrap();
    }
    output
}

/// All values in a column.
fn column(chunks: &[aggregate::Chunk], table: &str, name: &str) -> Vec<u64> {
    let of_table = chunks.iter().filter(|chunk| chunk.table.name == table);
    of_table
        .flat_map(|chunk| {
            let field = chunk.table.field(name).unwrap();
            let found = chunk.columns.cells.iter().find(|(known, _)| *known == field);
            found.map_or_else(|| vec![0; chunk.rows as usize], |(_, cells)| cells.clone())
        })
        .collect()
}

#[test]
fn a_request_to_a_virtual_address_counts_once_at_its_real_server_as_root() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root");
    if !rerun::in_network_namespace() {
        return;
    }
    run(&format!("nft '{RULES}'"));
    fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap();
    let (mut client, mut server) = (Peer::start(CLIENT, 1), Peer::start(SERVER, 2));
    server.go();
    server.expect_line("listens");
    let mut source = LiveSource::open::<Loopback>(LiveConfig::default()).unwrap();
    client.go();
    let mut input = aggregate::Input::from(capture(&mut source));

    let mut emitter = Emitter::new(aggregate::Config::default());
    let (mut conntrack, host) = (Conntrack::default(), Host::default());
    emitter.accept(&mut input, clock::now(), &conntrack.wrap(&host));
    emitter.finish(clock::now());
    let chunks = emitter.take();
    assert_eq!(column(&chunks, "application_map.1s", "request").iter().sum::<u64>(), REQUESTS as u64);
    assert_eq!(column(&chunks, "l7_flow_log", "server_port"), [8_080; 2 * REQUESTS]);
    assert_eq!(column(&chunks, "l7_flow_log", "duplicate").iter().sum::<u64>(), REQUESTS as u64);
}
