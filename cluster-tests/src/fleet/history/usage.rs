//! What agents report about containers, JVMs and hosts: the series that their pages read.
//!
//! These have the last hour only, because a day of them would triple the time to generate the fleet.

use std::ops::Range;

use super::{
    DAY, names,
    telemetry::{SAMPLE_INTERVAL, of_shard},
};
use crate::fleet::{Size, sql::Insert};

/// A metric's name, its further labels as SQL, and a gauge's value or a counter's increase per sample.
type Series = (&'static str, &'static str, f64);

const CONTAINER: &[Series] = &[
    ("container_cpu_time_seconds_total", "", 3.0),
    ("container_cpu_throttled_time_seconds_total", "", 0.01),
    ("container_memory_working_set_bytes", "", 3e8),
    ("container_restarts_total", "", 0.0),
    ("container_oom_kills_total", "", 0.0),
];
const JVM: &[Series] = &[
    ("jvm_memory_used_bytes", "'jvm_memory_type', 'heap'", 2e8),
    ("jvm_memory_limit_bytes", "'jvm_memory_type', 'heap'", 1e9),
    ("jvm_gc_time_seconds_total", "", 0.1),
    ("jvm_safepoint_time_seconds_total", "", 0.1),
    ("jvm_thread_count", "", 60.0),
];
const HOST: &[Series] = &[
    ("system_cpu_time_seconds_total", "'cpu_mode', 'idle'", 300.0),
    ("system_cpu_time_seconds_total", "'cpu_mode', 'user'", 150.0),
    ("system_cpu_time_seconds_total", "'cpu_mode', 'system'", 30.0),
    ("system_cpu_logical_count", "", 16.0),
    ("system_cpu_load_average_1m", "", 6.0),
    ("system_memory_linux_available_bytes", "", 3e10),
    ("system_memory_limit_bytes", "", 6.4e10),
    ("system_disk_io_bytes_total", "'disk_io_direction', 'write'", 1e7),
    ("system_network_io_bytes_total", "'network_io_direction', 'receive'", 1e8),
    ("system_oom_kills_total", "", 0.0),
    ("system_uptime_seconds", "", 1e6),
    ("system_filesystem_limit_bytes", "'system_filesystem_mountpoint', '/'", 1e12),
    (
        "system_filesystem_usage_bytes",
        "'system_filesystem_mountpoint', '/', 'system_filesystem_state', 'used'",
        4e11,
    ),
    (
        "system_filesystem_usage_bytes",
        "'system_filesystem_mountpoint', '/', 'system_filesystem_state', 'free'",
        6e11,
    ),
    (
        "system_filesystem_inodes_usage",
        "'system_filesystem_mountpoint', '/', 'system_filesystem_state', 'used'",
        1e6,
    ),
    (
        "system_filesystem_inodes_usage",
        "'system_filesystem_mountpoint', '/', 'system_filesystem_state', 'free'",
        9e6,
    ),
];

/// The series that each of the pods from 1 to `count` has. A host's are those of its first pod.
struct Group {
    series: &'static [Series],
    count: u32,
    of_pods: bool,
}

/// A third of the pods run a JVM.
fn groups(size: Size) -> [Group; 3] {
    [
        Group { series: CONTAINER, count: size.pods(), of_pods: true },
        Group { series: JVM, count: size.pods() / 3, of_pods: true },
        Group { series: HOST, count: size.hosts, of_pods: false },
    ]
}

/// The statements for these Unix seconds. `is_first` says that no earlier ones have run.
pub(super) fn statements(size: Size, shard: u32, seconds: &Range<u32>, is_first: bool) -> Vec<String> {
    let midnight = Some(seconds.start.next_multiple_of(DAY)).filter(|it| seconds.contains(it));
    let ticks = seconds.start.div_ceil(SAMPLE_INTERVAL)..seconds.end.div_ceil(SAMPLE_INTERVAL);
    let mut statements = vec![];
    for group in groups(size) {
        let days = is_first.then_some(seconds.start).into_iter().chain(midnight);
        statements.extend(days.map(|second| group.series_rows(size, shard, second)));
        statements.extend((!ticks.is_empty()).then(|| group.samples(size, shard, &ticks)));
    }
    statements
}

impl Group {
    /// An SQL array's element for series `k`.
    fn each(&self, element: impl Fn(&Series) -> String) -> String {
        format!("[{}][1 + k]", Vec::from_iter(self.series.iter().map(element)).join(", "))
    }

    /// Defines series `k` of pod `p` for the `number`s of a source that has `rows` for each.
    fn aliases(&self, rows: usize) -> String {
        let (series, name) = (self.series.len(), self.each(|(name, ..)| format!("'{name}'")));
        format!(
            "1 + intDiv(number, {rows} * {series}) AS p, intDiv(number, {rows}) % {series} AS k, \
             {name} AS name, toUInt32(cityHash64(name)) AS name_key, cityHash64(name, p, k) AS id, \
             endsWith(name, '_total') AS is_counter"
        )
    }

    fn source(&self, size: Size, shard: u32, rows: usize) -> String {
        of_shard(size, shard, &format!("numbers({})", self.count as usize * self.series.len() * rows))
    }

    fn series_rows(&self, size: Size, shard: u32, second: u32) -> String {
        let host = names::host_of(size, "p");
        let (insert, pod) = if self.of_pods {
            (names::tags(Insert::default(), size, "p"), ", 'k8s_pod_name', toString(p)")
        } else {
            (Insert::default().set("host_id", &host), "")
        };
        let labels = format!(
            "mapConcat(map('job', 'metaflow-agent', 'instance', concat('host-', toString({host})){pod}), {})",
            self.each(|(_, labels, _)| format!("CAST(map({labels}), 'Map(String, String)')"))
        );
        insert
            .set_all([("metric_key", "name_key"), ("series_id", "id"), ("metric", "name")])
            .set_all([("labels", &*labels), ("metric_type", "if(is_counter, 'counter', 'gauge')")])
            .set("time", format!("toDateTime({second})"))
            .into_sql("telemetry.series", &self.aliases(1), &self.source(size, shard, 1))
    }

    fn samples(&self, size: Size, shard: u32, ticks: &Range<u32>) -> String {
        let aliases = format!(
            "{}, {} + number % {} AS tick, {} AS amount, intHash64(id + tick) % 100 / 1000 AS noise",
            self.aliases(ticks.len()),
            ticks.start,
            ticks.len(),
            self.each(|(.., amount)| format!("{amount:?}")),
        );
        Insert::default()
            .set_all([("metric_key", "name_key"), ("series_id", "id")])
            .set("value", "round(amount * (if(is_counter, tick, 1) + noise), 2)")
            .set("time", format!("toDateTime(tick * {SAMPLE_INTERVAL})"))
            .into_sql("telemetry.samples", &aliases, &self.source(size, shard, ticks.len()))
    }
}
