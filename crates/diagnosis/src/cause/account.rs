//! Divides a service's added latency among what its requests can wait for, and states what is left.
//!
//! A thread that stalls also holds up the requests that queue behind it, so the added time of all requests
//! can be many times the stall. A stall is therefore measured against the time that has passed, if that is
//! less.

use metaflow_api::diagnosis::{Cause, EvidenceChart, EvidenceUnit, TimeShare};

use super::{Case, Clue, Role, lock, observation, resources};
use crate::graph::{Bottleneck, Callee};
use crate::health::Signal;
use crate::samples::{self, Levels, Samples, summed};
use crate::series::ratio;
use crate::text::{amount, bytes, chart, code, duration, link, percent, plain, term};

/// The share from which a part is a cause, and from which it is shown.
const CAUSE_SHARE_MIN: f64 = 0.25;
const SHOWN_SHARE_MIN: f64 = 0.03;

/// The counters of seconds for each kind of wait: the agent's, and then those of common exporters and SDKs.
const THROTTLED: [&str; 3] = [
    "container_cpu_throttled_time_seconds_total",
    "systemd_unit_cpu_throttled_time_seconds_total",
    "container_cpu_cfs_throttled_seconds_total",
];
const RUN_QUEUE: [&str; 1] = ["process_cpu_wait_time_seconds_total"];
const PAUSED: [&str; 4] = [
    "jvm_gc_time_seconds_total",
    "jvm_gc_pause_seconds_sum",
    "jvm_gc_duration_seconds_sum",
    "go_gc_duration_seconds_sum",
];
const DISK_WAIT: [&str; 1] = ["process_disk_wait_time_seconds_total"];
const PRESSURE: [&str; 2] =
    ["container_pressure_stall_time_seconds_total", "systemd_unit_pressure_stall_time_seconds_total"];
const POOL_WAIT: [&str; 3] = [
    "hikaricp_connections_acquire_seconds_sum",
    "go_sql_wait_duration_seconds_total",
    "db_client_connection_wait_time_seconds_sum",
];
const ON_CPU: [&str; 3] =
    [samples::PROCESS_CPU, "container_cpu_usage_seconds_total", "process_cpu_seconds_total"];

struct Part {
    name: String,
    /// Of the added time, from 0 to 1.
    share: f64,
    clue: Option<Clue>,
}

/// The seconds per second of one kind, over all of a service's instances.
pub(super) struct Usage<'a> {
    pub(super) levels: Levels,
    /// Those that have a good part of the increase.
    instances: f64,
    series: Vec<&'a Samples>,
    /// The series with the largest increase.
    worst: &'a Samples,
}

