//! Observes Go programs: which goroutine is running, which one spawned which, and the plaintext that passes
//! through `crypto/tls`.
//!
//! Goroutines migrate between threads, so calls in progress are keyed by goroutine ID. Function exits are
//! probed at the return instructions, because Go moves stacks and a patched return address would not survive
//! that. Arguments and results are passed in registers, as they have been since Go 1.17.

use aya_ebpf::EbpfContext as _;
use aya_ebpf::helpers::generated::{bpf_get_attach_cookie, bpf_ktime_get_ns, bpf_probe_read_user};
use aya_ebpf::macros::uprobe;
use aya_ebpf::programs::ProbeContext;
use bpf_abi::{FIELD_NAME, FIELD_VALUE, FIELDS_MAX, FieldText, Fields, go_offset, go_register, kind};

use crate::kernel::{masked, read, read_user, registers};
use crate::maps::{GO_CALLS, GO_PROCESSES, GO_REPORTED, go_register};
use crate::record::{self, Task};
use crate::tls::Call;

/// A goroutine of a process.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Goroutine {
    pid: u64,
    number: u64,
}

/// ID of the goroutine running on a thread, from its registers at system call entry or at a probe. 0 if the
/// thread is not running Go.
#[inline(always)]
pub(crate) fn current(pid: u32, registers: *const u8) -> u64 {
    // SAFETY: the value is copied immediately.
    let Some(offsets) = unsafe { GO_PROCESSES.get(&pid) }.copied() else { return 0 };
    number(offsets, argument(registers, go_register::GOROUTINE)).unwrap_or(0)
}

#[inline(always)]
fn offset(offsets: u64, shift: u32) -> u64 {
    offsets >> shift & 0xffff
}

/// Returns the goroutine ID after checking that the register really points to a goroutine, since C code in a
/// Go program may use it for something else.
#[inline(always)]
fn number(offsets: u64, goroutine: u64) -> Option<u64> {
    let thread: u64 = read_user(goroutine.wrapping_add(offset(offsets, go_offset::THREAD)))?;
    let current: u64 = read_user(thread.wrapping_add(offset(offsets, go_offset::CURRENT)))?;
    // The runtime itself uses the thread's scheduling goroutine, on behalf of the current one.
    if current != goroutine && read_user::<u64>(thread)? != goroutine {
        return None;
    }
    goid(offsets, current)
}

#[inline(always)]
fn goid(offsets: u64, goroutine: u64) -> Option<u64> {
    read_user(goroutine.wrapping_add(offset(offsets, go_offset::GOID)))
}

#[inline(always)]
fn argument(registers: *const u8, index: usize) -> u64 {
    read(registers, go_register(index)).unwrap_or(0)
}

/// The current task and its goroutine, if there is one.
#[inline(always)]
fn acting(registers: *const u8) -> Option<(Task, u64)> {
    let task = Task::of_interest()?;
    let number = current(task.pid, registers);
    (number != 0).then_some((task, number))
}

#[uprobe]
pub(crate) fn go_tls_enter(ctx: ProbeContext) -> u32 {
    let registers = registers(&ctx);
    if let Some((task, number)) = acting(registers) {
        enter(registers, task, number);
    }
    0
}

/// The start of the call is reported too, because another goroutine may read the response before the call
/// returns.
#[uprobe]
pub(crate) fn go_tls_enter_write(ctx: ProbeContext) -> u32 {
    let registers = registers(&ctx);
    if let Some((task, number)) = acting(registers) {
        enter(registers, task, number);
        submit(kind::TLS_SENDING, task, number, argument(registers, 0), 0);
    }
    0
}

#[inline(always)]
fn enter(registers: *const u8, task: Task, number: u64) {
    let call = Call {
        session: argument(registers, 0),
        buffer: argument(registers, 1),
        result: 0,
        // SAFETY: no arguments.
        entered_ns: unsafe { bpf_ktime_get_ns() },
    };
    let _ = GO_CALLS.insert(&Goroutine { pid: task.pid.into(), number }, &call, 0);
}

#[uprobe]
pub(crate) fn go_tls_read(ctx: ProbeContext) -> u32 {
    leave(registers(&ctx), kind::TLS_RECEIVE);
    0
}

#[uprobe]
pub(crate) fn go_tls_write(ctx: ProbeContext) -> u32 {
    leave(registers(&ctx), kind::TLS_SEND);
    0
}

