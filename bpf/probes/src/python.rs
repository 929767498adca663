//! Copies the call stack of a CPython thread. The agent finds the interpreter and supplies the offsets of its
//! structures, and later reads the names of the code objects.
//!
//! The thread is not running while its stack is read, so the frames are consistent without pausing the
//! process. All pointers are untrusted, and both lists are followed for a fixed number of steps at most.

use aya_ebpf::helpers::generated::bpf_probe_read_user;
use aya_ebpf::macros::map;
use aya_ebpf::maps::LruHashMap;
use bpf_abi::host::{PYTHON_FRAMES, constant, python};

use crate::host::host_constant;
use crate::kernel::read;

/// The interpreter of each Python process.
#[map]
static INTERPRETERS: LruHashMap<u32, python::Interpreter> = LruHashMap::with_max_entries(4_096, 0);

/// Maximum number of threads searched, newest first.
const THREADS_MAX: usize = 512;
/// `pthread_self()` is the thread pointer on x86-64, and less than this far below it on AArch64.
const THREAD_DESCRIPTOR_BYTES: u64 = 4_096;

/// Fills `frames` for the current task, and ends them with 0 unless all are used.
#[inline(always)]
pub(crate) fn stack(task: *const u8, pid: u32, space: u64, frames: &mut [u64; PYTHON_FRAMES]) {
    frames[0] = 0;
    // SAFETY: the values are only used as offsets for checked reads, so a concurrent update is harmless.
    let Some(layout) = (unsafe { INTERPRETERS.get(&pid) }) else { return };
    if layout[python::SPACE] != space {
        return;
    }
    let Some(thread) = thread_state(task, layout) else { return };
    let mut frame = word(thread, layout[python::THREAD_FRAME]);
    if layout[python::CFRAME_FRAME] != python::ABSENT {
        frame = word(frame, layout[python::CFRAME_FRAME]);
    }
    for slot in frames {
        if frame == 0 {
            *slot = 0;
            return;
        }
        let code = word(frame, layout[python::FRAME_CODE]) & python::ADDRESS_MASK;
        let name = word(code, layout[python::CODE_NAME]);
        *slot = python::frame(code, word(name, layout[python::STRING_HASH]));
        frame = word(frame, layout[python::FRAME_PREVIOUS]);
    }
}

/// Finds the task's `PyThreadState`, whether or not it holds the GIL.
#[inline(always)]
fn thread_state(task: *const u8, layout: &python::Interpreter) -> Option<u64> {
    let thread_pointer: u64 = read(task, host_constant(constant::TASK_THREAD_POINTER))?;
    let mut thread = word(word(layout[python::MAIN_INTERPRETER], 0), layout[python::THREADS]);
    for _ in 0..THREADS_MAX {
        if thread == 0 {
            break;
        }
        if thread_pointer.wrapping_sub(word(thread, layout[python::THREAD_ID])) < THREAD_DESCRIPTOR_BYTES {
            return Some(thread);
        }
        thread = word(thread, layout[python::THREAD_NEXT]);
    }
    None
}

/// Reads a word of the current process, or 0. It does not branch, which keeps the loops cheap to verify.
#[inline(always)]
fn word(base: u64, offset: u64) -> u64 {
    let mut value = core::mem::MaybeUninit::<u64>::uninit();
    // SAFETY: the helper checks the source, and fills the destination with zeros if it fails.
    unsafe {
        bpf_probe_read_user(value.as_mut_ptr().cast(), 8, base.wrapping_add(offset) as *const _);
        value.assume_init()
    }
}
