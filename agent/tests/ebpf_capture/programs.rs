//! Programs that fork, exec, pass sockets, use io_uring or get killed. What is captured must be correct, and
//! what is missed must be counted.
//!
//! The response to `/N` has status 200 + N, so each row shows whether its request and response belong
//! together.

use std::collections::BTreeMap;

use metaflow_agent::ebpf::loader::{HookMode, Settings};
use metaflow_agent::ebpf::request::ProcessRequest;
use metaflow_schema::enums::{L7Type, ObservationPoint, ResponseStatus};

use super::watch::{Watch, hook_modes};

/// Prelude shared by all programs. Each prints a port and process IDs.
const COMMON: &str = r#"
import os, signal, socket, sys
listener = socket.create_server(("127.0.0.1", 0))
port = listener.getsockname()[1]
def serve(read, write, count):
    for _ in range(count):
        number = int(read.recv(1000).split()[1][1:])
        write.sendall(b"HTTP/1.1 %d Fine\r\nContent-Length: 0\r\n\r\n" % (200 + number))
def send_requests(client, numbers):
    for number in numbers:
        client.sendall(b"GET /%d HTTP/1.1\r\nHost: lo\r\n\r\n" % number)
        assert client.recv(1000).startswith(b"HTTP/1.1 %d" % (200 + number))
def child(work):
    pid = os.fork()
    if pid == 0:
        work()
        os._exit(0)
    return pid
def start_client(numbers):
    return child(lambda: send_requests(socket.create_connection(("127.0.0.1", port)), numbers))
def wait(*pids):
    for pid in pids:
        assert os.waitpid(pid, 0)[1] == 0, pid
"#;

/// The child serves on a socket that its parent accepted, and then the parent takes over.
const FORK: &str = r#"
client = start_client(range(10))
peer, _ = listener.accept()
worker = child(lambda: serve(peer, peer, 5))
wait(worker)
serve(peer, peer, 5)
wait(client)
print(port, client, worker, os.getpid())
"#;

/// Reads from one descriptor and writes to its duplicate, then execs a program that continues with both.
const EXEC: &str = r#"
if len(sys.argv) > 1:
    read, write = [socket.socket(fileno=int(descriptor)) for descriptor in sys.argv[1:]]
    serve(read, write, 5)
    sys.exit(0)
client = start_client(range(10))
def work():
    peer, _ = listener.accept()
    copy = peer.dup()
    serve(peer, copy, 5)
    for end in (peer, copy):
        os.set_inheritable(end.fileno(), True)
    os.execv(sys.executable, [sys.executable, sys.argv[0], str(peer.fileno()), str(copy.fileno())])
worker = child(work)
wait(worker, client)
print(port, client, worker, worker)
"#;

/// One process accepts, and passes the socket to another that serves.
const PASS: &str = r#"
left, right = socket.socketpair()
def work():
    while True:
        _, descriptors, _, _ = socket.recv_fds(right, 10, 1)
        peer = socket.socket(fileno=descriptors[0])
        serve(peer, peer, 5)
        peer.close()
        right.send(b"done")
worker = child(work)
clients = []
for numbers in (range(5), range(5, 10)):
    clients.append(start_client(numbers))
    peer, _ = listener.accept()
    socket.send_fds(left, [b"x"], [peer.fileno()])
    peer.close()
    left.recv(10)
wait(*clients)
os.kill(worker, signal.SIGKILL)
os.waitpid(worker, 0)
print(port, clients[0], worker, worker)
"#;

/// A client and a server are each killed between request and response. Normal requests follow.
const DIE: &str = r#"
def killed_client():
    client = socket.create_connection(("127.0.0.1", port))
    client.sendall(b"GET /90 HTTP/1.1\r\nHost: lo\r\n\r\n")
    os.kill(os.getpid(), signal.SIGKILL)
first = child(killed_client)
peer, _ = listener.accept()
os.waitpid(first, 0)
serve(peer, peer, 1)
peer.close()
def deserted_client():
    client = socket.create_connection(("127.0.0.1", port))
    client.sendall(b"GET /91 HTTP/1.1\r\nHost: lo\r\n\r\n")
    try:
        client.recv(1000)
    except ConnectionResetError:
        pass
def killed_server():
    peer, _ = listener.accept()
    peer.recv(1000)
    os.kill(os.getpid(), signal.SIGKILL)
