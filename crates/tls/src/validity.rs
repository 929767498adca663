//! Extracts a certificate's expiry time.
//!
//! rustls checks expiry for peer certificates but not for trust anchors, so an expired CA would be trusted
//! forever.

use rustls::time_provider::{DefaultTimeProvider, TimeProvider as _};
use x509_parser::{certificate::X509CertificateParser, nom::Parser as _};

/// The current Unix time according to rustls.
pub(crate) fn now() -> u64 {
    DefaultTimeProvider.current_time().map_or(0, |time| time.as_secs())
}

/// When a certificate expires, in Unix seconds. `None` if it cannot be parsed.
pub(crate) fn expiry(certificate: &[u8]) -> Option<u64> {
    let mut parser = X509CertificateParser::new().with_deep_parse_extensions(false);
    let (_, certificate) = parser.parse(certificate).ok()?;
    certificate.validity().not_after.timestamp().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expiring_in(year: i32) -> Vec<u8> {
        let mut params = rcgen::CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().to_vec()
    }

    #[test]
    fn parses_utc_and_generalized_time() {
        assert_eq!(expiry(&expiring_in(2049)), Some(2_493_072_000));
        assert_eq!(expiry(&expiring_in(2050)), Some(2_524_608_000));
        assert_eq!(expiry(&expiring_in(1960)), None);
    }

    #[test]
    fn truncated_input_has_no_expiry() {
        let der = expiring_in(2031);
        for length in 0..der.len() {
            assert_eq!(expiry(&der[..length]), None, "{length}");
        }
    }
}
