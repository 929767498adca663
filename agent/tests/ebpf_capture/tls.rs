//! Requests over TLS: OpenSSL in a Python server, in curl and statically linked, and BoringSSL and GnuTLS in
//! clients.

use std::path::Path;
use std::process::Command;

use metaflow_agent::ebpf::loader::Settings;
use metaflow_schema::enums::{L7Protocol, ObservationPoint};
use metaflow_testkit::free_port;

use super::watch::{TestProcess, Watch, has_uprobe_multi};

pub(crate) const TLS: &str = r#"
import http.server, ssl, sys, threading, time
time.sleep(float(sys.argv[3]))
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def log_message(self, *arguments):
        pass
    def do_GET(self):
        body = b"x" * 30000
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[1], sys.argv[2])
server.socket = context.wrap_socket(server.socket, server_side=True)
print(server.server_port, flush=True)
threading.Thread(target=sys.stdin.read).start()
threading.Thread(target=server.serve_forever, daemon=True).start()
"#;

/// Creates a certificate for localhost in a temporary directory. Returns the certificate and key paths.
pub(crate) fn certificate() -> (tempfile::TempDir, [String; 2]) {
    let dir = tempfile::tempdir().unwrap();
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let paths = ["server.crt", "server.key"].map(|name| dir.path().join(name).to_str().unwrap().to_owned());
    std::fs::write(&paths[0], made.cert.pem()).unwrap();
    std::fs::write(&paths[1], made.signing_key.serialize_pem()).unwrap();
    (dir, paths)
}

#[test]
fn tls_requests_are_captured_on_both_sides_as_root() {
    let (_dir, [certificate, key]) = certificate();
    let mut watch = Watch::start(Settings::default());
    // The server starts after the agent, and loads the library a second later.
    let mut server = watch.serve(TLS, &[&certificate, &key, "1"]);
    let port = server.line().parse::<u16>().unwrap();
    let urls: Vec<String> = (0..10).map(|number| format!("https://localhost:{port}/{number}")).collect();
    // One connection for all requests.
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--fail", "--http1.1", "--output", "/dev/null", "--cacert", &certificate]);
    for url in &urls {
        curl.args(["--output", "/dev/null", url]);
    }
    // A new program's first connection may precede the probing of its library, but the next one must not.
    watch.wait_for_libraries(&server);
    watch.run(&mut curl);
    let calls = watch.calls_until(port, 20);
    for point in [ObservationPoint::ServerProcess, ObservationPoint::ClientProcess] {
        let mut paths: Vec<_> = calls
            .iter()
            .filter(|call| call.point == point)
            .map(|call| call.record.texts.request_resource())
            .collect();
        paths.sort_unstable();
        let expected: Vec<_> = (0..10).map(|number| format!("/{number}")).collect();
        assert!(paths.iter().copied().eq(&expected), "{point:?} {paths:?}");
    }
    for call in &calls {
        assert_eq!(call.server_pid, server.id());
        assert_eq!((call.record.response_code, call.record.protocol), (200, L7Protocol::Http1));
        let twin = calls.iter().find(|other| {
            other.point != call.point
                && other.record.texts.request_resource() == call.record.texts.request_resource()
        });
        assert_eq!(call.record.req_tcp_seq, twin.unwrap().record.req_tcp_seq, "{call:#?}");
    }
}

#[test]
fn a_program_whose_probes_are_late_is_not_called_unprobeable_as_root() {
    let (dir, [certificate, key]) = certificate();
    let installed = format!("/usr/lib/{}-linux-gnu/libssl.so.3", std::env::consts::ARCH);
    std::fs::copy(installed, dir.path().join("libssl.so.3")).unwrap();
    let mut watch = Watch::start(Settings::default());
    let mut command = Command::new("/usr/bin/python3");
    command.args(["-c", TLS, &certificate, &key, "0"]).env("LD_LIBRARY_PATH", dir.path());
    let mut server = TestProcess::start(&mut command);
    // Nothing is probed until the next poll.
    let url = format!("https://localhost:{}/early", server.line());
    let curl = Command::new("curl").args(["--silent", "--fail", "--cacert", &certificate, &url]).output();
    assert!(curl.unwrap().status.success());
    watch.until(|watch| watch.unseen_tls().contains(&server.id()) && watch.is_probed(&server));
    watch.poll();
    assert!(!watch.unprobeable.contains(&server.id()));
}

