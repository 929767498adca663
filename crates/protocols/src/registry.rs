//! The registry of protocols, built once at startup. Detection and the agent look up protocols only here.
//!
//! To add a built-in protocol, write its module, list it in [`BUILTIN`], assign it a number in `L7Protocol`
//! (`crates/schema/src/enums.rs`), and add a capture to `testdata/` and a target to `fuzz/`.

use std::sync::OnceLock;

use metaflow_agent_config::Protocols;
use metaflow_schema::enums::L7Protocol;
use rustc_hash::FxHashMap;

use crate::database::{cql, memcached, mongodb, mysql, postgresql, redis, tds};
use crate::http::{http1, http2};
use crate::messaging::{amqp, kafka, mqtt, nats, pulsar, rocketmq};
use crate::network::{dns, tls, zookeeper};
use crate::parser::{Counting, DetectionInput, Protocol, SIGNATURE_BYTES};
use crate::rpc::{dubbo, fastcgi, thrift};
use crate::{Rule, Transport};

/// In detection order: those with the most distinctive messages come first. A long FastCGI request, for
/// example, can pass for an HTTP/2 frame.
static BUILTIN: &[&Protocol] = &[
    &http1::PROTOCOL,
    &dubbo::PROTOCOL,
    &fastcgi::PROTOCOL,
    &thrift::PROTOCOL,
    &mongodb::PROTOCOL,
    &amqp::PROTOCOL,
    &nats::PROTOCOL,
    &rocketmq::PROTOCOL,
    &pulsar::PROTOCOL,
    &tds::PROTOCOL,
    &http2::PROTOCOL,
    &redis::PROTOCOL,
    &mysql::PROTOCOL,
    &postgresql::PROTOCOL,
    &dns::PROTOCOL,
    &tls::PROTOCOL,
    &zookeeper::PROTOCOL,
    &kafka::PROTOCOL,
    &cql::PROTOCOL,
    &memcached::PROTOCOL,
    &mqtt::PROTOCOL,
];

static INSTALLED: OnceLock<Registry> = OnceLock::new();

/// A set of signatures, with one bit for each.
type Signatures = u64;

