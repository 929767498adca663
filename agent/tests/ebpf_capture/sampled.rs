//! Connections with more requests than the row budget allows: a sample is reported, and all are counted.

#[path = "sampled/slow.rs"]
mod slow;

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

use metaflow_agent::clock;
use metaflow_agent::ebpf::loader::{HookMode, Loopback, Settings};
use metaflow_agent::ebpf::request::ProcessRequest;
use metaflow_agent::ebpf::request::RequestSums;
use metaflow_agent::network::capture::{LiveConfig, LiveSource, Source};
use metaflow_agent::network::flow::{Activity, Config, FlowReport, FlowTable, Output};
use metaflow_agent::network::packet::decode;
use metaflow_schema::enums::{CloseType, L7Type, ObservationPoint, ResponseStatus};
use metaflow_testkit::rerun;
use socket2::{Domain, Socket, Type};

use super::watch::{TestProcess, Watch, require_socket_tracepoints};

/// An HTTP server, and a client in a separate process that sends as many requests as stdin specifies. Every
/// fifth path does not exist, every eighth request fails, and every seventh response is preceded by "100
/// Continue".
const HTTP_PROGRAM: &str = r#"
import os, socket, sys
server = socket.create_server(("127.0.0.1", 0))
if os.fork():
    peer, _ = server.accept()
    peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    while True:
        request = peer.recv(1000)
        if not request:
            break
        number = int(request.split()[1][1:])
        if number % 7 == 0:
            peer.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")
            peer.recv(1000)
        status = 404 if number % 5 == 0 else 503 if number % 8 == 0 else 200
        peer.sendall(b"HTTP/1.1 %d So\r\nContent-Length: 2\r\n\r\n" % status)
        peer.sendall(b"ok")
    peer.close()
    os.wait()
else:
    client = socket.create_connection(server.getsockname())
    print(server.getsockname()[1], os.getpid(), flush=True)
    number = 0
    for line in sys.stdin:
        for _ in range(int(line)):
            number += 1
            length = 1 if number % 7 == 0 else 0
            client.sendall(b"POST /%d HTTP/1.1\r\nHost: lo\r\nContent-Length: %d\r\n\r\n" % (number, length))
            if length:
                client.recv(1000)
                client.sendall(b"x")
            reply = b""
            while not reply.endswith(b"ok"):
                reply += client.recv(1000)
        print("done", flush=True)
        if number > 1000:
            break
"#;

/// Like `HTTP_PROGRAM`, for Redis. No real server fails on demand, so this mock returns a client error for
/// every fifth command and a server error for every eighth. `TOGETHER` commands are pipelined.
const REDIS_PROGRAM: &str = r#"
import os, socket, sys
TOGETHER = 1
def reply(number):
    if number % 5 == 0:
        return b"-WRONGTYPE no\r\n"
    return b"-LOADING it\r\n" if number % 8 == 0 else b":%d\r\n" % number
server = socket.create_server(("127.0.0.1", 0))
if os.fork():
    peer, _ = server.accept()
    while True:
        request = peer.recv(1000)
        if not request:
            break
        peer.sendall(b"".join(reply(int(number)) for number in request.split()[4::5]))
    peer.close()
    os.wait()
