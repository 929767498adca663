//! Reports process lifecycle events: start, exec, fatal signals, OOM kills and exit.

use aya_ebpf::helpers::generated::{
    bpf_get_current_comm, bpf_ktime_get_ns, bpf_probe_read_kernel, bpf_probe_read_kernel_str,
};
use aya_ebpf::macros::{btf_tracepoint, raw_tracepoint};
use aya_ebpf::programs::{BtfTracePointContext, RawTracePointContext};
use bpf_abi::host::{NAME, ProcessEvent, TEXT, constant, kind};

use crate::host::host_constant;
use crate::kernel::read;
use crate::record::{self, Task};

/// HUP, INT, QUIT, ABRT, KILL, TERM, STKFLT, STOP, XCPU, XFSZ, SYS. Fault signals are excluded, because
/// runtimes use them internally. If one kills a process, the exit event shows it.
const SIGNALS: u64 =
    1 << 1 | 1 << 2 | 1 << 3 | 1 << 6 | 1 << 9 | 1 << 15 | 1 << 16 | 1 << 19 | 1 << 24 | 1 << 25 | 1 << 31;

#[btf_tracepoint(function = "sched_process_fork")]
pub(crate) fn process_start(ctx: BtfTracePointContext) -> i32 {
    let child: *const u8 = ctx.arg(1);
    // New threads are ignored.
    if Task::of_interest().is_some()
        && number(child, constant::TASK_PID) == number(child, constant::TASK_TGID)
    {
        submit(kind::START, child, |event| {
            event.parent = number(ctx.arg(0), constant::TASK_TGID);
        });
    }
    0
}

#[btf_tracepoint(function = "sched_process_exec")]
pub(crate) fn process_exec(ctx: BtfTracePointContext) -> i32 {
    if Task::of_interest().is_none() {
        return 0;
    }
    let bprm: *const u8 = ctx.arg(2);
    submit(kind::EXEC, ctx.arg(0), |event| {
        if let Some(path) = read::<*const u8>(bprm, host_constant(constant::BPRM_FILENAME)) {
            // SAFETY: the helper writes at most the given size, which is that of the field.
            unsafe {
                bpf_probe_read_kernel_str((&raw mut event.text).cast(), TEXT as u32, path.cast());
            }
        }
    });
    0
}

#[btf_tracepoint(function = "sched_process_exit")]
pub(crate) fn process_exit(ctx: BtfTracePointContext) -> i32 {
    let task: *const u8 = ctx.arg(0);
    let Some(signal) = read::<*const u8>(task, host_constant(constant::TASK_SIGNAL)) else { return 0 };
    // A process exits only when its last thread does.
    if read::<u32>(signal, host_constant(constant::SIGNAL_LIVE)) == Some(0) && Task::of_interest().is_some() {
        submit(kind::EXIT, task, |event| {
            event.code = number(task, constant::TASK_EXIT_CODE);
        });
    }
    0
}

#[btf_tracepoint(function = "signal_generate")]
pub(crate) fn process_signal(ctx: BtfTracePointContext) -> i32 {
    let signal: i32 = ctx.arg(0);
    let result: i32 = ctx.arg(4);
    // Skip signals that are ignored or already pending.
    if result != 0
        || !(0..64).contains(&signal)
        || SIGNALS >> signal & 1 == 0
        || Task::of_interest().is_none()
    {
        return 0;
    }
    submit(kind::SIGNAL, ctx.arg(2), |event| {
        event.code = signal as u32;
        event.sender = Task::current().pid;
        // SAFETY: the helper writes exactly the size of the name field.
        unsafe {
            bpf_get_current_comm((&raw mut event.sender_name).cast(), NAME as u32);
        }
    });
    0
}

#[raw_tracepoint(tracepoint = "mark_victim")]
pub(crate) fn process_oom(ctx: RawTracePointContext) -> i32 {
    let victim: u64 = ctx.arg(0);
    if victim >> 32 != 0 {
        submit(kind::OOM, victim as *const u8, |_| {});
        return 0;
    }
    // Before Linux 6.8, only the PID is available.
    let Some(mut entry) = record::reserve::<ProcessEvent>() else { return 0 };
    // SAFETY: the record is ours until it is submitted, and contains only integers.
    let event = unsafe { &mut *entry.as_mut_ptr() };
    begin(event, kind::OOM);
    event.pid = victim as u32;
    entry.submit(record::wakeup(0));
    0
}

#[inline(always)]
fn begin(event: &mut ProcessEvent, kind: u32) {
    record::clear(event);
    // SAFETY: no arguments.
    event.time_ns = unsafe { bpf_ktime_get_ns() };
    event.kind = kind;
}

/// Submits a record about a task. `more` sets the kind-specific fields.
#[inline(always)]
fn submit(kind: u32, task: *const u8, more: impl FnOnce(&mut ProcessEvent)) {
    let Some(mut entry) = record::reserve::<ProcessEvent>() else { return };
    // SAFETY: the record is ours until it is submitted; `begin` writes all of it.
    let event = unsafe { &mut *entry.as_mut_ptr() };
    begin(event, kind);
    event.pid = number(task, constant::TASK_TGID);
    event.began_ns = read(task, host_constant(constant::TASK_START_TIME)).unwrap_or(0);
    if let Some(parent) = read::<*const u8>(task, host_constant(constant::TASK_PARENT)) {
        event.parent = number(parent, constant::TASK_TGID);
    }
    let name = task.wrapping_add(host_constant(constant::TASK_COMM) as usize);
    // SAFETY: the helper checks the source and writes exactly the size of the name field.
    unsafe {
        bpf_probe_read_kernel((&raw mut event.name).cast(), NAME as u32, name.cast());
    }
    more(event);
    // Wake the agent now: the process may exit soon, after which its stacks can no longer be symbolized.
    let is_urgent = matches!(kind, kind::START | kind::EXEC);
    entry.submit(record::wakeup(is_urgent.into()));
}

/// Reads an integer field of a task.
#[inline(always)]
fn number(task: *const u8, field: usize) -> u32 {
    read(task, host_constant(field)).unwrap_or(0)
}
