//! HTTP/2 frames (RFC 9113, section 4): header parsing and validation, and error code names.

use crate::parser::reader::Reader;

/// Length of a frame header.
pub(super) const HEADER: usize = 9;
/// The client connection preface.
pub(super) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Maximum frame length accepted until the bytes are confirmed to be a frame. Peers rarely raise the 16 KiB
/// limit.
const PLAUSIBLE_LENGTH_MAX: u32 = 1 << 20;

pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
const PRIORITY: u8 = 2;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const PUSH_PROMISE: u8 = 5;
const PING: u8 = 6;
pub(super) const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
pub(super) const CONTINUATION: u8 = 9;

const ACK: u8 = 0x1;
const END_STREAM: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const HAS_PRIORITY: u8 = 0x20;

/// A frame header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) length: u32,
    pub(super) kind: u8,
    flags: u8,
    pub(super) stream: u32,
}

impl Frame {
    pub(super) fn read(bytes: &[u8]) -> Option<Frame> {
        let mut reader = Reader::new(bytes);
        let (length, [kind, flags]) = (reader.u24_be()?, reader.array()?);
        Some(Frame { length, kind, flags, stream: reader.u32_be()? & 0x7fff_ffff })
    }

    /// Length of header and payload.
    pub(super) fn size(self) -> u64 {
        HEADER as u64 + u64::from(self.length)
    }

    pub(super) fn ends_stream(self) -> bool {
        matches!(self.kind, DATA | HEADERS) && self.flags & END_STREAM != 0
    }

    pub(super) fn ends_headers(self) -> bool {
        self.flags & END_HEADERS != 0
    }

    pub(super) fn is_padded(self) -> bool {
        matches!(self.kind, DATA | HEADERS | PUSH_PROMISE) && self.flags & PADDED != 0
    }

    /// Whether the standard allows this frame. With `strict`, frames that do not occur in practice are
    /// rejected too.
    pub(super) fn is_allowed(self, from_client: bool, strict: bool) -> bool {
        let Frame { length, kind, flags, stream } = self;
        let shape = match kind {
            DATA | CONTINUATION => stream != 0,
            HEADERS => stream != 0 && length > 0,
            PRIORITY => stream != 0 && length == 5,
            RST_STREAM => stream != 0 && length == 4,
            SETTINGS => stream == 0 && length % 6 == 0 && (flags & ACK == 0 || length == 0),
            PUSH_PROMISE => stream != 0 && length > 4 && !from_client,
            PING => stream == 0 && length == 8,
            GOAWAY => stream == 0 && length >= 8,
            WINDOW_UPDATE => length == 4,
            _ => true,
        };
        let known = match kind {
            DATA => 0x9,
            HEADERS => 0x2d,
            SETTINGS | PING => 0x1,
            PUSH_PROMISE => 0xc,
            CONTINUATION => 0x4,
            _ => 0,
        };
        // The extensions in use are ALTSVC, ORIGIN and PRIORITY_UPDATE.
        let usual =
            flags & !known == 0 && length <= PLAUSIBLE_LENGTH_MAX && matches!(kind, 0..=0xa | 0xc | 0x10);
        shape && (!strict || usual)
    }

    /// Returns the captured part of this frame's header block fragment, or `None` if the padding is longer
    /// than the frame.
    pub(super) fn fragment(self, payload: &[u8]) -> Option<&[u8]> {
        let mut reader = Reader::new(payload);
        let pad = if self.is_padded() { usize::from(reader.u8()?) } else { 0 };
        let skipped = match self.kind {
            HEADERS if self.flags & HAS_PRIORITY != 0 => 5,
            PUSH_PROMISE => 4,
            _ => 0,
        };
        let fragment = reader.rest().get(skipped..)?;
        // Padding is at the end, so it may be the part that was not captured.
        let missing = (self.length as usize).saturating_sub(payload.len());
        fragment.get(..fragment.len().checked_sub(pad.saturating_sub(missing))?)
    }
}

/// Whether the bytes are a sequence of complete frames of the kinds that peers commonly send. DATA frames
/// alone prove nothing unless their stream `is_open`, because most runs of small numbers look like one.
pub(super) fn are_frames(mut bytes: &[u8], from_client: bool, mut is_open: impl FnMut(u32) -> bool) -> bool {
    let mut is_proven = false;
    while let Some(frame) = Frame::read(bytes) {
        if !frame.is_allowed(from_client, true) {
            return false;
        }
        is_proven |= frame.kind != DATA || is_open(frame.stream);
        match bytes.get(frame.size() as usize..) {
            Some(rest) => bytes = rest,
            None => return false,
        }
    }
    is_proven && bytes.is_empty()
}

/// The RST_STREAM code that gRPC uses for `UNAVAILABLE`.
pub(super) const REFUSED_STREAM: u32 = 7;

/// Whether RST_STREAM with this code merely means that no more data is wanted.
pub(super) fn is_cancellation(code: u32) -> bool {
    const NO_ERROR: u32 = 0;
    const CANCEL: u32 = 8;
    matches!(code, NO_ERROR | CANCEL)
}

/// Name of an RST_STREAM or GOAWAY error code.
pub(super) fn error_name(code: u32) -> &'static str {
    match code {
        0 => "NO_ERROR",
        1 => "PROTOCOL_ERROR",
        2 => "INTERNAL_ERROR",
        3 => "FLOW_CONTROL_ERROR",
        4 => "SETTINGS_TIMEOUT",
        5 => "STREAM_CLOSED",
        6 => "FRAME_SIZE_ERROR",
        7 => "REFUSED_STREAM",
        8 => "CANCEL",
        9 => "COMPRESSION_ERROR",
        10 => "CONNECT_ERROR",
        11 => "ENHANCE_YOUR_CALM",
        12 => "INADEQUATE_SECURITY",
        13 => "HTTP_1_1_REQUIRED",
        _ => "unknown error code",
    }
}
