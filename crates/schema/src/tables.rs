//! Declarations of all tables.
//!
//! To add a table, declare it here and its columns in a file under `tables/`. Nodes will then accept, label
//! and store its rows, and queries can use it.

mod application;
mod dictionary;
mod host;
mod indexes;
mod network;
pub mod process;
pub mod rollup;
pub mod sides;
pub mod spans;
pub mod summaries;
pub mod telemetry;
#[cfg(test)]
mod tests;

use std::sync::{PoisonError, RwLock};

use crate::{
    column::{BatchField, Column, Declared, Field, Role, SIDES},
    metrics::{self, Metric},
    tags::{self, RowSide},
};
use indexes::{
    ATTRIBUTE_INDEX, FLOW_INDEX, PEER_INDEX, RELAY_INDEX, SERVER_INDEX, SPAN_INDEX, TIME_INDEX,
    TRACE_INDEXES, TRACE_PROJECTIONS, id_index,
};
pub use indexes::{Index, Projection, SERVER_AND_PERIOD, SERVICE_ADDRESS, STREAM_LABELS};
pub use spans::{SPAN_METRICS_1M, SPAN_METRICS_1S, SPANS};
pub use telemetry::{EXEMPLARS, LOGS, SAMPLES, SERIES};

/// The time span of a partition. Retention is enforced by dropping whole partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Partition {
    Hour,
    Day,
    /// Seven days, counted from 1970.
    Week,
    None,
}

impl Partition {
    /// The partition that contains a Unix second.
    pub const fn of(self, second: u32) -> u32 {
        match self.seconds() {
            Some(length) => second / length,
            None => 0,
        }
    }

    pub const fn seconds(self) -> Option<u32> {
        match self {
            Self::Hour => Some(3_600),
            Self::Day => Some(86_400),
            Self::Week => Some(7 * 86_400),
            Self::None => None,
        }
    }

    /// The start of a row's partition. Its Unix second is ClickHouse's partition ID.
    pub const fn key(self) -> Option<&'static str> {
        match self {
            Self::Hour => Some("toStartOfHour(time)"),
            Self::Day => Some("toStartOfDay(time)"),
            Self::Week => Some("toStartOfInterval(time, INTERVAL 7 DAY)"),
            Self::None => None,
        }
    }
}

/// A ClickHouse table engine. In a cluster, its replicated variant is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Engine {
    MergeTree,
    /// Merges keep only the last row inserted for each sort key.
    ReplacingMergeTree,
    /// Merges keep only the row with the highest value in the column `version` for each sort key.
    VersionedReplacingMergeTree,
}

/// A table declaration.
#[derive(Debug, Clone, Copy)]
pub struct Table {
    pub database: &'static str,
    pub name: &'static str,
    /// The logical table name used in queries: `application` for `application.1s`.
    pub family: &'static str,
    /// Name and description of a second logical table that exposes the same rows with only the server tags,
    /// which then need no suffix.
    pub server_only_view: Option<(&'static str, &'static str)>,
    /// Aggregation interval in seconds, or `None` for log tables.
    pub interval: Option<u32>,
    pub doc: &'static str,
    /// The table's number in batches, never reused. 0 if agents send no rows for it.
    pub number: u32,
    pub engine: Engine,
    pub partition: Partition,
    /// The default retention; see [`crate::retention`].
    pub ttl_days: Option<u32>,
    /// Sort key. Most queries filter by service, and sorting by instance (`server_key`, `client_key`) makes
    /// all tags compress well. Tables whose latest minutes are read for the whole fleet, by the rollup job
    /// and by every page, start with a short period: a merged part would otherwise be read whole.
    pub order_by: &'static [&'static str],
    /// Column lists, which tables can share, each with an offset added to its field numbers.
    pub parts: &'static [(&'static [Declared], Field)],
    /// The tagged sides of a row, each with its column suffix.
    pub sides: &'static [(RowSide, &'static str)],
    pub indexes: &'static [Index],
    pub projections: &'static [Projection],
    pub metrics: &'static [Metric],
}

impl Table {
    /// All columns, including tags, in storage order.
    pub fn columns(&self) -> &'static [Column] {
        /// Has one entry per declared table, by database and name.
        static CACHE: RwLock<Vec<([&str; 2], &[Column])>> = RwLock::new(Vec::new());
        let key = [self.name, self.database];
        let find = |cache: &[([&str; 2], &'static [Column])]| {
            cache.iter().find(|(known, _)| *known == key).map(|(_, columns)| *columns)
        };
        if let Some(columns) = find(&CACHE.read().unwrap_or_else(PoisonError::into_inner)) {
            return columns;
        }
        let mut cache = CACHE.write().unwrap_or_else(PoisonError::into_inner);
        find(&cache).unwrap_or_else(|| {
            let columns = &*self.all_columns().leak();
            cache.push((key, columns));
            columns
        })
    }