#[inline(always)]
fn leave(registers: *const u8, kind: u8) {
    let Some((task, number)) = acting(registers) else { return };
    let goroutine = Goroutine { pid: task.pid.into(), number };
    let Some(entry) = GO_CALLS.get_ptr_mut(&goroutine) else { return };
    // SAFETY: only this goroutine uses its entry. The session is cleared so that a return without an entry is
    // ignored.
    let call = unsafe {
        let call = *entry;
        (*entry).session = 0;
        call
    };
    let length = argument(registers, 0) as i64;
    if call.session != 0 && length > 0 {
        call.submit(kind, length.min(i64::from(i32::MAX)) as u32, task, number);
    }
}

/// Registers the offsets of a process. Every Go program spawns goroutines first, so the process is recognized
/// from the first one on.
#[inline(always)]
fn learn(ctx: &ProbeContext) {
    if go_register(go_register::COOKIES) == 0 {
        return;
    }
    let pid = Task::current().pid;
    // SAFETY: no reference to the value is kept.
    if unsafe { GO_PROCESSES.get(&pid) }.is_none() {
        // SAFETY: the context is the one that this program was called with.
        let offsets = unsafe { bpf_get_attach_cookie(ctx.as_ptr()) };
        let _ = GO_PROCESSES.insert(&pid, &offsets, 0);
    }
}

/// Return of `runtime.newproc1`, whose result is the new goroutine.
#[uprobe]
pub(crate) fn go_spawn(ctx: ProbeContext) -> u32 {
    let registers = registers(&ctx);
    learn(&ctx);
    let Some((task, parent)) = acting(registers) else { return 0 };
    // SAFETY: the value is copied immediately.
    let Some(offsets) = unsafe { GO_PROCESSES.get(&task.pid) }.copied() else { return 0 };
    if let Some(child) = goid(offsets, argument(registers, 0)) {
        submit(kind::SPAWN, task, parent, child, 0);
    }
    0
}

/// Work is handed off at the address in the first register.
#[uprobe]
pub(crate) fn go_hand_over(ctx: ProbeContext) -> u32 {
    let registers = registers(&ctx);
    if let Some((task, number)) = acting(registers) {
        submit(kind::HAND_OVER, task, number, argument(registers, 0), 0);
    }
    0
}

/// Work is picked up from the address in the first register.
#[uprobe]
pub(crate) fn go_take_over(ctx: ProbeContext) -> u32 {
    let registers = registers(&ctx);
    if let Some((task, number)) = acting(registers) {
        submit(kind::TAKE_OVER, task, number, argument(registers, 0), 0);
    }
    0
}

/// A stream's handler starts. Its work is picked up from the address in the second register, the response
/// object created for the stream.
#[uprobe]
pub(crate) fn go_handler_begin(ctx: ProbeContext) -> u32 {
    let registers = registers(&ctx);
    if let Some((task, number)) = acting(registers) {
        submit(kind::TAKE_OVER, task, number, argument(registers, 1), 0);
    }
    0
}

/// Offsets in the HTTP/2 frame struct of Go's libraries, and the type of HEADERS frames.
const FRAME_KIND: u64 = 1;
const FRAME_STREAM: u64 = 8;
const FRAME_HEADERS: u8 = 1;

/// A HEADERS frame (the second argument) was read. Its stream's work is handed off at the frame's address.
#[uprobe]
pub(crate) fn go_stream_begin(ctx: ProbeContext) -> u32 {
    let registers = registers(&ctx);
    let Some((task, number)) = acting(registers) else { return 0 };
    let frame = argument(registers, 1);
    if let Some(stream) = read_user::<u32>(frame.wrapping_add(FRAME_STREAM)) {
        submit(kind::HAND_OVER, task, number, frame, stream);
        begin_reporting(Goroutine { pid: task.pid.into(), number }, stream);
    }
    0
}

/// A HEADERS frame was decoded. The result is its address, preceded by its type since Go 1.27.
#[uprobe]
pub(crate) fn go_stream_fields(ctx: ProbeContext) -> u32 {
    let registers = registers(&ctx);
    let Some((task, number)) = acting(registers) else { return 0 };
    if let Some((stream, fields)) =
        decoded(argument(registers, 0)).or_else(|| decoded(argument(registers, 1)))
    {
        report(kind::FIELDS_READ, task, number, stream, fields);
    }
    0
}

/// Reads a decoded frame, which holds a pointer to the raw frame followed by the fields.
#[inline(always)]
fn decoded(at: u64) -> Option<(u32, Slice)> {
    let [frame, fields, count] = read_user::<[u64; 3]>(at)?;
    let kind = read_user::<u8>(frame.wrapping_add(FRAME_KIND))?;
    let stream = read_user::<u32>(frame.wrapping_add(FRAME_STREAM))?;
    (kind == FRAME_HEADERS).then_some((stream, Slice { at: fields, count }))
}

