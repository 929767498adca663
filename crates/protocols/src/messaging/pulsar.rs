//! The Pulsar binary protocol: lookups, producers, consumers and their messages. Payloads, acknowledgments,
//! flow control, pings and transactions are skipped.

use metaflow_schema::enums::L7Protocol;

use crate::database::statements::{Statement, Statements};
use crate::parser::framed::{Codec, Frame, Probe, Scrutiny, frame_if};
use crate::parser::operation::{Operation, hashed_id, key};
use crate::parser::reader::Reader;
use crate::parser::stream::Step;
use crate::parser::text::{NAME_MAX, text};
use crate::parser::{Message, Outcome, Protocol, Request};
use crate::{Config, Text};

pub(crate) static PROTOCOL: Protocol = Protocol {
    signatures: &[|at, byte| matches!((at, byte), (0, ..=7) | (4 | 5, 0) | (1..=3 | 6 | 7, _))],
    ..Protocol::framed::<Pulsar>(L7Protocol::Pulsar, &[6650])
};

/// The default limit is 5 MiB, but it can be raised.
const SIZE_MAX: u32 = 128 << 20;
/// A broker that rejects a connection uses this request ID.
const CONNECT_ID: u64 = u64::MAX;

const CONNECT: u64 = 2;
const CONNECTED: u64 = 3;
const SUBSCRIBE: u64 = 4;
const PRODUCER: u64 = 5;
const SEND: u64 = 6;
const SEND_RECEIPT: u64 = 7;
const SEND_ERROR: u64 = 8;
const MESSAGE: u64 = 9;
const ACK: u64 = 10;
const FLOW: u64 = 11;
const CLOSE_PRODUCER: u64 = 15;
const CLOSE_CONSUMER: u64 = 16;
const PRODUCER_SUCCESS: u64 = 17;

/// Names of the error codes, and whether the client is at fault.
const ERRORS: [(&str, bool); 19] = [
    ("UnknownError", false),
    ("MetadataError", false),
    ("PersistenceError", false),
    ("AuthenticationError", true),
    ("AuthorizationError", true),
    ("ConsumerBusy", true),
    ("ServiceNotReady", false),
    ("ProducerBlockedQuotaExceededError", false),
    ("ProducerBlockedQuotaExceededException", false),
    ("ChecksumError", true),
    ("UnsupportedVersionError", true),
    ("TopicNotFound", true),
    ("SubscriptionNotFound", true),
    ("ConsumerNotFound", true),
    ("TooManyRequests", false),
    ("TopicTerminatedError", true),
    ("ProducerBusy", true),
    ("InvalidTopicName", true),
    ("IncompatibleSchema", true),
];

#[derive(Default)]
struct Pulsar {
    /// The topic of each producer and consumer. Like statements, they are sent once and then referred to by
    /// ID, so they share that cache and its memory limit.
    topics: Statements<Handle>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Handle {
    Producer(u64),
    Consumer(u64),
}

/// An encoded Protocol Buffers message.
#[derive(Debug, Clone, Copy)]
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    /// Each field's number, and its value as an integer or as bytes.
    fn all(self) -> impl Iterator<Item = (u64, u64, &'a [u8])> {
        let mut reader = Reader::new(self.0);
        std::iter::from_fn(move || {
            let tag = reader.varint()?;
            let (integer, bytes) = match tag & 7 {
                0 => (reader.varint()?, &[][..]),
                1 => (0, reader.bytes(8)?),
                2 => (0, reader.prefixed_varint()?),
                5 => (0, reader.bytes(4)?),
                _ => return None,
            };
            Some((tag >> 3, integer, bytes))
        })
    }

    fn integer(self, number: u64) -> Option<u64> {
        self.all().find(|field| field.0 == number).map(|field| field.1)
    }

    fn bytes(self, number: u64) -> &'a [u8] {
        self.all().find(|field| field.0 == number).map_or(&[], |field| field.2)
    }
}

