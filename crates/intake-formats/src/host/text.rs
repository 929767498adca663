//! Decodes the lines of a log file from its encoding.
//!
//! Redaction finds a secret by the ASCII name before it. So where the encoding is evidently wrong, a line is
//! read in the way that keeps such names intact.

use std::borrow::Cow;

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};

/// Shorter text without a NUL can be an incomplete line of UTF-16, in a script other than Latin.
const NARROW_BYTES_MIN: usize = 64;

pub(super) fn is_utf16(encoding: &'static Encoding) -> bool {
    encoding == UTF_16LE || encoding == UTF_16BE
}

/// The encoding of lines that are said to be UTF-16, by their line feeds. Any bytes would pass for UTF-16.
pub(super) fn corrected(encoding: &'static Encoding, bytes: &[u8]) -> &'static Encoding {
    if !is_utf16(encoding) {
        return encoding;
    }
    let has_lines = bytes.ends_with(b"\n") || bytes.len() >= NARROW_BYTES_MIN && bytes.contains(&b'\n');
    match bytes.as_chunks::<2>().0.iter().find(|unit| matches!(unit, [b'\n', 0] | [0, b'\n'])) {
        Some([0, _]) => UTF_16BE,
        Some(_) => UTF_16LE,
        None if has_lines && !bytes.contains(&0) => UTF_8,
        None => encoding,
    }
}

/// The length of the first line with its line feed, if it has one.
pub(super) fn line_length(encoding: &'static Encoding, bytes: &[u8]) -> Option<usize> {
    if !is_utf16(encoding) {
        return Some(bytes.iter().position(|byte| *byte == b'\n')? + 1);
    }
    let line_feed = if encoding == UTF_16LE { [b'\n', 0] } else { [0, b'\n'] };
    Some(2 * (bytes.as_chunks::<2>().0.iter().position(|unit| *unit == line_feed)? + 1))
}

/// A line as UTF-8 without a byte order mark, unless it is that already, and whether it was invalid.
pub(super) fn decode(encoding: &'static Encoding, line: &[u8]) -> (Option<String>, bool) {
    let (mut text, mut is_invalid) = encoding.decode_without_bom_handling(line);
    if is_utf16(encoding) {
        text = text.trim_start_matches('\0').trim_end_matches(['\r', '\n']).to_owned().into();
    } else if is_invalid && let Ok(valid) = str::from_utf8(line) {
        // Half a character of a legacy encoding would take the letter after it along.
        text = valid.into();
    }
    // UTF-16 or UTF-32 that was not recognized as such.
    if text.contains('\0') && text.as_bytes().windows(3).any(|bytes| matches!(bytes, [0, 1..=255, 0])) {
        (text, is_invalid) = (text.replace('\0', "").trim_end_matches('\r').to_owned().into(), true);
    }
    let changed = match (text.strip_prefix('\u{feff}').map(str::to_owned), text) {
        (Some(rest), _) | (None, Cow::Owned(rest)) => Some(rest),
        (None, Cow::Borrowed(_)) => None,
    };
    (changed, is_invalid)
}
