//! Decides which tags of unresolved peers a query needs, and keeps its filter on the primary key.
//!
//! `metaflow_counting::rules::peers` has the rule by which such peers are named.

use metaflow_counting::rules::peers::{Evidence, Peers, SIDES, Unnamed, is_peer_tag};
use metaflow_schema::{Column, Table};

use super::{
    context::Context,
    counting::{columns, request_condition, server_conditions},
    range::{self, Range},
};
use crate::render::{Registry, Sql, counting::is_unresolved, text};

/// Links have an entry per minute in ranges up to this many seconds, and per hour otherwise.
const MINUTES_RANGE_MAX: i64 = 3_600;
/// Links are read from per-second rows in ranges up to this many seconds.
const SECONDS_RANGE_MAX: i64 = 180;
/// ClickHouse copies the subquery for each tag, so its work is quadratic and exceeds its limits at about 50.
/// A listing with more tags than this, such as `SELECT *`, names only the service and the instance.
const LISTED_TAGS_MAX: usize = 32;
const DAY: i64 = 86_400;

/// Makes the tag columns that the query uses include the tags of peers that were stored as addresses, in
/// a range of a table's rows.
pub(super) fn name_peers(
    context: &Context<'_>,
    registry: &Registry,
    table: &'static Table,
    range: Range,
    filter: Option<Sql>,
) -> (Option<Sql>, Option<Peers>) {
    let mut columns = peer_tags(table, registry.keys.iter().chain(registry.arguments()).chain(&filter));
    if !context.grouped && columns.len() > LISTED_TAGS_MAX {
        let filtered = peer_tags(table, &filter);
        let is_kept = |name: &str| name.starts_with("auto_") || filtered.iter().any(|it| it.name == name);
        columns.retain(|column| is_kept(&column.name));
    }
    let links = context.clock.store.findings(&range.rows(1)).nameable_links;
    columns.retain(|column| links[usize::from(column.side == SIDES[1])] > 0);
    let is_needed = !columns.is_empty() && !context.selection.stored_tags;
    let Some(source) = evidence_table(context, table).filter(|_| is_needed) else { return (filter, None) };
    let now = i64::from(context.clock.now_seconds);
    // Rows expire with their partition, up to a day late.
    let oldest = context.clock.store.retention.first_second(table, now - DAY);
    let (lower, upper) = (range.lower.unwrap_or(oldest), range.upper);
    // The per-minute rows of closed minutes are complete, and fewer.
    let closed = context.clock.store.rollups.map(|progress| i64::from(progress.minutes_until));
    let is_worthwhile = |until: &i64| upper.unwrap_or(now).min(*until) - lower > SECONDS_RANGE_MAX;
    let minutes_until = closed.filter(is_worthwhile).filter(|_| source.interval == Some(1));
    let servers = named_servers(table, filter.as_ref());
    // Sides are compared by all rows of the servers that a filter names, so those all need their names.
    let requests = request_condition(table, filter.as_ref().filter(|_| servers.is_none()));
    let is_selective = requests != Sql::Integer(1);
    let mut terms =
        vec![possible_servers(table, filter.as_ref()), requests, any_unresolved(&sides_of(&columns))];
    terms.retain(|term| *term != Sql::Integer(1));
    let condition = Sql::all(terms);
    let (servers, unnamed) = if std::ptr::eq(table, source) && minutes_until.is_none() {
        (servers.or(Some(condition)), None)
    } else {
        (servers, Some(Unnamed { table, condition: text(&condition), is_selective }))
    };
    let selects_only_names = servers.as_ref().is_some_and(selects_only_names);
    let servers = servers.as_ref().map(text);
    let evidence =
        Evidence { table: source, minutes_until, lower, upper, servers, selects_only_names, unnamed };
    let seconds = upper.unwrap_or(now) - lower;
    let is_hourly = seconds > MINUTES_RANGE_MAX;
    let periods = seconds.max(0) / if is_hourly { 3_600 } else { 60 } + 1;
    let entries = i64::from(links[0].max(links[1])).saturating_mul(periods);
    let mut peers = Peers { arrays: vec![], columns, is_hourly };
    let define = |subquery| text(&Sql::Constant(context.budget.constant(subquery)));
    peers.define(&evidence, context.is_distributed, entries, define);
    let terms =
        Vec::from_iter(filter.iter().flat_map(Sql::terms).filter_map(|term| key_condition(table, term)));
    (filter.map(|filter| Sql::all(terms.into_iter().chain([filter]).collect())), Some(peers))
}

/// Logs are larger than their metrics and may be sampled, so their peers are looked up in the metrics.
fn evidence_table(context: &Context<'_>, table: &'static Table) -> Option<&'static Table> {
    let metrics = match table.family {
        "l7_flow_log" => "application_map",
        "l4_flow_log" => "network_map",
        _ => return table.field("server_key").map(|_| table),
    };
    range::resolve(metrics).map(|source| source.written_table(context.range, None, context.clock))
}

/// Selects the servers whose links matter by primary key, if the filter names them. A row can only be
/// named as a service if that service's own rows have its server.
pub(super) fn named_servers(table: &Table, filter: Option<&Sql>) -> Option<Sql> {
    let conditions = server_conditions(filter);
    (!peer_tags(table, &conditions).is_empty()).then(|| Sql::all(conditions))
}

/// The tag columns in these expressions that a peer's own rows can supply.
fn peer_tags<'a>(table: &Table, expressions: impl IntoIterator<Item = &'a Sql>) -> Vec<&'static Column> {
    let used: Vec<_> = expressions.into_iter().flat_map(columns).collect();
    table.columns().iter().filter(|it| is_peer_tag(it) && used.contains(&it.name.as_str())).collect()
}

fn sides_of(tags: &[&Column]) -> Vec<&'static str> {
    SIDES.into_iter().filter(|side| tags.iter().any(|column| column.side == *side)).collect()
}

/// The condition that one of these sides is unresolved.
fn any_unresolved(sides: &[&str]) -> Sql {
    Sql::any(sides.iter().copied().map(is_unresolved).collect())
}

/// A condition on stored tags for the servers that a filter may select, once their rows are named.
fn possible_servers(table: &Table, filter: Option<&Sql>) -> Sql {
    Sql::all(server_conditions(filter).into_iter().map(|condition| or_nameable(table, condition)).collect())
}

/// Widens a condition to the rows that may satisfy it once their peers are named.
fn or_nameable(table: &Table, condition: Sql) -> Sql {
    let unresolved = sides_of(&peer_tags(table, [&condition])).into_iter().map(is_unresolved);
    Sql::any([condition].into_iter().chain(unresolved).collect())
}

/// For a condition on the sort key, a weaker one on the stored columns: the row matches as it is, or is
/// unresolved. ClickHouse can use that to skip rows.
fn key_condition(table: &Table, term: &Sql) -> Option<Sql> {
    let tags = peer_tags(table, [term]);
    let is_on_key =
        !tags.is_empty() && tags.iter().all(|column| table.order_by.contains(&column.name.as_str()));
    is_on_key.then(|| Sql::any(vec![Sql::Stored(Box::new(term.clone())), any_unresolved(&sides_of(&tags))]))
}

/// Whether a condition on servers requires one of some entries of the dictionary.
fn selects_only_names(servers: &Sql) -> bool {
    servers.terms().into_iter().any(|term| match term {
        Sql::Infix("IN", operands) => matches!(operands.first(), Some(Sql::Tuple(_))),
        _ => matches!(term, Sql::InDictionary { .. }),
    })
}
