//! Paths as the kernel reports them to an agent that observes the whole host.

use std::path::{Path, PathBuf};

/// Translates a path to the host's view, since the test may run in a `chroot`.
pub(crate) fn host_path(path: &Path) -> PathBuf {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    // The fourth field is the mount's root within its file system, and the fifth is the mount point
    // (proc_pid_mountinfo(5)).
    let mut fields = mounts.lines().map(|line| line.split(' ').skip(3).take(2).collect::<Vec<_>>());
    let root = fields.rfind(|fields| fields[1] == "/").map_or("/", |fields| fields[0]);
    Path::new(root).join(path.strip_prefix("/").unwrap())
}
