//! Generates `docs/reference.md` from the catalog: all tables, tags, metrics and enums.

use std::fmt::Write as _;

use crate::{
    Role, Table,
    catalog::{LogicalTable, TABLE_ALIASES, TAG_ALIASES, Tag, TagValue, logical_tables},
    metrics::Source,
    tables::TABLES,
};

/// The whole page as Markdown.
pub fn page() -> String {
    let mut out = String::from(
        "# Reference: tables, tags, metrics\n\nEverything that can be queried; see [sql.md](sql.md) for the \
         syntax. Generated from the catalog in\n`crates/schema`: do not edit, run `UPDATE_GOLDEN=1 cargo \
         nextest run -p metaflow-schema`.\n\n",
    );
    tables(&mut out);
    for family in logical_tables() {
        section(family, &mut out);
    }
    enumerations(&mut out);
    columns(&mut out);
    out
}

fn row(out: &mut String, cells: &[&str]) {
    let cells: Vec<_> = cells.iter().map(|cell| cell.replace('|', "\\|")).collect();
    line(out, format_args!("| {} |", cells.join(" | ")));
}

fn line(out: &mut String, text: std::fmt::Arguments<'_>) {
    writeln!(out, "{text}").expect("writing to a string cannot fail");
}

fn tables(out: &mut String) {
    line(out, format_args!("## Tables\n"));
    row(out, &["name", "database", "aliases", "intervals", "retention", "description"]);
    row(out, &["---"; 6]);
    for family in logical_tables() {
        let also: Vec<_> = aliases(TABLE_ALIASES, family.name);
        let intervals: Vec<_> = family
            .tables
            .iter()
            .map(|table| {
                table.interval.map_or_else(|| "per event".to_owned(), |seconds| format!("{seconds} s"))
            })
            .collect();
        let kept: Vec<_> = family
            .tables
            .iter()
            .map(|table| table.ttl_days.map_or_else(|| "unlimited".to_owned(), |days| format!("{days} d")))
            .collect();
        let doc = family.doc;
        let name = format!("`{}`", family.name);
        row(out, &[&name, family.database, &also.join(", "), &intervals.join(", "), &kept.join(", "), doc]);
    }
    line(out, format_args!(""));
}

fn aliases(list: &[(&'static str, &'static str)], name: &str) -> Vec<String> {
    list.iter().filter(|(_, to)| *to == name).map(|(from, _)| format!("`{from}`")).collect()
}

fn section(family: &LogicalTable, out: &mut String) {
    line(out, format_args!("## {}\n", family.name));
    line(out, format_args!("Metrics:\n"));
    row(out, &["metric", "unit", "kind", "description"]);
    row(out, &["---"; 4]);
    for metric in family.metrics {
        row(out, &[&format!("`{}`", metric.name), metric.unit, kind_of(metric.source), metric.doc]);
    }
    let sides = if family.two_sided {
        "`_0` is the client, `_1` the server."
    } else {
        "They describe the server; the `_1` suffix is optional."
    };
    line(out, format_args!("\nClient and server tags. {sides}\n"));
    tag_rows(
        out,
        family
            .tags
            .iter()
            .filter(|tag| tag.side == if family.two_sided { "_1" } else { "" } && is_side_tag(tag, family)),
    );
    line(out, format_args!("\nRow tags:\n"));
    tag_rows(out, family.tags.iter().filter(|tag| tag.side.is_empty() && !is_side_tag(tag, family)));
    line(out, format_args!(""));
}

/// Whether a tag describes the client or server rather than the whole row. In one-sided tables these tags
/// have no suffix and are recognized by their columns.
fn is_side_tag(tag: &Tag, family: &LogicalTable) -> bool {
    if family.two_sided {
        return !tag.side.is_empty();
    }
    column_of(tag).is_some_and(|column| crate::tags::columns("").any(|known| known.name == column))
}

