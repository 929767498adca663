//! Confines the engine to its own files with Landlock.
//!
//! Grants are not enough. The library is `clickhouse-local`, which trusts its users: the function `file()`
//! needs no grant, dictionaries can read files, fetch URLs and run commands, and so on. The kernel refuses
//! all of these alike.

use std::path::Path;

use landlock::{
    ABI, Access, AccessFs, AccessNet, CompatLevel, Compatible, NetPort, PathFd, Ruleset, RulesetAttr,
    RulesetCreatedAttr, RulesetError, path_beneath_rules,
};

/// The newest Landlock features that are used if the kernel has them: TCP needs Linux 6.7.
const LANDLOCK: ABI = ABI::V5;

/// System information that the engine reads. None of it is secret, and missing paths are skipped.
const SYSTEM_PATHS: &[&str] = &[
    "/dev/urandom",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/nsswitch.conf",
    "/proc/cpuinfo",
    "/proc/meminfo",
    "/proc/self",
    "/sys/devices/system",
    "/sys/fs/cgroup",
    "/usr/share/zoneinfo",
];

/// Whether this kernel can confine the engine. Before Linux 5.19, Landlock forbids moving a file to another
/// directory, which ClickHouse needs.
pub fn is_supported() -> bool {
    let ruleset = Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    ruleset.handle_access(AccessFs::Refer).and_then(Ruleset::create).is_ok()
}

/// Restricts this thread and all threads that it starts: no other files, no programs, and no TCP except
/// listening on and connecting to the given ports. The password files in `directory` stay out of reach.
pub(super) fn enter(
    directory: &Path,
    backups: Option<&Path>,
    listen: &[u16],
    connect: &[u16],
) -> Result<(), RulesetError> {
    let rule = |access: AccessNet| move |port: &u16| Ok::<_, RulesetError>(NetPort::new(*port, access));
    let read = AccessFs::ReadFile | AccessFs::ReadDir;
    let write =
        AccessFs::from_all(LANDLOCK) & !(AccessFs::Execute | AccessFs::MakeChar | AccessFs::MakeBlock);
    let settings = ["config.xml", "users.xml", "start.sql"].map(|name| directory.join(name));
    let state = [directory.join("data"), directory.join("log"), "/dev/null".into()];
    // A rule belongs to an inode, and procfs makes a new one once memory pressure has evicted a path from the
    // kernel's cache. An open descriptor keeps it there, for as long as the engine runs.
    SYSTEM_PATHS.iter().flat_map(PathFd::new).for_each(std::mem::forget);
    Ruleset::default()
        .handle_access(AccessFs::from_all(LANDLOCK))?
        .handle_access(AccessNet::from_all(LANDLOCK))?
        .create()?
        .add_rules(path_beneath_rules(SYSTEM_PATHS, read))?
        .add_rules(path_beneath_rules(settings, read))?
        .add_rules(path_beneath_rules(state, write))?
        .add_rules(path_beneath_rules(backups, write))?
        .add_rules(listen.iter().map(rule(AccessNet::BindTcp)))?
        .add_rules(connect.iter().map(rule(AccessNet::ConnectTcp)))?
        .restrict_self()
        .map(drop)
}
