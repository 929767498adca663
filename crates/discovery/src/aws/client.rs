//! Minimal AWS client: SigV4 requests and XML responses.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use http::{Request, Response};
use metaflow_tls::{ClientFiles, HTTP_1};
use reqsign_aws_v4::{Credential, DefaultCredentialProvider, EMPTY_STRING_SHA256, RequestSigner};
use reqsign_core::{Context, FileRead, HttpSend, OsEnv, ProvideCredential, Signer, crypto::CryptoProvider};
use reqwest::{RequestBuilder, Url};
use ring::{
    digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest},
    hmac,
};
use roxmltree::{Document, Node};

use crate::http::{BufferedResponse, read};

/// Connect timeout. Without it, a host outside AWS would hang waiting for the metadata service.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of pages per list, or about 100,000 resources.
const PAGES_MAX: usize = 200;
/// Environment variable that overrides the endpoint, for AWS-compatible services. The AWS tools honor it too.
const ENDPOINT: &str = "AWS_ENDPOINT_URL";

const NO_CREDENTIALS: &str = "no AWS credentials found: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
     attach an IAM role to the machine";

/// An AWS service and its API version.
pub(super) struct Api(pub(super) &'static str, pub(super) &'static str);

pub(super) struct Client {
    http: Http,
    region: String,
    /// Endpoint override for all requests. Otherwise each service has its own endpoint.
    endpoint: Option<String>,
    signer: Signer<Credential>,
}

impl Client {
    /// Credentials are resolved as the AWS tools do: from the environment, from files, or from the role of
    /// the instance or pod.
    pub(super) fn new(region: &str) -> anyhow::Result<Self> {
        let credentials = DefaultCredentialProvider::builder().no_sso().no_process().build();
        Self::with(region, std::env::var(ENDPOINT).ok(), credentials)
    }

    pub(super) fn with(
        region: &str,
        endpoint: Option<String>,
        credentials: impl ProvideCredential<Credential = Credential>,
    ) -> anyhow::Result<Self> {
        let ca = metaflow_tls::system_ca_bundle();
        let ca = ca.context("no system CA bundle found: install ca-certificates")?;
        let http = Http { tls: metaflow_tls::Client::load(ClientFiles { ca, identity: None }, HTTP_1)? };
        let context = Context::new().with_env(OsEnv).with_file_read(Files).with_crypto(Ring);
        let context = context.with_http_send(http.clone());
        let signer = Signer::new(context, credentials, RequestSigner::new("sts", region));
        Ok(Self { http, region: region.to_owned(), endpoint, signer })
    }

    /// Requests a paginated list and passes each page to `take`. `next` holds the name of the pagination
    /// token in requests and in responses.
    pub(super) async fn list(
        &self,
        api: &Api,
        params: &[(&str, &str)],
        next: (&str, &str),
        mut take: impl FnMut(Node<'_, '_>),
    ) -> anyhow::Result<()> {
        let mut token = String::new();
        for _ in 0..PAGES_MAX {
            let mut params = params.to_vec();
            if !token.is_empty() {
                params.push((next.0, &token));
            }
            let response = self.request(api, &params).await?;
            let document = Document::parse(&response)?;
            take(document.root_element());
            token = text(document.root_element(), next.1).to_owned();
            if token.is_empty() {
                return Ok(());
            }
        }
        bail!("{params:?} has more than {PAGES_MAX} pages")
    }

