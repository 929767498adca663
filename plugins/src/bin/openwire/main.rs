//! Apache ActiveMQ's OpenWire, in its tight and loose encodings. Messages and commands that await a response
//! are rows; acknowledgments and flow control are not.

#![no_std]
#![no_main]

mod decoder;
mod destinations;

use metaflow_bundled_plugins::{DESTINATION, FRAME_BYTES_MAX};
use metaflow_plugin_sdk::{Fields, Frame, Messages, Probe, Protocol, Reader, Scrutiny, Size, Status};

use crate::decoder::{Decoder, Format};
use crate::destinations::Destinations;

const MAGIC: &[u8] = b"ActiveMQ";

/// Types of commands.
const WIRE_FORMAT: u8 = 1;
const CONSUMER: u8 = 5;
const PRODUCER: u8 = 6;
const DESTINATION_INFO: u8 = 8;
const PULL: u8 = 20;
const DISPATCH: u8 = 21;
const ACK: u8 = 22;
const FIRST_MESSAGE: u8 = 23;
const LAST_MESSAGE: u8 = 29;
const RESPONSE: u8 = 30;
const EXCEPTION: u8 = 31;
const LAST_RESPONSE: u8 = 34;

struct OpenWire;

metaflow_plugin_sdk::export_protocol!(OpenWire);

impl Protocol for OpenWire {
    const NAME: &str = "OpenWire";
    const PORTS: &[u16] = &[61616];
    /// A message's properties follow its content.
    const HEAD_BYTES: usize = 16 << 10;
    /// The [`Format`] that each side offered, and the [`Destinations`].
    const STATE_BYTES: usize = 1024;

    fn measure(probe: &Probe<'_>) -> Option<Size> {
        let mut reader = Reader::new(probe.bytes);
        let (length, kind) = (reader.u32()?, reader.u8()?);
        let size = length.saturating_add(4);
        // Without a length prefix that ends with the packet, other commands look like any binary data.
        let is_packet = size as usize == probe.bytes.len();
        let is_valid = (1..=FRAME_BYTES_MAX).contains(&length)
            && match (probe.scrutiny, kind) {
                (_, WIRE_FORMAT) => reader.bytes(MAGIC.len())? == MAGIC,
                (Scrutiny::InSync, 2..=LAST_RESPONSE | 40 | 50..=55 | 60 | 61 | 65 | 90..=92) => true,
                (Scrutiny::Resync, 2..=20) => is_packet,
                (Scrutiny::Resync, DISPATCH..=LAST_RESPONSE) => length < 16 << 20,
                (Scrutiny::KnownPort, ACK..=LAST_MESSAGE) => is_packet && probe.from_client,
                (Scrutiny::KnownPort, DISPATCH | RESPONSE) => is_packet && !probe.from_client,
                _ => false,
            };
        Some(Size::if_valid(is_valid, size))
    }

    fn parse(frame: &Frame<'_>, state: &mut [u8], out: &mut Messages<'_>) -> Option<()> {
        let (offers, cache) = state.split_first_chunk_mut::<4>()?;
        let mut reader = Reader::new(frame.bytes.get(4..)?);
        let kind = reader.u8()?;
        if kind == WIRE_FORMAT {
            *offers.as_chunks_mut().0.get_mut(usize::from(frame.from_client))? = Format::offer(reader)?;
            return None;
        }
        let mut destinations = Destinations::new(cache, frame.from_client);
        if frame.is_after_loss {
            destinations.clear();
        }
        let mut decoder = Decoder::new(reader, Format::negotiate(*offers, reader.rest()), destinations)?;
        let (id, awaits_response) = (decoder.reader.u32()?, decoder.flag()?);
        let mut message = Message::default();
        if message.read(kind, &mut decoder).is_none() && frame.is_whole {
            // It may have redefined a cached destination.
            decoder.destinations.clear();
        }
        let out = match (kind, frame.from_client) {
            (RESPONSE..=LAST_RESPONSE, _) => return response(kind, &mut decoder, out),
            (_, true) if awaits_response => out.request(id),
            (FIRST_MESSAGE..=LAST_MESSAGE, true) => out.one_way(),
            (DISPATCH, false) if !message.is_absent => out.one_way(),
            _ => return None,
        };
        out.operation(name(kind));
        if let Some(destination) = message.destination.and_then(|name| decoder.resolve(name)) {
            out.target(DESTINATION, destination);
        }
        headers(Reader::new(message.properties), out)
    }
}

