//! The fleet's logs, and the samples that a service's page charts.

use std::ops::Range;

use metaflow_counting::sql::table_name;
use metaflow_query::summaries;
use metaflow_schema::{
    enums::LogLevel,
    tables::{SAMPLES, summaries::SUMMARIES},
};

use super::{DAY, names, usage};
use crate::fleet::{Size, sql::Insert};

const LOG_SECONDS: u32 = 3_600;
const SAMPLE_SECONDS: u32 = DAY;
/// The agent's default.
pub(super) const SAMPLE_INTERVAL: u32 = 30;

/// Series `k` of pod `p`: CPU time in two modes, and memory.
const SERIES_PER_POD: u32 = 3;
const SERIES: &str = "if(k = 2, 'process_memory_usage_bytes', 'process_cpu_time_seconds_total') AS name, \
    toUInt32(cityHash64(name)) AS name_key, intHash64(3 * p + k) AS id";

/// Half of the lines have a unique request ID. One in 1,000 is a stack trace, one in 100,000 a rare error.
const BODY: &str = "multiIf(is_error, concat('java.lang.OutOfMemoryError: Java heap space in worker-', \
    toString(q % 64)), is_thrown, concat('shop.StockException: no item ', toString(q % 1000), \
    repeat('\\n\\tat shop.Stock.reserve(Stock.java:42)', 30)), number % 2 = 0, \
    concat('level=info msg=\"request completed\" method=GET path=/items/', \
    toString(q % 1000000), ' status=200 duration_ms=', toString(q % 997), ' request_id=', \
    lower(hex(sipHash128(number)))), is_warning, \
    concat('level=warn msg=\"upstream timeout, retrying\" peer=10.0.', \
    toString(q % 251), '.7:8080'), \
    concat('level=info msg=\"cache lookup finished\" component=session-store ', \
    'hit=true user=u', toString(q % 200000), ' bytes=', toString(q % 4001)))";

/// The statements for the time before a Unix second.
pub(in crate::fleet) fn history(size: Size, shard: u32, until: u32) -> Vec<String> {
    let first = until - SAMPLE_SECONDS;
    let mut statements = vec![logs(size, shard, &(until - LOG_SECONDS..until)), series(size, shard, first)];
    statements.extend(samples(size, shard, &(first..until)));
    statements.extend(usage::statements(size, shard, &(until - LOG_SECONDS..until), true));
    statements
}

/// The statements that summarize the past days of that [`history`]. The node would otherwise do this daily
/// work while its background cost is measured.
pub(in crate::fleet) fn summaries(until: u32) -> Vec<String> {
    let summarize = |hour: i64| {
        let hour_ms = hour * 3_600_000..(hour + 1) * 3_600_000;
        summaries::insert(&table_name(&SAMPLES), &table_name(&SUMMARIES), &hour_ms)
    };
    ((until - SAMPLE_SECONDS) / 3_600..until / DAY * 24).map(i64::from).map(summarize).collect()
}

/// The statements for these Unix seconds.
pub(super) fn statements(size: Size, shard: u32, seconds: &Range<u32>) -> Vec<String> {
    let usage = usage::statements(size, shard, seconds, false);
    [vec![logs(size, shard, seconds)], samples(size, shard, seconds), usage].concat()
}

