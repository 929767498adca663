//! ZeroMQ's ZMTP 3.0 and 3.1. A message is one row, however many frames it has. Messages are paired only if
//! the client is a `REQ` socket, because other patterns have no rule for it.
//!
//! Frames are all payload, so none of their content is reported. Only the greeting identifies the protocol.

#![no_std]
#![no_main]

use metaflow_bundled_plugins::{DESTINATION, FRAME_BYTES_MAX};
use metaflow_plugin_sdk::{Frame, Messages, Pairing, Probe, Protocol, Reader, Scrutiny, Size, Status};

const GREETING: u8 = 0xff;
const GREETING_BYTES: u32 = 64;

/// Flags of a frame.
const MORE: u8 = 1;
const LONG: u8 = 2;
const COMMAND: u8 = 4;

/// The state is the kind of connection, and for each direction the size of the current message so far.
const UNPAIRED: u8 = 0;
const PAIRED: u8 = 1;
const ENCRYPTED: u8 = 2;
/// When looking for a frame boundary, at most this many frames are checked.
const RESYNC_FRAMES_MAX: usize = 32;

struct Zmtp;

metaflow_plugin_sdk::export_protocol!(Zmtp);

impl Protocol for Zmtp {
    const NAME: &str = "ZMTP";
    const PAIRING: Pairing = Pairing::ReusedId;
    const STATE_BYTES: usize = 9;

    fn measure(probe: &Probe<'_>) -> Option<Size> {
        let mut reader = Reader::new(probe.bytes);
        match *probe.bytes.first()? {
            GREETING => {
                // The padding is a length in ZMTP 1.0. Peers send the major version in a later packet.
                let is_signature = matches!(reader.array()?, [_, 0, 0, 0, 0, 0, 0, 0, _, 0x7f]);
                Some(Size::if_valid(
                    is_signature && reader.u8().is_none_or(|major| major == 3),
                    GREETING_BYTES,
                ))
            }
            flags if flags > MORE | LONG | COMMAND || probe.scrutiny > Scrutiny::Resync => {
                Some(Size::Invalid)
            }
            _ => {
                let (_, length) = header(&mut reader)?;
                let size = length.saturating_add((probe.bytes.len() - reader.rest().len()) as u64);
                let is_boundary = probe.scrutiny == Scrutiny::InSync || is_whole_messages(probe.bytes);
                Some(Size::if_valid(is_boundary && size <= FRAME_BYTES_MAX.into(), size as u32))
            }
        }
    }

    fn parse(frame: &Frame<'_>, state: &mut [u8], out: &mut Messages<'_>) -> Option<()> {
        let (kind, sizes) = state.split_first_mut()?;
        let so_far = sizes.as_chunks_mut::<4>().0.get_mut(usize::from(frame.from_client))?;
        if *frame.bytes.first()? == GREETING {
            let mechanism = frame.bytes.get(12..)?;
            if !mechanism.starts_with(b"NULL\0") && !mechanism.starts_with(b"PLAIN\0") {
                *kind = ENCRYPTED;
            }
            return None;
        }
        let mut reader = Reader::new(frame.bytes);
        let (flags, length) = header(&mut reader).filter(|_| *kind != ENCRYPTED)?;
        if flags & COMMAND != 0 {
            return command(reader, frame.from_client, kind, out);
        }
        let earlier = if frame.is_after_loss { 0 } else { u32::from_le_bytes(*so_far) };
        if flags & MORE != 0 {
            let size = (frame.bytes.len() - reader.rest().len()) as u32 + length as u32;
            *so_far = earlier.saturating_add(size).to_le_bytes();
            return None;
        }
        *so_far = [0; 4];
        let out = match (*kind, frame.from_client) {
            (UNPAIRED, true) => out.one_way().operation("send"),
            (UNPAIRED, false) => out.one_way().operation("receive"),
            (_, true) => out.request(0_u8).operation("request"),
            (_, false) => out.response(0_u8),
        };
        out.earlier_bytes(earlier);
        Some(())
    }
}

/// Reads a frame's flags and the length of its body.
fn header(reader: &mut Reader<'_>) -> Option<(u8, u64)> {
    let flags = reader.u8()?;
    Some((flags, if flags & LONG == 0 { reader.u8()?.into() } else { reader.u64()? }))
}

/// Whether the bytes end exactly with a message, or reach a long frame, whose header is distinctive. Empty
/// messages do not count, since zeros are common in payloads.
fn is_whole_messages(bytes: &[u8]) -> bool {
    let mut reader = Reader::new(bytes);
    for _ in 0..RESYNC_FRAMES_MAX {
        match header(&mut reader) {
            Some((2 | 3, length)) => return (256..=FRAME_BYTES_MAX.into()).contains(&length),
            Some((flags @ (0 | MORE | COMMAND), length)) if length > 0 || flags == MORE => {
                if reader.bytes(length as usize).is_none() {
                    return false;
                }
                if reader.rest().is_empty() {
                    return flags != MORE;
                }
            }
            _ => return false,
        }
    }
    true
}

fn command(mut body: Reader<'_>, from_client: bool, kind: &mut u8, out: &mut Messages<'_>) -> Option<()> {
    // Some releases of libzmq merge the name's length and first letter into one byte.
    if let Some(rest) = body.rest().strip_prefix(b"\x5eRROR") {
        return error(Reader::new(rest), out);
    }
    match short_string(&mut body)? {
        b"READY" | b"INITIATE" if from_client => loop {
            let (name, value) = (short_string(&mut body)?, body.prefixed_u32()?);
            if name.eq_ignore_ascii_case(b"Socket-Type") && value == b"REQ" {
                *kind = PAIRED;
            }
        },
        b"ERROR" => error(body, out),
        name @ (b"SUBSCRIBE" | b"CANCEL") => {
            out.one_way().operation(name).target(DESTINATION, body.rest());
            Some(())
        }
        _ => None,
    }
}

fn error(mut body: Reader<'_>, out: &mut Messages<'_>) -> Option<()> {
    let reason = short_string(&mut body)?;
    // After a failed authentication, the reason is a status code as in HTTP.
    let code = core::str::from_utf8(reason).ok().and_then(|code| code.parse().ok());
    let status = if code == Some(400) { Status::ClientError } else { Status::ServerError };
    let message = if code.is_some() { &[] } else { reason };
    out.one_way().operation("ERROR").status(status, code.unwrap_or(0)).exception("", message);
    Some(())
}

fn short_string<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
    let length = reader.u8()?;
    reader.bytes(length.into())
}
