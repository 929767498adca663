//! The metrics of hosts, containers and processes, as agents and third parties report them.

use std::collections::BTreeMap;

use metaflow_api::diagnosis::{EvidenceChart, EvidenceUnit};

use crate::series::{Window, ratio};
use crate::text::{bytes, chart, plain};

pub(crate) const AGENT_JOB: &str = "metaflow-agent";
/// The agent's default interval.
pub(crate) const SAMPLE_SECONDS: u32 = 30;
/// Samples that are further apart belong to different periods.
const INTERVAL_SECONDS_MAX: u32 = 300;

pub(crate) const PROCESS_CPU: &str = "process_cpu_time_seconds_total";
pub(crate) const PROCESS_IO: &str = "process_disk_io_bytes_total";
pub(crate) const PROCESS_MEMORY: &str = "process_memory_usage_bytes";
pub(crate) const HOST_MEMORY_FREE: &str = "system_memory_linux_available_bytes";
const HOST_MEMORY: &str = "system_memory_limit_bytes";
const DISK_SPACE: &str = "system_filesystem_usage_bytes";
const INODES: &str = "system_filesystem_inodes_usage";
/// What a host can run out of.
pub(crate) const HOST_RESOURCES: [&str; 4] = [DISK_SPACE, INODES, HOST_MEMORY_FREE, HOST_MEMORY];
pub(crate) const HOST_METRICS: [&str; 11] = [
    DISK_SPACE,
    INODES,
    HOST_MEMORY_FREE,
    HOST_MEMORY,
    "system_cpu_logical_count",
    "system_cpu_load_average_1m",
    "system_cpu_time_seconds_total",
    "system_pressure_stall_time_seconds_total",
    "system_disk_operations_total",
    "system_disk_operation_time_seconds_total",
    "system_network_listen_overflows_total",
];
/// What an agent's series is about, within its host. The most telling comes first.
pub(crate) const OWNER_LABELS: [&str; 4] =
    ["k8s_pod_name", "container_name", "systemd_unit", "process_executable_name"];

pub(crate) const LIMITS: [Limit; 7] = [
    Limit::of_agent(Resource::Descriptors, "process_file_descriptor_count", "process_file_descriptor_limit"),
    Limit::of_agent(Resource::Tasks, "container_task_count", "container_task_limit"),
    Limit::of_agent(Resource::Tasks, "systemd_unit_task_count", "systemd_unit_task_limit"),
    Limit::of_agent(Resource::Memory, "container_memory_working_set_bytes", "container_memory_limit_bytes"),
    Limit::of_agent(
        Resource::Memory,
        "systemd_unit_memory_working_set_bytes",
        "systemd_unit_memory_limit_bytes",
    ),
    // Prometheus' client libraries, and cAdvisor.
    Limit::of_other(Resource::Descriptors, "process_open_fds", "process_max_fds"),
    Limit::of_other(
        Resource::Memory,
        "container_memory_working_set_bytes",
        "container_spec_memory_limit_bytes",
    ),
];

pub(crate) type Labels = BTreeMap<String, String>;

/// One series.
#[derive(Debug, Clone, Default)]
pub(crate) struct Samples {
    pub(crate) metric: String,
    pub(crate) host: String,
    pub(crate) service: String,
    pub(crate) labels: Labels,
    /// The oldest first.
    pub(crate) points: Vec<(u32, f64)>,
}

/// A gauge's mean or a counter's rate, in the baseline and during the incident.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Levels {
    pub(crate) before: f64,
    pub(crate) during: f64,
}

/// How fast one of the [`PROCESS_CPU`], [`PROCESS_IO`] or [`PROCESS_MEMORY`] series of a program grows.
#[derive(Debug, Clone, Default)]
pub(crate) struct Neighbor {
    pub(crate) metric: String,
    pub(crate) host: String,
    pub(crate) service: String,
    pub(crate) process: String,
    pub(crate) direction: String,
    pub(crate) before: f64,
    pub(crate) during: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resource {
    Descriptors,
    Tasks,
    Memory,
    HostMemory,
    DiskSpace,
    Inodes,
}

/// A metric, and the one with its limit.
pub(crate) struct Limit {
    resource: Resource,
    pub(crate) used: &'static str,
    pub(crate) limit: &'static str,
    pub(crate) is_from_agent: bool,
}

/// Something that is used, against what is allowed.
#[derive(Debug, Clone)]
pub(crate) struct Gauge<'a> {
    pub(crate) resource: Resource,
    pub(crate) series: &'a Samples,
    pub(crate) used: Vec<(u32, f64)>,
    pub(crate) limit: f64,
}

