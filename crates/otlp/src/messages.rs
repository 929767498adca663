//! The messages of `opentelemetry.proto.trace.v1`, and their JSON encoding.

pub use opentelemetry_proto::tonic::{
    common::v1::{
        AnyValue, ArrayValue, InstrumentationScope as Scope, KeyValue, KeyValueList, any_value::Value,
    },
    resource::v1::Resource,
    trace::v1::{
        ResourceSpans, ScopeSpans, Span, Status, TracesData,
        span::{Event, Link},
    },
};
use serde::Serialize;

pub fn attribute(key: impl Into<String>, value: impl Into<Option<Value>>) -> KeyValue {
    KeyValue { key: key.into(), value: Some(AnyValue { value: value.into() }), ..KeyValue::default() }
}

/// Encodes a message that contains these resources.
///
/// The library writes `null` for a number that is not finite, and a list that older decoders refuse. Neither
/// pattern can occur within a string, whose quotes are escaped.
pub fn json(message: &impl Serialize, resources: &[ResourceSpans]) -> String {
    let text =
        serde_json::to_string(message).expect("all keys are strings").replace(r#","entityRefs":[]"#, "");
    let mut names = vec![];
    let mut visit =
        |all: &[KeyValue]| all.iter().flat_map(|it| &it.value).for_each(|it| not_finite(it, &mut names));
    for ResourceSpans { resource, scope_spans, .. } in resources {
        resource.iter().for_each(|it| visit(&it.attributes));
        for ScopeSpans { scope, spans, .. } in scope_spans {
            scope.iter().for_each(|it| visit(&it.attributes));
            for span in spans {
                visit(&span.attributes);
                span.events.iter().for_each(|it| visit(&it.attributes));
                span.links.iter().for_each(|it| visit(&it.attributes));
            }
        }
    }
    let mut parts = text.split(r#"{"doubleValue":null}"#);
    let first = parts.next().unwrap_or_default().to_owned();
    parts.zip(names).fold(first, |out, (part, name)| out + r#"{"doubleValue":""# + name + r#""}"# + part)
}

/// Collects the names of such numbers in document order.
fn not_finite(any: &AnyValue, names: &mut Vec<&'static str>) {
    match &any.value {
        Some(Value::DoubleValue(f64::INFINITY)) => names.push("Infinity"),
        Some(Value::DoubleValue(f64::NEG_INFINITY)) => names.push("-Infinity"),
        Some(Value::DoubleValue(number)) if number.is_nan() => names.push("NaN"),
        Some(Value::ArrayValue(array)) => array.values.iter().for_each(|it| not_finite(it, names)),
        Some(Value::KvlistValue(map)) => {
            map.values.iter().flat_map(|it| &it.value).for_each(|it| not_finite(it, names))
        }
        _ => {}
    }
}
