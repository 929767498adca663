//! Finds AWS credentials and signs requests with them (SigV4), for discovery and for backups to S3.

use std::{path::Path, time::Duration};

use anyhow::Context as _;
use bytes::Bytes;
use http::{Request, Response, request::Parts};
use metaflow_tls::{ClientFiles, HTTP_1, http::read_body};
use reqsign_aws_v4::{Credential, DefaultCredentialProvider, RequestSigner, StaticCredentialProvider};
use reqsign_core::{Context, FileRead, HttpSend, OsEnv, ProvideCredential, Signer, crypto::CryptoProvider};
use reqwest::RequestBuilder;
use ring::{
    digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest},
    hmac,
};

/// Without it, a host outside AWS would hang waiting for the metadata service.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const CREDENTIALS_TIMEOUT: Duration = Duration::from_secs(30);
const CREDENTIALS_BYTES_MAX: usize = 1 << 20;

const NO_CREDENTIALS: &str = "no AWS credentials found: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
     attach an IAM role to the machine";

/// The credentials and the HTTP client for one region. Clones share both.
#[derive(Debug, Clone)]
pub struct Session {
    region: String,
    /// Replaces the endpoints of all services, for AWS-compatible ones.
    endpoint: Option<String>,
    http: Http,
    signer: Signer<Credential>,
}

impl Session {
    /// Credentials are resolved as the AWS tools do: from the environment, from files, or from the role of
    /// the instance or pod. `AWS_ENDPOINT_URL` is honored too.
    pub fn new(region: &str) -> anyhow::Result<Self> {
        let credentials = DefaultCredentialProvider::builder().no_sso().no_process().build();
        Self::with(region, std::env::var("AWS_ENDPOINT_URL").ok(), credentials)
    }

    /// A session with this access key.
    pub fn with_key(region: &str, endpoint: Option<String>, id: &str, secret: &str) -> anyhow::Result<Self> {
        Self::with(region, endpoint, StaticCredentialProvider::new(id, secret))
    }

    fn with(
        region: &str,
        endpoint: Option<String>,
        credentials: impl ProvideCredential<Credential = Credential>,
    ) -> anyhow::Result<Self> {
        let ca = metaflow_tls::system_ca_bundle();
        let ca = ca.context("no system CA bundle found: install ca-certificates")?;
        let tls = metaflow_tls::Client::load(ClientFiles { ca, identity: None }, HTTP_1)?;
        let http = Http(tls.http_builder()?.connect_timeout(CONNECT_TIMEOUT).build()?);
        let context = Context::new().with_env(OsEnv).with_file_read(Files).with_crypto(Ring);
        let context = context.with_http_send(http.clone());
        let signer = Signer::new(context, credentials, RequestSigner::new("sts", region));
        Ok(Self { region: region.to_owned(), endpoint, http, signer })
    }

    /// The URL of a service such as `s3`, without a trailing slash.
    pub fn endpoint(&self, service: &str) -> String {
        let country = if self.region.starts_with("cn-") { ".cn" } else { "" };
        let own = || format!("https://{service}.{}.amazonaws.com{country}", self.region);
        self.endpoint.as_ref().map_or_else(own, |url| url.trim_end_matches('/').to_owned())
    }

    /// Signs a request. Its body is covered only if the head has an `x-amz-content-sha256`.
    pub async fn sign(
        &self,
        service: &str,
        mut head: Parts,
        body: reqwest::Body,
    ) -> anyhow::Result<RequestBuilder> {
        let signer = self.signer.clone().with_request_signer(RequestSigner::new(service, &self.region));
        signer.sign(&mut head, None).await.context(NO_CREDENTIALS)?;
        Ok(self.http.prepare(Request::from_parts(head, body))?)
    }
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

#[derive(Debug, Clone)]
struct Http(reqwest::Client);

impl Http {
    fn prepare(&self, request: Request<reqwest::Body>) -> Result<RequestBuilder, metaflow_tls::http::Error> {
        Ok(RequestBuilder::from_parts(self.0.clone(), request.try_into()?))
    }

    async fn fetch(&self, request: Request<Bytes>) -> Result<Response<Bytes>, metaflow_tls::http::Error> {
        let mut received = self.prepare(request.map(Into::into))?.timeout(CREDENTIALS_TIMEOUT).send().await?;
        let mut response = Response::new(read_body(&mut received, CREDENTIALS_BYTES_MAX).await?.into());
        (*response.status_mut(), *response.headers_mut()) = (received.status(), received.headers().clone());
        Ok(response)
    }
}

impl HttpSend for Http {
    async fn http_send(&self, request: Request<Bytes>) -> reqsign_core::Result<Response<Bytes>> {
        let host = request.uri().host().unwrap_or_default().to_owned();
        let failed = |error| reqsign_core::Error::unexpected(format!("failed to query {host}: {error}"));
        self.fetch(request).await.map_err(failed)
    }
}
