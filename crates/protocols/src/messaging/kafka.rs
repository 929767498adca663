//! The Kafka protocol. Every request is named; topics, groups and errors are read for the APIs that producers
//! and consumers use. Compressed record batches are not decompressed.

mod fields;
mod names;
mod partitions;
mod response;
mod topics;

use metaflow_schema::enums::L7Protocol;

use self::fields::Fields;
use self::names::*;
use self::partitions::Remainder;
use crate::parser::framed::{Codec, Frame, Outstanding, Probe, Scrutiny, frame_if};
use crate::parser::operation::{Operation, key};
use crate::parser::reader::Reader;
use crate::parser::stream::Step;
use crate::parser::text::{NAME_MAX, is_printable, text};
use crate::parser::{Message, Outcome, Protocol, Request};
use crate::{Config, Direction, Segment};

pub(crate) static PROTOCOL: Protocol = Protocol {
    signatures: &[|at, byte| {
        matches!((at, byte), (0, ..=7) | (1..=3, _) | (4 | 6, 0) | (5, ..=KEY_MAX) | (7, ..=VERSION_MAX))
    }],
    ..Protocol::framed::<Kafka>(L7Protocol::Kafka, &[9092])
};

/// Brokers reject requests of more than 100 MiB by default.
const SIZE_MAX: u32 = 128 << 20;
/// Smaller numbers are common within messages. After a loss, such an ID marks a response only if it is the
/// latest one, and the response directly follows the client's data.
const DISTINCT_ID_MIN: u32 = 256;
/// Limits with room for future APIs and versions.
const KEY_MAX: u8 = 110;
const VERSION_MAX: u8 = 24;
/// The length of a null string.
const NULL: u16 = u16::MAX;

#[derive(Default)]
struct Kafka {
    /// A response has only a correlation ID, and its layout depends on the request.
    outstanding: Outstanding<Api>,
    last_id: u32,
    /// Whether the server has sent anything, seen or lost, before the next response.
    has_responded: bool,
    was_client_last: bool,
    /// Whether this segment is the server's first since the client's, with nothing lost before it.
    begins_turn: bool,
    /// A client that names itself does so in every request.
    has_client_id: bool,
    /// The topic of the last fetch that had one. Within a fetch session, requests list only what has changed.
    fetched: Option<Topic>,
    /// The partitions of the latest response that are still to come, and its API key.
    remainder: Option<Box<(Remainder, u16)>>,
}

enum Topic {
    Name(String),
    Id(String),
}

#[derive(Debug, Clone, Copy)]
struct Api {
    key: u16,
    version: u16,
}

impl Codec for Kafka {
    /// Record headers follow the value.
    const HEAD_MAX: usize = 16 * 1024;

    fn measure(&self, Probe { bytes, from_client, scrutiny }: Probe<'_>) -> Option<Step> {
        let mut reader = Reader::new(bytes);
        let size = reader.u32_be()?;
        if !(4..=SIZE_MAX).contains(&size) || (!from_client && scrutiny > Scrutiny::Resync) {
            return Some(Step::Lost);
        }
        if !from_client {
            let id = reader.u32_be()?;
            let is_latest = self.begins_turn && id == self.last_id;
            let is_plausible = !self.has_responded || id >= DISTINCT_ID_MIN || is_latest;
            let is_expected = is_plausible && self.outstanding.contains(id);
            return frame_if(scrutiny == Scrutiny::InSync || is_expected, size + 4);
        }
        let (key, version) = (reader.u16_be()?, reader.u16_be()?);
        if size < 10 || key > KEY_MAX.into() || version > VERSION_MAX.into() {
            return Some(Step::Lost);
        }
        let id = reader.u32_be()?;
        let is_valid = match (reader.u16_be()?, scrutiny) {
            (_, Scrutiny::InSync) => true,
            (0 | 1 | NULL, Scrutiny::AnyPort) => false,
            (0 | NULL, _) if self.has_client_id => false,
            // A response with a low correlation ID, no throttle time and no error.
            (0, Scrutiny::KnownPort) if key == PRODUCE && id == 0 => false,
            (NULL, _) => true,
            (length @ ..256, _) => {
                u32::from(length) <= size - 10 && is_printable(reader.bytes(length.into())?)
            }
            _ => false,
        };
        frame_if(is_valid, size + 4)
    }

    fn start_segment(&mut self, segment: &Segment<'_>) {
        let is_client = segment.direction == Direction::ToServer;
        self.begins_turn = std::mem::replace(&mut self.was_client_last, is_client) && !is_client;
    }

    fn read_beyond_head(&mut self, segment: &Segment<'_>) -> Option<Outcome> {
        let code = self.remainder.as_mut()?.0.read(segment)?;
        let (_, key) = *self.remainder.take()?;
        (code != 0).then(|| classify(key, code.cast_signed().into()))
    }

    fn lose_sync(&mut self, from_client: bool, _: &mut Vec<Message>) {
        self.has_responded |= !from_client;
        self.begins_turn = false;
    }

