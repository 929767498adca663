//! Reports what the Java agent passes to its two empty native functions (`agent/java/probes.c`).
//!
//! Any process can call such functions, but it can name only its own sockets and memory.

use aya_ebpf::helpers::generated::bpf_ktime_get_ns;
use aya_ebpf::macros::uprobe;
use aya_ebpf::programs::ProbeContext;
use bpf_abi::{constant, java, kind};

use crate::descriptor;
use crate::kernel::read;
use crate::maps::constant;
use crate::record::{self, Task};
use crate::tls::{Call, argument};

/// `metaflow_java_call(descriptor, flags)`.
#[uprobe]
pub(crate) fn java_call(ctx: ProbeContext) -> u32 {
    let Some(task) = Task::of_interest() else { return 0 };
    report(kind::DECLARED, task, socket_key(argument(&ctx, 0)), argument(&ctx, 1) as u32);
    0
}

/// `metaflow_java_tls(flags, session, bytes, length)`.
#[uprobe]
pub(crate) fn java_tls(ctx: ProbeContext) -> u32 {
    let Some(task) = Task::of_interest() else { return 0 };
    let (flags, mut session, length) =
        (argument(&ctx, 0) as u32, argument(&ctx, 1), argument(&ctx, 3) as i32);
    if flags & java::ON_SOCKET != 0 {
        session = socket_key(session);
        report(kind::LAYERED, task, session, 0);
    }
    if session == 0 || length <= 0 {
        return 0;
    }
    // SAFETY: no arguments.
    let entered_ns = unsafe { bpf_ktime_get_ns() };
    let call = Call { session, buffer: argument(&ctx, 2), result: 0, entered_ns };
    if flags & java::CIPHERTEXT != 0 {
        call.submit_ciphertext(length as u32, task);
    } else if flags & java::SENT != 0 {
        call.submit(kind::TLS_SEND, length as u32, task, 0);
    } else {
        call.submit(kind::TLS_RECEIVE, length as u32, task, 0);
    }
    0
}

/// The key of the socket behind a descriptor, or 0. A socket has a cookie once it has been reported.
#[inline(always)]
pub(crate) fn socket_key(descriptor: u64) -> u64 {
    match descriptor::socket(descriptor as u32) {
        None => 0,
        Some(sk) if constant(constant::BY_ADDRESS) != 0 => sk as u64,
        Some(sk) => read(sk, constant(constant::SOCK_COOKIE)).unwrap_or(0),
    }
}

#[inline(always)]
pub(crate) fn report(kind: u8, task: Task, socket: u64, flags: u32) {
    record::submit_short(
        #[inline(always)]
        |header| {
            header.kind = kind;
            header.pid = task.pid;
            header.thread = task.thread;
            header.socket = socket;
            header.length = flags;
        },
    );
}