#[test]
fn server_with_a_replaced_library_is_read_as_root() {
    let (dir, [certificate, key]) = certificate();
    let installed = format!("/usr/lib/{}-linux-gnu/libssl.so.3", std::env::consts::ARCH);
    let library = dir.path().join("libssl.so.3");
    std::fs::copy(&installed, &library).unwrap();
    let mut command = Command::new("/usr/bin/python3");
    command.args(["-c", TLS, &certificate, &key, "0"]).env("LD_LIBRARY_PATH", dir.path());
    let mut server = TestProcess::start(&mut command);
    let port = server.line().parse::<u16>().unwrap();
    // An upgrade before the agent starts leaves another file at the library's path.
    std::fs::remove_file(&library).unwrap();
    std::fs::copy(&installed, &library).unwrap();
    let maps = std::fs::read_to_string(format!("/proc/{}/maps", server.id())).unwrap();
    assert!(maps.contains("libssl.so.3 (deleted)"), "{maps}");
    let mut watch = Watch::start(Settings::default());
    watch.wait_for_libraries(&server);
    let url = format!("https://localhost:{port}/old");
    let mut curl = Command::new("curl");
    watch.run(curl.args(["--silent", "--fail", "--output", "/dev/null", "--cacert", &certificate, &url]));
    watch.until(|watch| {
        watch.calls_to(port).iter().any(|call| {
            call.point == ObservationPoint::ServerProcess
                && (call.record.texts.request_resource(), call.record.response_code) == ("/old", 200)
        })
    });
}

