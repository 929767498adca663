//! The names and values of attributes, which query editors offer for completion.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_query::language::{Error, text, unexpected_row};
use metaflow_query::{
    Selection,
    selection::{Aggregate, Predicate, TimeRange},
};
use serde::Serialize;

use super::{Request, Response, json};
use crate::{
    TABLE,
    fields::{self, Field, Kind, is_resource_attribute, packed},
    spanset::Spanset,
    syntax::Query,
};

/// The default and maximum number of names in a scope, or of values.
const ITEMS: (usize, usize) = (5_000, 100_000);

const INTRINSICS: &str = "duration instrumentation:name kind name rootName rootServiceName span:duration \
     span:id span:kind span:name span:parentID span:status span:statusMessage status statusMessage \
     trace:duration trace:id trace:rootName trace:rootService traceDuration";

#[derive(Serialize)]
struct Scope {
    name: &'static str,
    tags: Vec<String>,
}

#[derive(Serialize)]
struct TypedValue {
    r#type: &'static str,
    value: String,
}

impl Request<'_> {
    /// Version 2 of the API lists names by scope.
    pub(super) fn tag_names(&self, is_scoped: bool) -> Result<Response, Error> {
        let mut resource: BTreeSet<String> = fields::resource_keys().map(str::to_owned).collect();
        let mut span: BTreeSet<String> = fields::span_keys().map(str::to_owned).collect();
        self.backend.rows(self.spans()?.select([Aggregate::Keys("attribute".into())]), &mut |row| {
            let (keys,): (Vec<String>,) = serde_json::from_value(row.into()).map_err(|_| unexpected_row())?;
            for key in keys.into_iter().filter(|key| !packed::ALL.contains(&key.as_str())) {
                if is_resource_attribute(&key) { &mut resource } else { &mut span }.insert(key);
            }
            Ok(())
        })?;
        let (wanted, limit) =
            (self.parameters.get("scope").filter(|it| *it != "none"), self.count("limit", ITEMS)?);
        let scopes = [
            ("resource", resource),
            ("span", span),
            ("intrinsic", INTRINSICS.split(' ').map(str::to_owned).collect()),
        ];
        let scopes = (scopes.into_iter())
            .filter(|(name, _)| wanted.map_or(is_scoped || *name != "intrinsic", |wanted| wanted == *name))
            .map(|(name, tags)| Scope { name, tags: tags.into_iter().take(limit).collect() });
        Ok(match is_scoped {
            true => json(&BTreeMap::from([("scopes", Vec::from_iter(scopes))])),
            false => {
                json(&BTreeMap::from([("tagNames", BTreeSet::from_iter(scopes.flat_map(|it| it.tags)))]))
            }
        })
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
        let mut values = BTreeSet::new();
        match subject.kind {
            Kind::Keyword(words) => values.extend(words.iter().map(|word| (*word).to_owned())),
            Kind::Duration => {}
            Kind::Any | Kind::Name => {
                let selection = (self.spans()?.filter(subject.satisfies(|_| Predicate::constant(true))))
                    .group_by([subject.value()])
                    .order_by_descending(Aggregate::Count)
                    .limit(self.count("limit", ITEMS)? as u64);
                self.backend.rows(selection, &mut |row| {
                    values.extend(row.into_iter().map(text).filter(|value| !value.is_empty()));
                    Ok(())
                })?;
            }
        }
        if !is_typed {
            return Ok(json(&BTreeMap::from([("tagValues", values)])));
        }
        // Editors quote a value unless it has another type.
        let is_integer =
            |value: &String| value.parse::<i64>().is_ok_and(|number| number.to_string() == *value);
        let r#type = match subject.kind {
            Kind::Keyword(_) => "keyword",
            Kind::Any if values.iter().all(is_integer) => "int",
            _ => "string",
        };
        let values: Vec<_> = values.into_iter().map(|value| TypedValue { r#type, value }).collect();
        Ok(json(&BTreeMap::from([("tagValues", values)])))
    }

    /// The spans in the time range. `q` narrows them if it is one spanset. Editors also send incomplete ones.
    fn spans(&self) -> Result<Selection, Error> {
        let (first, last) = self.seconds()?;
        let query = self.parameters.get("q").and_then(|text| Query::parse(text).ok());
        let filter =
            query.filter(|it| matches!(it.root, Spanset::Filter(_))).map(|it| it.root.candidates(&it.tests));
        let selection = Selection::new(TABLE).stored_tags().range(TimeRange::between(first, last));
        Ok(filter.into_iter().fold(selection.filter(fields::is_searched()), Selection::filter))
    }
}
