//! Benchmark: the overhead of profiling and host events. Prints the time per run of each eBPF program, and
//! the agent's CPU usage as a percentage of one CPU.
//!
//! The load is heavier than real workloads: a shell keeps each CPU busy, another starts short-lived
//! processes, and two programs connected by a pipe context-switch as fast as possible. Requires root. Run it
//! with `./dev bench profile_speed`.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a benchmark prints its results and panics on errors"
)]

use std::{
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use metaflow_agent::clock;
use metaflow_agent::ebpf::events::host::{self, Event};
use metaflow_agent::ebpf::host_events::HostEventRows;
use metaflow_agent::ebpf::loader::host::{EventSettings, HostProbes, ProfileSettings};
use metaflow_agent::ebpf::loader::program_costs;
use metaflow_agent::profiling::{Profile, Symbols};

const SECONDS: u64 = 15;
const FREQUENCY: u32 = 99;
const BPF_STATS_SYSCTL: &str = "/proc/sys/kernel/bpf_stats_enabled";

struct Load(Vec<Child>);

impl Load {
    fn start() -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let shell = |program: &str| Command::new("sh").args(["-c", program]).stdout(Stdio::null()).spawn();
        let mut children: Vec<Child> = (0..cpus).map(|_| shell("while :; do :; done").unwrap()).collect();
        children.push(shell("while :; do sleep 0.02; done").unwrap());
        let mut yes = Command::new("yes").stdout(Stdio::piped()).spawn().unwrap();
        let pipe = yes.stdout.take().unwrap();
        children.push(yes);
        children.push(Command::new("cat").stdin(pipe).stdout(Stdio::null()).spawn().unwrap());
        Self(children)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        for child in &mut self.0 {
            child.kill().ok();
            child.wait().ok();
        }
    }
}

/// CPU time of this process.
fn process_cpu_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap())
}

fn measure(name: &str, profile: Option<ProfileSettings>, events: Option<EventSettings>, programs: &[&str]) {
    let mut sampled = profile.map(|settings| HostProbes::profile(&settings).0.unwrap());
    let mut watched = events.map(|settings| HostProbes::events(&settings).0.unwrap());
    if let Some(probes) = &mut sampled {
        probes.set_off_cpu_rate(u32::MAX / 100);
    }
    let (mut sums, mut symbols, mut host_events) =
        (Profile::new(FREQUENCY), Symbols::default(), HostEventRows::default());
    let (started, own) = (Instant::now(), process_cpu_time());
    let (mut samples, mut rows) = (0, 0);
    while started.elapsed().as_secs() < SECONDS {
        symbols.tick(u64::try_from(started.elapsed().as_millis()).unwrap());
        for probes in [&mut sampled, &mut watched].into_iter().flatten() {
            samples += probes.poll(&mut |record| match host::read(record).unwrap() {
                Event::StackCopy(copy) => sums.stack_copy(copy),
                Event::Stack(stack) => sums.stack(stack, &mut symbols),
                Event::Wake { time, thread } => sums.wake(thread, time),
                Event::File(call) => rows += usize::from(host_events.file(call).is_some()),
                Event::Lifecycle(event) => rows += usize::from(host_events.lifecycle_event(event).is_some()),
            });
            for (pid, interpreter) in symbols.take_interpreters() {
                probes.set_interpreter(pid, interpreter);
            }
        }
        if started.elapsed().as_secs() % 5 == 4 {
            rows += sums.take(clock::monotonic_ns(), [0, 1], |_, _| true, |_| "it".into()).len();
        }
        std::thread::park_timeout(Duration::from_millis(20));
    }
    let percent = |time: f64| 100.0 * time / started.elapsed().as_secs_f64();
    println!(
        "{name}: {samples} records, {rows} rows; agent {:.2} % of a CPU",
        percent((process_cpu_time() - own).as_secs_f64())
    );
    for cost in
        program_costs().into_iter().filter(|cost| programs.contains(&cost.name.as_str()) && cost.runs > 0)
    {
        let each = cost.nanoseconds / cost.runs;
        let share = percent(cost.nanoseconds as f64 / 1e9);
        println!("  {}: {} runs, {each} ns each, {share:.2} % of a CPU", cost.name, cost.runs);
    }
}

fn main() {
    std::fs::write(BPF_STATS_SYSCTL, "1").unwrap();
    let load = Load::start();
    let profile =
        |on_cpu, off_cpu| ProfileSettings { on_cpu, off_cpu, frequency: FREQUENCY, only_listed: false };
    measure("on-cpu", Some(profile(true, false)), None, &["on_cpu"]);
    measure("off-cpu, sampling 1 in 100 waits", Some(profile(false, true)), None, &["off_cpu"]);
    let lives = EventSettings { processes: true, files_from_us: None };
    measure(
        "process lifecycle events",
        None,
        Some(lives),
        &["process_start", "process_exec", "process_exit", "process_signal"],
    );
    let files = EventSettings { processes: false, files_from_us: Some(10_000) };
    measure("slow files", None, Some(files), &["file_enter", "file_exit"]);
    drop(load);
    std::fs::write(BPF_STATS_SYSCTL, "0").unwrap();
}
