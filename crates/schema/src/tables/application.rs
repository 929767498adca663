//! Columns of `flow_log.l7_flow_log` and `flow_metrics.application*`: requests and their metrics.

use super::ends::{INTERFACE, POINT, PROTOCOL, SERVER_PORT};
use crate::{
    column::{Declared, Traffic, columns},
    enums::{Kind, L7Protocol, L7Type, ObservationPoint, ResponseStatus, SignalSource, SyscallTraceSource},
};

/// One request and its response.
pub(super) const REQUEST: &[Declared] = columns! {
    /// first byte of the request
    4 => start_time: Micros Plain;
    /// last byte of the response, or of the request when there was none
    5 => time: Micros Time;
    /// response delay in microseconds, or how long the client waited until it gave up
    6 => response_duration: U64 Amount;
    /// response delay where the client asked the server to wait, as in long polls; not in response_duration
    50 => waiting_duration: U64 Amount;
    /// number of the flow on its agent
    3 => flow_id: U64 Plain;
    /// agent that sent the row
    _ => agent_id: U32 Dictionary(Kind::Agent);
    /// number of the batch that the row came with
    _ => batch_seq: U64 Ledger, "DoubleDelta, LZ4";
    /// 1: another row counts the same request, so sums leave this one out
    42 => duplicate: U8 Duplicate(Traffic::Requests);
    /// requests to the same server that this row stands for, too, because the log has a sample
    43 => left_out: U32 Plain;
    /// place where the row was seen: at the client, at the server or between them
    POINT => observation_point: U8 Enum(ObservationPoint::VALUES);
    /// how the request was seen: in packets or in a process
    10 => signal_source: U8 Enum(SignalSource::VALUES);
    /// IANA protocol number; 0: a Unix socket
    PROTOCOL => protocol: U8 Plain;
    /// port of the client
    2 => client_port: U16 Plain;
    /// port of the server
    SERVER_PORT => server_port: U16 Plain;
    /// network interface
    INTERFACE => interface_index: U32 Plain;
    /// application protocol
    7 => l7_protocol: U8 Enum(L7Protocol::VALUES);
    /// request, response or both
    8 => l7_type: U8 Enum(L7Type::VALUES);
    /// how the request ended
    9 => response_status: U8 Enum(ResponseStatus::VALUES);
    /// protocol version
    11 => version_id: U32 Dictionary(Kind::Version);
    /// method, verb, command
    12 => request_type_id: U32 Dictionary(Kind::RequestType);
    /// host, database
    13 => request_domain_id: U32 Dictionary(Kind::RequestDomain);
    /// normalised path, RPC method, statement shape
    15 => endpoint_id: U32 Dictionary(Kind::Endpoint);
    /// client software
    23 => user_agent_id: U32 Dictionary(Kind::UserAgent);
    /// target, statement, command line; redacted
    14 => request_resource: Text Plain;
    /// stream, statement or transaction id
    26 => request_id: U64 Plain;
    /// status or error code of the protocol
    27 => response_code: I32 Plain;
    /// error text; redacted
    16 => response_exception: Text Plain;
    /// answer, e.g. of DNS
    17 => response_result: Text Plain;
    /// request size in bytes
    28 => request_length: U64 Amount;
    /// response size in bytes
    29 => response_length: U64 Amount;
    /// captured bytes of the request
    30 => captured_request_byte: U32 Amount;
    /// captured bytes of the response
    31 => captured_response_byte: U32 Amount;
    /// trace id from headers
    18 => trace_id: Text Plain;
    /// span id from headers
    19 => span_id: Text Plain;
    /// parent span id from headers
    20 => parent_span_id: Text Plain;
    /// X-Request-ID of the request
    21 => x_request_id_0: Text Plain;
    /// X-Request-ID of the response
    22 => x_request_id_1: Text Plain;
    /// referer
    24 => referer: Text Plain;
    /// first address of X-Forwarded-For
    25 => http_proxy_client: Text Plain;
    /// what has no column of its own, by the names that OpenTelemetry has for it
    51 => attributes: Map Plain;
    /// path of the Unix socket; abstract ones begin with @
    41 => socket_path: Text Plain;
    /// TCP sequence number of the request; for Unix sockets a number that both ends share
    32 => req_tcp_seq: U32 Plain;
    /// TCP sequence number of the response; for Unix sockets a number that both ends share
    33 => resp_tcp_seq: U32 Plain;
    /// number shared with the requests of the same process that caused this one or were caused by it
    34 => syscall_trace_id_request: U64 Plain;
    /// a second such number, for what a pool of threads asked for this request; else the same
    35 => syscall_trace_id_response: U64 Plain;
    /// thread of the client
    36 => syscall_thread_0: U32 Plain;
    /// thread of the server
    37 => syscall_thread_1: U32 Plain;
    /// coroutine of the client
    38 => syscall_coroutine_0: U64 Plain;
    /// coroutine of the server
    39 => syscall_coroutine_1: U64 Plain;
    /// how it was found out which request caused this one
    40 => syscall_trace_source: U8 Enum(SyscallTraceSource::VALUES);
};

/// Requests, errors and delays of an interval. Delays are in microseconds.
pub(super) const INTERVAL: &[Declared] = columns! {
    /// start of the interval
    2 => time: Seconds Time;
    /// agent that sent the row
    _ => agent_id: U32 Dictionary(Kind::Agent);
    /// number of the batch that the row came with
    _ => batch_seq: U64 Ledger, "DoubleDelta, LZ4";
    /// 1: the agent of the other host counts the same traffic, so sums leave this row out
    _ => duplicate: U8 Duplicate(Traffic::Requests);
    /// place where the row was seen: at the client, at the server or between them
    POINT => observation_point: U8 Enum(ObservationPoint::VALUES);
    /// IANA protocol number; 0: a Unix socket
    PROTOCOL => protocol: U8 Plain;
    /// application protocol
    3 => l7_protocol: U8 Enum(L7Protocol::VALUES);
    /// port of the server
    SERVER_PORT => server_port: U16 Plain;
    /// host, database
    13 => request_domain_id: U32 Dictionary(Kind::RequestDomain);
    /// normalised path, RPC method, statement shape
    4 => endpoint_id: U32 Dictionary(Kind::Endpoint);
    /// requests
    5 => request: U32 Amount;
    /// responses
    6 => response: U32 Amount;
    /// errors that the client caused
    7 => client_error: U32 Amount;
    /// errors that the server caused
    8 => server_error: U32 Amount;
    /// requests without response in time
    9 => timeout: U32 Amount;
    /// response delay, sum
    10 => rrt_sum: U64 Amount;
    /// response delay, count
    11 => rrt_count: U32 Amount;
    /// response delay, maximum
    12 => rrt_max: U32 Amount;
    /// response delay, numbers of responses: 9835 means 98 in bucket 35, from 4 us * 2^(35/4) on
    14 => rrt_histogram: Text Amount;
    /// requests that had waited for their response for 10 s or more at the full minute
    15 => pending: U32 Amount;
};
