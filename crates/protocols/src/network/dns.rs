//! Parses DNS queries and responses over UDP and TCP.
//!
//! Not supported: DNS over TLS and HTTPS, the additional section, and zone transfers beyond their first
//! message.

mod record;

use metaflow_schema::enums::{L7Protocol, ResponseStatus};

use self::record::{Question, RecordReader, type_name};
use crate::parser::reader::Reader;
use crate::parser::stream::{Step, Stream};
use crate::parser::text::{TEXT_MAX, mark_truncated, name_endpoint, shorten};
use crate::parser::{
    Context, DetectionInput, Envelope, Message, Outcome, Pairing, Parser, Progress, Protocol, Recognition,
    Request, Response,
};
use crate::{Config, Direction, Segment, Text, Texts, Transport};

pub(crate) static PROTOCOL: Protocol = Protocol {
    number: L7Protocol::Dns,
    transports: &[Transport::Udp, Transport::Tcp],
    ports: &[53, MULTICAST_PORT],
    pairing: Pairing::Id,
    has_provisional_errors: true,
    timeout_us: 15_000_000,
    recognize: &recognize,
    parser: &|_| Box::new(Dns::default()),
    ..Protocol::TCP
};

const HEADER: usize = 12;
/// Longer TCP messages are parsed only up to this length.
const MESSAGE_MAX: usize = 16 * 1024;
/// mDNS: responses go to a multicast group, if there are any.
const MULTICAST_PORT: u16 = 5353;
/// Maximum number of records listed per response.
const RECORDS_MAX: u16 = 32;

#[derive(Default)]
struct Dns {
    /// Streams to the server and to the client.
    streams: [Stream; 2],
}

impl Parser for Dns {
    fn parse(&mut self, ctx: &Context<'_>, segment: &Segment<'_>, out: &mut Vec<Message>) -> Progress {
        if ctx.transport == Transport::Udp {
            let envelope = Envelope {
                start_time: segment.timestamp,
                end_time: segment.timestamp,
                tcp_seq: segment.tcp_seq,
                length: u64::from(segment.payload_length),
                captured: segment.payload.len() as u64,
                ..Envelope::default()
            };
            out.push(message(ctx, segment.payload, envelope).unwrap_or(Message::Lost));
            return Progress::Continue;
        }
        let stream = match segment.direction {
            Direction::ToServer => &mut self.streams[0],
            Direction::ToClient => &mut self.streams[1],
        };
        if stream.gap(segment) {
            out.push(Message::Lost);
        }
        // Messages are matched by ID, so their order does not matter.
        stream.resume();
        let lost = stream.feed(segment, MESSAGE_MAX, |view| {
            let Some((size, rest)) = view.bytes.split_first_chunk::<2>() else { return Step::More };
            let size = usize::from(u16::from_be_bytes(*size));
            if rest.len() < size && !view.last {
                return Step::More;
            }
            let envelope = view.envelope(size as u64 + 2, view.bytes.len().min(size + 2) as u64);
            match message(ctx, &rest[..size.min(rest.len())], envelope) {
                Some(message) => out.push(message),
                None => return Step::Lost,
            }
            Step::Take(size as u64 + 2)
        });
        if lost {
            out.push(Message::Lost);
        }
        Progress::Continue
    }

