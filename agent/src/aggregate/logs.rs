//! Rows for `l4_flow_log` and `l7_flow_log`.
//!
//! No row starts after it ends, even if the clock was set back in between. Lists of the latest rows rely on
//! that.

pub(super) mod log_sampling;

use metaflow_protocols::RequestRecord;
use metaflow_schema::{
    attributes,
    enums::{SignalSource, SyscallTraceSource},
};
use metaflow_wire::{BatchBuilder, Layout, Map, set_row};

use super::{
    columns::{Builder, Flows, Requests, set_activity},
    interner::{KEY_TEXT_MAX, shortened},
    row_peers::RowPeers,
};
use crate::network::flow::{FlowInfo, FlowReport};
use crate::network::packet::Tunnel;

/// Maximum length of a statement, request target or error message.
const LONG_TEXT_MAX: usize = 4_096;
/// Maximum length of a trace or request ID: twice the longest known format.
const ID_TEXT_MAX: usize = 128;

pub(super) fn push_flow(builder: &mut Builder<Flows>, peers: &RowPeers, report: &FlowReport, now: u64) {
    builder.begin_row_at(peers, now);
    let FlowReport {
        info,
        start_time,
        end_time,
        activity,
        total_tx,
        total_rx,
        l7_protocol,
        synack_seq,
        is_new,
        close_type,
    } = report;
    let FlowInfo {
        endpoints,
        flow_id,
        interface_index: _,
        client_mac,
        server_mac,
        vlan,
        first_seen,
        syn_seq,
        is_post_nat: _,
        tunnel,
        is_tunnel_copy: _,
    } = info;
    set_tunnel(&mut builder.columns, tunnel.as_ref());
    set_activity(&mut builder.columns, activity);
    set_row!(builder.columns, {
        client_port: endpoints.client_port,
        interface_index: peers.interface_index,
        flow_id: *flow_id,
        start_time: *start_time.min(end_time),
        time: *end_time,
        duration: end_time.saturating_sub(*first_seen),
        close_type: *close_type as u32,
        is_new_flow: *is_new,
        l7_protocol: *l7_protocol as u32,
        mac_0: *client_mac,
        mac_1: *server_mac,
        vlan: *vlan,
        tcp_flags_bit_0: activity.tx.tcp_flags,
        tcp_flags_bit_1: activity.rx.tcp_flags,
        syn_seq: *syn_seq,
        synack_seq: *synack_seq,
        total_packet_tx: total_tx.packets,
        total_packet_rx: total_rx.packets,
        total_byte_tx: total_tx.bytes,
        total_byte_rx: total_rx.bytes,
        l7_request: activity.l7_request,
        l7_response: activity.l7_response,
        l7_client_error: activity.l7_client_error,
        l7_server_error: activity.l7_server_error,
        l7_timeout: activity.l7_timeout,
        rrt_sum: activity.l7_rrt.sum,
        rrt_count: activity.l7_rrt.count,
        rrt_max: activity.l7_rrt.max,
    });
}

fn set_tunnel<L: Layout>(columns: &mut BatchBuilder<L>, tunnel: Option<&Tunnel>) {
    if let Some(tunnel) = tunnel {
        set_row!(columns, { tunnel_ip_0: tunnel.source, tunnel_ip_1: tunnel.destination });
    }
}

/// How a request was observed.
#[derive(Debug, Clone, Copy)]
pub(super) enum Origin {
    /// In packets. There is no syscall information, so those columns stay empty.
    Packets,
    /// In a process. Holds the threads and coroutines of the request and response, the correlation IDs that
    /// link them to related requests, and how those IDs were determined.
    Process { threads: [u32; 2], coroutines: [u64; 2], traces: [u64; 2], source: SyscallTraceSource },
}

/// An origin's columns: signal source, threads, coroutines, correlation IDs, and how the IDs were determined.
type OriginColumns = (SignalSource, [u32; 2], [u64; 2], [u64; 2], SyscallTraceSource);

impl Origin {
    fn columns(self) -> OriginColumns {
        match self {
            Self::Packets => (SignalSource::Packet, [0; 2], [0; 2], [0; 2], SyscallTraceSource::None),
            Self::Process { threads, coroutines, traces, source } => {
                (SignalSource::Ebpf, threads, coroutines, traces, source)
            }
        }
    }
}

pub(super) fn push_record(
    builder: &mut Builder<Requests>,
    peers: &RowPeers,
    flow: &FlowInfo,
    record: &RequestRecord,
    origin: Origin,
    now: u64,
    truncated: &mut u64,
) {
    let (signal_source, threads, routines, traces, trace_source) = origin.columns();
    builder.begin_row_at(peers, now);
    set_tunnel(&mut builder.columns, flow.tunnel.as_ref());
    let RequestRecord {
        protocol,
        l7_type,
        start_time,
        end_time,
        response_duration,
        waiting_duration,
        version,
        request_id,
        status,
        response_code,
        texts,
        request_length,
        response_length,
        captured_request_byte,
        captured_response_byte,
        req_tcp_seq,
        resp_tcp_seq,
        is_pending: _,
    } = record;
    let mut text = |value, bytes_max| shortened(value, bytes_max, truncated);
    set_row!(builder.columns, {
        client_port: flow.endpoints.client_port, interface_index: peers.interface_index,
        flow_id: flow.flow_id,
        start_time: *start_time.min(end_time),
        time: *end_time,
        response_duration: response_duration.unwrap_or(0),
        waiting_duration: waiting_duration.unwrap_or(0),
        l7_protocol: *protocol as u32,
        l7_type: *l7_type as u32,
        response_status: *status as u32,
        sidecar_hop: peers.hop as u32,
        signal_source: signal_source as u32,
        version_id: text(version, KEY_TEXT_MAX),
        request_type_id: text(texts.request_type(), KEY_TEXT_MAX),
        request_domain_id: text(texts.request_domain(), KEY_TEXT_MAX),
        request_resource: text(texts.request_resource(), LONG_TEXT_MAX),
        endpoint_id: text(texts.endpoint(), KEY_TEXT_MAX),
        response_exception: text(texts.response_exception(), LONG_TEXT_MAX),
        response_result: text(texts.response_result(), LONG_TEXT_MAX),
        trace_id: text(texts.trace_id(), ID_TEXT_MAX),
        span_id: text(texts.span_id(), ID_TEXT_MAX),
        parent_span_id: text(texts.parent_span_id(), ID_TEXT_MAX),
        x_request_id_0: text(texts.x_request_id_request(), ID_TEXT_MAX),
        x_request_id_1: text(texts.x_request_id_response(), ID_TEXT_MAX),
        user_agent_id: text(texts.user_agent(), KEY_TEXT_MAX),
        referer: text(texts.referer(), LONG_TEXT_MAX),
        http_proxy_client: text(texts.http_proxy_client(), KEY_TEXT_MAX),
        socket_path: text(texts.socket_path(), KEY_TEXT_MAX),
        attributes: Map(attributes::pairs(texts.attributes())),
        request_id: *request_id,
        response_code: *response_code,
        request_length: *request_length, response_length: *response_length,
        captured_request_byte: *captured_request_byte, captured_response_byte: *captured_response_byte,
        req_tcp_seq: *req_tcp_seq, resp_tcp_seq: *resp_tcp_seq,
        syscall_trace_id_request: traces[0], syscall_trace_id_response: traces[1],
        syscall_thread_0: threads[0], syscall_thread_1: threads[1],
        syscall_coroutine_0: routines[0], syscall_coroutine_1: routines[1],
        syscall_trace_source: trace_source as u32,
    });
}
