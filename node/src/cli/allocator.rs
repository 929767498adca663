//! Limits the freed memory that the C allocator retains, so that the process stays within its memory budget.
//!
//! glibc gives each thread its own arena, up to eight per core. Batches are allocated on one thread and freed
//! on another, and memory freed in one arena cannot be used by the others. With a budget of 192 MiB, 600 MiB
//! were resident after a minute of catching up, but only 164 MiB with a single arena (mimalloc needed 292 MiB
//! for the same load). A single arena costs little throughput, because each thread caches small blocks. glibc
//! reads this setting from the environment at startup, so the program re-executes itself once before spawning
//! any threads.

use std::{env, os::unix::process::CommandExt as _, process::Command};

use metaflow_cli::print_error;

/// The variable that glibc reads. A value set by the operator is kept. Other C libraries ignore it and do not
/// need it.
const ARENAS_MAX: &str = "MALLOC_ARENA_MAX";

/// Re-executes this program with a single arena. Returns only if that was already done or fails.
pub(crate) fn use_one_arena() {
    if env::var_os(ARENAS_MAX).is_some() {
        return;
    }
    let mut arguments = env::args_os();
    let (Some(name), Ok(program)) = (arguments.next(), env::current_exe()) else { return };
    let error = Command::new(program).arg0(name).args(arguments).env(ARENAS_MAX, "1").exec();
    print_error(&format_args!(
        "failed to re-execute with a single malloc arena; memory use may exceed the budget: {error}"
    ));
}
