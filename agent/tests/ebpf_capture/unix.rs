//! Unix sockets: nginx in front of a Python server that calls Redis, and a simple client/server pair for each
//! [`HookMode`].

use std::collections::HashMap;
use std::path::Path;
use std::process::Command;

use metaflow_agent::ebpf::loader::{HookMode, Settings};
use metaflow_agent::ebpf::request::ProcessRequest;
use metaflow_schema::enums::{L7Protocol, ObservationPoint};
use metaflow_testkit::free_port;

use super::watch::{TestProcess, Watch, require_socket_tracepoints};

/// A thread-per-connection HTTP server on a Unix socket. Each request increments a Redis key over another
/// Unix socket.
const SERVER: &str = r#"
import http.server, socket, socketserver, sys, threading
class Server(socketserver.ThreadingMixIn, socketserver.UnixStreamServer):
    daemon_threads = True
    request_queue_size = 64
class Handler(http.server.BaseHTTPRequestHandler):
    def log_message(self, *arguments):
        pass
    def do_GET(self):
        store = socket.socket(socket.AF_UNIX)
        store.connect(sys.argv[2])
        key = self.path[1:].encode()
        store.sendall(b"*2\r\n$4\r\nINCR\r\n$%d\r\n%s\r\n" % (len(key), key))
        assert store.recv(100) == b":1\r\n"
        store.close()
        self.send_response(200)
        self.send_header("Content-Length", "5")
        self.end_headers()
        self.wfile.write(b"there")
server = Server(sys.argv[1], Handler)
print("ready", flush=True)
threading.Thread(target=sys.stdin.read).start()
threading.Thread(target=server.serve_forever, daemon=True).start()
"#;

fn redis(dir: &Path) -> (TestProcess, String) {
    let path = dir.join("redis.sock").to_str().unwrap().to_owned();
    let mut command = Command::new("redis-server");
    command.args(["--port", "0", "--save", "", "--appendonly", "no", "--unixsocket", &path]);
    (TestProcess::start(command.current_dir(dir)), path)
}