    fn finish(&mut self, _ctx: &Context<'_>, _out: &mut Vec<Message>) {}
}

/// Hashes a message's ID and question.
pub(crate) fn transaction_id(bytes: &[u8]) -> Option<u64> {
    use std::hash::{Hash as _, Hasher as _};
    /// A question ends with a type and a class.
    const TAIL: usize = 4;
    let header = Header::read(bytes).filter(|header| header.questions == 1)?;
    let rest = bytes.get(HEADER..)?;
    let name = rest.iter().position(|byte| *byte == 0)?;
    let mut hasher = rustc_hash::FxHasher::default();
    header.id.hash(&mut hasher);
    // Some servers lowercase the name in their response.
    rest.get(..name + 1 + TAIL)?.iter().for_each(|byte| byte.to_ascii_lowercase().hash(&mut hasher));
    Some(hasher.finish())
}

/// The fixed header of a message.
struct Header {
    id: u16,
    response: bool,
    opcode: u8,
    rcode: u8,
    questions: u16,
    answers: u16,
    authorities: u16,
    additional: u16,
}

impl Header {
    fn read(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let (id, flags) = (reader.u16_be()?, reader.array::<2>()?);
        let header = Header {
            id,
            response: flags[0] & 0x80 != 0,
            opcode: (flags[0] >> 3) & 0xf,
            rcode: flags[1] & 0xf,
            questions: reader.u16_be()?,
            answers: reader.u16_be()?,
            authorities: reader.u16_be()?,
            additional: reader.u16_be()?,
        };
        // Opcodes above 6 (DSO) are unassigned, and the bit next to the AD bit must be zero.
        (header.opcode <= 6 && header.opcode != 3 && flags[1] & 0x40 == 0).then_some(header)
    }
}

/// Parses one message without its length prefix. Returns `None` if it is not DNS.
fn message(ctx: &Context<'_>, bytes: &[u8], envelope: Envelope) -> Option<Message> {
    let header = Header::read(bytes)?;
    let mut reader = RecordReader::new(bytes, HEADER);
    let question = if header.questions > 0 { reader.question() } else { None };
    if question.is_none() && (header.questions > 0 || !header.response) {
        return None;
    }
    for _ in 1..header.questions.min(RECORDS_MAX) {
        reader.question()?;
    }
    let envelope = Envelope { id: u64::from(header.id), ..envelope };
    let Question { name, kind } = question.unwrap_or_default();
    let mut texts = Texts::default();
    if !name.is_empty() || kind != 0 {
        texts.set(Text::RequestType, &type_name(kind));
    }
    texts.set(Text::RequestResource, &name);
    texts.set(Text::Endpoint, &name_endpoint(&name));
    if !header.response {
        texts.set(Text::RequestDomain, &name);
        return Some(Message::Request(Request {
            envelope,
            texts,
            number: u64::from(header.id),
            one_way: ctx.server_port == MULTICAST_PORT,
            ..Request::default()
        }));
    }
    let mut response = Response::new(envelope);
    response.number = u64::from(header.id);
    response.outcome = outcome(ctx.config, header.rcode, &name);
    response.result = records(&mut reader, header.answers.saturating_add(header.authorities)).into();
    response.texts = texts;
    Some(Message::Response(response))
}

/// Formats records as `A=10.0.0.1 TTL=60; NS=ns.example.com TTL=60`.
fn records(reader: &mut RecordReader<'_>, count: u16) -> String {
    let mut result = String::new();
    for listed in 0..count {
        if listed == RECORDS_MAX || result.len() > TEXT_MAX || reader.record(&mut result).is_none() {
            mark_truncated(&mut result, TEXT_MAX);
            break;
        }
    }
    shorten(&mut result, TEXT_MAX);
    result
}

/// Classifies a response code as success, client error or server error.
fn outcome(config: &Config, rcode: u8, name: &str) -> Outcome {
    let (status, exception) = match rcode {
        0 => (ResponseStatus::Normal, ""),
        1 => (ResponseStatus::ClientError, "FORMERR"),
        2 => (ResponseStatus::ServerError, "SERVFAIL"),
        3 if config.is_expected_nxdomain(name) => (ResponseStatus::Normal, ""),
        3 => (ResponseStatus::ClientError, "NXDOMAIN"),
        4 => (ResponseStatus::ServerError, "NOTIMP"),
        5 => (ResponseStatus::ServerError, "REFUSED"),
        6 => (ResponseStatus::ServerError, "YXDOMAIN"),
        7 => (ResponseStatus::ServerError, "YXRRSET"),
        8 => (ResponseStatus::ServerError, "NXRRSET"),
        9 => (ResponseStatus::ServerError, "NOTAUTH"),
        10 => (ResponseStatus::ServerError, "NOTZONE"),
        _ => (ResponseStatus::ServerError, "unassigned response code"),
    };
    Outcome { status, code: i32::from(rcode), exception: exception.to_owned() }
}

/// DNS is detected on any port, so the entire question must be valid.
fn recognize(probe: &DetectionInput<'_>) -> Recognition {
    let mut bytes = probe.bytes;
    if probe.transport == Transport::Tcp {
        let Some((size, rest)) = bytes.split_first_chunk::<2>() else {
            return if probe.well_known_port && !probe.last { Recognition::More } else { Recognition::No };
        };
        let size = usize::from(u16::from_be_bytes(*size));
        if size < HEADER + 5 {
            return Recognition::No;
        }
        if rest.len() < size.min(HEADER + 260) && !probe.last {
            return if probe.well_known_port { Recognition::More } else { Recognition::No };
        }
        bytes = &rest[..size.min(rest.len())];
    }
    let Some(header) = Header::read(bytes) else { return Recognition::No };
    let counts = header.questions == 1
        && header.additional <= 64
        && header.answers <= 4096
        && header.authorities <= 1024
        && (header.response || (header.answers == 0 && header.rcode == 0) || header.opcode != 0);
    let Some(question) = RecordReader::new(bytes, HEADER).question().filter(|_| counts) else {
        return Recognition::No;
    };
    // NetBIOS has the same format, with names of 32 letters and the types NB and NBSTAT (RFC 1002).
    let label = question.name.split('.').next().unwrap_or_default();
    let is_netbios = matches!(question.kind, 32 | 33)
        && label.len() == 32
        && label.bytes().all(|byte| matches!(byte.to_ascii_uppercase(), b'A'..=b'P'));
    if !probe.well_known_port && (question.name.is_empty() || is_netbios) {
        return Recognition::No;
    }
    if header.response { Recognition::Response } else { Recognition::Request }
}

#[cfg(test)]
mod tests;
