//! The payload of a batch: one table's columns, hand-encoded as Protocol Buffers so that a new table needs no
//! new message type.
//!
//! ```text
//! Columns {
//!   repeated string strings = 1; repeated bytes addresses = 2; TABLE rows = (message of the table);
//! }
//! TABLE   { repeated (packed) number column = (field of the column); ENDS ends = 1; ... }
//! ```
//!
//! The catalog (`crates/schema`) defines each table's message and fields. A column holds one number per row,
//! or is omitted if all rows have the default. Strings and addresses are listed once and referenced by index;
//! string 0 is empty. Signed numbers are zigzag-encoded.
//!
//! Unknown fields are skipped, so newer agents may send more. All sizes are checked before allocating,
//! because an empty string takes 2 bytes on the wire but 24 in memory, and a number 1 byte but 8.

use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
};

use crate::{
    MalformedBatch,
    limits::{ADDRESSES_PER_ROW, STRINGS_PER_ROW, entries_max},
};

/// A column's field number. The low byte is the field; the high byte is 0, or the number of the nested
/// message that contains it.
pub type Field = u16;

/// The columns of one table, with lengths and indexes not yet validated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Columns {
    /// The first string is empty.
    pub strings: Vec<String>,
    /// 4 or 16 bytes each.
    pub addresses: Vec<Vec<u8>>,
    /// The field number of the table's message.
    pub message: Field,
    pub cells: Vec<(Field, Vec<u64>)>,
}

const STRINGS: u32 = 1;
const ADDRESSES: u32 = 2;

/// Zigzag-encodes a signed number, so that small negative numbers also take few bytes.
pub const fn zigzag(value: i32) -> u64 {
    ((value << 1) ^ (value >> 31)).cast_unsigned() as u64
}

/// The inverse of [`zigzag`]. Returns `None` if the value exceeds 32 bits.
pub fn from_zigzag(value: u64) -> Option<i32> {
    let value = u32::try_from(value).ok()?;
    Some((value >> 1).cast_signed() ^ -(value & 1).cast_signed())
}

impl Columns {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for text in &self.strings {
            put_bytes(STRINGS, text.as_bytes(), &mut out);
        }
        for address in &self.addresses {
            put_bytes(ADDRESSES, address, &mut out);
        }
        let mut message = Vec::new();
        // Nested messages with their fields.
        let mut inner: Vec<(u32, Vec<u8>)> = Vec::new();
        let mut packed = Vec::new();
        for (field, cells) in self.cells.iter().filter(|(_, cells)| !cells.is_empty()) {
            packed.clear();
            cells.iter().for_each(|cell| encode_varint(*cell, &mut packed));
            let (within, field) = (u32::from(field >> 8), u32::from(field & 0xff));
            let into = if within == 0 {
                &mut message
            } else {
                let at = inner.iter().position(|(known, _)| *known == within).unwrap_or_else(|| {
                    inner.push((within, Vec::new()));
                    inner.len() - 1
                });
                &mut inner[at].1
            };
            put_bytes(field, &packed, into);
        }
        for (within, bytes) in &inner {
            put_bytes(*within, bytes, &mut message);
        }
        if self.message != 0 {
            put_bytes(self.message.into(), &message, &mut out);
        }
        out
    }

    /// The inverse of `encode`. Skips fields that are not in `fields`.
    pub(crate) fn decode(
        bytes: &[u8],
        rows: u32,
        table_message: Field,
        fields: &[Field],
    ) -> Result<Self, MalformedBatch> {
        let [strings, addresses] = count_entries(bytes, rows)?;
        let mut columns = Self {
            strings: Vec::with_capacity(strings),
            addresses: Vec::with_capacity(addresses),
            message: table_message,
            cells: Vec::new(),
        };
        each_field(bytes, |number, value| {
            match (number, value) {
                (STRINGS, Value::Bytes(text)) => {
                    let text = std::str::from_utf8(text).map_err(MalformedBatch::encoding)?;
                    columns.strings.push(text.to_owned());
                }
                (ADDRESSES, Value::Bytes(address)) => {
                    columns.addresses.push(address.to_owned());
                }
                (message, Value::Bytes(rows_of)) if message == u32::from(table_message) => {
                    columns.decode_rows(rows_of, rows, fields)?;
                }
                (message, _) => return Err(MalformedBatch::Message(message)),
            }
            Ok(())
        })?;
        Ok(columns)
    }

    fn decode_rows(&mut self, message: &[u8], rows: u32, fields: &[Field]) -> Result<(), MalformedBatch> {
        let find = |within: u32, number: u32| {
            fields.iter().copied().find(|field| u32::from(*field) == (within << 8 | number) && number < 0x100)
        };
        each_field(message, |number, value| {
            if let Some(field) = find(0, number) {
                return self.push(field, value, rows);
            }
            match value {
                Value::Bytes(inner) if fields.iter().any(|field| u32::from(field >> 8) == number) => {
                    each_field(inner, |inner, value| match find(number, inner) {
                        Some(field) => self.push(field, value, rows),
                        None => Ok(()),
                    })
                }
                // A column added by a later release.
                _ => Ok(()),
            }
        })
    }

    /// Appends a single number or a packed list to a field's values.
    fn push(&mut self, field: Field, value: Value<'_>, rows: u32) -> Result<(), MalformedBatch> {
        let at = self.cells.iter().position(|(known, _)| *known == field).unwrap_or_else(|| {
            self.cells.push((field, Vec::new()));
            self.cells.len() - 1
        });
        let cells = &mut self.cells[at].1;
        let mut packed = match value {
            Value::Number(number) => {
                cells.push(number);
                &[][..]
            }
            Value::Bytes(packed) => packed,
        };
        cells.reserve_exact(packed.len().min(rows as usize));
        while !packed.is_empty() && cells.len() <= rows as usize {
            cells.push(decode_varint(&mut packed).map_err(MalformedBatch::encoding)?);
        }
        if cells.len() > rows as usize {
            return Err(MalformedBatch::Cells { field, rows });
        }
        Ok(())
    }
}

