//! The interface between the eBPF programs and the agent: the records of the ring buffer, and the constants
//! and map values that the agent sets. Both sides compile this file, so it has no dependencies and no `std`.
//!
//! What the records mean is decided in `agent/src/events.rs`. Licence: Apache-2.0 or GPL-2.0-only, at the
//! choice of the side that uses it.

#![no_std]

pub mod host;

/// The beginning of each record in the ring buffer. Payload follows if the record has room for it.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Header {
    /// `CLOCK_MONOTONIC` at the end of the call.
    pub time_ns: u64,
    /// `CLOCK_MONOTONIC` at the beginning of the call, where that is known (TLS); otherwise 0.
    pub entered_ns: u64,
    /// Key of the socket. For TLS calls, the address of the session object, which is unique within its
    /// process.
    pub socket: u64,
    /// The coroutine that made the call: the number of a goroutine or tokio task within its process; 0 if
    /// there is none.
    pub coroutine: u64,
    /// Bytes that were transferred.
    pub length: u32,
    /// How many of these bytes follow this header.
    pub captured: u32,
    /// Process and thread ids in the initial namespace; 0 if the record is not about the current task.
    pub pid: u32,
    pub thread: u32,
    /// TCP sequence number of the first byte; with `CLOSED`, the one behind all that the closing end sent.
    pub tcp_seq: u32,
    pub local_port: u16,
    pub remote_port: u16,
    /// One of [`kind`].
    pub kind: u8,
    /// Bits of [`flag`].
    pub flags: u8,
    /// `AF_INET`, `AF_INET6` or `AF_UNIX`. IPv4 uses the first four bytes of an address. For Unix sockets,
    /// the first eight bytes are the socket's address in kernel memory. If this is also the socket's key, the
    /// other eight bytes of the local address are the inode.
    pub family: u8,
    /// IANA protocol number; 0 for Unix sockets.
    pub protocol: u8,
    /// For Unix sockets, the process at the other end that listened or connected; otherwise 0.
    pub peer_pid: u32,
    pub local: [u8; 16],
    pub remote: [u8; 16],
}

const _: () = assert!(size_of::<Header>() == 96 && align_of::<Header>() == 8);

/// Kinds of records.
pub mod kind {
    /// A process sent or received data through a socket.
    pub const SEND: u8 = 1;
    pub const RECEIVE: u8 = 2;
    /// Plain text before encryption, and after decryption.
    pub const TLS_SEND: u8 = 3;
    pub const TLS_RECEIVE: u8 = 4;
    /// A TCP connection was established or closed. For Unix sockets, `CLOSED` means that the other end has
    /// closed.
    pub const OPENED: u8 = 5;
    pub const CLOSED: u8 = 6;
    /// A thread ended; a process runs another program.
    pub const THREAD_EXIT: u8 = 7;
    pub const EXEC: u8 = 8;
    /// The current task is opening a TCP connection, whose local address is not known yet.
    pub const CONNECTING: u8 = 9;
    /// A Unix socket has a path, which follows.
    pub const NAMED: u8 = 10;
    /// A coroutine started another one, whose number is in the field `socket`.
    pub const SPAWN: u8 = 20;
    /// A coroutine leaves work for another one, and another one takes it. Both are linked by an address
    /// within the process, in the field `socket`. For work of an HTTP/2 stream, the field `length` has the
    /// stream's number; otherwise it is 0.
    pub const HAND_OVER: u8 = 21;
    pub const TAKE_OVER: u8 = 22;
    /// A call that sends through a TLS session began.
    pub const TLS_SENDING: u8 = 23;
    /// Requests of a sampled connection that were counted instead of reported, see [`super::Counted`].
    pub const COUNTED: u8 = 11;
    /// The next transfer of a sampled connection lacks the header of its message ([`super::Rule`]). The
    /// server had read them separately, before it was known that the command would be reported.
    pub const CUT: u8 = 12;
    /// The thread wakes another one of its process, whose number is in the field `socket`.
    pub const WAKE: u8 = 13;
    /// A tokio task (number in the field `coroutine`) started or woke another one (number in the field
    /// `socket`).
    pub const TASK_SPAWN: u8 = 30;
    pub const TASK_WAKE: u8 = 31;
    /// A task put something into a queue, or waits for something in it. The queue's address is in the field
    /// `socket`.
    pub const TASK_SEND: u8 = 32;
    pub const TASK_WAIT: u8 = 33;
    /// Plain text of a TLS library that has no socket. Its caller writes to the socket after the call, or has
    /// read from it before.
    pub const BUFFERED_SEND: u8 = 24;
    pub const BUFFERED_RECEIVE: u8 = 25;
    /// HTTP/2 header fields that a library has read, or is about to write. As many [`super::FieldText`]
    /// follow. The field `length` has the number of the stream.
    pub const FIELDS_READ: u8 = 26;
    pub const FIELDS_WRITTEN: u8 = 27;
}

