//! Go programs: requests over TLS, and requests sent by their goroutines.

#[path = "go/slow.rs"]
mod slow;

use std::collections::HashMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use metaflow_agent::ebpf::loader::Settings;
use metaflow_agent::ebpf::request::ProcessRequest;
use metaflow_schema::enums::{L7Protocol, ObservationPoint};
use metaflow_testkit::free_port;

use super::tls::certificate;
use super::watch::{TestProcess, Watch};

/// Environment variable for a directory of prebuilt programs, for systems without Go.
const PROGRAMS_ENV: &str = "METAFLOW_TEST_PROGRAMS";

/// Environment variable for the `go` binary that builds programs needing no specific version. Defaults to the
/// system's (`./dev go`).
const COMPILER_ENV: &str = "METAFLOW_TEST_GO";

/// The versions that `./dev setup` caches: the newest, whose format has changed since 1.26, and an
/// intermediate one.
const NEWEST_GO: &str = "1.27.5";
const INTERMEDIATE_GO: &str = "1.23.9";

/// Path of the cached compiler for a Go version.
fn compiler(version: &str) -> PathBuf {
    let cache = std::env::var_os("XDG_CACHE_HOME")
        .map_or_else(|| Path::new(&std::env::var_os("HOME").unwrap()).join(".cache"), PathBuf::from);
    let compiler = cache.join("metaflow/go").join(version).join("bin/go");
    assert!(compiler.exists(), "there is no {}: run ./dev setup", compiler.display());
    compiler
}

/// Builds a test program with Debian's Go, or with the version under test.
pub(crate) fn build(name: &str, flags: &[&str]) -> (tempfile::TempDir, PathBuf) {
    if let Some(programs) = std::env::var_os(PROGRAMS_ENV) {
        return (tempfile::tempdir().unwrap(), Path::new(&programs).join(name));
    }
    let compiler = std::env::var_os(COMPILER_ENV).map_or_else(|| "/usr/bin/go".into(), PathBuf::from);
    build_with(&compiler, name, flags)
}

/// Builds a test program with `compiler`, using the libraries that Debian installs.
fn build_with(compiler: &Path, name: &str, flags: &[&str]) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join(name);
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/ebpf_capture/go/{name}.go"));
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR")).join("go-build");
    let output = Command::new(compiler)
        .args(["build", "-o", program.to_str().unwrap()])
        .args(flags)
        .arg(source)
        .envs([
            ("GO111MODULE", "off"),
            ("GOPATH", "/usr/share/gocode"),
            ("GOFLAGS", ""),
            ("GOTOOLCHAIN", "local"),
        ])
        .env("GOCACHE", cache)
        .output()
        .expect("the package golang-go is installed");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    (dir, program)
}

/// Settings with a large ring buffer, because no request may be lost even if other tests keep the machine
/// busy.
pub(crate) fn large_ring_settings() -> Settings {
    Settings { ring_bytes: 64 << 20, ..Settings::default() }
}

/// A PostgreSQL server with its own data directory.
struct Database {
    port: u16,
    _server: TestProcess,
    _dir: tempfile::TempDir,
}

impl Database {
    fn start(watch: &mut Watch) -> Self {
        let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
        std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o755)).unwrap();
        let server = TestProcess::start(
            Command::new("run-postgres").arg(dir.path().join("postgresql")).arg(port.to_string()),
        );
        let ready = || {
            let mut command = Command::new("pg_isready");
            command.args(["-q", "-h", "127.0.0.1", "-p", &port.to_string()]);
            command
        };
        watch.until(|_| ready().status().is_ok_and(|status| status.success()));
        Self { port, _server: server, _dir: dir }
    }

    fn dsn(&self) -> String {
        format!("host=127.0.0.1 port={} user=postgres dbname=postgres sslmode=disable", self.port)
    }
}

/// The order ID in a path or SQL statement, such as `3_17`.
fn order(call: &ProcessRequest) -> Option<String> {
    let resource = call.record.texts.request_resource();
    let name = resource
        .strip_prefix("/order/")
        .or_else(|| resource.strip_prefix("/stock/"))
        .or_else(|| resource.rsplit_once("order_")?.1.rsplit_once('_').map(|(name, _)| name))?;
    Some(name.to_owned())
}

