//! The host's own usage metrics, from /proc. A file that cannot be read yields no series.

use std::{fs, path::Path};

use super::groups::RESOURCES;
use super::series::{LISTEN_OVERFLOWS, Metric, PRESSURE, Writer};
use super::{TICKS_PER_SECOND, listen_overflows, number, stalled_seconds};
use crate::{host::devices, observed::mounts};

/// The columns of the line `cpu` in /proc/stat.
const CPU_MODES: [&str; 8] = ["user", "nice", "system", "idle", "iowait", "interrupt", "softirq", "steal"];
/// Maximum disks, and maximum network interfaces.
const DEVICES_MAX: usize = 128;

const CPU: Metric = ("system_cpu_time_seconds_total", "CPU time of all CPUs");
const MEMORY: Metric = ("system_memory_usage_bytes", "Memory by state");
const SWAP: Metric = ("system_paging_usage_bytes", "Swap space by state");
const DISK_BYTES: Metric = ("system_disk_io_bytes_total", "Bytes read and written");
const DISK_OPERATIONS: Metric = ("system_disk_operations_total", "Completed reads and writes");
const DISK_TIME: Metric = ("system_disk_io_time_seconds_total", "Time that the disk was busy");
const DISK_LATENCY: Metric =
    ("system_disk_operation_time_seconds_total", "Duration of completed reads and writes");
const STALLED: Metric = ("system_pressure_stall_time_seconds_total", PRESSURE);
const SPACE: Metric = ("system_filesystem_usage_bytes", "File system space by state");
const SPACE_LIMIT: Metric = ("system_filesystem_limit_bytes", "Size of the file system");
const INODES: Metric = ("system_filesystem_inodes_usage", "Inodes by state");
const NETWORK_BYTES: Metric = ("system_network_io_bytes_total", "Bytes received and transmitted");

pub(super) fn write(writer: &mut Writer) {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    let first = |text: String| text.split_ascii_whitespace().next()?.parse().ok();
    let (stat, memory) = (read("/proc/stat"), read("/proc/meminfo"));
    let ticks = stat.lines().find_map(|line| line.strip_prefix("cpu ")).unwrap_or("");
    for (mode, ticks) in CPU_MODES.into_iter().zip(ticks.split_ascii_whitespace()) {
        writer.add(CPU, &[("cpu_mode", mode)], ticks.parse().unwrap_or(0.0) / TICKS_PER_SECOND);
    }
    let cpus = stat.lines().filter(|line| line.starts_with("cpu")).count().checked_sub(1);
    let bytes = |name| number(&memory, name).map(|kib| kib * 1_024.0);
    for (name, help, value) in [
        ("system_cpu_logical_count", "Online CPUs", cpus.map(|cpus| cpus as f64)),
        ("system_cpu_load_average_1m", "Load average over a minute", first(read("/proc/loadavg"))),
        ("system_uptime_seconds", "Time since the host booted", first(read("/proc/uptime"))),
        ("system_memory_limit_bytes", "Total memory", bytes("MemTotal:")),
        ("system_memory_linux_available_bytes", "Memory available without swapping", bytes("MemAvailable:")),
        ("system_oom_kills_total", "OOM kills since boot", number(&read("/proc/vmstat"), "oom_kill")),
        ("system_file_descriptor_count", "Open files", first(read("/proc/sys/fs/file-nr"))),
        ("system_file_descriptor_limit", "Limit of open files", first(read("/proc/sys/fs/file-max"))),
        ("system_network_listen_overflows_total", LISTEN_OVERFLOWS, listen_overflows("self")),
    ] {
        value.into_iter().for_each(|value| writer.add((name, help), &[], value));
    }
    if let Some(total) = bytes("MemTotal:") {
        let [free, buffers, cached, slab, swap, swap_free] =
            ["MemFree:", "Buffers:", "Cached:", "SReclaimable:", "SwapTotal:", "SwapFree:"]
                .map(|name| bytes(name).unwrap_or(0.0));
        let used = (total - free - buffers - cached - slab).max(0.0);
        for (state, bytes) in
            [("used", used), ("free", free), ("buffers", buffers), ("cached", cached + slab)]
        {
            writer.add(MEMORY, &[("system_memory_state", state)], bytes);
        }
        writer.add(SWAP, &[("system_paging_state", "used")], swap - swap_free);
        writer.add(SWAP, &[("system_paging_state", "free")], swap_free);
    }
    write_devices(writer, &read("/proc/diskstats"), &read("/proc/net/dev"));
    for resource in RESOURCES {
        let seconds =
            stalled_seconds(&fs::read_to_string(format!("/proc/pressure/{resource}")).unwrap_or_default());
        seconds.into_iter().for_each(|it| writer.add(STALLED, &[("pressure_resource", resource)], it));
    }
    write_file_systems(writer);
}

fn write_file_systems(writer: &mut Writer) {
    for (mount, it) in mounts::file_systems() {
        let labels = [
            ("system_device", &*mount.device),
            ("system_filesystem_mountpoint", &*mount.mount_point),
            ("system_filesystem_type", &*mount.kind),
        ];
        let bytes = |blocks: u64| blocks as f64 * it.f_frsize as f64;
        writer.add(SPACE_LIMIT, &labels, bytes(it.f_blocks));
        for (metric, state, value) in [
            (SPACE, "used", bytes(it.f_blocks.saturating_sub(it.f_bfree))),
            (SPACE, "free", bytes(it.f_bavail)),
            (SPACE, "reserved", bytes(it.f_bfree.saturating_sub(it.f_bavail))),
            (INODES, "used", it.f_files.saturating_sub(it.f_ffree) as f64),
            (INODES, "free", it.f_ffree as f64),
        ] {
            // Some file systems have no fixed number of inodes.
            if metric != INODES || it.f_files > 0 {
                writer.add(metric, &[&labels[..], &[("system_filesystem_state", state)]].concat(), value);
            }
        }
    }
}

/// Leaves out partitions and virtual devices, whose traffic the hardware counts again.
fn write_devices(writer: &mut Writer, disks: &str, interfaces: &str) {
    let is_hardware = |class: &str, name: &str| Path::new(class).join(name).join("device").exists();
    let disks = disks.lines().filter_map(|line| Some((line, devices::disk(line)?)));
    for (line, (name, it)) in disks.filter(|(_, (name, _))| is_hardware("/sys/block", name)).take(DEVICES_MAX)
    {
        let seconds = |column| {
            line.split_ascii_whitespace().nth(column).and_then(|it| it.parse().ok()).unwrap_or(0.0) / 1e3
        };
        let device = ("system_device", name);
        for (direction, bytes, operations, duration) in [
            ("read", it.byte_in, it.operation_in, seconds(6)),
            ("write", it.byte_out, it.operation_out, seconds(10)),
        ] {
            writer.add(DISK_LATENCY, &[device, ("disk_io_direction", direction)], duration);
            writer.add(DISK_BYTES, &[device, ("disk_io_direction", direction)], bytes as f64);
            writer.add(DISK_OPERATIONS, &[device, ("disk_io_direction", direction)], operations as f64);
        }
        writer.add(DISK_TIME, &[device], it.busy as f64 / 1e6);
    }
    let interfaces = interfaces.lines().filter_map(devices::interface);
    for (name, it) in interfaces.filter(|(name, _)| is_hardware("/sys/class/net", name)).take(DEVICES_MAX) {
        for (direction, bytes) in [("receive", it.byte_in), ("transmit", it.byte_out)] {
            let labels = [("network_interface_name", name), ("network_io_direction", direction)];
            writer.add(NETWORK_BYTES, &labels, bytes as f64);
        }
    }
}
