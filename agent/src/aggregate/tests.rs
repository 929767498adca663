//! Tests of the rows that the emitter produces from flows and requests.

mod connections;
mod dns;
mod held_reports;
mod overload;
mod probes;
mod sidecars;
mod tunnels;

use std::collections::BTreeMap;
use std::time::Duration;

use metaflow_protocols::{BoxedRequestRecord, RequestRecord, Text, Texts};
use metaflow_schema::enums::{
    CloseType, L7Protocol, L7Type, ObservationPoint, ResponseStatus, SyscallTraceSource,
};
use metaflow_schema::tables::{APPLICATION_MAP_1M, APPLICATION_MAP_1S, L4_FLOW_LOG, L7_FLOW_LOG};
use proptest::prelude::*;

use super::*;
use crate::endpoints::FlowEndpoints;
use crate::host::lookup::UnknownHost;
use crate::network::flow::{Activity, FlowInfo, LatencyStats, Traffic};

const BEGIN: u64 = 1_700_000_000_000_000;

fn flow(flow_id: u64, client: u8, port: u16) -> FlowInfo {
    FlowInfo {
        endpoints: FlowEndpoints {
            client_ip: [10, 0, 0, client].into(),
            server_ip: [10, 0, 1, 1].into(),
            client_port: 40_000,
            server_port: port,
            ip_protocol: 6,
        },
        flow_id,
        interface_index: 2,
        client_mac: 1,
        server_mac: 2,
        vlan: 0,
        first_seen: BEGIN,
        syn_seq: 5,
        is_post_nat: false,
        tunnel: None,
        is_tunnel_copy: false,
    }
}

fn request_record(
    time: u64,
    endpoint: &str,
    status: ResponseStatus,
    duration: Option<u64>,
) -> BoxedRequestRecord {
    let texts = Texts::from_bytes([
        (Text::RequestType, b"GET"),
        (Text::RequestDomain, b"shop"),
        (Text::RequestResource, endpoint.as_bytes()),
        (Text::Endpoint, endpoint.as_bytes()),
    ]);
    Box::new(RequestRecord {
        protocol: L7Protocol::Http1,
        l7_type: if duration.is_some() { L7Type::Session } else { L7Type::Request },
        start_time: time.saturating_sub(duration.unwrap_or(0)),
        end_time: time,
        response_duration: duration,
        waiting_duration: None,
        version: "1.1",
        request_id: 0,
        status,
        response_code: 200,
        texts,
        request_length: 10,
        response_length: 20,
        captured_request_byte: 10,
        captured_response_byte: 20,
        req_tcp_seq: 1,
        resp_tcp_seq: 2,
        is_pending: false,
    })
}

/// A request from process 3 to process 4, as observed by one of them.
fn call_of(
    info: FlowInfo,
    point: ObservationPoint,
    record: BoxedRequestRecord,
    counted: Option<RequestSums>,
) -> ProcessRequest {
    ProcessRequest {
        info,
        point,
        client_pid: 3,
        server_pid: 4,
        threads: [0; 2],
        coroutines: [0; 2],
        correlation_ids: [0; 2],
        inferred_correlation_id: 0,
        source: SyscallTraceSource::None,
        is_encrypted: false,
        record,
        counted,
    }
}

fn report(info: FlowInfo, second: u64, bytes: u64, close_type: CloseType) -> FlowReport {
    let rtt = LatencyStats { sum: bytes, count: 1, max: u32::try_from(bytes).unwrap() };
    let tx = Traffic { packets: 1, bytes, l4_bytes: bytes / 2, ..Default::default() };
    FlowReport {
        info,
        start_time: BEGIN + second * 1_000_000,
        end_time: BEGIN + (second + 1) * 1_000_000,
        activity: Activity { tx, rx: tx, rtt, syn: 1, ..Default::default() },
        total_tx: tx,
        total_rx: tx,
        l7_protocol: L7Protocol::Http1,
        synack_seq: 6,
        is_new: second == 0,
        close_type,
    }
}

/// For each table: the row count, the sums of two columns, and the maximum of a third.
type Totals = BTreeMap<&'static str, (u64, u64, u64, u64)>;

/// A batch's column by name; empty if all its values are 0.
fn column(chunk: &Chunk, name: &str) -> Vec<u64> {
    let field = chunk.table.field(name).unwrap();
    let found = chunk.columns.cells.iter().find(|(known, _)| *known == field);
    found.map(|(_, cells)| cells.clone()).unwrap_or_default()
}

