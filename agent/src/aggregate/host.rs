//! Rows for the per-process tables `in_process`, `file_event` and `process_event`, and for `device`.

use metaflow_wire::set_row;

use super::{
    columns::{Builder, Devices, Files, ProcessEvents, Stacks},
    interner::{KEY_TEXT_MAX, shortened},
};
use crate::ebpf::events::host::ThreadState;
use crate::ebpf::host_events::{FileRow, LifecycleRow, signal_name};
use crate::host::devices::{Counters, DeviceRow};
use crate::profiling::{self, FOLDED_MAX};

/// Maximum path length, which matches the kernel's limit.
const PATH_MAX: usize = 4_096;
/// The profile's language and unit, as other systems' clients name them.
const LANGUAGE: &str = "eBPF";
const UNIT: &str = "microseconds";

pub(super) fn push_stack(builder: &mut Builder<Stacks>, row: &profiling::Row, now: u64, truncated: &mut u64) {
    builder.begin_row(now);
    let profiling::Row { pid, process, state, folded, value, start, end } = row;
    let mut text = |value, bytes_max| shortened(value, bytes_max, truncated);
    let event_type = match state {
        ThreadState::OnCpu => "on-cpu",
        ThreadState::OffCpu => "off-cpu",
    };
    set_row!(builder.columns, {
        pid: *pid,
        start_time: *start,
        time: *end,
        app_service_id: text(process, KEY_TEXT_MAX),
        profile_event_type: text(event_type, KEY_TEXT_MAX),
        profile_language_type: text(LANGUAGE, KEY_TEXT_MAX),
        profile_value_unit: text(UNIT, KEY_TEXT_MAX),
        profile_location_str: text(folded, FOLDED_MAX),
        profile_value: *value,
    });
}

pub(super) fn push_file(builder: &mut Builder<Files>, row: &FileRow, now: u64, truncated: &mut u64) {
    builder.begin_row(now);
    let FileRow { start, end, pid, thread, thread_name, event_type, directory, file, bytes, duration } = row;
    let mut text = |value, bytes_max| shortened(value, bytes_max, truncated);
    set_row!(builder.columns, {
        pid: *pid,
        start_time: *start,
        time: *end,
        event_type: text(event_type, KEY_TEXT_MAX),
        process_kname: text(thread_name, KEY_TEXT_MAX),
        syscall_thread: *thread,
        file_dir: text(directory, PATH_MAX),
        file_name: text(file, KEY_TEXT_MAX),
        bytes: *bytes,
        duration: *duration,
    });
}

pub(super) fn push_process_event(
    builder: &mut Builder<ProcessEvents>,
    row: &LifecycleRow,
    now: u64,
    truncated: &mut u64,
) {
    builder.begin_row(now);
    let LifecycleRow {
        time,
        pid,
        parent,
        name,
        event_type,
        program,
        exit_code,
        signal,
        sender,
        sender_name,
        lived,
    } = row;
    let mut text = |value, bytes_max| shortened(value, bytes_max, truncated);
    set_row!(builder.columns, {
        pid: *pid,
        time: *time,
        event_type: text(event_type, KEY_TEXT_MAX),
        process_kname: text(name, KEY_TEXT_MAX),
        parent_pid: *parent,
        executable: text(program, PATH_MAX),
        exit_code: *exit_code,
        signal: *signal,
        signal_name: text(signal_name(*signal), KEY_TEXT_MAX),
        sender_pid: *sender,
        sender_kname: text(sender_name, KEY_TEXT_MAX),
        duration: *lived,
    });
}

pub(super) fn push_device(builder: &mut Builder<Devices>, row: &DeviceRow, now: u64, truncated: &mut u64) {
    builder.begin_row(now);
    let DeviceRow { time, period, device_type, device, delta } = row;
    let Counters { byte_in, byte_out, operation_in, operation_out, fault, busy } = delta;
    set_row!(builder.columns, {
        time: *time,
        device_type: shortened(device_type, KEY_TEXT_MAX, truncated),
        device: shortened(device, KEY_TEXT_MAX, truncated),
        period: *period,
        byte_in: *byte_in,
        byte_out: *byte_out,
        operation_in: *operation_in,
        operation_out: *operation_out,
        fault: *fault,
        busy: *busy,
    });
}