impl Codec for Pulsar {
    fn measure(&self, Probe { bytes, from_client, scrutiny }: Probe<'_>) -> Option<Step> {
        let mut reader = Reader::new(bytes);
        let size = reader.u32_be()?;
        if !(6..=SIZE_MAX).contains(&size) {
            return Some(Step::Lost);
        }
        let command_size = reader.u32_be()?;
        if !(2..=size - 4).contains(&command_size) || reader.u8()? != 0x08 {
            return Some(Step::Lost);
        }
        let kind = u64::from(reader.u8()?);
        if scrutiny == Scrutiny::InSync {
            return frame_if(true, size + 4);
        }
        // The only other field has the type as its number, and fills the command.
        let is_valid = command_size >= 4 && reader.varint()? == kind << 3 | 2 && {
            let length = reader.varint()?;
            length.saturating_add((bytes.len() - reader.rest().len()) as u64) == u64::from(command_size) + 8
        };
        let is_sender = match from_client {
            true => matches!(kind, CONNECT | SEND | ACK | FLOW) || request(kind).is_some(),
            false => matches!(kind, CONNECTED | SEND_RECEIPT | MESSAGE),
        };
        frame_if(is_valid && (is_sender || scrutiny == Scrutiny::Resync), size + 4)
    }

    fn frame(&mut self, config: &Config, frame: &Frame<'_>, out: &mut Vec<Message>) -> Option<()> {
        let mut reader = Reader::at(frame.bytes, 4);
        let length = reader.u32_be()?;
        let mut base = Reader::new(reader.up_to(length as usize));
        let ([_tag, kind], _field, _length) = (base.array()?, base.varint()?, base.varint()?);
        let (kind, command) = (u64::from(kind), Fields(base.rest()));
        let send_id = || Some(hashed_id((command.integer(1)?, command.integer(2)?)) | 1 << 63);
        let respond = |id, outcome| Operation::new(config, "").response(frame.with_id(id), outcome);
        out.push(match (frame.from_client, kind) {
            (true, CONNECT) => {
                let mut operation = Operation::new(config, "CONNECT");
                operation.set(Text::UserAgent, command.bytes(1));
                Message::Request(operation.request(frame.with_id(CONNECT_ID)))
            }
            (true, SEND) => {
                let operation = self.message(config, "SEND", Handle::Producer(command.integer(1)?), reader);
                let request = operation.request(frame.with_id(send_id()?));
                Message::Request(Request { number: command.integer(2)?, ..request })
            }
            (true, _) => Message::Request(self.request(config, frame, kind, command)?),
            (false, CONNECTED) => respond(CONNECT_ID, Outcome::NORMAL),
            (false, SEND_RECEIPT) => respond(send_id()?, Outcome::NORMAL),
            (false, SEND_ERROR) => respond(send_id()?, outcome(config, command, 3)),
            (false, MESSAGE) => {
                let operation =
                    self.message(config, "MESSAGE", Handle::Consumer(command.integer(1)?), reader);
                operation.push(frame.envelope, Outcome::NORMAL)
            }
            // A producer that waits for exclusive access gets a second response when it has it.
            (false, PRODUCER_SUCCESS) if command.integer(6) == Some(0) => return None,
            (false, _) => {
                let (id, error) = response(kind)?;
                respond(command.integer(id)?, outcome(config, command, error))
            }
        });
        Some(())
    }
}

impl Pulsar {
    fn request(
        &mut self,
        config: &Config,
        frame: &Frame<'_>,
        kind: u64,
        command: Fields<'_>,
    ) -> Option<Request> {
        let (name, id, topic) = request(kind)?;
        let mut operation = Operation::new(config, name);
        let handle = match kind {
            SUBSCRIBE => command.integer(4).map(Handle::Consumer),
            PRODUCER => command.integer(2).map(Handle::Producer),
            CLOSE_PRODUCER => command.integer(1).map(Handle::Producer),
            _ => command.integer(1).filter(|_| topic == 0).map(Handle::Consumer),
        };
        if let (Some(handle), SUBSCRIBE | PRODUCER) = (handle, kind) {
            self.topics.insert(handle, Statement::new(&text(command.bytes(topic), NAME_MAX), "", 0).as_ref());
        }
        match handle.and_then(|handle| self.topics.get(&handle)) {
            Some(known) => set_topic(&mut operation, known.text.as_bytes()),
            None => set_topic(&mut operation, command.bytes(topic)),
        }
        match (handle, kind) {
            (_, SUBSCRIBE) => {
                operation.attribute("messaging.destination.subscription.name", command.bytes(2))
            }
            (Some(handle), CLOSE_PRODUCER | CLOSE_CONSUMER) => self.topics.remove(&handle),
            _ => {}
        }
        let number = command.integer(id)?;
        Some(Request { number, ..operation.request(frame.with_id(number)) })
    }

