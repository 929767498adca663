//! Converts series to rows of `series`, `samples` and `exemplars`.

use std::{
    collections::{HashMap, HashSet},
    ops::RangeInclusive,
    sync::{Arc, atomic::AtomicBool},
};

use metaflow_intake_formats::{Group, Metadata, MetricType, Reason, STALE_NAN_BITS, Sample, Series};
use metaflow_schema::{
    tables::{
        EXEMPLARS, SAMPLES, SERIES,
        telemetry::{COARSE_DELTAS, HISTOGRAM_MARKER_BITS, TENANT_LABEL},
    },
    texts::shorten,
};
use metaflow_wire::{Map, layout, set_row};

use crate::{
    Conversion,
    batches::Batches,
    deltas::{Delta, Unconfirmed, has_precise_times},
    fingerprint, histograms, lock,
    series::{Exceeded, State, Written},
    source::{self, Source},
};

/// Metrics whose metadata is remembered, in at most 30 MB.
const METADATA_MAX: usize = 20_000;
const HELP_BYTES_MAX: usize = 1_024;
const NAME_BYTES_MAX: usize = 256;
/// Upper bound on a series row's strings other than its name and labels.
const OTHER_BYTES_MAX: usize = 8 << 10;
/// A delta delays all earlier ones of its series, so it must not be far ahead of the clock.
const DELTA_FUTURE_SECONDS_MAX: i64 = 600;
/// What a series' name may add to that of its metric family.
const SUFFIXES: [&str; 5] = ["_bucket", "_sum", "_count", "_total", "_created"];

layout!(SeriesRows = SERIES);
layout!(SampleRows = SAMPLES);
layout!(ExemplarRows = EXEMPLARS);

/// The latest metadata by metric name. Remote write 1.0 sends it apart from the series, once a minute.
#[derive(Debug, Default)]
pub(crate) struct MetadataCache(HashMap<String, Metadata>);

impl MetadataCache {
    pub(crate) fn extend(&mut self, all: Vec<Metadata>) {
        for mut metadata in all.into_iter().filter(|metadata| metadata.name.len() <= NAME_BYTES_MAX) {
            if self.0.len() >= METADATA_MAX && !self.0.contains_key(&metadata.name) {
                // Senders repeat what is still in use.
                self.0.clear();
            }
            for (text, limit) in [(&mut metadata.help, HELP_BYTES_MAX), (&mut metadata.unit, NAME_BYTES_MAX)]
            {
                shorten(text, limit);
                text.shrink_to_fit();
            }
            self.0.insert(std::mem::take(&mut metadata.name), metadata);
        }
    }

    fn get(&self, name: &str) -> Option<&Metadata> {
        let families = SUFFIXES.iter().filter_map(|suffix| name.strip_suffix(suffix));
        [name].into_iter().chain(families).find_map(|name| self.0.get(name))
    }
}

struct Rows {
    series: Batches<SeriesRows>,
    samples: Batches<SampleRows>,
    exemplars: Batches<ExemplarRows>,
    /// The series and days that have a row in this request.
    described: HashSet<(u64, u16)>,
    /// The series and day of the previous sample.
    last: Option<(u64, u16)>,
    /// Whether the request's deltas were added before.
    is_retry: bool,
    /// Set once the request's deltas are stored.
    is_stored: Arc<AtomicBool>,
}

/// A series that is within the limits.
struct Admitted<'a> {
    series: &'a Series,
    tenant: &'a str,
    source: Source<'a>,
    discriminator: String,
    metric_key: u32,
    series_id: u64,
    state: State,
    /// Upper bound on the strings of its row.
    bytes: usize,
}

pub(crate) fn convert(conversion: &mut Conversion<'_>, groups: &[Group]) {
    let (series, samples, exemplars) = (Batches::new(), Batches::new(), Batches::new());
    let (protocol, sender) = (conversion.arrival.protocol, source::sender(conversion));
    let attempt = conversion.intake.deltas.begin(groups, |group, series| {
        Source::new(protocol, &sender, &group.resource, &series.labels).discriminator()
    });
    let (is_retry, is_stored) =
        attempt.as_ref().map(|it| (it.is_retry, Arc::clone(&it.is_stored))).unwrap_or_default();
    let described = HashSet::new();
    let mut rows = Rows { series, samples, exemplars, described, last: None, is_retry, is_stored };
    for group in groups {
        for series in &group.series {
            let mut range = conversion.time_range(&SAMPLES);
            if series.is_delta {
                let last = i64::from(conversion.now_seconds()) + DELTA_FUTURE_SECONDS_MAX;
                range = *range.start()..=last.min(*range.end());
            }
            let source = Source::new(protocol, &sender, &group.resource, &series.labels);
            if let Some(admitted) = admit(conversion, (series, &group.tenant), source, &range) {
                rows.add_samples(conversion, &admitted, &range);
                rows.add_histograms(conversion, &admitted, &range);
                rows.add_exemplars(conversion, &admitted);
            }
        }
    }
    let Rows { series, samples, exemplars, described: _, last: _, is_retry: _, is_stored: _ } = rows;
    for mut output in series.finish().chain(samples.finish()).chain(exemplars.finish()) {
        output.receipt.deltas = attempt.clone().map(Unconfirmed::new);
        conversion.result.outputs.push(output);
    }
}

