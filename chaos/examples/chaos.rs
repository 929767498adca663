//! Runs random faults against a cluster, one seed at a time. Prints each schedule, its results, and the
//! command that reproduces a failed run.
//!
//! Each seed runs three times: with synthetic agents, with those on a pair of mirrors, and with real agents
//! and HTTP traffic. `--load` selects one. `--load mirrored` has real traffic, a third-party sender and two
//! mirrored shards, which saturate a machine with two cores.
//!
//! Usage: `chaos [--load synthetic|pair|http|mirrored] [--seeds N] [--seed S] [--nodes N] [--agents N]
//! [--regions N] [--seconds N] [--longest N]`

use std::process::ExitCode;

use metaflow_chaos::{
    plan::{Size, plan},
    run, traffic,
};

const USAGE: &str = "usage: chaos [--load synthetic|pair|http|mirrored] [--seeds N] [--seed S] \
 [--nodes 2-9] [--agents N] [--regions 1-2] [--seconds TOTAL_FAULT_SECONDS] \
 [--longest MAX_SECONDS_PER_FAULT]";

struct Options {
    seeds: u64,
    first: Option<u64>,
    load: Option<String>,
    synthetic: Size,
    http: Size,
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
        load: None,
        synthetic: Size { faults_ms: 30_000, fault_ms_max: 10_000, ..Size::SMALL },
        http: Size::TRAFFIC,
    };
    while let Some(name) = arguments.next() {
        let value = arguments.next().ok_or_else(|| format!("{name} requires a value"))?;
        if name == "--load" && ["synthetic", "pair", "http", "mirrored"].contains(&value.as_str()) {
            options.load = Some(value);
            continue;
        }
        let Options { synthetic, http, .. } = &mut options;
        let number: u64 = value.parse().map_err(|_| format!("{name} {value}: not a number"))?;
        match name.as_str() {
            "--seeds" => options.seeds = number,
            "--seed" => options.first = Some(number),
            "--nodes" if (2..=9).contains(&number) => [synthetic.nodes, http.nodes] = [number as usize; 2],
            "--agents" => synthetic.agents = number as u32,
            "--regions" if (1..=2).contains(&number) => http.regions = number as usize,
            "--seconds" => [synthetic.faults_ms, http.faults_ms] = [number * 1_000; 2],
            "--longest" if number > 0 => [synthetic.fault_ms_max, http.fault_ms_max] = [number * 1_000; 2],
            _ => return Err(format!("invalid option: {name} {value}")),
        }
    }
    Ok(options)
}

fn run_all(options: &Options) -> ExitCode {
    let seeds = options.first.map_or(0..options.seeds, |first| first..first + 1);
    let (mut runs, mut failed) = (0, 0);
    let Size { faults_ms, fault_ms_max, .. } = options.http;
    let faults_ms = if faults_ms == Size::TRAFFIC.faults_ms { Size::MIRRORED.faults_ms } else { faults_ms };
    let mirrored = Size { faults_ms, fault_ms_max, ..Size::MIRRORED };
    let pair = Size { faults_ms: options.synthetic.faults_ms.max(Size::PAIR.faults_ms), ..Size::PAIR };
    let mut loads = vec![
        ("synthetic", options.synthetic),
        ("pair", pair),
        ("http", options.http),
        ("mirrored", mirrored),
    ];
    loads.retain(|(load, _)| options.load.as_deref().map_or(*load != "mirrored", |it| it == *load));
    for (seed, (load, size)) in seeds.flat_map(|seed| loads.iter().map(move |load| (seed, *load))) {
        let plan = plan(seed, size);
        eprint!("{plan}");
        runs += 1;
        let report = match size.hosts {
            0 => run::run(&plan).map(|report| report.to_string()),
            _ => traffic::run(&plan).map(|report| report.to_string()),
        };
        match report {
            Ok(report) => eprintln!("{report}"),
            Err(error) => {
                failed += 1;
                eprintln!(
                    "seed {seed} FAILED: {error:#}\nto reproduce: chaos --load {load} --seed {seed}, with \
                     the same options\n"
                );
            }
        }
    }
    eprintln!("{runs} runs, {failed} failed");
    ExitCode::from(u8::from(failed > 0))
}