fn of_table<'a>(chunks: &'a [Chunk], table: &Table) -> &'a Chunk {
    chunks.iter().find(|chunk| chunk.table.name == table.name).unwrap()
}

fn totals(chunks: &[Chunk]) -> Totals {
    let mut totals = Totals::new();
    for chunk in chunks {
        let (first, second, max) = match chunk.table.family {
            "l4_flow_log" => ("byte_tx", "rtt_count", "rtt_max"),
            "l7_flow_log" => ("request_length", "response_duration", ""),
            "network_map" => ("byte_tx", "flow_load", "rtt_max"),
            "application_map" => ("request", "rrt_sum", "rrt_max"),
            "in_process" => ("profile_value", "pid", ""),
            "file_event" => ("bytes", "duration", ""),
            _ => ("signal", "duration", ""),
        };
        let sum = |name| column(chunk, name).iter().sum::<u64>();
        let total = totals.entry(chunk.table.name).or_default();
        total.0 += u64::from(chunk.rows);
        total.1 += sum(first);
        total.2 += sum(second);
        if !max.is_empty() {
            total.3 = total.3.max(column(chunk, max).into_iter().max().unwrap_or(0));
        }
    }
    totals
}

fn run(config: Config, input: &mut Input) -> (Vec<Chunk>, Counters) {
    let mut emitter = Emitter::new(config);
    emitter.accept(input, BEGIN, &UnknownHost);
    emitter.finish(BEGIN);
    assert!(emitter.is_empty());
    (emitter.take(), emitter.counters())
}

const METRICS: [&str; 2] = ["_map.1s", "_map.1m"];

proptest! {
    #[test]
    fn nothing_is_lost_or_counted_twice_in_any_table(
        records in prop::collection::vec(
            (0u8..4, 0u64..200, 0usize..30, prop::option::of(0u64..5_000_000)),
            0..60,
        ),
        seconds in prop::collection::vec((0u64..6, 0u64..200, 1u64..100_000), 0..60),
        keys in 1usize..20,
        rows in 1u32..10,
    ) {
        let mut input = Input::default();
        for (client, second, endpoint, duration) in &records {
            let time = BEGIN + second * 1_000_000;
            let made = request_record(time, &format!("/{endpoint}"), ResponseStatus::Normal, *duration);
            input.records.push((flow(1, *client, 80), made));
        }
        for (id, second, bytes) in &seconds {
            let flow = flow(*id, u8::try_from(*id).unwrap(), 80);
            input.seconds.push(report(flow, *second, *bytes, CloseType::ForcedReport));
            input.logs.push(report(flow, *second, *bytes, CloseType::ForcedReport));
        }
        let config = Config { interval_keys: keys, batch_rows: rows, ..Config::default() };
        let (chunks, counters) = run(config, &mut input);
        let totals = totals(&chunks);

        let durations: u64 = records.iter().filter_map(|(.., duration)| *duration).sum();
        let slowest = records.iter().filter_map(|(.., duration)| *duration).max().unwrap_or(0);
        let bytes: u64 = seconds.iter().map(|(.., bytes)| bytes).sum();
        let greatest = seconds.iter().map(|(.., bytes)| *bytes).max().unwrap_or(0);
        for chunk in &chunks {
            prop_assert!(chunk.rows <= rows);
        }
        if !records.is_empty() {
            let log = totals["l7_flow_log"];
            prop_assert_eq!((log.0, log.2), (records.len() as u64, durations));
            for table in METRICS {
                let table = totals[format!("application{table}").as_str()];
                prop_assert_eq!((table.1, table.2, table.3), (records.len() as u64, durations, slowest));
            }
        }
        if !seconds.is_empty() {
            prop_assert_eq!(totals["l4_flow_log"].1, bytes);
            for table in METRICS {
                let table = totals[format!("network{table}").as_str()];
                prop_assert_eq!((table.1, table.3), (bytes, greatest));
            }
            prop_assert_eq!(totals["network_map.1s"].2, seconds.len() as u64);
            let minute = |second: u64| (BEGIN / 1_000_000 + second) / 60;
            let mut minutes: Vec<_> =
                seconds.iter().map(|(flow, second, _)| (flow, minute(*second))).collect();
            minutes.sort_unstable();
            // A flow is only counted once per minute if its reports arrive in time order.
            let sorted = seconds.windows(2).all(|pair| pair[0].1 <= pair[1].1);
            minutes.dedup();
            if sorted {
                prop_assert_eq!(totals["network_map.1m"].2, minutes.len() as u64);
            }
        }
        prop_assert_eq!(counters.records, records.len() as u64);
    }
}

