//! Decides how many bytes of a transfer to copy, and builds its records. Each record is assembled in per-CPU
//! scratch memory and then copied to the ring buffer at its actual length. A long transfer is split into
//! several records, as if the process had made several calls, which keeps the scratch memory small.
//!
//! Intermediate results are written to this memory and read back to help the verifier. It tracks register
//! contents, and when many paths differ in them, older kernels explore so many states that they give up. A
//! value read from a map is unconstrained, so the paths converge again after reading it back. For the same
//! reason, each program run emits only a few records and tail-calls the next ([`NEXT`]) while data remains.

use core::ptr::write_volatile;
use core::slice;

use aya_ebpf::EbpfContext;
use aya_ebpf::helpers::generated::bpf_probe_read_user;
use aya_ebpf::macros::{btf_tracepoint, map, raw_tracepoint};
use aya_ebpf::maps::{PerCpuArray, ProgramArray};
use aya_ebpf::programs::{BtfTracePointContext, RawTracePointContext};
use bpf_abi::{
    BRIEF_MAX, HEAD, Header, PART, Record, TAIL, constant, counter, flag, kind, skips, source, verdict,
};

use crate::call::{self, Buffers};
use crate::kernel::{self, Probed, Typed, masked, read_user, recall};
use crate::maps::{BRIEF, EVENTS, constant, count};
use crate::record::{self, Task};
use crate::socket::{self, AF_INET, Socket};
use crate::transfer::Transfer;
use crate::{go, tokio, turn};

/// Maximum number of records per program run. A call gets up to 33 runs, enough for [`bpf_abi::CALL_MAX`]
/// bytes and for 1,024 buffers, the most that a call can have.
const RECORDS_MAX: u32 = 4;
/// Maximum number of `iovec`s copied into one record. Headers and bodies are often in separate buffers, and
/// programs that batch writes for many requests, such as HTTP/2 libraries, use several short ones per
/// request.
const VECTORS_MAX: u64 = 16;
const MASK: u64 = PART as u64 - 1;
/// The verifier assumes that a payload offset and a length can each be as large as the mask.
const CAPACITY: usize = 2 * PART;

#[repr(C)]
struct Memory {
    /// Whether a program is using the memory. Programs do not currently preempt each other; this prevents
    /// corruption if that changes.
    is_used: u64,
    transfer: Transfer,
    /// Address and count of the messages if the call has several, otherwise 0 and 1.
    messages: u64,
    count: u32,
    /// Index of the next message.
    next: u32,
    sk: *const u8,
    is_tcp: bool,
    is_half_closed: bool,
    is_connected: bool,
    /// Socket flags.
    flags: u8,
    /// The unreported remainder of the current message: its length, how much of it to copy, the TCP sequence
    /// number of its first byte, and the buffers that hold it. Part of the first buffer may already be
    /// reported.
    left: u32,
    wanted: u64,
    /// Number of trailing bytes to copy after the wanted ones.
    tail: u32,
    sequence: u32,
    buffers: Buffers,
    passed: u64,
    /// Number of payload bytes in the current record.
    copied: u64,
    record: Record<CAPACITY>,
}

// SAFETY: each CPU has its own instance.
unsafe impl Sync for Memory {}

#[map]
static DRAFTS: PerCpuArray<Memory> = PerCpuArray::with_max_entries(1, 0);

/// The tail-call target that continues a transfer: [`resume`] or [`resume_raw`], set by the agent.
#[map]
static NEXT: ProgramArray = ProgramArray::with_max_entries(1, 0);

/// A record under construction.
struct Draft(*mut Memory);

/// `struct iovec`.
#[derive(Clone, Copy)]
#[repr(C)]
struct Vector {
    base: u64,
    length: u64,
}

/// `struct sockaddr_in` and `sockaddr_in6`.
#[derive(Clone, Copy)]
#[repr(C)]
struct Address {
    family: u16,
    port: u16,
    /// The address for IPv4, the flow label for IPv6.
    first: u32,
}

