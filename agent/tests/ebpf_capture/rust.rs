//! TLS requests of a Rust program (rustls). The test binary itself acts as server or client, using
//! tokio-rustls. Its peers use OpenSSL.

use std::process::Command;

use metaflow_agent::ebpf::loader::Settings;
use metaflow_schema::enums::{L7Protocol, ObservationPoint};
use metaflow_testkit::rerun;
use metaflow_tls::{Client, ClientFiles, Identity, Server, ServerFiles};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::tls::{TLS, certificate};
use super::watch::{TestProcess, Watch};

/// Environment variable that is set when a test runs as the observed program. Holds its arguments:
/// certificate, key or port.
const CHILD_ENV: &str = "METAFLOW_TEST_RUSTLS";
const REQUESTS: usize = 20;
const HTTP: &[u8] = b"http/1.1";

/// Runs a test as the observed program.
fn spawn_test(mut command: Command, arguments: &[&str]) -> TestProcess {
    TestProcess::start(command.env(CHILD_ENV, arguments.join(" ")))
}

/// The arguments, if this process is the observed program.
fn child_arguments() -> Option<Vec<String>> {
    let arguments = std::env::var(CHILD_ENV).ok()?;
    Some(arguments.split(' ').map(str::to_owned).collect())
}

fn run(future: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(future);
}

/// Reads to the end of the HTTP headers. Returns false at end of stream.
async fn read_head(stream: &mut (impl AsyncRead + Unpin), into: &mut Vec<u8>) -> bool {
    into.clear();
    let mut buffer = [0; 512];
    while !into.windows(4).any(|end| end == b"\r\n\r\n") {
        match stream.read(&mut buffer).await {
            Ok(length @ 1..) => into.extend_from_slice(&buffer[..length]),
            _ => return false,
        }
    }
    true
}

#[expect(clippy::print_stdout, reason = "the test that began this program reads it")]
async fn serve(certificate: &str, key: &str) {
    let identity = Identity { certificate: certificate.into(), key: key.into() };
    let server = Server::load(ServerFiles { identity, client_ca: None }, HTTP).unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    println!("port {}", listener.local_addr().unwrap().port());
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let server = server.clone();
        // The task that performs the handshake also handles the request that arrived with it, so the two can
        // be linked.
        tokio::spawn(async move {
            let mut stream = server.accept(stream).await.unwrap();
            let mut request = Vec::new();
            while read_head(&mut stream, &mut request).await {
                send_response(&mut stream).await;
            }
        });
    }
}

/// Sends the response in two writes, the second of which is large.
async fn send_response(stream: &mut (impl AsyncWrite + Unpin)) {
    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 30000\r\n\r\n").await.unwrap();
    stream.write_all(&[b'x'; 30_000]).await.unwrap();
    stream.flush().await.unwrap();
}

