//! Reads the parameters of a prepared statement execution, and the attributes of a query.

use super::packet::integer;
use crate::parser::reader::Reader;
use crate::parser::text::{NAME_MAX, TEXT_MAX, mark_truncated, shorten, text};

/// Maximum number of parameters shown.
const SHOWN_MAX: u16 = 256;
/// Maximum total length in bytes.
const LINE_MAX: usize = 2 * TEXT_MAX;

/// Formats the parameters as `LongLong(12) , text`. `bytes` is what follows the fixed part of an execution:
/// the NULL bitmap, the types and the values.
pub(super) fn parameters(bytes: &[u8], count: u16) -> String {
    let mut line = String::new();
    // Without new types, those of the previous execution apply, and we do not keep them.
    let bitmap = usize::from(count).div_ceil(8);
    let Some((nulls, [1, rest @ ..])) = bytes.split_at_checked(bitmap) else { return line };
    let mut values = Reader::new(rest);
    let Some(types) = values.bytes(usize::from(count) * 2) else { return line };
    for index in 0..usize::from(count.min(SHOWN_MAX)) {
        if index > 0 {
            line.push_str(" , ");
        }
        if nulls[index / 8] & (1 << (index % 8)) != 0 {
            line.push_str("NULL");
            continue;
        }
        let Some(value) = value(types[index * 2], &mut values) else {
            mark_truncated(&mut line, LINE_MAX);
            break;
        };
        line.push_str(&value);
        if line.len() > LINE_MAX {
            break;
        }
    }
    if count > SHOWN_MAX {
        mark_truncated(&mut line, LINE_MAX);
    }
    shorten(&mut line, LINE_MAX);
    line
}

/// Returns the statement of a query, and passes the attributes before it to `each`.
pub(super) fn without_attributes(bytes: &[u8], each: impl FnMut(&[u8], &[u8])) -> &[u8] {
    match bytes {
        // The number of attributes, and one parameter set.
        [0, 1, rest @ ..] => rest,
        [count @ 1..=32, 1, rest @ ..] => attributes(rest, usize::from(*count), each).unwrap_or_default(),
        _ => bytes,
    }
}

fn attributes(bytes: &[u8], count: usize, mut each: impl FnMut(&[u8], &[u8])) -> Option<&[u8]> {
    let (nulls, [1, rest @ ..]) = bytes.split_at_checked(count.div_ceil(8))? else { return None };
    let (mut reader, mut declared) = (Reader::new(rest), Vec::with_capacity(count));
    for _ in 0..count {
        let ([kind, _is_unsigned], size) = (reader.array()?, integer(&mut reader)?);
        declared.push((kind, reader.bytes(size.try_into().ok()?)?));
    }
    for (index, (kind, name)) in declared.into_iter().enumerate() {
        if nulls[index / 8] & (1 << (index % 8)) == 0 {
            each(name, value(kind, &mut reader)?.as_bytes());
        }
    }
    Some(reader.rest())
}

fn value(kind: u8, reader: &mut Reader<'_>) -> Option<String> {
    Some(match kind {
        0x01 => format!("Tiny({})", reader.u8()? as i8),
        0x02 | 0x0d => format!("Short({})", reader.u16_le()? as i16),
        0x03 | 0x09 => format!("Long({})", reader.u32_le()? as i32),
        0x04 => format!("Float({})", f32::from_le_bytes(reader.array()?)),
        0x05 => format!("Double({})", f64::from_le_bytes(reader.array()?)),
        0x08 => format!("LongLong({})", i64::from_le_bytes(reader.array()?)),
        0x06 => "NULL".to_owned(),
        0x07 | 0x0a | 0x0c => date(Reader::new(reader.prefixed_u8()?)),
        0x0b => reader.prefixed_u8().map(|_| "Time".to_owned())?,
        _ => {
            let size = usize::try_from(integer(reader)?).ok()?;
            text(reader.bytes(size)?, NAME_MAX)
        }
    })
}

fn date(mut reader: Reader<'_>) -> String {
    let (Some(year), Some([month, day])) = (reader.u16_le(), reader.array()) else {
        return "0000-00-00".to_owned();
    };
    match reader.array() {
        Some([hour, minute, second]) => {
            format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}")
        }
        _ => format!("{year:04}-{month:02}-{day:02}"),
    }
}
