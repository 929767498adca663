//! The rows of `series` and `samples` as queries see them.
//!
//! A series is stored once or more for each day on which it has samples, and is returned once. Samples are
//! joined to their series of the same day, which has their labels and tags. Conditions on series are
//! evaluated first, so that samples are read by primary key.
//!
//! Stale markers and resent samples are hidden unless the statement uses `value_bits`. Such a statement
//! reads `series` only if it needs a column from there.

use metaflow_counting::sql::table_name;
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
            } else if term.contains(is_about_sample) {
                terms.rest.push(term.clone());
            } else {
                terms.series.push(packed_ids(term.clone()));
            }
        }
        terms
    }
}

impl Writer<'_> {
    /// What follows `FROM`, if the table is `series` or `samples`.
    pub(super) fn series_rows(self, table: &Table, filter: Option<&Sql>) -> Option<String> {
        if !std::ptr::eq(table, &SERIES) && !std::ptr::eq(table, &SAMPLES) {
            return None;
        }
        let Terms { range, series, rest } = Terms::new(filter);
        let (series, rest) = (Sql::all(series), Sql::all(rest));
        let rows = if std::ptr::eq(table, &SERIES) {
            // In the order of the primary key, ClickHouse need not hold all rows, and can stop at a limit.
            let latest = "ORDER BY metric, series_id, time DESC LIMIT 1 BY series_id";
            format!("SELECT * {} {latest}{NO_READ_AHEAD}", self.matching_series(&series))
        } else {
            self.samples(&Sql::all(range), &series, &rest)
        };
        Some(format!("({rows}) WHERE {}", self.sql(&rest)))
    }

    fn samples(self, range: &Sql, series: &Sql, rest: &Sql) -> String {
        let registry = self.registry;
        let uses = |is_match: fn(&Sql) -> bool| {
            registry.keys.iter().chain(registry.arguments()).chain([rest]).any(|sql| sql.contains(is_match))
        };
        let is_raw = uses(|part| *part == Sql::Computed(VALUE_BITS));
        let is_live = Sql::Computed(VALUE_BITS).not_equals(Sql::Integer(STALE_MARKER_BITS.into()));
        let mut samples = format!(
            "SELECT *, toDate(time) AS day FROM {} {} {} AND ",
            table_name(&SAMPLES),
            if is_raw { "WHERE".to_owned() } else { format!("FINAL WHERE {} AND", self.sql(&is_live)) },
            self.sql(range),
        );
        let matching = self.matching_series(series);
        if is_raw && !series.contains(is_series_column) {
            samples += &self.sql(series);
        } else {
            samples += &format!("(metric_key, series_id) IN (SELECT metric_key, series_id {matching})");
        }
        if !is_raw && registry.is_distributed {
            // `FINAL` applies within each shard, and a sender may have retried through another one.
            samples +=
                " ORDER BY metric_key, series_id, time LIMIT 1 BY metric_key, series_id, time, push_key";
        }
        if is_raw && !uses(is_series_column) {
            return format!("SELECT * FROM ({samples}) AS g");
        }
        format!(
            "SELECT * FROM ({samples}) AS g INNER JOIN (SELECT * EXCEPT (time, metric_key), toDate(time) AS \
             day {matching} ORDER BY time DESC LIMIT 1 BY series_id, day) AS n USING (series_id, day)"
        )
    }

    fn matching_series(self, condition: &Sql) -> String {
        format!("FROM {} WHERE {}", table_name(&SERIES), self.sql(condition))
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
