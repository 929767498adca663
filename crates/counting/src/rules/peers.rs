//! Names the peers that were stored as bare addresses, such as those in other regions.
//!
//! The peer's own agent reports the same link (client address, server address and port) in the same minute,
//! with the right tags. A query collects those tags in one constant, and every reference to a tag column
//! falls back to it. Because both addresses and the time must match, a reused address or the same range in
//! another network does not get a name that belongs to something else. Where they do match and the rows
//! disagree, the address stays:
//!
//! * A link for which rows name two client hosts or two server hosts is not used at all.
//! * A tag is used only if all of the peer's rows have the same value for it.
//!
//! A host whose agent has failed over has different IDs in two regions, for itself and for its tags. So hosts
//! are compared by key, and tags only among the rows with the same host ID.

use metaflow_schema::{
    Column, Table,
    enums::{Kind, ObservationPoint},
    rollup::Rollup,
    tables::sides::{ANY_CLIENT_KEY, BOUNDARY_SECONDS},
};

use super::link_key;
use crate::{
    sql::{Seconds, is_one_of, table_name, within},
    store::LinkQuery,
};

/// The suffixes of the client's and the server's columns.
pub const SIDES: [&str; 2] = ["_0", "_1"];
/// Tags whose ID only has a meaning together with their kind.
const TYPED_TAGS: [&str; 3] = ["auto_service", "auto_instance", "l3_device"];
/// A peer is named if its own rows in one minute have at most this many host IDs.
const HOST_IDS_MAX: u8 = 2;
/// A row's minute.
const MINUTE: &str = "intDiv(toUnixTimestamp(time), 60)";
/// What [`named_links`] has for a tag without a value. Tags have at most 32 bits.
pub(crate) const UNKNOWN_TAG: u64 = 1 << 32;
/// Copying the arrays was faster with 20,000 links and slower with 60,000. With 200,000, it took 10 GB.
const COPIED_LINKS_MAX: i64 = 10_000;

/// What a statement looks up about unresolved peers.
#[derive(Debug)]
pub struct Peers {
    /// Expressions for the arrays of links and values; see [`Self::define`].
    pub arrays: Vec<String>,
    pub columns: Vec<&'static Column>,
    /// Whether a link has one entry per hour instead of one per minute, which bounds memory in long ranges.
    /// A bitmap then has the minutes in which the peer reported the link.
    pub is_hourly: bool,
}

/// The rows that peers' tags are taken from.
#[derive(Debug)]
pub struct Evidence {
    pub table: &'static Table,
    /// If set, the per-minute table is read instead of the per-second one before this second.
    pub minutes_until: Option<i64>,
    /// The query's inclusive time range.
    pub lower: i64,
    pub upper: Option<i64>,
    /// A condition that at least one row of each relevant server satisfies. `None` leaves that to `unnamed`.
    pub servers: Option<String>,
    /// Whether that condition requires one of some entries of the dictionary.
    pub selects_only_names: bool,
    pub unnamed: Option<Unnamed>,
}

/// The rows that are to be named, if they are not the evidence itself. Each table's rows are labeled when
/// they arrive, so a peer may be unresolved in only one of them.
#[derive(Debug)]
pub struct Unnamed {
    pub table: &'static Table,
    /// Selects the unresolved rows.
    pub condition: String,
    /// Whether an index finds them, so that it pays to look up their servers first.
    pub is_selective: bool,
}

/// Whether a column's value can come from the peer's own rows. `tag_source` keeps what the labeler knew.
pub fn is_peer_tag(column: &Column) -> bool {
    !column.side.is_empty() && !matches!(column.name.strip_suffix(column.side), Some("ip" | "tag_source"))
}

/// A side's column, and its least value where it was stored as an address or as the internet.
pub fn unresolved_kinds(side: &str) -> (&'static str, u8) {
    (if side == SIDES[0] { "auto_service_type_0" } else { "auto_service_type_1" }, Kind::Internet as u8)
}

/// The condition that a side has one of the [`unresolved_kinds`].
pub(crate) fn is_unresolved(side: &str) -> String {
    let (column, least) = unresolved_kinds(side);
    format!("({column} >= {least})")
}

