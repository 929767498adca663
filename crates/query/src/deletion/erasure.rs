//! Finds the tag values, span names and quotes that must go with deleted rows, which metrics and incidents
//! would keep showing.

use std::ops::Range;

use metaflow_counting::sql::{table_name, within};
use metaflow_schema::{
    Role, TABLES, Table,
    ddl::RESOURCES,
    enums::Kind,
    epochs::collectable_kinds,
    names::DICTIONARY,
    service::SEPARATOR,
    tables::{L7_FLOW_LOG, LOGS, SPAN_METRICS_1M, SPAN_METRICS_1S, SPANS},
};

use super::{Deletion, Target};
use crate::render::{Sql, text};

/// What an erased ID is displayed as.
pub const ERASED: &str = "(deleted)";
/// The kinds whose values are parts of requests.
const KINDS: [Kind; 5] =
    [Kind::Endpoint, Kind::RequestDomain, Kind::RequestType, Kind::UserAgent, Kind::Version];
/// The kinds whose values programs choose, such as a topic or an outside host. They are erased only by name.
const REPORTED_KINDS: [Kind; 4] = [Kind::AppService, Kind::AppInstance, Kind::Process, Kind::Unit];
/// The columns that incidents quote.
static QUOTED: [(&Table, &str); 2] =
    [(&LOGS, "body"), (&L7_FLOW_LOG, "concat(response_exception, ' ', request_resource)")];
/// ClickHouse searches for at most 255 strings at once.
const STATEMENT_QUOTES: usize = 200;
/// The tables that have span names as text, in their sort keys.
pub static SPAN_METRICS: [&Table; 2] = [&SPAN_METRICS_1S, &SPAN_METRICS_1M];
/// An expression that identifies a span name without repeating it.
pub const SPAN_NAME_KEY: &str = "sipHash64(span_name)";
/// A request may be counted this much earlier than its row in the log.
const MARGIN_SECONDS: u32 = 60;

/// The queries for what to erase. They must run before the rows are deleted.
#[derive(Debug, Clone, Default)]
pub struct Erasure {
    /// For the `kind` and `id` of dictionary entries.
    pub ids: Option<String>,
    /// For values of [`SPAN_NAME_KEY`].
    pub span_names: Option<String>,
    /// For some of the texts that incidents quote.
    pub quotes: Vec<String>,
    /// For the number of matching resources whose names cannot be erased.
    pub kept: Option<String>,
}

impl Erasure {
    /// The values that only the deleted rows have, and no metrics outside their range.
    pub fn of_rows(deletion: &Deletion, seconds: &Range<u32>, quotes: &[String]) -> Self {
        let deleted = |table: &Table| {
            let Target { key, condition, .. } =
                deletion.targets.iter().find(|target| std::ptr::eq(target.table, table))?;
            Some(format!("{condition} AND {key} IN (SELECT * FROM ({}))", deletion.keys))
        };
        let quoted = QUOTED.iter().filter_map(|(table, column)| Some((table, column, deleted(table)?)));
        let quotes = quoted.flat_map(|(table, column, deleted)| {
            let chunks = quotes.chunks(STATEMENT_QUOTES);
            chunks.map(move |quotes| unused_quotes(table, column, &deleted, seconds, quotes))
        });
        Self {
            quotes: quotes.collect(),
            ids: deleted(&L7_FLOW_LOG).map(|deleted| unused_ids(&deleted, seconds)),
            span_names: deleted(&SPANS).map(|deleted| unused_span_names(&deleted, seconds)),
            kept: None,
        }
    }

    /// The values that match a `LIKE` pattern, whatever has them.
    pub fn like(pattern: &str, quotes: &[String]) -> Self {
        let pattern = text(&Sql::text(pattern));
        let spans = SPAN_METRICS.map(|table| {
            format!("SELECT {SPAN_NAME_KEY} FROM {} WHERE span_name LIKE {pattern}", table_name(table))
        });
        // A service's entry also has its environment and namespace.
        let parts = format!("splitByChar({}, name)", text(&Sql::text(SEPARATOR)));
        let is_named = format!("(name LIKE {pattern} OR arrayExists(part -> part LIKE {pattern}, {parts}))");
        let entries = entries(&[&KINDS[..], &REPORTED_KINDS].concat());
        let resources = |condition: &str| {
            format!(
                "SELECT kind, key FROM {RESOURCES} GROUP BY kind, key HAVING max(name LIKE {pattern}) AND \
                 {condition}"
            )
        };
        // A resource that still exists would be reported again. Nothing reports the end of a container.
        let is_erasable = format!(
            "(kind IN ({}) AND (argMax(until, version) > 0 OR kind IN ({}, {})))",
            collectable_kinds(),
            Kind::Container as u8,
            Kind::AppService as u8,
        );
        let ended =
            format!("SELECT kind, id FROM {DICTIONARY} WHERE (kind, name) IN ({})", resources(&is_erasable));
        let matching = |quotes| {
            let quotes = array(quotes);
            format!(
                "SELECT arrayJoin({quotes}) AS quote WHERE quote LIKE {pattern} AND {}",
                is_no_name(&quotes)
            )
        };
        Self {
            quotes: quotes.chunks(STATEMENT_QUOTES).map(matching).collect(),
            ids: Some(format!(
                "SELECT DISTINCT * FROM (SELECT kind, id FROM {entries} AND {is_named} UNION ALL {ended})"
            )),
            span_names: Some(format!("SELECT DISTINCT * FROM ({})", spans.join(" UNION ALL "))),
            kept: Some(format!("SELECT count() FROM ({})", resources(&format!("NOT {is_erasable}")))),
        }
    }
}

