//! The relevant header fields, and the request or response that a header block describes.

use metaflow_schema::enums::{L7Protocol, ResponseStatus};

use super::hpack::Decoder;
use crate::http::long_poll::{is_event_stream, is_long_poll, is_stream, time_allowed_s};
use crate::http::{captured_headers, operations};
use crate::parser::text::{NAME_MAX, TEXT_MAX, endpoint, mark_truncated, percent_decoded};
use crate::parser::trace::{Carrier, Trace};
use crate::parser::trace_headers::{HeaderRole, header_role};
use crate::parser::{Context, Envelope, NO_TIME_LIMIT, Outcome, Request, Response};
use crate::{Config, Text, Texts, redact};

/// Name of a header field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Field {
    Method,
    Path,
    Authority,
    Host,
    Accept,
    Status,
    /// Includes its index among the configured attribute headers, if it is one of them.
    ContentType(Option<u8>),
    GrpcStatus,
    GrpcMessage,
    UserAgent,
    Referer,
    /// A request ID and its header's rank. As with trace headers, the highest rank wins.
    RequestId(u8),
    ForwardedFor,
    /// A header that only Dubbo's Triple clients send.
    Triple,
    Trace(Carrier, u8),
    /// A configured attribute header, by its index in the configuration.
    Configured(u8),
    /// A known field that is not needed.
    Other,
    /// An entry added to the header table before capture started.
    Unknown,
}

impl Field {
    /// Looks up a field by name, which HTTP/2 requires to be lowercase.
    pub(super) fn named(name: &[u8]) -> Field {
        match name {
            b":method" => Field::Method,
            b":path" => Field::Path,
            b":authority" => Field::Authority,
            b":status" => Field::Status,
            b"host" => Field::Host,
            b"accept" => Field::Accept,
            b"content-type" => Field::ContentType(None),
            b"grpc-status" => Field::GrpcStatus,
            b"grpc-message" => Field::GrpcMessage,
            b"user-agent" => Field::UserAgent,
            b"referer" => Field::Referer,
            b"x-request-id" => Field::RequestId(1),
            b"x-forwarded-for" => Field::ForwardedFor,
            b"tri-consumer-appname" | b"tri-service-version" | b"tri-service-group" => Field::Triple,
            _ => Carrier::named(name).map_or(Field::Other, |carrier| Field::Trace(carrier, carrier.rank())),
        }
    }

    /// Looks up a field by name, taking the configured headers into account.
    pub(super) fn named_with_config(config: &Config, name: &[u8]) -> Field {
        let configured = || config.attribute_header(name).and_then(|at| u8::try_from(at).ok());
        match (header_role(config, name), Field::named(name)) {
            (Some(HeaderRole::Trace(carrier, rank)), _) => Field::Trace(carrier, rank),
            (Some(HeaderRole::RequestId(rank)), _) => Field::RequestId(rank),
            (None, Field::Trace(..) | Field::RequestId(_)) => Field::Other,
            (None, Field::ContentType(_)) => Field::ContentType(configured()),
            (None, field @ (Field::Other | Field::Triple)) => configured().map_or(field, Field::Configured),
            (None, field) => field,
        }
    }

    pub(super) fn is_relevant(self) -> bool {
        !matches!(self, Field::Other | Field::Unknown)
    }
}

/// The relevant fields of a header block, as far as they are known.
#[derive(Debug, Default)]
pub(super) struct Fields {
    texts: Texts,
    pub(super) status: Option<i32>,
    grpc: Option<bool>,
    pub(super) is_triple: bool,
    pub(super) grpc_status: Option<i32>,
    grpc_message: String,
    request_id_rank: u8,
    accepts_events: bool,
    /// Whether the path indicates a long poll, for `[GET, POST]`. Both are kept because the method may follow
    /// the path.
    is_long_poll: [bool; 2],
    time_limit_s: u32,
    /// Whether the body is an event stream, whose first part may arrive at any time.
    streams: bool,
    trace: Trace,
    /// Configured attribute headers as `(index, value)`.
    configured: Vec<(u8, String)>,
    /// Configured attribute headers as `(name, value)`.
    attributes: Vec<(String, String)>,
    /// Whether some fields are unknown.
    pub(super) unknown: bool,
    /// Whether the block has request fields rather than response fields.
    is_request: bool,
}

impl Fields {
    /// Decodes a block and returns whether it was fully decoded. Without a context, only its kind is
    /// determined.
    pub(super) fn read(ctx: Option<&Context<'_>>, decoder: &mut Decoder, block: &[u8]) -> (Fields, bool) {
        let mut fields = Fields::default();
        let whole = decoder.decode(block, |field, value| fields.take(ctx, field, value)).is_ok();
        fields.unknown |= !whole;
        let configured = std::mem::take(&mut fields.configured);
        fields.attributes = configured
            .into_iter()
            .map(|(at, value)| (decoder.configured_name(at).to_owned(), value))
            .collect();
        (fields, whole)
    }

