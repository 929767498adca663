//! Sends one request to a back end, and repeats it until the back end has accepted or refused its data.

use std::{io::Write as _, sync::Arc, time::Duration};

use anyhow::Context as _;
use flate2::{Compression, write::GzEncoder};
use metaflow_actors::runtime::backoff::Backoff;
use metaflow_actors::writer::sinks::Signal;
use metaflow_tls::{ClientFiles, HTTP_1, http};
use prost::Message as _;
use reqwest::StatusCode;
use reqwest::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderMap, RETRY_AFTER, USER_AGENT};

use crate::config::{ExportProtocol, Exporter};
use crate::{Loss, Status, protobuf::Message, remote_write};

/// A request is sent when it has this size before compression. Back ends commonly accept 4 MiB.
pub(super) const REQUEST_BYTES: usize = 1 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Limit on a back end's `Retry-After`.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// A response has a count and a message.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
const PROTOBUF: &str = "application/x-protobuf";
/// The content type and the version header of remote write.
const VERSION_1: [&str; 2] = [PROTOBUF, "0.1.0"];
const VERSION_2: [&str; 2] = ["application/x-protobuf;proto=io.prometheus.write.v2.Request", "2.0.0"];
const WRITTEN_HEADERS: [&str; 2] =
    ["x-prometheus-remote-write-samples-written", "x-prometheus-remote-write-histograms-written"];

pub(super) struct Client {
    config: Exporter,
    tls: Option<metaflow_tls::Client>,
    plain: reqwest::Client,
    status: Arc<Status>,
}

/// The response to all three OTLP requests.
#[derive(Clone, PartialEq, prost::Message)]
struct OtlpResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PartialSuccess {
    #[prost(uint64, tag = "1")]
    rejected: u64,
    #[prost(string, tag = "2")]
    message: String,
}

/// How a back end has dealt with a request.
pub(super) struct Reply {
    /// The rows that it has stored. `None` if it has refused the request.
    pub(super) stored: Option<usize>,
    /// Why it has not stored the others.
    pub(super) cause: String,
}

struct Response {
    status: StatusCode,
    headers: HeaderMap,
    body: Vec<u8>,
}

impl Client {
    pub(super) fn new(config: Exporter, status: Arc<Status>) -> anyhow::Result<Self> {
        let tls = config
            .ca
            .clone()
            .map(|ca| metaflow_tls::Client::load(ClientFiles { ca, identity: None }, HTTP_1));
        let client =
            Self { config, tls: tls.transpose()?, plain: http::direct(http::builder()).build()?, status };
        client.token()?;
        Ok(client)
    }

    pub(super) fn protocol(&self) -> ExportProtocol {
        self.config.protocol
    }

    /// Returns when the back end has accepted or refused the request. The caller [counts](Self::count) that.
    pub(super) async fn send(&self, signal: Signal, request: &Message, rows: usize) -> Reply {
        let body = match self.compress(&request.0) {
            Ok(body) => body,
            Err(error) => return Reply { stored: None, cause: error.to_string() },
        };
        let mut backoff = Backoff::default();
        loop {
            let (cause, delay) = match self.post(signal, VERSION_1, body.clone()).await {
                Ok(response) if response.status.is_success() => return self.accepted(&response, rows),
                Ok(response) if refuses_data(self.protocol(), response.status) => {
                    return Reply { stored: None, cause: response.cause() };
                }
                Ok(response) => (response.cause(), response.number(RETRY_AFTER.as_str()).unwrap_or(0)),
                Err(error) => (format!("{error:#}"), 0),
            };
            self.status.retry(&cause);
            let delay = Duration::from_secs(delay as u64).min(RETRY_AFTER_MAX);
            tokio::time::sleep(backoff.next_delay().max(delay)).await;
        }
    }

    /// Tries a request of remote write 1.0 once as 2.0. Returns the rows that the back end has stored, unless
    /// it has failed, or does not know that version and so does not say.
    pub(super) async fn send_as_version_2(&self, request: &Message) -> Option<usize> {
        if self.protocol() != ExportProtocol::RemoteWrite {
            return None;
        }
        let body = self.compress(&remote_write::to_version_2(request).0).ok()?;
        let response = self.post(Signal::Metrics, VERSION_2, body).await.ok()?;
        let is_final = response.status.is_success() || response.status == StatusCode::BAD_REQUEST;
        let written = WRITTEN_HEADERS.iter().filter_map(|name| response.number(name));
        written.reduce(usize::saturating_add).filter(|_| is_final)
    }

