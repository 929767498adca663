//! Converts batch columns to table columns: validates them, narrows integers, and resolves strings and tag
//! values.
//!
//! A column is either absent (all rows have the default) or has one cell per row. Checks run over whole
//! columns so that the compiler can vectorize them.

use std::cell::Cell;

use metaflow_schema::{
    Column, ColumnData, Role, Type,
    address::ip_cell_from_bytes,
    column::{Field, Offsets},
    enums::Kind,
    origin::{Origin, SpanNames},
    tables::sides::{ORIGIN, SERVER_IP, SERVER_PORT},
    texts::StringColumn,
};
use metaflow_wire::{BATCH_ELEMENTS_MAX, Columns, from_zigzag};

use super::{Error, Malformed};
use crate::metadata::ids::{IdResolver, Service, Source};

/// The latest Unix time that the partition key can represent.
const SECONDS_MAX: u64 = u32::MAX as u64;

/// A decoded batch, read column by column.
pub(super) struct BatchColumns {
    pub(super) rows: usize,
    columns: Columns,
    /// Remaining budget for expanded strings, since many rows can reference the same string.
    text_bytes: Cell<usize>,
    text_bytes_max: usize,
}

/// A raw batch column. An absent column reads as all zeros.
#[derive(Clone, Copy)]
pub(super) struct Numbers<'a>(&'a [u64]);

impl Numbers<'_> {
    pub(super) fn at(self, row: usize) -> u64 {
        self.0.get(row).copied().unwrap_or(0)
    }
}

impl BatchColumns {
    pub(super) fn new(rows: usize, columns: Columns, text_bytes_max: usize) -> Result<Self, Malformed> {
        match columns.strings.first() {
            Some(first) if !first.is_empty() => Err(Malformed::FirstString),
            _ => Ok(Self { rows, columns, text_bytes: Cell::new(text_bytes_max), text_bytes_max }),
        }
    }

    pub(super) fn addresses(&self) -> &[Vec<u8>] {
        &self.columns.addresses
    }

    /// The batch's addresses in their stored form.
    pub(super) fn ips(&self) -> Result<Vec<[u8; 16]>, Malformed> {
        let addresses = self.addresses().iter();
        addresses
            .map(|address| ip_cell_from_bytes(address).ok_or(Malformed::Address(address.len())))
            .collect()
    }

    /// Whether the rows are third-party telemetry.
    pub(super) fn has_origins(&self) -> bool {
        !self.columns.cells_of(ORIGIN).is_empty()
    }

