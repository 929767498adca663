//! Builds the columns of a batch row by row.
//!
//! Column names and value types are checked against the table's declaration at compile time, so setting a
//! value costs an array access and a push:
//!
//! ```
//! use metaflow_wire::{BatchBuilder, layout, set_row};
//!
//! layout!(Devices = metaflow_schema::tables::DEVICE);
//! let mut builder = BatchBuilder::<Devices>::default();
//! builder.begin_row();
//! set_row!(builder, { device: "sda", byte_in: 512_u64 });
//! assert_eq!(builder.finish().cells.len(), 2);
//! ```
//!
//! A misspelled column does not compile:
//!
//! ```compile_fail,E0080
//! # use metaflow_wire::{BatchBuilder, layout, set_row};
//! # layout!(Devices = metaflow_schema::tables::DEVICE);
//! # let mut builder = BatchBuilder::<Devices>::default();
//! set_row!(builder, { bytes_in: 512_u64 });
//! ```
//!
//! Nor does a value of the wrong type:
//!
//! ```compile_fail,E0080
//! # use metaflow_wire::{BatchBuilder, layout, set_row};
//! # layout!(Devices = metaflow_schema::tables::DEVICE);
//! # let mut builder = BatchBuilder::<Devices>::default();
//! set_row!(builder, { device: 512_u64 });
//! ```
//!
//! The checks run when generic code is instantiated, so `cargo build` reports them but `cargo check` does
//! not.

mod pool;
mod value;

use std::marker::PhantomData;

use metaflow_schema::{Table, column::Encoding};

use crate::{BATCH_ELEMENTS_MAX, BATCH_ROWS_MAX, Columns, shared_text_bytes_max};
use pool::Pool;
pub use value::{Array, Element, Map, Value};

/// Maximum string bytes in a row. Producers must truncate their strings accordingly.
const ROW_TEXT_BYTES_MAX: usize = 64 << 10;
/// Maximum array and map elements in a row.
const ROW_ELEMENTS_MAX: usize = 64 << 10;
/// Upper estimate of an encoded number's size, averaged over a row's columns.
const CELL_BYTES: usize = 5;
/// Size of the longest varint.
const ELEMENT_BYTES: usize = 10;

/// A table as a type, declared with [`layout!`](crate::layout). It also serves tables with the same columns.
pub trait Layout {
    const TABLE: &'static Table;
}

/// A column name as a type, created with [`column_name!`](crate::column_name).
pub trait ColumnName {
    const NAME: &'static str;
}

/// Declares a [`Layout`]: `layout!(pub Name = TABLE)`.
#[macro_export]
macro_rules! layout {
    ($visibility:vis $name:ident = $table:path) => {
        #[derive(Debug)]
        $visibility struct $name;
        impl $crate::Layout for $name {
            const TABLE: &'static metaflow_schema::Table = &$table;
        }
    };
}

/// Creates a [`ColumnName`].
#[macro_export]
macro_rules! column_name {
    ($name:ident) => {{
        struct Name;
        impl $crate::ColumnName for Name {
            const NAME: &'static str = stringify!($name);
        }
        Name
    }};
}

/// Sets columns of a [`BatchBuilder`]'s current row by name.
#[macro_export]
macro_rules! set_row {
    ($builder:expr, { $($name:ident: $value:expr),+ $(,)? }) => {
        $( $builder.set($crate::column_name!($name), $value); )+
    };
}

/// A batch being built. Columns that a row does not set get their default value.
#[derive(Debug)]
pub struct BatchBuilder<L> {
    /// Indexed by [slot](Table::batch_field).
    buffers: Vec<Buffer>,
    pool: Pool,
    rows: usize,
    /// Array and map elements in all columns.
    elements: usize,
    layout: PhantomData<L>,
}

/// One column, represented as in [`Columns`].
#[derive(Debug, Clone, Default)]
struct Buffer {
    cells: Vec<u64>,
    elements: Vec<u64>,
}

impl<L: Layout> Default for BatchBuilder<L> {
    fn default() -> Self {
        let buffers = vec![Buffer::default(); L::TABLE.slots()];
        Self { buffers, pool: Pool::default(), rows: 0, elements: 0, layout: PhantomData }
    }
}

impl<L: Layout> BatchBuilder<L> {
    pub fn begin_row(&mut self) {
        self.rows += 1;
    }

    /// Sets a column of the current row, replacing any earlier value. See [`set_row!`](crate::set_row).
    #[inline]
    pub fn set<N: ColumnName, V: Value>(&mut self, _: N, value: V) {
        let slot = const { slot(L::TABLE, N::NAME, V::ENCODING) };
        let per_entry = const { V::ENCODING.elements_per_entry() };
        let Buffer { cells, elements } = &mut self.buffers[slot];
        let row = self.rows.saturating_sub(1);
        if per_entry > 0 {
            let replaced = cells.get(row).map_or(0, |length| *length as usize * per_entry);
            elements.truncate(elements.len() - replaced);
            self.elements -= replaced;
        }
        let cell = value.encode(&mut self.pool, elements);
        self.elements += cell as usize * per_entry;
        // Trailing defaults are implied, so the many columns that a protocol never uses take no memory.
        cells.truncate(row);
        if cell != 0 {
            cells.resize(row, 0);
            cells.push(cell);
        }
    }

