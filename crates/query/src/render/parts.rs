//! Reads a time range's whole days, hours and minutes from rollups, and the rest from raw rows.

use metaflow_schema::Table;

use super::{Layer, Registry, Sql, Writer};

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

impl Writer<'_> {
    /// Writes `FROM` the union of the parts, whose columns are `i0`, `i1` and so on.
    pub(super) fn parts(&mut self) {
        self.raw(" FROM (");
        for (at, Part { table, registry, values, filter }) in self.registry.parts.iter().enumerate() {
            let mut part = Writer::new(registry, Layer::Rows);
            part.raw(if at > 0 { " UNION ALL SELECT " } else { "SELECT " });
            for (at, value) in values.iter().enumerate() {
                part.raw(if at > 0 { ", " } else { "" });
                part.sql(value);
                part.raw(" AS ");
                part.alias('i', at);
            }
            part.filtered_table(table, Some(filter));
            if values.last() == Some(&ROW_COUNT) {
                part.raw(" GROUP BY ALL");
            }
            self.out.push_str(&part.out);
        }
        self.raw(")");
    }
}