else:
    client = socket.create_connection(server.getsockname())
    print(server.getsockname()[1], os.getpid(), flush=True)
    number = 0
    for line in sys.stdin:
        for _ in range(int(line) // TOGETHER):
            commands = range(number + 1, number + 1 + TOGETHER)
            number += TOGETHER
            client.sendall(b"".join(b"*2\r\n$3\r\nGET\r\n$5\r\n%05d\r\n" % command for command in commands))
            replies = 0
            while replies < TOGETHER:
                replies += client.recv(1000).count(b"\n")
        print("done", flush=True)
        if number > 1000:
            break
"#;

/// Like `HTTP_PROGRAM`, for MySQL, whose servers read the packet header separately. Every eleventh command
/// prepares a statement.
const MYSQL_PROGRAM: &str = r##"
import os, socket, struct, sys
def packet(number, content):
    return struct.pack("<I", len(content))[:3] + bytes([number]) + content
def error(number, state):
    return b"\xff" + struct.pack("<H", number) + b"#" + state + b"no"
server = socket.create_server(("127.0.0.1", 0))
if os.fork():
    peer, _ = server.accept()
    while True:
        header = peer.recv(4)
        if not header:
            break
        command = peer.recv(int.from_bytes(header[:3], "little"))
        number = int(command.split(b"thing_")[1])
        if number % 5 == 0:
            reply = error(1064, b"42000")
        elif number % 8 == 0:
            reply = error(1205, b"HY000")
        elif command[0] == 0x16:
            reply = b"\0" + struct.pack("<IHHBH", number, 0, 0, 0, 0)
        else:
            reply = b"\0\0\0\2\0\0\0"
        peer.sendall(packet(1, reply))
    peer.close()
    os.wait()
else:
    client = socket.create_connection(server.getsockname())
    print(server.getsockname()[1], os.getpid(), flush=True)
    number = 0
    for line in sys.stdin:
        for _ in range(int(line)):
            number += 1
            code = b"\x16" if number % 11 == 0 else b"\x03"
            client.sendall(packet(0, code + b"SELECT * FROM thing_%d" % number))
            client.recv(1000)
        print("done", flush=True)
        if number > 1000:
            break
"##;

/// Totals of requests, responses, client errors and server errors: first for reported calls, then for counted
/// ones.
fn sums(calls: &[ProcessRequest]) -> [[u32; 4]; 2] {
    let mut sums = [[0; 4]; 2];
    for call in calls {
        let is = |status| u32::from(call.record.status == status);
        let (index, more) = match call.counted {
            Some(RequestSums { requests, responses, client_errors, server_errors, .. }) => {
                (1, [requests, responses, client_errors, server_errors])
            }
            None => {
                assert_eq!(call.record.l7_type, L7Type::Session, "{call:?}");
                (0, [1, 1, is(ResponseStatus::ClientError), is(ResponseStatus::ServerError)])
            }
        };
        sums[index].iter_mut().zip(more).for_each(|(sum, more)| *sum += more);
    }
    sums
}

#[test]
fn busy_connection_is_sampled_and_fully_counted_as_root() {
    check(HTTP_PROGRAM, true);
}

#[test]
fn busy_connection_with_unobserved_server_is_counted_at_the_client_as_root() {
    check(HTTP_PROGRAM, false);
}

#[test]
fn busy_redis_connection_is_sampled_and_fully_counted_as_root() {
    check(REDIS_PROGRAM, true);
}

#[test]
fn redis_pipelines_are_sampled_and_the_rest_estimated_as_root() {
    let program = REDIS_PROGRAM.replace("TOGETHER = 1\n", "TOGETHER = 7\n");
    let calls = check_each(&program, true, [98, 2_002], 0.3);
    let counted: Vec<_> = calls.iter().filter_map(|call| call.counted).collect();
    assert!(counted.iter().all(|counted| counted.requests.is_multiple_of(7)), "{counted:?}");
}

#[test]
fn busy_mysql_connection_is_sampled_but_reports_every_prepare_as_root() {
    let calls = check(MYSQL_PROGRAM, true);
    let mut prepared = 0;
    for call in calls.iter().filter(|call| call.counted.is_none()) {
        let is_prepared = call.record.texts.request_type() == "COM_STMT_PREPARE";
        let (_, number) = call.record.texts.request_resource().rsplit_once("thing_").unwrap();
        assert_eq!(is_prepared, number.parse::<u32>().unwrap().is_multiple_of(11), "{call:?}");
        prepared += u32::from(is_prepared);
    }
    assert!(calls.is_empty() || prepared == 2 * (2_100 / 11), "{prepared} on both sides");
}

/// Starts a program and observes either only its client or both sides. Other programs are excluded, since
/// they could fill the ring buffer.
fn serve(script: &str, is_server_seen: bool) -> (Watch, TestProcess, u16) {
    let first_hook_mode = HookMode::SocketLayer;
    let mut watch =
        Watch::start(Settings { first_hook_mode, tls: false, only_listed: true, ..Settings::default() });
    let mut program = watch.serve(script, &[]);
    let line = program.line();
    let (port, client) = line.split_once(' ').unwrap();
    watch.list_process(client.parse().unwrap());
    if is_server_seen {
        watch.list_process(program.id());
    }
    (watch, program, port.parse().unwrap())
}

#[track_caller]
fn check(script: &str, is_server_seen: bool) -> Vec<ProcessRequest> {
    check_each(script, is_server_seen, [100, 2_000], 0.0)
}

/// Sends `sent` requests, first without and then with sampling, and checks what was reported and counted.
/// Error counts may be off by the fraction `error`. Returns the calls.
#[track_caller]
fn check_each(script: &str, is_server_seen: bool, sent: [u32; 2], error: f64) -> Vec<ProcessRequest> {
    require_socket_tracepoints();
    let (mut watch, mut program, port) = serve(script, is_server_seen);
    let points = [ObservationPoint::ClientProcess, ObservationPoint::ServerProcess];
    let points = &points[..1 + usize::from(is_server_seen)];
    let (mut all, mut longest_ns) = (0, 0);
    for sent in sent {
        let started = std::time::Instant::now();
        program.send_line(&sent.to_string());
        assert_eq!(program.line(), "done");
        longest_ns = longest_ns.max(started.elapsed().as_nanos() as u64);
        all += sent;
        watch.until(|watch| {
            let [reported, counted] = sums(&watch.calls_to(port));
            // Some counts may only arrive when the connection closes.
            reported[0] + counted[0] == points.len() as u32 * all
        });
        watch.sample(40 * points.len() as u32);
    }
    let calls = watch.calls_to(port);
    let errors = [5, 8].map(|nth| {
        (1..=all).filter(|number| number % nth == 0 && (nth == 5 || number % 5 != 0)).count() as u32
    });
    let reported = points.iter().map(|point| {
        let calls: Vec<_> = calls.iter().filter(|call| call.point == *point).cloned().collect();
        let [reported, counted] = sums(&calls);
        let sum: Vec<_> =
            reported.iter().zip(counted).map(|(reported, counted)| reported + counted).collect();
        // Outcomes are counted on the server side, if it is observed.
        if *point == points[points.len() - 1] {
            assert_eq!(sum[1], all, "{point:?}");
            for (sum, errors) in sum[2..].iter().zip(errors.map(f64::from)) {
                assert!((f64::from(*sum) - errors).abs() <= error * errors, "{point:?} {sum} {errors}");
            }
        }
        assert_eq!(sum[0], all);
        assert!((sent[0] + 1..1_000).contains(&reported[0]), "{reported:?} {counted:?}");
        let durations = calls.iter().filter_map(|call| call.counted).filter(|counted| counted.responses > 0);
        assert!(durations.clone().all(|counted| counted.duration_max_ns <= counted.duration_sum_ns));
        assert!(durations.clone().all(|counted| (1_000..longest_ns).contains(&counted.duration_max_ns)));
        let reported = calls.iter().filter(|call| call.counted.is_none());
        reported.map(|call| call.record.texts.request_resource().to_owned()).collect::<BTreeSet<_>>()
    });
    let reported: Vec<_> = reported.collect();
    assert!(
        reported.iter().all(|requests| *requests == reported[0]),
        "a request is reported by both sides or by neither"
    );
    calls
}

/// Packets to and from a port, both captured and counted in the kernel.
struct Packets {
    source: LiveSource,
    table: FlowTable,
    output: Output,
    port: u16,
    copied: u32,
}

impl Packets {
    fn take(&mut self) {
        let Self { source, table, output, port, copied } = self;
        source
            .poll(Duration::from_millis(100), &mut |frame| {
                if let Ok(packet) = decode(frame) {
                    let (from, to) = packet.transport.ports();
                    *copied += u32::from(from == *port || to == *port);
                    table.packet(&packet, output);
                }
            })
            .unwrap();
        let now = clock::now();
        source.report_counted(true, &mut |counted| table.counted(counted, now, output));
    }

    /// The sum over all flows to the port so far.
    fn sum(&self) -> Activity {
        let mut sum = Activity::default();
        let reports =
            self.output.seconds.iter().filter(|report| report.info.endpoints.server_port == self.port);
        reports.for_each(|report| sum.merge(&report.activity));
        sum
    }

    /// The final report of a connection that was seen to close.
    fn closed(&self, port: u16) -> Option<&FlowReport> {
        let is_end =
            |log: &&FlowReport| log.info.endpoints.server_port == port && log.close_type == CloseType::Finish;
        self.output.logs.iter().find(is_end)
    }

    /// Processes packets until the condition holds.
    fn until(&mut self, condition: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(100);
        while !condition(self) {
            let logs = self
                .output
                .logs
                .iter()
                .map(|log| (log.info.endpoints, log.close_type, log.total_rx.l4_bytes));
            assert!(
                Instant::now() < deadline,
                "{:?} {:#?} {:#?}",
                self.source.statistics(),
                self.sum(),
                logs.collect::<Vec<_>>()
            );
            self.take();
            self.table.tick(clock::now(), &mut self.output);
        }
    }
}

/// Two local addresses.
const LOCAL_ADDRESSES: [&str; 2] = ["192.0.2.1", "192.0.2.2"];

/// Makes a short connection between two local addresses, on which the server sends 1,000 bytes.
fn connect(from: &str, listener: &TcpListener) {
    let address = listener.local_addr().unwrap();
    let client = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    client.bind(&SocketAddr::new(from.parse().unwrap(), 0).into()).unwrap();
    client.connect(&address.into()).unwrap();
    listener.accept().unwrap().0.write_all(&[b'x'; 1_000]).unwrap();
    assert_eq!(TcpStream::from(client).read_to_end(&mut Vec::new()).unwrap(), 1_000);
}

fn check_packets(script: &str, ebpf: bool) {
    require_socket_tracepoints();
    let source = LiveSource::open::<Loopback>(LiveConfig { ebpf, ..LiveConfig::default() }).unwrap();
    let within_host = source.local_connections();
    let table = FlowTable::new(Config::default());
    let (mut watch, mut program, port) = serve(script, true);
    let mut packets = Packets { source, table, output: Output::default(), port, copied: 0 };
    let length = |number: u32| match script {
        HTTP_PROGRAM => {
            format!("POST /{number} HTTP/1.1\r\nHost: lo\r\nContent-Length: 0\r\n\r\n").len()
                + usize::from(number.is_multiple_of(7))
        }
        _ => "*2\r\n$3\r\nGET\r\n$5\r\n00000\r\n".len(),
    };
    let mut all = 0;
    let mut send = |packets: &mut Packets, watch: &mut Watch, more: u32| {
        program.send_line(&more.to_string());
        assert_eq!(program.line(), "done");
        all += more;
        let sent = (1..=all).map(length).sum::<usize>() as u64;
        packets.until(|packets| packets.sum().tx.l4_bytes >= sent);
        watch.poll();
        std::mem::take(&mut packets.copied)
    };
    assert!(send(&mut packets, &mut watch, 400) >= 800);
    watch.sample(20);
    watch.publish(&within_host, Duration::from_millis(100));
    packets.take();
    assert_eq!(send(&mut packets, &mut watch, 250), 0, "nothing is copied");
    // A connection that opens and closes in the meantime is observed too. Packets between two different local
    // addresses are captured.
    for [from, to] in [["127.0.0.1"; 2], LOCAL_ADDRESSES] {
        let listener = TcpListener::bind((to, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        within_host.lock().unwrap().busy_ports.push(port);
        packets.take();
        connect(from, &listener);
        packets.until(|packets| packets.closed(port).is_some_and(|log| log.total_rx.l4_bytes == 1_000));
    }
    assert_eq!(send(&mut packets, &mut watch, 250), 0, "nothing is copied");
    // The budget covers all requests again. First all are reported, then sampling stops.
    (0..2).for_each(|_| watch.sample(1_000_000));
    watch.publish(&within_host, Duration::from_secs(100));
    packets.take();
    // The program exits after 1,000 requests.
    let copied = send(&mut packets, &mut watch, 300);
    assert!(copied >= 300, "{copied}");
    packets.until(|packets| packets.closed(packets.port).is_some());
    let of = |nth: u32, but: u32| {
        (1..=all).filter(|number| number % nth == 0 && (but == 0 || number % but != 0)).count() as u32
    };
    let sum = packets.sum();
    assert_eq!(
        [sum.l7_request, sum.l7_response, sum.l7_client_error, sum.l7_server_error],
        [all, all, of(5, 0), of(8, 5)]
    );
    assert_eq!([sum.tx.out_of_order, sum.rx.out_of_order], [0; 2]);
    // The kernel retransmits the last bytes if their acknowledgment is late (tail loss probes, RFC 8985).
    let repeated = [sum.tx.retransmissions, sum.rx.retransmissions];
    assert!(repeated.iter().all(|packets| *packets < 20), "{repeated:?}");
    let sent = (1..=all).map(length).sum::<usize>() as u64;
    assert!(repeated[0] > 0 || sum.tx.l4_bytes == sent, "{sum:?}");
    assert!(sum.tx.packets >= u64::from(all) && sum.tx.bytes > sum.tx.l4_bytes + 54 * u64::from(all));
    assert!(sum.l7_rrt.count >= all - 2 && sum.l7_rrt.sum > 0 && u64::from(sum.l7_rrt.max) <= sum.l7_rrt.sum);
    assert!(sum.art.count > all / 2, "{:?}", sum.art);
}