#[derive(Default)]
struct Message<'a> {
    destination: Option<decoder::Destination<'a>>,
    properties: &'a [u8],
    /// A dispatch without a message ends a pull or a browse.
    is_absent: bool,
}

impl<'a> Message<'a> {
    /// Reads a command up to its last field that can define a destination.
    fn read(&mut self, kind: u8, decoder: &mut Decoder<'a, '_>) -> Option<()> {
        match kind {
            CONSUMER | PRODUCER | DESTINATION_INFO | PULL | DISPATCH => {
                let _owner = decoder.cached()?;
                if kind == CONSUMER {
                    let _is_browser = decoder.flag()?;
                }
                self.destination = decoder.cached()?;
                if kind == DISPATCH {
                    self.is_absent = !decoder.flag()?;
                    if !self.is_absent {
                        decoder.enter_message()?;
                        self.read_message(decoder)?;
                    }
                }
            }
            ACK => self.destination = decoder.cached()?,
            FIRST_MESSAGE..=LAST_MESSAGE => self.read_message(decoder)?,
            _ => {}
        }
        Some(())
    }

    fn read_message(&mut self, decoder: &mut Decoder<'a, '_>) -> Option<()> {
        let _producer = decoder.cached()?;
        let destination = decoder.cached()?;
        self.destination = self.destination.or(destination);
        let (_transaction, _original_destination) = (decoder.cached()?, decoder.cached()?);
        let (_id, _original_transaction) = (decoder.nested()?, decoder.cached()?);
        let (_group, _group_sequence, _correlation) =
            (decoder.string()?, decoder.reader.u32()?, decoder.string()?);
        let (_is_persistent, _expiration, _priority) =
            (decoder.flag()?, decoder.skip_long()?, decoder.reader.u8()?);
        let (_reply_to, _timestamp, _type) = (decoder.nested()?, decoder.skip_long()?, decoder.string()?);
        let _content = decoder.bytes()?;
        self.properties = decoder.bytes()?;
        Some(())
    }
}

/// Offers the properties that are strings.
fn headers(mut properties: Reader<'_>, out: &mut Fields<'_>) -> Option<()> {
    for _ in 0..properties.u32()? {
        let name = properties.prefixed_u16()?;
        let size = match properties.u8()? {
            0 => 0,
            1 | 2 => 1,
            3 | 4 => 2,
            5 | 8 => 4,
            6 | 7 => 8,
            9 => {
                out.header(name, properties.prefixed_u16()?);
                continue;
            }
            10 | 13 => properties.u32()? as usize,
            _ => return None,
        };
        properties.bytes(size)?;
    }
    Some(())
}

fn response(kind: u8, decoder: &mut Decoder<'_, '_>, out: &mut Messages<'_>) -> Option<()> {
    let out = out.response(decoder.reader.u32()?);
    if kind != EXCEPTION {
        return None;
    }
    out.status(Status::ServerError, 0);
    let class = decoder.flag()?.then(|| decoder.string())??;
    let simple_name = class.rsplit(|byte| *byte == b'.').next()?;
    if simple_name.starts_with(b"Invalid") || simple_name.ends_with(b"SecurityException") {
        out.status(Status::ClientError, 0);
    }
    out.exception(class, decoder.string().unwrap_or_default());
    Some(())
}

fn name(kind: u8) -> &'static str {
    match kind {
        3 => "ConnectionInfo",
        4 => "SessionInfo",
        CONSUMER => "ConsumerInfo",
        PRODUCER => "ProducerInfo",
        7 => "TransactionInfo",
        DESTINATION_INFO => "DestinationInfo",
        9 => "RemoveSubscriptionInfo",
        10 => "KeepAliveInfo",
        11 => "ShutdownInfo",
        12 => "RemoveInfo",
        PULL => "MessagePull",
        DISPATCH => "MessageDispatch",
        ACK => "MessageAck",
        FIRST_MESSAGE..=LAST_MESSAGE => "Message",
        _ => "Command",
    }
}