    /// The number of slots; see [`Self::batch_field`].
    pub const fn slots(&self) -> usize {
        let (mut slots, mut part, mut side) = (0, 0, 0);
        while part < self.parts.len() {
            slots += self.parts[part].0.len();
            part += 1;
        }
        while side < self.sides.len() {
            slots += sides::of(self.sides[side].0).len();
            side += 1;
        }
        slots
    }

    /// The field in a slot, or `None` if that column is not sent in batches. Slots number the declared
    /// columns, and then the client and server properties (`client_ip`, `server_pid`, `pid`, ...).
    pub const fn batch_field(&self, mut slot: usize) -> Option<BatchField> {
        let (mut part, mut side) = (0, 0);
        while part < self.parts.len() {
            let (columns, first) = self.parts[part];
            if slot < columns.len() {
                let column = &columns[slot];
                let Some(field) = column.field else { return None };
                return Some(BatchField {
                    name: column.name,
                    field: first + field,
                    encoding: column.encoding(),
                });
            }
            slot -= columns.len();
            part += 1;
        }
        while side < self.sides.len() {
            let fields = sides::of(self.sides[side].0);
            if slot < fields.len() {
                return Some(fields[slot]);
            }
            slot -= fields.len();
            side += 1;
        }
        None
    }

    /// Finds a field and its slot by name.
    pub const fn find_batch_field(&self, name: &str) -> Option<(usize, BatchField)> {
        let (mut slot, slots) = (0, self.slots());
        while slot < slots {
            if let Some(found) = self.batch_field(slot)
                && is_same(found.name, name)
            {
                return Some((slot, found));
            }
            slot += 1;
        }
        None
    }

    /// All fields that a batch for this table may contain.
    pub fn batch_fields(&self) -> impl Iterator<Item = BatchField> {
        (0..self.slots()).filter_map(|slot| self.batch_field(slot))
    }

    /// The number of the batch field with this name.
    pub fn field(&self, name: &str) -> Option<Field> {
        self.find_batch_field(name).map(|(_, found)| found.field)
    }

    /// Maps column names to fields, for building batches manually.
    ///
    /// # Panics
    ///
    /// If the table has no such column, or the column is not sent in batches.
    pub fn cells<const COLUMNS: usize>(
        &self,
        columns: [(&str, Vec<u64>); COLUMNS],
    ) -> Vec<(Field, Vec<u64>)> {
        let field = |name| {
            self.field(name).unwrap_or_else(|| panic!("batches of {} have no field {name}", self.name))
        };
        columns.into_iter().map(|(name, cells)| (field(name), cells)).collect()
    }

    fn all_columns(&self) -> Vec<Column> {
        let own = self
            .parts
            .iter()
            .flat_map(|(part, first)| part.iter().map(|declared| Column::new(declared, "", *first)));
        let all = own.chain(self.sides.iter().flat_map(|(_, side)| tags::columns(side)));
        if self.is_rollup() { all.filter_map(crate::rollup::stored).collect() } else { all.collect() }
    }

    /// Whether the table holds the metrics that the rollup job has added up.
    pub fn is_rollup(&self) -> bool {
        self.database == rollup::DATABASE && self.interval.is_some()
    }

    /// Whether rows carry their batch's idempotency key. If not, the table itself replaces repeated rows.
    pub fn has_ledger(&self) -> bool {
        self.number != 0 && self.columns().iter().any(|column| column.role == Role::Ledger)
    }

    /// Whether it may have pushed rows, which carry a [`telemetry::PUSH_KEY`].
    pub fn has_push_key(&self) -> bool {
        self.columns().iter().any(|column| column.name == telemetry::PUSH_KEY)
    }

    /// Finds a table by its number in batches.
    pub fn from_number(number: u32) -> Option<&'static Self> {
        TABLES.into_iter().find(|table| table.number == number && number != 0)
    }
}

/// String equality for constant evaluation.
const fn is_same(left: &str, right: &str) -> bool {
    let (left, right) = (left.as_bytes(), right.as_bytes());
    let mut at = 0;
    while at < left.len() && at < right.len() && left[at] == right[at] {
        at += 1;
    }
    at == left.len() && at == right.len()
}

const CLIENT_AND_SERVER: &[(RowSide, &str)] = &[(RowSide::Client, "_0"), (RowSide::Server, "_1")];
const LINK: (&[Declared], Field) = (sides::LINK, SIDES);
const TUNNEL: (&[Declared], Field) = (sides::TUNNEL, SIDES);
const TUNNEL_ENDPOINTS: (&[Declared], Field) = (sides::TUNNEL_ENDPOINTS, SIDES);
const PROCESS: &[(RowSide, &str)] = &[(RowSide::Process, "")];

