//! Parses certificates and keys from PEM files.

use std::path::Path;

use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};

use crate::{Error, validity};

pub(crate) fn certificates(path: &Path, content: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(content)
        .collect::<Result<_, _>>()
        .map_err(|error| Error::Pem { path: path.to_owned(), reason: error.to_string() })?;
    if certificates.is_empty() {
        return Err(Error::NoCertificate { path: path.to_owned() });
    }
    Ok(certificates)
}

/// Parses a private key. The error never quotes the input, so that keys cannot leak into logs.
pub(crate) fn key(path: &Path, content: &[u8]) -> Result<PrivateKeyDer<'static>, Error> {
    PrivateKeyDer::from_pem_slice(content).map_err(|_| Error::Pem {
        path: path.to_owned(),
        reason: "no private key found (PKCS#8, SEC1 or PKCS#1)".to_owned(),
    })
}

/// Parses CA certificates and returns them with the latest expiry time. Expired ones are skipped unless all
/// have expired.
pub(crate) fn ca_certificates(path: &Path, content: &[u8]) -> Result<(RootCertStore, u64), Error> {
    let failed = |reason: String| Error::Authority { path: path.to_owned(), reason };
    let now = validity::now();
    let mut found = Vec::new();
    for certificate in certificates(path, content)? {
        let end = validity::expiry(&certificate)
            .ok_or_else(|| failed("failed to parse its validity period".to_owned()))?;
        found.push((certificate, end));
    }
    let last_expiry = found.iter().map(|(_, end)| *end).max().unwrap_or(0);
    // System bundles routinely include some expired CAs, so only warn if all have expired.
    if last_expiry < now {
        tracing::warn!(file = %path.display(), "all CA certificates have expired");
    }
    let mut store = RootCertStore::empty();
    for (certificate, end) in found {
        if end >= now || last_expiry < now {
            store.add(certificate).map_err(|error| failed(error.to_string()))?;
        }
    }
    Ok((store, last_expiry))
}
