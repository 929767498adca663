//! Loki's push API. Its protobuf and JSON forms have different structures.

use crate::LogRecord;
use crate::decode::builder::{Builder, Pairs};
use crate::decode::field::Field;
use crate::decode::{Fault, Result};

pub(crate) fn decode_protobuf(builder: &mut Builder<'_>, body: Field<'_>) -> Result<()> {
    body.field(1, "streams")?.each(|stream| {
        let [labels, entries] = stream.fields([(1, "labels"), (2, "entries")])?;
        builder.item(entries.count()?, |builder| {
            start_stream(builder, &labels.text()?)?;
            entries.each(|entry| {
                builder.item(1, |builder| {
                    let [time, line, metadata] =
                        entry.fields([(1, "timestamp"), (2, "line"), (3, "structuredMetadata")])?;
                    let [seconds, nanos] = time.fields([(1, "seconds"), (2, "nanos")])?;
                    let time_ns = seconds.int()?.saturating_mul(1_000_000_000).saturating_add(nanos.int()?);
                    let metadata = builder.pairs(metadata, "name")?;
                    add(builder, time_ns, line, metadata)
                })
            })
        })
    })
}

pub(crate) fn decode_json(builder: &mut Builder<'_>, body: Field<'_>) -> Result<()> {
    let [streams] = body.keys(["streams"])?;
    if !streams.is_present() {
        return Err(streams.malformed("missing"));
    }
    streams.each(|stream| {
        let [labels, values, legacy] = stream.keys(["stream", "values", "entries"])?;
        if legacy.is_present() && !values.is_present() {
            return legacy_stream(builder, stream.field(0, "labels")?, legacy);
        }
        builder.item(values.count()?, |builder| {
            let pairs = object(builder, labels)?;
            let labels = builder.attributes(pairs)?;
            builder.start_stream(&labels)?;
            values.each(|entry| {
                builder.item(1, |builder| {
                    let (mut parts, mut length) = ([Field::json("null"); 3], 0);
                    entry.each(|part| {
                        if let Some(slot) = parts.get_mut(length) {
                            *slot = part;
                        }
                        length += 1;
                        Ok(())
                    })?;
                    let [time, line, metadata] = parts;
                    let time_ns = time.int().ok().filter(|_| matches!(length, 2 | 3));
                    let time_ns = time_ns
                        .ok_or_else(|| Fault::invalid("values", "expected [nanoseconds, line, metadata]"))?;
                    let metadata = object(builder, metadata)?;
                    add(builder, time_ns, line, metadata)
                })
            })
        })
    })
}

/// A stream in the JSON format of `/api/prom/push`.
fn legacy_stream(builder: &mut Builder<'_>, labels: Field<'_>, entries: Field<'_>) -> Result<()> {
    builder.item(entries.count()?, |builder| {
        start_stream(builder, &labels.text()?)?;
        entries.each(|entry| {
            builder.item(1, |builder| {
                let [short, long, line] = entry.keys(["ts", "timestamp", "line"])?;
                let time = short.or(long).text()?.parse::<jiff::Timestamp>().ok();
                let time_ns = time.and_then(|time| i64::try_from(time.as_nanosecond()).ok());
                let time_ns = time_ns.ok_or_else(|| Fault::invalid("ts", "expected an RFC 3339 time"))?;
                add(builder, time_ns, line, Vec::new())
            })
        })
    })
}

fn start_stream(builder: &mut Builder<'_>, labels: &str) -> Result<()> {
    let pairs = parse_labels(builder, labels)?;
    let labels = builder.attributes(pairs)?;
    builder.start_stream(&labels)
}

fn object<'a>(builder: &mut Builder<'_>, object: Field<'a>) -> Result<Pairs<'a>> {
    let mut pairs = Vec::new();
    // PHP writes an empty map as an array.
    if object.source() != Some("[]") {
        object.entries(|name, value| builder.pair(&mut pairs, name, value.text()?))?;
    }
    Ok(pairs)
}

fn add(builder: &mut Builder<'_>, time_ns: i64, line: Field<'_>, metadata: Pairs<'_>) -> Result<()> {
    let attributes = builder.attributes(metadata)?;
    let id = |names: [&str; 3]| names.iter().find_map(|name| attributes.get(name)).unwrap_or("").to_owned();
    builder.add_log(LogRecord {
        time_ns,
        body: line.string()?,
        trace_id: id(["trace_id", "traceID", "traceId"]),
        span_id: id(["span_id", "spanID", "spanId"]),
        attributes,
        ..LogRecord::default()
    })
}

/// Parses `{name="value", ...}`.
fn parse_labels<'a>(builder: &mut Builder<'_>, text: &'a str) -> Result<Pairs<'a>> {
    let invalid = || Fault::invalid("labels", format!("expected {{name=\"value\"}}, not `{text}`"));
    let inner = text.trim().strip_prefix('{').and_then(|text| text.strip_suffix('}'));
    let (mut rest, mut pairs) = (inner.ok_or_else(invalid)?.trim(), Vec::new());
    while !rest.is_empty() {
        let (name, after) = rest.split_once('=').ok_or_else(invalid)?;
        let (value, after) = unquote(after.trim_start()).ok_or_else(invalid)?;
        builder.pair(&mut pairs, name.trim().trim_matches('"'), value)?;
        rest = match after.trim_start() {
            "" => "",
            after => after.strip_prefix(',').ok_or_else(invalid)?.trim_start(),
        };
    }
    Ok(pairs)
}

/// Splits a Go string literal from the start of `text`.
fn unquote(text: &str) -> Option<(String, &str)> {
    let (mut rest, mut value) = (text.strip_prefix('"')?, Vec::new());
    loop {
        let (plain, special) = rest.split_at(rest.find(['"', '\\'])?);
        value.extend_from_slice(plain.as_bytes());
        if let Some(after) = special.strip_prefix('"') {
            return Some((String::from_utf8_lossy(&value).into_owned(), after));
        }
        let code = |end: usize| u32::from_str_radix(special.get(2..end)?, 16).ok();
        let escape = *special.as_bytes().get(1)?;
        let length = match escape {
            b'x' => 4,
            b'u' => 6,
            b'U' => 10,
            _ => 2,
        };
        match escape {
            b'x' => value.push(code(length)? as u8),
            b'u' | b'U' => value.extend_from_slice(char::from_u32(code(length)?)?.to_string().as_bytes()),
            _ => match b"abfnrtv\\\"".iter().position(|letter| *letter == escape) {
                Some(index) => value.push(b"\x07\x08\x0c\n\r\t\x0b\\\""[index]),
                // Some clients do not escape backslashes.
                None => {
                    value.push(b'\\');
                    rest = &special[1..];
                    continue;
                }
            },
        }
        rest = &special[length..];
    }
}
