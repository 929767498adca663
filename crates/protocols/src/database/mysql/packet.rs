//! Parses packets (length, sequence number, body) and the compressed protocol's frames that wrap them.

use miniz_oxide::inflate::core::inflate_flags::{
    TINFL_FLAG_HAS_MORE_INPUT, TINFL_FLAG_PARSE_ZLIB_HEADER, TINFL_FLAG_USING_NON_WRAPPING_OUTPUT_BUF,
};
use miniz_oxide::inflate::core::{DecompressorOxide, decompress};
use zstd::stream::raw::{DParameter, Decoder, Operation as _};

use crate::database::sql::STATEMENT_MAX;
use crate::parser::Recognition;
use crate::parser::reader::Reader;
use crate::parser::stream::{Step, View};
use crate::parser::text::{text, truncated_text};

const HEADER: usize = 4;
const COMPRESSED_HEADER: usize = 7;
/// Maximum number of bytes to decompress from a body; enough for a statement or an error message.
const DECOMPRESSED_MAX: usize = STATEMENT_MAX;
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// A frame holds at most 16 MiB, so it needs no larger window.
const ZSTD_WINDOW_BITS: u32 = 24;

/// A packet, possibly only partially captured.
#[derive(Debug, Clone, Copy)]
pub(super) struct Frame<'a> {
    /// Sequence number, which starts at 0 for each command.
    pub(super) sequence: u8,
    pub(super) body: &'a [u8],
    /// Length of the whole body.
    pub(super) body_length: usize,
    /// Whether the body is compressed, with the packets inside it (see [`decompress_prefix`]).
    pub(super) is_deflated: bool,
}

impl Frame<'_> {
    /// Converts the tail of the body to a string, marked as truncated if the packet was not fully captured.
    pub(super) fn text(&self, end: &[u8], max: usize) -> String {
        if self.body.len() < self.body_length { truncated_text(end, max) } else { text(end, max) }
    }
}

/// Decompresses the start of a frame's body. Returns nothing if it is not valid zlib or Zstandard data.
pub(super) fn decompress_prefix(body: &[u8]) -> Vec<u8> {
    let mut start = vec![0; DECOMPRESSED_MAX];
    if body.starts_with(&ZSTD_MAGIC) {
        // Only complete blocks yield output.
        let status = Decoder::new().and_then(|mut decoder| {
            decoder.set_parameter(DParameter::WindowLogMax(ZSTD_WINDOW_BITS))?;
            decoder.run_on_buffers(body, &mut start)
        });
        start.truncate(status.map_or(0, |status| status.bytes_written));
        return start;
    }
    let mut state = Box::<DecompressorOxide>::default();
    let flags =
        TINFL_FLAG_PARSE_ZLIB_HEADER | TINFL_FLAG_HAS_MORE_INPUT | TINFL_FLAG_USING_NON_WRAPPING_OUTPUT_BUF;
    let (_, _, count) = decompress(&mut state, body, &mut start, 0, flags);
    start.truncate(count);
    start
}

/// Parses the first packet in a frame's content.
pub(super) fn first_packet(content: &[u8]) -> Option<Frame<'_>> {
    let body = content.get(HEADER..)?;
    let length = length_at(content, 0);
    let body = &body[..body.len().min(length)];
    Some(Frame { sequence: content[3], body, body_length: length, is_deflated: false })
}

/// Parses the packet at the start of a view and returns its size. A partial body is enough if the rest is
/// unavailable.
pub(super) fn frame<'a>(view: View<'a>, compressed: bool) -> Result<(u64, Frame<'a>), Step> {
    let bytes = view.bytes;
    let header = if compressed { COMPRESSED_HEADER } else { HEADER };
    if bytes.len() < header {
        return Err(if view.last { Step::Lost } else { Step::More });
    }
    let length = length_at(bytes, 0);
    let needed = length.min(STATEMENT_MAX);
    if bytes.len() < header + needed && !view.last {
        return Err(Step::More);
    }
    let content = &bytes[header..bytes.len().min(header + length)];
    let size = (header + length) as u64;
    let frame = Frame { sequence: bytes[3], body: content, body_length: length, is_deflated: false };
    if !compressed {
        return Ok((size, frame));
    }
    // Small packets share a frame. The first one determines the frame's meaning.
    match first_packet(content) {
        Some(packet) if length_at(bytes, 4) == 0 => Ok((size, packet)),
        _ => Ok((size, Frame { is_deflated: true, ..frame })),
    }
}