/// Where the added time goes, and the clues of the parts that are large enough to be a cause.
pub(super) fn divide(case: &Case) -> (Vec<TimeShare>, Vec<Clue>) {
    if !case.is_waiting() {
        return (vec![], vec![]);
    }
    let waits = |it: &&Callee| matches!(it.signal, Signal::Latency | Signal::Pending);
    let call =
        |it: &Callee| Part { name: format!("calls to {}", plain(&it.name)), share: it.share, clue: None };
    let callees = case.node.callees.iter().filter(waits);
    // A caller that is short of CPU also sees its calls take longer than their servers do.
    let own = 1.0 - callees.clone().filter(|it| it.is_confirmed).map(|it| it.share).sum::<f64>().min(1.0);
    let whole = |name: &str, clue: Clue| Part {
        name: name.to_owned(),
        share: own.max(CAUSE_SHARE_MIN),
        clue: Some(clue),
    };
    let (paused, throttled) = (pauses(case), throttling(case));
    let is_collecting = paused.as_ref().is_some_and(|it| it.share >= CAUSE_SHARE_MIN);
    let mut parts = Vec::from_iter(lock::holder(case).map(|clue| whole("waiting for a lock", clue)));
    parts.extend(resources::network(case).map(|clue| whole("the network", clue)));
    // Collecting garbage is itself CPU time.
    parts.extend(paused.into_iter().chain(on_cpu(case).filter(|_| !is_collecting)).chain(fan_out(case)));
    parts.extend(throttled.into_iter().chain(run_queue(case, own)).chain(disk(case)).chain(pool(case, own)));
    let is_explained = |parts: &[Part]| parts.iter().any(|part| part.share >= CAUSE_SHARE_MIN) || own < 0.5;
    parts.extend(slower_calls(case).filter(|_| !is_explained(&parts)));
    let is_explained = is_explained(&parts);
    parts.extend(callees.map(call));
    parts.sort_by(|a, b| b.share.total_cmp(&a.share));

    let (mut left, mut shares, mut clues) = (1.0, vec![], vec![]);
    let added = case.node.comparison().added_mean_micros();
    for Part { name, share, clue } in parts {
        clues.extend(clue.filter(|_| share >= CAUSE_SHARE_MIN));
        let share = share.min(left);
        if share >= SHOWN_SHARE_MIN {
            shares.push(TimeShare { name, micros: (share * added).round() });
            left -= share;
        }
    }
    let name = if case.node.is_outside { "the network or a queue" } else { "unexplained" }.to_owned();
    shares.extend((left >= SHOWN_SHARE_MIN).then(|| TimeShare { name, micros: (left * added).round() }));
    shares.sort_by(|a, b| b.micros.total_cmp(&a.micros));
    shares.retain(|_| added > 0.0);
    clues.extend(remainder(case).filter(|_| !is_explained));
    (shares, clues)
}

/// The first of these counters that has risen, or else that the service has.
fn usage<'a>(case: &Case<'a>, metrics: &[&str]) -> Option<Usage<'a>> {
    usage_if(case, metrics, |_| true)
}

pub(super) fn run_queue_usage<'a>(case: &Case<'a>) -> Option<Usage<'a>> {
    usage(case, &RUN_QUEUE)
}

fn usage_if<'a>(case: &Case<'a>, metrics: &[&str], keep: impl Fn(&Samples) -> bool) -> Option<Usage<'a>> {
    let of = |metric: &&str| {
        let all = case.details.samples.iter().filter(|it| it.metric == *metric && keep(it));
        let all = Vec::from_iter(all.filter_map(|it| Some((it, it.rate(case.window())?))));
        let (worst, most) = *all.iter().max_by(|a, b| a.1.added().total_cmp(&b.1.added()))?;
        let add = |sum: Levels, (_, it): &(_, Levels)| Levels {
            before: sum.before + it.before,
            during: sum.during + it.during,
        };
        let instances = all.iter().filter(|(_, it)| it.added() >= most.added() / 2.0).count() as f64;
        let levels = all.iter().fold(Levels::default(), add);
        Some(Usage { levels, instances, series: all.into_iter().map(|(it, _)| it).collect(), worst })
    };
    metrics.iter().filter_map(of).min_by_key(|usage| usage.levels.added() == 0.0)
}

impl Usage<'_> {
    /// The share of the added time that so much more stalling accounts for.
    fn stall_share(&self, case: &Case, added: f64) -> f64 {
        let has_doubled = self.levels.during >= 2.0 * self.levels.before && added >= 0.01;
        if has_doubled { ratio(added, added_per_second(case).min(self.instances)).min(1.0) } else { 0.0 }
    }

    /// Such as "for 85% of the time, up from 1%".
    fn text(&self) -> String {
        match [self.levels.during, self.levels.before].map(|it| it / self.instances) {
            [during @ ..=1.05, before] => {
                format!("for {} of the time, up from {}", percent(during), percent(before))
            }
            [during, before] => {
                format!("with {} threads on average, up from {}", amount(during), amount(before))
            }
        }
    }

    fn chart(&self, name: &str, unit: EvidenceUnit) -> Option<EvidenceChart> {
        chart(name, unit, &summed(self.series.iter().map(|it| it.rates())))
    }
}

/// The seconds by which all requests together take longer, per second. Unbounded if they do not end.
fn added_per_second(case: &Case) -> f64 {
    let comparison = case.node.comparison();
    if comparison.during.pending + comparison.during.unanswered() > 0.1 * comparison.during.requests {
        return f64::INFINITY;
    }
    comparison.added_micros() / 1e6 / case.window().during_seconds()
}

