//! Sends a new member's requests. The token is sent only to a node that has proved to be of its CA.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use metaflow_tls::http;
use reqwest::{Client, ClientBuilder, StatusCode, Url};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep};

use crate::authority::{Role, generate_key, signing_request};
use crate::protocol::{CA_PATH, HTTP_PORT, Join, Joined, join_path, pinned};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A tokens file is the largest part.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// How long to wait for a node that is starting, as the first one is until its store runs.
const STARTING_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A node whose CA is the one that a token pins.
pub struct Signer {
    pub ca: String,
    pub(crate) url: Url,
    client: Client,
    token: String,
}

/// A node's error response.
#[derive(Debug, Default, Deserialize)]
struct Refusal {
    #[serde(skip)]
    status: StatusCode,
    #[serde(rename = "DESCRIPTION")]
    description: String,
}

impl Signer {
    /// `address` is a host name or IP address, optionally with the HTTP port.
    pub async fn connect(address: &str, token: &str) -> Result<Self> {
        let (url, token) = (url(address)?, token.trim());
        let (secret, _) = token.split_once('.').context(
            "that is not a join token: use one from `metaflow init`, or from `metaflow ctl token create` \
             with the scope join-node, join-store or join-agent",
        )?;
        let ca: String = post(&build(http::unverified())?, &url, CA_PATH, None, &()).await?;
        ensure!(
            pinned(secret, &ca) == token,
            "{url} has another CA than the token: it belongs to another cluster, the token is incomplete, or \
             the connection is being intercepted"
        );
        Ok(Self { client: build(http::trusting(&ca)?)?, ca, url, token: token.to_owned() })
    }

    /// Returns a new key, and the response for it.
    pub async fn join(&self, role: Role, request: Join) -> Result<(String, Joined)> {
        let key = generate_key()?;
        let request = Join { signing_request: signing_request(&key)?, ..request };
        let deadline = Instant::now() + STARTING_TIMEOUT;
        let is_busy = |it: &Refusal| {
            [StatusCode::SERVICE_UNAVAILABLE, StatusCode::TOO_MANY_REQUESTS].contains(&it.status)
        };
        loop {
            match post(&self.client, &self.url, join_path(role), Some(&self.token), &request).await {
                Err(error) if error.downcast_ref().is_some_and(is_busy) && Instant::now() < deadline => {
                    sleep(RETRY_INTERVAL).await;
                }
                result => return Ok((key, result?)),
            }
        }
    }
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.description)
    }
}

impl std::error::Error for Refusal {}

pub(crate) fn url(address: &str) -> Result<Url> {
    let address = address.trim_start_matches("https://").trim_end_matches('/');
    let authority = match address.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, HTTP_PORT).to_string(),
        Err(_) if address.rsplit_once(':').is_some_and(|(_, port)| !port.ends_with(']')) => {
            address.to_owned()
        }
        Err(_) => format!("{address}:{HTTP_PORT}"),
    };
    let url = format!("https://{authority}").parse().ok().filter(|url: &Url| url.path() == "/");
    url.with_context(|| format!("{address:?} is not a node's address, such as 10.0.0.11"))
}

pub(crate) fn build(builder: ClientBuilder) -> Result<Client> {
    Ok(http::direct(builder).connect_timeout(CONNECT_TIMEOUT).timeout(REQUEST_TIMEOUT).build()?)
}

pub(crate) async fn post<T: DeserializeOwned>(
    client: &Client,
    url: &Url,
    path: &str,
    token: Option<&str>,
    body: &(impl Serialize + Sync),
) -> Result<T> {
    let request = client.post(url.join(path)?).header("content-type", "application/json");
    let request = token.into_iter().fold(request, reqwest::RequestBuilder::bearer_auth);
    let exchange = async {
        let mut response = request.body(serde_json::to_vec(body)?).send().await.map_err(http::Error::from)?;
        anyhow::Ok((response.status(), http::read_body(&mut response, RESPONSE_BYTES_MAX).await?))
    };
    let (status, body) = exchange.await.with_context(|| format!("failed to reach {url}"))?;
    if let Some(value) = serde_json::from_slice(&body).ok().filter(|_| status.is_success()) {
        return Ok(value);
    }
    match serde_json::from_slice(&body) {
        Ok(refusal) => Err(Refusal { status, ..refusal }).with_context(|| format!("{url} refused")),
        Err(_) => bail!("{url} returned {status}, and does not appear to be a MetaFlow node"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_gets_the_default_port() {
        for (address, expected) in [
            ("10.0.0.1", Some("https://10.0.0.1:20416/")),
            ("fd00::1", Some("https://[fd00::1]:20416/")),
            ("[fd00::1]", Some("https://[fd00::1]:20416/")),
            ("https://n1.example:8/", Some("https://n1.example:8/")),
            ("http://n1", None),
            ("", None),
        ] {
            assert_eq!(url(address).ok().as_ref().map(Url::as_str), expected, "{address}");
        }
    }
}
