//! Finds where requests start in an HTTP/2 client's data (RFC 9113). One write may carry several requests,
//! each with a different cause.

use crate::ebpf::events::Data;

/// Length of a frame header: length, type, flags, stream.
const FRAME_HEAD: usize = 9;
const HEADERS: u8 = 1;
/// SETTINGS, PING and WINDOW_UPDATE: connection control frames that belong to no request.
const CONTROL_FRAMES: [u8; 3] = [4, 6, 8];

/// The client connection preface.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A part of a transfer.
pub(super) struct Part<'a> {
    pub(super) offset: u32,
    /// Whether this part starts a request.
    pub(super) begins: bool,
    pub(super) data: Data<'a>,
}

pub(super) fn is_preface(payload: &[u8]) -> bool {
    payload.starts_with(PREFACE)
}

/// Returns the offsets of client HEADERS frames. The payload must start with a frame or the preface.
pub(super) fn requests(payload: &[u8]) -> Vec<usize> {
    let mut offsets = Vec::new();
    let mut at = if is_preface(payload) { PREFACE.len() } else { 0 };
    while let Some([a, b, c, kind, _, stream @ ..]) =
        payload.get(at..).and_then(|rest| rest.first_chunk::<FRAME_HEAD>())
    {
        // Client-initiated streams have odd IDs.
        if *kind == HEADERS && stream[3] % 2 == 1 {
            offsets.push(at);
        }
        at += FRAME_HEAD + u32::from_be_bytes([0, *a, *b, *c]) as usize;
    }
    offsets
}

/// Whether the data consists solely of complete control frames.
pub(super) fn is_control_only(data: &Data<'_>) -> bool {
    let mut rest = data.payload;
    while let Some(([a, b, c, kind, ..], after)) = rest.split_first_chunk::<FRAME_HEAD>() {
        let length = u32::from_be_bytes([0, *a, *b, *c]) as usize;
        match after.get(length..) {
            Some(next) if CONTROL_FRAMES.contains(kind) => rest = next,
            _ => return false,
        }
    }
    rest.is_empty() && data.payload.len() == data.length as usize
}

/// Splits a transfer at these offsets, which must be sorted.
pub(super) fn parts<'a>(data: &Data<'a>, begins: &[usize]) -> impl Iterator<Item = Part<'a>> {
    let data = *data;
    let before = (begins.first() != Some(&0)).then_some(0);
    let starts = before.into_iter().chain(begins.iter().copied());
    let ends = begins.iter().skip(usize::from(before.is_none())).copied().map(Some).chain([None]);
    starts.zip(ends).enumerate().map(move |(nth, (from, end))| {
        let payload = &data.payload[from..end.unwrap_or(data.payload.len())];
        // Bytes that were not copied belong to the last part.
        let length = end.map_or(data.length - from as u32, |end| (end - from) as u32);
        let begins = before.is_none() || nth > 0;
        Part { offset: from as u32, begins, data: Data { length, payload, ..data } }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ebpf::events::{IoDirection, Task};

    fn frame(kind: u8, stream: u8, length: u8) -> Vec<u8> {
        [&[0, 0, length, kind, 4, 0, 0, 0, stream][..], &vec![7; usize::from(length)]].concat()
    }

    #[test]
    fn write_is_split_where_requests_start() {
        let bytes = [frame(8, 0, 4), frame(1, 3, 5), frame(0, 3, 2), frame(1, 5, 6), frame(0, 5, 9)].concat();
        let payload = &bytes[..bytes.len() - 4];
        let begins = requests(payload);
        assert_eq!(begins, [13, 38]);
        let task = Task { pid: 1, thread: 1, coroutine: 0 };
        let data = Data { io_direction: IoDirection::Out, task, length: bytes.len() as u32, payload };
        let parts: Vec<_> = parts(&data, &begins).collect();
        let shown: Vec<_> = parts.iter().map(|part| (part.offset, part.begins, part.data.length)).collect();
        assert_eq!(shown, [(0, false, 13), (13, true, 25), (38, true, 33)]);
        assert_eq!(parts.iter().map(|part| part.data.payload).collect::<Vec<_>>().concat(), payload);
        assert!(requests(b"GET / HTTP/1.1").is_empty());
        assert_eq!(requests(&[PREFACE, payload].concat()), [37, 62]);
    }

    #[test]
    fn control_only_requires_complete_control_frames() {
        let task = Task { pid: 1, thread: 1, coroutine: 0 };
        let is_control_only = |payload: &[u8], length: usize| {
            super::is_control_only(&Data {
                io_direction: IoDirection::In,
                task,
                length: length as u32,
                payload,
            })
        };
        let frames = [frame(8, 0, 4), frame(6, 0, 8), frame(4, 0, 0)].concat();
        assert!(is_control_only(&frames, frames.len()));
        assert!(!is_control_only(&frames, frames.len() + 1), "more came than was copied");
        assert!(!is_control_only(&frames[..frames.len() - 2], frames.len() - 2));
        let with_data = [frame(8, 0, 4), frame(0, 1, 3)].concat();
        assert!(!is_control_only(&with_data, with_data.len()));
    }
}
