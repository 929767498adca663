//! The CLI's HTTP client.

mod calls;
mod installed;
pub(crate) mod node_responses;

use std::{ops::ControlFlow, path::PathBuf, time::Duration};

use metaflow_api::{Endpoint, OptStatus, query::Partial, query_pairs};
use metaflow_tls::{ClientFiles, HTTP_1, http};
use reqwest::{
    Method, Response, StatusCode, Url,
    header::{self, HeaderValue},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::Failure;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum response size. Nodes send less, but something else may be listening on the address.
const RESPONSE_BYTES_MAX: usize = 1 << 30;
/// Maximum line length in a streamed response.
const LINE_BYTES_MAX: usize = 4 << 20;

/// Help heading that separates these options from the subcommand's own.
const HEADING: &str = "Connection";

/// The node to connect to, and how to authenticate.
#[derive(Debug, clap::Args)]
pub struct ConnectionOptions {
    /// The node's HTTP URL.
    #[arg(long, global = true, help_heading = HEADING, env = "METAFLOW_URL")]
    #[arg(default_value = "http://127.0.0.1:20416")]
    url: String,
    /// Token for a node that has a tokens file. Prefer the environment variable, because other users can see
    /// command-line arguments. For this host's packaged node, the default is in /etc/metaflow/admin.token.
    #[arg(long, global = true, help_heading = HEADING, env = "METAFLOW_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// Forward the request to this node, by ID or name.
    #[arg(long, global = true, help_heading = HEADING, env = "METAFLOW_MEMBER", value_name = "NODE")]
    member: Option<String>,
    /// CA certificate (PEM) used to verify the node. Required for https://.
    #[arg(long, global = true, help_heading = HEADING, env = "METAFLOW_CA", value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Allow sending the token to another machine without TLS.
    #[arg(long, global = true, help_heading = HEADING)]
    insecure: bool,
}

/// A client for a node's HTTP API.
#[derive(Debug)]
pub struct Client {
    pub(crate) base: String,
    tls: Option<metaflow_tls::Client>,
    token: Option<HeaderValue>,
    member: Option<HeaderValue>,
}

/// The result of a SQL query.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct QueryResult {
    pub(crate) columns: Vec<String>,
    pub(crate) values: Vec<Vec<Value>>,
    #[serde(default)]
    pub(crate) schemas: Vec<metaflow_api::query::ColumnSchema>,
    /// A note on how to interpret the result, or empty.
    #[serde(skip)]
    pub(crate) note: String,
    #[serde(skip)]
    pub(crate) partial: Option<Partial>,
    /// The Unix second at which its counts end, if its range ends later.
    #[serde(skip)]
    pub(crate) counted_until: Option<u32>,
}

/// A result as JSON or YAML. As in the API, it has the key `partial` only if it lacks some regions.
#[derive(Serialize)]
pub(crate) struct Marked<'a, T> {
    #[serde(flatten)]
    pub(crate) data: &'a T,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) partial: Option<&'a Partial>,
}

#[derive(Deserialize)]
#[serde(rename_all = "UPPERCASE")]
struct Envelope {
    opt_status: OptStatus,
    description: String,
    #[serde(rename = "result")]
    result: Option<QueryResult>,
    #[serde(rename = "partial")]
    partial: Option<Partial>,
    #[serde(rename = "counted_until")]
    counted_until: Option<u32>,
}

/// Warns on standard error that a result lacks some regions.
pub(crate) fn warn_if_partial(partial: Option<&Partial>) {
    if let Some(Partial { message, .. }) = partial {
        warn(message);
    }
}

pub(crate) fn warn(message: &str) {
    metaflow_terminal::eprintln(&format_args!("warning: {message}"));
}

