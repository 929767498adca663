//! Compiles `SHOW` statements. Everything except the values of open-ended tags comes from the catalog.

use metaflow_schema::{
    catalog::{self, LogicalTable, Tag, TagValue},
    enums::EnumValue,
    metrics::{Metric, Source},
};

use super::{
    lower::{self, FUNCTIONS},
    statement::{Show, ShowTarget},
    syntax::{check, error_at},
};
use crate::{
    Compiled, Error, ROWS_DEFAULT, Request, ResultColumn, Value,
    clock::Clock,
    plan::{
        listing::{self, Page, TagValues, bases},
        range,
    },
    selection::Name,
};

/// The operators supported on strings.
const TEXT_OPERATORS: &str = "=,!=,in,not in,like,not like,regexp,not regexp";

pub(super) fn compile(show: &Show, request: &Request<'_>, clock: &Clock) -> Result<Compiled, Error> {
    let Show { what, filter, limit: _, offset: _ } = show;
    if let Some(filter) = filter {
        check(filter)?;
        if !matches!(what, ShowTarget::TagValues { .. }) {
            return Err(error_at(filter, "WHERE is only supported in SHOW TAG x VALUES"));
        }
    }
    match what {
        ShowTarget::Databases => Ok(catalog_result(show, &["name"], databases(), |name| vec![text(name)])),
        ShowTarget::Tables => {
            let families = catalog::logical_tables().iter().filter(|family| is_in(family, request.database));
            Ok(catalog_result(show, &["name", "database", "datasources", "description"], families, table_row))
        }
        ShowTarget::Tags { table } => {
            let family = range::source(table, request)?.family;
            let columns = [
                "name",
                "client_name",
                "server_name",
                "display_name",
                "type",
                "category",
                "operators",
                "description",
            ];
            let mut tags = catalog_result(show, &columns, bases(family), |tag| tag_row(family, tag));
            if let Compiled::Catalog { columns, more, .. } = &mut tags {
                *more = listing::attributes(family, columns.clone(), TEXT_OPERATORS, clock);
            }
            Ok(tags)
        }
        ShowTarget::Metrics { table } => {
            let families: Vec<_> = match table {
                Some(table) => vec![range::source(table, request)?.family],
                None => catalog::logical_tables()
                    .iter()
                    .filter(|family| is_in(family, request.database))
                    .collect(),
            };
            let metrics =
                families.iter().flat_map(|family| family.metrics.iter().map(move |metric| (*family, metric)));
            let columns = ["name", "unit", "type", "table", "description"];
            Ok(catalog_result(show, &columns, metrics, |(family, metric)| metric_row(family, metric)))
        }
        ShowTarget::Functions => {
            Ok(catalog_result(show, &["name", "arguments", "description"], FUNCTIONS.iter(), |function| {
                vec![text(function.name), text(function.arguments), text(function.doc)]
            }))
        }
        ShowTarget::EnumValues => Ok(catalog_result(
            show,
            &["tag", "value", "display_name", "description"],
            enumerations(),
            |(tag, value)| {
                vec![text(&tag), Value::Integer(value.value.into()), text(value.name), text(value.doc)]
            },
        )),
        ShowTarget::TagValues { tag, table } => tag_values(show, tag, table, request, clock),
    }
}

fn is_in(family: &LogicalTable, database: Option<&str>) -> bool {
    database
        .is_none_or(|database| database.is_empty() || database == "flow_tag" || database == family.database)
}

fn databases() -> impl Iterator<Item = &'static str> {
    let mut names: Vec<_> = catalog::logical_tables().iter().map(|family| family.database).collect();
    names.dedup();
    names.into_iter()
}

/// Each enum once, under the name of the first tag that uses it.
fn enumerations() -> impl Iterator<Item = (String, &'static EnumValue)> {
    let mut seen: Vec<&str> = vec![];
    let mut values = vec![];
    for tag in catalog::logical_tables().iter().flat_map(|family| &family.tags) {
        if let TagValue::Enum { values: own, .. } = &tag.value
            && !seen.contains(&tag.base.as_str())
        {
            seen.push(&tag.base);
            values.extend(own.iter().map(|value| (tag.base.clone(), value)));
        }
    }
    values.into_iter()
}

