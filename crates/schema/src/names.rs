//! The queries that translate between IDs and names.
//!
//! The dictionary maps an ID to a key, and [`RESOURCES`] maps the key to its current name. Both keep every
//! pod and container for as long as rows may refer to it, so a query must not scan or join them whole. Each
//! is sorted for one direction and has a projection for the other, and these queries only follow those.

use crate::{
    ddl::{RESOURCES, SHARED_NAMES},
    epochs::UsedSince,
};

/// The table of immutable tag values.
pub const DICTIONARY: &str = "flow_tag.dictionary";

/// Ends a lookup by primary key. Finding out that the projections do not help would take as long as the
/// lookup. ClickHouse takes this only from the outermost `SELECT` of a statement or of a scalar subquery.
pub const BY_PRIMARY_KEY: &str = "SETTINGS optimize_use_projections = 0";

/// A condition that a resource has changed in the last week, as most pods that exist have. A scalar subquery
/// has one value throughout a statement.
pub const IS_RECENT: &str = "version >= assumeNotNull((SELECT toUInt64(now() - 7 * 86400) * 1000))";

const COLUMNS: &str = "SELECT d.kind AS kind, d.id AS id, if(r.name = '', d.key, r.name) AS name, \
    if(r.name = '', d.key, r.shown) AS shown, r.attributes AS attributes";
/// The columns of resources that those are computed from.
const RESOURCE_COLUMNS: &str = "name, apart, detail, attributes";
const ENTRIES: &str =
    "SELECT entry.1 AS kind, entry.2 AS id, entry.3 AS key FROM (SELECT arrayJoin(entries) AS entry)";

/// A query for `columns`, which are expressions on the `kind`, `id`, `name`, `shown` and `attributes` of the
/// dictionary rows that satisfy a condition. `shown` is the display name. An ID may occur twice until parts
/// are merged.
pub fn of_ids(columns: &str, condition: &str) -> String {
    let versions = format!("{RESOURCES} WHERE (kind, key) IN (SELECT kind, key FROM ({ENTRIES}))");
    format!("{} {BY_PRIMARY_KEY}", of_entries(columns, condition, &versions))
}

/// Like [`of_ids`], for what may be thousands of pods or containers. It takes longer to plan.
pub fn of_many_ids(columns: &str, condition: &str) -> String {
    let wanted = format!("(kind, key) IN (SELECT kind, key FROM ({ENTRIES})) AND {IS_RECENT}");
    of_entries(columns, condition, &format!("({})", versions(RESOURCE_COLUMNS, ENTRIES, &wanted)))
}

/// Like the view of all IDs, for those of some kinds that are in use.
pub fn of_used_ids(on_kind: &str, since: UsedSince) -> String {
    joined(&used_entries(on_kind, since), &format!("({})", used_versions(RESOURCE_COLUMNS, on_kind, since)))
}

/// Like [`of_ids`], for all IDs. Only a condition on `kind` makes it cheaper.
pub(crate) fn of_all_ids() -> String {
    format!(
        "{COLUMNS}\nFROM (SELECT kind, id, name AS key FROM {DICTIONARY}) AS d\n\
         LEFT ANY JOIN (SELECT kind, key, name, attributes, {} AS shown FROM {RESOURCES} FINAL) AS r\n\
         ON r.kind = d.kind AND r.key = d.key",
        display_name()
    )
}

/// Which names of a resource a condition is applied to.
#[derive(Debug, Clone, Copy)]
pub enum Compared {
    /// Enough for values without a qualifier, and saves two subqueries.
    Name,
    NameOrDisplayName,
}

/// A query for the kinds and keys with a `compared` name that satisfies `on_name`, a condition on `name`.
/// `on_kind` selects the kinds. `candidates` must hold for the plain name of every such resource.
pub fn keys(on_kind: &str, on_name: &str, candidates: &str, compared: Compared) -> String {
    // An old version of a resource may match, so its current one is read by key. A key is its own name
    // unless a resource replaces it.
    format!(
        "WITH own AS (SELECT kind, name AS key FROM {DICTIONARY} WHERE {on_kind} AND {on_name}) \
         SELECT kind, key FROM (SELECT * FROM (SELECT kind, key, name, apart, detail, version \
         FROM {RESOURCES} WHERE (kind, key) IN (SELECT kind, key FROM {RESOURCES} \
         WHERE {on_kind} AND {candidates} UNION ALL SELECT kind, key FROM own) \
         UNION ALL SELECT kind, key, '', '', '', 0 FROM own) ORDER BY version DESC LIMIT 1 BY kind, key) \
         WHERE {}",
        has_name(on_name, compared)
    )
}

