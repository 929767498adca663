//! The HTTP side of each protocol: its paths, and the responses that its senders expect.

use crate::decode::Fault;
use crate::decode::builder::Builder;
use crate::decode::compression::decompress;
use crate::decode::field::Field;
use crate::decode::protobuf::{bytes_field, varint_field};
use crate::formats::remote_write::{self, Version};
use crate::formats::{influx, loki, otlp, sentry, skywalking};
use crate::{Batch, Counts, Error, Limits, Rejected};

const JSON: &str = "application/json";
const PROTOBUF: &str = "application/x-protobuf";
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// What precedes `/v1/SIGNAL` in a collector, in Loki and Mimir, in Prometheus and in VictoriaMetrics.
const OTLP_PREFIXES: [&str; 5] = ["", "/otlp", "/api/v1/otlp", "/prometheus/api/v1/otlp", "/opentelemetry"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Versions 1.0 and 2.0, which the content type tells apart.
    RemoteWrite,
    Otlp(Signal),
    Influx,
    Loki,
    Sentry,
    SkyWalking(SkyWalkingMethod),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    Metrics,
    Logs,
    Traces,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkyWalkingMethod {
    Segment,
    Segments,
    Logs,
    Meter,
    Meters,
    JvmMetrics,
    /// An instance's host name and PID.
    Properties,
    /// Keep-alives and polls for commands, which carry no telemetry.
    Management,
}

/// A `POST` request. Absent headers are empty.
#[derive(Clone, Copy, Debug, Default)]
pub struct Request<'a> {
    /// As received, possibly compressed.
    pub body: &'a [u8],
    pub content_type: &'a str,
    pub content_encoding: &'a str,
    /// Has Sentry's project.
    pub path: &'a str,
    /// The query string without `?`, which has Influx's `precision`.
    pub query: &'a str,
    /// The time since the Unix epoch, for items that have none.
    pub now_ns: i64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    pub status: u16,
    /// Lowercase names. Includes `content-type` where the protocol needs it.
    pub headers: Vec<(&'static str, String)>,
    pub body: Vec<u8>,
}

impl Protocol {
    /// The protocol whose senders post to `path`. This includes the paths of other servers, so that a sender
    /// needs only a new host name.
    pub fn for_path(path: &str) -> Option<Self> {
        if let Some((prefix, signal)) = path.rsplit_once("/v1/")
            && OTLP_PREFIXES.contains(&prefix)
        {
            return Some(Self::Otlp(match signal {
                "metrics" => Signal::Metrics,
                "logs" => Signal::Logs,
                "traces" => Signal::Traces,
                _ => return None,
            }));
        }
        Some(match path {
            // Prometheus, with and without a prefix; Mimir and Cortex; Thanos.
            "/api/v1/write" | "/prometheus/api/v1/write" | "/api/v1/push" | "/api/v1/receive" => {
                Self::RemoteWrite
            }
            "/write" | "/api/v2/write" | influx::V3_PATH => Self::Influx,
            // VictoriaMetrics and Mimir.
            "/influx/write" | "/influx/api/v2/write" | "/api/v1/push/influx/write" => Self::Influx,
            "/loki/api/v1/push" | "/loki/loki/api/v1/push" | "/api/prom/push" => Self::Loki,
            "/v3/segment" => Self::SkyWalking(SkyWalkingMethod::Segment),
            "/v3/segments" => Self::SkyWalking(SkyWalkingMethod::Segments),
            "/v3/logs" => Self::SkyWalking(SkyWalkingMethod::Logs),
            "/v3/management/reportProperties" => Self::SkyWalking(SkyWalkingMethod::Properties),
            "/v3/management/keepAlive" => Self::SkyWalking(SkyWalkingMethod::Management),
            _ => return sentry::Target::of(path).map(|_| Self::Sentry),
        })
    }

    /// The value for the `protocol` label of a counter.
    pub fn name(self) -> &'static str {
        match self {
            Self::RemoteWrite => "remote_write",
            Self::Otlp(_) => "otlp",
            Self::Influx => "influx",
            Self::Loki => "loki",
            Self::Sentry => "sentry",
            Self::SkyWalking(_) => "skywalking",
        }
    }

    /// Decompresses and decodes a request. This is CPU-bound, so call it off the async runtime.
    pub fn decode(self, request: &Request<'_>, limits: &Limits) -> Result<Batch, Error> {
        Ok(Builder::run(request.body, request.now_ns, limits, |builder| self.build(builder, request))?)
    }

    /// The response once `written` is durable: success, OTLP's partial success, or 400 with the counts of
    /// `rejected`. `content_type` is that of the request.
    pub fn respond(self, content_type: &str, written: Counts, rejected: &Rejected) -> Response {
        let mut response = match self {
            Self::Otlp(signal) if is_json(content_type) => {
                Response::new(200, JSON, otlp_json_response(signal, rejected))
            }
            Self::Otlp(_) => Response::new(200, PROTOBUF, otlp_response(rejected)),
            // Telegraf recognizes this prefix, and does not send the batch again.
            Self::Influx if !rejected.is_empty() => {
                self.refuse("", 400, &format!("partial write: {rejected}"))
            }
            _ if !rejected.is_empty() => self.refuse(content_type, 400, &rejected.to_string()),
            Self::SkyWalking(_) if let Some(warning) = &rejected.warning => {
                let body = format!(r#"{{"commands":[{{"command":{}}}]}}"#, json_string(warning));
                Response::new(200, JSON, body)
            }
            // Its SDKs log only the responses that are errors, and do not retry this one.
            Self::Sentry if let Some(warning) = &rejected.warning => self.refuse(content_type, 400, warning),
            Self::Sentry | Self::SkyWalking(_) => Response::new(200, JSON, "{}"),
            Self::RemoteWrite | Self::Influx | Self::Loki => {
                Response { status: 204, headers: Vec::new(), body: Vec::new() }
            }
        };
        if self == Self::RemoteWrite && Version::of(content_type) == Some(Version::Two) {
            response.headers.extend([
                ("x-prometheus-remote-write-samples-written", written.samples.to_string()),
                ("x-prometheus-remote-write-histograms-written", written.histograms.to_string()),
                ("x-prometheus-remote-write-exemplars-written", written.exemplars.to_string()),
            ]);
        }
        response
    }

    /// An error in the protocol's format, for an [`Error`] or for the caller's own refusal (401, 503). The
    /// caller adds `Retry-After`.
    pub fn refuse(self, content_type: &str, status: u16, message: &str) -> Response {
        let text = json_string(message);
        match self {
            Self::Otlp(_) if is_json(content_type) => {
                Response::new(status, JSON, format!(r#"{{"message":{text}}}"#))
            }
            Self::Otlp(_) => Response::new(status, PROTOBUF, bytes_field(2, message.as_bytes())),
            Self::Influx => {
                let code = match status {
                    401 | 403 => "unauthorized",
                    413 => "request too large",
                    429 | 500.. => "unavailable",
                    _ => "invalid",
                };
                // Version 1 clients read `error`, and version 2 clients the other two.
                Response::new(status, JSON, format!(r#"{{"code":"{code}","message":{text},"error":{text}}}"#))
            }
            Self::Sentry => Response::new(status, JSON, format!(r#"{{"detail":{text}}}"#)),
            Self::RemoteWrite | Self::Loki | Self::SkyWalking(_) => {
                Response::new(status, "text/plain; charset=utf-8", format!("{message}\n"))
            }
        }
    }

    fn build(self, builder: &mut Builder<'_>, request: &Request<'_>) -> Result<(), Fault> {
        let Request { body, content_type, content_encoding, path, query, now_ns: _ } = *request;
        let unsupported = || Fault::unsupported("content type", content_type);
        // These formats are always compressed, so not every sender says so.
        let is_snappy = self == Self::RemoteWrite || self == Self::Loki && !is_json(content_type);
        let encoding = match content_encoding.trim() {
            // vmagent sends what it has queued under the encoding that it uses now. No Snappy starts so.
            "" | "snappy" | "zstd" if self == Self::RemoteWrite => {
                if body.starts_with(&ZSTD_MAGIC) {
                    "zstd"
                } else {
                    "snappy"
                }
            }
            "" if is_snappy => "snappy",
            _ => content_encoding,
        };
        let body = decompress(body, encoding, builder.limits)?;
        match self {
            Self::RemoteWrite => {
                let version = Version::of(content_type).ok_or_else(unsupported)?;
                remote_write::decode(builder, Field::protobuf(&body), version)
            }
            Self::Otlp(signal) if is_protobuf(content_type) => {
                otlp::decode(builder, Field::protobuf(&body), signal)
            }
            Self::Otlp(signal) if is_json(content_type) => {
                let text = builder.utf8(&body)?;
                otlp::decode(builder, Field::json(&text), signal)
            }
            Self::Otlp(_) => Err(unsupported()),
            Self::Influx => {
                let text = builder.utf8(&body)?;
                influx::decode(builder, &text, path, query)
            }
            Self::Loki if is_snappy => {
                // Any other encoding is applied on top of Snappy.
                let inner = if encoding.trim().eq_ignore_ascii_case("snappy") { "" } else { "snappy" };
                let body = decompress(&body, inner, builder.limits)?;
                loki::decode_protobuf(builder, Field::protobuf(&body))
            }
            Self::Loki => {
                let text = builder.utf8(&body)?;
                loki::decode_json(builder, Field::json(&text))
            }
            Self::Sentry => sentry::decode(builder, &body, sentry::Target::of(path).unwrap_or_default()),
            Self::SkyWalking(method) => {
                let text = builder.utf8(&body)?;
                skywalking::Stream::default().decode(builder, Field::json(&text), method)
            }
        }
    }
}

impl Response {
    fn new(status: u16, content_type: &str, body: impl Into<Vec<u8>>) -> Self {
        Self { status, headers: vec![("content-type", content_type.to_owned())], body: body.into() }
    }
}

/// The export response, which has the same field numbers for all signals.
pub(crate) fn otlp_response(rejected: &Rejected) -> Vec<u8> {
    let Some(message) = rejected.message() else { return Vec::new() };
    bytes_field(1, &[varint_field(1, rejected.total()), bytes_field(2, message.as_bytes())].concat())
}

fn otlp_json_response(signal: Signal, rejected: &Rejected) -> String {
    let Some(message) = rejected.message() else { return "{}".to_owned() };
    let key = match signal {
        Signal::Metrics => "rejectedDataPoints",
        Signal::Logs => "rejectedLogRecords",
        Signal::Traces => "rejectedSpans",
    };
    let (total, message) = (rejected.total(), json_string(&message));
    format!(r#"{{"partialSuccess":{{"{key}":"{total}","errorMessage":{message}}}}}"#)
}

fn json_string(text: &str) -> String {
    serde_json::to_string(text).expect("a string can be serialized")
}

fn is_json(content_type: &str) -> bool {
    has_media_type(content_type, JSON)
}

fn is_protobuf(content_type: &str) -> bool {
    has_media_type(content_type, PROTOBUF) || has_media_type(content_type, "application/protobuf")
}

fn has_media_type(content_type: &str, expected: &str) -> bool {
    content_type.split(';').next().is_some_and(|media_type| media_type.trim().eq_ignore_ascii_case(expected))
}
