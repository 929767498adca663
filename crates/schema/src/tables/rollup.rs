//! The tables that the rollup job writes. [`crate::rollup`] describes their rows.

use super::{APPLICATION_MAP, Engine, NETWORK_MAP, Partition, TIME_INDEX, Table};
use super::{application, network};
use crate::column::{Declared, columns};

/// The database of all these tables.
pub const DATABASE: &str = "rollup";

/// What all rollup rows have in addition to the keys and amounts of their source.
const ROW: &[Declared] = columns! {
    /// 1 by service, 2 by edge, 3 by endpoint, 4 by instance, 5 failed connections; other keys are 0
    _ => level: U8 Plain;
    /// run of the job that wrote the row; only those in the manifest count
    _ => generation: U64 Plain, "ZSTD(1)";
    /// who observed the traffic: 1 the client, 2 the server, 3 a host between them
    _ => side: U8 Plain;
    /// number of raw rows that the row adds up
    _ => source_rows: U64 Amount;
    /// time of the earliest raw row
    _ => first_time: Seconds Plain;
    /// time of the latest raw row
    _ => last_time: Seconds Plain;
};

/// Decompressing these takes most of a long query's time, and three times as long with ZSTD.
const HISTOGRAM: &[Declared] = columns! {
    /// response latencies in microseconds: the midpoints of the histogram's buckets
    _ => rrt_delays: F64Array Amount, "LZ4";
    /// number of responses with each of these latencies
    _ => rrt_counts: U64Array Amount, "T64, LZ4";
};

const UNREACHABLE: &[Declared] = columns! {
    /// connection attempts that failed at an address at which the service last responded
    _ => failed_connection: U64 Amount;
};

const DEPARTURE: &[Declared] = columns! {
    /// start of the minute
    _ => time: Seconds Time;
    /// run of the job that wrote the row; only those in the manifest count
    _ => generation: U64 Plain, "ZSTD(1)";
    /// number of the table whose rows are meant; rows for spans record aliases
    _ => source: U8 Plain;
    /// side that usually counts: 1 the client for edges, 2 the server for services; 0 if the rows are copies
    _ => preferred: U8 Plain;
    /// side that counts instead; the preferred one in rows that only inform the open minutes
    _ => winner: U8 Plain;
    /// the link's server_key, made distinct for loopback and TLS handshakes; for spans, the service
    _ => server: U64 Plain, "ZSTD(1)";
    /// the link's client_key, for copies combined with their agent and side; for spans, the service's host
    _ => client: U32 Plain, "ZSTD(1)";
    /// first second of the minute that the row applies to
    _ => first_second: U8 Plain;
    /// last second of the minute that the row applies to
    _ => last_second: U8 Plain;
};

const PUBLICATION: &[Declared] = columns! {
    /// start of the window
    _ => time: Seconds Time;
    /// length of the window in seconds
    _ => width: U32 Plain;
    /// run of the job that computed the window; the highest one counts
    _ => generation: U64 Plain, "ZSTD(1)";
    /// for a minute, the rows of each input table in all regions; otherwise, each rollup's sources (bits)
    _ => inputs: U64Array Plain;
    /// for a minute, a hash of its departures; otherwise, the sum of its sources' generations
    _ => digest: U64 Plain, "ZSTD(1)";
    /// number of regions that did not respond
    _ => missing_regions: U8 Plain;
    /// for a minute, how its spans must be compared with agents' rows; empty if they were not examined
    _ => span_kinds: Text Plain;
    /// for a minute, the roles, servers, hosts and ports of the spans that may count
    _ => stand_ins: Text Plain;
    /// for a minute, the numbers of links whose client and whose server only its own rows name
    _ => nameable_links: U64Array Plain;
};

const CHOICE: &[Declared] = columns! {
    /// number of the table whose sides are meant; 0 in the row with what all of them have of spans and peers
    _ => source: U8 Plain;
    /// generation of the run that wrote the row
    _ => version: U64 Plain, "ZSTD(1)";
    /// for edges, a key for both sides of each server or link on which the usual side gives way to another
    _ => edge_keys: U64Array Plain;
    /// the same for services
    _ => service_keys: U64Array Plain;
    /// as in the manifest
    _ => span_kinds: Text Plain;
    /// as in the manifest
    _ => stand_ins: Text Plain;
    /// as in the manifest
    _ => nameable_links: U64Array Plain;
};

const WATERMARKS: &[Declared] = columns! {
    /// always 0, so that each row replaces the previous one
    _ => id: U8 Plain;
    /// generation of the run that wrote the row
    _ => version: U64 Plain, "ZSTD(1)";
    /// all minutes before this Unix second are computed
    _ => minutes_until: U32 Plain;
    /// all hours before this Unix second are computed
    _ => hours_until: U32 Plain;
    /// start of the first minute that has late rows which are not yet included, or 0
    _ => stale_from: U32 Plain;
    /// end of the last such minute, or 0
    _ => stale_until: U32 Plain;
};

