//! The rows of `series` and `samples` as queries see them.
//!
//! A series is stored once or more for each day on which it has samples, and is returned once. Samples are
//! joined to their series of the same day, which has their labels and tags. Conditions on series are
//! evaluated first, so that samples are read by primary key.
//!
//! Stale markers and resent samples are hidden unless the statement uses `value_bits`. Such a statement
//! reads `series` only if it needs a column from there.

use metaflow_schema::{
    Table,
    metrics::VALUE_BITS,
    tables::{SAMPLES, SERIES, telemetry::STALE_MARKER_BITS},
};

use super::{Sql, Writer, packed_ids};

const DAY: i128 = 86_400;
/// ClickHouse does not pass a limit through `LIMIT BY`, so it would read up to 128 MiB beyond it.
const NO_READ_AHEAD: &str = " SETTINGS read_in_order_use_buffering = 0, max_block_size = 4096";

/// A filter's top-level `AND` terms, by where they apply.
#[derive(Default)]
struct Terms {
    /// The time range.
    range: Vec<Sql>,
    /// Conditions on series, including the days that the range touches.
    series: Vec<Sql>,
    rest: Vec<Sql>,
}

impl Terms {
    fn new(filter: Option<&Sql>) -> Self {
        let mut terms = Self::default();
        for term in filter.map(Sql::terms).unwrap_or_default() {
            if let Some(days) = whole_days(term) {
                terms.series.push(days);
                terms.range.push(term.clone());
            } else if contains(term, is_about_sample) {
                terms.rest.push(term.clone());
            } else {
                terms.series.push(packed_ids(term.clone()));
            }
        }
        terms
    }
}

impl Writer<'_> {
    /// Writes `FROM` and `WHERE` if the table is `series` or `samples`, and returns whether it is.
    pub(super) fn series_rows(&mut self, table: &Table, filter: Option<&Sql>) -> bool {
        if !std::ptr::eq(table, &SERIES) && !std::ptr::eq(table, &SAMPLES) {
            return false;
        }
        let Terms { range, series, rest } = Terms::new(filter);
        let (series, rest) = (Sql::all(series), Sql::all(rest));
        if std::ptr::eq(table, &SERIES) {
            self.raw(" FROM (SELECT *");
            self.matching_series(&series);
            // In the order of the primary key, ClickHouse need not hold all rows, and can stop at a limit.
            self.raw(" ORDER BY metric, series_id, time DESC LIMIT 1 BY series_id");
            self.raw(NO_READ_AHEAD);
            self.raw(")");
        } else {
            self.samples(&Sql::all(range), &series, &rest);
        }
        self.raw(" WHERE ");
        self.sql(&rest);
        true
    }

    fn samples(&mut self, range: &Sql, series: &Sql, rest: &Sql) {
        let registry = self.registry;
        let uses = |is_match: fn(&Sql) -> bool| {
            registry.keys.iter().chain(registry.arguments()).chain([rest]).any(|sql| contains(sql, is_match))
        };
        let is_raw = uses(|part| *part == Sql::Computed(VALUE_BITS));
        self.raw(" FROM (SELECT * FROM (SELECT *, toDate(time) AS day FROM ");
        self.table(&SAMPLES);
        if is_raw {
            self.raw(" WHERE ");
        } else {
            self.raw(" FINAL WHERE ");
            self.sql(&Sql::Computed(VALUE_BITS).not_equals(Sql::Integer(STALE_MARKER_BITS.into())));
            self.raw(" AND ");
        }
        self.sql(range);
        self.raw(" AND ");
        if is_raw && !contains(series, is_series_column) {
            self.sql(series);
        } else {
            self.raw("(metric_key, series_id) IN (SELECT metric_key, series_id");
            self.matching_series(series);
            self.raw(")");
        }
        if !is_raw && registry.is_distributed {
            // `FINAL` applies within each shard, and a sender may have retried through another one.
            self.raw(" ORDER BY metric_key, series_id, time");
            self.raw(" LIMIT 1 BY metric_key, series_id, time, push_key");
        }
        self.raw(") AS g");
        if !is_raw || uses(is_series_column) {
            self.raw(" INNER JOIN (SELECT * EXCEPT (time, metric_key), toDate(time) AS day");
            self.matching_series(series);
            self.raw(" ORDER BY time DESC LIMIT 1 BY series_id, day) AS n USING (series_id, day)");
        }
        self.raw(")");
    }

    fn matching_series(&mut self, condition: &Sql) {
        self.raw(" FROM ");
        self.table(&SERIES);
        self.raw(" WHERE ");
        self.sql(condition);
    }
}

/// If the term is a bound on `time`, that bound moved outward to midnight.
fn whole_days(term: &Sql) -> Option<Sql> {
    let Sql::Infix(operator @ (">=" | "<"), operands) = term else { return None };
    let [Sql::Column("time"), Sql::Call(function @ ("toDateTime" | "toDateTime64"), arguments)] =
        operands.as_slice()
    else {
        return None;
    };
    let [Sql::Integer(second), rest @ ..] = arguments.as_slice() else { return None };
    let midnight = if *operator == "<" { second + DAY - 1 } else { *second } / DAY * DAY;
    let bound = Sql::Call(function, [&[Sql::Integer(midnight.min(u32::MAX.into()))], rest].concat());
    Some(Sql::Infix(operator, vec![Sql::Column("time"), bound]))
}

fn is_about_sample(part: &Sql) -> bool {
    matches!(part, Sql::Column("time" | "value" | "native_histogram" | "push_key") | Sql::Computed(_))
}

fn is_series_column(part: &Sql) -> bool {
    matches!(part, Sql::Column(name) if SAMPLES.columns().iter().all(|own| own.name != *name))
}

fn contains(sql: &Sql, is_match: fn(&Sql) -> bool) -> bool {
    let mut found = false;
    sql.walk(&mut |part| found |= is_match(part));
    found
}
