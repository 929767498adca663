//! Samples stacks: on-CPU with a timer on every CPU, and off-CPU when a thread blocks.
//!
//! A thread's stack can only be read while it runs. So a wait is reported when it starts, and its end follows
//! in a second, short record. The kernel's helper unwinds the stack using frame pointers. For code without
//! them, the top of the stack is copied too, and the agent unwinds that.

use core::ffi::c_void;

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::BPF_F_USER_STACK;
use aya_ebpf::helpers::generated::{
    bpf_get_current_comm, bpf_get_current_task, bpf_get_prandom_u32, bpf_get_stack, bpf_ktime_get_ns,
    bpf_probe_read_user,
};
use aya_ebpf::macros::{btf_tracepoint, map, perf_event};
use aya_ebpf::maps::{Array, LruHashMap};
use aya_ebpf::programs::{BtfTracePointContext, PerfEventContext};
use bpf_abi::host::{
    KERNEL_FRAMES, NAME, STACK_BYTES, STACK_CHUNK_BYTES, Sample, StackCopy, USER_FRAMES, Wake, constant, kind,
};

use crate::host::host_constant;
use crate::kernel::read;
use crate::record::{self, Task};
use crate::{call, maps, python};

/// Threads whose wait was reported and that have not resumed yet.
#[map]
static WAITING: LruHashMap<u32, u64> = LruHashMap::with_max_entries(16_384, 0);

/// Probability that a wait is reported, as a fraction of 2^32. The agent adjusts it to keep overhead within
/// budget.
#[map]
static ODDS: Array<u32> = Array::with_max_entries(1, 0);

/// Functions may keep saved registers this far below the stack pointer.
const RED_ZONE_BYTES: u64 = 128;
/// The task will not run again.
const TASK_DEAD: u32 = 0x80;

#[perf_event]
pub(crate) fn on_cpu(ctx: PerfEventContext) -> u32 {
    if let Some(task) = Task::of_interest()
        && task.pid != 0
    {
        sample(ctx.as_ptr(), task, kind::ON_CPU, u32::MAX);
    }
    0
}

#[btf_tracepoint(function = "sched_switch")]
pub(crate) fn off_cpu(ctx: BtfTracePointContext) -> i32 {
    woke(ctx.arg(2));
    let is_preempted: i32 = ctx.arg(0);
    let state: u32 = read(ctx.arg::<*const u8>(1), host_constant(constant::TASK_STATE)).unwrap_or(0);
    // A preempted or runnable thread is not waiting.
    if is_preempted & 0xff != 0 || state == 0 || state & TASK_DEAD != 0 {
        return 0;
    }
    let Some(task) = Task::of_interest() else { return 0 };
    let odds = ODDS.get(0).copied().unwrap_or(0);
    // SAFETY: no arguments.
    if task.pid == 0 || unsafe { bpf_get_prandom_u32() } > odds {
        return 0;
    }
    if sample(ctx.as_ptr(), task, kind::OFF_CPU, odds) {
        let _ = WAITING.insert(&task.thread, &0, 0);
    }
    0
}

/// Reports that a thread resumes, if its wait was reported.
#[inline(always)]
fn woke(next: *const u8) {
    let Some(thread) = read::<u32>(next, host_constant(constant::TASK_PID)) else { return };
    if WAITING.get_ptr(&thread).is_none() {
        return;
    }
    let _ = WAITING.remove(&thread);
    let Some(mut entry) = record::reserve::<Wake>() else { return };
    // SAFETY: no arguments.
    let time_ns = unsafe { bpf_ktime_get_ns() };
    entry.write(Wake { time_ns, kind: kind::WAKE, thread });
    entry.submit(record::wakeup(0));
}

/// Reports the current task's stack. Returns false if the buffer is full.
#[inline(always)]
fn sample(ctx: *mut c_void, task: Task, kind: u32, odds: u32) -> bool {
    // SAFETY: no arguments.
    let (current, time_ns) = unsafe { (bpf_get_current_task() as *const u8, bpf_ktime_get_ns()) };
    let space = read(current, host_constant(constant::TASK_MM)).unwrap_or(0);
    // The samples themselves matter more than their outer frames.
    if host_constant(constant::FRAME_POINTER) != 0 && space != 0 && !record::is_filling() {
        copy_stack(task.thread, time_ns);
    }
    let Some(mut entry) = record::reserve::<Sample>() else { return false };
    let sample = entry.as_mut_ptr();
    // SAFETY: the record is ours until it is submitted. The helpers write at most the given sizes, which are
    // those of its fields.
    unsafe {
        (*sample).time_ns = time_ns;
        (*sample).kind = kind;
        (*sample).thread = task.thread;
        (*sample).space = space;
        (*sample).pid = task.pid;
        (*sample).odds = odds;
        bpf_get_current_comm((&raw mut (*sample).name).cast(), NAME as u32);
        (*sample).kernel_bytes = stack(ctx, (&raw mut (*sample).kernel).cast(), KERNEL_FRAMES, 0);
        (*sample).user_bytes =
            stack(ctx, (&raw mut (*sample).user).cast(), USER_FRAMES, u64::from(BPF_F_USER_STACK));
        python::stack(current, task.pid, space, &mut (*sample).python);
    }
    entry.submit(record::wakeup(0));
    true
}

/// Reports the current task's user registers and the top of its stack.
#[inline(always)]
fn copy_stack(thread: u32, time_ns: u64) {
    let registers = call::current_registers();
    let stack_pointer: u64 = read(registers, maps::constant(bpf_abi::constant::STACK_POINTER)).unwrap_or(0);
    let frame_pointer = read(registers, host_constant(constant::FRAME_POINTER)).unwrap_or(0);
    // Aligned chunks lie within a page, so the first that fails is beyond the stack.
    let start = stack_pointer.wrapping_sub(RED_ZONE_BYTES) & !(STACK_CHUNK_BYTES as u64 - 1);
    let Some(mut entry) = record::reserve::<StackCopy>() else { return };
    let copy = entry.as_mut_ptr();
    // SAFETY: the record is ours until it is submitted, and each chunk is within it.
    unsafe {
        ((*copy).time_ns, (*copy).kind, (*copy).thread) = (time_ns, kind::STACK_COPY, thread);
        ((*copy).stack_pointer, (*copy).frame_pointer) = (stack_pointer, frame_pointer);
        ((*copy).start, (*copy).length) = (start, 0);
        for chunk in 0..STACK_BYTES / STACK_CHUNK_BYTES {
            let at = chunk * STACK_CHUNK_BYTES;
            let (to, from) = ((&raw mut (*copy).bytes).cast::<u8>().add(at), start.wrapping_add(at as u64));
            // The page of the red zone may never have been used.
            if bpf_probe_read_user(to.cast(), STACK_CHUNK_BYTES as u32, from as *const _) != 0 && chunk > 0 {
                break;
            }
            (*copy).length = (at + STACK_CHUNK_BYTES) as u64;
        }
    }
    entry.submit(record::wakeup(0));
}

/// Copies stack frames. Returns their size in bytes, or 0 if there are none.
#[inline(always)]
unsafe fn stack(ctx: *mut c_void, to: *mut c_void, frames: usize, flags: u64) -> u32 {
    // SAFETY: the caller provides space for this many frames.
    let bytes = unsafe { bpf_get_stack(ctx, to, (frames * 8) as u32, flags) };
    if bytes > 0 { bytes as u32 } else { 0 }
}
