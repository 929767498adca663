//! Reads BSON documents in place. A truncated document yields the elements that were captured.

use crate::parser::reader::Reader;
use crate::parser::text::{ELLIPSIS, NAME_MAX, TEXT_MAX};
use crate::{Config, redact};

/// Deeper parts of a filter are shown as one value.
const DEPTH_MAX: usize = 4;

/// The elements of a document or array.
#[derive(Debug, Clone, Copy)]
pub(super) struct Document<'a>(&'a [u8]);

#[derive(Debug, Clone, Copy)]
pub(super) enum Value<'a> {
    /// Any number or boolean.
    Integer(i64),
    String(&'a [u8]),
    Document(Document<'a>),
    Array(Document<'a>),
    Other,
}

impl<'a> Document<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self::read(&mut Reader::new(bytes)).unwrap_or(Self(&[]))
    }

    fn read(reader: &mut Reader<'a>) -> Option<Self> {
        let length = reader.u32_le()?.checked_sub(4)?;
        Some(Self(reader.up_to(length as usize)))
    }

    pub(super) fn elements(self) -> impl Iterator<Item = (&'a [u8], Value<'a>)> {
        let mut reader = Reader::new(self.0);
        std::iter::from_fn(move || {
            let (kind, name) = (reader.u8()?, reader.c_string());
            Some((name, value(kind, &mut reader)?))
        })
    }

    pub(super) fn get(self, name: &str) -> Option<Value<'a>> {
        self.elements().find(|(found, _)| *found == name.as_bytes()).map(|(_, value)| value)
    }

    pub(super) fn integer(self, name: &str) -> Option<i64> {
        if let Value::Integer(value) = self.get(name)? { Some(value) } else { None }
    }

    pub(super) fn string(self, name: &str) -> Option<&'a [u8]> {
        if let Value::String(value) = self.get(name)? { Some(value) } else { None }
    }

    pub(super) fn document(self, name: &str) -> Option<Self> {
        if let Value::Document(value) | Value::Array(value) = self.get(name)? { Some(value) } else { None }
    }

    /// Formats the field names and operators without any values: `{age: {$gt: ?}}`.
    pub(super) fn shape(self, config: &Config) -> String {
        let mut out = String::new();
        write_shape(config, Value::Document(self), DEPTH_MAX, &mut out);
        out
    }
}

fn write_shape(config: &Config, value: Value<'_>, depth: usize, out: &mut String) {
    let (document, [open, close]) = match value {
        Value::Document(document) if depth > 0 => (document, ['{', '}']),
        // The operands of `$or` are conditions, whereas those of `$in` are values.
        Value::Array(array) if depth > 0 && array.document("0").is_some() => (array, ['[', ']']),
        _ => return out.push_str(redact::REDACTED),
    };
    out.push(open);
    for (at, (name, value)) in document.elements().enumerate() {
        if out.len() > TEXT_MAX {
            return out.push(ELLIPSIS);
        }
        out.push_str(if at > 0 { ", " } else { "" });
        if open == '{' {
            out.push_str(&redact::free_text(config, name, redact::Ids::Mask, NAME_MAX));
            out.push_str(": ");
        }
        write_shape(config, value, depth - 1, out);
    }
    out.push(close);
}

fn value<'a>(kind: u8, reader: &mut Reader<'a>) -> Option<Value<'a>> {
    let skipped = match kind {
        0x01 => return Some(Value::Integer(f64::from_le_bytes(reader.array()?) as i64)),
        0x02 => {
            let length = reader.u32_le()?;
            return Some(Value::String(reader.bytes(length as usize)?.split_last()?.1));
        }
        0x03 => return Document::read(reader).map(Value::Document),
        0x04 => return Document::read(reader).map(Value::Array),
        0x08 => return Some(Value::Integer(reader.u8()?.into())),
        0x10 => return Some(Value::Integer(i32::from_le_bytes(reader.array()?).into())),
        0x12 => return Some(Value::Integer(i64::from_le_bytes(reader.array()?))),
        // Binary data has a subtype.
        0x05 => (reader.u32_le()? as usize).checked_add(1)?,
        // Undefined, null, the largest key and the smallest key.
        0x06 | 0x0a | 0x7f | 0xff => 0,
        // Object IDs, dates and timestamps, and decimals.
        0x07 => 12,
        0x09 | 0x11 => 8,
        0x13 => 16,
        0x0b => {
            let _pattern_and_options = (reader.c_string(), reader.c_string());
            0
        }
        // Code and symbols.
        0x0d | 0x0e => reader.u32_le()? as usize,
        _ => return None,
    };
    reader.skip(skipped).map(|()| Value::Other)
}
