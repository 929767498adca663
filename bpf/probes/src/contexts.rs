//! Observes Python's `contextvars` contexts. Each asyncio task runs in a context of its own, which is created
//! by the task that spawns it.
//!
//! The return of `Context.run` is not probed, because greenlets switch stacks inside it.

use aya_ebpf::EbpfContext as _;
use aya_ebpf::macros::{uprobe, uretprobe};
use aya_ebpf::programs::{ProbeContext, RetProbeContext};
use bpf_abi::{constant, kind};

use crate::kernel::{read, registers};
use crate::maps::constant;
use crate::record::{self, Task};

/// `Context.run` and `PyContext_Enter`.
#[uprobe]
pub(crate) fn python_enter(ctx: ProbeContext) -> u32 {
    report(kind::CONTEXT_ENTER, registers(&ctx), constant(constant::FUNCTION_ARGUMENTS));
    0
}

#[uprobe]
pub(crate) fn python_exit(ctx: ProbeContext) -> u32 {
    report(kind::CONTEXT_EXIT, registers(&ctx), constant(constant::FUNCTION_ARGUMENTS));
    0
}

#[uretprobe]
pub(crate) fn python_create(ctx: RetProbeContext) -> u32 {
    report(kind::CONTEXT_CREATE, ctx.as_ptr().cast_const().cast(), constant(constant::FUNCTION_RESULT));
    0
}

#[uprobe]
pub(crate) fn python_free(ctx: ProbeContext) -> u32 {
    report(kind::CONTEXT_FREE, registers(&ctx), constant(constant::FUNCTION_ARGUMENTS));
    0
}

/// Reports the context whose address is in the register at `offset`.
#[inline(always)]
fn report(kind: u8, registers: *const u8, offset: u32) {
    let Some(Task { pid, thread }) = Task::of_interest() else { return };
    let context: u64 = read(registers, offset).unwrap_or(0);
    record::submit_short(
        #[inline(always)]
        |header| {
            header.kind = kind;
            header.pid = pid;
            header.thread = thread;
            header.socket = context;
        },
    );
}
