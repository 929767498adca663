//! The contents of a service registry: services and the addresses of their instances.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::{IpAddr, SocketAddr},
    path::Path,
};

use anyhow::Context as _;
use metaflow_protocols::percent_decoded;
use metaflow_schema::enums::Kind;
use metaflow_wire::{Place, Resource, ResourceKey};

use super::{Report, resolver::is_host_name};

/// Maximum number of instances reported per registry.
const INSTANCES_MAX: usize = 100_000;
/// Nodes accept at most this many addresses per resource. Further instances go into another resource with the
/// same name.
const ADDRESSES_MAX: usize = 250;
/// Nodes ignore resources with longer keys.
const KEY_BYTES_MAX: usize = 200;
/// Memory for all attributes of a registry, and for those of one service, which its resources repeat.
const ATTRIBUTE_BYTES_MAX: usize = 32 << 20;
const SERVICE_ATTRIBUTE_BYTES_MAX: usize = 128 << 10;
/// The memory that an attribute takes beyond its text, which is mostly the set of its values.
const ATTRIBUTE_OVERHEAD_BYTES: usize = 400;
/// IP protocol number of TCP.
const TCP: u32 = 6;

/// Reads `user:password` from the file configured by `setting`.
pub(super) async fn read_credentials(setting: &str, path: &Path) -> anyhow::Result<(String, String)> {
    let text = tokio::fs::read_to_string(path).await;
    let text = text.with_context(|| format!("failed to read sources.{setting} {}", path.display()))?;
    let login = text.trim().split_once(':').map(|(user, password)| (user.to_owned(), password.to_owned()));
    login.with_context(|| format!("{} must contain user:password", path.display()))
}

/// Extracts the address and port from `dubbo://10.0.0.7:20880/shop.Orders` or a bare `10.0.0.7:20880`.
pub(super) fn address_and_port(url: &str) -> Option<(&str, u16)> {
    let place = url.split_once("://").map_or(url, |(_, rest)| rest);
    let (address, port) = place.split(['/', '?']).next()?.rsplit_once(':')?;
    Some((address, port.parse().ok()?))
}

#[derive(Debug, Default)]
pub(super) struct RegistrySnapshot {
    services: BTreeMap<String, Service>,
    /// Service, host name and port of each instance that registered with a host name.
    on_named_hosts: BTreeSet<(String, String, u16)>,
    instances: usize,
    dropped: usize,
    attribute_bytes: usize,
    dropped_attributes: usize,
}

#[derive(Debug, Default)]
struct Service {
    instances: BTreeSet<SocketAddr>,
    /// Each attribute has a set of values, because instances may differ.
    attributes: BTreeMap<String, BTreeSet<String>>,
    attribute_bytes: usize,
}

impl RegistrySnapshot {
    /// Adds an instance by IP address or host name.
    pub(super) fn add(&mut self, service: &str, address: &str, port: u16) {
        let address = address.trim_start_matches('[').trim_end_matches(']');
        if let Ok(ip) = address.parse() {
            self.add_at(service, ip, port);
        } else if is_host_name(address) && port != 0 && !service.is_empty() {
            if self.on_named_hosts.len() < INSTANCES_MAX {
                self.on_named_hosts.insert((service.to_owned(), address.to_owned(), port));
            } else {
                self.dropped += 1;
            }
        }
    }

    /// Adds an instance, ignoring addresses such as 127.0.0.1 that do not identify a particular machine.
    fn add_at(&mut self, service: &str, ip: IpAddr, port: u16) {
        let ip = ip.to_canonical();
        let is_routable = !ip.is_loopback() && !ip.is_unspecified() && port != 0;
        if !is_routable || service.is_empty() {
            return;
        }
        if self.instances >= INSTANCES_MAX {
            self.dropped += 1;
            return;
        }
        let instances = &mut self.services.entry(service.to_owned()).or_default().instances;
        self.instances += usize::from(instances.insert(SocketAddr::new(ip, port)));
    }

