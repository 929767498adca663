//! TraceQL's intrinsics and attributes as columns of `spans` and of the request log.
//!
//! An attribute may be in several scopes, so a field has a list of sources in each view.

mod source;

use metaflow_otlp::observed;
use metaflow_query::language::tags;
use metaflow_query::selection::{Arithmetic, Expr, ExprKind, Literal, Predicate, field};
use metaflow_schema::{
    catalog::RESOURCE_ATTRIBUTES,
    enums::{L7Protocol, SpanKind},
};

use crate::{
    value::{KINDS, STATUSES, Type},
    view::{View, text},
};
pub(crate) use source::{Format, Item, List, Source};

/// The arguments of [`observed::name`].
pub(crate) const NAME_PARTS: [&str; 4] = ["request_type", "endpoint", "request_resource", "l7_protocol_str"];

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

/// Precedes MetaFlow's tags, so that they never stand in for an attribute that a span lacks.
const TAG_PREFIX: &str = "metaflow.";

/// A property of a span.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Field {
    /// The name in the labels of metrics.
    pub(crate) name: String,
    /// The name in search results, which lacks the scope. Empty if those do not show the field.
    pub(crate) key: String,
    pub(crate) kind: Type,
    pub(crate) derived: Option<Derived>,
    /// For each of [`View::ALL`]. Their rows are disjoint, and other rows lack the field.
    sources: [Vec<Source>; View::ALL.len()],
}

/// A field that depends on the other spans of the trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Derived {
    TraceDuration,
    RootName,
    RootService,
    ChildCount,
    NestedSetLeft,
    NestedSetRight,
    NestedSetParent,
    IsRoot,
}

/// The resource attributes that every span may have.
pub(crate) fn resource_keys() -> impl Iterator<Item = String> {
    let tags = tags::labels().map(|label| format!("{TAG_PREFIX}{label}"));
    RESOURCE_ATTRIBUTES.iter().map(|(key, _)| (*key).to_owned()).chain(tags)
}

/// The span attributes that every span may have.
pub(crate) fn span_keys() -> impl Iterator<Item = &'static str> {
    REQUEST_COLUMNS.into_iter().map(|(key, _)| key).chain([OBSERVATION_POINT, PEER_SERVICE])
}

impl Field {
    /// Finds an intrinsic or a scoped attribute.
    pub(crate) fn find(name: &str) -> Option<Self> {
        let Some((scope, key)) = name.split_once('.') else {
            return Self::intrinsic(name).or_else(|| Self::of_trace(name));
        };
        let items = |list| only_spans(Source::items(list, Item::Attribute(key.to_owned())));
        let sources = match scope {
            _ if key.is_empty() => return None,
            "" | "span" if key == OBSERVATION_POINT => {
                View::ALL.map(|_| vec![Source::column("observation_point_str", Format::Text)])
            }
            "" | "span" | "resource" => {
                [of_spans(scope, key), of_requests(scope, key, [0, 1]), of_requests(scope, key, [1, 0])]
            }
            "instrumentation" => only_spans(Source::attribute("scope", key)),
            "event" => items(List::Events),
            "link" => items(List::Links),
            _ => return None,
        };
        Some(Self { key: key.to_owned(), ..Self::hidden(name, Type::Any, sources) })
    }

    pub(crate) fn service() -> Self {
        Self::find(&format!("resource.{SERVICE_NAME}")).expect("it has a scope")
    }

    pub(crate) fn is_service(&self) -> bool {
        self.key == SERVICE_NAME && !self.name.starts_with("span.")
    }

    pub(crate) fn name() -> Self {
        let or =
            |first: Expr, second| Expr::call("if", [Expr::call("empty", [first.clone()]), second, first]);
        let [operation, endpoint, resource, protocol] = NAME_PARTS.map(field);
        let is_named =
            Predicate::Any([&operation, &endpoint, &resource].map(|it| Predicate::Exists(it.clone())).into());
        let name = Expr::call("concat", [operation, text(" "), or(endpoint, resource)]);
        let requests = Source::either(is_named, [Expr::call("trimBoth", [name]), protocol], &Format::Text);
        Self::hidden(
            "name",
            Type::Text,
            [vec![Source::always(field("span_name"), Format::Text)], requests.clone(), requests],
        )
    }

