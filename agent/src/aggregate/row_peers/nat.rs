//! Connections to which this host applies NAT: Kubernetes services, published container ports and
//! masquerading.
//!
//! Such a connection is observed with several address pairs: the client's socket has the address that it
//! dialed, the server's socket the one that it listens on, and packets have both as they cross the host. This
//! module gives every observation the same endpoints, so that a request counts once and is tagged with its
//! real client and server. The host is queried once per flow, and the result is cached for the flow's
//! lifetime.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use metaflow_protocols::Texts;
use metaflow_schema::{
    attributes,
    enums::{L7Protocol, ObservationPoint},
};
use rustc_hash::FxHashMap;

use super::link::Link;
use crate::aggregate::eviction;
use crate::endpoints::FlowEndpoints;
use crate::host::lookup::{HostInfo, Translation, UnknownHost};
use crate::host::servers::Server;
use crate::network::flow::FlowInfo;

/// The DNS resolver for Docker containers. Docker actually listens on another port at this address.
const DOCKER_RESOLVER: (IpAddr, u16) = (IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11)), 53);

/// How long an idle flow stays cached. A flow's final report comes a minute after its last packet.
const IDLE_TTL_US: u64 = 180_000_000;
const PURGE_INTERVAL_US: u64 = 5_000_000;

#[derive(Debug)]
struct CachedFlow {
    /// The endpoints as observed. Client and server are swapped if the initial guess was wrong.
    seen: FlowEndpoints,
    /// Boxed to save memory, since most connections are not translated.
    translated: Option<Box<Translated>>,
    used: u64,
}

/// A translated connection, and how its rows describe it.
#[derive(Debug, Clone, Copy)]
struct Translated {
    translation: Translation,
    endpoints: FlowEndpoints,
    point: ObservationPoint,
    is_client_here: bool,
    is_server_here: bool,
}

/// A cache of the NAT state of live flows.
#[derive(Debug)]
pub(in crate::aggregate) struct NatCache {
    flows: FxHashMap<u64, CachedFlow>,
    limit: usize,
    purged: u64,
}

/// A per-flow view of the host, which looks up processes by their own sockets' addresses.
pub(in crate::aggregate) struct FlowHost<'a> {
    host: &'a dyn HostInfo,
    translated: Option<Translated>,
}

/// Rewrites a query to Docker's resolver to the port that the client used. The translation happens in the
/// container's network namespace, where the host cannot look it up.
pub(in crate::aggregate) fn translate_docker_resolver(endpoints: &mut FlowEndpoints, protocol: L7Protocol) {
    if protocol == L7Protocol::Dns && endpoints.server_ip == DOCKER_RESOLVER.0 {
        endpoints.server_port = DOCKER_RESOLVER.1;
    }
}

impl NatCache {
    pub(in crate::aggregate) fn new(limit: usize) -> Self {
        Self { flows: FxHashMap::default(), limit, purged: 0 }
    }

    /// Rewrites a flow to its real endpoints if the host applies NAT.
    pub(in crate::aggregate) fn apply<'a>(
        &mut self,
        flow: &mut FlowInfo,
        now: u64,
        host: &'a dyn HostInfo,
    ) -> FlowHost<'a> {
        let translated = self.find(flow, now, host);
        if let Some(Translated { translation, endpoints, .. }) = translated {
            flow.is_post_nat = flow.endpoints == translation.at_server;
            flow.endpoints = endpoints;
        }
        FlowHost { host, translated }
    }

    fn find(&mut self, flow: &FlowInfo, now: u64, host: &dyn HostInfo) -> Option<Translated> {
        let FlowInfo { flow_id, endpoints, .. } = flow;
        if let Some(known) = self.flows.get_mut(flow_id).filter(|known| known.seen == *endpoints) {
            known.used = now;
            return known.translated.as_deref().copied();
        }
        if !host.translates() {
            return None;
        }
        if self.flows.len() >= self.limit {
            // The kernel tracks connections for a while after they close, so they can be looked up again.
            self.flows.clear();
        }
        let translated = host.translation(endpoints).map(|translation| Translated::new(translation, host));
        self.flows.insert(
            *flow_id,
            CachedFlow { seen: *endpoints, translated: translated.map(Box::new), used: now },
        );
        translated
    }

    pub(in crate::aggregate) fn purge(&mut self, now: u64) {
        if now >= self.purged.saturating_add(PURGE_INTERVAL_US) {
            self.purged = now;
            eviction::retain(&mut self.flows, |_, known| now.saturating_sub(known.used) < IDLE_TTL_US);
        }
    }
}

