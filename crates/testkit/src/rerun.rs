//! Runs a test again in a child process.

use std::{path::Path, process::Command};

/// Set in the child process of [`in_network_namespace`].
const NAMESPACE_ENV: &str = "METAFLOW_TEST_NAMESPACE";

/// A command that runs one test of a test binary.
///
/// # Panics
/// If there is no such test. The test harness would run nothing and report success.
pub fn named_test(program: &Path, name: &str) -> Command {
    let list =
        Command::new(program).args(["--list", "--exact", name]).output().expect("the test binary runs");
    assert!(list.stdout.starts_with(format!("{name}: test").as_bytes()), "no test is named {name}");
    let mut command = Command::new(program);
    command.args(["--exact", name, "--nocapture"]);
    command
}

/// A command that runs the calling test. Must be called on the test's own thread, which has its name.
pub fn this_test() -> Command {
    let program = std::env::current_exe().expect("a running test has a path");
    named_test(&program, std::thread::current().name().unwrap_or_default())
}

/// Reruns the calling test in a new network namespace that has only a loopback interface, with mounts of its
/// own. Returns true inside the rerun, and false once it has passed. Needs root.
#[must_use]
pub fn in_network_namespace() -> bool {
    if std::env::var_os(NAMESPACE_ENV).is_some() {
        return true;
    }
    let (test, mut command) = (this_test(), Command::new("unshare"));
    command.args(["-nm", "sh", "-c", "ip link set lo up && exec \"$0\" \"$@\""]);
    command.arg(test.get_program()).args(test.get_args()).env(NAMESPACE_ENV, "1");
    let status = command.status().expect("util-linux is installed");
    assert!(status.success(), "the test failed in its network namespace: {status}");
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_calling_test_is_found() {
        assert!(this_test().get_args().any(|name| name == "rerun::tests::the_calling_test_is_found"));
    }

    #[test]
    #[should_panic(expected = "no test is named")]
    fn a_name_that_matches_no_test_fails() {
        named_test(&std::env::current_exe().unwrap(), "rerun::tests");
    }
}
