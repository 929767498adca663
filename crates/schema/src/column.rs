//! Column declarations, in-memory column data, and its encoding for inserts.
//!
//! Inserts use Native, ClickHouse's columnar format: integers are little-endian arrays, and strings are a
//! LEB128 length followed by the bytes. <https://clickhouse.com/docs/interfaces/formats/Native>

use crate::{
    attributes,
    enums::{EnumValue, Kind},
    texts::{StringColumn, write_text, write_varint},
};

/// A ClickHouse type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Type {
    /// Small enums and flags.
    U8,
    /// Ports.
    U16,
    /// Dictionary IDs and counters.
    U32,
    /// Counters, sums and unbounded dictionary IDs.
    U64,
    /// Signed codes.
    I32,
    /// Unix time in seconds.
    Seconds,
    /// Unix time in microseconds.
    Micros,
    /// IP address; IPv4 addresses are mapped (RFC 4291 §2.5.5.2).
    Ip,
    /// A string of unbounded cardinality.
    Text,
    /// Key-value pairs ([`attributes`]).
    Map,
}

impl Type {
    /// The name of the type in ClickHouse.
    pub const fn clickhouse(self) -> &'static str {
        match self {
            Self::U8 => "UInt8",
            Self::U16 => "UInt16",
            Self::U32 => "UInt32",
            Self::U64 => "UInt64",
            Self::I32 => "Int32",
            Self::Seconds => "DateTime('UTC')",
            Self::Micros => "DateTime64(6, 'UTC')",
            Self::Ip => "IPv6",
            Self::Text => "String",
            Self::Map => "Map(String, String)",
        }
    }

    /// The default compression codec.
    ///
    /// Measured with embedded ClickHouse and 40 tag IDs per row (`./dev bench encoding`):
    ///
    /// | codec | bytes per row | inserts and merges, us per row |
    /// |---|---|---|
    /// | T64, ZSTD(1) | 12.9 | 2.3 |
    /// | T64, LZ4 | 16.8 | 2.1 to 2.5 |
    /// | ZSTD(1) | 11.7 | 2.9 |
    ///
    /// Without T64, high-cardinality IDs and counters take 1.4 times the space. DoubleDelta shrinks
    /// `batch_seq`, which opts into it, by a factor of 30, but does not help with microsecond timestamps.
    pub const fn codec(self) -> &'static str {
        match self {
            Self::U8 | Self::Micros => "T64, LZ4",
            Self::U16 | Self::U32 | Self::U64 | Self::I32 => "T64, ZSTD(1)",
            Self::Seconds => "DoubleDelta, LZ4",
            Self::Ip | Self::Text | Self::Map => "ZSTD(1)",
        }
    }

    /// In-memory size of one value in bytes, excluding the contents of strings and maps.
    pub const fn width(self) -> usize {
        match self {
            Self::U8 => 1,
            Self::U16 => 2,
            Self::U32 | Self::I32 | Self::Seconds | Self::Text | Self::Map => 4,
            Self::U64 | Self::Micros => 8,
            Self::Ip => 16,
        }
    }
}

/// The kind of traffic that a row counts. Agents on two hosts may both see the packets while only one sees
/// the requests in them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Traffic {
    Flows,
    Requests,
}

/// How queries use a column.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The row's timestamp, used for partitioning, TTL and `time` in queries.
    Time,
    Plain,
    Address,
    /// An enum value.
    Enum(&'static [EnumValue]),
    /// A dictionary ID of this kind. The column is named `x_id`; queries use `x` for the name and `x_id` for
    /// the number.
    Dictionary(Kind),
    /// A dictionary ID whose kind is in another column: `x_id` and `x_type`. For [`Kind::Ip`], the name is
    /// the row's address.
    TypedDictionary,
    /// A value that metrics are computed from.
    Amount,
    /// The sequence number of the row's batch. Together with the agent ID, it is the idempotency key that
    /// shows which batches are stored.
    Ledger,
    /// 1 if another row already counts this traffic. Aggregations exclude such rows.
    Duplicate(Traffic),
}

/// A column's Protocol Buffers field number in batches. The low byte is the field; the high byte is 0, or the
/// number of the nested message that contains it.
pub type Field = u16;

/// The nested message that describes each row's client and server.
pub const SIDES: Field = 1 << 8;

/// A column as declared by a table.
#[derive(Debug, Clone, Copy)]
pub struct Declared {
    /// `None` if the column is filled by the labeler rather than sent in batches.
    pub field: Option<Field>,
    pub name: &'static str,
    pub doc: &'static str,
    pub cells: Type,
    pub role: Role,
    pub codec: Option<&'static str>,
}

/// Declares columns: `/// doc`, then `FIELD => name: Type Role [, "codec"];`. The field is `_` for columns
/// that are not sent in batches.
macro_rules! columns {
    ($( #[doc = $doc:literal] $field:tt => $name:ident : $ty:ident $role:expr $(, $codec:literal)? ; )*) => {
        &[ $( $crate::column::Declared {
            field: $crate::column::columns!(@field $field),
            name: stringify!($name),
            doc: $doc.trim_ascii(),
            cells: $crate::column::Type::$ty,
            role: {
                #[allow(unused_imports, reason = "not every column list uses a role by name")]
                use $crate::column::Role::*;
                $role
            },
            codec: $crate::column::columns!(@codec $($codec)?),
        } ),* ]
    };
    (@field _) => { None };
    (@field $field:tt) => { Some($field) };
    (@codec $codec:literal) => { Some($codec) };
    (@codec) => { None };
}
pub(crate) use columns;

/// A column of a table, with its full name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    /// Name with the suffix.
    pub name: String,
    /// The suffix: `_0` for client tags, `_1` for server tags, or empty.
    pub side: &'static str,
    pub doc: &'static str,
    pub cells: Type,
    pub codec: &'static str,
    pub role: Role,
    /// `None` if the column is filled by the labeler rather than sent in batches.
    pub field: Option<Field>,
}