impl Limit {
    const fn of_agent(resource: Resource, used: &'static str, limit: &'static str) -> Self {
        Self { resource, used, limit, is_from_agent: true }
    }

    const fn of_other(resource: Resource, used: &'static str, limit: &'static str) -> Self {
        Self { resource, used, limit, is_from_agent: false }
    }
}

impl Levels {
    pub(crate) fn added(self) -> f64 {
        (self.during - self.before).max(0.0)
    }
}

impl Samples {
    pub(crate) fn label(&self, name: &str) -> &str {
        self.labels.get(name).map_or("", String::as_str)
    }

    pub(crate) fn last(&self) -> f64 {
        self.points.last().map_or(0.0, |(_, value)| *value)
    }

    /// A counter's rate per second, at the end of each interval.
    pub(crate) fn rates(&self) -> Vec<(u32, f64)> {
        self.intervals().map(|(start, end, growth)| (end, growth / f64::from(end - start))).collect()
    }

    /// A counter's rates. `None` until a sample has covered some of the incident.
    pub(crate) fn rate(&self, window: &Window) -> Option<Levels> {
        let baseline_end = window.baseline_span().map_or(0, |span| span.end);
        let (mut before, mut during) = ((0.0, 0.0), vec![]);
        for (start, end, growth) in self.intervals() {
            if end <= baseline_end {
                before = (before.0 + growth, before.1 + f64::from(end - start));
            } else if end > window.during().start {
                during.push((growth, f64::from(end - start), f64::from(end - start.max(window.since))));
            }
        }
        let before = ratio(before.0, before.1);
        // What the first interval has beyond the usual is from its part after the onset.
        let added: f64 = during.iter().map(|(growth, seconds, _)| growth - before * seconds).sum();
        let seconds: f64 = during.iter().map(|(.., overlap)| overlap).sum();
        (seconds >= 10.0).then(|| Levels { before, during: (before + added / seconds).max(0.0) })
    }

    /// The start, end and growth of a counter's intervals, without those in which it was reset.
    fn intervals(&self) -> impl Iterator<Item = (u32, u32, f64)> {
        let all = self.points.windows(2).map(|pair| (pair[0].0, pair[1].0, pair[1].1 - pair[0].1));
        all.filter(|(start, end, growth)| {
            (1..=INTERVAL_SECONDS_MAX).contains(&(end - start)) && *growth >= 0.0
        })
    }

    /// Whether both are about the same thing, whatever the value of one label.
    fn has_owner_of(&self, other: &Self, variant: &str) -> bool {
        let differs = |(name, _): &(&String, &String)| *name != variant;
        self.host == other.host && self.labels.iter().filter(differs).eq(other.labels.iter().filter(differs))
    }
}