fn orders_at(calls: Vec<ProcessRequest>, point: ObservationPoint) -> Vec<ProcessRequest> {
    calls.into_iter().filter(|call| call.point == point && order(call).is_some()).collect()
}

/// Checks that every order is linked to all of its own requests and to no others.
fn assert_orders_are_linked(
    watch: &mut Watch,
    (front, front_port): (&TestProcess, u16),
    backends: &[(u16, usize)],
    orders: usize,
) {
    // The probes also see the shops of concurrent tests, which may have had the same ports before.
    let own = |watch: &Watch, port, point| {
        let mut calls = orders_at(watch.calls_of(front.id()), point);
        calls.retain(|call| call.info.endpoints.server_port == port);
        calls
    };
    let served = |watch: &Watch| own(watch, front_port, ObservationPoint::ServerProcess);
    let outgoing = |watch: &Watch, port| own(watch, port, ObservationPoint::ClientProcess);
    watch.until(|watch| {
        served(watch).len() >= orders
            && backends.iter().all(|(port, each)| outgoing(watch, *port).len() >= each * orders)
    });
    let served = served(watch);
    assert_eq!(served.len(), orders);
    let mut traces = HashMap::new();
    for call in &served {
        assert_ne!(call.correlation_ids[0], 0, "{call:#?}");
        assert!(call.coroutines[0] != 0 && call.coroutines[0] >> 42 == u64::from(call.server_pid));
        assert!(
            traces.insert(order(call).unwrap(), call.correlation_ids[0]).is_none(),
            "seen twice: {call:#?}"
        );
    }
    let mut numbers: Vec<u64> = traces.values().copied().collect();
    numbers.sort_unstable();
    numbers.dedup();
    assert_eq!(numbers.len(), orders, "each order has a number of its own");
    for (port, each) in backends {
        let calls = outgoing(watch, *port);
        let first_order: Vec<_> = calls.iter().filter(|call| order(call) == order(&calls[0])).collect();
        assert_eq!(calls.len(), each * orders, "{first_order:#?}");
        let wrong: Vec<&ProcessRequest> = calls
            .iter()
            .filter(|call| traces.get(&order(call).unwrap()) != Some(&call.correlation_ids[0]))
            .collect();
        let of_others: Vec<_> = wrong
            .iter()
            .map(|call| {
                let other = traces.iter().find(|(_, trace)| **trace == call.correlation_ids[0]);
                (order(call), call.correlation_ids[0], traces.get(&order(call).unwrap()), other)
            })
            .collect();
        assert!(wrong.is_empty(), "of {}: {of_others:?}, {:?}, {:#?}", calls.len(), watch.losses(), wrong[0]);
    }
}

fn build_and_check_shop(flags: &[&str], is_tls: bool, http2: Option<&str>) {
    let (_dir, program) = build("shop", flags);
    check_shop(&program, is_tls, http2);
}

fn check_shop(program: &Path, is_tls: bool, http2: Option<&str>) {
    const CUSTOMERS: usize = 16;
    const ORDERS: usize = 40;
    let mut watch = Watch::start(large_ring_settings());
    let database = Database::start(&mut watch);
    let (_certificates, [certificate, key]) = certificate();
    let shop = |arguments: &[&str]| {
        let mut command = Command::new(program);
        command.args(arguments).envs(http2.map(|on| ("SHOP_HTTP2", on)));
        command
    };
    let mut store = TestProcess::start(&mut shop(&["store"]));
    let store_port = store.line().parse::<u16>().unwrap();
    let store_url = format!("http://127.0.0.1:{store_port}");
    let files = if is_tls { [certificate.as_str(), &key] } else { [""; 2] };
    let mut front =
        TestProcess::start(&mut shop(&["serve", files[0], files[1], &store_url, &database.dsn()]));
    let port = front.line().parse::<u16>().unwrap();
    watch.wait_for_libraries(&store);
    watch.wait_for_libraries(&front);
    let url = format!("{}://127.0.0.1:{port}", if is_tls { "https" } else { "http" });
    watch.run(&mut shop(&["buy", &url, &CUSTOMERS.to_string(), &ORDERS.to_string()]));
    assert_orders_are_linked(
        &mut watch,
        (&front, port),
        &[(store_port, 1), (database.port, 3)],
        CUSTOMERS * ORDERS,
    );
    let queries = orders_at(watch.calls_to(database.port), ObservationPoint::ClientProcess);
    assert!(queries.iter().all(|call| call.record.protocol == L7Protocol::PostgreSql));
}

