//! Tests of packet capture on the loopback interface, with real connections. They need root.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use metaflow_agent::ebpf::loader::Loopback;
use metaflow_agent::network::capture::{LiveConfig, LiveSource, Source};
use metaflow_agent::network::flow::{Config, FlowTable, Output};
use metaflow_agent::network::packet::{Frame, Transport, decode, flags};
use metaflow_schema::enums::CloseType;
use metaflow_testkit::{holds_within, rerun};

const REQUEST: &[u8] = b"GET /live HTTP/1.1\r\nHost: lo\r\n\r\n";
const RESPONSE: &[u8] = b"HTTP/1.1 204 No Content\r\n\r\n";
/// Loopback capture with and without eBPF. On kernels without support for it, both use a packet socket.
const EBPF_MODES: [bool; 2] = [true, false];

fn open(config: LiveConfig) -> LiveSource {
    assert!(rustix::process::geteuid().is_root(), "this test needs root");
    LiveSource::open::<Loopback>(config).unwrap()
}

/// Sends one request and response over a new connection. Returns the server's port.
fn exchange(listener: &TcpListener) -> u16 {
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (mut server, _) = listener.accept().unwrap();
    let mut buffer = [0; 100];
    client.write_all(REQUEST).unwrap();
    server.read_exact(&mut buffer[..REQUEST.len()]).unwrap();
    server.write_all(RESPONSE).unwrap();
    client.read_exact(&mut buffer[..RESPONSE.len()]).unwrap();
    drop(client);
    assert_eq!(server.read(&mut buffer).unwrap(), 0);
    listener.local_addr().unwrap().port()
}

/// Processes packets until the flows to a port are closed.
fn flows_to(source: &mut LiveSource, table: &mut FlowTable, port: u16) -> Output {
    let mut output = Output::default();
    let deadline = Instant::now() + Duration::from_secs(20);
    let (mut now, mut fins) = (0, 0);
    while Instant::now() < deadline {
        source
            .poll(Duration::from_millis(100), &mut |frame| {
                now = now.max(frame.timestamp);
                if let Ok(packet) = decode(frame) {
                    if let Transport::Tcp(tcp) = packet.transport
                        && [tcp.source_port, tcp.destination_port].contains(&port)
                    {
                        fins += u8::from(tcp.flags & flags::FIN != 0);
                    }
                    table.packet(&packet, &mut output);
                }
            })
            .unwrap();
        if fins >= 2 {
            // Closed flows wait for late packets, so advance the time.
            table.tick(now + 10_000_000, &mut output);
            return output;
        }
    }
    panic!("no closed connection to port {port} within 20 s: {:?}", source.statistics());
}

fn check_one_exchange(source: &mut LiveSource) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = exchange(&listener);
    let output = flows_to(source, &mut FlowTable::new(Config::default()), port);
    let mut logs = output.logs.iter().filter(|log| log.info.endpoints.server_port == port);
    let log = logs.next().unwrap();
    assert_eq!(logs.next(), None, "each packet is counted once");
    assert_eq!((log.activity.syn, log.activity.synack, log.activity.rtt.count), (1, 1, 1));
    assert_eq!((log.activity.tx.retransmissions, log.activity.rx.retransmissions), (0, 0));
    assert_eq!(
        (log.activity.tx.l4_bytes, log.activity.rx.l4_bytes),
        (REQUEST.len() as u64, RESPONSE.len() as u64)
    );
    assert_eq!((log.activity.l7_request, log.activity.l7_response), (1, 1));
    assert_eq!(log.close_type, CloseType::Finish);
    assert_eq!(source.statistics().dropped, 0);
}

#[test]
fn a_connection_on_loopback_is_seen_once_as_root() {
    for ebpf in EBPF_MODES {
        let interfaces = vec!["lo".to_owned(), "absent0".to_owned()];
        let config = LiveConfig { interfaces, ebpf, ..LiveConfig::default() };
        let mut source = open(config);
        assert_eq!(source.interfaces().collect::<Vec<_>>(), ["lo"]);
        check_one_exchange(&mut source);
    }
}

#[test]
fn all_interfaces_include_loopback_as_root() {
    let mut source = open(LiveConfig::default());
    check_one_exchange(&mut source);
}

#[test]
fn excluded_ports_stay_in_the_kernel_as_root() {
    EBPF_MODES.into_iter().for_each(check_excluded_ports);
}

fn check_excluded_ports(ebpf: bool) {
    let [own, other] = [0, 0].map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
    let excluded = own.local_addr().unwrap().port();
    let config = LiveConfig { excluded_ports: vec![9, excluded], ebpf, ..LiveConfig::default() };
    let mut source = open(config);
    exchange(&own);
    // The same port on IPv6, if the host has it.
    if let Ok(own) = TcpListener::bind(("::1", excluded)) {
        exchange(&own);
    }
    let port = exchange(&other);
    let output = flows_to(&mut source, &mut FlowTable::new(Config::default()), port);
    assert!(output.logs.iter().any(|log| log.info.endpoints.server_port == port));
    assert!(output.logs.iter().all(|log| log.info.endpoints.server_port != excluded), "{:#?}", output.logs);
}

#[test]
fn nothing_is_captured_while_paused_as_root() {
    EBPF_MODES.into_iter().for_each(check_pause);
}

fn check_pause(ebpf: bool) {
    let config = LiveConfig { interfaces: vec!["lo".to_owned()], ebpf, ..LiveConfig::default() };
    let mut source = open(config);
    let [unseen, seen] = [0, 0].map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
    source.pause().unwrap();
    let port = exchange(&unseen);
    source.poll(Duration::ZERO, &mut |_| ()).unwrap();
    let output = flows_to(&mut source, &mut FlowTable::new(Config::default()), exchange(&seen));
    assert!(output.logs.iter().all(|log| log.info.endpoints.server_port != port), "{:#?}", output.logs);
}

