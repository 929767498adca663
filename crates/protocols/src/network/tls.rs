//! Parses the unencrypted part of TLS to report handshakes that fail or hang.
//!
//! A client that does not trust a certificate sends no request, so no other protocol would reveal the
//! failure. A successful handshake is not a request and is not reported.
//!
//! Two cases are not detected: clients that reject the certificate only after completing the handshake, and
//! servers that reject a client certificate in TLS 1.3.

use std::borrow::Cow;

use metaflow_schema::enums::{L7Protocol, ResponseStatus};

use crate::parser::reader::Reader;
use crate::parser::stream::{Step, Stream, View};
use crate::parser::text::{NAME_MAX, text};
use crate::parser::{
    Context, DetectionInput, Envelope, Message, Outcome, Pairing, Parser, Progress, Protocol, Recognition,
    Request, Response,
};
use crate::{Direction, Segment, Text};

pub(crate) static PROTOCOL: Protocol = Protocol {
    number: L7Protocol::Tls,
    pairing: Pairing::Order,
    signatures: &[|at, byte| at > 0 || byte == HANDSHAKE],
    recognize: &recognize,
    parser: &|_| Box::new(Tls::default()),
    ..Protocol::TCP
};

/// Maximum number of bytes examined at once: a ClientHello, which exceeds one packet if it has post-quantum
/// keys.
const VIEW_MAX: usize = 4 * 1024;
/// Length of a record header: type, version and length.
const HEAD: usize = 5;

const CHANGE_CIPHER_SPEC: u8 = 20;
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
/// In TLS 1.3, this also carries the encrypted part of the handshake.
const DATA: u8 = 23;

/// In TLS 1.3, the client's last handshake record has at least 53 bytes. Shorter ones before it are an alert
/// or an empty client certificate.
const FINISHED_MIN: usize = 53;
const INTERNAL_ERROR: u8 = 80;

#[derive(Default)]
struct Tls {
    streams: [Stream; 2],
    state: Handshake,
}

#[derive(Default)]
struct Handshake {
    hello: Option<ClientHello>,
    phase: HandshakePhase,
    /// Whether the client and the server have sent ChangeCipherSpec, after which their records are encrypted.
    has_keys: [bool; 2],
    /// Time of the last record.
    time: u64,
    is_over: bool,
}

#[derive(Default, PartialEq)]
enum HandshakePhase {
    /// The server has not responded to the ClientHello.
    #[default]
    AwaitingServer,
    ServerResponded,
    /// The server has sent its entire TLS 1.3 handshake and is waiting for the client.
    AwaitingClient,
}

struct ClientHello {
    envelope: Envelope,
    /// The server name (SNI), if the client sent one.
    name: String,
}

/// Whether the payload starts with a ClientHello.
pub(crate) fn is_hello(payload: &[u8]) -> bool {
    matches!(payload, [HANDSHAKE, 3, 0..=4, _, _, 1, 0, ..])
}

fn recognize(probe: &DetectionInput<'_>) -> Recognition {
    if is_hello(probe.bytes) { Recognition::Request } else { Recognition::No }
}

impl Parser for Tls {
    fn parse(&mut self, _ctx: &Context<'_>, segment: &Segment<'_>, out: &mut Vec<Message>) -> Progress {
        let Self { streams, state } = self;
        if state.hello.is_none() && segment.direction == Direction::ToClient {
            // This belongs to the protocol that preceded TLS.
            return Progress::Continue;
        }
        let stream = &mut streams[segment.direction as usize];
        let is_lost = stream.gap(segment)
            || stream.feed(segment, VIEW_MAX, |view| state.record(segment.direction, view, out));
        if is_lost && !state.is_over {
            state.succeed(out);
        }
        if state.is_over { Progress::Done } else { Progress::Continue }
    }

    /// Reports a client that disconnected without completing the handshake.
    fn finish(&mut self, _ctx: &Context<'_>, out: &mut Vec<Message>) {
        if self.state.phase == HandshakePhase::AwaitingClient && !self.state.is_over {
            let time = self.state.time;
            let envelope = Envelope { start_time: time, end_time: time, ..Envelope::default() };
            self.state.fail(Direction::ToServer, None, envelope, out);
        }
    }
}

