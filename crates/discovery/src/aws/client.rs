//! Minimal AWS client: SigV4 requests and XML responses.

use std::time::Duration;

use anyhow::{Context as _, bail};
use http::Request;
use metaflow_aws::Session;
use reqwest::Url;
use roxmltree::{Document, Node};

use crate::http::{BufferedResponse, read};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of pages per list, or about 100,000 resources.
const PAGES_MAX: usize = 200;
/// The SHA-256 of an empty body.
const EMPTY_DIGEST: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

/// An AWS service and its API version.
pub(super) struct Api(pub(super) &'static str, pub(super) &'static str);

pub(super) struct Client(pub(super) Session);

impl Client {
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
        let endpoint = self.0.endpoint(service);
        let url = Url::parse_with_params(&endpoint, params.iter().chain(&[("Version", *version)]))?;
        let request = Request::get(url.as_str()).header("x-amz-content-sha256", EMPTY_DIGEST).body(())?;
        let request = self.0.sign(service, request.into_parts().0, Vec::new().into()).await?;
        let BufferedResponse { status, body, .. } = read(request.timeout(RESPONSE_TIMEOUT))
            .await
            .with_context(|| format!("failed to query {}", url.host_str().unwrap_or_default()))?;
        let response = String::from_utf8(body)?;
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
