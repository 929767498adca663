//! Where rows have a field, and how its value is read from their columns.

use std::collections::BTreeMap;

use metaflow_otlp::{messages::KeyValue, reported, values};
use metaflow_query::{
    language::tags,
    selection::{Expr, ExprKind, Literal, Predicate, field},
};

use super::Field;
use crate::{value::Value, view::View};

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Source {
    pub(crate) rows: Predicate,
    pub(crate) value: Expr,
    pub(crate) format: Format,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Format {
    Bool,
    Int,
    Duration,
    Text,
    Observed,
    Keyword,
    /// An attribute of a span, with its type.
    Typed(Expr),
    /// All attributes of a scope as JSON, with their types.
    Map(Expr),
    Items(List, Item),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum List {
    Events,
    Links,
}

/// A property of an event or link.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Item {
    Attribute(String),
    Name,
    /// Since the start of the span.
    Time,
    TraceId,
    SpanId,
}

impl Source {
    pub(super) fn always(value: Expr, format: Format) -> Self {
        Self { rows: Predicate::constant(true), value, format }
    }

    /// A column, in the rows in which it is set.
    pub(super) fn column(name: &str, format: Format) -> Self {
        Self { rows: Predicate::Exists(field(name)), value: field(name), format }
    }

    pub(super) fn attribute(map: &str, key: &str) -> Self {
        let value = field(format!("{map}.{key}"));
        Self {
            rows: value.clone().is_present(),
            value,
            format: Format::Typed(field(format!("{map}_type.{key}"))),
        }
    }

    pub(super) fn items(list: List, item: Item) -> Self {
        Self::column(if list == List::Events { "events" } else { "links" }, Format::Items(list, item))
    }

    /// The first value where the condition holds, and the second elsewhere.
    pub(super) fn either(condition: Predicate, values: [Expr; 2], format: &Format) -> Vec<Self> {
        let cases = [condition.clone(), condition.negated()].into_iter().zip(values);
        cases.map(|(rows, value)| Self { rows, value, format: format.clone() }).collect()
    }

    /// The columns after those for `rows` and `value`.
    fn details(&self) -> Vec<Expr> {
        match &self.format {
            Format::Typed(types) | Format::Map(types) => vec![types.clone()],
            Format::Items(_, Item::Time) => {
                vec![ExprKind::Nanos.into(), field("duration_ns")]
            }
            _ => vec![],
        }
    }

    fn decode(&self, cells: &mut impl Iterator<Item = String>) -> Option<Value> {
        let applies = self.rows == Predicate::constant(true) || cells.next()? == "1";
        let text = cells.next()?;
        let value = match &self.format {
            Format::Bool => Value::Bool(text == "1"),
            Format::Int => text.parse().map_or(Value::Nil, Value::Int),
            Format::Duration => text.parse().map_or(Value::Nil, Value::Duration),
            Format::Text => Value::Text(text),
            Format::Observed => match &self.value.kind {
                ExprKind::Field(tag) if tags::is_resource(tag) => Value::Resource(text),
                _ => Value::Observed(text),
            },
            Format::Keyword => Value::keyword(&text).unwrap_or_default(),
            Format::Typed(_) => Value::from_otlp(values::restore(&text, &cells.next()?)),
            Format::Map(_) => {
                // The text is empty if the map is.
                let [texts, types] = [text, cells.next()?]
                    .map(|json| serde_json::from_str::<BTreeMap<String, String>>(&json).unwrap_or_default());
                Value::Map(reported::attributes(&texts, &types).into_iter().map(pair).collect())
            }
            Format::Items(list, item) => {
                let mut number = || Some(cells.next()?.parse::<u64>().unwrap_or(0));
                let start_ns = if *item == Item::Time { number()?.saturating_sub(number()?) } else { 0 };
                Value::Each(item.values(*list, &text, start_ns))
            }
        };
        Some(if applies { value } else { Value::Nil })
    }
}

impl Item {
    fn values(&self, list: List, json: &str, start_ns: u64) -> Vec<Value> {
        let hex = |id: &[u8]| Value::Text(id.iter().map(|byte| format!("{byte:02x}")).collect());
        let find = |all: Vec<KeyValue>, key: &str| {
            all.into_iter().find(|it| it.key == key).map_or(Value::Nil, |it| pair(it).1)
        };
        match list {
            List::Events => Vec::from_iter(reported::events(json).into_iter().map(|event| match self {
                Self::Attribute(key) => find(event.attributes, key),
                Self::Time => Value::Duration(event.time_unix_nano.wrapping_sub(start_ns).cast_signed()),
                _ => Value::Text(event.name),
            })),
            List::Links => Vec::from_iter(reported::links(json).into_iter().map(|link| match self {
                Self::Attribute(key) => find(link.attributes, key),
                Self::TraceId => hex(&link.trace_id),
                _ => hex(&link.span_id),
            })),
        }
    }
}

impl Field {
    /// What [`Self::decode`] reads. A tag that is selected as it is gets its name after the limit, whereas
    /// one inside an expression would load all names of its kind.
    pub(crate) fn columns(&self, view: View) -> impl Iterator<Item = Expr> {
        self.sources(view).iter().flat_map(|source| {
            let rows = (source.rows != Predicate::constant(true)).then(|| source.rows.clone().into());
            rows.into_iter().chain([source.value.clone()]).chain(source.details())
        })
    }

    /// `None` if there are too few cells.
    pub(crate) fn decode(&self, view: View, cells: &mut impl Iterator<Item = String>) -> Option<Value> {
        self.sources(view).iter().try_fold(Value::Nil, |found, source| {
            source.decode(cells).map(|value| if value == Value::Nil { found } else { value })
        })
    }

    /// The spans in which the field is a finite number, and that number, if ClickHouse can read it.
    pub(crate) fn number(&self) -> Option<(Predicate, Expr)> {
        let (mut cases, mut number) = (vec![], Expr::from(Literal::from(0.0)));
        for Source { rows, value, format } in self.sources(View::Spans).iter().cloned() {
            let (rows, value) = match format {
                Format::Duration => (rows, Expr::call("toFloat64", [value])),
                Format::Typed(kind) => {
                    let value = Expr::call("toFloat64OrZero", [value]);
                    let is_finite = Predicate::Holds(Expr::call("isFinite", [value.clone()]));
                    (Predicate::All(vec![rows, kind.is_in(["int", "double"]), is_finite]), value)
                }
                _ => return None,
            };
            number =
                if cases.is_empty() { value } else { Expr::call("if", [rows.clone().into(), value, number]) };
            cases.push(rows);
        }
        Some((Predicate::Any(cases), number))
    }
}

fn pair(attribute: KeyValue) -> (String, Value) {
    (attribute.key, Value::from_otlp(attribute.value.and_then(|it| it.value)))
}