const fn map_order(period: &'static str) -> [&'static str; 10] {
    [
        period,
        "auto_service_type_1",
        "auto_service_id_1",
        "auto_service_type_0",
        "auto_service_id_0",
        "l7_protocol",
        "server_key",
        "client_key",
        "observation_point",
        "time",
    ]
}
/// A row's minute, in sort keys and projections.
pub const MINUTE: &str = "toStartOfMinute(time)";
const MAP_ORDER_1M: &[&str] = &map_order("toStartOfFifteenMinutes(time)");
const FLOW_ORDER: &[&str] =
    &["auto_service_type_1", "auto_service_id_1", "l7_protocol", MINUTE, "server_key", "client_key", "time"];
/// Failures are rare and often searched for. Among the other requests, nearly every block would have one.
const REQUEST_ORDER: &[&str] = &[
    "toStartOfFiveMinutes(time)",
    "response_status",
    "auto_service_type_1",
    "auto_service_id_1",
    "l7_protocol",
    "server_key",
    "client_key",
    "time",
];
const EVENT_ORDER: &[&str] = &["auto_service_type", "auto_service_id", "time"];

/// The flow log.
pub static L4_FLOW_LOG: Table = Table {
    database: "flow_log",
    name: "l4_flow_log",
    family: "l4_flow_log",
    server_only_view: None,
    interval: None,
    doc: "Flows: one row per flow per minute, and one when it closes.",
    number: 1,
    engine: Engine::MergeTree,
    partition: Partition::Hour,
    ttl_days: Some(3),
    order_by: FLOW_ORDER,
    parts: &[
        (network::FLOW, 0),
        (network::TRAFFIC, 17),
        (network::PERFORMANCE, 27 << 8),
        LINK,
        TUNNEL,
        TUNNEL_ENDPOINTS,
    ],
    sides: CLIENT_AND_SERVER,
    indexes: &[TIME_INDEX, RELAY_INDEX, FLOW_INDEX],
    projections: &[],
    metrics: metrics::L4_FLOW_LOG,
};

/// The request log.
pub static L7_FLOW_LOG: Table = Table {
    database: "flow_log",
    name: "l7_flow_log",
    family: "l7_flow_log",
    server_only_view: None,
    interval: None,
    doc: "Request log: one row per observation of a request and its response.",
    number: 2,
    engine: Engine::MergeTree,
    partition: Partition::Hour,
    ttl_days: Some(3),
    order_by: REQUEST_ORDER,
    parts: &[(application::REQUEST, 0), LINK, TUNNEL, TUNNEL_ENDPOINTS, (telemetry::PUSH, 0)],
    sides: CLIENT_AND_SERVER,
    indexes: TRACE_INDEXES,
    projections: TRACE_PROJECTIONS,
    metrics: metrics::L7_FLOW_LOG,
};

/// Profiles.
pub static IN_PROCESS: Table = Table {
    database: "profile",
    name: "in_process",
    family: "in_process",
    server_only_view: None,
    interval: None,
    doc: "Profiles: time that a process spent in each call stack, reported every few seconds.",
    number: 11,
    engine: Engine::MergeTree,
    partition: Partition::Day,
    ttl_days: Some(3),
    order_by: &["app_service_id", "profile_event_type", "time"],
    parts: &[(process::STACK, 0)],
    sides: PROCESS,
    indexes: &[TIME_INDEX],
    projections: &[],
    metrics: metrics::IN_PROCESS,
};

/// Slow file I/O.
pub static FILE_EVENT: Table = Table {
    database: "event",
    name: "file_event",
    family: "file_event",
    server_only_view: None,
    interval: None,
    doc: "File events: one row per slow read, write or sync.",
    number: 12,
    engine: Engine::MergeTree,
    partition: Partition::Day,
    ttl_days: Some(7),
    order_by: EVENT_ORDER,
    parts: &[(process::FILE, 0)],
    sides: PROCESS,
    indexes: &[TIME_INDEX],
    projections: &[],
    metrics: metrics::FILE_EVENT,
};

/// Process lifecycle events.
pub static PROCESS_EVENT: Table = Table {
    database: "event",
    name: "process_event",
    family: "process_event",
    server_only_view: None,
    interval: None,
    doc: "Process events: one row per start, exec, fatal signal, out-of-memory event and exit.",
    number: 13,
    engine: Engine::MergeTree,
    partition: Partition::Day,
    ttl_days: Some(7),
    order_by: EVENT_ORDER,
    parts: &[(process::LIFECYCLE, 0)],
    sides: PROCESS,
    indexes: &[TIME_INDEX],
    projections: &[],
    metrics: metrics::PROCESS_EVENT,
};

