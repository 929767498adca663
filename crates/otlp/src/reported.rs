//! Restores a span from its row in `spans`.

use std::{borrow::Borrow, collections::BTreeMap};

use serde::Deserialize;

use crate::{
    Entry, ids,
    messages::{Event, KeyValue, Link, Resource, Scope, Span, Status, attribute},
    values,
};

/// A row, read by column name. A missing column has its default value.
pub trait Columns {
    /// A time is in its column's unit.
    fn number(&self, column: &str) -> i64;

    fn text(&self, column: &str) -> &str;

    fn map(&self, column: &str) -> BTreeMap<&str, &str>;
}

/// An element of the column `events` or `links`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Item {
    name: String,
    time_ns: i64,
    trace_id: String,
    span_id: String,
    trace_state: String,
    flags: u32,
    attributes: BTreeMap<String, String>,
    types: BTreeMap<String, String>,
    dropped_attributes: u32,
}

/// The span as it was sent, with its attributes sorted by key.
pub fn entry(row: &impl Columns) -> Entry {
    let (text, count) = (|column| row.text(column).to_owned(), |column| row.number(column) as u32);
    let typed = |values, types| attributes(&row.map(values), &row.map(types));
    let [end, duration] = ["time", "duration_ns"].map(|column| row.number(column).cast_unsigned());
    Entry {
        span: Span {
            trace_id: ids::trace_bytes(row.text("trace_id")),
            span_id: ids::span_bytes(row.text("span_id")),
            trace_state: text("trace_state"),
            parent_span_id: ids::span_bytes(row.text("parent_span_id")),
            name: text("span_name"),
            kind: row.number("span_kind") as i32,
            start_time_unix_nano: end.saturating_sub(duration),
            end_time_unix_nano: end,
            attributes: typed("attributes", "attribute_types"),
            dropped_attributes_count: count("dropped_attributes"),
            events: events(row.text("events")),
            dropped_events_count: count("dropped_events"),
            links: links(row.text("links")),
            dropped_links_count: count("dropped_links"),
            status: Some(Status { message: text("status_message"), code: row.number("status_code") as i32 }),
            flags: count("flags"),
        },
        resource: Resource {
            attributes: typed("resource", "resource_types"),
            dropped_attributes_count: count("resource_dropped_attributes"),
            entity_refs: vec![],
        },
        resource_schema_url: text("resource_schema_url"),
        scope: Scope {
            name: text("scope_name"),
            version: text("scope_version"),
            attributes: typed("scope", "scope_types"),
            dropped_attributes_count: count("scope_dropped_attributes"),
        },
        scope_schema_url: text("scope_schema_url"),
    }
}

/// Decodes the column `events`.
pub fn events(json: &str) -> Vec<Event> {
    items(json).map(event).collect()
}

/// Decodes the column `links`.
pub fn links(json: &str) -> Vec<Link> {
    items(json).map(link).collect()
}

fn items(json: &str) -> impl Iterator<Item = Item> {
    // The column is empty if there are none.
    serde_json::from_str::<Vec<Item>>(json).unwrap_or_default().into_iter()
}

fn event(item: Item) -> Event {
    Event {
        time_unix_nano: item.time_ns.cast_unsigned(),
        name: item.name,
        attributes: attributes(&item.attributes, &item.types),
        dropped_attributes_count: item.dropped_attributes,
    }
}

fn link(item: Item) -> Link {
    Link {
        trace_id: ids::trace_bytes(&item.trace_id),
        span_id: ids::span_bytes(&item.span_id),
        trace_state: item.trace_state,
        attributes: attributes(&item.attributes, &item.types),
        dropped_attributes_count: item.dropped_attributes,
        flags: item.flags,
    }
}

/// Combines a map of values with that of their types.
pub fn attributes<T: Borrow<str> + Ord>(texts: &BTreeMap<T, T>, types: &BTreeMap<T, T>) -> Vec<KeyValue> {
    let pairs = texts.iter().map(|(key, text)| -> (&str, &str) { (key.borrow(), text.borrow()) });
    let kind = |key: &str| types.get(key).map_or("", Borrow::borrow);
    pairs.map(|(key, text)| attribute(key, values::restore(text, kind(key)))).collect()
}
