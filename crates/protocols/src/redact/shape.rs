//! Recognizes secrets and personal data by their form: random tokens, email addresses and card numbers.
//!
//! Anything that does not look like words counts as a token, so no list of vendor prefixes is needed. Short
//! secrets, and those made of words or only of digits, are not recognized.

use crate::parser::text::percent_decoded;

/// Shortest token.
const TOKEN_MIN: usize = 16;
/// A token has at least this many characters that are not part of a word or number. Names such as
/// `GetUserByIdV2Request` stay below it.
const NOISE_MIN: usize = 8;
/// In fields that hold IDs, shorter tokens are assumed to be IDs such as ULIDs or NanoIDs.
const CREDENTIAL_MIN: usize = 28;
/// Longest parameter name that is kept.
const NAME_MAX: usize = 64;
/// Lengths of payment card numbers (ISO/IEC 7812).
const CARD_DIGITS: std::ops::RangeInclusive<usize> = 13..=19;

/// What to do with opaque IDs such as UUIDs, which look the same as tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ids {
    Mask,
    /// The field is meant for IDs, or the operator has allowlisted it.
    Keep,
}

/// Whether a word or path segment is, or contains, a token, a password, JSON, an email address or a card
/// number.
pub fn is_secret(word: &[u8], ids: Ids) -> bool {
    // Most are too short for any of these: `a@b.io`.
    if word.len() < 6 {
        return false;
    }
    let is_secret = |word: &[u8]| {
        has_password(word) || word.contains(&b'"') || is_email(word) || has_card(word) || is_token(word, ids)
    };
    if !word.contains(&b'%') {
        return is_secret(word);
    }
    // An encoded URL can have parameters, and is encoded again when it is passed on.
    let once = percent_decoded(word);
    let word = percent_decoded(&once);
    word.contains(&b'=') || is_secret(&word)
}

/// Whether it has the form `user:password@host`.
pub(super) fn has_password(bytes: &[u8]) -> bool {
    memchr::memrchr(b'@', bytes).is_some_and(|at| bytes[..at].contains(&b':'))
}

/// Length of the user information in what follows the `//` of a URL, if there is any.
pub(super) fn user_info_length(bytes: &[u8]) -> Option<usize> {
    let authority = &bytes[..memchr::memchr(b'/', bytes).unwrap_or(bytes.len())];
    memchr::memrchr(b'@', authority).or_else(|| {
        // What is not a port is the start of a password with an unescaped delimiter.
        let port = authority.get(memchr::memchr(b':', authority)? + 1)?;
        (authority[0] != b'[' && !port.is_ascii_digit())
            .then(|| memchr::memrchr(b'@', bytes).unwrap_or(authority.len()))
    })
}

/// Whether it looks like a list of IP addresses, with or without ports.
pub(super) fn is_addresses(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| byte.is_ascii_hexdigit() || b".:[], ".contains(byte))
        && memchr::memchr2(b'.', b':', bytes).is_some()
}

pub(super) fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.' | b'+' | b'%' | b'~' | b'@')
}

/// Whether it can be the name of a parameter, rather than data.
pub(super) fn is_name(name: &[u8]) -> bool {
    name.len() <= NAME_MAX
        && name.iter().all(|byte| is_word(*byte) || b"[]$".contains(byte))
        && !is_secret(name, Ids::Mask)
}

/// Whether a parameter value is not a secret and has no structure that could contain one.
pub(super) fn is_plain_value(value: &[u8]) -> bool {
    let is_flat = |value: &[u8]| !value.iter().any(|byte| b"=;&?#/\"'{%".contains(byte));
    (is_flat(value) || is_flat(&percent_decoded(value))) && !is_secret(value, Ids::Keep)
}

/// Whether credentials follow this word, as in an `Authorization` header. `before` is the preceding text.
pub(super) fn is_auth_scheme(before: &[u8], word: &[u8]) -> bool {
    let header = before.strip_suffix(b" ").unwrap_or(before).last_chunk::<14>();
    header.is_some_and(|header| header.eq_ignore_ascii_case(b"authorization:"))
        || word.eq_ignore_ascii_case(b"basic")
        || word.eq_ignore_ascii_case(b"bearer")
}

