//! The names and values of attributes, which query editors offer for completion.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_otlp::reported;
use metaflow_query::language::{Error, text, unexpected_row};
use metaflow_query::{
    Selection,
    selection::{Aggregate, Predicate, TimeRange, field},
};
use serde::Serialize;

use super::{Request, Response, sample::Sample, to_json};
use crate::{
    fields::{self, Field},
    value::{Type, Value},
    view::View,
};

/// The default and maximum number of names in a scope, or of values.
const ITEMS: (usize, usize) = (5_000, 100_000);

/// The spans whose events and links are searched for names.
const SAMPLED_SPANS: u64 = 1_000;

/// The minutes that ended this long ago are in the rollups.
const CLOSED_SECONDS: u64 = 20;

const INTRINSICS: &str = "duration event:name event:timeSinceStart instrumentation:name \
     instrumentation:version kind link:spanID link:traceID name rootName rootServiceName span:duration \
     span:id span:kind span:name span:parentID span:status span:statusMessage status statusMessage \
     trace:duration trace:id trace:rootName trace:rootService traceDuration";

#[derive(Serialize)]
struct Scope {
    name: &'static str,
    tags: Vec<String>,
}

#[derive(Serialize, PartialEq, Eq, PartialOrd, Ord)]
struct TypedValue {
    r#type: &'static str,
    value: String,
}

