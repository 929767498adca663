//! Restores attribute values from their text and type; see [`metaflow_schema::tables::spans`].

use std::collections::HashMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::messages::{AnyValue, ArrayValue, KeyValueList, Value, attribute};

/// Twice what receivers accept. It bounds the stack for rows that were written in another way.
const DEPTH_MAX: usize = 32;

/// Text that does not have its type remains a string.
pub fn restore(text: &str, kind: &str) -> Option<Value> {
    let mut words = kind.split(' ');
    let value = match words.next().unwrap_or_default() {
        "empty" => return None,
        "array" | "map" => {
            let notes = words.filter_map(|word| word.split_once(':'));
            let types = notes.filter_map(|(position, kind)| Some((position.parse().ok()?, kind))).collect();
            Nested { types, position: 0 }.read(text, 0).and_then(|it| it.value)
        }
        kind => scalar(text, kind),
    };
    value.or_else(|| Some(Value::StringValue(text.to_owned())))
}

fn scalar(text: &str, kind: &str) -> Option<Value> {
    match kind {
        "bool" => text.parse().ok().map(Value::BoolValue),
        "int" => text.parse().ok().map(Value::IntValue),
        "double" => text.parse().ok().map(Value::DoubleValue),
        "bytes" => BASE64_STANDARD.decode(text).ok().map(Value::BytesValue),
        _ => None,
    }
}

/// An array or map that is being read.
struct Nested<'a> {
    /// The types that JSON does not show, by position.
    types: HashMap<usize, &'a str>,
    position: usize,
}

impl Nested<'_> {
    fn read(&mut self, json: &str, depth: usize) -> Option<AnyValue> {
        let noted = self.types.get(&self.position).copied().unwrap_or_default();
        self.position += 1;
        let mut inner = |raw: &RawValue| self.read(raw.get(), depth + 1);
        let value = match json.bytes().next().filter(|_| depth <= DEPTH_MAX)? {
            b'n' => return Some(AnyValue::default()),
            b'[' => {
                let elements: Vec<&RawValue> = serde_json::from_str(json).ok()?;
                Value::ArrayValue(ArrayValue {
                    values: elements.into_iter().map(inner).collect::<Option<_>>()?,
                })
            }
            b'{' => {
                let entries = serde_json::Deserializer::from_str(json).deserialize_map(Entries).ok()?;
                let pairs = entries.into_iter().map(|(key, raw)| Some(attribute(key, inner(raw)?.value)));
                Value::KvlistValue(KeyValueList { values: pairs.collect::<Option<_>>()? })
            }
            b'"' => {
                let text: String = serde_json::from_str(json).ok()?;
                scalar(&text, noted).unwrap_or(Value::StringValue(text))
            }
            _ => [noted, "bool", "int", "double"].into_iter().find_map(|kind| scalar(json, kind))?,
        };
        Some(AnyValue { value: Some(value) })
    }
}

/// Reads an object in document order.
struct Entries;

impl<'de> Visitor<'de> for Entries {
    type Value = Vec<(String, &'de RawValue)>;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        std::iter::from_fn(|| map.next_entry().transpose()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_does_not_have_its_type_remains_a_string() {
        let deep = "[".repeat(20_000) + &"]".repeat(20_000);
        for (text, kind) in [("x", "int"), ("1", "future"), ("[1", "array"), ("", "map 1:"), (&deep, "array")]
        {
            assert!(restore(text, kind) == Some(Value::StringValue(text.to_owned())), "{text:.9} as {kind}");
        }
    }
}
