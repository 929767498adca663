//! Finds the buffers of io_uring transfers. The kernel may transfer the data long after submission and on
//! another thread, so operations are looked up by socket.

use aya_ebpf::macros::{btf_tracepoint, map};
use aya_ebpf::maps::LruHashMap;
use aya_ebpf::programs::BtfTracePointContext;
use bpf_abi::{constant, kind};

use crate::call::{self, Buffers};
use crate::descriptor;
use crate::kernel::read;
use crate::maps::constant;

/// Opcodes (`IORING_OP_...`).
const SENDMSG: u8 = 9;
const RECVMSG: u8 = 10;
const READ: u8 = 22;
const WRITE: u8 = 23;
const SEND: u8 = 26;
const RECV: u8 = 27;

/// The operation most recently submitted for a socket.
#[derive(Clone, Copy)]
#[repr(C)]
struct Operation {
    /// Address of the kernel's `struct io_kiocb`.
    request: u64,
    /// 1 once the operation has transferred data. Some operations continue after that.
    is_used: u64,
}

/// Keyed by socket and direction.
#[map]
static OPERATIONS: LruHashMap<[u64; 2], Operation> = LruHashMap::with_max_entries(16_384, 0);

#[btf_tracepoint(function = "io_uring_submit_req")]
pub(crate) fn uring_submits(ctx: BtfTracePointContext) -> i32 {
    let request: *const u8 = ctx.arg(0);
    let Some(kind) = read::<u8>(request, constant(constant::URING_OPERATION)).and_then(kind_of) else {
        return 0;
    };
    let descriptor = read::<u32>(request, constant(constant::URING_DESCRIPTOR)).unwrap_or(u32::MAX);
    // Registered files have no descriptor, so they are not found.
    let Some(sk) = descriptor::socket(descriptor) else { return 0 };
    let place = [sk as u64, kind.into()];
    // SAFETY: the value is copied immediately.
    let known = unsafe { OPERATIONS.get(&place) }.copied();
    // With two operations in flight, there is no way to know which transfers first.
    let is_alone = known.is_none_or(|known| {
        known.is_used != 0 || known.request != 0 && !is_at(known.request as *const u8, sk)
    });
    let request = if is_alone { request as u64 } else { 0 };
    let _ = OPERATIONS.insert(&place, &Operation { request, is_used: 0 }, 0);
    0
}

/// Whether an operation sends or receives.
#[inline(always)]
fn kind_of(operation: u8) -> Option<u8> {
    match operation {
        SENDMSG | SEND | WRITE => Some(kind::SEND),
        RECVMSG | RECV | READ => Some(kind::RECEIVE),
        _ => None,
    }
}

/// Whether an operation targets this socket.
#[inline(always)]
fn is_at(request: *const u8, sk: *const u8) -> bool {
    let socket: Option<*const u8> = read(sk, constant(constant::SOCK_SOCKET));
    let file = socket.and_then(|socket| read::<u64>(socket, constant(constant::SOCKET_FILE)));
    file.is_some() && read::<u64>(request, constant(constant::URING_FILE)) == file
}

/// The buffers of a transfer outside a system call. Empty if its operation is unknown.
#[inline(always)]
pub(crate) fn buffers(sk: *const u8, kind: u8) -> Buffers {
    let Some(operation) = OPERATIONS.get_ptr_mut(&[sk as u64, kind.into()]) else { return Buffers::NONE };
    // SAFETY: plain integers.
    let request = unsafe {
        (*operation).is_used = 1;
        (*operation).request as *const u8
    };
    let Some(operation) = read::<u8>(request, constant(constant::URING_OPERATION)) else {
        return Buffers::NONE;
    };
    // The memory may have been reused for another operation.
    if kind_of(operation) != Some(kind) || !is_at(request, sk) {
        return Buffers::NONE;
    }
    let is_file = matches!(operation, READ | WRITE);
    let place = if is_file { constant::URING_FILE_BUFFER } else { constant::URING_BUFFER };
    let buffer = read::<u64>(request, constant(place)).unwrap_or(0);
    if matches!(operation, SENDMSG | RECVMSG) {
        return call::message(buffer);
    }
    Buffers { buffer, ..Buffers::NONE }
}
