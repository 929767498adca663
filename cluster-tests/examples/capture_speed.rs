//! Measures how much the agent slows down the programs it observes: real servers, each driven by its own
//! client, with and without the agent.
//!
//! Runs with and without the agent alternate. Each run with the agent is compared with the two around it, so
//! that drift in machine speed does not distort the result. The output is the median of all rounds.
//! Throughput also has a standard error, because on a shared machine two runs may differ by 25 %. CPU time is
//! that of the server and agent processes. The agent sends to a mock node that accepts everything and stores
//! nothing (`capture_speed/sink.rs`), so ClickHouse uses no CPU during the measurement.
//!
//! For typical workloads, the agent's overhead is smaller than the variation between runs. These are measured
//! by toggling the agent while the server runs (`capture_speed/switched.rs`).
//!
//! `./dev bench capture` takes about ten minutes; `./dev bench capture --only nginx-200 --rounds 3 --seconds
//! 2` is faster. It needs root, BPF and these Debian packages: nginx-light, wrk, redis-server, redis-tools,
//! mariadb-server, sysbench, python3-flask, python3-waitress. Workloads whose program is missing are reported
//! as skipped.
// bench: capture.txt

#[path = "capture_speed/agent.rs"]
mod agent;
#[path = "capture_speed/servers.rs"]
mod servers;
#[path = "capture_speed/sink.rs"]
mod sink;
#[path = "capture_speed/switched.rs"]
mod switched;

