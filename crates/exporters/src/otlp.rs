//! Encodes samples and log records for OTLP. Tags become resource attributes, unless the data carries an
//! attribute of that name, which then takes their place.

use std::collections::BTreeMap;

use metaflow_actors::store::StoredSeries;
use metaflow_otlp::{
    ids,
    messages::AnyValue,
    reported::{self, Columns},
    values,
};
use metaflow_schema::native_histogram::{Bucket, NativeHistogram};
use metaflow_schema::{ColumnData, Rows, enums::LogLevel, tables::telemetry::STALE_MARKER_BITS};
use prost::Message as _;

use crate::{histograms::Part, protobuf::Message, resolve::EncodedSeries, tags::Tag};

const CUMULATIVE: i64 = 2;
const NO_RECORDED_VALUE: i64 = 1;
/// OTLP also lists the empty buckets between others. SDKs use 160 by default.
const BUCKETS_MAX: u32 = 16_384;

pub(super) type Attributes<'a> = BTreeMap<&'a str, &'a str>;

/// The metrics or log records of a request, by resource. Both requests have the same structure.
#[derive(Debug, Default)]
pub(super) struct Request {
    resources: BTreeMap<Message, Message>,
    pub(super) bytes: usize,
}

impl Request {
    pub(super) fn add(&mut self, resource: &Message, item: &Message) {
        self.bytes += item.0.len();
        match self.resources.get_mut(resource) {
            Some(items) => items.bytes(2, &item.0),
            None => {
                self.bytes += resource.0.len();
                self.resources.insert(resource.clone(), Message::build(|items| items.bytes(2, &item.0)));
            }
        }
    }

    pub(super) fn finish(self) -> Message {
        let mut request = Message::default();
        for (resource, items) in self.resources {
            request.nested(1, |out| {
                out.bytes(1, resource.0);
                out.bytes(2, items.0);
            });
        }
        request
    }
}

/// One row of a block.
#[derive(Clone, Copy)]
pub(super) struct Row<'a>(pub(super) &'a Rows, pub(super) usize);

impl Columns for Row<'_> {
    fn number(&self, column: &str) -> i64 {
        self.0.column(column).map_or(0, |cells| cells.number(self.1))
    }

    fn text(&self, column: &str) -> &str {
        if let Some(ColumnData::Text(texts)) = self.0.column(column) { texts.text(self.1) } else { "" }
    }

    fn map(&self, column: &str) -> Attributes<'_> {
        let Some(ColumnData::Map(offsets, parts)) = self.0.column(column) else { return Attributes::new() };
        offsets.range(self.1).map(|at| (parts[0].text(at), parts[1].text(at))).collect()
    }
}

