//! Protocols that set up connections rather than carry application data: DNS and the TLS handshake.

pub(crate) mod dns;
pub(crate) mod tls;
