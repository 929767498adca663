//! Entries in Loki's response format, grouped into streams.

use std::collections::BTreeMap;

use metaflow_query::language::Labels;
use serde::Serialize;

use crate::pipeline::entry::{Entry, Origin};

/// The `data` of a log query. Grafana needs the fields in this order.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Data {
    result_type: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding_flags: Option<[&'static str; 1]>,
    result: Vec<Stream>,
}

#[derive(Serialize)]
pub(super) struct Stream {
    stream: Labels,
    values: Vec<Line>,
}

/// Unix nanoseconds, the text, and optionally the labels that are not the stream's.
#[derive(Serialize)]
struct Line(String, String, #[serde(skip_serializing_if = "Option::is_none")] Option<Categories>);

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Categories {
    structured_metadata: Labels,
    parsed: Labels,
}

impl Data {
    pub(super) fn new(entries: Vec<Entry>, categorizes_labels: bool) -> Self {
        let encoding_flags = categorizes_labels.then_some(["categorize-labels"]);
        Self { result_type: "streams", encoding_flags, result: group(entries, categorizes_labels) }
    }
}

/// Each stream keeps the order of its entries.
pub(super) fn group(entries: Vec<Entry>, categorizes_labels: bool) -> Vec<Stream> {
    let mut streams = BTreeMap::<_, Vec<_>>::new();
    for entry in entries {
        let labels =
            entry.labels(|_, origin| !categorizes_labels || matches!(origin, Origin::Stream | Origin::Tag));
        let categories = categorizes_labels.then(|| Categories {
            structured_metadata: entry.labels(|_, origin| origin == Origin::Metadata),
            parsed: entry.labels(|_, origin| origin == Origin::Parsed),
        });
        streams.entry(labels).or_default().push(Line(entry.time_ns.to_string(), entry.line, categories));
    }
    streams.into_iter().map(|(stream, values)| Stream { stream, values }).collect()
}
