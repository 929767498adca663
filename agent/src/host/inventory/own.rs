//! Recognizes MetaFlow's own processes, which are not observed.

use std::ops::RangeInclusive;

use metaflow_wire::Process;

/// Names of MetaFlow's own programs: the node (which also runs the engine) and the agent.
pub(crate) const OWN_PROGRAMS: [&str; 2] = ["metaflow", "metaflow-agent"];
/// The UIDs that systemd gives to system services with `DynamicUser=yes`, such as the node.
const DYNAMIC_USERS: RangeInclusive<u32> = 61_184..=65_519;

/// The name is not enough, because any user can choose it.
pub(crate) fn is_own(process: &Process) -> bool {
    OWN_PROGRAMS.contains(&process.name.as_str()) && is_own_user(process.user_id)
}

/// Whether this user is trusted to run MetaFlow's programs under their names.
pub(crate) fn is_own_user(uid: u32) -> bool {
    uid == 0 || DYNAMIC_USERS.contains(&uid) || uid == rustix::process::geteuid().as_raw()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_users_cannot_hide_behind_the_name() {
        let check =
            |name: &str, user_id| is_own(&Process { name: name.to_owned(), user_id, ..Process::default() });
        assert!(check("metaflow", 0) && check("metaflow", 61_184));
        assert!(check("metaflow-agent", rustix::process::geteuid().as_raw()));
        assert!(!check("metaflow", 54_321) && !check("curl", 0));
    }
}
