//! Probe capabilities on a host, and the impact of each missing one.

use std::borrow::Cow;

/// A probe capability and whether it works on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Capability {
    pub name: &'static str,
    /// Why it does not work, or `None` if it does.
    pub problem: Option<String>,
    /// The impact if it is missing.
    pub lost: &'static str,
}

pub(super) const ALL_LOST: &str =
    "requests are observed only in packets, without TLS, threads or links to downstream requests";
pub(super) const IO_URING: &str = "io_uring transfers";
pub(super) const IO_URING_LOST: &str =
    "requests are not observed on the side that uses io_uring; operations are counted (unparsed)";
pub(super) const TLS: &str = "TLS libraries (uprobes)";
pub(super) const TLS_LOST: &str = "requests over TLS are not observed";
pub(super) const RUST: &str = "TLS in Rust programs with symbols (uprobes on rustls)";
pub(super) const RUST_LOST: &str = "requests over TLS in Rust programs are not observed";
pub(super) const GO: &str = "goroutines and TLS in Go 1.17 to 1.27 (uprobes)";
pub(super) const GO_LOST: &str =
    "a Go program's outgoing requests are not linked to their parents, and its TLS traffic is not observed";
pub(super) const GO_FIRST: &str = "goroutine tracking from process start (uprobe cookies)";
pub(super) const GO_FIRST_LOST: &str =
    "in a Go program's first second, until the agent has probed it, requests are linked only by thread";
pub(super) const PYTHON: &str = "Python asyncio tasks (uprobes)";
pub(super) const PYTHON_LOST: &str = TOKIO_LOST;
pub(super) const JAVA: &str = "reports of the agents for Java and Node.js (uprobes)";
pub(super) const JAVA_LOST: &str = "ebpf.java_agent and ebpf.nodejs_agent have no effect";
pub(super) const TOKIO: &str = "tokio tasks (uprobes)";
pub(super) const TOKIO_LOST: &str =
    "a task's request is inferred from the order in which its process reads and writes";

/// Formats an error and its causes on one line. Keeps only the end of a long verifier log, which contains the
/// reason.
pub(super) fn explain(error: &dyn std::error::Error) -> String {
    const LOG_MAX: usize = 400;
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let next = error.to_string();
        if !text.contains(&next) {
            text.push_str(": ");
            text.push_str(&next);
        }
        cause = error.source();
    }
    if text.contains("Operation not permitted") || text.contains("EPERM") {
        return "permission denied: run as root or grant CAP_BPF and CAP_PERFMON, and on Linux 5.10 also \
                CAP_SYS_RESOURCE"
            .to_owned();
    }
    let text: Cow<'_, str> = match text.char_indices().rev().nth(LOG_MAX) {
        Some((at, _)) => Cow::Owned(format!("... {}", &text[at..])),
        None => Cow::Owned(text),
    };
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