fn unused_ids(deleted: &str, seconds: &Range<u32>) -> String {
    let count = |table: &Table, condition: &str, counts: &str| {
        let (kinds, columns): (Vec<_>, Vec<_>) = id_columns(table).unzip();
        let (kinds, columns) = (kinds.join(", "), columns.join(", "));
        format!(
            "SELECT value_kind, value_id, {counts} FROM (SELECT [{columns}] AS value_ids FROM {} WHERE \
             {condition}) ARRAY JOIN [{kinds}] AS value_kind, value_ids AS value_id GROUP BY 1, 2",
            table_name(table)
        )
    };
    let mut counts = vec![count(&L7_FLOW_LOG, deleted, DELETED), count(&L7_FLOW_LOG, "1", STORED)];
    let metrics = TABLES.into_iter().filter(|table| id_columns(table).next().is_some());
    counts.extend(metrics.filter_map(|table| Some(count(table, &outside(table.interval?, seconds), STORED))));
    // A value may have several IDs.
    format!(
        "SELECT kind, arrayJoin(groupArray(id)) FROM (SELECT DISTINCT kind, id, name FROM {}) AS entries \
         LEFT JOIN (SELECT value_kind AS kind, toUInt64(value_id) AS id, sum(deleted) AS deleted_rows, \
         sum(stored) AS stored_rows FROM ({}) GROUP BY 1, 2) AS counts USING (kind, id) GROUP BY kind, name \
         HAVING sum(deleted_rows) > 0 AND sum(deleted_rows) >= sum(stored_rows)",
        entries(&KINDS),
        counts.join(" UNION ALL ")
    )
}

fn unused_span_names(deleted: &str, seconds: &Range<u32>) -> String {
    let count = |table: &Table, condition: &str, counts: &str| {
        format!(
            "SELECT {SPAN_NAME_KEY} AS value, {counts} FROM {} WHERE {condition} GROUP BY 1",
            table_name(table)
        )
    };
    let mut counts = vec![count(&SPANS, deleted, DELETED), count(&SPANS, "1", STORED)];
    counts.extend(
        SPAN_METRICS.map(|table| count(table, &outside(table.interval.unwrap_or(0), seconds), STORED)),
    );
    format!(
        "SELECT value FROM ({}) GROUP BY value HAVING sum(deleted) > 0 AND sum(deleted) >= sum(stored)",
        counts.join(" UNION ALL ")
    )
}

/// The quotes that only deleted rows of the range have.
fn unused_quotes(
    table: &Table,
    column: &str,
    deleted: &str,
    seconds: &Range<u32>,
    quotes: &[String],
) -> String {
    let parts = array(&Vec::from_iter(quotes.iter().map(|quote| verbatim(quote).to_owned())));
    let quotes = array(quotes);
    // An incident shows a backtick as an apostrophe, and a tab as a space.
    let shown = format!(r"replaceAll(replaceAll({column}, '`', '\''), '\t', ' ')");
    format!(
        "SELECT quote FROM (SELECT {deleted} AS is_deleted, \
         arrayFilter((whole, part) -> position({shown}, part) > 0, {quotes}, {parts}) AS found FROM {} \
         WHERE {} AND multiSearchAny({shown}, {parts})) ARRAY JOIN found AS quote \
         GROUP BY quote HAVING min(is_deleted) AND {}",
        table_name(table),
        within(seconds),
        is_no_name(&quotes)
    )
}

/// A quote without the status code that may precede it, and without the mark of its truncation.
fn verbatim(quote: &str) -> &str {
    let message = quote.split_once(' ').filter(|(code, _)| code.parse::<i64>().is_ok());
    message.map_or(quote, |(_, message)| message).trim_end_matches('…')
}

/// A condition that `quote`, which is one of `quotes`, is not a tag value. Those are found by their IDs.
fn is_no_name(quotes: &str) -> String {
    format!("quote NOT IN (SELECT name FROM {DICTIONARY} WHERE name IN {quotes})")
}

fn array(values: &[String]) -> String {
    format!("[{}]", Vec::from_iter(values.iter().map(|value| text(&Sql::text(value)))).join(", "))
}

const DELETED: &str = "count() AS deleted, toUInt64(0) AS stored";
const STORED: &str = "toUInt64(0) AS deleted, count() AS stored";

/// A condition on the rows of metrics that count none of these seconds.
fn outside(interval: u32, Range { start, end }: &Range<u32>) -> String {
    format!("(time <= {} OR time >= {end})", start.saturating_sub(interval + MARGIN_SECONDS))
}

/// The kind's number and the name of each column that has IDs of [`KINDS`].
fn id_columns(table: &Table) -> impl Iterator<Item = (String, String)> {
    table.columns().iter().filter_map(|column| match column.role {
        Role::Dictionary(kind) if KINDS.contains(&kind) => {
            Some(((kind as u8).to_string(), column.name.clone()))
        }
        _ => None,
    })
}

/// The dictionary, with a condition for the entries that can be erased.
fn entries(kinds: &[Kind]) -> String {
    let kinds = Vec::from_iter(kinds.iter().map(|kind| (*kind as u8).to_string())).join(", ");
    format!("{DICTIONARY} WHERE kind IN ({kinds}) AND name NOT IN ('(other)', '{ERASED}')")
}
