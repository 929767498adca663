//! OTLP's attribute values and IDs, as text. Arrays and maps become JSON, and bytes become base64.

use std::{borrow::Cow, collections::BTreeMap};

use base64::prelude::{BASE64_STANDARD, Engine};

use crate::decode::builder::{Builder, Pairs};
use crate::decode::field::Field;
use crate::decode::names::BUILT_IN_RULES;
use crate::decode::{Fault, Result};
use crate::{Attributes, Labels};

pub(super) const TRACE_ID_BYTES: usize = 16;
pub(super) const SPAN_ID_BYTES: usize = 8;

const STRING: &str = "string";
const DOUBLE: &str = "double";

pub(super) fn pairs<'a>(builder: &mut Builder<'_>, list: Field<'a>) -> Result<Pairs<'a>> {
    let mut pairs = Vec::new();
    list.each(|pair| {
        let [key, value] = pair.fields([(1, "key"), (2, "value")])?;
        let value = text(builder, value)?;
        builder.pair(&mut pairs, key.text()?, value)
    })?;
    Ok(pairs)
}

/// Attributes with their types and the count in `dropped`.
pub(super) fn typed_attributes(
    builder: &mut Builder<'_>,
    list: Field<'_>,
    dropped: Field<'_>,
) -> Result<Attributes> {
    let (pairs, types) = typed_pairs(builder, list, None)?;
    Ok(Attributes { values: builder.attributes(pairs)?, types, dropped: dropped.int()? as u32 })
}

/// Like [`pairs`], with the types of the values that are not strings. That of a log record's body has the
/// empty name, which no valid attribute has.
pub(super) fn typed_pairs<'a>(
    builder: &mut Builder<'_>,
    list: Field<'a>,
    body_type: Option<Cow<'static, str>>,
) -> Result<(Pairs<'a>, Labels)> {
    let mut pairs = Vec::new();
    let mut types = BTreeMap::<Cow<'a, str>, Cow<'a, str>>::new();
    types.extend(body_type.map(|kind| ("".into(), kind)));
    list.each(|pair| {
        let [key, value] = pair.fields([(1, "key"), (2, "value")])?;
        let (key, (value, kind)) = (key.text()?, typed_text(builder, value)?);
        // The last value of a repeated key wins.
        if kind == STRING {
            types.remove(&key);
        } else {
            types.insert(key.clone(), kind);
        }
        builder.pair(&mut pairs, key, value)
    })?;
    Ok((pairs, builder.attributes(types.into_iter().collect())?))
}

pub(super) fn text<'a>(builder: &mut Builder<'_>, value: Field<'a>) -> Result<Cow<'a, str>> {
    Ok(typed_text(builder, value)?.0)
}

/// A log record's body, and its type unless it is a string or absent.
pub(super) fn body(
    builder: &mut Builder<'_>,
    value: Field<'_>,
) -> Result<(String, Option<Cow<'static, str>>)> {
    let (text, kind) = typed_text(builder, value)?;
    let kind = (kind != STRING && !text.is_empty()).then_some(kind);
    Ok((text.into_owned(), kind))
}

/// A value and its type.
fn typed_text<'a>(builder: &mut Builder<'_>, value: Field<'a>) -> Result<(Cow<'a, str>, Cow<'static, str>)> {
    Ok(match read(value)? {
        Any::Empty => ("".into(), "empty".into()),
        Any::Text(text, kind) => (text, kind.into()),
        Any::Literal(text, kind) => (text.into(), kind.into()),
        nested @ (Any::Array(_) | Any::Map(_)) => {
            let kind = if matches!(nested, Any::Map(_)) { "map" } else { "array" };
            let mut json = Json { text: String::new(), kind: kind.to_owned(), position: 0 };
            json.write(builder, nested, 1)?;
            (json.text.into(), json.kind.into())
        }
    })
}

/// An ID in lowercase hex, or the empty string if it is absent or all zeros.
pub(super) fn id(field: Field<'_>, length: usize) -> Result<String> {
    let hex = match field.source() {
        None => hex(field.bytes()?),
        Some(_) => match field.text()? {
            text if text.bytes().all(|byte| byte.is_ascii_hexdigit()) => text.to_ascii_lowercase(),
            // OTLP prescribes hex, but generic protobuf libraries write base64.
            text => BASE64_STANDARD.decode(&*text).map_or_else(|_| "?".to_owned(), |bytes| hex(&bytes)),
        },
    };
    if hex.bytes().all(|digit| digit == b'0') {
        return Ok(String::new());
    }
    if hex.len() == 2 * length {
        Ok(hex)
    } else {
        Err(Fault::invalid(field.name(), format!("expected {length} bytes")))
    }
}

