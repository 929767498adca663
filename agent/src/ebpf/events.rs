//! Parses eBPF records into events. `probes` reads the records, and `sockets` interprets the events.

#![expect(unsafe_code, reason = "records are read as the struct that the kernel side wrote")]

pub mod host;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

pub(crate) use bpf_abi::sampled_slot;
pub use bpf_abi::{Counts, LOST_MAX, rank, source};
use bpf_abi::{FIELD_NAME, FIELD_VALUE, FieldText, Header, flag, java, kind};

use metaflow_protocols::{HeaderField, Transport};

const AF_UNIX: u8 = 1;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
const IPPROTO_UDP: u8 = 17;

/// The direction of data, from the process's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum IoDirection {
    Out,
    In,
}

/// A socket's two endpoints.
///
/// A datagram's remote endpoint may be unknown: an unspecified address with port 0. A Unix socket endpoint is
/// identified by its kernel address, stored in the lower half of an IPv6 address, with port 0. Its peer may
/// also be unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SocketEndpoints {
    pub transport: Transport,
    pub local: SocketAddr,
    pub remote: SocketAddr,
}

impl SocketEndpoints {
    /// The endpoints as seen from the peer socket.
    pub(crate) fn other(&self) -> Self {
        Self { transport: self.transport, local: self.remote, remote: self.local }
    }

    /// A datagram socket may be bound to the wildcard address. With a local peer, use the peer's address
    /// instead.
    pub(crate) fn within_host(mut self) -> Self {
        if self.local.ip().is_unspecified() && self.remote.ip().is_loopback() {
            self.local.set_ip(self.remote.ip());
        }
        self
    }
}

/// A process, one of its threads, and the coroutine that runs on it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Task {
    pub pid: u32,
    pub thread: u32,
    /// Unique within the process; 0 if there is none.
    pub coroutine: u64,
}

/// Bytes that a process sent or received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Data<'a> {
    pub io_direction: IoDirection,
    pub task: Task,
    /// Number of bytes transferred.
    pub length: u32,
    /// The leading bytes, as far as they were copied.
    pub payload: &'a [u8],
}

/// What the kernel reports about a Unix socket with each transfer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UnixSocketInfo {
    /// Distinguishes the socket from an earlier one with the same ID; 0 if IDs are never reused.
    pub inode: u64,
    /// The process that listened or connected on the other side; 0 if unknown.
    pub peer_pid: u32,
    /// Whether this side initiated the connection; `None` if both sides have a path or neither does.
    pub is_client: Option<bool>,
}

/// A process or socket event. Times are monotonic nanoseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event<'a> {
    Transfer {
        time: u64,
        socket: u64,
        endpoints: SocketEndpoints,
        tcp_seq: u32,
        data: Data<'a>,
    },
    UnixTransfer {
        time: u64,
        socket: u64,
        endpoints: SocketEndpoints,
        end: UnixSocketInfo,
        data: Data<'a>,
    },
    /// A Unix socket's path. The thread's next event is a transfer on that socket.
    UnixPath {
        socket: u64,
        path: &'a [u8],
    },
    /// A Unix socket's peer has finished sending.
    UnixEnded {
        time: u64,
        socket: u64,
    },
    /// Plaintext from a TLS session, which is identified by its address in the process.
    Plaintext {
        time: u64,
        entered: u64,
        session: u64,
        data: Data<'a>,
    },
    /// Plaintext from a TLS library that does no I/O itself. Its caller has already read from the socket, or
    /// will write to it.
    Buffered {
        time: u64,
        session: u64,
        data: Data<'a>,
    },
    /// Ciphertext that a TLS session produced in the call that began at `entered`. Only its start is copied.
    Ciphertext {
        entered: u64,
        session: u64,
        data: Data<'a>,
    },
    /// A Python thread acts on the `contextvars` context at this address.
    Context {
        task: Task,
        act: ContextAction,
        context: u64,
    },
    /// The agent for Java or Node.js states which request a thread's next write is for.
    Declared {
        task: Task,
        declaration: Declaration,
    },
    /// The thread's declaration is instead for the next write to a socket, or for a job. `key` identifies it.
    Deferred {
        task: Task,
        key: u64,
    },
    /// The thread begins a job.
    Resumed {
        task: Task,
        key: u64,
    },
    /// The TLS session with the same ID as this socket uses it.
    Layered {
        task: Task,
        socket: u64,
    },
    /// A thread woke another thread in its process.
    Woke {
        time: u64,
        task: Task,
        other: u32,
    },
    /// A connection was established. `is_client` is true if this side initiated it.
    Opened {
        time: u64,
        socket: u64,
        endpoints: SocketEndpoints,
        is_client: bool,
    },
    /// A thread started to connect.
    Connecting {
        time: u64,
        socket: u64,
        task: Task,
    },
    /// A connection ended. `closed_locally` is true if this side closed it, and false if the peer closed or
    /// reset it.
    Closed {
        time: u64,
        socket: u64,
        closed_locally: bool,
        /// The sequence number after the last byte that the closing side sent.
        tcp_seq: u32,
        /// Its endpoints, if it was never established.
        failed: Option<SocketEndpoints>,
    },
    /// Requests on a sampled connection that were only counted since the last reported one. `error` is the
    /// prefix of error responses.
    Counted {
        time: u64,
        socket: u64,
        counts: Counts,
        error: [u8; 8],
    },
    /// The next bytes on this socket are a message without its header.
    Cut {
        socket: u64,
    },
    /// A call that sends plaintext has started. Its completion is reported as [`Event::Plaintext`].
    Sending {
        time: u64,
        task: Task,
        session: u64,
    },
    /// A coroutine spawned another.
    Spawn {
        task: Task,
        child: u64,
    },
    /// A coroutine hands off work, at an address, to another in its process. `stream` is the HTTP/2 stream
    /// whose HEADERS frame it just read, or 0.
    HandOver {
        task: Task,
        object: u64,
        stream: u32,
    },
    /// A coroutine picks up the work handed off at an address. `stream` is the HTTP/2 stream that it writes
    /// to next, or 0.
    TakeOver {
        task: Task,
        object: u64,
        stream: u32,
    },
    /// A stream's header fields, which an HTTP/2 library has read or is about to write ([`fields`]).
    Fields {
        task: Task,
        io_direction: IoDirection,
        stream: u32,
        fields: &'a [u8],
    },
    /// A tokio task acts on another task or on a queue.
    TaskAction {
        task: Task,
        act: TaskAction,
        other: u64,
    },
    ThreadExit {
        task: Task,
    },
    Exec {
        task: Task,
    },
}

