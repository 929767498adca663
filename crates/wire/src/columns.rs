//! The payload of a batch: one table's columns, hand-encoded as Protocol Buffers so that decoding can check
//! every size before allocating. An empty string takes 2 bytes on the wire but 24 in memory, and a number 1
//! byte but 8.
//!
//! ```text
//! Columns { repeated string strings = 1; repeated bytes addresses = 2; repeated Column columns = 3; }
//! Column  { uint32 field = 1; uint32 encoding = 2; bytes cells = 3; bytes elements = 4; }
//! ```
//!
//! The catalog (`crates/schema`) defines each column's field and [`Encoding`]. A column has one cell per row,
//! or is omitted if all cells are 0. Cells and elements are packed varints, except that floats are 8 bytes,
//! little-endian.
//!
//! | encoding | cell |
//! |---|---|
//! | unsigned, timestamp | the value |
//! | signed | the value, zigzag-encoded |
//! | float | the value's bits |
//! | string, address | an index into the batch's list; string 0 is empty |
//! | array | its length; the elements of all rows are encoded like cells |
//! | map | its length; the elements are string indexes, alternating between key and value |
//!
//! Unknown columns are skipped, so newer producers may send more. A known column with another encoding is
//! rejected, because its values would be misread.

use metaflow_schema::{
    Table,
    column::{BatchField, Encoding, Field},
};
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
};

use crate::{
    Batch, MalformedBatch,
    limits::{addresses_max, strings_max},
};

/// The columns of one table, with lengths and indexes not yet validated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Columns {
    /// The first string is empty.
    pub strings: Vec<String>,
    /// 4 or 16 bytes each.
    pub addresses: Vec<Vec<u8>>,
    pub cells: Vec<(Field, Vec<u64>)>,
    /// The elements of array and map columns.
    pub elements: Vec<(Field, Vec<u64>)>,
}

const STRINGS: u32 = 1;
const ADDRESSES: u32 = 2;
const COLUMNS: u32 = 3;

const FIELD: u32 = 1;
const ENCODING: u32 = 2;
const CELLS: u32 = 3;
const ELEMENTS: u32 = 4;

/// Zigzag-encodes a signed number, so that small negative numbers also take few bytes.
#[inline]
pub const fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)).cast_unsigned()
}

/// The inverse of [`zigzag`].
#[inline]
pub const fn from_zigzag(value: u64) -> i64 {
    (value >> 1).cast_signed() ^ -(value & 1).cast_signed()
}

impl Columns {
    /// A column's cells, or none if it is omitted.
    pub fn cells_of(&self, field: Field) -> &[u64] {
        find(&self.cells, field)
    }

    /// The elements of an array or map column.
    pub fn elements_of(&self, field: Field) -> &[u64] {
        find(&self.elements, field)
    }

    pub(crate) fn encode(&self, table: &Table) -> Vec<u8> {
        let mut out = Vec::new();
        for text in &self.strings {
            put_bytes(STRINGS, text.as_bytes(), &mut out);
        }
        for address in &self.addresses {
            put_bytes(ADDRESSES, address, &mut out);
        }
        let declared: Vec<_> = table.batch_fields().collect();
        let (mut column, mut packed) = (Vec::new(), Vec::new());
        for (field, cells) in self.cells.iter().filter(|(_, cells)| !cells.is_empty()) {
            let found = declared.iter().find(|declared| declared.field == *field);
            let encoding = found.expect("columns are encoded with the table they were built for").encoding;
            column.clear();
            for (number, value) in [(FIELD, u64::from(*field)), (ENCODING, encoding as u64)] {
                encode_key(number, WireType::Varint, &mut column);
                encode_varint(value, &mut column);
            }
            let parts = [(CELLS, cells.as_slice()), (ELEMENTS, self.elements_of(*field))];
            for ((number, values), packing) in parts.into_iter().zip(Packing::of(encoding)) {
                if !values.is_empty() {
                    packed.clear();
                    packing.encode(values, &mut packed);
                    put_bytes(number, &packed, &mut column);
                }
            }
            put_bytes(COLUMNS, &column, &mut out);
        }
        out
    }

    /// The inverse of `encode`. Allocates no more than the header of `batch` allows.
    pub(crate) fn decode(bytes: &[u8], batch: &Batch, table: &Table) -> Result<Self, MalformedBatch> {
        let [strings, addresses] = count_entries(bytes, batch)?;
        let mut columns = Self {
            strings: Vec::with_capacity(strings),
            addresses: Vec::with_capacity(addresses),
            ..Self::default()
        };
        let declared: Vec<_> = table.batch_fields().collect();
        each_field(bytes, |number, value| {
            match (number, value) {
                (STRINGS, Value::Bytes(text)) => {
                    let text = std::str::from_utf8(text).map_err(MalformedBatch::encoding)?;
                    columns.strings.push(text.to_owned());
                }
                (ADDRESSES, Value::Bytes(address)) => columns.addresses.push(address.to_owned()),
                (COLUMNS, Value::Bytes(column)) => columns.decode_column(column, batch, &declared)?,
                _ => return Err(MalformedBatch::encoding(format_args!("unexpected field {number}"))),
            }
            Ok(())
        })?;
        Ok(columns)
    }

