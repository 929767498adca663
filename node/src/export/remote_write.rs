//! Encodes samples for Prometheus remote write 1.0, which every receiver accepts.

use std::collections::BTreeMap;

use metaflow_actors::store::StoredSeries;

use super::protobuf::Message;
use super::resolve::EncodedSeries;
use super::tags::Tag;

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
