//! The space and inodes of the host's local file systems.

use std::collections::HashSet;

use rustix::fs::{StatVfs, statvfs};

use super::{proc, run};

/// Those on local disks. A network or FUSE file system can block its callers for good.
const TYPES: [&str; 10] = ["bcachefs", "btrfs", "ext2", "ext3", "ext4", "f2fs", "jfs", "vfat", "xfs", "zfs"];
const FILE_SYSTEMS_MAX: usize = 64;
/// A host with many containers has thousands of mounts.
const TABLE_BYTES_MAX: u64 = 8 << 20;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Mount {
    pub(crate) device: String,
    pub(crate) mount_point: String,
    pub(crate) kind: String,
}

/// Each writable file system under its first mount point, as PID 1 sees them, or else as the agent does.
pub(crate) fn file_systems() -> Vec<(Mount, StatVfs)> {
    let of = |pid: u32| {
        let read = move || {
            let mounts = parse(&proc::text(pid, "mountinfo", TABLE_BYTES_MAX).unwrap_or_default());
            let measure = |mount: Mount| {
                let usage = statvfs(format!("/proc/{pid}/root{}", mount.mount_point)).ok()?;
                Some((mount, usage))
            };
            mounts.into_iter().filter_map(measure).collect::<Vec<_>>()
        };
        run(pid, read).ok().filter(|found| !found.is_empty())
    };
    of(1).or_else(|| of(std::process::id())).unwrap_or_default()
}

/// Parses `mountinfo`; see proc_pid_mountinfo(5).
fn parse(table: &str) -> Vec<Mount> {
    let mut devices = HashSet::new();
    let mount = |line| {
        let (head, tail) = str::split_once(line, " - ")?;
        let (mut head, mut tail) = (head.split(' '), tail.split(' '));
        let (mount_point, kind, device) = (head.nth(4)?, tail.next()?, tail.next()?);
        let is_writable = tail.next()?.split(',').any(|option| option == "rw");
        (TYPES.contains(&kind) && is_writable && devices.insert(device)).then(|| Mount {
            device: unescape(device),
            mount_point: unescape(mount_point),
            kind: kind.to_owned(),
        })
    };
    table.lines().filter_map(mount).take(FILE_SYSTEMS_MAX).collect()
}

fn unescape(text: &str) -> String {
    text.replace(r"\040", " ").replace(r"\011", "\t").replace(r"\012", "\n").replace(r"\134", "\\")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_writable_local_file_system_is_listed_once() {
        let table = "28 1 8:1 / / ro,relatime shared:1 - ext4 /dev/sda1 rw\n\
            29 28 0:5 / /proc rw - proc proc rw\n\
            30 28 8:1 /home /srv rw shared:1 master:2 - ext4 /dev/sda1 rw\n\
            31 28 8:17 / /my\\040data rw - xfs /dev/sdb1 rw,noquota\n\
            32 28 0:50 / /mnt rw - nfs4 server:/ rw\n\
            33 28 7:0 / /image ro - ext4 /dev/loop0 ro\n";
        let found: Vec<_> = parse(table).into_iter().map(|it| it.mount_point).collect();
        assert_eq!(found, ["/", "/my data"]);
    }
}