fn nginx(dir: &Path, upstream: &str) -> (TestProcess, u16) {
    let (port, root) = (free_port(), dir.to_str().unwrap());
    let configuration = format!(
        "daemon off; master_process off; pid {root}/pid; error_log stderr; worker_processes 1; user root;
        events {{ worker_connections 64; }}
        http {{ access_log off; client_body_temp_path {root}; proxy_temp_path {root};
        fastcgi_temp_path {root}; uwsgi_temp_path {root}; scgi_temp_path {root};
        server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://unix:{upstream}:; }} }} }}"
    );
    let file = dir.join("nginx.conf");
    std::fs::write(&file, configuration).unwrap();
    (TestProcess::start(Command::new("nginx").args(["-p", root, "-e", "stderr", "-c"]).arg(&file)), port)
}

fn of(calls: &[ProcessRequest], point: ObservationPoint) -> Vec<ProcessRequest> {
    calls.iter().filter(|call| call.point == point).cloned().collect()
}

/// Checks that the client and server rows of each request agree and identify both processes.
fn assert_both_sides_agree(calls: &[ProcessRequest]) {
    let sent = of(calls, ObservationPoint::ClientProcess);
    let served = of(calls, ObservationPoint::ServerProcess);
    assert_eq!((sent.len(), served.len()), (calls.len() / 2, calls.len() / 2));
    let numbers = |call: &ProcessRequest| (call.record.req_tcp_seq, call.record.resp_tcp_seq);
    let by_numbers: HashMap<_, &ProcessRequest> = served.iter().map(|call| (numbers(call), call)).collect();
    assert_eq!(by_numbers.len(), served.len(), "no two requests have the same numbers");
    for call in &sent {
        let twin = by_numbers[&numbers(call)];
        assert_eq!(twin.record.texts.request_resource(), call.record.texts.request_resource());
        assert_eq!((twin.client_pid, twin.server_pid), (call.client_pid, call.server_pid));
        assert!(call.client_pid != 0 && call.server_pid != 0, "{call:#?}");
    }
}

#[test]
fn unix_socket_requests_are_captured_on_both_sides_and_linked_as_root() {
    const REQUESTS: usize = 40;
    let dir = tempfile::tempdir().unwrap();
    let web = dir.path().join("web.sock").to_str().unwrap().to_owned();
    let mut watch = Watch::start(Settings::default());
    let (store_server, store) = redis(dir.path());
    watch.until(|_| Path::new(&store).exists());
    let mut server = watch.serve(SERVER, &[&web, &store]);
    assert_eq!(server.line(), "ready");
    let (_front, port) = nginx(dir.path(), &web);
    watch.until(|_| std::net::TcpStream::connect(("127.0.0.1", port)).is_ok());
    let clients: Vec<String> = (0..4)
        .map(|client| {
            let urls = (0..REQUESTS / 4).map(|number| format!("http://127.0.0.1:{port}/{client}_{number}"));
            urls.collect::<Vec<_>>().join(" -o /dev/null ")
        })
        .collect();
    let script = clients.iter().map(|urls| format!("curl -sf -o /dev/null {urls} & ")).collect::<String>();
    watch.run(Command::new("sh").args(["-c", &format!("{script} wait")]));
    watch.until(|watch| {
        watch.calls_through(&web).len() >= 2 * REQUESTS && watch.calls_through(&store).len() >= 2 * REQUESTS
    });
    let (front, back) = (watch.calls_through(&web), watch.calls_through(&store));
    assert_both_sides_agree(&front);
    assert_both_sides_agree(&back);
    assert!(front.iter().all(|call| {
        let ProcessRequest { record, info, server_pid, .. } = call;
        (record.protocol, record.response_code, *server_pid) == (L7Protocol::Http1, 200, server.id())
            && info.endpoints.ip_protocol == 0
    }));
    assert!(back.iter().all(|call| {
        let ProcessRequest { record, client_pid, server_pid, .. } = call;
        let pids = (*client_pid, *server_pid);
        (record.protocol, record.texts.request_type()) == (L7Protocol::Redis, "INCR")
            && pids == (server.id(), store_server.id())
    }));
    // A thread's Redis commands are linked to its request from nginx.
    let served = of(&front, ObservationPoint::ServerProcess);
    let traces: HashMap<_, _> = served
        .iter()
        .map(|call| (call.record.texts.request_resource()[1..].to_owned(), call.correlation_ids[0]))
        .collect();
    assert_eq!(traces.len(), REQUESTS);
    for call in of(&back, ObservationPoint::ClientProcess) {
        let key = call.record.texts.request_resource().rsplit(' ').next().unwrap();
        assert_eq!(traces.get(key), Some(&call.correlation_ids[0]), "{call:#?}");
    }
    // The requests that nginx sends are linked to those it serves. The first few are ambiguous, so they stay
    // unlinked.
    let fronted = of(&watch.calls_until(port, 2 * REQUESTS), ObservationPoint::ServerProcess);
    let mut linked = 0;
    for call in of(&front, ObservationPoint::ClientProcess) {
        let twin = fronted
            .iter()
            .find(|other| other.record.texts.request_resource() == call.record.texts.request_resource());
        if call.correlation_ids[0] != 0 {
            assert_eq!(twin.unwrap().correlation_ids[0], call.correlation_ids[0]);
            linked += 1;
        }
    }
    assert!(linked > REQUESTS / 2, "{linked}");
}

#[test]
fn redis_cli_over_unix_socket_is_captured_as_root() {
    const TIMES: usize = 50;
    let dir = tempfile::tempdir().unwrap();
    let (server, path) = redis(dir.path());
    let mut watch = Watch::start(Settings::default());
    watch.until(|_| Path::new(&path).exists());
    watch.run(Command::new("redis-cli").args(["-s", &path, "-r", &TIMES.to_string(), "INCR", "seen"]));
    let increments = |watch: &Watch| -> Vec<ProcessRequest> {
        let calls = watch.calls_through(&path).into_iter();
        calls.filter(|call| call.record.texts.request_type() == "INCR").collect()
    };
    watch.until(|watch| increments(watch).len() >= 2 * TIMES);
    let calls = increments(&watch);
    assert_both_sides_agree(&calls);
    assert!(calls.iter().all(|call| call.server_pid == server.id()));
}

/// A connection between two processes over an abstract socket, followed by datagrams that are not parsed.
const PAIR: &str = r#"
import os, socket, sys
name = "\0" + sys.argv[1]
server = socket.socket(socket.AF_UNIX)
server.bind(name)
server.listen()
if os.fork() == 0:
    peer, _ = server.accept()
    for _ in range(int(sys.argv[2])):
        peer.recv(1000)
        peer.sendmsg([b"HTTP/1.1 204 No Content\r\n", b"\r\n"])
    os._exit(0)
client = socket.socket(socket.AF_UNIX)
client.connect(name)
for number in range(int(sys.argv[2])):
    os.write(client.fileno(), b"GET /%d HTTP/1.1\r\nHost: lo\r\n\r\n" % number)
    os.read(client.fileno(), 1000)
os.wait()
one, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
one.send(b"GET /datagram HTTP/1.1\r\n\r\n")
other.recv(100)
"#;

fn check_pair(first_hook_mode: HookMode) {
    const REQUESTS: usize = 20;
    let mut watch = Watch::start(Settings { first_hook_mode, ..Settings::default() });
    let datagrams = watch.losses().unix_datagrams;
    let name = format!("metaflow-{first_hook_mode:?}-{}", std::process::id());
    watch.python(PAIR, &[&name, &REQUESTS.to_string()]);
    let path = format!("@{name}");
    watch.until(|watch| watch.calls_through(&path).len() >= 2 * REQUESTS);
    let calls = watch.calls_through(&path);
    assert_eq!(calls.len(), 2 * REQUESTS);
    assert_both_sides_agree(&calls);
    assert!(calls.iter().all(|call| call.record.response_code == 204));
    assert!(watch.losses().unix_datagrams >= datagrams + 2);
}

#[test]
fn unix_sockets_are_captured_at_the_socket_layer_as_root() {
    require_socket_tracepoints();
    check_pair(HookMode::SocketLayer);
}

#[test]
fn unix_sockets_are_captured_at_syscall_exit_as_root() {
    check_pair(HookMode::SyscallExit);
}

#[test]
fn unix_sockets_are_captured_at_syscall_entry_and_exit_as_root() {
    check_pair(HookMode::SyscallEnterExit);
}
