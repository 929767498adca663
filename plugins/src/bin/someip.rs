//! AUTOSAR SOME/IP over TCP and UDP. Services and methods have only numbers. Service discovery is skipped,
//! and a segmented message is represented by its first segment.

#![no_std]
#![no_main]

use metaflow_bundled_plugins::FRAME_BYTES_MAX;
use metaflow_plugin_sdk::{Frame, Messages, Pairing, Probe, Protocol, Reader, Scrutiny, Size, Status};

/// The length counts the bytes after it, which include the second half of the header.
const HALF_HEADER: u32 = 8;
/// Service discovery and magic cookies.
const INFRASTRUCTURE: u16 = 0xffff;

/// Types of messages.
const REQUEST: u8 = 0;
const NO_RETURN: u8 = 1;
const NOTIFICATION: u8 = 2;
const RESPONSE: u8 = 0x80;
const ERROR: u8 = 0x81;
const SEGMENTED: u8 = 0x20;
const RETURN_CODE_MAX: u8 = 0x5e;

struct SomeIp;

metaflow_plugin_sdk::export_protocol!(SomeIp);

impl Protocol for SomeIp {
    const NAME: &str = "SOME/IP";
    const PORTS: &[u16] = &[30501, 30509];
    const UDP: bool = true;
    /// The session ID wraps around, and is always 0 without session handling.
    const PAIRING: Pairing = Pairing::ReusedId;
    const HEAD_BYTES: usize = 2048;

    fn measure(probe: &Probe<'_>) -> Option<Size> {
        let mut reader = Reader::new(probe.bytes);
        let (_message_id, length, _request_id) = (reader.u32()?, reader.u32()?, reader.u32()?);
        let [version, _interface_version, kind, code] = reader.array()?;
        let is_known = probe.scrutiny <= Scrutiny::Resync;
        let is_plausible = match kind & !SEGMENTED {
            REQUEST | NO_RETURN => code == 0 && (is_known || probe.from_client),
            NOTIFICATION => code == 0 && (is_known || !probe.from_client),
            RESPONSE | ERROR => code <= RETURN_CODE_MAX && (is_known || !probe.from_client),
            _ => false,
        };
        let size = length.saturating_add(HALF_HEADER);
        // There is no magic number. The agent also checks that another frame follows, if anything does.
        let is_proven = probe.scrutiny < Scrutiny::AnyPort || size as usize <= probe.bytes.len();
        let has_length = (HALF_HEADER..=FRAME_BYTES_MAX).contains(&length);
        Some(Size::if_valid(version == 1 && is_plausible && has_length && is_proven, size))
    }

    fn parse(frame: &Frame<'_>, _: &mut [u8], out: &mut Messages<'_>) -> Option<()> {
        let mut reader = Reader::new(frame.bytes);
        let (service, method, _length, request_id) =
            (reader.u16()?, reader.u16()?, reader.u32()?, reader.u32()?);
        let [_, _, kind, code] = reader.array()?;
        if service == INFRASTRUCTURE || (kind & SEGMENTED != 0 && reader.u32()? >> 4 != 0) {
            return None;
        }
        let id = u64::from(service) << 48 | u64::from(method) << 32 | u64::from(request_id);
        let out = match kind & !SEGMENTED {
            REQUEST => out.request(id),
            RESPONSE | ERROR => out.response(id),
            _ => out.one_way(),
        };
        out.call(hexadecimal(service), hexadecimal(method));
        if code != 0 || kind & !SEGMENTED == ERROR {
            let (status, name) = match code {
                1 => (Status::ServerError, "E_NOT_OK"),
                2 => (Status::ClientError, "E_UNKNOWN_SERVICE"),
                3 => (Status::ClientError, "E_UNKNOWN_METHOD"),
                4 => (Status::ServerError, "E_NOT_READY"),
                5 => (Status::ServerError, "E_NOT_REACHABLE"),
                6 => (Status::ServerError, "E_TIMEOUT"),
                7 => (Status::ClientError, "E_WRONG_PROTOCOL_VERSION"),
                8 => (Status::ClientError, "E_WRONG_INTERFACE_VERSION"),
                9 => (Status::ClientError, "E_MALFORMED_MESSAGE"),
                10 => (Status::ClientError, "E_WRONG_MESSAGE_TYPE"),
                _ => (Status::ServerError, ""),
            };
            out.status(status, code.into()).exception(name, "");
        }
        Some(())
    }
}

fn hexadecimal(number: u16) -> [u8; 6] {
    let digit = |shift: u16| match (number >> shift & 0xf) as u8 {
        digit @ ..10 => b'0' + digit,
        digit => b'a' + digit - 10,
    };
    [b'0', b'x', digit(12), digit(8), digit(4), digit(0)]
}