    fn message<'a>(&self, config: &'a Config, name: &str, handle: Handle, rest: Reader<'_>) -> Operation<'a> {
        let mut operation = Operation::new(config, name);
        if let Some(topic) = self.topics.get(&handle) {
            set_topic(&mut operation, topic.text.as_bytes());
        }
        metadata(rest, &mut operation);
        operation
    }
}

/// Sets the destination from a name such as `persistent://tenant/namespace/topic-partition-0`.
fn set_topic(operation: &mut Operation<'_>, topic: &[u8]) {
    const PARTITION: &[u8] = b"-partition-";
    let topic = topic.strip_prefix(b"persistent://").unwrap_or(topic);
    let is_number = |rest: &[u8]| !rest.is_empty() && rest.iter().all(u8::is_ascii_digit);
    let end = memchr::memmem::rfind(topic, PARTITION).filter(|at| is_number(&topic[at + PARTITION.len()..]));
    let end = end.unwrap_or(topic.len());
    operation.target(key::DESTINATION, &topic[..end]);
    operation.attribute(key::PARTITION, topic.get(end + PARTITION.len()..).unwrap_or_default());
}

/// Reads the properties of a message, or of the first one in a batch, from what follows the command.
fn metadata(mut reader: Reader<'_>, operation: &mut Operation<'_>) -> Option<()> {
    if reader.rest().starts_with(&[0x0e, 0x02]) {
        let _broker_metadata = (reader.skip(2)?, reader.prefixed_u32_be()?);
    }
    if reader.rest().starts_with(&[0x0e, 0x01]) {
        // The checksum.
        reader.skip(6)?;
    }
    let metadata = Fields(reader.prefixed_u32_be()?);
    let mut properties = |message: Fields<'_>, number: u64| {
        for (.., property) in message.all().filter(|field| field.0 == number) {
            operation.header(Fields(property).bytes(1), Fields(property).bytes(2));
        }
    };
    properties(metadata, 4);
    let count = metadata.integer(11)?;
    let is_compressed = metadata.integer(8).is_some_and(|compression| compression != 0);
    if !is_compressed && let Some(first) = reader.prefixed_u32_be() {
        properties(Fields(first), 1);
    }
    operation.number(key::BATCH_MESSAGES, count);
    Some(())
}

/// Returns a request's name, and the numbers of the fields with its ID and its topic, if it has one.
fn request(kind: u64) -> Option<(&'static str, u64, u64)> {
    Some(match kind {
        SUBSCRIBE => ("SUBSCRIBE", 5, 1),
        PRODUCER => ("PRODUCER", 3, 1),
        12 => ("UNSUBSCRIBE", 2, 0),
        CLOSE_PRODUCER => ("CLOSE_PRODUCER", 2, 0),
        CLOSE_CONSUMER => ("CLOSE_CONSUMER", 2, 0),
        21 => ("PARTITIONED_METADATA", 2, 1),
        23 => ("LOOKUP", 2, 1),
        28 => ("SEEK", 2, 0),
        29 => ("GET_LAST_MESSAGE_ID", 2, 0),
        32 => ("GET_TOPICS_OF_NAMESPACE", 1, 2),
        34 => ("GET_SCHEMA", 1, 2),
        39 => ("GET_OR_CREATE_SCHEMA", 1, 2),
        _ => return None,
    })
}

/// Returns the numbers of a response's fields with the request ID and the error code, if it has one.
fn response(kind: u64) -> Option<(u64, u64)> {
    Some(match kind {
        13 | PRODUCER_SUCCESS | 33 => (1, 0),
        14 | 35 | 40 => (1, 2),
        22 => (2, 4),
        24 => (4, 6),
        30 => (2, 0),
        _ => return None,
    })
}

/// The error message is always the field after the code.
fn outcome(config: &Config, command: Fields<'_>, error: u64) -> Outcome {
    let Some(code) = command.integer(error) else { return Outcome::NORMAL };
    let (name, is_client_error) = ERRORS.get(code as usize).copied().unwrap_or(("", true));
    Outcome::error(is_client_error, code as i32, name).with_message(config, command.bytes(error + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_number_is_a_partition() {
        let config = Config::default();
        for (topic, name) in [("a-partition-12", "a"), ("a-partition-events", "a-partition-events")] {
            let mut operation = Operation::new(&config, "SEND");
            set_topic(&mut operation, topic.as_bytes());
            assert_eq!(operation.texts.request_resource(), name);
        }
    }
}
