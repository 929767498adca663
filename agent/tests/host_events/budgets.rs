//! Bounds on CPU, memory or time, which `./dev bench budgets` checks on a release build.

use super::*;

#[test]
fn unwinding_keeps_up_with_stacks_without_frame_pointers_as_root() {
    check_unwinding(|sampled, pid| {
        // The agent first reads the files.
        sampled.until(pid, |rows| micros(rows, ";compare") > 500_000);
        sampled.until(pid, |rows| micros(rows, ";compare") > 1_500_000)
    });
}
