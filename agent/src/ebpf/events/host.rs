//! Parses host records into events: thread stacks, slow file operations and process lifecycle events.
//! `profile` and `host_events` process them.

#![expect(unsafe_code, reason = "records are read as the structs that the kernel side wrote")]

use bpf_abi::host::{self, Wake, kind, operation};
use metaflow_schema::texts::ELLIPSIS;

use super::RecordError;

pub use bpf_abi::host::{PYTHON_FRAMES, USER_FRAMES, python};

/// A thread's state when its stack was sampled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ThreadState {
    OnCpu,
    OffCpu,
}

/// A thread's stack sample.
#[derive(Debug, Clone, PartialEq)]
pub struct Stack {
    pub time: u64,
    pub state: ThreadState,
    pub pid: u32,
    pub thread: u32,
    pub thread_name: String,
    /// Identifies the address space of the user frames, which changes on every exec. 0 for kernel threads.
    pub space: u64,
    /// The number of waits that this sample represents, since only a fraction is reported.
    pub weight: f64,
    /// Innermost first.
    pub kernel: Vec<u64>,
    pub user: Vec<u64>,
    /// Empty unless the agent has registered the process's interpreter.
    pub python: Vec<u64>,
}

/// The top of a thread's stack, for the sample with the same time that follows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StackCopy {
    pub time: u64,
    pub thread: u32,
    pub stack_pointer: u64,
    pub frame_pointer: u64,
    /// The address of the first byte.
    pub start: u64,
    pub bytes: Vec<u8>,
}

/// A file operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Read,
    Write,
    Sync,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileCall {
    pub entered: u64,
    pub time: u64,
    pub pid: u32,
    pub thread: u32,
    pub thread_name: String,
    pub operation: Operation,
    /// Bytes transferred, or a negative errno.
    pub result: i64,
    /// The absolute path, as seen by the process.
    pub path: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lifecycle {
    pub time: u64,
    pub pid: u32,
    pub parent: u32,
    pub name: String,
    pub transition: Transition,
}

/// A process lifecycle transition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Transition {
    Start,
    Exec {
        program: String,
    },
    Signal {
        number: u8,
        sender: u32,
        sender_name: String,
    },
    /// The OOM killer is about to kill the process.
    OutOfMemory,
    Exit {
        code: i32,
        signal: u8,
        /// The process's lifetime, in nanoseconds.
        lifetime: u64,
    },
}

/// A parsed record.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    Stack(Stack),
    StackCopy(StackCopy),
    /// A thread whose wait was reported resumes.
    Wake {
        time: u64,
        thread: u32,
    },
    File(FileCall),
    Lifecycle(Lifecycle),
}

/// Parses one record.
pub fn read(record: &[u8]) -> Result<Event, RecordError> {
    let Wake { time_ns: time, kind, thread } = structure(record)?;
    match kind {
        kind::ON_CPU => stack(record, ThreadState::OnCpu),
        kind::OFF_CPU => stack(record, ThreadState::OffCpu),
        kind::STACK_COPY => stack_copy(record),
        kind::WAKE => Ok(Event::Wake { time, thread }),
        kind::FILE => file(record),
        kind::START..=kind::OOM => event(record),
        _ => Err(RecordError::UnknownKind),
    }
}

/// Structs for which any bit pattern is valid.
trait Plain: Copy {}
impl Plain for Wake {}
impl Plain for host::Sample {}
impl Plain for host::StackCopy {}
impl Plain for host::FileCall {}
impl Plain for host::ProcessEvent {}

fn structure<T: Plain>(record: &[u8]) -> Result<T, RecordError> {
    let bytes = record.get(..size_of::<T>()).ok_or(RecordError::Truncated)?;
    // SAFETY: there are enough bytes for the struct, and any bit pattern is valid since all its fields are
    // integers.
    Ok(unsafe { std::ptr::read_unaligned(bytes.as_ptr().cast::<T>()) })
}

