//! Captures plaintext by probing TLS libraries: OpenSSL's `SSL_read`, `SSL_write` and their `_ex` variants.
//!
//! A call's arguments are saved until it returns and the length is known. The agent infers the socket from
//! what the same thread sends and receives during the call. Many programs have the library encrypt into
//! memory instead, so the start of the ciphertext is reported too, for the agent to recognize on a socket.

use aya_ebpf::EbpfContext as _;
use aya_ebpf::helpers::generated::{bpf_ktime_get_ns, bpf_probe_read_user};
use aya_ebpf::macros::{uprobe, uretprobe};
use aya_ebpf::programs::{ProbeContext, RetProbeContext};
use bpf_abi::{HEAD, HUGE, Header, LARGE, MEDIUM, Record, SMALL, constant, flag, kind, source};

use crate::kernel::{masked, read, read_user, registers};
use crate::maps::{TLS_CALLS, constant};
use crate::record::{self, Task};
use crate::{copy_payload, turn};

/// A call in progress.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Call {
    pub(crate) session: u64,
    pub(crate) buffer: u64,
    /// Address where the `_ex` variants store the transferred length.
    pub(crate) result: u64,
    pub(crate) entered_ns: u64,
}

/// A thread's calls in progress. A library may call back into the program, which then makes another call.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Calls {
    current: Call,
    outer: Call,
}

/// An older call does not count as the outer one. Its return was most likely not probed yet.
const OUTER_AGE_MAX_NS: u64 = 1_000_000_000;

#[inline(always)]
pub(crate) fn argument(ctx: &ProbeContext, index: usize) -> u64 {
    read(registers(ctx), constant(constant::FUNCTION_ARGUMENTS + index)).unwrap_or(0)
}

#[uprobe]
pub(crate) fn tls_enter(ctx: ProbeContext) -> u32 {
    enter(argument(&ctx, 0), argument(&ctx, 1), argument(&ctx, 3));
    0
}

/// `SSL_do_handshake`, which transfers no plaintext.
#[uprobe]
pub(crate) fn tls_handshake(ctx: ProbeContext) -> u32 {
    enter(argument(&ctx, 0), 0, 0);
    0
}

#[uretprobe]
pub(crate) fn tls_handshake_end(_: RetProbeContext) -> u32 {
    finish(Task::current());
    0
}

#[inline(always)]
fn enter(session: u64, buffer: u64, result: u64) {
    let Some(task) = Task::of_interest() else { return };
    // SAFETY: no arguments.
    let call = Call { session, buffer, result, entered_ns: unsafe { bpf_ktime_get_ns() } };
    let Some(entry) = TLS_CALLS.get_ptr_mut(&task.thread) else {
        let _ =
            TLS_CALLS.insert(&task.thread, &Calls { current: call, outer: Call { session: 0, ..call } }, 0);
        return;
    };
    // SAFETY: only this thread uses its entry.
    unsafe {
        let outer = (*entry).current;
        *entry = Calls { current: call, outer };
        // A function that passes its buffer on to another must not report the data again.
        if outer.buffer == buffer || call.entered_ns.wrapping_sub(outer.entered_ns) > OUTER_AGE_MAX_NS {
            (*entry).outer.session = 0;
        }
    }
}

/// Ends the thread's current call and returns it, unless its entry was not observed.
#[inline(always)]
fn finish(task: Task) -> Option<Call> {
    let entry = TLS_CALLS.get_ptr_mut(&task.thread)?;
    // SAFETY: only this thread uses its entry.
    let call = unsafe {
        let call = (*entry).current;
        (*entry).current = (*entry).outer;
        (*entry).outer.session = 0;
        call
    };
    (call.session != 0).then_some(call)
}

/// `BIO_write`, through which the library passes its records to a socket or to memory.
#[uprobe]
pub(crate) fn tls_ciphertext(ctx: ProbeContext) -> u32 {
    let task = Task::current();
    // SAFETY: the value is copied immediately.
    let Some(call) = unsafe { TLS_CALLS.get(&task.thread) }.map(|calls| calls.current) else { return 0 };
    let length = argument(&ctx, 2) as i32;
    if call.session != 0 && length > 0 {
        Call { buffer: argument(&ctx, 1), ..call }.submit_ciphertext(length as u32, task);
    }
    0
}

#[uretprobe]
pub(crate) fn tls_read(ctx: RetProbeContext) -> u32 {
    leave(&ctx, kind::TLS_RECEIVE, false);
    0
}

