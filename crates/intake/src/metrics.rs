//! Converts series to rows of `series`, `samples` and `exemplars`.

use std::{
    collections::{HashMap, HashSet},
    ops::RangeInclusive,
};

use metaflow_intake_formats::{Group, Metadata, MetricType, Reason, STALE_NAN_BITS, Sample, Series};
use metaflow_schema::{
    tables::{EXEMPLARS, SAMPLES, SERIES, telemetry::HISTOGRAM_MARKER_BITS},
    texts::shorten,
};
use metaflow_wire::{Map, layout, set_row};

use crate::{
    Conversion,
    batches::Batches,
    fingerprint, histograms, lock, names_and_values,
    series::{Exceeded, State, Written},
    source::{self, Source},
};

/// Metrics whose metadata is remembered, in at most 30 MB.
const METADATA_MAX: usize = 20_000;
const HELP_BYTES_MAX: usize = 1_024;
const NAME_BYTES_MAX: usize = 256;
/// Upper bound on a series row's strings other than its name and labels.
const OTHER_BYTES_MAX: usize = 8 << 10;
/// A delta blocks all earlier ones of its series, so it must not be far ahead of the clock.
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
}

/// A series that is within the limits.
struct Admitted<'a> {
    series: &'a Series,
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
    let mut rows = Rows { series, samples, exemplars, described: HashSet::new() };
    let sender = source::sender(conversion);
    for group in groups {
        for series in &group.series {
            let mut range = conversion.time_range(&SAMPLES);
            if series.is_delta {
                let last = i64::from(conversion.now_seconds()) + DELTA_FUTURE_SECONDS_MAX;
                range = *range.start()..=last.min(*range.end());
            }
            let source = Source::new(conversion.arrival.protocol, &sender, &group.resource, &series.labels);
            if let Some(admitted) = admit(conversion, series, source, &range) {
                rows.add_samples(conversion, &admitted, &range);
                rows.add_histograms(conversion, &admitted, &range);
                rows.add_exemplars(conversion, &admitted);
            }
        }
    }
    let Rows { series, samples, exemplars, described: _ } = rows;
    conversion.result.outputs.extend(series.finish().chain(samples.finish()).chain(exemplars.finish()));
}

fn admit<'a>(
    conversion: &mut Conversion<'_>,
    series: &'a Series,
    source: Source<'a>,
    range: &RangeInclusive<i64>,
) -> Option<Admitted<'a>> {
    let Series { name, labels, is_delta, samples, histograms, exemplars } = series;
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
        // Each producer has a sum of its own, and one series must not jump between them.
        discriminator = format!("{discriminator}@{}", conversion.intake.config.producer);
    }
    let bytes = name.len() + labels.bytes() + source.service.len() + discriminator.len() + OTHER_BYTES_MAX;
    if bytes > crate::batches::ROW_BYTES_MAX {
        rejected.add(Reason::LabelTooLong, items, || format!("the labels of {name} have {bytes} bytes"));
        return None;
    }
    let series_id = fingerprint([name.as_str(), &discriminator].into_iter().chain(names_and_values(labels)));
    let admitted = lock(&conversion.intake.series).admit(series_id, sender, now);
    let state = admitted.inspect_err(|exceeded| {
        rejected.add(Reason::TooManySeries, items, || match exceeded {
            Exceeded::Sender(limit) => format!("{sender} is at its limit of {limit} active series: {name}"),
            Exceeded::Total(limit) => {
                format!("the receiver is at its limit of {limit} active series: {name}")
            }
        });
    });
    let metric_key = fingerprint([name.as_str()]) as u32;
    Some(Admitted { series, source, discriminator, metric_key, series_id, state: state.ok()?, bytes })
}

impl Rows {
    fn add_samples(
        &mut self,
        conversion: &mut Conversion<'_>,
        admitted: &Admitted<'_>,
        range: &RangeInclusive<i64>,
    ) {
        let &Admitted { series, metric_key, series_id, .. } = admitted;
        let (intake, name) = (conversion.intake, &series.name);
        let mut last_day = None;
        for &sample @ Sample { time_ms, value } in &series.samples {
            let second = time_ms.div_euclid(1_000);
            if !conversion.is_within(range, second, name) {
                continue;
            }
            let value =
                if series.is_delta { lock(&intake.series).accumulate(series_id, sample) } else { Ok(value) };
            let value = match value {
                Ok(value) => value,
                Err(problem) => {
                    conversion.reject(Reason::Invalid, || format!("a delta of {name} {problem}"));
                    continue;
                }
            };
            // The cast is lossless: seconds that are in range have 32 bits.
            let day = (second / 86_400) as u16;
            if last_day.replace(day) != Some(day) {
                self.describe(conversion, admitted, day, time_ms);
            }
            let open = self.samples.begin_row(second, 0);
            set_row!(open.builder, {
                metric_key: metric_key,
                series_id: series_id,
                time: time_ms.cast_unsigned(),
                value: value,
            });
            conversion.result.accepted.samples += 1;
        }
    }

    fn add_histograms(
        &mut self,
        conversion: &mut Conversion<'_>,
        admitted: &Admitted<'_>,
        range: &RangeInclusive<i64>,
    ) {
        let &Admitted { series, metric_key, series_id, .. } = admitted;
        for histogram in &series.histograms {
            let (time_ms, name) = (histogram.time_ms, &series.name);
            let second = time_ms.div_euclid(1_000);
            if !conversion.is_within(range, second, name) {
                continue;
            }
            let stored = if histogram.sum.to_bits() == STALE_NAN_BITS {
                Ok((STALE_NAN_BITS, String::new()))
            } else {
                let delta_of = series.is_delta.then_some(series_id);
                histograms::text(conversion, histogram, delta_of).map(|text| (HISTOGRAM_MARKER_BITS, text))
            };
            let (bits, text) = match stored {
                Ok(stored) => stored,
                Err(problem) => {
                    conversion.reject(Reason::Invalid, || format!("a histogram of {name} {problem}"));
                    continue;
                }
            };
            self.describe(conversion, admitted, (second / 86_400) as u16, time_ms);
            let open = self.samples.begin_row(second, text.len());
            set_row!(open.builder, {
                metric_key: metric_key,
                series_id: series_id,
                time: time_ms.cast_unsigned(),
                value: f64::from_bits(bits),
                native_histogram: text.as_str(),
            });
            conversion.result.accepted.histograms += 1;
        }
    }

    /// Adds the series' row for a day, unless it has a recent one.
    fn describe(&mut self, conversion: &Conversion<'_>, admitted: &Admitted<'_>, day: u16, time_ms: i64) {
        let Admitted { series, source, discriminator, metric_key, series_id, state, bytes } = admitted;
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
            labels: Map(series.labels.iter()),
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
