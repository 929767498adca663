//! Narrows a list of the latest rows to the end of its range.
//!
//! No table is sorted by time, so ClickHouse would read the whole range for twenty rows. If the last seconds
//! fill the list, no earlier row can be on it. Otherwise the caller looks further back.

use metaflow_counting::view::{Fact, LISTED_TABLES};
use metaflow_schema::{Table, tables::LOGS};

use super::range::{self, first_stored};
use crate::{
    clock::Clock,
    look::{Look, Narrowed},
    request::{ROWS_DEFAULT, Request},
    selection::{Expr, ExprKind, Operator, Selection, field},
};

/// Includes the time until rows count.
const FIRST_SECONDS: i64 = 20;
/// Logs are sorted by service within each hour, so a shorter look would save little.
const FIRST_LOG_SECONDS: i64 = 900;
/// Reading this many rows costs less than planning a second statement.
const CHEAP_ROWS_MAX: i64 = 100_000;

/// Applies [`crate::Options::look`] to the outermost query. `None` leaves it its whole range.
pub(crate) fn narrow(selection: &mut Selection, request: &Request<'_>, clock: &Clock) -> Option<Narrowed> {
    let look = clock.options.look?;
    let (table, key) = sorted_by_time(selection, request)?;
    let in_range = range::predicates(selection.range);
    let ranges =
        ["time", key].map(|it| range::bounds_of(it, in_range.iter().chain(&selection.filter), clock));
    let start = ranges.iter().filter_map(|it| it.lower).fold(first_stored(table, clock), i64::max);
    let end = ranges.iter().filter_map(|it| it.upper).fold(clock.now_seconds.into(), i64::min);
    let first = if table.number == LOGS.number { FIRST_LOG_SECONDS } else { FIRST_SECONDS };
    let look = Look { seconds: look.seconds.max(first), ..look };
    if look.seconds >= (end - start) / 2 || clock.store.fact(Fact::Rows, table)? <= CHEAP_ROWS_MAX {
        return None;
    }
    // Nothing ends before it starts, and only `time` lets ClickHouse skip rows.
    for name in ["time"].into_iter().chain((key == "start_time").then_some(key)) {
        *selection =
            selection.clone().filter(field(name).compare(Operator::GreaterEqual, end - look.seconds));
    }
    Some(Narrowed { look, limit: selection.limit })
}