fn admit<'a>(
    conversion: &mut Conversion<'_>,
    (series, tenant): (&'a Series, &'a str),
    source: Source<'a>,
    range: &RangeInclusive<i64>,
) -> Option<Admitted<'a>> {
    let Series { name, labels, is_delta, interval_ns: _, original, samples, histograms, exemplars } = series;
    let times = samples.iter().map(|it| it.time_ms).chain(exemplars.iter().map(|it| it.time_ms));
    let seconds =
        times.chain(histograms.iter().map(|it| it.time_ms)).map(|time_ms| time_ms.div_euclid(1_000));
    // A series with nothing to store does not become active.
    if !seconds.clone().any(|second| range.contains(&second)) {
        for second in seconds {
            conversion.is_within(range, second, name);
        }
        return None;
    }
    let (sender, now) = (conversion.principal, conversion.now_seconds());
    let rejected = &mut conversion.result.rejected;
    let items = (samples.len() + histograms.len() + exemplars.len()) as u64;
    let mut discriminator = source.discriminator();
    if *is_delta {
        // Each producer has a sum of its own, and PromQL recognizes those that it adds up by the `@`.
        let suffix = if has_precise_times(series) { "" } else { COARSE_DELTAS };
        discriminator = format!("{discriminator}@{}{suffix}", conversion.intake.config.producer);
    }
    let bytes = name.len() + labels.bytes() + source.service.len() + discriminator.len() + OTHER_BYTES_MAX;
    if bytes > crate::batches::ROW_BYTES_MAX {
        rejected.add(Reason::LabelTooLong, items, || format!("the labels of {name} have {bytes} bytes"));
        return None;
    }
    let started = || conversion.arrival.now_ns.to_string();
    let incarnation = is_delta.then(|| conversion.intake.deltas.incarnation.get_or_init(started).as_str());
    let labels = stored_labels(series, tenant).flat_map(|(name, value)| [name, value]);
    let identity = [name.as_str(), &discriminator].into_iter().chain(labels);
    let series_id = fingerprint(identity.chain(incarnation));
    let admitted = lock(&conversion.intake.series).admit(series_id, sender, now);
    let state = admitted.inspect_err(|exceeded| {
        rejected.add(Reason::TooManySeries, items, || match exceeded {
            Exceeded::Sender(limit) => format!("{sender} is at its limit of {limit} active series: {name}"),
            Exceeded::Total(limit) => {
                format!("the receiver is at its limit of {limit} active series: {name}")
            }
        });
    });
    let state = state.ok()?;
    if original.is_some()
        && let Err(problem) = lock(&conversion.intake.collisions).admit(series_id, series, now)
    {
        rejected.add(Reason::Collision, items, || format!("{name} {problem}"));
        return None;
    }
    let metric_key = fingerprint([name.as_str()]) as u32;
    Some(Admitted { series, tenant, source, discriminator, metric_key, series_id, state, bytes })
}

fn stored_labels<'a>(series: &'a Series, tenant: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let own = series.labels.iter().filter(move |(name, _)| tenant.is_empty() || *name != TENANT_LABEL);
    (!tenant.is_empty()).then_some((TENANT_LABEL, tenant)).into_iter().chain(own)
}

impl Rows {
    fn add_samples(
        &mut self,
        conversion: &mut Conversion<'_>,
        admitted: &Admitted<'_>,
        range: &RangeInclusive<i64>,
    ) {
        let Series { name, is_delta, samples, .. } = admitted.series;
        for &Sample { time_ms, value } in samples {
            if !conversion.is_within(range, time_ms.div_euclid(1_000), name) {
                continue;
            }
            if !is_delta {
                self.add_row(conversion, admitted, time_ms, value, "");
            } else if value.to_bits() != STALE_NAN_BITS {
                let delta = self.delta(admitted, time_ms, value);
                let sums = lock(&conversion.intake.deltas.floats).add(delta, conversion.now_seconds());
                let reject =
                    |problem| conversion.reject(Reason::Invalid, || format!("a delta of {name} {problem}"));
                let Ok(sums) = sums.map_err(reject) else { continue };
                for (time_ms, sum) in sums.into_iter().filter(|(ms, _)| range.contains(&(ms / 1_000))) {
                    self.add_row(conversion, admitted, time_ms, sum, "");
                }
            }
            conversion.result.accepted.samples += 1;
        }
    }