fn logs(size: Size, shard: u32, seconds: &Range<u32>) -> String {
    let rate = u64::from(size.log_lines_per_second);
    let aliases = format!(
        "intHash64(number) AS r, 1 + r % {} AS p, intDiv(r, 100000) AS q, {} AS s, \
         number % 100000 = 77 AS is_error, number % 2 = 1 AND q % 50 = 0 AS is_warning, \
         number % 1000 = 500 AS is_thrown, \
         fromUnixTimestamp64Micro(toInt64(intDiv(number * 1000000, {rate}))) AS at",
        size.pods(),
        names::service_of(size, "p"),
    );
    let [error, warn, info] = [LogLevel::Error, LogLevel::Warn, LogLevel::Info].map(|level| level as u8);
    let source = format!("numbers({}, {})", u64::from(seconds.start) * rate, seconds.len() as u64 * rate);
    names::tags(exception(), size, "p")
        .set_all([("time", "at"), ("observed_time", "at"), ("stream_id", "intHash64(s)"), ("body", BODY)])
        .set_all([("batch_seq", "toUnixTimestamp(at)"), ("position", "number % 1000")])
        .set("agent_id", names::host_of(size, "p"))
        .set("labels", format!("map('job', 'pods', 'app', {})", names::service_name("s")))
        .set("level", format!("multiIf(is_error OR is_thrown, {error}, is_warning, {warn}, {info})"))
        .into_sql("telemetry.logs", &aliases, &of_shard(size, shard, &source))
}

/// What intake derives from a line's stack trace. A service has three groups of exceptions.
fn exception() -> Insert {
    let value = |value: &str| format!("if(is_thrown, {value}, '')");
    Insert::default()
        .set("exception_group", value("lower(hex(sipHash64(q % 3)))"))
        .set("exception_type", value("'shop.StockException'"))
        .set("exception_message", value("concat('no item ', toString(q % 1000))"))
}

/// The rows of all series for the day of a Unix second.
fn series(size: Size, shard: u32, second: u32) -> String {
    let labels = format!(
        "mapFilter((key, value) -> value != '', map('cpu_mode', ['user', 'system', ''][1 + k], \
         'instance', concat('host-', toString({})), 'job', 'metaflow-agent', 'container_id', toString(p)))",
        names::host_of(size, "p")
    );
    let aliases =
        format!("1 + intDiv(number, {SERIES_PER_POD}) AS p, number % {SERIES_PER_POD} AS k, {SERIES}");
    names::tags(Insert::default(), size, "p")
        .set_all([("metric_key", "name_key"), ("series_id", "id"), ("metric", "name"), ("labels", &labels)])
        .set("metric_type", "if(k = 2, 'gauge', 'counter')")
        .set("time", format!("toDateTime({second})"))
        .into_sql(
            "telemetry.series",
            &aliases,
            &of_shard(size, shard, &format!("numbers({})", size.pods() * SERIES_PER_POD)),
        )
}

/// The samples in these seconds, after the series of a day that starts in them.
fn samples(size: Size, shard: u32, seconds: &Range<u32>) -> Vec<String> {
    let midnight = seconds.start.next_multiple_of(DAY);
    let mut statements: Vec<_> =
        seconds.contains(&midnight).then(|| series(size, shard, midnight)).into_iter().collect();
    let ticks = seconds.start.div_ceil(SAMPLE_INTERVAL)..seconds.end.div_ceil(SAMPLE_INTERVAL);
    if ticks.is_empty() {
        return statements;
    }
    let (first, count) = (ticks.start, ticks.len() as u64);
    let aliases = format!(
        "1 + intDiv(number, {count} * {SERIES_PER_POD}) AS p, \
         intDiv(number, {count}) % {SERIES_PER_POD} AS k, \
         {first} + number % {count} AS tick, intHash64(id + tick) AS r, {SERIES}"
    );
    // A counter's noise is less than its step.
    let value = "if(k = 2, 4096 * (50000 + id % 50000 + r % 500), (tick * (100 + id % 500) + r % 90) / 100)";
    let insert = Insert::default()
        .set_all([("metric_key", "name_key"), ("series_id", "id"), ("value", value)])
        .set("time", format!("toDateTime(tick * {SAMPLE_INTERVAL})"));
    let source = format!("numbers({})", count * u64::from(size.pods() * SERIES_PER_POD));
    statements.push(insert.into_sql("telemetry.samples", &aliases, &of_shard(size, shard, &source)));
    statements
}

/// The rows of a source whose pod `p` is on a host of this shard.
pub(super) fn of_shard(size: Size, shard: u32, source: &str) -> String {
    format!("{source} WHERE {}", names::is_in_shard(size, shard, &names::host_of(size, "p")))
}
