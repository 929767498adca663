//! The declarations of all tables.
//!
//! To add a table, declare it here and its columns in a file of the folder `tables`. Nodes then accept, label
//! and store its rows, and queries can use it.

mod application;
mod dictionary;
pub mod ends;
mod host;
mod network;
mod process;

use std::sync::LazyLock;

use crate::{
    column::{Column, Declared, Field},
    metrics::{self, Metric},
    tags::{self, End},
};

/// Time span of one partition. Old rows are deleted by dropping whole partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Partition {
    Hour,
    Day,
    None,
}

impl Partition {
    /// The partition that a second belongs to.
    pub const fn of(self, second: u32) -> u32 {
        match self {
            Self::Hour => second / 3_600,
            Self::Day => second / 86_400,
            Self::None => 0,
        }
    }
}

/// A skip index of ClickHouse: it tells which blocks of rows need not be read, because nothing in them can
/// match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Index {
    pub name: &'static str,
    pub column: &'static str,
    /// ClickHouse's type of the index.
    pub kind: &'static str,
}

/// A projection of ClickHouse: a second copy of some columns in another order. Queries that need no other
/// columns read it instead of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Projection {
    pub name: &'static str,
    pub columns: &'static [&'static str],
    pub order_by: &'static str,
}

/// Traces are looked up by their id and by time. The sort key helps with neither, because it begins with the
/// service.
const TRACE_INDEXES: &[Index] = &[
    Index { name: "by_time", column: "time", kind: "minmax" },
    Index { name: "by_trace_id", column: "trace_id", kind: "bloom_filter(0.01)" },
];

/// The columns by which the rows of a trace are found, sorted by time. A skip index does not help here:
/// hundreds of numbers are looked up at once, and every block has some of them. Among 6 million rows of an
/// hour a look-up took 450 ms of CPU time without this projection and 20 ms with it. It costs a quarter of
/// the CPU time of inserts and half as much disk again.
const TRACE_PROJECTIONS: &[Projection] = &[Projection {
    name: "trace_keys",
    columns: &[
        "start_time",
        "time",
        "agent_id",
        "observation_point",
        "req_tcp_seq",
        "resp_tcp_seq",
        "syscall_trace_id_request",
        "syscall_trace_id_response",
        "trace_id",
        "x_request_id_0",
        "x_request_id_1",
        "auto_service_type_1",
        "auto_service_id_1",
        "l7_protocol",
    ],
    order_by: "time",
}];

/// Queries about processes and events usually cover a few minutes.
const TIME_INDEX: &[Index] = &[Index { name: "by_time", column: "time", kind: "minmax" }];

/// A table's declaration.
#[derive(Debug, Clone, Copy)]
pub struct Table {
    pub database: &'static str,
    pub name: &'static str,
    /// Name in queries, without the interval: `application` for `application.1s`.
    pub family: &'static str,
    /// The same rows with the tags of the server alone, which then need no suffix: name of that family, and
    /// what it has.
    pub family_of_servers: Option<(&'static str, &'static str)>,
    /// Seconds that a row sums up; none for logs.
    pub interval: Option<u32>,
    pub doc: &'static str,
    /// Number of the table in batches. It is never given to another table. 0 when agents send no rows of it.
    pub number: u32,
    /// Field of the batch's `Columns` that contains the rows.
    pub message: Field,
    pub partition: Partition,
    pub ttl_days: Option<u32>,
    /// Sort key. It begins with the service, so that equal ids are together and compress well, and ends with
    /// time.
    pub order_by: &'static [&'static str],
    /// Lists of columns, which tables can share, each with a number that is added to its fields.
    pub parts: &'static [(&'static [Declared], Field)],
    /// Who has tags in a row, with the suffix of the columns.
    pub ends: &'static [(End, &'static str)],
    pub indexes: &'static [Index],
    pub projections: &'static [Projection],
    pub metrics: &'static [Metric],
}

