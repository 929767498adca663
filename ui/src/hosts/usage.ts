/** PromQL for the usage of hosts, pods and processes (see docs/host-metrics.md). */

import { matcher, rate, vector, type Labels } from "../shared/api/prometheus";

interface Range {
  from: number;
  to: number;
}

export interface UsageChart {
  title: string;
  about?: string;
  query: string;
  unit: string;
}

/** Other senders, such as cAdvisor, have metrics of the same names. */
const selecting =
  (tags: Labels) =>
  (metric: string, ...more: string[]) => {
    const own = Object.entries(tags).map(([name, value]) => matcher(`metaflow_${name}`, value));
    return `${metric}{${[matcher("job", "metaflow-agent"), ...own, ...more].join(", ")}}`;
  };

/** Gives a query's only series a name for the legend. */
const named = (name: string, query: string) => `label_replace(${query}, "series", "${name}", "", "")`;

/** CPU and memory of the matching processes, with a line for each value of the tags in `lines`. */
export function processCharts(tags: Labels, lines: string[], range: Range): UsageChart[] {
  const by = [...lines.map((tag) => `metaflow_${tag}`), "systemd_unit"].join(", ");
  const of = selecting(tags);
  const cpu = rate(of("process_cpu_time_seconds_total"), range);
  return [
    { title: "CPU", about: "percent of one core", query: `sum by (${by}) (${cpu})`, unit: "percentunit" },
    {
      title: "Memory",
      about: "resident",
      query: `sum by (${by}) (${of("process_memory_usage_bytes")})`,
      unit: "decbytes",
    },
  ];
}

export function processDisk(tags: Labels, range: Range): UsageChart {
  const moved = rate(selecting(tags)("process_disk_io_bytes_total"), range);
  return { title: "Disk I/O", query: `sum by (disk_io_direction) (${moved})`, unit: "Bps" };
}

/** Usage of the containers that match, such as those of a pod. */
export function containerCharts(tags: Labels, range: Range): UsageChart[] {
  const of = selecting(tags);
  const each = (query: string) => `sum by (container_name) (${query})`;
  const limit = named("limit", each(of("container_memory_limit_bytes")));
  return [
    {
      title: "CPU",
      about: "percent of one core",
      query: each(rate(of("container_cpu_time_seconds_total"), range)),
      unit: "percentunit",
    },
    {
      title: "Memory",
      about: "working set",
      query: `${each(of("container_memory_working_set_bytes"))} or ${limit}`,
      unit: "decbytes",
    },
    {
      title: "CPU throttling",
      about: "share of the time",
      query: each(rate(of("container_cpu_throttled_time_seconds_total"), range)),
      unit: "percentunit",
    },
  ];
}

export function hostCharts(host: string, range: Range): UsageChart[] {
  const of = selecting({ host });
  const by = (label: string, metric: string, ...more: string[]) =>
    `sum by (${label}) (${rate(of(metric, ...more), range)})`;
  const space = (state: string) =>
    `sum by (system_filesystem_mountpoint) (${of("system_filesystem_usage_bytes", state)})`;
  const cores = `sum(${of("system_cpu_logical_count")})`;
  const total = `sum(${of("system_memory_limit_bytes")})`;
  const used = `${total} - sum(${of("system_memory_linux_available_bytes")})`;
  const load = `sum(${of("system_cpu_load_average_1m")})`;
  return [
    {
      title: "CPU",
      about: "percent of all cores",
      query: `${by("cpu_mode", "system_cpu_time_seconds_total", 'cpu_mode!="idle"')} / scalar(${cores})`,
      unit: "percentunit",
    },
    { title: "Memory", query: `${named("used", used)} or ${named("total", total)}`, unit: "decbytes" },
    {
      title: "Load",
      about: "one-minute average",
      query: `${named("load", load)} or ${named("cores", cores)}`,
      unit: "short",
    },
    { title: "Disk I/O", query: by("disk_io_direction", "system_disk_io_bytes_total"), unit: "Bps" },
    {
      title: "Disk utilization",
      about: "share of the time",
      query: by("system_device", "system_disk_io_time_seconds_total"),
      unit: "percentunit",
    },
    {
      title: "File systems",
      about: "share of the space that is used",
      query: `${space('system_filesystem_state="used"')} / ${space('system_filesystem_state=~"used|free"')}`,
      unit: "percentunit",
    },
    {
      title: "Network",
      query: by("network_io_direction", "system_network_io_bytes_total"),
      unit: "Bps",
    },
  ];
}

export type Usage<Key extends string> = { name: string } & Record<Key, number | null>;

/** Runs instant queries at the end of the range, and joins their results by a label. */
async function table<Key extends string>(
  queries: Record<Key, string>,
  label: string,
  range: Range,
  signal: AbortSignal,
) {
  const run = async ([key, query]: [string, string]) => ({
    key,
    ...(await vector(query, label, range.to, signal)),
  });
  const columns = await Promise.all(Object.entries<string>(queries).map(run));
  const names = new Set(columns.flatMap(({ values }) => [...values.keys()]));
  const rows = [...names].map(
    (name) =>
      ({
        name,
        ...Object.fromEntries(columns.map(({ key, values }) => [key, values.get(name) ?? null])),
      }) as Usage<Key>,
  );
  return { rows, notes: [...new Set(columns.flatMap(({ notes }) => notes))] };
}

/** The peak of a sum is found in at most this many steps. */
const PEAK_STEPS = 180;
/** Only steps that are multiples of this are read from summaries. */
const SUMMARY_SECONDS = 300;

/** The mean CPU and peak memory of a host's processes in the range. */
export function processes(host: string, range: Range, signal: AbortSignal) {
  const whole = Math.max(Math.round(range.to - range.from), 120);
  const over = (reducer: string, metric: string, seconds = whole) =>
    `sum by (metaflow_process) (${reducer}(${selecting({ host })(metric)}[${seconds}s]))`;
  // Adding up the peaks of the whole range would count a container and its replacement together. A new
  // process only has samples after the subquery's last step.
  const unit = whole > 60 * PEAK_STEPS ? SUMMARY_SECONDS : 60;
  const step = Math.ceil(whole / PEAK_STEPS / unit) * unit;
  const peak = over("max_over_time", "process_memory_usage_bytes", step);
  const peaks = `max_over_time((${peak})[${whole}s:${step}s]) or ${named("latest", peak)}`;
  const queries = {
    cpu: over("rate", "process_cpu_time_seconds_total"),
    memory: `max by (metaflow_process) (${peaks})`,
    count: over("last_over_time", "process_count"),
    restarts: over("increase", "process_restarts_total"),
    kills: over("increase", "process_oom_kills_total"),
  };
  return table(queries, "metaflow_process", range, signal);
}