async fn send_requests(ca: &str, port: u16) {
    let client = Client::load(ClientFiles { ca: ca.into(), identity: None }, HTTP).unwrap();
    let mut stream = client.connect("localhost", port).await.unwrap();
    let mut response = Vec::new();
    for number in 0..REQUESTS {
        let request = format!("GET /{number} HTTP/1.1\r\nHost: localhost\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        assert!(read_head(&mut stream, &mut response).await);
        let end = response.windows(4).position(|end| end == b"\r\n\r\n").unwrap() + 4;
        let mut rest = vec![0; 30_000 - (response.len() - end)];
        stream.read_exact(&mut rest).await.unwrap();
    }
}

/// Checks that both sides observed all requests, at the same stream positions.
fn assert_all_captured(watch: &mut Watch, port: u16) {
    let calls = watch.calls_until(port, 2 * REQUESTS);
    for point in [ObservationPoint::ServerProcess, ObservationPoint::ClientProcess] {
        let mut numbers: Vec<usize> = calls
            .iter()
            .filter(|call| call.point == point)
            .map(|call| call.record.texts.request_resource().trim_start_matches('/').parse().unwrap())
            .collect();
        numbers.sort_unstable();
        assert!(numbers.iter().copied().eq(0..REQUESTS), "{point:?} {numbers:?}");
    }
    for call in &calls {
        assert_eq!((call.record.response_code, call.record.protocol), (200, L7Protocol::Http1));
        assert!(call.record.response_duration.is_some(), "{call:#?}");
        let twin = calls.iter().find(|other| {
            other.point != call.point
                && other.record.texts.request_resource() == call.record.texts.request_resource()
        });
        // The first request may be read along with the end of the handshake, and then has its sequence
        // number.
        if call.record.texts.request_resource() != "/0" {
            assert_eq!(call.record.req_tcp_seq, twin.unwrap().record.req_tcp_seq, "{call:#?} {twin:#?}");
        }
    }
}

#[test]
fn a_server_with_rustls_is_seen_inside_tls_as_root() {
    if let Some(arguments) = child_arguments() {
        return run(serve(&arguments[0], &arguments[1]));
    }
    let (_dir, [certificate, key]) = certificate();
    let mut watch = Watch::start(Settings::default());
    // Get the client's TLS library probed before its first request.
    let other = watch.serve(TLS, &[&certificate, &key, "0"]);
    watch.wait_for_libraries(&other);
    let mut server = spawn_test(rerun::this_test(), &[&certificate, &key]);
    let port = port(&mut server);
    watch.wait_for_libraries(&server);
    watch.run(&mut curl(port, &certificate));
    assert_all_captured(&mut watch, port);
}

/// Reads the port that the server prints.
fn port(server: &mut TestProcess) -> u16 {
    loop {
        if let Some(port) = server.line().split("port ").nth(1) {
            return port.parse().unwrap();
        }
    }
}

fn curl(port: u16, certificate: &str) -> Command {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--fail", "--http1.1", "--cacert", certificate]);
    for number in 0..REQUESTS {
        curl.args(["--output", "/dev/null", &format!("https://localhost:{port}/{number}")]);
    }
    curl
}

/// Without symbols nothing can be probed, so the agent must report the TLS traffic as unobserved.
#[test]
fn a_stripped_program_with_rustls_is_counted_as_unseen_as_root() {
    let (dir, [certificate, key]) = certificate();
    let program = dir.path().join("stripped");
    let mut strip = Command::new("strip");
    strip.arg("-o").arg(&program).arg(std::env::current_exe().unwrap());
    assert!(strip.status().unwrap().success());
    let mut watch = Watch::start(Settings::default());
    let other = watch.serve(TLS, &[&certificate, &key, "0"]);
    watch.wait_for_libraries(&other);
    let test = "rust::a_server_with_rustls_is_seen_inside_tls_as_root";
    let mut server = spawn_test(rerun::named_test(&program, test), &[&certificate, &key]);
    let port = port(&mut server);
    watch.run(&mut curl(port, &certificate));
    // curl's TLS library has symbols, so its side is observed.
    let calls = watch.calls_until(port, REQUESTS);
    assert!(calls.iter().all(|call| call.point == ObservationPoint::ClientProcess), "{calls:#?}");
    watch.until(|watch| watch.unprobeable.contains(&server.id()));
    assert_eq!(watch.probes_below(dir.path()), [0; 2]);
}

#[test]
fn a_client_with_rustls_is_seen_inside_tls_as_root() {
    if let Some(arguments) = child_arguments() {
        // Open a socket so that the agent inspects this binary before it sends anything.
        let _socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        println!("role");
        std::io::stdin().read_line(&mut String::new()).unwrap();
        return run(send_requests(&arguments[0], arguments[1].parse().unwrap()));
    }
    let (_dir, [certificate, key]) = certificate();
    let mut watch = Watch::start(Settings::default());
    let mut server = watch.serve(TLS, &[&certificate, &key, "0"]);
    let port = server.line().parse::<u16>().unwrap();
    let port_text = port.to_string();
    let mut client = spawn_test(rerun::this_test(), &[&certificate, &port_text]);
    while !client.line().contains("role") {}
    watch.wait_for_libraries(&server);
    watch.wait_for_libraries(&client);
    client.send_line("go");
    assert_all_captured(&mut watch, port);
}
