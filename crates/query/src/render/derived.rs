//! Renders subqueries, joins, set operations and windows.
//!
//! Sources are named `t0`, `t1` and so on, and columns `c0`, `c1`. The user's aliases never appear.

use super::{Aggregate, Layer, Registry, Sql, Writer, select::Output};

/// Maximum number of columns in one `SELECT`, which is also the distance between levels of aliases.
pub(crate) const COLUMNS_MAX: usize = 500;
/// The parameters of nested lambdas.
pub(crate) static VARIABLES: [&str; 8] = ["x0", "x1", "x2", "x3", "x4", "x5", "x6", "x7"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Join {
    Cross,
    Inner,
    Left,
    Right,
    Full,
    Semi,
    Anti,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Frame {
    /// Whether offsets count rows, rather than differences of the sort key.
    pub(crate) is_rows: bool,
    /// Offsets from the current row. `None` means unbounded.
    pub(crate) start: Option<i64>,
    pub(crate) end: Option<i64>,
}

/// A compiled query that is part of a statement.
#[derive(Debug, PartialEq)]
pub(crate) struct Subquery {
    pub(crate) sql: String,
    /// The `sql` of each is its alias.
    pub(crate) columns: Vec<Output>,
    /// The number in the first column's alias.
    pub(crate) first_alias: usize,
}

/// A `SELECT` over subqueries.
pub(crate) struct Select<'a> {
    pub(crate) distinct: bool,
    pub(crate) columns: Vec<Sql>,
    pub(crate) first_alias: usize,
    /// Each subquery with its join condition.
    pub(crate) sources: Vec<(&'a str, Join, Option<Sql>)>,
    pub(crate) filter: Option<Sql>,
    pub(crate) group_by: Vec<Sql>,
    pub(crate) having: Option<Sql>,
    pub(crate) qualify: Option<Sql>,
    pub(crate) order_by: Vec<SortKey>,
    /// The limit, the offset and the keys.
    pub(crate) limit_by: Option<(u64, u64, Vec<Sql>)>,
    pub(crate) limit: u64,
    pub(crate) offset: u64,
    /// The columns that are filled by days or months, with their time zone.
    pub(crate) calendar: Vec<(usize, &'a str)>,
}

pub(crate) struct SortKey {
    pub(crate) sql: Sql,
    pub(crate) descending: bool,
    pub(crate) nulls_first: bool,
    /// `FROM`, `TO` and `STEP`.
    pub(crate) fill: Option<[Option<Sql>; 3]>,
}

impl Select<'_> {
    pub(crate) fn render(&self) -> String {
        let select = written(|out| {
            self.rows(out);
            out.clause(" GROUP BY ", &self.group_by);
            out.clause(" HAVING ", self.having.as_slice());
            out.clause(" QUALIFY ", self.qualify.as_slice());
            out.sort_keys(&self.order_by);
            if let Some((limit, offset, keys)) = &self.limit_by {
                out.limit(*limit, *offset);
                out.clause(" BY ", keys);
            }
            out.limit(self.limit, self.offset);
        });
        let as_seconds =
            |select: String, (index, _): &(usize, &str)| as_seconds(&select, self.first_alias + index);
        self.calendar.iter().fold(select, as_seconds)
    }

    fn rows(&self, out: &mut Writer<'_>) {
        out.raw(if self.distinct { "SELECT DISTINCT " } else { "SELECT " });
        for (at, column) in self.columns.iter().enumerate() {
            out.raw(if at > 0 { ", " } else { "" });
            match self.calendar.iter().find(|(index, _)| *index == at) {
                Some((_, zone)) => out.sql(&Sql::Call("toDateTime", vec![column.clone(), Sql::text(*zone)])),
                None => out.sql(column),
            }
            out.raw(" AS ");
            out.alias('c', self.first_alias + at);
        }
        for (at, (source, join, on)) in self.sources.iter().enumerate() {
            out.raw(match join {
                _ if at == 0 => " FROM (",
                Join::Cross => " CROSS JOIN (",
                Join::Inner => " INNER JOIN (",
                Join::Left => " LEFT JOIN (",
                Join::Right => " RIGHT JOIN (",
                Join::Full => " FULL JOIN (",
                Join::Semi => " LEFT SEMI JOIN (",
                Join::Anti => " LEFT ANTI JOIN (",
            });
            out.out.push_str(source);
            out.raw(") AS ");
            out.alias('t', at);
            out.clause(" ON ", on.as_slice());
        }
        out.clause(" WHERE ", self.filter.as_slice());
    }
}

impl Subquery {
    pub(crate) fn value(&self) -> Sql {
        Sql::Rendered(format!("({})", self.sql))
    }

    pub(crate) fn contains(&self, subject: Sql) -> Sql {
        Sql::Infix("IN", vec![subject, self.value()])
    }

    pub(crate) fn exists(&self) -> Sql {
        Sql::Rendered(format!("(SELECT count() FROM (SELECT 1 FROM ({}) LIMIT 1))", self.sql))
    }
}

pub(crate) fn alias(number: usize) -> Sql {
    Sql::Rendered(format!("c{number}"))
}

/// A column of a source, by the number in its alias.
pub(crate) fn input(source: usize, number: usize) -> Sql {
    Sql::Rendered(format!("t{source}.c{number}"))
}

pub(crate) fn set_operation(left: &str, operator: &'static str, right: &str) -> String {
    format!("({left}) {operator} ({right})")
}

pub(crate) fn explain(statement: &str) -> String {
    format!("EXPLAIN indexes = 1 {statement}")
}

pub(crate) fn aggregate(aggregate: &Aggregate) -> Sql {
    Sql::Rendered(written(|out| out.aggregate_call(aggregate, "")))
}

pub(crate) fn window(
    function: &Aggregate,
    partition_by: &[Sql],
    order_by: &[SortKey],
    frame: Option<Frame>,
) -> Sql {
    Sql::Rendered(written(|out| {
        out.aggregate_call(function, "");
        out.raw(" OVER (");
        out.clause("PARTITION BY ", partition_by);
        out.sort_keys(order_by);
        if let Some(Frame { is_rows, start, end }) = frame {
            out.raw(if is_rows { " ROWS BETWEEN " } else { " RANGE BETWEEN " });
            out.frame_bound(start, "UNBOUNDED PRECEDING");
            out.raw(" AND ");
            out.frame_bound(end, "UNBOUNDED FOLLOWING");
        }
        out.raw(")");
    }))
}

/// Converts a query's column from Unix seconds to `DateTime`, which `WITH FILL` can step through by days.
pub(super) fn as_date_time(select: &str, column: usize, zone: &str) -> String {
    replaced(select, column, &Sql::Call("toDateTime", vec![alias(column), Sql::text(zone)]))
}

/// The inverse of [`as_date_time`].
pub(super) fn as_seconds(select: &str, column: usize) -> String {
    replaced(select, column, &Sql::Call("toUnixTimestamp", vec![alias(column)]))
}

fn replaced(select: &str, column: usize, value: &Sql) -> String {
    format!("SELECT * REPLACE ({} AS c{column}) FROM ({select})", super::text(value))
}

fn written(write: impl FnOnce(&mut Writer<'_>)) -> String {
    let registry = Registry::default();
    let mut out = Writer::new(&registry, Layer::Rows);
    write(&mut out);
    out.out
}

impl Writer<'_> {
    /// Writes a keyword and a list, unless the list is empty.
    fn clause(&mut self, keyword: &'static str, parts: &[Sql]) {
        if !parts.is_empty() {
            self.raw(keyword);
            self.list(parts);
        }
    }

    fn sort_keys(&mut self, keys: &[SortKey]) {
        for (at, SortKey { sql, descending, nulls_first, fill }) in keys.iter().enumerate() {
            self.raw(if at > 0 { ", " } else { " ORDER BY " });
            self.sql(sql);
            self.raw(if *descending { " DESC" } else { "" });
            self.raw(if *nulls_first { " NULLS FIRST" } else { "" });
            if let Some(bounds) = fill {
                self.raw(" WITH FILL");
                for (keyword, bound) in [" FROM ", " TO ", " STEP "].into_iter().zip(bounds) {
                    self.clause(keyword, bound.as_slice());
                }
            }
        }
    }

    fn frame_bound(&mut self, offset: Option<i64>, unbounded: &'static str) {
        match offset {
            None => self.raw(unbounded),
            Some(0) => self.raw("CURRENT ROW"),
            Some(offset) => {
                self.number(offset.unsigned_abs());
                self.raw(if offset < 0 { " PRECEDING" } else { " FOLLOWING" });
            }
        }
    }
}