fn table_row(family: &LogicalTable) -> Vec<Value> {
    // List the names accepted in FROM, such as `application.1s`, even if another table serves the query.
    let tables: Vec<_> = family
        .tables
        .iter()
        .map(|table| table.name.rsplit_once('.').map_or("", |(_, interval)| interval))
        .map(|interval| format!("{}.{interval}", family.name).trim_end_matches('.').to_owned())
        .collect();
    vec![text(family.name), text(family.database), text(&tables.join(",")), text(family.doc)]
}

fn tag_row(family: &LogicalTable, tag: &Tag) -> Vec<Value> {
    let (client, server) = match (tag.side, family.two_sided) {
        ("", _) => (tag.name.clone(), tag.name.clone()),
        _ => (format!("{}_0", tag.base), format!("{}_1", tag.base)),
    };
    let (kind, operators) = match &tag.value {
        TagValue::Number { .. } | TagValue::Micros { .. } | TagValue::Time => {
            ("int", "=,!=,<,<=,>,>=,in,not in")
        }
        TagValue::Enum { .. } => ("int_enum", "=,!=,in,not in,like,not like,regexp,not regexp"),
        TagValue::EnumName { .. } => ("string_enum", "=,!=,in,not in,like,not like,regexp,not regexp"),
        TagValue::Address { .. } => ("ip", "=,!=,<,<=,>,>=,in,not in,like,not like,regexp,not regexp"),
        TagValue::Name { .. } | TagValue::TypedName { .. } => {
            ("resource", "=,!=,in,not in,like,not like,regexp,not regexp")
        }
        TagValue::Internet { .. } => ("bool", "=,!="),
        TagValue::RowId => ("string", "=,!=,in,not in"),
        TagValue::Text { .. } | TagValue::Map { .. } => ("string", TEXT_OPERATORS),
    };
    let category = if tag.side.is_empty() && family.two_sided { "row" } else { "end" };
    vec![
        text(&tag.base),
        text(&client),
        text(&server),
        text(&tag.base),
        text(kind),
        text(category),
        text(operators),
        text(tag.doc),
    ]
}

fn metric_row(family: &LogicalTable, metric: &Metric) -> Vec<Value> {
    let kind = match metric.source {
        Source::Counter(_) | Source::Rows => "counter",
        Source::Latency { .. } | Source::SingleLatency { .. } => "delay",
        Source::Ratio { percentage: true, .. } => "percentage",
        Source::Ratio { percentage: false, .. } => "quotient",
    };
    vec![text(metric.name), text(metric.unit), text(kind), text(family.name), text(metric.doc)]
}

fn text(text: &str) -> Value {
    Value::Text(text.to_owned())
}

fn catalog_result<T>(
    show: &Show,
    names: &[&str],
    entries: impl Iterator<Item = T>,
    row: impl FnMut(T) -> Vec<Value>,
) -> Compiled {
    let limit = show.limit.unwrap_or(ROWS_DEFAULT) as usize;
    let rows = entries.skip(show.offset as usize).take(limit).map(row).collect();
    Compiled::Catalog { columns: ResultColumn::tags(names), rows, more: None }
}

/// Compiles `SHOW TAG x VALUES`.
fn tag_values(
    show: &Show,
    tag: &Name,
    table: &Name,
    request: &Request<'_>,
    clock: &Clock,
) -> Result<Compiled, Error> {
    let source = range::source(table, request)?;
    let filter =
        show.filter.as_ref().map(|filter| lower::row_filter(filter, source.family, clock)).transpose()?;
    let page = Page { limit: show.limit.unwrap_or(ROWS_DEFAULT), offset: show.offset };
    let query = TagValues { source: &source, tag, filter: filter.as_ref(), page, clock };
    let Some(values) = query.enum_values() else { return query.compile().map(Compiled::Select) };
    Ok(catalog_result(show, &["value", "display_name", "description"], values.iter(), |value| {
        vec![Value::Integer(value.value.into()), text(value.name), text(value.doc)]
    }))
}
