//! Headers and gRPC metadata that the configuration selects for capture. Rows carry them as attributes, named
//! according to OpenTelemetry conventions.

use metaflow_schema::attributes::{self, VALUE_BYTES_MAX};

use crate::Config;
use crate::parser::text::{text, trim};
use crate::redact::{self, Ids};

/// Attribute name prefixes, followed by the header name.
pub(crate) const HTTP_REQUEST: &str = "http.request.header.";
pub(crate) const HTTP_RESPONSE: &str = "http.response.header.";
pub(crate) const GRPC_REQUEST: &str = "rpc.request.metadata.";
pub(crate) const GRPC_RESPONSE: &str = "rpc.response.metadata.";

/// Returns a header value redacted and truncated for storage.
pub(crate) fn value(config: &Config, value: &[u8]) -> String {
    let value = redact::free_text(config, trim(value), Ids::Keep, VALUE_BYTES_MAX);
    redact::patterns(config, value.as_bytes()).map_or(value, |masked| text(&masked, VALUE_BYTES_MAX))
}

/// Adds a header to a message's attributes. `prefix` is one of the prefixes above.
pub(crate) fn add(attributes: &mut String, prefix: &str, name: &str, value: &str) {
    attributes::add(attributes, &format!("{prefix}{}", name.to_ascii_lowercase()), value);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_redacted_and_truncated() {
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
