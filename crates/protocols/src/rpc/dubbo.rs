//! The Dubbo protocol over TCP. Names, attachments and errors are read from Hessian 2; calls with other
//! serializations are only counted and timed. Triple is part of `http2`.

mod hessian;

use metaflow_schema::enums::L7Protocol;

use self::hessian::{Token, Tokens};
use crate::Config;
use crate::parser::framed::{Codec, Frame, Probe, Scrutiny, frame_if};
use crate::parser::operation::Operation;
use crate::parser::reader::Reader;
use crate::parser::stream::Step;
use crate::parser::text::{NAME_MAX, text};
use crate::parser::{Message, Outcome, Protocol, Request};

pub(crate) static PROTOCOL: Protocol = Protocol {
    signatures: &[|at, byte| MAGIC.get(at).is_none_or(|magic| *magic == byte)],
    ..Protocol::framed::<Dubbo>(L7Protocol::Dubbo, &[20880])
};

const MAGIC: [u8; 2] = [0xda, 0xbb];
const HEADER: u32 = 16;
/// The default limit is 8 MiB, but it is often raised.
const BODY_MAX: u32 = 256 << 20;

const REQUEST: u8 = 0x80;
const TWO_WAY: u8 = 0x40;
/// Heartbeats, which both sides send.
const EVENT: u8 = 0x20;
const SERIALIZATION: u8 = 0x1f;
const HESSIAN2: u8 = 2;
const OK: u8 = 20;

#[derive(Default)]
struct Dubbo;

impl Codec for Dubbo {
    /// Attachments follow the arguments.
    const HEAD_MAX: usize = 16 * 1024;

    fn measure(&self, Probe { bytes, from_client, scrutiny }: Probe<'_>) -> Option<Step> {
        let mut reader = Reader::new(bytes);
        if reader.array()? != MAGIC {
            return Some(Step::Lost);
        }
        let ([flags, status], _id, length) = (reader.array()?, reader.u64_be()?, reader.u32_be()?);
        let is_request = flags & REQUEST != 0;
        let is_sender = scrutiny <= Scrutiny::Resync || flags & EVENT != 0 || is_request == from_client;
        let has_status = if is_request { status == 0 } else { (OK..=120).contains(&status) };
        let is_valid = is_sender && length <= BODY_MAX && (has_status || scrutiny == Scrutiny::InSync);
        frame_if(is_valid, length.saturating_add(HEADER))
    }

    fn frame(&mut self, config: &Config, frame: &Frame<'_>, out: &mut Vec<Message>) -> Option<()> {
        let mut reader = Reader::at(frame.bytes, MAGIC.len());
        let ([flags, status], id, _length) = (reader.array()?, reader.u64_be()?, reader.u32_be()?);
        // Callbacks from the provider have IDs of their own and are left out.
        if flags & EVENT != 0 || (flags & REQUEST != 0) != frame.from_client {
            return None;
        }
        let body = (flags & SERIALIZATION == HESSIAN2).then_some(Tokens(reader));
        if !frame.from_client {
            out.push(Operation::new(config, "").response(frame.with_id(id), outcome(config, status, body)));
            return Some(());
        }
        let mut operation = Operation::new(config, "invoke");
        if let Some(body) = body {
            describe(body, frame.is_whole(), &mut operation);
        }
        let request = operation.request(frame.with_id(id));
        out.push(Message::Request(Request { number: id, one_way: flags & TWO_WAY == 0, ..request }));
        Some(())
    }
}

fn describe(mut body: Tokens<'_>, is_whole: bool, operation: &mut Operation<'_>) -> Option<()> {
    let (_dubbo_version, service, _version) = (body.string()?, body.string()?, body.next()?);
    let (mut method, _parameter_types) = (body.string()?, body.next());
    // The first argument of a generic call is the real method.
    if matches!(method, b"$invoke" | b"$invokeAsync") {
        method = body.string().unwrap_or(method);
    }
    operation.call(service, method);
    // The last map of a truncated body may be an argument.
    let mut attachments = body.last_map().filter(|_| is_whole)?;
    let mut name = None;
    for token in &mut attachments {
        name = match (name, token) {
            (None, Token::String(name)) => Some(name),
            (Some(name), Token::String(value)) => {
                operation.header(name, value);
                None
            }
            _ => None,
        };
    }
    Some(())
}

fn outcome(config: &Config, status: u8, body: Option<Tokens<'_>>) -> Outcome {
    let (is_client_error, name) = match (status, body.clone()) {
        // The body starts with its kind: an exception, a value or null, each with or without attachments.
        (OK, Some(mut body)) => match body.next() {
            Some(Token::Other(0x90 | 0x93)) => {
                let class =
                    body.next().filter(|token| *token == Token::Other(b'C')).and_then(|_| body.string());
                return Outcome::error(false, status.into(), &text(class.unwrap_or(b"exception"), NAME_MAX));
            }
            _ => return Outcome { code: status.into(), ..Outcome::NORMAL },
        },
        (OK, None) => return Outcome { code: status.into(), ..Outcome::UNKNOWN },
        (30, _) => (true, "CLIENT_TIMEOUT"),
        (31, _) => (false, "SERVER_TIMEOUT"),
        (40, _) => (true, "BAD_REQUEST"),
        (50, _) => (false, "BAD_RESPONSE"),
        (60, _) => (true, "SERVICE_NOT_FOUND"),
        (70, _) => (false, "SERVICE_ERROR"),
        (80, _) => (false, "SERVER_ERROR"),
        (90, _) => (true, "CLIENT_ERROR"),
        (100, _) => (false, "SERVER_THREADPOOL_EXHAUSTED_ERROR"),
        _ => (false, ""),
    };
    let message = body.and_then(|mut body| body.string()).unwrap_or_default();
    Outcome::error(is_client_error, status.into(), name).with_message(config, message)
}