impl Event<'_> {
    /// The event's time; `None` for in-process events, which have no timestamp.
    pub fn time(&self) -> Option<u64> {
        match *self {
            Self::Transfer { time, .. }
            | Self::UnixTransfer { time, .. }
            | Self::UnixEnded { time, .. }
            | Self::Plaintext { time, .. }
            | Self::Buffered { time, .. }
            | Self::Opened { time, .. }
            | Self::Connecting { time, .. }
            | Self::Woke { time, .. }
            | Self::Closed { time, .. }
            | Self::Counted { time, .. }
            | Self::Sending { time, .. } => Some(time),
            Self::UnixPath { .. }
            | Self::Ciphertext { .. }
            | Self::Context { .. }
            | Self::Declared { .. }
            | Self::Deferred { .. }
            | Self::Resumed { .. }
            | Self::Layered { .. }
            | Self::Cut { .. }
            | Self::Spawn { .. }
            | Self::HandOver { .. }
            | Self::TakeOver { .. }
            | Self::Fields { .. }
            | Self::TaskAction { .. }
            | Self::ThreadExit { .. }
            | Self::Exec { .. } => None,
        }
    }
}

/// The content of [`Event::Declared`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Declaration {
    /// The socket on which the request is pending, or 0 if the write is for no request.
    pub served_socket: u64,
    /// Whether the thread got the request from another, or serves several at once.
    pub is_inherited: bool,
    /// Whether it applies to the datagrams of a name lookup instead of to one write.
    pub is_lookup: bool,
}

/// A tokio task's action, which determines the meaning of `other` in [`Event::TaskAction`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TaskAction {
    /// Spawns another task; `other` is that task's ID.
    Spawns,
    /// Wakes another task for the first time.
    Wakes,
    /// Sends to a queue; `other` is the queue's address.
    Sends,
    /// Waits on a queue that a different task waited on last.
    Waits,
}

/// What a thread does with a context in [`Event::Context`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContextAction {
    Enters,
    /// Not always reported: entering another context also leaves this one.
    Leaves,
    Creates,
    Frees,
}

/// Parses the fields of [`Event::Fields`].
pub fn fields(bytes: &[u8]) -> impl Iterator<Item = HeaderField<'_>> {
    bytes.as_chunks::<{ size_of::<FieldText>() }>().0.iter().map(|field| {
        let (lengths, texts) = field.split_at(size_of::<[u32; 2]>());
        let (name, value) = texts.split_at(FIELD_NAME);
        let length =
            |at: usize| lengths[at..].first_chunk().map_or(0, |half| u32::from_ne_bytes(*half) as usize);
        let (name_length, value_length) = (length(0), length(4));
        HeaderField {
            // Every field has a name, so an empty one means that the read failed.
            name: (1..FIELD_NAME).contains(&name_length).then(|| &name[..name_length]),
            value: (value_length < FIELD_VALUE).then(|| &value[..value_length]),
            length: name_length + value_length,
        }
    })
}