/// The table and the sort key, if a selection lists the latest rows of a log.
fn sorted_by_time(selection: &Selection, request: &Request<'_>) -> Option<(&'static Table, &'static str)> {
    let is_list = !selection.is_grouped() && !selection.distinct && selection.limit <= ROWS_DEFAULT;
    let mut values =
        selection.columns.iter().map(|it| &it.value).chain(selection.order_by.iter().map(|it| &it.value));
    let is_rate = |value: &Expr| matches!(value.kind, ExprKind::Seconds | ExprKind::PerSecond(_));
    let depends_on_range = values.any(|value| value.contains(&is_rate));
    let order =
        selection.order_by.first().filter(|order| is_list && !depends_on_range && order.descending)?;
    let value = match order.value.kind {
        ExprKind::Column(at) => &selection.columns.get(at)?.value,
        _ => &order.value,
    };
    let name = &value.as_field()?.text;
    let key = ["time", "start_time", "end_time"].into_iter().find(|key| key == name)?;
    let number = range::source(&selection.table, request).ok()?.family.tables[0].number;
    let table = LISTED_TABLES.into_iter().find(|it| it.number == number)?;
    Some((table, key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Compiled, Options, Statement, StoreView, compile_for};
    use metaflow_counting::view::Contents;

    const NOW: u32 = 1_700_000_000;
    const LIST: &str = "SELECT endpoint FROM requests WHERE time >= now() - {} ORDER BY start_time DESC";

    /// Compiles a query for a table with this many rows.
    fn compiled(sql: &str, look: Option<Look>, stored_rows: i64) -> Statement {
        let request = Request::at(NOW);
        let facts = LISTED_TABLES.map(|table| ((Fact::Rows as u8, table.number), stored_rows)).into();
        let view =
            StoreView { contents: Contents { facts, ..Contents::default() }.into(), ..StoreView::default() };
        match compile_for(sql, &request, view, Options { look, ..Options::default() }) {
            Ok(Compiled::Select(statement)) => statement,
            other => panic!("{other:?}"),
        }
    }

    /// How far back each attempt reads, given the requests within some seconds.
    fn attempts(range_seconds: i64, requests: impl Fn(i64) -> i64) -> Vec<i64> {
        let sql = LIST.replace("{}", &range_seconds.to_string()) + " LIMIT 200";
        let (mut look, mut read) = (Some(Look::default()), vec![]);
        loop {
            let statement = compiled(&sql, look, 9_000_000);
            let seconds = i64::from(NOW) - statement.freshness.seconds.unwrap().start;
            let rows = requests(seconds).clamp(0, 200).cast_unsigned();
            read.push(seconds);
            match statement.narrowed.filter(|it| !it.is_complete(rows)) {
                Some(narrowed) => look = narrowed.widen(rows),
                None => return read,
            }
        }
    }

    #[test]
    fn the_look_widens_until_the_list_is_full() {
        const DAY: i64 = 86_400;
        assert_eq!(attempts(900, |seconds| 100 * seconds), [20]);
        assert_eq!(attempts(900, |seconds| 2 * seconds), [20, 400]);
        assert_eq!(attempts(900, |seconds| seconds / 10), [20, 900]);
        assert_eq!(attempts(DAY, |_| 0), [20, 160, 1_280, DAY]);
        // Ingestion is behind.
        assert_eq!(attempts(DAY, |seconds| 100 * (seconds - 300)), [20, 160, 1_280]);
        // A burst is not read again and again.
        assert_eq!(attempts(DAY, |seconds| 2 * seconds.min(90)), [20, 400, 1_777, 3_600, DAY]);
        let half_hourly = |seconds: i64| 150 * ((seconds + 1_700) / 1_800);
        assert_eq!(attempts(DAY, half_hourly), [20, 160, 853, 3_600]);
    }

    #[test]
    fn only_lists_of_the_latest_among_many_rows_are_narrowed() {
        let start = |sql: &str, rows| {
            let statement = compiled(sql, Some(Look::default()), rows);
            statement.narrowed.and(statement.freshness.seconds).map(|it| i64::from(NOW) - it.start)
        };
        for (sql, expected) in [
            ("SELECT body FROM logs ORDER BY time DESC", Some(900)),
            ("SELECT start_time AS t FROM spans ORDER BY t DESC", Some(20)),
            ("SELECT time FROM requests WHERE start_time <= now() - 600 ORDER BY start_time DESC", Some(620)),
            ("SELECT time FROM l4_flow_log WHERE time <= now() - 600 ORDER BY 1 DESC", Some(620)),
            ("SELECT response_duration AS time FROM requests ORDER BY time DESC", None),
            ("SELECT body FROM logs ORDER BY time", None),
            ("SELECT body FROM logs ORDER BY level DESC, time DESC", None),
            ("SELECT time, count(*) FROM logs GROUP BY time ORDER BY time DESC", None),
            ("SELECT time_interval FROM logs WHERE time > now() - 9000 ORDER BY time DESC", None),
            ("SELECT DISTINCT time FROM logs ORDER BY time DESC", None),
            ("SELECT time, count(*) OVER () FROM logs ORDER BY time DESC", None),
            ("SELECT time FROM application ORDER BY time DESC", None),
        ] {
            assert_eq!(start(sql, 9_000_000), expected, "{sql}");
            assert_eq!(start(sql, 9_000), None, "{sql}");
        }
    }
}