server = child(killed_server)
second = child(deserted_client)
os.waitpid(server, 0)
wait(second)
client = start_client(range(10))
peer, _ = listener.accept()
serve(peer, peer, 10)
wait(client)
print(port, client, os.getpid(), os.getpid())
"#;

/// The client sends and receives through io_uring. While waiting for a response, it is blocked in a `readv`
/// on a pipe whose buffer holds a different response. The kernel completes the receive when that call
/// returns.
const URING: &str = r#"
import ctypes, mmap, struct
libc = ctypes.CDLL(None, use_errno=True)
parameters = ctypes.create_string_buffer(120)
ring = libc.syscall(425, 8, parameters)
assert ring >= 0, os.strerror(ctypes.get_errno())
head, tail, mask, _, _, _, listing = struct.unpack_from("7I", parameters, 40)
done_head, done_tail, done_mask, _, _, done = struct.unpack_from("6I", parameters, 80)
rings = mmap.mmap(ring, 4096, offset=0)
completed = mmap.mmap(ring, 4096, offset=0x8000000)
entries = mmap.mmap(ring, 8 * 64, offset=0x10000000)
def word(memory, at, value=None):
    if value is None:
        return struct.unpack_from("I", memory, at)[0]
    struct.pack_into("I", memory, at, value)
def submit(operation, descriptor, buffer):
    at = word(rings, tail) & word(rings, mask)
    address = ctypes.addressof(ctypes.c_char.from_buffer(buffer))
    entry = struct.pack("BBHiQQIIQ24x", operation, 0, 0, descriptor, 0, address, len(buffer), 0, 0)
    entries[at * 64:at * 64 + 64] = entry
    word(rings, listing + 4 * at, at)
    word(rings, tail, word(rings, tail) + 1)
    assert libc.syscall(426, ring, 1, 0, 0, None, 0) == 1
def result():
    while word(completed, done_head) == word(completed, done_tail):
        assert libc.syscall(426, ring, 0, 1, 1, None, 0) >= 0
    at = word(completed, done_head) & word(completed, done_mask)
    word(completed, done_head, word(completed, done_head) + 1)
    return struct.unpack_from("i", completed, done + 16 * at + 8)[0]
SEND, RECEIVE = 26, 27
out, into = os.pipe()
def slow():
    peer, _ = listener.accept()
    for number in range(10):
        number = int(peer.recv(1000).split()[1][1:])
        # The client is in its other call by then.
        while open(f"/proc/{client_pid}/syscall").read().split()[0] != "19":
            pass
        peer.sendall(b"HTTP/1.1 %d Fine\r\nContent-Length: 0\r\n\r\n" % (200 + number))
        os.write(into, b"x")
client_pid = os.getpid()
server = child(slow)
client = socket.create_connection(("127.0.0.1", port))
for number in range(10):
    reply = bytearray(1000)
    submit(RECEIVE, client.fileno(), reply)
    submit(SEND, client.fileno(), bytearray(b"GET /%d HTTP/1.1\r\nHost: lo\r\n\r\n" % number))
    assert result() > 0
    other = bytearray(b"HTTP/1.1 299 Wrong\r\nContent-Length: 0\r\n\r\n")
    os.readv(out, [other])
    assert result() > 0 and reply.startswith(b"HTTP/1.1 %d" % (200 + number)), reply
wait(server)
print(port, client_pid, server, server)
"#;

/// Runs a program. Returns the calls to its port and its process IDs: the client first, then the servers.
fn run(watch: &mut Watch, program: &str, expected: usize) -> (Vec<ProcessRequest>, Vec<u32>) {
    let output = watch.python(&format!("{COMMON}{program}"), &[]);
    let words: Vec<u32> = output.split_whitespace().map(|word| word.parse().unwrap()).collect();
    let port = words[0] as u16;
    let calls = watch.calls_until(port, expected);
    for call in calls.iter().filter(|call| call.record.status == ResponseStatus::Normal) {
        assert_eq!(call.record.response_code, 200 + number(call), "{call:#?}");
    }
    (calls, words[1..].to_vec())
}

fn number(call: &ProcessRequest) -> i32 {
    call.record.texts.request_resource().trim_start_matches('/').parse().unwrap()
}

