//! TLS for agents and nodes.
//!
//! Certificates and keys are PEM files that are reloaded within seconds of a change. Only TLS 1.3 is
//! supported, since peers are either ours or recent. Clients resume sessions with tickets, so many agents can
//! reconnect at once without expensive signatures.
//!
//! The agent and node configurations determine which connections require TLS, and `crates/join` creates
//! certificates.

mod client;
mod error;
pub mod http;
mod pem;
mod reload;
mod server;
mod shared_key;
mod stream;
#[cfg(test)]
mod tests;
mod unverified;
mod validity;

use std::{net::IpAddr, path::PathBuf, sync::Arc};

pub use client::{Client, ClientFiles, ClientStream, Connector};
pub use error::{AcceptError, Error};
pub use reload::Reloading;
pub use server::{Server, ServerFiles, ServerStream, close_gracefully};
pub use shared_key::{PeerKey, SharedKeyStream, SharedKeys};
pub use stream::Stream;

/// ALPN protocol names.
pub const HTTP_1: &[u8] = b"http/1.1";
pub const HTTP_2: &[u8] = b"h2";

/// A client or server certificate and its private key. Intermediate certificates follow in the same file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// Whether `host` is this machine, so that plaintext is safe. Names other than `localhost` could resolve to
/// any machine.
pub fn is_local(host: &str) -> bool {
    let address = host.trim_start_matches('[').trim_end_matches(']');
    host.eq_ignore_ascii_case("localhost")
        || address.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().is_loopback())
}

/// The system's CA bundle, whose path depends on the distribution.
pub fn system_ca_bundle() -> Option<PathBuf> {
    // OpenSSL honors this variable too.
    let chosen = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
    let known =
        ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem"];
    chosen.into_iter().chain(known.map(PathBuf::from)).find(|path| path.exists())
}

/// The crypto provider, passed explicitly so that no global default is needed.
#[expect(deprecated, reason = "ring lacks post-quantum key exchange, but see deny.toml")]
fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
