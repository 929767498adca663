//! Converts batch columns to table columns: validates them, narrows integers, and resolves strings and tag
//! values.
//!
//! A column is either absent (all rows have the default) or has one cell per row. Checks run over whole
//! columns so that the compiler can vectorize them.

use metaflow_schema::{Column, ColumnData, Role, Type, column::Field, enums::Kind, texts::StringColumn};
use metaflow_wire::{Columns, from_zigzag};

use super::{Error, Malformed};
use crate::metadata::ids::IdResolver;

/// The latest Unix time, in microseconds, that the partition key can represent.
const MICROS_MAX: u64 = (u32::MAX as u64) * 1_000_000;

/// A decoded batch, read column by column.
pub(super) struct BatchColumns {
    pub(super) rows: usize,
    columns: Columns,
    /// Remaining budget for expanded strings, since many rows can reference the same string.
    text_bytes: usize,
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
            _ => Ok(Self { rows, columns, text_bytes: text_bytes_max, text_bytes_max }),
        }
    }

    pub(super) fn addresses(&self) -> &[Vec<u8>] {
        &self.columns.addresses
    }

    /// A column's raw values, checked against `limit`.
    pub(super) fn numbers(
        &self,
        name: &'static str,
        field: Field,
        limit: u64,
    ) -> Result<Numbers<'_>, Malformed> {
        let found = self.columns.cells.iter().find(|(known, _)| *known == field);
        let cells = found.map_or(&[][..], |(_, cells)| cells);
        if !cells.is_empty() && cells.len() != self.rows {
            return Err(Malformed::Length { column: name, cells: cells.len(), rows: self.rows });
        }
        match cells.iter().copied().max() {
            Some(value) if value > limit => Err(Malformed::Value { column: name, value }),
            _ => Ok(Numbers(cells)),
        }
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
    pub(super) fn cells(&mut self, column: &'static Column) -> Result<ColumnData, Malformed> {
        let limit = match column.cells {
            Type::U8 => u8::MAX.into(),
            Type::U16 => u16::MAX.into(),
            Type::U32 | Type::I32 | Type::Seconds => u32::MAX.into(),
            Type::Micros => MICROS_MAX,
            Type::U64 => u64::MAX,
            Type::Text | Type::Map => return self.texts(column).map(ColumnData::Text),
            // Addresses are sent as indexes, and only tags contain them.
            Type::Ip => return Ok(ColumnData::defaults(column.cells, self.rows)),
        };
        let numbers = self.numbers(&column.name, column.field.unwrap_or_default(), limit)?;
        // The casts are lossless: all values are within the limit.
        Ok(match column.cells {
            Type::U8 => ColumnData::U8(self.mapped(numbers, |cell| cell as u8)),
            Type::U16 => ColumnData::U16(self.mapped(numbers, |cell| cell as u16)),
            Type::U32 | Type::Seconds => ColumnData::U32(self.mapped(numbers, |cell| cell as u32)),
            Type::I32 => ColumnData::I32(self.mapped(numbers, |cell| from_zigzag(cell).unwrap_or(0))),
            Type::Micros => ColumnData::Micros(self.mapped(numbers, u64::cast_signed)),
            _ => ColumnData::U64(self.mapped(numbers, |cell| cell)),
        })
    }

    fn mapped<T: Default + Clone>(&self, numbers: Numbers<'_>, map: impl Fn(u64) -> T) -> Vec<T> {
        if numbers.0.is_empty() {
            return vec![T::default(); self.rows];
        }
        numbers.0.iter().map(|cell| map(*cell)).collect()
    }

    fn string(&self, index: u64) -> &str {
        self.columns.strings.get(index as usize).map_or("", String::as_str)
    }

    fn texts(&mut self, column: &'static Column) -> Result<StringColumn, Malformed> {
        let Numbers(indexes) =
            self.indexes(&column.name, column.field.unwrap_or_default(), self.columns.strings.len())?;
        if indexes.is_empty() {
            return Ok(StringColumn::empty(self.rows));
        }
        let bytes: usize = indexes.iter().map(|index| self.string(*index).len()).sum();
        let Some(left) = self.text_bytes.checked_sub(bytes) else {
            return Err(Malformed::StringBytes { column: &column.name, limit: self.text_bytes_max });
        };
        let mut texts = StringColumn::with_capacity(self.rows, bytes);
        for index in indexes {
            texts.push_str(self.string(*index));
        }
        self.text_bytes = left;
        Ok(texts)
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
        let mut places = Vec::with_capacity(columns.len());
        for column in columns {
            let Role::Dictionary(kind) = column.role else { continue };
            let Numbers(indexes) =
                self.indexes(&column.name, column.field.unwrap_or_default(), self.columns.strings.len())?;
            let strings = if indexes.is_empty() { 0 } else { self.columns.strings.len().max(1) };
            let mut place = vec![UNSEEN; strings];
            for index in indexes {
                if place[*index as usize] == UNSEEN {
                    // Cannot overflow: a batch has fewer strings than bytes, and its size is bounded.
                    place[*index as usize] = u32::try_from(wanted.len()).unwrap_or(UNSEEN);
                    wanted.push((kind, self.string(*index)));
                }
            }
            places.push((indexes, place));
        }
        let ids = names.ids(&wanted).map_err(Error::IdResolver)?;
        let of_column = |(indexes, place): (&[u64], Vec<u32>)| {
            if indexes.is_empty() {
                return vec![0; self.rows];
            }
            let ids: Vec<u32> = place.iter().map(|at| ids.get(*at as usize).copied().unwrap_or(0)).collect();
            indexes.iter().map(|index| ids[*index as usize]).collect()
        };
        Ok(places.into_iter().map(of_column).collect())
    }
}
