//! A span's events and links as JSON. Fields that are rarely set are left out unless they are.

use metaflow_intake_formats::{Attributes, Event, Labels, Link, Span};
use serde_json::{Value, json};

/// The size of an empty event or link.
const ITEM_BYTES_MIN: usize = 39;

/// Roughly a lower bound on the size of both.
pub(super) fn bytes_min(span: &Span) -> usize {
    let events = span.events.iter().map(|it| it.name.len() + it.attributes.bytes());
    let links = span.links.iter().map(|it| it.trace_state.len() + it.attributes.bytes());
    events.chain(links).map(|bytes| bytes + ITEM_BYTES_MIN).sum()
}

pub(super) fn events(events: &[Event]) -> String {
    array(events.iter().map(|Event { time_ns, name, attributes }| {
        with_attributes(json!({ "name": name, "time_ns": time_ns }), attributes)
    }))
}

pub(super) fn links(links: &[Link]) -> String {
    array(links.iter().map(|Link { trace_id, span_id, trace_state, flags, attributes }| {
        let mut link = json!({ "trace_id": trace_id, "span_id": span_id });
        if !trace_state.is_empty() {
            link["trace_state"] = trace_state.as_str().into();
        }
        if *flags != 0 {
            link["flags"] = (*flags).into();
        }
        with_attributes(link, attributes)
    }))
}

fn with_attributes(mut item: Value, Attributes { values, types, dropped }: &Attributes) -> Value {
    let object = |labels: &Labels| labels.iter().collect::<Value>();
    item["attributes"] = object(values);
    if !types.is_empty() {
        item["types"] = object(types);
    }
    if *dropped != 0 {
        item["dropped_attributes"] = (*dropped).into();
    }
    item
}

fn array(items: impl ExactSizeIterator<Item = Value>) -> String {
    if items.len() == 0 { String::new() } else { items.collect::<Value>().to_string() }
}