#[uretprobe]
pub(crate) fn tls_read_ex(ctx: RetProbeContext) -> u32 {
    leave(&ctx, kind::TLS_RECEIVE, true);
    0
}

#[uretprobe]
pub(crate) fn tls_write(ctx: RetProbeContext) -> u32 {
    leave(&ctx, kind::TLS_SEND, false);
    0
}

#[uretprobe]
pub(crate) fn tls_write_ex(ctx: RetProbeContext) -> u32 {
    leave(&ctx, kind::TLS_SEND, true);
    0
}

#[inline(always)]
fn leave(ctx: &RetProbeContext, kind: u8, is_extended: bool) {
    let Some(task) = Task::of_interest() else { return };
    let Some(call) = finish(task) else { return };
    let registers = ctx.as_ptr().cast_const().cast::<u8>();
    let result: u64 = read(registers, constant(constant::FUNCTION_RESULT)).unwrap_or(0);
    let length = match (is_extended, result as i32) {
        (false, length) => length,
        (true, 1) => read_user::<u64>(call.result).map_or(0, |length| length as i32),
        (true, _) => 0,
    };
    if length <= 0 {
        return;
    }
    call.submit(kind, length as u32, task, 0);
}

impl Call {
    /// Reports the start of the ciphertext in the call's buffer. `length` must not be 0.
    #[inline(always)]
    pub(crate) fn submit_ciphertext(&self, length: u32, task: Task) {
        let describe = |header: &mut Header| {
            header.kind = kind::CIPHERTEXT;
            header.socket = self.session;
            header.entered_ns = self.entered_ns;
            header.length = length;
            header.pid = task.pid;
            header.thread = task.thread;
        };
        submit::<HEAD>(describe, self.buffer, length.min(HEAD as u32));
    }

    /// Reports the data that the call transferred.
    #[inline(always)]
    pub(crate) fn submit(&self, kind: u8, length: u32, task: Task, coroutine: u64) {
        let is_sent = matches!(kind, kind::TLS_SEND | kind::BUFFERED_SEND);
        // Different processes may have sessions at the same address. With rustls, each direction has its own
        // session.
        let is_buffered = matches!(kind, kind::BUFFERED_SEND | kind::BUFFERED_RECEIVE);
        let session = if is_buffered { turn::UNKNOWN } else { self.session ^ u64::from(task.pid) << 40 };
        let [first, last] = copy_payload::ends(session, kind, length, source::plain_text(task.pid, is_sent));
        let header = |length: u32| {
            move |header: &mut Header| {
                header.kind = kind;
                header.socket = self.session;
                header.coroutine = coroutine;
                header.entered_ns = self.entered_ns;
                header.length = length;
                header.pid = task.pid;
                header.thread = task.thread;
            }
        };
        let begin = header(length - last);
        let first = first.min(HUGE as u32);
        let is_reported = match first as usize {
            0 => record::submit_short(begin),
            ..=SMALL => submit::<SMALL>(begin, self.buffer, first),
            ..=MEDIUM => submit::<MEDIUM>(begin, self.buffer, first),
            ..=LARGE => submit::<LARGE>(begin, self.buffer, first),
            _ => submit::<HUGE>(begin, self.buffer, first),
        };
        let end = self.buffer.wrapping_add((length - last).into());
        if !is_reported || last != 0 && !submit::<SMALL>(header(last), end, last) {
            record::record_loss(self.session, task.pid);
        }
    }
}

/// Submits a record with payload. `CAPACITY` must be a power of two, and `wanted` must be in `1..=ROOM`.
/// Returns false if the buffer is full.
#[inline(always)]
fn submit<const CAPACITY: usize>(describe: impl FnOnce(&mut Header), from: u64, wanted: u32) -> bool {
    let Some(mut entry) = record::reserve::<Record<CAPACITY>>() else { return false };
    let record = entry.as_mut_ptr();
    // SAFETY: the record is ours until it is submitted; `begin` writes the whole header.
    let header = unsafe { &mut (*record).header };
    record::begin(header);
    describe(header);
    let length = masked!(u64::from(wanted.wrapping_sub(1)), CAPACITY - 1) as u32 + 1;
    // SAFETY: the masked length is within the payload.
    let result =
        unsafe { bpf_probe_read_user((&raw mut (*record).payload).cast(), length, from as *const _) };
    if result == 0 {
        header.captured = length;
    } else {
        header.flags |= flag::NO_PAYLOAD;
    }
    entry.submit(record::wakeup(0));
    true
}