    fn decode_column(
        &mut self,
        message: &[u8],
        batch: &Batch,
        declared: &[BatchField],
    ) -> Result<(), MalformedBatch> {
        let (mut field, mut found, mut cells, mut elements) = (0, 0, &[][..], &[][..]);
        each_field(message, |number, value| {
            match (number, value) {
                (FIELD, Value::Number(number)) => field = number,
                (ENCODING, Value::Number(number)) => found = number,
                (CELLS, Value::Bytes(bytes)) => cells = bytes,
                (ELEMENTS, Value::Bytes(bytes)) => elements = bytes,
                _ => {}
            }
            Ok(())
        })?;
        let Some(&BatchField { name: column, field, encoding }) =
            declared.iter().find(|declared| u64::from(declared.field) == field)
        else {
            // A column added by a later release.
            return Ok(());
        };
        if found != encoding as u64 || (encoding.elements_per_entry() == 0 && !elements.is_empty()) {
            return Err(MalformedBatch::ColumnEncoding { column, found, expected: encoding });
        }
        if self.cells.iter().any(|(known, _)| *known == field) {
            return Err(MalformedBatch::RepeatedColumn(column));
        }
        let [cell_packing, element_packing] = Packing::of(encoding);
        let too_many = MalformedBatch::Cells { column, rows: batch.rows };
        self.cells.push((field, cell_packing.decode(cells, batch.rows as usize, too_many)?));
        if !elements.is_empty() {
            let decoded: usize = self.elements.iter().map(|(_, elements)| elements.len()).sum();
            let too_many = MalformedBatch::UndeclaredElements { column, elements: batch.elements };
            let left = batch.elements as usize - decoded;
            self.elements.push((field, element_packing.decode(elements, left, too_many)?));
        }
        Ok(())
    }
}

fn find(columns: &[(Field, Vec<u64>)], field: Field) -> &[u64] {
    columns.iter().find(|(known, _)| *known == field).map_or(&[], |(_, values)| values)
}

/// How a list of numbers is written.
#[derive(Clone, Copy)]
enum Packing {
    Varint,
    /// For floats, most of which would take 9 or 10 bytes as varints.
    Fixed64,
}

impl Packing {
    /// The packing of a column's cells and of its elements.
    fn of(encoding: Encoding) -> [Self; 2] {
        match encoding {
            Encoding::Float => [Self::Fixed64, Self::Varint],
            Encoding::FloatArray => [Self::Varint, Self::Fixed64],
            Encoding::Unsigned | Encoding::Signed | Encoding::Address | Encoding::Text => [Self::Varint; 2],
            Encoding::Seconds | Encoding::Millis | Encoding::Micros | Encoding::Nanos => [Self::Varint; 2],
            Encoding::UnsignedArray | Encoding::SignedArray | Encoding::TextArray | Encoding::Map => {
                [Self::Varint; 2]
            }
        }
    }

    fn encode(self, values: &[u64], out: &mut Vec<u8>) {
        match self {
            Self::Varint => values.iter().for_each(|value| encode_varint(*value, out)),
            Self::Fixed64 => out.extend(values.iter().flat_map(|value| value.to_le_bytes())),
        }
    }

    /// Returns `too_many` without allocating if there are more than `count_max` values.
    fn decode(
        self,
        mut packed: &[u8],
        count_max: usize,
        too_many: MalformedBatch,
    ) -> Result<Vec<u64>, MalformedBatch> {
        let count = match self {
            // Only the last byte of a varint has its high bit clear.
            Self::Varint => packed.iter().filter(|byte| **byte < 0x80).count(),
            Self::Fixed64 => packed.len() / 8,
        };
        if count > count_max {
            return Err(too_many);
        }
        let mut values = Vec::with_capacity(count);
        match self {
            Self::Varint if count == packed.len() => {
                values.extend(packed.iter().map(|byte| u64::from(*byte)))
            }
            Self::Varint => {
                while !packed.is_empty() {
                    values.push(decode_varint(&mut packed).map_err(MalformedBatch::encoding)?);
                }
            }
            Self::Fixed64 => {
                let (floats, []) = packed.as_chunks() else {
                    return Err(MalformedBatch::encoding("truncated float"));
                };
                values.extend(floats.iter().copied().map(u64::from_le_bytes));
            }
        }
        Ok(values)
    }
}

/// Counts the listed strings and addresses, and rejects more than the rows can reference.
fn count_entries(bytes: &[u8], batch: &Batch) -> Result<[usize; 2], MalformedBatch> {
    let mut listed = [0; 2];
    each_field(bytes, |number, _| {
        match number {
            STRINGS => listed[0] += 1,
            ADDRESSES => listed[1] += 1,
            _ => {}
        }
        Ok(())
    })?;
    for (what, listed, limit) in
        [("strings", listed[0], strings_max(batch)), ("addresses", listed[1], addresses_max(batch))]
    {
        if listed > limit {
            return Err(MalformedBatch::Entries { what, rows: batch.rows });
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
