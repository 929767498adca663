//! The statements that write rollup rows: minutes from the raw rows that count, and their sums.

pub mod unreachable;

use std::ops::Range;

use metaflow_schema::{
    Column, Role, Table,
    enums::{Kind, ObservationPoint},
    metrics::COMPUTED,
    rollup::{self, Level, Period, Rollup},
};

use crate::{
    rules::{
        self, Counting, Generations, Links, Side,
        findings::{Findings, Join, SpanPlan},
        peers::{self, Evidence, SIDES, UNKNOWN_TAG, is_peer_tag},
    },
    sql::{seconds, table_name, within},
};

/// The raw rows that a statement adds up.
pub(crate) struct Sources<'a> {
    /// The per-second or the per-minute table.
    pub(crate) table: &'static Table,
    /// Whole minutes.
    pub(crate) range: Range<u32>,
    /// Makes a subquery read all regions. Each region adds up only its own rows.
    pub(crate) across_shards: &'a (dyn Fn(&str) -> String + Sync),
    pub(crate) is_distributed: bool,
    pub(crate) findings: &'a Findings,
    /// Before this Unix second, single spans may be missing, and their metric rows count instead.
    pub(crate) spans_from: i64,
}

/// One side's levels of a rollup.
struct Branch<'a> {
    rollup: &'a Rollup,
    sources: &'a Sources<'a>,
    preferred: Side,
    levels: Vec<Level>,
    generation: u64,
    names_peers: bool,
}

/// A statement that inserts the rows of all levels into `target`. The generation's departures must be stored.
pub(crate) fn add_up_minutes(
    rollup: &Rollup,
    target: &str,
    sources: &Sources<'_>,
    generation: u64,
) -> String {
    let names_peers = sources.findings.nameable_links != [0; 2];
    let branches = [Side::Server, Side::Client].map(|preferred| {
        let is_own = |level: &Level| (*level == Level::Edge) == (preferred == Side::Client);
        let levels = rollup.levels.iter().copied().filter(is_own).collect();
        Branch { rollup, sources, preferred, levels, generation, names_peers }.select()
    });
    format!("INSERT INTO {target} ({}) {}", names(rollup.minutes), branches.join(" UNION ALL "))
}

/// A statement that inserts the sums of the published sources of the period from `start` into `target`.
pub fn add_up_period(rollup: &Rollup, period: Period, start: u32, target: &str, generation: u64) -> String {
    let (mut values, mut keys) = (vec![], vec![]);
    for column in period.table(rollup).columns() {
        values.push(match (column.name.as_str(), column.role) {
            ("time", _) => format!("toDateTime({start}, 'UTC')"),
            ("generation", _) => generation.to_string(),
            (name @ ("rrt_delays" | "rrt_counts"), _) => merged(name, &histogram("rrt_delays", "rrt_counts")),
            (name @ ("first_time" | "last_time"), _) | (name, Role::Amount) => {
                format!("{}({name})", merge(name))
            }
            (name, _) => {
                keys.push(name);
                name.to_owned()
            }
        });
    }
    format!(
        "INSERT INTO {target} ({}) SELECT {} {} GROUP BY {}",
        names(period.table(rollup)),
        values.join(", "),
        published(period.source(rollup), period, start),
        keys.join(", "),
    )
}

/// A statement that inserts the published rows of a period into `target` again, as a new generation.
pub(crate) fn copy_period(
    rollup: &Rollup,
    period: Period,
    start: u32,
    target: &str,
    generation: u64,
) -> String {
    let (names, rows) = (names(period.table(rollup)), published(period.table(rollup), period, start));
    format!(
        "INSERT INTO {target} ({names}) SELECT * REPLACE ({generation} AS generation) FROM (SELECT {names} \
         {rows})"
    )
}

/// A statement for one number, with a bit for each minute of an hour, or hour of a day, that has rows.
pub(crate) fn sources_with_rows(rollup: &Rollup, period: Period, start: u32) -> String {
    format!("SELECT groupBitOr({}) {}", period.source_bit(), published(period.source(rollup), period, start))
}

/// The clauses that select a rollup table's published rows in the period from `start`.
fn published(table: &Table, period: Period, start: u32) -> String {
    let (range, width) = (seconds(&(start..start + period.seconds())), table.interval.unwrap_or(0));
    let is_published = Generations::Published { is_distributed: false }.condition(width, &range);
    format!("FROM {} WHERE {} AND {is_published}", table_name(table), within(&range))
}