fn host_link(case: &Case, series: &Samples) -> String {
    if series.host.is_empty() {
        case.tab_link("instances")
    } else {
        link("hosts", &series.host, case.window(), &[])
    }
}

fn on_cpu(case: &Case) -> Option<Part> {
    let measured = usage(case, &ON_CPU);
    let (clue, added) = resources::cpu(case, measured.as_ref().map(|it| it.levels))?;
    let share = ratio(added, added_per_second(case).min(1.0)).clamp(CAUSE_SHARE_MIN, 1.0);
    let clue = clue.with_chart(measured.and_then(|it| it.chart("CPUs", EvidenceUnit::Number)));
    Some(Part { name: "on CPU".to_owned(), share, clue: Some(clue) })
}

fn throttling(case: &Case) -> Option<Part> {
    let usage = usage(case, &THROTTLED)?;
    let is_limit = |it: &&Samples| it.metric.ends_with("_cpu_limit") && it.labels == usage.worst.labels;
    let limit =
        case.details.samples.iter().find(is_limit).map(|it| format!(" of {} CPUs", amount(it.last())));
    let text = format!("it is throttled at its CPU limit{} {}", limit.unwrap_or_default(), usage.text());
    let clue = Clue::new(Role::Saturation, Cause::Throttling, text, host_link(case, usage.worst));
    let clue = Some(clue.with_chart(usage.chart("Throttled", EvidenceUnit::Ratio)));
    Some(Part {
        name: "CPU throttling".to_owned(),
        share: usage.stall_share(case, usage.levels.added()),
        clue,
    })
}

/// `own` is the share that no callee has.
fn run_queue(case: &Case, own: f64) -> Option<Part> {
    let (waiting, throttled) =
        (usage(case, &RUN_QUEUE)?, usage(case, &THROTTLED).map(|it| it.levels.added()));
    // Throttled threads are in a run queue too.
    let share = waiting.stall_share(case, waiting.levels.added()).min(own)
        * if throttled >= Some(0.1) { 0.0 } else { 1.0 };
    let host = &waiting.worst.host;
    let others = case.details.neighbors.iter().filter(|it| it.service != case.service);
    // Whatever uses most is not to blame unless it has just taken a good part of the host.
    let cpus = case.details.hosts.iter().find(|it| it.name == *host).map_or(1.0, |it| it.cpus);
    let has_taken = |(_, it): &(&str, Levels)| it.added() >= cpus / 4.0 && it.during >= 2.0 * it.before;
    let neighbor = samples::greediest(others, host, samples::PROCESS_CPU).filter(has_taken);
    let reason = match (neighbor, usage(case, &[samples::PROCESS_CPU])) {
        (Some((name, it)), _) => {
            format!("while {} uses {} CPUs, up from {}", code(name), amount(it.during), amount(it.before))
        }
        (None, Some(own)) => format!(
            "and it gets only {} CPUs, because of a CPU quota or other processes",
            amount(own.levels.during)
        ),
        (None, None) => "because of a CPU quota or other processes".to_owned(),
    };
    let text = format!("it waits for a CPU of {} {}, {reason}", plain(host), waiting.text());
    let clue = Clue::new(Role::Saturation, Cause::CpuContention, text, host_link(case, waiting.worst))
        .about(format!("the CPUs of {}", plain(host)))
        .with_chart(waiting.chart("Waiting threads", EvidenceUnit::Number));
    let clue = Some(Clue { is_shared: neighbor.is_some(), ..clue });
    Some(Part { name: "waiting for a CPU".to_owned(), share, clue })
}

