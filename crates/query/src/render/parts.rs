//! Reads a time range's whole days, hours and minutes from rollups, and the rest from raw rows.

use metaflow_schema::Table;

use super::{Layer, Registry, Sql, aliased, commas};

/// As the last of a part's values, this groups its rows by the others.
pub(crate) const ROW_COUNT: Sql = Sql::Computed("count()");

/// The rows that one table contributes.
#[derive(Debug)]
pub(crate) struct Part {
    pub(crate) table: &'static Table,
    /// Names the peers of raw rows.
    pub(crate) registry: Registry,
    /// This table's expression for each of [`Registry::inputs`].
    pub(crate) values: Vec<Sql>,
    pub(crate) filter: Sql,
}

impl Part {
    /// A query whose columns are `i0`, `i1` and so on.
    pub(super) fn select(&self) -> String {
        let out = self.registry.writer(Layer::Rows);
        let head = format!("SELECT {}", commas(aliased('i', out.each(&self.values))));
        let rows = out.filtered_table(&head, self.table, Some(&self.filter));
        let group = if self.values.last() == Some(&ROW_COUNT) { " GROUP BY ALL" } else { "" };
        format!("{head} FROM {rows}{group}")
    }
}