pub(super) fn series(series: &StoredSeries, tags: &[Tag<'_>]) -> EncodedSeries {
    let mut labels = labels(series);
    EncodedSeries {
        resource: resource(tags, &mut labels),
        histogram_labels: point_attributes(1, series, &labels),
        labels: point_attributes(7, series, &labels),
        metric: Message::build(|out| {
            out.bytes(1, &series.metric);
            out.bytes(2, &series.help);
        }),
        // Receivers would add the suffix to other counters, which renames them.
        is_counter: series.metric_type == "counter" && series.metric.ends_with("_total"),
    }
}

/// The histogram with explicit bounds that a series is a part of, if any.
pub(super) fn part_of(series: &StoredSeries, tags: &[Tag<'_>]) -> Option<Box<(EncodedSeries, Part)>> {
    let ((name, part), mut labels) = (Part::of(series)?, labels(series));
    labels.remove("le");
    let histogram = EncodedSeries {
        resource: resource(tags, &mut labels),
        histogram_labels: point_attributes(9, series, &labels),
        metric: Message::build(|out| {
            out.bytes(1, name);
            out.bytes(2, &series.help);
        }),
        ..EncodedSeries::default()
    };
    Some(Box::new((histogram, part)))
}

fn labels(series: &StoredSeries) -> Attributes<'_> {
    let own = series.labels.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let sender = Some(("sender", series.sender.as_str())).filter(|(_, sender)| !sender.is_empty());
    sender.into_iter().chain(own).collect()
}

/// `KeyValue` fields with the types that the labels were sent with.
fn point_attributes(field: u32, series: &StoredSeries, labels: &Attributes<'_>) -> Message {
    let types = series.label_types.iter().map(|(name, kind)| (name.as_str(), kind.as_str())).collect();
    Message::build(|out| {
        for pair in reported::attributes(labels, &types) {
            out.bytes(field, pair.encode_to_vec());
        }
    })
}

/// A `Metric` with one data point.
pub(super) fn sample(series: &EncodedSeries, time_ms: i64, value: f64) -> Message {
    let point = |out: &mut Message| {
        out.extend(&series.labels);
        out.fixed(3, time_ms.cast_unsigned().saturating_mul(1_000_000));
        out.fixed(4, value.to_bits());
        if value.to_bits() == STALE_MARKER_BITS {
            out.varint(8, NO_RECORDED_VALUE);
        }
    };
    let mut metric = series.metric.clone();
    metric.nested(if series.is_counter { 7 } else { 5 }, |data| {
        data.nested(1, point);
        if series.is_counter {
            data.varint(2, CUMULATIVE);
            data.varint(3, true.into());
        }
    });
    metric
}

/// Whether an `ExponentialHistogram` can represent it.
pub(super) fn is_exponential(it: &NativeHistogram) -> bool {
    let fits = |buckets: &[Bucket]| {
        let range = buckets.first().zip(buckets.last());
        range.is_none_or(|(first, last)| last.0.abs_diff(first.0) < BUCKETS_MAX)
            && buckets.iter().all(|(_, count)| count.fract() == 0.0)
    };
    !it.is_custom() && !it.is_gauge && fits(&it.positive) && fits(&it.negative)
}

/// A `Metric` with one data point, for a histogram that [`is_exponential`].
pub(super) fn histogram(series: &EncodedSeries, time_ms: i64, it: &NativeHistogram) -> Message {
    let point = |out: &mut Message| {
        out.extend(&series.histogram_labels);
        out.fixed(3, time_ms.cast_unsigned().saturating_mul(1_000_000));
        out.fixed(4, it.count as u64);
        out.fixed(5, it.sum.to_bits());
        out.zigzag(6, it.schema.into());
        out.fixed(7, it.zero_count as u64);
        for (field, buckets) in [(8, &it.positive), (9, &it.negative)] {
            let Some(&(first, _)) = buckets.first() else { continue };
            let (mut counts, mut previous) = (Vec::new(), first);
            for &(index, count) in buckets {
                counts.extend((1..index.abs_diff(previous)).map(|_| 0));
                prost::encoding::encode_varint(count as u64, &mut counts);
                previous = index;
            }
            out.nested(field, |side| {
                // An index names the upper bound in Prometheus, and the lower one in OTLP.
                side.zigzag(1, i64::from(first) - 1);
                side.bytes(2, counts);
            });
        }
        out.fixed(14, it.zero_threshold.to_bits());
    };
    let mut metric = series.metric.clone();
    metric.nested(10, |data| {
        data.nested(1, point);
        data.varint(2, CUMULATIVE);
    });
    metric
}

/// A `Metric` with one data point, for a histogram that was joined from its parts.
pub(super) fn explicit_histogram(series: &EncodedSeries, time_ms: i64, it: &NativeHistogram) -> Message {
    let point = |out: &mut Message| {
        out.extend(&series.histogram_labels);
        out.fixed(3, time_ms.cast_unsigned().saturating_mul(1_000_000));
        out.fixed(4, it.count as u64);
        if !it.sum.is_nan() {
            out.fixed(5, it.sum.to_bits());
        }
        out.bytes(6, Vec::from_iter(it.positive.iter().flat_map(|(_, count)| (*count as u64).to_le_bytes())));
        out.bytes(7, Vec::from_iter(it.custom_bounds.iter().flat_map(|bound| bound.to_le_bytes())));
    };
    let mut metric = series.metric.clone();
    metric.nested(9, |data| {
        data.nested(1, point);
        data.varint(2, CUMULATIVE);
    });
    metric
}

/// The `Resource` and the `LogRecord` of a row.
pub(super) fn log(row: Row<'_>, tags: &[Tag<'_>]) -> (Message, Message) {
    let mut own = row.map("labels");
    own.extend(row.map("attributes"));
    let resource = resource(tags, &mut own);
    let level = LogLevel::from_number(row.number("level") as u8).filter(|level| *level != LogLevel::Unknown);
    let record = Message::build(|out| {
        out.fixed(1, row.number("time").cast_unsigned());
        out.varint(2, row.number("severity"));
        let sent = Some(row.text("severity_text")).filter(|text| !text.is_empty());
        out.bytes(3, sent.unwrap_or_else(|| level.map_or("", LogLevel::name)));
        let types = row.map("attribute_types");
        // The body's type has the empty name.
        let body = values::restore(row.text("body"), types.get("").unwrap_or(&""));
        out.bytes(5, AnyValue { value: body }.encode_to_vec());
        for pair in reported::attributes(&own, &types) {
            out.bytes(6, pair.encode_to_vec());
        }
        out.bytes(9, ids::trace_bytes(row.text("trace_id")));
        out.bytes(10, ids::span_bytes(row.text("span_id")));
        out.fixed(11, nanos(row.number("observed_time")));
    });
    (resource, record)
}

/// A `Resource` with the tags. Moves attributes with the name of a tag there.
fn resource(tags: &[Tag<'_>], own: &mut Attributes<'_>) -> Message {
    let pairs = tags.iter().map(|tag| (&*tag.attribute, own.remove(&*tag.attribute).unwrap_or(tag.value)));
    Message::build(|out| attributes(out, 1, pairs))
}

/// Appends `KeyValue` fields with string values.
fn attributes<'a>(out: &mut Message, field: u32, all: impl IntoIterator<Item = (&'a str, &'a str)>) {
    for (key, value) in all {
        out.nested(field, |pair| {
            pair.bytes(1, key);
            pair.nested(2, |any| any.bytes(1, value));
        });
    }
}

fn nanos(micros: i64) -> u64 {
    micros.cast_unsigned().saturating_mul(1_000)
}
