//! Application protocols: the list of them, and what each parser must provide.
//!
//! To add a protocol, write one file here, add one line to [`PROTOCOLS`], and give it a number in
//! `L7Protocol` (`crates/schema/src/enums.rs`). A parser gets the payloads of one flow, which may be
//! truncated, begin in the middle of a connection, or be hostile. It returns the [`Message`]s that it finds
//! and keeps a bounded state. Parsers are pure code; flows, time-outs and the pairing of requests with
//! responses are handled in `session`.

mod asked_headers;
mod long_poll;
pub mod parser_only;
pub(crate) mod sql;
mod statements;
pub(crate) mod stream;
pub(crate) mod text;
pub(crate) mod trace;
pub(crate) mod trace_headers;

mod dns;
mod http1;
mod http2;
mod mysql;
mod postgresql;
mod redis;
mod tls;

use std::borrow::Cow;

use metaflow_schema::enums::{L7Protocol, ResponseStatus};

use crate::events::{HeaderField, Rule};
use crate::session::{Config, Direction, Segment, Texts, Transport};
use crate::watchdog::catch_panic;

/// All protocols. Those whose recognition is cheapest and most certain come first.
pub(crate) static PROTOCOLS: &[&Protocol] = &[
    &http1::PROTOCOL,
    &http2::PROTOCOL,
    &redis::PROTOCOL,
    &mysql::PROTOCOL,
    &postgresql::PROTOCOL,
    &dns::PROTOCOL,
    &tls::PROTOCOL,
];

/// What `session` must know about a protocol.
pub(crate) struct Protocol {
    pub(crate) number: L7Protocol,
    pub(crate) transports: &'static [Transport],
    /// Usual server ports. On these, weaker evidence suffices to recognise the protocol.
    pub(crate) ports: &'static [u16],
    pub(crate) pairing: Pairing,
    /// Time in microseconds after which a request counts as unanswered: [`CONNECTION_TIMEOUT_US`], except for
    /// datagrams, whose loss nothing else tells.
    pub(crate) timeout_us: u64,
    /// Whether a long transfer of the server holds the beginning of one answer and nothing else that is
    /// needed of it. Then only its first bytes are copied.
    pub(crate) has_brief_answers: bool,
    /// How the kernel can count its requests; none: it tells all of them.
    pub(crate) counting: Option<Counting>,
    pub(crate) recognise: fn(&Probe<'_>) -> Recognition,
    pub(crate) parser: fn(&Context<'_>) -> Box<dyn Parser>,
}

/// How the kernel counts requests in place of telling them, where only a sample is wanted
/// (`sockets/sampling.rs`). Only for protocols whose clients wait for the answer before they ask again.
pub(crate) struct Counting {
    pub(crate) rule: Rule,
    /// What a response says whose outcome begins with these bytes.
    pub(crate) status: fn([u8; 8]) -> ResponseStatus,
    /// The header of a request whose content has this length.
    pub(crate) header: fn(u32) -> Vec<u8>,
    /// Clients send many requests together and wait for all answers. The kernel counts them as one.
    pub(crate) has_pipelines: bool,
}

/// See [`Protocol::counting`].
pub(crate) fn counting(protocol: L7Protocol) -> Option<&'static Counting> {
    PROTOCOLS.iter().find(|known| known.number == protocol)?.counting.as_ref()
}

/// The rules of all protocols that have one.
pub(crate) fn rules() -> impl Iterator<Item = (L7Protocol, Rule)> {
    PROTOCOLS.iter().filter_map(|known| Some((known.number, known.counting.as_ref()?.rule)))
}

/// How long a request may wait for its response while its connection lives. Reports and changes of tables
/// take many minutes. A client that gives up closes the connection, so this limit is only for hosts that
/// vanished.
pub(crate) const CONNECTION_TIMEOUT_US: u64 = 3_600_000_000;

/// Most requests that a client can send before it reads the first response (pipelines, batches). Beyond this
/// they are not paired. If the connection breaks, each of them becomes a session at once, of half a KiB.
pub(crate) const PIPELINE_MAX: usize = 65_536;
/// Room for more of them is given back when all are answered.
pub(crate) const PIPELINE_KEPT: usize = 16;

/// How responses are paired with their requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pairing {
    /// In the order of the requests.
    Order,
    /// By [`Envelope::id`].
    Id,
}