#[btf_tracepoint(function = "sock_send_length")]
pub(crate) fn resume(ctx: BtfTracePointContext) -> i32 {
    Draft::resume::<Typed>(&ctx);
    0
}

#[raw_tracepoint(tracepoint = "sys_exit")]
pub(crate) fn resume_raw(ctx: RawTracePointContext) -> i32 {
    Draft::resume::<Probed>(&ctx);
    0
}

impl Transfer {
    /// Reports one message.
    #[inline(always)]
    pub(crate) fn submit(self, ctx: &BtfTracePointContext, socket: &Socket, task: Task, buffers: Buffers) {
        let Some(draft) = Draft::begin(self, socket, task, buffers) else { return };
        draft.begin_message::<Typed>(socket.sk, self.length);
        draft.report_some::<Typed>(ctx);
    }

    /// Reports each message of a call: either its only one, or the array at `messages`, whose count is the
    /// transfer's length.
    #[inline(always)]
    pub(crate) fn submit_each(
        self,
        ctx: &RawTracePointContext,
        socket: &Socket,
        task: Task,
        buffers: Buffers,
        messages: u64,
    ) {
        let Some(draft) = Draft::begin(self, socket, task, buffers) else { return };
        draft.divide(messages);
        draft.report_some::<Probed>(ctx);
    }
}

impl Draft {
    /// Sets the fields that all messages of a call share.
    #[inline(always)]
    fn begin(transfer: Transfer, socket: &Socket, task: Task, buffers: Buffers) -> Option<Self> {
        let memory = DRAFTS.get_ptr_mut(0)?;
        if recall!((*memory).is_used) != 0 {
            count(counter::DROPPED, 1);
            record::record_loss(transfer.key, 0);
            return None;
        }
        // SAFETY: the memory is per-CPU, and exclusively ours while it is marked as used.
        unsafe {
            write_volatile(&raw mut (*memory).is_used, 1);
            (*memory).transfer = transfer;
            (*memory).left = 0;
            (*memory).buffers = buffers;
            (*memory).sk = socket.sk;
            (*memory).is_tcp = socket.is_tcp();
            (*memory).is_half_closed = socket.is_half_closed();
            (*memory).is_connected = socket.is_connected();
        }
        let draft = Self(memory);
        let header = draft.header();
        record::begin(header);
        header.kind = transfer.kind;
        header.socket = transfer.key;
        header.pid = task.pid;
        header.thread = task.thread;
        header.coroutine = match go::current(task.pid, transfer.registers) {
            0 => tokio::current(task.thread, transfer.registers),
            goroutine => goroutine,
        };
        socket.describe(header);
        if !transfer.is_own && buffers.buffer == 0 && buffers.vectors == 0 {
            header.flags |= flag::INDIRECT;
        }
        // SAFETY: as above.
        unsafe { (*memory).flags = header.flags };
        Some(draft)
    }

    /// Continues the transfer that the previous program started.
    #[inline(always)]
    fn resume<M: kernel::Memory>(ctx: &impl EbpfContext) {
        if let Some(memory) = DRAFTS.get_ptr_mut(0) {
            Self(memory).report_some::<M>(ctx);
        }
    }

    /// Emits a few records and leaves the rest to the next program. Only programs without kernel types report
    /// multi-message calls.
    #[inline(always)]
    fn report_some<M: kernel::Memory>(self, ctx: &impl EbpfContext) {
        for _ in 0..RECORDS_MAX {
            if recall!((*self.0).left) == 0 && (M::IS_TYPED || !self.next_message()) {
                break;
            }
            if recall!((*self.0).left) != 0 {
                self.report();
            }
        }
        let messages =
            if M::IS_TYPED { 0 } else { recall!((*self.0).count).wrapping_sub(recall!((*self.0).next)) };
        let is_amid_message = recall!((*self.0).left) != 0;
        if messages != 0 || is_amid_message {
            // SAFETY: the next program takes over the memory. This returns only if the tail call limit is
            // reached.
            unsafe { NEXT.tail_call(ctx, 0) };
            count(counter::UNSEEN, u64::from(messages) + u64::from(is_amid_message));
        }
        self.end();
    }