pub mod flag {
    /// This end opened or accepted the connection. For Unix sockets, all transfers have this flag if it is
    /// known.
    pub const CLIENT: u8 = 1;
    pub const SERVER: u8 = 2;
    /// The other end of a datagram is not known.
    pub const NO_REMOTE: u8 = 4;
    /// The call has no buffer (sendfile, io_uring), or its buffer could not be read.
    pub const NO_PAYLOAD: u8 = 8;
    /// This end closed the connection. Without it, the other end closed or reset it.
    pub const CLOSED_HERE: u8 = 16;
    /// The kernel transferred the data for the process, but not in a call that has it: io_uring, splice.
    pub const INDIRECT: u8 = 32;
}

/// A long transfer is reported in records with so many bytes of payload. One byte less is used, because the
/// bound is a mask. Records are only as long as their contents.
pub const PART: usize = 8_192;
/// Sizes of other records with payload: paths of Unix sockets, and plain text of TLS libraries.
pub const TINY: usize = 256;
pub const SMALL: usize = 512;
pub const MEDIUM: usize = 2_048;
/// The most that a TLS library hands out at once.
pub const LARGE: usize = 16_384;
pub const HUGE: usize = 65_536;

/// The most that can be copied of one system call, in 32 records: nearly 256 KiB.
pub const CALL_MAX: u32 = 32 * (PART as u32 - 1);

/// Most bytes that are copied of a long transfer from a source in the map `BRIEF`. Transfers up to this
/// length are always copied whole.
pub const BRIEF_MAX: u32 = 2_047;

/// So many of the last bytes are copied of a transfer that is not copied whole, because it goes on for long
/// or the ring is filling up. How an answer ended stands there: a count of rows, an error.
pub const TAIL: u32 = 256;

/// Sources of data (keys of the map `BRIEF`). The agent adds those whose long transfers hold one message,
/// such as a web server's pages: their beginning tells all that is needed.
pub mod source {
    /// What is sent from a port.
    #[inline(always)]
    pub const fn port(port: u16) -> u64 {
        port as u64
    }

    /// What a process sends or receives inside TLS. The process id keeps it apart from ports.
    #[inline(always)]
    pub const fn plain_text(pid: u32, is_sent: bool) -> u64 {
        (pid as u64) << 32 | is_sent as u64
    }
}

/// A record with payload.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Record<const ROOM: usize> {
    pub header: Header,
    pub payload: [u8; ROOM],
}

const _: () = assert!(size_of::<Record<SMALL>>() == size_of::<Header>() + SMALL);
const _: () = assert!(size_of::<Record<HUGE>>() == size_of::<Header>() + HUGE);

/// A header field. Long texts are cut, but the lengths are those of the whole texts.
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
/// Most header fields that are reported of a block.
pub const FIELDS_MAX: usize = 24;

/// A record with fields.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Fields {
    pub header: Header,
    pub fields: [FieldText; FIELDS_MAX],
}