impl Branch<'_> {
    /// The outer query names peers, and repeats each group of the inner one for every level.
    fn select(&self) -> String {
        let (mut values, mut keys) = (vec![], vec![]);
        for (at, column) in self.rollup.minutes.columns().iter().enumerate() {
            let name = column.name.as_str();
            let value = match (name, column.role) {
                ("generation", _) => format!("toUInt64({})", self.generation),
                ("rrt_delays" | "rrt_counts", _) => merged(name, "histogram"),
                ("first_time" | "last_time", _) | (_, Role::Amount) => format!("{}(a{at})", merge(name)),
                _ if rollup::is_key(column) && !self.is_key(column) => empty(column).to_owned(),
                _ => {
                    keys.push(format!("c{at}"));
                    self.key(at, column)
                }
            };
            values.push(format!("{value} AS c{at}"));
        }
        let levels: Vec<_> = self.levels.iter().map(|level| (*level as u8).to_string()).collect();
        let join = self.names_peers.then(|| {
            let Sources { table, ref range, across_shards, is_distributed, .. } = *self.sources;
            let named = peers::named_links(&evidence(table, range), &self.peer_tags(), is_distributed);
            format!(" LEFT ANY JOIN ({}) AS peers USING (link)", across_shards(&named))
        });
        format!(
            "SELECT {} FROM ({}) AS observed{} ARRAY JOIN [{}] AS row_level GROUP BY {}",
            values.join(", "),
            self.groups(),
            join.unwrap_or_default(),
            levels.join(", "),
            keys.join(", "),
        )
    }

    /// Adds up the rows that count by all keys of the levels, and by link where a peer may get a name.
    fn groups(&self) -> String {
        let (mut values, mut keys) = (vec![], vec![]);
        let mut group_by = |value: String, alias: String| {
            keys.push(alias.clone());
            format!("{value} AS {alias}")
        };
        for (at, column) in self.rollup.minutes.columns().iter().enumerate() {
            let (name, alias) = (column.name.as_str(), format!("k{at}"));
            values.push(match (name, column.role) {
                ("time", _) => group_by("toStartOfMinute(time)".to_owned(), alias),
                ("side", _) => group_by(rules::side(), alias),
                ("source_rows", _) => format!("count() AS a{at}"),
                ("first_time" | "last_time", _) => format!("{}(time + start_second) AS a{at}", merge(name)),
                ("rrt_delays", _) => {
                    let of_row = histogram(computed(name), computed("rrt_counts"));
                    format!("sumMapIf({of_row}, rrt_count > 0) AS histogram")
                }
                ("rrt_counts", _) => continue,
                (_, Role::Amount) if self.sources.table.field(name).is_none() => {
                    format!("sum({}) AS a{at}", computed(name))
                }
                (_, Role::Amount) => format!("{}({name}) AS a{at}", merge(name)),
                // Clients on the internet would otherwise be a group each.
                ("ip_0", _) if self.is_key(column) => {
                    group_by(if_address("auto_service_type_0", name), alias)
                }
                // So would the instances of an edge's server.
                ("ip_1", _) if self.preferred == Side::Client => {
                    let is_unresolved = peers::is_unresolved("_1");
                    group_by(format!("if({is_unresolved}, {name}, {})", empty(column)), alias)
                }
                _ if self.is_key(column) => group_by(name.to_owned(), alias),
                _ => continue,
            });
        }
        if self.names_peers {
            // A host between two others cannot tell which network their addresses belong to.
            let rest = ObservationPoint::Rest as u8;
            for side in ["_0", "_1"] {
                let applies = format!("({} AND observation_point != {rest})", peers::is_unresolved(side));
                values.push(group_by(applies, format!("unnamed{side}")));
            }
            values.push(group_by(
                format!("if(unnamed_0 OR unnamed_1, {}, 0)", peers::row_link()),
                "link".into(),
            ));
        }
        let values = values.join(", ");
        format!("SELECT {values} FROM {} GROUP BY {}", self.counted_rows(&values), keys.join(", "))
    }

    /// What follows `FROM` in a query for these values.
    fn counted_rows(&self, values: &str) -> String {
        let Sources { table, ref range, across_shards, findings, spans_from, .. } = *self.sources;
        let join = match self.preferred {
            Side::Client => Join::Edges { from: spans_from, settled_until: range.end.into() },
            _ => Join::None,
        };
        let SpanPlan { spans, joined, stand_ins } = findings.plan(table, &seconds(range), join);
        let counts = Counting {
            links: Links(table),
            preferred: self.preferred,
            servers: "1".to_owned(),
            range: seconds(range),
            closed_until: range.end.into(),
            spans,
            joined,
            stand_ins,
            has_attribute: None,
            generations: Generations::Only(self.generation),
        };
        let condition = across_shards(&counts.condition("1", None));
        let filter = format!("{} AND {condition}", within(&counts.range));
        counts.rows(table, (values, [&filter, "1"]), across_shards)
    }

    fn is_key(&self, column: &Column) -> bool {
        self.levels.iter().any(|level| level.has_key(column) || level.has_address(column))
    }

    fn peer_tags(&self) -> Vec<&'static Column> {
        self.rollup.minutes.columns().iter().filter(|it| self.is_key(it) && is_peer_tag(it)).collect()
    }

    /// A key's value at the level `row_level`.
    fn key(&self, at: usize, column: &Column) -> String {
        match column.name.as_str() {
            "level" => return "row_level".to_owned(),
            "side" => return format!("k{at}"),
            _ => {}
        }
        let mut value = self.named(at, column);
        let levels = self.levels.iter().filter(|level| level.has_key(column));
        let levels: Vec<_> = levels.map(|level| format!("row_level = {}", *level as u8)).collect();
        let mut otherwise = empty(column).to_owned();
        if column.role == Role::Address {
            let kind = format!("auto_service_type{}", column.side);
            let kind = self.rollup.minutes.columns().iter().enumerate().find(|(_, it)| it.name == kind);
            otherwise = kind.map_or(otherwise, |(at, kind)| if_address(&self.named(at, kind), &value));
        }
        if levels.is_empty() {
            value = otherwise;
        } else if levels.len() < self.levels.len() {
            value = format!("if({}, {value}, {otherwise})", levels.join(" OR "));
        }
        value
    }

    /// A key of the inner query, or the peer's own value for it.
    fn named(&self, at: usize, column: &Column) -> String {
        match self.peer_tags().iter().position(|it| it.name == column.name).filter(|_| self.names_peers) {
            Some(tag) => format!(
                "if(unnamed{} AND notEmpty(named) AND named[{1}] != {UNKNOWN_TAG}, named[{1}], k{at})",
                column.side,
                tag + 1
            ),
            None => format!("k{at}"),
        }
    }
}

