//! Tries every [`HookMode`] that this kernel supports, as well as packet capture alone. All must produce the
//! same rows.

use std::ops::ControlFlow;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use metaflow_agent::ebpf::loader::host::{EventSettings, HostProbes, ProfileSettings};
use metaflow_agent::ebpf::loader::{HookMode, Loopback, Probes, Settings, Verdict, VerifierStats};
use metaflow_agent::ebpf::request::ProcessRequest;
use metaflow_agent::network::capture::{LiveConfig, LiveSource, Source};
use metaflow_agent::network::flow::{self, FlowTable, Output};
use metaflow_agent::network::packet::decode;
use metaflow_protocols::RequestRecord;
use metaflow_schema::enums::ObservationPoint;
use metaflow_testkit::rerun;

use super::PAIR;
use super::watch::{Watch, hook_modes};

const REQUESTS: usize = 20;

/// A request's path, status code, and request and response sequence numbers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    number: u32,
    code: i32,
    request: u32,
    response: u32,
}

impl Row {
    fn new(session: &RequestRecord) -> Self {
        Self {
            number: session.texts.request_resource().trim_start_matches('/').parse().unwrap(),
            code: session.response_code,
            request: session.req_tcp_seq,
            response: session.resp_tcp_seq,
        }
    }
}

fn sorted(rows: impl Iterator<Item = Row>) -> Vec<Row> {
    let mut rows: Vec<Row> = rows.collect();
    rows.sort();
    rows
}

/// The requests to a port, as seen in packets.
fn from_packets(source: &mut LiveSource, port: u16) -> Vec<Row> {
    let mut table = FlowTable::new(flow::Config::default());
    let mut output = Output::default();
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        source
            .poll(Duration::from_millis(100), &mut |frame| {
                if let Ok(packet) = decode(frame) {
                    table.packet(&packet, &mut output);
                }
            })
            .unwrap();
        let of_port = output.records.iter().filter(|(inventory, _)| inventory.endpoints.server_port == port);
        let rows = sorted(of_port.map(|(_, session)| Row::new(session)));
        if rows.len() >= REQUESTS {
            return rows;
        }
        assert!(Instant::now() < deadline, "{rows:?}: {:?}", source.statistics());
    }
}

/// Makes sequence numbers relative, since each connection has a different initial one.
fn from_zero(rows: &[Row]) -> Vec<Row> {
    let (request, response) = (rows[0].request, rows[0].response);
    let moved = rows.iter().map(|row| Row {
        request: row.request.wrapping_sub(request),
        response: row.response.wrapping_sub(response),
        ..row.clone()
    });
    moved.collect()
}

fn check(hook_mode: HookMode) -> Vec<Row> {
    let mut watch = Watch::start(Settings { first_hook_mode: hook_mode, tls: false, ..Settings::default() });
    assert_eq!(watch.hook_mode(), hook_mode);
    let config = LiveConfig { interfaces: vec!["lo".to_owned()], ..LiveConfig::default() };
    let mut packets = LiveSource::open::<Loopback>(config).unwrap();
    let port: u16 = watch.python(PAIR, &["127.0.0.1", &REQUESTS.to_string()]).trim().parse().unwrap();
    let calls = watch.calls_until(port, 2 * REQUESTS);
    let expected = from_packets(&mut packets, port);
    for point in [ObservationPoint::ClientProcess, ObservationPoint::ServerProcess] {
        let of_point = calls.iter().filter(|call| call.point == point);
        assert_eq!(sorted(of_point.map(|call| Row::new(&call.record))), expected, "{hook_mode:?} {point:?}");
    }
    let has_pids = |call: &ProcessRequest| call.client_pid != 0 && call.client_pid == call.server_pid;
    assert!(calls.iter().all(has_pids), "{hook_mode:?} {calls:#?}");
    assert!(calls.iter().all(|call| !call.threads.contains(&0)), "{hook_mode:?} {calls:#?}");
    from_zero(&expected)
}

#[test]
fn every_hook_mode_gives_the_same_rows_as_root() {
    if !rerun::in_network_namespace() {
        return;
    }
    let rows: Vec<_> = hook_modes().map(|hook_mode| (hook_mode, check(hook_mode))).collect();
    assert!(rows.len() >= 2);
    for (hook_mode, mode_rows) in &rows {
        assert_eq!(*mode_rows, rows[0].1, "{hook_mode:?}");
        assert_eq!(mode_rows.iter().map(|row| row.number).max(), Some(REQUESTS as u32 - 1));
    }
}