#[test]
fn no_row_starts_after_it_ends_if_the_clock_is_set_back() {
    let mut record = request_record(BEGIN, "/", ResponseStatus::Normal, None);
    record.start_time += 60_000_000;
    let report = report(flow(1, 1, 80), 60, 1, CloseType::ForcedReport);
    let logs = vec![FlowReport { end_time: BEGIN, ..report }];
    let mut input = Input { records: vec![(flow(1, 1, 80), record)], logs, ..Default::default() };
    let (chunks, _) = run(Config::default(), &mut input);
    for table in [&L7_FLOW_LOG, &L4_FLOW_LOG] {
        assert_eq!(column(of_table(&chunks, table), "start_time"), [BEGIN], "{}", table.name);
    }
}

#[test]
fn an_interval_waits_for_late_data_and_later_rows_still_go_out() {
    let mut emitter = Emitter::new(Config { batch_age: Duration::ZERO, ..Config::default() });
    let send = |emitter: &mut Emitter, offset: u64, now: u64| {
        let made = request_record(BEGIN + offset, "/", ResponseStatus::Normal, Some(100));
        let mut input = Input { records: vec![(flow(1, 1, 80), made)], ..Default::default() };
        emitter.accept(&mut input, BEGIN + now, &UnknownHost);
    };
    let rows_1s = |emitter: &mut Emitter, now: u64| {
        emitter.tick(BEGIN + now, BEGIN + now);
        let chunks = emitter.take();
        totals(&chunks).get("application_map.1s").map(|total| (total.0, total.1))
    };
    send(&mut emitter, 500_000, 500_000);
    assert_eq!(rows_1s(&mut emitter, 1_100_000), None, "over, but within the delay");
    send(&mut emitter, 900_000, 1_100_000);
    assert_eq!(rows_1s(&mut emitter, 3_000_000), None, "one tick makes the rows, the next cuts the batch");
    assert_eq!(rows_1s(&mut emitter, 3_100_000), Some((1, 2)));
    send(&mut emitter, 900_000, 5_000_000);
    emitter.tick(BEGIN + 5_000_000, BEGIN + 5_000_000);
    assert_eq!(rows_1s(&mut emitter, 5_100_000), Some((1, 1)), "late data is another row");
}

#[test]
fn a_minute_is_written_in_parts_before_it_ends() {
    let mut emitter = Emitter::new(Config { batch_age: Duration::ZERO, ..Config::default() });
    let minute = BEGIN / 60_000_000 * 60;
    let mut parts: Vec<(u64, u64, u64)> = vec![];
    for second in minute..minute + 63 {
        let now = second * 1_000_000;
        let records = vec![(flow(1, 1, 80), request_record(now, "/", ResponseStatus::Normal, Some(1)))];
        emitter.accept(&mut Input { records, ..Default::default() }, now, &UnknownHost);
        emitter.tick(now, now);
        emitter.tick(now, now + 1);
        let written: u64 = parts.iter().map(|(.., requests)| requests).sum();
        assert!(u64::from(emitter.complete_until(now)) <= minute + written);
        for chunk in emitter.take().iter().filter(|chunk| chunk.table.name == APPLICATION_MAP_1M.name) {
            let cell = |name| column(chunk, name).iter().sum::<u64>();
            assert_eq!(cell("time"), minute);
            parts.push((second - minute, cell("start_second"), cell("request")));
        }
    }
    assert_eq!(parts, [(4, 0, 2), (22, 2, 18), (42, 20, 20), (60, 40, 18), (62, 58, 2)]);
}

#[test]
fn errors_and_timeouts_are_counted_with_their_requests() {
    let mut input = Input::default();
    for (status, duration) in [
        (ResponseStatus::Normal, Some(1)),
        (ResponseStatus::ClientError, Some(2)),
        (ResponseStatus::ServerError, Some(3)),
        (ResponseStatus::Timeout, None),
    ] {
        input.records.push((flow(1, 1, 80), request_record(BEGIN, "/", status, duration)));
    }
    let (chunks, _) = run(Config::default(), &mut input);
    let chunk = of_table(&chunks, &APPLICATION_MAP_1S);
    let columns =
        ["request", "response", "client_error", "server_error", "timeout", "rrt_sum", "rrt_count", "rrt_max"];
    assert_eq!(columns.map(|name| column(chunk, name)[0]), [4, 3, 1, 1, 1, 6, 3, 3]);
    assert_eq!(chunk.columns.strings[column(chunk, "endpoint_id")[0] as usize], "/");
}

