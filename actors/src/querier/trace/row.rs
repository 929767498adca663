//! The request log row used for trace assembly. One list defines both the selected columns and the struct.

use std::{
    cmp::Reverse,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::Arc,
};

use metaflow_otlp::ids;
use metaflow_query::selection::{Expr, Predicate, field};
use metaflow_schema::enums::{ObservationPoint, SignalSource, SyscallTraceSource};
use serde::{Deserialize, Deserializer, Serialize};

use super::StoredSpan;

macro_rules! row {
    ($( $(#[$meta:meta])* $field:ident: $type:ty = $column:expr, )+ ; $( $name:ident, )+) => {
        /// One row of `l7_flow_log`, or a span in that form. Lookups read only its first columns.
        #[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
        #[serde(default)]
        pub struct Row {
            $( $(#[$meta])* pub $field: $type, )+
            $( #[serde(skip_deserializing)] pub $name: String, )+
            /// The span that this row stands for.
            #[serde(skip)]
            pub stored: Option<Arc<StoredSpan>>,
        }

        /// The columns to select for a row, excluding resolved tag values.
        pub(super) fn columns() -> Vec<Expr> {
            vec![$( $column, )+]
        }
    };
}

row! {
    // The keys that a trace's rows share, and their sort key: the columns in the table's projection.
    start_time: u64 = field("start_time"),
    end_time: u64 = field("end_time"),
    agent_id: u32 = field("agent_id"),
    observation_point: u8 = field("observation_point"),
    req_tcp_seq: u32 = field("req_tcp_seq"),
    resp_tcp_seq: u32 = field("resp_tcp_seq"),
    syscall_trace_id_request: u64 = field("syscall_trace_id_request"),
    syscall_trace_id_response: u64 = field("syscall_trace_id_response"),
    #[serde(deserialize_with = "text")]
    trace_id: String = field("trace_id"),
    #[serde(deserialize_with = "text")]
    x_request_id_0: String = field("x_request_id_0"),
    #[serde(deserialize_with = "text")]
    x_request_id_1: String = field("x_request_id_1"),
    auto_service_type_1: u8 = field("auto_service_type_1"),
    auto_service_id_1: u32 = field("auto_service_id_1"),
    #[serde(skip_serializing)]
    protocol_number: u8 = field("l7_protocol"),
    // The rest is fetched once, after the rows are known.
    flow_id: u64 = field("flow_id"),
    request_id: u64 = field("request_id"),
    signal_source: u8 = field("signal_source"),
    syscall_thread_0: u32 = field("syscall_thread_0"),
    syscall_thread_1: u32 = field("syscall_thread_1"),
    syscall_coroutine_0: u64 = field("syscall_coroutine_0"),
    syscall_coroutine_1: u64 = field("syscall_coroutine_1"),
    syscall_trace_source: u8 = field("syscall_trace_source"),
    l7_type: u8 = field("l7_type"),
    response_status: u8 = field("response_status"),
    response_code: i32 = field("response_code"),
    client_port: u16 = field("client_port"),
    server_port: u16 = field("server_port"),
    pid_0: u32 = field("pid_0"),
    pid_1: u32 = field("pid_1"),
    auto_service_id_0: u32 = field("auto_service_id_0"),
    #[serde(deserialize_with = "text")]
    ip_0: String = field("ip_0"),
    #[serde(deserialize_with = "text")]
    ip_1: String = field("ip_1"),
    #[serde(deserialize_with = "text")]
    span_id: String = field("span_id"),
    #[serde(deserialize_with = "text")]
    parent_span_id: String = field("parent_span_id"),
    #[serde(deserialize_with = "text")]
    l7_protocol: String = field("l7_protocol").enum_name(),
    #[serde(deserialize_with = "text")]
    request_resource: String = field("request_resource"),
    #[serde(deserialize_with = "text")]
    response_exception: String = field("response_exception"),
    /// Attributes without a dedicated column, as JSON.
    #[serde(deserialize_with = "text")]
    attribute: String = field("attribute"),
    #[serde(skip_serializing)]
    request_type_id: u64 = field("request_type_id"),
    #[serde(skip_serializing)]
    request_domain_id: u64 = field("request_domain_id"),
    #[serde(skip_serializing)]
    endpoint_id: u64 = field("endpoint_id"),
    #[serde(skip_serializing)]
    auto_service_type_0: u8 = field("auto_service_type_0"),
    #[serde(skip_serializing)]
    auto_instance_type_0: u8 = field("auto_instance_type_0"),
    #[serde(skip_serializing)]
    auto_instance_id_0: u32 = field("auto_instance_id_0"),
    #[serde(skip_serializing)]
    auto_instance_type_1: u8 = field("auto_instance_type_1"),
    #[serde(skip_serializing)]
    auto_instance_id_1: u32 = field("auto_instance_id_1"),
    interface_index: u32 = field("interface_index"),
    tunnel_type: u8 = field("tunnel_type"),
    tunnel_id: u32 = field("tunnel_id"),
    #[serde(skip_serializing)]
    host_id_0: u32 = field("host_id_0"),
    #[serde(skip_serializing)]
    host_id_1: u32 = field("host_id_1"),
    #[serde(skip_serializing)]
    sampled_out: u32 = field("sampled_out"),
    // Resolved tag values; see `names`.
    ;
    request_type,
    request_domain,
    endpoint,
    auto_service_0,
    auto_service_1,
    auto_instance_0,
    auto_instance_1,
    agent,
}

/// Number of leading columns that lookups read.
pub(super) const LOOKUP_COLUMNS: usize = 14;

/// Deserializes null, which stands for an unknown value, as an empty string.
fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Ok(Option::<String>::deserialize(deserializer)?.unwrap_or_default())
}

/// A row's unique identifier: start time, agent, flow, observation point, sequence numbers and request ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RowId {
    pub(super) start_time: u64,
    agent_id: u32,
    flow_id: u64,
    observation_point: u8,
    req_tcp_seq: u32,
    resp_tcp_seq: u32,
    request_id: u64,
}

impl RowId {
    /// Parses an ID such as `1764010000123456-3-17-4-1000-5000-0`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('-');
        let mut next = || parts.next().filter(|part| part.bytes().all(|byte| byte.is_ascii_digit()));
        let id = Self {
            start_time: next()?.parse().ok()?,
            agent_id: next()?.parse().ok()?,
            flow_id: next()?.parse().ok()?,
            observation_point: next()?.parse().ok()?,
            req_tcp_seq: next()?.parse().ok()?,
            resp_tcp_seq: next()?.parse().ok()?,
            request_id: next()?.parse().ok()?,
        };
        parts.next().is_none().then_some(id)
    }

    /// The key of the application span that this refers to, if it does.
    pub(super) fn span_key(&self) -> Option<u64> {
        let is_span = ObservationPoint::REPORTED.iter().any(|point| *point as u8 == self.observation_point);
        is_span.then_some(self.flow_id)
    }

    /// A condition that matches this row and almost no others, using only columns in the projection.
    pub(super) fn predicate(&self) -> Predicate {
        let Self {
            start_time,
            agent_id,
            flow_id: _,
            observation_point,
            req_tcp_seq,
            resp_tcp_seq,
            request_id: _,
        } = self;
        Predicate::All(vec![
            field("start_time").equals(*start_time),
            field("agent_id").equals(*agent_id),
            field("observation_point").equals(*observation_point),
            field("req_tcp_seq").equals(*req_tcp_seq),
            field("resp_tcp_seq").equals(*resp_tcp_seq),
        ])
    }
}

/// A nearly unique row key, built from the columns that lookups read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct LookupKey {
    times: (u64, u64),
    agent_id: u32,
    observation_point: u8,
    seqs: (u32, u32),
    /// A hash of the IDs that lead to other rows. Streams in one TLS record may differ only in those.
    links: u64,
}

impl std::fmt::Display for RowId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { start_time, agent_id, flow_id, observation_point, req_tcp_seq, resp_tcp_seq, request_id } =
            self;
        write!(
            f,
            "{start_time}-{agent_id}-{flow_id}-{observation_point}-{req_tcp_seq}-{resp_tcp_seq}-{request_id}"
        )
    }
}

