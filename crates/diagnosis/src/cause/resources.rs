//! Causes in the network and the CPU.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_api::diagnosis::Cause;
use serde::Deserialize;

use super::{Case, Clue, Role, account, change::surge};
use crate::health::ADDED_MICROS_MIN;
use crate::samples::{Levels, Samples};
use crate::series::{Comparison, Window, ratio};
use crate::text::{amount, code, duration, link_for, percent, plain};

/// TCP's shortest retransmission timeout.
const RETRANSMISSION_MICROS: f64 = 200_000.0;
/// A larger slowdown deserves a finding even if a busy host is the reason.
const CONTENTION_MICROS_MAX: f64 = 250_000.0;
/// Frames of interpreters and virtual machines, which say nothing about the program.
const RUNTIME_PREFIXES: [&str; 9] =
    ["[", "_Py", "Py", "v8::", "Builtins_", "node::", "uv_", "Interpreter", "runtime."];

/// The packets to and from a service.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Packets {
    pub(crate) packets: f64,
    /// Without those of SYNs, which a full accept queue causes too.
    pub(crate) retransmissions: f64,
    pub(crate) handshake_micros: Option<f64>,
}

/// The CPU time of one call stack, in microseconds.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Stack {
    pub(crate) process: String,
    /// The frames from the root, joined by `;`.
    pub(crate) frames: String,
    pub(crate) before: f64,
    pub(crate) during: f64,
}

/// A host of the service or of its clients during the incident.
#[derive(Debug, Clone, Default)]
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) cpus: f64,
    pub(crate) load: f64,
    pub(crate) idle_cpus: Option<f64>,
}

impl Host {
    pub(crate) fn from_samples(all: &[Samples], window: &Window) -> Vec<Self> {
        let of = |metric: &'static str| all.iter().filter(move |it| it.metric == metric);
        let host = |cpus: &Samples| {
            let own = |metric| of(metric).filter(|it| it.host == cpus.host);
            let loads = own("system_cpu_load_average_1m").flat_map(|it| &it.points);
            let load = loads
                .filter(|(time, _)| time + 30 >= window.during().start)
                .map(|it| it.1)
                .fold(0.0, f64::max);
            let idle = own("system_cpu_time_seconds_total").find(|it| it.label("cpu_mode") == "idle");
            let idle_cpus = idle.and_then(|it| it.rate(window)).map(|it| it.during);
            Self { name: cpus.host.clone(), cpus: cpus.last(), load, idle_cpus }
        };
        of("system_cpu_logical_count").map(host).collect()
    }
}

pub(super) fn network(case: &Case) -> Option<Clue> {
    let [before, during] = case.details.packets;
    let comparison = case.node.comparison();
    let (usual, now) =
        (ratio(before.retransmissions, before.packets), ratio(during.retransmissions, during.packets));
    let added = (now - usual) * during.packets;
    let explains = added * RETRANSMISSION_MICROS >= 0.2 * comparison.added_micros();
    let is_loss = added >= 10.0 && now >= 4.0 * usual && (now >= 0.02 || explains && case.node.is_outside);
    // A server that does not keep up with its connections makes its clients retransmit as well.
    let served = case.window().compare(&case.node.sides.server);
    let is_overloaded =
        served.is_slower() && served.added_mean_micros() >= ADDED_MICROS_MIN || surge(case).is_some();
    let text = if is_loss && !is_overloaded && case.is_waiting() {
        format!("packets are being lost, and {} are retransmitted, up from {}", percent(now), percent(usual))
    } else {
        let (usual, now) = before.handshake_micros.zip(during.handshake_micros)?;
        let explains = now - usual >= (0.2 * comparison.added_mean_micros()).max(10_000.0);
        (explains && now >= 3.0 * usual && during.retransmissions < 10.0 && case.is_waiting()).then(|| {
            format!("the network's round-trip time is {}, up from {}", duration(now), duration(usual))
        })?
    };
    Some(Clue::new(Role::Fault, Cause::Network, text, case.tab_link("network")))
}