/// Why a record cannot be parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    #[error("the record is truncated")]
    Truncated,
    #[error("unknown record kind")]
    UnknownKind,
}

/// Parses one record.
pub fn read(record: &[u8]) -> Result<Event<'_>, RecordError> {
    let (bytes, rest) =
        record.split_first_chunk::<{ size_of::<Header>() }>().ok_or(RecordError::Truncated)?;
    // SAFETY: there are enough bytes for a header, and any bit pattern is valid since all its fields are
    // integers.
    let header = unsafe { std::ptr::read_unaligned(bytes.as_ptr().cast::<Header>()) };
    let Header {
        time_ns: time, entered_ns: entered, socket, length, captured, pid, thread, coroutine, ..
    } = header;
    let (task, tcp_seq) = (Task { pid, thread, coroutine }, header.tcp_seq);
    let data = |io_direction| {
        let payload = rest.get(..captured as usize).ok_or(RecordError::Truncated)?;
        Ok(Data { io_direction, task, length, payload: &payload[..payload.len().min(length as usize)] })
    };
    let transfer = |io_direction| {
        let (endpoints, data) = (endpoints(&header)?, data(io_direction)?);
        Ok(match endpoints.transport {
            Transport::Unix => Event::UnixTransfer { time, socket, endpoints, end: unix_end(&header), data },
            Transport::Tcp | Transport::Udp => Event::Transfer { time, socket, endpoints, tcp_seq, data },
        })
    };
    let plaintext =
        |io_direction| Ok(Event::Plaintext { time, entered, session: socket, data: data(io_direction)? });
    let context = |act| Ok(Event::Context { task, act, context: socket });
    match header.kind {
        kind::SEND => transfer(IoDirection::Out),
        kind::RECEIVE => transfer(IoDirection::In),
        kind::TLS_SEND => plaintext(IoDirection::Out),
        kind::TLS_RECEIVE => plaintext(IoDirection::In),
        kind::BUFFERED_SEND => Ok(Event::Buffered { time, session: socket, data: data(IoDirection::Out)? }),
        kind::BUFFERED_RECEIVE => Ok(Event::Buffered { time, session: socket, data: data(IoDirection::In)? }),
        kind::CIPHERTEXT => Ok(Event::Ciphertext { entered, session: socket, data: data(IoDirection::Out)? }),
        kind::CONTEXT_ENTER => context(ContextAction::Enters),
        kind::CONTEXT_EXIT => context(ContextAction::Leaves),
        kind::CONTEXT_CREATE => context(ContextAction::Creates),
        kind::CONTEXT_FREE => context(ContextAction::Frees),
        kind::DECLARED => Ok(Event::Declared { task, declaration: declaration(socket, length) }),
        kind::DEFERRED => Ok(Event::Deferred { task, key: socket }),
        kind::RESUMED => Ok(Event::Resumed { task, key: socket }),
        kind::LAYERED => Ok(Event::Layered { task, socket }),
        kind::OPENED => {
            let is_client = header.flags & flag::CLIENT != 0;
            Ok(Event::Opened { time, socket, endpoints: endpoints(&header)?, is_client })
        }
        kind::CONNECTING => Ok(Event::Connecting { time, socket, task }),
        kind::CLOSED if header.family == AF_UNIX => Ok(Event::UnixEnded { time, socket }),
        kind::CLOSED => closed(&header),
        kind::COUNTED => {
            let counts = counts(rest).ok_or(RecordError::Truncated)?;
            let error = rest.get(size_of::<Counts>()..).and_then(<[u8]>::first_chunk);
            Ok(Event::Counted { time, socket, counts, error: *error.ok_or(RecordError::Truncated)? })
        }
        kind::CUT => Ok(Event::Cut { socket }),
        kind::NAMED => Ok(Event::UnixPath { socket, path: data(IoDirection::In)?.payload }),
        kind::TLS_SENDING => Ok(Event::Sending { time, task, session: socket }),
        kind::SPAWN => Ok(Event::Spawn { task, child: socket }),
        kind::HAND_OVER => Ok(Event::HandOver { task, object: socket, stream: length }),
        kind::TAKE_OVER => Ok(Event::TakeOver { task, object: socket, stream: length }),
        kind::FIELDS_READ | kind::FIELDS_WRITTEN => {
            let io_direction =
                if header.kind == kind::FIELDS_READ { IoDirection::In } else { IoDirection::Out };
            let fields = rest.get(..captured as usize).ok_or(RecordError::Truncated)?;
            Ok(Event::Fields { task, io_direction, stream: length, fields })
        }
        kind::TASK_SPAWN => Ok(Event::TaskAction { task, act: TaskAction::Spawns, other: socket }),
        kind::TASK_WAKE => Ok(Event::TaskAction { task, act: TaskAction::Wakes, other: socket }),
        kind::TASK_SEND => Ok(Event::TaskAction { task, act: TaskAction::Sends, other: socket }),
        kind::TASK_WAIT => Ok(Event::TaskAction { task, act: TaskAction::Waits, other: socket }),
        kind::WAKE => Ok(Event::Woke { time, task, other: socket as u32 }),
        kind::THREAD_EXIT => Ok(Event::ThreadExit { task }),
        kind::EXEC => Ok(Event::Exec { task }),
        _ => Err(RecordError::UnknownKind),
    }
}

