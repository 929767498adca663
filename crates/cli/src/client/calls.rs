//! Typed calls to endpoints that take a JSON body or a name in their path.

use metaflow_api::{Body, Endpoint};
use reqwest::Method;
use serde::{Serialize, de::DeserializeOwned};

use crate::{Client, Failure};

impl Client {
    pub(crate) async fn post<T: Serialize, R: DeserializeOwned>(
        &self,
        endpoint: &Endpoint<Body<T>, R>,
        body: &T,
    ) -> Result<R, Failure> {
        self.send(Method::POST, endpoint.path, Some(body)).await
    }

    /// Calls an endpoint whose path ends with a parameter.
    pub(crate) async fn get_named<P, R: DeserializeOwned>(
        &self,
        endpoint: &Endpoint<P, R>,
        name: &str,
    ) -> Result<R, Failure> {
        let prefix = endpoint.path.split('{').next().unwrap_or_default();
        self.get(&format!("{prefix}{}", encoded(name)?)).await
    }
}

/// Percent-encodes all characters with a special meaning in URLs.
fn encoded(text: &str) -> Result<String, Failure> {
    if text.is_empty() {
        return Err(Failure::Usage("the name must not be empty".to_owned()));
    }
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.~:".contains(byte);
    Ok(text
        .bytes()
        .map(|byte| if is_plain(&byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect())
}

#[cfg(test)]
mod tests {
    use metaflow_api::agents::AgentFilter;

    use super::*;
    use crate::client::query_string;

    #[test]
    fn names_are_encoded_and_unset_filters_omitted() {
        let (group, status) = (Some("a b&c".into()), "ok".parse().ok());
        let filter = AgentFilter { group, status, ..AgentFilter::default() };
        assert_eq!(query_string(&filter), "?group=a+b%26c&status=ok");
        assert_eq!(encoded("é/..").unwrap(), "%C3%A9%2F..");
        assert!(encoded("").is_err());
    }
}