/// Disks and network interfaces.
pub static DEVICE: Table = Table {
    database: "host",
    name: "device",
    family: "device",
    server_only_view: None,
    interval: None,
    doc: "Disk and network interface activity, reported every ten seconds.",
    number: 14,
    engine: Engine::MergeTree,
    partition: Partition::Day,
    ttl_days: Some(7),
    order_by: &["host_id", "device", "time"],
    parts: &[(host::DEVICE, 0)],
    sides: PROCESS,
    indexes: &[TIME_INDEX],
    projections: &[],
    metrics: metrics::DEVICE,
};

/// Maps tag IDs to their values.
pub static DICTIONARY: Table = Table {
    database: "flow_tag",
    name: "dictionary",
    family: "dictionary",
    server_only_view: None,
    interval: None,
    doc: "Tag values: one row per ID.",
    number: 0,
    engine: Engine::ReplacingMergeTree,
    partition: Partition::None,
    ttl_days: None,
    order_by: &["kind", "id"],
    parts: &[(dictionary::NAME, 0)],
    sides: &[],
    // IDs are allocated in ascending order, so those that are still in use share few blocks.
    indexes: &[Index { name: "by_term", column: "(kind, term)", kind: "minmax" }],
    projections: &[Projection { name: "by_name", columns: &["kind", "name", "id"], order_by: "kind, name" }],
    metrics: &[],
};

/// Per-second metrics, retained for a day. The per-minute tables inherit the fields that they do not
/// override.
const NETWORK_MAP: Table = Table {
    database: "flow_metrics",
    name: "network_map.1s",
    family: "network_map",
    server_only_view: Some(("network", "Network metrics by service")),
    interval: Some(1),
    doc: "Network metrics by client and service, per second.",
    number: 5,
    engine: Engine::MergeTree,
    partition: Partition::Hour,
    ttl_days: Some(1),
    order_by: &map_order(MINUTE),
    parts: &[(network::INTERVAL, 0), (network::TRAFFIC, 3), (network::PERFORMANCE, 12 << 8), LINK, TUNNEL],
    sides: CLIENT_AND_SERVER,
    indexes: &[TIME_INDEX, RELAY_INDEX, SERVER_INDEX],
    projections: &[],
    metrics: metrics::NETWORK,
};
const APPLICATION_MAP: Table = Table {
    name: "application_map.1s",
    family: "application_map",
    server_only_view: Some(("application", "Request metrics by service")),
    doc: "Request metrics by client and service, per second.",
    number: 9,
    parts: &[(application::INTERVAL, 0), LINK, TUNNEL, (telemetry::PUSH, 0)],
    indexes: &[TIME_INDEX, RELAY_INDEX, PEER_INDEX, SPAN_INDEX],
    metrics: metrics::APPLICATION,
    ..NETWORK_MAP
};

/// The per-minute variant of a metric table.
const fn per_minute(table: Table, number: u32, name: &'static str, doc: &'static str) -> Table {
    let (interval, ttl_days) = (Some(60), Some(3));
    Table {
        name,
        doc,
        number,
        interval,
        partition: Partition::Day,
        ttl_days,
        order_by: MAP_ORDER_1M,
        ..table
    }
}

/// Network metrics for each client and service pair.
pub static NETWORK_MAP_1S: Table = NETWORK_MAP;
pub static NETWORK_MAP_1M: Table =
    per_minute(NETWORK_MAP, 6, "network_map.1m", "Network metrics by client and service, per minute.");
/// Request metrics for each client and service pair.
pub static APPLICATION_MAP_1S: Table = APPLICATION_MAP;
pub static APPLICATION_MAP_1M: Table = per_minute(
    APPLICATION_MAP,
    10,
    "application_map.1m",
    "Request metrics by client and service, per minute.",
);

/// All tables. A backup copies them in this order, so a table that publishes rows precedes them.
pub static TABLES: [&Table; 30] = [
    &L4_FLOW_LOG,
    &L7_FLOW_LOG,
    &NETWORK_MAP_1S,
    &NETWORK_MAP_1M,
    &APPLICATION_MAP_1S,
    &APPLICATION_MAP_1M,
    &IN_PROCESS,
    &FILE_EVENT,
    &PROCESS_EVENT,
    &DEVICE,
    &SERIES,
    &SAMPLES,
    &EXEMPLARS,
    &LOGS,
    &SPANS,
    &SPAN_METRICS_1S,
    &SPAN_METRICS_1M,
    &DICTIONARY,
    &rollup::PROGRESS,
    &rollup::MANIFEST,
    &rollup::DEPARTURES,
    &rollup::NETWORK_1M,
    &rollup::NETWORK_1H,
    &rollup::NETWORK_1D,
    &rollup::APPLICATION_1M,
    &rollup::APPLICATION_1H,
    &rollup::APPLICATION_1D,
    &summaries::DAYS,
    &summaries::SUMMARIES,
    &rollup::OPEN_MINUTES,
];
