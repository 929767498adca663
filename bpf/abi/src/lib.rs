//! The interface between the eBPF programs and the agent: ring buffer records, and the constants and map
//! values that the agent sets. Both sides compile this crate, so it has no dependencies and is `no_std`.
//!
//! The records are interpreted in `agent/src/events.rs`. License: Apache-2.0 or GPL-2.0-only, at the option
//! of the side that uses it.

#![no_std]

pub mod host;

/// Header of every ring buffer record. The payload, if any, follows it.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Header {
    /// `CLOCK_MONOTONIC` at the end of the call.
    pub time_ns: u64,
    /// `CLOCK_MONOTONIC` at the start of the call if known (TLS), otherwise 0.
    pub entered_ns: u64,
    /// Socket key. For TLS calls, the address of the session object, which is unique within its process.
    pub socket: u64,
    /// ID of the goroutine or tokio task that made the call, unique within its process. 0 if there is none.
    pub coroutine: u64,
    /// Number of bytes transferred.
    pub length: u32,
    /// Number of those bytes that follow this header.
    pub captured: u32,
    /// Process and thread IDs in the initial PID namespace. 0 if the record is not about the current task.
    pub pid: u32,
    pub thread: u32,
    /// TCP sequence number of the first byte. For `CLOSED`, the number following the last byte that the
    /// closing side sent.
    pub tcp_seq: u32,
    pub local_port: u16,
    pub remote_port: u16,
    /// One of [`kind`].
    pub kind: u8,
    /// Bits of [`flag`].
    pub flags: u8,
    /// `AF_INET`, `AF_INET6` or `AF_UNIX`. IPv4 uses the first four bytes of an address. For Unix sockets,
    /// the first eight bytes are the socket's kernel address. If that is also the socket key, the other eight
    /// bytes of the local address are the inode number.
    pub family: u8,
    /// IANA protocol number, or 0 for Unix sockets.
    pub protocol: u8,
    /// For Unix sockets, the peer process that listened or connected. Otherwise 0.
    pub peer_pid: u32,
    pub local: [u8; 16],
    pub remote: [u8; 16],
}

const _: () = assert!(size_of::<Header>() == 96 && align_of::<Header>() == 8);

