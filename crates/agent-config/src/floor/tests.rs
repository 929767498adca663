//! What a node can and cannot change on a host.

use super::*;
use crate::{RemoteConfig, changes};

const HOST: &str = r#"
capture = { interfaces = ["eth0", "eth1"] }
ebpf = { enabled = "off", tls = false, only_ports = [80], excluded_processes = ["vault"] }
profile = { on_cpu = false, excluded_processes = ["vault"] }
redaction = { patterns = ["acct-\\d+"] }
requests.attribute_headers = ["x-plan"]
"#;

/// The keys that change with their new values, and the refused keys.
fn apply(remote: &str) -> (Vec<String>, Vec<String>) {
    let host = Config::parse(HOST).unwrap();
    let (config, refused) = RemoteConfig::parse(remote).unwrap().over(&host).unwrap();
    let changes = changes(&host, &config).into_iter();
    (
        changes.map(|change| format!("{} = {}", change.key, change.new)).collect(),
        refused.into_iter().map(|refused| refused.key).collect(),
    )
}

#[test]
fn every_setting_has_a_rule() {
    let mut keys = Vec::new();
    for (key, value) in Table::try_from(Config::default()).unwrap() {
        match value {
            Value::Table(section) if rule(&key) != Some(Rule::Local) => {
                keys.extend(section.keys().map(|name| format!("{key}.{name}")));
            }
            _ => keys.push(key),
        }
    }
    keys.push("token_file".to_owned());
    keys.sort();
    let mut classified: Vec<&str> = RULES.iter().map(|(key, _)| *key).collect();
    classified.sort_unstable();
    assert_eq!(keys, classified, "decide in floor::RULES how a node may change each setting");
}

#[test]
fn a_node_cannot_go_beyond_the_host() {
    for remote in [
        "redaction.enabled = false",
        "redaction.patterns = []",
        r#"requests.request_id_headers = ["x-vault-key"]"#,
        r#"requests.trace_headers = ["traceparent", "x-auth"]"#,
        r#"requests.attribute_headers = ["ocp-apim-subscription-key"]"#,
        r#"limits.memory_max = "9000 GiB""#,
        "limits.cpu_percent_max = 101",
        "limits.disk_free_min = 0",
        "limits.request_rows_max = 0",
        r#"spool.bytes_max = "9000 GiB""#,
        r#"spool.flush_interval = "1ms""#,
        r#"capture.ring = "900 GiB""#,
        "capture.excluded_ports = []",
        "capture.interfaces = []",
        r#"capture.interfaces = ["lo"]"#,
        r#"ebpf.enabled = "auto""#,
        "ebpf.tls = true",
        "ebpf.only_ports = [80, 443]",
        "ebpf.excluded_processes = []",
        "profile.on_cpu = true",
        "profile.jvm_attach = true",
        r#"metrics.interval = "1s""#,
        "profile.excluded_processes = []",
        &format!(r#"plugins.modules = ["a@{}"]"#, "0".repeat(64)),
    ] {
        let key = remote.split(' ').next().unwrap().to_owned();
        assert_eq!(apply(remote), (vec![], vec![key]), "{remote}");
    }
}

#[test]
fn a_node_can_tighten() {
    for remote in [
        "enabled = false",
        r#"limits.memory_max = "128 MiB""#,
        r#"limits.disk_free_min = "1 GiB""#,
        "limits.request_rows_max = 5",
        r#"spool.flush_interval = "1s""#,
        r#"capture.interfaces = ["eth1"]"#,
        r#"ebpf.only_processes = ["nginx"]"#,
        "redaction.query_allowlist = []",
        r#"requests.attribute_headers = ["X-Plan", "content-type"]"#,
        "profile.off_cpu = true",
    ] {
        assert_eq!(apply(remote), (vec![remote.to_owned()], vec![]));
    }
}

#[test]
fn lists_are_combined_and_allowed_settings_apply_beside_refused_ones() {
    let (changed, refused) = apply(
        r#"
        enabled = false
        ebpf.excluded_processes = ["curl"]
        redaction = { enabled = false, query_allowlist = ["page", "password"], patterns = ["x"] }
        "#,
    );
    let expected = [
        r#"ebpf.excluded_processes = ["vault", "curl"]"#,
        "enabled = false",
        r#"redaction.patterns = ['acct-\d+', "x"]"#,
        r#"redaction.query_allowlist = ["page"]"#,
    ];
    assert_eq!(changed, expected);
    assert_eq!(refused, ["redaction.enabled", "redaction.query_allowlist"]);
}

#[test]
fn a_node_cannot_stop_delivery_with_the_flush_interval() {
    let remote = RemoteConfig::parse(r#"spool.flush_interval = "500years""#);
    let error = remote.and_then(|remote| remote.over(&Config::default())).unwrap_err();
    assert!(format!("{error:#}").contains("at most 1m"), "{error:#}");
}

#[test]
fn a_node_cannot_load_code_into_processes() {
    for remote in [r#"ebpf.java_agent = ["java"]"#, r#"ebpf.nodejs_agent = ["node"]"#] {
        let error = RemoteConfig::parse(remote).unwrap_err();
        assert!(error.to_string().contains("only be set locally"), "{error}");
    }
}

#[test]
fn a_node_cannot_open_ports_or_read_files() {
    for remote in ["receivers.enabled = true", "logs.journal = true", r#"logs.files = [{ path = "/etc/*" }]"#]
    {
        assert!(RemoteConfig::parse(remote).unwrap_err().to_string().contains("only be set locally"));
    }
}
