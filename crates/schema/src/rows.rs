//! Rows of one table, stored by column. The labeler creates them, and the writer inserts them into the store.

use crate::{
    column::{Cells, Column, Role, write_head},
    tables::Table,
};

/// Rows of a table. Every column of the table is present, and all have the same length.
#[derive(Debug, Clone)]
pub struct Rows {
    table: &'static Table,
    /// In the order of the table's columns.
    cells: Vec<Cells>,
}

/// The error for cells that do not fit the table: wrong columns or types, or different lengths.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Misfit(String);

impl std::fmt::Display for Misfit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Misfit {}

impl Rows {
    /// Takes the cells of all columns, in the order of the table.
    pub fn new(table: &'static Table, cells: Vec<Cells>) -> Result<Self, Misfit> {
        let columns = table.columns();
        if cells.len() != columns.len() {
            return Err(Misfit(format!("{} has {} columns, not {}", table.name, columns.len(), cells.len())));
        }
        let rows = cells.first().map_or(0, Cells::len);
        for (column, cells) in columns.iter().zip(&cells) {
            if !cells.fits(column.cells) {
                return Err(Misfit(format!("column {} is {}", column.name, column.cells.clickhouse())));
            }
            if cells.len() != rows {
                return Err(Misfit(format!(
                    "column {} has {} rows, expected {rows}",
                    column.name,
                    cells.len()
                )));
            }
        }
        Ok(Self { table, cells })
    }

    /// Takes the cells of some columns; all others get their default values.
    pub fn with_columns<const COLUMNS: usize>(
        table: &'static Table,
        rows: usize,
        columns: [(&str, Cells); COLUMNS],
    ) -> Result<Self, Misfit> {
        let mut all: Vec<_> =
            table.columns().iter().map(|column| Cells::defaults(column.cells, rows)).collect();
        for (name, cells) in columns {
            let at = table.columns().iter().position(|column| column.name == name);
            let at = at.ok_or_else(|| Misfit(format!("{} has no column {name}", table.name)))?;
            all[at] = cells;
        }
        Self::new(table, all)
    }

    pub fn table(&self) -> &'static Table {
        self.table
    }

    pub fn len(&self) -> usize {
        self.cells.first().map_or(0, Cells::len)
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Bytes of memory that the rows take.
    pub fn bytes(&self) -> usize {
        self.cells.iter().map(Cells::bytes).sum()
    }

    /// The cells of a column, if the table has it.
    pub fn column(&self, name: &str) -> Option<&Cells> {
        self.find(|column| column.name == name)
    }

    fn find(&self, is_wanted: impl Fn(&Column) -> bool) -> Option<&Cells> {
        let at = self.table.columns().iter().position(is_wanted)?;
        self.cells.get(at)
    }

    /// The time of each row in seconds since 1970, or 0 if the table has none.
    pub fn seconds(&self) -> impl Iterator<Item = i64> {
        let times = self.find(|column| column.role == Role::Time);
        (0..self.len()).map(move |row| match times {
            Some(Cells::Micros(times)) => times[row] / 1_000_000,
            Some(Cells::U32(times)) => times[row].into(),
            _ => 0,
        })
    }

    /// The partition of each row, by its time.
    pub fn partitions(&self) -> impl Iterator<Item = u32> {
        let partition = self.table.partition;
        self.seconds().map(move |second| partition.of(u32::try_from(second).unwrap_or(0)))
    }

    /// A copy of the rows at these indices, in this order.
    ///
    /// # Panics
    /// When an index is out of range.
    pub fn select(&self, rows: &[u32]) -> Self {
        Self { table: self.table, cells: self.cells.iter().map(|cells| cells.select(rows)).collect() }
    }

    /// Appends the rows of `other`, which must be of the same table.
    pub fn append(&mut self, other: Self) -> Result<(), Misfit> {
        if !std::ptr::eq(self.table, other.table) {
            return Err(Misfit(format!(
                "rows of {} cannot follow rows of {}",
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
        write_head(self.cells.len(), self.len(), &mut out);
        for (column, cells) in self.table.columns().iter().zip(&self.cells) {
            cells.encode(column, &mut out);
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{tables::DICTIONARY, texts::Texts};

    fn names(kinds: Vec<u8>, ids: Vec<u64>) -> Result<Rows, Misfit> {
        let mut names = Texts::default();
        ids.iter().for_each(|_| names.push_str("web"));
        let terms = Cells::U32(vec![0; ids.len()]);
        Rows::new(&DICTIONARY, vec![Cells::U8(kinds), Cells::U64(ids), Cells::Text(names), terms])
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
    fn uneven_columns_are_refused_by_name() {
        let error = names(vec![1, 2], vec![1]).unwrap_err();
        assert_eq!(error.to_string(), "column id has 1 rows, expected 2");
    }
}