/// What resources are searched by.
#[derive(Debug, Clone, Copy)]
pub enum Criterion<'a> {
    /// A condition on `name`, as for [`keys`].
    Name(&'a str),
    /// A condition on `attributes`.
    Attributes(&'a str),
}

/// A condition that a dictionary row is in use, and that its resource meets a criterion.
pub fn search_used(on_kind: &str, since: UsedSince, criterion: Criterion<'_>) -> String {
    let is_used = format!("{on_kind} AND {}", since.dictionary_condition());
    let (versions, matches) = match criterion {
        Criterion::Attributes(condition) => {
            (used_versions("attributes", on_kind, since), condition.to_owned())
        }
        Criterion::Name(on_name) => {
            let versions = used_versions("name, apart, detail", on_kind, since);
            let own = format!("SELECT kind, name, 0, '', '', '' FROM {DICTIONARY} WHERE {is_used}");
            (
                format!("{versions} UNION ALL {own} AND {on_name}"),
                has_name(on_name, Compared::NameOrDisplayName),
            )
        }
    };
    let [entry, resource] = ["name", "key"].map(hashed);
    // `argMax` would skip a version for which the condition is NULL.
    format!(
        "{is_used} AND {entry} IN (SELECT {resource} FROM ({versions}) GROUP BY {resource} \
         HAVING argMax(ifNull({matches}, 0), version))"
    )
}

/// The names that may be displayed as `shown`: itself, and what precedes a parenthesis.
pub fn plain_names(shown: &str) -> impl Iterator<Item = &str> {
    let qualifiers = shown.ends_with(')').then(|| shown.match_indices(" (")).into_iter().flatten();
    qualifiers.map(|(at, _)| &shown[..at]).chain([shown])
}

/// Whether `name` selects the resource that is displayed as `shown`. A plain name selects all that share it.
pub fn is_named(shown: &str, name: &str) -> bool {
    plain_names(shown).any(|it| it == name)
}

/// A condition that a resource's display name may differ from its name.
pub fn may_be_shared() -> String {
    format!("(kind, name) IN (SELECT kind, name FROM {SHARED_NAMES})")
}

/// A resource's display name, which tells it apart from others with its name.
pub fn display_name() -> String {
    let shared = format!("(kind, name) IN (SELECT kind, name FROM {SHARED_NAMES} FINAL WHERE resources >");
    format!(
        "multiIf({shared} details), concat(name, ' (', apart, ')'), \
         {shared} 1), concat(name, ' (', detail, ')'), name)"
    )
}

/// A condition that one of a resource's names satisfies `on_name`.
fn has_name(on_name: &str, compared: Compared) -> String {
    let names = match compared {
        Compared::Name => "name".to_owned(),
        Compared::NameOrDisplayName => format!("name, {}", display_name()),
    };
    format!("arrayExists(name -> {on_name}, if(name = '', [key], [{names}]))")
}

/// Defines [`ENTRIES`] as a scalar, so that the dictionary's shards are read once.
fn of_entries(columns: &str, condition: &str, versions: &str) -> String {
    format!(
        "SELECT {columns} FROM (WITH (SELECT groupArray((kind, id, name)) FROM {DICTIONARY} WHERE \
         {condition} {BY_PRIMARY_KEY}) AS entries {})",
        joined(ENTRIES, versions)
    )
}

/// Adds the latest of its resource's versions to each entry. `FINAL` would take twice as long, and would not
/// compare the rows of several regions.
fn joined(entries: &str, versions: &str) -> String {
    format!(
        "{COLUMNS} FROM ({entries}) AS d LEFT ANY JOIN (SELECT kind, key, name, attributes, {} AS shown \
         FROM {versions} ORDER BY version DESC LIMIT 1 BY kind, key) AS r \
         ON r.kind = d.kind AND r.key = d.key",
        display_name()
    )
}

fn used_entries(on_kind: &str, since: UsedSince) -> String {
    let is_used = since.dictionary_condition();
    format!("SELECT kind, id, name AS key FROM {DICTIONARY} WHERE {on_kind} AND {is_used}")
}

fn used_versions(columns: &str, on_kind: &str, since: UsedSince) -> String {
    versions(
        columns,
        &used_entries(on_kind, since),
        &format!("{on_kind} AND version >= {}", since.start_ms()),
    )
}

/// A query for rows of resources, among which is the latest version for each of the `entries`.
///
/// Keys are random, so reading some thousand resources by key reads all blocks. But those that have changed
/// lately, which `is_recent` selects, are next to each other by version. Only the others are read by key.
fn versions(columns: &str, entries: &str, is_recent: &str) -> String {
    let (select, key) = (format!("SELECT kind, key, version, {columns} FROM {RESOURCES}"), hashed("key"));
    // The recent rows come last, so that they include any that the first part has seen.
    format!(
        "{select} WHERE (kind, key) IN (SELECT kind, key FROM ({entries}) WHERE {key} NOT IN (\
         SELECT {key} FROM {RESOURCES} WHERE {is_recent})) UNION ALL {select} WHERE {is_recent}"
    )
}

/// One integer for a kind and a key, which keeps sets small.
fn hashed(key: &str) -> String {
    format!("sipHash64({key}) + kind")
}
