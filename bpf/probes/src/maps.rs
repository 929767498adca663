//! Maps and constants that the programs share with the agent and with one another.

use aya_ebpf::macros::map;
use aya_ebpf::maps::{Array, HashMap, LruHashMap, PerCpuArray, RingBuf};
use bpf_abi::{LOST_MAX, PORT_WORDS, SocketPolicy, constant, counter, go_register};

use crate::kernel::masked;

/// Ring buffer of records for the agent. It is shared by all CPUs, so that a thread's records stay in order.
/// The agent may override its size.
#[map]
pub(crate) static EVENTS: RingBuf = RingBuf::with_byte_size(8 << 20, 0);

/// Nonzero while the agent is waiting and needs a wakeup.
#[map]
pub(crate) static WAITS: Array<u32> = Array::with_max_entries(1, 0);

/// Per-socket capture policy set by the agent. Most sockets have no entry.
#[map]
pub(crate) static SOCKETS: HashMap<u64, SocketPolicy> = HashMap::with_max_entries(65_536, 0);

/// Sources whose long transfers can be truncated (see `bpf_abi::source`).
#[map]
pub(crate) static BRIEF: LruHashMap<u64, u32> = LruHashMap::with_max_entries(4_096, 0);

/// Sockets and TLS sessions that lost records since the agent last checked (see `bpf_abi::LOST_MAX`).
#[map]
pub(crate) static LOST: HashMap<[u64; 2], u32> = HashMap::with_max_entries(LOST_MAX, 0);

/// Per-process capture policy set by the agent.
#[map]
pub(crate) static PROCESSES: HashMap<u32, u32> = HashMap::with_max_entries(8_192, 0);

/// Processes that hand requests off to other threads.
#[map]
pub(crate) static THREAD_POOLS: HashMap<u32, u8> = HashMap::with_max_entries(1_024, 0);

/// Index of the next message, for each thread that is in a multi-message call.
#[map]
pub(crate) static MESSAGES: LruHashMap<u32, u32> = LruHashMap::with_max_entries(8_192, 0);

/// System calls in progress, on kernels where the exit alone has too little information. Entries are reused
/// by the thread's next call.
#[map]
pub(crate) static CALLS: LruHashMap<u32, crate::begun::Call> = LruHashMap::with_max_entries(16_384, 0);

/// TLS library calls in progress. Entries are reused by the thread's next call.
#[map]
pub(crate) static TLS_CALLS: LruHashMap<u32, crate::tls::Calls> = LruHashMap::with_max_entries(16_384, 0);

/// Go processes and their runtime offsets.
#[map]
pub(crate) static GO_PROCESSES: HashMap<u32, u64> = HashMap::with_max_entries(8_192, 0);

/// Go TLS calls in progress. Keyed by goroutine, because a call may resume on another thread.
#[map]
pub(crate) static GO_CALLS: LruHashMap<crate::go::Goroutine, crate::tls::Call> =
    LruHashMap::with_max_entries(16_384, 0);

/// For each goroutine that reads or writes an HTTP/2 connection's headers, the number of header blocks
/// reported.
#[map]
pub(crate) static GO_REPORTED: LruHashMap<crate::go::Goroutine, u32> =
    LruHashMap::with_max_entries(16_384, 0);

/// The tokio task that each thread polled last.
#[map]
pub(crate) static TOKIO_POLLS: LruHashMap<u32, crate::tokio::Poll> = LruHashMap::with_max_entries(16_384, 0);

/// The tokio task that last waited on each queue, and which task woke which. Each is reported once.
#[map]
pub(crate) static TOKIO_WAITS: LruHashMap<crate::tokio::Place, u64> = LruHashMap::with_max_entries(16_384, 0);

#[map]
pub(crate) static TOKIO_WAKES: LruHashMap<crate::tokio::Wake, u8> = LruHashMap::with_max_entries(32_768, 0);

#[map]
static COUNTERS: PerCpuArray<u64> = PerCpuArray::with_max_entries(counter::COUNT, 0);

#[unsafe(no_mangle)]
static CONSTANTS: [u32; constant::COUNT] = [0; constant::COUNT];

#[unsafe(no_mangle)]
static GO_REGISTERS: [u32; go_register::COUNT] = [0; go_register::COUNT];

#[unsafe(no_mangle)]
static EXCLUDED_PORTS: [u64; PORT_WORDS] = [0; PORT_WORDS];

/// Used only if the constant `ONLY_PORTS` is set.
#[unsafe(no_mangle)]
static INCLUDED_PORTS: [u64; PORT_WORDS] = [0; PORT_WORDS];

/// Reads a constant set by the agent. The index must be known at compile time.
#[inline(always)]
pub(crate) fn constant(index: usize) -> u32 {
    // SAFETY: the index is in bounds. The read is volatile because the value is patched at load time.
    unsafe { core::ptr::read_volatile((&raw const CONSTANTS).cast::<u32>().add(index)) }
}

/// Reads the offset of a register in Go's calling convention. The index must be known at compile time.
#[inline(always)]
pub(crate) fn go_register(index: usize) -> u32 {
    // SAFETY: as above.
    unsafe { core::ptr::read_volatile((&raw const GO_REGISTERS).cast::<u32>().add(index)) }
}

/// Whether traffic between these ports is ignored.
#[inline(always)]
pub(crate) fn is_excluded(one: u16, other: u16) -> bool {
    if is_ignored(one, other) {
        return true;
    }
    constant(constant::ONLY_PORTS) != 0
        && !holds(&raw const INCLUDED_PORTS, one)
        && !holds(&raw const INCLUDED_PORTS, other)
}

/// Whether traffic between these ports is the agent's or the nodes' own.
#[inline(always)]
pub(crate) fn is_ignored(one: u16, other: u16) -> bool {
    holds(&raw const EXCLUDED_PORTS, one) || holds(&raw const EXCLUDED_PORTS, other)
}

#[inline(always)]
fn holds(ports: *const [u64; PORT_WORDS], port: u16) -> bool {
    // Linux 5.10 forgets the range of a port that has been on the stack.
    let index = masked!(u64::from(port >> 6), PORT_WORDS - 1);
    // SAFETY: the index is less than the number of words.
    let word = unsafe { core::ptr::read_volatile(ports.cast::<u64>().add(index as usize)) };
    word >> (port & 63) & 1 == 1
}

#[inline(always)]
pub(crate) fn count(index: u32, more: u64) {
    if let Some(counter) = COUNTERS.get_ptr_mut(index) {
        // SAFETY: the slot is per-CPU, and these programs do not run concurrently on one CPU (a lost count
        // would be harmless anyway).
        unsafe { *counter += more };
    }
}