fn hex(bytes: &[u8]) -> String {
    // One byte more than any valid ID is enough to fail the length check.
    let digits = bytes.iter().take(TRACE_ID_BYTES + 1).flat_map(|byte| [byte >> 4, byte & 15]);
    digits.map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])).collect()
}

/// A value. Scalars have the name of their type.
enum Any<'a> {
    Empty,
    Text(Cow<'a, str>, &'static str),
    /// Valid JSON without quotes.
    Literal(String, &'static str),
    Array(Field<'a>),
    Map(Field<'a>),
}

fn read(value: Field<'_>) -> Result<Any<'_>> {
    let [string, boolean, int, double, array, map, bytes] = value.fields([
        (1, "stringValue"),
        (2, "boolValue"),
        (3, "intValue"),
        (4, "doubleValue"),
        (5, "arrayValue"),
        (6, "kvlistValue"),
        (7, "bytesValue"),
    ])?;
    Ok(if string.is_present() {
        Any::Text(string.text()?, STRING)
    } else if boolean.is_present() {
        Any::Literal(boolean.bool()?.to_string(), "bool")
    } else if int.is_present() {
        Any::Literal(int.int()?.to_string(), "int")
    } else if double.is_present() {
        match double.float()? {
            float if !float.is_finite() => Any::Text(float.to_string().into(), DOUBLE),
            // Without an exponent, a number could take hundreds of digits.
            float if float != 0.0 && !(1e-9..1e21).contains(&float.abs()) => {
                Any::Literal(format!("{float:e}"), DOUBLE)
            }
            float => Any::Literal(float.to_string(), DOUBLE),
        }
    } else if array.is_present() {
        Any::Array(array.field(1, "values")?)
    } else if map.is_present() {
        Any::Map(map.field(1, "values")?)
    } else if bytes.source().is_some() {
        let encoded = bytes.text()?;
        of_bytes(&BASE64_STANDARD.decode(&*encoded).unwrap_or_default(), encoded)
    } else if bytes.is_present() {
        of_bytes(bytes.bytes()?, BASE64_STANDARD.encode(bytes.bytes()?).into())
    } else {
        Any::Empty
    })
}

/// Text becomes a string if redaction would miss a password in its base64, or take all of that for a key.
fn of_bytes<'a>(bytes: &[u8], encoded: Cow<'a, str>) -> Any<'a> {
    /// In base64, this many bytes are as long as the shortest key.
    const KEY_BYTES_MIN: usize = 19;
    match str::from_utf8(bytes) {
        Ok(text) if text.len() >= KEY_BYTES_MIN || BUILT_IN_RULES.text(text).is_some() => {
            Any::Text(text.to_owned().into(), STRING)
        }
        _ => Any::Text(encoded, "bytes"),
    }
}

/// An array or map that is being written.
struct Json {
    text: String,
    /// Its type, followed by those of the nested values that `text` does not show.
    kind: String,
    /// Of the current value, in document order.
    position: usize,
}

impl Json {
    fn write(&mut self, builder: &mut Builder<'_>, value: Any<'_>, depth: usize) -> Result<()> {
        // Covers the punctuation.
        builder.charge(5)?;
        let (list, is_map) = match value {
            Any::Empty => return self.write(builder, Any::Literal("null".to_owned(), "empty"), depth),
            Any::Literal(literal, kind) => {
                if kind == DOUBLE && literal.parse::<i64>().is_ok() {
                    self.note_type(builder, kind)?;
                }
                self.text.push_str(&literal);
                return builder.charge(literal.len());
            }
            Any::Text(text, kind) => {
                if kind != STRING {
                    self.note_type(builder, kind)?;
                }
                // An escape sequence takes up to six bytes.
                builder.charge(text.len() + 5 * text.bytes().filter(|byte| *byte < b' ').count())?;
                self.text.push_str(&serde_json::to_string(&text).expect("a string can be serialized"));
                return Ok(());
            }
            Any::Array(list) => (list, false),
            Any::Map(list) => (list, true),
        };
        if depth > builder.limits.nesting_max {
            return Err(Fault::invalid("value", format!("more than {} levels", builder.limits.nesting_max)));
        }
        self.text.push(if is_map { '{' } else { '[' });
        let mut separator = "";
        list.each(|mut element| {
            self.text.push_str(std::mem::replace(&mut separator, ","));
            if is_map {
                let [key, value] = element.fields([(1, "key"), (2, "value")])?;
                self.write(builder, Any::Text(key.text()?, STRING), depth)?;
                self.text.push(':');
                element = value;
            }
            self.position += 1;
            self.write(builder, read(element)?, depth + 1)
        })?;
        self.text.push(if is_map { '}' } else { ']' });
        Ok(())
    }

    fn note_type(&mut self, builder: &mut Builder<'_>, kind: &str) -> Result<()> {
        let note = format!(" {}:{kind}", self.position);
        self.kind.push_str(&note);
        builder.charge(note.len())
    }
}