impl Table {
    /// All columns, including tags, in the order of the store.
    pub fn columns(&self) -> &'static [Column] {
        static COLUMNS: LazyLock<Vec<Vec<Column>>> =
            LazyLock::new(|| TABLES.iter().map(|table| table.all_columns()).collect());
        let known =
            TABLES.iter().position(|table| table.database == self.database && table.name == self.name);
        known.map_or(&[], |at| &COLUMNS[at])
    }

    /// The field of a column in batches, or of what agents know of client and server (`client_ip`,
    /// `server_pid`, `pid`, ...).
    pub fn field(&self, name: &str) -> Option<Field> {
        let of_ends = self.ends.iter().flat_map(|(end, _)| ends::of(*end));
        let found = of_ends.copied().find(|(known, _)| *known == name).map(|(_, field)| field);
        found.or_else(|| self.columns().iter().find(|column| column.name == name)?.field)
    }

    /// Replaces the names of columns by their fields, to write batches by hand.
    ///
    /// # Panics
    /// When the table has no such column, or batches do not contain it.
    pub fn cells<const COLUMNS: usize>(
        &self,
        columns: [(&str, Vec<u64>); COLUMNS],
    ) -> Vec<(Field, Vec<u64>)> {
        let field =
            |name| self.field(name).unwrap_or_else(|| panic!("batches of {} have no {name}", self.name));
        columns.into_iter().map(|(name, cells)| (field(name), cells)).collect()
    }

    /// All fields that batches of this table may have.
    pub fn fields(&self) -> Vec<Field> {
        let of_ends = self.ends.iter().flat_map(|(end, _)| ends::of(*end)).map(|(_, field)| *field);
        self.columns().iter().filter_map(|column| column.field).chain(of_ends).collect()
    }

    fn all_columns(&self) -> Vec<Column> {
        let own = self
            .parts
            .iter()
            .flat_map(|(part, first)| part.iter().map(|declared| Column::new(declared, "", *first)));
        own.chain(self.ends.iter().flat_map(|(_, side)| tags::columns(side))).collect()
    }

    /// Finds the table with this number in batches.
    pub fn of_number(number: u32) -> Option<&'static Self> {
        TABLES.into_iter().find(|table| table.number == number && number != 0)
    }
}

const CLIENT_AND_SERVER: &[(End, &str)] = &[(End::Client, "_0"), (End::Server, "_1")];
const PROCESS: &[(End, &str)] = &[(End::Process, "")];

const MAP_ORDER: &[&str] = &[
    "auto_service_type_1",
    "auto_service_id_1",
    "auto_service_type_0",
    "auto_service_id_0",
    "l7_protocol",
    "time",
];
const LOG_ORDER: &[&str] = &["auto_service_type_1", "auto_service_id_1", "l7_protocol", "time"];
const EVENT_ORDER: &[&str] = &["auto_service_type", "auto_service_id", "time"];

/// Flows.
pub static L4_FLOW_LOG: Table = Table {
    database: "flow_log",
    name: "l4_flow_log",
    family: "l4_flow_log",
    family_of_servers: None,
    interval: None,
    doc: "Flows: a row for each minute of a flow and for its end.",
    number: 1,
    message: 3,
    partition: Partition::Hour,
    ttl_days: Some(3),
    order_by: LOG_ORDER,
    parts: &[(network::FLOW, 0), (network::TRAFFIC, 17), (network::PERFORMANCE, 27 << 8)],
    ends: CLIENT_AND_SERVER,
    indexes: &[],
    projections: &[],
    metrics: metrics::L4_FLOW_LOG,
};

/// Requests.
pub static L7_FLOW_LOG: Table = Table {
    database: "flow_log",
    name: "l7_flow_log",
    family: "l7_flow_log",
    family_of_servers: None,
    interval: None,
    doc: "Requests: a row for each request with its response.",
    number: 2,
    message: 4,
    partition: Partition::Hour,
    ttl_days: Some(3),
    order_by: LOG_ORDER,
    parts: &[(application::REQUEST, 0)],
    ends: CLIENT_AND_SERVER,
    indexes: TRACE_INDEXES,
    projections: TRACE_PROJECTIONS,
    metrics: metrics::L7_FLOW_LOG,
};

