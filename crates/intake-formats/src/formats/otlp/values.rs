//! OTLP's attribute values and IDs, as text. Arrays and maps become JSON, and bytes become base64.

use std::borrow::Cow;

use base64::prelude::{BASE64_STANDARD, Engine};

use crate::Labels;
use crate::decode::builder::{Builder, Pairs};
use crate::decode::field::Field;
use crate::decode::{Fault, Result};

pub(super) const TRACE_ID_BYTES: usize = 16;
pub(super) const SPAN_ID_BYTES: usize = 8;

pub(super) fn attributes(builder: &mut Builder<'_>, list: Field<'_>) -> Result<Labels> {
    let pairs = pairs(builder, list)?;
    builder.attributes(pairs)
}

pub(super) fn pairs<'a>(builder: &mut Builder<'_>, list: Field<'a>) -> Result<Pairs<'a>> {
    let mut pairs = Vec::new();
    list.each(|pair| {
        let [key, value] = pair.fields([(1, "key"), (2, "value")])?;
        let value = text(builder, value)?;
        builder.pair(&mut pairs, key.text()?, value)
    })?;
    Ok(pairs)
}

pub(super) fn text<'a>(builder: &mut Builder<'_>, value: Field<'a>) -> Result<Cow<'a, str>> {
    Ok(match read(value)? {
        Any::Empty => Cow::Borrowed(""),
        Any::Text(text) => text,
        Any::Literal(text) => Cow::Owned(text),
        nested @ (Any::Array(_) | Any::Map(_)) => {
            let mut json = String::new();
            write_json(builder, &mut json, nested, 1)?;
            Cow::Owned(json)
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

enum Any<'a> {
    Empty,
    Text(Cow<'a, str>),
    /// Valid JSON without quotes.
    Literal(String),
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
        Any::Text(string.text()?)
    } else if boolean.is_present() {
        Any::Literal(boolean.bool()?.to_string())
    } else if int.is_present() {
        Any::Literal(int.int()?.to_string())
    } else if double.is_present() {
        match double.float()? {
            float if !float.is_finite() => Any::Text(float.to_string().into()),
            // Without an exponent, a number could take hundreds of digits.
            float if float != 0.0 && !(1e-9..1e21).contains(&float.abs()) => {
                Any::Literal(format!("{float:e}"))
            }
            float => Any::Literal(float.to_string()),
        }
    } else if array.is_present() {
        Any::Array(array.field(1, "values")?)
    } else if map.is_present() {
        Any::Map(map.field(1, "values")?)
    } else if bytes.source().is_some() {
        Any::Text(bytes.text()?)
    } else if bytes.is_present() {
        Any::Text(BASE64_STANDARD.encode(bytes.bytes()?).into())
    } else {
        Any::Empty
    })
}

fn write_json(builder: &mut Builder<'_>, json: &mut String, value: Any<'_>, depth: usize) -> Result<()> {
    // Covers the punctuation.
    builder.charge(5)?;
    let (list, is_map) = match value {
        Any::Empty => return write_json(builder, json, Any::Literal("null".to_owned()), depth),
        Any::Literal(literal) => {
            json.push_str(&literal);
            return builder.charge(literal.len());
        }
        Any::Text(text) => {
            // An escape sequence takes up to six bytes.
            builder.charge(text.len() + 5 * text.bytes().filter(|byte| *byte < b' ').count())?;
            json.push_str(&serde_json::to_string(&text).expect("a string can be serialized"));
            return Ok(());
        }
        Any::Array(list) => (list, false),
        Any::Map(list) => (list, true),
    };
    if depth > builder.limits.nesting_max {
        return Err(Fault::invalid("value", format!("more than {} levels", builder.limits.nesting_max)));
    }
    json.push(if is_map { '{' } else { '[' });
    let mut separator = "";
    list.each(|mut element| {
        json.push_str(std::mem::replace(&mut separator, ","));
        if is_map {
            let [key, value] = element.fields([(1, "key"), (2, "value")])?;
            write_json(builder, json, Any::Text(key.text()?), depth)?;
            json.push(':');
            element = value;
        }
        write_json(builder, json, read(element)?, depth + 1)
    })?;
    json.push(if is_map { '}' } else { ']' });
    Ok(())
}
