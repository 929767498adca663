//! What ClickHouse's clients read to learn about a server: some `system` tables and functions.
//!
//! They describe the catalog. The store's own `system` database stays out of reach.

use std::collections::BTreeSet;

use metaflow_schema::catalog::{self, LogicalTable, Tag, TagValue};
use metaflow_schema::tables::telemetry::INSERT_ID;
use serde_json::{Value, json};

use crate::{
    error::Position,
    plan::star_metrics,
    relation::{Derived, Query},
    request::Request,
    selection::{Column, Expr, Literal, call::Callee},
};

/// The database that clients use unless they name one. It has the tables of all others.
pub(super) const DEFAULT_DATABASE: &str = "default";
/// The release whose interface is followed. Clients enable features by it.
const VERSION: &str = "26.7.1.1";

/// The value of a function without arguments, by its name in lower case.
pub(super) fn function<'a>(name: &str, request: &Request<'a>) -> Option<&'a str> {
    Some(match name {
        "version" => VERSION,
        "timezone" | "servertimezone" => request.timezone.unwrap_or("UTC"),
        "currentdatabase" | "database" => request.database.unwrap_or(DEFAULT_DATABASE),
        "currentuser" => "default",
        "displayname" => "metaflow",
        _ => return None,
    })
}

pub(super) fn table(name: &str) -> Option<Query> {
    let families = catalog::logical_tables().iter();
    let databases = |family: &LogicalTable| json!([[family.database], [DEFAULT_DATABASE]]);
    Some(match name.strip_prefix("system.")? {
        "one" => rows(&["dummy"], vec![json!([0])]),
        // Clients send only the settings that are listed.
        "settings" => rows(&["name", "value", "readonly"], vec![json!(["readonly", "1", 1])]),
        "databases" => {
            let names: BTreeSet<_> =
                families.map(|family| family.database).chain([DEFAULT_DATABASE]).collect();
            rows(
                &["name", "engine", "comment"],
                names.iter().map(|name| json!([name, "Atomic", ""])).collect(),
            )
        }
        "tables" => products(
            &[&["database"], &["name", "engine", "engine_full", "comment", "is_temporary"]],
            &families.map(|it| json!([databases(it), [[it.name, "MergeTree", "", it.doc, 0]]])).collect(),
        ),
        "columns" => {
            let describe = |family| {
                let all = (1..).zip(columns(family)).map(|(at, [name, kind, _])| json!([name, kind, at]));
                json!([databases(family), [[family.name]], all.collect::<Value>()])
            };
            products(
                &[&["database"], &["table"], &["name", "type", "position"]],
                &families.map(describe).collect(),
            )
        }
        _ => return None,
    })
}

/// `DESCRIBE`, with ClickHouse's columns.
pub(super) fn describe(family: &'static LogicalTable) -> Query {
    let names = [
        "name",
        "type",
        "default_type",
        "default_expression",
        "comment",
        "codec_expression",
        "ttl_expression",
    ];
    rows(&names, columns(family).map(|[name, kind, doc]| json!([name, kind, "", "", doc])).collect())
}

/// A query that returns these arrays of strings and integers.
pub(super) fn rows(names: &[&str], rows: Vec<Value>) -> Query {
    products(&[names], &json!([[rows]]))
}

/// The tags of `SELECT *`. Only tails have a use for the ID of an insert.
pub(super) fn star_tags(family: &'static LogicalTable) -> impl Iterator<Item = &'static Tag> {
    family.tags.iter().filter(|tag| tag.name != INSERT_ID)
}

/// The name, type and description of each column. A result may have a narrower type of number.
fn columns(family: &'static LogicalTable) -> impl Iterator<Item = [&'static str; 3]> {
    let stored = |name: &str| family.tables.first()?.columns().iter().find(|column| column.name == name);
    let tags = star_tags(family).map(move |tag| {
        let kind = match &tag.value {
            TagValue::Number { column } | TagValue::Enum { column, .. } => {
                stored(column).map_or("Int64", |column| column.cells.clickhouse())
            }
            TagValue::Internet { .. } => "UInt8",
            TagValue::Time => "DateTime64(3)",
            TagValue::Micros { .. } => "DateTime64(6)",
            _ => "String",
        };
        [tag.name.as_str(), kind, tag.doc]
    });
    tags.chain(star_metrics(family).map(|metric| [metric.name, "Nullable(Float64)", metric.doc]))
}

/// A query with constant rows. Each of `groups` has a list of partial rows for each of `parts`, and stands
/// for all their combinations. That keeps the columns of all tables within the size of a statement.
fn products(parts: &[&[&str]], groups: &Value) -> Query {
    let column = |name: &str, value| Column { name: name.to_owned(), value };
    let select = |columns, from: Option<Query>| {
        let sources = from.into_iter().map(Into::into).collect();
        Query::Derived(Box::new(Derived { sources, ..Derived::new(columns) }))
    };
    let element = |column, at: usize| {
        let input = Callee::Input { source: 0, column }.with(vec![], Position::NONE);
        vec![input, Literal::Integer(at as i128 + 1).into()]
    };
    let each =
        |path: Vec<Expr>| column("", Expr::call("arrayJoin", [Expr::call("JSONExtractArrayRaw", path)]));
    let all = select(vec![each(vec![Literal::from(groups.to_string()).into()])], None);
    let combined = select((0..parts.len()).map(|part| each(element(0, part))).collect(), Some(all));
    let mut columns = vec![];
    for (part, names) in parts.iter().enumerate() {
        for (at, name) in names.iter().enumerate() {
            let read =
                if groups[0][part][0][at].is_number() { "JSONExtractInt" } else { "JSONExtractString" };
            columns.push(column(name, Expr::call(read, element(part, at))));
        }
    }
    select(columns, Some(combined))
}
