//! AMQP 0-9-1, as RabbitMQ implements it: synchronous methods, publishing with or without confirms, and
//! deliveries. Message bodies, consumer acknowledgments and heartbeats are skipped.

mod method;

use std::collections::VecDeque;

use metaflow_schema::enums::L7Protocol;
use rustc_hash::FxHashMap;

use self::method::*;
use crate::parser::framed::{Codec, Frame, Probe, Scrutiny, frame_if};
use crate::parser::operation::Operation;
use crate::parser::reader::Reader;
use crate::parser::stream::Step;
use crate::parser::{Envelope, Message, Outcome, Pairing, Protocol, Request, Response};
use crate::{Config, Text};

pub(crate) static PROTOCOL: Protocol = Protocol {
    signatures: &[
        |at, byte| PREFACE[at] == byte,
        |at, byte| matches!((at, byte), (0, METHOD) | (3 | 4 | 7, 0) | (1 | 2 | 5 | 6, _)),
    ],
    ..Protocol::framed::<Amqp>(L7Protocol::Amqp, &[5672])
};

const PREFACE: &[u8; 8] = b"AMQP\0\0\x09\x01";
const METHOD: u8 = 1;
const CONTENT_HEADER: u8 = 2;
const CONTENT_BODY: u8 = 3;
const HEARTBEAT: u8 = 8;
const FRAME_END: u8 = 0xce;
/// RabbitMQ's limit for a whole message.
const PAYLOAD_MAX: u32 = 512 << 20;
/// RabbitMQ's default limit per connection.
const CHANNELS_MAX: usize = 2_047;
/// Further messages are reported without waiting for their confirms.
const UNCONFIRMED_MAX: usize = 4_000;
/// Maximum number of channels that are between a method and its content header at once.
const CONTENTS_MAX: usize = 16;

#[derive(Default)]
struct Amqp {
    virtual_host: Vec<u8>,
    /// The method that each channel is waiting on.
    awaited: FxHashMap<u16, Method>,
    /// The channels seen since they opened, with the number of messages published if in confirm mode.
    /// On other channels, a `confirm.select` may be a repetition, which does not restart the count.
    published: FxHashMap<u16, Option<u32>>,
    /// Channel and sequence number of the messages without a confirm.
    unconfirmed: VecDeque<(u16, u32)>,
    contents: Vec<Content>,
}

/// A method whose content header has not arrived yet.
struct Content {
    from_client: bool,
    channel: u16,
    method: Method,
    arguments: Vec<u8>,
    envelope: Envelope,
}

impl Codec for Amqp {
    const PAIRING: Pairing = Pairing::ReusedId;

    fn measure(&self, Probe { bytes, from_client, scrutiny }: Probe<'_>) -> Option<Step> {
        let mut reader = Reader::new(bytes);
        let kind = reader.u8()?;
        if !matches!(kind, METHOD | CONTENT_HEADER | CONTENT_BODY | HEARTBEAT) {
            return frame_if(kind == b'A' && from_client && bytes.first_chunk()? == PREFACE, 8u8);
        }
        let (_channel, length) = (reader.u16_be()?, reader.u32_be()?);
        let end = reader.rest().get(length as usize);
        let is_valid = match (scrutiny, kind) {
            (Scrutiny::InSync, _) => end.is_none_or(|end| *end == FRAME_END),
            (Scrutiny::Resync, METHOD) => length < 2_048 && *end? == FRAME_END,
            (Scrutiny::Resync, _) => end == Some(&FRAME_END) || (length == 0 && *end? == FRAME_END),
            (_, METHOD) if (4..1_000).contains(&length) => {
                is_only_from((reader.u16_be()?, reader.u16_be()?), from_client) && *end? == FRAME_END
            }
            _ => false,
        };
        frame_if(is_valid && length <= PAYLOAD_MAX, u64::from(length) + 8)
    }

