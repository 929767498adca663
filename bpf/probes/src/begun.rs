//! Observes transfers at system call entry and exit.
//!
//! This is the fallback for kernels that cannot load programs with typed arguments, so it uses only raw
//! tracepoints. The buffers and the socket are read on entry, before anything can change, and the result on
//! exit. Only the call number is read from the exit registers.

use aya_ebpf::macros::raw_tracepoint;
use aya_ebpf::programs::RawTracePointContext;

use crate::call::{self, Buffers};
use crate::descriptor;
use crate::kernel::Probed;
use crate::maps::CALLS;
use crate::record::Task;
use crate::socket::{self, Socket};
use crate::transfer::{self, Begun, Transfer};

/// A system call in progress.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Call {
    /// Address of the socket, or 0 if the call is not of interest or has returned.
    sk: u64,
    buffers: Buffers,
    /// Address of the message array, if the call has several messages.
    messages: u64,
    number: u32,
    sequence: u32,
}

#[raw_tracepoint(tracepoint = "sys_enter")]
pub(crate) fn call_begins(ctx: RawTracePointContext) -> i32 {
    let number = ctx.arg::<i64>(1) as u32;
    if let Some(kind) = transfer::kind_of(number) {
        begin(ctx.arg(0), number, kind);
    }
    0
}

#[inline(always)]
fn begin(registers: *const u8, number: u32, kind: u8) {
    let Some(task) = Task::of_interest() else { return };
    let sk = match descriptor::socket(call::argument::<Probed>(registers, 0) as u32) {
        Some(sk) if !transfer::reads_no_data(registers, number) => sk,
        _ => core::ptr::null(),
    };
    let known = CALLS.get_ptr_mut(&task.thread);
    if sk.is_null() {
        if let Some(known) = known {
            // SAFETY: only this thread uses its entry.
            unsafe { (*known).sk = 0 };
        }
        return;
    }
    let (buffers, messages) = call::parts(registers, number);
    let call = Call { sk: sk as u64, buffers, messages, number, sequence: socket::next_sequence(sk, kind) };
    match known {
        // SAFETY: only this thread uses its entry.
        Some(known) => unsafe { *known = call },
        None => drop(CALLS.insert(&task.thread, &call, 0)),
    }
}

#[raw_tracepoint(tracepoint = "sys_exit")]
pub(crate) fn call_ends(ctx: RawTracePointContext) -> i32 {
    let registers: *const u8 = ctx.arg(0);
    let number = call::number::<Probed>(registers);
    if let Some(kind) = transfer::kind_of(number) {
        end(&ctx, registers, number, kind, ctx.arg(1));
    } else {
        transfer::submitted(number, ctx.arg(1));
    }
    0
}

#[inline(always)]
fn end(ctx: &RawTracePointContext, registers: *const u8, number: u32, kind: u8, result: i64) {
    let Some(task) = Task::of_interest() else { return };
    let Some(known) = CALLS.get_ptr_mut(&task.thread) else { return };
    // SAFETY: only this thread uses its entry. It is cleared so that an exit without an entry is ignored.
    let call = unsafe {
        let call = *known;
        (*known).sk = 0;
        call
    };
    if call.sk == 0 || call.number != number || result <= 0 {
        return;
    }
    let Some(socket) = Socket::read::<Probed>(call.sk as *const u8) else { return };
    let begun = Begun { is_known: true, sequence: call.sequence };
    let Some(policy) = transfer::policy(&socket, call.sk, task) else { return };
    let length = result as u32;
    let Call { sk: key, buffers, messages, .. } = call;
    let transfer = Transfer { kind, key, policy, length, has_name: true, begun, is_own: true, registers };
    transfer.submit_each(ctx, &socket, task, buffers, messages);
}
