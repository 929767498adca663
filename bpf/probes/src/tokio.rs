//! Observes tokio: which task a thread is running, which task spawned or woke which, and which queues they
//! pass data through.
//!
//! `tokio::runtime::task::raw::poll` runs a task. Its argument is the task header, from which the task ID can
//! be reached (`Header`, `Vtable`). The function's return is not probed, because that would double the
//! overhead and hide the caller. Instead, a task counts as running while its stack frame is live, that is,
//! while the saved return address is unchanged.

use aya_ebpf::macros::uprobe;
use aya_ebpf::programs::ProbeContext;
use bpf_abi::{constant, kind};

use crate::kernel::{read, read_user, registers};
use crate::maps::{TOKIO_POLLS, TOKIO_WAITS, TOKIO_WAKES, constant};
use crate::record::{self, Task};

/// Offset of the vtable pointer in a task header, and offset in the vtable of the trailer, scheduler and ID
/// offsets, which are relative to the header.
const TABLE: u64 = 16;
const PLACES: u64 = 56;
/// Plausible range for the ID's offset: a header has at least four words, and the scheduler takes a few more.
const NUMBER_FIRST: u64 = 32;
const NUMBER_LAST: u64 = 512;

/// A task that a thread has started polling.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Poll {
    number: u64,
    /// The stack pointer, and the return address stored there.
    stack: u64,
    word: u64,
}

/// A queue of a process.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Place {
    pid: u64,
    address: u64,
}

/// A pair of tasks in a process, of which one woke the other.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Wake {
    pid: u64,
    from: u64,
    to: u64,
}

/// ID of the tokio task running on a thread, from its registers at system call entry or at a probe. 0 if
/// there is none.
#[inline(always)]
pub(crate) fn current(thread: u32, registers: *const u8) -> u64 {
    // SAFETY: the value is copied immediately.
    let Some(poll) = unsafe { TOKIO_POLLS.get(&thread) }.copied() else { return 0 };
    let stack: u64 = read(registers, constant(constant::STACK_POINTER)).unwrap_or(u64::MAX);
    if stack < poll.stack && read_user::<u64>(poll.stack) == Some(poll.word) { poll.number } else { 0 }
}

/// The ID of a task, or `None` if the vtable has an unknown layout, as in tokio before 1.25.
#[inline(always)]
fn number(head: u64) -> Option<u64> {
    let table: u64 = read_user(head.wrapping_add(TABLE))?;
    let [trailer, scheduler, place]: [u64; 3] = read_user(table.wrapping_add(PLACES))?;
    if place < NUMBER_FIRST || place > NUMBER_LAST || scheduler >= place || trailer <= place {
        return None;
    }
    read_user(head.wrapping_add(place))
}

#[inline(always)]
fn argument(registers: *const u8, index: usize) -> u64 {
    read(registers, constant(constant::FUNCTION_ARGUMENTS + index)).unwrap_or(0)
}

/// The current thread and the tokio task that it is running.
#[inline(always)]
fn acting(registers: *const u8) -> Option<(Task, u64)> {
    let task = Task::of_interest()?;
    let number = current(task.thread, registers);
    (number != 0).then_some((task, number))
}

/// `tokio::runtime::task::raw::poll`.
#[uprobe]
pub(crate) fn tokio_poll(ctx: ProbeContext) -> u32 {
    let Some(task) = Task::of_interest() else { return 0 };
    let registers = registers(&ctx);
    let number = number(argument(registers, 0)).unwrap_or(0);
    let stack: u64 = read(registers, constant(constant::STACK_POINTER)).unwrap_or(0);
    let word: u64 = read_user(stack).unwrap_or(0);
    let poll = Poll { number, stack, word };
    match TOKIO_POLLS.get_ptr_mut(&task.thread) {
        // SAFETY: only this thread uses its entry.
        Some(entry) => unsafe { *entry = poll },
        None => {
            let _ = TOKIO_POLLS.insert(&task.thread, &poll, 0);
        }
    }
    0
}

/// A new task (the second argument) is handed to a scheduler.
#[uprobe]
pub(crate) fn tokio_spawn(ctx: ProbeContext) -> u32 {
    let registers = registers(&ctx);
    let Some((task, parent)) = acting(registers) else { return 0 };
    if let Some(child) = number(argument(registers, 1)) {
        submit(kind::TASK_SPAWN, task, parent, child);
    }
    0
}

/// A task is woken; the first argument is its header. Each pair of tasks is reported once.
#[uprobe]
pub(crate) fn tokio_wake(ctx: ProbeContext) -> u32 {
    let registers = registers(&ctx);
    let Some((task, from)) = acting(registers) else { return 0 };
    let Some(to) = number(argument(registers, 0)) else { return 0 };
    let wake = Wake { pid: task.pid.into(), from, to };
    if from != to && TOKIO_WAKES.get_ptr(&wake).is_none() {
        let _ = TOKIO_WAKES.insert(&wake, &0, 0);
        submit(kind::TASK_WAKE, task, from, to);
    }
    0
}

/// `tokio::sync::task::AtomicWaker::wake`, which ends each send to a channel.
#[uprobe]
pub(crate) fn tokio_send(ctx: ProbeContext) -> u32 {
    let registers = registers(&ctx);
    if let Some((task, number)) = acting(registers) {
        submit(kind::TASK_SEND, task, number, argument(registers, 0));
    }
    0
}

/// `tokio::sync::task::AtomicWaker::register_by_ref`: a task found a channel empty. Reported only if a
/// different task last waited on this channel.
#[uprobe]
pub(crate) fn tokio_wait(ctx: ProbeContext) -> u32 {
    let registers = registers(&ctx);
    let Some((task, number)) = acting(registers) else { return 0 };
    let address = argument(registers, 0);
    let place = Place { pid: task.pid.into(), address };
    // SAFETY: the value is copied immediately.
    if unsafe { TOKIO_WAITS.get(&place) }.copied() != Some(number) {
        let _ = TOKIO_WAITS.insert(&place, &number, 0);
        submit(kind::TASK_WAIT, task, number, address);
    }
    0
}

#[inline(always)]
fn submit(kind: u8, task: Task, number: u64, other: u64) {
    record::submit_short(|header| {
        header.kind = kind;
        header.coroutine = number;
        header.socket = other;
        header.pid = task.pid;
        header.thread = task.thread;
    });
}