    /// The endpoint of an observed request.
    pub(crate) fn endpoint() -> Self {
        let requests = || vec![Source::column("endpoint", Format::Text)];
        Self::hidden("endpoint", Type::Text, [vec![], requests(), requests()])
    }

    /// An application's span shows by itself whether it is a root.
    pub(crate) fn is_root() -> Self {
        let source = Source::always(field("parent_span_id").equals("").into(), Format::Bool);
        Self { derived: Some(Derived::IsRoot), ..Self::hidden("root", Type::Bool, only_spans(source)) }
    }

    /// The start in Unix microseconds.
    pub(crate) fn start() -> Self {
        Self::hidden(
            "start",
            Type::Number,
            only_spans(Source::always(Expr::call("toInt64", [field("start_time")]), Format::Int)),
        )
    }

    /// All attributes of a scope, which are in this map.
    pub(crate) fn all_of(scope: &str, map: &str) -> Self {
        Self::hidden(
            scope,
            Type::Any,
            only_spans(Source::always(field(map), Format::Map(field(format!("{map}_type"))))),
        )
    }

    pub(crate) fn sources(&self, view: View) -> &[Source] {
        &self.sources[view as usize]
    }

    pub(crate) fn needs_trace(&self, view: View) -> bool {
        self.derived.is_some() && self.sources(view).is_empty()
    }

    /// The list for whose items it has a value each.
    pub(crate) fn list(&self) -> Option<List> {
        if let Format::Items(list, _) = self.sources(View::Spans).first()?.format { Some(list) } else { None }
    }

    fn hidden(name: &str, kind: Type, sources: [Vec<Source>; 3]) -> Self {
        Self { name: name.to_owned(), key: String::new(), kind, derived: None, sources }
    }

    fn intrinsic(name: &str) -> Option<Self> {
        let short = name
            .strip_prefix("span:")
            .filter(|it| ["name", "duration", "status", "statusMessage", "kind"].contains(it));
        let name = short.unwrap_or(name);
        let string = |name| Source::always(field(name), Format::Text);
        let keyword = |value| Source::always(value, Format::Keyword);
        let by_kind = |own, of_kind: &dyn Fn(SpanKind) -> Vec<Source>| {
            [vec![own], of_kind(SpanKind::Client), of_kind(SpanKind::Server)]
        };
        let status = |kind| {
            let fails = field("response_status").is_in(observed::errors(kind).iter().map(|it| it.name()));
            Source::either(fails, ["error", "unset"].map(text), &Format::Keyword)
        };
        let (kind, sources) = match name {
            "name" => return Some(Self::name()),
            "duration" => {
                let sources = View::ALL.map(|view| vec![Source::always(duration_ns(view), Format::Duration)]);
                return Some(Self::hidden(name, Type::Duration, sources));
            }
            "status" => (Type::Keyword(STATUSES), by_kind(keyword(field("status_code_str")), &status)),
            "kind" => (
                Type::Keyword(KINDS),
                by_kind(keyword(field("span_kind_str")), &|it| vec![keyword(text(it.name()))]),
            ),
            "statusMessage" => {
                (Type::Text, by_kind(string("status_message"), &|_| vec![string("response_exception")]))
            }
            "span:id" => (Type::Text, only_spans(string("span_id"))),
            "span:parentID" => (Type::Text, only_spans(string("parent_span_id"))),
            "trace:id" => (Type::Text, View::ALL.map(|_| vec![Source::column("trace_id", Format::Text)])),
            "instrumentation:name" => (Type::Text, only_spans(string("scope_name"))),
            "instrumentation:version" => (Type::Text, only_spans(string("scope_version"))),
            "event:name" => (Type::Text, only_spans(Source::items(List::Events, Item::Name))),
            "event:timeSinceStart" => (Type::Duration, only_spans(Source::items(List::Events, Item::Time))),
            "link:traceID" => (Type::Text, only_spans(Source::items(List::Links, Item::TraceId))),
            "link:spanID" => (Type::Text, only_spans(Source::items(List::Links, Item::SpanId))),
            _ => return None,
        };
        Some(Self { key: name.to_owned(), ..Self::hidden(name, kind, sources) })
    }

