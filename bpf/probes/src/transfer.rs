//! Observes socket transfers when the call completes.
//!
//! The socket layer's tracepoints are preferred, because they fire only for transfers and provide the socket.
//! On kernels without them, every system call exit is traced, and the socket is looked up by file descriptor.

use aya_ebpf::macros::{btf_tracepoint, raw_tracepoint};
use aya_ebpf::programs::{BtfTracePointContext, RawTracePointContext};
use bpf_abi::{SocketPolicy, constant, counter, kind, verdict};

use crate::call;
use crate::kernel::{Probed, Typed, forgotten};
use crate::maps::{SOCKETS, constant, count};
use crate::record::Task;
use crate::socket::{self, Socket};
use crate::{descriptor, sampled, unix, uring};

const MSG_PEEK: i32 = 0x2;
const MSG_ERRQUEUE: i32 = 0x2000;

#[btf_tracepoint(function = "sock_send_length")]
pub(crate) fn send_length(ctx: BtfTracePointContext) -> i32 {
    length(&ctx, kind::SEND);
    0
}

#[btf_tracepoint(function = "sock_recv_length")]
pub(crate) fn recv_length(ctx: BtfTracePointContext) -> i32 {
    let flags: i32 = ctx.arg(2);
    if flags & (MSG_PEEK | MSG_ERRQUEUE) == 0 {
        length(&ctx, kind::RECEIVE);
    }
    0
}

#[inline(always)]
fn length(ctx: &BtfTracePointContext, kind: u8) {
    let (sk, result): (*const u8, i32) = (ctx.arg(0), ctx.arg(1));
    if result > 0 && sampled::is_counted(sk, kind, result as u32) {
        return;
    }
    // Usually because there is nothing to read yet.
    if result < 0 {
        call::reset_messages(Task::current().thread);
        return;
    }
    let Some(task) = Task::of_interest() else { return };
    if result == 0 {
        empty(sk, kind, task);
        return;
    }
    let Some(socket) = Socket::read::<Typed>(sk) else { return };
    let key = socket::key(sk);
    let Some(policy) = policy(&socket, key, task) else { return };
    let registers = call::current_registers();
    let number = call::number::<Typed>(registers);
    let is_own = is_own(registers, number, kind, sk);
    // A datagram's source address is written only after this tracepoint.
    let transfer = Transfer {
        kind,
        key,
        policy,
        length: result as u32,
        has_name: kind == kind::SEND,
        begun: Begun::NOT,
        is_own,
        registers,
    };
    let buffers = if is_own {
        call::next_buffers::<Typed>(registers, number, task.thread)
    } else {
        uring::buffers(sk, kind)
    };
    transfer.submit(ctx, &socket, task, buffers);
}

/// Handles a zero-length transfer. An empty datagram counts as a message of its call, and an empty read from
/// a Unix socket means end of stream.
#[inline(always)]
fn empty(sk: *const u8, kind: u8, task: Task) {
    let registers = call::current_registers();
    let number = call::number::<Typed>(registers);
    if call::is_multi_message(number) && is_own(registers, number, kind, sk) {
        call::next_message(task.thread, call::argument::<Typed>(registers, 2));
    } else if kind == kind::RECEIVE
        && let Some(socket) = Socket::read::<Typed>(sk)
        && socket.is_unix()
    {
        unix::ended(sk, socket::key(sk), task);
    }
}

/// Whether a transfer belongs to the thread's current system call. During or just after a call, the kernel
/// may also transfer unrelated data, for io_uring or network file systems.
#[inline(always)]
fn is_own(registers: *const u8, number: u32, kind: u8, sk: *const u8) -> bool {
    kind_of(number) == Some(kind) && descriptor::is_of(call::argument::<Typed>(registers, 0) as u32, sk)
}

#[raw_tracepoint(tracepoint = "sys_exit")]
pub(crate) fn sys_exit(ctx: RawTracePointContext) -> i32 {
    let result: i64 = ctx.arg(1);
    if result <= 0 {
        return 0;
    }
    let registers: *const u8 = ctx.arg(0);
    let number = call::number::<Probed>(registers);
    if let Some(kind) = kind_of(number) {
        exit(&ctx, registers, number, kind, result as u32);
    } else {
        submitted(number, result);
    }
    0
}