/// The clue of requests that take more CPU time, and the added CPUs. Profiles are preferred to the `measured`
/// CPUs, because they are more recent and name a function.
pub(super) fn cpu(case: &Case, measured: Option<Levels>) -> Option<(Clue, f64)> {
    let (window, stacks) = (case.window(), &case.details.stacks);
    let comparison = case.node.comparison();
    let Comparison { before: requests_before, during: requests } = case.node.served();
    let (before, during) = match measured.filter(|_| stacks.is_empty()) {
        Some(it) => (it.before * 1e6 * window.before_seconds(), it.during * 1e6 * window.during_seconds()),
        None => stacks.iter().fold((0.0, 0.0), |sum, it| (sum.0 + it.before, sum.1 + it.during)),
    };
    let scale = ratio(window.during_seconds(), window.before_seconds());
    let cpus = |micros: f64| micros / 1e6 / window.during_seconds();
    let added = during - before * scale;
    // More CPU for as many more requests is a surge.
    let is_costlier = during * requests_before.requests >= 2.0 * before * requests.requests;
    let explains = cpus(added) >= 0.02 && added >= 0.2 * comparison.added_micros();
    // On a busy host, or behind a queue, a little CPU time adds much latency.
    let is_large = explains || cpus(added) >= 0.25 || cpus(added) >= 0.05 && during >= 4.0 * before * scale;
    if !(case.is_waiting() && scale > 0.0 && during >= 2.0 * before * scale && is_costlier && is_large) {
        return None;
    }
    let busiest = stacks.iter().max_by(|a, b| a.during.total_cmp(&b.during));
    let mut text = format!("it uses {} CPUs, up from {}", amount(cpus(during)), amount(cpus(before * scale)));
    let function = hottest(stacks, scale, added);
    if let Some((name, time)) = function {
        text += &format!(", and {} of the increase is in {}", percent(time / added), code(name));
    }
    let name = function.map_or("", |(name, _)| name);
    let baseline = window.baseline.first().map(|it| format!("{}-{}", it.start, it.end)).unwrap_or_default();
    let profile = |it: &Stack| {
        link_for("profiles", &it.process, window.during(), &[("before", &baseline), ("find", name)])
    };
    let link = busiest.map_or_else(|| case.tab_link("instances"), profile);
    Some((Clue::new(Role::Fault, Cause::Cpu, text, link).about(plain(name)), cpus(added)))
}

/// The innermost function with most of the added time, and that time. `scale` converts the baseline's times.
fn hottest(stacks: &[Stack], scale: f64, added: f64) -> Option<(&str, f64)> {
    // The added time including callees, and the depth weighted by time.
    let mut functions: BTreeMap<&str, (f64, f64, f64)> = BTreeMap::new();
    for stack in stacks {
        let mut seen = BTreeSet::new();
        for (depth, name) in stack.frames.split(';').enumerate().filter(|(_, name)| seen.insert(*name)) {
            let (time, depths, total) = functions.entry(name).or_default();
            *time += stack.during - stack.before * scale;
            *depths += depth as f64 * stack.during;
            *total += stack.during;
        }
    }
    functions.retain(|name, (time, ..)| {
        *time >= 0.5 * added && !name.is_empty() && !RUNTIME_PREFIXES.iter().any(|it| name.starts_with(it))
    });
    // A script's function is of more use than the native one that it calls.
    let is_script = |name: &str| name.ends_with(')') && name.contains(" (") || name.starts_with("JS:");
    let rank = |name: &str, (_, depths, total): (f64, f64, f64)| (is_script(name), ratio(depths, total));
    let ranked = functions.into_iter().map(|(name, sums)| (rank(name, sums), name, sums.0));
    ranked
        .max_by(|(a, ..), (b, ..)| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)))
        .map(|(_, name, time)| (name, time))
}

/// The added latency that waiting for a CPU can account for.
pub(super) fn contention_micros(case: &Case) -> f64 {
    let Some(host) = busiest(case) else { return 0.0 };
    let usual = case.node.comparison().before.mean_micros();
    // The load average lags behind.
    let stretch = (1.5 * host.load / host.cpus).max(3.0);
    let possible = (stretch * (usual + ADDED_MICROS_MIN)).min(usual + CONTENTION_MICROS_MAX);
    // Once a few samples have covered the incident, they show how long the service really waits.
    let seconds = case.window().during_seconds();
    let Some(waiting) = account::run_queue_usage(case).filter(|_| seconds >= 90.0) else { return possible };
    let per_request = ratio(waiting.levels.during * 1e6 * seconds, case.node.served().during.requests);
    possible.min(3.0 * (per_request + ADDED_MICROS_MIN))
}

fn busiest<'a>(case: &Case<'a>) -> Option<&'a Host> {
    let is_busy = |host: &&Host| {
        host.cpus > 0.0
            && (host.load >= host.cpus || host.idle_cpus.is_some_and(|idle| idle <= 0.2 * host.cpus))
    };
    case.details.hosts.iter().filter(is_busy).max_by(|a, b| (a.load / a.cpus).total_cmp(&(b.load / b.cpus)))
}