/// Record kinds.
pub mod kind {
    /// A process sent or received data through a socket.
    pub const SEND: u8 = 1;
    pub const RECEIVE: u8 = 2;
    /// Plaintext before encryption or after decryption.
    pub const TLS_SEND: u8 = 3;
    pub const TLS_RECEIVE: u8 = 4;
    /// A TCP connection was established or closed. For Unix sockets, `CLOSED` means that the peer has closed.
    pub const OPENED: u8 = 5;
    pub const CLOSED: u8 = 6;
    /// A thread exited, or a process executed another program.
    pub const THREAD_EXIT: u8 = 7;
    pub const EXEC: u8 = 8;
    /// The current task is opening a TCP connection, whose local address is not known yet.
    pub const CONNECTING: u8 = 9;
    /// A Unix socket has a path, which follows as the payload.
    pub const NAMED: u8 = 10;
    /// A coroutine spawned another one, whose ID is in the `socket` field.
    pub const SPAWN: u8 = 20;
    /// One coroutine hands off work, and another picks it up. The two records are linked by a process-local
    /// address in the `socket` field. The `length` field holds the HTTP/2 stream ID, or 0 if the work is not
    /// for a stream.
    pub const HAND_OVER: u8 = 21;
    pub const TAKE_OVER: u8 = 22;
    /// A write to a TLS session has started.
    pub const TLS_SENDING: u8 = 23;
    /// Requests on a sampled connection that were counted instead of reported. See [`super::Counted`].
    pub const COUNTED: u8 = 11;
    /// The next transfer on a sampled connection lacks its message header ([`super::Rule`]). The server read
    /// the header separately, before it was known that the command would be reported.
    pub const CUT: u8 = 12;
    /// The thread wakes another thread of its process, whose ID is in the `socket` field.
    pub const WAKE: u8 = 13;
    /// A tokio task (ID in the `coroutine` field) spawned or woke another one (ID in the `socket` field).
    pub const TASK_SPAWN: u8 = 30;
    pub const TASK_WAKE: u8 = 31;
    /// A task sent to a queue, or waits to receive from it. The queue's address is in the `socket` field.
    pub const TASK_SEND: u8 = 32;
    pub const TASK_WAIT: u8 = 33;
    /// Plaintext from a TLS library that does not own the socket. Its caller writes to the socket after the
    /// call, or read from it before.
    pub const BUFFERED_SEND: u8 = 24;
    pub const BUFFERED_RECEIVE: u8 = 25;
    /// HTTP/2 header fields that a library has read or is about to write. One [`super::FieldText`] per field
    /// follows. The `length` field holds the stream ID.
    pub const FIELDS_READ: u8 = 26;
    pub const FIELDS_WRITTEN: u8 = 27;
    /// A TLS library call has produced ciphertext, whose first [`super::HEAD`] bytes follow.
    pub const CIPHERTEXT: u8 = 28;
    /// A Python thread enters or leaves a `contextvars` context, or creates or frees one. Its address is in
    /// the `socket` field.
    pub const CONTEXT_ENTER: u8 = 34;
    pub const CONTEXT_EXIT: u8 = 35;
    pub const CONTEXT_CREATE: u8 = 36;
    pub const CONTEXT_FREE: u8 = 37;
    /// The thread's next write is for the request that is pending on the socket in the `socket` field, or for
    /// none if that is 0. The `length` field holds the flags of [`super::java`].
    pub const DECLARED: u8 = 38;
    /// The TLS session with the same ID as the socket in the `socket` field uses that socket.
    pub const LAYERED: u8 = 39;
    /// The thread's declaration is for the socket or the job that the `socket` field identifies.
    pub const DEFERRED: u8 = 40;
    /// The thread begins the job that the `socket` field identifies.
    pub const RESUMED: u8 = 41;
}

/// Arguments of the functions that the Java agent calls (`agent/java/src/Probes.java`). A JVM keeps its agent
/// when the host's agent is upgraded, so their meaning must not change.
pub mod java {
    /// Flags of a declaration: the thread got the request from another, or is about to resolve a host name.
    pub const IS_INHERITED: u32 = 1;
    pub const IS_LOOKUP: u32 = 2;
    /// Flags of TLS data, which is received plaintext by default.
    pub const SENT: u32 = 1;
    pub const CIPHERTEXT: u32 = 2;
    /// The session is identified by the file descriptor of its socket.
    pub const ON_SOCKET: u32 = 4;
}

pub mod flag {
    /// This side opened or accepted the connection. For Unix sockets, every transfer has the flag if the role
    /// is known. With `CLOSED`, `CLIENT` means that the connection was never established.
    pub const CLIENT: u8 = 1;
    pub const SERVER: u8 = 2;
    /// The peer of a datagram is unknown.
    pub const NO_REMOTE: u8 = 4;
    /// The call has no buffer (sendfile, io_uring), or its buffer could not be read.
    pub const NO_PAYLOAD: u8 = 8;
    /// This side closed the connection. If unset, the peer closed or reset it.
    pub const CLOSED_HERE: u8 = 16;
    /// The kernel transferred the data on the process's behalf, outside a system call that holds the buffer:
    /// io_uring, splice.
    pub const INDIRECT: u8 = 32;
}

/// Payload size of the records into which a long transfer is split. One byte less is used, because the bound
/// is a mask. Records are only as long as their contents.
pub const PART: usize = 8_192;
/// Sizes of other records with payload: Unix socket paths and plaintext from TLS libraries.
pub const TINY: usize = 256;
pub const SMALL: usize = 512;
pub const MEDIUM: usize = 2_048;
/// The most that a TLS library returns in one call.
pub const LARGE: usize = 16_384;
pub const HUGE: usize = 65_536;