    /// Adds an attribute reported by an instance.
    pub(super) fn add_attribute(&mut self, service: &str, name: &str, value: &str) {
        let Some(service) = self.services.get_mut(service) else { return };
        let bytes = match service.attributes.get(name) {
            Some(values) if values.contains(value) => return,
            Some(_) => value.len() + 2 * size_of::<String>(),
            None => name.len() + value.len() + ATTRIBUTE_OVERHEAD_BYTES,
        };
        if self.attribute_bytes + bytes > ATTRIBUTE_BYTES_MAX
            || service.attribute_bytes + bytes > SERVICE_ATTRIBUTE_BYTES_MAX
        {
            self.dropped_attributes += 1;
            return;
        }
        self.attribute_bytes += bytes;
        service.attribute_bytes += bytes;
        service.attributes.entry(name.to_owned()).or_default().insert(value.to_owned());
    }

    /// Adds a Dubbo provider from the percent-encoded URL that it registers per interface:
    /// `dubbo://10.0.0.7:20880/shop.Orders?application=orders`. An application serves many interfaces on one
    /// port, so the application is used as the service.
    pub(super) fn add_provider(&mut self, interface: &str, url: &str) {
        let url = percent_decoded(url.as_bytes());
        let url = String::from_utf8_lossy(&url);
        let mut parameters = url.split(['?', '&']).skip(1);
        let application = parameters.find_map(|pair| pair.strip_prefix("application="));
        if let Some((address, port)) = address_and_port(&url) {
            self.add(application.filter(|name| !name.is_empty()).unwrap_or(interface), address, port);
        }
    }

    /// Reports a full snapshot of the registry to the node.
    pub(super) async fn send_to(mut self, source: &str, report: &mut Report) -> anyhow::Result<()> {
        let on_named_hosts = std::mem::take(&mut self.on_named_hosts);
        let found = report.look_up(on_named_hosts.iter().map(|(_, host, _)| host.clone()).collect()).await;
        for (service, host, port) in on_named_hosts {
            found.addresses(&host).iter().for_each(|ip| self.add_at(&service, *ip, port));
        }
        if self.dropped > 0 {
            report.fail(&format!("more than {INSTANCES_MAX} instances: {} were dropped", self.dropped));
        }
        if self.dropped_attributes > 0 {
            report.fail(&format!("too many tags and metadata: {} were dropped", self.dropped_attributes));
        }
        report.snapshot(self.resources(source)).await
    }

    pub(super) fn resources(self, source: &str) -> Vec<Resource> {
        let mut resources = Vec::new();
        for (name, Service { instances, attributes, attribute_bytes: _ }) in self.services {
            let join = |values: BTreeSet<String>| values.into_iter().collect::<Vec<_>>().join(", ");
            let attributes: HashMap<_, _> =
                attributes.into_iter().map(|(name, values)| (name, join(values))).collect();
            let places: Vec<Place> = instances.into_iter().map(place).collect();
            for (part, places) in places.chunks(ADDRESSES_MAX).enumerate() {
                let part = if part == 0 { String::new() } else { format!("#{part}") };
                let key = fit(format!("{source}/{name}{part}"), KEY_BYTES_MAX);
                let key = ResourceKey { kind: Kind::Service as u32, key };
                let (name, places, attributes) = (name.clone(), places.to_vec(), attributes.clone());
                resources.push(Resource { key: Some(key), name, places, attributes, ..Default::default() });
            }
        }
        resources
    }
}

/// Replaces the end of an identifier that is too long with a hash of all of it.
pub(super) fn fit(mut text: String, bytes_max: usize) -> String {
    if text.len() > bytes_max {
        // FNV-1a, because agents of all releases must agree on the result.
        let mix = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        let suffix = format!("~{:016x}", text.bytes().fold(0xcbf2_9ce4_8422_2325, mix));
        text.truncate(text.floor_char_boundary(bytes_max.saturating_sub(suffix.len())));
        text.push_str(&suffix);
    }
    text
}

fn place(address: SocketAddr) -> Place {
    let ip = match address.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    Place { ip, port: address.port().into(), ip_protocol: TCP, prefix_length: 0 }
}

