//! The queries that translate between IDs and names.
//!
//! The dictionary maps an ID to a key, and [`RESOURCES`] maps the key to its current name. Both keep every
//! pod and container for as long as rows may refer to it, so a query must not scan or join them whole. Each
//! is sorted for one direction and has a projection for the other, and these queries only follow those.

use crate::ddl::{RESOURCES, SHARED_NAMES};

/// The table of immutable tag values.
pub const DICTIONARY: &str = "flow_tag.dictionary";

/// Ends a lookup by primary key. Finding out that the projections do not help would take as long as the
/// lookup. ClickHouse takes this only from the outermost `SELECT` of a statement or of a scalar subquery.
pub const BY_PRIMARY_KEY: &str = "SETTINGS optimize_use_projections = 0";

/// A query for `columns`, which are expressions on the `kind`, `id`, `name`, `shown` and `attributes` of the
/// dictionary rows that satisfy a condition. `shown` is the display name. An ID may occur twice until parts
/// are merged.
pub fn of_ids(columns: &str, condition: &str) -> String {
    const ENTRIES: &str =
        "SELECT entry.1 AS kind, entry.2 AS id, entry.3 AS key FROM (SELECT arrayJoin(entries) AS entry)";
    // The entries are a scalar, so that the dictionary's shards are read once. `FINAL` would take twice as
    // long, and would not compare the rows of several regions.
    format!(
        "SELECT {columns} FROM (WITH (SELECT groupArray((kind, id, name)) FROM {DICTIONARY} WHERE \
         {condition} {BY_PRIMARY_KEY}) AS entries {COLUMNS} FROM ({ENTRIES}) AS d LEFT ANY JOIN (\
         SELECT kind, key, name, attributes, {} AS shown FROM {RESOURCES} WHERE (kind, key) IN (\
         SELECT kind, key FROM ({ENTRIES})) ORDER BY version DESC LIMIT 1 BY kind, key) AS r \
         ON r.kind = d.kind AND r.key = d.key) {BY_PRIMARY_KEY}",
        display_name()
    )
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

/// A query for the kinds and keys whose name or display name satisfies `on_name`, a condition on `name`.
/// `on_kind` selects the kinds. `candidates` must hold for the plain name of every such resource.
pub fn keys(on_kind: &str, on_name: &str, candidates: &str) -> String {
    // An old version of a resource may match, so its current one is read by key. A key is its own name
    // unless a resource replaces it.
    format!(
        "WITH own AS (SELECT kind, name AS key FROM {DICTIONARY} WHERE {on_kind} AND {on_name}) \
         SELECT kind, key FROM (SELECT * FROM (SELECT kind, key, name, apart, detail, version \
         FROM {RESOURCES} WHERE (kind, key) IN (SELECT kind, key FROM {RESOURCES} \
         WHERE {on_kind} AND {candidates} UNION ALL SELECT kind, key FROM own) \
         UNION ALL SELECT kind, key, '', '', '', 0 FROM own) ORDER BY version DESC LIMIT 1 BY kind, key) \
         WHERE arrayExists(name -> {on_name}, if(name = '', [key], [name, {}]))",
        display_name()
    )
}

/// The names that may be displayed as `shown`: itself, and what precedes a parenthesis.
pub fn plain_names(shown: &str) -> impl Iterator<Item = &str> {
    let qualifiers = shown.ends_with(')').then(|| shown.match_indices(" (")).into_iter().flatten();
    qualifiers.map(|(at, _)| &shown[..at]).chain([shown])
}

/// A condition that a resource's display name may differ from its name.
pub fn may_be_shared() -> String {
    format!("(kind, name) IN (SELECT kind, name FROM {SHARED_NAMES})")
}

const COLUMNS: &str = "SELECT d.kind AS kind, d.id AS id, if(r.name = '', d.key, r.name) AS name, \
    if(r.name = '', d.key, r.shown) AS shown, r.attributes AS attributes";

/// A resource's display name, which tells it apart from others with its name.
pub fn display_name() -> String {
    let shared = format!("(kind, name) IN (SELECT kind, name FROM {SHARED_NAMES} FINAL WHERE resources >");
    format!(
        "multiIf({shared} details), concat(name, ' (', apart, ')'), \
         {shared} 1), concat(name, ' (', detail, ')'), name)"
    )
}
