//! Works out where telemetry comes from, by its resource attributes or else by its labels.

use metaflow_receivers::{Labels, Protocol};
use metaflow_schema::origin::Origin;

use crate::Conversion;

/// What identifies the source of a series, log stream or span.
pub(crate) struct Source<'a> {
    origin: Origin<'a>,
    /// The service name that it gave.
    pub(crate) service: &'a str,
    /// Whether the labels tell it from other sources.
    is_labeled: bool,
}

/// The value of [`Origin::sender`] for a request.
pub(crate) fn sender(conversion: &Conversion<'_>) -> String {
    let address = conversion.arrival.sender;
    if address.is_loopback() { conversion.intake.config.host_name.clone() } else { address.to_string() }
}

impl<'a> Source<'a> {
    pub(crate) fn new(protocol: Protocol, sender: &'a str, resource: &'a Labels, labels: &'a Labels) -> Self {
        match protocol {
            Protocol::RemoteWrite => Self::scraped(sender, labels),
            Protocol::Influx | Protocol::Loki => Self::from_labels(sender, labels),
            Protocol::Otlp(_) | Protocol::Sentry | Protocol::SkyWalking(_) => {
                Self::from_resource(sender, resource)
            }
        }
    }

    /// Only `instance` names the target; a label such as `host` may mean anything. A series without it, such
    /// as the result of a rule, is about no host.
    fn scraped(sender: &'a str, labels: &'a Labels) -> Self {
        let (host, port) = split_port(first(labels, &["instance"]));
        let origin = Origin { host, port, ..Origin::default() };
        let is_local = !host.is_empty() && origin.is_sender();
        let origin = Origin { sender: if is_local { sender } else { "" }, ..origin };
        Self { origin, service: first(labels, &["job"]), is_labeled: !is_local }
    }

    fn from_labels(sender: &'a str, labels: &'a Labels) -> Self {
        let (host, port) = split_port(first(labels, &["host", "hostname", "host_name", "instance"]));
        let origin = Origin {
            sender,
            host,
            port,
            pid: 0,
            container_id: first(labels, &["container_id"]),
            pod_uid: first(labels, &["k8s_pod_uid", "pod_uid"]),
        };
        let service = first(labels, &["service_name", "service", "job"]);
        Self { origin, service: named(service), is_labeled: !origin.is_sender() }
    }

    fn from_resource(sender: &'a str, resource: &'a Labels) -> Self {
        // A pod has its own PIDs and host name.
        let is_pod = resource.iter().any(|(name, _)| name.starts_with("k8s."));
        let instance = first(resource, &["service.instance.id"]);
        // A collector that scrapes puts the target's address there.
        let target = Some(split_port(instance)).filter(|(_, port)| *port != 0);
        let (host, port) = match first(resource, &["k8s.pod.ip", "k8s.node.name", "host.name"]) {
            "" => target.unwrap_or_default(),
            host => (host, 0),
        };
        let is_local = target.is_some_and(|(host, _)| Origin { host, ..Origin::default() }.is_sender());
        let origin = Origin {
            sender,
            host,
            port,
            pid: if is_pod { 0 } else { first(resource, &["process.pid"]).parse().unwrap_or(0) },
            container_id: first(resource, &["container.id"]),
            pod_uid: first(resource, &["k8s.pod.uid"]),
        };
        let service = named(first(resource, &["service.name"]));
        Self { origin, service, is_labeled: !instance.is_empty() && !is_local }
    }

    /// The value of the batch field `origin`.
    pub(crate) fn origin(&self) -> String {
        self.origin.encode()
    }

    /// What a series needs in addition to its labels, so that the samples of two sources are never mixed.
    pub(crate) fn discriminator(&self) -> String {
        if self.is_labeled {
            return String::new();
        }
        let Origin { sender, host, port: _, pid, container_id, pod_uid } = self.origin;
        let host = if self.origin.is_sender() { sender } else { host };
        let place = [container_id, pod_uid].into_iter().find(|id| !id.is_empty()).unwrap_or(host);
        if pid == 0 { place.to_owned() } else { format!("{place}/{pid}") }
    }
}

/// The value of the first of these labels that is set, or an empty string.
pub(crate) fn first<'a>(labels: &'a Labels, names: &[&str]) -> &'a str {
    names.iter().find_map(|name| labels.get(name).filter(|value| !value.is_empty())).unwrap_or("")
}

/// Splits `web:80` or `[::1]:80`. The port is 0 if there is none.
fn split_port(address: &str) -> (&str, u16) {
    let parts = address.rsplit_once(':').filter(|(host, _)| host.ends_with(']') || !host.contains(':'));
    match parts.map(|(host, port)| (host, port.parse())) {
        // Go programs write `:9100` for all local addresses.
        Some(("", Ok(port))) => ("localhost", port),
        Some((host, Ok(port))) => (host.trim_matches(['[', ']']), port),
        _ => (address, 0),
    }
}

/// SDKs and Loki use a placeholder for a service without a name.
fn named(service: &str) -> &str {
    if service == "unknown_service" { "" } else { service }
}
