//! Host records other than requests: stack samples, slow file I/O and process lifecycle events. Each record
//! starts with a timestamp, a kind and a thread ID.

/// Maximum number of frames copied per stack, innermost first.
pub const USER_FRAMES: usize = 127;
pub const KERNEL_FRAMES: usize = 64;
pub const PYTHON_FRAMES: usize = 128;
/// How much of a thread's stack is copied for unwinding, and in what steps.
pub const STACK_BYTES: usize = 16 << 10;
pub const STACK_CHUNK_BYTES: usize = 1 << 10;
/// Size of a thread name (`comm`) in bytes.
pub const NAME: usize = 16;
/// Maximum size of a path, whose components are NUL-terminated, and of one component. The buffer has space
/// for one extra full component.
pub const PATH: usize = 512;
pub const PART: usize = 256;
/// Size of the buffer for an executable's path.
pub const TEXT: usize = 128;

/// Record kinds.
pub mod kind {
    /// A timer sample of a running thread. See [`super::Sample`].
    pub const ON_CPU: u32 = 1;
    /// A thread goes off CPU. See [`super::Sample`].
    pub const OFF_CPU: u32 = 2;
    /// A thread resumes after a reported wait. See [`super::Wake`].
    pub const WAKE: u32 = 3;
    /// A slow file system call. See [`super::FileCall`].
    pub const FILE: u32 = 4;
    /// Process lifecycle events, all of which use [`super::ProcessEvent`].
    pub const START: u32 = 5;
    pub const EXEC: u32 = 6;
    pub const EXIT: u32 = 7;
    pub const SIGNAL: u32 = 8;
    pub const OOM: u32 = 9;
    /// The top of the stack of the thread's next sample. See [`super::StackCopy`].
    pub const STACK_COPY: u32 = 10;
}

/// File operations.
pub mod operation {
    pub const READ: u32 = 1;
    pub const WRITE: u32 = 2;
    pub const SYNC: u32 = 3;
}

#[derive(Clone, Copy)]
#[repr(C)]
pub struct Wake {
    /// `CLOCK_MONOTONIC`.
    pub time_ns: u64,
    pub kind: u32,
    pub thread: u32,
}

const _: () = assert!(size_of::<Wake>() == 16);

#[derive(Clone, Copy)]
#[repr(C)]
pub struct Sample {
    pub time_ns: u64,
    pub kind: u32,
    pub thread: u32,
    /// Address space of the user frames, which changes on every exec. 0 for a kernel thread.
    pub space: u64,
    pub pid: u32,
    /// Sampling probability, as a fraction of 2^32.
    pub odds: u32,
    pub user_bytes: u32,
    pub kernel_bytes: u32,
    pub name: [u8; NAME],
    pub kernel: [u64; KERNEL_FRAMES],
    pub user: [u64; USER_FRAMES],
    /// See [`python::frame`]. A zero ends them.
    pub python: [u64; PYTHON_FRAMES],
}

const _: () = assert!(size_of::<Sample>() == 56 + 8 * (KERNEL_FRAMES + USER_FRAMES + PYTHON_FRAMES));

#[derive(Clone, Copy)]
#[repr(C)]
pub struct StackCopy {
    /// The same as in its sample.
    pub time_ns: u64,
    pub kind: u32,
    pub thread: u32,
    pub stack_pointer: u64,
    pub frame_pointer: u64,
    /// The address of the first byte, and the number of bytes that could be read.
    pub start: u64,
    pub length: u64,
    pub bytes: [u8; STACK_BYTES],
}

const _: () = assert!(size_of::<StackCopy>() == 48 + STACK_BYTES);

/// Where a Python process keeps its stacks, and how their frames are reported.
pub mod python {
    /// The values at the indices below.
    pub type Interpreter = [u64; COUNT];