impl Peers {
    /// A query for one tuple. Each value that is looked up has two arrays in it: links, and their values.
    /// `aliases` is the constant from [`host_aliases`].
    fn subquery(&self, evidence: &Evidence, aliases: Option<&str>) -> String {
        let mut values: Vec<_> = self.columns.iter().map(|column| agreed_tag(column)).collect();
        if self.is_hourly {
            values.extend(SIDES.map(|side| {
                let bits = format!("groupBitOrIf(bitShiftLeft(toUInt64(1), minute % 60), {})", is_own(side));
                (side, bits, "1".to_owned())
            }));
        }
        let (mut arrays, mut aggregates) = (vec![], vec![]);
        for (at, (side, value, is_agreed)) in values.into_iter().enumerate() {
            arrays.push(format!("groupArrayIf(link, k{at}), groupArrayIf(a{at}, k{at})"));
            let can_be_named = evidence.can_be_named(side);
            aggregates.push(format!("{value} AS a{at}, {can_be_named} AND {is_agreed} AS k{at}"));
        }
        let link = period_link("minute", self.is_hourly);
        let links = evidence.links(&link, &aggregates.join(", "), "", aliases);
        format!("SELECT ({}) FROM ({links})", arrays.join(", "))
    }

    /// Defines the subquery as a constant. On several shards, so is each of its arrays if they may have many
    /// `entries`. ClickHouse then analyzes the subquery again for each array, which takes seconds in all, but
    /// does not copy the arrays into every expression that it sends to the shards.
    pub fn define(
        &mut self,
        evidence: &Evidence,
        is_distributed: bool,
        entries: i64,
        define: impl Fn(String) -> String,
    ) {
        let has_many = is_distributed && entries > COPIED_LINKS_MAX;
        let aliases = is_distributed.then(|| define(host_aliases()));
        let tuple = define(self.subquery(evidence, aliases.as_deref()));
        let values = self.columns.len() + if self.is_hourly { SIDES.len() } else { 0 };
        let array = |at| {
            if has_many { define(format!("SELECT {tuple}.{at}")) } else { format!("{tuple}.{at}") }
        };
        self.arrays = (1..=2 * values).map(array).collect();
    }

    /// The expression that replaces a column, if it is one of [`Self::columns`].
    pub fn column(&self, name: &str) -> Option<String> {
        let at = self.columns.iter().position(|column| column.name == name)?;
        let (side, arrays, link) = (self.columns[at].side, &self.arrays, period_link(MINUTE, self.is_hourly));
        let look_up = |at: usize, default: &str| {
            format!("transform({link}, {}, {}, {default})", arrays[2 * at], arrays[2 * at + 1])
        };
        // A host between two others cannot tell which network their addresses belong to.
        let mut applies =
            format!("{} AND observation_point != {}", is_unresolved(side), ObservationPoint::Rest as u8);
        if self.is_hourly {
            let minutes = look_up(self.columns.len() + usize::from(side == SIDES[1]), "toUInt64(0)");
            applies = format!("{applies} AND bitTest({minutes}, {MINUTE} % 60)");
        }
        // Without any peers to name, ClickHouse reduces this to the column.
        let named = look_up(at, name);
        Some(format!("if(empty({}), {name}, if({applies}, {named}, {name}))", arrays[2 * at]))
    }
}

/// A query for each `link` with a peer to name, and an array `named` with the values of these tags.
pub(crate) fn named_links(evidence: &Evidence, columns: &[&Column], is_distributed: bool) -> String {
    let value = |column: &&Column| {
        let (side, value, is_agreed) = agreed_tag(column);
        format!("if({} AND {is_agreed}, {value}, {UNKNOWN_TAG})", evidence.can_be_named(side))
    };
    let named = format!("[{}] AS named", columns.iter().map(value).collect::<Vec<_>>().join(", "));
    let aliases = is_distributed.then(|| format!("({})", host_aliases()));
    // An index finds whole servers. Their links without a peer to name need not leave their shard.
    let narrowing = is_distributed.then(|| {
        let (key, rows) = (link_key("server_key", "client_key"), evidence.has_link());
        let has_unresolved = SIDES.map(is_unresolved).join(" OR ");
        format!(" AND {key} IN (SELECT {key} FROM {} WHERE {rows} AND ({has_unresolved}))", evidence.source())
    });
    let links = evidence.links(&link("minute"), &named, &narrowing.unwrap_or_default(), aliases.as_deref());
    format!("{links} AND arrayMin(named) != {UNKNOWN_TAG}")
}