    fn frame(&mut self, config: &Config, frame: &Frame<'_>, out: &mut Vec<Message>) -> Option<()> {
        let mut reader = Reader::new(frame.bytes);
        let (kind, channel, _length) = (reader.u8()?, reader.u16_be()?, reader.u32_be()?);
        if kind == CONTENT_HEADER {
            return self.content(config, frame, channel, reader, out);
        }
        let method = (reader.u16_be()?, reader.u16_be().filter(|_| kind == METHOD)?);
        if matches!(method, PUBLISH | RETURN | DELIVER | GET_OK) {
            if self.contents.len() >= CONTENTS_MAX {
                self.lose_sync(true, out);
                self.lose_sync(false, out);
                out.push(Message::LostResponses);
            }
            let Frame { from_client, envelope, .. } = *frame;
            // The arguments are at most three short strings and a few numbers.
            let arguments = reader.up_to(1_024).to_vec();
            self.contents.push(Content { from_client, channel, method, arguments, envelope });
            Some(())
        } else if frame.from_client {
            self.request(config, frame.with_id(channel), method, reader, out)
        } else {
            self.response(config, frame.with_id(channel), method, reader, out)
        }
    }

    fn lose_sync(&mut self, from_client: bool, _out: &mut Vec<Message>) {
        self.contents.retain(|content| content.from_client != from_client);
        if from_client {
            // Confirms refer to messages by their count, which is now unknown.
            self.published.clear();
        } else {
            self.unconfirmed.clear();
        }
    }
}

