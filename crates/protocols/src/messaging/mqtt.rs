//! MQTT 3.1, 3.1.1 and 5: connections, subscriptions and messages in both directions. Payloads, pings and the
//! second half of the QoS 2 handshake are skipped.

use std::ops::Range;

use metaflow_schema::enums::L7Protocol;

use crate::Config;
use crate::parser::framed::{Codec, Frame, Probe, Scrutiny, frame_if};
use crate::parser::operation::{Operation, key};
use crate::parser::reader::Reader;
use crate::parser::stream::Step;
use crate::parser::text::is_printable;
use crate::parser::{Message, Outcome, Pairing, Protocol, Request};

pub(crate) static PROTOCOL: Protocol = Protocol {
    // The length takes one to three bytes. In both packets, it is followed by a short string.
    signatures: &[may_begin::<2>, may_begin::<3>, may_begin::<4>],
    ..Protocol::framed::<Mqtt>(L7Protocol::Mqtt, &[1883])
};

const CONNECT: u8 = 1;
const CONNACK: u8 = 2;
const PUBLISH: u8 = 3;
const PUBACK: u8 = 4;
const PUBREC: u8 = 5;
const PUBREL: u8 = 6;
const PUBCOMP: u8 = 7;
const SUBSCRIBE: u8 = 8;
const SUBACK: u8 = 9;
const UNSUBSCRIBE: u8 = 10;
const UNSUBACK: u8 = 11;
const PINGREQ: u8 = 12;
const PINGRESP: u8 = 13;
const DISCONNECT: u8 = 14;
const AUTH: u8 = 15;

/// Packet identifiers are never 0.
const CONNECT_ID: u16 = 0;

#[derive(Default)]
struct Mqtt {
    /// The protocol level from CONNECT, if that was captured.
    level: Option<u8>,
}

fn may_begin<const STRING: usize>(at: usize, byte: u8) -> bool {
    match at {
        0 => matches!(byte, 0x10 | 0x30..=0x3d),
        _ if at < STRING => (byte >= 0x80) == (at + 1 < STRING),
        _ => at != STRING || byte == 0,
    }
}

impl Codec for Mqtt {
    const PAIRING: Pairing = Pairing::ReusedId;

    fn measure(&self, Probe { bytes, from_client, scrutiny }: Probe<'_>) -> Option<Step> {
        let mut reader = Reader::new(bytes);
        let first = reader.u8()?;
        let (kind, flags) = (first >> 4, first & 0x0f);
        let is_allowed = match kind {
            PUBLISH => flags & 0x06 != 0x06,
            PUBREL => flags == 2,
            SUBSCRIBE | UNSUBSCRIBE => flags == 2 && from_client,
            CONNECT | PINGREQ => flags == 0 && from_client,
            CONNACK | SUBACK | UNSUBACK | PINGRESP => flags == 0 && !from_client,
            PUBACK | PUBREC | PUBCOMP | DISCONNECT | AUTH => flags == 0,
            _ => false,
        };
        if !is_allowed || bytes.get(1..5).is_some_and(|length| length.iter().all(|byte| *byte >= 0x80)) {
            return Some(Step::Lost);
        }
        let length = reader.varint()?;
        let size = (bytes.len() - reader.rest().len()) as u64 + length;
        let mut string = |lengths: Range<u16>| match reader.u16_be()? {
            count if lengths.contains(&count) && u64::from(count) + 2 <= length => {
                reader.bytes(count.into()).map(Some)
            }
            _ => Some(None),
        };
        let is_valid = match (scrutiny, kind) {
            // The topic is stored, so it must never be a payload that was taken for a packet.
            (Scrutiny::InSync, PUBLISH) => length > 1 && string(0..1_024)?.is_some_and(is_topic),
            (Scrutiny::InSync, _) => true,
            (_, CONNECT) => length > 9 && matches!(string(4..7)?, Some(b"MQTT" | b"MQIsdp")),
            (Scrutiny::AnyPort, PUBLISH) => length > 5 && string(4..256)?.is_some_and(is_printable),
            (_, PUBLISH) => length > 2 && string(1..256)?.is_some_and(is_topic),
            (Scrutiny::Resync, PINGREQ | PINGRESP) => length == 0,
            (Scrutiny::Resync, CONNACK) => (2..128).contains(&length) && reader.u8()? <= 1,
            (Scrutiny::Resync, SUBSCRIBE | UNSUBSCRIBE) => {
                (5..256).contains(&length) && reader.array::<3>()?[2] == 0
            }
            (Scrutiny::Resync, _) => length < 8,
            _ => false,
        };
        frame_if(is_valid, size)
    }

