//! The mapping from rows to OTLP spans, which Tempo's API, TraceQL and the exporter share.
//!
//! A row of `spans` comes back as it was [`reported`]. A request that an agent [`observed`] follows
//! OpenTelemetry's conventions. Receivers decode OTLP elsewhere, within a budget. The crate does no I/O.

pub mod ids;
pub mod messages;
pub mod observed;
pub mod reported;
pub mod values;

use std::collections::BTreeMap;

use prost::Message as _;

use messages::{KeyValue, Resource, ResourceSpans, Scope, ScopeSpans, Span, TracesData, attribute};

/// A span with its resource and scope.
#[derive(Debug, Default)]
pub struct Entry {
    pub span: Span,
    resource: Resource,
    resource_schema_url: String,
    scope: Scope,
    scope_schema_url: String,
}

/// Groups spans by resource and scope.
#[derive(Debug, Default)]
pub struct TracesBuilder {
    /// Each level is keyed by its encoding without the level below.
    resources: BTreeMap<Vec<u8>, (ResourceSpans, Scopes)>,
    bytes: usize,
}

type Scopes = BTreeMap<Vec<u8>, ScopeSpans>;

impl Entry {
    /// Adds a resource attribute, unless it is empty or the resource has its own.
    pub fn tag_resource(&mut self, key: &str, value: &str) {
        add_text(&mut self.resource.attributes, key, value);
    }

    /// Adds a span attribute, unless it is empty or the span has its own.
    pub fn tag_span(&mut self, key: &str, value: &str) {
        add_text(&mut self.span.attributes, key, value);
    }
}

impl TracesBuilder {
    pub fn add(&mut self, Entry { span, resource, resource_schema_url, scope, scope_schema_url }: Entry) {
        let resource =
            ResourceSpans { resource: Some(resource), scope_spans: vec![], schema_url: resource_schema_url };
        let (_, scopes) = self.resources.entry(resource.encode_to_vec()).or_insert_with_key(|key| {
            self.bytes += key.len();
            (resource, Scopes::new())
        });
        let scope = ScopeSpans { scope: Some(scope), spans: vec![], schema_url: scope_schema_url };
        let scope = scopes.entry(scope.encode_to_vec()).or_insert_with_key(|key| {
            self.bytes += key.len();
            scope
        });
        self.bytes += span.encoded_len();
        scope.spans.push(span);
    }

    /// Roughly the size of the result as protobuf.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn finish(self) -> TracesData {
        let complete = |(resource, scopes): (_, Scopes)| ResourceSpans {
            scope_spans: scopes.into_values().collect(),
            ..resource
        };
        TracesData { resource_spans: self.resources.into_values().map(complete).collect() }
    }
}

fn add_text(attributes: &mut Vec<KeyValue>, key: &str, value: &str) {
    if !value.is_empty() && attributes.iter().all(|attribute| attribute.key != key) {
        attributes.push(attribute(key, messages::Value::StringValue(value.to_owned())));
    }
}
