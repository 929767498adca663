//! Constants that the agent sets for the programs that observe the host.

use bpf_abi::host::constant;

#[unsafe(no_mangle)]
static HOST_CONSTANTS: [u32; constant::COUNT] = [0; constant::COUNT];

/// Reads a constant set by the agent. The index must be known at compile time.
#[inline(always)]
pub(crate) fn host_constant(index: usize) -> u32 {
    // SAFETY: the index is in bounds. The read is volatile because the value is patched at load time.
    unsafe { core::ptr::read_volatile((&raw const HOST_CONSTANTS).cast::<u32>().add(index)) }
}