    fn frame(&mut self, config: &Config, frame: &Frame<'_>, out: &mut Vec<Message>) -> Option<()> {
        let mut reader = Reader::new(frame.bytes);
        let (first, _length) = (reader.u8()?, reader.varint()?);
        let (kind, qos) = (first >> 4, (first >> 1) & 0x03);
        let (operation, id) = match (kind, frame.from_client) {
            (CONNECT, _) => (self.connect(config, reader), Some(CONNECT_ID)),
            (PUBLISH, _) => {
                let mut operation = Operation::new(config, "PUBLISH");
                operation.dynamic_destination(reader.prefixed_u16_be()?);
                operation.number("messaging.mqtt.qos", qos);
                let id = if qos > 0 { Some(reader.u16_be()?) } else { None };
                // If the version is unknown, a payload does not pass for a property with a trace context.
                if self.level.is_none_or(|level| level >= 5) {
                    user_properties(reader, &mut operation);
                }
                (operation, id)
            }
            (SUBSCRIBE | UNSUBSCRIBE, _) => {
                let mut operation =
                    Operation::new(config, if kind == SUBSCRIBE { "SUBSCRIBE" } else { "UNSUBSCRIBE" });
                let id = reader.u16_be()?;
                // Without properties, the length of a topic filter follows, which is not 0 and rarely large.
                let guess = if matches!(reader.rest(), [0, 1..=255, ..]) { 4 } else { 5 };
                let level = self.level.get_or_insert(guess);
                let filter = skip_properties(*level, &mut reader).and_then(|()| reader.prefixed_u16_be());
                operation.dynamic_destination(filter.unwrap_or_default());
                (operation, Some(id))
            }
            (DISCONNECT, true) => (Operation::new(config, "DISCONNECT"), None),
            (DISCONNECT, false) => {
                let outcome = outcome(reader.u8().unwrap_or(0));
                out.push(Operation::new(config, "DISCONNECT").push(frame.envelope, outcome));
                return Some(());
            }
            (CONNACK | PUBACK | PUBREC | SUBACK | UNSUBACK, false) => {
                let (id, outcome) = self.acknowledgment(kind, reader)?;
                out.push(Operation::new(config, "").response(frame.with_id(id), outcome));
                return Some(());
            }
            _ => return None,
        };
        if !frame.from_client {
            out.push(operation.push(frame.envelope, Outcome::NORMAL));
            return Some(());
        }
        let version = match self.level {
            Some(3) => "3.1",
            Some(4) => "3.1.1",
            Some(5) => "5",
            _ => "",
        };
        let request = operation.request(frame.with_id(id.unwrap_or(0)));
        let number = request.envelope.id;
        out.push(Message::Request(Request { version, number, one_way: id.is_none(), ..request }));
        Some(())
    }
}

impl Mqtt {
    fn connect<'a>(&mut self, config: &'a Config, mut reader: Reader<'_>) -> Operation<'a> {
        let mut operation = Operation::new(config, "CONNECT");
        // Bridges set the high bit.
        self.level = reader.prefixed_u16_be().and_then(|_| Some(reader.u8()? & 0x7f));
        let mut client_id = || {
            reader.skip(3)?;
            skip_properties(self.level?, &mut reader)?;
            reader.prefixed_u16_be()
        };
        operation.dynamic_attribute(key::CLIENT_ID, client_id().unwrap_or_default());
        operation
    }

    fn acknowledgment(&self, kind: u8, mut reader: Reader<'_>) -> Option<(u16, Outcome)> {
        if kind == CONNACK {
            let [_flags, code] = reader.array()?;
            return Some((CONNECT_ID, outcome(code)));
        }
        let id = reader.u16_be()?;
        let codes = match kind {
            PUBACK | PUBREC => reader.up_to(1),
            _ => skip_properties(self.level.unwrap_or(4), &mut reader).map_or(&[][..], |()| reader.rest()),
        };
        // Lower codes report the granted QoS, or that nobody is subscribed.
        Some((id, outcome(codes.iter().copied().find(|code| *code >= 0x80).unwrap_or(0))))
    }
}

fn is_topic(topic: &[u8]) -> bool {
    topic.iter().all(|byte| *byte >= b' ')
}

fn skip_properties(level: u8, reader: &mut Reader<'_>) -> Option<()> {
    if level >= 5 { reader.prefixed_varint().map(drop) } else { Some(()) }
}

fn user_properties(mut reader: Reader<'_>, operation: &mut Operation<'_>) -> Option<()> {
    let mut properties = Reader::new(reader.prefixed_varint()?);
    loop {
        match properties.u8()? {
            0x26 => operation.header(properties.prefixed_u16_be()?, properties.prefixed_u16_be()?),
            // The other properties of PUBLISH.
            0x01 => properties.skip(1)?,
            0x23 => properties.skip(2)?,
            0x02 => properties.skip(4)?,
            0x0b => drop(properties.varint()?),
            0x03 | 0x08 | 0x09 => drop(properties.prefixed_u16_be()?),
            _ => return None,
        }
    }
}

/// Classifies a return code of version 3 or a reason code of version 5.
fn outcome(code: u8) -> Outcome {
    let (is_client_error, name) = match code {
        0 => return Outcome::NORMAL,
        1 | 0x84 => (true, "unsupported protocol version"),
        2 | 0x85 => (true, "client identifier not valid"),
        3 | 0x88 => (false, "server unavailable"),
        4 | 0x86 => (true, "bad user name or password"),
        5 | 0x87 => (true, "not authorized"),
        0x80 => (false, "unspecified error"),
        0x81 => (true, "malformed packet"),
        0x82 => (true, "protocol error"),
        0x83 => (false, "implementation specific error"),
        0x89 => (false, "server busy"),
        0x8b => (false, "server shutting down"),
        0x8d => (true, "keep alive timeout"),
        0x8e => (true, "session taken over"),
        0x8f => (true, "topic filter invalid"),
        0x90 => (true, "topic name invalid"),
        0x95 => (true, "packet too large"),
        0x97 => (true, "quota exceeded"),
        // Administrative actions and redirections.
        0x98 | 0x9c | 0x9d => (false, ""),
        _ => (true, ""),
    };
    Outcome::error(is_client_error, code.into(), name)
}
