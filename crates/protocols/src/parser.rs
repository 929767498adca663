//! The interface that each protocol implements, and the building blocks that parsers share.
//!
//! A parser receives the payloads of one flow, which may be truncated, start mid-connection, or be hostile.
//! It emits the [`Message`]s that it finds and keeps bounded state. `connection` handles detection, timeouts
//! and matching responses to requests.

pub(crate) mod framed;
pub(crate) mod operation;
pub(crate) mod parser_only;
pub(crate) mod reader;
pub(crate) mod stream;
pub(crate) mod text;
pub(crate) mod trace;
pub(crate) mod trace_headers;

use std::borrow::Cow;

use metaflow_schema::enums::{L7Protocol, ResponseStatus};

use crate::plugin::Content;
use crate::{Config, Direction, Rule, Segment, Texts, Transport};

/// An entry in the [`Registry`](crate::Registry): how to detect a protocol, parse it and match its messages.
pub(crate) struct Protocol {
    pub(crate) number: L7Protocol,
    /// Other protocols that the parser reports, such as gRPC on an HTTP/2 connection.
    pub(crate) variants: &'static [L7Protocol],
    pub(crate) transports: &'static [Transport],
    /// Well-known server ports, on which weaker evidence is enough to detect the protocol.
    pub(crate) ports: &'static [u16],
    /// Whether packets on these ports are captured in full from the start, not just once the protocol has
    /// been detected there. The packet filter has room for few ports.
    pub(crate) is_captured_in_full: bool,
    pub(crate) pairing: Pairing,
    /// Whether a connection carries concurrent requests on independent streams, so that consecutive reads or
    /// writes may belong to different requests.
    pub(crate) is_multiplexed: bool,
    /// Whether a client's consecutive writes are taken as one request, and the next request starts right
    /// after `request_length` bytes. Otherwise each write starts one or more requests.
    pub(crate) is_sequential: bool,
    /// Whether an error response may turn out to be normal, depending on the client's next request.
    pub(crate) has_provisional_errors: bool,
    /// Request timeout in microseconds. [`CONNECTION_TIMEOUT_US`] except for datagrams, where a timeout is
    /// the only sign of loss.
    pub(crate) timeout_us: u64,
    /// Whether a long transfer from the server contains the start of one response and nothing else of
    /// interest. If so, only its first bytes are copied.
    pub(crate) skips_response_bodies: bool,
    /// How the kernel can count its requests. If `None`, the kernel reports every request.
    pub(crate) counting: Option<Counting>,
    /// On ports that are not well known, `recognize` is called only if one of these matches the payload, so
    /// that further protocols cost unknown traffic almost nothing.
    pub(crate) signatures: &'static [Signature],
    pub(crate) recognize: &'static (dyn Fn(&DetectionInput<'_>) -> Recognition + Sync),
    pub(crate) parser: &'static (dyn Fn(&Context<'_>) -> Box<dyn Parser> + Sync),
}

impl Protocol {
    /// Defaults for a protocol over TCP.
    pub(crate) const TCP: Self = Self {
        number: L7Protocol::Unknown,
        variants: &[],
        transports: &[Transport::Tcp],
        ports: &[],
        is_captured_in_full: false,
        pairing: Pairing::Order,
        is_multiplexed: false,
        is_sequential: false,
        has_provisional_errors: false,
        timeout_us: CONNECTION_TIMEOUT_US,
        skips_response_bodies: false,
        counting: None,
        signatures: &[|_, _| true],
        recognize: &|_| Recognition::No,
        parser: &|_| unreachable!("a protocol that is never recognized needs no parser"),
    };
}

/// Whether a message can have this byte at this position, which is below [`SIGNATURE_BYTES`]. It is evaluated
/// once, at startup.
pub(crate) type Signature = fn(usize, u8) -> bool;
pub(crate) const SIGNATURE_BYTES: usize = 8;

/// How the kernel counts requests instead of reporting them when only a sample is wanted.
/// Only for protocols whose clients wait for a response before sending the next
/// request.
pub struct Counting {
    pub rule: Rule,
    /// Maps the first bytes of a response's outcome to its status.
    pub status: fn([u8; 8]) -> ResponseStatus,
    /// Builds the header of a request with this content length.
    pub header: fn(u32) -> Vec<u8>,
    /// Whether clients pipeline requests and then wait for all responses. The kernel counts a pipeline as one
    /// request.
    pub supports_pipelining: bool,
}

/// Request timeout on a live connection. Reporting queries and schema changes can take many minutes. A client
/// that gives up closes the connection, so this limit matters only for hosts that vanish.
pub const CONNECTION_TIMEOUT_US: u64 = 3_600_000_000;

