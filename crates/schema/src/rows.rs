//! A columnar block of rows for one table. The labeler creates it, and the writer inserts it into ClickHouse.

use crate::{
    column::{ColumnData, Role},
    tables::Table,
    texts::{write_text, write_varint},
};

/// How long a node may buffer rows before it inserts them. Readers of recent rows must allow for it.
pub const BUFFER_SECONDS: u32 = 5;

/// Rows of a table. All the table's columns are present and have the same length.
#[derive(Debug, Clone)]
pub struct Rows {
    table: &'static Table,
    /// In the order of the table's columns.
    cells: Vec<ColumnData>,
}

/// Column data does not match the table's schema: wrong columns, wrong types or unequal lengths.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SchemaMismatch(String);

impl std::fmt::Display for SchemaMismatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for SchemaMismatch {}

impl Rows {
    /// Creates rows from the data of all columns, in table order.
    pub fn new(table: &'static Table, cells: Vec<ColumnData>) -> Result<Self, SchemaMismatch> {
        let columns = table.columns();
        if cells.len() != columns.len() {
            return Err(SchemaMismatch(format!(
                "{} has {} columns, not {}",
                table.name,
                columns.len(),
                cells.len()
            )));
        }
        let rows = cells.first().map_or(0, ColumnData::len);
        for (column, cells) in columns.iter().zip(&cells) {
            if !cells.has_type(column.cells) {
                return Err(SchemaMismatch(format!(
                    "column {} must have type {}",
                    column.name,
                    column.cells.clickhouse()
                )));
            }
            if cells.len() != rows {
                return Err(SchemaMismatch(format!(
                    "column {} has {} rows, expected {rows}",
                    column.name,
                    cells.len()
                )));
            }
        }
        Ok(Self { table, cells })
    }

    /// Creates rows from some columns. The others get default values.
    pub fn with_columns<const COLUMNS: usize>(
        table: &'static Table,
        rows: usize,
        columns: [(&str, ColumnData); COLUMNS],
    ) -> Result<Self, SchemaMismatch> {
        let mut all: Vec<_> =
            table.columns().iter().map(|column| ColumnData::defaults(column.cells, rows)).collect();
        for (name, cells) in columns {
            let at = table.columns().iter().position(|column| column.name == name);
            let at = at.ok_or_else(|| SchemaMismatch(format!("{} has no column {name}", table.name)))?;
            all[at] = cells;
        }
        Self::new(table, all)
    }

    pub fn table(&self) -> &'static Table {
        self.table
    }

    pub fn len(&self) -> usize {
        self.cells.first().map_or(0, ColumnData::len)
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Memory usage in bytes.
    pub fn bytes(&self) -> usize {
        self.cells.iter().map(ColumnData::bytes).sum()
    }

    /// A column's data, if the table has that column.
    pub fn column(&self, name: &str) -> Option<&ColumnData> {
        let at = self.table.columns().iter().position(|column| column.name == name)?;
        self.cells.get(at)
    }

    /// Sets a `UInt64` column to one value in all rows, if the table has that column.
    pub fn fill(&mut self, name: &str, value: u64) {
        let at = self.table.columns().iter().position(|column| column.name == name);
        if let Some(ColumnData::U64(cells)) = at.map(|at| &mut self.cells[at]) {
            cells.fill(value);
        }
    }

    /// The timestamp of each row in Unix seconds, or 0 if the table has none.
    pub fn seconds(&self) -> impl Iterator<Item = i64> {
        let times =
            self.table.columns().iter().zip(&self.cells).find(|(column, _)| column.role == Role::Time);
        (0..self.len()).map(move |row| times.map_or(0, |(column, times)| column.seconds(times.number(row))))
    }

    /// The partition of each row, based on its timestamp.
    pub fn partitions(&self) -> impl Iterator<Item = u32> {
        let partition = self.table.partition;
        self.seconds().map(move |second| partition.of(u32::try_from(second).unwrap_or(0)))
    }

    /// Copies the rows at these indexes, in this order.
    ///
    /// # Panics
    ///
    /// If an index is out of range.
    pub fn select(&self, rows: &[u32]) -> Self {
        Self { table: self.table, cells: self.cells.iter().map(|cells| cells.select(rows)).collect() }
    }

    /// Appends the rows of `other`, which must belong to the same table.
    pub fn append(&mut self, other: Self) -> Result<(), SchemaMismatch> {
        if !std::ptr::eq(self.table, other.table) {
            return Err(SchemaMismatch(format!(
                "cannot append rows of {} to rows of {}",
                other.table.name, self.table.name
            )));
        }
        for (cells, more) in self.cells.iter_mut().zip(other.cells) {
            cells.append(more);
        }
        Ok(())
    }

    /// The body of an `INSERT ... FORMAT Native`.
    pub fn encode_native(&self) -> Vec<u8> {
        const HEADER_BYTES: usize = 48;
        let mut out = Vec::with_capacity(self.bytes() + self.cells.len() * HEADER_BYTES);
        write_varint(self.cells.len() as u64, &mut out);
        write_varint(self.len() as u64, &mut out);
        for (column, cells) in self.table.columns().iter().zip(&self.cells) {
            write_text(&column.name, &mut out);
            write_text(column.cells.inserted_as().clickhouse(), &mut out);
            cells.encode(&mut out);
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{tables::DICTIONARY, texts::StringColumn};

    fn names(kinds: Vec<u8>, ids: Vec<u64>) -> Result<Rows, SchemaMismatch> {
        let mut names = StringColumn::default();
        ids.iter().for_each(|_| names.push_str("web"));
        let epochs = ColumnData::U32(vec![0; ids.len()]);
        Rows::new(
            &DICTIONARY,
            vec![ColumnData::U8(kinds), ColumnData::U64(ids), ColumnData::Text(names), epochs],
        )
    }

    #[test]
    fn rows_become_native_columns() {
        let expected = [
            &[4, 1][..],
            b"\x04kind\x05UInt8\x03",
            b"\x02id\x06UInt64\x02\x01\0\0\0\0\0\0",
            b"\x04name\x06String\x03web",
            b"\x04term\x06UInt32\0\0\0\0",
        ];
        assert_eq!(names(vec![3], vec![258]).unwrap().encode_native(), expected.concat());
    }

    #[test]
    fn unequal_column_lengths_are_rejected() {
        let error = names(vec![1, 2], vec![1]).unwrap_err();
        assert_eq!(error.to_string(), "column id has 1 rows, expected 2");
    }
}
