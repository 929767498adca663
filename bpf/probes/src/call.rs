//! Reads the number and the buffers of the current task's system call.

use aya_ebpf::helpers::generated::{bpf_get_current_task_btf, bpf_task_pt_regs};
use bpf_abi::constant;

use crate::kernel::{Memory, Probed, read_user};
use crate::maps::{MESSAGES, constant};

/// The user-space buffers of a transfer.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Buffers {
    /// The buffer, if the call has only one.
    pub(crate) buffer: u64,
    /// Address and length of an `iovec` array.
    pub(crate) vectors: u64,
    pub(crate) count: u64,
    /// Pointer to a datagram's peer address, or 0.
    pub(crate) name: u64,
}

impl Buffers {
    /// For calls without buffers. All fields are set, because with an `Option` the compiler would copy
    /// uninitialized bytes, which the verifier rejects.
    pub(crate) const NONE: Self = Self { buffer: 0, vectors: 0, count: 0, name: 0 };
}

/// The leading fields of the user-space `struct msghdr`.
#[derive(Clone, Copy)]
#[repr(C)]
struct Message {
    name: u64,
    name_length: u64,
    vectors: u64,
    count: u64,
}

/// Size of `struct mmsghdr`.
pub(crate) const MESSAGES_STRIDE: u64 = 64;
/// Offset of `msg_len` in `struct mmsghdr`.
pub(crate) const MESSAGE_LENGTH: u64 = 56;

/// The current task's registers at system call entry.
#[inline(always)]
pub(crate) fn current_registers() -> *const u8 {
    // SAFETY: the current task has registers.
    unsafe { bpf_task_pt_regs(bpf_get_current_task_btf()) as *const u8 }
}

#[inline(always)]
pub(crate) fn number<M: Memory>(registers: *const u8) -> u32 {
    M::read::<u64>(registers, constant(constant::CALL_NUMBER)).map_or(u32::MAX, |number| number as u32)
}

#[inline(always)]
pub(crate) fn argument<M: Memory>(registers: *const u8, index: usize) -> u64 {
    M::read(registers, constant(constant::CALL_ARGUMENTS + index)).unwrap_or(0)
}

/// The buffers of a call, or the address of its messages if it has several.
#[inline(always)]
pub(crate) fn parts(registers: *const u8, number: u32) -> (Buffers, u64) {
    if is_multi_message(number) {
        (Buffers::NONE, argument::<Probed>(registers, 1))
    } else {
        (buffers::<Probed>(registers, number), 0)
    }
}

/// Whether a call transfers several messages.
#[inline(always)]
pub(crate) fn is_multi_message(number: u32) -> bool {
    number == constant(constant::NR_SENDMMSG) || number == constant(constant::NR_RECVMMSG)
}

/// The buffers of the current call's next message. Advances the message index if the call has several.
#[inline(always)]
pub(crate) fn next_buffers<M: Memory>(registers: *const u8, number: u32, thread: u32) -> Buffers {
    if !is_multi_message(number) {
        return buffers::<M>(registers, number);
    }
    let at = next_message(thread, argument::<M>(registers, 2));
    message(argument::<M>(registers, 1).wrapping_add(u64::from(at) * MESSAGES_STRIDE))
}

/// The buffers of a single-message call. Empty for calls that have none (sendfile, io_uring).
#[inline(always)]
pub(crate) fn buffers<M: Memory>(registers: *const u8, number: u32) -> Buffers {
    let is = |index: usize| number == constant(index);
    let second = argument::<M>(registers, 1);
    if is(constant::NR_READ) || is(constant::NR_WRITE) {
        Buffers { buffer: second, ..Buffers::NONE }
    } else if is(constant::NR_SENDTO) || is(constant::NR_RECVFROM) {
        Buffers { buffer: second, name: argument::<M>(registers, 4), ..Buffers::NONE }
    } else if is(constant::NR_READV) || is(constant::NR_WRITEV) {
        Buffers { vectors: second, count: argument::<M>(registers, 2), ..Buffers::NONE }
    } else if is(constant::NR_SENDMSG) || is(constant::NR_RECVMSG) {
        message(second)
    } else {
        Buffers::NONE
    }
}

/// The buffers of a `msghdr`.
#[inline(always)]
pub(crate) fn message(at: u64) -> Buffers {
    match read_user::<Message>(at) {
        Some(Message { name, vectors, count, .. }) => Buffers { buffer: 0, vectors, count, name },
        None => Buffers::NONE,
    }
}

/// Index of the current message within its call. Messages are processed in order.
#[inline(always)]
pub(crate) fn next_message(thread: u32, count: u64) -> u32 {
    let Some(next) = MESSAGES.get_ptr_mut(&thread) else {
        // Only multi-message calls create an entry, so without one this is the first message.
        if count > 1 {
            let _ = MESSAGES.insert(&thread, &1, 0);
        }
        return 0;
    };
    // SAFETY: only this thread uses its entry.
    unsafe {
        let at = if u64::from(*next) < count { *next } else { 0 };
        *next = if u64::from(at) + 1 < count { at + 1 } else { 0 };
        at
    }
}

/// Resets the message index after a failed call, so that the next call starts at its first message.
#[inline(always)]
pub(crate) fn reset_messages(thread: u32) {
    if let Some(next) = MESSAGES.get_ptr_mut(&thread) {
        // SAFETY: only this thread uses its entry.
        unsafe { *next = 0 };
    }
}
