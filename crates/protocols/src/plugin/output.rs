//! Decodes, validates and redacts what a guest returns.
//!
//! Only a malformed structure is garbage. Strings may come from hostile traffic, so no string is.

use metaflow_agent_config::is_credential_name;
use metaflow_plugin_sdk::Reader;
use metaflow_plugin_sdk::abi::{MESSAGES_MAX, Record, read_record, tag};
use metaflow_schema::attributes::VALUE_BYTES_MAX;
use metaflow_schema::enums::ResponseStatus;

use super::Garbage;
use crate::parser::framed::Frame;
use crate::parser::operation::Operation;
use crate::parser::stream::Step;
use crate::parser::text::{NAME_MAX, normalized_parts, text};
use crate::parser::{Envelope, Message, Outcome, Request};
use crate::redact::{self, Ids, REDACTED};
use crate::{Config, Text, Texts};

const KEY_BYTES_MAX: usize = 64;
const TRACE_ID_BYTES_MAX: usize = 64;

/// The result of [`Codec::measure`](crate::parser::framed::Codec::measure).
pub(super) fn size(output: &[u8]) -> Result<Option<Step>, Garbage> {
    match next(&mut Reader::new(output))? {
        None => Ok(None),
        Some((tag::SIZE, size, _)) => Ok(Some(match u32::from_le_bytes(number(size)?) {
            0 => Step::Lost,
            size => Step::Take(size.into()),
        })),
        Some(_) => Err("something other than a frame size"),
    }
}

/// The messages in a frame, and the connection's new state.
type Parsed = (Vec<Message>, Option<Box<[u8]>>);

pub(super) fn messages(
    config: &Config,
    frame: &Frame<'_>,
    state_bytes: usize,
    output: &[u8],
) -> Result<Parsed, Garbage> {
    let (mut reader, mut messages, mut state, mut count) = (Reader::new(output), Vec::new(), None, 0);
    while let Some((tag, a, _)) = next(&mut reader)? {
        let id = match tag {
            tag::STATE if a.len() == state_bytes => {
                state = Some(a.into());
                continue;
            }
            tag::STATE => return Err("a state of the wrong size"),
            tag::REQUEST | tag::RESPONSE => u64::from_le_bytes(number(a)?),
            tag::ONE_WAY => 0,
            _ => return Err("a record that is not a message"),
        };
        count += 1;
        if count > MESSAGES_MAX {
            return Err("too many messages for one frame");
        }
        let Fields { operation, outcome, long_poll, earlier_bytes } = Fields::read(config, &mut reader)?;
        let length = frame.envelope.length + u64::from(earlier_bytes);
        let (envelope, outcome) =
            (Envelope { id, length, ..frame.envelope }, outcome.unwrap_or(Outcome::NORMAL));
        messages.push(match (tag, frame.from_client) {
            (tag::REQUEST | tag::ONE_WAY, true) => {
                let one_way = tag == tag::ONE_WAY;
                Message::Request(Request { number: id, one_way, long_poll, ..operation.request(envelope) })
            }
            (tag::RESPONSE, false) => operation.response(envelope, outcome),
            (tag::ONE_WAY, false) => operation.push(envelope, outcome),
            // Callbacks from the server have IDs of their own.
            _ => continue,
        });
    }
    Ok((messages, state))
}

/// What an enricher reports about a request.
pub(super) fn enrichment(config: &Config, output: &[u8]) -> Result<(Texts, Option<Outcome>), Garbage> {
    let mut reader = Reader::new(output);
    let Fields { operation, outcome, .. } = Fields::read(config, &mut reader)?;
    if !reader.rest().is_empty() {
        return Err("a record that is not a field");
    }
    Ok((operation.request(Envelope::default()).texts, outcome))
}

struct Fields<'a> {
    operation: Operation<'a>,
    outcome: Option<Outcome>,
    long_poll: bool,
    earlier_bytes: u32,
}

