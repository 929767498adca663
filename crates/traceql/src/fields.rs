//! TraceQL's intrinsics and attributes as columns of `spans` and of the request log.
//!
//! An attribute may be in several scopes, so a field has a list of sources in each view.

use metaflow_otlp::observed;
use metaflow_query::language::tags;
use metaflow_query::selection::{Arithmetic, Expr, ExprKind, Literal, Predicate, field};
use metaflow_schema::enums::{L7Protocol, SpanKind};

use crate::view::{Test, View, text};

/// The arguments of [`observed::name`].
pub(crate) const NAME_PARTS: [&str; 4] = ["request_type", "endpoint", "request_resource", "l7_protocol_str"];

pub(crate) const STATUSES: &[&str] = &["error", "ok", "unset"];
pub(crate) const KINDS: &[&str] = &["client", "consumer", "internal", "producer", "server", "unspecified"];

/// OpenTelemetry's resource attributes that observed requests have as tags.
const RESOURCE_TAGS: [(&str, &str); 6] = [
    ("container.name", "container"),
    ("host.name", "host"),
    ("k8s.cluster.name", "pod_cluster"),
    ("k8s.namespace.name", "pod_ns"),
    ("k8s.node.name", "pod_node"),
    ("k8s.pod.name", "pod"),
];
/// The span attributes that observed requests have as columns. `http.` and `url.` apply only to HTTP.
const REQUEST_COLUMNS: [(&str, &str); 15] = [
    ("client.address", "ip_0"),
    ("http.method", "request_type"),
    ("http.request.method", "request_type"),
    ("http.response.status_code", "response_code"),
    ("http.status_code", "response_code"),
    ("metaflow.endpoint", "endpoint"),
    ("metaflow.request_domain", "request_domain"),
    ("metaflow.request_resource", "request_resource"),
    ("metaflow.request_type", "request_type"),
    ("metaflow.response_code", "response_code"),
    ("metaflow.sampled_out", "sampled_out"),
    ("network.protocol.name", "l7_protocol_str"),
    ("server.address", "ip_1"),
    ("server.port", "server_port"),
    ("url.path", "request_resource"),
];
const SERVICE_NAME: &str = "service.name";
const PEER_SERVICE: &str = "peer.service";
const OBSERVATION_POINT: &str = "metaflow.observation_point";

/// A property of a span.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Field {
    /// The name without its scope.
    pub(crate) key: String,
    pub(crate) kind: Kind,
    /// For each of [`View::ALL`].
    sources: [Sources; View::ALL.len()],
}

/// Disjoint sets of rows, and their values. Other rows lack the field.
type Sources = Vec<(Predicate, Expr)>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A string, or a number if it is compared with one.
    Any,
    Name,
    /// Nanoseconds.
    Duration,
    /// One of these words.
    Keyword(&'static [&'static str]),
}

/// The resource attributes that every span may have.
pub(crate) fn resource_keys() -> impl Iterator<Item = &'static str> {
    RESOURCE_TAGS.into_iter().map(|(key, _)| key).chain([SERVICE_NAME]).chain(tags::labels())
}

/// The span attributes that every span may have.
pub(crate) fn span_keys() -> impl Iterator<Item = &'static str> {
    REQUEST_COLUMNS.into_iter().map(|(key, _)| key).chain([OBSERVATION_POINT, PEER_SERVICE])
}

impl Field {
    /// Finds an intrinsic or a scoped attribute.
    pub(crate) fn find(name: &str) -> Option<Self> {
        let (scope, key) = match name.split_once('.') {
            Some((scope @ ("" | "span" | "resource"), key)) if !key.is_empty() => (scope, key),
            Some(_) => return None,
            None => return Self::intrinsic(name),
        };
        let sources = View::ALL.map(|view| match view {
            _ if key == OBSERVATION_POINT => column("observation_point_str"),
            View::Spans => of_spans(scope, key),
            View::Clients => of_requests(scope, key, [0, 1]),
            View::Servers => of_requests(scope, key, [1, 0]),
        });
        Some(Self { key: key.to_owned(), kind: Kind::Any, sources })
    }

    pub(crate) fn service() -> Self {
        Self::find(&format!("resource.{SERVICE_NAME}")).expect("it has a scope")
    }

    pub(crate) fn name() -> Self {
        let or =
            |first: Expr, second| Expr::call("if", [Expr::call("empty", [first.clone()]), second, first]);
        let [operation, endpoint, resource, protocol] = NAME_PARTS.map(field);
        let is_named =
            Predicate::Any([&operation, &endpoint, &resource].map(|it| Predicate::Exists(it.clone())).into());
        let name = Expr::call("concat", [operation, text(" "), or(endpoint, resource)]);
        let requests =
            vec![(is_named.clone(), Expr::call("trimBoth", [name])), (is_named.negated(), protocol)];
        Self {
            key: "name".to_owned(),
            kind: Kind::Name,
            sources: [column("span_name"), requests.clone(), requests],
        }
    }

