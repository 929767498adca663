//! The probes in one executable or library.
//!
//! A probe modifies the code that processes run, and a program that checks its own code may treat that as an
//! attack. Probes are therefore kept out of processes where they serve no purpose:
//!
//! | file | probed processes |
//! |---|---|
//! | a library | all that load it, including future ones |
//! | an executable with OpenSSL built in | those with an IP socket |
//! | any file, if the configuration selects processes by name | the selected ones |
//!
//! Go and Rust executables are probed like libraries as soon as one process with an IP socket runs them,
//! because linking their requests requires observing a process from its start.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use aya::Ebpf;

use super::binary::{self, BinaryAnalysis};
use super::file_leases::Lease;
use super::has_cookies;
use super::uprobe_multi::{Programs, Target};
use crate::ebpf::loader::tracepoints::Link;

pub(super) struct ProbedFile {
    pub(super) name: PathBuf,
    pub(super) analysis: BinaryAnalysis,
    pub(super) probes: ProbeLinks,
    /// Must be dropped after the probes.
    pub(super) lease: Lease,
}

/// The probes' scope and the links that keep them attached.
pub(super) enum ProbeLinks {
    AllProcesses(Vec<Link>),
    PerProcess(HashMap<u32, Vec<Link>>),
}

impl ProbedFile {
    pub(super) fn is_probed_in(&self, pid: u32) -> bool {
        match &self.probes {
            ProbeLinks::AllProcesses(_) => true,
            ProbeLinks::PerProcess(links) => links.contains_key(&pid),
        }
    }

    /// Number of file descriptors that hold the probes.
    pub(super) fn descriptors(&self) -> usize {
        match &self.probes {
            ProbeLinks::AllProcesses(links) => links.len(),
            ProbeLinks::PerProcess(links) => links.values().map(Vec::len).sum(),
        }
    }

    /// Removes and returns the links of one process.
    pub(super) fn take(&mut self, pid: u32) -> Vec<Link> {
        match &mut self.probes {
            ProbeLinks::AllProcesses(_) => Vec::new(),
            ProbeLinks::PerProcess(links) => links.remove(&pid).unwrap_or_default(),
        }
    }

    pub(super) fn into_pending_detach(self) -> PendingDetach {
        let links = match self.probes {
            ProbeLinks::AllProcesses(links) => links,
            ProbeLinks::PerProcess(links) => links.into_values().flatten().collect(),
        };
        PendingDetach { links, lease: Some(self.lease) }
    }
}

/// Probes to detach, and the lease to release afterward.
pub(super) struct PendingDetach {
    pub(super) links: Vec<Link>,
    pub(super) lease: Option<Lease>,
}

/// Attaches all of a file's probes, in one process or in all. On error, `links` holds the probes attached so
/// far.
pub(super) fn attach(
    programs: &Programs,
    ebpf: &mut Ebpf,
    path: &Path,
    analysis: &BinaryAnalysis,
    process: Option<u32>,
    links: &mut Vec<Link>,
) -> Result<(), String> {
    let mut offsets_by_program: Vec<(&'static str, Vec<u64>)> = Vec::new();
    for point in analysis.points.iter().filter(|point| programs.has(point.program)) {
        match offsets_by_program.iter_mut().find(|(program, _)| *program == point.program) {
            Some((_, offsets)) => offsets.push(point.offset),
            None => offsets_by_program.push((point.program, vec![point.offset])),
        }
    }
    for (program, offsets) in offsets_by_program {
        let cookie = analysis.go.filter(|_| has_cookies() && binary::GO_PROGRAMS.contains(&program));
        programs.attach(ebpf, program, &Target { path, offsets: &offsets, cookie, process }, links)?;
    }
    Ok(())
}
