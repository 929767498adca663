//! The JSON representation of resources, printed by `metaflow-agent discovery` and accepted in discovery
//! files. See docs/discovery.md.

use std::{collections::BTreeMap, net::IpAddr};

use anyhow::Context as _;
use metaflow_schema::enums::{Kind, RESOURCE_KINDS_END};
use metaflow_wire::{Place, Resource, ResourceKey};
use serde::{Deserialize, Serialize};

use super::{Report, resolver::is_host_name};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct JsonResource {
    kind: String,
    key: String,
    #[serde(default)]
    name: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    detail: String,
    /// Maps each parent's kind to its key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    parents: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    places: Vec<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    attributes: BTreeMap<String, String>,
}

impl JsonResource {
    pub(super) fn new(kind: &str, key: &str, name: &str) -> Self {
        Self { kind: kind.to_owned(), key: key.to_owned(), name: name.to_owned(), ..Self::default() }
    }

    /// Adds a parent, unless `key` is empty.
    pub(super) fn with_parent(mut self, kind: &str, key: &str) -> Self {
        if !key.is_empty() {
            self.parents.insert(kind.to_owned(), key.to_owned());
        }
        self
    }

    pub(super) fn with_attribute(mut self, name: &str, value: &str) -> Self {
        self.attributes.insert(name.to_owned(), value.to_owned());
        self
    }

    /// Adds an address at which the resource is reachable, unless it is empty.
    pub(super) fn add_address(&mut self, place: &str) {
        if !place.is_empty() {
            self.places.push(place.to_owned());
        }
    }

    /// Adds a cloud tag. The `Name` tag becomes the resource's display name.
    pub(super) fn add_tag(&mut self, name: &str, value: String) {
        if name == "Name" && !value.is_empty() {
            // Display names are not unique, so keep the key as the detail.
            (self.name, self.detail) = (value, self.key.clone());
        } else {
            self.attributes.insert(format!("tag.{name}"), value);
        }
    }
}

/// Converts resources to their wire format, resolving host names to IP addresses.
pub(super) async fn resolve_resources(
    resources: Vec<JsonResource>,
    report: &mut Report,
) -> anyhow::Result<Vec<Resource>> {
    let hosts =
        resources.iter().flat_map(|resource| &resource.places).filter_map(|place| split_host_name(place));
    let found = report.look_up(hosts.map(|(host, _)| host.to_owned()).collect()).await;
    let at_addresses = |place: String| match split_host_name(&place) {
        Some((host, port)) => {
            let at = |ip: &IpAddr| match ip {
                IpAddr::V6(ip) if !port.is_empty() => format!("[{ip}]{port}"),
                ip => format!("{ip}{port}"),
            };
            found.addresses(host).iter().map(at).collect()
        }
        None => vec![place],
    };
    let locate = |resource: JsonResource| {
        let places = resource.places.into_iter().flat_map(at_addresses).collect();
        Resource::try_from(JsonResource { places, ..resource })
    };
    resources.into_iter().map(locate).collect()
}

/// Splits `db.example:5432` into the host name and the port suffix.
fn split_host_name(place: &str) -> Option<(&str, &str)> {
    let (host, port) = place.split_at(place.find(':').unwrap_or(place.len()));
    let is_place = |place: &str| parse_address(place).is_some();
    (!is_place(place) && is_host_name(host) && is_place(&format!("0.0.0.0{port}"))).then_some((host, port))
}

impl From<Resource> for JsonResource {
    fn from(Resource { key, name, detail, parents, attributes, places, since: _ }: Resource) -> Self {
        let key = key.unwrap_or_default();
        Self {
            kind: kind_name(&key).to_owned(),
            key: key.key,
            name,
            detail,
            parents: parents.into_iter().map(|it| (kind_name(&it).to_owned(), it.key)).collect(),
            places: places.iter().map(format_address).collect(),
            attributes: attributes.into_iter().collect(),
        }
    }
}

impl TryFrom<JsonResource> for Resource {
    type Error = anyhow::Error;

    fn try_from(resource: JsonResource) -> anyhow::Result<Self> {
        let JsonResource { kind, key, name, detail, parents, places, attributes } = resource;
        let what = format!("{kind} {key:?}");
        let place = |text: &String| {
            parse_address(text).with_context(|| {
                format!("{what}: {text:?} is not a valid address, such as 10.0.0.7:443 or db.example")
            })
        };
        anyhow::ensure!(!key.is_empty(), "a {kind} has no key");
        Ok(Self {
            since: 0,
            // Fall back to the key if there is no name.
            name: if name.is_empty() { key.clone() } else { name },
            key: Some(resource_key(&kind, key)?),
            detail,
            parents: parents
                .into_iter()
                .map(|(kind, key)| resource_key(&kind, key))
                .collect::<Result<_, _>>()?,
            places: places.iter().map(place).collect::<Result<_, _>>()?,
            attributes: attributes.into_iter().collect(),
        })
    }
}

