//! The tables of third-party spans: each span as it was sent, in OpenTelemetry's model, and beside it the
//! request that it describes; and their metrics.
//!
//! Attribute values are text, so that queries compare them like all others: bytes are base64, and arrays and
//! maps are JSON. A second map has the type of each value that is not a string: `bool`, `int`, `double`,
//! `bytes`, `empty`, `array` or `map`. The last two are followed by the nested values whose type JSON does
//! not show, numbered in document order: `["a",1,"AA=="]` may be an `array 2:double 3:bytes`.

use super::{
    ATTRIBUTE_INDEX, Engine, Index, PROCESS, Partition, TIME_INDEX, Table, id_index,
    indexes::minute_counts,
    sides::{OBSERVATION_POINT, SERVER_PORT},
    telemetry::{EXCEPTION, EXCEPTION_INDEX, HAS_EXCEPTION, INSERT, INSERT_INDEXES, PUSH},
};
use crate::{
    column::{Declared, Field, columns},
    enums::{
        Kind, L7Protocol, ObservationPoint, ResponseStatus, SpanKind, SpanRole, SpanStatus, VALUES_OF_KIND,
    },
    metrics,
};

/// The address from which the labeler resolves `peer_service`.
pub const PEER_IP: Field = 50;

const SENT: &[Declared] = columns! {
    /// end of the span
    2 => time: Nanos Time;
    /// start of the span
    3 => start_time: Nanos Plain;
    /// trace ID
    4 => trace_id: Text Plain;
    /// span ID
    5 => span_id: Text Plain;
    /// parent span ID; empty for a root span
    6 => parent_span_id: Text Plain;
    /// W3C trace state
    7 => trace_state: Text Plain;
    /// OTLP span flags, whose lowest byte has the W3C trace flags
    8 => flags: U32 Plain;
    /// span name
    9 => span_name: Text Plain;
    /// span kind
    10 => span_kind: U8 Enum(SpanKind::VALUES);
    /// span status
    11 => status_code: U8 Enum(SpanStatus::VALUES);
    /// description of the status
    12 => status_message: Text Plain;
    /// span attributes
    13 => attributes: LowCardinalityMap Plain;
    /// types of the span attributes that are not strings
    14 => attribute_types: LowCardinalityMap Plain;
    /// span attributes that the sender dropped
    15 => dropped_attributes: U32 Plain;
    /// JSON array of events: name, time_ns, attributes, types and dropped_attributes
    16 => events: Text Plain;
    /// events that the sender dropped
    17 => dropped_events: U32 Plain;
    /// JSON array of links: trace_id, span_id, trace_state, flags, attributes, types and dropped_attributes
    18 => links: Text Plain;
    /// links that the sender dropped
    19 => dropped_links: U32 Plain;
    /// resource attributes
    20 => resource: LowCardinalityMap Plain;
    /// types of the resource attributes that are not strings
    21 => resource_types: LowCardinalityMap Plain;
    /// resource attributes that the sender dropped
    22 => resource_dropped_attributes: U32 Plain;
    /// schema URL of the resource
    23 => resource_schema_url: LowCardinality Plain;
    /// name of the instrumentation scope
    24 => scope_name: LowCardinality Plain;
    /// version of the instrumentation scope
    25 => scope_version: LowCardinality Plain;
    /// scope attributes
    26 => scope: LowCardinalityMap Plain;
    /// types of the scope attributes that are not strings
    27 => scope_types: LowCardinalityMap Plain;
    /// scope attributes that the sender dropped
    28 => scope_dropped_attributes: U32 Plain;
    /// schema URL of the scope
    29 => scope_schema_url: LowCardinality Plain;
    /// the tenant that the sender named in X-Scope-OrgID
    30 => tenant: LowCardinality Plain;
};

