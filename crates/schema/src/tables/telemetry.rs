//! The tables for third-party metrics and logs.

use super::{
    ATTRIBUTE_INDEX, Engine, Index, PROCESS, Partition, TIME_INDEX, Table, id_index,
    indexes::{STREAM_COUNTS, minute_counts},
};
use crate::{
    column::{Declared, columns},
    enums::{Kind, LogLevel},
    metrics,
};

/// The NaN with which Prometheus marks the end of a series.
pub const STALE_MARKER_BITS: u64 = 0x7ff0_0000_0000_0002;
/// The NaN that is the value of a native histogram, so that readers of floats know to fetch it.
pub const HISTOGRAM_MARKER_BITS: u64 = 0x7ff8_0000_0000_0003;

/// The label that has the tenant of a series, under the name that Mimir gives it.
pub const TENANT_LABEL: &str = "__tenant_id__";
/// Ends the `sender` of a series whose samples are deltas.
pub const DELTA_SUFFIX: &str = "+delta";
/// The label that tells the members of a Prometheus HA pair apart, under the name that Mimir gives it.
pub const REPLICA_LABEL: &str = "__replica__";
/// Starts the `sender` of a series that had that label, and is followed by its value.
pub const REPLICA_PREFIX: &str = "replica ";

/// The column that identifies a pushed row by its content.
pub const PUSH_KEY: &str = "push_key";
/// Rows that were pushed together have consecutive keys, which compress well and are looked up as one.
pub(super) const PUSH: &[Declared] = columns! {
    /// hash of what a sender pushed, plus the row's position in it; a retry has the same, other rows have 0
    250 => push_key: U64 Plain, "ZSTD(1)";
};

/// The column by which tails follow a table.
pub const INSERT_ID: &str = "insert_id";
/// An insert's ID is its Unix time in milliseconds, followed by this many bits of a hash.
pub const INSERT_HASH_BITS: u32 = 20;
pub(super) const INSERT: &[Declared] = columns! {
    /// identifies the insert that stored the row, and grows with its time; 0 if unknown
    _ => insert_id: U64 Plain, "ZSTD(1)";
};
/// Tails ask every second for recent inserts, whatever their rows' times. The coarse index rules out old
/// parts with a few entries each.
pub(super) const INSERT_INDEXES: [Index; 2] = [
    Index { name: "by_insert_coarse", column: INSERT_ID, kind: "minmax GRANULARITY 4096" },
    Index { name: "by_insert", column: INSERT_ID, kind: "minmax" },
];

const SERIES_COLUMNS: &[Declared] = columns! {
    /// time of a sample; a series has a row for each day (UTC) on which it has samples
    2 => time: Millis Time;
    /// hash of the metric name
    3 => metric_key: U32 Plain, "ZSTD(1)";
    /// hash of the metric name, the labels and the sender
    4 => series_id: U64 Plain, "ZSTD(1)";
    /// metric name
    5 => metric: Text Plain;
    /// labels, without the metric name
    6 => labels: LowCardinalityMap Plain;
    /// the source if the labels do not identify it, as with localhost:9100; ends in +delta for deltas
    7 => sender: Text Plain;
    /// service name given by the sender: service.name or job
    8 => app_service_id: U32 Dictionary(Kind::AppService);
    /// counter, gauge, histogram, summary and so on; empty if unknown
    9 => metric_type: LowCardinality Plain;
    /// unit of the metric
    10 => metric_unit: LowCardinality Plain;
    /// description of the metric
    11 => metric_help: Text Plain;
    /// the type of each label that was not sent as a string, as in attribute_types of spans
    12 => label_types: LowCardinalityMap Plain;
};

/// With these codecs a sample takes 1.4 bytes after merges. The idempotency key would add 0.7, and tags 0.9.
const SAMPLE_COLUMNS: &[Declared] = columns! {
    /// hash of the metric name
    3 => metric_key: U32 Plain, "ZSTD(1)";
    /// hash of the metric name, the labels and the sender
    4 => series_id: U64 Plain, "ZSTD(1)";
    /// time of the sample
    2 => time: Millis Time;
    /// value of the sample
    5 => value: F64 Amount, "Delta(8), ZSTD(1)";
    /// a native or exponential histogram, in which case the value is NaN; otherwise empty
    6 => native_histogram: Text Plain;
};

const EXEMPLAR_COLUMNS: &[Declared] = columns! {
    /// time of the exemplar
    2 => time: Millis Time;
    /// metric name
    3 => metric: Text Plain;
    /// the series that the exemplar belongs to
    4 => series_id: U64 Plain, "ZSTD(1)";
    /// observed value
    5 => value: F64 Amount;
    /// labels of the exemplar, usually trace_id and span_id
    6 => labels: Map Plain;
};