#[test]
fn pending_request_counts_once_a_minute_per_side_and_has_no_row() {
    use ObservationPoint::{ClientProcess, ServerProcess};
    let mut emitter = Emitter::new(Config { sees_processes: true, ..Config::default() });
    for minute in [0, 1] {
        let now = BEGIN + minute * 60_000_000;
        let mut pending = request_record(now, "/", ResponseStatus::Unknown, None);
        pending.is_pending = true;
        let calls =
            [ClientProcess, ServerProcess].map(|point| call_of(flow(2, 1, 80), point, pending.clone(), None));
        let records = vec![(flow(1, 1, 80), pending)];
        let mut input = Input { records, calls: calls.into(), ..Default::default() };
        emitter.accept(&mut input, now, &UnknownHost);
    }
    emitter.finish(BEGIN + 61_000_000);
    let chunks = emitter.take();
    assert_eq!(emitter.counters().records, 0);
    assert!(chunks.iter().all(|chunk| chunk.table.family == "application_map"), "{chunks:?}");
    for table in [&APPLICATION_MAP_1S, &APPLICATION_MAP_1M] {
        assert_eq!(column(of_table(&chunks, table), "pending"), [1; 4]);
        assert!(column(of_table(&chunks, table), "request").is_empty());
    }
}

#[test]
fn request_stops_pending_after_client_timeout() {
    use ObservationPoint::{Server, ServerProcess};
    let mut emitter = Emitter::new(Config { sees_processes: true, ..Config::default() });
    let mut report = |second: u64, point, status, is_pending| {
        let now = BEGIN + second * 1_000_000;
        let mut request = request_record(now, "/", status, None);
        request.is_pending = is_pending;
        let calls = vec![call_of(flow(2, 1, 80), point, request, None)];
        emitter.accept(&mut Input { calls, ..Default::default() }, now, &UnknownHost);
        emitter.tick(now + 2_000_000, now + 2_000_000);
    };
    report(0, ServerProcess, ResponseStatus::Unknown, true);
    report(10, Server, ResponseStatus::Timeout, false);
    // The server keeps working on it for as long as it hangs.
    for minute in 1..20 {
        report(minute * 60, ServerProcess, ResponseStatus::Unknown, true);
    }
    emitter.finish(BEGIN + 1_300_000_000);
    let chunks = emitter.take();
    let seconds = || chunks.iter().filter(|chunk| std::ptr::eq(chunk.table, &APPLICATION_MAP_1S));
    let sum = |name| seconds().flat_map(|chunk| column(chunk, name)).sum::<u64>();
    assert_eq!(["pending", "request", "timeout"].map(sum), [1, 1, 1]);
}

#[test]
fn minute_histogram_merges_its_seconds() {
    let mut input = Input::default();
    for at in 0..100 {
        let duration = if at % 50 == 0 { 1_000_000 } else { 20_000 };
        let made = request_record(BEGIN + at * 100_000, "/", ResponseStatus::Normal, Some(duration));
        input.records.push((flow(1, 1, 80), made));
    }
    let (chunks, _) = run(Config::default(), &mut input);
    let chunk = of_table(&chunks, &APPLICATION_MAP_1M);
    let histogram = column(chunk, "rrt_histogram")[0] as usize;
    assert_eq!(chunk.columns.strings[histogram], "9849,271");
}

#[test]
fn too_many_keys_lose_details_and_not_counts() {
    let mut input = Input::default();
    for endpoint in 0..1_000 {
        let client = u8::try_from(endpoint % 200).unwrap();
        let made = request_record(BEGIN, &format!("/{endpoint}"), ResponseStatus::Normal, Some(1));
        input.records.push((flow(1 + endpoint, client, 80), made));
    }
    let (chunks, counters) = run(Config { interval_keys: 50, ..Config::default() }, &mut input);
    let (rows, requests, ..) = totals(&chunks)["application_map.1s"];
    assert_eq!(requests, 1_000);
    assert!(rows <= 151, "{rows} rows");
    assert!(counters.collapsed >= 800, "{counters:?}");
}

struct Here;
impl HostInfo for Here {
    fn observation_point(&self, _endpoints: &FlowEndpoints) -> ObservationPoint {
        ObservationPoint::Server
    }
    fn pids(&self, _endpoints: &FlowEndpoints) -> (u32, u32) {
        (0, 77)
    }
}