#[test]
fn goroutine_calls_are_linked_to_the_incoming_request_as_root() {
    build_and_check_shop(&[], false, None);
}

/// The binary has no symbols or debug information.
#[test]
fn tls_of_stripped_go_program_is_captured_as_root() {
    build_and_check_shop(&["-ldflags=-s -w"], true, None);
}

/// All customers share one connection, and a single goroutine reads all of its streams.
#[test]
fn go_http2_streams_are_distinguished_as_root() {
    build_and_check_shop(&[], true, Some("1"));
}

#[test]
fn go_tls_requests_are_captured_on_both_sides_as_root() {
    const CUSTOMERS: usize = 4;
    const ORDERS: usize = 25;
    let mut watch = Watch::start(large_ring_settings());
    let (_dir, program) = build("shop", &[]);
    let (_certificates, [certificate, key]) = certificate();
    let mut store = TestProcess::start(Command::new(&program).arg("store"));
    let store_url = format!("http://127.0.0.1:{}", store.line());
    let mut front =
        TestProcess::start(Command::new(&program).args(["serve", &certificate, &key, &store_url, ""]));
    let port = front.line().parse::<u16>().unwrap();
    watch.wait_for_libraries(&front);
    let url = format!("https://127.0.0.1:{port}");
    // The customer is a new process of an already probed binary, so even its first request is captured.
    watch.run(Command::new(&program).args(["buy", &url, &CUSTOMERS.to_string(), &ORDERS.to_string()]));
    let calls = watch.calls_until(port, 2 * CUSTOMERS * ORDERS);
    for point in [ObservationPoint::ServerProcess, ObservationPoint::ClientProcess] {
        let seen = orders_at(calls.clone(), point);
        assert_eq!(seen.len(), CUSTOMERS * ORDERS, "{point:?} {calls:#?}");
    }
    for call in &calls {
        assert_eq!((call.record.response_code, call.record.protocol), (200, L7Protocol::Http1));
        assert!(call.record.response_duration.is_some());
        assert_eq!(call.server_pid, front.id());
        let twin =
            calls.iter().find(|other| other.point != call.point && order(other) == order(call)).unwrap();
        // A connection's first request may be read along with the end of the handshake, and then has its
        // sequence number.
        let is_first = !calls.iter().any(|other| {
            other.info.endpoints.client_port == call.info.endpoints.client_port
                && order(other) != order(call)
                && other.record.start_time < call.record.start_time
        });
        if !is_first {
            assert_eq!(call.record.req_tcp_seq, twin.record.req_tcp_seq, "{call:#?} {twin:#?}");
        }
    }
}

/// In a stripped binary of this version, the function table no longer contains the code's address.
#[test]
fn tls_of_newest_go_is_captured_as_root() {
    let (_dir, program) = build_with(&compiler(NEWEST_GO), "shop", &["-ldflags=-s -w"]);
    check_shop(&program, true, Some("1"));
}

/// Guessed offsets could link unrelated requests.
#[test]
fn stripped_program_of_unknown_go_version_is_counted_not_probed_as_root() {
    let (_dir, program) = build_with(&compiler(NEWEST_GO), "shop", &["-ldflags=-s -w"]);
    let known = format!("go{NEWEST_GO}").into_bytes();
    let mut bytes = std::fs::read(&program).unwrap();
    let offsets: Vec<usize> = memchr::memmem::find_iter(&bytes, &known).collect();
    for at in offsets {
        // Change 1.27.5 to 1.97.5.
        bytes[at + "go1.".len()] = b'9';
    }
    std::fs::write(&program, bytes).unwrap();
    let mut watch = Watch::start(large_ring_settings());
    let store = TestProcess::start(Command::new(&program).arg("store"));
    watch.until(|watch| watch.losses().unseen_go >= 1);
    assert!(!watch.is_probed(&store));
}

