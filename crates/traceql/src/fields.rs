//! TraceQL's intrinsics and attributes as columns of the request log.
//!
//! A row is a span that an application reported or a request that an agent observed, and belongs to either
//! the client or the server. So a field has one source for each kind of row.

use metaflow_query::language::tags;
use metaflow_query::selection::{Arithmetic, Expr, ExprKind, Literal, Predicate, field};
use metaflow_schema::enums::{L7Protocol, ObservationPoint, ResponseStatus, SignalSource};

/// The attributes in which the receivers keep the parts of a span that have no column.
pub mod packed {
    pub const NAME: &str = "span.name";
    pub const KIND: &str = "span.kind";
    pub const STATUS_MESSAGE: &str = "span.status_message";
    pub const EVENTS: &str = "span.events";
    pub const LINKS: &str = "span.links";
    pub const ALL: [&str; 5] = [NAME, KIND, STATUS_MESSAGE, EVENTS, LINKS];
}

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
/// The span attributes that observed requests have as columns. Those with `http.` apply only to HTTP.
const REQUEST_COLUMNS: [(&str, &str); 10] = [
    ("client.address", "ip_0"),
    ("http.method", "request_type"),
    ("http.request.method", "request_type"),
    ("http.response.status_code", "response_code"),
    ("http.status_code", "response_code"),
    ("metaflow.request_resource", "request_resource"),
    ("metaflow.response_code", "response_code"),
    ("network.protocol.name", "l7_protocol_str"),
    ("server.address", "ip_1"),
    ("server.port", "server_port"),
];
const SERVICE_NAME: &str = "service.name";
const OBSERVATION_POINT: &str = "metaflow.observation_point";

/// A property of a span.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Field {
    /// The name without its scope.
    pub(crate) key: String,
    pub(crate) kind: Kind,
    /// Disjoint sets of rows, and their values. Other rows lack the field.
    sources: Vec<(Predicate, Expr)>,
}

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

/// Whether an attribute describes the resource. The table keeps both scopes in one map.
pub fn is_resource_attribute(key: &str) -> bool {
    let namespaces =
        ["cloud", "container", "deployment", "host", "k8s", "os", "process", "service", "telemetry"];
    key.split_once('.').is_some_and(|(namespace, _)| namespaces.contains(&namespace))
}

/// The resource attributes that every span may have.
pub(crate) fn resource_keys() -> impl Iterator<Item = &'static str> {
    RESOURCE_TAGS.into_iter().map(|(key, _)| key).chain([SERVICE_NAME]).chain(tags::labels())
}

/// The span attributes that every span may have.
pub(crate) fn span_keys() -> impl Iterator<Item = &'static str> {
    REQUEST_COLUMNS.into_iter().map(|(key, _)| key).chain([OBSERVATION_POINT])
}

pub(crate) fn is_reported() -> Predicate {
    field("signal_source").equals(SignalSource::Otel.name())
}

/// The rows that are searched: of the observations on one side of a request, only the best.
pub(crate) fn is_searched() -> Predicate {
    Predicate::Any(vec![field("duplicate").equals(0), is_reported()])
}

