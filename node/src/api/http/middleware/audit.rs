//! Middleware that records every administrative change in the audit log, whatever its route.
//!
//! The entry is durable and logged before the handler runs, so no change is made without one. The response's
//! status is added afterward. Requests that fail authorization are only counted: anyone could send them.

use axum::{
    body::{Body, to_bytes},
    extract::{MatchedPath, Request, State},
    http::{StatusCode, request::Parts},
    middleware::Next,
    response::Response,
};
use metaflow_actors::metadata::records::Records;
use metaflow_api::admin::AuditEntry;
use metaflow_api::{MEMBER_HEADER, OptStatus};
use serde_json::Value;
use tokio::task::spawn_blocking;

use super::authorization::{self, Who};
use crate::api::http::{RECEIVE_TIMEOUT, Services, api::failure};
use crate::api::receivers::SenderAddress;
use crate::auth::secrets::Digest;
use crate::clock;

/// Above the limit of every route.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// Longer strings, such as plugins, are recorded as their size and digest.
const STRING_BYTES_MAX: usize = 1_024;
const BODY_BYTES_MAX: usize = 2_048;
const PATH_BYTES_MAX: usize = 256;
/// The values of fields whose names contain one of these are masked.
const SECRET_NAMES: [&str; 7] = ["authorization", "header", "key", "password", "secret", "token", "url"];

pub(crate) async fn record(State(services): State<Services>, request: Request, next: Next) -> Response {
    // A sender that posts to a path that does not exist must not displace real entries.
    let is_routed =
        request.extensions().get::<MatchedPath>().is_some() || request.headers().contains_key(MEMBER_HEADER);
    if !is_routed || !authorization::is_change(request.method(), request.uri().path()) {
        return next.run(request).await;
    }
    let unavailable = |text: &str| failure(StatusCode::SERVICE_UNAVAILABLE, OptStatus::ServerError, text);
    let records = match services.fleet.require() {
        Ok(fleet) => fleet.dictionary.records().clone(),
        Err(starting) => return unavailable(&starting),
    };
    let (parts, body) = request.into_parts();
    let Ok(Ok(body)) = tokio::time::timeout(RECEIVE_TIMEOUT, to_bytes(body, REQUEST_BYTES_MAX)).await else {
        let text = "the body is too large, or was not sent in time";
        return failure(StatusCode::PAYLOAD_TOO_LARGE, OptStatus::InvalidParameters, text);
    };
    let entry = describe(&parts, &body, services.cluster.own_id());
    // The server drops this future when the client hangs up, but a change that has begun goes on.
    let change =
        tokio::spawn(audited(records, entry, next.run(Request::from_parts(parts, Body::from(body)))));
    let result = change.await.unwrap_or_else(|error| Err(format!("the request failed: {error}")));
    result.unwrap_or_else(|error| unavailable(&error))
}

async fn audited(
    records: Records,
    mut entry: AuditEntry,
    handler: impl Future<Output = Response>,
) -> Result<Response, String> {
    let (appending, encoded) = (records.clone(), encode(&entry));
    let record = write(move || appending.append_audit(encoded)).await;
    let record = record.map_err(|error| format!("nothing was changed: {error}"))?;
    // Not the body, because the read scope gives access to the log output.
    let AuditEntry { who, address, request, .. } = &entry;
    tracing::info!(who, address, request, "audit: started");
    let response = handler.await;
    let status = response.status().as_u16();
    tracing::info!(who, address, request, status, "audit: finished");
    entry.status = Some(status);
    // The change has been made, and its entry only lacks the status.
    write(move || records.amend_audit(record, encode(&entry))).await.ok();
    Ok(response)
}

async fn write<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, metaflow_actors::local_state::Error> + Send + 'static,
) -> Result<T, String> {
    let result = async { anyhow::Ok(spawn_blocking(work).await??) }.await;
    let result = result.map_err(|error| format!("failed to write to the audit log: {error:#}"));
    result.inspect_err(|error| tracing::error!("{error}"))
}

fn encode(entry: &AuditEntry) -> Vec<u8> {
    serde_json::to_vec(entry).expect("strings and numbers serialize to JSON")
}

fn describe(parts: &Parts, body: &[u8], node_id: u16) -> AuditEntry {
    let (who, address) = (parts.extensions.get::<Who>(), parts.extensions.get::<SenderAddress>());
    let member = parts.headers.get(MEMBER_HEADER).map(|name| String::from_utf8_lossy(name.as_bytes()));
    let path = parts.uri.path_and_query().map_or("", |path| path.as_str());
    AuditEntry {
        time_ms: clock::milliseconds(),
        who: who.map(|who| who.0.clone()).unwrap_or_default(),
        address: address.map(|address| address.0.to_canonical().to_string()).unwrap_or_default(),
        node_id,
        forwarded_to: member.map(|name| shortened(&name, PATH_BYTES_MAX)),
        request: shortened(&format!("{} {path}", parts.method), PATH_BYTES_MAX),
        body: summary(body),
        status: None,
    }
}

fn summary(body: &[u8]) -> String {
    match serde_json::from_slice(body) {
        Ok(mut value) => {
            mask(&mut value);
            shortened(&value.to_string(), BODY_BYTES_MAX)
        }
        Err(_) if body.is_empty() => String::new(),
        Err(_) => format!("({} bytes that are not JSON)", body.len()),
    }
}

/// The JSON parser limits the depth of the recursion.
fn mask(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                let name = name.to_ascii_lowercase();
                if !value.is_null() && SECRET_NAMES.iter().any(|secret| name.contains(secret)) {
                    *value = "?".into();
                }
                mask(value);
            }
        }
        Value::Array(values) => values.iter_mut().for_each(mask),
        Value::String(text) if text.len() > STRING_BYTES_MAX => *text = digest(text),
        // The path of a webhook's URL is often its credential.
        Value::String(text) => {
            let hidden = |word: &str| match word.trim_end() {
                url if url.contains("://") => digest(url) + &word[url.len()..],
                _ => word.to_owned(),
            };
            *text = text.split_inclusive(char::is_whitespace).map(hidden).collect();
        }
        _ => {}
    }
}

fn digest(text: &str) -> String {
    format!("({} bytes, SHA-256 {})", text.len(), Digest::of(text.as_bytes()).to_hex())
}

fn shortened(text: &str, bytes_max: usize) -> String {
    let ellipsis = if text.len() > bytes_max { "..." } else { "" };
    format!("{}{ellipsis}", &text[..text.floor_char_boundary(bytes_max)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bodies_are_bounded_and_likely_secrets_masked() {
        let check = |body: &str, expected: &str| {
            let text = summary(body.as_bytes());
            assert!(text.starts_with(expected) && text.len() <= BODY_BYTES_MAX + 3, "{text}");
        };
        check(r#"{"name":"a","routing_Key":"x"}"#, r#"{"name":"a","routing_Key":"?"}"#);
        check(r#"[{"to":{"headers":{"a":"x"}}}]"#, r#"[{"to":{"headers":"?"}}]"#);
        check(r#"["https://a/x"]"#, r#"["(11 bytes, SHA-256 "#);
        check(&format!("{:?}", "x".repeat(2_000)), "\"(2000 bytes, SHA-256 ");
        check(&format!("{:?}", ["é"; 2_000]), "[\"é\",");
        check(r#""enabled = false # https://a/x""#, r#""enabled = false # (11 bytes, SHA-256 "#);
        check("password=x", "(10 bytes that are not JSON)");
        check(&"[".repeat(100_000), "(100000 bytes that");
    }
}