/// The work of a HEADERS frame is picked up. The second argument starts with the frame's address.
#[uprobe]
pub(crate) fn go_stream_take(ctx: ProbeContext) -> u32 {
    let registers = registers(&ctx);
    let Some((task, number)) = acting(registers) else { return 0 };
    if let Some(frame) = read_user::<u64>(argument(registers, 1)) {
        submit(kind::TAKE_OVER, task, number, frame, 0);
    }
    0
}

/// A stream's headers are being written, possibly by a different goroutine from the one that created them.
/// Arguments: the stream ID (second), the headers (fourth) and their count (fifth).
#[uprobe]
pub(crate) fn go_stream_write(ctx: ProbeContext) -> u32 {
    let registers = registers(&ctx);
    let Some((task, number)) = acting(registers) else { return 0 };
    let [stream, at, count] = [1, 3, 4].map(|index| argument(registers, index));
    submit(kind::TAKE_OVER, task, number, at, stream as u32);
    begin_reporting(Goroutine { pid: task.pid.into(), number }, stream as u32);
    report(kind::FIELDS_WRITTEN, task, number, stream as u32, Slice { at, count });
    0
}

/// A slice of `hpack.HeaderField`.
#[derive(Clone, Copy)]
struct Slice {
    at: u64,
    count: u64,
}

/// Address and length of the name and the value in a `hpack.HeaderField`.
type FieldOffsets = [u64; 4];
const FIELD_SIZE: u64 = 40;
/// ID of the first stream that a client opens on a connection.
const STREAM_FIRST: u32 = 1;
/// Header blocks are reported only for connections that predate the probes, and only this many. By then, the
/// old HPACK table entries have been used or evicted.
const BLOCKS_MAX: u32 = 1_024;

/// Suppresses header reports for connections that were observed from their first stream.
#[inline(always)]
fn begin_reporting(goroutine: Goroutine, stream: u32) {
    if stream == STREAM_FIRST {
        let _ = GO_REPORTED.insert(&goroutine, &BLOCKS_MAX, 0);
    }
}

/// Reports the fields of a header block. Its bytes alone cannot be decoded if the start of the connection was
/// missed.
#[inline(always)]
fn report(kind: u8, task: Task, number: u64, stream: u32, Slice { at, count }: Slice) {
    let goroutine = Goroutine { pid: task.pid.into(), number };
    // SAFETY: the value is copied immediately.
    let reported = unsafe { GO_REPORTED.get(&goroutine) }.copied().unwrap_or(0);
    if reported >= BLOCKS_MAX || count == 0 || count > FIELDS_MAX as u64 {
        return;
    }
    let _ = GO_REPORTED.insert(&goroutine, &(reported + 1), 0);
    let Some(mut entry) = record::reserve::<Fields>() else { return };
    let record = entry.as_mut_ptr();
    // SAFETY: the record is ours until it is submitted; `begin` writes the whole header.
    let header = unsafe { &mut (*record).header };
    record::begin(header);
    header.kind = kind;
    header.length = stream;
    header.captured = count as u32 * size_of::<FieldText>() as u32;
    header.coroutine = number;
    header.pid = task.pid;
    header.thread = task.thread;
    for index in 0..FIELDS_MAX {
        if index as u64 >= count {
            break;
        }
        let place = read_user::<FieldOffsets>(at.wrapping_add(index as u64 * FIELD_SIZE)).unwrap_or_default();
        // SAFETY: the index is within the record.
        copy_field(unsafe { &mut (*record).fields[index] }, place);
    }
    entry.submit(record::wakeup(0));
}

#[inline(always)]
fn copy_field(field: &mut FieldText, [name, name_length, value, value_length]: FieldOffsets) {
    field.name_length = name_length as u32;
    field.value_length = value_length as u32;
    const NAME_MASK: u64 = FIELD_NAME as u64 - 1;
    const VALUE_MASK: u64 = FIELD_VALUE as u64 - 1;
    let name_length = masked!(name_length.min(NAME_MASK), NAME_MASK);
    let value_length = masked!(value_length.min(VALUE_MASK), VALUE_MASK);
    // SAFETY: the masked lengths fit in the buffers.
    let results = unsafe {
        [
            bpf_probe_read_user((&raw mut field.name).cast(), name_length as u32, name as *const _),
            bpf_probe_read_user((&raw mut field.value).cast(), value_length as u32, value as *const _),
        ]
    };
    if results != [0; 2] {
        // Without a name, the field is ignored.
        field.name_length = 0;
    }
}

#[inline(always)]
fn submit(kind: u8, task: Task, number: u64, other: u64, stream: u32) {
    record::submit_short(|header| {
        header.kind = kind;
        header.length = stream;
        header.coroutine = number;
        header.socket = other;
        header.pid = task.pid;
        header.thread = task.thread;
    });
}