use std::{
    fmt::Write as _,
    fs::File,
    io::Read as _,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use metaflow_agent::ebpf::loader::ProgramCost;
use rustix::time::{ClockId, clock_gettime};

use self::agent::{Agent, Mode};
use self::servers::{LOADS, Load, Server};

const KNOWN_OPTIONS: &str =
    "--rounds, --seconds, --only (part of a workload name), --sees (packets, processes, both or switched)";
/// Number of calls per measurement of non-socket system calls.
const CALLS: u32 = 300_000;
/// Timeout for a client run.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Warm-up time before a workload is measured.
const WARM_UP_SECS: u32 = 4;

struct Options {
    rounds: usize,
    seconds: u32,
    only: String,
    modes: Vec<Mode>,
}

/// Results of one run of a workload.
#[derive(Debug, Clone, Copy)]
struct Run {
    requests_per_second: f64,
    requests: f64,
    server_cpu_us: f64,
}

impl Run {
    fn mean(self, other: Self) -> Self {
        Self {
            requests_per_second: f64::midpoint(self.requests_per_second, other.requests_per_second),
            requests: f64::midpoint(self.requests, other.requests),
            server_cpu_us: f64::midpoint(self.server_cpu_us, other.server_cpu_us),
        }
    }
}

/// One run with the agent, and the mean of the two surrounding runs without it.
struct Pair {
    without: Run,
    with: Run,
    agent_cpu_us: f64,
    agent_peak_mb: f64,
    rows: f64,
    lost: String,
}

#[tokio::main]
async fn main() -> Result<()> {
    let options = options()?;
    ensure!(rustix::process::geteuid().is_root(), "this benchmark must be run as root");
    let dir = tempfile::tempdir()?;
    let (sink, switch) = sink::start().await?;
    let mut text = String::new();
    writeln!(
        text,
        "medians of {} rounds of {} s; server and agent columns show CPU time per request\n",
        options.rounds, options.seconds
    )?;
    writeln!(
        text,
        "| workload | agent observes | requests/s without | with | server, us | with, us | agent, us | \
         observations per request | agent, MB | lost rows |"
    )?;
    writeln!(text, "|---|---|---|---|---|---|---|---|---|---|")?;
    let (mut costs, mut changes) = (None, Vec::new());
    for load in LOADS.iter().filter(|load| load.name.contains(&options.only)) {
        let server = match Server::start(load, dir.path()).await {
            Ok(server) => server,
            Err(error) => {
                writeln!(text, "| {} | skipped: {error:#} |", load.name)?;
                continue;
            }
        };
        let modes: Vec<Mode> = options.modes.iter().copied().filter(|mode| *mode != Mode::Switched).collect();
        if !modes.is_empty() {
            measure(load, &server, &sink, dir.path(), &options, &modes, &mut text).await?;
        }
        if costs.is_none() && !modes.is_empty() {
            costs = Some((load.name, count_events(load, &server, &sink, dir.path(), &options).await?));
        }
        if load.is_typical() && modes.len() < options.modes.len() {
            let seconds = options.seconds * u32::try_from(options.rounds)? * 2;
            let found = switched::measure(load, &server, &sink, &switch, dir.path(), seconds).await?;
            changes.push((load.name, found));
        }
    }
    for (name, switched::Change { percent, error, pairs }) in changes {
        writeln!(
            text,
            "\n{name}, toggling the agent: {percent:+.2} % ± {error:.2} requests/s ({pairs} pairs)"
        )?;
    }
    if let Some((name, (costs, requests))) = costs {
        write_costs(name, &costs, requests, &mut text)?;
    }
    if options.only.is_empty() {
        measure_other_syscalls(&sink, dir.path(), &options, &mut text).await?;
    }
    #[expect(clippy::print_stdout, reason = "a benchmark prints its result")]
    {
        print!("{text}");
    }
    Ok(())
}

fn options() -> Result<Options> {
    let mut options = Options { rounds: 5, seconds: 3, only: String::new(), modes: Mode::ALL.to_vec() };
    let mut arguments = std::env::args().skip(1);
    while let Some(name) = arguments.next() {
        let value = arguments.next().with_context(|| format!("{name} requires a value ({KNOWN_OPTIONS})"))?;
        match name.as_str() {
            "--rounds" => options.rounds = value.parse().context("--rounds takes a number")?,
            "--seconds" => options.seconds = value.parse().context("--seconds takes a number")?,
            "--only" => options.only = value,
            "--sees" => options.modes.retain(|mode| mode.name().starts_with(&value)),
            _ => bail!("unknown option {name}, expected one of {KNOWN_OPTIONS}"),
        }
    }
    ensure!(options.rounds > 0 && options.seconds > 0, "--rounds and --seconds must be at least 1");
    ensure!(!options.modes.is_empty(), "--sees takes packets, processes, both or switched");
    Ok(options)
}

/// Measures one workload in all modes, round by round.
async fn measure(
    load: &Load,
    server: &Server,
    sink: &str,
    dir: &Path,
    options: &Options,
    modes: &[Mode],
    text: &mut String,
) -> Result<()> {
    let mut pairs: Vec<Vec<Pair>> = modes.iter().map(|_| Vec::new()).collect();
    let mut before_it = warm_run(load, server, options.seconds).await?;
    for _ in 0..options.rounds {
        for (mode, pairs) in modes.iter().zip(&mut pairs) {
            let agent = Agent::start(dir, sink, *mode).await?;
            // By the end of this run, the agent has inspected the running programs and, if overloaded, has
            // started sampling.
            let warm = run(load, server, WARM_UP_SECS).await?;
            let before = agent.cpu_us()?;
            let with = run(load, server, options.seconds).await?;
            // The last requests are encoded and sent slightly later.
            tokio::time::sleep(agent::DELIVERY_DELAY).await;
            let agent_cpu_us = agent.cpu_us()? - before;
            let agent_peak_mb = agent.peak_bytes()? / 1e6;
            let (rows, lost) = agent.end().await?;
            let rows = rows * with.requests / (with.requests + warm.requests);
            let after_it = warm_run(load, server, options.seconds).await?;
            let without = before_it.mean(after_it);
            before_it = after_it;
            pairs.push(Pair { without, with, agent_cpu_us, agent_peak_mb, rows, lost });
        }
    }
    for (mode, pairs) in modes.iter().zip(&pairs) {
        row(load.name, *mode, pairs, text)?;
    }
    Ok(())
}

/// Warms up before the measured run, as is done for runs with the agent.
async fn warm_run(load: &Load, server: &Server, seconds: u32) -> Result<Run> {
    run(load, server, WARM_UP_SECS).await?;
    run(load, server, seconds).await
}

async fn run(load: &Load, server: &Server, seconds: u32) -> Result<Run> {
    let before = server.cpu_us()?;
    let (requests, took) =
        server.drive(load, seconds).await.with_context(|| format!("{} failed", load.name))?;
    let server_cpu_us = server.cpu_us()? - before;
    Ok(Run { requests_per_second: requests / took, requests, server_cpu_us })
}

fn row(name: &str, mode: Mode, pairs: &[Pair], text: &mut String) -> Result<()> {
    let of = |figure: &dyn Fn(&Pair) -> f64| median(pairs.iter().map(figure).collect());
    let change =
        |pair: &Pair| (pair.with.requests_per_second / pair.without.requests_per_second - 1.0) * 100.0;
    writeln!(
        text,
        "| {name} | {} | {:.0} | {:+.1} % ± {:.1} | {:.2} | {:.2} | {:.2} | {:.2} | {:.0} | {} |",
        mode.name(),
        of(&|pair| pair.without.requests_per_second),
        of(&change),
        standard_error(&pairs.iter().map(change).collect::<Vec<f64>>()),
        of(&|pair| pair.without.server_cpu_us / pair.without.requests),
        of(&|pair| pair.with.server_cpu_us / pair.with.requests),
        of(&|pair| pair.agent_cpu_us / pair.with.requests),
        of(&|pair| pair.rows / pair.with.requests),
        of(&|pair| pair.agent_peak_mb),
        pairs.iter().map(|pair| pair.lost.as_str()).find(|lost| !lost.is_empty()).unwrap_or("none"),
    )?;
    Ok(())
}

/// Standard error of the mean.
fn standard_error(values: &[f64]) -> f64 {
    let count = values.len() as f64;
    let mean = values.iter().sum::<f64>() / count;
    let squares: f64 = values.iter().map(|value| (value - mean).powi(2)).sum();
    (squares / (count - 1.0) / count).sqrt()
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let at = |index: usize| values.get(index).copied().unwrap_or(f64::NAN);
    f64::midpoint(at(values.len().saturating_sub(1) / 2), at(values.len() / 2))
}

/// Collects the kernel's run counts and times of the eBPF programs. This has some overhead, so it gets a
/// separate run.
async fn count_events(
    load: &Load,
    server: &Server,
    sink: &str,
    dir: &Path,
    options: &Options,
) -> Result<(Vec<ProgramCost>, f64)> {
    let agent = Agent::start(dir, sink, Mode::Both).await?;
    run(load, server, WARM_UP_SECS).await?;
    let statistics = agent::Statistics::begin()?;
    let run = run(load, server, options.seconds).await?;
    let costs = statistics.end()?;
    agent.end().await?;
    Ok((costs, run.requests))
}

fn write_costs(name: &str, costs: &[ProgramCost], requests: f64, text: &mut String) -> Result<()> {
    writeln!(text, "\neBPF programs under {name}, from kernel statistics\n")?;
    writeln!(text, "| program | runs per request | ns per run |\n|---|---|---|")?;
    for ProgramCost { name, runs, nanoseconds } in costs.iter().filter(|cost| cost.runs > 0) {
        writeln!(
            text,
            "| {name} | {:.2} | {:.0} |",
            *runs as f64 / requests,
            *nanoseconds as f64 / *runs as f64
        )?;
    }
    Ok(())
}

/// Measures system calls that do not use sockets.
async fn measure_other_syscalls(sink: &str, dir: &Path, options: &Options, text: &mut String) -> Result<()> {
    let mut figures: [[Vec<f64>; 2]; 2] = Default::default();
    for _ in 0..options.rounds {
        for with in [false, true] {
            let agent = if with { Some(Agent::start(dir, sink, Mode::Both).await?) } else { None };
            let [getppid, read] = tokio::task::spawn_blocking(calls).await??;
            figures[0][usize::from(with)].push(getppid);
            figures[1][usize::from(with)].push(read);
            if let Some(agent) = agent {
                agent.end().await?;
            }
        }
    }
    writeln!(text, "\n| system call | ns without | with the agent |\n|---|---|---|")?;
    for (name, [without, with]) in ["getppid", "read of /dev/zero, 1 byte"].iter().zip(figures) {
        // The minimum is the cost of an uninterrupted call.
        let least = |values: Vec<f64>| values.into_iter().fold(f64::INFINITY, f64::min);
        writeln!(text, "| {name} | {:.1} | {:.1} |", least(without), least(with))?;
    }
    Ok(())
}

/// CPU nanoseconds per call, the best of ten attempts.
fn calls() -> Result<[f64; 2]> {
    let mut zero = File::open("/dev/zero")?;
    let mut best = [f64::INFINITY; 2];
    for _ in 0..10 {
        let time = time_of(|| {
            std::hint::black_box(rustix::process::getppid());
            Ok(())
        })?;
        best[0] = best[0].min(time);
        let time = time_of(|| zero.read_exact(&mut [0]).map_err(Into::into))?;
        best[1] = best[1].min(time);
    }
    Ok(best)
}

fn time_of(mut call: impl FnMut() -> Result<()>) -> Result<f64> {
    let now = || {
        let time = clock_gettime(ClockId::ThreadCPUTime);
        time.tv_sec as f64 * 1e9 + time.tv_nsec as f64
    };
    let before = now();
    for _ in 0..CALLS {
        call()?;
    }
    Ok((now() - before) / f64::from(CALLS))
}

/// Runs a client to completion. Returns its output and its duration in seconds.
async fn client(command: &mut tokio::process::Command) -> Result<(String, f64)> {
    let started = Instant::now();
    let output = tokio::time::timeout(CLIENT_TIMEOUT, command.output())
        .await
        .context("the client timed out")?
        .context("failed to start the client")?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    Ok((text, started.elapsed().as_secs_f64()))
}