/// Maximum number of bytes copied per system call, in 32 records: almost 256 KiB.
pub const CALL_MAX: u32 = 32 * (PART as u32 - 1);

/// Number of leading bytes copied from a long transfer whose source is in the `BRIEF` map. Transfers up to
/// this length are always copied in full.
pub const BRIEF_MAX: u32 = 2_047;

/// Number of trailing bytes copied from a transfer that is truncated because it is long or the ring buffer is
/// filling up. The outcome of a response, such as a row count or an error, is at its end.
pub const TAIL: u32 = 256;

/// Number of leading bytes that identify a TLS record.
pub const HEAD: usize = 32;

/// Data sources, the keys of the `BRIEF` map. The agent adds sources whose long transfers hold a single
/// message, such as a web server's pages, because only their beginning is needed.
pub mod source {
    /// Data sent from a port.
    #[inline(always)]
    pub const fn port(port: u16) -> u64 {
        port as u64
    }

    /// Plaintext that a process sends or receives over TLS. The process ID keeps the key distinct from ports.
    #[inline(always)]
    pub const fn plain_text(pid: u32, is_sent: bool) -> u64 {
        (pid as u64) << 32 | is_sent as u64
    }
}

/// A record with payload.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Record<const CAPACITY: usize> {
    pub header: Header,
    pub payload: [u8; CAPACITY],
}

const _: () = assert!(size_of::<Record<SMALL>>() == size_of::<Header>() + SMALL);
const _: () = assert!(size_of::<Record<HUGE>>() == size_of::<Header>() + HUGE);

/// A header field. Long strings are truncated, but the lengths are the original ones.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct FieldText {
    pub name_length: u32,
    pub value_length: u32,
    pub name: [u8; FIELD_NAME],
    pub value: [u8; FIELD_VALUE],
}

pub const FIELD_NAME: usize = 32;
pub const FIELD_VALUE: usize = 128;
/// Maximum number of fields reported per header block.
pub const FIELDS_MAX: usize = 24;

/// A record with header fields.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Fields {
    pub header: Header,
    pub fields: [FieldText; FIELDS_MAX],
}

const _: () = assert!(size_of::<FieldText>() == 168);
const _: () = assert!(size_of::<Fields>() == size_of::<Header>() + FIELDS_MAX * size_of::<FieldText>());

/// A frame on the loopback interface. Frames have their own ring buffer.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Frame<const CAPACITY: usize> {
    /// `CLOCK_MONOTONIC`.
    pub time_ns: u64,
    /// Length of the frame, and the number of its bytes that follow.
    pub length: u32,
    pub captured: u32,
    pub bytes: [u8; CAPACITY],
}

/// Maximum number of busy ports, plus one for the terminating zero.
pub const BUSY_PORTS_MAX: usize = 17;

/// Requests that were counted instead of reported, with their outcomes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Counts {
    pub requests: u32,
    pub responses: u32,
    /// Number of error responses. They are all of one kind, that is, they start with the same bytes.
    pub errors: u64,
    /// Time from the first byte of a request to the first byte of its response.
    pub duration_sum_ns: u64,
    pub duration_max_ns: u64,
}

/// A record with request counts.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Counted {
    pub header: Header,
    pub counts: Counts,
    /// The first bytes of the errors.
    pub error: [u8; 8],
}

const _: () = assert!(size_of::<Counted>() == size_of::<Header>() + 40);