    #[inline(always)]
    fn end(self) {
        // SAFETY: this is the last access to the memory.
        unsafe { write_volatile(&raw mut (*self.0).is_used, 0) };
    }

    #[inline(always)]
    #[expect(clippy::mut_from_ref, reason = "the memory is per-CPU")]
    fn header(&self) -> &mut Header {
        // SAFETY: nothing else accesses the memory.
        unsafe { &mut (*self.0).record.header }
    }

    #[inline(always)]
    fn divide(&self, messages: u64) {
        // SAFETY: the memory is per-CPU.
        unsafe {
            (*self.0).messages = messages;
            (*self.0).count = if messages == 0 { 1 } else { (*self.0).transfer.length };
            (*self.0).next = 0;
        }
    }

    /// Advances to the next message. Returns false if there is none.
    #[inline(always)]
    fn next_message(&self) -> bool {
        let at = recall!((*self.0).next);
        if at >= recall!((*self.0).count) {
            return false;
        }
        // SAFETY: the memory is per-CPU.
        unsafe { write_volatile(&raw mut (*self.0).next, at + 1) };
        let messages = recall!((*self.0).messages);
        let length = if messages == 0 {
            recall!((*self.0).transfer.length)
        } else {
            let message = messages.wrapping_add(u64::from(at) * call::MESSAGES_STRIDE);
            // SAFETY: as above.
            unsafe { (*self.0).buffers = call::message(message) };
            read_user::<u32>(message.wrapping_add(call::MESSAGE_LENGTH)).unwrap_or(0)
        };
        self.begin_message::<Probed>(recall!((*self.0).sk), length);
        true
    }

    /// Sets the fields that a message's records share, and decides how much of it to copy.
    #[inline(always)]
    fn begin_message<M: kernel::Memory>(&self, sk: *const u8, length: u32) {
        let header = self.header();
        header.length = length;
        header.tcp_seq = self.sequence::<M>(sk);
        header.flags = recall!((*self.0).flags);
        self.address();
        let has_buffers = recall!((*self.0).buffers.buffer) != 0 || recall!((*self.0).buffers.vectors) != 0;
        let is_head_only = recall!((*self.0).transfer.policy.verdict) == verdict::NO_PAYLOAD;
        let is_wanted = !is_head_only && !self.is_skipped();
        if is_wanted && !has_buffers {
            count(counter::UNSEEN, 1);
        }
        let [wanted, tail] = match has_buffers {
            true if is_wanted => self.ends(length),
            true if is_head_only => [length.min(HEAD as u32), 0],
            _ => [0; 2],
        };
        let sequence = recall!(header.tcp_seq);
        // SAFETY: the memory is per-CPU.
        unsafe {
            write_volatile(&raw mut (*self.0).left, length);
            write_volatile(&raw mut (*self.0).wanted, wanted.into());
            write_volatile(&raw mut (*self.0).tail, tail);
            write_volatile(&raw mut (*self.0).sequence, sequence);
            write_volatile(&raw mut (*self.0).passed, 0);
        }
        if !has_buffers {
            self.header().flags |= flag::NO_PAYLOAD;
        }
    }

    /// How many leading and trailing bytes of the message to copy.
    #[inline(always)]
    fn ends(&self, length: u32) -> [u32; 2] {
        let header = self.header();
        if recall!(header.protocol) == socket::IPPROTO_UDP as u8 {
            return [length.min(constant(constant::PAYLOAD_MAX)).min(MASK as u32), 0];
        }
        let Transfer { key, kind, .. } = recall!((*self.0).transfer);
        let port = if kind == kind::SEND { recall!(header.local_port) } else { recall!(header.remote_port) };
        ends(key, kind, length, source::port(port))
    }