#[test]
fn rows_carry_point_and_process() {
    let mut input = Input::default();
    input.logs.push(report(flow(1, 1, 80), 0, 100, CloseType::Finish));
    let mut emitter = Emitter::new(Config::default());
    emitter.accept(&mut input, BEGIN, &Here);
    emitter.finish(BEGIN);
    let chunks = emitter.take();
    assert_eq!(column(&chunks[0], "server_pid"), [77]);
    assert_eq!(column(&chunks[0], "observation_point"), [ObservationPoint::Server as u64]);
    assert!(column(&chunks[0], "client_pid").is_empty(), "a column of defaults is left out");
    assert_eq!(column(&chunks[0], "duration"), [1_000_000]);
}

#[test]
fn long_strings_are_truncated_marked_and_counted() {
    let mut input = Input::default();
    let endpoint = "ä".repeat(300);
    input.records.push((flow(1, 1, 80), request_record(BEGIN, &endpoint, ResponseStatus::Normal, Some(1))));
    let (chunks, counters) = run(Config::default(), &mut input);
    let cut = format!("{}\u{2026}", "ä".repeat(126));
    for table in [&L7_FLOW_LOG, &APPLICATION_MAP_1S] {
        assert!(of_table(&chunks, table).columns.strings.contains(&cut), "{}", table.name);
    }
    assert_eq!(counters.truncated, 2, "in the log and in the key");
}

#[test]
fn attributes_column_is_omitted_when_unused() {
    let requests = |attributes: &[&str]| {
        let of = |attributes: &&str| {
            let mut record = request_record(BEGIN, "/", ResponseStatus::Normal, Some(1));
            record.texts.add_attributes(attributes);
            (flow(1, 1, 80), record)
        };
        let mut input = Input { records: attributes.iter().map(of).collect(), ..Input::default() };
        let (chunks, _) = run(Config::default(), &mut input);
        let log = of_table(&chunks, &L7_FLOW_LOG);
        let elements = log.columns.elements_of(L7_FLOW_LOG.field("attributes").unwrap());
        let strings = elements.iter().map(|at| log.columns.strings[*at as usize].clone());
        (column(log, "attributes"), strings.collect::<Vec<_>>().join(" "))
    };
    assert_eq!(requests(&["", "a\0x\0b\0y\0", ""]), (vec![0, 2, 0], "a x b y".to_owned()));
    assert!(requests(&["", ""]).0.is_empty(), "there is no column");
}

#[test]
fn batches_with_shared_long_strings_stay_within_node_limits() {
    let mut input = Input::default();
    let statement = "x".repeat(4_000);
    for at in 0..2_000 {
        input
            .records
            .push((flow(at, 1, 80), request_record(BEGIN, &statement, ResponseStatus::Normal, Some(1))));
    }
    let (chunks, _) = run(Config::default(), &mut input);
    let log: Vec<_> = chunks.iter().filter(|chunk| chunk.table.name == L7_FLOW_LOG.name).collect();
    assert_eq!(log.iter().map(|chunk| chunk.rows).sum::<u32>(), 2_000);
    for chunk in log {
        let Chunk { rows, columns, .. } = chunk;
        let used = ["request_resource", "endpoint_id", "request_domain_id", "request_type_id", "version_id"];
        let used = used.into_iter().flat_map(|name| column(chunk, name));
        let used: usize = used.map(|index| columns.strings[index as usize].len()).sum();
        let listed: usize = columns.strings.iter().map(String::len).sum();
        let taken = listed + metaflow_wire::shared_text_bytes_max(*rows);
        assert!(used > 100_000 && used <= taken, "{rows} rows, {used} bytes of {taken}");
    }
}

struct OwnServer;
impl HostInfo for OwnServer {
    fn observation_point(&self, _endpoints: &FlowEndpoints) -> ObservationPoint {
        ObservationPoint::Local
    }
    fn pids(&self, endpoints: &FlowEndpoints) -> (u32, u32) {
        (1, u32::from(endpoints.server_port))
    }
    fn is_own(&self, pid: u32) -> bool {
        pid == 8123
    }
}

