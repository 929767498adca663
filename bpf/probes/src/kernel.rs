//! Reads kernel memory and the memory of the current process.

use core::ffi::c_void;
use core::mem::MaybeUninit;

use aya_ebpf::EbpfContext as _;
use aya_ebpf::helpers::generated::{bpf_probe_read_kernel, bpf_probe_read_user};
use aya_ebpf::programs::ProbeContext;

/// The registers of the thread that hit a probe.
#[inline(always)]
pub(crate) fn registers(ctx: &ProbeContext) -> *const u8 {
    ctx.as_ptr().cast_const().cast()
}

/// Reads a value from kernel memory at an offset, or returns `None` if the read fails.
#[inline(always)]
pub(crate) fn read<T: Copy>(base: *const u8, offset: u32) -> Option<T> {
    let mut value = MaybeUninit::<T>::uninit();
    // SAFETY: the helper checks the source, and the size passed is that of the destination.
    let result = unsafe {
        bpf_probe_read_kernel(
            value.as_mut_ptr().cast::<c_void>(),
            size_of::<T>() as u32,
            base.wrapping_add(offset as usize).cast::<c_void>(),
        )
    };
    // SAFETY: a successful read initialized the value, and `T` is plain data.
    (result == 0).then(|| unsafe { value.assume_init() })
}

/// A strategy for reading fields of kernel structures.
pub(crate) trait Memory {
    /// Whether each field must be read separately, with its declared type.
    const IS_TYPED: bool;
    fn read<T: Copy>(base: *const u8, offset: u32) -> Option<T>;
}

/// Reads any address through a BPF helper.
pub(crate) struct Probed;

impl Memory for Probed {
    const IS_TYPED: bool = false;

    #[inline(always)]
    fn read<T: Copy>(base: *const u8, offset: u32) -> Option<T> {
        read(base, offset)
    }
}

/// Reads with direct loads, at a tenth of the cost. Works only for typed objects passed by the kernel, and
/// for what they point to.
pub(crate) struct Typed;

impl Memory for Typed {
    const IS_TYPED: bool = true;

    #[inline(always)]
    fn read<T: Copy>(base: *const u8, offset: u32) -> Option<T> {
        // SAFETY: the verifier allows the load only if the type has such a field at this offset, and the
        // kernel turns a fault into zero.
        Some(unsafe { base.add(offset as usize).cast::<T>().read_volatile() })
    }
}

/// Reads a value from the current process's memory.
#[inline(always)]
pub(crate) fn read_user<T: Copy>(at: u64) -> Option<T> {
    let mut value = MaybeUninit::<T>::uninit();
    // SAFETY: as above; the helper checks that the source belongs to the process.
    let result = unsafe {
        bpf_probe_read_user(value.as_mut_ptr().cast::<c_void>(), size_of::<T>() as u32, at as *const c_void)
    };
    // SAFETY: a successful read initialized the value, and `T` is plain data.
    (result == 0).then(|| unsafe { value.assume_init() })
}

/// Bounds a length for the verifier. Inline assembly keeps the compiler from moving or removing the
/// instruction, which older kernels need to see right before the helper call.
macro_rules! masked {
    ($value:expr, $mask:expr) => {{
        let mut value: u64 = $value;
        // SAFETY: one instruction on one register.
        unsafe { core::arch::asm!("{value} &= {mask}", value = inout(reg) value, mask = const $mask) };
        value
    }};
}
pub(crate) use masked;

/// Returns the value unchanged, but makes the verifier forget it, so that paths that branched on the system
/// call number converge again. `noise` is any value unknown to the verifier.
macro_rules! forgotten {
    ($value:expr, $noise:expr) => {{
        let mut value: u64 = $value;
        // SAFETY: the second instruction undoes the first.
        unsafe {
            core::arch::asm!(
                "{value} ^= {noise}",
                "{value} ^= {noise}",
                value = inout(reg) value,
                noise = in(reg) $noise,
            )
        };
        value
    }};
}
pub(crate) use forgotten;

/// Reloads a value from memory, even if the compiler thinks it already knows it.
macro_rules! recall {
    ($place:expr) => {{
        // SAFETY: the place is inside a per-CPU map value.
        unsafe { core::ptr::read_volatile(&raw const $place) }
    }};
}
pub(crate) use recall;
