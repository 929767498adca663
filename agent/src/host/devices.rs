//! Disk and network interface rates, computed from the kernel's counters.
//!
//! No I/O: takes the contents of `/proc/diskstats` and `/proc/net/dev`, and returns at most [`ROWS_MAX`] rows
//! per sample.

use rustc_hash::FxHashMap;

/// Maximum rows per sample. A host has an interface for each container, but most are idle.
const ROWS_MAX: usize = 256;
/// The kernel counts sectors of this size, regardless of the disk's sector size.
const SECTOR_BYTES: u64 = 512;

/// A device's counters, or their increase over a period.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    pub byte_in: u64,
    pub byte_out: u64,
    pub operation_in: u64,
    pub operation_out: u64,
    pub fault: u64,
    /// Busy time, in microseconds.
    pub busy: u64,
}

/// A device's activity during one period.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceRow {
    /// End of the period, in Unix microseconds.
    pub time: u64,
    /// Length of the period, in microseconds.
    pub period: u64,
    pub device_type: &'static str,
    pub device: String,
    pub delta: Counters,
}

/// The counters from the previous sample.
#[derive(Debug, Default)]
pub struct Devices {
    sampled_at: u64,
    known: FxHashMap<(&'static str, String), Counters>,
}

impl Devices {
    /// Returns a row for each device that was active since the previous sample, and none on the first call.
    /// `is_disk` distinguishes disks from partitions.
    pub fn sample(
        &mut self,
        now: u64,
        disks: &str,
        interfaces: &str,
        is_disk: impl Fn(&str) -> bool,
    ) -> Vec<DeviceRow> {
        let disks = disks.lines().filter_map(disk).filter(|(name, _)| is_disk(name));
        let disks = disks.map(|(name, counters)| (("disk", name.to_owned()), counters));
        let interfaces = interfaces.lines().filter_map(interface);
        let interfaces = interfaces.map(|(name, counters)| (("interface", name.to_owned()), counters));
        let seen: FxHashMap<_, _> = disks.chain(interfaces).collect();
        let period = now.saturating_sub(std::mem::replace(&mut self.sampled_at, now));
        let before = std::mem::replace(&mut self.known, seen);
        let rows = self.known.iter().filter_map(|((device_type, device), counters)| {
            let delta = counters.since(before.get(&(*device_type, device.clone()))?);
            let row = DeviceRow { time: now, period, device_type, device: device.clone(), delta };
            (delta != Counters::default()).then_some(row)
        });
        rows.take(ROWS_MAX).collect()
    }
}

impl Counters {
    /// The increase since `before`. Counters can go down if a device was replaced by one with the same name.
    fn since(&self, before: &Self) -> Self {
        let Self { byte_in, byte_out, operation_in, operation_out, fault, busy } = before;
        Self {
            byte_in: self.byte_in.saturating_sub(*byte_in),
            byte_out: self.byte_out.saturating_sub(*byte_out),
            operation_in: self.operation_in.saturating_sub(*operation_in),
            operation_out: self.operation_out.saturating_sub(*operation_out),
            fault: self.fault.saturating_sub(*fault),
            busy: self.busy.saturating_sub(*busy),
        }
    }
}

/// Parses a line of `/proc/diskstats` (Documentation/admin-guide/iostats.rst): two numbers, the name, then
/// the counters.
pub(super) fn disk(line: &str) -> Option<(&str, Counters)> {
    let mut fields = line.split_ascii_whitespace().skip(2);
    let name = fields.next()?;
    let counters: Vec<u64> = fields.map_while(|field| field.parse().ok()).collect();
    let [reads, _, sectors_read, _, writes, _, sectors_written, _, _, busy_ms, ..] = *counters else {
        return None;
    };
    let counters = Counters {
        byte_in: sectors_read.saturating_mul(SECTOR_BYTES),
        byte_out: sectors_written.saturating_mul(SECTOR_BYTES),
        operation_in: reads,
        operation_out: writes,
        fault: 0,
        busy: busy_ms.saturating_mul(1_000),
    };
    Some((name, counters))
}

/// Parses a line of `/proc/net/dev`: the name and a colon, eight receive counters, then eight transmit
/// counters.
pub(super) fn interface(line: &str) -> Option<(&str, Counters)> {
    let (name, counters) = line.rsplit_once(':')?;
    let counters: Vec<u64> =
        counters.split_ascii_whitespace().map_while(|field| field.parse().ok()).collect();
    let [
        byte_in,
        operation_in,
        errors_in,
        dropped_in,
        _,
        _,
        _,
        _,
        byte_out,
        operation_out,
        errors_out,
        dropped_out,
        ..,
    ] = *counters
    else {
        return None;
    };
    let fault = [errors_in, dropped_in, errors_out, dropped_out].into_iter().fold(0, u64::saturating_add);
    Some((name.trim(), Counters { byte_in, byte_out, operation_in, operation_out, fault, busy: 0 }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_report_activity_since_previous_sample() {
        let mut devices = Devices::default();
        let is_disk = |name: &str| name == "vda";
        let disks = |reads: u64| {
            format!(
                "254 0 vda {reads} 1 {} 5 10 2 80 7 0 40 12 0 0 0 0 1 1\n254 1 vda1 9 9 9 9 9 9 9 9 9 9 9\n",
                reads * 8
            )
        };
        let interfaces = |bytes: u64| {
            format!(
                "Inter-|   Receive\n face |bytes packets errs\n    lo: 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0 0\n\
                 eth0.7:{bytes} 20 1 2 0 0 0 0 900 30 3 4 0 0 0 0\n"
            )
        };
        assert_eq!(devices.sample(1_000_000, &disks(100), &interfaces(5_000), is_disk), []);
        let mut rows = devices.sample(11_000_000, &disks(150), &interfaces(6_000), is_disk);
        rows.sort_by_key(|row| row.device_type);
        let row = |device_type, device: &str, delta| DeviceRow {
            time: 11_000_000,
            period: 10_000_000,
            device_type,
            device: device.to_owned(),
            delta,
        };
        let disk = Counters { byte_in: 50 * 8 * 512, operation_in: 50, ..Counters::default() };
        let interface = Counters { byte_in: 1_000, ..Counters::default() };
        assert_eq!(rows, [row("disk", "vda", disk), row("interface", "eth0.7", interface)]);
        assert_eq!(devices.sample(12_000_000, "nonsense", "a: b", is_disk), []);
    }
}