    /// Writes the message's next record to the ring buffer.
    #[inline(always)]
    fn report(&self) {
        let wanted = recall!((*self.0).wanted);
        let vectors = recall!((*self.0).buffers.count);
        // SAFETY: the memory is per-CPU.
        unsafe { write_volatile(&raw mut (*self.0).copied, 0) };
        if wanted != 0 {
            self.copy();
        }
        let copied = within(recall!((*self.0).copied));
        if copied == 0 && vectors.wrapping_sub(recall!((*self.0).buffers.count)) == VECTORS_MAX {
            // The tail is in a later buffer.
            return;
        }
        let left = recall!((*self.0).left);
        let tail = recall!((*self.0).tail);
        // The last record also covers the uncopied bytes, up to the tail.
        let is_last = copied == 0 || copied >= wanted;
        let length = if is_last { left.wrapping_sub(tail) } else { copied as u32 };
        let sequence = recall!((*self.0).sequence);
        let header = self.header();
        header.length = length;
        header.tcp_seq = sequence;
        header.captured = copied as u32;
        if wanted != 0 && copied == 0 {
            header.flags |= flag::NO_PAYLOAD;
            count(counter::UNSEEN, 1);
        }
        // SAFETY: as above.
        unsafe {
            write_volatile(&raw mut (*self.0).left, left.wrapping_sub(length));
            write_volatile(&raw mut (*self.0).wanted, wanted.wrapping_sub(copied));
            write_volatile(&raw mut (*self.0).sequence, sequence.wrapping_add(length));
            if is_last && tail != 0 {
                write_volatile(&raw mut (*self.0).wanted, tail.into());
                write_volatile(&raw mut (*self.0).tail, 0);
                self.pass(recall!((*self.0).passed).wrapping_add(length.into()).wrapping_sub(copied));
            }
        }
        let bytes = copied as usize + size_of::<Header>();
        // SAFETY: the copied bytes lie within the payload.
        let record = unsafe { slice::from_raw_parts((&raw const (*self.0).record).cast::<u8>(), bytes) };
        if EVENTS.output::<[u8]>(record, record::wakeup(0)).is_err() {
            count(counter::DROPPED, 1);
            record::record_loss(recall!((*self.0).transfer.key), 0);
        }
    }

    #[inline(always)]
    fn sequence<M: kernel::Memory>(&self, sk: *const u8) -> u32 {
        if !recall!((*self.0).is_tcp) {
            return 0;
        }
        if recall!((*self.0).transfer.begun.is_known) {
            return recall!((*self.0).transfer.begun.sequence);
        }
        let (kind, length) = (recall!((*self.0).transfer.kind), recall!(self.header().length));
        socket::sequence::<M>(sk, kind, length, recall!((*self.0).is_half_closed))
    }

    /// Whether the whole transfer precedes the next byte that the agent needs, as with the rest of a long
    /// body.
    #[inline(always)]
    fn is_skipped(&self) -> bool {
        let reported = recall!((*self.0).transfer.policy.skips);
        if reported == 0 || !recall!((*self.0).is_tcp) {
            return false;
        }
        let (which, until) = if recall!((*self.0).transfer.kind) == kind::SEND {
            (skips::SENT, recall!((*self.0).transfer.policy.sent_until))
        } else {
            (skips::RECEIVED, recall!((*self.0).transfer.policy.received_until))
        };
        let header = self.header();
        let end = recall!(header.tcp_seq).wrapping_add(recall!(header.length));
        reported & which != 0 && until.wrapping_sub(end) as i32 >= 0
    }

    /// For a datagram on an unconnected socket, reads the peer address from the call's arguments.
    #[inline(always)]
    fn address(&self) {
        if recall!((*self.0).is_connected) {
            return;
        }
        let header = self.header();
        header.remote_port = 0;
        socket::put(&mut header.remote, [0; 2]);
        let name = recall!((*self.0).buffers.name);
        if !recall!((*self.0).transfer.has_name) || name == 0 || !other_end(header, name) {
            header.flags |= flag::NO_REMOTE;
        }
    }

