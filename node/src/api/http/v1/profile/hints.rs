//! Explains how to get names for the parts of a profile that have none. The agent's `profiling` module writes
//! the placeholders that are recognized here. A service's page shows the hints that mention agent.toml.

use std::collections::BTreeMap;

/// Unnamed code with a smaller share of the time is not worth a restart.
const PERCENT_MIN: u128 = 10;

const JVM: &str = "in Java methods without names. Add the process to `ebpf.java_agent` in its host's \
    agent.toml, which also shows its TLS and links its calls across threads. For names alone, run \
    `jcmd PID Compiler.perfmap` (JDK 17 or later). Start Java with `-XX:+PreserveFramePointer` to see \
    callers.";
const NODE: &str = "in JavaScript functions without names. Add the process to `ebpf.nodejs_agent` in its \
    host's agent.toml, which also links its calls after timers and file I/O. For names alone, start it with \
    `node --perf-basic-prof --interpreted-frames-native-stack`.";
const JIT: &str = "in JIT-compiled code without names. Make the runtime write `/tmp/perf-PID.map`; for .NET, \
    set `DOTNET_PerfMapEnabled=1`.";
const PYTHON: &str = "in Python without function names. The agent reads 64-bit CPython 3.8 to 3.15 once a \
    process has run for about a second, and needs CAP_SYS_PTRACE and CAP_DAC_READ_SEARCH.";
const KERNEL: &str = "in kernel functions without names. Grant the agent CAP_SYSLOG; its systemd unit also \
    needs `ProtectKernelLogs=no`.";
const STRIPPED: &str = "in files without symbols. Install their debug symbols in `/usr/lib/debug/.build-id`, \
    or build them without `strip` or `-s`.";

/// Returns the hints for functions and their self times, for the largest share first.
pub(super) fn hints<'a>(functions: impl Iterator<Item = (&'a str, u64)>) -> Vec<String> {
    let (mut total, mut times) = (0, BTreeMap::<&str, u128>::new());
    for (name, self_time) in functions {
        total += u128::from(self_time);
        if let Some(hint) = hint(name) {
            *times.entry(hint).or_default() += u128::from(self_time);
        }
    }
    let mut shares: Vec<_> =
        times.into_iter().map(|(hint, time)| (time * 100 / total.max(1), hint)).collect();
    shares.retain(|(percent, _)| *percent >= PERCENT_MIN);
    shares.sort_unstable_by(|a, b| b.cmp(a));
    shares.into_iter().map(|(percent, hint)| format!("{percent}% of the time is {hint}")).collect()
}

fn hint(name: &str) -> Option<&'static str> {
    match name {
        "[JVM code]" => Some(JVM),
        "[Node.js code]" => Some(NODE),
        "[anonymous memory]" => Some(JIT),
        "[Python function]" | "_PyEval_EvalFrameDefault" => Some(PYTHON),
        "[k] kernel" => Some(KERNEL),
        "[unknown]" | "[vdso]" | "[vsyscall]" | "[newly compiled code]" => None,
        _ if name.starts_with("[t] ") || name.starts_with("[k] ") => None,
        _ if name.starts_with("[python") || name.starts_with("[libpython") => Some(PYTHON),
        _ => (name.starts_with('[') && name.ends_with(']')).then_some(STRIPPED),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_unnamed_shares_get_a_hint() {
        let check = |functions: &[(&str, u64)], expected: &[(u32, &str)]| {
            let expected = expected.iter().map(|(percent, hint)| format!("{percent}% of the time is {hint}"));
            assert_eq!(hints(functions.iter().copied()), expected.collect::<Vec<_>>());
        };
        check(&[("[Node.js code]", 70), ("[node]", 8), ("[libc.so.6]", 22)], &[(70, NODE), (30, STRIPPED)]);
        check(&[("[JVM code]", 9), ("main", 41), ("[k] read [xfs]", 25), ("[t] [pool]", 25)], &[]);
        check(&[("[python3.7]", 1), ("_PyEval_EvalFrameDefault", 1)], &[(100, PYTHON)]);
        check(&[("[JVM code]", 0), ("[newly compiled code]", 1)], &[]);
    }
}
