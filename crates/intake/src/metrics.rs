//! Converts series to rows of `series`, `samples` and `exemplars`.
//!
//! A delta is stored as it was sent, with a push key. Queries add deltas up.

use std::{
    collections::{HashMap, HashSet},
    ops::RangeInclusive,
};

use metaflow_intake_formats::{Group, Metadata, MetricType, Reason, STALE_NAN_BITS, Sample, Series};
use metaflow_schema::{
    tables::{
        EXEMPLARS, SAMPLES, SERIES,
        telemetry::{DELTA_SUFFIX, HISTOGRAM_MARKER_BITS, REPLICA_LABEL, REPLICA_PREFIX, TENANT_LABEL},
    },
    texts::shorten,
};
use metaflow_wire::{Map, layout, set_row};

use crate::{
    Conversion,
    batches::Batches,
    content::{GroupKeys, Keys},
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
    /// The keys of the current group's deltas, and the position of the current series' first point.
    deltas: (Keys, usize),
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

pub(crate) fn convert(conversion: &mut Conversion<'_>, groups: &[Group], keys: &[GroupKeys]) {
    let (series, samples, exemplars) = (Batches::new(), Batches::new(), Batches::new());
    let (protocol, sender) = (conversion.arrival.protocol, source::sender(conversion));
    let (described, range) = (HashSet::new(), conversion.time_range(&SAMPLES));
    let mut rows = Rows { series, samples, exemplars, described, last: None, deltas: Default::default() };
    for (group, keys) in groups.iter().zip(keys) {
        rows.deltas = (keys.deltas, 0);
        for series in &group.series {
            let source = Source::new(protocol, &sender, &group.resource, &series.labels);
            if let Some(admitted) = admit(conversion, (series, &group.tenant), source, &range) {
                rows.add_samples(conversion, &admitted, &range);
                rows.add_histograms(conversion, &admitted, &range);
                rows.add_exemplars(conversion, &admitted);
            }
            rows.deltas.1 += usize::from(series.is_delta) * (series.samples.len() + series.histograms.len());
        }
    }
    let Rows { series, samples, exemplars, described: _, last: _, deltas: _ } = rows;
    conversion.result.outputs.extend(series.finish().chain(samples.finish()).chain(exemplars.finish()));
}

fn admit<'a>(
    conversion: &mut Conversion<'_>,
    (series, tenant): (&'a Series, &'a str),
    source: Source<'a>,
    range: &RangeInclusive<i64>,
) -> Option<Admitted<'a>> {
    let Series {
        name,
        labels,
        label_types,
        is_delta,
        interval_ns: _,
        original,
        samples,
        histograms,
        exemplars,
    } = series;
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
    let discriminator = match replica(series) {
        Some(replica) => format!("{REPLICA_PREFIX}{replica}"),
        None => source.discriminator(series) + if *is_delta { DELTA_SUFFIX } else { "" },
    };
    let bytes = name.len()
        + labels.bytes()
        + label_types.bytes()
        + source.service.len()
        + discriminator.len()
        + OTHER_BYTES_MAX;
    if bytes > crate::batches::ROW_BYTES_MAX {
        rejected.add(Reason::LabelTooLong, items, || format!("the labels of {name} have {bytes} bytes"));
        return None;
    }
    let labels = stored_labels(series, tenant).flat_map(|(name, value)| [name, value]);
    let identity = [name.as_str(), &discriminator].into_iter().chain(labels);
    let series_id = fingerprint(identity);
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

/// The member of an HA pair that has sent a series. Queries choose among the members.
fn replica(series: &Series) -> Option<&str> {
    // Labels are sorted, and nearly all others follow this one.
    let (name, value) = series.labels.iter().find(|(name, _)| *name >= REPLICA_LABEL)?;
    (name == REPLICA_LABEL && !series.is_delta).then_some(value)
}

fn stored_labels<'a>(series: &'a Series, tenant: &'a str) -> impl Iterator<Item = (&'a str, &'a str)> {
    let has_replica = replica(series).is_some();
    let own = series.labels.iter().filter(move |(name, _)| {
        (tenant.is_empty() || *name != TENANT_LABEL) && (!has_replica || *name != REPLICA_LABEL)
    });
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
        for (at, &Sample { time_ms, value }) in samples.iter().enumerate() {
            if !conversion.is_within(range, time_ms.div_euclid(1_000), name) {
                continue;
            }
            if !is_delta || value.is_finite() {
                self.add_row(conversion, admitted, (at, time_ms), value, "");
            } else if value.to_bits() != STALE_NAN_BITS {
                conversion.reject(Reason::Invalid, || format!("a delta of {name} is not finite"));
                continue;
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
        let Series { name, is_delta, samples, histograms, .. } = admitted.series;
        for (at, histogram) in (samples.len()..).zip(histograms) {
            let time_ms = histogram.time_ms;
            if !conversion.is_within(range, time_ms.div_euclid(1_000), name) {
                continue;
            }
            if histogram.sum.to_bits() != STALE_NAN_BITS {
                let reject = |problem| {
                    conversion.reject(Reason::Invalid, || format!("a histogram of {name} {problem}"))
                };
                let Ok(stored) = histograms::convert(histogram).map_err(reject) else { continue };
                let marker = f64::from_bits(HISTOGRAM_MARKER_BITS);
                self.add_row(conversion, admitted, (at, time_ms), marker, &stored.to_string());
            } else if !is_delta {
                self.add_row(conversion, admitted, (at, time_ms), histogram.sum, "");
            }
            conversion.result.accepted.histograms += 1;
        }
    }

    /// `at` is the point's position in its series.
    fn add_row(
        &mut self,
        conversion: &Conversion<'_>,
        admitted: &Admitted<'_>,
        (at, time_ms): (usize, i64),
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
        if admitted.series.is_delta {
            let (keys, first) = self.deltas;
            set_row!(open.builder, { push_key: keys.at(first + at) });
        }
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
            label_types: Map(series.label_types.iter()),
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
