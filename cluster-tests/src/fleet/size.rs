//! The dimensions of a fleet, and the names and addresses of its services, pods and hosts.
//!
//! Each of those is numbered from 1.

use std::net::Ipv4Addr;

use metaflow_schema::enums::L7Protocol;

pub(super) const CLIENTS_PER_SERVICE: u32 = 4;
pub(super) const NAMESPACES: u32 = 20;
pub(super) const ZONES: u32 = 3;
pub(super) const WORDS: [&str; 8] =
    ["cart", "orders", "search", "auth", "billing", "catalog", "mail", "stock"];
/// A pod's address is this plus its number, which is below [`PODS_MAX`].
pub(super) const POD_NETWORK: Ipv4Addr = Ipv4Addr::new(10, 128, 0, 0);
pub(super) const PODS_MAX: u32 = 1 << 23;
/// With this many per second on each link, the reference fleet makes about a million rows per second.
const REAL_REQUESTS_PER_LINK: u32 = 6;

/// The dimensions of a fleet. Each service has four client services, so each pod has four links.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Size {
    pub services: u32,
    pub pods_per_service: u32,
    /// Each has an agent process.
    pub hosts: u32,
    pub requests_per_second: u32,
    pub log_lines_per_second: u32,
    /// For how long its agents have been running when it starts. At least 2.
    pub minutes: u32,
    /// Each has a store server and a node.
    pub shards: u32,
}

impl Size {
    /// 5,000 pods and 20,000 links, at a thirtieth of the real request rate.
    pub const REFERENCE: Self = Self {
        services: 500,
        pods_per_service: 10,
        hosts: 600,
        requests_per_second: 4_000,
        log_lines_per_second: 1_111,
        minutes: 15,
        shards: 1,
    };
    /// The same services and edges with a tenth of the pods.
    pub const SMALL: Self = Self {
        pods_per_service: 1,
        hosts: 60,
        requests_per_second: 400,
        log_lines_per_second: 111,
        ..Self::REFERENCE
    };
    /// Its request log is just large enough to be searched from the end of a range.
    pub const TINY: Self = Self {
        services: 25,
        pods_per_service: 2,
        hosts: 6,
        requests_per_second: 75,
        log_lines_per_second: 11,
        ..Self::REFERENCE
    };

    pub fn from_name(name: &str) -> Option<Self> {
        let all = [("reference", Self::REFERENCE), ("small", Self::SMALL), ("tiny", Self::TINY)];
        all.into_iter().find(|(known, _)| *known == name).map(|(_, size)| size)
    }

    /// As many such fleets in one.
    pub fn times(self, factor: u32) -> Self {
        Self {
            services: self.services * factor,
            hosts: self.hosts * factor,
            requests_per_second: self.requests_per_second * factor,
            log_lines_per_second: self.log_lines_per_second * factor,
            ..self
        }
    }

    pub fn pods(self) -> u32 {
        self.services * self.pods_per_service
    }

    pub fn links(self) -> u32 {
        self.pods() * CLIENTS_PER_SERVICE
    }

    /// How many times as many requests a real fleet has on these links.
    pub fn real_rate_factor(self) -> f64 {
        f64::from(self.links() * REAL_REQUESTS_PER_LINK) / f64::from(self.requests_per_second)
    }

    pub(super) fn service_of(self, pod: u32) -> u32 {
        1 + (pod - 1) / self.pods_per_service
    }

    pub(super) fn host_of(self, pod: u32) -> u32 {
        1 + pod % self.hosts
    }
}

/// Such as `orders-1`.
pub fn service_name(service: u32) -> String {
    format!("{}-{service}", WORDS[service as usize % WORDS.len()])
}

pub fn namespace_name(service: u32) -> String {
    format!("team-{}", namespace_of(service))
}

pub(super) fn namespace_of(service: u32) -> u32 {
    1 + service % NAMESPACES
}

/// Whether agents capture its pods' packets. One service in 25 is only observed by its clients.
pub(super) fn has_agent(service: u32) -> bool {
    !service.is_multiple_of(25)
}

/// A service's protocol and port. A tenth are databases, a twentieth are queues, and a few are resolvers.
pub(super) fn listener(service: u32) -> (L7Protocol, u16) {
    match service % 20 {
        1 => (L7Protocol::PostgreSql, 5_432),
        2 => (L7Protocol::Redis, 6_379),
        3 => (L7Protocol::Kafka, 9_092),
        _ if service % 100 == 4 => (L7Protocol::Dns, 53),
        other => (L7Protocol::Http1, 8_080 + other as u16 % 10),
    }
}

/// A pod keeps the address of the one that it replaces.
pub(super) fn pod_address(pod: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(POD_NETWORK.to_bits() + pod)
}

pub(super) fn host_address(host: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 0, 0, 0).to_bits() + host)
}

pub(super) fn host_name(host: u32) -> String {
    format!("host-{host}")
}