fn pauses(case: &Case) -> Option<Part> {
    let usage = usage(case, &PAUSED)?;
    let of_heap = |metric: &'static str| {
        let is_heap = move |it: &&Samples| it.metric == metric && it.label("jvm_memory_type") == "heap";
        case.details
            .samples
            .iter()
            .filter(is_heap)
            .filter(|it| it.host == usage.worst.host)
            .map(Samples::last)
            .sum::<f64>()
    };
    let (used, limit) = (of_heap("jvm_memory_used_bytes"), of_heap("jvm_memory_limit_bytes"));
    let mut text = format!("it pauses for garbage collection {}", usage.text());
    text.extend(
        (limit > 0.0).then(|| format!(", with {} of its heap of {} in use", bytes(used), bytes(limit))),
    );
    let clue = Clue::new(Role::Fault, Cause::GarbageCollection, text, case.tab_link("instances"));
    let clue = Some(clue.with_chart(usage.chart("Paused", EvidenceUnit::Ratio)));
    Some(Part {
        name: "garbage collection".to_owned(),
        share: usage.stall_share(case, usage.levels.added()),
        clue,
    })
}

fn disk(case: &Case) -> Option<Part> {
    let (window, is_io) = (case.window(), |it: &Samples| it.label("pressure_resource") == "io");
    let own = [usage(case, &DISK_WAIT), usage_if(case, &PRESSURE, is_io)].into_iter().flatten();
    // Without figures of its own, a service that keeps using the disk shares the host's wait for it.
    let uses_disk = usage(case, &[samples::PROCESS_IO]).is_some_and(|it| it.levels.during >= 20_000.0);
    let of_host = || {
        usage_if(case, &["system_pressure_stall_time_seconds_total"], is_io)
            .filter(|it| uses_disk && it.levels.added() >= 0.2)
    };
    let waiting = own.max_by(|a, b| a.levels.added().total_cmp(&b.levels.added())).or_else(of_host);
    let file_rate = |(name, before, during): &(String, Option<f64>, Option<f64>)| {
        let before = ratio(before.unwrap_or(0.0), window.before_seconds());
        (name.clone(), (during.unwrap_or(0.0) / window.during_seconds() - before) / 1e6)
    };
    let files = case.details.files.iter().map(file_rate).max_by(|a, b| a.1.total_cmp(&b.1));
    let by_files =
        files.as_ref().map_or(0.0, |(_, added)| ratio(*added, added_per_second(case).min(1.0)).min(1.0));
    let share = waiting.as_ref().map_or(0.0, |it| it.stall_share(case, it.levels.added())).max(by_files);
    let host = waiting
        .as_ref()
        .map(|it| it.worst.host.as_str())
        .or_else(|| Some(&case.details.hosts.first()?.name))?;

    let mut text = format!("it waits for the disk of {}", plain(host));
    text.extend(
        files.filter(|_| by_files >= CAUSE_SHARE_MIN).map(|(name, _)| format!(" in {}", code(&name))),
    );
    let of_disks = |metric| usage_if(case, &[metric], |it| it.host == host).map(|it| it.levels);
    if let Some((time, count)) =
        of_disks("system_disk_operation_time_seconds_total").zip(of_disks("system_disk_operations_total"))
    {
        let (before, during) =
            (ratio(time.before, count.before) * 1e6, ratio(time.during, count.during) * 1e6);
        text.extend(
            (during >= 2.0 * before)
                .then(|| format!(", whose latency is {}, up from {}", duration(during), duration(before))),
        );
    }
    let user = samples::greediest(case.details.neighbors.iter(), host, samples::PROCESS_IO)
        .filter(|(_, it)| it.added() >= 1e6);
    text.extend(
        user.map(|(name, it)| format!(", while {} reads and writes {}/s", code(name), bytes(it.during))),
    );
    let clue = Clue::new(Role::Saturation, Cause::DiskIo, text, link("hosts", host, window, &[]));
    let clue = clue
        .about(format!("the disk of {}", plain(host)))
        .with_chart(waiting.and_then(|it| it.chart("Waiting for I/O", EvidenceUnit::Ratio)));
    Some(Part { name: "disk I/O".to_owned(), share, clue: Some(Clue { is_shared: true, ..clue }) })
}