    fn of_trace(name: &str) -> Option<Self> {
        // Results show the first three for the whole trace.
        let (name, key, kind, derived) = match name {
            "traceDuration" | "trace:duration" => {
                ("traceDuration", "", Type::Duration, Derived::TraceDuration)
            }
            "rootName" | "trace:rootName" => ("rootName", "", Type::Text, Derived::RootName),
            "rootServiceName" | "trace:rootService" => {
                ("rootServiceName", "", Type::Text, Derived::RootService)
            }
            "span:childCount" => (name, name, Type::Number, Derived::ChildCount),
            "nestedSetLeft" => (name, name, Type::Number, Derived::NestedSetLeft),
            "nestedSetRight" => (name, name, Type::Number, Derived::NestedSetRight),
            "nestedSetParent" => (name, name, Type::Number, Derived::NestedSetParent),
            _ => return None,
        };
        Some(Self {
            key: key.to_owned(),
            derived: Some(derived),
            ..Self::hidden(name, kind, Default::default())
        })
    }
}

pub(crate) fn duration_ns(view: View) -> Expr {
    if view == View::Spans {
        return field("duration_ns");
    }
    let micros = arithmetic(field("end_time"), Arithmetic::Subtract, field("start_time"));
    Expr::call("toInt64", [arithmetic(micros, Arithmetic::Multiply, Literal::from(1_000))])
}

pub(crate) fn arithmetic(left: Expr, operator: Arithmetic, right: impl Into<Expr>) -> Expr {
    ExprKind::Arithmetic(Box::new(left), operator, Box::new(right.into())).into()
}

fn only_spans(source: Source) -> [Vec<Source>; 3] {
    [vec![source], vec![], vec![]]
}

/// As in Tempo, the span's own attribute precedes the resource's.
fn of_spans(scope: &str, key: &str) -> Vec<Source> {
    let [own, mut resource] = ["attribute", "resource"].map(|map| Source::attribute(map, key));
    match (scope, key.strip_prefix(TAG_PREFIX).and_then(tags::of)) {
        ("span", _) => vec![own],
        (_, Some(tag)) => vec![Source::column(&tags::one_sided(tag), Format::Observed)],
        ("resource", None) => vec![resource],
        (_, None) => {
            resource.rows = Predicate::All(vec![own.rows.clone().negated(), resource.rows]);
            vec![own, resource]
        }
    }
}

/// `own` and `peer` are the suffixes of the two sides' tags.
fn of_requests(scope: &str, key: &str, [own, peer]: [u8; 2]) -> Vec<Source> {
    let known = |names: &[(&str, &'static str)]| names.iter().find(|it| it.0 == key).map(|it| it.1);
    let format = |name| match name {
        "pid" | "response_code" | "sampled_out" | "server_port" => Format::Int,
        _ => Format::Observed,
    };
    let tag = known(RESOURCE_ATTRIBUTES).or_else(|| tags::of(key.strip_prefix(TAG_PREFIX)?));
    vec![if let Some(tag) = tag.filter(|_| scope != "span") {
        Source::column(&format!("{tag}_{own}"), format(tag))
    } else if scope == "resource" {
        return vec![];
    } else if key == PEER_SERVICE {
        Source::column(&format!("auto_service_{peer}"), Format::Observed)
    } else if let Some(name) = known(&REQUEST_COLUMNS) {
        let mut source = Source::column(name, format(name));
        if key.starts_with("http.") || key.starts_with("url.") {
            let is_http = field("l7_protocol").is_in(L7Protocol::HTTP.map(L7Protocol::name));
            source.rows = Predicate::All(vec![is_http, source.rows]);
        } else if key.ends_with(".address") {
            // Spans also have host names there, with which SQL does not compare an address.
            source.value = Expr::call("toString", [source.value]);
        }
        source
    } else {
        Source::column(&format!("attribute.{key}"), Format::Observed)
    }]
}
