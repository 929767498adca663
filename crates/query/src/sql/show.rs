//! Compiles `SHOW` and `DESCRIBE`. Everything except the values of open-ended tags comes from the catalog.

use metaflow_schema::{
    catalog::{self, LogicalTable, Tag, TagValue},
    enums::EnumValue,
    metrics::{Metric, Source},
};

use super::{
    deepflow,
    lower::{self, Context, FUNCTIONS},
    statement::{Show, ShowTarget},
    syntax::error_at,
};
use crate::{
    clock::Clock,
    column::{ResultColumn, Value},
    error::Error,
    functions::{AGGREGATES, Function, SCALARS, WINDOWS},
    plan::{
        listing::{self, Page, TagValues, bases},
        range, star_metrics,
    },
    request::Request,
    selection::Name,
    statement::Compiled,
};

/// The operators supported on strings.
const TEXT_OPERATORS: &str = "=,!=,in,not in,like,not like,regexp,not regexp";

pub(super) fn compile(show: &Show, request: &Request<'_>, clock: &Clock) -> Result<Compiled, Error> {
    let Show { what, filter, limit: _, offset: _ } = show;
    if let Some(filter) = filter.as_ref().filter(|_| !matches!(what, ShowTarget::TagValues { .. })) {
        return Err(error_at(filter, "WHERE is only supported in SHOW TAG x VALUES"));
    }
    match what {
        ShowTarget::Databases => Ok(catalog_result(show, &["name"], databases(), |name| vec![text(name)])),
        ShowTarget::Tables => {
            let families = catalog::logical_tables().iter().filter(|family| is_in(family, request.database));
            Ok(catalog_result(show, &["name", "database", "datasources", "description"], families, table_row))
        }
        ShowTarget::Columns { table } => Ok(columns(show, range::source(table, request)?.family)),
        ShowTarget::Tags { table } => Ok(tags(show, range::source(table, request)?.family, clock)),
        ShowTarget::Language => {
            Ok(catalog_result(show, &["language"], ["en"].into_iter(), |it| vec![text(it)]))
        }
        ShowTarget::Functions => Ok(catalog_result(show, &["name", "type"], functions(), |(name, kind)| {
            vec![text(name), text(kind)]
        })),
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
        ShowTarget::MetricFunctions => {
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

fn columns(show: &Show, family: &'static LogicalTable) -> Compiled {
    let tags = super::system::star_tags(family).map(|tag| [&tag.name, "tag", tag_type(tag).0, "", tag.doc]);
    let metrics = star_metrics(family).map(|it| [it.name, "metric", metric_type(it), it.unit, it.doc]);
    let names = ["name", "kind", "type", "unit", "description"];
    catalog_result(show, &names, tags.chain(metrics), |row| row.map(text).into())
}

fn tags(show: &Show, family: &'static LogicalTable, clock: &Clock) -> Compiled {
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
    tags
}

/// Each function's name and type.
fn functions() -> impl Iterator<Item = (&'static str, &'static str)> {
    let lists = [(AGGREGATES, "aggregate"), (WINDOWS, "window"), (SCALARS, "scalar")];
    let allowed =
        lists.into_iter().flat_map(|(list, kind)| Function::all(list).map(move |it| (it.name, kind)));
    let own = FUNCTIONS.iter().map(|function| function.name).chain(lower::SPECIAL_FUNCTIONS.split(' '));
    own.map(|name| (name, "metaflow")).chain(allowed)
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
    let (kind, operators) = tag_type(tag);
    let category = if tag.side.is_empty() && family.two_sided { "row" } else { "end" };
    [tag.base.as_str(), &client, &server, &tag.base, kind, category, operators, tag.doc].map(text).into()
}

/// A tag's type, and the operators that it supports.
fn tag_type(tag: &Tag) -> (&'static str, &'static str) {
    match &tag.value {
        TagValue::Number { .. } | TagValue::Micros { .. } | TagValue::Time => {
            ("int", "=,!=,<,<=,>,>=,in,not in")
        }
        TagValue::Enum { .. } => ("int_enum", TEXT_OPERATORS),
        TagValue::EnumName { .. } => ("string_enum", TEXT_OPERATORS),
        TagValue::Address { .. } => ("ip", "=,!=,<,<=,>,>=,in,not in,like,not like,regexp,not regexp"),
        TagValue::Name { .. } | TagValue::TypedName { .. } => ("resource", TEXT_OPERATORS),
        TagValue::Internet { .. } => ("bool", "=,!="),
        TagValue::RowId => ("string", "=,!=,in,not in"),
        TagValue::Text { .. } | TagValue::Map { .. } => ("string", TEXT_OPERATORS),
    }
}

fn metric_row(family: &LogicalTable, metric: &Metric) -> Vec<Value> {
    [metric.name, metric.unit, metric_type(metric), family.name, metric.doc].map(text).into()
}

fn metric_type(metric: &Metric) -> &'static str {
    match metric.source {
        Source::Counter(_) | Source::Rows => "counter",
        Source::Latency { .. } | Source::SingleLatency { .. } => "delay",
        Source::Ratio { percentage: true, .. } => "percentage",
        Source::Ratio { percentage: false, .. } => "quotient",
    }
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
    let rows = entries.skip(show.offset as usize).take(show.limit as usize).map(row).collect();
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
    if let Some((tag, other)) = deepflow::listed_as(source.family, tag) {
        return tag_values(show, &tag, other.as_ref().unwrap_or(table), request, clock);
    }
    let context = Context::new(request, clock);
    let filter = show.filter.as_ref().map(|filter| context.row_filter(filter, source.family)).transpose()?;
    let page = Page { limit: show.limit, offset: show.offset };
    let query = TagValues { table, source: &source, tag, filter: filter.as_ref(), page, request, clock };
    let Some(values) = query.enum_values() else { return query.compile().map(Compiled::Select) };
    Ok(catalog_result(show, &["value", "display_name", "description"], values.iter(), |value| {
        vec![Value::Integer(value.value.into()), text(value.name), text(value.doc)]
    }))
}