impl Request<'_> {
    /// Version 2 of the API lists names by scope.
    pub(super) fn tag_names(&self, is_scoped: bool) -> Result<Response, Error> {
        let mut resource: BTreeSet<String> = fields::resource_keys().collect();
        let mut span: BTreeSet<String> = fields::span_keys().map(str::to_owned).collect();
        let sample = Sample::new(self)?;
        let spans = || sample.spans(View::Spans);
        resource.extend(self.keys(spans(), "resource")?);
        for view in View::ALL {
            span.extend(self.keys(sample.spans(view), "attribute")?);
        }
        let (wanted, limit) =
            (self.parameters.get("scope").filter(|it| *it != "none"), self.count("limit", ITEMS)?);
        let scopes = [
            ("resource", resource),
            ("span", span),
            ("intrinsic", INTRINSICS.split(' ').map(str::to_owned).collect()),
            ("event", self.item_keys(spans(), "events")?),
            ("link", self.item_keys(spans(), "links")?),
            ("instrumentation", self.keys(spans(), "scope")?.into_iter().collect()),
        ];
        let scopes = (scopes.into_iter())
            .filter(|(name, _)| wanted.map_or(is_scoped || *name != "intrinsic", |wanted| wanted == *name))
            .filter(|(_, tags)| !tags.is_empty())
            .map(|(name, tags)| Scope { name, tags: tags.into_iter().take(limit).collect() });
        let body = match is_scoped {
            true => to_json(&BTreeMap::from([("scopes", Vec::from_iter(scopes))])),
            false => {
                to_json(&BTreeMap::from([("tagNames", BTreeSet::from_iter(scopes.flat_map(|it| it.tags)))]))
            }
        };
        Ok(Response::Tags { body, sampled_since: sample.since })
    }

    /// The most frequent values. Version 2 of the API has scoped names and typed values.
    pub(super) fn tag_values(&self, name: &str, is_typed: bool) -> Result<Response, Error> {
        let name = name.replace('"', "");
        let subject = match name.as_str() {
            "rootName" | "trace:rootName" => Some(Field::name()),
            "rootServiceName" | "trace:rootService" => Some(Field::service()),
            "traceDuration" | "trace:duration" => Field::find("duration"),
            _ => Field::find(&name).or_else(|| Field::find(&format!(".{name}"))),
        };
        let subject = subject.ok_or_else(|| Error::Invalid("the attribute name is empty".to_owned()))?;
        let (mut values, mut sampled_since) = (BTreeSet::new(), None);
        match subject.kind {
            Type::Keyword(words) => values.extend(words.iter().flat_map(|word| typed(Value::Keyword(word)))),
            Type::Duration | Type::Number | Type::Bool => {}
            Type::Any | Type::Text => {
                let sample = Sample::new(self)?;
                (values, sampled_since) = (self.frequent_values(&subject, &sample)?, sample.since);
            }
        }
        let body = match is_typed {
            true => to_json(&BTreeMap::from([("tagValues", values)])),
            false => to_json(&BTreeMap::from([(
                "tagValues",
                BTreeSet::from_iter(values.iter().map(|it| &it.value)),
            )])),
        };
        Ok(Response::Tags { body, sampled_since })
    }

    fn keys(&self, spans: Selection, map: &str) -> Result<Vec<String>, Error> {
        let mut keys = vec![];
        self.backend.rows(spans.select([Aggregate::Keys(map.into())]), &mut |row| {
            (keys,) = serde_json::from_value(row.into()).map_err(|_| unexpected_row())?;
            Ok(())
        })?;
        Ok(keys)
    }

    /// The attributes in the column `events` or `links`.
    fn item_keys(&self, spans: Selection, column: &str) -> Result<BTreeSet<String>, Error> {
        let spans = spans.filter(Predicate::Exists(field(column))).limit(SAMPLED_SPANS);
        let mut keys = BTreeSet::new();
        self.backend.rows(spans.select([field(column)]), &mut |row| {
            // Links have their attributes in the same place.
            let items = row.into_iter().flat_map(|json| reported::events(&text(json)));
            keys.extend(items.flat_map(|it| it.attributes).map(|it| it.key).take(ITEMS.1 - keys.len()));
            Ok(())
        })?;
        Ok(keys)
    }

    fn frequent_values(&self, subject: &Field, sample: &Sample) -> Result<BTreeSet<TypedValue>, Error> {
        let (limit, mut counts) = (self.count("limit", ITEMS)?, BTreeMap::<TypedValue, u64>::new());
        for view in View::ALL.into_iter().filter(|view| !subject.sources(*view).is_empty()) {
            let rows = Predicate::Any(subject.sources(view).iter().map(|it| it.rows.clone()).collect());
            let selection =
                sample.spans(view).filter(rows).group_by(subject.columns(view)).select([Aggregate::Count]);
            self.backend.rows(
                selection.order_by_descending(Aggregate::Count).limit(limit as u64),
                &mut |row| {
                    let mut cells = row.into_iter().map(text);
                    let value = subject.decode(view, &mut cells);
                    let (value, count) = value
                        .zip(cells.next().and_then(|it| it.parse::<u64>().ok()))
                        .ok_or_else(unexpected_row)?;
                    for value in typed(value).into_iter().take(View::ALL.len() * ITEMS.1 - counts.len()) {
                        *counts.entry(value).or_default() += count;
                    }
                    Ok(())
                },
            )?;
        }
        if subject.is_service() && sample.since.is_some() && !sample.is_filtered {
            for value in self.services(limit)? {
                counts.entry(TypedValue { r#type: "string", value }).or_default();
            }
        }
        let mut counts = Vec::from_iter(counts.into_iter().filter(|(it, _)| !it.value.is_empty()));
        counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        Ok(counts.into_iter().take(limit).map(|(value, _)| value).collect())
    }

    /// The services of the range's closed minutes, from stored counts and rollups. Users start by choosing
    /// one, and a sample lacks the quiet ones.
    fn services(&self, limit: usize) -> Result<Vec<String>, Error> {
        let (first, last) = self.stored_seconds()?;
        let end = (last + 1).min(u64::from(self.now_seconds).saturating_sub(CLOSED_SECONDS)) / 60 * 60;
        let (minutes, mut names) = (TimeRange::between(first / 60 * 60, end.saturating_sub(1)), vec![]);
        let tags = [
            ("spans", "app_service"),
            ("application", "auto_service"),
            ("application_map", "auto_service_0"),
        ];
        for (table, tag) in tags {
            let services = Selection::new(table).range(minutes).group_by([field(tag)]).limit(limit as u64);
            self.backend.rows(services, &mut |row| {
                names.extend(row.into_iter().map(text));
                Ok(())
            })?;
        }
        Ok(names)
    }
}

/// A value, or its elements. Editors quote those of the type `string`.
fn typed(value: Value) -> Vec<TypedValue> {
    let r#type = match value {
        Value::Nil | Value::Map(_) => return vec![],
        Value::Array(all) | Value::Each(all) => return all.into_iter().flat_map(typed).collect(),
        Value::Bool(_) => "bool",
        Value::Int(_) => "int",
        Value::Float(_) => "float",
        Value::Duration(_) => "duration",
        Value::Text(_) | Value::Observed(_) | Value::Resource(_) => "string",
        Value::Keyword(_) => "keyword",
    };
    vec![TypedValue { r#type, value: value.to_string() }]
}
