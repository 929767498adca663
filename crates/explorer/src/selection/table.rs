//! What differs between requests, spans and logs.

use metaflow_api::explore::Signal;
use metaflow_query::filter::{Scope, quoted};
use metaflow_schema::enums::{LogLevel, ResponseStatus};

#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) signal: Signal,
    pub(crate) scope: Scope,
    /// Integers that order rows and make up their IDs. The first is the time, which many rows may share.
    pub(crate) keys: &'static [&'static str],
    /// The column that leads to a row's trace.
    pub(crate) trace: &'static str,
    /// The fields of a row's details, which comparisons also examine, separated by spaces.
    pub(crate) tags: &'static str,
    /// Likewise, the JSON objects with further fields.
    pub(crate) maps: &'static [&'static str],
}

static REQUESTS: Table = Table {
    signal: Signal::Requests,
    scope: Scope::Requests,
    keys: &[
        "start_time",
        "time",
        "cityHash64(end_time, agent_id, flow_id, req_tcp_seq, resp_tcp_seq, request_id, span_id)",
    ],
    trace: "_id",
    tags: "server endpoint method domain resource protocol version status code exception response_result \
           duration size request_length user_agent trace auto_instance_1 auto_environment_1 auto_namespace_1 \
           pod_cluster_1 pod_group_1 pod_1 pod_node_1 container_1 container.image_1 process_1 host_1 az_1 \
           region_1 ip_1 port client pod_0 host_0 az_0 ip_0",
    maps: &["attribute", "k8s.label_1", "cloud.tag_1", "tag_1"],
};

static SPANS: Table = Table {
    signal: Signal::Spans,
    scope: Scope::Spans,
    keys: &["start_time", "time", "span_key"],
    trace: "trace_id",
    tags: "service span_name span_kind_str status code exception duration peer_service scope_name trace \
           span_id parent_span_id auto_environment auto_namespace pod_cluster pod_group pod pod_node \
           container container.image process host az region ip",
    maps: &["attribute", "resource", "k8s.label", "cloud.tag", "tag"],
};

static LOGS: Table = Table {
    signal: Signal::Logs,
    scope: Scope::Logs,
    keys: &["end_time", "agent_id", "batch_seq", "position"],
    trace: "trace_id",
    tags: "service level severity_text trace span_id tenant pid auto_environment auto_namespace pod_cluster \
           pod_group pod pod_node container container.image process host az region ip",
    maps: &["label", "attribute", "k8s.label", "cloud.tag", "tag"],
};

/// Spans with nothing but what their senders have added.
pub(crate) static SPAN_ATTRIBUTES: Table = Table { tags: "", maps: &["resource", "attribute"], ..SPANS };

impl Table {
    pub(crate) fn of(signal: Signal) -> &'static Self {
        match signal {
            Signal::Requests => &REQUESTS,
            Signal::Spans => &SPANS,
            Signal::Logs => &LOGS,
        }
    }

    pub(crate) fn is_error(&self) -> String {
        if self.signal == Signal::Logs {
            return format!("level >= {}", LogLevel::Error as u8);
        }
        let statuses = ResponseStatus::ERRORS.map(|status| quoted(status.name()));
        format!("response_status_str IN ({})", statuses.join(", "))
    }

    /// The numbers of all rows and of the failed ones. Weights include the rows that were sampled out.
    pub(crate) fn counts(&self, is_weighted: bool) -> [String; 2] {
        if is_weighted && self.signal != Signal::Logs {
            return ["sum(weight)".to_owned(), format!("sumIf(weight, {})", self.is_error())];
        }
        ["count()".to_owned(), format!("countIf({})", self.is_error())]
    }
}