const _: () = assert!(size_of::<FieldText>() == 168);
const _: () = assert!(size_of::<Fields>() == size_of::<Header>() + FIELDS_MAX * size_of::<FieldText>());

/// A frame on the loopback interface, in a ring of its own.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Frame<const ROOM: usize> {
    /// `CLOCK_MONOTONIC`.
    pub time_ns: u64,
    /// Length of the frame, and how many bytes of it follow.
    pub length: u32,
    pub captured: u32,
    pub bytes: [u8; ROOM],
}

/// Most busy ports at one time, plus one for the zero at the end.
pub const BUSY_PORTS_MAX: usize = 17;

/// Requests that were counted instead of reported, with their results.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Counts {
    pub requests: u32,
    pub responses: u32,
    /// Responses that are errors, all of one kind: they begin with the same bytes.
    pub errors: u64,
    /// Time from the first byte of a request to the first byte of its response.
    pub duration_sum_ns: u64,
    pub duration_max_ns: u64,
}

/// A record with these counters.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Counted {
    pub header: Header,
    pub counts: Counts,
    /// How the errors begin.
    pub error: [u8; 8],
}

const _: () = assert!(size_of::<Counted>() == size_of::<Header>() + 40);

/// A connection of which only a sample of the requests is reported (value of the map `SAMPLED`).
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Sampled {
    /// How the counted errors begin. The kernel puts the first eight bytes of each value at the end of a
    /// cache line, so the fields that each request needs share the next one.
    pub error: [u8; 8],
    /// Requests that were counted but not reported yet.
    pub counts: Counts,
    /// When the last counted request began.
    pub began_ns: u64,
    /// Bits of [`end`].
    pub end: u32,
    /// Bits of [`exchange`].
    pub state: u32,
    /// Key of the socket; 0 if the entry is free. It is the last field, because the kernel copies a value in
    /// order.
    pub socket: u64,
}

const _: () = assert!(size_of::<Sampled>() == 64);

/// Entries for such connections.
pub const SAMPLED_MAX: u32 = 16_384;

/// The entry of a socket. Keys are assigned one after another, so few sockets share an entry. Searching a
/// hash table would take several times as long.
#[inline(always)]
pub const fn sampled_place(socket: u64) -> u32 {
    (socket % SAMPLED_MAX as u64) as u32
}

/// Rank of a request from 0 to 2^32; the sample consists of the lowest ranks. It is computed from what every
/// observer of a request knows (its ports, and the sequence number of its first byte), so all choose the same
/// requests.
#[inline(always)]
pub const fn rank(client_port: u16, server_port: u16, tcp_seq: u32) -> u32 {
    let key = (client_port as u64) << 48 | (server_port as u64) << 32 | tcp_seq as u64;
    // Multiplying by this odd number makes the upper bits depend on all bits of the key.
    (key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32
}

/// Properties of one end of a sampled connection: its role, its protocol, and what is counted besides
/// requests. Bits of [`Sampled::end`].
pub mod end {
    pub const IS_CLIENT: u32 = 1;
    /// Counts responses and their duration. If both ends are on one host, the server's end does this.
    pub const COUNTS_TIMES: u32 = 2;
    /// Counts error responses. If both ends are on one host, the client's end does this: reading the response
    /// costs more than everything else, and a server at its limit has no time for it.
    pub const COUNTS_ERRORS: u32 = 4;
    /// There are interim responses ([`super::Rule::interim`]).
    pub const HAS_INTERIM: u32 = 8;
    /// Some requests may not be counted ([`super::Rule::countable`]).
    pub const READS_REQUESTS: u32 = 16;
    /// The number of the protocol, above the other bits.
    pub const PROTOCOL_SHIFT: u32 = 8;
}

/// What the kernel must know of a protocol to count its requests. The file of each protocol in the agent says
/// it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct Rule {
    /// Length of the header that each message has. Many programs transfer it apart from the rest.
    pub header: u32,
    /// Which requests may be counted, by their first byte behind the header: a bit for each number below 32.
    /// Of the others it must be known what they say, to understand later ones.
    pub countable: u32,
    /// Where a response says how the request ended, behind the header.
    pub outcome: u32,
    /// With which bytes this begins in errors, from and to.
    pub error: [u8; 2],
    /// The same for interim responses, after which the client goes on with its request.
    pub interim: [u8; 2],
}