    fn frame(&mut self, config: &Config, frame: &Frame<'_>, out: &mut Vec<Message>) -> Option<()> {
        let mut reader = Reader::at(frame.bytes, 4);
        if !frame.from_client {
            let id = reader.u32_be()?;
            self.has_responded = true;
            let mut operation = Operation::new(config, "");
            let end_seq = frame.envelope.tcp_seq.wrapping_add(frame.bytes.len() as u32);
            let mut head = response::Head { end_seq, remainder: None };
            let api = self.outstanding.remove_with_earlier(id);
            let read = |api| response::outcome(api, reader, &mut operation, &mut head);
            let outcome = api.and_then(read).unwrap_or(Outcome::UNKNOWN);
            self.remainder = head.remainder.zip(api.map(|api| api.key)).map(Box::new);
            out.push(operation.response(frame.with_id(id), outcome));
            return Some(());
        }
        let (api, id) = (Api { key: reader.u16_be()?, version: reader.u16_be()? }, reader.u32_be()?);
        self.has_client_id |= !matches!({ reader }.u16_be(), None | Some(0 | NULL));
        let mut operation = Operation::new(config, api_name(api.key));
        let mut flags =
            Request { long_poll: matches!(api.key, JOIN_GROUP | SYNC_GROUP), ..Request::default() };
        describe(api, reader, &mut operation, &mut flags, &mut self.fetched);
        let Request { one_way, long_poll, .. } = flags;
        if !one_way {
            self.outstanding.insert(id, api);
            self.last_id = id;
        }
        let request = operation.request(frame.with_id(id));
        out.push(Message::Request(Request { one_way, long_poll, number: id.into(), ..request }));
        Some(())
    }
}

/// Reads a request from its client ID on, as far as it was captured.
fn describe(
    api: Api,
    reader: Reader<'_>,
    operation: &mut Operation<'_>,
    flags: &mut Request,
    fetched: &mut Option<Topic>,
) -> Option<()> {
    let Api { key, version } = api;
    // The client ID has the old encoding in all versions.
    let mut fields = Fields { reader, is_compact: false };
    operation.dynamic_attribute(key::CLIENT_ID, fields.string()?);
    fields.is_compact = is_compact(api)?;
    fields.tags()?;
    match key {
        PRODUCE => {
            if version >= 3 {
                fields.string()?;
            }
            flags.one_way = fields.reader.u16_be()? == 0;
            fields.reader.skip(4)?;
            first_topic(&mut fields, version >= 13, operation)?;
            fields.count().filter(|count| *count > 0)?;
            operation.number(key::PARTITION, fields.reader.u32_be()?);
            fields::first_batch(fields.records()?, operation)
        }
        FETCH => {
            fields.skip_if(version < 15, 4)?;
            let (wait_ms, bytes_min) = (fields.reader.u32_be()?, fields.reader.u32_be()?);
            flags.long_poll = wait_ms > 0 && bytes_min > 0;
            fields.skip_if(version >= 3, 4)?;
            fields.skip_if(version >= 4, 1)?;
            fields.skip_if(version >= 7, 8)?;
            if fields.count()? > 0 {
                *fetched = Topic::read(&mut fields, version >= 13);
            }
            fetched.as_ref().map(|topic| topic.describe(operation))
        }
        LIST_OFFSETS => {
            fields.reader.skip(if version >= 2 { 5 } else { 4 })?;
            first_topic(&mut fields, false, operation)
        }
        METADATA => {
            fields.count().filter(|count| *count > 0)?;
            fields.skip_if(version >= 10, 16)?;
            operation.target(key::DESTINATION, fields.string()?);
            Some(())
        }
        CREATE_TOPICS => first_topic(&mut fields, false, operation),
        OFFSET_COMMIT | OFFSET_FETCH | JOIN_GROUP | HEARTBEAT | LEAVE_GROUP | SYNC_GROUP
        | GROUP_HEARTBEAT => {
            if key == OFFSET_FETCH && version >= 8 {
                fields.count().filter(|count| *count > 0)?;
            }
            operation.target(key::CONSUMER_GROUP, fields.string()?);
            Some(())
        }
        _ => None,
    }
}

fn first_topic(fields: &mut Fields<'_>, is_id: bool, operation: &mut Operation<'_>) -> Option<()> {
    fields.count().filter(|count| *count > 0)?;
    Topic::read(fields, is_id).map(|topic| topic.describe(operation))
}

impl Topic {
    fn read(fields: &mut Fields<'_>, is_id: bool) -> Option<Self> {
        Some(if is_id { Self::Id(fields.topic_id()?) } else { Self::Name(text(fields.string()?, NAME_MAX)) })
    }

    fn describe(&self, operation: &mut Operation<'_>) {
        match self {
            Self::Name(name) => operation.target(key::DESTINATION, name.as_bytes()),
            Self::Id(id) => {
                operation.attribute(TOPIC_ID, id.as_bytes());
                operation.target(key::DESTINATION, &topics::name(id));
            }
        }
    }
}

/// Whether this version uses compact fields, or `None` if the API's messages are not parsed.
fn is_compact(Api { key, version }: Api) -> Option<bool> {
    let since = match key {
        GROUP_HEARTBEAT => 0,
        INIT_PRODUCER_ID | SASL_AUTHENTICATE => 2,
        FIND_COORDINATOR | LIST_GROUPS | API_VERSIONS | ADD_OFFSETS_TO_TXN | END_TXN => 3,
        HEARTBEAT | LEAVE_GROUP | SYNC_GROUP => 4,
        CREATE_TOPICS => 5,
        LIST_OFFSETS | OFFSET_FETCH | JOIN_GROUP => 6,
        OFFSET_COMMIT => 8,
        PRODUCE | METADATA => 9,
        FETCH => 12,
        SASL_HANDSHAKE => u16::MAX,
        _ => return None,
    };
    Some(version >= since)
}