const LOG_COLUMNS: &[Declared] = columns! {
    /// time of the record
    2 => time: Nanos Time;
    /// when the record was received
    3 => observed_time: Micros Plain, "Delta, ZSTD(1)";
    /// node or agent that received the record
    _ => agent_id: U32 Dictionary(Kind::Agent);
    /// sequence number of the row's batch
    _ => batch_seq: U64 Ledger, "DoubleDelta, LZ4";
    /// position in the request, which orders records with the same time
    4 => position: U32 Plain, "Delta, ZSTD(1)";
    /// service name given by the sender
    5 => app_service_id: U32 Dictionary(Kind::AppService);
    /// hash of the stream labels
    6 => stream_id: U64 Plain, "ZSTD(1)";
    /// stream labels
    7 => labels: LowCardinalityMap Plain;
    /// log level, as sent or detected
    8 => level: U8 Enum(LogLevel::VALUES);
    /// the level on the scale of OpenTelemetry, from 1 (trace) to 24 (fatal); 0 if unknown
    9 => severity: U8 Plain;
    /// the message; JSON if it is structured
    10 => body: Text Plain;
    /// attributes of the record and of its resource
    11 => attributes: Map Plain;
    /// trace ID
    12 => trace_id: Text Plain;
    /// span ID
    13 => span_id: Text Plain;
    /// the tenant that the sender named in X-Scope-OrgID
    14 => tenant: LowCardinality Plain;
    /// severity text of an OTLP record, as sent
    15 => severity_text: LowCardinality Plain;
    /// severity number of an OTLP record, as sent
    16 => severity_number: U8 Plain;
    /// types of the attributes of an OTLP record that are not strings, as in spans
    17 => attribute_types: LowCardinalityMap Plain;
};

/// What intake derives from a log record or a span that reports an exception.
pub(super) const EXCEPTION: &[Declared] = columns! {
    /// identifies exceptions that are alike; empty if the row reports none
    60 => exception_group: Text Plain;
    /// type of the exception
    61 => exception_type: Text Plain;
    /// start of the first line of the exception's message
    62 => exception_message: Text Plain;
};
/// At the start of a sort key, this keeps the few rows with exceptions together for their index.
pub(super) const HAS_EXCEPTION: &str = "notEmpty(exception_group)";
/// The labels' values need an index of their own, because ClickHouse would only consult their names here.
pub(super) const RESOURCES_AND_LABELS: &str = "(pod_id, host_id, pod_ns_id, mapKeys(labels))";
pub(super) const EXCEPTION_INDEX: Index =
    Index { name: "by_exception", column: "exception_group", kind: "minmax" };

/// The labels and tags of each series.
pub static SERIES: Table = Table {
    database: "telemetry",
    name: "series",
    family: "series",
    server_only_view: None,
    interval: None,
    doc: "Series of third-party metrics, with their labels and tags.",
    number: 15,
    engine: Engine::ReplacingMergeTree,
    partition: Partition::Day,
    // A row may be up to a day older than the samples that it describes.
    ttl_days: Some(16),
    order_by: &["metric", "series_id"],
    parts: &[(SERIES_COLUMNS, 0)],
    sides: PROCESS,
    indexes: &[Index { name: "by_label", column: "labels", kind: "bloom_filter(0.001)" }],
    projections: &[],
    metrics: metrics::ROWS_ONLY,
};

/// Samples. A series, a time and for a delta its push key identify one, so inserting it again has no effect.
pub static SAMPLES: Table = Table {
    database: "telemetry",
    name: "samples",
    family: "samples",
    server_only_view: None,
    interval: None,
    doc: "Samples of third-party metrics.",
    number: 16,
    engine: Engine::ReplacingMergeTree,
    partition: Partition::Day,
    ttl_days: Some(15),
    // With the hour in the key, reading an hour out of a merged day takes a quarter of the time.
    order_by: &["metric_key", "toStartOfHour(time)", "series_id", "time"],
    parts: &[(SAMPLE_COLUMNS, 0), (PUSH, 0)],
    sides: &[],
    indexes: &[TIME_INDEX],
    projections: &[],
    metrics: metrics::SAMPLES,
};

/// Exemplars: observations that link a series to a trace.
pub static EXEMPLARS: Table = Table {
    name: "exemplars",
    family: "exemplars",
    doc: "Exemplars of third-party metrics.",
    number: 18,
    order_by: &["metric", "series_id", "time"],
    parts: &[(EXEMPLAR_COLUMNS, 0)],
    metrics: metrics::EXEMPLARS,
    ..SAMPLES
};

/// Log records.
pub static LOGS: Table = Table {
    database: "telemetry",
    name: "logs",
    family: "logs",
    server_only_view: None,
    interval: None,
    doc: "Log records and errors from applications.",
    number: 17,
    engine: Engine::MergeTree,
    partition: Partition::Hour,
    ttl_days: Some(7),
    order_by: &[HAS_EXCEPTION, "auto_service_type", "auto_service_id", "time"],
    parts: &[(LOG_COLUMNS, 0), (EXCEPTION, 0), (PUSH, 0), (INSERT, 0)],
    sides: PROCESS,
    indexes: &[
        TIME_INDEX,
        Index { name: "by_trace_id", column: "trace_id", kind: "bloom_filter(0.01)" },
        // A filter on the service also accepts the sender's name for it. ClickHouse applies such an `OR` to
        // indexes, but not to the sort key.
        id_index("by_service", "auto_service_id"),
        id_index("by_reported_service", "app_service_id"),
        // In LogQL, a matcher for a tag also accepts a label of that name.
        id_index("by_resources", RESOURCES_AND_LABELS),
        Index { name: "by_label_value", column: "labels", kind: "bloom_filter(0.001)" },
        ATTRIBUTE_INDEX,
        // N-grams also find parts of words. An inverted index would be twice as large as the logs. With
        // half this size, up to half of the granules would seem to have a word of five letters.
        Index { name: "by_ngram", column: "body", kind: "ngrambf_v1(4, 8192, 2, 0)" },
        EXCEPTION_INDEX,
        INSERT_INDEXES[0],
        INSERT_INDEXES[1],
    ],
    projections: &[minute_counts!("level"), STREAM_COUNTS],
    metrics: metrics::ROWS_ONLY,
};
