//! `SHOW` for attributes: which there are, and the values that one has.

use metaflow_schema::{
    Table,
    catalogue::{Family, TagValue},
    ddl::RESOURCES,
    enums::Kind,
};
use sqlparser::tokenizer::Location;

use super::{Names, TEXT_OPERATORS, bases, finish, from_dictionary};
use crate::{
    Compiled, Error, Limits, ROWS_DEFAULT,
    attribute::{self, OfResource, SHORT},
    budget::Budget,
    clock::Clock,
    sql::{Layer, Registry, Sql, Writer, attribute_text},
    statement::{Show, clip},
    tag,
};

/// Attributes of rows are looked for in the rows of the last hour.
const AGE_SECONDS_MAX: u32 = 3_600;

/// Rows of `SHOW TAGS`: the attributes that hosts, containers and the like have at present, and those that
/// rows had lately.
pub(super) fn list(family: &'static Family, clock: &Clock) -> Option<(String, Limits)> {
    let of_rows = attribute::column_of_rows(family).map(|column| of_rows(family, column, clock));
    let statements: Vec<String> = of_resource(family).into_iter().chain(of_rows).collect();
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

/// Attributes that rows had lately.
fn of_rows(family: &'static Family, column: &'static str, clock: &Clock) -> String {
    let registry = Registry::default();
    let mut out = Writer::new(&registry, Layer::Rows);
    let begin = Sql::Integer(i128::from(clock.now_seconds.saturating_sub(AGE_SECONDS_MAX)));
    let begin = Sql::Call("toDateTime", vec![begin, Sql::text("UTC")]);
    out.raw("SELECT ");
    out.sql(&Sql::Call("concat", vec![Sql::text(attribute::OF_ROW), Sql::Variable("attribute")]));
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

/// Attributes that hosts, containers and the like have at present; none where rows are about none of them.
fn of_resource(family: &'static Family) -> Option<String> {
    let mut tags: Vec<(Kind, &str)> = vec![];
    for tag in bases(family) {
        // Two tags can be of one kind: `vpc` and `l2_vpc`. The first has the attributes.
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
    for short in SHORT {
        // The others have it only where a row lacks the first.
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

/// `SHOW TAG host.os VALUES`: values that hosts have at present. They have no ids.
pub(super) fn values_of_resource(
    show: &Show,
    attribute: &OfResource,
    tag: &str,
    family: &'static Family,
    clock: &Clock,
    budget: &Budget,
) -> Result<Compiled, Error> {
    let value = attribute_text(&attribute.name);
    let asked = Names::new(tag, value.clone(), family, clock, budget);
    match asked.condition(show.filter.as_ref(), attribute.shown().is_kind())? {
        Some(condition) => {
            let is_there = value.clone().differs(Sql::text(""));
            let condition = Sql::all(vec![condition, is_there]);
            Ok(from_dictionary(show, RESOURCES, [value.clone(), value], condition))
        }
        None => {
            Err(Error::at(Location::new(1, 1), format!("the values of {} depend on no other tag", clip(tag))))
        }
    }
}

/// The values that an attribute of rows has.
pub(super) fn values_of_rows(
    show: &Show,
    value: &Sql,
    table: &'static Table,
    condition: Option<Sql>,
) -> Compiled {
    let exists = value.clone().differs(Sql::text(""));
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
