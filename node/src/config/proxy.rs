//! Login through a reverse proxy that authenticates users and names them in a header.

use std::net::IpAddr;

use anyhow::ensure;
use axum::http::HeaderName;
use metaflow_actors::metadata::address_matcher::AddressMatcher;
use metaflow_schema::address::ip_cell;
use serde::Deserialize;

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ProxyLogin {
    /// The addresses or networks that the proxy connects from. The headers are ignored on all other
    /// connections, so an empty list disables this login.
    pub trusted_addresses: Vec<String>,
    pub user_header: String,
    /// A header with the user's groups, separated by commas.
    pub groups_header: Option<String>,
}

impl Default for ProxyLogin {
    fn default() -> Self {
        Self { trusted_addresses: vec![], user_header: "X-Forwarded-User".to_owned(), groups_header: None }
    }
}

impl ProxyLogin {
    pub(crate) fn trusts(&self, address: IpAddr) -> bool {
        let address = u128::from_be_bytes(ip_cell(address));
        self.trusted_addresses.iter().filter_map(|text| network(text)).any(|network| {
            (u128::from_be_bytes(network.ip) ^ address).leading_zeros() >= u32::from(network.prefix_length)
        })
    }

    pub(super) fn check(&self, has_tokens: bool) -> anyhow::Result<()> {
        let Self { trusted_addresses, user_header, groups_header } = self;
        for text in trusted_addresses {
            ensure!(
                network(text).is_some(),
                "proxy_login.trusted_addresses: {text:?} must be the proxy's IP address or network, such as \
                 10.0.0.7 or 10.0.0.0/28"
            );
        }
        for (key, name) in [("user_header", Some(user_header)), ("groups_header", groups_header.as_ref())] {
            ensure!(
                name.is_none_or(|name| name.parse::<HeaderName>().is_ok()),
                "proxy_login.{key} must be the name of an HTTP header"
            );
        }
        ensure!(
            trusted_addresses.is_empty() || has_tokens,
            "proxy_login.trusted_addresses requires http.tokens_file: without it, clients that bypass the \
             proxy have full access"
        );
        Ok(())
    }
}

/// `None` unless the text is an address, or a network other than the whole Internet.
fn network(text: &str) -> Option<AddressMatcher> {
    /// The length of `0.0.0.0/0`.
    const ALL_IPV4: u8 = 96;
    let is_all =
        |it: &AddressMatcher| it.prefix_length == 0 || (it.prefix_length == ALL_IPV4 && text.contains('.'));
    AddressMatcher::parse(text).filter(|it| it.port == 0 && !is_all(it))
}