impl Rule {
    /// Any request may be counted.
    pub const ALL: u32 = u32::MAX;
    /// No response begins so.
    pub const NONE: [u8; 2] = [1, 0];
    /// Longest transfer that can be an interim response.
    pub const INTERIM_MAX: u32 = 64;
}

const _: () = assert!(size_of::<Rule>() == 16);

/// Protocols have lower numbers.
pub const PROTOCOLS_END: u32 = 256;

/// State of a sampled connection: bits of [`Sampled::state`].
pub mod exchange {
    /// The response has begun, so the next bytes of the client are a new request.
    pub const IS_ANSWERED: u32 = 1;
    /// The request is counted instead of reported.
    pub const IS_COUNTED: u32 = 2;
    /// The header of the first message was transferred, but not the rest.
    pub const HAS_HEADER: u32 = 4;
}

/// Indices of the constants that the agent sets before it loads the programs: offsets of fields as this
/// kernel's BTF has them, numbers of system calls and registers of this architecture, and options.
pub mod constant {
    pub const SOCK_V6_ADDRESSES: usize = 0;
    pub const SOCK_PROTOCOL: usize = 1;
    /// The cookie of a socket, which is 0 until a program asks for it. From here on, sixteen constants share
    /// a cache line, which contains everything that is needed for each request of a sampled connection.
    pub const SOCK_COOKIE: usize = 2;
    pub const TCP_WRITE_SEQ: usize = 3;
    pub const TCP_COPIED_SEQ: usize = 4;
    /// Registers in `pt_regs`: the number of a system call, and its arguments (the first as saved at its
    /// entry).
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
    /// Offsets on the way from a task and a descriptor to a socket.
    pub const TASK_FILES: usize = 25;
    pub const FILES_FDT: usize = 26;
    pub const FILE_INODE: usize = 27;
    pub const FILE_PRIVATE: usize = 28;
    pub const INODE_MODE: usize = 29;
    pub const SOCKET_SK: usize = 30;
    /// The `struct socket` of a `struct sock`, and its file.
    pub const SOCK_SOCKET: usize = 31;
    pub const SOCKET_FILE: usize = 32;
    /// Registers in `pt_regs`: arguments and result of a function, the second word of a result, and the stack
    /// pointer.
    pub const FUNCTION_ARGUMENTS: usize = 33;
    pub const FUNCTION_RESULT: usize = 37;
    pub const FUNCTION_RESULT_SECOND: usize = 38;
    pub const STACK_POINTER: usize = 39;
    /// Most bytes of payload that are copied.
    pub const PAYLOAD_MAX: usize = 40;
    /// The agent's own process.
    pub const OWN_PID: usize = 41;
    /// Whether only listed processes are observed.
    pub const ONLY_LISTED: usize = 42;
    /// Whether the key of a socket is its address instead of its cookie.
    pub const BY_ADDRESS: usize = 43;
    /// Whether only included ports are observed.
    pub const ONLY_PORTS: usize = 44;
    /// Offsets for Unix sockets. The first is 0 if these cannot be observed.
    pub const UNIX_PEER: usize = 45;
    pub const UNIX_ADDRESS: usize = 46;
    pub const UNIX_ADDRESS_LENGTH: usize = 47;
    pub const UNIX_ADDRESS_NAME: usize = 48;
    pub const SOCK_TYPE: usize = 49;
    pub const SOCK_PEER_PID: usize = 50;
    pub const PID_NUMBER: usize = 51;
    /// Offset from a `struct socket` to its inode number.
    pub const SOCKET_INODE: usize = 52;
    /// Numbers of a thread and of its process, and the system call by which a thread wakes another one.
    pub const TASK_PID: usize = 53;
    pub const TASK_TGID: usize = 54;
    pub const NR_FUTEX: usize = 55;
    /// The error of a socket that was reset or timed out.
    pub const SOCK_ERROR: usize = 56;
    /// Most bytes that are copied of what one side says before the other one speaks.
    pub const TURN_MAX: usize = 57;
    /// Fields of an operation of io_uring: what it does, its descriptor, its file, and its buffer if it is
    /// one for sockets or one for files.
    pub const URING_OPERATION: usize = 58;
    pub const URING_DESCRIPTOR: usize = 59;
    pub const URING_FILE: usize = 60;
    pub const URING_BUFFER: usize = 61;
    pub const URING_FILE_BUFFER: usize = 62;
    pub const COUNT: usize = 63;
}

