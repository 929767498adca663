//! Detects another agent on this host from its loaded eBPF programs.

use std::fmt;

use aya::Ebpf;
use aya::programs::{ProgramInfo, loaded_programs};

use crate::observed::proc;

/// Name prefix of a program that every agent loads.
const MARKER_PROGRAM_PREFIX: &str = "set_state";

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
    /// Looks for another agent. Without permission to list programs, this agent cannot load any either.
    pub fn find() -> Option<Self> {
        find(&[], u32::MAX)
    }

    /// Whether another agent is running. Skips the much slower lookup of its process.
    pub fn exists() -> bool {
        matching_programs(&[MARKER_PROGRAM_PREFIX], &[], u32::MAX).next().is_some()
    }
}

/// Looks for another agent while this one has programs loaded: only program IDs below `before` count.
pub(super) fn find(own: &[u32], before: u32) -> Option<OtherAgent> {
    let theirs = matching_programs(&[MARKER_PROGRAM_PREFIX], own, before).next()?;
    Some(OtherAgent { pid: holder(theirs.id()) })
}

/// Returns the programs whose names start with one of `marks` and whose IDs are below `before` and not in
/// `own`.
pub(super) fn matching_programs(
    marks: &[&str],
    own: &[u32],
    before: u32,
) -> impl Iterator<Item = ProgramInfo> {
    loaded_programs().filter_map(Result::ok).filter(move |program| {
        let is_agents =
            program.name_as_str().is_some_and(|name| marks.iter().any(|mark| name.starts_with(mark)));
        is_agents && program.id() < before && !own.contains(&program.id())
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
