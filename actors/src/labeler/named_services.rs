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
    places: Vec<(AddressMatcher, u32)>,
}

impl NamedServices {
    pub fn new(processes: HashMap<u32, u32>, mut places: Vec<(AddressMatcher, u32)>) -> Self {
        places.sort_by_key(|(place, _)| std::cmp::Reverse((place.port != 0, place.prefix_length)));
        Self { processes, places }
    }

    /// Adds the service to a peer's tags, if one matches.
    pub(super) fn apply(&self, end: &Peer, tags: Tags) -> Tags {
        // Ignore the client's port, which is ephemeral.
        let port = if end.is_server { end.server.port } else { 0 };
        let is_at = |place: &AddressMatcher| {
            (place.port == 0 || place.port == port)
                && (place.ip_protocol == 0 || place.ip_protocol == end.server.ip_protocol)
                && is_within(&end.ip, &place.ip, place.prefix_length)
        };
        let by_process = self.processes.get(&tags.process_id).filter(|_| tags.process_id != 0);
        let by_place = || self.places.iter().find(|(place, _)| is_at(place)).map(|(_, service)| service);
        match by_process.or_else(by_place) {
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
        let place = |text: &str| AddressMatcher::parse(text).unwrap();
        let places = ["10.0.0.0/8", "10.0.0.9", "10.0.0.0/8:5432", ":6379"];
        let places = places.iter().zip(1..).map(|(text, id)| (place(text), id)).collect();
        let services = NamedServices::new([(7, 9)].into_iter().collect(), places);
        let named = |process_id, ip: &str, port, is_server| {
            let server = ServerAddress { port, ip_protocol: 6, ..ServerAddress::default() };
            let end = Peer { ip: place(ip).ip, pid: 0, is_server, server };
            let tags = services.apply(&end, Tags { process_id, ..Tags::default() });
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
