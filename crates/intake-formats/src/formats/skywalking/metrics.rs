//! SkyWalking's meters and JVM metrics as series, with the service as `job` and the instance as `instance`.

use super::Stream;
use crate::decode::builder::Builder;
use crate::decode::field::Field;
use crate::decode::names::{self, Spelling};
use crate::decode::{Fault, Result};
use crate::{Labels, Sample};

const POOLS: [&str; 11] = [
    "code_cache",
    "new_gen",
    "old_gen",
    "survivor",
    "perm_gen",
    "metaspace",
    "z_heap",
    "compressed_class_space",
    "code_heap_non_nmethods",
    "code_heap_profiled_nmethods",
    "code_heap_non_profiled_nmethods",
];

pub(super) fn meter(stream: &mut Stream, builder: &mut Builder<'_>, message: Field<'_>) -> Result<()> {
    let [single, histogram, service, instance, time] = message.fields([
        (1, "singleValue"),
        (2, "histogram"),
        (3, "service"),
        (4, "serviceInstance"),
        (5, "timestamp"),
    ])?;
    stream.select(builder, service, instance)?;
    if time.int()? != 0 {
        stream.time_ms = time.int()?;
    }
    let time_ms = if stream.time_ms == 0 { builder.now_ms() } else { stream.time_ms };
    let [name, labels, value] = single.or(histogram).fields([(1, "name"), (2, "labels"), (3, "value")])?;
    let (name, own) = (name.text()?, builder.pairs(labels, "name")?);
    let original = Some(Spelling::default().with(&name).with_all(&own).at(0));
    let name = names::escape_metric(&name);
    let own = names::escape_all(own.iter().map(|(name, value)| (&**name, &**value)));
    let source: Labels = [("job", &*stream.service), ("instance", &*stream.instance)].into_iter().collect();
    let own = names::export_conflicts(own, &source);
    let labels = builder.labels(&name, own.iter().chain(source.iter()))?;
    let add = |builder: &mut Builder<'_>, name: &str, label: Option<Label<'_>>, value: f64| -> Result<()> {
        builder.add_sample(name, labels.iter().chain(label), Sample { time_ms, value })?.original = original;
        Ok(())
    };
    if single.is_present() || name.is_empty() {
        return add(builder, &name, None, value.float()?);
    }
    let mut buckets = Vec::new();
    value.each(|bucket| {
        let [lower, count, is_lowest] =
            bucket.fields([(1, "bucket"), (2, "count"), (3, "isNegativeInfinity")])?;
        let lower = if is_lowest.bool()? { f64::NEG_INFINITY } else { lower.float()? };
        builder.push(&mut buckets, (lower, count.int()? as f64))
    })?;
    if !buckets.is_sorted_by(|a, b| a.0 < b.0) {
        return Err(Fault::invalid("histogram.values", format!("unsorted in {name}")));
    }
    // SkyWalking names a bucket by its lower bound, so the upper one is that of the next bucket.
    let mut total = 0.0;
    for (index, (_, count)) in buckets.iter().enumerate() {
        total += count;
        let upper = names::bound(buckets.get(index + 1).map_or(f64::INFINITY, |next| next.0));
        add(builder, &format!("{name}_bucket"), Some(("le", &*upper)), total)?;
    }
    add(builder, &format!("{name}_count"), None, total)
}

pub(super) fn jvm(stream: &mut Stream, builder: &mut Builder<'_>, message: Field<'_>) -> Result<()> {
    let [metrics, service, instance] =
        message.fields([(1, "metrics"), (2, "service"), (3, "serviceInstance")])?;
    stream.select(builder, service, instance)?;
    metrics.each(|metric| {
        let [time, cpu, areas, pools, collectors, threads, classes] = metric.fields([
            (1, "time"),
            (2, "cpu"),
            (3, "memory"),
            (4, "memoryPool"),
            (5, "gc"),
            (6, "thread"),
            (7, "clazz"),
        ])?;
        let time_ms = if time.int()? == 0 { builder.now_ms() } else { time.int()? };
        let mut report = Report { builder, stream, time_ms };
        if cpu.is_present() {
            report.add("jvm_cpu_usage_percent", None, cpu.field(2, "usagePercent")?.float()?, false)?;
        }
        areas.each(|area| {
            let name = if area.field(1, "isHeap")?.bool()? { "heap" } else { "nonheap" };
            report.memory("jvm_memory", ("area", name), area)
        })?;
        pools
            .each(|pool| report.memory("jvm_memory_pool", ("pool", &variant(pool, "type", &POOLS)?), pool))?;
        collectors.each(|collector| {
            let phase = variant(collector, "phase", &["new", "old", "normal"])?;
            let [count, time] = collector.fields([(2, "count"), (3, "time")])?;
            // The agent reports the change since its previous report.
            report.add("jvm_gc_collections_total", Some(("phase", &phase)), count.int()? as f64, true)?;
            report.add("jvm_gc_seconds_total", Some(("phase", &phase)), time.int()? as f64 / 1e3, true)
        })?;
        report.counts(
            threads,
            &[
                ("jvm_threads_current", None),
                ("jvm_threads_daemon", None),
                ("jvm_threads_peak", None),
                ("jvm_threads_state", Some(("state", "runnable"))),
                ("jvm_threads_state", Some(("state", "blocked"))),
                ("jvm_threads_state", Some(("state", "waiting"))),
                ("jvm_threads_state", Some(("state", "timed_waiting"))),
            ],
        )?;
        report.counts(
            classes,
            &[
                ("jvm_classes_currently_loaded", None),
                ("jvm_classes_unloaded_total", None),
                ("jvm_classes_loaded_total", None),
            ],
        )
    })
}

type Label<'a> = (&'a str, &'a str);

/// One measurement of a JVM.
struct Report<'a, 'b> {
    builder: &'a mut Builder<'b>,
    stream: &'a Stream,
    time_ms: i64,
}

impl Report<'_, '_> {
    fn add(&mut self, name: &str, label: Option<Label<'_>>, value: f64, is_delta: bool) -> Result<()> {
        let labels =
            [("job", &*self.stream.service), ("instance", &*self.stream.instance)].into_iter().chain(label);
        self.builder.add_sample(name, labels, Sample { time_ms: self.time_ms, value })?.is_delta = is_delta;
        Ok(())
    }

    fn memory(&mut self, prefix: &str, label: Label<'_>, usage: Field<'_>) -> Result<()> {
        for field in usage.fields([(2, "init"), (3, "max"), (4, "used"), (5, "committed")])? {
            self.add(&format!("{prefix}_{}_bytes", field.name()), Some(label), field.int()? as f64, false)?;
        }
        Ok(())
    }

    /// Adds the fields of `message`, which `series` names in order from number 1.
    fn counts(&mut self, message: Field<'_>, series: &[(&str, Option<Label<'_>>)]) -> Result<()> {
        if message.is_present() {
            for (number, (name, label)) in (1..).zip(series) {
                self.add(name, *label, message.field(number, "count")?.int()? as f64, false)?;
            }
        }
        Ok(())
    }
}

/// The name of the enum in field 1, or its number if a newer agent has more values.
fn variant(message: Field<'_>, field: &'static str, names: &[&str]) -> Result<String> {
    let number = message.field(1, field)?.int()?;
    let name = usize::try_from(number).ok().and_then(|index| names.get(index));
    Ok(name.map_or_else(|| number.to_string(), |name| (*name).to_owned()))
}
