//! Reads socket properties (addresses, protocol, sequence numbers) and reports when connections open and
//! close.

use core::mem::offset_of;

use aya_ebpf::helpers::generated::{bpf_get_socket_cookie, bpf_skc_to_tcp_sock};
use aya_ebpf::macros::{btf_tracepoint, raw_tracepoint};
use aya_ebpf::programs::{BtfTracePointContext, RawTracePointContext};
use bpf_abi::{Header, constant, flag, kind};

use crate::kernel::{Memory, Probed, Typed, read};
use crate::maps::{constant, is_excluded, is_ignored};
use crate::record::{self, Task};
use crate::sampled;
use crate::unix::{self, AF_UNIX};

pub(crate) const AF_INET: u16 = 2;
const AF_INET6: u16 = 10;
const IPPROTO_TCP: u16 = 6;
pub(crate) const IPPROTO_UDP: u16 = 17;

const TCP_ESTABLISHED: i32 = 1;
const TCP_SYN_SENT: i32 = 2;
const TCP_FIN_WAIT1: i32 = 4;
const TCP_TIME_WAIT: u8 = 6;
const TCP_CLOSE: i32 = 7;
const TCP_LAST_ACK: u8 = 9;
const TCP_CLOSING: u8 = 11;

/// The leading fields of `struct sock`. The agent has verified their layout.
#[derive(Clone, Copy)]
#[repr(C)]
struct Common {
    remote: u32,
    local: u32,
    hash: u32,
    /// In network byte order.
    remote_port: u16,
    local_port: u16,
    family: u16,
    state: u8,
    rest: u8,
}

/// IPv6 addresses as words, because copying bytes takes one instruction per byte.
#[derive(Clone, Copy)]
#[repr(C)]
struct Addresses {
    remote: [u64; 2],
    local: [u64; 2],
}

/// An observed socket.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Socket {
    pub(crate) sk: *const u8,
    common: Common,
    pub(crate) protocol: u16,
}

impl Common {
    #[inline(always)]
    fn read<M: Memory>(sk: *const u8) -> Option<Self> {
        if !M::IS_TYPED {
            return M::read(sk, 0);
        }
        Some(Self {
            remote: M::read(sk, 0)?,
            local: M::read(sk, 4)?,
            hash: 0,
            remote_port: M::read(sk, 12)?,
            local_port: M::read(sk, 14)?,
            family: M::read(sk, 16)?,
            state: M::read(sk, 18)?,
            rest: 0,
        })
    }
}

impl Socket {
    /// Returns `None` for unsupported families and protocols, and for excluded ports.
    #[inline(always)]
    pub(crate) fn read<M: Memory>(sk: *const u8) -> Option<Self> {
        let common = Common::read::<M>(sk)?;
        if common.family == AF_UNIX {
            return unix::is_of_interest(sk).then_some(Self { sk, common, protocol: unix::PROTOCOL });
        }
        if common.family != AF_INET && common.family != AF_INET6 {
            return None;
        }
        // A socket that is reset during a call loses its local port, so only the agent, which remembers the
        // port, can tell whether it is selected.
        let (local, remote) = (common.local_port, u16::from_be(common.remote_port));
        if is_ignored(local, remote) || local != 0 && is_excluded(local, remote) {
            return None;
        }
        let protocol: u16 = M::read(sk, constant(constant::SOCK_PROTOCOL))?;
        (protocol == IPPROTO_TCP || protocol == IPPROTO_UDP).then_some(Self { sk, common, protocol })
    }

    #[inline(always)]
    pub(crate) fn is_unix(&self) -> bool {
        self.common.family == AF_UNIX
    }

    #[inline(always)]
    pub(crate) fn is_tcp(&self) -> bool {
        self.protocol == IPPROTO_TCP
    }

    #[inline(always)]
    pub(crate) fn is_connected(&self) -> bool {
        self.common.remote_port != 0 || self.is_unix()
    }

