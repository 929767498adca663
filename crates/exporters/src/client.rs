//! Sends one request to a back end, and repeats it as its protocol prescribes.

use std::{io::Write as _, sync::Arc, time::Duration};

use anyhow::Context as _;
use flate2::{Compression, write::GzEncoder};
use metaflow_actors::runtime::backoff::Backoff;
use metaflow_actors::writer::sinks::Signal;
use metaflow_tls::{ClientFiles, HTTP_1, http};
use prost::Message as _;
use reqwest::header::{CONTENT_ENCODING, CONTENT_TYPE, RETRY_AFTER, USER_AGENT};

use crate::config::{ExportProtocol, Exporter};
use crate::{Loss, Status, protobuf::Message};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Limit on a back end's `Retry-After`.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);
/// A response has a count and a message.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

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

/// The result of an attempt.
enum Attempt {
    /// The number of rows that the back end refused, and why.
    Done(usize, String),
    /// The cause, and the least time to wait.
    Retry(String, Duration),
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

    /// Returns when the back end has accepted or refused the request.
    pub(super) async fn send(&self, signal: Signal, request: &Message, rows: usize) {
        let body = match self.compress(&request.0) {
            Ok(body) => body,
            Err(error) => return self.status.lose(Loss::Rejected, rows, &error.to_string()),
        };
        let mut backoff = Backoff::default();
        loop {
            let attempt = self.attempt(signal, body.clone(), rows).await;
            match attempt.unwrap_or_else(|error| Attempt::Retry(format!("{error:#}"), Duration::ZERO)) {
                Attempt::Done(rejected, cause) => {
                    self.status.lose(Loss::Rejected, rejected, &cause);
                    return self.status.finish(rows - rejected);
                }
                Attempt::Retry(cause, delay) => {
                    self.status.retry(&cause);
                    tokio::time::sleep(backoff.next_delay().max(delay)).await;
                }
            }
        }
    }

    async fn attempt(&self, signal: Signal, body: Vec<u8>, rows: usize) -> anyhow::Result<Attempt> {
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
                .header("x-prometheus-remote-write-version", "0.1.0"),
        };
        let request = match (user, self.token()?) {
            (Some(user), token) => request.basic_auth(user, token),
            (None, Some(token)) => request.bearer_auth(token),
            (None, None) => request,
        };
        let request = request
            .header(CONTENT_TYPE, "application/x-protobuf")
            .header(USER_AGENT, concat!("metaflow/", env!("CARGO_PKG_VERSION")));
        let mut response =
            request.timeout(REQUEST_TIMEOUT).body(body).send().await.map_err(http::Error::from)?;
        // The status alone decides what happens to the rows.
        let body = http::read_body(&mut response, RESPONSE_BYTES_MAX).await.unwrap_or_default();
        let status = response.status();
        if status.is_success() {
            let decoded =
                OtlpResponse::decode(body.as_slice()).ok().filter(|_| *protocol == ExportProtocol::Otlp);
            let PartialSuccess { rejected, message } =
                decoded.and_then(|it| it.partial_success).unwrap_or_default();
            return Ok(Attempt::Done(usize::try_from(rejected).unwrap_or(rows).min(rows), message));
        }
        // Readers see the cause. A 400 is about the data, while other responses may repeat the URL or token.
        let cause = if status == reqwest::StatusCode::BAD_REQUEST {
            format!("{status}: {}", String::from_utf8_lossy(&body).replace(char::is_control, " ").trim())
        } else {
            status.to_string()
        };
        if !is_retryable(*protocol, status.as_u16()) {
            return Ok(Attempt::Done(rows, cause));
        }
        let seconds = response.headers().get(RETRY_AFTER).and_then(|it| it.to_str().ok()?.parse().ok());
        Ok(Attempt::Retry(cause, Duration::from_secs(seconds.unwrap_or(0)).min(RETRY_AFTER_MAX)))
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

fn is_retryable(protocol: ExportProtocol, status: u16) -> bool {
    match protocol {
        ExportProtocol::Otlp => matches!(status, 429 | 502..=504),
        ExportProtocol::RemoteWrite => matches!(status, 429 | 500..),
    }
}