/// Formats services and their addresses for tests: `orders 10.0.0.7:8080/6`.
#[cfg(test)]
pub(super) fn summarize(resources: Vec<Resource>) -> Vec<String> {
    let short = |resource: Resource| {
        let resource = serde_json::to_value(super::json::JsonResource::from(resource)).unwrap();
        let places = resource["places"].as_array().unwrap().iter().map(|place| place.as_str().unwrap());
        let name = resource["name"].as_str().unwrap();
        std::iter::once(name).chain(places).collect::<Vec<_>>().join(" ")
    };
    resources.into_iter().map(short).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::mpsc;

    use super::*;

    #[test]
    fn keys_fit_the_limit_and_stay_distinct() {
        let mut registered = RegistrySnapshot::default();
        ["a", "orders-eu", "orders-us"].into_iter().for_each(|name| registered.add(name, "10.0.0.7", 80));
        let source = "n".repeat(195);
        let keys =
            BTreeSet::from_iter(registered.resources(&source).into_iter().map(|it| it.key.unwrap().key));
        assert!(keys.len() == 3 && keys.iter().all(|key| key.len() <= KEY_BYTES_MAX), "{keys:?}");
        assert!(keys.contains(&format!("{source}/a")));
    }

    #[test]
    fn a_service_with_endless_tags_leaves_room_for_those_of_others() {
        let mut registered = RegistrySnapshot::default();
        registered.add("flood", "10.0.0.7", 80);
        registered.add("web", "10.0.0.8", 80);
        (0..40_000).for_each(|tag| registered.add_attribute("flood", "tags", &format!("{tag:1000}")));
        registered.add_attribute("web", "tags", "v1");
        assert!(registered.dropped_attributes > 0);
        let resources = registered.resources("consul");
        assert!(resources[0].attributes["tags"].len() <= SERVICE_ATTRIBUTE_BYTES_MAX);
        assert_eq!(resources[1].attributes["tags"], "v1");
    }

    #[test]
    fn instances_become_service_addresses() {
        let mut registered = RegistrySnapshot::default();
        for (service, address, port) in [
            ("orders", "10.0.0.8", 8080),
            ("orders", "10.0.0.7", 8080),
            ("orders", "10.0.0.7", 8080),
            ("users", "[fd00::1]", 80),
            ("users", "::ffff:10.0.0.9", 80),
            ("nowhere", "127.0.0.1", 80),
            ("nowhere", "0.0.0.0", 80),
            ("nowhere", "10.0.0.7", 0),
            ("nowhere", "orders.example", 80),
            ("", "10.0.0.7", 80),
        ] {
            registered.add(service, address, port);
        }
        let expected = ["orders 10.0.0.7:8080/6 10.0.0.8:8080/6", "users 10.0.0.9:80/6 [fd00::1]:80/6"];
        assert_eq!(summarize(registered.resources("registry")), expected);
    }

    #[tokio::test]
    async fn instance_host_names_are_resolved() {
        let (node, mut reported) = mpsc::channel(1);
        let mut report = Report::new("registry".to_owned(), node, Arc::default());
        let mut registered = RegistrySnapshot::default();
        // A numeric host name resolves without DNS.
        registered.add("orders", "0x0a000007", 80);
        registered.add("orders", "no-such-host.invalid", 80);
        registered.send_to("registry", &mut report).await.unwrap();
        assert_eq!(summarize(reported.recv().await.unwrap().resources), ["orders 10.0.0.7:80/6"]);
    }

    #[test]
    fn large_service_is_split_into_several_resources() {
        let mut registered = RegistrySnapshot::default();
        (1..=600).for_each(|port| registered.add("orders", "10.0.0.7", port));
        let resources = registered.resources("registry");
        let parts = resources
            .iter()
            .map(|resource| (resource.key.as_ref().unwrap().key.as_str(), resource.places.len()));
        let expected = [("registry/orders", 250), ("registry/orders#1", 250), ("registry/orders#2", 100)];
        assert_eq!(parts.collect::<Vec<_>>(), expected);
        assert!(resources.iter().all(|resource| resource.name == "orders"));
    }
}