#[test]
fn paused_programs_capture_nothing_and_resume_as_root() {
    for first_hook_mode in hook_modes() {
        let mut watch = Watch::start(Settings { first_hook_mode, tls: false, ..Settings::default() });
        let mut request = |is_paused| {
            watch.set_paused(is_paused);
            let port: u16 = watch.python(PAIR, &["127.0.0.1", "3"]).trim().parse().unwrap();
            let calls = if is_paused { 0 } else { watch.calls_until(port, 6).len() };
            watch.poll();
            (calls, watch.events(port))
        };
        let captured = [true, false, true].map(&mut request);
        assert_eq!(captured, [(0, 0), (6, 12), (0, 0)], "{first_hook_mode:?}");
    }
}

/// If the kernel's wakeup works, no wait takes this long.
const WAKEUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Measures how long it takes to be woken by a command's records.
fn time_to_wakeup(probes: &mut Probes, command: &mut Command) -> Duration {
    let mut child = command.stdout(Stdio::null()).spawn().unwrap();
    probes.set_process_verdict(child.id(), Some(Verdict::Listed));
    let started = Instant::now();
    probes.wait(WAKEUP_TIMEOUT);
    let waited = started.elapsed();
    child.kill().unwrap();
    child.wait().unwrap();
    while probes.poll(&mut |_| ControlFlow::Continue(())).records > 0 {}
    waited
}

#[test]
fn reader_is_woken_by_many_records_and_by_exec_as_root() {
    const SEND_LOOP: &str = "import socket
server = socket.create_server(('127.0.0.1', 0))
client, peer = socket.create_connection(server.getsockname()), server.accept()[0]
while True:
    client.sendall(bytes(1000))
    peer.recv(1000)";
    const EXEC_LOOP: &str = "exec sh -c \"$0\" \"$0\"";
    for first_hook_mode in hook_modes() {
        let settings = Settings {
            first_hook_mode,
            ring_bytes: 1 << 16,
            only_listed: true,
            tls: false,
            ..Settings::default()
        };
        let mut probes = Probes::open(&settings).0.unwrap();
        let on_send = time_to_wakeup(&mut probes, Command::new("/usr/bin/python3").args(["-c", SEND_LOOP]));
        let on_exec = time_to_wakeup(&mut probes, Command::new("sh").args(["-c", EXEC_LOOP, EXEC_LOOP]));
        assert!(
            on_send < WAKEUP_TIMEOUT && on_exec < WAKEUP_TIMEOUT,
            "{first_hook_mode:?} {on_send:?} {on_exec:?}"
        );
    }
}

/// Verifiers reject a program after a million instructions. Old ones do not report the count, and verify more
/// instructions than new ones. The largest program takes 47,429 on Linux 6.1.
const INSTRUCTIONS_MAX: u32 = 100_000;

#[test]
fn programs_stay_well_below_the_verifier_limit_as_root() {
    let mut all = Vec::new();
    for first_hook_mode in hook_modes() {
        let watch = Watch::start(Settings { first_hook_mode, ..Settings::default() });
        all.extend(watch.verified().into_iter().map(|verified| (first_hook_mode.name(), verified)));
    }
    let stacks = ProfileSettings { on_cpu: true, off_cpu: true, frequency: 1, only_listed: false };
    let host_events = EventSettings { processes: true, files_from_us: Some(u32::MAX) };
    for (probes, report) in [HostProbes::profile(&stacks), HostProbes::events(&host_events)] {
        let probes = probes.unwrap_or_else(|| panic!("{report:#?}"));
        all.extend(probes.verified().into_iter().map(|verified| ("host", verified)));
    }
    // Linux 5.10 and 5.15 do not report the count.
    for (of, VerifierStats { program, instructions }) in &all {
        eprintln!("{instructions:>7} {program} ({of})");
    }
    let long: Vec<_> = all.iter().filter(|(_, verified)| verified.instructions > INSTRUCTIONS_MAX).collect();
    assert!(long.is_empty(), "{long:#?}");
}