    pub(super) fn is_request(&self) -> bool {
        self.is_request
    }

    pub(super) fn is_response(&self) -> bool {
        self.status.is_some()
    }

    /// Whether this is gRPC. If the content type is unknown, falls back to `connection_is_grpc`: whether the
    /// connection has carried gRPC so far.
    pub(super) fn is_grpc(&self, connection_is_grpc: bool) -> bool {
        self.grpc.unwrap_or_else(|| self.grpc_status.is_some() || (self.unknown && connection_is_grpc))
    }

    /// Whether this is gRPC, if the block states it explicitly.
    pub(super) fn declares_grpc(&self) -> Option<bool> {
        self.grpc
    }

    fn take(&mut self, ctx: Option<&Context<'_>>, field: Field, value: &[u8]) {
        self.is_request |= matches!(field, Field::Method | Field::Path | Field::Authority);
        let Some(ctx) = ctx else {
            if field == Field::Status {
                self.status = number(value);
            }
            return;
        };
        let texts = &mut self.texts;
        match field {
            Field::Method => texts.set_bytes(Text::RequestType, value, 32),
            Field::Path => {
                // Long polls are recognized by parameter values that redaction drops.
                self.is_long_poll = ["GET", "POST"].map(|method| is_long_poll(method, value));
                self.time_limit_s = time_allowed_s(value);
                let path = if is_grpc_method(value) {
                    value.into()
                } else {
                    redact::url(ctx.config, value, TEXT_MAX)
                };
                texts.set_bytes(Text::RequestResource, &path, TEXT_MAX);
            }
            Field::Authority => texts.set_bytes(Text::RequestDomain, value, NAME_MAX),
            Field::Host if texts.request_domain().is_empty() => {
                texts.set_bytes(Text::RequestDomain, value, NAME_MAX);
            }
            Field::Status => self.status = number(value).filter(|status| (100..600).contains(status)),
            Field::ContentType(configured) => {
                self.grpc = Some(value.starts_with(b"application/grpc"));
                self.streams = is_stream(value);
                self.configured.extend(configured.map(|at| (at, captured_headers::value(ctx.config, value))));
            }
            Field::Configured(at) => self.configured.push((at, captured_headers::value(ctx.config, value))),
            Field::GrpcStatus => self.grpc_status = number(value),
            Field::GrpcMessage => {
                self.grpc_message =
                    redact::free_text(ctx.config, &percent_decoded(value), redact::Ids::Mask, TEXT_MAX);
                if value.len() > TEXT_MAX {
                    mark_truncated(&mut self.grpc_message, TEXT_MAX);
                }
            }
            Field::Accept => self.accepts_events = is_event_stream(value),
            Field::UserAgent => texts.set_bytes(Text::UserAgent, value, NAME_MAX),
            Field::Referer => {
                texts.set_bytes(Text::Referer, &redact::url(ctx.config, value, TEXT_MAX), TEXT_MAX);
            }
            Field::RequestId(rank) if rank >= self.request_id_rank => {
                self.request_id_rank = rank;
                texts.set_bytes(Text::RequestIdOfRequest, value, NAME_MAX);
            }
            Field::ForwardedFor if texts.http_proxy_client().is_empty() => {
                let first = value.split(|byte| *byte == b',').next().unwrap_or_default();
                texts.set_bytes(Text::ProxyClient, first.trim_ascii(), NAME_MAX);
            }
            Field::Trace(carrier, rank) => self.trace.add(texts, carrier, rank, value),
            Field::Triple => self.is_triple = true,
            Field::Unknown => self.unknown = true,
            Field::Host | Field::RequestId(_) | Field::ForwardedFor | Field::Other => {}
        }
    }

    /// Formats the configured headers as request or response attributes.
    pub(super) fn attributes(&self, grpc: bool, of_request: bool) -> String {
        let begin = match (grpc, of_request) {
            (true, true) => captured_headers::GRPC_REQUEST,
            (true, false) => captured_headers::GRPC_RESPONSE,
            (false, true) => captured_headers::HTTP_REQUEST,
            (false, false) => captured_headers::HTTP_RESPONSE,
        };
        let mut attributes = String::new();
        for (name, value) in &self.attributes {
            captured_headers::add(&mut attributes, begin, name, value);
        }
        attributes
    }