impl Translated {
    fn new(translation: Translation, host: &dyn HostInfo) -> Self {
        use ObservationPoint::{Client, Local, Rest, Server};
        let Translation { at_client, at_server } = translation;
        let is_here = |ip: IpAddr| {
            let endpoints = FlowEndpoints { client_ip: ip, server_ip: ip, ..at_client };
            host.observation_point(&endpoints) == Local
        };
        let is_client_here = is_here(at_client.client_ip);
        let is_server = is_here(at_server.server_ip);
        // To other hosts, traffic that leaves with one of this host's addresses comes from this host.
        let is_client = is_client_here || (!is_server && is_here(at_server.client_ip));
        // Remote clients and their agents know a published port by this host's address. Both agents report
        // that server. But if the server is on a third host and sees the client's own address, this host is
        // only a gateway.
        let is_between = !is_server && at_server.client_ip == at_client.client_ip;
        let is_published = is_here(at_client.server_ip) && !is_client_here && !is_between;
        let point = match (is_client, is_server) {
            _ if is_published => Server,
            (true, true) => Local,
            (true, false) => Client,
            (false, true) => Server,
            (false, false) => Rest,
        };
        let server = if is_published { at_client } else { at_server };
        let endpoints =
            FlowEndpoints { server_ip: server.server_ip, server_port: server.server_port, ..at_client };
        Self { translation, endpoints, point, is_client_here, is_server_here: is_server }
    }
}

impl FlowHost<'_> {
    /// The view for a flow that has nothing to do with this host's addresses.
    pub(in crate::aggregate) const FOREIGN: Self = Self { host: &UnknownHost, translated: None };

    /// The link as other hosts see it, and the link that this host forwards it to if both peers are remote.
    pub(super) fn links(&self, endpoints: &FlowEndpoints) -> [Link; 2] {
        let Some(Translated { translation, is_client_here, is_server_here, .. }) = self.translated else {
            return [Link::new(endpoints), Link::default()];
        };
        let [at_client, at_server] = [translation.at_client, translation.at_server].map(|it| Link::new(&it));
        match (is_client_here, is_server_here) {
            (true, _) => [at_server, Link::default()],
            (false, false) if at_client != at_server => [at_client, at_server],
            (false, _) => [at_client, Link::default()],
        }
    }

    /// The row's server, and the address that its client uses for it, if one of them is remote.
    pub(in crate::aggregate) fn dnat_address(&self) -> Option<(Server, Server)> {
        let Translated { translation, endpoints, is_client_here, is_server_here, .. } = self.translated?;
        let server = |endpoints: FlowEndpoints| {
            let FlowEndpoints { server_ip: ip, server_port: port, ip_protocol, .. } = endpoints;
            Server { ip, port, ip_protocol }
        };
        let (real, dialed) = (server(endpoints), server(translation.at_client));
        (!(is_client_here && is_server_here) && real != dialed).then_some((real, dialed))
    }

    /// The address on this host that clients use, and the backend that it is forwarded to.
    pub(in crate::aggregate) fn published(&self) -> Option<(Server, SocketAddr)> {
        let Translated { translation: Translation { at_server, .. }, endpoints, .. } = self.translated?;
        let dialed = Server {
            ip: endpoints.server_ip,
            port: endpoints.server_port,
            ip_protocol: endpoints.ip_protocol,
        };
        let real = SocketAddr::new(at_server.server_ip, at_server.server_port);
        (real != SocketAddr::new(dialed.ip, dialed.port)).then_some((dialed, real))
    }

    /// The address and port that the client dialed, if the row has different ones.
    pub(super) fn dialed(&self) -> Option<(IpAddr, u16)> {
        let Translated { translation: Translation { at_client, .. }, endpoints, .. } = self.translated?;
        Some((at_client.server_ip, at_client.server_port))
            .filter(|it| *it != (endpoints.server_ip, endpoints.server_port))
    }

    /// Adds the address that the client dialed, such as a service's, as attributes if the row has a different
    /// one.
    pub(in crate::aggregate) fn add_dialed_address(&self, texts: &mut Texts) {
        if let Some((ip, port)) = self.dialed() {
            let mut dialed = String::new();
            attributes::add(&mut dialed, "server.address", &ip.to_string());
            attributes::add(&mut dialed, "server.port", &port.to_string());
            texts.add_attributes(&dialed);
        }
    }
}