/// Builds the C client with these flags.
fn build(flags: &[&str]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/ebpf_capture/static_tls.c");
    let output = Command::new("gcc")
        .args(["-O1", "-o"])
        .arg(dir.path().join("client"))
        .arg(source)
        .args(flags)
        .args(["-lssl", "-lcrypto"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    dir
}

#[test]
fn static_binary_in_chroot_is_probed_and_cleaned_up_as_root() {
    const REQUESTS: usize = 10;
    let (_dir, [certificate, key]) = certificate();
    // A static program needs nothing else in its root directory.
    let root = build(&["-static"]);
    let mut watch = Watch::start(Settings::default());
    let mut server = watch.serve(TLS, &[&certificate, &key, "0"]);
    let port = server.line().parse::<u16>().unwrap();
    watch.wait_for_libraries(&server);
    let mut command = Command::new("unshare");
    command.args(["--mount", "chroot", root.path().to_str().unwrap(), "/client"]);
    let mut client = TestProcess::start(command.args([&port.to_string(), &REQUESTS.to_string()]));
    assert_eq!(client.line(), "ready");
    watch.wait_for_libraries(&client);
    // Two pairs of functions and the handshake, each probed at entry and return, and the output of
    // ciphertext. The entry probes of the pairs share one program.
    let descriptors = if has_uprobe_multi() { 8 } else { 11 };
    assert_eq!(watch.probes_below(root.path()), [11, descriptors]);
    let others = watch.other_descriptors();
    // Remove the binary while it is running, as an upgrade would.
    std::fs::remove_file(root.path().join("client")).unwrap();
    client.send_line("go");
    let calls = watch.calls_until(port, 2 * REQUESTS);
    let of_client = calls.iter().filter(|call| {
        call.point == ObservationPoint::ClientProcess
            && call.client_pid == client.id()
            && call.record.response_code == 200
    });
    assert_eq!(of_client.count(), REQUESTS);
    drop(client);
    watch.until(|watch| watch.probes_below(root.path()) == [0; 2] && watch.other_descriptors() == others);
}

/// BoringSSL, as Debian packages it for the Android tools.
#[test]
fn boringssl_requests_are_captured_as_root() {
    const REQUESTS: usize = 10;
    const DIRECTORY: &str = "/usr/lib/x86_64-linux-gnu/android";
    let (_dir, [certificate, key]) = certificate();
    let flags =
        ["-I/usr/include/android".to_owned(), format!("-L{DIRECTORY}"), format!("-Wl,-rpath,{DIRECTORY}")];
    let program = build(&flags.each_ref().map(String::as_str));
    let mut watch = Watch::start(Settings::default());
    let mut server = watch.serve(TLS, &[&certificate, &key, "0"]);
    let port = server.line().parse::<u16>().unwrap();
    watch.wait_for_libraries(&server);
    let mut command = Command::new(program.path().join("client"));
    let mut client = TestProcess::start(command.args([&port.to_string(), &REQUESTS.to_string()]));
    assert_eq!(client.line(), "ready");
    watch.wait_for_libraries(&client);
    // One pair of functions and the handshake, each probed at entry and return, and the output of ciphertext.
    assert_eq!(watch.probes_below(Path::new(DIRECTORY))[0], 7);
    client.send_line("go");
    let calls = watch.calls_until(port, 2 * REQUESTS);
    let client_calls = calls.iter().filter(|call| {
        call.point == ObservationPoint::ClientProcess
            && call.client_pid == client.id()
            && call.record.response_code == 200
    });
    assert_eq!(client_calls.count(), REQUESTS);
}

/// A client that uses GnuTLS, the library of Debian's git and wget.
const GNUTLS: &str = r#"
import ctypes, socket, sys
gnutls = ctypes.CDLL("libgnutls.so.30")
print("ready", flush=True)
sys.stdin.readline()
session, keys = ctypes.c_void_p(), ctypes.c_void_p()
gnutls.gnutls_init(ctypes.byref(session), 2)
gnutls.gnutls_set_default_priority(session)
gnutls.gnutls_certificate_allocate_credentials(ctypes.byref(keys))
gnutls.gnutls_credentials_set(session, 1, keys)
peer = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
gnutls.gnutls_transport_set_int2(session, peer.fileno(), peer.fileno())
assert gnutls.gnutls_handshake(session) == 0
reply = ctypes.create_string_buffer(1 << 16)
for number in range(int(sys.argv[2])):
    request = b"GET /%d HTTP/1.1\r\nHost: localhost\r\n\r\n" % number
    assert gnutls.gnutls_record_send(session, request, len(request)) == len(request)
    left = 30000
    while left > 0:
        left -= gnutls.gnutls_record_recv(session, reply, len(reply))
sys.stdin.readline()
"#;

#[test]
fn gnutls_requests_are_captured_as_root() {
    const REQUESTS: usize = 10;
    let (_dir, [certificate, key]) = certificate();
    let mut watch = Watch::start(Settings::default());
    let mut server = watch.serve(TLS, &[&certificate, &key, "0"]);
    let port = server.line().parse::<u16>().unwrap();
    let mut client = watch.serve(GNUTLS, &[&port.to_string(), &REQUESTS.to_string()]);
    assert_eq!(client.line(), "ready");
    watch.wait_for_libraries(&server);
    watch.wait_for_libraries(&client);
    client.send_line("go");
    let calls = watch.calls_until(port, 2 * REQUESTS);
    let client_calls = calls.iter().filter(|call| {
        call.point == ObservationPoint::ClientProcess
            && call.client_pid == client.id()
            && call.record.response_code == 200
    });
    assert_eq!(client_calls.count(), REQUESTS);
}

/// nginx with TLS, whose workers are forked.
#[test]
fn nginx_tls_requests_are_captured_as_root() {
    const REQUESTS: usize = 10;
    let (dir, [certificate, key]) = certificate();
    let port = free_port();
    let root = dir.path().to_str().unwrap();
    let configuration = format!(
        "daemon off; pid {root}/pid; error_log stderr; worker_processes 2; user root;
        events {{ worker_connections 64; }}
        http {{ access_log off; client_body_temp_path {root}; proxy_temp_path {root};
        fastcgi_temp_path {root}; uwsgi_temp_path {root}; scgi_temp_path {root};
        server {{ listen 127.0.0.1:{port} ssl; ssl_certificate {certificate}; ssl_certificate_key {key};
        location / {{ return 204; }} }} }}"
    );
    let file = dir.path().join("nginx.conf");
    std::fs::write(&file, configuration).unwrap();
    let mut watch = Watch::start(Settings::default());
    let server =
        TestProcess::start(Command::new("nginx").args(["-p", root, "-e", "stderr", "-c"]).arg(&file));
    watch.wait_for_libraries(&server);
    watch.until(|_| std::net::TcpStream::connect(("127.0.0.1", port)).is_ok());
    for number in 0..REQUESTS {
        let url = format!("https://localhost:{port}/{number}");
        let mut curl = Command::new("curl");
        watch.run(curl.args(["--silent", "--fail", "--http1.1", "--cacert", &certificate, &url]));
    }
    let calls = watch.calls_until(port, 2 * REQUESTS);
    for call in calls.iter().filter(|call| call.point == ObservationPoint::ServerProcess) {
        assert_eq!((call.record.response_code, call.record.protocol), (204, L7Protocol::Http1));
        // The request was served by a worker, not by the master process.
        assert!(call.server_pid != server.id() && call.server_pid != 0);
    }
    let served = calls.iter().filter(|call| call.point == ObservationPoint::ServerProcess);
    assert_eq!(served.count(), REQUESTS);
}