fn evidence(table: &'static Table, range: &Range<u32>) -> Evidence {
    let servers = format!("({})", SIDES.map(peers::is_unresolved).join(" OR "));
    Evidence {
        table,
        minutes_until: None,
        lower: range.start.into(),
        upper: Some(i64::from(range.end) - 1),
        servers: Some(servers),
        selects_only_names: false,
        unnamed: None,
    }
}

fn names(table: &Table) -> String {
    table.columns().iter().map(|column| column.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// The function that combines a column's values.
fn merge(name: &str) -> &'static str {
    match name {
        "first_time" => "min",
        _ if name == "last_time" || name.ends_with("_max") => "max",
        _ => "sum",
    }
}

/// A histogram's arrays as a map. Adding up the arrays themselves costs three times as much once ClickHouse
/// aggregates on disk. Keys cannot be floats, but the bits of positive ones have the same order.
fn histogram(latencies: &str, counts: &str) -> String {
    format!("mapFromArrays(arrayMap(x -> reinterpretAsUInt64(x), {latencies}), {counts})")
}

/// One of the two columns for the sum of a [`histogram`].
fn merged(column: &str, histogram: &str) -> String {
    match column {
        "rrt_delays" => format!("arrayMap(x -> reinterpretAsFloat64(x), mapKeys(sumMap({histogram})))"),
        _ => format!("mapValues(sumMap({histogram}))"),
    }
}

fn computed(name: &str) -> &'static str {
    let found = COMPUTED.iter().find(|(computed, ..)| *computed == name);
    found.map(|(.., expression)| expression.as_str()).expect("what only rollups store is a computed column")
}

/// The value of a key at a level that lacks it.
fn empty(column: &Column) -> &'static str {
    if column.role == Role::Address { "toIPv6('::')" } else { "0" }
}

/// The address where it is the service's name.
fn if_address(kind: &str, address: &str) -> String {
    format!("if({kind} = {}, {address}, toIPv6('::'))", Kind::Ip as u8)
}
