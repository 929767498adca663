//! Renders subqueries, joins, set operations and windows.
//!
//! Sources are named `t0`, `t1` and so on, and columns `c0`, `c1`. The user's aliases never appear.

use super::{
    Aggregate, Sql, Writer, clause, commas,
    select::{Output, keyword, limit},
    text,
};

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
        let out = Writer::plain();
        let limit_by = (self.limit_by.as_ref())
            .map(|(rows, offset, keys)| limit(*rows, *offset) + &out.clause(" BY ", keys));
        let clauses = [
            self.rows(),
            out.clause(" WHERE ", self.filter.as_slice()),
            out.clause(" GROUP BY ", &self.group_by),
            out.clause(" HAVING ", self.having.as_slice()),
            out.clause(" QUALIFY ", self.qualify.as_slice()),
            sort_keys(&self.order_by),
            limit_by.unwrap_or_default(),
            limit(self.limit, self.offset),
        ];
        let as_seconds =
            |select: String, (index, _): &(usize, &str)| as_seconds(&select, self.first_alias + index);
        self.calendar.iter().fold(clauses.concat(), as_seconds)
    }

    /// The clauses `SELECT` and `FROM`.
    fn rows(&self) -> String {
        let column = |(at, column): (usize, &Sql)| {
            let value = match self.calendar.iter().find(|(index, _)| *index == at) {
                Some((_, zone)) => text(&Sql::Call("toDateTime", vec![column.clone(), Sql::text(*zone)])),
                None => text(column),
            };
            format!("{value} AS c{}", self.first_alias + at)
        };
        let columns = commas(self.columns.iter().enumerate().map(column));
        let mut rows = format!("{} {columns}", keyword(self.distinct));
        for (at, (source, join, on)) in self.sources.iter().enumerate() {
            let join = match join {
                _ if at == 0 => "FROM",
                Join::Cross => "CROSS JOIN",
                Join::Inner => "INNER JOIN",
                Join::Left => "LEFT JOIN",
                Join::Right => "RIGHT JOIN",
                Join::Full => "FULL JOIN",
                Join::Semi => "LEFT SEMI JOIN",
                Join::Anti => "LEFT ANTI JOIN",
            };
            rows += &format!(" {join} ({source}) AS t{at}{}", Writer::plain().clause(" ON ", on.as_slice()));
        }
        rows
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
    Sql::Rendered(Writer::plain().aggregate_call(aggregate, ""))
}

pub(crate) fn window(
    function: &Aggregate,
    partition_by: &[Sql],
    order_by: &[SortKey],
    frame: Option<Frame>,
) -> Sql {
    let frame = frame.map(|Frame { is_rows, start, end }| {
        let [start, end] = [frame_bound(start, "PRECEDING"), frame_bound(end, "FOLLOWING")];
        format!(" {} BETWEEN {start} AND {end}", if is_rows { "ROWS" } else { "RANGE" })
    });
    Sql::Rendered(format!(
        "{} OVER ({}{}{})",
        Writer::plain().aggregate_call(function, ""),
        Writer::plain().clause("PARTITION BY ", partition_by),
        sort_keys(order_by),
        frame.unwrap_or_default(),
    ))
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
    format!("SELECT * REPLACE ({} AS c{column}) FROM ({select})", text(value))
}

fn sort_keys(keys: &[SortKey]) -> String {
    let key = |SortKey { sql, descending, nulls_first, fill }: &SortKey| {
        let mut key = text(sql);
        key += if *descending { " DESC" } else { "" };
        key += if *nulls_first { " NULLS FIRST" } else { "" };
        if let Some(bounds) = fill {
            key += " WITH FILL";
            for (keyword, bound) in [" FROM ", " TO ", " STEP "].into_iter().zip(bounds) {
                key += &Writer::plain().clause(keyword, bound.as_slice());
            }
        }
        key
    };
    clause(" ORDER BY ", keys.iter().map(key))
}

/// `direction` applies if it is unbounded.
fn frame_bound(offset: Option<i64>, direction: &str) -> String {
    match offset {
        None => format!("UNBOUNDED {direction}"),
        Some(0) => "CURRENT ROW".to_owned(),
        Some(offset @ ..0) => format!("{} PRECEDING", offset.unsigned_abs()),
        Some(offset) => format!("{offset} FOLLOWING"),
    }
}