    /// See `SocketPolicy::identity`.
    #[inline(always)]
    pub(crate) fn identity(&self) -> u32 {
        if self.is_unix() {
            return unix::inode(self.sk) as u32;
        }
        let remote_port = if self.is_tcp() { u16::from_be(self.common.remote_port) } else { 0 };
        u32::from(self.common.local_port) << 16 | u32::from(remote_port)
    }

    /// Whether the peer has closed: states TIME_WAIT, CLOSE, CLOSE_WAIT, LAST_ACK and CLOSING.
    #[inline(always)]
    pub(crate) fn is_half_closed(&self) -> bool {
        let state = self.common.state;
        (TCP_TIME_WAIT..=TCP_LAST_ACK).contains(&state) || state == TCP_CLOSING
    }

    #[inline(always)]
    pub(crate) fn describe(&self, header: &mut Header) {
        let Common { remote, local, remote_port, local_port, family, .. } = self.common;
        header.local_port = local_port;
        header.remote_port = u16::from_be(remote_port);
        header.family = family as u8;
        header.protocol = self.protocol as u8;
        if self.is_unix() {
            unix::describe(self.sk, header);
            return;
        }
        if family == AF_INET {
            put(&mut header.local, short(local));
            put(&mut header.remote, short(remote));
        } else if let Some(addresses) = read::<Addresses>(self.sk, constant(constant::SOCK_V6_ADDRESSES)) {
            put(&mut header.local, addresses.local);
            put(&mut header.remote, addresses.remote);
        }
    }
}

/// Sequence number of the first byte of a TCP socket's latest transfer, sent or received.
#[inline(always)]
pub(crate) fn sequence<M: Memory>(sk: *const u8, kind: u8, length: u32, is_half_closed: bool) -> u32 {
    let sk = if M::IS_TYPED {
        // SAFETY: the pointer is an argument of a tracepoint, so it is a socket.
        let tcp = unsafe { bpf_skc_to_tcp_sock(sk.cast_mut().cast()) };
        if tcp.is_null() {
            return 0;
        }
        tcp.cast_const().cast()
    } else {
        sk
    };
    let number = |index: usize| M::read::<u32>(sk, constant(index)).unwrap_or(0);
    if kind == kind::SEND {
        return number(constant::TCP_WRITE_SEQ).wrapping_sub(length);
    }
    let next = number(constant::TCP_COPIED_SEQ);
    // The FIN also consumes a sequence number. If it has been read too, the data ends one earlier.
    let is_ended = is_half_closed && number(constant::TCP_RCV_NXT) == next;
    next.wrapping_sub(length).wrapping_sub(is_ended as u32)
}

const _: () = assert!(offset_of!(Header, local) % 8 == 0 && offset_of!(Header, remote) % 8 == 0);

/// Writes an address to a header word by word. The compiler would copy it byte by byte.
#[inline(always)]
pub(crate) fn put(place: &mut [u8; 16], [first, second]: [u64; 2]) {
    let words = place.as_mut_ptr().cast::<u64>();
    // SAFETY: the destination is large enough and word-aligned.
    unsafe {
        words.write_volatile(first);
        words.add(1).write_volatile(second);
    }
}

/// An IPv4 address as words.
#[inline(always)]
pub(crate) fn short(address: u32) -> [u64; 2] {
    [u64::from(address).to_le(), 0]
}

/// The local and the remote port.
#[inline(always)]
pub(crate) fn both_ports<M: Memory>(sk: *const u8) -> [u16; 2] {
    let port = |offset: usize| M::read::<u16>(sk, offset as u32).unwrap_or(0);
    [port(offset_of!(Common, local_port)), u16::from_be(port(offset_of!(Common, remote_port)))]
}

/// Sequence number of the next byte to send or read. TCP only.
#[inline(always)]
pub(crate) fn next_sequence(sk: *const u8, kind: u8) -> u32 {
    let index = if kind == kind::SEND { constant::TCP_WRITE_SEQ } else { constant::TCP_COPIED_SEQ };
    read(sk, constant(index)).unwrap_or(0)
}

/// The key of a socket that the kernel passed to the program. This is its cookie, which is never reused, or
/// its address if not all programs can read cookies.
#[inline(always)]
pub(crate) fn key(sk: *const u8) -> u64 {
    if constant(constant::BY_ADDRESS) != 0 { sk as u64 } else { cookie(sk) }
}

