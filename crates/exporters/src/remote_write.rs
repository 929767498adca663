//! Encodes samples for Prometheus remote write 1.0, which every receiver accepts, and converts
//! requests to 2.0.

use std::collections::{BTreeMap, HashMap};

use metaflow_actors::store::StoredSeries;
use metaflow_schema::native_histogram::NativeHistogram;
use prost::{Message as _, encoding::encode_varint};

use crate::{protobuf::Message, resolve::EncodedSeries, tags::Tag};

const GAUGE_HINT: i64 = 3;

#[derive(prost::Message)]
struct WriteRequest {
    #[prost(message, repeated, tag = "1")]
    series: Vec<TimeSeries>,
}

/// Samples and histograms stay encoded, because both versions have the same.
#[derive(prost::Message)]
struct TimeSeries {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(bytes = "vec", repeated, tag = "2")]
    samples: Vec<Vec<u8>>,
    #[prost(bytes = "vec", repeated, tag = "4")]
    histograms: Vec<Vec<u8>>,
}

#[derive(prost::Message)]
struct Label {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

/// The labels of a series in the required order. Its own take precedence over tags.
pub(super) fn series(series: &StoredSeries, tags: &[Tag<'_>]) -> EncodedSeries {
    let tags = tags.iter().map(|tag| (&*tag.label, tag.value)).chain([("sender", series.sender.as_str())]);
    let own = series.labels.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let mut all = BTreeMap::new();
    all.extend(tags.chain(own).chain([("__name__", series.metric.as_str())]).filter(|it| !it.1.is_empty()));
    let mut labels = Message::default();
    for (name, value) in all {
        labels.nested(1, |label| {
            label.bytes(1, name);
            label.bytes(2, value);
        });
    }
    labels.0.shrink_to_fit();
    EncodedSeries { labels, ..EncodedSeries::default() }
}

/// Appends a `TimeSeries` with one sample to a `WriteRequest`.
pub(super) fn sample(request: &mut Message, series: &EncodedSeries, time_ms: i64, value: f64) {
    request.nested(1, |out| {
        out.extend(&series.labels);
        out.nested(2, |sample| {
            sample.fixed(1, value.to_bits());
            sample.varint(2, time_ms);
        });
    });
}

/// Appends a `TimeSeries` with one histogram, whose counts are floats.
pub(super) fn histogram(request: &mut Message, series: &EncodedSeries, time_ms: i64, it: &NativeHistogram) {
    let histogram = Message::build(|out| {
        for (field, value) in [(2, it.count), (3, it.sum), (5, it.zero_threshold), (7, it.zero_count)] {
            out.fixed(field, value.to_bits());
        }
        out.zigzag(4, it.schema.into());
        for (spans, counts, buckets) in [(8, 10, &it.negative), (11, 13, &it.positive)] {
            let mut next = 0;
            for run in buckets.chunk_by(|one, other| one.0.checked_add(1) == Some(other.0)) {
                let (start, length) = (i64::from(run[0].0), run.len() as i64);
                out.nested(spans, |span| {
                    span.zigzag(1, start - next);
                    span.varint(2, length);
                });
                next = start + length;
            }
            out.bytes(counts, Vec::from_iter(buckets.iter().flat_map(|(_, count)| count.to_le_bytes())));
        }
        out.varint(14, if it.is_gauge { GAUGE_HINT } else { 0 });
        out.varint(15, time_ms);
        out.bytes(16, Vec::from_iter(it.custom_bounds.iter().flat_map(|bound| bound.to_le_bytes())));
    });
    request.nested(1, |out| {
        out.extend(&series.labels);
        out.bytes(4, histogram.0);
    });
}

/// The same request in version 2.0, where labels refer to a table of strings that starts with the empty one.
pub(super) fn to_version_2(request: &Message) -> Message {
    let WriteRequest { series } = WriteRequest::decode(request.0.as_slice()).expect("this module encoded it");
    let (mut out, mut entries) = (Message::build(|out| out.bytes(4, "")), Message::default());
    let mut symbols = HashMap::from([("", 0_u64)]);
    for TimeSeries { labels, samples, histograms } in &series {
        let mut references = Vec::new();
        for text in labels.iter().flat_map(|label| [label.name.as_str(), label.value.as_str()]) {
            let next = symbols.len() as u64;
            let symbol = symbols.entry(text).or_insert_with(|| {
                out.bytes(4, text);
                next
            });
            encode_varint(*symbol, &mut references);
        }
        entries.nested(5, |entry| {
            entry.bytes(1, references);
            samples.iter().for_each(|sample| entry.bytes(2, sample));
            histograms.iter().for_each(|histogram| entry.bytes(3, histogram));
        });
    }
    out.extend(&entries);
    out
}
