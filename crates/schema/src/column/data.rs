//! In-memory column data, and its encoding for inserts.
//!
//! Inserts use Native, ClickHouse's columnar format: numbers are little-endian arrays, and strings are a
//! LEB128 length followed by the bytes. Arrays and maps are each row's end offset followed by the elements of
//! all rows; maps list all keys before all values. <https://clickhouse.com/docs/interfaces/formats/Native>

use std::ops::Range;

use super::Type;
use crate::texts::StringColumn;

/// The values of one column.
#[derive(Debug, Clone, PartialEq)]
pub enum ColumnData {
    U8(Vec<u8>),
    U16(Vec<u16>),
    /// Also timestamps in seconds.
    U32(Vec<u32>),
    U64(Vec<u64>),
    I32(Vec<i32>),
    /// Also timestamps with a higher resolution than seconds.
    I64(Vec<i64>),
    F64(Vec<f64>),
    Ip(Vec<[u8; 16]>),
    Text(StringColumn),
    /// The elements of all rows.
    Array(Offsets, Box<Self>),
    /// The keys and the values of all rows.
    Map(Offsets, Box<[StringColumn; 2]>),
}

/// Where each row's entries end in an array or map column.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Offsets(Vec<u64>);

impl Offsets {
    pub fn from_lengths(lengths: impl IntoIterator<Item = u64>) -> Self {
        let mut end = 0;
        let ends = lengths.into_iter().map(|length| {
            end += length;
            end
        });
        Self(ends.collect())
    }

    /// The indexes of a row's entries. Panics if the row is out of range.
    pub fn range(&self, row: usize) -> Range<usize> {
        let start = row.checked_sub(1).map_or(0, |previous| self.0[previous]);
        start as usize..self.0[row] as usize
    }

    /// The number of entries in all rows.
    pub fn entries(&self) -> usize {
        self.0.last().map_or(0, |end| *end as usize)
    }

    /// The offsets of the selected rows, and the indexes of their entries.
    fn select(&self, rows: &[u32]) -> (Self, Vec<u32>) {
        let ranges = rows.iter().map(|&row| self.range(row as usize));
        let offsets = Self::from_lengths(ranges.clone().map(|range| range.len() as u64));
        let mut entries = Vec::with_capacity(offsets.entries());
        // The cast is lossless: blocks are below 4 GiB.
        entries.extend(ranges.flatten().map(|entry| entry as u32));
        (offsets, entries)
    }

    fn append(&mut self, other: &Self) {
        let shift = self.entries() as u64;
        self.0.extend(other.0.iter().map(|end| end + shift));
    }

    fn as_bytes(&self) -> &[u8] {
        bytemuck::cast_slice(&self.0)
    }
}

/// A `match` whose first arm covers the vectors of all fixed-width types.
macro_rules! match_data {
    ($data:expr, { $vector:ident => $result:expr, $($others:tt)+ }) => {
        match $data {
            ColumnData::U8($vector) => $result,
            ColumnData::U16($vector) => $result,
            ColumnData::U32($vector) => $result,
            ColumnData::U64($vector) => $result,
            ColumnData::I32($vector) => $result,
            ColumnData::I64($vector) => $result,
            ColumnData::F64($vector) => $result,
            ColumnData::Ip($vector) => $result,
            $($others)+
        }
    };
}

impl ColumnData {
    /// A column of default values: zeros, or empty strings, arrays or maps.
    pub fn defaults(cells: Type, rows: usize) -> Self {
        let array = |element| Self::Array(Offsets(vec![0; rows]), Box::new(Self::defaults(element, 0)));
        match cells {
            Type::U8 => Self::U8(vec![0; rows]),
            Type::U16 => Self::U16(vec![0; rows]),
            Type::U32 | Type::Seconds => Self::U32(vec![0; rows]),
            Type::U64 => Self::U64(vec![0; rows]),
            Type::I32 => Self::I32(vec![0; rows]),
            Type::I64 | Type::Millis | Type::Micros | Type::Nanos => Self::I64(vec![0; rows]),
            Type::F64 => Self::F64(vec![0.0; rows]),
            Type::Ip => Self::Ip(vec![[0; 16]; rows]),
            Type::Text | Type::LowCardinality => Self::Text(StringColumn::empty(rows)),
            Type::U64Array => array(Type::U64),
            Type::I64Array => array(Type::I64),
            Type::F64Array => array(Type::F64),
            Type::TextArray => array(Type::Text),
            Type::Map | Type::LowCardinalityMap => Self::Map(Offsets(vec![0; rows]), Box::default()),
        }
    }