/// The socket's cookie, for programs that are allowed to request it.
#[inline(always)]
pub(crate) fn cookie(sk: *const u8) -> u64 {
    match Typed::read::<u64>(sk, constant(constant::SOCK_COOKIE)) {
        // SAFETY: the pointer is an argument of a tracepoint, so it is a socket.
        None | Some(0) => unsafe { bpf_get_socket_cookie(sk.cast_mut().cast()) },
        Some(cookie) => cookie,
    }
}

#[btf_tracepoint(function = "inet_sock_set_state")]
pub(crate) fn set_state(ctx: BtfTracePointContext) -> i32 {
    change(ctx.arg(0), ctx.arg(1), ctx.arg(2));
    0
}

/// Like `set_state`, but without kernel types.
#[raw_tracepoint(tracepoint = "inet_sock_set_state")]
pub(crate) fn set_state_raw(ctx: RawTracePointContext) -> i32 {
    change(ctx.arg(0), ctx.arg(1), ctx.arg(2));
    0
}

/// Whether this side closed the connection, judging by its previous state. If the process discarded unread
/// data or does not linger, there is no intermediate state; a socket error then indicates a reset by the
/// peer.
#[inline(always)]
fn is_closed_here(sk: *const u8, before: i32) -> bool {
    match before {
        TCP_ESTABLISHED => read::<i32>(sk, constant(constant::SOCK_ERROR)).unwrap_or(0) == 0,
        _ => (TCP_FIN_WAIT1..=TCP_TIME_WAIT.into()).contains(&before) || before == TCP_CLOSING.into(),
    }
}

#[inline(always)]
fn change(sk: *const u8, before: i32, after: i32) {
    let (kind, flags) = match (before, after) {
        (TCP_CLOSE, TCP_SYN_SENT) => (kind::CONNECTING, flag::CLIENT),
        (TCP_SYN_SENT, TCP_ESTABLISHED) => (kind::OPENED, flag::CLIENT),
        (_, TCP_ESTABLISHED) => (kind::OPENED, flag::SERVER),
        (TCP_SYN_SENT, TCP_CLOSE) => (kind::CLOSED, flag::CLIENT),
        (_, TCP_CLOSE) if is_closed_here(sk, before) => (kind::CLOSED, flag::CLOSED_HERE),
        (_, TCP_CLOSE) => (kind::CLOSED, 0),
        _ => return,
    };
    let Some(socket) = Socket::read::<Probed>(sk) else { return };
    // A socket has no local port yet when it starts to connect, and has released it when it closes. A
    // server's close must not be filtered by the client's port, or its requests would stay pending.
    let remote_port = u16::from_be(socket.common.remote_port);
    if !socket.is_connected() || kind != kind::CLOSED && is_excluded(socket.common.local_port, remote_port) {
        return;
    }
    // The current task is meaningful only on connect. The other transitions happen in whichever context
    // receives the packet.
    let task = match kind {
        kind::CONNECTING => Task::of_interest(),
        _ => Some(Task { pid: 0, thread: 0 }),
    };
    let Some(Task { pid, thread }) = task else { return };
    let key = key(sk);
    let mut tcp_seq = 0;
    if kind == kind::CLOSED {
        sampled::end(key);
        let [sent, received] = [constant(constant::TCP_WRITE_SEQ), constant(constant::TCP_RCV_NXT)];
        tcp_seq = read(sk, if flags == flag::CLOSED_HERE { sent } else { received }).unwrap_or(0);
    }
    let is_reported = record::submit_short(
        #[inline(always)]
        |header| {
            header.kind = kind;
            header.flags = flags;
            header.pid = pid;
            header.thread = thread;
            header.socket = key;
            header.tcp_seq = tcp_seq;
            socket.describe(header);
            if kind == kind::CLOSED {
                header.local_port = u16::from_be(read(sk, constant(constant::INET_SOURCE_PORT)).unwrap_or(0));
            }
        },
    );
    if !is_reported {
        record::record_loss(key, 0);
    }
}