    /// Builds a stream's request. For gRPC, the method is the request type and the path is the endpoint.
    pub(super) fn request(self, grpc: bool, envelope: Envelope, has_more: bool) -> Request {
        let attributes = self.attributes(grpc, true);
        let mut texts = self.texts;
        texts.set(Text::Attributes, &attributes);
        let resource = texts.request_resource().to_owned();
        let long_poll = self.accepts_events && texts.request_type() != "POST"
            || matches!((texts.request_type(), self.is_long_poll), ("GET", [true, _]) | ("POST", [_, true]));
        let mut time_limit_s = self.time_limit_s;
        if grpc {
            let method = resource.rsplit('/').next().unwrap_or_default();
            if looks_like_streaming_method(method) {
                time_limit_s = NO_TIME_LIMIT;
            }
            if !method.is_empty() {
                texts.set(Text::RequestType, method);
            }
            texts.set(Text::Endpoint, &resource);
        } else {
            texts.set_bytes(Text::Endpoint, &endpoint(resource.as_bytes()), TEXT_MAX);
            operations::elasticsearch(&mut texts);
        }
        Request {
            envelope,
            protocol: Some(protocol(grpc)),
            version: "2",
            texts,
            number: envelope.id,
            one_way: false,
            long_poll,
            has_more,
            time_limit_s,
        }
    }

    pub(super) fn response(self, grpc: bool, envelope: Envelope, complete: bool) -> Response {
        let outcome = self.outcome(grpc, complete);
        let kept = [Text::TraceId, Text::SpanId, Text::ParentSpanId];
        let mut texts = Texts::default();
        if !self.texts.is_empty() {
            texts.set_from(&self.texts, &kept);
            texts.set(Text::RequestIdOfResponse, self.texts.x_request_id_request());
        }
        texts.set(Text::Attributes, &self.attributes(grpc, false));
        Response {
            protocol: Some(protocol(grpc)),
            version: "2",
            outcome,
            texts,
            number: envelope.id,
            complete,
            is_headers_only: !complete,
            is_stream: self.streams,
            ..Response::new(envelope)
        }
    }

    /// Determines a request's outcome. `ends` means that no further information will follow.
    pub(super) fn outcome(&self, grpc: bool, ends: bool) -> Outcome {
        if let Some(code) = self.grpc_status {
            let status = classify_grpc_status(code);
            let exception =
                if status == ResponseStatus::Normal { String::new() } else { self.grpc_message.clone() };
            return Outcome { status, code, exception };
        }
        let code = self.status.unwrap_or(0);
        let status = match code {
            400..=499 => ResponseStatus::ClientError,
            500..=599 => ResponseStatus::ServerError,
            0 => ResponseStatus::Unknown,
            _ if grpc && ends => ResponseStatus::Unknown,
            _ => ResponseStatus::Normal,
        };
        let code = if grpc && (200..300).contains(&code) { 0 } else { code };
        Outcome { status, code, exception: String::new() }
    }
}

pub(super) fn protocol(grpc: bool) -> L7Protocol {
    if grpc { L7Protocol::Grpc } else { L7Protocol::Http2 }
}

/// Classifies a gRPC status code according to OpenTelemetry's conventions for servers.
fn classify_grpc_status(code: i32) -> ResponseStatus {
    match code {
        0 => ResponseStatus::Normal,
        // Unknown, deadline exceeded, unimplemented, internal, unavailable, data loss.
        2 | 4 | 12 | 13 | 14 | 15 => ResponseStatus::ServerError,
        1..=16 => ResponseStatus::ClientError,
        _ => ResponseStatus::ServerError,
    }
}

/// Whether a gRPC method appears to return an event stream, whose first message may arrive at any time. Its
/// name is the only hint.
fn looks_like_streaming_method(method: &str) -> bool {
    const VERBS: [&str; 7] = ["Follow", "Listen", "Observe", "Stream", "Subscribe", "Tail", "Watch"];
    let is_verb = |verb: &&str| {
        method.strip_prefix(*verb).is_some_and(|rest| !rest.starts_with(|letter: char| letter.is_lowercase()))
    };
    VERBS.iter().any(is_verb)
}

/// Whether a path is `/package.Service/Method`. Such names are full of abbreviations and must not be mistaken
/// for secret tokens.
fn is_grpc_method(path: &[u8]) -> bool {
    let mut parts = path.split(|byte| *byte == b'/');
    let (Some([]), Some(service), Some(method), None) =
        (parts.next(), parts.next(), parts.next(), parts.next())
    else {
        return false;
    };
    let is_type = |name: &[u8]| {
        name.first().is_some_and(u8::is_ascii_uppercase) && name.iter().all(u8::is_ascii_alphanumeric)
    };
    let Some(dot) = memchr::memrchr(b'.', service) else { return false };
    let is_package = |byte: &u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_');
    service[..dot].iter().all(is_package) && is_type(&service[dot + 1..]) && is_type(method)
}

fn number(value: &[u8]) -> Option<i32> {
    std::str::from_utf8(value).ok().filter(|text| text.len() <= 4)?.parse().ok()
}