/// Maximum number of requests that a client can send before reading the first response (pipelines, batches).
/// Requests beyond this are not matched. If the connection breaks, each of them immediately becomes a request
/// record of half a KiB.
pub(crate) const PIPELINE_MAX: usize = 65_536;
/// Capacity retained once all pipelined requests have their responses.
pub(crate) const PIPELINE_RETAINED_CAPACITY: usize = 16;

/// How responses are matched to requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pairing {
    /// In request order.
    Order,
    /// By [`Envelope::id`].
    Id,
    /// Like `Id`, but clients use an ID again as soon as its request is over. A request therefore ends an
    /// earlier one with its ID, which would otherwise get its response.
    ReusedId,
}

/// Input to protocol detection: a flow's first payload in one direction, or a later one if nothing has been
/// detected yet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DetectionInput<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) transport: Transport,
    /// Whether the server port is one of the protocol's well-known ports.
    pub(crate) well_known_port: bool,
    /// Whether no more bytes of this message are available, so the detector must decide now.
    pub(crate) last: bool,
}

/// The result of checking a payload against a protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recognition {
    No,
    /// More bytes are needed to decide.
    More,
    /// Matches this protocol and was sent by the client.
    Request,
    /// Matches this protocol and was sent by the server.
    Response,
    /// Matches this protocol, but both sides send such messages.
    Either,
}

/// The flow properties and configuration that parsers need.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) config: &'a Config,
    pub(crate) transport: Transport,
    pub(crate) server_port: u16,
}

/// How parsing continues after a segment.
#[derive(Clone, Copy)]
pub(crate) enum Progress {
    Continue,
    /// The rest of the flow cannot be parsed, for example because it is encrypted.
    Done,
    /// The parser's plugin has stopped. It did not read this segment, which goes to protocol detection.
    DetectAgain,
    /// The flow switches to another protocol, starting with the last `rest` bytes of the segment. The pending
    /// request becomes that protocol's first request.
    SwitchProtocol {
        protocol: &'static Protocol,
        rest: u64,
    },
}

/// A header field reported by a program's own library. A name or value that was too long to capture is
/// `None`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeaderField<'a> {
    pub name: Option<&'a [u8]>,
    pub value: Option<&'a [u8]>,
    /// Combined length of name and value.
    pub length: usize,
}

/// A per-flow parser: bytes in, messages out.
pub(crate) trait Parser: Send {
    fn parse(&mut self, ctx: &Context<'_>, segment: &Segment<'_>, out: &mut Vec<Message>) -> Progress;

    /// Number of upcoming bytes in a direction that the parser will skip regardless of content, so they need
    /// not be copied.
    fn skippable_bytes(&self, _direction: Direction) -> u64 {
        0
    }

    /// Whether the entire connection is compressed, not just bodies.
    fn is_compressed(&self) -> bool {
        false
    }

    /// Whether the traffic so far proves the protocol, even if no request has had a response.
    fn is_confirmed(&self) -> bool {
        false
    }

    /// Whether a request is partially received. Only implemented for protocols whose clients pipeline
    /// requests.
    fn is_mid_request(&self) -> bool {
        false
    }

    /// Whether the parser can detect the end of the current response. If so, and the connection closes first,
    /// the response was truncated.
    fn sees_end_of_response(&self) -> bool {
        false
    }

    /// After [`Message::LostMidResponse`], the response's outcome if these bytes can be its last.
    fn outcome_if_end(&self, _config: &Config, _last_bytes: &[u8]) -> Option<Outcome> {
        Some(Outcome::NORMAL)
    }

    /// Resumes after entire requests and responses were not captured. Returns true if the parser keeps state
    /// that later requests need, such as prepared statements; otherwise it is replaced by a new parser.
    fn resume_after_gap(&mut self) -> bool {
        false
    }