/// The requests observed on one side, by number. Each must occur only once.
fn at(calls: &[ProcessRequest], point: ObservationPoint) -> BTreeMap<i32, &ProcessRequest> {
    let of_point: Vec<_> = calls.iter().filter(|call| call.point == point).collect();
    let by_number: BTreeMap<i32, &ProcessRequest> =
        of_point.iter().map(|call| (number(call), *call)).collect();
    assert_eq!(by_number.len(), of_point.len(), "{calls:#?}");
    by_number
}

/// Checks that both sides observe the same ten requests. One process serves the first five, and another the
/// rest.
fn check_socket_handoff(program: &str) {
    for step in hook_modes() {
        let mut watch = Watch::start(Settings { first_hook_mode: step, tls: false, ..Settings::default() });
        let (calls, pids) = run(&mut watch, program, 20);
        let sent = at(&calls, ObservationPoint::ClientProcess);
        let served = at(&calls, ObservationPoint::ServerProcess);
        assert!(sent.keys().copied().eq(0..10) && served.keys().copied().eq(0..10), "{step:?} {calls:#?}");
        for (number, call) in &served {
            let server = pids[if *number < 5 { 1 } else { 2 }];
            assert_eq!(call.server_pid, server, "{step:?} {call:#?}");
            let twin = sent[number];
            let sequences = |call: &ProcessRequest| (call.record.req_tcp_seq, call.record.resp_tcp_seq);
            assert_eq!(sequences(call), sequences(twin), "{step:?} {call:#?} {twin:#?}");
            assert_ne!(call.record.req_tcp_seq, 0);
        }
    }
}

#[test]
fn socket_shared_across_fork_is_attributed_correctly_as_root() {
    check_socket_handoff(FORK);
}

#[test]
fn duplicated_descriptors_survive_exec_as_root() {
    check_socket_handoff(EXEC);
}

#[test]
fn passed_socket_is_attributed_to_its_receiver_as_root() {
    check_socket_handoff(PASS);
}

#[test]
fn killed_process_leaves_a_request_without_response_as_root() {
    for step in hook_modes() {
        let mut watch = Watch::start(Settings { first_hook_mode: step, tls: false, ..Settings::default() });
        // Ten requests observed on both sides, one whose response only the server saw, and one without a
        // response.
        let (calls, pids) = run(&mut watch, DIE, 24);
        let sent = at(&calls, ObservationPoint::ClientProcess);
        let served = at(&calls, ObservationPoint::ServerProcess);
        let of = |calls: &BTreeMap<i32, &ProcessRequest>, number: i32| calls[&number].record.l7_type;
        assert_eq!((of(&sent, 90), of(&served, 90)), (L7Type::Request, L7Type::Session), "{step:?}");
        let status = |calls: &BTreeMap<i32, &ProcessRequest>| calls[&91].record.status;
        let failed = [ResponseStatus::ServerError; 2];
        assert_eq!([status(&sent), status(&served)], failed, "{step:?} {calls:#?}");
        for number in 0..10 {
            assert_eq!((of(&sent, number), of(&served, number)), (L7Type::Session, L7Type::Session));
            assert_eq!((sent[&number].client_pid, served[&number].server_pid), (pids[0], pids[1]));
        }
    }
}

#[test]
fn io_uring_transfers_are_not_confused_with_other_buffers_as_root() {
    for step in hook_modes() {
        let mut watch = Watch::start(Settings { first_hook_mode: step, tls: false, ..Settings::default() });
        let before = watch.losses();
        let is_seen = step == HookMode::SocketLayer;
        let (calls, _) = run(&mut watch, URING, if is_seen { 20 } else { 10 });
        let served = at(&calls, ObservationPoint::ServerProcess);
        assert!(served.keys().copied().eq(0..10), "{step:?} {calls:#?}");
        let sent = at(&calls, ObservationPoint::ClientProcess);
        if is_seen {
            assert!(sent.keys().copied().eq(0..10), "{calls:#?}");
            continue;
        }
        // No payload is captured on the client side, and the other call's buffer must not be mistaken for it.
        assert!(sent.is_empty(), "{step:?} {calls:#?}");
        // Ten requests and ten responses.
        let counted = watch.losses().submitted - before.submitted;
        assert!(counted >= 20, "{step:?} {before:?}");
    }
}
