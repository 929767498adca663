//! Runs random faults against a cluster, one seed at a time. Prints each schedule, its results, and the
//! command that reproduces a failed run.
//!
//! Usage: `chaos [--seeds N] [--seed S] [--nodes N] [--agents N] [--seconds N] [--longest N]`

use std::process::ExitCode;

use metaflow_chaos::{
    plan::{Size, plan},
    run::run,
};

const USAGE: &str = "usage: chaos [--seeds N] [--seed S] [--nodes 2-9] [--agents N] [--seconds \
     TOTAL_FAULT_SECONDS] [--longest MAX_SECONDS_PER_FAULT]";

struct Options {
    seeds: u64,
    first: Option<u64>,
    size: Size,
}

fn main() -> ExitCode {
    match options(std::env::args().skip(1)) {
        Ok(options) => run_all(&options),
        Err(message) => {
            eprintln!("chaos: {message}\n{USAGE}");
            ExitCode::from(1)
        }
    }
}

fn options(mut arguments: impl Iterator<Item = String>) -> Result<Options, String> {
    let mut options = Options {
        seeds: 10,
        first: None,
        size: Size { faults_ms: 30_000, fault_ms_max: 10_000, ..Size::SMALL },
    };
    while let Some(name) = arguments.next() {
        let value = arguments.next().ok_or_else(|| format!("{name} requires a value"))?;
        let number: u64 = value.parse().map_err(|_| format!("{name} {value}: not a number"))?;
        match name.as_str() {
            "--seeds" => options.seeds = number,
            "--seed" => options.first = Some(number),
            "--nodes" if (2..=9).contains(&number) => options.size.nodes = number as usize,
            "--agents" => options.size.agents = number as u32,
            "--seconds" => options.size.faults_ms = number * 1_000,
            "--longest" if number > 0 => options.size.fault_ms_max = number * 1_000,
            _ => return Err(format!("invalid option: {name} {value}")),
        }
    }
    Ok(options)
}

fn run_all(options: &Options) -> ExitCode {
    let seeds = options.first.map_or(0..options.seeds, |first| first..first + 1);
    let (mut runs, mut failed) = (0, 0);
    for seed in seeds {
        let plan = plan(seed, options.size);
        eprint!("{plan}");
        runs += 1;
        match run(&plan) {
            Ok(report) => eprintln!("{report}"),
            Err(error) => {
                failed += 1;
                eprintln!(
                    "seed {seed} FAILED: {error:#}\nto reproduce: chaos --seed {seed}, with the same \
                     options\n"
                );
            }
        }
    }
    eprintln!("{runs} runs, {failed} failed");
    ExitCode::from(u8::from(failed > 0))
}
