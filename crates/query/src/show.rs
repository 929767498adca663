//! `SHOW`: what can be asked for. All but the values of open-ended tags stands in the catalogue.

mod attributes;

use metaflow_schema::{
    Table,
    catalogue::{self, Family, Tag, TagValue},
    ddl::RESOURCES,
    enums::EnumValue,
    metrics::{Metric, Source},
};
use sqlparser::ast::Expr;

use crate::{
    ColumnKind, Compiled, Error, ROWS_DEFAULT, Request, ResultColumn, Value,
    attribute::{self, Attribute},
    budget::Budget,
    clock::Clock,
    condition::{self, Relation, Subjects, literals},
    expr::check,
    filter::{self, Comparison},
    range,
    select::FUNCTIONS,
    sql::{Layer, Registry, Sql, Writer, source_of},
    statement::{Name, Show, What},
    tag::{self, Ends},
};

/// What texts can be compared by.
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
        if !matches!(what, What::TagValues { .. }) {
            return Err(crate::expr::refuse(filter, "WHERE is accepted in SHOW TAG x VALUES only"));
        }
    }
    match what {
        What::Databases => Ok(answer(show, &["name"], databases(), |name| vec![text(name)])),
        What::Tables => {
            let families = catalogue::families().iter().filter(|family| is_in(family, request.database));
            Ok(answer(show, &["name", "database", "datasources", "description"], families, |family| {
                // As they may be named in FROM: `application.1s`, though other tables may answer.
                let tables: Vec<_> = family
                    .tables
                    .iter()
                    .map(|table| table.name.rsplit_once('.').map_or("", |(_, interval)| interval))
                    .map(|interval| format!("{}.{interval}", family.name).trim_end_matches('.').to_owned())
                    .collect();
                vec![text(family.name), text(family.database), text(&tables.join(",")), text(family.doc)]
            }))
        }
        What::Tags { table } => {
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
            let mut tags = answer(show, &columns, bases(family), |tag| tag_row(family, tag));
            if let Compiled::Answer { more, .. } = &mut tags {
                *more = attributes::list(family, clock);
            }
            Ok(tags)
        }
        What::Metrics { table } => {
            let families: Vec<_> = match table {
                Some(table) => vec![range::source(table, request)?.family],
                None => {
                    catalogue::families().iter().filter(|family| is_in(family, request.database)).collect()
                }
            };
            let metrics =
                families.iter().flat_map(|family| family.metrics.iter().map(move |metric| (*family, metric)));
            let columns = ["name", "unit", "type", "table", "description"];
            Ok(answer(show, &columns, metrics, |(family, metric)| metric_row(family, metric)))
        }
        What::Functions => {
            Ok(answer(show, &["name", "arguments", "description"], FUNCTIONS.iter(), |function| {
                vec![text(function.name), text(function.arguments), text(function.doc)]
            }))
        }
        What::EnumValues => Ok(answer(
            show,
            &["tag", "value", "display_name", "description"],
            enumerations(),
            |(tag, value)| {
                vec![text(&tag), Value::Integer(value.value.into()), text(value.name), text(value.doc)]
            },
        )),
        What::TagValues { tag, table } => tag_values(show, tag, table, request, clock, budget),
    }
}

fn is_in(family: &Family, database: Option<&str>) -> bool {
    database
        .is_none_or(|database| database.is_empty() || database == "flow_tag" || database == family.database)
}

fn databases() -> impl Iterator<Item = &'static str> {
    let mut names: Vec<_> = catalogue::families().iter().map(|family| family.database).collect();
    names.dedup();
    names.into_iter()
}

