//! The RocketMQ remoting protocol, with JSON or binary headers. The clients of version 5 that use gRPC are
//! handled by `http2`.

use std::borrow::Cow;

use metaflow_schema::enums::{L7Protocol, ResponseStatus};
use serde_json::Value;

use crate::Config;
use crate::parser::framed::{Codec, Frame, Probe, Scrutiny, frame_if};
use crate::parser::operation::{Operation, key};
use crate::parser::reader::Reader;
use crate::parser::stream::Step;
use crate::parser::text::decimal;
use crate::parser::{Message, Outcome, Protocol, Request};

pub(crate) static PROTOCOL: Protocol = Protocol {
    signatures: &[|at, byte| matches!((at, byte), (0 | 4, 0 | 1) | (5, 0) | (1..=3 | 6 | 7, _))],
    ..Protocol::framed::<RocketMq>(L7Protocol::RocketMq, &[9876, 10909, 10911])
};

/// Servers reject longer frames.
const SIZE_MAX: u32 = 16 << 20;
const JSON: u8 = 0;
const BINARY: u8 = 1;
/// Flags.
const RESPONSE: i64 = 1;
const ONE_WAY: i64 = 2;

#[derive(Default)]
struct RocketMq;

/// The header of a request or response.
struct Header<'a> {
    code: i64,
    id: u32,
    flags: i64,
    remark: Cow<'a, [u8]>,
    fields: Vec<[Cow<'a, [u8]>; 2]>,
}

impl<'a> Header<'a> {
    fn read(encoding: u8, bytes: &'a [u8]) -> Option<Self> {
        if encoding == BINARY { Self::binary(Reader::new(bytes)) } else { Self::json(bytes) }
    }

    fn binary(mut reader: Reader<'a>) -> Option<Self> {
        let (code, _language_and_version) = (reader.u16_be()?.into(), reader.skip(3)?);
        let (id, flags, remark) =
            (reader.u32_be()?, reader.u32_be()?.into(), reader.prefixed_u32_be()?.into());
        let mut fields = Reader::new(reader.prefixed_u32_be().filter(|_| reader.rest().is_empty())?);
        let field = || Some([fields.prefixed_u16_be()?.into(), fields.prefixed_u32_be()?.into()]);
        Some(Self { code, id, flags, remark, fields: std::iter::from_fn(field).collect() })
    }

    fn json(bytes: &[u8]) -> Option<Self> {
        let header: Value = serde_json::from_slice(bytes).ok()?;
        let string = |value: &Value| match value {
            Value::String(string) => Cow::Owned(string.clone().into_bytes()),
            Value::Number(number) => Cow::Owned(number.to_string().into_bytes()),
            _ => Cow::Borrowed(&[][..]),
        };
        let fields = header["extFields"].as_object().into_iter().flatten();
        Some(Self {
            code: header["code"].as_i64()?,
            id: header["opaque"].as_i64()? as u32,
            flags: header["flag"].as_i64()?,
            remark: string(&header["remark"]),
            fields: fields.map(|(name, value)| [name.clone().into_bytes().into(), string(value)]).collect(),
        })
    }

    fn field(&self, name: &str) -> &[u8] {
        self.fields.iter().find(|[known, _]| **known == *name.as_bytes()).map_or(&[], |[_, value]| value)
    }

    fn is_from_client(&self) -> bool {
        // Brokers also call clients, for example to check a transaction.
        self.flags & RESPONSE == 0 && !matches!(self.code, 39 | 40 | 220 | 221 | 307 | 309 | 326)
    }
}

impl Codec for RocketMq {
    /// The properties of a pulled message follow its body.
    const HEAD_MAX: usize = 16 * 1024;

    fn measure(&self, Probe { bytes, from_client, scrutiny }: Probe<'_>) -> Option<Step> {
        let mut reader = Reader::new(bytes);
        let size = reader.u32_be()?;
        if !(25..=SIZE_MAX).contains(&size) {
            return Some(Step::Lost);
        }
        let (encoding, length) = (reader.u8()?, reader.u24_be()?);
        let may_be_header = match encoding {
            JSON => reader.rest().first_chunk()? == b"{\"",
            BINARY => scrutiny == Scrutiny::InSync || matches!(reader.rest().get(9..13)?, [0, 0, 0, ..=3]),
            _ => false,
        };
        if !may_be_header || !(21..=size - 4).contains(&length) {
            return Some(Step::Lost);
        }
        if scrutiny <= Scrutiny::Resync {
            return frame_if(true, size + 4);
        }
        let header = Header::read(encoding, reader.bytes(length as usize)?);
        frame_if(header.is_some_and(|header| header.is_from_client() == from_client), size + 4)
    }

