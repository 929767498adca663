//! Compiles `SHOW` statements. Everything except the values of open-ended tags comes from the catalog.

mod attributes;

use metaflow_schema::{
    Table,
    catalogue::{self, LogicalTable, Tag, TagValue},
    ddl::RESOURCES,
    enums::EnumValue,
    metrics::{Metric, Source},
};
use sqlparser::ast::Expr;

use crate::clock::Clock;
use crate::plan::FUNCTIONS;
use crate::plan::attribute::{self, Attribute};
use crate::plan::budget::Budget;
use crate::plan::filter::{self, Comparison};
use crate::plan::range;
use crate::plan::tag::{self, Sides};
use crate::render::{Layer, Registry, Sql, Writer, source_of};
use crate::sql::predicate::{self as condition, Relation, Subjects, literals};
use crate::sql::statement::{Name, Show, ShowTarget};
use crate::sql::syntax::check;
use crate::{ColumnKind, Compiled, Error, ROWS_DEFAULT, Request, ResultColumn, Value};

/// The operators supported on strings.
const TEXT_OPERATORS: &str = "=,!=,in,not in,like,not like,regexp,not regexp";

pub(crate) fn compile(
    show: &Show,
    request: &Request<'_>,
    clock: &Clock,
    budget: &Budget,
) -> Result<Compiled, Error> {
    let Show { what, filter, limit: _, offset: _ } = show;
    if let Some(filter) = filter {
        check(filter)?;
        if !matches!(what, ShowTarget::TagValues { .. }) {
            return Err(crate::sql::syntax::error_at(filter, "WHERE is only supported in SHOW TAG x VALUES"));
        }
    }
    match what {
        ShowTarget::Databases => Ok(catalog_result(show, &["name"], databases(), |name| vec![text(name)])),
        ShowTarget::Tables => {
            let families =
                catalogue::logical_tables().iter().filter(|family| is_in(family, request.database));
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
            if let Compiled::Catalog { more, .. } = &mut tags {
                *more = attributes::list(family, clock);
            }
            Ok(tags)
        }
        ShowTarget::Metrics { table } => {
            let families: Vec<_> = match table {
                Some(table) => vec![range::source(table, request)?.family],
                None => catalogue::logical_tables()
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
        ShowTarget::TagValues { tag, table } => tag_values(show, tag, table, request, clock, budget),
    }
}

fn is_in(family: &LogicalTable, database: Option<&str>) -> bool {
    database
        .is_none_or(|database| database.is_empty() || database == "flow_tag" || database == family.database)
}

fn databases() -> impl Iterator<Item = &'static str> {
    let mut names: Vec<_> = catalogue::logical_tables().iter().map(|family| family.database).collect();
    names.dedup();
    names.into_iter()
}

/// One tag per base name, ignoring the side suffix.
fn bases(family: &'static LogicalTable) -> impl Iterator<Item = &'static Tag> {
    family.tags.iter().filter(|tag| tag.side != "_1" || !family.two_sided)
}

/// Each enum once, under the name of the first tag that uses it.
fn enumerations() -> impl Iterator<Item = (String, &'static EnumValue)> {
    let mut seen: Vec<&str> = vec![];
    let mut values = vec![];
    for tag in catalogue::logical_tables().iter().flat_map(|family| &family.tags) {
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

fn columns(names: &[&str]) -> Vec<ResultColumn> {
    names
        .iter()
        .map(|name| ResultColumn { name: (*name).to_owned(), unit: String::new(), kind: ColumnKind::Tag })
        .collect()
}

fn catalog_result<T>(
    show: &Show,
    names: &[&str],
    entries: impl Iterator<Item = T>,
    row: impl FnMut(T) -> Vec<Value>,
) -> Compiled {
    let limit = show.limit.unwrap_or(ROWS_DEFAULT) as usize;
    let rows = entries.skip(show.offset as usize).take(limit).map(row).collect();
    Compiled::Catalog { columns: columns(names), rows, more: None }
}

/// Compiles `SHOW TAG x VALUES`. Values come from the dictionary, or from the rows if the filter references
/// other tags or the tag has no dictionary kind.
fn tag_values(
    show: &Show,
    tag: &Name,
    table: &Name,
    request: &Request<'_>,
    clock: &Clock,
    budget: &Budget,
) -> Result<Compiled, Error> {
    let source = range::source(table, request)?;
    let Some(ends) = tag::find(source.family, &tag.text, tag.span.start)? else {
        return match attribute::find(source.family, &tag.text, tag.span.start)? {
            Some(Attribute::OfResource(attribute)) => attributes::resource_attribute_values(
                show,
                &attribute,
                &tag.text,
                source.family,
                clock,
                budget,
            ),
            Some(Attribute::OfRow(value)) => {
                let (table, condition) = table_and_condition(show, &source, clock, budget)?;
                Ok(attributes::row_attribute_values(show, &value, table, condition))
            }
            None => Err(tag::unknown(source.family, &tag.text, tag.span.start)),
        };
    };
    let found = ends.displayed();
    match (&found.value, &show.filter) {
        (TagValue::Enum { values, .. } | TagValue::EnumName { values, .. }, None) => {
            return Ok(catalog_result(
                show,
                &["value", "display_name", "description"],
                values.iter(),
                |value| vec![Value::Integer(value.value.into()), text(value.name), text(value.doc)],
            ));
        }
        (TagValue::Name { kind, .. }, filter) => {
            let names = source_of(Some(*kind));
            let value_filter =
                TagValueFilter::new(&tag.text, Sql::Column("name"), source.family, clock, budget);
            let of_kind = tag::is_kind(Sql::Column("kind"), *kind);
            if let Some(condition) = value_filter.condition(filter.as_ref(), of_kind)? {
                return Ok(from_dictionary(show, names, [Sql::Column("id"), Sql::Column("name")], condition));
            }
        }
        _ => {}
    }
    let (table, condition) = table_and_condition(show, &source, clock, budget)?;
    Ok(from_rows(show, ends, table, condition))
}

/// The table to read for a filter, and the compiled condition.
fn table_and_condition(
    show: &Show,
    source: &range::Source,
    clock: &Clock,
    budget: &Budget,
) -> Result<(&'static Table, Option<Sql>), Error> {
    let scope = filter::Scope { family: source.family, items: &[], clock, budget };
    let condition = show.filter.as_ref().map(|filter| filter::condition(filter, &scope)).transpose()?;
    let range = range::bounds(show.filter.as_ref(), clock)?;
    Ok((source.table(range, None, clock.now_seconds), condition))
}

/// Compiles a filter on the values of a single tag.
struct TagValueFilter<'a> {
    tag: &'a str,
    /// The expression that yields the values.
    text: Sql,
    family: &'static LogicalTable,
    clock: &'a Clock,
    budget: &'a Budget,
    /// Whether the filter also references another tag.
    has_other_tags: bool,
}

impl<'a> TagValueFilter<'a> {
    fn new(
        tag: &'a str,
        text: Sql,
        family: &'static LogicalTable,
        clock: &'a Clock,
        budget: &'a Budget,
    ) -> Self {
        Self { tag, text, family, clock, budget, has_other_tags: false }
    }

    /// Combines the filter with the condition on the kind. Returns `None` if the filter references other
    /// tags.
    fn condition(mut self, filter: Option<&Expr>, of_kind: Sql) -> Result<Option<Sql>, Error> {
        let Some(filter) = filter else { return Ok(Some(of_kind)) };
        // With other tags involved, errors are reported by the row filter, which can resolve all tags.
        let condition = condition::condition(filter, &mut self);
        if self.has_other_tags {
            return Ok(None);
        }
        Ok(Some(Sql::all(vec![of_kind, condition?])))
    }
}

impl Subjects for TagValueFilter<'_> {
    fn clock(&self) -> &Clock {
        self.clock
    }

    fn compare(&mut self, subject: &Expr, relations: &[Relation<'_>]) -> Result<Sql, Error> {
        if !crate::sql::syntax::name(subject).is_some_and(|name| name == self.tag || name == "display_name") {
            self.has_other_tags = true;
            return Ok(Sql::Integer(1));
        }
        let mut conditions = Vec::with_capacity(relations.len());
        for relation in relations {
            let values = literals(&relation.values, self.family, self.clock)?;
            let comparison = Comparison {
                operator: relation.operator,
                values: &values,
                clock: self.clock,
                budget: self.budget,
            };
            conditions.push(comparison.on_text(self.text.clone())?);
        }
        Ok(Sql::all(conditions))
    }

    fn exists(&mut self, _: &Expr) -> Result<Sql, Error> {
        self.has_other_tags = true;
        Ok(Sql::Integer(1))
    }
}

/// Lists tag values, each with its lowest ID, or attribute values.
fn from_dictionary(show: &Show, source: &'static str, [id, name]: [Sql; 2], condition: Sql) -> Compiled {
    let registry = Registry::default();
    let mut out = Writer::new(&registry, Layer::Rows);
    out.raw("SELECT min(");
    out.sql(&id);
    out.raw(") AS c0, ");
    out.sql(&name);
    out.raw(" AS c1 FROM ");
    out.raw(source);
    out.raw(if source == RESOURCES { " FINAL WHERE " } else { " WHERE " });
    out.sql(&condition);
    out.raw(" GROUP BY c1 ORDER BY c1");
    finish(show, out)
}

/// Lists the values found in rows, on both sides if the tag has no side suffix.
fn from_rows(show: &Show, ends: Sides, table: &'static Table, condition: Option<Sql>) -> Compiled {
    let tag = ends.displayed();
    let mut registry = Registry::default();
    let keys: Vec<Sql> = tag::parts(&tag.value).into_iter().map(|part| registry.key(part)).collect();
    let shown = tag::displayed_from_keys(&tag.value, &keys, &mut registry);
    let (value, display) = match &tag.value {
        TagValue::TypedName { .. } => (keys[1].clone(), shown),
        TagValue::Name { .. } | TagValue::EnumName { .. } => (keys[0].clone(), shown),
        TagValue::Enum { values, .. } => (keys[0].clone(), tag::enum_name(keys[0].clone(), values)),
        _ => (shown.clone(), Sql::Call("toString", vec![shown])),
    };
    let mut inner = Writer::new(&registry, Layer::Rows);
    let both = match ends {
        Sides::One(tag) => vec![tag],
        Sides::Either(client, server) => vec![client, server],
    };
    for (at, tag) in both.into_iter().enumerate() {
        inner.raw(if at > 0 { " UNION DISTINCT SELECT DISTINCT " } else { "SELECT DISTINCT " });
        for (number, part) in tag::parts(&tag.value).iter().enumerate() {
            inner.raw(if number > 0 { ", " } else { "" });
            inner.sql(part);
            inner.raw(" AS ");
            inner.alias('k', number);
        }
        inner.raw(" FROM ");
        inner.table(table);
        inner.raw(" WHERE ");
        inner.sql(&Sql::all(condition.iter().cloned().chain([tag::exists(&tag.value)]).collect()));
    }
    let mut out = Writer::new(&registry, Layer::Outer);
    out.raw("SELECT min(");
    out.sql(&value);
    out.raw(") AS c0, ");
    out.sql(&display);
    out.raw(" AS c1");
    out.named_groups(&inner);
    out.raw(" GROUP BY c1 ORDER BY c1");
    finish(show, out)
}

fn finish(show: &Show, mut out: Writer<'_>) -> Compiled {
    let limit = show.limit.unwrap_or(ROWS_DEFAULT);
    out.limit(limit, show.offset);
    Compiled::Select {
        sql: out.out,
        columns: columns(&["value", "display_name"]),
        limits: crate::limits(limit),
        notes: vec![],
        regexes: crate::Regexes::default(),
    }
}