/// Fleet-wide queries select a level and a time range, and a service's page also a service.
const fn order(period: &'static str) -> [&'static str; 5] {
    ["level", period, "auto_service_type_1", "auto_service_id_1", "time"]
}

const NETWORK_MINUTES: Table = Table {
    database: DATABASE,
    name: "network.1m",
    server_only_view: None,
    interval: Some(60),
    doc: "Network metrics by service, edge and instance, per minute.",
    number: 0,
    partition: Partition::Day,
    ttl_days: Some(30),
    order_by: &order("toStartOfHour(time)"),
    parts: &[(network::INTERVAL, 0), (network::TRAFFIC, 0), (network::PERFORMANCE, 0), (ROW, 0)],
    indexes: &[TIME_INDEX],
    ..NETWORK_MAP
};
const APPLICATION_MINUTES: Table = Table {
    name: "application.1m",
    family: APPLICATION_MAP.family,
    doc: "Request metrics by service, edge, endpoint and instance, per minute.",
    parts: &[(application::INTERVAL, 0), (HISTOGRAM, 0), (ROW, 0), (UNREACHABLE, 0)],
    metrics: APPLICATION_MAP.metrics,
    ..NETWORK_MINUTES
};
const HOUR_ORDER: &[&str] = &order("toStartOfDay(time)");

/// A query takes about a millisecond for each part that it opens, which was half of the time for a month.
const LONG_RANGE_PARTITION: Partition = Partition::Week;

const fn per_hour(minutes: Table, name: &'static str, doc: &'static str) -> Table {
    Table {
        name,
        doc,
        interval: Some(3_600),
        partition: LONG_RANGE_PARTITION,
        ttl_days: Some(365),
        order_by: HOUR_ORDER,
        ..minutes
    }
}

pub static NETWORK_1M: Table = NETWORK_MINUTES;
pub static NETWORK_1H: Table =
    per_hour(NETWORK_MINUTES, "network.1h", "Network metrics by service, edge and instance, per hour.");
pub static APPLICATION_1M: Table = APPLICATION_MINUTES;
pub static APPLICATION_1H: Table = per_hour(
    APPLICATION_MINUTES,
    "application.1h",
    "Request metrics by service, edge, endpoint and instance, per hour.",
);

const fn per_day(minutes: Table, name: &'static str, doc: &'static str) -> Table {
    // A partition has so few days that a fleet-wide query can read them all.
    let order_by = &["level", "auto_service_type_1", "auto_service_id_1", "time"];
    Table { interval: Some(86_400), order_by, ..per_hour(minutes, name, doc) }
}

pub static NETWORK_1D: Table =
    per_day(NETWORK_MINUTES, "network.1d", "Network metrics by service, edge and instance, per day.");
pub static APPLICATION_1D: Table = per_day(
    APPLICATION_MINUTES,
    "application.1d",
    "Request metrics by service, edge, endpoint and instance, per day.",
);

const BOOKKEEPING: Table = Table {
    database: DATABASE,
    name: "",
    family: "",
    server_only_view: None,
    interval: None,
    doc: "",
    number: 0,
    engine: Engine::MergeTree,
    partition: Partition::Day,
    ttl_days: None,
    order_by: &[],
    parts: &[],
    sides: &[],
    indexes: &[],
    projections: &[],
    metrics: &[],
};

/// Where a side other than the preferred one counts.
pub static DEPARTURES: Table = Table {
    name: "departures",
    family: "departures",
    doc: "Links and seconds in which a side other than the preferred one counts.",
    ttl_days: Some(30),
    order_by: &["source", "preferred", "time", "server"],
    parts: &[(DEPARTURE, 0)],
    ..BOOKKEEPING
};

/// Publishes generations. It is written last, so that readers never see half a window.
pub static MANIFEST: Table = Table {
    name: "manifest",
    family: "manifest",
    doc: "The generations of each window that are complete, and their inputs.",
    partition: LONG_RANGE_PARTITION,
    ttl_days: Some(365),
    order_by: &["width", "time"],
    parts: &[(PUBLICATION, 0)],
    ..BOOKKEEPING
};

/// How far the rollups reach.
pub static PROGRESS: Table = Table {
    name: "progress",
    family: "progress",
    doc: "How far the rollups reach. The row with the highest version counts.",
    engine: Engine::VersionedReplacingMergeTree,
    partition: Partition::None,
    order_by: &["id"],
    parts: &[(WATERMARKS, 0)],
    ..BOOKKEEPING
};

/// The job's provisional decisions.
pub static OPEN_MINUTES: Table = Table {
    name: "open_minutes",
    family: "open_minutes",
    doc: "What counts in the minutes that have not closed. A source's row with the highest version counts.",
    engine: Engine::VersionedReplacingMergeTree,
    partition: Partition::None,
    order_by: &["source"],
    parts: &[(CHOICE, 0)],
    ..BOOKKEEPING
};