fn stack(record: &[u8], state: ThreadState) -> Result<Event, RecordError> {
    let sample: host::Sample = structure(record)?;
    let frames = |all: &[u64], bytes: u32| -> Vec<u64> {
        all.iter().copied().take(bytes as usize / 8).filter(|address| *address != 0).collect()
    };
    Ok(Event::Stack(Stack {
        time: sample.time_ns,
        state,
        pid: sample.pid,
        thread: sample.thread,
        thread_name: text(&sample.name),
        space: sample.space,
        weight: 4_294_967_296.0 / (f64::from(sample.odds) + 1.0),
        kernel: frames(&sample.kernel, sample.kernel_bytes),
        user: frames(&sample.user, sample.user_bytes),
        python: sample.python.into_iter().take_while(|frame| *frame != 0).collect(),
    }))
}

fn stack_copy(record: &[u8]) -> Result<Event, RecordError> {
    let host::StackCopy {
        time_ns: time,
        kind: _,
        thread,
        stack_pointer,
        frame_pointer,
        start,
        length,
        bytes,
    } = structure(record)?;
    let bytes = bytes.get(..length as usize).ok_or(RecordError::Truncated)?.to_vec();
    Ok(Event::StackCopy(StackCopy { time, thread, stack_pointer, frame_pointer, start, bytes }))
}

fn file(record: &[u8]) -> Result<Event, RecordError> {
    let call: host::FileCall = structure(record)?;
    let operation = match call.operation {
        operation::READ => Operation::Read,
        operation::WRITE => Operation::Write,
        operation::SYNC => Operation::Sync,
        _ => return Err(RecordError::UnknownKind),
    };
    let parts = call.path.get(..call.path_bytes as usize).unwrap_or_default();
    let mut path = String::new();
    let parts: Vec<&[u8]> = parts.split(|byte| *byte == 0).filter(|part| !part.is_empty()).collect();
    for part in parts.iter().rev() {
        path.push('/');
        path.push_str(&String::from_utf8_lossy(part));
    }
    // The directories closest to the root did not fit.
    if call.path_bytes as usize >= host::PATH {
        path.insert(0, ELLIPSIS);
    }
    Ok(Event::File(FileCall {
        entered: call.entered_ns,
        time: call.time_ns,
        pid: call.pid,
        thread: call.thread,
        thread_name: text(&call.name),
        operation,
        result: call.result,
        path,
    }))
}

fn event(record: &[u8]) -> Result<Event, RecordError> {
    let event: host::ProcessEvent = structure(record)?;
    let transition = match event.kind {
        kind::START => Transition::Start,
        kind::EXEC => {
            let mut program = text(&event.text);
            // The terminating NUL takes the last byte.
            if program.len() >= host::TEXT - 1 {
                program.push(ELLIPSIS);
            }
            Transition::Exec { program }
        }
        kind::SIGNAL => Transition::Signal {
            number: u8::try_from(event.code).unwrap_or(0),
            sender: event.sender,
            sender_name: text(&event.sender_name),
        },
        kind::OOM => Transition::OutOfMemory,
        // Encoded as in wait(2): the signal in the low seven bits, and the exit code above the low eight.
        _ => Transition::Exit {
            code: (event.code >> 8 & 0xff).cast_signed(),
            signal: (event.code & 0x7f) as u8,
            lifetime: if event.began_ns == 0 { 0 } else { event.time_ns.saturating_sub(event.began_ns) },
        },
    };
    Ok(Event::Lifecycle(Lifecycle {
        time: event.time_ns,
        pid: event.pid,
        parent: event.parent,
        name: text(&event.name),
        transition,
    }))
}

