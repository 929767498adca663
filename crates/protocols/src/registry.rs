//! The registry of protocols, built once at startup. Detection and the agent look up protocols only here.
//!
//! To add a built-in protocol, write its module, list it in [`BUILTIN`], assign it a number in `L7Protocol`
//! (`crates/schema/src/enums.rs`), and add a capture to `testdata/` and a target to `fuzz/`.

use std::sync::OnceLock;

use metaflow_schema::enums::L7Protocol;

use crate::database::{mysql, postgresql, redis};
use crate::http::{http1, http2};
use crate::network::{dns, tls};
use crate::parser::{Counting, Protocol};
use crate::{Rule, Transport};

/// In detection order: those that are cheapest and most reliable to detect come first.
static BUILTIN: &[&Protocol] = &[
    &http1::PROTOCOL,
    &http2::PROTOCOL,
    &redis::PROTOCOL,
    &mysql::PROTOCOL,
    &postgresql::PROTOCOL,
    &dns::PROTOCOL,
    &tls::PROTOCOL,
];

static INSTALLED: OnceLock<Registry> = OnceLock::new();

/// The protocols that this process detects and parses. It cannot change once it is in use, because the kernel
/// and open connections keep what they have looked up.
pub struct Registry {
    /// In detection order.
    protocols: Vec<&'static Protocol>,
    /// Indexed by protocol number, because the agent looks up properties for every transfer.
    by_number: [Option<&'static Protocol>; 256],
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegistryError {
    #[error("protocol number {0} is reserved or already registered")]
    NumberTaken(u8),
    #[error("the protocol registry is already in use: install it before parsing any traffic")]
    InUse,
}

impl Registry {
    /// All built-in protocols. This is the default if no registry is installed.
    pub fn builtin() -> Self {
        Self::select(|_| true)
    }

    /// The built-in protocols for which `is_selected` returns true.
    pub fn select(is_selected: impl Fn(L7Protocol) -> bool) -> Self {
        let mut registry = Self { protocols: Vec::new(), by_number: [None; 256] };
        for protocol in BUILTIN.iter().filter(|protocol| is_selected(protocol.number)) {
            registry.register(protocol).expect("built-in protocols have distinct numbers");
        }
        registry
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

/// The well-known ports of the TCP protocols.
pub fn well_known_tcp_ports() -> impl Iterator<Item = (L7Protocol, u16)> {
    let tcp = Registry::installed().protocols().filter(|protocol| protocol.transports == [Transport::Tcp]);
    tcp.flat_map(|protocol| protocol.ports.iter().map(|port| (protocol.number, *port)))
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

    #[test]
    fn registry_in_use_cannot_be_replaced() {
        assert!(counting(L7Protocol::Redis).is_some());
        assert_eq!(Registry::select(|_| false).install(), Err(RegistryError::InUse));
        assert!(counting(L7Protocol::Redis).is_some());
    }
}