fn pool(case: &Case, own: f64) -> Option<Part> {
    // A slow callee also exhausts the pool for it.
    let is_own = !case.node.callees.iter().any(|it| matches!(it.signal, Signal::Latency | Signal::Pending));
    let measured = usage(case, &POOL_WAIT)
        .filter(|it| is_own && it.levels.added() >= CAUSE_SHARE_MIN * added_per_second(case).min(1.0));
    let calls_link = |callee: &str| {
        link(
            "requests",
            "",
            case.window(),
            &[("filter", &format!("{} {}", term("client", case.service), term("server", callee)))],
        )
    };
    let (text, subject, link) = match case.node.bottleneck.as_ref().filter(|_| is_own) {
        Some(Bottleneck::Calls { callee, width }) => {
            let text = format!(
                "its requests wait for a connection to {}: it uses only {width} at a time",
                plain(callee)
            );
            (text, plain(callee), calls_link(callee))
        }
        Some(Bottleneck::Starved { callee }) => {
            let text = format!(
                "its requests wait for a pool or a lock before they reach {}, which it has stopped calling",
                plain(callee)
            );
            (text, plain(callee), calls_link(callee))
        }
        Some(Bottleneck::Workers { width }) => (
            format!("requests queue because it serves only {width} at a time"),
            String::new(),
            case.tab_link("dependencies"),
        ),
        None => {
            let usage = measured.as_ref()?;
            let per_request = ratio(
                usage.levels.during * 1e6 * case.window().during_seconds(),
                case.node.served().during.requests,
            );
            let text = format!(
                "its requests wait {} for a connection from its pool ({})",
                duration(per_request),
                code(&usage.worst.metric)
            );
            (text, String::new(), case.service_link())
        }
    };
    let chart = measured.and_then(|it| it.chart("Requests that wait", EvidenceUnit::Number));
    let clue = Clue::new(Role::Saturation, Cause::Pool, text, link).about(subject).with_chart(chart);
    // This is inferred, so a wait that was measured comes first.
    Some(Part { name: "waiting for a pool".to_owned(), share: 0.6 * own, clue: Some(clue) })
}

fn fan_out(case: &Case) -> Option<Part> {
    let it = case.node.fan_out.as_ref()?;
    let text = format!(
        "it calls {} {} times per request, up from {}",
        plain(&it.other),
        amount(it.during),
        amount(it.before)
    );
    let filter = format!("{} {}", term("client", case.service), term("server", &it.other));
    let link = link("requests", "", case.window(), &[("filter", &filter)]);
    let clue = if it.are_retries {
        observation(text, link)
    } else {
        Clue::new(Role::Fault, Cause::FanOut, text, link).about(plain(&it.other))
    };
    Some(Part { name: format!("more calls to {}", plain(&it.other)), share: it.share, clue: Some(clue) })
}

fn slower_calls(case: &Case) -> Option<Part> {
    let (callee, share) = case.node.slower_callee.as_ref()?;
    let name = format!("calls to {}", plain(callee));
    let text = format!("{} of its added time is in {name}, which take only a little longer", percent(*share));
    let filter = format!("{} {}", term("client", case.service), term("server", callee));
    let link = link("requests", "", case.window(), &[("filter", &filter)]);
    Some(Part { name, share: *share, clue: Some(Clue::new(Role::Saturation, Cause::Unknown, text, link)) })
}

/// Where the time is that nothing accounts for, as far as that is known.
fn remainder(case: &Case) -> Option<Clue> {
    let text = if case.node.is_outside {
        let overflows = ["container_network_listen_overflows_total", "system_network_listen_overflows_total"];
        match usage(case, &overflows).filter(|it| it.levels.added() >= 0.1) {
            Some(_) => "it responds as fast as before, but its accept queue overflows",
            None => "it responds as fast as before, so the time is spent in the network or in a queue",
        }
    } else {
        usage(case, &[samples::PROCESS_CPU]).filter(|_| case.signal() == Signal::Latency)?;
        "the time is spent waiting inside it, as for a lock, a pool or a timer, and not on CPU or in calls"
    };
    Some(Clue::new(Role::Saturation, Cause::Unknown, text.to_owned(), case.requests_link("")))
}
