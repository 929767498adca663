//! DeepFlow's tags and tables that have to be computed from ours. The catalog has the plain aliases.

use metaflow_schema::{
    catalog::LogicalTable,
    enums::{CloseType, ObservationPoint, ResponseStatus, SignalSource},
};

use crate::{plan::has_field, selection::Name};

/// Each tag, a tag that the table needs for it, and its definition in SQL. `{}` is the side suffix.
const TAGS: &[(&str, &str, &str)] = &[
    ("app_service", "auto_service{}", "auto_service{}"),
    ("app_instance", "auto_instance{}", "auto_instance{}"),
    ("host_hostname", "host{}", "host{}"),
    ("host_hostname_id", "host{}", "host_id{}"),
    ("host_ip", "host{}", "host.ip{}"),
    ("host_ip_id", "host{}", "host_id{}"),
    ("chost_hostname", "chost{}", "chost{}"),
    ("chost_hostname_id", "chost{}", "chost_id{}"),
    ("pod_node_hostname", "pod_node{}", "pod_node{}"),
    ("pod_node_hostname_id", "pod_node{}", "pod_node_id{}"),
    ("time_str", "time", "toString(time)"),
    ("attribute.file_name", "file_name", "file_name"),
    ("event_desc", "executable", "concat(event_type, ' ', process_kname)"),
    ("capture_nic_type_str", "response_status", "signal_source_str"),
    // DeepFlow's value for traffic that is captured on its own host, rather than mirrored from a switch.
    ("capture_network_type", "observation_point", "toUInt8(3)"),
    ("capture_network_type_id", "observation_point", "toUInt8(3)"),
];

/// The ways in which a flow fails because of its server, and because of its client.
const SERVER_FAULTS: [CloseType; 5] = [
    CloseType::ServerReset,
    CloseType::ClientSynRepeat,
    CloseType::ServerHalfClose,
    CloseType::ServerEstablishReset,
    CloseType::ServerQueueFull,
];
const CLIENT_FAULTS: [CloseType; 5] = [
    CloseType::ClientReset,
    CloseType::ServerSynAckRepeat,
    CloseType::ClientHalfClose,
    CloseType::ClientEstablishReset,
    CloseType::ClientPortReuse,
];
/// DeepFlow's values of `capture_nic_type`.
const NIC_EBPF: u8 = 7;
const NIC_OTEL: u8 = 8;

/// A tag as an expression on the table's own.
pub(super) struct Definition {
    pub(super) sql: String,
    /// A caveat for the client.
    pub(super) note: Option<&'static str>,
}

/// Defines a name that the table does not have.
pub(super) fn definition(family: &'static LogicalTable, name: &str) -> Option<Definition> {
    let base = name.strip_suffix("_0").or_else(|| name.strip_suffix("_1")).unwrap_or(name);
    let enum_tags = enum_tags();
    let enum_tags = enum_tags.iter().map(|(tag, needed, sql)| (*tag, *needed, sql.as_str()));
    let (_, needed, sql) = TAGS
        .iter()
        .copied()
        .chain(enum_tags)
        .find(|(tag, needed, _)| *tag == if needed.contains("{}") { base } else { name })?;
    let [needed, sql] = [needed, sql].map(|text| text.replace("{}", &name[base.len()..]));
    let note = sql
        .contains("observation_point")
        .then_some("signal_source depends on the observation point, so each side's observation counts");
    (!has_field(family, name) && has_field(family, &needed)).then_some(Definition { sql, note })
}

/// Whether a query on the table can use this name.
pub(crate) fn is_column(family: &'static LogicalTable, name: &str) -> bool {
    has_field(family, name) || definition(family, name).is_some()
}

/// The tag and table that have the values of a defined tag.
pub(super) fn listed_as(family: &'static LogicalTable, tag: &Name) -> Option<(Name, Option<Name>)> {
    let Definition { sql, note: _ } = definition(family, &tag.text)?;
    let name = |text: &str| Name { text: text.to_owned(), position: tag.position };
    let requests = Some(name("flow_log.l7_flow_log"));
    match tag.text.as_str() {
        "signal_source" => Some((name("signal_source"), requests)),
        "status" => Some((name("response_status"), requests)),
        _ => (!sql.contains('(')).then(|| (name(&sql), None)),
    }
}

/// The hourly table that serves a daily one.
pub(super) fn hours_table(name: &str) -> Option<String> {
    name.strip_suffix(".1d").map(|family| format!("{family}.1h"))
}

/// Like [`TAGS`], for the definitions that contain enum values.
fn enum_tags() -> [(&'static str, &'static str, String); 5] {
    let [server_faults, client_faults] =
        [SERVER_FAULTS, CLIENT_FAULTS].map(|types| types.map(|it| (it as u8).to_string()).join(", "));
    let [(server, server_name), (client, client_name), (ok, ok_name)] =
        [ResponseStatus::ServerError, ResponseStatus::ClientError, ResponseStatus::Normal]
            .map(|it| (it as u8, it.name()));
    let [(packet, packet_name), (ebpf, ebpf_name), (otel, _)] =
        [SignalSource::Packet, SignalSource::Ebpf, SignalSource::Otel].map(|it| (it as u8, it.name()));
    let processes =
        [ObservationPoint::ClientProcess.name(), ObservationPoint::ServerProcess.name()].join("', '");
    let status = format!(
        "multiIf(close_type IN ({server_faults}), {server}, close_type IN ({client_faults}), {client}, {ok})"
    );
    let status_name = format!(
        "multiIf(status = {server}, '{server_name}', status = {client}, '{client_name}', '{ok_name}')"
    );
    let source = format!("if(observation_point IN ('{processes}'), {ebpf}, {packet})");
    let source_name = format!("if(signal_source = {ebpf}, '{ebpf_name}', '{packet_name}')");
    let nic = format!("multiIf(signal_source = {ebpf}, {NIC_EBPF}, signal_source = {otel}, {NIC_OTEL}, 0)");
    [
        ("status", "close_type", status),
        ("status_str", "close_type", status_name),
        ("signal_source", "start_second", source),
        ("signal_source_str", "start_second", source_name),
        ("capture_nic_type", "response_status", nic),
    ]
}