/// Length of the card number at the start. Its digits may be grouped by single spaces (`+`) or hyphens.
pub(super) fn card_length(bytes: &[u8]) -> Option<usize> {
    if bytes.len() < *CARD_DIGITS.start() || !(b'2'..=b'6').contains(&bytes[0]) {
        return None;
    }
    let is_digit = |at: usize| bytes.get(at).is_some_and(u8::is_ascii_digit);
    let is_part =
        |at: &usize| is_digit(*at) || (matches!(bytes[*at], b' ' | b'-' | b'+') && is_digit(at + 1));
    let length = (0..bytes.len().min(2 * CARD_DIGITS.end())).take_while(is_part).count();
    let digits = || bytes[..length].iter().rev().filter(|byte| byte.is_ascii_digit());
    let luhn = digits().enumerate().map(|(position, byte)| {
        let digit = u32::from(byte - b'0') << (position % 2);
        if digit > 9 { digit - 9 } else { digit }
    });
    (CARD_DIGITS.contains(&digits().count()) && luhn.sum::<u32>().is_multiple_of(10)).then_some(length)
}

fn has_card(word: &[u8]) -> bool {
    // Digits next to letters are part of an ID, such as a UUID.
    let is_start = |at: usize| at == 0 || !(word[at - 1].is_ascii_alphanumeric() || word[at - 1] == b'-');
    let is_end = |at: usize| word.get(at).is_none_or(|byte| !byte.is_ascii_alphabetic() && *byte != b'-');
    (0..(word.len() + 1).saturating_sub(*CARD_DIGITS.start()))
        .any(|at| is_start(at) && card_length(&word[at..]).is_some_and(|length| is_end(at + length)))
}

fn is_email(word: &[u8]) -> bool {
    let Some(at @ 1..) = word.iter().position(|byte| *byte == b'@') else { return false };
    word[at..].windows(2).any(|pair| pair[0] == b'.' && pair[1].is_ascii_alphabetic())
}

fn is_token(word: &[u8], ids: Ids) -> bool {
    if word.len() < if ids == Ids::Keep { CREDENTIAL_MIN } else { TOKEN_MIN } {
        return false;
    }
    let runs = word.split(|byte| !byte.is_ascii_alphanumeric());
    let is_id = |run: &[u8]| ids == Ids::Keep && run.iter().all(u8::is_ascii_hexdigit);
    runs.filter(|run| !is_id(run)).map(noise).sum::<usize>() >= NOISE_MIN
}

/// How many characters in a run of letters and digits are not part of a word or number.
fn noise(run: &[u8]) -> usize {
    let (mut rest, mut noise, mut parts, mut numbers) = (run, 0, 0, 0);
    while !rest.is_empty() {
        let (part, after) = rest.split_at(part_length(rest));
        if part[0].is_ascii_digit() {
            (noise, numbers) = (noise + part.len().min(2), numbers + 1);
        } else if !is_pronounceable(part) {
            noise += part.len();
        }
        (rest, parts) = (after, parts + 1);
    }
    match (parts, numbers) {
        // A number, or an abbreviation such as `css`.
        (1, 1) => 0,
        (1, _) if run.len() < 6 => 0,
        (2.., _) if run.len() >= 4 && run.iter().all(u8::is_ascii_hexdigit) => run.len(),
        (_, 3..) => run.len(),
        (_, 1..) if run.len() >= 2 * TOKEN_MIN => run.len(),
        _ => noise,
    }
}

/// Length of the first part of a camel-case name: `XML`, `Http`, `2` and `request` are parts.
fn part_length(run: &[u8]) -> usize {
    let count =
        |from: usize, class: fn(&u8) -> bool| run[from..].iter().take_while(|byte| class(byte)).count();
    match count(0, u8::is_ascii_uppercase) {
        0 if run[0].is_ascii_digit() => count(0, u8::is_ascii_digit),
        capitals @ (0 | 1) => capitals + count(capitals, u8::is_ascii_lowercase),
        capitals => capitals - usize::from(run.get(capitals).is_some_and(u8::is_ascii_lowercase)),
    }
}

fn is_pronounceable(letters: &[u8]) -> bool {
    let is_vowel = |byte: &u8| matches!(byte | 0x20, b'a' | b'e' | b'i' | b'o' | b'u' | b'y');
    // `healthcheck` has five consonants in a row.
    letters.len() >= 3 && letters.split(is_vowel).all(|consonants| consonants.len() < letters.len().min(6))
}
