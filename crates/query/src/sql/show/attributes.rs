//! `SHOW` for attributes: lists their names and values.

use metaflow_schema::{
    Table,
    catalogue::{LogicalTable, TagValue},
    ddl::RESOURCES,
    enums::Kind,
};
use sqlparser::tokenizer::Location;

use super::{TEXT_OPERATORS, TagValueFilter, bases, finish, from_dictionary};
use crate::clock::Clock;
use crate::plan::attribute::{self, OfResource, SHORTHANDS};
use crate::plan::budget::Budget;
use crate::plan::tag;
use crate::render::{Layer, Registry, Sql, Writer, attribute_text};
use crate::sql::statement::{Show, clip};
use crate::{Compiled, Error, Limits, ROWS_DEFAULT};

/// Row attributes are discovered from the last hour of rows.
const AGE_SECONDS_MAX: u32 = 3_600;

/// Extra rows for `SHOW TAGS`: the current attributes of hosts, containers and other resources, and recently
/// seen row attributes.
pub(super) fn list(family: &'static LogicalTable, clock: &Clock) -> Option<(String, Limits)> {
    let of_rows =
        attribute::row_attributes_column(family).map(|column| row_attributes(family, column, clock));
    let statements: Vec<String> = resource_attributes(family).into_iter().chain(of_rows).collect();
    if statements.is_empty() {
        return None;
    }
    let registry = Registry::default();
    let mut out = Writer::new(&registry, Layer::Rows);
    out.raw("SELECT name, client, server, name, 'string', category, ");
    out.list(&[Sql::text(TEXT_OPERATORS), Sql::text("")]);
    out.raw(" FROM (");
    out.out.push_str(&statements.join(" UNION ALL "));
    out.raw(") ORDER BY name");
    out.limit(ROWS_DEFAULT, 0);
    Some((out.out, crate::limits(ROWS_DEFAULT)))
}

/// Lists recently seen row attributes.
fn row_attributes(family: &'static LogicalTable, column: &'static str, clock: &Clock) -> String {
    let registry = Registry::default();
    let mut out = Writer::new(&registry, Layer::Rows);
    let begin = Sql::Integer(i128::from(clock.now_seconds.saturating_sub(AGE_SECONDS_MAX)));
    let begin = Sql::Call("toDateTime", vec![begin, Sql::text("UTC")]);
    out.raw("SELECT ");
    out.sql(&Sql::Call(
        "concat",
        vec![Sql::text(attribute::ROW_ATTRIBUTE_PREFIX), Sql::Variable("attribute")],
    ));
    out.raw(" AS name, name AS client, name AS server, 'row' AS category FROM ");
    out.raw("(SELECT DISTINCT arrayJoin(mapKeys(");
    out.raw(column);
    out.raw(")) AS attribute FROM ");
    out.table(family.tables[0]);
    out.raw(" WHERE ");
    out.sql(&Sql::Infix(">=", vec![Sql::Column("time"), begin]));
    out.raw(")");
    out.out
}

/// Lists the current attributes of hosts, containers and other resources. Returns `None` if the table
/// references no resources.
fn resource_attributes(family: &'static LogicalTable) -> Option<String> {
    let mut tags: Vec<(Kind, &str)> = vec![];
    for tag in bases(family) {
        // Two tags can share a kind, like `vpc` and `l2_vpc`. List the attributes under the first.
        if let TagValue::Name { kind, .. } = tag.value
            && kind.has_keys()
            && tags.iter().all(|(known, _)| *known != kind)
        {
            tags.push((kind, &tag.base));
        }
    }
    if tags.is_empty() {
        return None;
    }
    let text = Sql::text;
    let kinds: Vec<Sql> = tags.iter().map(|(kind, _)| Sql::Integer(*kind as u8 as i128)).collect();
    let names = tags.iter().map(|(_, name)| Sql::text(*name)).collect();
    let of = vec![Sql::Column("kind"), Sql::Array(kinds.clone()), Sql::Array(names), text("")];
    let mut name = vec![];
    for short in SHORTHANDS {
        // The other tags are only fallbacks for rows that lack the first.
        let Some((kind, _)) = tags.iter().find(|(_, name)| *name == short.tags[0]) else { continue };
        let begins = Sql::Call("startsWith", vec![Sql::Column("attribute"), text(short.attribute)]);
        name.push(Sql::all(vec![tag::is_kind(Sql::Column("kind"), *kind), begins]));
        name.push(Sql::Call("concat", vec![text(short.prefix), Sql::Column("attribute")]));
    }
    name.push(Sql::Call("concat", vec![Sql::Call("transform", of), text("."), Sql::Column("attribute")]));
    let registry = Registry::default();
    let mut out = Writer::new(&registry, Layer::Rows);
    out.raw("SELECT DISTINCT ");
    out.sql(&Sql::Call("multiIf", name));
    out.raw(if family.two_sided {
        " AS name, concat(name, '_0') AS client, concat(name, '_1') AS server"
    } else {
        " AS name, name AS client, name AS server"
    });
    out.raw(", 'end' AS category FROM (SELECT kind, arrayJoin(mapKeys(attributes)) AS attribute FROM ");
    out.raw(RESOURCES);
    out.raw(" FINAL WHERE ");
    out.sql(&Sql::In(Box::new(Sql::Column("kind")), kinds));
    out.raw(")");
    Some(out.out)
}

/// Lists the current values of a resource attribute, as in `SHOW TAG host.os VALUES`. They have no IDs.
pub(super) fn resource_attribute_values(
    show: &Show,
    attribute: &OfResource,
    tag: &str,
    family: &'static LogicalTable,
    clock: &Clock,
    budget: &Budget,
) -> Result<Compiled, Error> {
    let value = attribute_text(&attribute.name);
    let value_filter = TagValueFilter::new(tag, value.clone(), family, clock, budget);
    match value_filter.condition(show.filter.as_ref(), attribute.displayed_owner().is_kind())? {
        Some(condition) => {
            let is_set = value.clone().not_equals(Sql::text(""));
            let condition = Sql::all(vec![condition, is_set]);
            Ok(from_dictionary(show, RESOURCES, [value.clone(), value], condition))
        }
        None => Err(Error::at(
            Location::new(1, 1),
            format!("the values of {} cannot be filtered by other tags", clip(tag)),
        )),
    }
}

/// Lists the values of a row attribute.
pub(super) fn row_attribute_values(
    show: &Show,
    value: &Sql,
    table: &'static Table,
    condition: Option<Sql>,
) -> Compiled {
    let exists = value.clone().not_equals(Sql::text(""));
    let registry = Registry::default();
    let mut out = Writer::new(&registry, Layer::Rows);
    out.raw("SELECT ");
    out.sql(value);
    out.raw(" AS c0, c0 AS c1 FROM ");
    out.table(table);
    out.raw(" WHERE ");
    out.sql(&Sql::all(condition.into_iter().chain([exists]).collect()));
    out.raw(" GROUP BY c0 ORDER BY c0");
    finish(show, out)
}
