//! Trace and span IDs of the lengths that OTLP requires. One that is not hexadecimal, as in SkyWalking, is
//! hashed.
//!
//! A trace without an ID is named after one of its rows: 16 bits of a marker, 52 bits of the row's start time
//! in microseconds, and 60 bits of a hash of its row ID. The time finds the row again.

use std::collections::BTreeSet;

const MARKER: u128 = 0xeb9f;
const TIME_BITS: u32 = 52;
const HASH_BITS: u32 = 60;

/// Parses a hexadecimal ID, which may lack leading zeros.
pub fn parse(text: &str) -> Option<u128> {
    let is_hex = text.len() <= 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    u128::from_str_radix(text, 16).ok().filter(|_| is_hex)
}

/// The ways in which a trace ID may be stored. OTLP pads it to 32 digits, B3 may have 16, and Jaeger omits
/// leading zeros.
pub fn spellings(text: &str) -> BTreeSet<String> {
    let others = parse(text).map(|id| [format!("{id:032x}"), format!("{id:016x}"), format!("{id:x}")]);
    others.into_iter().flatten().chain([text.to_owned()]).collect()
}

/// The same number for all spellings of an ID.
pub fn trace(text: &str) -> u128 {
    parse(text).unwrap_or_else(|| hash(text))
}

/// An observed request has no span ID of its own, and uses its row ID.
pub fn span(text: &str) -> u64 {
    let own = parse(text).and_then(|id| u64::try_from(id).ok()).filter(|id| *id != 0);
    own.unwrap_or_else(|| hash(text) as u64)
}

/// Empty if the text is.
pub fn trace_bytes(text: &str) -> Vec<u8> {
    if text.is_empty() { vec![] } else { trace(text).to_be_bytes().into() }
}

/// Empty if the text is.
pub fn span_bytes(text: &str) -> Vec<u8> {
    if text.is_empty() { vec![] } else { span(text).to_be_bytes().into() }
}

/// The ID of the trace that contains a row.
pub fn of_row(row_id: &str) -> u128 {
    let time = u128::from(row_start_us(row_id).unwrap_or(0)) % (1 << TIME_BITS);
    (MARKER << TIME_BITS | time) << HASH_BITS | hash(row_id) >> (128 - HASH_BITS)
}

/// The start time in a result of [`of_row`]. One in 65,536 random IDs also seems to have one.
pub fn marked_start_us(id: u128) -> Option<u64> {
    (id >> (TIME_BITS + HASH_BITS) == MARKER).then_some((id >> HASH_BITS) as u64 % (1 << TIME_BITS))
}

/// The start time of a row, with which its ID begins.
pub fn row_start_us(row_id: &str) -> Option<u64> {
    row_id.split('-').next()?.parse().ok()
}

/// IDs end up in links, so the function must not change.
fn hash(text: &str) -> u128 {
    cityhash_rs::cityhash_102_128(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_id_gets_the_length_that_otlp_requires() {
        assert_eq!(span_bytes("00f067aa0ba902b7"), [0, 0xf0, 0x67, 0xaa, 0x0b, 0xa9, 2, 0xb7]);
        assert_eq!(trace_bytes("1ff"), 0x1ff_u128.to_be_bytes());
        assert!(span_bytes("").is_empty());
        let hashed = ["a.1.16", "a.1.17", "+1", "100f067aa0ba902b7"].map(span_bytes);
        assert!(hashed.iter().all(|id| id.len() == 8) && hashed[0] != hashed[1]);
    }
}