/// See [`Protocol::has_brief_answers`].
pub(crate) fn has_brief_answers(protocol: L7Protocol) -> bool {
    PROTOCOLS.iter().any(|known| known.number == protocol && known.has_brief_answers)
}

/// The usual ports of the protocols over TCP.
pub(crate) fn usual_tcp_ports() -> impl Iterator<Item = (L7Protocol, u16)> {
    let of_tcp = PROTOCOLS.iter().filter(|protocol| protocol.transports == [Transport::Tcp]);
    of_tcp.flat_map(|protocol| protocol.ports.iter().map(|port| (protocol.number, *port)))
}

/// Whether a client begins with TLS here.
pub(crate) fn begins_tls(payload: &[u8]) -> bool {
    catch_panic(|| tls::is_hello(payload)).unwrap_or(false)
}

/// An id that a datagram shares with its answer and hardly any other datagram; none if the protocol has no
/// such id.
pub(crate) fn transaction(payload: &[u8]) -> Option<u64> {
    catch_panic(|| dns::transaction(payload))?
}

/// The first payload of a flow in one direction, or a later one if nothing was recognised yet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Probe<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) transport: Transport,
    /// Whether the server port is one of the protocol's usual ports.
    pub(crate) usual_port: bool,
    /// No more bytes of this message can be had, so do not ask for them.
    pub(crate) last: bool,
}

/// Whether a payload belongs to a protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recognition {
    No,
    /// More bytes are needed to decide.
    More,
    /// It is this protocol, sent by the client.
    Request,
    /// It is this protocol, sent by the server.
    Response,
}

/// What parsers need to know about their flow and the configuration.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) config: &'a Config,
    pub(crate) transport: Transport,
    pub(crate) server_port: u16,
}

/// What the parser expects after a segment.
#[derive(Clone, Copy)]
pub(crate) enum Progress {
    Going,
    /// The rest of the flow cannot be read, for example because it is encrypted.
    Done,
    /// The flow switches to another protocol, which begins with the last `rest` bytes of the segment. The
    /// open request is the first request of that protocol.
    Becomes {
        protocol: &'static Protocol,
        rest: u64,
    },
}

/// A parser of one flow: bytes in, messages out.
pub(crate) trait Parser: Send {
    fn parse(&mut self, ctx: &Context<'_>, segment: &Segment<'_>, out: &mut Vec<Message>) -> Progress;

    /// Number of the next bytes in a direction that the parser will skip whatever they are, so they need not
    /// be copied.
    fn passes_over(&self, _direction: Direction) -> u64 {
        0
    }

    /// Whether everything on the connection is compressed, not only bodies.
    fn is_compressed(&self) -> bool {
        false
    }

    /// Whether a request is incomplete. Only implemented for protocols whose clients send many requests
    /// together.
    fn is_amid_request(&self) -> bool {
        false
    }

    /// Whether the parser would notice the end of the response that it reads. If the connection ends first,
    /// the response was broken off.
    fn sees_end_of_response(&self) -> bool {
        false
    }

    /// Continues after whole requests and responses that were not captured. Returns true if the parser keeps
    /// what later requests need (such as prepared statements); if false, it is replaced by a new parser.
    fn begin_anew(&mut self) -> bool {
        false
    }

