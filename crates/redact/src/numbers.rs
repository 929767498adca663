//! Recognizes card, phone and social security numbers.

use std::ops::{Range, RangeInclusive};

/// Lengths of payment card numbers (ISO/IEC 7812).
pub(crate) const CARD_DIGITS: RangeInclusive<usize> = 13..=19;
/// Among IDs, other lengths are 64-bit numbers far more often than cards.
pub(crate) const COMMON_CARD_DIGITS: RangeInclusive<usize> = 14..=16;
/// With an area code.
pub(crate) const PHONE_BYTES_MIN: usize = 10;
/// Up to the limit of E.164.
const PHONE_DIGITS: RangeInclusive<usize> = PHONE_BYTES_MIN..=15;
/// Without a `+`, longer numbers are IDs.
const BARE_PHONE_DIGITS: RangeInclusive<usize> = PHONE_BYTES_MIN..=13;

/// Length of the card number at the start. Its digits may be grouped by single spaces (`+`) or hyphens.
pub(crate) fn card_length(bytes: &[u8], lengths: &RangeInclusive<usize>) -> Option<usize> {
    let [first @ b'2'..=b'6', second @ b'0'..=b'9', ..] = *bytes else { return None };
    let length = grouped_length(bytes, b" -+", *lengths.end());
    let digits = || bytes[..length].iter().rev().filter(|byte| byte.is_ascii_digit());
    let count = digits().count();
    let is_issued = matches!(
        (count, (first - b'0') * 10 + (second - b'0')),
        (13, 40..=49) | (14, 30 | 36 | 38) | (15, 34 | 37) | (16 | 19, 22..=27 | 35 | 40..) | (17 | 18, 50..)
    );
    let luhn = digits().enumerate().map(|(position, byte)| {
        let digit = u32::from(byte - b'0') << (position % 2);
        if digit > 9 { digit - 9 } else { digit }
    });
    (is_issued && lengths.contains(&count) && luhn.sum::<u32>().is_multiple_of(10)).then_some(length)
}

pub(crate) fn has_card(word: &[u8], lengths: &RangeInclusive<usize>) -> bool {
    starts(word, *lengths.start())
        .any(|at| card_length(&word[at..], lengths).is_some_and(|length| stands_alone(word, at..at + length)))
}

/// Length of the number at the start, if it is written like a phone or social security number:
/// `+1 555 010 0770`, `555-010-0770` or `078-05-1120`.
pub(crate) fn phone_length(bytes: &[u8]) -> Option<usize> {
    if let Some(rest @ [b'1'..=b'9', ..]) = bytes.strip_prefix(b"+").or_else(|| bytes.strip_prefix(b"%2B")) {
        let length = grouped_length(rest, b" -", *PHONE_DIGITS.end());
        let count = rest[..length].iter().filter(|byte| byte.is_ascii_digit()).count();
        return PHONE_DIGITS.contains(&count).then_some(bytes.len() - rest.len() + length);
    }
    if bytes.get(3) != Some(&b'-') {
        return None;
    }
    let number = &bytes[..grouped_length(bytes, b"-", *PHONE_DIGITS.end())];
    let groups = || number.split(|byte| *byte == b'-').map(<[u8]>::len);
    (groups().eq([3, 3, 4]) || groups().eq([3, 2, 4])).then_some(number.len())
}

/// Where the first phone number in a word starts. With `is_bare`, so many digits alone count as one.
pub(crate) fn phone_start(word: &[u8], is_bare: bool) -> Option<usize> {
    starts(word, *PHONE_DIGITS.start()).find(|&at| {
        let length = phone_length(&word[at..]).or_else(|| bare_phone_length(&word[at..]).filter(|_| is_bare));
        length.is_some_and(|length| stands_alone(word, at..at + length))
    })
}

/// Whether the range is a number of its own, and not a part of an ID, such as a UUID, or of a fraction.
pub(crate) fn stands_alone(word: &[u8], Range { start, end }: Range<usize>) -> bool {
    fn is_boundary<'a>(mut outward: impl Iterator<Item = &'a u8>) -> bool {
        match outward.next() {
            Some(b'.') => outward.next().is_none_or(|byte| !byte.is_ascii_digit()),
            Some(b'-') => {
                let mut letters = outward.take_while(|byte| byte.is_ascii_alphabetic());
                letters.any(|byte| !byte.is_ascii_hexdigit())
            }
            other => other.is_none_or(|byte| !byte.is_ascii_alphanumeric()),
        }
    }
    is_boundary(word[..start].iter().rev()) && is_boundary(word[end..].iter())
}

fn bare_phone_length(bytes: &[u8]) -> Option<usize> {
    let length = bytes.iter().take_while(|byte| byte.is_ascii_digit()).count();
    // Unix times in seconds and milliseconds, and dates with an hour or a minute.
    let is_time = matches!((length, bytes), (10 | 13, [b'1', ..]) | (10 | 12, [b'2', b'0', b'1'..=b'3', ..]));
    (BARE_PHONE_DIGITS.contains(&length) && !is_time).then_some(length)
}

/// The positions at which a number of this length could start.
fn starts(word: &[u8], length: usize) -> impl Iterator<Item = usize> {
    (0..(word.len() + 1).saturating_sub(length)).filter(|&at| {
        matches!(word[at], b'0'..=b'9' | b'+' | b'%') && (at == 0 || !word[at - 1].is_ascii_alphanumeric())
    })
}

/// Length of the groups of digits at the start. No group begins once there are `digits_max` digits.
fn grouped_length(bytes: &[u8], separators: &[u8], digits_max: usize) -> usize {
    let (mut length, mut digits) = (0, 0);
    loop {
        match bytes[length..] {
            [b'0'..=b'9', ..] => digits += 1,
            [byte, b'0'..=b'9', ..] if digits < digits_max && separators.contains(&byte) => {}
            _ => return length,
        }
        length += 1;
    }
}
