//! Finds a KVM host's virtual machines: the QEMU processes, and the tap devices that they have open.

use std::{collections::BTreeMap, path::Path};

use metaflow_schema::texts::shorten;

use super::{Snapshot, netlink};
use crate::observed::proc;

/// QEMU opens its devices shortly after it starts, so a change is followed by this many searches.
const SEARCHES_AFTER_CHANGE: u32 = 5;
/// Hot-plugged devices are found by a search in every Nth scan.
const SEARCH_EVERY: u32 = 30;
/// Bounds the work of a search, since any process can be named `qemu-system`.
const PROCESSES_MAX: usize = 1_024;
const DESCRIPTORS_MAX: usize = 1_024;
const ARGUMENTS_BYTES_MAX: u64 = 64 << 10;
const NAME_BYTES_MAX: usize = 100;

/// A virtual machine on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Guest {
    pub name: String,
    /// Empty if it has none.
    pub uuid: String,
    /// Interface indexes.
    pub taps: Vec<u32>,
}

#[derive(Debug, Default)]
pub struct GuestScanner {
    pids: Vec<u32>,
    scans_since_change: u32,
}

impl GuestScanner {
    /// Returns all virtual machines, if they may have changed.
    pub fn scan(&mut self, snapshot: &Snapshot) -> Option<Vec<Guest>> {
        let is_qemu = |name: &str| name.starts_with("qemu-system") || ["qemu-kvm", "kvm"].contains(&name);
        let processes = snapshot.processes.values().filter(|process| is_qemu(&process.name));
        let pids: Vec<u32> = processes.map(|process| process.pid).take(PROCESSES_MAX).collect();
        let scans = if pids == self.pids { self.scans_since_change.wrapping_add(1) } else { 0 };
        (self.pids, self.scans_since_change) = (pids, scans);
        if scans >= SEARCHES_AFTER_CHANGE && !scans.is_multiple_of(SEARCH_EVERY) {
            return None;
        }
        if self.pids.is_empty() {
            return Some(Vec::new());
        }
        let taps =
            netlink::taps().inspect_err(|error| tracing::debug!(%error, "failed to list taps")).ok()?;
        Some(self.search(&taps))
    }

    fn search(&self, taps: &BTreeMap<String, u32>) -> Vec<Guest> {
        let own = proc::own_namespace("net");
        let mut holders: BTreeMap<(u32, &str), Vec<u32>> = BTreeMap::new();
        for pid in self.pids.iter().filter(|pid| proc::namespace(**pid, "net") == own) {
            crate::watchdog::beat();
            for (name, index) in open_taps(*pid).iter().filter_map(|name| taps.get_key_value(name)) {
                holders.entry((*index, name)).or_default().push(*pid);
            }
        }
        let mut guests: BTreeMap<u32, Guest> = BTreeMap::new();
        for ((index, tap), mut pids) in holders {
            // A device has one descriptor per queue. A second holder may have a device of the same name from
            // its own network namespace, and there is no telling which is which.
            pids.dedup();
            let [pid] = pids[..] else { continue };
            let describe =
                || guest(&proc::text(pid, "cmdline", ARGUMENTS_BYTES_MAX).unwrap_or_default(), tap);
            guests.entry(pid).or_insert_with(describe).taps.push(index);
        }
        guests.into_values().collect()
    }
}

/// The names of the tap devices that a process has open.
fn open_taps(pid: u32) -> Vec<String> {
    let names = proc::descriptors(pid, |descriptors| {
        let is_tap =
            |open: &proc::Descriptor| open.target().is_some_and(|it| it == Path::new("/dev/net/tun"));
        let name =
            |info: String| Some(info.lines().find_map(|it| it.strip_prefix("iff:"))?.trim().to_owned());
        descriptors.take(DESCRIPTORS_MAX).filter(is_tap).filter_map(|open| name(open.info()?)).collect()
    });
    names.unwrap_or_default()
}

/// Reads the name and UUID from QEMU's arguments. A machine without a name is named after a tap device.
fn guest(command_line: &str, tap: &str) -> Guest {
    let arguments: Vec<&str> = command_line.split('\0').collect();
    let options = |flag: &'static str| {
        let pairs = arguments.windows(2).filter(move |pair| pair[0].strip_prefix('-') == Some(flag));
        pairs.flat_map(|pair| pair[1].split(','))
    };
    let name = options("name").map(|it| it.strip_prefix("guest=").unwrap_or(it)).find(|it| !it.contains('='));
    let mut name = name.filter(|name| !name.is_empty()).unwrap_or(tap).to_owned();
    shorten(&mut name, NAME_BYTES_MAX);
    let uuid = options("uuid").chain(options("smbios").filter_map(|it| it.strip_prefix("uuid="))).next();
    let is_uuid =
        |text: &&str| text.len() == 36 && text.chars().all(|it| it == '-' || it.is_ascii_hexdigit());
    Guest { name, uuid: uuid.filter(is_uuid).unwrap_or_default().to_ascii_lowercase(), taps: Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_and_uuid_come_from_the_arguments() {
        const UUID: &str = "0f2e8a52-3c1d-4b7e-9a60-5d4c3b2a1908";
        for (arguments, name, uuid) in [
            (format!("-name guest=db-1,debug-threads=on -S -uuid {UUID}"), "db-1", UUID),
            (format!("-name web,debug-threads=on -smbios type=1,uuid={}", UUID.to_uppercase()), "web", UUID),
            ("-name process=x -uuid secret".to_owned(), "tap0", ""),
            ("-name".to_owned(), "tap0", ""),
        ] {
            let found = guest(&format!("qemu-system-x86_64 {arguments}").replace(' ', "\0"), "tap0");
            assert_eq!((found.name.as_str(), found.uuid.as_str()), (name, uuid), "{arguments}");
        }
    }
}