impl Gauge<'_> {
    pub(crate) fn now(&self) -> f64 {
        self.used.last().map_or(0.0, |(_, used)| *used)
    }

    /// Whether all services on its host share it.
    pub(crate) fn is_of_host(&self) -> bool {
        matches!(self.resource, Resource::DiskSpace | Resource::Inodes | Resource::HostMemory)
    }

    /// Such as "the disk space of /var on web-1". It identifies the gauge.
    pub(crate) fn name(&self) -> String {
        let Samples { host, service, .. } = self.series;
        let labels =
            ["system_filesystem_mountpoint"].into_iter().chain(OWNER_LABELS).chain(["pod", "instance"]);
        let owner = labels.map(|name| self.series.label(name)).find(|it| !it.is_empty()).unwrap_or(service);
        let resource = match self.resource {
            Resource::Descriptors => "file descriptors",
            Resource::Tasks => "processes and threads",
            Resource::Memory => "memory",
            Resource::HostMemory => return format!("the memory of {}", plain(host)),
            Resource::DiskSpace => "disk space",
            Resource::Inodes => "inodes",
        };
        let place = if host.is_empty() { String::new() } else { format!(" on {}", plain(host)) };
        format!("the {resource} of {}{place}", plain(owner))
    }

    pub(crate) fn format(&self, value: f64) -> String {
        if self.unit() == EvidenceUnit::Bytes { bytes(value) } else { format!("{value:.0}") }
    }

    pub(crate) fn chart(&self) -> Option<EvidenceChart> {
        chart("Used", self.unit(), &self.used).map(|chart| EvidenceChart { limit: Some(self.limit), ..chart })
    }

    fn unit(&self) -> EvidenceUnit {
        match self.resource {
            Resource::Memory | Resource::HostMemory | Resource::DiskSpace => EvidenceUnit::Bytes,
            Resource::Descriptors | Resource::Tasks | Resource::Inodes => EvidenceUnit::Number,
        }
    }
}

/// Pairs the series with their limits.
pub(crate) fn gauges(all: &[Samples]) -> Vec<Gauge<'_>> {
    const STATE: &str = "system_filesystem_state";
    let of = |metric: &'static str| all.iter().filter(move |it| it.metric == metric);
    let partner = |series: &Samples, metric, state: &str| {
        of(metric).find(|it| it.label(STATE) == state && it.has_owner_of(series, STATE)).map(Samples::last)
    };
    let gauge =
        |resource, series, limit| Gauge { resource, series, used: Samples::clone(series).points, limit };
    let mut gauges = vec![];
    for Limit { resource, used, limit, .. } in &LIMITS {
        gauges.extend(of(used).filter_map(|it| Some(gauge(*resource, it, partner(it, limit, "")?))));
    }
    // Blocks that are reserved for root are of no use to a service.
    for (resource, metric) in [(Resource::DiskSpace, DISK_SPACE), (Resource::Inodes, INODES)] {
        let used = of(metric).filter(|it| it.label(STATE) == "used");
        gauges.extend(
            used.filter_map(|it| Some(gauge(resource, it, it.last() + partner(it, metric, "free")?))),
        );
    }
    for series in of(HOST_MEMORY_FREE) {
        let limit = partner(series, HOST_MEMORY, "").unwrap_or(0.0);
        let used = series.points.iter().map(|(time, free)| (*time, limit - free)).collect();
        gauges.push(Gauge { resource: Resource::HostMemory, series, used, limit });
    }
    gauges.retain(|gauge| gauge.limit > 0.0);
    gauges
}

/// The program on a host whose series of this metric have gained most, with their rates.
pub(crate) fn greediest<'a>(
    all: impl Iterator<Item = &'a Neighbor>,
    host: &str,
    metric: &str,
) -> Option<(&'a str, Levels)> {
    let mut programs: BTreeMap<&str, Levels> = BTreeMap::new();
    for it in all.filter(|it| it.host == host && it.metric == metric) {
        let sum = programs.entry(&it.process).or_default();
        *sum = Levels { before: sum.before + it.before, during: sum.during + it.during };
    }
    programs.into_iter().max_by(|a, b| a.1.added().total_cmp(&b.1.added()))
}

/// The sum of several series, at the times of the longest.
pub(crate) fn summed(all: impl IntoIterator<Item = Vec<(u32, f64)>>) -> Vec<(u32, f64)> {
    let mut all = Vec::from_iter(all);
    all.sort_by_key(Vec::len);
    let near = |points: &Vec<(u32, f64)>, time: u32| {
        let nearest = points.iter().min_by_key(|(at, _)| at.abs_diff(time));
        nearest.filter(|(at, _)| at.abs_diff(time) <= SAMPLE_SECONDS).map_or(0.0, |(_, value)| *value)
    };
    let times = all.last().into_iter().flatten().map(|(time, _)| *time);
    times.map(|time| (time, all.iter().map(|points| near(points, time)).sum())).collect()
}