impl HostInfo for FlowHost<'_> {
    fn observation_point(&self, endpoints: &FlowEndpoints) -> ObservationPoint {
        self.translated.map_or_else(|| self.host.observation_point(endpoints), |translated| translated.point)
    }

    fn pids(&self, endpoints: &FlowEndpoints) -> (u32, u32) {
        match self.translated {
            None => self.host.pids(endpoints),
            Some(Translated { translation: Translation { at_client, at_server }, .. }) => {
                (self.host.pids(&at_client).0, self.host.pids(&at_server).1)
            }
        }
    }

    fn is_own(&self, pid: u32) -> bool {
        self.host.is_own(pid)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn endpoints(client: &str, server: &str) -> FlowEndpoints {
        let [client, server]: [SocketAddr; 2] = [client, server].map(|end| end.parse().unwrap());
        FlowEndpoints {
            client_ip: client.ip(),
            server_ip: server.ip(),
            client_port: client.port(),
            server_port: server.port(),
            ip_protocol: 6,
        }
    }

    fn flow(flow_id: u64, endpoints: FlowEndpoints) -> FlowInfo {
        FlowInfo {
            endpoints,
            flow_id,
            interface_index: 1,
            client_mac: 0,
            server_mac: 0,
            vlan: 0,
            first_seen: 0,
            syn_seq: 0,
            is_post_nat: false,
            tunnel: None,
            is_tunnel_copy: false,
        }
    }

    /// Host 10.0.0.1, with containers in 172.17.0.0/16 and one translated connection.
    struct Gateway {
        translation: Translation,
        lookups: Cell<u32>,
    }

    impl HostInfo for Gateway {
        fn observation_point(&self, endpoints: &FlowEndpoints) -> ObservationPoint {
            let is_here = |ip: IpAddr| {
                let ip = ip.to_string();
                ip == "10.0.0.1" || ip.starts_with("172.17.")
            };
            match (is_here(endpoints.client_ip), is_here(endpoints.server_ip)) {
                (true, true) => ObservationPoint::Local,
                (true, false) => ObservationPoint::Client,
                (false, true) => ObservationPoint::Server,
                (false, false) => ObservationPoint::Rest,
            }
        }
        /// Sockets are found by their own view of the endpoints.
        fn pids(&self, endpoints: &FlowEndpoints) -> (u32, u32) {
            let Translation { at_client, at_server } = self.translation;
            (u32::from(*endpoints == at_client), 2 * u32::from(*endpoints == at_server))
        }
        fn translates(&self) -> bool {
            true
        }
        fn translation(&self, endpoints: &FlowEndpoints) -> Option<Translation> {
            self.lookups.set(self.lookups.get() + 1);
            let Translation { at_client, at_server } = self.translation;
            [at_client, at_server].contains(endpoints).then_some(self.translation)
        }
    }

    /// Checks how rows describe a connection with these endpoints at the client and at the server.
    #[track_caller]
    fn check(at_client: [&str; 2], at_server: [&str; 2], expected: [&str; 2], point: ObservationPoint) {
        use ObservationPoint::Local;
        let dialed_server = at_client[1];
        let [at_client, at_server] = [at_client, at_server].map(|[client, server]| endpoints(client, server));
        let host = Gateway { translation: Translation { at_client, at_server }, lookups: Cell::new(0) };
        let mut translations = NatCache::new(10);
        for (flow_id, seen) in [(1, at_client), (2, at_server), (1, at_client), (2, at_server)] {
            let mut flow = flow(flow_id, seen);
            let host = translations.apply(&mut flow, 0, &host);
            assert_eq!(flow.endpoints, endpoints(expected[0], expected[1]));
            assert_eq!(flow.is_post_nat, seen == at_server);
            assert_eq!(host.observation_point(&flow.endpoints), point);
            assert_eq!(host.pids(&flow.endpoints), (1, 2));
            let mut texts = Texts::default();
            host.add_dialed_address(&mut texts);
            let dialed: Vec<_> = attributes::pairs(texts.attributes()).map(|(_, value)| value).collect();
            let is_other = at_client.server_ip != flow.endpoints.server_ip;
            assert_eq!(dialed.join(":"), if is_other { dialed_server } else { "" });
            // A remote peer knows only one of the server's addresses.
            assert_eq!(host.dnat_address().is_some(), is_other && point != Local);
            // Each remote peer's agent must find the link that it sees on the wire.
            let is_remote =
                |ip: IpAddr| ip.to_string() != "10.0.0.1" && !ip.to_string().starts_with("172.17.");
            let links = host.links(&flow.endpoints);
            assert!(!is_remote(at_client.client_ip) || links[0] == Link::new(&at_client));
            assert!(!is_remote(at_server.server_ip) || links.contains(&Link::new(&at_server)));
        }
        assert_eq!(host.lookups.get(), 2, "one for each flow");
    }

    #[test]
    fn all_observations_use_the_endpoints_that_other_hosts_see() {
        use ObservationPoint::{Client, Local, Rest, Server};
        // A container calls a service whose backend is a container on this host or on another.
        let service = ["172.17.0.2:40000", "10.96.0.9:80"];
        check(
            service,
            ["172.17.0.2:40000", "172.17.0.3:8080"],
            ["172.17.0.2:40000", "172.17.0.3:8080"],
            Local,
        );
        check(
            service,
            ["10.0.0.1:50000", "172.18.0.3:8080"],
            ["172.17.0.2:40000", "172.18.0.3:8080"],
            Client,
        );
        // Another host calls a published port; its agent knows no other address.
        let published = ["10.0.0.9:40000", "10.0.0.1:8080"];
        check(published, ["10.0.0.9:40000", "172.17.0.3:80"], published, Server);
        // The port belongs to a container on a third host, which sees this host as its client.
        check(published, ["10.0.0.1:50000", "172.18.0.3:80"], published, Server);
        // The third host sees the original client, so this host is only a gateway.
        check(published, ["10.0.0.9:40000", "172.18.0.3:80"], ["10.0.0.9:40000", "172.18.0.3:80"], Rest);
        // A router between other hosts.
        let passing = ["10.1.0.9:40000", "10.2.0.9:80"];
        check(passing, ["10.1.0.9:40000", "10.3.0.9:80"], ["10.1.0.9:40000", "10.3.0.9:80"], Rest);
    }

    #[test]
    fn reused_ports_are_looked_up_again() {
        let service = endpoints("172.17.0.2:40000", "10.96.0.9:80");
        let mut translations = NatCache::new(10);
        for (flow_id, server) in [(1, "172.17.0.3:80"), (2, "172.17.0.4:80")] {
            let at_server = endpoints("172.17.0.2:40000", server);
            let translation = Translation { at_client: service, at_server };
            let host = Gateway { translation, lookups: Cell::new(0) };
            let mut flow = flow(flow_id, service);
            translations.apply(&mut flow, 0, &host);
            assert_eq!(flow.endpoints, at_server);
        }
    }
}