    fn frame(&mut self, config: &Config, frame: &Frame<'_>, out: &mut Vec<Message>) -> Option<()> {
        let mut reader = Reader::at(frame.bytes, 4);
        let (encoding, length) = (reader.u8()?, reader.u24_be()?);
        let Some(header) = reader.bytes(length as usize).and_then(|bytes| Header::read(encoding, bytes))
        else {
            out.push(Message::Lost);
            return None;
        };
        let envelope = frame.with_id(header.id);
        match (frame.from_client, header.flags & RESPONSE != 0) {
            (true, true) => {}
            (true, false) => {
                // Bit 1 lets the broker hold a pull until a message arrives.
                let long_poll = matches!(header.code, 11 | 361)
                    && decimal(header.field("sysFlag")).is_some_and(|flags| flags & 2 != 0)
                    || decimal(header.field("pollTime")).is_some_and(|time| time > 0);
                let (one_way, number) = (header.flags & ONE_WAY != 0, envelope.id);
                let request = describe(config, &header).request(envelope);
                out.push(Message::Request(Request { long_poll, one_way, number, ..request }));
            }
            (false, true) => {
                let mut operation = Operation::new(config, "");
                if let Some(found) = stored_properties(reader.rest()) {
                    properties(found, &mut operation);
                }
                out.push(operation.response(envelope, outcome(config, &header)));
            }
            (false, false) => out.push(describe(config, &header).push(envelope, Outcome::NORMAL)),
        }
        Some(())
    }
}

fn describe<'a>(config: &'a Config, header: &Header<'_>) -> Operation<'a> {
    let mut operation = Operation::new(config, &*request_name(header.code));
    // The newer send requests have one-letter field names.
    let [topic, queue, own] = if matches!(header.code, 310 | 320 | 325) {
        ["b", "e", "i"]
    } else {
        ["topic", "queueId", "properties"]
    };
    operation.target(key::DESTINATION, header.field(topic));
    operation.attribute(key::PARTITION, header.field(queue));
    operation.attribute(key::CONSUMER_GROUP, header.field("consumerGroup"));
    properties(header.field(own), &mut operation);
    operation
}

fn properties(properties: &[u8], operation: &mut Operation<'_>) {
    for property in properties.split(|byte| *byte == 2) {
        if let Some(end) = memchr::memchr(1, property) {
            operation.header(&property[..end], &property[end + 1..]);
        }
    }
}

/// Returns the properties of the first message in the body of a pull response.
fn stored_properties(body: &[u8]) -> Option<&[u8]> {
    let mut reader = Reader::at(body, 4);
    reader.u32_be().filter(|magic| *magic == 0xdaa3_20a7)?;
    reader.skip(28)?;
    // Each of two flags makes an address IPv6.
    let ipv6_addresses = (reader.u32_be()? & 0x30).count_ones() as usize;
    reader.skip(44 + 12 * ipv6_addresses)?;
    let _body_and_topic = (reader.prefixed_u32_be()?, reader.prefixed_u8()?);
    reader.prefixed_u16_be()
}

fn request_name(code: i64) -> Cow<'static, str> {
    Cow::Borrowed(match code {
        10 => "SEND_MESSAGE",
        11 => "PULL_MESSAGE",
        12 => "QUERY_MESSAGE",
        14 => "QUERY_CONSUMER_OFFSET",
        15 => "UPDATE_CONSUMER_OFFSET",
        17 => "UPDATE_AND_CREATE_TOPIC",
        29 => "SEARCH_OFFSET_BY_TIMESTAMP",
        30 => "GET_MAX_OFFSET",
        31 => "GET_MIN_OFFSET",
        34 => "HEART_BEAT",
        35 => "UNREGISTER_CLIENT",
        36 => "CONSUMER_SEND_MSG_BACK",
        37 => "END_TRANSACTION",
        38 => "GET_CONSUMER_LIST_BY_GROUP",
        39 => "CHECK_TRANSACTION_STATE",
        40 => "NOTIFY_CONSUMER_IDS_CHANGED",
        41 => "LOCK_BATCH_MQ",
        42 => "UNLOCK_BATCH_MQ",
        103 => "REGISTER_BROKER",
        105 => "GET_ROUTEINFO_BY_TOPIC",
        106 => "GET_BROKER_CLUSTER_INFO",
        310 => "SEND_MESSAGE_V2",
        320 => "SEND_BATCH_MESSAGE",
        361 => "LITE_PULL_MESSAGE",
        200_050 => "POP_MESSAGE",
        200_051 => "ACK_MESSAGE",
        _ => return format!("REQUEST_{code}").into(),
    })
}

fn outcome(config: &Config, header: &Header<'_>) -> Outcome {
    let code = header.code as i32;
    let (is_client_error, name) = match code {
        // Pulls and offset queries that find nothing are routine.
        0 | 19..=22 | 210 => return Outcome::of(ResponseStatus::Normal, code),
        1 => (false, "SYSTEM_ERROR"),
        2 => (false, "SYSTEM_BUSY"),
        3 => (true, "REQUEST_CODE_NOT_SUPPORTED"),
        10 => (false, "FLUSH_DISK_TIMEOUT"),
        11 => (false, "SLAVE_NOT_AVAILABLE"),
        12 => (false, "FLUSH_SLAVE_TIMEOUT"),
        13 => (true, "MESSAGE_ILLEGAL"),
        14 => (false, "SERVICE_NOT_AVAILABLE"),
        15 => (true, "VERSION_NOT_SUPPORTED"),
        16 => (true, "NO_PERMISSION"),
        17 => (true, "TOPIC_NOT_EXIST"),
        23 => (true, "SUBSCRIPTION_PARSE_FAILED"),
        24 => (true, "SUBSCRIPTION_NOT_EXIST"),
        25 => (true, "SUBSCRIPTION_NOT_LATEST"),
        26 => (true, "SUBSCRIPTION_GROUP_NOT_EXIST"),
        _ => (false, ""),
    };
    Outcome::error(is_client_error, code, name).with_message(config, &header.remark)
}
