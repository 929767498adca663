//! Pieces of statements: the names of tables, ranges of time, and lists of numbers.

use std::{collections::BTreeSet, ops::Range};

use metaflow_schema::{Table, Type};

/// Unix seconds from an inclusive start to an exclusive end.
pub type Seconds = std::ops::Range<i64>;

/// The quoted name of a table, with its database.
pub fn table_name(Table { database, name, .. }: &Table) -> String {
    format!("{database}.`{name}`")
}

/// The condition that `time` is in a range of Unix seconds.
pub fn within<T: Copy + Into<i64>>(range: &Range<T>) -> String {
    value_within("time", &seconds(range))
}

/// Like [`within`], for an expression on a row's time.
pub fn value_within(time: &str, range: &Seconds) -> String {
    let [start, end] = [range.start, range.end].map(|second| second.clamp(0, u32::MAX.into()));
    if end == i64::from(u32::MAX) {
        return format!("{time} >= toDateTime({start}, 'UTC')");
    }
    format!("{time} >= toDateTime({start}, 'UTC') AND {time} < {}", time_literal(end))
}

/// A string takes the column's type. With a `DateTime` as the end of a range, ClickHouse would skip a log's
/// parts that start within the last second, and with a `DateTime64`, it would convert each row of other
/// tables.
pub fn time_literal(second: i64) -> String {
    let time = jiff::Timestamp::from_second(second.clamp(0, u32::MAX.into())).unwrap_or_default();
    time.strftime("'%F %T'").to_string()
}

/// The whole minutes that a range touches.
pub(crate) fn minutes(range: &Seconds) -> Seconds {
    range.start.div_euclid(60) * 60..(range.end + 59).div_euclid(60) * 60
}

/// An expression for the Unix second at which a row's minute starts.
pub(crate) fn start_of_minute(table: &Table) -> &'static str {
    match table.columns().iter().find(|it| it.name == "time").map(|it| it.cells) {
        // ClickHouse divides unsigned numbers twice as fast as the signed ones inside these types.
        Some(Type::Micros) => "toUInt32(intDiv(reinterpretAsUInt64(time), 60000000) * 60)",
        Some(Type::Nanos) => "toUInt32(intDiv(reinterpretAsUInt64(time), 60000000000) * 60)",
        _ => "toUInt32(toStartOfMinute(time))",
    }
}

/// An expression that yields a row for each number. ClickHouse would analyze a constant array one by one.
pub(crate) fn each_of(numbers: BTreeSet<u64>) -> String {
    let list = Vec::from_iter(numbers.iter().map(u64::to_string)).join(",");
    format!("arrayJoin(CAST(materialize('[{list}]'), 'Array(UInt64)'))")
}

/// The condition that a value is one of these numbers.
pub(crate) fn is_one_of(value: &str, numbers: &[u64]) -> String {
    format!("{value} IN (SELECT {})", each_of(numbers.iter().copied().collect()))
}

pub(crate) fn seconds<T: Copy + Into<i64>>(range: &Range<T>) -> Seconds {
    range.start.into()..range.end.into()
}