/// On an HTTP/2 connection that predates the agent, a server's requests are decoded from the fields that its
/// library reads. The read in progress when the agent starts is missed, because its entry was not observed.
fn check_preexisting_connection(program: &Path) {
    const TIMES: usize = 20;
    const WARM_UP_REQUESTS: usize = 4;
    let (_certificates, [certificate, key]) = certificate();
    let mut front = TestProcess::start(
        Command::new(program).args(["serve", &certificate, &key, "", ""]).env("SHOP_HTTP2", "1"),
    );
    let port = front.line().parse::<u16>().unwrap();
    let url = format!("https://127.0.0.1:{port}");
    let mut customer = TestProcess::start(Command::new(program).args(["twice", &url, &TIMES.to_string()]));
    assert_eq!(customer.line(), "requested");
    let mut watch = Watch::start(large_ring_settings());
    watch.wait_for_libraries(&front);
    customer.send_line("again");
    let first = 2 * (TIMES + WARM_UP_REQUESTS) as u64 + 1;
    let known = |watch: &Watch| {
        let calls = watch.calls_to(port).into_iter();
        let served = calls.filter(|call| call.point == ObservationPoint::ServerProcess);
        served.filter(|call| call.record.request_id >= first).collect::<Vec<_>>()
    };
    watch.until(|watch| known(watch).len() == TIMES - WARM_UP_REQUESTS);
    for call in known(&watch) {
        let session = &call.record;
        let reported =
            (session.texts.request_type(), session.texts.request_resource(), session.response_code);
        assert_eq!(reported, ("GET", "/ready/", 200), "{call:#?}");
    }
}

#[test]
fn preexisting_go_http2_connection_is_decoded_as_root() {
    let programs = [build("shop", &[]), build_with(&compiler(NEWEST_GO), "shop", &["-ldflags=-s -w"])];
    for (_dir, program) in &programs {
        check_preexisting_connection(program);
    }
}

/// Since Go 1.20, a busy HTTP/2 server starts queued requests when others finish. Each must still be linked
/// to its own request.
#[test]
fn queued_requests_in_go_server_keep_their_trace_as_root() {
    const ORDERS: usize = 40;
    let (_dir, program) = build_with(&compiler(NEWEST_GO), "shop", &["-ldflags=-s -w"]);
    let mut watch = Watch::start(large_ring_settings());
    let (_certificates, [certificate, key]) = certificate();
    let mut store = TestProcess::start(Command::new(&program).arg("store"));
    let store_port = store.line().parse::<u16>().unwrap();
    let store_url = format!("http://127.0.0.1:{store_port}");
    let mut front = TestProcess::start(
        Command::new(&program).args(["serve", &certificate, &key, &store_url, ""]).env("SHOP_HTTP2", "1"),
    );
    let port = front.line().parse::<u16>().unwrap();
    watch.wait_for_libraries(&store);
    watch.wait_for_libraries(&front);
    let url = format!("https://127.0.0.1:{port}");
    let mut crowd = TestProcess::start(Command::new(&program).args(["crowd", &url, &ORDERS.to_string()]));
    assert_eq!(crowd.line(), "sent");
    watch.until(|_| is_drained(port));
    crowd.send_line("free");
    assert_orders_are_linked(&mut watch, (&front, port), &[(store_port, 1)], ORDERS);
    let served = |watch: &Watch| {
        let calls = watch.calls_to(port).into_iter();
        calls.filter(|call| call.point == ObservationPoint::ServerProcess).collect::<Vec<_>>()
    };
    let is_freed = |call: &ProcessRequest| call.record.texts.request_resource() == "/free/";
    // This response may arrive after those for the orders.
    watch.until(|watch| served(watch).iter().any(is_freed));
    let served = served(&watch);
    let freed = served.iter().find(|call| is_freed(call)).unwrap().record.start_time;
    let waited = served.iter().filter(|call| order(call).is_some() && call.record.start_time < freed).count();
    // On a busy machine, a server may be slow to process what it has read.
    assert!(waited > 0, "none of {ORDERS} waited in the server");
}

/// Whether the process on this port has drained its socket receive queues.
fn is_drained(port: u16) -> bool {
    let port = format!(":{port:04X}");
    let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap();
    sockets.lines().all(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        !fields[1].ends_with(&port) || fields[4].ends_with(":00000000")
    })
}
