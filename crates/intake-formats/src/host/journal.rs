//! Decodes the entries that `journalctl --output=json --all` prints.

use std::borrow::Cow;

use serde_json::{Map, Value};

use super::{Host, name};
use crate::decode::level;
use crate::{Group, LogRecord};

/// The fields that are read, besides those that every entry has.
pub const JOURNAL_FIELDS: &str =
    "MESSAGE,PRIORITY,SYSLOG_IDENTIFIER,CONTAINER_ID_FULL,CONTAINER_NAME,_PID,_UID,_COMM,_SYSTEMD_UNIT";

/// An entry and its cursor, or `None` if the line is not one. An entry without `_HOSTNAME` is of this host.
pub fn journal(line: &[u8], host: Host<'_>) -> Option<(Group, String)> {
    let entry: Map<String, Value> = serde_json::from_slice(line).ok()?;
    let field = |key: &str| entry.get(key).map_or(Cow::Borrowed(""), text);
    let cursor = entry.get("__CURSOR")?.as_str()?.to_owned();
    let time_us = field("__REALTIME_TIMESTAMP").parse::<i64>().ok();
    let time_ns = time_us.and_then(|time| time.checked_mul(1_000)).unwrap_or(host.now_ns);
    let [pid, unit, identifier, program] = ["_PID", "_SYSTEMD_UNIT", "SYSLOG_IDENTIFIER", "_COMM"].map(field);
    // Any user can set a field without an underscore.
    let of_runtime = |key| if field("_UID") == "0" { field(key) } else { Cow::Borrowed("") };
    let [container_id, container] = ["CONTAINER_ID_FULL", "CONTAINER_NAME"].map(of_runtime);
    // All programs of a user run below `user@UID.service`.
    let service =
        unit.strip_suffix(".service").and_then(|unit| unit.split('@').next()).filter(|it| *it != "user");
    let names = [&*container, service.unwrap_or(""), &*identifier, &*program];
    let service = names.into_iter().find(|name| !name.is_empty()).unwrap_or("");
    let host_name = field("_HOSTNAME");
    let is_local = is_local(&host_name, &field("_BOOT_ID"), host);
    let is_known =
        is_local && container_id.is_empty() && pid.parse().is_ok_and(|pid| (host.had_pid)(pid, time_ns));
    let resource =
        [("process.pid", if is_known { &*pid } else { "" }), ("container.id", name(&container_id))];
    let host_name = if is_local { host.name } else { &*host_name };
    let mut group = super::group("journal", host_name, service, &[], &resource);
    let attributes = [
        ("process.pid", name(&pid)),
        ("systemd.unit", name(&unit)),
        ("syslog.identifier", name(&identifier)),
    ];
    // systemd and Docker give this priority to all that a program prints.
    let stated = if field("PRIORITY") == "6" { level::stated(&field("MESSAGE")) } else { None };
    let template = LogRecord {
        time_ns,
        severity: stated.unwrap_or_else(|| field("PRIORITY").parse().map_or(0, super::severity)),
        attributes: super::non_empty(&attributes),
        ..LogRecord::default()
    };
    super::push(&mut group.logs, &template, field("MESSAGE").trim_end_matches('\n'));
    Some((group, cursor))
}

/// Whether an entry is of this host. The boot ID survives a rename and is the same inside a container. The
/// machine ID would not do, because cloned hosts share it.
fn is_local(host_name: &str, boot_id: &str, host: Host<'_>) -> bool {
    let is_short_for = |short: &str, full: &str| full.split('.').next() == Some(short);
    host_name.is_empty()
        || host_name == host.name
        || is_short_for(host_name, host.name)
        || is_short_for(host.name, host_name)
        || (!boot_id.is_empty() && boot_id == host.boot_id)
}

/// A field is a string, an array of bytes if it is not printable, or an array of those if it is repeated.
fn text(value: &Value) -> Cow<'_, str> {
    match value {
        Value::String(text) => text.into(),
        Value::Array(items) if items.iter().all(Value::is_u64) => {
            let bytes: Vec<u8> = items.iter().filter_map(Value::as_u64).map(|byte| byte as u8).collect();
            String::from_utf8_lossy(&bytes).into_owned().into()
        }
        Value::Array(items) => items.iter().map(text).collect::<Vec<_>>().join("\n").into(),
        _ => "".into(),
    }
}