impl Client {
    pub fn new(access: &ConnectionOptions) -> Result<Self, Failure> {
        let ConnectionOptions { url, token, member, ca, insecure } = access;
        let base = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
        let base = base.trim_end_matches('/').to_owned();
        let wrong = || Failure::Usage(format!("{url:?} is not a valid URL; use e.g. http://127.0.0.1:20416"));
        let parsed: Url = base.parse().map_err(|_| wrong())?;
        let is_encrypted = match parsed.scheme() {
            "http" => false,
            "https" => true,
            _ => return Err(wrong()),
        };
        let host = parsed.host_str().ok_or_else(wrong)?;
        let tls = match (is_encrypted, ca) {
            (false, _) => None,
            (true, None) => {
                return Err(Failure::Usage(
                    "https:// requires --ca FILE (METAFLOW_CA), the CA that issued the node's certificate"
                        .to_owned(),
                ));
            }
            (true, Some(ca)) => {
                let files = ClientFiles { ca: ca.clone(), identity: None };
                let failed = |error| Failure::Usage(format!("{:#}", anyhow::Error::from(error)));
                Some(metaflow_tls::Client::load(files, HTTP_1).map_err(failed)?)
            }
        };
        if token.is_some() && !is_encrypted && !*insecure && !metaflow_tls::is_local(host) {
            return Err(Failure::Usage(format!(
                "refusing to send the token to {base} without TLS; use https:// or pass --insecure"
            )));
        }
        let token = token.clone().or_else(|| installed::token(&parsed)).map(|token| {
            let mut value = HeaderValue::from_str(&format!("Bearer {}", token.trim()))
                .map_err(|_| Failure::Usage("the token contains invalid characters".to_owned()))?;
            value.set_sensitive(true);
            Ok::<_, Failure>(value)
        });
        let member = member.as_ref().map(|member| {
            HeaderValue::from_str(member)
                .map_err(|_| Failure::Usage(format!("{member:?} is not a valid node name")))
        });
        Ok(Self { base, tls, token: token.transpose()?, member: member.transpose()? })
    }

    /// Runs a SQL query.
    pub(crate) async fn query(
        &self,
        request: &metaflow_api::query::QueryRequest,
    ) -> Result<QueryResult, Failure> {
        let payload = serde_json::to_string(request).expect("strings serialize to JSON");
        let (status, body) = self.request(Method::POST, "/v1/query/", payload).await?;
        let envelope: Envelope = serde_json::from_slice(&body).map_err(|_| {
            Failure::Degraded(format!(
                "{} returned {status} but does not appear to be a MetaFlow node",
                self.base
            ))
        })?;
        match envelope.result {
            Some(response) if envelope.opt_status == OptStatus::Success => {
                warn_if_partial(envelope.partial.as_ref());
                // The description starts with the same warning.
                let warning = envelope.partial.as_ref().map_or("", |partial| &partial.message);
                let note = envelope.description.trim_start_matches(warning).trim_start_matches("; ");
                let Envelope { partial, counted_until, .. } = envelope;
                Ok(QueryResult { note: note.to_owned(), partial, counted_until, ..response })
            }
            _ => Err(failure(status, envelope.description)),
        }
    }

    /// Calls an endpoint.
    pub(crate) async fn call<P: Serialize, R: DeserializeOwned>(
        &self,
        endpoint: &Endpoint<P, R>,
        params: &P,
    ) -> Result<R, Failure> {
        self.call_member(endpoint, "", params).await
    }

    /// Calls an endpoint whose path names a node.
    pub(crate) async fn call_member<P: Serialize, R: DeserializeOwned>(
        &self,
        endpoint: &Endpoint<P, R>,
        node: &str,
        params: &P,
    ) -> Result<R, Failure> {
        let method = match endpoint.method {
            metaflow_api::Method::Get => Method::GET,
            metaflow_api::Method::Post => Method::POST,
            metaflow_api::Method::Delete => Method::DELETE,
        };
        let path = endpoint.path.replace("{node}", node) + &query_string(params);
        self.send(method, &path, None::<&()>).await
    }