/// Whether a client's first packet is in a compressed frame, or `None` if too little was captured.
pub(super) fn is_compressed(bytes: &[u8], last: bool) -> Option<bool> {
    if bytes.len() < HEADER + 1 {
        return last.then_some(false);
    }
    let length = length_at(bytes, 0);
    // An uncompressed command is never COM_SLEEP (0), because servers reject it. A zero here is therefore the
    // length field of a frame with uncompressed content.
    if bytes[3] != 0 || bytes[4] != 0 {
        return Some(false);
    }
    if bytes.len() < COMPRESSED_HEADER + HEADER {
        return if last { Some(false) } else { None };
    }
    let inner = length_at(bytes, COMPRESSED_HEADER);
    Some(length_at(bytes, 4) == 0 && inner + HEADER == length && bytes[COMPRESSED_HEADER + 3] == 0)
}

/// Whether a server packet is in a compressed frame, for captures that start with one.
pub(super) fn is_compressed_reply(bytes: &[u8]) -> bool {
    bytes.len() >= COMPRESSED_HEADER + HEADER
        && length_at(bytes, 4) == 0
        && length_at(bytes, COMPRESSED_HEADER) + HEADER <= length_at(bytes, 0)
        && bytes[COMPRESSED_HEADER + 3] == 1
        && bytes.len() >= COMPRESSED_HEADER + length_at(bytes, 0)
}

/// Recognizes a greeting: protocol version 10, a version string and the fields after it.
pub(super) fn is_greeting(frame: &Frame<'_>) -> bool {
    if frame.sequence != 0 || frame.body.first() != Some(&10) || frame.body_length > 512 {
        return false;
    }
    let Some(end) = frame.body.iter().take(96).position(|byte| *byte == 0) else { return false };
    let version = &frame.body[1..end];
    version.first().is_some_and(u8::is_ascii_digit)
        && version.iter().all(u8::is_ascii_graphic)
        && frame.body.get(end + 13) == Some(&0)
}

/// Whether the payload is a chain of packets with consistent lengths and sequence numbers that ends like a
/// result set.
pub(super) fn is_result(bytes: &[u8]) -> bool {
    let (mut rest, mut sequence, mut last) = (bytes, 1u8, 0);
    while rest.len() > HEADER {
        let length = length_at(rest, 0);
        if rest[3] != sequence || length == 0 || rest.len() < HEADER + length {
            return false;
        }
        (last, sequence) = (rest[HEADER], sequence.wrapping_add(1));
        rest = &rest[HEADER + length..];
    }
    rest.is_empty() && sequence > 3 && last == 0xfe
}

/// Whether the first few bytes could start a command or a greeting, on any port.
pub(super) fn plausible_start(bytes: &[u8]) -> Recognition {
    let sequence = bytes.get(3).is_none_or(|byte| *byte <= 1);
    let small = bytes.get(2).is_none_or(|byte| *byte == 0);
    let known = bytes.get(4).is_none_or(|byte| matches!(byte, 0 | 1 | 3 | 10 | 14 | 22 | 0x80..));
    if sequence && small && known { Recognition::More } else { Recognition::No }
}

/// Reads a three-byte little-endian integer.
pub(super) fn length_at(bytes: &[u8], at: usize) -> usize {
    Reader::at(bytes, at).u24_le().unwrap_or_default() as usize
}

/// Reads a length-encoded integer.
pub(super) fn integer(reader: &mut Reader<'_>) -> Option<u64> {
    match reader.u8()? {
        value @ 0..=0xfa => Some(value.into()),
        0xfc => reader.u16_le().map(u64::from),
        0xfd => reader.u24_le().map(u64::from),
        0xfe => reader.array().map(u64::from_le_bytes),
        _ => None,
    }
}