/// Time of processes.
pub static IN_PROCESS: Table = Table {
    database: "profile",
    name: "in_process",
    family: "in_process",
    family_of_servers: None,
    interval: None,
    doc: "Profiles: time that a process spent in a stack of functions, every few seconds.",
    number: 11,
    message: 7,
    partition: Partition::Day,
    ttl_days: Some(3),
    order_by: &["app_service_id", "profile_event_type", "time"],
    parts: &[(process::STACK, 0)],
    ends: PROCESS,
    indexes: TIME_INDEX,
    projections: &[],
    metrics: metrics::IN_PROCESS,
};

/// Slow reads and writes.
pub static FILE_EVENT: Table = Table {
    database: "event",
    name: "file_event",
    family: "file_event",
    family_of_servers: None,
    interval: None,
    doc: "Files: a row for each slow read, write or sync.",
    number: 12,
    message: 8,
    partition: Partition::Day,
    ttl_days: Some(7),
    order_by: EVENT_ORDER,
    parts: &[(process::FILE, 0)],
    ends: PROCESS,
    indexes: TIME_INDEX,
    projections: &[],
    metrics: metrics::FILE_EVENT,
};

/// Lives of processes.
pub static PROCESS_EVENT: Table = Table {
    database: "event",
    name: "process_event",
    family: "process_event",
    family_of_servers: None,
    interval: None,
    doc: "Processes: a row for each start, program, deadly signal, lack of memory and exit.",
    number: 13,
    message: 9,
    partition: Partition::Day,
    ttl_days: Some(7),
    order_by: EVENT_ORDER,
    parts: &[(process::LIFE, 0)],
    ends: PROCESS,
    indexes: TIME_INDEX,
    projections: &[],
    metrics: metrics::PROCESS_EVENT,
};

/// Disks and network interfaces.
pub static DEVICE: Table = Table {
    database: "host",
    name: "device",
    family: "device",
    family_of_servers: None,
    interval: None,
    doc: "Disks and network interfaces: what each did, every ten seconds.",
    number: 14,
    message: 10,
    partition: Partition::Day,
    ttl_days: Some(7),
    order_by: &["host_id", "device", "time"],
    parts: &[(host::DEVICE, 0)],
    ends: PROCESS,
    indexes: TIME_INDEX,
    projections: &[],
    metrics: metrics::DEVICE,
};

/// Names of tag ids.
pub static DICTIONARY: Table = Table {
    database: "flow_tag",
    name: "dictionary",
    family: "dictionary",
    family_of_servers: None,
    interval: None,
    doc: "Names of tag ids: a row for each id.",
    number: 0,
    message: 0,
    partition: Partition::None,
    ttl_days: None,
    order_by: &["kind", "id"],
    parts: &[(dictionary::NAME, 0)],
    ends: &[],
    indexes: &[],
    projections: &[],
    metrics: &[],
};

/// Metrics by the second, kept for a day. The tables by the minute take over what they do not set themselves.
const NETWORK_MAP: Table = Table {
    database: "flow_metrics",
    name: "network_map.1s",
    family: "network_map",
    family_of_servers: Some(("network", "Network metrics of each service")),
    interval: Some(1),
    doc: "Network metrics of each client and service, by the second.",
    number: 5,
    message: 5,
    partition: Partition::Hour,
    ttl_days: Some(1),
    order_by: MAP_ORDER,
    parts: &[(network::INTERVAL, 0), (network::TRAFFIC, 3), (network::PERFORMANCE, 12 << 8)],
    ends: CLIENT_AND_SERVER,
    indexes: &[],
    projections: &[],
    metrics: metrics::NETWORK,
};
const APPLICATION_MAP: Table = Table {
    name: "application_map.1s",
    family: "application_map",
    family_of_servers: Some(("application", "Request metrics of each service")),
    doc: "Request metrics of each client and service, by the second.",
    number: 9,
    message: 6,
    parts: &[(application::INTERVAL, 0)],
    metrics: metrics::APPLICATION,
    ..NETWORK_MAP
};