    /// Accepts header fields reported by the program's own library. `is_to_come` means that the bytes of
    /// these headers have not been seen yet.
    fn on_reported_headers(
        &mut self,
        _direction: Direction,
        _stream: u32,
        _fields: &[HeaderField<'_>],
        _is_to_come: bool,
    ) {
    }

    /// Flushes incomplete messages when the flow closes or is no longer parsed.
    fn finish(&mut self, ctx: &Context<'_>, out: &mut Vec<Message>);
}

/// A message emitted by a parser.
// Messages are consumed immediately, one at a time, so boxing would cost more than the padding of the small
// variants.
#[derive(Debug, PartialEq)]
pub(crate) enum Message {
    Request(Request),
    Response(Response),
    /// A continuation of a previously emitted request. `has_more` is true if still more follows.
    RequestMore {
        envelope: Envelope,
        has_more: bool,
    },
    /// A continuation of a response that was emitted as incomplete.
    ResponseMore(ResponseMore),
    /// A request will get no response, or its response will not complete. If a response has started, its code
    /// is kept, and so is its status unless this outcome has a known one.
    Failed {
        envelope: Envelope,
        outcome: Outcome,
    },
    /// The pending request turned out not to be one, so it is not reported.
    Withdrawn,
    /// Bytes were missing or invalid, so pending requests can no longer be matched reliably.
    Lost,
    /// Like `Lost`, for bytes from the server. With [`Pairing::ReusedId`], this ends the pending requests.
    LostResponses,
    /// Like `Lost`, for bytes in the middle of a response that were sent but not copied.
    LostMidResponse,
    /// Headers or body bytes for plugins.
    Content(Content),
}

/// Timing, position and size of a message or of its continuation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Envelope {
    /// ID that matches responses to requests in protocols with [`Pairing::Id`].
    pub(crate) id: u64,
    pub(crate) start_time: u64,
    pub(crate) end_time: u64,
    pub(crate) tcp_seq: u32,
    /// The length declared by the protocol, or else the observed length.
    pub(crate) length: u64,
    pub(crate) captured: u64,
}

/// A parsed request.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Request {
    pub(crate) envelope: Envelope,
    /// The protocol, if it differs from the connection's.
    pub(crate) protocol: Option<L7Protocol>,
    pub(crate) version: &'static str,
    pub(crate) texts: Texts,
    /// The row's `request_id`.
    pub(crate) number: u64,
    /// Whether no response is expected.
    pub(crate) one_way: bool,
    /// Whether this is a long poll: the server should respond only when an event occurs or a timeout expires.
    pub(crate) long_poll: bool,
    /// Whether more of the request follows, so that it is not yet awaiting its response.
    pub(crate) has_more: bool,
    /// How many seconds the request allows the server to take, or [`NO_TIME_LIMIT`] for no limit. Taking
    /// longer is the server's fault.
    pub(crate) time_limit_s: u32,
}

/// See [`Request::time_limit_s`].
pub(crate) const NO_TIME_LIMIT: u32 = u32::MAX;

/// How a request ended.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Outcome {
    pub(crate) status: ResponseStatus,
    pub(crate) code: i32,
    pub(crate) exception: String,
}

/// A parsed response.
#[derive(Debug, PartialEq)]
pub(crate) struct Response {
    pub(crate) envelope: Envelope,
    /// The protocol, if it differs from the connection's.
    pub(crate) protocol: Option<L7Protocol>,
    pub(crate) version: &'static str,
    pub(crate) outcome: Outcome,
    pub(crate) result: Cow<'static, str>,
    /// The response's request ID and trace context. May also include strings that describe its request, which
    /// are used if the request lacks them.
    pub(crate) texts: Texts,
    /// Statement ID or similar; 0 keeps the request's number.
    pub(crate) number: u64,
    /// Whether the entire response was seen. If not, a [`Message::ResponseMore`] follows.
    pub(crate) complete: bool,
    /// Whether only the headers have arrived and none of the requested content. The client is considered
    /// waiting until [`ResponseMore::arrived`] is set.
    pub(crate) is_headers_only: bool,
    /// Whether the body is a stream of events, whose first may arrive at any time.
    pub(crate) is_stream: bool,
    /// Whether this is a subsequent message of a stream rather than a response to a request.
    pub(crate) one_way: bool,
    /// Whether it responds to a request that was not captured but must be counted.
    pub(crate) implies_request: bool,
}

/// A continuation of a response that was emitted as incomplete.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct ResponseMore {
    pub(crate) envelope: Envelope,
    pub(crate) complete: bool,
    pub(crate) failure: Option<Outcome>,
    /// Replaces the response's result if not empty.
    pub(crate) result: String,
    /// Additional attributes of the response; see [`Text::Attributes`](crate::Text::Attributes).
    pub(crate) attributes: String,
    /// The response's arrival time, if not that of its first byte: the first content after the headers, or
    /// the end of a stream.
    pub(crate) arrived: Option<u64>,
}

impl ResponseMore {
    /// Marks the end of a response, with no further details.
    pub(crate) fn end(envelope: Envelope) -> Message {
        Message::ResponseMore(ResponseMore { envelope, complete: true, ..ResponseMore::default() })
    }
}

impl Response {
    /// A complete, successful response with no further details.
    pub(crate) fn new(envelope: Envelope) -> Self {
        Response {
            envelope,
            protocol: None,
            version: "",
            outcome: Outcome { status: ResponseStatus::Normal, code: 0, exception: String::new() },
            result: Cow::Borrowed(""),
            texts: Texts::default(),
            number: 0,
            complete: true,
            is_headers_only: false,
            is_stream: false,
            one_way: false,
            implies_request: false,
        }
    }
}