    /// Sends a signed request and returns the XML response.
    pub(super) async fn request(&self, api: &Api, params: &[(&str, &str)]) -> anyhow::Result<String> {
        let Api(service, version) = api;
        let endpoint = self.endpoint.clone().unwrap_or_else(|| {
            let country = if self.region.starts_with("cn-") { ".cn" } else { "" };
            format!("https://{service}.{}.amazonaws.com{country}", self.region)
        });
        let url = Url::parse_with_params(&endpoint, params.iter().chain(&[("Version", *version)]))?;
        let request =
            Request::get(url.as_str()).header("x-amz-content-sha256", EMPTY_STRING_SHA256).body(())?;
        let (mut head, ()) = request.into_parts();
        let signer = self.signer.clone().with_request_signer(RequestSigner::new(service, &self.region));
        signer.sign(&mut head, None).await.context(NO_CREDENTIALS)?;
        let response = self.http.send(Request::from_parts(head, Bytes::new())).await?;
        let status = response.status();
        let response = String::from_utf8(response.into_body().into())?;
        if !status.is_success() {
            let document = Document::parse(&response).ok();
            let errors = document.iter().flat_map(|document| document.descendants());
            let message = errors.filter(|node| node.has_tag_name("Message")).find_map(|node| node.text());
            bail!("AWS rejected {}: {status} {}", params[0].1, message.unwrap_or_default());
        }
        Ok(response)
    }
}

/// Returns the text of a descendant such as `placement/availabilityZone`, or an empty string if there is
/// none.
pub(super) fn text<'a>(node: Node<'a, '_>, path: &str) -> &'a str {
    descendant(node, path).and_then(|node| node.text()).unwrap_or_default()
}

/// Returns the items of a descendant list element.
pub(super) fn items<'a, 'i>(node: Node<'a, 'i>, path: &str) -> Vec<Node<'a, 'i>> {
    descendant(node, path).map(|list| list.children().filter(Node::is_element).collect()).unwrap_or_default()
}

fn descendant<'a, 'i>(node: Node<'a, 'i>, path: &str) -> Option<Node<'a, 'i>> {
    // Responses have a single namespace and no duplicate names.
    let child = |node: Node<'a, 'i>, name| node.children().find(|child| child.tag_name().name() == name);
    path.split('/').try_fold(node, child)
}

/// Cryptographic primitives for request signing.
#[derive(Debug)]
struct Ring;

impl CryptoProvider for Ring {
    fn sha1(&self, input: &[u8]) -> reqsign_core::Result<[u8; 20]> {
        bytes_of(&digest(&SHA1_FOR_LEGACY_USE_ONLY, input))
    }

    fn sha256(&self, input: &[u8]) -> reqsign_core::Result<[u8; 32]> {
        bytes_of(&digest(&SHA256, input))
    }

    fn hmac_sha1(&self, key: &[u8], input: &[u8]) -> reqsign_core::Result<[u8; 20]> {
        bytes_of(&hmac::sign(&hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key), input))
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> reqsign_core::Result<[u8; 32]> {
        bytes_of(&hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input))
    }
}

fn bytes_of<const N: usize>(hash: &impl AsRef<[u8]>) -> reqsign_core::Result<[u8; N]> {
    hash.as_ref().try_into().map_err(|_| reqsign_core::Error::unexpected("unexpected hash length"))
}

#[derive(Debug)]
struct Files;

impl FileRead for Files {
    async fn file_read(&self, path: &str) -> reqsign_core::Result<Vec<u8>> {
        tokio::fs::read(Path::new(path))
            .await
            .map_err(|error| reqsign_core::Error::unexpected(error.to_string()))
    }
}

/// HTTP client that opens one connection per request, since there are only a few per minute.
#[derive(Debug, Clone)]
struct Http {
    tls: metaflow_tls::Client,
}

impl HttpSend for Http {
    async fn http_send(&self, request: Request<Bytes>) -> reqsign_core::Result<Response<Bytes>> {
        self.send(request).await.map_err(|error| reqsign_core::Error::unexpected(format!("{error:#}")))
    }
}

impl Http {
    async fn send(&self, request: Request<Bytes>) -> anyhow::Result<Response<Bytes>> {
        let host = request.uri().host().context("URL has no host")?.to_owned();
        let client = self.tls.http_builder()?.connect_timeout(CONNECT_TIMEOUT).build()?;
        let request = request.try_into().map_err(metaflow_tls::http::Error::from)?;
        let request = RequestBuilder::from_parts(client, request).timeout(RESPONSE_TIMEOUT);
        let BufferedResponse { status, headers, body } =
            read(request).await.with_context(|| format!("failed to query {host}"))?;
        let mut response = Response::new(body.into());
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        Ok(response)
    }
}