/// The same metrics by the minute, kept for a month.
const fn by_the_minute(table: Table, number: u32, name: &'static str, doc: &'static str) -> Table {
    Table { name, doc, number, interval: Some(60), partition: Partition::Day, ttl_days: Some(30), ..table }
}

/// What the connections of each pair of client and service did.
pub static NETWORK_MAP_1S: Table = NETWORK_MAP;
pub static NETWORK_MAP_1M: Table = by_the_minute(
    NETWORK_MAP,
    6,
    "network_map.1m",
    "Network metrics of each client and service, by the minute.",
);
/// Requests of each pair of client and service.
pub static APPLICATION_MAP_1S: Table = APPLICATION_MAP;
pub static APPLICATION_MAP_1M: Table = by_the_minute(
    APPLICATION_MAP,
    10,
    "application_map.1m",
    "Request metrics of each client and service, by the minute.",
);

/// Numbers of tables that agents of earlier releases still fill: metrics by service alone. The tables by
/// client and service contain the same, so nothing is lost when such batches are not stored.
pub const RETIRED: [u32; 4] = [3, 4, 7, 8];

/// Every table.
pub static TABLES: [&Table; 11] = [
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
    &DICTIONARY,
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::column::Role;

    #[test]
    fn sort_keys_and_metrics_name_columns_that_exist() {
        for table in TABLES {
            let columns = table.columns();
            let has = |name: &str| {
                columns.iter().any(|column| column.name == name)
                    || metrics::COMPUTED
                        .iter()
                        .any(|(computed, family, _)| *computed == name && *family == table.family)
            };
            for name in table.order_by.iter().copied().chain(table.indexes.iter().map(|index| index.column)) {
                assert!(has(name), "{}: {name}", table.name);
            }
            for metric in table.metrics {
                let sources: Vec<String> = match metric.source {
                    metrics::Source::Counter(names) => names.iter().map(ToString::to_string).collect(),
                    metrics::Source::Delay { prefix } => {
                        ["sum", "count", "max"].iter().map(|part| format!("{prefix}_{part}")).collect()
                    }
                    metrics::Source::SingleDelay { column } => vec![column.to_owned()],
                    metrics::Source::Quotient { numerator, denominator, .. } => {
                        numerator.iter().chain(denominator).map(ToString::to_string).collect()
                    }
                    metrics::Source::Rows => vec![],
                };
                for source in sources {
                    assert!(has(&source), "{}: metric {} needs {source}", table.name, metric.name);
                }
            }
            let mut names: Vec<_> = columns.iter().map(|column| &column.name).collect();
            names.sort_unstable();
            names.dedup();
            assert_eq!(names.len(), columns.len(), "{} has a column twice", table.name);
        }
    }

    #[test]
    fn request_log_rows_carry_more_than_a_hundred_columns() {
        let columns = L7_FLOW_LOG.columns();
        let tags = columns.iter().filter(|column| !column.side.is_empty()).count();
        assert!(columns.len() >= 100 && tags >= 50, "{} columns, {tags} tags", columns.len());
        assert_eq!(columns.iter().filter(|column| column.role == Role::Ledger).count(), 1);
    }

    #[test]
    fn batches_tell_tables_and_their_columns_apart() {
        let mut numbers: Vec<_> = TABLES.iter().map(|table| table.number).collect();
        numbers.sort_unstable();
        numbers.dedup();
        assert_eq!(numbers.len(), TABLES.len(), "two tables have one number");
        for table in TABLES {
            let mut fields: Vec<_> = table.columns().iter().filter_map(|column| column.field).collect();
            let columns = fields.len();
            fields.sort_unstable();
            fields.dedup();
            assert_eq!(fields.len(), columns, "{}: two columns have one field", table.name);
        }
    }
}