/// A connection on which only a sample of requests is reported. Value of the `SAMPLED` map.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Sampled {
    /// The first bytes of the counted errors. The kernel places the first eight bytes of each value at the
    /// end of a cache line, so the fields that every request needs share the next line.
    pub error: [u8; 8],
    /// Requests that were counted but not reported yet.
    pub counts: Counts,
    /// When the last counted request started.
    pub began_ns: u64,
    /// Bits of [`end`].
    pub end: u32,
    /// Bits of [`exchange`].
    pub state: u32,
    /// Socket key, or 0 if the entry is free. Must be the last field, because the kernel copies a value in
    /// order.
    pub socket: u64,
}

const _: () = assert!(size_of::<Sampled>() == 64);

/// Number of slots for sampled connections.
pub const SAMPLED_MAX: u32 = 16_384;

/// The slot of a socket. Keys are sequential, so collisions are rare. A hash table lookup would be several
/// times slower.
#[inline(always)]
pub const fn sampled_slot(socket: u64) -> u32 {
    (socket % SAMPLED_MAX as u64) as u32
}

/// Rank of a request, from 0 to 2^32. The sample consists of the lowest ranks. The rank depends only on what
/// every observer knows (the ports and the sequence number of the first byte), so they all sample the same
/// requests.
#[inline(always)]
pub const fn rank(client_port: u16, server_port: u16, tcp_seq: u32) -> u32 {
    let key = (client_port as u64) << 48 | (server_port as u64) << 32 | tcp_seq as u64;
    // Multiplying by this odd constant makes the upper bits depend on all bits of the key.
    (key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32
}

/// Properties of one side of a sampled connection: its role, its protocol, and what it counts besides
/// requests. Bits of [`Sampled::end`].
pub mod end {
    pub const IS_CLIENT: u32 = 1;
    /// Counts responses and their latency. If both sides are on one host, the server side does this.
    pub const COUNTS_TIMES: u32 = 2;
    /// Counts error responses. If both sides are on one host, the client side does this: reading the response
    /// is the most expensive step, and an overloaded server has no time for it.
    pub const COUNTS_ERRORS: u32 = 4;
    /// The protocol has interim responses ([`super::Rule::interim`]).
    pub const HAS_INTERIM: u32 = 8;
    /// Some requests must be reported rather than counted ([`super::Rule::countable`]).
    pub const READS_REQUESTS: u32 = 16;
    /// The protocol number is stored above the other bits.
    pub const PROTOCOL_SHIFT: u32 = 8;
}

/// What the kernel needs to know about a protocol to count its requests. Defined by each protocol's module in
/// the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct Rule {
    /// Length of the fixed message header. Many programs transfer it separately from the body.
    pub header: u32,
    /// Which requests may be counted, by their first byte after the header: one bit per value below 32. The
    /// others must be parsed, because later requests depend on them.
    pub countable: u32,
    /// Offset of a response's status, counted from the end of the header.
    pub outcome: u32,
    /// Inclusive range of first status bytes that indicate an error.
    pub error: [u8; 2],
    /// Inclusive range of first status bytes that indicate an interim response, after which the client
    /// continues its request.
    pub interim: [u8; 2],
}

impl Rule {
    /// Any request may be counted.
    pub const ALL: u32 = u32::MAX;
    /// An empty range, which matches no response.
    pub const NONE: [u8; 2] = [1, 0];
    /// Maximum length of a transfer that can be an interim response.
    pub const INTERIM_MAX: u32 = 64;
}

const _: () = assert!(size_of::<Rule>() == 16);

/// Exclusive upper bound of protocol numbers.
pub const PROTOCOLS_END: u32 = 256;

/// State of a sampled connection: bits of [`Sampled::state`].
pub mod exchange {
    /// The response has started, so the client's next bytes are a new request.
    pub const HAS_RESPONSE: u32 = 1;
    /// The request is counted instead of reported.
    pub const IS_COUNTED: u32 = 2;
    /// The first message's header was transferred, but not its body.
    pub const HAS_HEADER: u32 = 4;
}