#[test]
fn traffic_of_metaflow_itself_is_not_reported() {
    let mut input = Input::default();
    for (flow_id, port) in [(1, 8123), (2, 80)] {
        let flow = flow(flow_id, 1, port);
        input.records.push((flow, request_record(BEGIN, "/", ResponseStatus::Normal, Some(5))));
        input.logs.push(report(flow, 0, 100, CloseType::Finish));
        input.seconds.push(report(flow, 0, 100, CloseType::Finish));
    }
    let mut emitter = Emitter::new(Config::default());
    emitter.accept(&mut input, BEGIN, &OwnServer);
    let counters = emitter.counters();
    assert_eq!((counters.own, counters.records, counters.flows), (3, 1, 1));
    emitter.finish(BEGIN);
    let totals = totals(&emitter.take());
    assert_eq!(totals["application_map.1s"].0, 1);
    assert_eq!(totals["network_map.1s"].0, 1);
}

#[test]
fn stacks_and_host_events_become_rows() {
    let mut emitter = Emitter::new(Config::default());
    let mut input = Input {
        stacks: vec![crate::profiling::Row {
            pid: 7,
            process: "app".into(),
            state: crate::ebpf::events::host::ThreadState::OffCpu,
            folded: "[t] app;main;poll".into(),
            value: 1_500,
            start: BEGIN,
            end: BEGIN + 5_000_000,
        }],
        files: vec![crate::ebpf::host_events::FileRow {
            start: BEGIN,
            end: BEGIN + 20_000,
            pid: 7,
            thread: 8,
            thread_name: "app".to_owned(),
            event_type: "read",
            directory: "/data".to_owned(),
            file: "file".to_owned(),
            bytes: 4_096,
            duration: 20_000,
        }],
        lifecycle_events: vec![crate::ebpf::host_events::LifecycleRow {
            time: BEGIN,
            pid: 7,
            event_type: "exit",
            signal: 9,
            lived: 3,
            ..Default::default()
        }],
        ..Input::default()
    };
    emitter.accept(&mut input, BEGIN, &UnknownHost);
    assert!(!emitter.is_empty());
    emitter.finish(BEGIN);
    let chunks = emitter.take();
    let expected = [
        ("file_event", (1, 4_096, 20_000, 0)),
        ("in_process", (1, 1_500, 7, 0)),
        ("process_event", (1, 9, 3, 0)),
    ];
    assert_eq!(totals(&chunks).into_iter().collect::<Vec<_>>(), expected);
    for Chunk { table, columns, .. } in &chunks {
        let has = |text: &str| columns.strings.iter().any(|string| string == text);
        match table.name {
            "in_process" => assert!(has("[t] app;main;poll") && has("off-cpu") && has("app")),
            "file_event" => assert!(has("/data") && has("read")),
            _ => assert!(has("SIGKILL") && has("exit")),
        }
    }
}

#[test]
fn unix_socket_rows_are_local_with_both_pids_and_the_path() {
    let peers = |peers: u128| std::net::IpAddr::V6(peers.into());
    let endpoints = FlowEndpoints {
        client_ip: peers(0xffff_8881_0000_0040),
        server_ip: peers(0xffff_8881_0000_0080),
        client_port: 0,
        server_port: 0,
        ip_protocol: 0,
    };
    let call = |point| {
        let mut record = request_record(BEGIN, "/", ResponseStatus::Normal, Some(100));
        record.texts.set(Text::SocketPath, "/run/web.sock");
        call_of(FlowInfo { endpoints, ..flow(1, 1, 80) }, point, record, None)
    };
    let calls = vec![call(ObservationPoint::ClientProcess), call(ObservationPoint::ServerProcess)];
    let mut input = Input { calls, ..Default::default() };
    let (chunks, _) = run(Config { sees_processes: true, ..Config::default() }, &mut input);
    let log = of_table(&chunks, &L7_FLOW_LOG);
    assert_eq!((column(log, "client_pid"), column(log, "server_pid")), (vec![3, 3], vec![4, 4]));
    assert!(column(log, "protocol").is_empty() && column(log, "server_port").is_empty());
    assert_eq!(log.columns.addresses, [vec![0; 16], vec![127, 0, 0, 1]]);
    let paths = column(log, "socket_path").into_iter().map(|at| &*log.columns.strings[at as usize]);
    assert_eq!(paths.collect::<Vec<_>>(), ["/run/web.sock"; 2]);
    // Both sides are stored, with the same link.
    let metrics = of_table(&chunks, &APPLICATION_MAP_1S);
    assert_eq!(column(metrics, "request"), [1, 1]);
    assert_eq!(column(metrics, "server_key")[0], column(metrics, "server_key")[1]);
}
