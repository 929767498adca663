//! The cost of the eBPF programs: verifier complexity, because the kernel rejects programs that take too long
//! to verify, and run time, if the kernel tracks it (`kernel.bpf_stats_enabled`).

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use aya::Ebpf;
use aya::programs::loaded_programs;
use aya::sys::{Stats, enable_stats};

/// Run time is measured during only one in this many intervals, because tracking adds overhead to every
/// program run.
const MEASURED_EVERY: u32 = 10;

/// Number of instructions that the verifier checked for a program, including repeats.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifierStats {
    pub program: String,
    pub instructions: u32,
}

/// Returns the verifier counts of all loaded programs. Empty before Linux 5.16.
pub(super) fn verified(ebpf: &Ebpf) -> Vec<VerifierStats> {
    let of = |(name, program): (&str, &aya::programs::Program)| {
        let instructions = program.info().ok()?.verified_instruction_count()?;
        Some(VerifierStats { program: name.to_owned(), instructions })
    };
    ebpf.programs().filter_map(of).collect()
}

/// Combined cost of all programs with the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProgramCost {
    pub name: String,
    pub runs: u64,
    pub nanoseconds: u64,
}

/// Returns the cost of all tracing programs in the kernel since tracking began, regardless of who loaded
/// them.
pub fn program_costs() -> Vec<ProgramCost> {
    let mut costs: Vec<ProgramCost> = Vec::new();
    for program in loaded_programs().filter_map(Result::ok) {
        let Some(name) = program.name_as_str() else { continue };
        let runs = program.run_count();
        let nanoseconds = u64::try_from(program.run_time().as_nanos()).unwrap_or(u64::MAX);
        match costs.iter_mut().find(|cost| cost.name == name) {
            Some(cost) => {
                cost.runs += runs;
                cost.nanoseconds += nanoseconds;
            }
            None => costs.push(ProgramCost { name: name.to_owned(), runs, nanoseconds }),
        }
    }
    costs
}

/// Measures the CPU share that the agent's eBPF programs use in other processes.
#[derive(Debug, Default)]
pub struct RunTimeMeter {
    ticks: u32,
    /// During a measurement: the descriptor that enables tracking, the start time, and the programs' run time
    /// at the start.
    measurement: Option<(OwnedFd, Instant, Duration)>,
}

impl RunTimeMeter {
    /// Call at regular intervals. Returns the percentage of one CPU when a measurement completes.
    pub fn tick(&mut self, programs: impl Fn() -> Vec<u32>) -> Option<u32> {
        self.ticks = self.ticks.wrapping_add(1);
        if let Some((_counts, since, before)) = self.measurement.take() {
            let used = total(&programs()).saturating_sub(before).as_micros() * 100;
            return u32::try_from(used / since.elapsed().as_micros().max(1)).ok();
        }
        if self.ticks.is_multiple_of(MEASURED_EVERY) {
            // Requires Linux 5.8 and CAP_SYS_ADMIN.
            let counts = enable_stats(Stats::RunTime).ok()?;
            self.measurement = Some((counts, Instant::now(), total(&programs())));
        }
        None
    }
}

fn total(programs: &[u32]) -> Duration {
    let own = loaded_programs().filter_map(Result::ok).filter(|program| programs.contains(&program.id()));
    own.map(|program| program.run_time()).sum()
}