/// Indices of the constants that the agent sets before loading the programs: field offsets from this kernel's
/// BTF, system call numbers and registers of this architecture, and options.
pub mod constant {
    pub const SOCK_V6_ADDRESSES: usize = 0;
    pub const SOCK_PROTOCOL: usize = 1;
    /// The socket cookie, which is 0 until a program requests it. The sixteen constants starting here share a
    /// cache line, which holds everything needed per request on a sampled connection.
    pub const SOCK_COOKIE: usize = 2;
    pub const TCP_WRITE_SEQ: usize = 3;
    pub const TCP_COPIED_SEQ: usize = 4;
    /// Registers in `pt_regs`: the system call number and its arguments (the first as saved on entry).
    pub const CALL_NUMBER: usize = 5;
    pub const CALL_ARGUMENTS: usize = 6;
    pub const NR_READ: usize = 12;
    pub const NR_WRITE: usize = 13;
    pub const NR_SENDTO: usize = 14;
    pub const NR_RECVFROM: usize = 15;
    pub const NR_READV: usize = 16;
    pub const NR_WRITEV: usize = 17;
    pub const NR_SENDMSG: usize = 18;
    pub const NR_RECVMSG: usize = 19;
    pub const NR_SENDMMSG: usize = 20;
    pub const NR_RECVMMSG: usize = 21;
    pub const NR_SENDFILE: usize = 22;
    pub const NR_IO_URING_ENTER: usize = 23;
    pub const TCP_RCV_NXT: usize = 24;
    /// Offsets for getting from a task and a file descriptor to a socket.
    pub const TASK_FILES: usize = 25;
    pub const FILES_FDT: usize = 26;
    pub const FILE_INODE: usize = 27;
    pub const FILE_PRIVATE: usize = 28;
    pub const INODE_MODE: usize = 29;
    pub const SOCKET_SK: usize = 30;
    /// The `struct socket` of a `struct sock`, and its file.
    pub const SOCK_SOCKET: usize = 31;
    pub const SOCKET_FILE: usize = 32;
    /// Registers in `pt_regs`: function arguments, return value, second word of the return value, and stack
    /// pointer.
    pub const FUNCTION_ARGUMENTS: usize = 33;
    pub const FUNCTION_RESULT: usize = 37;
    pub const FUNCTION_RESULT_SECOND: usize = 38;
    pub const STACK_POINTER: usize = 39;
    /// Maximum number of payload bytes copied.
    pub const PAYLOAD_MAX: usize = 40;
    /// The agent's own PID.
    pub const OWN_PID: usize = 41;
    /// Whether only listed processes are observed.
    pub const ONLY_LISTED: usize = 42;
    /// Whether sockets are keyed by address instead of by cookie.
    pub const BY_ADDRESS: usize = 43;
    /// Whether only included ports are observed.
    pub const ONLY_PORTS: usize = 44;
    /// Offsets for Unix sockets. The first is 0 if they cannot be observed.
    pub const UNIX_PEER: usize = 45;
    pub const UNIX_ADDRESS: usize = 46;
    pub const UNIX_ADDRESS_LENGTH: usize = 47;
    pub const UNIX_ADDRESS_NAME: usize = 48;
    pub const SOCK_TYPE: usize = 49;
    pub const SOCK_PEER_PID: usize = 50;
    pub const PID_NUMBER: usize = 51;
    /// Offset from a `struct socket` to its inode number.
    pub const SOCKET_INODE: usize = 52;
    /// Offsets of the thread and process IDs, and the number of the system call that wakes another thread.
    pub const TASK_PID: usize = 53;
    pub const TASK_TGID: usize = 54;
    pub const NR_FUTEX: usize = 55;
    /// Offset of the error code of a socket that was reset or timed out.
    pub const SOCK_ERROR: usize = 56;
    /// Maximum number of bytes copied from one side before the other side sends.
    pub const TURN_MAX: usize = 57;
    /// Fields of an io_uring request: opcode, file descriptor, file, and the buffer for socket or file
    /// operations.
    pub const URING_OPERATION: usize = 58;
    pub const URING_DESCRIPTOR: usize = 59;
    pub const URING_FILE: usize = 60;
    pub const URING_BUFFER: usize = 61;
    pub const URING_FILE_BUFFER: usize = 62;
    /// Offset of the local port that a socket keeps after releasing it, in network byte order.
    pub const INET_SOURCE_PORT: usize = 63;
    pub const COUNT: usize = 64;
}