/// Reads a NUL-terminated string.
fn text(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    String::from_utf8_lossy(&bytes[..end]).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes<T: Plain>(value: &T) -> Vec<u8> {
        // SAFETY: the structs have no padding (their sizes are asserted), so all their bytes are initialized.
        unsafe { std::slice::from_raw_parts(std::ptr::from_ref(value).cast::<u8>(), size_of::<T>()) }.to_vec()
    }

    fn name(text: &str) -> [u8; host::NAME] {
        let mut name = [0; host::NAME];
        name[..text.len()].copy_from_slice(text.as_bytes());
        name
    }

    #[test]
    fn sample_has_copied_frames_and_a_weight() {
        let mut sample = host::Sample {
            time_ns: 5,
            kind: kind::OFF_CPU,
            thread: 2,
            space: 77,
            pid: 1,
            odds: u32::MAX / 4,
            user_bytes: 16,
            kernel_bytes: 8,
            name: name("worker"),
            kernel: [9; host::KERNEL_FRAMES],
            user: [8; host::USER_FRAMES],
            python: [7; host::PYTHON_FRAMES],
        };
        sample.user[1] = 0;
        sample.python[2] = 0;
        let Ok(Event::Stack(stack)) = read(&bytes(&sample)) else { panic!() };
        assert_eq!((stack.state, stack.pid, stack.thread, stack.space), (ThreadState::OffCpu, 1, 2, 77));
        assert_eq!((stack.kernel, stack.user, stack.python), (vec![9], vec![8], vec![7, 7]));
        assert_eq!((stack.thread_name.as_str(), stack.weight.round()), ("worker", 4.0));
    }

    #[test]
    fn path_is_joined_from_components() {
        let mut path = [0; host::PATH + host::PART];
        path[..15].copy_from_slice(b"file\0data\0var\0\0");
        let mut call = host::FileCall {
            time_ns: 5,
            kind: kind::FILE,
            thread: 2,
            entered_ns: 3,
            result: -5,
            pid: 1,
            operation: operation::SYNC,
            name: name("db"),
            path_bytes: 14,
            reserved: 0,
            path,
        };
        let Ok(Event::File(whole)) = read(&bytes(&call)) else { panic!() };
        assert_eq!(
            (whole.path.as_str(), whole.operation, whole.result),
            ("/var/data/file", Operation::Sync, -5)
        );
        // Not all directories fit.
        call.path_bytes = host::PATH as u32;
        let Ok(Event::File(cut)) = read(&bytes(&call)) else { panic!() };
        assert_eq!(cut.path, "\u{2026}/var/data/file");
    }

    #[test]
    fn exit_reports_code_or_signal() {
        let event = |code| host::ProcessEvent {
            time_ns: 50,
            kind: kind::EXIT,
            pid: 7,
            parent: 1,
            code,
            began_ns: 20,
            sender: 0,
            reserved: 0,
            name: name("job"),
            sender_name: name(""),
            text: [0; host::TEXT],
        };
        for (code, expected) in [
            (3 << 8, Transition::Exit { code: 3, signal: 0, lifetime: 30 }),
            // With a core dump.
            (0x80 | 11, Transition::Exit { code: 0, signal: 11, lifetime: 30 }),
        ] {
            let Ok(Event::Lifecycle(event)) = read(&bytes(&event(code))) else { panic!() };
            assert_eq!((event.transition, event.pid, event.name.as_str()), (expected, 7, "job"));
        }
    }

    #[test]
    fn truncated_or_unknown_records_are_rejected() {
        let wake = |kind| bytes(&Wake { time_ns: 1, kind, thread: 2 });
        assert_eq!(read(&wake(kind::WAKE)), Ok(Event::Wake { time: 1, thread: 2 }));
        assert_eq!(read(&wake(99)), Err(RecordError::UnknownKind));
        assert_eq!(read(&wake(kind::ON_CPU)), Err(RecordError::Truncated));
        assert_eq!(read(&wake(kind::EXEC)), Err(RecordError::Truncated));
        assert_eq!(read(&[0; 9]), Err(RecordError::Truncated));
    }
}
