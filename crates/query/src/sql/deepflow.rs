//! DeepFlow's tags and tables that have to be computed from ours. The catalog has the plain aliases.

use metaflow_schema::catalog::LogicalTable;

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
    (
        "status",
        "close_type",
        "multiIf(close_type IN (2, 7, 8, 14, 17), 3, close_type IN (9, 10, 11, 13, 16), 4, 0)",
    ),
    ("status_str", "close_type", "multiIf(status = 3, 'server error', status = 4, 'client error', 'normal')"),
    ("signal_source", "start_second", "if(observation_point IN ('c-p', 's-p'), 3, 0)"),
    ("signal_source_str", "start_second", "if(signal_source = 3, 'ebpf', 'packet')"),
    ("capture_nic_type", "response_status", "multiIf(signal_source = 3, 7, signal_source = 4, 8, 0)"),
    ("capture_nic_type_str", "response_status", "signal_source_str"),
    // DeepFlow's value for traffic that is captured on its own host, rather than mirrored from a switch.
    ("capture_network_type", "observation_point", "toUInt8(3)"),
    ("capture_network_type_id", "observation_point", "toUInt8(3)"),
];

/// A tag as an expression on the table's own.
pub(super) struct Definition {
    pub(super) sql: String,
    /// A caveat for the client.
    pub(super) note: Option<&'static str>,
}

/// Defines a name that the table does not have.
pub(super) fn definition(family: &'static LogicalTable, name: &str) -> Option<Definition> {
    let base = name.strip_suffix("_0").or_else(|| name.strip_suffix("_1")).unwrap_or(name);
    let (_, needed, sql) =
        TAGS.iter().find(|(tag, needed, _)| *tag == if needed.contains("{}") { base } else { name })?;
    let [needed, sql] = [needed, sql].map(|text| text.replace("{}", &name[base.len()..]));
    let note = sql
        .contains("observation_point")
        .then_some("signal_source depends on the observation point, so each side's observation counts");
    (!has_field(family, name) && has_field(family, &needed)).then_some(Definition { sql, note })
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