impl Handshake {
    fn record(&mut self, direction: Direction, view: View<'_>, out: &mut Vec<Message>) -> Step {
        if self.is_over {
            return Step::Take(u64::MAX >> 1);
        }
        let from_client = direction == Direction::ToServer;
        let [kind @ CHANGE_CIPHER_SPEC..=DATA, 3, _, high, low, rest @ ..] = view.bytes else {
            if view.bytes.len() < HEAD {
                return if view.last { Step::Lost } else { Step::More };
            }
            if !from_client && self.phase == HandshakePhase::AwaitingServer {
                let outcome = (ResponseStatus::ServerError, 0, "the server does not speak TLS".to_owned());
                self.end(outcome, view.envelope(0, 0), out);
            }
            return Step::Lost;
        };
        let length = usize::from(u16::from_be_bytes([*high, *low]));
        self.time = view.now;
        let is_first = from_client && self.hello.is_none();
        if (is_first || *kind == ALERT) && rest.len() < length && !view.last {
            return Step::More;
        }
        let envelope = view.envelope((HEAD + length) as u64, view.bytes.len().min(HEAD + length) as u64);
        match *kind {
            HANDSHAKE if is_first => {
                self.hello = Some(ClientHello { envelope, name: server_name(rest).unwrap_or_default() });
                out.extend(self.request());
            }
            ALERT if length == 2 => {
                // Warnings do not end a handshake.
                if let [2, reason, ..] = rest {
                    self.fail(direction, Some(*reason), envelope, out);
                }
            }
            // An encrypted alert proves that the sender has the keys.
            ALERT => self.succeed(out),
            CHANGE_CIPHER_SPEC => {
                self.has_keys[direction as usize] = true;
                if self.has_keys == [true; 2] && self.phase != HandshakePhase::AwaitingClient {
                    self.succeed(out);
                }
            }
            DATA if !from_client => {
                self.on_server_response(out);
                self.phase = HandshakePhase::AwaitingClient;
            }
            // If this is an alert, nothing will follow it.
            DATA if self.phase == HandshakePhase::AwaitingClient && length < FINISHED_MIN => {}
            DATA => self.succeed(out),
            _ if !from_client => self.on_server_response(out),
            _ => {}
        }
        Step::Take((HEAD + length) as u64)
    }

    fn request(&self) -> Option<Message> {
        let ClientHello { envelope, name } = self.hello.as_ref()?;
        let mut request = Request { envelope: *envelope, ..Request::default() };
        request.texts.set(Text::RequestType, "HANDSHAKE");
        request.texts.set(Text::RequestDomain, name);
        request.texts.set(Text::RequestResource, name);
        request.texts.set(Text::Endpoint, "TLS handshake");
        Some(Message::Request(request))
    }

    /// Records that the server has responded. The client may still reject the handshake.
    fn on_server_response(&mut self, out: &mut Vec<Message>) {
        if self.phase == HandshakePhase::AwaitingServer {
            self.phase = HandshakePhase::ServerResponded;
            out.push(Message::Withdrawn);
        }
    }

    fn succeed(&mut self, out: &mut Vec<Message>) {
        self.on_server_response(out);
        self.is_over = true;
    }

    /// Handles one side aborting the handshake. Usually the other side is at fault, for example with an
    /// expired certificate.
    fn fail(&mut self, by: Direction, reason: Option<u8>, at: Envelope, out: &mut Vec<Message>) {
        let from_client = by == Direction::ToServer;
        let status = match from_client == (reason != Some(INTERNAL_ERROR)) {
            true => ResponseStatus::ServerError,
            false => ResponseStatus::ClientError,
        };
        let who = if from_client { "client" } else { "server" };
        let why = reason.map_or_else(String::new, |reason| format!(": {}", alert_name(reason)));
        let outcome = (status, reason.unwrap_or_default(), format!("the {who} aborted the handshake{why}"));
        self.end(outcome, at, out);
    }

    fn end(
        &mut self,
        (status, code, exception): (ResponseStatus, u8, String),
        at: Envelope,
        out: &mut Vec<Message>,
    ) {
        if self.phase != HandshakePhase::AwaitingServer {
            out.extend(self.request());
        }
        let mut response = Response::new(at);
        response.outcome = Outcome { status, code: code.into(), exception };
        out.push(Message::Response(response));
        self.is_over = true;
    }
}

/// Extracts the server name (SNI) from a ClientHello, if present.
fn server_name(hello: &[u8]) -> Option<String> {
    // Skip the type, length, version and random bytes.
    let mut hello = Reader::at(hello, 38);
    let (_record, _ciphers, _compressions) =
        (hello.prefixed_u8()?, hello.prefixed_u16_be()?, hello.prefixed_u8()?);
    let mut extensions = Reader::new(hello.prefixed_u16_be()?);
    loop {
        if let (0, extension) = (extensions.u16_be()?, extensions.prefixed_u16_be()?) {
            let names = Reader::new(extension).prefixed_u16_be()?;
            return Some(text(Reader::new(names.strip_prefix(&[0])?).prefixed_u16_be()?, NAME_MAX));
        }
    }
}

fn alert_name(reason: u8) -> Cow<'static, str> {
    let name = match reason {
        40 => "no common parameters",
        42 => "bad certificate",
        43 => "unsupported certificate",
        44 => "revoked certificate",
        45 => "expired certificate",
        46 => "certificate not accepted",
        48 => "unknown CA",
        49 => "access denied",
        70 => "unsupported version of TLS",
        71 => "ciphers too weak",
        INTERNAL_ERROR => "internal error",
        112 => "unknown server name",
        116 => "certificate required",
        120 => "no common application protocol",
        _ => return format!("alert {reason}").into(),
    };
    name.into()
}

#[cfg(test)]
mod tests;
