//! Protocols that set up connections rather than carry application data: DNS, the TLS handshake, and
//! ZooKeeper, through which services find each other.

pub(crate) mod dns;
pub(crate) mod tls;
pub(crate) mod zookeeper;

use crate::catch_panic;

/// Whether this payload starts a client's TLS handshake.
pub fn begins_tls(payload: &[u8]) -> bool {
    catch_panic(|| tls::is_hello(payload)).unwrap_or(false)
}

/// Returns an ID that a datagram shares with its response and almost no other datagram, if the protocol has
/// one.
pub fn transaction_id(payload: &[u8]) -> Option<u64> {
    catch_panic(|| dns::transaction_id(payload))?
}