/// A query for the numbers of links in a range whose client and whose server may get a name. Each table's
/// rows are labeled when they arrive, so a peer may be unresolved in only one of them.
pub(crate) fn count_nameable<'a>(tables: &'a [&'static Table], range: &'a Seconds) -> LinkQuery<'a, u64> {
    let rows = move |table: &Table, condition: &str| {
        let margin = i64::from(if table.interval == Some(60) { 60 } else { BOUNDARY_SECONDS });
        format!(
            "FROM {} WHERE {} AND client_key > {ANY_CLIENT_KEY} AND ({condition})",
            table_name(table),
            within(&(range.start - margin..range.end + margin)),
        )
    };
    let (link, has_unresolved) =
        (link_key("server_key", "client_key"), SIDES.map(is_unresolved).join(" OR "));
    let unresolved =
        tables.iter().map(|table| format!("SELECT DISTINCT {link} AS link {}", rows(table, &has_unresolved)));
    let regional = format!("SELECT DISTINCT link FROM ({})", Vec::from_iter(unresolved).join(" UNION ALL "));
    let merged = move |links: Option<Vec<u64>>| {
        let bits = |[client, server]: [String; 2]| format!("groupBitOr(({client}) + 2 * ({server}))");
        let is_wanted = links.map_or_else(|| "1".to_owned(), |links| is_one_of(&link, &links));
        let links_of = |table: &&'static Table| {
            format!(
                "SELECT {link} AS link, {} AS unnamed, {} AS own {} GROUP BY link",
                bits(SIDES.map(is_unresolved)),
                bits(SIDES.map(is_own)),
                // Names come from the metrics.
                rows(table, if table.interval.is_some() { &is_wanted } else { &has_unresolved }),
            )
        };
        format!(
            "SELECT toUInt32(countIf(bitTest(sides, 0))), toUInt32(countIf(bitTest(sides, 1))) FROM \
             (SELECT bitAnd(groupBitOr(unnamed), groupBitOr(own)) AS sides FROM ({}) GROUP BY link)",
            Vec::from_iter(tables.iter().map(links_of)).join(" UNION ALL "),
        )
    };
    LinkQuery { regional, merged: Box::new(merged) }
}

/// The `link` of [`named_links`] that a row belongs to.
pub(crate) fn row_link() -> String {
    link(MINUTE)
}

/// The key of a row's link and its minute or hour.
fn period_link(minute: &str, is_hourly: bool) -> String {
    if is_hourly { link(&format!("intDiv({minute}, 60)")) } else { link(minute) }
}

fn link(time: &str) -> String {
    format!("cityHash64(server_key, client_key, {time})")
}

impl Evidence {
    /// The condition that a link has both rows in which a side is unresolved and rows from that side's host.
    fn can_be_named(&self, side: &str) -> String {
        let is_unnamed =
            if self.unnamed.is_some() { format!("(unnamed{side})") } else { is_unresolved(side) };
        format!("max{is_unnamed} AND max({})", is_own(side))
    }

    /// The condition that a row is in the range and has a link.
    fn has_link(&self) -> String {
        // Spans have no keys, and their 0 among the servers would match most blocks.
        format!("{} AND client_key > {ANY_CLIENT_KEY}", self.range())
    }

    /// A query for aggregates of each unambiguous `link`. It ends with a `HAVING` clause. `narrowing` is a
    /// condition on the rows that starts with `AND`, or empty.
    fn links(&self, link: &str, aggregates: &str, narrowing: &str, aliases: Option<&str>) -> String {
        let [one_client, one_server] = SIDES.map(|side| {
            let id = format!("host_id{side}");
            let host = aliases.map_or_else(|| id.clone(), |it| format!("transform({id}, {it}.1, {it}.2)"));
            format!("minIf({host}, {id} != 0) = maxIf({host}, {id} != 0)")
        });
        let rows = self.rows(narrowing);
        format!(
            "SELECT {link} AS link, {aggregates} {rows} GROUP BY link HAVING {one_client} AND {one_server}"
        )
    }

