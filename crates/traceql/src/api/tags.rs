//! The names and values of attributes, which query editors offer for completion.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_query::language::{Error, text, unexpected_row};
use metaflow_query::{
    Selection,
    selection::{Aggregate, TimeRange},
};
use serde::Serialize;

use super::{Request, Response, json};
use crate::{
    fields::{self, Field, Kind},
    spanset::Spanset,
    syntax::Query,
    view::View,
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
        resource.extend(self.keys(View::Spans, "resource")?);
        for view in View::ALL {
            span.extend(self.keys(view, "attribute")?);
        }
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
            Kind::Any | Kind::Name => values = self.frequent_values(&subject)?,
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

    fn keys(&self, view: View, map: &str) -> Result<Vec<String>, Error> {
        let mut keys = vec![];
        self.backend.rows(self.spans(view)?.select([Aggregate::Keys(map.into())]), &mut |row| {
            (keys,) = serde_json::from_value(row.into()).map_err(|_| unexpected_row())?;
            Ok(())
        })?;
        Ok(keys)
    }

    fn frequent_values(&self, subject: &Field) -> Result<BTreeSet<String>, Error> {
        let (limit, mut counts) = (self.count("limit", ITEMS)?, BTreeMap::<String, u64>::new());
        for view in View::ALL {
            for (rows, value) in subject.sources(view).iter().cloned() {
                let selection = self.spans(view)?.filter(rows).group_by([value]).select([Aggregate::Count]);
                let selection = selection.order_by_descending(Aggregate::Count).limit(limit as u64);
                self.backend.rows(selection, &mut |row| {
                    let (value, count): (_, u64) =
                        serde_json::from_value(row.into()).map_err(|_| unexpected_row())?;
                    *counts.entry(text(value)).or_default() += count;
                    Ok(())
                })?;
            }
        }
        let mut counts = Vec::from_iter(counts.into_iter().filter(|(value, _)| !value.is_empty()));
        counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        Ok(counts.into_iter().take(limit).map(|(value, _)| value).collect())
    }

    /// The spans in the time range. `q` narrows them if it is one spanset. Editors also send incomplete ones.
    fn spans(&self, view: View) -> Result<Selection, Error> {
        let (first, last) = self.seconds()?;
        let query = self.parameters.get("q").and_then(|text| Query::parse(text).ok());
        let query = query.filter(|it| matches!(it.root, Spanset::Filter(_)));
        let filter = query.map(|it| it.candidates()[view as usize].clone());
        Ok(filter.into_iter().fold(view.searched().range(TimeRange::between(first, last)), Selection::filter))
    }
}