    /// The address space for which the other values hold.
    pub const SPACE: usize = 0;
    /// The address of the pointer to the main interpreter's state.
    pub const MAIN_INTERPRETER: usize = 1;
    /// The rest are offsets of fields.
    pub const THREADS: usize = 2;
    pub const THREAD_NEXT: usize = 3;
    pub const THREAD_ID: usize = 4;
    pub const THREAD_FRAME: usize = 5;
    /// [`ABSENT`] if a thread points to its frame directly.
    pub const CFRAME_FRAME: usize = 6;
    pub const FRAME_PREVIOUS: usize = 7;
    pub const FRAME_CODE: usize = 8;
    pub const CODE_NAME: usize = 9;
    pub const STRING_HASH: usize = 10;
    pub const COUNT: usize = 11;

    pub const ABSENT: u64 = u64::MAX;
    /// The bits of an object's address. Since 3.14, references have tags in the lowest bits.
    pub const ADDRESS_MASK: u64 = (1 << 48) - 8;

    /// A frame, which is never 0: the address of its code object, and part of the hash of the function's name
    /// to detect that the address was reused.
    #[inline(always)]
    pub const fn frame(code: u64, name_hash: u64) -> u64 {
        name_hash << 48 | code | 1
    }
}

#[derive(Clone, Copy)]
#[repr(C)]
pub struct FileCall {
    /// When the call returned.
    pub time_ns: u64,
    pub kind: u32,
    pub thread: u32,
    pub entered_ns: u64,
    /// Number of bytes, or a negative error code.
    pub result: i64,
    pub pid: u32,
    /// One of [`operation`].
    pub operation: u32,
    pub name: [u8; NAME],
    pub path_bytes: u32,
    pub reserved: u32,
    /// The file name, followed by its parent directories, innermost first.
    pub path: [u8; PATH + PART],
}

const _: () = assert!(size_of::<FileCall>() == 64 + PATH + PART);

#[derive(Clone, Copy)]
#[repr(C)]
pub struct ProcessEvent {
    pub time_ns: u64,
    pub kind: u32,
    pub pid: u32,
    pub parent: u32,
    /// For an exit, the status as returned by `wait`. For a signal, the signal number.
    pub code: u32,
    /// When the process started.
    pub began_ns: u64,
    /// The process that sent the signal.
    pub sender: u32,
    pub reserved: u32,
    pub name: [u8; NAME],
    pub sender_name: [u8; NAME],
    pub text: [u8; TEXT],
}

const _: () = assert!(size_of::<ProcessEvent>() == 72 + TEXT);

/// Indices of the constants that the agent sets before loading these programs.
pub mod constant {
    pub const TASK_PID: usize = 0;
    pub const TASK_TGID: usize = 1;
    pub const TASK_COMM: usize = 2;
    pub const TASK_PARENT: usize = 3;
    pub const TASK_EXIT_CODE: usize = 4;
    pub const TASK_START_TIME: usize = 5;
    pub const TASK_MM: usize = 6;
    pub const TASK_STATE: usize = 7;
    pub const TASK_SIGNAL: usize = 8;
    pub const SIGNAL_LIVE: usize = 9;
    pub const BPRM_FILENAME: usize = 10;
    pub const FILE_DENTRY: usize = 11;
    pub const FILE_MOUNT: usize = 12;
    pub const DENTRY_PARENT: usize = 13;
    pub const DENTRY_NAME: usize = 14;
    pub const VFSMOUNT_ROOT: usize = 15;
    pub const MOUNT_VFSMOUNT: usize = 16;
    pub const MOUNT_PARENT: usize = 17;
    pub const MOUNT_MOUNTPOINT: usize = 18;
    pub const NR_PREAD: usize = 19;
    pub const NR_PWRITE: usize = 20;
    pub const NR_PREADV: usize = 21;
    pub const NR_PWRITEV: usize = 22;
    pub const NR_PREADV2: usize = 23;
    pub const NR_PWRITEV2: usize = 24;
    pub const NR_FSYNC: usize = 25;
    pub const NR_FDATASYNC: usize = 26;
    /// Minimum latency in microseconds for a file call to be reported.
    pub const FILE_LATENCY_US: usize = 27;
    pub const TASK_THREAD_POINTER: usize = 28;
    /// Offset of the frame pointer in `pt_regs`, or 0 if stacks are not copied.
    pub const FRAME_POINTER: usize = 29;
    pub const COUNT: usize = 30;
}