/// Indices of the registers of Go's calling convention in `pt_regs`, which the agent sets: arguments and
/// results, then the register that points to the running goroutine.
pub mod go_register {
    pub const ARGUMENTS: usize = 0;
    pub const GOROUTINE: usize = 6;
    /// Not a register: whether probes carry the offsets of their file as a cookie. Then a process is known
    /// from its start.
    pub const COOKIES: usize = 7;
    pub const COUNT: usize = 8;
}

/// Offsets in Go's runtime (values of the map `GO_PROCESSES`): three offsets of 16 bits in one number, the
/// first in the lowest bits.
pub mod go_offset {
    /// Offset of the number in a goroutine's descriptor.
    pub const GOID: u32 = 0;
    /// Offset of the thread in a goroutine's descriptor.
    pub const THREAD: u32 = 16;
    /// Offset of the current goroutine in the thread's descriptor. The first field of that descriptor is the
    /// thread's scheduling goroutine.
    pub const CURRENT: u32 = 32;
}

/// What the agent wants to know about a socket (value of the map `SOCKETS`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub struct Wish {
    /// One of [`verdict`], or 0.
    pub verdict: u32,
    /// Bits of [`skips`], which say which of the numbers below are valid.
    pub skips: u32,
    /// TCP sequence numbers: payload before them is not needed, for sent and received data.
    pub sent_until: u32,
    pub received_until: u32,
    /// Local port times 65,536 plus remote port of the connection that is meant; 0 means any connection with
    /// this key. It protects a new socket that got the address of a closed one.
    pub ports: u32,
}

const _: () = assert!(size_of::<Wish>() == 20 && align_of::<Wish>() == 4);

pub mod skips {
    pub const SENT: u32 = 1;
    pub const RECEIVED: u32 = 2;
}

/// What the agent wants to know about a socket or process (in the map `PROCESSES`, and in [`Wish`]).
pub mod verdict {
    /// Only lengths.
    pub const NO_PAYLOAD: u32 = 1;
    /// Nothing.
    pub const IGNORE: u32 = 2;
    /// The process is listed, for the case that only listed processes are observed.
    pub const LISTED: u32 = 3;
}

/// Most entries of the map `LOST`: sockets (with a 0) and TLS sessions (with the id of their process) of
/// which records were lost. Where it is full, there are more.
pub const LOST_MAX: u32 = 4_096;

/// Indices of the counters.
pub mod counter {
    /// Records that were lost because the ring buffer was full.
    pub const DROPPED: u32 = 0;
    /// Transfers whose bytes could not be read.
    pub const UNSEEN: u32 = 1;
    /// Transfers of Unix sockets that are not streams.
    pub const UNIX_DATAGRAMS: u32 = 2;
    /// Operations that were submitted to io_uring, on kernels that do not tell which of them are transfers.
    pub const SUBMITTED: u32 = 3;
    /// Long transfers of which only the ends were copied, because the ring buffer was filling up.
    pub const SHORTENED: u32 = 4;
    pub const COUNT: u32 = 5;
}

/// Words of the bit set of excluded ports.
pub const PORT_WORDS: usize = 1_024;