    pub fn len(&self) -> usize {
        match_data!(self, {
            vector => vector.len(),
            Self::Text(texts) => texts.len(),
            Self::Array(offsets, _) | Self::Map(offsets, _) => offsets.0.len(),
        })
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Memory usage in bytes.
    pub fn bytes(&self) -> usize {
        match_data!(self, {
            vector => size_of_val(vector.as_slice()),
            Self::Text(texts) => texts.bytes(),
            Self::Array(offsets, elements) => offsets.as_bytes().len() + elements.bytes(),
            Self::Map(offsets, parts) => offsets.as_bytes().len() + parts[0].bytes() + parts[1].bytes(),
        })
    }

    /// Whether the data matches this column type. Arrays and maps must also match their offsets.
    pub fn has_type(&self, cells: Type) -> bool {
        let is_array_of = |element| {
            let Self::Array(offsets, all) = self else { return false };
            all.has_type(element) && all.len() == offsets.entries()
        };
        match cells {
            Type::U8 => matches!(self, Self::U8(_)),
            Type::U16 => matches!(self, Self::U16(_)),
            Type::U32 | Type::Seconds => matches!(self, Self::U32(_)),
            Type::U64 => matches!(self, Self::U64(_)),
            Type::I32 => matches!(self, Self::I32(_)),
            Type::I64 | Type::Millis | Type::Micros | Type::Nanos => matches!(self, Self::I64(_)),
            Type::F64 => matches!(self, Self::F64(_)),
            Type::Ip => matches!(self, Self::Ip(_)),
            Type::Text | Type::LowCardinality => matches!(self, Self::Text(_)),
            Type::U64Array => is_array_of(Type::U64),
            Type::I64Array => is_array_of(Type::I64),
            Type::F64Array => is_array_of(Type::F64),
            Type::TextArray => is_array_of(Type::Text),
            Type::Map | Type::LowCardinalityMap => {
                let Self::Map(offsets, parts) = self else { return false };
                parts.iter().all(|part| part.len() == offsets.entries())
            }
        }
    }

    /// The integer or timestamp in a row, or 0 for other types.
    ///
    /// # Panics
    ///
    /// If the row is out of range.
    #[inline]
    pub fn number(&self, row: usize) -> i64 {
        match self {
            Self::U8(cells) => cells[row].into(),
            Self::U16(cells) => cells[row].into(),
            Self::U32(cells) => cells[row].into(),
            Self::U64(cells) => cells[row].cast_signed(),
            Self::I32(cells) => cells[row].into(),
            Self::I64(cells) => cells[row],
            Self::F64(_) | Self::Ip(_) | Self::Text(_) | Self::Array(..) | Self::Map(..) => 0,
        }
    }

    /// The values at `rows`, in that order.
    ///
    /// # Panics
    ///
    /// If a row is out of range.
    pub(crate) fn select(&self, rows: &[u32]) -> Self {
        fn pick<T: Copy>(cells: &[T], rows: &[u32]) -> Vec<T> {
            rows.iter().map(|&row| cells[row as usize]).collect()
        }
        match self {
            Self::U8(cells) => Self::U8(pick(cells, rows)),
            Self::U16(cells) => Self::U16(pick(cells, rows)),
            Self::U32(cells) => Self::U32(pick(cells, rows)),
            Self::U64(cells) => Self::U64(pick(cells, rows)),
            Self::I32(cells) => Self::I32(pick(cells, rows)),
            Self::I64(cells) => Self::I64(pick(cells, rows)),
            Self::F64(cells) => Self::F64(pick(cells, rows)),
            Self::Ip(cells) => Self::Ip(pick(cells, rows)),
            Self::Text(texts) => Self::Text(texts.select(rows)),
            Self::Array(offsets, elements) => {
                let (offsets, entries) = offsets.select(rows);
                Self::Array(offsets, Box::new(elements.select(&entries)))
            }
            Self::Map(offsets, parts) => {
                let (offsets, entries) = offsets.select(rows);
                Self::Map(offsets, Box::new(parts.each_ref().map(|part| part.select(&entries))))
            }
        }
    }

    /// Appends `other`, which must have the same type.
    pub(crate) fn append(&mut self, other: Self) {
        // Matching on `self` alone makes the compiler report a missing variant.
        macro_rules! other {
            ($variant:ident($($part:ident),+)) => {{
                let Self::$variant($($part),+) = other else { unreachable!("column types must match") };
                ($($part),+)
            }};
        }
        match self {
            Self::U8(cells) => cells.extend(other!(U8(more))),
            Self::U16(cells) => cells.extend(other!(U16(more))),
            Self::U32(cells) => cells.extend(other!(U32(more))),
            Self::U64(cells) => cells.extend(other!(U64(more))),
            Self::I32(cells) => cells.extend(other!(I32(more))),
            Self::I64(cells) => cells.extend(other!(I64(more))),
            Self::F64(cells) => cells.extend(other!(F64(more))),
            Self::Ip(cells) => cells.extend(other!(Ip(more))),
            Self::Text(texts) => texts.append(&other!(Text(more))),
            Self::Array(offsets, elements) => {
                let (more_offsets, more) = other!(Array(more_offsets, more));
                offsets.append(&more_offsets);
                elements.append(*more);
            }
            Self::Map(offsets, parts) => {
                let (more_offsets, more) = other!(Map(more_offsets, more));
                offsets.append(&more_offsets);
                parts.iter_mut().zip(more.iter()).for_each(|(part, more)| part.append(more));
            }
        }
    }

    /// Writes the values in the Native format.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        // Native is little-endian, as is every platform that ClickHouse runs on.
        const { assert!(cfg!(target_endian = "little")) }
        match_data!(self, {
            vector => out.extend_from_slice(bytemuck::cast_slice(vector)),
            Self::Text(texts) => texts.encode(out),
            Self::Array(offsets, elements) => {
                out.extend_from_slice(offsets.as_bytes());
                elements.encode(out);
            }
            Self::Map(offsets, parts) => {
                out.extend_from_slice(offsets.as_bytes());
                parts.iter().for_each(|part| part.encode(out));
            }
        });
    }
}