impl Amqp {
    fn operation<'a>(&self, config: &'a Config, name: &str) -> Operation<'a> {
        let mut operation = Operation::new(config, name);
        operation.set(Text::RequestDomain, &self.virtual_host);
        operation
    }

    fn request(
        &mut self,
        config: &Config,
        envelope: Envelope,
        method: Method,
        mut arguments: Reader<'_>,
        out: &mut Vec<Message>,
    ) -> Option<()> {
        let channel = envelope.id as u16;
        let name = request_name(method)?;
        match method {
            CONNECTION_OPEN => self.virtual_host = arguments.prefixed_u8()?.to_vec(),
            CHANNEL_OPEN => {
                self.published.remove(&channel);
                if self.published.len() < CHANNELS_MAX {
                    self.published.insert(channel, None);
                }
            }
            CONFIRM_SELECT => {
                self.published.entry(channel).and_modify(|count| *count = count.or(Some(0)));
            }
            _ => {}
        }
        let mut operation = self.operation(config, name);
        let one_way = describe(method, arguments, &mut operation) == Some(true);
        if !one_way && self.awaited.len() < CHANNELS_MAX {
            self.awaited.insert(channel, method);
        }
        out.push(Message::Request(Request { one_way, ..operation.request(envelope) }));
        Some(())
    }

    fn response(
        &mut self,
        config: &Config,
        envelope: Envelope,
        method: Method,
        mut arguments: Reader<'_>,
        out: &mut Vec<Message>,
    ) -> Option<()> {
        let channel = envelope.id as u16;
        match method {
            ACK | NACK => {
                let (tag, is_multiple) = (arguments.u64_be()?, arguments.u8()? & 1 != 0);
                let outcome = if method == ACK { Outcome::NORMAL } else { Outcome::error(false, 0, "NACK") };
                let covers = |number: u64| number == tag || (is_multiple && (number < tag || tag == 0));
                self.confirm(envelope, &outcome, |on, number| on == channel && covers(number.into()), out);
            }
            CONNECTION_CLOSE | CHANNEL_CLOSE => {
                let outcome = failure(config, &mut arguments)?;
                let is_closed = |on: u16| on == channel || method == CONNECTION_CLOSE;
                let before = out.len();
                self.confirm(envelope, &outcome, |on, _| is_closed(on), out);
                self.published.retain(|on, _| !is_closed(*on));
                out.extend(self.awaited.extract_if(|on, _| is_closed(*on)).map(|(on, _)| {
                    Operation::new(config, "")
                        .response(Envelope { id: on.into(), ..envelope }, outcome.clone())
                }));
                if out.len() == before {
                    out.push(self.operation(config, request_name(method)?).push(envelope, outcome));
                }
            }
            _ if is_reply(*self.awaited.get(&channel)?, method) => {
                if let Some(close @ (CONNECTION_CLOSE | CHANNEL_CLOSE)) = self.awaited.remove(&channel) {
                    self.forget(|on| on == channel || close == CONNECTION_CLOSE, out);
                }
                let result = if method == GET_EMPTY { "empty" } else { "" }.into();
                out.push(Message::Response(Response { result, ..Response::new(envelope) }));
            }
            _ => {}
        }
        Some(())
    }

    /// Ends the channels that the client has closed. Their messages will not be confirmed anymore.
    fn forget(&mut self, is_closed: impl Fn(u16) -> bool, out: &mut Vec<Message>) {
        self.published.retain(|on, _| !is_closed(*on));
        self.unconfirmed.retain(|&(on, number)| {
            let envelope = Envelope { id: publish_id(on, number), ..Envelope::default() };
            out.extend(is_closed(on).then_some(Message::Failed { envelope, outcome: Outcome::UNKNOWN }));
            !is_closed(on)
        });
    }

    /// Responds to the unconfirmed messages that `is_covered` selects by channel and sequence number.
    fn confirm(
        &mut self,
        mut envelope: Envelope,
        outcome: &Outcome,
        is_covered: impl Fn(u16, u32) -> bool,
        out: &mut Vec<Message>,
    ) {
        self.unconfirmed.retain(|&(channel, number)| {
            if !is_covered(channel, number) {
                return true;
            }
            let response = Response::new(Envelope { id: publish_id(channel, number), ..envelope });
            out.push(Message::Response(Response { outcome: outcome.clone(), ..response }));
            // The frame's bytes count once.
            (envelope.length, envelope.captured) = (0, 0);
            false
        });
    }

    /// Reports a message when its content header arrives, which declares the size of its body.
    fn content(
        &mut self,
        config: &Config,
        frame: &Frame<'_>,
        channel: u16,
        mut header: Reader<'_>,
        out: &mut Vec<Message>,
    ) -> Option<()> {
        let is_it =
            |content: &Content| (content.from_client, content.channel) == (frame.from_client, channel);
        let Content { method, arguments, mut envelope, .. } =
            self.contents.swap_remove(self.contents.iter().position(is_it)?);
        let body_length = header.skip(4).and_then(|()| header.u64_be()).unwrap_or(0);
        envelope.length = (envelope.length + frame.envelope.length).saturating_add(body_length);
        envelope.captured += frame.envelope.captured;
        (envelope.id, envelope.end_time) = (channel.into(), frame.envelope.end_time);
        let name = match method {
            PUBLISH => "basic.publish",
            DELIVER => "basic.deliver",
            RETURN => "basic.return",
            _ => "basic.get",
        };
        let mut operation = self.operation(config, name);
        let outcome =
            route(config, method, Reader::new(&arguments), &mut operation).unwrap_or(Outcome::NORMAL);
        headers(header, &mut operation);
        out.push(match (frame.from_client, method) {
            (true, _) => {
                let number = self.published.get_mut(&channel).and_then(Option::as_mut).map(|count| {
                    *count = count.wrapping_add(1);
                    *count
                });
                let number = number.filter(|_| self.unconfirmed.len() < UNCONFIRMED_MAX);
                self.unconfirmed.extend(number.map(|number| (channel, number)));
                envelope.id = publish_id(channel, number.unwrap_or(0));
                Message::Request(Request { one_way: number.is_none(), ..operation.request(envelope) })
            }
            (false, GET_OK) => {
                self.awaited.remove(&channel);
                operation.response(envelope, outcome)
            }
            (false, _) => operation.push(envelope, outcome),
        });
        Some(())
    }
}

/// Synchronous methods use the channel as their ID, so these lie above all channels.
fn publish_id(channel: u16, number: u32) -> u64 {
    1 << 48 | u64::from(channel) << 32 | u64::from(number)
}