    /// Counts the rows of a request as delivered or dropped.
    pub(super) fn count(&self, rows: usize, Reply { stored, cause }: &Reply) {
        let stored = stored.unwrap_or(0).min(rows);
        self.status.lose(Loss::Rejected, rows - stored, cause);
        self.status.finish(stored);
    }

    fn accepted(&self, response: &Response, rows: usize) -> Reply {
        let decoded = OtlpResponse::decode(response.body.as_slice()).ok();
        let partial =
            decoded.filter(|_| self.protocol() == ExportProtocol::Otlp).and_then(|it| it.partial_success);
        let PartialSuccess { rejected, message } = partial.unwrap_or_default();
        Reply { stored: Some(rows.saturating_sub(usize::try_from(rejected).unwrap_or(rows))), cause: message }
    }

    async fn post(
        &self,
        signal: Signal,
        [content_type, version]: [&str; 2],
        body: Vec<u8>,
    ) -> anyhow::Result<Response> {
        let Exporter { protocol, url, user, .. } = &self.config;
        let client = self.tls.as_ref().map_or_else(|| Ok(self.plain.clone()), metaflow_tls::Client::http)?;
        let path = match signal {
            Signal::Metrics => "metrics",
            Signal::Logs => "logs",
            Signal::Spans | Signal::Requests => "traces",
        };
        let request = match protocol {
            ExportProtocol::Otlp => client
                .post(format!("{}/v1/{path}", url.trim_end_matches('/')))
                .header(CONTENT_ENCODING, "gzip"),
            ExportProtocol::RemoteWrite => client
                .post(url)
                .header(CONTENT_ENCODING, "snappy")
                .header("x-prometheus-remote-write-version", version),
        };
        let request = match (user, self.token()?) {
            (Some(user), token) => request.basic_auth(user, token),
            (None, Some(token)) => request.bearer_auth(token),
            (None, None) => request,
        };
        let request = request
            .header(CONTENT_TYPE, content_type)
            .header(USER_AGENT, concat!("metaflow/", env!("CARGO_PKG_VERSION")));
        let mut response =
            request.timeout(REQUEST_TIMEOUT).body(body).send().await.map_err(http::Error::from)?;
        // The status alone decides what happens to the rows.
        let body = http::read_body(&mut response, RESPONSE_BYTES_MAX).await.unwrap_or_default();
        Ok(Response { status: response.status(), headers: response.headers().clone(), body })
    }

    /// Read for each request, so that it can be rotated.
    fn token(&self) -> anyhow::Result<Option<String>> {
        let Some(file) = &self.config.token_file else { return Ok(None) };
        let text =
            std::fs::read_to_string(file).with_context(|| format!("failed to read {}", file.display()))?;
        Ok(Some(text.trim().to_owned()))
    }

    fn compress(&self, bytes: &[u8]) -> std::io::Result<Vec<u8>> {
        match self.config.protocol {
            ExportProtocol::RemoteWrite => Ok(snap::raw::Encoder::new().compress_vec(bytes)?),
            ExportProtocol::Otlp => {
                let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
                encoder.write_all(bytes)?;
                encoder.finish()
            }
        }
    }
}

impl Response {
    /// Readers see it. A 400 is about the data, while other responses may repeat the URL or token.
    fn cause(&self) -> String {
        let Self { status, headers: _, body } = self;
        if *status != StatusCode::BAD_REQUEST {
            return status.to_string();
        }
        format!("{status}: {}", String::from_utf8_lossy(body).replace(char::is_control, " ").trim())
    }

    fn number(&self, header: &str) -> Option<usize> {
        self.headers.get(header)?.to_str().ok()?.parse().ok()
    }
}

/// Both protocols would also give up on an expired token, or on the 404 of a proxy that has lost its back
/// end. Those are outages, which the queue is for.
fn refuses_data(protocol: ExportProtocol, status: StatusCode) -> bool {
    // A Collector reports a permanent failure of its pipeline as 500.
    matches!((protocol, status.as_u16()), (_, 400 | 409 | 413 | 422) | (ExportProtocol::Otlp, 500))
}
