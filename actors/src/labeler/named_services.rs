//! Operator-defined services, matched by process, address or port.

use foldhash::HashMap;
use metaflow_schema::{enums::Kind, tags::Tags};

use super::{snapshot::is_within, tags::Peer};
use crate::metadata::address_matcher::AddressMatcher;

/// Maps processes and addresses to service IDs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NamedServices {
    /// Keyed by process name ID.
    processes: HashMap<u32, u32>,
    /// Most specific first.
    matchers: Vec<(AddressMatcher, u32)>,
    /// Keyed by service ID.
    definitions: HashMap<u32, Definition>,
}

/// The identity that an operator gave to a service. An empty qualifier comes from the other sources.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Definition {
    pub name: String,
    pub environment: String,
    pub namespace: String,
}

impl NamedServices {
    pub fn new(
        processes: HashMap<u32, u32>,
        mut matchers: Vec<(AddressMatcher, u32)>,
        definitions: HashMap<u32, Definition>,
    ) -> Self {
        matchers.sort_by_key(|(matcher, _)| std::cmp::Reverse((matcher.port != 0, matcher.prefix_length)));
        Self { processes, matchers, definitions }
    }

    pub(super) fn definition(&self, service_id: u32) -> Option<&Definition> {
        self.definitions.get(&service_id)
    }

    /// Adds the service to a peer's tags, if one matches.
    pub(super) fn apply(&self, peer: &Peer, tags: Tags) -> Tags {
        // Ignore the client's port, which is ephemeral.
        let port = if peer.is_server { peer.server.port } else { 0 };
        let is_at = |matcher: &AddressMatcher| {
            (matcher.port == 0 || matcher.port == port)
                && (matcher.ip_protocol == 0 || matcher.ip_protocol == peer.server.ip_protocol)
                && is_within(&peer.ip, &matcher.ip, matcher.prefix_length)
        };
        let by_process = self.processes.get(&tags.process_id).filter(|_| tags.process_id != 0);
        let by_address =
            || self.matchers.iter().find(|(matcher, _)| is_at(matcher)).map(|(_, service)| service);
        match by_process.or_else(by_address) {
            Some(&service_id) => Tags {
                service_id,
                auto_service_type: Kind::Service as u8,
                auto_service_id: service_id,
                ..tags
            },
            None => tags,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::snapshot::ServerAddress, *};

    #[test]
    fn process_wins_over_port_and_port_over_longest_prefix() {
        let matcher = |text: &str| AddressMatcher::parse(text).unwrap();
        let matchers = ["10.0.0.0/8", "10.0.0.9", "10.0.0.0/8:5432", ":6379"];
        let matchers = matchers.iter().zip(1..).map(|(text, id)| (matcher(text), id)).collect();
        let services = NamedServices::new([(7, 9)].into_iter().collect(), matchers, HashMap::default());
        let named = |process_id, ip: &str, port, is_server| {
            let server = ServerAddress { port, ip_protocol: 6, ..ServerAddress::default() };
            let peer = Peer { ip: matcher(ip).ip, pid: 0, is_server, server };
            let tags = services.apply(&peer, Tags { process_id, ..Tags::default() });
            assert_eq!(tags.auto_service_id, tags.service_id);
            tags.service_id
        };
        for ((process_id, ip, port, is_server), expected) in [
            ((7, "10.0.0.9", 5432, true), 9),
            ((8, "10.0.0.9", 5432, true), 3),
            ((0, "10.0.0.9", 80, true), 2),
            ((0, "10.0.0.8", 80, true), 1),
            ((0, "192.168.0.1", 6379, true), 4),
            ((0, "192.168.0.1", 6379, false), 0),
            ((0, "10.0.0.8", 5432, false), 1),
        ] {
            assert_eq!(
                named(process_id, ip, port, is_server),
                expected,
                "{process_id} {ip}:{port} {is_server}"
            );
        }
    }
}
