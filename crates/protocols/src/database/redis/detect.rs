//! Recognizes the protocol by a command or a reply.

use super::{Line, command, element, size_line};
use crate::parser::stream::{Step, View};
use crate::parser::{DetectionInput, Recognition, text::NAME_MAX};

/// Recognizes commands on any port. Replies resemble many other protocols, so they are recognized only on
/// well-known ports.
pub(super) fn recognize(probe: &DetectionInput<'_>) -> Recognition {
    let view = View::of(probe);
    match probe.bytes.first() {
        None => Recognition::More,
        Some(b'*') => match size_line(view) {
            Line::Incomplete => Recognition::More,
            Line::Whole(1.., size) => {
                let rest = View { bytes: &probe.bytes[size..], ..view };
                first_argument(rest, probe.well_known_port)
            }
            Line::Whole(..=0, _) if probe.well_known_port => Recognition::Response,
            _ => Recognition::No,
        },
        Some(b'+' | b'-' | b':' | b'$' | b'_' | b'#' | b',' | b'%' | b'~' | b'>')
            if probe.well_known_port =>
        {
            match element(view) {
                Ok(_) if !is_text_line(probe.bytes) => Recognition::No,
                Ok(_) => Recognition::Response,
                Err(Step::More) => Recognition::More,
                Err(_) => Recognition::No,
            }
        }
        Some(first) if probe.well_known_port && first.is_ascii_alphabetic() => {
            let Some(end) = memchr::memchr(b'\n', probe.bytes) else {
                return if probe.last || probe.bytes.len() > NAME_MAX {
                    Recognition::No
                } else {
                    Recognition::More
                };
            };
            // memcached and NATS clients also send such lines, so the response decides.
            let word = probe.bytes[..end].split(u8::is_ascii_whitespace).next().unwrap_or_default();
            if command::is_known(word) { Recognition::More } else { Recognition::No }
        }
        Some(_) => Recognition::No,
    }
}

/// Whether the first line is printable and ends with CRLF. Lines that NATS servers also send do not count:
/// `+OK` and quoted errors.
fn is_text_line(bytes: &[u8]) -> bool {
    let line = memchr::memchr(b'\n', bytes).and_then(|end| bytes[..end].strip_suffix(b"\r"));
    line.is_some_and(|line| {
        let is_ambiguous = line == b"+OK" || line.starts_with(b"-ERR '");
        let is_text = line.iter().all(|byte| !byte.is_ascii_control()) && str::from_utf8(line).is_ok();
        is_text && !is_ambiguous
    })
}

/// Recognizes the first element of an array: a command name or the first value of a reply.
fn first_argument(view: View<'_>, well_known_port: bool) -> Recognition {
    let reply = if well_known_port { Recognition::Response } else { Recognition::No };
    let incomplete = if view.last { Recognition::No } else { Recognition::More };
    match view.bytes.first() {
        None => incomplete,
        Some(b'$') => match size_line(view) {
            Line::Incomplete => incomplete,
            Line::Whole(length @ 1..=32, size) => {
                let rest = &view.bytes[size..];
                match rest.get(..length as usize) {
                    None if view.last => Recognition::No,
                    None => Recognition::More,
                    Some(word) if command::is_known(word) => Recognition::Request,
                    Some(_) => reply,
                }
            }
            Line::Whole(..) => reply,
            Line::Bad => Recognition::No,
        },
        Some(b'*' | b':' | b'+' | b'-' | b'%' | b'~') => reply,
        Some(_) => Recognition::No,
    }
}