impl Field {
    /// Finds an intrinsic or a scoped attribute.
    pub(crate) fn find(name: &str) -> Option<Self> {
        let (scope, key) = match name.split_once('.') {
            Some((scope @ ("" | "span" | "resource"), key)) if !key.is_empty() => (scope, key),
            Some(_) => return None,
            None => return Self::intrinsic(name),
        };
        let known = |table: &[(&str, &'static str)]| table.iter().find(|it| it.0 == key).map(|it| it.1);
        let own = || (is_reported(), attribute(key));
        let observed =
            |tag| sided(tag).map(|(side, value)| (Predicate::All(vec![is_observed(), side]), value));
        let sources = if let Some(tag) = tags::of(key).filter(|_| scope != "span") {
            sided(tag).into()
        } else if key == SERVICE_NAME {
            observed("auto_service").into_iter().chain([(is_reported(), field("app_service"))]).collect()
        } else if key == OBSERVATION_POINT {
            everywhere(field("observation_point_str"))
        } else if let Some(tag) = known(&RESOURCE_TAGS) {
            observed(tag).into_iter().chain([own()]).collect()
        } else if let Some(column) = known(&REQUEST_COLUMNS) {
            let is_http = key
                .starts_with("http.")
                .then(|| field("l7_protocol").is_in(L7Protocol::HTTP.map(L7Protocol::name)));
            vec![own(), (Predicate::All(is_http.into_iter().chain([is_observed()]).collect()), field(column))]
        } else {
            everywhere(attribute(key))
        };
        Some(Self { key: key.to_owned(), kind: Kind::Any, sources })
    }

    pub(crate) fn service() -> Self {
        Self::find(&format!(".{SERVICE_NAME}")).expect("it has a scope")
    }

    pub(crate) fn name() -> Self {
        let endpoint = field("endpoint");
        let target = [Expr::call("empty", [endpoint.clone()]), field("request_resource"), endpoint];
        let name = Expr::call("concat", [field("request_type"), text(" "), Expr::call("if", target)]);
        let sources =
            vec![(is_reported(), attribute(packed::NAME)), (is_observed(), Expr::call("trimBoth", [name]))];
        Self { key: "name".to_owned(), kind: Kind::Name, sources }
    }

    /// The condition that a row has this field, with a value that passes the test.
    pub(crate) fn satisfies(&self, test: impl Fn(Expr) -> Predicate) -> Predicate {
        let of_source = |(rows, value): &(Predicate, Expr)| {
            Predicate::All(vec![rows.clone(), Predicate::Exists(value.clone()), test(value.clone())])
        };
        Predicate::Any(self.sources.iter().map(of_source).collect())
    }

    /// The value as a string, which is empty if a row lacks it.
    pub(crate) fn value(&self) -> Expr {
        let branches = self.sources.iter().flat_map(|(rows, value)| {
            let has_value = Predicate::All(vec![rows.clone(), Predicate::Exists(value.clone())]);
            [has_value.into(), Expr::call("toString", [value.clone()])]
        });
        Expr::call("multiIf", branches.chain([text("")]))
    }

    fn intrinsic(name: &str) -> Option<Self> {
        let key = name.strip_prefix("span:").unwrap_or(name);
        let observed_at = |points: &[&str]| field("observation_point").is_in(points.iter().copied());
        let (kind, sources) = match key {
            "name" => return Some(Self::name()),
            "duration" => {
                let apply =
                    |left, operator, right| ExprKind::Arithmetic(Box::new(left), operator, Box::new(right));
                let micros = apply(field("end_time"), Arithmetic::Subtract, field("start_time")).into();
                (
                    Kind::Duration,
                    everywhere(apply(micros, Arithmetic::Multiply, Literal::from(1_000).into()).into()),
                )
            }
            "status" => {
                let has_failed =
                    field("response_status").is_in(ResponseStatus::ERRORS.map(ResponseStatus::name));
                (
                    Kind::Keyword(STATUSES),
                    vec![(has_failed.clone(), text("error")), (has_failed.negated(), text("unset"))],
                )
            }
            "kind" => {
                use ObservationPoint::{Client, ClientProcess, Local, Rest, Server, ServerProcess};
                let observed = [
                    ([Client, ClientProcess], "client"),
                    ([Server, ServerProcess], "server"),
                    ([Rest, Local], "internal"),
                ];
                let observed = observed
                    .into_iter()
                    .map(|(points, kind)| (observed_at(&points.map(ObservationPoint::name)), text(kind)));
                (Kind::Keyword(KINDS), observed.chain([(is_reported(), attribute(packed::KIND))]).collect())
            }
            "statusMessage" => (Kind::Any, everywhere(field("response_exception"))),
            "id" if name == "span:id" => (Kind::Any, vec![(is_reported(), field("span_id"))]),
            "parentID" if name == "span:parentID" => {
                (Kind::Any, vec![(is_reported(), field("parent_span_id"))])
            }
            "trace:id" => (Kind::Any, everywhere(field("trace_id"))),
            "instrumentation:name" => (Kind::Any, everywhere(attribute("otel.scope.name"))),
            _ => return None,
        };
        Some(Self { key: key.to_owned(), kind, sources })
    }
}

fn is_observed() -> Predicate {
    is_reported().negated()
}

/// A tag of the side that a row belongs to.
fn sided(tag: &str) -> [(Predicate, Expr); 2] {
    let is_client =
        field("observation_point").is_in(ObservationPoint::CLIENT_SIDE.map(ObservationPoint::name));
    [(is_client.clone(), field(format!("{tag}_0"))), (is_client.negated(), field(format!("{tag}_1")))]
}

fn everywhere(value: Expr) -> Vec<(Predicate, Expr)> {
    vec![(Predicate::constant(true), value)]
}

fn attribute(key: &str) -> Expr {
    field(format!("attribute.{key}"))
}

fn text(text: &str) -> Expr {
    Literal::from(text).into()
}