    /// Sends a GET request and parses the JSON response.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        self.send(Method::GET, path, None::<&()>).await
    }

    /// Calls the API of Prometheus, Loki or Tempo, which have their own formats for errors.
    pub(crate) async fn get_foreign(&self, path: &str) -> Result<Value, Failure> {
        let (status, body) = self.request(Method::GET, path, String::new()).await?;
        let value: Value = serde_json::from_slice(&body).unwrap_or_default();
        if status.is_success() && value.is_object() {
            return Ok(value);
        }
        let message = value["error"].as_str().or_else(|| value["DESCRIPTION"].as_str());
        let text = String::from_utf8_lossy(&body);
        Err(failure(status, format!("{:.2000}", message.unwrap_or_else(|| text.trim()))))
    }

    /// Sends a request (POST, PUT, DELETE) with an optional JSON body. Use `()` for an empty response.
    pub async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&impl Serialize>,
    ) -> Result<T, Failure> {
        let body = match body.map(serde_json::to_string) {
            Some(Err(error)) => {
                return Err(Failure::Usage(format!("failed to serialize the request for {path}: {error}")));
            }
            Some(Ok(body)) => body,
            None => String::new(),
        };
        let (status, response) = self.request(method, path, body).await?;
        let response: &[u8] = if response.is_empty() { b"null" } else { &response };
        if let Ok(value) = serde_json::from_slice(response)
            && status.is_success()
        {
            return Ok(value);
        }
        match serde_json::from_slice::<Envelope>(response) {
            Ok(envelope) => Err(failure(status, envelope.description)),
            Err(_) => {
                Err(Failure::Degraded(format!("{}{path} returned {status} without valid JSON", self.base)))
            }
        }
    }

    /// Sends one request on a new connection. The body, if any, is JSON.
    async fn request(
        &self,
        method: Method,
        path: &str,
        body: String,
    ) -> Result<(StatusCode, Vec<u8>), Failure> {
        let exchange = async {
            let mut response = self.open(method, path, body).await?;
            Ok((response.status(), http::read_body(&mut response, RESPONSE_BYTES_MAX).await?))
        };
        let result = tokio::time::timeout(metaflow_api::response_timeout(path), exchange)
            .await
            .unwrap_or(Err(http::Error::Timeout));
        result.map_err(|error| self.unreachable(&error))
    }

    /// Reads a streamed response line by line until it ends or `take` returns `Break`.
    pub(crate) async fn lines(
        &self,
        path: &str,
        mut take: impl FnMut(&str) -> Result<ControlFlow<()>, Failure>,
    ) -> Result<(), Failure> {
        let broken = |error| self.unreachable(&error);
        let mut response = self.open_stream(Method::GET, path, String::new()).await?;
        let mut text = Vec::new();
        while let Some(part) = response.chunk().await.map_err(|error| broken(error.into()))? {
            text.extend_from_slice(&part);
            while let Some(end) = text.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = text.drain(..=end).collect();
                if take(String::from_utf8_lossy(&line[..end]).as_ref())?.is_break() {
                    return Ok(());
                }
            }
            if text.len() > LINE_BYTES_MAX {
                return Err(Failure::Degraded(format!("{}{path} sent a line that is too long", self.base)));
            }
        }
        Err(Failure::Degraded("the node closed the stream".to_owned()))
    }

    /// Like `open`, but fails unless the status is a success.
    async fn open_stream(&self, method: Method, path: &str, body: String) -> Result<Response, Failure> {
        let broken = |error| self.unreachable(&error);
        let mut response = self.open(method, path, body).await.map_err(broken)?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body = http::read_body(&mut response, RESPONSE_BYTES_MAX).await.map_err(broken)?;
        Err(match serde_json::from_slice::<Envelope>(&body) {
            Ok(envelope) => failure(status, envelope.description),
            Err(_) => Failure::Degraded(format!("{}{path} returned {status}", self.base)),
        })
    }

    /// Sends a request and waits for the response headers.
    async fn open(&self, method: Method, path: &str, body: String) -> Result<Response, http::Error> {
        let builder = match &self.tls {
            Some(tls) => tls.http_builder()?,
            None => http::direct(http::builder()),
        };
        let client = builder.connect_timeout(CONNECT_TIMEOUT).build()?;
        let mut request = client.request(method.clone(), format!("{}{path}", self.base));
        if let Some(token) = &self.token {
            request = request.header(header::AUTHORIZATION, token);
        }
        if let Some(member) = &self.member {
            request = request.header(metaflow_api::MEMBER_HEADER, member);
        }
        // Nodes require this header on mutating requests, even without a body.
        if method != Method::GET {
            request = request.header(header::CONTENT_TYPE, "application/json");
        }
        Ok(request.body(body).send().await?)
    }

    /// The node's URL, for links to its UI.
    pub(crate) fn url(&self) -> &str {
        &self.base
    }

    fn unreachable(&self, cause: &http::Error) -> Failure {
        Failure::Unreachable(format!(
            "cannot reach a node at {}: {cause}; check that it is running and that --url (METAFLOW_URL) is \
             correct",
            self.base
        ))
    }
}

