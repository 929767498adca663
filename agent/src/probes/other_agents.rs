//! Detects another agent on this host by its programs in the kernel.

use std::fmt;

use aya::Ebpf;
use aya::programs::{ProgramInfo, loaded_programs};

use crate::observed::proc;

/// Beginning of the name of a program that every agent loads.
const MARK: &str = "set_state";

/// Another agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OtherAgent {
    /// None if the process cannot be seen from here, because it is in another PID namespace.
    pub pid: Option<u32>,
}

impl fmt::Display for OtherAgent {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.pid {
            Some(pid) => write!(
                formatter,
                "another agent (process {pid}) looks into the processes of this \
                host"
            ),
            None => formatter.write_str(
                "another agent, whose process cannot be seen from here, looks into the processes of this \
                 host",
            ),
        }
    }
}

impl OtherAgent {
    /// Looks for another agent. Without the right to list programs there is no right to load them either.
    pub fn find() -> Option<Self> {
        find(&[], u32::MAX)
    }

    /// Whether there is another agent. Does not look for its process, which would take much longer.
    pub fn is_there() -> bool {
        programs_of(&[MARK], &[], u32::MAX).next().is_some()
    }
}

/// The same when this agent has programs itself: finds one whose programs have smaller ids than `before`.
pub(super) fn find(own: &[u32], before: u32) -> Option<OtherAgent> {
    let theirs = programs_of(&[MARK], own, before).next()?;
    Some(OtherAgent { pid: holder(theirs.id()) })
}

/// Programs of agents, by the beginnings of their names, with ids smaller than `before` and not among `own`.
pub(super) fn programs_of(marks: &[&str], own: &[u32], before: u32) -> impl Iterator<Item = ProgramInfo> {
    loaded_programs().filter_map(Result::ok).filter(move |program| {
        let is_agents =
            program.name_as_str().is_some_and(|name| marks.iter().any(|mark| name.starts_with(mark)));
        is_agents && program.id() < before && !own.contains(&program.id())
    })
}

/// The kernel's ids of the loaded programs.
pub(super) fn ids(ebpf: &Ebpf) -> Vec<u32> {
    ebpf.programs().filter_map(|(_, program)| Some(program.info().ok()?.id())).collect()
}

/// The ids of all programs in the kernel, whoever loaded them.
pub fn loaded_program_ids() -> Vec<u32> {
    loaded_programs().filter_map(Result::ok).map(|program| program.id()).collect()
}

/// A process that holds a descriptor of this program.
pub fn holder(program: u32) -> Option<u32> {
    let line = format!("prog_id:\t{program}");
    let holds = |pid: u32| {
        let line = line.clone();
        let has_line = move |info: String| info.lines().any(|other| other == line);
        proc::descriptors(pid, |descriptors| descriptors.filter_map(|open| open.info()).any(has_line))
    };
    proc::pids().find(|pid| holds(*pid).unwrap_or(false))
}