impl Row {
    pub fn id(&self) -> RowId {
        RowId {
            start_time: self.start_time,
            agent_id: self.agent_id,
            flow_id: self.flow_id,
            observation_point: self.observation_point,
            req_tcp_seq: self.req_tcp_seq,
            resp_tcp_seq: self.resp_tcp_seq,
            request_id: self.request_id,
        }
    }

    pub(super) fn lookup_key(&self) -> LookupKey {
        let seqs = (self.req_tcp_seq, self.resp_tcp_seq);
        let syscalls = [self.syscall_trace_id_request, self.syscall_trace_id_response];
        let links = (&self.trace_id, &self.x_request_id_0, &self.x_request_id_1, syscalls);
        LookupKey {
            times: (self.start_time, self.end_time),
            agent_id: self.agent_id,
            observation_point: self.observation_point,
            seqs,
            // A span has no sequence numbers, and must have the key of the row that was derived from it.
            links: if seqs == (0, 0) {
                0
            } else {
                BuildHasherDefault::<DefaultHasher>::new().hash_one(links)
            },
        }
    }

    /// Tells apart the rows with one [`LookupKey`].
    pub(super) fn discriminator(&self) -> u64 {
        if self.is_app_span() { self.flow_id } else { self.request_id }
    }

    /// IDs are compared as numbers, because headers and spans differ in their leading zeros.
    pub(super) fn trace_number(&self) -> u128 {
        ids::trace(&self.trace_id)
    }

