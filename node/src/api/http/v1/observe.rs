//! Streams live requests over HTTP, one JSON object per line, until the client disconnects.

use std::{convert::Infallible, time::Duration};

use axum::{
    Router,
    body::{Body, Bytes},
    extract::{Query, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use metaflow_api::OptStatus;
use metaflow_api::endpoints as v1;
use metaflow_api::live::{LiveFilter, LiveLine, Notice, ObservedRequest};
use metaflow_query::filter::{Filter, Scope};
use metaflow_quota::Lease;
use metaflow_schema::{enums::ResponseStatus, names::plain_names};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};

use crate::api::http::{Services, api::failure};
use crate::cluster::fleet::Fleet;
use crate::cluster::live_requests::{LiveUpdate, observed_request};

/// Interval of keepalive lines on an idle stream, which also detect disconnected clients.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) fn routes() -> Router<Services> {
    Router::new().route(v1::OBSERVE.path, get(observe))
}

async fn observe(State(services): State<Services>, fleet: Fleet, filter: Query<LiveFilter>) -> Response {
    let text = filter.filter.as_deref().unwrap_or_default();
    let terms = match Filter::from_parameters(text, filter.lenient == Some(true), Scope::Live) {
        Ok(terms) => terms,
        Err(error) => {
            return failure(StatusCode::BAD_REQUEST, OptStatus::InvalidParameters, &error.to_string());
        }
    };
    let lease = match services.quotas.live_streams.acquire(1) {
        Ok(lease) => lease,
        Err(refusal) => return refusal.into_response(),
    };
    match fleet.calls(filter.0) {
        Ok(parts) => {
            let content_type = [(header::CONTENT_TYPE, "application/x-ndjson")];
            (content_type, Body::from_stream(lines(parts, terms, lease))).into_response()
        }
        Err(status) if status.code() == tonic::Code::InvalidArgument => {
            failure(StatusCode::BAD_REQUEST, OptStatus::InvalidParameters, status.message())
        }
        Err(status) => failure(StatusCode::SERVICE_UNAVAILABLE, OptStatus::ServerError, status.message()),
    }
}

fn lines(
    parts: mpsc::Receiver<LiveUpdate>,
    terms: Filter,
    lease: Lease,
) -> impl futures::Stream<Item = Result<Bytes, Infallible>> {
    futures::stream::unfold((parts, terms, lease), async |(mut parts, terms, lease)| {
        let deadline = Instant::now() + KEEPALIVE_INTERVAL;
        let mut text = Vec::new();
        while text.is_empty() {
            // A busy stream always has an update ready, even if none passes the filter.
            let update = timeout_at(deadline, parts.recv()).await.ok();
            if let Some(update) = update {
                add_update(&mut text, update?, &terms);
            }
            if text.is_empty() && Instant::now() >= deadline {
                line(&mut text, &LiveLine::Notice(Notice::Alive {}));
            }
        }
        Some((Ok(text.into()), (parts, terms, lease)))
    })
}

fn add_update(text: &mut Vec<u8>, update: LiveUpdate, terms: &Filter) {
    match update {
        LiveUpdate::Calls { node, calls, dropped } => {
            let requests = calls.into_iter().map(|call| observed_request(node, call));
            for request in requests.filter(|request| passes(request, terms)) {
                line(text, &LiveLine::Request(Box::new(request)));
            }
            if dropped > 0 {
                line(text, &LiveLine::Notice(Notice::Dropped { node_id: node.get(), requests: dropped }));
            }
        }
        LiveUpdate::Missing { node, address, reason } => {
            let address = address.to_string();
            line(text, &LiveLine::Notice(Notice::Missing { node_id: node.get(), address, reason }));
        }
    }
}

fn passes(request: &ObservedRequest, terms: &Filter) -> bool {
    terms.matches(|comparison| {
        let sides = [("_0", &request.from, &request.client), ("_1", &request.to, &request.server)];
        let mut sides = sides.into_iter().filter(|(side, ..)| ["", *side].contains(&comparison.side()));
        let accepts = |value: &str| comparison.accepts(value);
        match comparison.base() {
            "auto_service" => sides.any(|(_, name, _)| plain_names(name).any(accepts)),
            "ip" => sides.any(|(.., address)| accepts(ip_and_port(address).0)),
            "client_port" => accepts(ip_and_port(&request.client).1),
            "server_port" => accepts(ip_and_port(&request.server).1),
            "l7_protocol_str" => accepts(&request.protocol),
            "request_type" => accepts(&request.request_type),
            "request_domain" => accepts(&request.request_domain),
            "endpoint" => accepts(&request.endpoint),
            "request_resource" => accepts(&request.resource),
            "response_status_str" => accepts(request.status.0.name()),
            // 0 is also the code of a request without a response.
            "response_code" if request.code == 0 && request.status.0 != ResponseStatus::Normal => false,
            "response_code" => accepts(&request.code.to_string()),
            "response_exception" => accepts(&request.exception),
            "response_duration" => accepts(&request.duration_us.to_string()),
            "trace_id" => accepts(&request.trace_id),
            _ => false,
        }
    })
}

fn ip_and_port(address: &str) -> (&str, &str) {
    let (ip, port) = address.rsplit_once(':').unwrap_or_default();
    (ip.trim_matches(['[', ']']), port)
}

fn line(text: &mut Vec<u8>, value: &LiveLine) {
    match serde_json::to_writer(&mut *text, value) {
        Ok(()) => text.push(b'\n'),
        Err(error) => tracing::error!(%error, "failed to serialize an observed request as JSON"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_requests_pass_the_same_terms_as_stored_ones() {
        let request = r#"{"from": "nginx", "to": "shop.py (prod)", "client": "[::1]:4000",
            "server": "127.0.0.1:80", "protocol": "HTTP", "request_type": "GET", "request_domain": "shop",
            "endpoint": "/cart", "resource": "/cart?a=1", "status": "server error", "code": 500,
            "exception": "full", "duration_us": 300, "trace_id": "ab"}"#;
        let request = serde_json::from_str(request).unwrap();
        for (filter, expected) in [
            ("", true),
            ("SHOP", true),
            ("nginx endpoint=/cart code>=500", true),
            ("client=shop.py", false),
            ("-nginx", false),
            ("server!~shop", false),
            ("server=shop.py server=\"shop.py (prod)\"", true),
            ("server=\"shop.py (test)\"", false),
            ("ip=::1 ip_1=127.0.0.1 port=80 client_port=4000", true),
            ("duration<100", false),
            ("duration<1ms code=5xx status=error", true),
            ("code=4xx", false),
            ("code<500", false),
            ("code<=500 domain=shop exception=full trace=ab", true),
            ("service=a,nginx protocol=http method=get /cart?a", true),
        ] {
            assert_eq!(passes(&request, &Filter::parse(filter, Scope::Live).unwrap()), expected, "{filter}");
        }
    }
}
