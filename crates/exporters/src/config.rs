//! The sinks of each signal, and the exporters among them.

use std::{collections::BTreeMap, fmt, path::PathBuf};

use anyhow::{Context as _, ensure};
use metaflow_actors::writer::sinks::Signal;
use metaflow_agent_config::Size;
use serde::Deserialize;

const MIB: u64 = 1 << 20;

/// The name of ClickHouse in a list of sinks.
pub(crate) const STORE_SINK: &str = "store";

/// For each signal, `store` and the names of exporters.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Sinks {
    pub metrics: Vec<String>,
    pub logs: Vec<String>,
    pub spans: Vec<String>,
    pub requests: Vec<String>,
}

/// Another back end.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Exporter {
    pub protocol: ExportProtocol,
    /// For OTLP, without the signal's path.
    pub url: String,
    /// CA certificates (PEM). Required for an https URL.
    pub ca: Option<PathBuf>,
    /// A file with a bearer token, or with the password of `user`.
    pub token_file: Option<PathBuf>,
    /// The user for basic authentication.
    pub user: Option<String>,
    /// Disk space for rows that wait to be sent.
    #[serde(default = "default_queue_size")]
    pub queue_size: Size,
}

/// Readers see this among the node's settings, and some services put their key in the URL's path or query.
impl fmt::Debug for Exporter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { protocol, url, ca, token_file, user, queue_size } = self;
        let origin = url.parse().map(|url: reqwest::Url| url.origin().ascii_serialization());
        formatter
            .debug_struct("Exporter")
            .field("protocol", protocol)
            .field("url", &format!("{}/(hidden)", origin.unwrap_or_default()))
            .field("ca", ca)
            .field("token_file", token_file)
            .field("user", user)
            .field("queue_size", queue_size)
            .finish()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExportProtocol {
    /// OTLP over HTTP, as protobuf.
    Otlp,
    /// Prometheus remote write 1.0.
    RemoteWrite,
}

fn default_queue_size() -> Size {
    Size(1_024 * MIB)
}

impl Default for Sinks {
    fn default() -> Self {
        let store = || vec![STORE_SINK.to_owned()];
        Self { metrics: store(), logs: store(), spans: store(), requests: store() }
    }
}

impl Sinks {
    /// Each signal with the name of its setting and its sinks.
    pub fn by_signal(&self) -> [(Signal, &'static str, &[String]); 4] {
        let Self { metrics, logs, spans, requests } = self;
        [
            (Signal::Metrics, "metrics", metrics),
            (Signal::Logs, "logs", logs),
            (Signal::Spans, "spans", spans),
            (Signal::Requests, "requests", requests),
        ]
    }

    pub fn check(&self, exporters: &BTreeMap<String, Exporter>, insecure: bool) -> anyhow::Result<()> {
        for (signal, key, names) in self.by_signal() {
            ensure!(!names.is_empty(), "sinks.{key} is empty: its data would be acknowledged and discarded");
            for name in names.iter().filter(|name| *name != STORE_SINK) {
                let exporter = exporters.get(name);
                let exporter =
                    exporter.with_context(|| format!("sinks.{key}: there is no exporters.{name}"))?;
                ensure!(
                    exporter.protocol == ExportProtocol::Otlp || signal == Signal::Metrics,
                    "sinks.{key}: {name} uses remote write, which carries only metrics"
                );
            }
        }
        for (name, exporter) in exporters {
            ensure!(name != STORE_SINK, "exporters.{name}: choose another name");
            let is_used = self.by_signal().iter().any(|(_, _, names)| names.contains(name));
            ensure!(is_used, "exporters.{name} gets no data: add \"{name}\" to a signal in [sinks]");
            exporter.check(&format!("exporters.{name}"), insecure)?;
        }
        Ok(())
    }
}

impl Exporter {
    fn check(&self, key: &str, insecure: bool) -> anyhow::Result<()> {
        let Self { protocol, url, ca, token_file, user, queue_size } = self;
        let url: reqwest::Url = url.parse().with_context(|| format!("{key}.url is not a valid URL"))?;
        let scheme = if ca.is_some() { "https" } else { "http" };
        ensure!(
            url.scheme() == scheme,
            "{key}.url must start with {scheme}://; use https:// if and only if {key}.ca is set"
        );
        ensure!(
            url.username().is_empty() && url.password().is_none(),
            "{key}.url must not contain a user or password; set {key}.user and {key}.token_file instead"
        );
        let has_signal = ["/v1/metrics", "/v1/logs", "/v1/traces"].iter().any(|it| url.path().ends_with(it));
        ensure!(
            *protocol != ExportProtocol::Otlp || (url.query().is_none() && !has_signal),
            "{key}.url must be the base URL, to which /v1/metrics, /v1/logs and /v1/traces are appended"
        );
        ensure!(
            insecure || ca.is_some() || url.host_str().is_some_and(metaflow_tls::is_local),
            "{key}.url: data would be sent to another machine unencrypted: use https:// and set {key}.ca, or \
             set insecure = true"
        );
        ensure!(user.is_none() || token_file.is_some(), "{key}.user is set without {key}.token_file");
        ensure!((MIB..=1 << 36).contains(&queue_size.0), "{key}.queue_size must be 1MiB to 64GiB");
        Ok(())
    }
}
