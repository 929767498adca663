//! Tars over TCP and UDP, including its TUP variant: a length, and a packet of tagged fields.

#![no_std]
#![no_main]

use metaflow_bundled_plugins::FRAME_BYTES_MAX;
use metaflow_plugin_sdk::{Fields, Frame, Messages, Probe, Protocol, Reader, Scrutiny, Size, Status};

/// The shortest response: the length, the version, and five fields that are zero or empty.
const FRAME_BYTES_MIN: u32 = 13;
const ONE_WAY: i32 = 1;

/// Types of fields.
const INT8: u8 = 0;
const INT16: u8 = 1;
const INT32: u8 = 2;
const SHORT_STRING: u8 = 6;
const LONG_STRING: u8 = 7;
const MAP: u8 = 8;
const ZERO: u8 = 12;
const BYTES: u8 = 13;

struct Tars;

metaflow_plugin_sdk::export_protocol!(Tars);

/// Each method reads a field, and returns `None` if the next one has another tag or type.
#[derive(Clone, Copy)]
struct Packet<'a>(Reader<'a>);

impl<'a> Packet<'a> {
    /// Returns the field's type.
    fn head(&mut self, tag: u8) -> Option<u8> {
        let byte = self.0.rest().first().filter(|byte| *byte >> 4 == tag)?;
        self.0.u8().map(|_| byte & 0xf)
    }

    fn integer(&mut self, tag: u8) -> Option<i32> {
        match self.head(tag)? {
            ZERO => Some(0),
            INT8 => Some(self.0.u8()?.cast_signed().into()),
            INT16 => Some(self.0.u16()?.cast_signed().into()),
            INT32 => Some(self.0.u32()?.cast_signed()),
            _ => None,
        }
    }

    fn string(&mut self, tag: u8) -> Option<&'a [u8]> {
        match self.head(tag)? {
            SHORT_STRING => self.0.u8().and_then(|length| self.0.bytes(length.into())),
            LONG_STRING => self.0.prefixed_u32(),
            _ => None,
        }
    }

    fn skip_payload(&mut self, tag: u8) -> Option<()> {
        let length = (self.head(tag)? == BYTES && self.head(0)? == INT8).then(|| self.integer(0))??;
        self.0.bytes(length.try_into().ok()?).map(drop)
    }

    fn map(&mut self, tag: u8, mut entry: impl FnMut(&'a [u8], &'a [u8])) -> Option<()> {
        for _ in 0..(self.head(tag)? == MAP).then(|| self.integer(0))?? {
            entry(self.string(0)?, self.string(1)?);
        }
        Some(())
    }

    /// Reads the version, and the three numbers that follow in requests and responses alike.
    fn start(&mut self) -> Option<[i32; 4]> {
        Some([self.integer(1)?, self.integer(2)?, self.integer(3)?, self.integer(4)?])
    }

    /// Whether a servant's name follows the start. TUP has it in responses too.
    fn has_names(&self) -> bool {
        matches!(self.0.rest().first(), Some(byte) if byte & 0xf == SHORT_STRING)
    }
}

impl Protocol for Tars {
    const NAME: &str = "Tars";
    const UDP: bool = true;
    /// The trace context and the error message follow the payload.
    const HEAD_BYTES: usize = 16 << 10;

    fn measure(probe: &Probe<'_>) -> Option<Size> {
        let mut reader = Reader::new(probe.bytes);
        let size = reader.u32()?;
        if !(FRAME_BYTES_MIN..=FRAME_BYTES_MAX).contains(&size) || !matches!(reader.array()?, [0x10, 1..=5]) {
            return Some(Size::Invalid);
        }
        if probe.scrutiny == Scrutiny::InSync {
            return Some(Size::Frame(size));
        }
        // This covers the first five fields.
        let mut packet = Packet(Reader::new(probe.bytes.get(4..size.min(32) as usize)?));
        let is_valid = packet.start().is_some()
            && match (packet.has_names(), probe.from_client) {
                (true, true) => packet.head(5).is_some(),
                (true, false) => probe.scrutiny == Scrutiny::Resync,
                (false, true) => false,
                (false, false) => packet.integer(5).is_some() && packet.head(6) == Some(BYTES),
            };
        Some(Size::if_valid(is_valid, size))
    }

    fn parse(frame: &Frame<'_>, _: &mut [u8], out: &mut Messages<'_>) -> Option<()> {
        let mut packet = Packet(Reader::new(frame.bytes.get(4..)?));
        let [_version, kind, third, fourth] = packet.start()?;
        if !packet.has_names() {
            let code = packet.integer(5)?;
            let out = out.response(third.cast_unsigned());
            if code != 0 {
                let message = packet.skip_payload(6).and_then(|()| {
                    packet.map(7, |_, _| {});
                    packet.string(8)
                });
                error(code, message.unwrap_or_default(), out);
            }
            return Some(());
        }
        let (id, servant, function) = (fourth.cast_unsigned(), packet.string(5)?, packet.string(6)?);
        let out = match (frame.from_client, kind) {
            (true, ONE_WAY) => out.one_way().call(servant, function),
            (true, _) => out.request(id).call(servant, function),
            (false, _) => out.response(id),
        };
        packet.skip_payload(7)?;
        packet.integer(8);
        packet.map(9, |name, value| _ = out.header(name, value));
        let (mut code, mut message) = (0, &[][..]);
        packet.map(10, |name, value| match name {
            b"STATUS_RESULT_CODE" => {
                code = core::str::from_utf8(value).ok().and_then(|code| code.parse().ok()).unwrap_or(0);
            }
            b"STATUS_RESULT_DESC" => message = value,
            _ => {}
        });
        (code != 0).then(|| error(code, message, out))
    }
}

fn error(code: i32, message: &[u8], out: &mut Fields<'_>) {
    let (status, name) = match code {
        -1 => (Status::ClientError, "SERVERDECODEERR"),
        -2 => (Status::ServerError, "SERVERENCODEERR"),
        -3 => (Status::ClientError, "SERVERNOFUNCERR"),
        -4 => (Status::ClientError, "SERVERNOSERVANTERR"),
        -6 => (Status::ServerError, "SERVERQUEUETIMEOUT"),
        -7 => (Status::ServerError, "INVOKETIMEOUT"),
        -9 => (Status::ServerError, "SERVEROVERLOAD"),
        -99 => (Status::ServerError, "SERVERUNKNOWNERR"),
        _ => (Status::ServerError, ""),
    };
    out.status(status, code).exception(name, message);
}