    /// Sets a scalar column of an earlier row.
    pub fn set_at<N: ColumnName, V: Value>(&mut self, row: usize, _: N, value: V) {
        const { assert!(V::ENCODING.elements_per_entry() == 0, "arrays and maps are append-only") }
        let slot = const { slot(L::TABLE, N::NAME, V::ENCODING) };
        let Buffer { cells, elements } = &mut self.buffers[slot];
        if cells.len() <= row {
            cells.resize(row + 1, 0);
        }
        cells[row] = value.encode(&mut self.pool, elements);
    }

    pub fn rows(&self) -> usize {
        self.rows
    }

    /// Upper estimate of the encoded size.
    pub fn bytes(&self) -> usize {
        self.rows * self.buffers.len() * CELL_BYTES + self.elements * ELEMENT_BYTES + self.pool.bytes()
    }

    /// Whether another row could exceed the rows, elements or shared strings that nodes accept. Producers
    /// also limit [`Self::bytes`].
    pub fn is_near_limit(&self) -> bool {
        let rows = u32::try_from(self.rows).unwrap_or(u32::MAX);
        rows >= BATCH_ROWS_MAX
            || self.elements + ROW_ELEMENTS_MAX > BATCH_ELEMENTS_MAX as usize
            || self.pool.shared_bytes() + ROW_TEXT_BYTES_MAX > shared_text_bytes_max(rows)
    }

    /// Returns the columns, omitting those that hold only defaults.
    pub fn finish(self) -> Columns {
        let (strings, addresses) = self.pool.into_tables();
        let mut columns = Columns { strings, addresses, cells: Vec::new(), elements: Vec::new() };
        for (slot, Buffer { mut cells, elements }) in self.buffers.into_iter().enumerate() {
            let Some(declared) = L::TABLE.batch_field(slot) else { continue };
            if cells.iter().any(|cell| *cell != 0) {
                cells.resize(self.rows, 0);
                columns.cells.push((declared.field, cells));
            }
            if !elements.is_empty() {
                columns.elements.push((declared.field, elements));
            }
        }
        columns
    }
}

/// Finds a column's slot and checks its type. Evaluated at compile time, where a panic is a build error.
const fn slot(table: &Table, name: &str, value: Encoding) -> usize {
    let Some((slot, column)) = table.find_batch_field(name) else {
        panic!("batches of this table have no column with this name")
    };
    let is_timestamp = column.encoding.to_seconds(0).is_some();
    let expected = if is_timestamp { Encoding::Unsigned } else { column.encoding };
    assert!(value as u8 == expected as u8, "the value does not have the column's type");
    slot
}

#[cfg(test)]
mod tests {
    use metaflow_schema::tables::L7_FLOW_LOG;

    use super::*;

    layout!(Requests = L7_FLOW_LOG);

    #[test]
    fn unset_columns_get_defaults_and_the_last_value_wins() {
        let mut builder = BatchBuilder::<Requests>::default();
        builder.begin_row();
        set_row!(builder, { attributes: Map([("a", "b")]), flow_id: 0_u64 });
        builder.begin_row();
        set_row!(builder, { attributes: Map([("a", "a"), ("b", "b")]), response_code: 7 });
        set_row!(builder, { attributes: Map([("b", "")]), response_code: -1 });
        builder.begin_row();
        builder.set_at(0, column_name!(duplicate), true);
        let expected = Columns {
            strings: ["", "a", "b"].map(String::from).into(),
            addresses: vec![vec![0; 16]],
            cells: L7_FLOW_LOG.cells([
                ("duplicate", vec![1, 0, 0]),
                ("response_code", vec![0, 1, 0]),
                ("attributes", vec![1, 1, 0]),
            ]),
            elements: L7_FLOW_LOG.cells([("attributes", vec![1, 2, 2, 0])]),
        };
        assert_eq!(builder.finish(), expected);
    }

    #[test]
    fn batches_of_large_maps_stay_within_the_element_limit() {
        let mut builder = BatchBuilder::<Requests>::default();
        while !builder.is_near_limit() {
            builder.begin_row();
            set_row!(builder, { attributes: Map(std::iter::repeat_n(("", ""), ROW_ELEMENTS_MAX / 2)) });
        }
        let batch = crate::encode_batch(1, 1, &L7_FLOW_LOG, builder.rows() as u32, &builder.finish());
        assert_eq!(batch.elements, BATCH_ELEMENTS_MAX);
        crate::decode_batch(&batch, &L7_FLOW_LOG).unwrap();
    }
}
