//! gRPC in Go: the method, status and trace ID of each call, in plaintext and over TLS.

use std::path::Path;
use std::process::Command;

use metaflow_agent::ebpf::request::ProcessRequest;
use metaflow_schema::enums::{L7Protocol, ObservationPoint, ResponseStatus};

use super::go::{build, large_ring_settings};
use super::tls::certificate;
use super::watch::{TestProcess, Watch};

const BEFORE: usize = 20;
const AFTER: usize = 60;
const ENDPOINT: &str = "/grpc.health.v1.Health/Check";

/// Checks a call and returns its number, which is encoded in its trace ID.
fn number(call: &ProcessRequest) -> usize {
    let session = &call.record;
    let reported = (session.protocol, session.texts.request_type(), session.texts.endpoint());
    assert_eq!(reported, (L7Protocol::Grpc, "Check", ENDPOINT), "{call:#?}");
    assert_eq!(&session.texts.trace_id()[16..], session.texts.span_id());
    let number = usize::from_str_radix(session.texts.trace_id(), 16).unwrap() - 1;
    // Every third call names a service that the server does not know.
    let not_found = number % 3 == 2;
    let expected = if not_found { (5, ResponseStatus::ClientError) } else { (0, ResponseStatus::Normal) };
    assert_eq!((session.response_code, session.status), expected, "{call:#?}");
    number
}

/// Starts the server and the client. The client makes its first calls before it prints "requested".
fn programs(program: &Path, files: [&str; 2]) -> (TestProcess, TestProcess, u16) {
    let mut server = TestProcess::start(Command::new(program).args(["serve", files[0], files[1]]));
    let port = server.line().parse::<u16>().unwrap();
    let (before, after) = (BEFORE.to_string(), AFTER.to_string());
    let address = format!("localhost:{port}");
    let client =
        TestProcess::start(Command::new(program).args(["request", &address, files[0], &before, &after]));
    (server, client, port)
}

fn check_new_connection(is_tls: bool) {
    let (_dir, program) = build("grpc", &[]);
    let (_certificates, [certificate, key]) = certificate();
    let files = if is_tls { [certificate.as_str(), &key] } else { [""; 2] };
    let mut watch = Watch::start(large_ring_settings());
    // This client only gets the binary probed before the real one starts.
    let (_first, mut known, _) = programs(&program, files);
    assert_eq!(known.line(), "requested");
    watch.wait_for_libraries(&known);
    let (server, mut client, port) = programs(&program, files);
    watch.wait_for_libraries(&server);
    assert_eq!(client.line(), "requested");
    client.send_line("go");
    let calls = watch.calls_until(port, 2 * (BEFORE + AFTER));
    for point in [ObservationPoint::ServerProcess, ObservationPoint::ClientProcess] {
        let mut numbers: Vec<usize> = calls.iter().filter(|call| call.point == point).map(number).collect();
        numbers.sort_unstable();
        assert!(numbers.iter().copied().eq(0..BEFORE + AFTER), "{point:?} {numbers:?}");
    }
}

#[test]
fn go_grpc_calls_are_decoded_with_trace_ids_as_root() {
    check_new_connection(false);
}

#[test]
fn go_grpc_calls_are_decoded_over_tls_as_root() {
    check_new_connection(true);
}

/// Number of calls that the agent needs after starting to learn the header table: the first call, whose
/// connection is not known yet, and the first call with each status. The read in progress at startup is
/// missed.
const WARM_UP_CALLS: usize = 5;

/// Checks a connection that predates the agent. Its header table is reconstructed from the fields that the
/// library reads and writes.
fn check_preexisting_connection(is_tls: bool) {
    let (_dir, program) = build("grpc", &[]);
    let (_certificates, [certificate, key]) = certificate();
    let files = if is_tls { [certificate.as_str(), &key] } else { [""; 2] };
    let (server, mut client, port) = programs(&program, files);
    assert_eq!(client.line(), "requested");
    let mut watch = Watch::start(large_ring_settings());
    watch.wait_for_libraries(&server);
    watch.wait_for_libraries(&client);
    client.send_line("go");
    let expected = BEFORE + WARM_UP_CALLS..BEFORE + AFTER;
    let of_stream = |call: &ProcessRequest| (call.record.request_id as usize - 1) / 2;
    let at = |watch: &Watch, point| -> Vec<ProcessRequest> {
        watch.calls_to(port).into_iter().filter(|call| call.point == point).collect()
    };
    for point in [ObservationPoint::ServerProcess, ObservationPoint::ClientProcess] {
        watch.until(|watch| {
            at(watch, point).iter().filter(|call| of_stream(call) >= expected.start).count() == expected.len()
        });
        let (later, first): (Vec<ProcessRequest>, Vec<ProcessRequest>) =
            at(&watch, point).into_iter().partition(|call| of_stream(call) >= expected.start);
        let mut numbers: Vec<usize> = later.iter().map(number).collect();
        assert_eq!(numbers, later.iter().map(of_stream).collect::<Vec<_>>());
        numbers.sort_unstable();
        assert!(numbers.iter().copied().eq(expected.clone()), "{point:?} {numbers:?}");
        for call in &first {
            let texts = &call.record.texts;
            let trace = format!("{:032x}", of_stream(call) + 1);
            assert!(["", ENDPOINT].contains(&texts.endpoint()), "{call:#?}");
            assert!(["", trace.as_str()].contains(&texts.trace_id()), "{call:#?}");
        }
    }
}

#[test]
fn go_grpc_calls_on_preexisting_connection_are_decoded_as_root() {
    check_preexisting_connection(false);
}

#[test]
fn go_grpc_calls_on_preexisting_tls_connection_are_decoded_as_root() {
    check_preexisting_connection(true);
}
