//! Gives a result the names and types that it needs when ClickHouse's output goes to the client as it is.

use std::collections::HashSet;

use super::{Sql, text};
use crate::column::{ColumnKind, ResultColumn};

/// Wraps a statement, so that its columns have their own names, and timestamps are not numbers.
pub(crate) fn presented(sql: &str, columns: &[ResultColumn], first_alias: usize, zone: &str) -> String {
    let (zone, mut taken) = (text(&Sql::text(zone)), HashSet::new());
    let column = |(at, ResultColumn { name, unit, kind }): (usize, &ResultColumn)| {
        let mut value = format!("__result.c{}", first_alias + at);
        if unit == ResultColumn::UNIX_MICROS {
            value = format!("fromUnixTimestamp64Micro(toInt64({value}), {zone})");
        } else if unit == ResultColumn::UNIX_SECONDS || *kind == ColumnKind::Time {
            // Buckets may be fractions of a second.
            value = format!("fromUnixTimestamp64Milli(toInt64(round({value} * 1000)), {zone})");
        }
        let mut name = name.clone();
        while name.is_empty() || !taken.insert(name.clone()) {
            name = format!("{name}_{}", at + 1);
        }
        // No byte of the user's text appears, so it cannot end the name or look like a table.
        let escaped: Vec<_> = name.bytes().map(|byte| format!("\\x{byte:02X}")).collect();
        format!("{value} AS `{}`", escaped.concat())
    };
    let columns: Vec<_> = columns.iter().enumerate().map(column).collect();
    format!("SELECT {} FROM ({sql}) AS __result", columns.join(", "))
}