/// Counts the listed strings and addresses, and rejects more than the rows can reference.
fn count_entries(bytes: &[u8], rows: u32) -> Result<[usize; 2], MalformedBatch> {
    let mut listed = [0; 2];
    each_field(bytes, |number, _| {
        match number {
            STRINGS => listed[0] += 1,
            ADDRESSES => listed[1] += 1,
            _ => {}
        }
        Ok(())
    })?;
    for (what, listed, per_row) in
        [("strings", listed[0], STRINGS_PER_ROW), ("addresses", listed[1], ADDRESSES_PER_ROW)]
    {
        if listed > entries_max(rows, per_row) {
            return Err(MalformedBatch::Entries { what, rows });
        }
    }
    Ok(listed)
}

fn put_bytes(field: u32, bytes: &[u8], out: &mut Vec<u8>) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

enum Value<'a> {
    Bytes(&'a [u8]),
    Number(u64),
}

/// Calls `visit` for each varint or length-delimited field, and skips the others.
fn each_field<'a>(
    mut message: &'a [u8],
    mut visit: impl FnMut(u32, Value<'a>) -> Result<(), MalformedBatch>,
) -> Result<(), MalformedBatch> {
    while !message.is_empty() {
        let (number, wire_type) = decode_key(&mut message).map_err(MalformedBatch::encoding)?;
        match wire_type {
            WireType::LengthDelimited => {
                let length = decode_varint(&mut message).map_err(MalformedBatch::encoding)?;
                let halves = usize::try_from(length).ok().and_then(|length| message.split_at_checked(length));
                let (bytes, rest) = halves.ok_or_else(|| MalformedBatch::encoding("truncated field"))?;
                message = rest;
                visit(number, Value::Bytes(bytes))?;
            }
            WireType::Varint => {
                let value = decode_varint(&mut message).map_err(MalformedBatch::encoding)?;
                visit(number, Value::Number(value))?;
            }
            other => skip_field(other, number, &mut message, DecodeContext::default())
                .map_err(MalformedBatch::encoding)?,
        }
    }
    Ok(())
}