    /// Copies as many of the next bytes as fit in a record.
    #[inline(always)]
    fn copy(&self) {
        let wanted = recall!((*self.0).wanted).min(MASK);
        let buffer = recall!((*self.0).buffers.buffer);
        if buffer != 0 {
            let passed = recall!((*self.0).passed);
            if self.copy_part(0, Vector { base: buffer.wrapping_add(passed), length: wanted }) {
                self.pass(passed + wanted);
            }
            return;
        }
        for _ in 0..VECTORS_MAX {
            let (copied, count) = (recall!((*self.0).copied), recall!((*self.0).buffers.count));
            if count == 0 || copied >= wanted {
                break;
            }
            let vectors = recall!((*self.0).buffers.vectors);
            let Some(Vector { base, length }) = read_user::<Vector>(vectors) else { break };
            let passed = recall!((*self.0).passed);
            let (left, capacity) = (length.saturating_sub(passed), wanted - copied);
            if !self.copy_part(copied, Vector { base: base.wrapping_add(passed), length: left.min(capacity) })
            {
                break;
            }
            if left > capacity {
                self.pass(passed + capacity);
                break;
            }
            self.pass(passed.saturating_sub(length));
            // SAFETY: the memory is per-CPU.
            unsafe {
                write_volatile(
                    &raw mut (*self.0).buffers.vectors,
                    vectors.wrapping_add(size_of::<Vector>() as u64),
                );
                write_volatile(&raw mut (*self.0).buffers.count, count - 1);
            }
        }
    }

    /// Records how many bytes of the remaining buffers have been copied, or are left out.
    #[inline(always)]
    fn pass(&self, bytes: u64) {
        // SAFETY: the memory is per-CPU.
        unsafe { write_volatile(&raw mut (*self.0).passed, bytes) };
    }

    #[inline(always)]
    fn copy_part(&self, copied: u64, part: Vector) -> bool {
        let (at, length) = (within(copied), within(part.length));
        // SAFETY: offset and length are masked, and the buffer is large enough for their sum.
        unsafe {
            let payload = (&raw mut (*self.0).record.payload).cast::<u8>().add(at as usize);
            if bpf_probe_read_user(payload.cast(), length as u32, part.base as *const _) != 0 {
                return false;
            }
            write_volatile(&raw mut (*self.0).copied, at + length);
        }
        true
    }
}

/// How many leading and trailing bytes of a transfer to copy. `socket` is the key for [`turn::is_over`]. For
/// `source`, see [`source`].
#[inline(always)]
pub(crate) fn ends(socket: u64, kind: u8, length: u32, source: u64) -> [u32; 2] {
    let payload_max = length.min(constant(constant::PAYLOAD_MAX));
    if turn::is_over(socket, kind, length) {
        return [0, TAIL];
    }
    // Short transfers need no map lookup.
    if length <= BRIEF_MAX {
        return [payload_max, 0];
    }
    // SAFETY: only the presence of the entry is checked.
    if unsafe { BRIEF.get(&source) }.is_some() {
        // The tail shows whether a chunked body has ended or broken off.
        return [payload_max.min(BRIEF_MAX), TAIL.min(length - BRIEF_MAX)];
    }
    if record::is_filling() {
        count(counter::SHORTENED, 1);
        return [payload_max.min(BRIEF_MAX - TAIL), TAIL];
    }
    [payload_max, 0]
}

#[inline(always)]
fn within(value: u64) -> u64 {
    masked!(value, MASK)
}

#[inline(always)]
fn other_end(header: &mut Header, name: u64) -> bool {
    let Some(Address { family, port, first }) = read_user::<Address>(name) else { return false };
    if family == AF_INET {
        socket::put(&mut header.remote, socket::short(first));
    } else if let Some(address) = read_user::<[u64; 2]>(name.wrapping_add(8)) {
        socket::put(&mut header.remote, address);
    } else {
        return false;
    }
    header.remote_port = u16::from_be(port);
    true
}