    /// Each row's argument for [`Self::origin`].
    pub(super) fn origin_indexes(&self) -> Result<Numbers<'_>, Malformed> {
        self.indexes("origin", ORIGIN, self.columns.strings.len())
    }

    pub(super) fn origin(&self, index: u64) -> Origin<'_> {
        Origin::decode(self.string(index))
    }

    pub(super) fn span_names(&self, index: u64) -> SpanNames<'_> {
        SpanNames::decode(self.string(index))
    }

    /// The distinct origins, encoded.
    pub(super) fn origins(&self) -> impl Iterator<Item = &str> {
        let mut indexes = self.columns.cells_of(ORIGIN).to_vec();
        indexes.sort_unstable();
        indexes.dedup();
        indexes.into_iter().map(|index| self.string(index))
    }

    /// A column's raw values, checked against `limit`.
    pub(super) fn numbers(
        &self,
        name: &'static str,
        field: Field,
        limit: u64,
    ) -> Result<Numbers<'_>, Malformed> {
        let cells = self.raw(name, field)?;
        check_range(name, cells.0, limit).map(|()| cells)
    }

    fn raw(&self, name: &'static str, field: Field) -> Result<Numbers<'_>, Malformed> {
        let cells = self.columns.cells_of(field);
        if !cells.is_empty() && cells.len() != self.rows {
            return Err(Malformed::Length { column: name, cells: cells.len(), rows: self.rows });
        }
        Ok(Numbers(cells))
    }

    /// A column of indexes into a list of length `entries`. Index 0 is the default and always valid.
    pub(super) fn indexes(
        &self,
        name: &'static str,
        field: Field,
        entries: usize,
    ) -> Result<Numbers<'_>, Malformed> {
        self.numbers(name, field, entries.saturating_sub(1) as u64)
    }

    /// The data for one of the table's columns.
    pub(super) fn cells(&self, column: &'static Column, field: Field) -> Result<ColumnData, Malformed> {
        let name = column.name.as_str();
        let Numbers(cells) = self.raw(name, field)?;
        let elements = self.columns.elements_of(field);
        if cells.is_empty() && elements.is_empty() {
            return Ok(ColumnData::defaults(column.cells, self.rows));
        }
        self.convert(name, column.cells, cells, elements)
    }

    fn convert(
        &self,
        name: &'static str,
        to: Type,
        cells: &[u64],
        elements: &[u64],
    ) -> Result<ColumnData, Malformed> {
        let within = |limit: u64| check_range(name, cells, limit).map(|()| cells.iter().copied());
        let times = |per_second: u64| {
            within(SECONDS_MAX * per_second)
                .map(|times| ColumnData::I64(times.map(u64::cast_signed).collect()))
        };
        let array = |element: Type| -> Result<ColumnData, Malformed> {
            let offsets = offsets(name, cells, elements, to)?;
            Ok(ColumnData::Array(offsets, Box::new(self.convert(name, element, elements, &[])?)))
        };
        // The casts are lossless: all values are within the limit.
        Ok(match to {
            Type::U8 => ColumnData::U8(within(u8::MAX.into())?.map(|cell| cell as u8).collect()),
            Type::U16 => ColumnData::U16(within(u16::MAX.into())?.map(|cell| cell as u16).collect()),
            Type::U32 | Type::Seconds => {
                ColumnData::U32(within(u32::MAX.into())?.map(|cell| cell as u32).collect())
            }
            Type::U64 => ColumnData::U64(cells.to_vec()),
            Type::I32 => {
                ColumnData::I32(within(u32::MAX.into())?.map(|cell| from_zigzag(cell) as i32).collect())
            }
            Type::I64 => ColumnData::I64(cells.iter().copied().map(from_zigzag).collect()),
            Type::F64 => ColumnData::F64(cells.iter().copied().map(f64::from_bits).collect()),
            Type::Millis => times(1_000)?,
            Type::Micros => times(1_000_000)?,
            Type::Nanos => times(1_000_000_000)?,
            Type::Ip => {
                let ips = self.ips()?;
                let indexes = within(ips.len().saturating_sub(1) as u64)?;
                ColumnData::Ip(indexes.map(|at| ips.get(at as usize).copied().unwrap_or_default()).collect())
            }
            Type::Text | Type::LowCardinality => {
                ColumnData::Text(self.texts(name, within(self.string_index_max())?)?)
            }
            Type::U64Array => array(Type::U64)?,
            Type::I64Array => array(Type::I64)?,
            Type::F64Array => array(Type::F64)?,
            Type::TextArray => array(Type::Text)?,
            Type::Map | Type::LowCardinalityMap => {
                let offsets = offsets(name, cells, elements, to)?;
                check_range(name, elements, self.string_index_max())?;
                let part = |first| self.texts(name, elements.iter().copied().skip(first).step_by(2));
                ColumnData::Map(offsets, Box::new([part(0)?, part(1)?]))
            }
        })
    }

    fn string(&self, index: u64) -> &str {
        self.columns.strings.get(index as usize).map_or("", String::as_str)
    }

    fn string_index_max(&self) -> u64 {
        self.columns.strings.len().saturating_sub(1) as u64
    }

    fn texts(
        &self,
        column: &'static str,
        indexes: impl ExactSizeIterator<Item = u64> + Clone,
    ) -> Result<StringColumn, Malformed> {
        let bytes: usize = indexes.clone().map(|index| self.string(index).len()).sum();
        let Some(left) = self.text_bytes.get().checked_sub(bytes) else {
            return Err(Malformed::StringBytes { column, limit: self.text_bytes_max });
        };
        self.text_bytes.set(left);
        let mut texts = StringColumn::with_capacity(indexes.len(), bytes);
        indexes.for_each(|index| texts.push_str(self.string(index)));
        Ok(texts)
    }

    /// Returns a function from a row to its source. The columns are validated separately.
    fn sources<'a>(&'a self, columns: &[&'static Column]) -> impl Fn(usize) -> Source<'a> + Copy + use<'a> {
        let [ips, ports] = [SERVER_IP, SERVER_PORT].map(|field| Numbers(self.columns.cells_of(field)));
        let named = columns.iter().find(|column| matches!(column.role, Role::Dictionary(Kind::AppService)));
        let names = named.and_then(|column| column.field).map(|field| self.columns.cells_of(field));
        let names = Numbers(names.unwrap_or_default());
        let is_reported = self.has_origins();
        move |row| {
            if is_reported {
                return Source::Reported(self.string(names.at(row)));
            }
            let Ok(port @ 1..) = u16::try_from(ports.at(row)) else {
                return Source::Observed(Service::default());
            };
            let ip = self.addresses().get(ips.at(row) as usize).and_then(|ip| ip_cell_from_bytes(ip));
            Source::Observed(Service { ip: ip.unwrap_or_default(), port })
        }
    }

    /// Resolves the tag values in these columns to IDs, in one request and with each distinct value looked up
    /// once.
    pub(super) fn ids<N: IdResolver>(
        &self,
        names: &N,
        columns: &[&'static Column],
    ) -> Result<Vec<Vec<u32>>, Error<N::Error>> {
        /// Marks a string that has not been requested yet.
        const UNSEEN: u32 = u32::MAX;
        let mut wanted: Vec<(Kind, &str)> = Vec::new();
        // For each column: its indexes, and each string's position in `wanted`.
        let mut positions = Vec::with_capacity(columns.len());
        for column in columns {
            let Role::Dictionary(kind) = column.role else { continue };
            let Numbers(indexes) =
                self.indexes(&column.name, column.field.unwrap_or_default(), self.columns.strings.len())?;
            let strings = if indexes.is_empty() { 0 } else { self.columns.strings.len().max(1) };
            let mut position = vec![UNSEEN; strings];
            for index in indexes {
                if position[*index as usize] == UNSEEN {
                    // Cannot overflow: a batch has fewer strings than bytes, and its size is bounded.
                    position[*index as usize] = u32::try_from(wanted.len()).unwrap_or(UNSEEN);
                    wanted.push((kind, self.string(*index)));
                }
            }
            positions.push((indexes, position));
        }
        let source = self.sources(columns);
        let uses = positions.iter().flat_map(|(indexes, position)| {
            indexes
                .iter()
                .enumerate()
                .map(move |(row, index)| (position[*index as usize] as usize, source(row)))
        });
        let ids = names.ids_in_rows(&wanted, uses).map_err(Error::IdResolver)?;
        let of_column = |(indexes, position): (&[u64], Vec<u32>)| {
            if indexes.is_empty() {
                return vec![0; self.rows];
            }
            let ids: Vec<u32> =
                position.iter().map(|at| ids.get(*at as usize).copied().unwrap_or(0)).collect();
            indexes.iter().map(|index| ids[*index as usize]).collect()
        };
        Ok(positions.into_iter().map(of_column).collect())
    }
}

fn check_range(column: &'static str, values: &[u64], limit: u64) -> Result<(), Malformed> {
    match values.iter().copied().max() {
        Some(value) if value > limit => Err(Malformed::Value { column, value }),
        _ => Ok(()),
    }
}

/// The offsets of an array or map column, whose lengths must add up to its elements.
fn offsets(column: &'static str, lengths: &[u64], elements: &[u64], to: Type) -> Result<Offsets, Malformed> {
    // This keeps the sum from overflowing.
    check_range(column, lengths, BATCH_ELEMENTS_MAX.into())?;
    let offsets = Offsets::from_lengths(lengths.iter().copied());
    let expected = offsets.entries() * to.encoding().elements_per_entry();
    if elements.len() != expected {
        return Err(Malformed::Elements { column, elements: elements.len(), expected });
    }
    Ok(offsets)
}