    /// The numbers of its trace and span.
    pub(super) fn span_numbers(&self) -> (u128, u64) {
        (self.trace_number(), ids::span(&self.span_id))
    }

    /// The numbers of its trace and parent span.
    pub(super) fn parent_numbers(&self) -> (u128, u64) {
        (self.trace_number(), ids::span(&self.parent_span_id))
    }

    /// Tells apart application spans with the same times; 0 for other rows.
    pub(super) fn span_key(&self) -> u64 {
        if self.is_app_span() { self.flow_id } else { 0 }
    }

    /// Rank of the observation point, from client to server.
    pub(super) fn position(&self) -> u8 {
        match ObservationPoint::from_number(self.observation_point) {
            Some(ObservationPoint::ClientProcess | ObservationPoint::ClientApp) => 0,
            Some(ObservationPoint::Client) => 1,
            Some(ObservationPoint::Rest | ObservationPoint::Local | ObservationPoint::App) | None => 2,
            Some(ObservationPoint::Server) => 3,
            Some(ObservationPoint::ServerProcess | ObservationPoint::ServerApp) => 4,
        }
    }

    /// Orders the observations of one request from client to server. Gateways have different clocks, but the
    /// one closer to the client waits longer for the response.
    pub(super) fn hop(&self) -> (u8, Reverse<u64>, u64) {
        let is_gateway = self.observation_point == ObservationPoint::Rest as u8;
        let duration = if is_gateway { self.end_time.saturating_sub(self.start_time) } else { 0 };
        (self.position(), Reverse(duration), self.start_time)
    }

    pub fn observed_at(&self) -> ObservationPoint {
        ObservationPoint::from_number(self.observation_point).unwrap_or(ObservationPoint::Rest)
    }

    /// Whether the application reported this span itself.
    pub(super) fn is_app_span(&self) -> bool {
        self.signal_source == SignalSource::Otel as u8
    }

    pub(super) fn is_stored_span(&self) -> bool {
        self.stored.is_some()
    }

    pub(super) fn is_client_span(&self) -> bool {
        self.observation_point == ObservationPoint::ClientApp as u8
    }

    pub(super) fn is_server_span(&self) -> bool {
        self.observation_point == ObservationPoint::ServerApp as u8
    }

    /// The host of the process that this row is from, or 0 if it is unknown.
    pub(super) fn own_host(&self) -> u32 {
        if self.is_client_process() || self.is_client_span() { self.host_id_0 } else { self.host_id_1 }
    }

    pub(super) fn is_client_process(&self) -> bool {
        self.observation_point == ObservationPoint::ClientProcess as u8
    }

    pub(super) fn is_server_process(&self) -> bool {
        self.observation_point == ObservationPoint::ServerProcess as u8
    }

    /// Whether its syscall correlation is heuristic.
    pub(super) fn is_heuristic(&self) -> bool {
        self.syscall_trace_source == SyscallTraceSource::EventLoop as u8
    }

    /// Its syscall correlation IDs.
    pub(super) fn syscalls(&self) -> impl Iterator<Item = u64> {
        [self.syscall_trace_id_request, self.syscall_trace_id_response].into_iter().filter(|id| *id != 0)
    }

    pub(super) fn x_request_ids(&self) -> impl Iterator<Item = &str> {
        [self.x_request_id_0.as_str(), self.x_request_id_1.as_str()].into_iter().filter(|id| !id.is_empty())
    }
}