/// Once a port is recognized as a web server, its requests are captured in full, but only the start of its
/// responses.
#[test]
fn long_requests_to_known_servers_are_captured_whole_as_root() {
    const LENGTH: usize = 10_000;
    for ebpf in EBPF_MODES {
        let config = LiveConfig { interfaces: vec!["lo".to_owned()], ebpf, ..LiveConfig::default() };
        let mut source = open(config);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = exchange(&listener);
        let mut table = FlowTable::new(Config::default());
        flows_to(&mut source, &mut table, port);
        source.set_detected_protocols(&table.take_recognized());
        let mut client = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        client.write_all(&[b'x'; LENGTH]).unwrap();
        server.read_exact(&mut [0; LENGTH]).unwrap();
        server.write_all(&[b'x'; LENGTH]).unwrap();
        let mut captured = Vec::new();
        let deadline = Instant::now() + Duration::from_secs(20);
        while captured.len() < 2 {
            assert!(Instant::now() < deadline, "{captured:?}: {:?}", source.statistics());
            let mut look = |frame: &Frame<'_>| {
                let long = decode(frame).ok().filter(|packet| packet.payload_length as usize == LENGTH);
                let ports = long.as_ref().map(|packet| packet.transport.ports());
                if let (Some(packet), Some((from, to))) = (long, ports)
                    && (from == port || to == port)
                {
                    captured.push((to == port, packet.payload.len() == LENGTH));
                }
            };
            source.poll(Duration::from_millis(100), &mut look).unwrap();
        }
        captured.sort_unstable();
        assert_eq!(captured, [(false, false), (true, true)], "eBPF: {ebpf}");
    }
}

/// Sends more large packets in 50 ms than the kernel can buffer, so the agent must be woken in time.
#[test]
fn burst_on_loopback_is_captured_without_loss_as_root() {
    const BYTES: usize = 256 << 20;
    for ebpf in EBPF_MODES {
        let config = LiveConfig {
            interfaces: vec!["lo".to_owned()],
            ebpf,
            ring_bytes: 2 << 20,
            ..LiveConfig::default()
        };
        let mut source = open(config);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let sender = std::thread::spawn(move || {
            let mut client = TcpStream::connect(("127.0.0.1", port)).unwrap();
            (0..BYTES >> 16).for_each(|_| client.write_all(&[0; 1 << 16]).unwrap());
        });
        let receiver = std::thread::spawn(move || {
            std::io::copy(&mut listener.accept().unwrap().0, &mut std::io::sink()).unwrap()
        });
        let mut seen = 0;
        let deadline = Instant::now() + Duration::from_secs(20);
        while seen < BYTES && source.statistics().dropped == 0 {
            assert!(Instant::now() < deadline, "{seen} of {BYTES} bytes: {:?}", source.statistics());
            let mut count = |frame: &Frame<'_>| {
                let packet = decode(frame).ok().filter(|packet| packet.transport.ports().1 == port);
                seen += packet.map_or(0, |packet| packet.payload_length as usize);
            };
            source.poll(Duration::from_millis(100), &mut count).unwrap();
        }
        sender.join().unwrap();
        assert_eq!(receiver.join().unwrap(), BYTES as u64);
        assert_eq!(source.statistics().dropped, 0, "eBPF: {ebpf}");
    }
}

#[track_caller]
fn ip(arguments: &str) {
    assert!(Command::new("ip").args(arguments.split(' ')).status().unwrap().success(), "ip {arguments}");
}

#[track_caller]
fn expect_interfaces(source: &mut LiveSource, names: &[&str]) {
    let are_captured = holds_within(Duration::from_secs(20), || {
        source.poll(Duration::from_millis(50), &mut |_| {}).unwrap();
        let mut found: Vec<_> = source.interfaces().collect();
        found.sort_unstable();
        found == names
    });
    assert!(are_captured, "{names:?} {:?}", source.interfaces().collect::<Vec<_>>());
}

#[test]
fn named_interfaces_may_come_and_go_as_root() {
    if !rerun::in_network_namespace() {
        return;
    }
    let interfaces = vec!["lo".to_owned(), "mf0".to_owned()];
    let mut source = open(LiveConfig { interfaces, ..LiveConfig::default() });
    for _ in 0..2 {
        expect_interfaces(&mut source, &["lo"]);
        ip("link add mf0 type veth peer name mf1");
        ip("link set mf0 up");
        expect_interfaces(&mut source, &["lo", "mf0"]);
        ip("link set mf0 down");
        check_one_exchange(&mut source);
        ip("link del mf0");
    }
    expect_interfaces(&mut source, &["lo"]);
}

#[test]
fn many_interfaces_have_one_ring_together_as_root() {
    if !rerun::in_network_namespace() {
        return;
    }
    ip("link set lo down");
    let mut source = open(LiveConfig::default());
    ip("link set lo up");
    expect_interfaces(&mut source, &["lo"]);
    check_one_exchange(&mut source);
    ip("link add mf0 type veth peer name mf1");
    for name in ["mf0", "mf1"] {
        ip(&format!("link set {name} up"));
    }
    expect_interfaces(&mut source, &["lo", "mf0", "mf1"]);
    check_one_exchange(&mut source);
    ip("link add mf2 type veth peer name mf3");
    for name in ["mf2", "mf3"] {
        ip(&format!("link set {name} up"));
    }
    expect_interfaces(&mut source, &["all interfaces"]);
    check_one_exchange(&mut source);
}
