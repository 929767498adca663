//! The hourly metric tables, and the statement that computes their rows from the per-minute tables.
//!
//! A rollup only adds up rows that differ in nothing but their time. It keeps both sides' observations with
//! their keys and checksums, so queries choose between the sides as they do in any other table. Choosing here
//! would be wrong for a request whose sides are stored in different regions.

use crate::{
    column::{Column, Role, Type},
    enums::ObservationPoint,
    histogram,
    resent_spans::is_resent,
    tables::{APPLICATION_MAP_1H, APPLICATION_MAP_1M, NETWORK_MAP_1H, NETWORK_MAP_1M, Table},
};

/// The column with the number of per-minute rows that a row adds up. It shows whether an hour is up to date.
pub const SOURCE_ROWS: &str = "source_rows";

/// A table and the table that it is computed from.
#[derive(Debug, Clone, Copy)]
pub struct Rollup {
    pub source: &'static Table,
    pub target: &'static Table,
}

pub static ROLLUPS: [Rollup; 2] = [
    Rollup { source: &NETWORK_MAP_1M, target: &NETWORK_MAP_1H },
    Rollup { source: &APPLICATION_MAP_1M, target: &APPLICATION_MAP_1H },
];

impl Rollup {
    /// A statement that adds up the rows of `from` that meet a condition, and inserts them into `into`.
    pub fn insert(&self, into: &str, from: &str, condition: &str) -> String {
        let (mut names, mut values, mut keys) = (vec![], vec![], vec![]);
        for column in self.target.columns() {
            let value = aggregate(column).unwrap_or_else(|| {
                let is_time = column.role == Role::Time;
                let key = if is_time { "toStartOfHour(time)" } else { &column.name };
                keys.push(key);
                key.to_owned()
            });
            names.push(column.name.as_str());
            values.push(value);
        }
        let (names, values, keys) = (names.join(", "), values.join(", "), keys.join(", "));
        // Resent spans add nothing, but their rows are among the source rows.
        let counts = if self.source.field("request_checksum").is_some() {
            let is_resent = is_resent(from, condition, "request_checksum");
            format!("NOT (observation_point = {} AND {is_resent})", ObservationPoint::ServerApp as u8)
        } else {
            "1".to_owned()
        };
        format!(
            "INSERT INTO {into} ({names}) WITH {counts} AS counts \
             SELECT {values} FROM {from} WHERE {condition} GROUP BY {keys}"
        )
    }
}

/// How a column's values are combined, or `None` if rows are grouped by it.
fn aggregate(Column { name, role, cells, .. }: &Column) -> Option<String> {
    Some(match (name.as_str(), role, cells) {
        (SOURCE_ROWS, ..) => "count()".to_owned(),
        ("batch_seq" | "start_second", ..) => "toUInt8(0)".to_owned(),
        ("request_checksum", ..) => format!("toUInt32(sum({name}))"),
        ("rrt_histogram", ..) => histogram::merged("counts"),
        (_, Role::Amount, _) if name.ends_with("_max") => format!("max({name})"),
        (_, Role::Amount, Type::U32) => format!("least(sumIf({name}, counts), {})", u32::MAX),
        (_, Role::Amount, _) => format!("sumIf({name}, counts)"),
        _ => return None,
    })
}
