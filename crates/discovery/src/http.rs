//! HTTP client for service registries with a JSON API.

use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use hyper_util::{client::legacy::Client as Hyper, rt::TokioExecutor};
use metaflow_agent_config::{Registry, Tls};
use metaflow_tls::{ClientFiles, Connector, HTTP_1, Identity};
use reqwest::{Body, Client, RequestBuilder, Response, StatusCode, header::HeaderMap};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The interchangeable servers of one registry.
pub(super) struct Servers {
    client: Client,
    /// Client for TLS connections, which go through `metaflow_tls` instead of reqwest.
    encrypted: Option<Hyper<Connector, Body>>,
    /// Base URLs, including `http://` or `https://`.
    servers: Vec<String>,
}

/// Loads the TLS client for a service registry. Falls back to the system's CA certificates.
fn tls_client(tls: &Tls) -> anyhow::Result<metaflow_tls::Client> {
    let Tls { ca, certificate, key } = tls.clone();
    let ca = ca
        .or_else(metaflow_tls::system_ca_bundle)
        .context("discovery.tls.ca is not set and no system CA certificates were found")?;
    let identity = certificate.zip(key).map(|(certificate, key)| Identity { certificate, key });
    Ok(metaflow_tls::Client::load(ClientFiles { ca, identity }, HTTP_1)?)
}

impl Servers {
    pub(super) fn new(registry: &Registry<'_>, tls: &Tls) -> anyhow::Result<Self> {
        let client = Client::builder().timeout(RESPONSE_TIMEOUT).build()?;
        let (scheme, encrypted) = if registry.is_encrypted {
            let connector = tls_client(tls)?.connector();
            ("https", Some(Hyper::builder(TokioExecutor::new()).build(connector)))
        } else {
            ("http", None)
        };
        let servers = registry.servers.iter().map(|server| format!("{scheme}://{server}")).collect();
        Ok(Self { client, encrypted, servers })
    }

    /// Tries the servers in order and returns the first successful response. `request` receives a server's
    /// base URL, such as `http://10.0.0.7:2379`.
    pub(super) async fn fetch<T: DeserializeOwned>(
        &self,
        request: impl Fn(&Client, &str) -> RequestBuilder,
    ) -> anyhow::Result<T> {
        self.answer(request).await.map(|(_, answer)| answer)
    }

    /// Like `fetch`, but also returns the response headers.
    pub(super) async fn answer<T: DeserializeOwned>(
        &self,
        request: impl Fn(&Client, &str) -> RequestBuilder,
    ) -> anyhow::Result<(HeaderMap, T)> {
        let mut failed = None;
        for server in &self.servers {
            match self.read(request(&self.client, server)).await.and_then(parse) {
                Ok(answer) => return Ok(answer),
                Err(error) => failed = Some(error.context(format!("failed to query {server}"))),
            }
        }
        Err(failed.context("no server is configured")?)
    }

    async fn read(&self, request: RequestBuilder) -> anyhow::Result<BufferedResponse> {
        let Some(encrypted) = &self.encrypted else { return read(request).await };
        let request = request.build().map_err(|error| root_cause(&error.without_url()))?;
        let within = request.timeout().copied().unwrap_or(RESPONSE_TIMEOUT);
        let exchange = async {
            let response =
                encrypted.request(request.try_into()?).await.map_err(|error| root_cause(&error))?;
            read_body(response.map(Body::wrap).into()).await
        };
        timeout(within, exchange).await.context("request timed out")?
    }
}

fn parse<T: DeserializeOwned>(answer: BufferedResponse) -> anyhow::Result<(HeaderMap, T)> {
    let BufferedResponse { status, headers, body } = answer;
    let start = || String::from_utf8_lossy(&body[..body.len().min(200)]).trim().to_owned();
    ensure!(status.is_success(), "server returned {status}: {}", start());
    let answer = serde_json::from_slice(&body);
    Ok((headers, answer.with_context(|| format!("unexpected response: {}", start()))?))
}

pub(super) struct BufferedResponse {
    pub(super) status: StatusCode,
    headers: HeaderMap,
    pub(super) body: Vec<u8>,
}

/// Sends a request and reads the response, up to a size limit.
pub(super) async fn read(request: RequestBuilder) -> anyhow::Result<BufferedResponse> {
    read_body(request.send().await.map_err(|error| root_cause(&error.without_url()))?).await
}

async fn read_body(mut response: Response) -> anyhow::Result<BufferedResponse> {
    let (status, headers) = (response.status(), std::mem::take(response.headers_mut()));
    let mut body = Vec::new();
    while let Some(part) = response.chunk().await.map_err(|error| root_cause(&error.without_url()))? {
        ensure!(
            body.len() + part.len() <= RESPONSE_BYTES_MAX,
            "response is larger than {RESPONSE_BYTES_MAX} bytes"
        );
        body.extend_from_slice(&part);
    }
    Ok(BufferedResponse { status, headers, body })
}

/// The root cause, such as `Connection refused`. The errors that wrap it add nothing useful.
fn root_cause(error: &dyn std::error::Error) -> anyhow::Error {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.last().map_or_else(|| anyhow!("{error}"), |cause| anyhow!("{cause}"))
}

/// Starts a mock server that responds with JSON. `answer` receives each request's lowercased head and its
/// body.
#[cfg(test)]
pub(super) async fn serve(
    answer: impl Fn(&str, &str) -> serde_json::Value + Send + 'static,
) -> (String, tokio_util::task::AbortOnDropHandle<()>) {
    serve_strings(move |head, body| match answer(head, body) {
        serde_json::Value::Null => Err(403),
        json => Ok(json.to_string()),
    })
    .await
}

/// Like `serve`, but `answer` returns a string body or an error status.
#[cfg(test)]
pub(super) async fn serve_strings(
    answer: impl Fn(&str, &str) -> Result<String, u16> + Send + 'static,
) -> (String, tokio_util::task::AbortOnDropHandle<()>) {
    use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let serving = tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let mut client = BufReader::new(client);
            let (mut head, mut length) = (String::new(), 0);
            loop {
                let mut line = String::new();
                client.read_line(&mut line).await.unwrap();
                let line = line.trim().to_lowercase();
                if let Some(value) = line.strip_prefix("content-length:") {
                    length = value.trim().parse().unwrap();
                }
                if line.is_empty() {
                    break;
                }
                head = head + &line + "\n";
            }
            let mut body = vec![0; length];
            client.read_exact(&mut body).await.unwrap();
            let answer = answer(&head, &String::from_utf8(body).unwrap());
            let (status, text) = answer.map_or_else(|status| (status, String::new()), |text| (200, text));
            let length = text.len();
            let head = format!("HTTP/1.1 {status} \r\nconnection: close\r\ncontent-length: {length}\r\n\r\n");
            client.write_all(format!("{head}{text}").as_bytes()).await.unwrap();
        }
    });
    (address, tokio_util::task::AbortOnDropHandle::new(serving))
}