    pub(crate) fn sources(&self, view: View) -> &[(Predicate, Expr)] {
        &self.sources[view as usize]
    }

    /// The condition that a row has this field, with a value that passes the test.
    pub(crate) fn satisfies(&self, test: impl Fn(Expr) -> Predicate) -> Test {
        View::ALL.map(|view| {
            let of_source =
                |(rows, value): &(Predicate, Expr)| Predicate::All(vec![rows.clone(), test(value.clone())]);
            Predicate::Any(self.sources(view).iter().map(of_source).collect())
        })
    }

    fn intrinsic(name: &str) -> Option<Self> {
        let key = name.strip_prefix("span:").unwrap_or(name);
        let everywhere = |value| vec![(Predicate::constant(true), value)];
        let only_spans = |name| [column(name), vec![], vec![]];
        let by_kind = |name, of_kind: &dyn Fn(SpanKind) -> Sources| {
            [column(name), of_kind(SpanKind::Client), of_kind(SpanKind::Server)]
        };
        let status = |kind| {
            let fails = field("response_status").is_in(observed::errors(kind).iter().map(|it| it.name()));
            vec![(fails.clone(), text("error")), (fails.negated(), text("unset"))]
        };
        let (kind, sources) = match key {
            "name" => return Some(Self::name()),
            "duration" => (Kind::Duration, View::ALL.map(duration_ns).map(everywhere)),
            "status" => (Kind::Keyword(STATUSES), by_kind("status_code_str", &status)),
            "kind" => (Kind::Keyword(KINDS), by_kind("span_kind_str", &|kind| everywhere(text(kind.name())))),
            "statusMessage" => (Kind::Any, by_kind("status_message", &|_| column("response_exception"))),
            "id" if name == "span:id" => (Kind::Any, only_spans("span_id")),
            "parentID" if name == "span:parentID" => (Kind::Any, only_spans("parent_span_id")),
            "trace:id" => (Kind::Any, View::ALL.map(|_| column("trace_id"))),
            "instrumentation:name" => (Kind::Any, only_spans("scope_name")),
            _ => return None,
        };
        Some(Self { key: key.to_owned(), kind, sources })
    }
}

pub(crate) fn duration_ns(view: View) -> Expr {
    if view == View::Spans {
        return field("duration_ns");
    }
    let apply =
        |left, operator, right| ExprKind::Arithmetic(Box::new(left), operator, Box::new(right)).into();
    let micros = apply(field("end_time"), Arithmetic::Subtract, field("start_time"));
    apply(micros, Arithmetic::Multiply, Literal::from(1_000).into())
}

/// As in Tempo, the span's own attribute precedes the resource's. A tag applies only if neither was sent.
fn of_spans(scope: &str, key: &str) -> Sources {
    let mut names = Vec::from_iter((scope != "resource").then(|| format!("attribute.{key}")));
    if scope != "span" {
        // This column has an index.
        names.push(if key == SERVICE_NAME { "app_service".to_owned() } else { format!("resource.{key}") });
        names.extend(tags::of(key).map(str::to_owned));
    }
    let source = |(at, name): (usize, &String)| {
        let earlier = names[..at].iter().map(|name| Predicate::Exists(field(name)).negated());
        source(earlier, name)
    };
    names.iter().enumerate().map(source).collect()
}

/// `own` and `peer` are the suffixes of the two sides' tags.
fn of_requests(scope: &str, key: &str, [own, peer]: [u8; 2]) -> Sources {
    let known = |names: &[(&str, &'static str)]| names.iter().find(|it| it.0 == key).map(|it| it.1);
    let tag = if key == SERVICE_NAME { Some("auto_service") } else { known(&RESOURCE_TAGS) };
    if let Some(tag) = tag.or_else(|| tags::of(key)).filter(|_| scope != "span") {
        column(&format!("{tag}_{own}"))
    } else if scope == "resource" {
        vec![]
    } else if key == PEER_SERVICE {
        column(&format!("auto_service_{peer}"))
    } else if let Some(name) = known(&REQUEST_COLUMNS) {
        let is_http = || field("l7_protocol").is_in(L7Protocol::HTTP.map(L7Protocol::name));
        vec![source((key.starts_with("http.") || key.starts_with("url.")).then(is_http), name)]
    } else {
        column(&format!("attribute.{key}"))
    }
}

/// A column, in the rows that have it and meet the conditions.
fn source(conditions: impl IntoIterator<Item = Predicate>, name: &str) -> (Predicate, Expr) {
    (Predicate::All(conditions.into_iter().chain([Predicate::Exists(field(name))]).collect()), field(name))
}

fn column(name: &str) -> Sources {
    vec![source([], name)]
}
