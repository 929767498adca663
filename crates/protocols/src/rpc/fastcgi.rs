//! FastCGI, as between a web server and PHP-FPM. Requests are described like the HTTP requests that they
//! carry. Bodies and the error stream are skipped.

use metaflow_schema::enums::L7Protocol;

use crate::parser::framed::{Codec, Frame, Probe, Scrutiny, frame_if};
use crate::parser::operation::Operation;
use crate::parser::reader::Reader;
use crate::parser::stream::Step;
use crate::parser::text::{TEXT_MAX, decimal, endpoint, words};
use crate::parser::{Envelope, Message, Outcome, Pairing, Protocol, Request, Response, ResponseMore};
use crate::{Config, Text, redact};

pub(crate) static PROTOCOL: Protocol = Protocol {
    signatures: &[|at, byte| {
        matches!((at, byte), (0, VERSION) | (1, BEGIN_REQUEST) | (2 | 3 | 6, _) | (4 | 7, 0) | (5, 8))
    }],
    ..Protocol::framed::<FastCgi>(L7Protocol::FastCgi, &[9000])
};

const VERSION: u8 = 1;
const HEADER: usize = 8;
const BEGIN_REQUEST: u8 = 1;
const ABORT_REQUEST: u8 = 2;
const END_REQUEST: u8 = 3;
const PARAMS: u8 = 4;
const STDIN: u8 = 5;
const STDOUT: u8 = 6;
const STDERR: u8 = 7;
/// Parameters beyond this length are not read. Web servers limit headers to about as much.
const PARAMS_MAX: usize = 16 * 1024;

/// No common server multiplexes requests, so only one per connection is assembled at a time.
#[derive(Default)]
struct FastCgi {
    /// The request whose parameters are being received, and whether none of them are missing so far.
    head: Option<(Envelope, Vec<u8>, bool)>,
    /// The request whose response has started.
    responding: Option<u16>,
}

impl Codec for FastCgi {
    const HEAD_MAX: usize = PARAMS_MAX;
    const PAIRING: Pairing = Pairing::ReusedId;

    fn measure(&self, Probe { bytes, from_client, scrutiny }: Probe<'_>) -> Option<Step> {
        let mut reader = Reader::new(bytes);
        if reader.u8()? != VERSION {
            return Some(Step::Lost);
        }
        let (kind, id, length, [padding, reserved]) =
            (reader.u8()?, reader.u16_be()?, reader.u16_be()?, reader.array()?);
        // Types 8 to 11 are filter data and management records.
        let is_sender = matches!(
            (from_client, kind),
            (true, BEGIN_REQUEST | ABORT_REQUEST | PARAMS | STDIN | 8 | 9)
                | (false, END_REQUEST | STDOUT | STDERR | 10 | 11)
        );
        let is_valid = match scrutiny {
            Scrutiny::InSync => true,
            Scrutiny::Resync => reserved == 0,
            // The role and the flag that keeps the connection open.
            _ => {
                (kind, length) == (BEGIN_REQUEST, 8)
                    && id != 0
                    && matches!(reader.array()?, [0, 1..=3, 0 | 1])
            }
        };
        frame_if(is_sender && is_valid, HEADER as u64 + u64::from(length) + u64::from(padding))
    }

    fn frame(&mut self, config: &Config, frame: &Frame<'_>, out: &mut Vec<Message>) -> Option<()> {
        let mut reader = Reader::at(frame.bytes, 1);
        let (kind, id, length, _padding) =
            (reader.u8()?, reader.u16_be()?, reader.u16_be()?, reader.skip(2)?);
        let (content, envelope) = (reader.up_to(length.into()), frame.with_id(id));
        if kind == PARAMS {
            let (head, parameters, is_whole) =
                self.head.as_mut().filter(|(head, ..)| head.id == envelope.id)?;
            head.end_time = envelope.end_time;
            (head.length, head.captured) = (head.length + envelope.length, head.captured + envelope.captured);
            if *is_whole {
                parameters.extend_from_slice(&content[..content.len().min(PARAMS_MAX - parameters.len())]);
            }
            *is_whole &= content.len() == usize::from(length);
            return Some(());
        }
        if let Some((head, parameters, _)) = self.head.take() {
            out.push(Message::Request(request(config, &parameters, head)));
        }
        match kind {
            BEGIN_REQUEST => (self.head, self.responding) = (Some((envelope, Vec::new(), true)), None),
            STDIN => out.push(Message::RequestMore { envelope, has_more: length > 0 }),
            STDOUT | END_REQUEST => {
                let complete = kind == END_REQUEST;
                let failure = content.get(4).filter(|_| complete).and_then(|status| rejection(*status));
                let previous = std::mem::replace(&mut self.responding, (!complete).then_some(id));
                out.push(if previous == Some(id) {
                    Message::ResponseMore(ResponseMore { envelope, complete, failure, ..Default::default() })
                } else {
                    let outcome =
                        if complete { failure.unwrap_or(Outcome::UNKNOWN) } else { status(content) };
                    Message::Response(Response { outcome, complete, ..Response::new(envelope) })
                });
            }
            _ => {}
        }
        Some(())
    }

