//! The memory and CPUs that this process may use, for defaults that follow the machine's or container's size.

use std::{fs, num::NonZeroUsize, path::Path};

/// Assumed if `/proc` cannot be read.
const MEMORY_BYTES_FALLBACK: u64 = 4 << 30;

/// The machine's memory, or the lowest limit of this process's cgroups if that is less.
pub fn memory_bytes() -> u64 {
    memory_bytes_under(Path::new("/")).unwrap_or(MEMORY_BYTES_FALLBACK)
}

/// The number of CPUs, within this process's affinity mask and cgroup quota.
pub fn cpus() -> u32 {
    std::thread::available_parallelism().map_or(1, NonZeroUsize::get).try_into().unwrap_or(u32::MAX)
}

fn memory_bytes_under(root: &Path) -> Option<u64> {
    let meminfo = fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let mut bytes = total.trim_end_matches("kB").trim().parse::<u64>().ok()?.saturating_mul(1_024);
    for line in fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default().lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (mount, file) = match fields.next() {
            Some("") => ("sys/fs/cgroup", "memory.max"),
            Some("memory") => ("sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => continue,
        };
        // The limits of all ancestors apply. In a container, the mount point may be its own cgroup.
        for cgroup in Path::new(fields.next().unwrap_or_default().trim_start_matches('/')).ancestors() {
            let limit = fs::read_to_string(root.join(mount).join(cgroup).join(file)).unwrap_or_default();
            bytes = bytes.min(limit.trim().parse().unwrap_or(u64::MAX));
        }
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_cgroup_limit_applies() {
        let check = |cgroups: &str, limits: &[(&str, &str)], expected: u64| {
            let root = tempfile::tempdir().unwrap();
            let write = |path: &str, text: &str| {
                let path = root.path().join(path);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, format!("{text}\n")).unwrap();
            };
            write("proc/meminfo", "MemTotal:       8 kB\nMemFree:        1 kB");
            write("proc/self/cgroup", cgroups);
            limits.iter().for_each(|(path, limit)| write(&format!("sys/fs/cgroup/{path}"), limit));
            assert_eq!(memory_bytes_under(root.path()), Some(expected), "{cgroups} {limits:?}");
        };
        check("0::/a/b", &[("a/b/memory.max", "max")], 8_192);
        check("0::/a/b", &[("a/b/memory.max", "max"), ("a/memory.max", "500"), ("c/memory.max", "1")], 500);
        check("0::/", &[("memory.max", "9000")], 8_192);
        check("4:memory:/docker/x\n1:cpu:/\n0::/", &[("memory/memory.limit_in_bytes", "700")], 700);
    }
}
