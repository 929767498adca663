//! Finds the token in a request, wherever the sender's protocol puts it.

use axum::http::{HeaderMap, header::AUTHORIZATION};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use metaflow_api::admin::Scope;
use metaflow_intake_formats::Protocol;

/// The narrowest scope that may send with a protocol.
pub(in crate::api) fn scope(protocol: Protocol) -> Scope {
    match protocol {
        Protocol::RemoteWrite => Scope::IngestPrometheus,
        Protocol::Otlp(_) => Scope::IngestOtlp,
        Protocol::Influx => Scope::IngestInflux,
        Protocol::Loki => Scope::IngestLoki,
        Protocol::Sentry => Scope::IngestSentry,
        Protocol::SkyWalking(_) => Scope::IngestSkywalking,
    }
}

/// The request's token as the value of an `Authorization: Bearer` header.
pub(in crate::api) fn bearer(protocol: Protocol, headers: &HeaderMap, query: &str) -> Option<Vec<u8>> {
    let header = |name: &str| headers.get(name)?.to_str().ok();
    let parameter = |list, separator, name| {
        let mut pairs = str::split(list, separator).filter_map(|pair: &str| pair.trim().split_once('='));
        pairs.find(|(key, _)| key.rsplit(' ').next() == Some(name)).map(|(_, value)| value)
    };
    let own = match protocol {
        Protocol::Influx => parameter(query, '&', "p"),
        Protocol::Sentry => header("x-sentry-auth")
            .and_then(|list| parameter(list, ',', "sentry_key"))
            .or_else(|| parameter(query, '&', "sentry_key")),
        Protocol::SkyWalking(_) => header("authentication"),
        Protocol::RemoteWrite | Protocol::Otlp(_) | Protocol::Loki => None,
    };
    let token = header(AUTHORIZATION.as_str()).and_then(standard).or_else(|| own.map(str::to_owned))?;
    Some(format!("Bearer {token}").into_bytes())
}

/// The token in an `Authorization` header. With basic authentication, it is the password.
pub(in crate::api) fn standard(authorization: &str) -> Option<String> {
    let (scheme, value) = authorization.split_once(' ')?;
    let token = match scheme.to_ascii_lowercase().as_str() {
        "bearer" | "token" => value.to_owned(),
        "basic" => String::from_utf8(STANDARD.decode(value.trim()).ok()?).ok()?,
        _ => return None,
    };
    // Influx clients also send `Token USER:PASSWORD`.
    token.rsplit(':').next().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use metaflow_intake_formats::SkyWalkingMethod;

    use super::*;

    #[test]
    fn tokens_are_found_where_each_protocol_puts_them() {
        let skywalking = Protocol::SkyWalking(SkyWalkingMethod::Logs);
        for (protocol, name, value, query, is_found) in [
            (Protocol::RemoteWrite, "authorization", "Bearer mf_1", "", true),
            (Protocol::Loki, "authorization", "Basic dXNlcjptZl8x", "", true),
            (Protocol::Influx, "authorization", "Token mf_1", "", true),
            (Protocol::Influx, "accept", "*/*", "db=x&up=2&p=mf_1", true),
            (Protocol::Sentry, "x-sentry-auth", "Sentry sentry_key=mf_1, sentry_version=7", "", true),
            (Protocol::Sentry, "accept", "*/*", "sentry_version=7&sentry_key=mf_1", true),
            (skywalking, "authentication", "mf_1", "", true),
            (Protocol::Loki, "authentication", "mf_1", "p=mf_1", false),
            (Protocol::Loki, "authorization", "Basic !", "", false),
        ] {
            let headers = [(name.parse().unwrap(), value.parse().unwrap())].into_iter().collect();
            let expected = is_found.then_some(b"Bearer mf_1".as_slice());
            assert_eq!(bearer(protocol, &headers, query).as_deref(), expected, "{name}: {value} ?{query}");
        }
    }
}