pub(super) fn kind_name(key: &ResourceKey) -> &'static str {
    u8::try_from(key.kind).ok().and_then(Kind::from_number).map_or("unknown", Kind::name)
}

fn resource_key(kind: &str, key: String) -> anyhow::Result<ResourceKey> {
    let kinds = || Kind::ALL.iter().filter(|kind| (**kind as u8) < RESOURCE_KINDS_END);
    let known = kinds().find(|known| known.name() == kind);
    let kind = known.with_context(|| {
        let names: Vec<_> = kinds().map(|kind| kind.name()).collect();
        format!("unknown kind {kind:?}, expected one of {}", names.join(", "))
    })?;
    Ok(ResourceKey { kind: *kind as u32, key })
}

/// Formats an address as `10.1.0.7`, `10.1.0.0/16`, `10.96.0.9:80/6` (with the IP protocol number) or
/// `[fd00::1]:80/6`.
fn format_address(Place { ip, port, ip_protocol, prefix_length }: &Place) -> String {
    let short = <[u8; 4]>::try_from(&**ip).map(IpAddr::from);
    let Ok(ip) = short.or_else(|_| <[u8; 16]>::try_from(&**ip).map(IpAddr::from)) else {
        return "unknown".to_owned();
    };
    match (port, prefix_length) {
        (0, 0) => ip.to_string(),
        (0, length) => format!("{ip}/{length}"),
        (port, _) => {
            let address = if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() };
            let protocol = if *ip_protocol == 0 { String::new() } else { format!("/{ip_protocol}") };
            format!("{address}:{port}{protocol}")
        }
    }
}

fn parse_address(text: &str) -> Option<Place> {
    let (network, port) = match text.rsplit_once(':') {
        // The colons in an IPv6 address do not separate a port.
        Some((network, port)) if !network.contains(':') || network.ends_with(']') => (network, Some(port)),
        _ => (text, None),
    };
    let (port, ip_protocol) = match port.map(|port| port.split_once('/').unwrap_or((port, "0"))) {
        Some((port, protocol)) => {
            (port.parse::<u16>().ok().filter(|port| *port != 0)?, protocol.parse::<u8>().ok()?)
        }
        None => (0, 0),
    };
    let (ip, length) = network.split_once('/').unwrap_or((network, "0"));
    let ip: IpAddr = ip.trim_start_matches('[').trim_end_matches(']').parse().ok()?;
    let (ip, bits) = match ip {
        IpAddr::V4(ip) => (ip.octets().to_vec(), 32),
        IpAddr::V6(ip) => (ip.octets().to_vec(), 128),
    };
    let prefix_length = length.parse().ok().filter(|length| *length <= bits)?;
    Some(Place { ip, port: port.into(), ip_protocol: ip_protocol.into(), prefix_length })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn resource_round_trips_through_json() {
        let machine = json!({
            "kind": "chost", "key": "i-1", "name": "db", "detail": "test",
            "parents": { "region": "eu-1", "subnet": "inner" },
            "places": [
                "10.1.0.7", "10.1.0.0/16", "10.1.0.7:5432", "10.1.0.7:53/17", "[fd00::1]:80/6", "fd00::1",
            ],
            "attributes": { "tag.team": "shop" },
        });
        let resource: JsonResource = serde_json::from_value(machine.clone()).unwrap();
        let resource = Resource::try_from(resource).unwrap();
        assert_eq!((resource.parents.len(), resource.places.len()), (2, 6));
        assert_eq!(serde_json::to_value(JsonResource::from(resource)).unwrap(), machine);
    }

    #[test]
    fn a_host_name_can_stand_for_an_address() {
        assert_eq!(split_host_name("db.example:5432"), Some(("db.example", ":5432")));
        assert_eq!(split_host_name("db.example"), Some(("db.example", "")));
        for place in
            ["10.0.0.7:80", "fd00::1", "[fd00::1]:80", "10.0.0.300", "10.0.0.0/33", "db:0", "fd00::x"]
        {
            assert_eq!(split_host_name(place), None, "{place}");
        }
    }

    #[test]
    fn invalid_resources_give_specific_errors() {
        let check = |resource: serde_json::Value, part: &str| {
            let read = serde_json::from_value::<JsonResource>(resource).map_err(anyhow::Error::from);
            let error = format!("{:#}", read.and_then(Resource::try_from).unwrap_err());
            assert!(error.contains(part), "{error}");
        };
        check(json!({ "kind": "machine", "key": "a" }), "unknown kind \"machine\", expected");
        check(json!({ "kind": "chost", "key": "" }), "a chost has no key");
        check(
            json!({ "kind": "chost", "key": "a", "places": ["10.0.0.300"] }),
            "chost \"a\": \"10.0.0.300\"",
        );
        check(json!({ "kind": "chost", "key": "a", "places": ["10.0.0.3:0"] }), "is not a valid address");
        check(json!({ "kind": "chost", "key": "a", "places": ["10.0.0.0/33"] }), "is not a valid address");
        check(json!({ "kind": "chost", "key": "a", "tags": {} }), "unknown field `tags`");
    }
}