    /// Takes header fields as the program's own library reports them. `is_to_come` says that the bytes of
    /// these headers have not been seen yet.
    fn told(&mut self, _direction: Direction, _stream: u32, _fields: &[HeaderField<'_>], _is_to_come: bool) {}

    /// Hands out incomplete messages, because the flow ends or is no longer read.
    fn finish(&mut self, ctx: &Context<'_>, out: &mut Vec<Message>);
}

/// A message that a parser found.
// Messages are handed over one at a time and immediately, so a box would cost more than the unused bytes of
// the small variants.
#[derive(Debug, PartialEq)]
pub(crate) enum Message {
    Request(Request),
    Response(Response),
    /// More of a request that was handed out before. `goes_on`: it is still not all.
    RequestMore {
        envelope: Envelope,
        goes_on: bool,
    },
    /// The rest of a response that was handed out as incomplete.
    ResponseMore(ResponseMore),
    /// A request will not be answered, or its response will not be completed. If a response has begun, its
    /// code is kept, and so is its status unless this one is known.
    Failed {
        envelope: Envelope,
        outcome: Outcome,
    },
    /// The open request turned out to be none, so nothing is said of it.
    Withdrawn,
    /// Bytes were missing or invalid, so open requests can no longer be paired reliably.
    Lost,
}

/// Time, position and size of a message, or of its new part.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Envelope {
    /// Id that pairs requests and responses in protocols with [`Pairing::Id`].
    pub(crate) id: u64,
    pub(crate) start_time: u64,
    pub(crate) end_time: u64,
    pub(crate) tcp_seq: u32,
    /// Length as the protocol states it, otherwise as seen.
    pub(crate) length: u64,
    pub(crate) captured: u64,
}

/// The request of a session.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Request {
    pub(crate) envelope: Envelope,
    /// The protocol, if it differs from that of the conversation.
    pub(crate) protocol: Option<L7Protocol>,
    pub(crate) version: &'static str,
    pub(crate) texts: Texts,
    /// The `request_id` of the row.
    pub(crate) number: u64,
    /// Whether no response will come.
    pub(crate) one_way: bool,
    /// Whether the client asks the server to answer only when something has happened, or a time is over.
    pub(crate) waits: bool,
    /// Whether more of the request follows, so that it does not wait for its response yet.
    pub(crate) goes_on: bool,
    /// How many seconds the server may take by what the request says; [`ANY_TIME`] if there is no limit. A
    /// longer time is a fault of the server.
    pub(crate) may_take_s: u32,
}

/// See [`Request::may_take_s`].
pub(crate) const ANY_TIME: u32 = u32::MAX;

/// How a request ended.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Outcome {
    pub(crate) status: ResponseStatus,
    pub(crate) code: i32,
    pub(crate) exception: String,
}

/// The response of a session.
#[derive(Debug, PartialEq)]
pub(crate) struct Response {
    pub(crate) envelope: Envelope,
    /// The protocol, if it differs from that of the conversation.
    pub(crate) protocol: Option<L7Protocol>,
    pub(crate) version: &'static str,
    pub(crate) outcome: Outcome,
    pub(crate) result: Cow<'static, str>,
    /// Request id and trace of the response. It may also have texts that describe its request, which are used
    /// if the request does not have them.
    pub(crate) texts: Texts,
    /// Statement id or similar; 0 keeps the number of the request.
    pub(crate) number: u64,
    /// Whether the whole response was seen; otherwise a [`Message::ResponseMore`] follows.
    pub(crate) complete: bool,
    /// Whether nothing has come yet of what the client asked for, only a head that announces it. So the
    /// client waits on, until [`ResponseMore::arrived`] is told.
    pub(crate) is_head: bool,
    /// Whether it answers no request, but is a further message of a stream.
    pub(crate) one_way: bool,
    /// Whether it answers a request that was not seen, but has to count.
    pub(crate) stands_for_request: bool,
}

/// The new part of a response that was handed out as incomplete.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct ResponseMore {
    pub(crate) envelope: Envelope,
    pub(crate) complete: bool,
    pub(crate) failure: Option<Outcome>,
    /// Replaces the response's result, unless it is empty.
    pub(crate) result: String,
    /// What else is known of the response now, see [`Text::Attributes`](crate::session::Text::Attributes).
    pub(crate) attributes: String,
    /// When the response counts as arrived, if that is not the time of its first byte: what comes after a
    /// head, or the end of a stream.
    pub(crate) arrived: Option<u64>,
}

impl ResponseMore {
    /// The end of a response, with no further information.
    pub(crate) fn end(envelope: Envelope) -> Message {
        Message::ResponseMore(ResponseMore { envelope, complete: true, ..ResponseMore::default() })
    }
}

impl Response {
    /// A successful and complete response without further information.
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
            is_head: false,
            one_way: false,
            stands_for_request: false,
        }
    }
}