fn column_of(tag: &Tag) -> Option<&str> {
    match &tag.value {
        TagValue::Number { column }
        | TagValue::Text { column }
        | TagValue::Map { column }
        | TagValue::Address { column }
        | TagValue::Enum { column, .. }
        | TagValue::EnumName { column, .. }
        | TagValue::Name { column, .. }
        | TagValue::Micros { column } => Some(column),
        TagValue::TypedName { id, .. } => Some(id),
        TagValue::Internet { epc } => Some(epc),
        TagValue::Time | TagValue::RowId => None,
    }
}

fn tag_rows<'a>(out: &mut String, tags: impl Iterator<Item = &'a Tag>) {
    row(out, &["tag", "aliases", "format", "description"]);
    row(out, &["---"; 4]);
    for tag in tags {
        let shown = match &tag.value {
            TagValue::Number { .. } => "number",
            TagValue::Text { .. } | TagValue::RowId => "string",
            TagValue::Address { .. } => "address",
            TagValue::Enum { .. } => "number; `Enum()` returns its name",
            TagValue::EnumName { .. } | TagValue::Name { .. } | TagValue::TypedName { .. } => "name",
            TagValue::Internet { .. } => "0 or 1",
            TagValue::Time => "Unix seconds",
            TagValue::Micros { .. } => "Unix microseconds",
            TagValue::Map { .. } => "JSON",
        };
        row(out, &[&format!("`{}`", tag.base), &aliases(&TAG_ALIASES, &tag.base).join(", "), shown, tag.doc]);
    }
}

fn kind_of(source: Source) -> &'static str {
    match source {
        _ if source.gauge().is_some() => "gauge",
        Source::Counter(_) | Source::Rows => "counter",
        Source::Latency { .. } | Source::SingleLatency { .. } => "latency",
        Source::Ratio { percentage: true, .. } => "fraction, 0 to 1",
        Source::Ratio { percentage: false, .. } => "ratio",
    }
}

fn enumerations(out: &mut String) {
    line(out, format_args!("## Enumerations\n"));
    row(out, &["tag", "number", "name", "description"]);
    row(out, &["---"; 4]);
    let mut seen: Vec<&str> = vec![];
    for tag in logical_tables().iter().flat_map(|family| &family.tags) {
        let TagValue::Enum { values, .. } = &tag.value else { continue };
        if seen.contains(&tag.base.as_str()) {
            continue;
        }
        seen.push(&tag.base);
        for value in *values {
            row(out, &[&format!("`{}`", tag.base), &value.value.to_string(), value.name, value.doc]);
        }
    }
    line(out, format_args!(""));
}

fn columns(out: &mut String) {
    line(out, format_args!("## Stored columns\n"));
    line(
        out,
        format_args!(
            "Tables for other intervals have the same columns. Each server column (`_1`) has a matching \
             client column (`_0`).\n"
        ),
    );
    let mut seen = vec![];
    for table in TABLES {
        if seen.contains(&(table.database, table.family)) {
            continue;
        }
        seen.push((table.database, table.family));
        table_columns(table, out);
    }
}

fn table_columns(table: &Table, out: &mut String) {
    let name = table.name.split_once('.').map_or(table.name, |(name, _)| name);
    line(out, format_args!("### {}.{name}\n", table.database));
    row(out, &["column", "type", "codec", "role", "description"]);
    row(out, &["---"; 5]);
    for column in table.columns().iter().filter(|column| column.side != "_0") {
        let role = match column.role {
            Role::Time => "time".to_owned(),
            Role::Plain => "value".to_owned(),
            Role::Address => "address".to_owned(),
            Role::Enum(_) => "enumeration".to_owned(),
            Role::Dictionary(kind) => format!("{} ID", kind.name()),
            Role::TypedDictionary => "typed ID".to_owned(),
            Role::Amount => "measurement".to_owned(),
            Role::Ledger => "idempotency key".to_owned(),
        };
        row(
            out,
            &[&format!("`{}`", column.name), column.cells.clickhouse(), column.codec, &role, column.doc],
        );
    }
    line(out, format_args!(""));
}