/// Indices of the `pt_regs` registers in Go's calling convention, set by the agent: arguments and results,
/// then the register that points to the running goroutine.
pub mod go_register {
    pub const ARGUMENTS: usize = 0;
    pub const GOROUTINE: usize = 6;
    /// Not a register: whether probes carry their executable's offsets as an attach cookie. If so, a process
    /// is recognized from its start.
    pub const COOKIES: usize = 7;
    pub const COUNT: usize = 8;
}

/// Offsets in the Go runtime, the values of the `GO_PROCESSES` map. Three 16-bit offsets are packed into one
/// integer, the first in the lowest bits.
pub mod go_offset {
    /// Offset of the ID in the goroutine descriptor.
    pub const GOID: u32 = 0;
    /// Offset of the thread pointer in the goroutine descriptor.
    pub const THREAD: u32 = 16;
    /// Offset of the current goroutine in the thread descriptor. That descriptor's first field is the
    /// thread's scheduling goroutine.
    pub const CURRENT: u32 = 32;
}

/// What the agent wants captured for a socket. Value of the `SOCKETS` map.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct SocketPolicy {
    /// One of [`verdict`], or 0.
    pub verdict: u32,
    /// Bits of [`skips`] that indicate which of the sequence numbers below are valid.
    pub skips: u32,
    /// TCP sequence numbers before which payload is not needed, for sent and received data.
    pub sent_until: u32,
    pub received_until: u32,
    /// Distinguishes the intended socket from a later one that reuses its address; 0 matches any. For TCP,
    /// the local port times 65,536 plus the remote port. For UDP, where the peer varies, the same with remote
    /// port 0. For a Unix socket, the low half of its inode number.
    pub identity: u32,
}

const _: () = assert!(size_of::<SocketPolicy>() == 20 && align_of::<SocketPolicy>() == 4);

pub mod skips {
    pub const SENT: u32 = 1;
    pub const RECEIVED: u32 = 2;
}

/// Capture policy for a socket or process, used in the `PROCESSES` map and in [`SocketPolicy`].
pub mod verdict {
    /// Report only lengths and the first [`super::HEAD`] bytes, by which TLS records are recognized.
    pub const NO_PAYLOAD: u32 = 1;
    /// Report nothing.
    pub const IGNORE: u32 = 2;
    /// The process is on the allowlist, which matters if only listed processes are observed.
    pub const LISTED: u32 = 3;
}

/// Capacity of the `LOST` map, which holds the sockets (with 0) and TLS sessions (with their PID) that lost
/// records. If it is full, others lost records too.
pub const LOST_MAX: u32 = 4_096;

/// Indices of the counters.
pub mod counter {
    /// Records dropped because the ring buffer was full.
    pub const DROPPED: u32 = 0;
    /// Transfers whose payload could not be read.
    pub const UNSEEN: u32 = 1;
    /// Transfers on non-stream Unix sockets.
    pub const UNIX_DATAGRAMS: u32 = 2;
    /// Operations submitted to io_uring, on kernels that do not expose which of them are transfers.
    pub const SUBMITTED: u32 = 3;
    /// Long transfers of which only the head and tail were copied, because the ring buffer was filling up.
    pub const SHORTENED: u32 = 4;
    pub const COUNT: u32 = 5;
}

/// Number of words in the bitset of excluded ports.
pub const PORT_WORDS: usize = 1_024;
