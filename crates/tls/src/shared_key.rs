//! Mutual TLS between programs that share a secret.
//!
//! Both sides derive the same Ed25519 key pair from the secret and present it as a raw public key (RFC 7250).
//! The handshake proves possession of the private key for this connection only, so a peer without the secret
//! learns nothing that it could replay, and a relay sees only ciphertext. No clock or CA is involved.

use std::{io, net::Ipv4Addr, sync::Arc};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, OtherError,
    ServerConfig, SignatureScheme,
    client::{
        AlwaysResolvesClientRawPublicKeys, Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime},
    server::{
        AlwaysResolvesServerRawPublicKeys,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::CertifiedKey,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::provider;

/// A PKCS #8 document of an Ed25519 key is these bytes followed by the seed (RFC 8410).
const PKCS8_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// A connection to a peer that has proved that it knows a shared secret.
pub type SharedKeyStream<S> = tokio_rustls::TlsStream<S>;

/// The public key that a peer authenticated with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerKey(CertificateDer<'static>);

/// Key pairs derived from secrets. The first one is presented, and all are accepted.
pub struct SharedKeys {
    connector: TlsConnector,
    acceptor: TlsAcceptor,
    verifier: Arc<Verifier>,
}

impl SharedKeys {
    /// Each seed is the private key of one pair.
    pub fn new(seeds: &[[u8; 32]]) -> io::Result<Self> {
        Self::build(seeds).map_err(io::Error::other)
    }

    fn build(seeds: &[[u8; 32]]) -> Result<Self, Error> {
        let pairs = seeds.iter().map(key_pair).collect::<Result<Vec<_>, _>>()?;
        let own = pairs.first().ok_or(Error::NoCertificatesPresented)?;
        let verifier = Arc::new(Verifier {
            accepted: pairs.iter().flat_map(|pair| pair.cert.clone()).collect(),
            algorithms: provider().signature_verification_algorithms,
        });
        let versions = [&rustls::version::TLS13];
        let mut client = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&versions)?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(Arc::clone(own))));
        let mut server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&versions)?
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::clone(own))));
        // Connections are few and long-lived, so every one does a full handshake.
        client.resumption = Resumption::disabled();
        server.send_tls13_tickets = 0;
        Ok(Self { connector: Arc::new(client).into(), acceptor: Arc::new(server).into(), verifier })
    }

    /// Performs the client's side of the handshake.
    pub async fn connect<S>(&self, stream: S) -> io::Result<SharedKeyStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        // The name is neither sent nor verified.
        let name = ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into());
        Ok(self.connector.connect(name, stream).await?.into())
    }

    /// Performs the server's side of the handshake.
    pub async fn accept<S>(&self, stream: S) -> io::Result<(SharedKeyStream<S>, PeerKey)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let stream = self.acceptor.accept(stream).await?;
        let key = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let key = key.ok_or_else(|| io::Error::other(UnknownKey))?.clone().into_owned();
        Ok((stream.into(), PeerKey(key)))
    }

    /// Whether a key that a peer authenticated with earlier is among these.
    pub fn accepts(&self, key: &PeerKey) -> bool {
        self.verifier.check(&key.0).is_ok()
    }
}

fn key_pair(seed: &[u8; 32]) -> Result<Arc<CertifiedKey>, Error> {
    let document = PrivateKeyDer::Pkcs8([PKCS8_PREFIX, seed].concat().into());
    let private = provider().key_provider.load_private_key(document)?;
    let public = private.public_key().ok_or(Error::NoCertificatesPresented)?.to_vec();
    Ok(Arc::new(CertifiedKey::new(vec![public.into()], private)))
}

#[derive(thiserror::Error)]
#[error("the peer has a different secret")]
struct UnknownKey;

/// rustls prints the causes of its errors with `Debug`.
impl std::fmt::Debug for UnknownKey {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, formatter)
    }
}

/// Accepts a fixed set of public keys, from clients and servers alike.
#[derive(Debug)]
struct Verifier {
    accepted: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn check(&self, key: &CertificateDer<'_>) -> Result<(), Error> {
        if self.accepted.iter().any(|accepted| accepted[..] == key[..]) {
            return Ok(());
        }
        Err(CertificateError::Other(OtherError(Arc::new(UnknownKey))).into())
    }
}

/// The methods that both verifier traits have in common.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(rustls::PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature_with_raw_key(message, &key[..].into(), signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(key).map(|()| ServerCertVerified::assertion())
    }

    verify_signatures!();
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        key: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(key).map(|()| ClientCertVerified::assertion())
    }

    verify_signatures!();
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(seeds: &[u8]) -> SharedKeys {
        SharedKeys::new(&seeds.iter().map(|seed| [*seed; 32]).collect::<Vec<_>>()).unwrap()
    }

    /// Whether the client accepted the server, and the server the client.
    async fn handshake(client: &SharedKeys, server: &SharedKeys) -> (bool, bool) {
        let (near, far) = tokio::io::duplex(1 << 16);
        let (connected, accepted) = tokio::join!(client.connect(near), server.accept(far));
        (connected.is_ok(), accepted.is_ok())
    }

    #[tokio::test]
    async fn each_side_must_present_a_key_that_the_other_accepts() {
        assert_eq!(handshake(&keys(&[1]), &keys(&[1])).await, (true, true));
        assert_eq!(handshake(&keys(&[1, 2]), &keys(&[2, 1])).await, (true, true));
        assert_eq!(handshake(&keys(&[1]), &keys(&[2, 1])).await, (false, false));
        assert_eq!(handshake(&keys(&[2, 1]), &keys(&[1])).await, (true, false));
    }

    #[tokio::test]
    async fn the_public_key_alone_does_not_authenticate() {
        let (genuine, mut forged) = (keys(&[1]), keys(&[1]));
        let public = key_pair(&[1; 32]).unwrap().cert.clone();
        let pair = Arc::new(CertifiedKey::new(public, key_pair(&[2; 32]).unwrap().key.clone()));
        let mut client = ClientConfig::clone(forged.connector.config());
        client.client_auth_cert_resolver = Arc::new(AlwaysResolvesClientRawPublicKeys::new(pair.clone()));
        let mut server = ServerConfig::clone(forged.acceptor.config());
        server.cert_resolver = Arc::new(AlwaysResolvesServerRawPublicKeys::new(pair));
        (forged.connector, forged.acceptor) = (Arc::new(client).into(), Arc::new(server).into());
        assert!(!handshake(&forged, &genuine).await.1);
        assert!(!handshake(&genuine, &forged).await.0);
    }
}