/// Counts operations submitted to io_uring, whose transfers are not visible at system call exit.
#[inline(always)]
pub(crate) fn submitted(number: u32, result: i64) {
    if number == constant(constant::NR_IO_URING_ENTER) && result > 0 && Task::of_interest().is_some() {
        count(counter::SUBMITTED, result as u64);
    }
}

/// Whether a system call sends or receives, or `None` if it does neither.
#[inline(always)]
pub(crate) fn kind_of(number: u32) -> Option<u8> {
    let is = |index: usize| number == constant(index);
    let sends = is(constant::NR_WRITE)
        || is(constant::NR_SENDTO)
        || is(constant::NR_WRITEV)
        || is(constant::NR_SENDMSG)
        || is(constant::NR_SENDMMSG)
        || is(constant::NR_SENDFILE);
    let receives = is(constant::NR_READ)
        || is(constant::NR_RECVFROM)
        || is(constant::NR_READV)
        || is(constant::NR_RECVMSG)
        || is(constant::NR_RECVMMSG);
    if sends {
        Some(kind::SEND)
    } else if receives {
        Some(kind::RECEIVE)
    } else {
        None
    }
}

#[inline(always)]
fn exit(ctx: &RawTracePointContext, registers: *const u8, number: u32, kind: u8, result: u32) {
    let number = forgotten!(u64::from(number), u64::from(result)) as u32;
    let Some(task) = Task::of_interest() else { return };
    if reads_no_data(registers, number) {
        return;
    }
    let Some(sk) = descriptor::socket(call::argument::<Probed>(registers, 0) as u32) else { return };
    let Some(socket) = Socket::read::<Probed>(sk) else { return };
    let key = sk as u64;
    let Some(policy) = policy(&socket, key, task) else { return };
    let begun = Begun::NOT;
    let is_own = true;
    let transfer = Transfer { kind, key, policy, length: result, has_name: true, begun, is_own, registers };
    let (buffers, messages) = call::parts(registers, number);
    transfer.submit_each(ctx, &socket, task, buffers, messages);
}

/// Whether a call only peeks at data or reads the error queue.
#[inline(always)]
pub(crate) fn reads_no_data(registers: *const u8, number: u32) -> bool {
    let flags = match number {
        number if number == constant(constant::NR_RECVFROM) => call::argument::<Probed>(registers, 3),
        number if number == constant(constant::NR_RECVMSG) => call::argument::<Probed>(registers, 2),
        _ => 0,
    };
    flags as i32 & (MSG_PEEK | MSG_ERRQUEUE) != 0
}

/// The sequence number before a call, if it was read.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Begun {
    pub(crate) is_known: bool,
    pub(crate) sequence: u32,
}

impl Begun {
    pub(crate) const NOT: Self = Self { is_known: false, sequence: 0 };
}

#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Transfer {
    pub(crate) kind: u8,
    pub(crate) key: u64,
    pub(crate) policy: SocketPolicy,
    /// Number of bytes, or number of messages if the call has several.
    pub(crate) length: u32,
    /// Whether the call's arguments contain the peer address.
    pub(crate) has_name: bool,
    pub(crate) begun: Begun,
    /// Whether the transfer belongs to the thread's current system call.
    pub(crate) is_own: bool,
    /// The task's registers on kernel entry.
    pub(crate) registers: *const u8,
}

/// The capture policy for a socket, or `None` if it is ignored. Also reports the path of a Unix socket, once.
#[inline(always)]
pub(crate) fn policy(socket: &Socket, key: u64, task: Task) -> Option<SocketPolicy> {
    const NONE: SocketPolicy =
        SocketPolicy { verdict: 0, skips: 0, sent_until: 0, received_until: 0, identity: 0 };
    // SAFETY: the value is copied immediately.
    let mut policy = unsafe { SOCKETS.get(&key) }.copied().unwrap_or(NONE);
    if policy.identity != 0 && policy.identity != socket.identity() {
        policy = NONE;
    }
    if policy.verdict == verdict::IGNORE {
        return None;
    }
    if socket.is_unix() {
        unix::name(socket.sk, key, task);
    }
    Some(policy)
}