/// Reads a message's exchange and routing key.
fn route(
    config: &Config,
    method: Method,
    mut arguments: Reader<'_>,
    operation: &mut Operation<'_>,
) -> Option<Outcome> {
    let outcome = if method == RETURN { failure(config, &mut arguments)? } else { Outcome::NORMAL };
    if method == DELIVER {
        let _consumer_tag = arguments.prefixed_u8()?;
    }
    arguments.skip(match method {
        PUBLISH => 2,
        RETURN => 0,
        _ => 9,
    })?;
    let (exchange, routing_key) = (arguments.prefixed_u8()?, arguments.prefixed_u8()?);
    // The default exchange routes to the queue of that name.
    operation.dynamic_destination(if exchange.is_empty() { queue_name(routing_key) } else { exchange });
    operation.dynamic_attribute("messaging.rabbitmq.destination.routing_key", queue_name(routing_key));
    Some(outcome)
}

/// Reads the `headers` table from a content header's properties.
fn headers(mut properties: Reader<'_>, operation: &mut Operation<'_>) -> Option<()> {
    let flags = properties.u16_be().filter(|flags| flags & 0x2000 != 0)?;
    for _content_type_and_encoding in 0..(flags >> 14).count_ones() {
        properties.prefixed_u8()?;
    }
    let length = properties.u32_be()?;
    let mut table = Reader::new(properties.up_to(length as usize));
    loop {
        let name = table.prefixed_u8()?;
        match table.u8()? {
            b'S' | b'x' => operation.header(name, table.prefixed_u32_be()?),
            b'A' | b'F' => drop(table.prefixed_u32_be()?),
            b'V' => {}
            b't' | b'b' | b'B' => table.skip(1)?,
            b's' | b'u' => table.skip(2)?,
            b'I' | b'i' | b'f' => table.skip(4)?,
            b'D' => table.skip(5)?,
            b'l' | b'L' | b'd' | b'T' => table.skip(8)?,
            _ => return None,
        }
    }
}

/// Reads a reply code and text, such as `NOT_FOUND - no queue 'jobs'`.
fn failure(config: &Config, arguments: &mut Reader<'_>) -> Option<Outcome> {
    let (code, text) = (arguments.u16_be()?.into(), arguments.prefixed_u8()?);
    Some(match code {
        200 => Outcome { code, ..Outcome::NORMAL },
        // Forced shutdown, exhausted resources and internal errors.
        _ => Outcome::error(!matches!(code, 320 | 506 | 541), code, "").with_message(config, text),
    })
}

/// Reads the exchange or queue of a synchronous method. Returns whether the client expects no reply.
fn describe(method: Method, mut arguments: Reader<'_>, operation: &mut Operation<'_>) -> Option<bool> {
    // The number of strings before the flags, and the no-wait flag.
    let (strings, no_wait) = match method {
        (40, 10) => (2, 0x10),
        (40, 20) => (1, 0x02),
        (40, 30 | 40) | (50, 20) => (3, 0x01),
        (50, 10) => (1, 0x10),
        (50, 30) => (1, 0x01),
        (50, 40) => (1, 0x04),
        (50, 50) | GET => (1, 0),
        (60, 20) => (2, 0x08),
        (60, 30) => return arguments.prefixed_u8().and_then(|_| Some(arguments.u8()? & 1 != 0)),
        CONFIRM_SELECT => return Some(arguments.u8()? & 1 != 0),
        _ => return Some(false),
    };
    arguments.skip(2)?;
    operation.dynamic_destination(queue_name(arguments.prefixed_u8()?));
    for _ in 1..strings {
        arguments.prefixed_u8()?;
    }
    Some(arguments.u8()? & no_wait != 0)
}

/// Replaces the names that the broker generates for temporary queues.
fn queue_name(name: &[u8]) -> &[u8] {
    const GENERATED: [&[u8]; 2] = [b"amq.gen-*", b"amq.rabbitmq.reply-to.*"];
    GENERATED.into_iter().find(|pattern| name.starts_with(&pattern[..pattern.len() - 1])).unwrap_or(name)
}