impl<'a> Fields<'a> {
    /// Reads up to the first record that is not a field.
    fn read(config: &'a Config, reader: &mut Reader<'_>) -> Result<Self, Garbage> {
        let operation = Operation::new(config, "");
        let mut fields = Self { operation, outcome: None, long_poll: false, earlier_bytes: 0 };
        let mut ahead = *reader;
        while let Some(record) = next(&mut ahead)?.filter(|(tag, ..)| *tag >= tag::OPERATION) {
            fields.add(config, record)?;
            *reader = ahead;
        }
        Ok(fields)
    }

    fn add(&mut self, config: &Config, (tag, a, b): Record<'_>) -> Result<(), Garbage> {
        let operation = &mut self.operation;
        match tag {
            tag::OPERATION => {
                let name = normalized_parts(&name(config, a));
                operation.set(Text::RequestType, name.as_bytes());
                operation.set(Text::Endpoint, name.as_bytes());
            }
            tag::CALL => operation.call(name(config, a).as_bytes(), name(config, b).as_bytes()),
            tag::TARGET => operation.target(key(a), name(config, b).as_bytes()),
            tag::ENDPOINT => operation.set(Text::Endpoint, normalized_parts(&name(config, a)).as_bytes()),
            tag::ATTRIBUTE => attribute(operation, a, b),
            tag::NUMBER => attribute(operation, a, i64::from_le_bytes(number(b)?).to_string().as_bytes()),
            tag::HEADER => operation.header(a, b),
            tag::TRACE_ID if a.len() <= TRACE_ID_BYTES_MAX && a.iter().all(u8::is_ascii_hexdigit) => {
                operation.set(Text::TraceId, a);
            }
            tag::TRACE_ID => {}
            tag::STATUS => {
                let status = match a {
                    [0] => ResponseStatus::Normal,
                    [1] => ResponseStatus::ClientError,
                    [2] => ResponseStatus::ServerError,
                    _ => return Err("an unknown status"),
                };
                self.outcome = Some(Outcome::of(status, i32::from_le_bytes(number(b)?)));
            }
            tag::EXCEPTION => {
                let describe =
                    |outcome| Outcome { exception: name(config, a), ..outcome }.with_message(config, b);
                self.outcome = self.outcome.take().map(describe);
            }
            tag::LONG_POLL => self.long_poll = true,
            tag::EARLIER_BYTES => self.earlier_bytes = u32::from_le_bytes(number(a)?),
            _ => return Err("an unknown field"),
        }
        Ok(())
    }
}

fn next<'a>(reader: &mut Reader<'a>) -> Result<Option<Record<'a>>, Garbage> {
    if reader.rest().is_empty() {
        Ok(None)
    } else {
        read_record(reader).map(Some).ok_or("a truncated record")
    }
}

fn number<const N: usize>(bytes: &[u8]) -> Result<[u8; N], Garbage> {
    bytes.try_into().map_err(|_| "a number of the wrong size")
}

/// An attribute's key, or the empty string, with which it is dropped.
fn key(bytes: &[u8]) -> &str {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"._-".contains(byte);
    let is_key = bytes.len() <= KEY_BYTES_MAX && bytes.iter().all(is_allowed);
    std::str::from_utf8(bytes).ok().filter(|_| is_key).unwrap_or_default()
}

fn name(config: &Config, bytes: &[u8]) -> String {
    let masked = redact::patterns(config, bytes);
    text(redact::name(config, masked.as_deref().unwrap_or(bytes)).as_bytes(), NAME_MAX)
}

fn attribute(operation: &mut Operation<'_>, name: &[u8], value: &[u8]) {
    let config = operation.config;
    if config.redact && is_credential_name(name) {
        return operation.attribute(key(name), REDACTED.as_bytes());
    }
    operation.attribute(key(name), redact::free_text(config, value, Ids::Keep, VALUE_BYTES_MAX).as_bytes());
}