/// The protocols that this process detects and parses. It cannot change once it is in use, because the kernel
/// and open connections keep what they have looked up.
pub struct Registry {
    /// In detection order.
    protocols: Vec<&'static Protocol>,
    /// Indexed by protocol number, because the agent looks up properties for every transfer.
    by_number: [Option<&'static Protocol>; 256],
    /// The protocol of each signature, and all signatures of that protocol.
    owners: Vec<(&'static Protocol, Signatures)>,
    /// For each position and byte, the signatures that allow it.
    by_byte: Box<[[Signatures; 256]; SIGNATURE_BYTES]>,
    tcp: Signatures,
    udp: Signatures,
    by_port: FxHashMap<u16, Port>,
    pinned_ports: Vec<(L7Protocol, u16)>,
}

#[derive(Debug, Clone, Copy)]
struct Port {
    /// The protocols for which this port is well known.
    expected: Signatures,
    /// All protocols, unless the port is pinned.
    allowed: Signatures,
}

impl Default for Port {
    fn default() -> Self {
        Self { expected: 0, allowed: Signatures::MAX }
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegistryError {
    #[error("protocol number {0} is reserved or already registered")]
    NumberTaken(u8),
    #[error("too many protocols: at most {} signatures are supported", Signatures::BITS)]
    Full,
    #[error("the protocol registry is already in use: install it before parsing any traffic")]
    InUse,
    #[error("{key}: {name:?} is not one of {known}")]
    UnknownName { key: &'static str, name: String, known: String },
    #[error("protocols.ports: {0:?} is also in protocols.disabled")]
    PinnedAndDisabled(String),
}

impl Registry {
    /// All built-in protocols. This is the default if no registry is installed.
    pub fn builtin() -> Self {
        Self::select(|_| true)
    }

    /// The built-in protocols for which `is_selected` returns true.
    pub fn select(is_selected: impl Fn(L7Protocol) -> bool) -> Self {
        let mut registry = Self {
            protocols: Vec::new(),
            by_number: [None; 256],
            owners: Vec::new(),
            by_byte: Box::new([[0; 256]; SIGNATURE_BYTES]),
            tcp: 0,
            udp: 0,
            by_port: FxHashMap::default(),
            pinned_ports: Vec::new(),
        };
        for protocol in BUILTIN.iter().filter(|protocol| is_selected(protocol.number)) {
            registry.register(protocol).expect("built-in protocols have distinct numbers and few signatures");
        }
        registry
    }

    /// The built-in protocols as the `[protocols]` section selects and pins them.
    pub fn configured(Protocols { disabled, ports }: &Protocols) -> Result<Self, RegistryError> {
        let disabled = disabled.iter().map(|name| named("protocols.disabled", name));
        let disabled = disabled.collect::<Result<Vec<_>, _>>()?;
        let mut registry = Self::select(|protocol| !disabled.contains(&protocol));
        for (name, ports) in ports {
            let protocol = named("protocols.ports", name)?;
            if disabled.contains(&protocol) {
                return Err(RegistryError::PinnedAndDisabled(name.clone()));
            }
            registry.pinned_ports.extend(ports.iter().map(|port| (protocol, *port)));
        }
        for (_, port) in &registry.pinned_ports {
            let on_port = registry.pinned_ports.iter().filter(|(_, other)| other == port);
            let expected = on_port.fold(0, |all, (protocol, _)| all | registry.signatures(*protocol));
            // Any protocol may be encrypted.
            let allowed = expected | registry.signatures(L7Protocol::Tls);
            registry.by_port.insert(*port, Port { expected, allowed });
        }
        Ok(registry)
    }

    /// Each protocol with its variants and its well-known ports.
    pub fn summary(&self) -> impl Iterator<Item = (L7Protocol, &[L7Protocol], &[u16])> {
        self.protocols().map(|protocol| (protocol.number, protocol.variants, protocol.ports))
    }

    /// Makes this the registry of the process.
    pub fn install(self) -> Result<(), RegistryError> {
        INSTALLED.set(self).map_err(|_| RegistryError::InUse)
    }

    /// Adds a protocol. Detection tries it after those that are already registered.
    pub(crate) fn register(&mut self, protocol: &'static Protocol) -> Result<(), RegistryError> {
        let numbers = protocol.variants.iter().copied().chain([protocol.number]);
        let is_taken = |number: &L7Protocol| *number == L7Protocol::Unknown || self.get(*number).is_some();
        if let Some(number) = numbers.clone().find(is_taken) {
            return Err(RegistryError::NumberTaken(number as u8));
        }
        let first = self.owners.len();
        let bits = first..first + protocol.signatures.len();
        if bits.end > Signatures::BITS as usize {
            return Err(RegistryError::Full);
        }
        let own = bits.clone().fold(0, |all, bit| all | 1 << bit);
        for (bit, signature) in bits.zip(protocol.signatures) {
            self.owners.push((protocol, own));
            for (at, allowed) in self.by_byte.iter_mut().enumerate() {
                for byte in (0..=u8::MAX).filter(|byte| signature(at, *byte)) {
                    allowed[usize::from(byte)] |= 1 << bit;
                }
            }
        }
        for transport in protocol.transports {
            *if *transport == Transport::Udp { &mut self.udp } else { &mut self.tcp } |= own;
        }
        for port in protocol.ports {
            self.by_port.entry(*port).or_default().expected |= own;
        }
        for number in numbers {
            self.by_number[number as usize] = Some(protocol);
        }
        self.protocols.push(protocol);
        Ok(())
    }

    pub(crate) fn installed() -> &'static Self {
        INSTALLED.get_or_init(Self::builtin)
    }

    /// The protocol with this number, or the one that it is a variant of.
    pub(crate) fn get(&self, number: L7Protocol) -> Option<&'static Protocol> {
        self.by_number[number as usize]
    }

    /// All protocols, in detection order.
    pub(crate) fn protocols(&self) -> impl Iterator<Item = &'static Protocol> {
        self.protocols.iter().copied()
    }

    /// The protocols that a payload may belong to, and whether the port is well known for them. Those for
    /// which it is come first, if `trusts_port` is set.
    pub(crate) fn candidates(
        &self,
        input: &DetectionInput<'_>,
        server_port: u16,
        trusts_port: bool,
    ) -> impl Iterator<Item = (&'static Protocol, bool)> {
        let port = self.by_port.get(&server_port).copied().unwrap_or_default();
        let allowed = port.allowed & if input.transport == Transport::Udp { self.udp } else { self.tcp };
        let expected = if trusts_port { port.expected & allowed } else { 0 };
        let bytes = self.by_byte.iter().zip(input.bytes);
        let mut left = expected | bytes.fold(allowed, |left, (table, byte)| left & table[usize::from(*byte)]);
        std::iter::from_fn(move || {
            let is_expected = left & expected != 0;
            let next = if is_expected { left & expected } else { left };
            let (protocol, own) = self.owners.get(next.trailing_zeros() as usize)?;
            left &= !own;
            Some((*protocol, is_expected))
        })
    }

    pub(crate) fn is_pinned(&self, port: u16) -> bool {
        self.pinned_ports.iter().any(|(_, pinned)| *pinned == port)
    }

    fn signatures(&self, number: L7Protocol) -> Signatures {
        self.owners.iter().find(|(protocol, _)| protocol.number == number).map_or(0, |(_, own)| *own)
    }
}

/// Looks up a built-in protocol for the setting `key`.
fn named(key: &'static str, name: &str) -> Result<L7Protocol, RegistryError> {
    let numbers = BUILTIN.iter().map(|protocol| protocol.number);
    numbers.clone().find(|number| number.name().eq_ignore_ascii_case(name)).ok_or_else(|| {
        let known = numbers.map(L7Protocol::name).collect::<Vec<_>>().join(", ");
        RegistryError::UnknownName { key, name: name.to_owned(), known }
    })
}

/// Whether a connection carries concurrent requests on independent streams.
pub fn is_multiplexed(protocol: L7Protocol) -> bool {
    Registry::installed().get(protocol).is_some_and(|protocol| protocol.is_multiplexed)
}

/// Whether a client's consecutive writes are taken as one request.
pub fn is_sequential(protocol: L7Protocol) -> bool {
    Registry::installed().get(protocol).is_some_and(|protocol| protocol.is_sequential)
}

/// Whether an error response may turn out to be normal, depending on the client's next request.
pub fn has_provisional_errors(protocol: L7Protocol) -> bool {
    Registry::installed().get(protocol).is_some_and(|protocol| protocol.has_provisional_errors)
}

/// Whether only the first bytes of a long transfer from the server need to be copied.
pub fn skips_response_bodies(protocol: L7Protocol) -> bool {
    Registry::installed().get(protocol).is_some_and(|protocol| protocol.skips_response_bodies)
}

/// How the kernel can count the protocol's requests. If `None`, it reports every request.
pub fn counting(protocol: L7Protocol) -> Option<&'static Counting> {
    Registry::installed().get(protocol)?.counting.as_ref()
}

/// The counting rules of all protocols that have one.
pub fn rules() -> impl Iterator<Item = (L7Protocol, Rule)> {
    Registry::installed().protocols().filter_map(|known| Some((known.number, known.counting.as_ref()?.rule)))
}

/// Whether a protocol or a plugin expects its servers on this port.
pub fn is_server_port(transport: Transport, port: u16) -> bool {
    let registry = Registry::installed();
    let carried = if transport == Transport::Udp { registry.udp } else { registry.tcp };
    registry.by_port.get(&port).is_some_and(|port| port.expected & carried != 0)
        || crate::plugin::has_port(transport, port)
}

/// The server ports whose packets should be captured in full before anything is detected there.
pub fn fully_captured_ports() -> impl Iterator<Item = (L7Protocol, u16)> {
    let registry = Registry::installed();
    let protocols = registry.protocols().filter(|protocol| protocol.is_captured_in_full);
    let well_known =
        protocols.flat_map(|protocol| protocol.ports.iter().map(|port| (protocol.number, *port)));
    registry.pinned_ports.iter().copied().chain(well_known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_http2_and_its_variant_are_multiplexed() {
        let all = [L7Protocol::Unknown, L7Protocol::Grpc].into_iter();
        let all = all.chain(Registry::builtin().protocols.into_iter().map(|protocol| protocol.number));
        let multiplexed: Vec<_> = all.filter(|protocol| is_multiplexed(*protocol)).collect();
        assert_eq!(multiplexed, [L7Protocol::Grpc, L7Protocol::Http2]);
    }

    #[test]
    fn protocols_are_added_last_and_only_once() {
        let mut registry = Registry::select(|protocol| protocol == L7Protocol::Dns);
        assert!(registry.get(L7Protocol::Grpc).is_none());
        assert_eq!(registry.register(&http2::PROTOCOL), Ok(()));
        assert_eq!(registry.register(&dns::PROTOCOL), Err(RegistryError::NumberTaken(120)));
        let order: Vec<_> = registry.protocols().map(|protocol| protocol.number).collect();
        assert_eq!(order, [L7Protocol::Dns, L7Protocol::Http2]);
        assert_eq!(registry.get(L7Protocol::Grpc).unwrap().number, L7Protocol::Http2);
    }

    fn configured(disabled: &[&str], pinned: &str) -> Result<Registry, RegistryError> {
        let disabled = disabled.iter().map(|name| (*name).to_owned()).collect();
        Registry::configured(&Protocols { disabled, ports: [(pinned.to_owned(), vec![6379])].into() })
    }

    fn candidates(registry: &Registry, port: u16, bytes: &[u8]) -> Vec<(&'static str, bool)> {
        let input = DetectionInput { bytes, transport: Transport::Tcp, well_known_port: false, last: false };
        let found = registry.candidates(&input, port, true);
        found.map(|(protocol, is_expected)| (protocol.number.name(), is_expected)).collect()
    }

    #[test]
    fn pinned_ports_carry_only_their_protocol_or_tls() {
        let registry = configured(&["mysql", "DNS"], "memcached").unwrap();
        assert_eq!(candidates(&registry, 6379, b"GET / HTTP/1.1"), [("Memcached", true)]);
        assert_eq!(candidates(&registry, 6379, b"\x16\x03\x01"), [("Memcached", true), ("TLS", false)]);
        assert_eq!(candidates(&registry, 3306, b"GET / HTTP/1.1"), [("HTTP", false), ("PostgreSQL", false)]);
    }

    #[test]
    fn invalid_settings_are_rejected() {
        let error = |disabled, pinned| configured(disabled, pinned).err().unwrap().to_string();
        assert!(error(&["gRPC"], "Kafka").starts_with("protocols.disabled: \"gRPC\" is not one of HTTP,"));
        assert!(error(&[], "Oracle").starts_with("protocols.ports: \"Oracle\" is not one of"));
        assert_eq!(error(&["kafka"], "Kafka"), "protocols.ports: \"Kafka\" is also in protocols.disabled");
    }

    /// The time that detection takes on unknown traffic depends on this number.
    #[test]
    fn random_bytes_reach_few_recognizers() {
        let registry = Registry::builtin();
        let bytes = |seed: u32| ring::digest::digest(&ring::digest::SHA256, &seed.to_be_bytes());
        let count: usize = (0..1_000).map(|seed| candidates(&registry, 1, bytes(seed).as_ref()).len()).sum();
        assert!(count < 3_600, "{count}");
    }

    #[test]
    fn registry_in_use_cannot_be_replaced() {
        assert!(counting(L7Protocol::Redis).is_some());
        assert_eq!(Registry::select(|_| false).install(), Err(RegistryError::InUse));
        assert!(counting(L7Protocol::Redis).is_some());
    }
}
