//! The host's own usage metrics, from /proc. A file that cannot be read yields no series.

use std::{fs, path::Path};

use super::series::{Metric, Writer};
use super::{TICKS_PER_SECOND, number};
use crate::host::devices;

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
}

/// Leaves out partitions and virtual devices, whose traffic the hardware counts again.
fn write_devices(writer: &mut Writer, disks: &str, interfaces: &str) {
    let is_hardware = |class: &str, name: &str| Path::new(class).join(name).join("device").exists();
    let disks = disks.lines().filter_map(devices::disk).filter(|(name, _)| is_hardware("/sys/block", name));
    for (name, it) in disks.take(DEVICES_MAX) {
        let device = ("system_device", name);
        for (direction, bytes, operations) in
            [("read", it.byte_in, it.operation_in), ("write", it.byte_out, it.operation_out)]
        {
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