    /// The clauses that select the rows of the relevant servers, each with its `minute`.
    fn rows(&self, narrowing: &str) -> String {
        // Two hosts may stamp one request on different sides of a minute boundary.
        let minutes = ["-", "+"].map(|sign| {
            format!("toUInt32(intDiv(toUnixTimestamp(time) + start_second {sign} {BOUNDARY_SECONDS}, 60))")
        });
        let by_minute = format!("ARRAY JOIN arrayDistinct([{}]) AS minute", minutes.join(", "));
        let links = self.has_link();
        let (table, mut filter) = (self.source(), format!("{links}{narrowing}"));
        if let Some(servers) = &self.servers {
            let keys_of = |table: &str| format!("SELECT server_key FROM {table} WHERE {links} AND {servers}");
            let mut keys = keys_of(&table);
            // A row that passes the filter as an address may fail it under its name.
            if let Some(unnamed) = self.unnamed.as_ref().filter(|_| !self.selects_only_names) {
                let is_unnamed = is_unresolved(SIDES[1]);
                keys += &format!(" UNION ALL {} AND {is_unnamed}", keys_of(&table_name(unnamed.table)));
            }
            filter += &format!(" AND server_key IN ({keys})");
        }
        let Some(Unnamed { table: other, condition, is_selective }) = &self.unnamed else {
            return format!("FROM {table} {by_minute} WHERE {filter}");
        };
        let rows = format!("FROM {} WHERE {links} AND {condition}", table_name(other));
        if *is_selective {
            filter += &format!(" AND server_key IN (SELECT server_key {rows})");
        }
        // One set, in which a link's key stands for its client, and the next number for its server.
        let link = link_key("server_key", "client_key");
        let unnamed = format!(
            "SELECT arrayJoin(arrayFilter((key, is_unnamed) -> is_unnamed, [{link}, {link} + 1], [{}])) \
             {rows}",
            SIDES.map(is_unresolved).join(", "),
        );
        format!(
            "FROM (SELECT *, {link} IN ({unnamed}) AS unnamed_0, {link} + 1 IN ({unnamed}) AS unnamed_1 \
             FROM {table} WHERE {filter} AND (unnamed_0 OR unnamed_1)) {by_minute}"
        )
    }

    fn source(&self) -> String {
        let Some((until, rollup)) = self.minutes_until.zip(Rollup::of(self.table)) else {
            return table_name(self.table);
        };
        // Only the optimizer would push the range down.
        let [minutes, seconds] =
            [(rollup.raw_minutes, "<"), (rollup.raw_seconds, ">=")].map(|(table, operator)| {
                format!(
                    "SELECT * FROM {} WHERE time {operator} toDateTime({until}, 'UTC') AND {}",
                    table_name(table),
                    self.range(),
                )
            });
        format!("({minutes} UNION ALL {seconds})")
    }

    /// The condition for the query's minutes and the rows next to them.
    fn range(&self) -> String {
        let has_minutes = self.minutes_until.is_some() || self.table.interval == Some(60);
        let margin = i64::from(if has_minutes { 60 } else { BOUNDARY_SECONDS });
        let time = |second: i64| format!("toDateTime({}, 'UTC')", second.clamp(0, u32::MAX.into()));
        let to = self.upper.map(|upper| format!(" AND time < {}", time((upper / 60 + 1) * 60 + margin)));
        format!("time >= {}{}", time(self.lower / 60 * 60 - margin), to.unwrap_or_default())
    }
}

/// A column's side, its value in that side's own rows, and the condition that they agree on it.
fn agreed_tag(Column { name, side, .. }: &Column) -> (&'static str, String, String) {
    let identity = match TYPED_TAGS.iter().find(|tag| name.starts_with(**tag)) {
        Some(tag) => format!("{tag}_type{side} * {} + {tag}_id{side}", 1_u64 << 32),
        None => name.clone(),
    };
    let own = is_own(side);
    let [pairs, hosts] = [format!("host_id{side}, {identity}"), format!("host_id{side}")]
        .map(|values| format!("uniqUpToIf({HOST_IDS_MAX})({values}, {own})"));
    (side, format!("anyIf({name}, {own})"), format!("{pairs} <= least({hosts}, {HOST_IDS_MAX})"))
}

/// A query for a tuple of two arrays: the IDs of hosts that have several, and the smallest ID of each.
fn host_aliases() -> String {
    format!(
        "SELECT (groupArray(id), groupArray(arrayMin(ids))) FROM (SELECT groupUniqArray(id) AS ids FROM \
         flow_tag.dictionary WHERE kind = {} GROUP BY cityHash64(name) HAVING length(ids) > 1) ARRAY JOIN \
         ids AS id",
        Kind::Host as u8
    )
}

/// The condition that a row was observed on the host of this side.
fn is_own(side: &str) -> String {
    use ObservationPoint::{Client, ClientProcess, Local, Server, ServerProcess};
    let [packets, process] = if side == SIDES[0] { [Client, ClientProcess] } else { [Server, ServerProcess] };
    format!("observation_point IN ({}, {}, {})", packets as u8, process as u8, Local as u8)
}