/// Columns that the request log also has are named as they are there.
const DERIVED: &[Declared] = columns! {
    /// node or agent that received the span
    _ => agent_id: U32 Dictionary(Kind::Agent);
    /// sequence number of the row's batch
    _ => batch_seq: U64 Ledger, "DoubleDelta, LZ4";
    /// hash of the trace ID, span ID and kind
    40 => span_key: U64 Plain, "NONE";
    /// duration in nanoseconds
    41 => duration_ns: U64 Plain;
    /// service name given by the sender
    42 => app_service_id: U32 Dictionary(Kind::AppService);
    /// c-app for client and producer spans, s-app for server and consumer spans, otherwise app
    OBSERVATION_POINT => observation_point: U8 Enum(ObservationPoint::VALUES);
    /// what the span describes
    52 => span_role: U8 Enum(SpanRole::VALUES);
    /// application protocol
    43 => l7_protocol: U8 Enum(L7Protocol::VALUES);
    /// outcome of the request, from the span status and the HTTP status
    44 => response_status: U8 Enum(ResponseStatus::VALUES);
    /// HTTP or gRPC status
    45 => response_code: I32 Plain;
    /// method or database operation
    46 => request_type: LowCardinality Plain;
    /// host or database
    47 => request_domain: Text Plain;
    /// route, or else the span name
    48 => endpoint: Text Plain;
    /// request target or statement, or else the span name
    49 => request_resource: Text Plain;
    /// address that the span was received from, which may be a collector's
    53 => sender_ip: Ip Plain;
    /// address of the other side of the request
    PEER_IP => peer_ip: Ip Plain;
    /// kind of the service at that address
    _ => peer_service_type: U8 Enum(VALUES_OF_KIND);
    /// service at the other side of the request
    _ => peer_service_id: U32 TypedDictionary;
    /// kind of the instance at that address
    _ => peer_instance_type: U8 Enum(VALUES_OF_KIND);
    /// pod, process or device at that address
    _ => peer_instance_id: U32 TypedDictionary;
    /// host at that address
    _ => peer_host_id: U32 Dictionary(Kind::Host);
    /// number of additional spans that this one represents, by the sampling rate that it states
    55 => sampled_out: U32 Plain;
    /// client port
    51 => client_port: U16 Plain;
    /// server port
    SERVER_PORT => server_port: U16 Plain;
};

/// Spans, with the tags of the process that reported them.
pub static SPANS: Table = Table {
    database: "telemetry",
    name: "spans",
    family: "spans",
    server_only_view: None,
    interval: None,
    doc: "Spans from applications, as they were sent.",
    number: 24,
    engine: Engine::MergeTree,
    partition: Partition::Hour,
    ttl_days: Some(3),
    order_by: &[HAS_EXCEPTION, "toStartOfFiveMinutes(time)", "auto_service_type", "auto_service_id", "time"],
    parts: &[(SENT, 0), (DERIVED, 0), (EXCEPTION, 0), (PUSH, 0), (INSERT, 0)],
    sides: PROCESS,
    indexes: &[
        TIME_INDEX,
        // A search looks up a hundred traces at once, and their false positives add up.
        Index { name: "by_trace_id", column: "trace_id", kind: "bloom_filter(0.001)" },
        id_index("by_app_service", "app_service_id"),
        id_index("by_resources", "(pod_id, host_id, pod_ns_id)"),
        ATTRIBUTE_INDEX,
        EXCEPTION_INDEX,
        INSERT_INDEXES[0],
        INSERT_INDEXES[1],
    ],
    projections: &[minute_counts!("span_kind", "status_code", "response_status", metrics::DURATION_BUCKET)],
    metrics: metrics::SPANS,
};

const INTERVAL: &[Declared] = columns! {
    /// start of the interval in which the spans ended
    2 => time: Seconds Time;
    /// node or agent that received the spans
    _ => agent_id: U32 Dictionary(Kind::Agent);
    /// sequence number of the row's batch
    _ => batch_seq: U64 Ledger, "DoubleDelta, LZ4";
    /// service name given by the sender
    3 => app_service_id: U32 Dictionary(Kind::AppService);
    /// the same as text, which is never qualified
    4 => service_name: Text Plain;
    /// span name
    5 => span_name: Text Plain;
    /// span kind
    6 => span_kind: U8 Enum(SpanKind::VALUES);
    /// span status
    7 => status_code: U8 Enum(SpanStatus::VALUES);
    /// duration in microseconds, sum
    9 => rrt_sum: U64 Amount;
    /// spans
    10 => rrt_count: U32 Amount;
    /// duration, maximum
    11 => rrt_max: U32 Amount;
    /// histogram of the durations, as in application_map
    12 => rrt_histogram: Text Amount;
};

const METRICS: Table = Table {
    name: "span_metrics.1s",
    family: "span_metrics",
    server_only_view: None,
    doc: "Spans by service, name, kind and status, per second.",
    number: 25,
    order_by: &["toStartOfFifteenMinutes(time)", "service_name", "span_name", "time"],
    parts: &[(INTERVAL, 0), (PUSH, 0)],
    sides: PROCESS,
    indexes: &[TIME_INDEX],
    metrics: metrics::SPAN_METRICS,
    ..super::NETWORK_MAP
};

/// The metrics of all spans, whatever agents observe.
pub static SPAN_METRICS_1S: Table = METRICS;
pub static SPAN_METRICS_1M: Table = Table {
    order_by: METRICS.order_by,
    // It has no rollup.
    ttl_days: Some(30),
    ..super::per_minute(
        METRICS,
        26,
        "span_metrics.1m",
        "Spans by service, name, kind and status, per minute.",
    )
};