impl Column {
    pub(crate) fn new(declared: &Declared, side: &'static str, shift: Field) -> Self {
        let Declared { field, name, doc, cells, role, codec } = *declared;
        Self {
            name: format!("{name}{side}"),
            side,
            doc,
            cells,
            codec: codec.unwrap_or_else(|| cells.codec()),
            role,
            field: field.map(|field| field + shift),
        }
    }
}

/// The values of one column.
#[derive(Debug, Clone, PartialEq)]
pub enum ColumnData {
    U8(Vec<u8>),
    U16(Vec<u16>),
    U32(Vec<u32>),
    U64(Vec<u64>),
    I32(Vec<i32>),
    Micros(Vec<i64>),
    Ip(Vec<[u8; 16]>),
    Text(StringColumn),
}

/// Evaluates one expression for vectors of any type, and another for strings.
macro_rules! each {
    ($cells:expr, $vector:ident => $result:expr, $texts:ident => $of_texts:expr) => {
        match $cells {
            ColumnData::U8($vector) => $result,
            ColumnData::U16($vector) => $result,
            ColumnData::U32($vector) => $result,
            ColumnData::U64($vector) => $result,
            ColumnData::I32($vector) => $result,
            ColumnData::Micros($vector) => $result,
            ColumnData::Ip($vector) => $result,
            ColumnData::Text($texts) => $of_texts,
        }
    };
}

impl ColumnData {
    /// A column of default values: zeros or empty strings.
    pub fn defaults(cells: Type, rows: usize) -> Self {
        match cells {
            Type::U8 => Self::U8(vec![0; rows]),
            Type::U16 => Self::U16(vec![0; rows]),
            Type::U32 | Type::Seconds => Self::U32(vec![0; rows]),
            Type::U64 => Self::U64(vec![0; rows]),
            Type::I32 => Self::I32(vec![0; rows]),
            Type::Micros => Self::Micros(vec![0; rows]),
            Type::Ip => Self::Ip(vec![[0; 16]; rows]),
            Type::Text | Type::Map => Self::Text(StringColumn::empty(rows)),
        }
    }

    pub fn len(&self) -> usize {
        each!(self, vector => vector.len(), texts => texts.len())
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Memory usage in bytes.
    pub fn bytes(&self) -> usize {
        each!(self, vector => size_of_val(vector.as_slice()), texts => texts.bytes())
    }

    /// Whether the data matches this column type.
    pub fn has_type(&self, cells: Type) -> bool {
        matches!(
            (self, cells),
            (Self::U8(_), Type::U8)
                | (Self::U16(_), Type::U16)
                | (Self::U32(_), Type::U32 | Type::Seconds)
                | (Self::U64(_), Type::U64)
                | (Self::I32(_), Type::I32)
                | (Self::Micros(_), Type::Micros)
                | (Self::Ip(_), Type::Ip)
                | (Self::Text(_), Type::Text | Type::Map)
        )
    }

    /// The numeric value in a row, or 0 for addresses and strings.
    ///
    /// # Panics
    ///
    /// If the row is out of range.
    pub fn number(&self, row: usize) -> i64 {
        match self {
            Self::U8(cells) => cells[row].into(),
            Self::U16(cells) => cells[row].into(),
            Self::U32(cells) => cells[row].into(),
            Self::U64(cells) => cells[row].cast_signed(),
            Self::I32(cells) => cells[row].into(),
            Self::Micros(cells) => cells[row],
            Self::Ip(_) | Self::Text(_) => 0,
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
            Self::Micros(cells) => Self::Micros(pick(cells, rows)),
            Self::Ip(cells) => Self::Ip(pick(cells, rows)),
            Self::Text(texts) => Self::Text(texts.select(rows)),
        }
    }

    /// Appends `other`, which must have the same type.
    pub(crate) fn append(&mut self, other: Self) {
        match (self, other) {
            (Self::U8(cells), Self::U8(more)) => cells.extend_from_slice(&more),
            (Self::U16(cells), Self::U16(more)) => cells.extend_from_slice(&more),
            (Self::U32(cells), Self::U32(more)) => cells.extend_from_slice(&more),
            (Self::U64(cells), Self::U64(more)) => cells.extend_from_slice(&more),
            (Self::I32(cells), Self::I32(more)) => cells.extend_from_slice(&more),
            (Self::Micros(cells), Self::Micros(more)) => cells.extend_from_slice(&more),
            (Self::Ip(cells), Self::Ip(more)) => cells.extend_from_slice(&more),
            (Self::Text(texts), Self::Text(more)) => texts.append(&more),
            (cells, more) => unreachable!("column types must match: {cells:?}, {more:?}"),
        }
    }

    /// Writes the name, type and values in the Native format.
    pub(crate) fn encode(&self, column: &Column, out: &mut Vec<u8>) {
        // Native is little-endian, as is every platform that ClickHouse runs on.
        const { assert!(cfg!(target_endian = "little")) }
        write_text(&column.name, out);
        write_text(column.cells.clickhouse(), out);
        if let (Self::Text(texts), Type::Map) = (self, column.cells) {
            return attributes::encode(|| texts.iter(), out);
        }
        each!(
            self,
            vector => out.extend_from_slice(bytemuck::cast_slice(vector)),
            texts => texts.encode(out)
        );
    }
}

/// Writes a Native block header: the column and row counts.
pub(crate) fn write_block_header(columns: usize, rows: usize, out: &mut Vec<u8>) {
    write_varint(columns as u64, out);
    write_varint(rows as u64, out);
}
