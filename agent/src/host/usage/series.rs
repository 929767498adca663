//! Names the usage metrics, and collects one sample of each series. No I/O.

use std::collections::BTreeMap;

use metaflow_intake_formats::{Batch, Group as Source, Labels, Metadata, MetricType, Sample, Series};

use super::groups::{Counters, Group, OTHER};

/// A metric's name and description. Names that end in `_total` are counters.
pub(crate) type Metric = (&'static str, &'static str);

const PROCESS_CPU: Metric = ("process_cpu_time_seconds_total", "CPU time of the processes");
const PROCESS_IO: Metric =
    ("process_disk_io_bytes_total", "Bytes that the processes read and wrote on disks");
const CONTAINER_CPU: Metric = ("container_cpu_time_seconds_total", "CPU time of the container");
const CONTAINER_IO: Metric = ("container_disk_io_bytes_total", "Bytes read and written on disks");

/// Builds the batch of one sample.
pub(crate) struct Writer {
    host: Labels,
    time_ms: i64,
    /// What the series of the last source have in common.
    labels: Labels,
    sources: Vec<Source>,
    descriptions: BTreeMap<&'static str, &'static str>,
}

impl Writer {
    /// Begins with the host's own series.
    pub(super) fn new(host: &Labels, time_ms: i64) -> Self {
        let (labels, sources, descriptions) = Default::default();
        let mut writer = Self { host: host.clone(), time_ms, labels, sources, descriptions };
        writer.begin(&Labels::default(), &[]);
        writer
    }

    pub(crate) fn add(&mut self, (name, help): Metric, labels: &[(&str, &str)], value: f64) {
        self.descriptions.insert(name, help);
        let series = Series {
            name: name.to_owned(),
            labels: self.labels.iter().chain(labels.iter().copied()).collect(),
            // An empty sum is -0.
            samples: vec![Sample { time_ms: self.time_ms, value: value + 0.0 }],
            ..Series::default()
        };
        self.sources.last_mut().expect("the host is the first source").series.push(series);
    }

    pub(super) fn process(&mut self, labels: &Labels, group: &Group) {
        let pid = group.leader.as_ref().map_or(0, |leader| leader.pid).to_string();
        self.begin(labels, &[("process.pid", &pid)]);
        self.counters(PROCESS_CPU, PROCESS_IO, &group.total.counters);
        for (name, help, value) in [
            ("process_count", "Running processes", group.members.into()),
            ("process_thread_count", "Threads of the processes", group.total.threads),
            ("process_memory_usage_bytes", "Resident memory of the processes", group.total.memory),
            ("process_restarts_total", "Starts after all processes had exited", group.restarts as f64),
            ("process_oom_kills_total", "Processes that the OOM killer ended", group.oom_kills as f64),
        ] {
            self.add((name, help), &[], value);
        }
        if let Some(jvms) = &group.jvms {
            jvms.write(self);
        }
    }

    pub(super) fn container(&mut self, labels: &Labels, group: &Group) {
        let id = group.leader.as_ref().map_or("", |leader| &leader.container_id);
        let pod = labels.get("k8s_pod_uid").unwrap_or("");
        self.begin(labels, &[("container.id", id), ("k8s.pod.uid", pod)]);
        let total = &group.total;
        self.counters(CONTAINER_CPU, CONTAINER_IO, &total.counters);
        for (name, help, value) in [
            ("container_cpu_throttled_time_seconds_total", "Time at the CPU limit", total.counters.throttled),
            ("container_memory_usage_bytes", "Memory, including the page cache", total.memory),
            ("container_memory_working_set_bytes", "Memory, except inactive page cache", total.working_set),
            ("container_restarts_total", "Restarts of the container", group.restarts as f64),
            ("container_oom_kills_total", "Processes that the OOM killer ended", group.oom_kills as f64),
        ] {
            self.add((name, help), &[], value);
        }
        if total.memory_limit > 0.0 {
            self.add(("container_memory_limit_bytes", "Memory limit"), &[], total.memory_limit);
        }
    }

    pub(super) fn finish(self) -> Batch {
        let describe = |(name, help): Metric| {
            let kind = if name.ends_with("_total") { MetricType::Counter } else { MetricType::Gauge };
            let unit = ["seconds", "bytes"].into_iter().find(|unit| name.contains(unit)).unwrap_or("");
            Metadata { name: name.to_owned(), kind, help: help.to_owned(), unit: unit.to_owned() }
        };
        let metadata = self.descriptions.into_iter().map(describe).collect();
        Batch { groups: self.sources, metadata, ..Batch::default() }
    }

    /// Starts a source. The labeler finds its tags by the attributes in `origin`.
    fn begin(&mut self, labels: &Labels, origin: &[(&str, &str)]) {
        self.labels = self.host.iter().chain(labels.iter()).collect();
        let is_mixed = labels.iter().any(|(_, value)| value == OTHER);
        let origin = origin.iter().copied().filter(|(_, value)| !value.is_empty() && !is_mixed);
        // With an instance ID, the labels alone identify a series, so it continues when the origin changes.
        let host =
            [("host.name", self.host.get("host_name").unwrap_or("")), ("service.instance.id", "agent")];
        self.sources.push(Source { resource: origin.chain(host).collect(), ..Source::default() });
    }

    fn counters(&mut self, cpu: Metric, io: Metric, counters: &Counters) {
        self.add(cpu, &[("cpu_mode", "user")], counters.user);
        self.add(cpu, &[("cpu_mode", "system")], counters.system);
        self.add(io, &[("disk_io_direction", "read")], counters.read);
        self.add(io, &[("disk_io_direction", "write")], counters.written);
    }
}
