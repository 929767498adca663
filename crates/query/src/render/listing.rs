//! Renders the statements that list tag values and attribute names.

use metaflow_schema::{
    Table,
    ddl::{ATTRIBUTE_NAMES, RESOURCES},
};

use super::{
    Layer, Registry, Sql, Writer, aliased, commas,
    select::{Plan, limit},
    text,
};

/// A page of a listing.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Page {
    pub(crate) limit: u64,
    pub(crate) offset: u64,
}

/// Lists the names in a dictionary table, each with its lowest ID.
pub(crate) fn dictionary_values(source: &str, columns: &[Sql; 2], condition: &Sql, page: Page) -> String {
    let merged = if source == RESOURCES { " FINAL" } else { "" };
    values(Writer::plain(), columns, &format!("{source}{merged} WHERE {}", text(condition)), page)
}

/// A query for the distinct values of some keys in the rows that satisfy a condition.
pub(crate) fn stored_keys(table: &'static Table, keys: &[Sql], condition: &Sql) -> String {
    distinct_keys(Writer::plain(), table, keys, Some(condition))
}

/// A query for the distinct values of a plan's keys.
pub(crate) fn planned_keys(plan: &Plan) -> String {
    distinct_keys(plan.registry.writer(Layer::Rows), plan.table, &plan.registry.keys, plan.filter.as_ref())
}

fn distinct_keys(out: Writer<'_>, table: &'static Table, keys: &[Sql], filter: Option<&Sql>) -> String {
    out.rows(&format!("SELECT DISTINCT {}", commas(aliased('k', out.each(keys)))), table, filter)
}

/// Lists the tag values found in rows, given a query for each side's keys. `columns` refer to the keys in
/// `registry`.
pub(crate) fn row_values(registry: &Registry, columns: &[Sql; 2], sides: &[String], page: Page) -> String {
    let out = registry.writer(Layer::Outer);
    values(out, columns, &format!("({})", out.named_groups(&sides.join(" UNION DISTINCT "))), page)
}

/// Lists each display name in `rows` with its lowest value.
fn values(out: Writer<'_>, [value, display]: &[Sql; 2], rows: &str, page: Page) -> String {
    format!(
        "SELECT min({}) AS c0, {} AS c1 FROM {rows} GROUP BY c1 ORDER BY c1{}",
        out.sql(value),
        out.sql(display),
        limit(page.limit, page.offset),
    )
}

/// Lists the values of a row attribute.
pub(crate) fn row_attribute_values(
    value: &Sql,
    table: &'static Table,
    condition: &Sql,
    page: Page,
) -> String {
    let rows =
        Writer::plain().rows(&format!("SELECT {} AS c0, c0 AS c1", text(value)), table, Some(condition));
    format!("{rows} GROUP BY c0 ORDER BY c0{}", limit(page.limit, page.offset))
}

/// Combines the results of [`resource_attributes`] and [`row_attributes`] into rows for `SHOW TAGS`.
pub(crate) fn attributes(statements: &[String], operators: &str, limit: u64) -> String {
    format!(
        "SELECT name, client, server, name, 'string', category, {}, if(category = 'row', '', 'current value, \
         also in old rows') FROM ({}) ORDER BY name LIMIT {limit}",
        text(&Sql::text(operators)),
        statements.join(" UNION ALL "),
    )
}

/// Lists the attribute keys in a map column. `name` refers to the key as `attribute`.
pub(crate) fn row_attributes(
    name: &Sql,
    table: &'static Table,
    column: &'static str,
    condition: &Sql,
) -> String {
    let head = format!("SELECT DISTINCT arrayJoin(mapKeys({column})) AS attribute");
    let keys = Writer::plain().rows(&head, table, Some(condition));
    format!("SELECT {} AS name, name AS client, name AS server, 'row' AS category FROM ({keys})", text(name))
}

/// Lists the attribute keys of these resource kinds. `name` refers to the key as `attribute`.
pub(crate) fn resource_attributes(name: &Sql, kinds: Vec<Sql>, two_sided: bool) -> String {
    let [client, server] = if two_sided { ["concat(name, '_0')", "concat(name, '_1')"] } else { ["name"; 2] };
    // `FINAL` would read every resource that ever existed. A removed name is listed until parts are merged.
    format!(
        "SELECT DISTINCT {} AS name, {client} AS client, {server} AS server, 'end' AS category FROM (SELECT \
         kind, arrayJoin(names) AS attribute FROM (SELECT kind, {ATTRIBUTE_NAMES} AS names FROM {RESOURCES} \
         WHERE {} GROUP BY kind, names))",
        text(name),
        text(&Sql::In(Box::new(Sql::Column("kind")), kinds)),
    )
}
