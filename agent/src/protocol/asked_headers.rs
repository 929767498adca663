//! Headers and metadata that the configuration asks for. Rows have them as attributes, by the names that
//! OpenTelemetry gives them.

use metaflow_schema::attributes::{self, VALUE_BYTES_MAX};

use super::text::{text, trim};
use crate::session::{
    Config,
    redact::{self, Ids},
};

/// Begins of the attributes' names. The header's own name follows.
pub(crate) const HTTP_REQUEST: &str = "http.request.header.";
pub(crate) const HTTP_RESPONSE: &str = "http.response.header.";
pub(crate) const GRPC_REQUEST: &str = "rpc.request.metadata.";
pub(crate) const GRPC_RESPONSE: &str = "rpc.response.metadata.";

/// The value of a header as it may be stored.
pub(crate) fn value(config: &Config, value: &[u8]) -> String {
    let value = redact::free_text(config, trim(value), Ids::Keep, VALUE_BYTES_MAX);
    redact::patterns(config, value.as_bytes()).map_or(value, |masked| text(&masked, VALUE_BYTES_MAX))
}

/// Adds a header to the attributes of a message. `begin` is one of those above.
pub(crate) fn add(attributes: &mut String, begin: &str, name: &str, value: &str) {
    attributes::add(attributes, &format!("{begin}{}", name.to_ascii_lowercase()), value);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_lose_their_secrets_and_have_a_limit() {
        let check =
            |input: &str, expected: &str| assert_eq!(value(&Config::default(), input.as_bytes()), expected);
        check(" acme ", "acme");
        check(
            "application/vnd.docker.distribution.manifest.v2+json",
            "application/vnd.docker.distribution.manifest.v2+json",
        );
        check("https://joe:pw@shop/cart?token=abc&page=2", "https://*@shop/cart?token=?&page=2");
        check("bearer abc", "bearer ?");
        check("eyJhbGciOiJIUzI1NiJ9.e30.abc", "?");
        check("password=hunter2 page=2", "password=? page=2");
        check(r#"{"password":"hunter2"}"#, "{?");
        check(&"a".repeat(300), &format!("{}\u{2026}", "a".repeat(253)));
    }
}