    fn add_histograms(
        &mut self,
        conversion: &mut Conversion<'_>,
        admitted: &Admitted<'_>,
        range: &RangeInclusive<i64>,
    ) {
        let Series { name, is_delta, histograms, .. } = admitted.series;
        for histogram in histograms {
            let time_ms = histogram.time_ms;
            if !conversion.is_within(range, time_ms.div_euclid(1_000), name) {
                continue;
            }
            if histogram.sum.to_bits() != STALE_NAN_BITS {
                let stored = histograms::convert(histogram).and_then(|stored| {
                    if !is_delta {
                        return Ok(vec![(time_ms, stored)]);
                    }
                    let delta = self.delta(admitted, time_ms, stored);
                    lock(&conversion.intake.deltas.histograms).add(delta, conversion.now_seconds())
                });
                let reject = |problem| {
                    conversion.reject(Reason::Invalid, || format!("a histogram of {name} {problem}"))
                };
                let Ok(stored) = stored.map_err(reject) else { continue };
                for (time_ms, stored) in stored.into_iter().filter(|(ms, _)| range.contains(&(ms / 1_000))) {
                    let marker = f64::from_bits(HISTOGRAM_MARKER_BITS);
                    self.add_row(conversion, admitted, time_ms, marker, &stored.to_string());
                }
            } else if !is_delta {
                self.add_row(conversion, admitted, time_ms, histogram.sum, "");
            }
            conversion.result.accepted.histograms += 1;
        }
    }

    fn delta<V>(&self, admitted: &Admitted<'_>, end_ms: i64, value: V) -> Delta<V> {
        let start_ms = admitted.series.interval_ns[0] / 1_000_000;
        let (is_retry, is_stored) = (self.is_retry, Arc::clone(&self.is_stored));
        Delta { series_id: admitted.series_id, start_ms, end_ms, value, is_retry, is_stored }
    }

    fn add_row(
        &mut self,
        conversion: &Conversion<'_>,
        admitted: &Admitted<'_>,
        time_ms: i64,
        value: f64,
        histogram: &str,
    ) {
        let &Admitted { metric_key, series_id, .. } = admitted;
        // The cast is lossless: seconds that are in range have 32 bits.
        let day = (time_ms / 86_400_000) as u16;
        if self.last.replace((series_id, day)) != Some((series_id, day)) {
            self.describe(conversion, admitted, day, time_ms);
        }
        let open = self.samples.begin_row(time_ms / 1_000, histogram.len());
        set_row!(open.builder, {
            metric_key: metric_key,
            series_id: series_id,
            time: time_ms.cast_unsigned(),
            value: value,
        });
        if !histogram.is_empty() {
            set_row!(open.builder, { native_histogram: histogram });
        }
    }

    /// Adds the series' row for a day, unless it has a recent one.
    fn describe(&mut self, conversion: &Conversion<'_>, admitted: &Admitted<'_>, day: u16, time_ms: i64) {
        let Admitted { series, tenant, source, discriminator, metric_key, series_id, state, bytes } =
            admitted;
        let cache = lock(&conversion.intake.metadata);
        let metadata = cache.get(&series.name);
        let at = conversion.now_seconds();
        let written = Written { series_id: *series_id, at, day, has_metadata: metadata.is_some() };
        if state.covers(&written) || !self.described.insert((*series_id, day)) {
            return;
        }
        let Metadata { name: _, kind, help, unit } = metadata.cloned().unwrap_or_default();
        drop(cache);
        let open = self.series.begin_row(time_ms / 1_000, *bytes);
        open.receipt.series.push(written);
        set_row!(open.builder, {
            time: time_ms.cast_unsigned(),
            metric_key: *metric_key,
            series_id: *series_id,
            metric: series.name.as_str(),
            labels: Map(stored_labels(series, tenant)),
            sender: discriminator.as_str(),
            app_service_id: source.service,
            metric_type: if kind == MetricType::Unknown { "" } else { kind.name() },
            metric_unit: unit,
            metric_help: help,
            origin: source.origin(),
        });
    }

    fn add_exemplars(&mut self, conversion: &mut Conversion<'_>, admitted: &Admitted<'_>) {
        let name = admitted.series.name.as_str();
        for exemplar in &admitted.series.exemplars {
            let (second, bytes) = (exemplar.time_ms.div_euclid(1_000), name.len() + exemplar.labels.bytes());
            if !conversion.is_in_range(&EXEMPLARS, second, "an exemplar")
                || !conversion.fits(bytes, "an exemplar")
            {
                continue;
            }
            let open = self.exemplars.begin_row(second, bytes);
            set_row!(open.builder, {
                time: exemplar.time_ms.cast_unsigned(),
                metric: name,
                series_id: admitted.series_id,
                value: exemplar.value,
                labels: Map(exemplar.labels.iter()),
            });
            conversion.result.accepted.exemplars += 1;
        }
    }
}