fn closed(header: &Header) -> Result<Event<'static>, RecordError> {
    let Header { time_ns: time, socket, tcp_seq, flags, .. } = *header;
    let failed = (flags & flag::CLIENT != 0).then(|| endpoints(header)).transpose()?;
    Ok(Event::Closed { time, socket, closed_locally: flags & flag::CLOSED_HERE != 0, tcp_seq, failed })
}

fn declaration(served_socket: u64, flags: u32) -> Declaration {
    let [is_inherited, is_lookup] = [java::IS_INHERITED, java::IS_LOOKUP].map(|flag| flags & flag != 0);
    Declaration { served_socket, is_inherited, is_lookup }
}

/// The PID of a transfer whose bytes cannot be read because it used io_uring or splice.
pub fn indirect_sender(record: &[u8]) -> Option<u32> {
    let flags = *record.get(std::mem::offset_of!(Header, flags))?;
    let pid = record.get(std::mem::offset_of!(Header, pid)..)?.first_chunk()?;
    (flags & flag::INDIRECT != 0).then(|| u32::from_ne_bytes(*pid))
}

/// Parses counts in the layout that the eBPF programs use.
pub(crate) fn counts(bytes: &[u8]) -> Option<Counts> {
    plain(bytes)
}

/// Reads a struct of integers.
fn plain<T: PlainData>(bytes: &[u8]) -> Option<T> {
    let bytes = bytes.get(..size_of::<T>())?;
    // SAFETY: there are enough bytes, and any bit pattern is valid for this type.
    Some(unsafe { std::ptr::read_unaligned(bytes.as_ptr().cast::<T>()) })
}

/// # Safety
///
/// All fields must be integers.
unsafe trait PlainData: Copy {}

// SAFETY: all its fields are integers.
unsafe impl PlainData for Counts {}

fn endpoints(header: &Header) -> Result<SocketEndpoints, RecordError> {
    let Header { family, protocol, local, remote, local_port, remote_port, .. } = *header;
    let address = |bytes: [u8; 16]| match family {
        AF_UNIX => Ok(IpAddr::V6(Ipv6Addr::from(u128::from(number(bytes.first_chunk()))))),
        AF_INET => {
            let [a, b, c, d, ..] = bytes;
            Ok(IpAddr::V4(Ipv4Addr::new(a, b, c, d)))
        }
        // An IPv6 socket may carry an IPv4 connection.
        AF_INET6 => Ok(IpAddr::V6(Ipv6Addr::from(bytes)).to_canonical()),
        _ => Err(RecordError::UnknownKind),
    };
    let transport = match (family, protocol) {
        (AF_UNIX, _) => Transport::Unix,
        (_, IPPROTO_TCP) => Transport::Tcp,
        (_, IPPROTO_UDP) => Transport::Udp,
        _ => return Err(RecordError::UnknownKind),
    };
    let endpoints = SocketEndpoints {
        transport,
        local: SocketAddr::new(address(local)?, local_port),
        remote: SocketAddr::new(address(remote)?, remote_port),
    };
    Ok(endpoints.within_host())
}

/// The integer in one half of an address.
fn number(half: Option<&[u8; 8]>) -> u64 {
    half.map_or(0, |half| u64::from_ne_bytes(*half))
}

fn unix_end(header: &Header) -> UnixSocketInfo {
    let is = |bit: u8| header.flags & bit != 0;
    UnixSocketInfo {
        inode: number(header.local.last_chunk()),
        peer_pid: header.peer_pid,
        is_client: (is(flag::CLIENT) != is(flag::SERVER)).then_some(is(flag::CLIENT)),
    }
}
