//! Determines which headers carry a trace context or a request ID: the defaults, or those named in the
//! configuration.

use crate::Config;
use crate::parser::trace::Carrier;

/// What a header carries. If two headers carry the same thing, the higher rank wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HeaderRole {
    Trace(Carrier, u8),
    RequestId(u8),
}

/// Looks up a header by name, ignoring case. A configured list replaces the default headers; an empty list
/// keeps them.
pub(crate) fn header_role(config: &Config, name: &[u8]) -> Option<HeaderRole> {
    let known = Carrier::named(name);
    if config.trace_headers.is_empty() {
        if let Some(carrier) = known {
            return Some(HeaderRole::Trace(carrier, carrier.rank()));
        }
    } else {
        // The name `b3` also covers the multi-header variant.
        let family = if known.is_some_and(Carrier::is_b3) { b"b3" } else { name };
        if let Some(rank) = rank(&config.trace_headers, family) {
            return Some(HeaderRole::Trace(known.unwrap_or(Carrier::Id), rank));
        }
    }
    if config.request_id_headers.is_empty() {
        return name.eq_ignore_ascii_case(b"x-request-id").then_some(HeaderRole::RequestId(1));
    }
    rank(&config.request_id_headers, name).map(HeaderRole::RequestId)
}

/// Rank of a name in a configured list. The first name ranks highest.
fn rank(names: &[String], name: &[u8]) -> Option<u8> {
    let at = names.iter().position(|known| known.as_bytes().eq_ignore_ascii_case(name))?;
    u8::try_from(names.len() - at).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_lists_replace_defaults_and_rank_by_order() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let mut config = Config::default();
        let check = |config: &Config, name: &str, expected: Option<HeaderRole>| {
            assert_eq!(header_role(config, name.as_bytes()), expected, "{name}");
        };
        check(&config, "Traceparent", Some(HeaderRole::Trace(Carrier::TraceParent, 4)));
        check(&config, "X-Request-ID", Some(HeaderRole::RequestId(1)));
        check(&config, "accept", None);
        config.trace_headers = names(&["X-Trace-Id", "b3"]);
        check(&config, "x-trace-id", Some(HeaderRole::Trace(Carrier::Id, 2)));
        check(&config, "X-B3-SpanId", Some(HeaderRole::Trace(Carrier::B3SpanId, 1)));
        check(&config, "traceparent", None);
        check(&config, "x-request-id", Some(HeaderRole::RequestId(1)));
        config.request_id_headers = names(&["x-correlation-id", "request-id"]);
        check(&config, "X-Correlation-ID", Some(HeaderRole::RequestId(2)));
        check(&config, "request-id", Some(HeaderRole::RequestId(1)));
        check(&config, "x-request-id", None);
    }
}
