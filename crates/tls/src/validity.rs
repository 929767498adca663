//! Extracts a certificate's expiry time.
//!
//! rustls checks expiry for peer certificates but not for trust anchors, so an expired CA would be trusted
//! forever. Only the fields up to the validity period are parsed (RFC 5280, 4.1).

use rustls::time_provider::{DefaultTimeProvider, TimeProvider as _};

const INTEGER: u8 = 0x02;
const SEQUENCE: u8 = 0x30;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
/// Tag of the version field, which the oldest certificates omit.
const VERSION: u8 = 0xa0;

/// The current Unix time according to rustls.
pub(crate) fn now() -> u64 {
    DefaultTimeProvider.current_time().map_or(0, |time| time.as_secs())
}

/// When a certificate expires, in Unix seconds. `None` if it cannot be parsed.
pub(crate) fn expiry(certificate: &[u8]) -> Option<u64> {
    let (mut outer, _) = element(certificate, SEQUENCE)?;
    let (mut rest, _) = element(outer, SEQUENCE)?;
    if let Some((_, after)) = element(rest, VERSION) {
        rest = after;
    }
    // Skip the serial number, algorithm and issuer, which precede the validity period.
    for tag in [INTEGER, SEQUENCE, SEQUENCE] {
        (_, rest) = element(rest, tag)?;
    }
    (outer, _) = element(rest, SEQUENCE)?;
    let tag = *outer.first()?;
    let (_, after) = element(outer, tag)?;
    let tag = *after.first()?;
    let (text, _) = element(after, tag)?;
    seconds(tag, text)
}

/// Splits off the first element, which must have this tag. Returns its content and the rest.
fn element(bytes: &[u8], tag: u8) -> Option<(&[u8], &[u8])> {
    let (&[first, length], rest) = bytes.split_first_chunk::<2>()?;
    if first != tag {
        return None;
    }
    if length < 0x80 {
        return rest.split_at_checked(usize::from(length));
    }
    let (length, rest) = rest.split_at_checked(usize::from(length & 0x7f))?;
    if length.is_empty() || length.len() > 4 {
        return None;
    }
    let length = length.iter().fold(0_usize, |length, byte| length << 8 | usize::from(*byte));
    rest.split_at_checked(length)
}

/// Parses `YYMMDDhhmmssZ` or `YYYYMMDDhhmmssZ` to Unix seconds.
fn seconds(tag: u8, text: &[u8]) -> Option<u64> {
    let digits = text.strip_suffix(b"Z")?;
    let number = |from: usize, count: usize| -> Option<u64> {
        std::str::from_utf8(digits.get(from..from + count)?).ok()?.parse().ok()
    };
    let (year, rest) = match tag {
        // Two-digit years mean 1950 to 2049.
        UTC_TIME if digits.len() == 12 => {
            (number(0, 2).map(|year| year + if year < 50 { 2000 } else { 1900 })?, 2)
        }
        GENERALIZED_TIME if digits.len() == 14 => (number(0, 4)?, 4),
        _ => return None,
    };
    let (month, day) = (number(rest, 2)?, number(rest + 2, 2)?);
    let (hour, minute, second) = (number(rest + 4, 2)?, number(rest + 6, 2)?, number(rest + 8, 2)?);
    if !(1..=12).contains(&month) || !(1..=31).contains(&day) || hour > 23 || minute > 59 || second > 60 {
        return None;
    }
    let days = days_since_1970(year, month, day)?;
    Some(days * 86_400 + hour * 3600 + minute * 60 + second)
}

/// Days since the Unix epoch. Years start in March here, so that the leap day comes last.
fn days_since_1970(year: u64, month: u64, day: u64) -> Option<u64> {
    let year = if month > 2 { year } else { year.checked_sub(1)? };
    let day_of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    // There are 719,468 days from March 1 of year 0 to the Unix epoch.
    (365 * year + year / 4 - year / 100 + year / 400 + day_of_year).checked_sub(719_468)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_utc_and_generalized_time() {
        let check = |tag, text: &str, expected| assert_eq!(seconds(tag, text.as_bytes()), expected, "{text}");
        check(UTC_TIME, "700101000000Z", Some(0));
        check(UTC_TIME, "000229123456Z", Some(951_827_696));
        check(UTC_TIME, "491231235959Z", Some(2_524_607_999));
        check(GENERALIZED_TIME, "20500101000000Z", Some(2_524_608_000));
        check(GENERALIZED_TIME, "99991231235959Z", Some(253_402_300_799));
        check(GENERALIZED_TIME, "19600101000000Z", None);
        check(UTC_TIME, "20500101000000Z", None);
        check(UTC_TIME, "701301000000Z", None);
        check(UTC_TIME, "7001010000", None);
    }

    #[test]
    fn expiry_is_parsed_and_truncated_input_has_none() {
        let mut params = rcgen::CertificateParams::new(vec!["a.example".to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(2031, 5, 6);
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let der = certificate.der();
        assert_eq!(expiry(der), Some(1_935_792_000));
        for length in 0..200.min(der.len()) {
            assert_eq!(expiry(&der[..length]), None, "{length}");
        }
    }
}
