//! Columns of `profile.in_process`, `event.file_event` and `event.process_event`: profiles, slow file I/O and
//! process lifecycle events.

use crate::{
    column::{Declared, columns},
    enums::Kind,
};

/// Time that a process spent in one call stack over a few seconds.
pub(super) const STACK: &[Declared] = columns! {
    /// start of the period that the row covers
    2 => start_time: Micros Plain;
    /// end of the period
    3 => time: Micros Time;
    /// agent that sent the row
    _ => agent_id: U32 Dictionary(Kind::Agent);
    /// sequence number of the row's batch
    _ => batch_seq: U64 Ledger, "DoubleDelta, LZ4";
    /// process, identified by its command or script
    4 => app_service_id: U32 Dictionary(Kind::Process);
    /// on-cpu (running) or off-cpu (blocked)
    5 => profile_event_type: Text Plain;
    /// profiling method
    6 => profile_language_type: Text Plain;
    /// unit of profile_value
    7 => profile_value_unit: Text Plain;
    /// thread (`[t]`), then frames from the root, joined by `;`; `[k]` kernel, `[file]` no symbols
    8 => profile_location_str: Text Plain;
    /// time spent in this stack in microseconds
    9 => profile_value: U64 Amount;
};

/// One slow file read or write.
pub(super) const FILE: &[Declared] = columns! {
    /// start of the operation
    2 => start_time: Micros Plain;
    /// end of the operation
    3 => time: Micros Time;
    /// agent that sent the row
    _ => agent_id: U32 Dictionary(Kind::Agent);
    /// sequence number of the row's batch
    _ => batch_seq: U64 Ledger, "DoubleDelta, LZ4";
    /// read, write or sync
    4 => event_type: Text Plain;
    /// kernel name of the thread
    5 => process_kname: Text Plain;
    /// thread that was blocked
    6 => syscall_thread: U32 Plain;
    /// directory, as seen by the process
    7 => file_dir: Text Plain;
    /// file name
    8 => file_name: Text Plain;
    /// bytes read or written
    9 => bytes: U64 Amount;
    /// duration in microseconds
    10 => duration: U64 Amount;
};

/// The `event_type` of the gap between an agent's orderly shutdown and its next start.
pub const AGENT_RESTART: &str = "agent_restart";
/// The `event_type` of the gap that an agent leaves when it is killed or its host fails.
pub const AGENT_CRASH: &str = "agent_crash";

/// A process lifecycle event: start, exec, fatal signal, out of memory, or exit; or a gap in the agent's
/// data.
pub(super) const LIFECYCLE: &[Declared] = columns! {
    /// time of the event
    2 => time: Micros Time;
    /// agent that sent the row
    _ => agent_id: U32 Dictionary(Kind::Agent);
    /// sequence number of the row's batch
    _ => batch_seq: U64 Ledger, "DoubleDelta, LZ4";
    /// start, exec, signal, oom or exit; agent_restart or agent_crash at the end of a gap in the data
    3 => event_type: Text Plain;
    /// kernel name of the process
    4 => process_kname: Text Plain;
    /// parent process ID
    5 => parent_pid: U32 Plain;
    /// executable of an exec event
    6 => executable: Text Plain;
    /// exit code; 0 if the process was killed by a signal
    7 => exit_code: I32 Plain;
    /// number of the signal that was sent or that killed the process
    8 => signal: U8 Plain;
    /// signal name
    9 => signal_name: Text Plain;
    /// process that sent the signal
    10 => sender_pid: U32 Plain;
    /// kernel name of the sender
    11 => sender_kname: Text Plain;
    /// process lifetime at exit, or length of the gap, in microseconds
    12 => duration: U64 Amount;
};