    fn lose_sync(&mut self, from_client: bool, _out: &mut Vec<Message>) {
        match &mut self.head {
            Some((.., is_whole)) if from_client => *is_whole = false,
            // Its response may be among the lost bytes, and it must not get the next one.
            _ => self.head = None,
        }
    }

    fn finish(&mut self, config: &Config, out: &mut Vec<Message>) {
        out.extend(
            self.head
                .take()
                .map(|(head, parameters, _)| Message::Request(request(config, &parameters, head))),
        );
    }
}

fn request(config: &Config, parameters: &[u8], envelope: Envelope) -> Request {
    let mut operation = Operation::new(config, "");
    let mut reader = Reader::new(parameters);
    let mut target = &[][..];
    while let Some((name, value)) = parameter(&mut reader) {
        match name {
            b"REQUEST_METHOD" => operation.set(Text::RequestType, value),
            b"REQUEST_URI" => target = value,
            b"SCRIPT_NAME" if target.is_empty() => target = value,
            b"HTTP_HOST" => operation.set(Text::RequestDomain, value),
            b"HTTP_USER_AGENT" => operation.set(Text::UserAgent, value),
            [b'H', b'T', b'T', b'P', b'_', header @ ..] => {
                let header: Vec<u8> =
                    header.iter().map(|byte| if *byte == b'_' { b'-' } else { *byte }).collect();
                operation.header(&header, value);
            }
            _ => {}
        }
    }
    let resource = redact::url(config, target, TEXT_MAX);
    operation.texts.set_bytes(Text::RequestResource, &resource, TEXT_MAX);
    operation.texts.set_bytes(Text::Endpoint, &endpoint(&resource), TEXT_MAX);
    operation.request(envelope)
}

fn parameter<'a>(reader: &mut Reader<'a>) -> Option<(&'a [u8], &'a [u8])> {
    let mut length = || match reader.rest().first()? {
        ..0x80 => reader.u8().map(usize::from),
        _ => reader.u32_be().map(|length| (length & 0x7fff_ffff) as usize),
    };
    let (name, value) = (length()?, length()?);
    Some((reader.bytes(name)?, reader.bytes(value)?))
}

/// Reads the status from the headers at the start of the output. Without one, it is 200.
fn status(output: &[u8]) -> Outcome {
    let mut headers = output.split(|byte| *byte == b'\n').take_while(|line| !line.trim_ascii().is_empty());
    if !headers.clone().next().is_some_and(|line| line.contains(&b':')) {
        return Outcome::UNKNOWN;
    }
    let status = headers.find_map(|line| {
        let (_, value) =
            line.split_at_checked(7).filter(|(name, _)| name.eq_ignore_ascii_case(b"status:"))?;
        decimal(words(value).next()?).filter(|code| *code < 600)
    });
    match status.unwrap_or(200) as i32 {
        code @ 400.. => Outcome::error(code < 500, code, ""),
        code => Outcome { code, ..Outcome::NORMAL },
    }
}

fn rejection(protocol_status: u8) -> Option<Outcome> {
    let name =
        ["CANT_MPX_CONN", "OVERLOADED", "UNKNOWN_ROLE"].get(usize::from(protocol_status).checked_sub(1)?)?;
    Some(Outcome::error(false, 0, name))
}