/// The encoded parameters with a leading `?`, or an empty string if none is set.
pub(crate) fn query_string(params: &impl Serialize) -> String {
    // The base URL is irrelevant, because only the query string is used.
    let url = reqwest::Url::parse_with_params("http://node/", query_pairs(params));
    let query = url.as_ref().ok().and_then(reqwest::Url::query).filter(|query| !query.is_empty());
    query.map_or_else(String::new, |query| format!("?{query}"))
}

/// Maps an error status to a failure: 409 means unsafe, and other 4xx statuses mean invalid usage.
fn failure(status: StatusCode, description: String) -> Failure {
    match status {
        StatusCode::CONFLICT => Failure::Unsafe(description),
        StatusCode::TOO_MANY_REQUESTS => Failure::Degraded(description),
        _ if status.is_client_error() => Failure::Usage(description),
        _ => Failure::Degraded(description),
    }
}

#[cfg(test)]
mod tests {
    use metaflow_api::inspect::EventFilter;

    use super::*;

    #[test]
    fn parameters_are_encoded_and_unset_ones_omitted() {
        let filter =
            EventFilter { node: Some("a b&c/é".to_owned()), limit: Some(7), ..EventFilter::default() };
        assert_eq!(query_string(&filter), "?limit=7&node=a+b%26c%2F%C3%A9");
        assert_eq!(query_string(&EventFilter::default()), "");
    }

    #[test]
    fn invalid_urls_and_unsafe_tokens_are_rejected() {
        let check = |url: &str, token: Option<&str>, insecure, part: Option<&str>| {
            let token = token.map(str::to_owned);
            let made = Client::new(&ConnectionOptions {
                url: url.to_owned(),
                token,
                member: None,
                ca: None,
                insecure,
            });
            match (made, part) {
                (Ok(client), None) => {
                    assert!(!format!("{client:?}").contains("mf_1"));
                }
                (Err(error), Some(part)) => assert!(error.to_string().contains(part), "{url}: {error}"),
                (made, _) => panic!("{url}: {made:?}"),
            }
        };
        check("127.0.0.1:20416", Some("mf_1"), false, None);
        check("http://[::1]:20416/", Some("mf_1"), false, None);
        check("http://10.0.0.1:20416", None, false, None);
        check("http://10.0.0.1:20416", Some("mf_1"), true, None);
        check("http://10.0.0.1:20416", Some("mf_1"), false, Some("without TLS"));
        check("https://10.0.0.1:20416", Some("mf_1"), false, Some("--ca"));
        check("http://127.0.0.1", Some("mf\n1"), false, Some("token"));
        check("ftp://127.0.0.1", None, false, Some("not a valid URL"));
        check("http://", None, false, Some("not a valid URL"));
        check("a b", None, false, Some("not a valid URL"));
    }
}
