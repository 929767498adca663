//! HTTP client for service registries with a JSON API.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use metaflow_agent_config::{Registry, Tls};
use metaflow_tls::{ClientFiles, HTTP_1, Identity, http};
use reqwest::{Client, RequestBuilder, StatusCode, header::HeaderMap};
use serde::de::DeserializeOwned;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// For AWS, whose pages of 1,000 machines are the largest responses.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// Enough for one service with 10,000 instances in Consul, which has no pages.
const REGISTRY_BYTES_MAX: usize = 16 << 20;
/// A value of four bytes takes about 60 once it is decoded, so the size alone does not bound the memory.
const REGISTRY_VALUES_MAX: usize = 500_000;

/// The interchangeable servers of one registry.
pub(super) struct Servers {
    transport: Transport,
    /// Base URLs, including `http://` or `https://`.
    servers: Vec<String>,
}

enum Transport {
    Plaintext(Client),
    Tls(metaflow_tls::Client),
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
        let (scheme, transport) = if registry.is_encrypted {
            ("https", Transport::Tls(tls_client(tls)?))
        } else {
            ("http", Transport::Plaintext(http::builder().build()?))
        };
        let servers = registry.servers.iter().map(|server| format!("{scheme}://{server}")).collect();
        Ok(Self { transport, servers })
    }

    /// Tries the servers in order and returns the first successful response. `request` receives a server's
    /// base URL, such as `http://10.0.0.7:2379`.
    pub(super) async fn fetch<T: DeserializeOwned>(
        &self,
        request: impl Fn(&Client, &str) -> RequestBuilder,
    ) -> anyhow::Result<T> {
        self.response(request).await.map(|(_, response)| response)
    }

    /// Like `fetch`, but also returns the response headers.
    pub(super) async fn response<T: DeserializeOwned>(
        &self,
        request: impl Fn(&Client, &str) -> RequestBuilder,
    ) -> anyhow::Result<(HeaderMap, T)> {
        let client = match &self.transport {
            Transport::Plaintext(client) => client.clone(),
            Transport::Tls(tls) => tls.http()?,
        };
        let mut failed = None;
        for server in &self.servers {
            match read_up_to(request(&client, server), REGISTRY_BYTES_MAX).await.and_then(parse) {
                Ok(response) => return Ok(response),
                Err(error) => failed = Some(error.context(format!("failed to query {server}"))),
            }
        }
        Err(failed.context("no server is configured")?)
    }
}

fn parse<T: DeserializeOwned>(response: BufferedResponse) -> anyhow::Result<(HeaderMap, T)> {
    let BufferedResponse { status, headers, body } = response;
    let start = || String::from_utf8_lossy(&body[..body.len().min(200)]).trim().to_owned();
    ensure!(status.is_success(), "server returned {status}: {}", start());
    // Every value follows one of these bytes. Counting those inside strings too errs on the safe side.
    let values = body.iter().filter(|byte| b",[{".contains(byte)).count();
    ensure!(values <= REGISTRY_VALUES_MAX, "the response has more than {REGISTRY_VALUES_MAX} values");
    let response = serde_json::from_slice(&body);
    Ok((headers, response.with_context(|| format!("unexpected response: {}", start()))?))
}

pub(super) struct BufferedResponse {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Vec<u8>,
}

/// Sends a request and reads the response, up to a size limit. A request without a timeout gets the default.
pub(super) async fn read(request: RequestBuilder) -> anyhow::Result<BufferedResponse> {
    read_up_to(request, RESPONSE_BYTES_MAX).await
}

async fn read_up_to(request: RequestBuilder, bytes_max: usize) -> anyhow::Result<BufferedResponse> {
    let (client, request) = request.build_split();
    let mut request = request.map_err(http::Error::from)?;
    request.timeout_mut().get_or_insert(RESPONSE_TIMEOUT);
    let mut response = client.execute(request).await.map_err(http::Error::from)?;
    let body = http::read_body(&mut response, bytes_max).await?;
    Ok(BufferedResponse { status: response.status(), headers: std::mem::take(response.headers_mut()), body })
}

/// Starts a mock server that responds with JSON. `response` receives each request's lowercased head and its
/// body.
#[cfg(test)]
pub(super) async fn serve(
    response: impl Fn(&str, &str) -> serde_json::Value + Send + 'static,
) -> (String, tokio_util::task::AbortOnDropHandle<()>) {
    serve_strings(move |head, body| match response(head, body) {
        serde_json::Value::Null => Err(403),
        json => Ok(json.to_string()),
    })
    .await
}

/// Like `serve`, but `response` returns a string body or an error status.
#[cfg(test)]
pub(super) async fn serve_strings(
    response: impl Fn(&str, &str) -> Result<String, u16> + Send + 'static,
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
            let response = response(&head, &String::from_utf8(body).unwrap());
            let (status, text) = response.map_or_else(|status| (status, String::new()), |text| (200, text));
            let length = text.len();
            let head = format!("HTTP/1.1 {status} \r\nconnection: close\r\ncontent-length: {length}\r\n\r\n");
            client.write_all(format!("{head}{text}").as_bytes()).await.unwrap();
        }
    });
    (address, tokio_util::task::AbortOnDropHandle::new(serving))
}