/// One tag for each name without an end.
fn bases(family: &'static Family) -> impl Iterator<Item = &'static Tag> {
    family.tags.iter().filter(|tag| tag.side != "_1" || !family.two_sided)
}

/// Each enumeration once, under the name of the tag that first has it.
fn enumerations() -> impl Iterator<Item = (String, &'static EnumValue)> {
    let mut seen: Vec<&str> = vec![];
    let mut values = vec![];
    for tag in catalogue::families().iter().flat_map(|family| &family.tags) {
        if let TagValue::Enum { values: own, .. } = &tag.value
            && !seen.contains(&tag.base.as_str())
        {
            seen.push(&tag.base);
            values.extend(own.iter().map(|value| (tag.base.clone(), value)));
        }
    }
    values.into_iter()
}

fn tag_row(family: &Family, tag: &Tag) -> Vec<Value> {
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

fn metric_row(family: &Family, metric: &Metric) -> Vec<Value> {
    let kind = match metric.source {
        Source::Counter(_) | Source::Rows => "counter",
        Source::Delay { .. } | Source::SingleDelay { .. } => "delay",
        Source::Quotient { percentage: true, .. } => "percentage",
        Source::Quotient { percentage: false, .. } => "quotient",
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

fn answer<T>(
    show: &Show,
    names: &[&str],
    entries: impl Iterator<Item = T>,
    row: impl FnMut(T) -> Vec<Value>,
) -> Compiled {
    let limit = show.limit.unwrap_or(ROWS_DEFAULT) as usize;
    let rows = entries.skip(show.offset as usize).take(limit).map(row).collect();
    Compiled::Answer { columns: columns(names), rows, more: None }
}

/// `SHOW TAG x VALUES`: names of a kind out of the dictionary; where the filter is about other tags, or the
/// tag has no kind of its own, the values that rows have.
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
            Some(Attribute::OfResource(attribute)) => {
                attributes::values_of_resource(show, &attribute, &tag.text, source.family, clock, budget)
            }
            Some(Attribute::OfRow(value)) => {
                let (table, condition) = rows_asked(show, &source, clock, budget)?;
                Ok(attributes::values_of_rows(show, &value, table, condition))
            }
            None => Err(tag::unknown(source.family, &tag.text, tag.span.start)),
        };
    };
    let found = ends.shown();
    match (&found.value, &show.filter) {
        (TagValue::Enum { values, .. } | TagValue::EnumName { values, .. }, None) => {
            return Ok(answer(show, &["value", "display_name", "description"], values.iter(), |value| {
                vec![Value::Integer(value.value.into()), text(value.name), text(value.doc)]
            }));
        }
        (TagValue::Name { kind, .. }, filter) => {
            let names = source_of(Some(*kind));
            let asked = Names::new(&tag.text, Sql::Column("name"), source.family, clock, budget);
            let of_kind = tag::is_kind(Sql::Column("kind"), *kind);
            if let Some(condition) = asked.condition(filter.as_ref(), of_kind)? {
                return Ok(from_dictionary(show, names, [Sql::Column("id"), Sql::Column("name")], condition));
            }
        }
        _ => {}
    }
    let (table, condition) = rows_asked(show, &source, clock, budget)?;
    Ok(from_rows(show, ends, table, condition))
}

/// The table that has the rows of a filter, and the condition on them.
fn rows_asked(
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

/// Conditions on the names of one tag.
struct Names<'a> {
    tag: &'a str,
    /// Where they stand.
    text: Sql,
    family: &'static Family,
    clock: &'a Clock,
    budget: &'a Budget,
    /// Another tag was compared, too.
    others: bool,
}

impl<'a> Names<'a> {
    fn new(tag: &'a str, text: Sql, family: &'static Family, clock: &'a Clock, budget: &'a Budget) -> Self {
        Self { tag, text, family, clock, budget, others: false }
    }

    /// The filter as a condition on names, beside that on their kind; none when it speaks of other tags.
    fn condition(mut self, filter: Option<&Expr>, of_kind: Sql) -> Result<Option<Sql>, Error> {
        let Some(filter) = filter else { return Ok(Some(of_kind)) };
        // What is wrong in it is said by the filter on rows, which knows all tags.
        let condition = condition::condition(filter, &mut self);
        if self.others {
            return Ok(None);
        }
        Ok(Some(Sql::all(vec![of_kind, condition?])))
    }
}

impl Subjects for Names<'_> {
    fn clock(&self) -> &Clock {
        self.clock
    }

    fn compare(&mut self, subject: &Expr, relations: &[Relation<'_>]) -> Result<Sql, Error> {
        if !crate::expr::name(subject).is_some_and(|name| name == self.tag || name == "display_name") {
            self.others = true;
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
        self.others = true;
        Ok(Sql::Integer(1))
    }
}

/// Names, each with the first id that has it; or values of attributes.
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

/// The values that rows have, in either end where the tag is named without one.
fn from_rows(show: &Show, ends: Ends, table: &'static Table, condition: Option<Sql>) -> Compiled {
    let tag = ends.shown();
    let mut registry = Registry::default();
    let keys: Vec<Sql> = tag::parts(&tag.value).into_iter().map(|part| registry.key(part)).collect();
    let shown = tag::shown_of_keys(&tag.value, &keys, &mut registry);
    let (value, display) = match &tag.value {
        TagValue::TypedName { .. } => (keys[1].clone(), shown),
        TagValue::Name { .. } | TagValue::EnumName { .. } => (keys[0].clone(), shown),
        TagValue::Enum { values, .. } => (keys[0].clone(), tag::enum_name(keys[0].clone(), values)),
        _ => (shown.clone(), Sql::Call("toString", vec![shown])),
    };
    let mut inner = Writer::new(&registry, Layer::Rows);
    let both = match ends {
        Ends::One(tag) => vec![tag],
        Ends::Either(client, server) => vec![client, server],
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
