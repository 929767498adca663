//! Lowers the agent's scheduling priority so that it does not preempt the programs that it observes.
#![expect(unsafe_code, reason = "setting the scheduling policy requires a libc call")]

/// Call at process start, because threads inherit the policy of the thread that spawns them.
///
/// The agent wakes up hundreds of times a second. Under the batch policy (`sched(7)`) it gets as much CPU
/// time as any other process, but on wakeup it waits for its turn or an idle CPU instead of preempting a
/// running program. If the process was already given a non-default policy, that one is kept.
pub fn use_batch_policy() {
    // SAFETY: both calls affect only this thread. The parameters are integers, which must be zero for this
    // policy.
    unsafe {
        if libc::sched_getscheduler(0) == libc::SCHED_OTHER {
            let parameters: libc::sched_param = std::mem::zeroed();
            libc::sched_setscheduler(0, libc::SCHED_BATCH, &raw const parameters);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::thread;

    use super::*;

    /// Field 41 of `proc_pid_stat(5)`, counted from the end of the program name, which may contain spaces.
    fn policy() -> i32 {
        let stat = fs::read_to_string("/proc/thread-self/stat").unwrap();
        let (_, after_name) = stat.rsplit_once(')').unwrap();
        after_name.split_whitespace().nth(41 - 3).unwrap().parse().unwrap()
    }

    #[test]
    fn new_threads_inherit_the_batch_policy() {
        let begun = thread::spawn(|| {
            let before = policy();
            use_batch_policy();
            (before, thread::spawn(policy).join().unwrap())
        });
        assert_eq!(begun.join().unwrap(), (libc::SCHED_OTHER, libc::SCHED_BATCH));
    }
}
