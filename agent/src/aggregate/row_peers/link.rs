//! Keys by which queries match the rows of different hosts that describe the same traffic.
//!
//! They are hashes of the addresses on the wire, so they do not depend on what any node knows. All agents
//! must compute the same keys: the hash function is part of the wire format.

use std::net::IpAddr;

use metaflow_schema::tables::sides::{ANY_CLIENT_KEY, LOOPBACK_CLIENT_KEY};

use crate::endpoints::FlowEndpoints;

/// A client address and a server's address, port and protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(in crate::aggregate) struct Link {
    pub server: u64,
    pub client: u32,
}

impl Link {
    pub(in crate::aggregate) fn new(endpoints: &FlowEndpoints) -> Self {
        let port = u64::from(endpoints.server_port) << 8 | u64::from(endpoints.ip_protocol);
        let client = if endpoints.client_ip.is_loopback() || endpoints.server_ip.is_loopback() {
            LOOPBACK_CLIENT_KEY
        } else {
            ((hash(endpoints.client_ip, 0) >> 32) as u32).max(ANY_CLIENT_KEY + 1)
        };
        Self { server: hash(endpoints.server_ip, port), client }
    }

    /// The link of a server's rows that have no known client, even if they were observed on loopback.
    pub(super) fn of_unknown_client(server: &FlowEndpoints) -> Self {
        Self { client: ANY_CLIENT_KEY, ..Self::new(server) }
    }

    /// The link of a row that merges several clients.
    pub(super) fn of_any_client(self) -> Self {
        if self.client == LOOPBACK_CLIENT_KEY { self } else { Self { client: ANY_CLIENT_KEY, ..self } }
    }
}

fn hash(ip: IpAddr, seed: u64) -> u64 {
    let bits = match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    [(bits >> 64) as u64, bits as u64, seed].into_iter().fold(0, |hash: u64, word| {
        let product = (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        product ^ product >> 32
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(client: &str, server: &str, server_port: u16) -> Link {
        let [client_ip, server_ip] = [client, server].map(|ip| ip.parse().unwrap());
        Link::new(&FlowEndpoints { client_ip, server_ip, client_port: 1, server_port, ip_protocol: 6 })
    }

    #[test]
    fn keys_are_stable_and_depend_only_on_addresses() {
        let known = link("10.0.0.1", "10.0.0.2", 80);
        assert_eq!(known, Link { server: 0xeee4_c071_b2fb_c253, client: 0xed45_934f });
        assert_eq!(link("::ffff:10.0.0.1", "::ffff:10.0.0.2", 80), known);
        assert_ne!(link("10.0.0.1", "10.0.0.2", 81).server, known.server);
        assert_ne!(link("10.0.0.3", "10.0.0.2", 80).client, known.client);
        assert_eq!(link("127.0.0.1", "127.0.0.1", 80).client, LOOPBACK_CLIENT_KEY);
    }
}
