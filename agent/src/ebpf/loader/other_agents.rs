//! Detects another agent on this host from its loaded eBPF programs.
//!
//! Listing the kernel's programs takes CAP_SYS_ADMIN. Without it, the open files of the processes that are
//! named like an agent are searched for tracing programs, which no unprivileged process can load.

use std::fmt;

use aya::Ebpf;
use aya::programs::loaded_programs;

use crate::observed::proc;

/// Name prefix of a program that every agent loads.
const MARKER_PROGRAM_PREFIX: &str = "set_state";
/// The lines in `fdinfo` of BPF_PROG_TYPE_RAW_TRACEPOINT and BPF_PROG_TYPE_TRACING programs.
const TRACING_TYPES: [&str; 2] = ["prog_type:\t17", "prog_type:\t26"];

/// Another agent running on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OtherAgent {
    /// `None` if the process is not visible because it is in another PID namespace.
    pub pid: Option<u32>,
}

impl fmt::Display for OtherAgent {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.pid {
            Some(pid) => write!(formatter, "another agent (process {pid}) is tracing this host's processes"),
            None => formatter.write_str(
                "another agent, whose process is not visible from here, is tracing this host's processes",
            ),
        }
    }
}

impl OtherAgent {
    /// Looks for another agent.
    pub fn find() -> Option<Self> {
        find(&[], u32::MAX)
    }

    /// Whether another agent is running. Skips the much slower lookup of its process.
    pub fn exists() -> bool {
        matching_program(&[MARKER_PROGRAM_PREFIX], &[], u32::MAX).is_some()
    }
}

/// Looks for another agent while this one has programs loaded: only program IDs below `before` count.
pub(super) fn find(own: &[u32], before: u32) -> Option<OtherAgent> {
    let theirs = matching_program(&[MARKER_PROGRAM_PREFIX], own, before)?;
    Some(OtherAgent { pid: holder(theirs) })
}

/// Returns the ID of a program whose name starts with one of `marks` and whose ID is below `before` and not
/// in `own`. Where names cannot be read, any tracing program of another agent matches.
pub(super) fn matching_program(marks: &[&str], own: &[u32], before: u32) -> Option<u32> {
    let is_theirs = |id: &u32| *id < before && !own.contains(id);
    let mut programs = loaded_programs().peekable();
    if programs.peek().is_some_and(Result::is_err) {
        return tracing_programs_of_agents().find(is_theirs);
    }
    let is_marked = |name: &str| marks.iter().any(|mark| name.starts_with(mark));
    let marked = programs.filter_map(Result::ok).filter(|it| it.name_as_str().is_some_and(is_marked));
    marked.map(|program| program.id()).find(is_theirs)
}

fn tracing_programs_of_agents() -> impl Iterator<Item = u32> {
    let is_agent = |pid: &u32| proc::text(*pid, "comm", 64).is_some_and(|name| name == "metaflow-agent\n");
    let id = |info: String| {
        let id = info.lines().find_map(|line| line.strip_prefix("prog_id:\t"))?.parse::<u32>().ok();
        id.filter(|_| info.lines().any(|line| TRACING_TYPES.contains(&line)))
    };
    let agents = proc::pids().filter(|pid| *pid != std::process::id()).filter(is_agent);
    agents.filter_map(move |pid| {
        proc::descriptors(pid, move |open| open.filter_map(|it| it.info()).filter_map(id).min()).ok()?
    })
}

/// Kernel IDs of the loaded programs.
pub(super) fn ids(ebpf: &Ebpf) -> Vec<u32> {
    ebpf.programs().filter_map(|(_, program)| Some(program.info().ok()?.id())).collect()
}

/// IDs of all programs in the kernel, regardless of who loaded them.
pub fn loaded_program_ids() -> Vec<u32> {
    loaded_programs().filter_map(Result::ok).map(|program| program.id()).collect()
}

/// Finds a process that holds a descriptor for this program.
pub fn holder(program: u32) -> Option<u32> {
    let line = format!("prog_id:\t{program}");
    let holds = |pid: u32| {
        let line = line.clone();
        let has_line = move |info: String| info.lines().any(|other| other == line);
        proc::descriptors(pid, |descriptors| descriptors.filter_map(|open| open.info()).any(has_line))
    };
    proc::pids().find(|pid| holds(*pid).unwrap_or(false))
}
