//! Looks up the names of known IDs in two steps: their keys in the dictionary, and the resources with those
//! keys. Two plain statements cost a third of one that joins both.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use metaflow_schema::{
    ddl::{RESOURCES, SHARED_NAMES},
    enums::{Kind, RESOURCE_KINDS_END},
    names::DICTIONARY,
    service::{ENVIRONMENT, NAMESPACE},
};

use crate::{
    column::ResultColumn,
    deletion::ERASED,
    render::{SQL_BYTES_MAX, Sql, dictionary_entries, packed_ids, resources, text},
    request::ROWS_MAX,
    statement::Statement,
};

/// A `Kind` and an ID.
pub type NameId = (u8, u64);

/// A row of either step: a kind, a key, a number and a text. In the first, the number is the ID, and the text
/// is empty. In the second, they are the resource's version and display name.
pub type NameRow = (u8, String, u64, String);

/// What has been found out about some IDs.
#[derive(Debug, Default)]
pub struct Names {
    keys: HashMap<NameId, (u8, String)>,
    /// The version and the display name, by kind and key.
    resources: HashMap<(u8, String), (u64, String)>,
}

impl Names {
    /// The first step, whose rows go to [`Self::add_key`].
    pub fn key_statements(ids: &[NameId]) -> Vec<Statement> {
        statements("id", ids.iter().map(|(kind, id)| (*kind, Sql::Integer((*id).into()))), dictionary_entries)
    }

    pub fn add_key(&mut self, (kind, key, id, _): NameRow) {
        self.keys.insert((kind, id), (kind, key));
    }

    /// The second step, whose rows go to [`Self::add_resource`].
    pub fn resource_statements(&self) -> Vec<Statement> {
        let keys = BTreeSet::from_iter(self.keys.values());
        statements("key", keys.into_iter().map(|(kind, key)| (*kind, Sql::text(key))), resources)
    }

    /// A resource has several rows until parts are merged, and one in each region.
    pub fn add_resource(&mut self, (kind, key, version, name): NameRow) {
        let known = self.resources.entry((kind, key)).or_default();
        if version >= known.0 {
            *known = (version, name);
        }
    }

    /// The display name, which is empty if it is unknown.
    pub fn get(&self, id: NameId) -> &str {
        let Some(key) = self.keys.get(&id) else { return "" };
        // A key is its own name unless a resource replaces it.
        self.resources.get(key).map_or(&key.1, |(_, name)| name)
    }
}

/// A statement for a set of numbers that loses one whenever the name of a service, an endpoint, a cluster or
/// a region may have changed. New resources only add to it.
pub fn fingerprints() -> Statement {
    let [pod, container, instance] = [Kind::Pod, Kind::Container, Kind::AppInstance].map(|kind| kind as u8);
    let is_lasting = format!("kind < {RESOURCE_KINDS_END} AND kind NOT IN ({pod}, {container}, {instance})");
    let sql = format!(
        "SELECT * FROM (SELECT cityHash64(kind, key, name, apart, detail, attributes['{NAMESPACE}'], \
         attributes['{ENVIRONMENT}']) FROM {RESOURCES} FINAL WHERE {is_lasting} \
         UNION ALL SELECT sum(cityHash64(kind, name, resources > details)) FROM {SHARED_NAMES} FINAL \
         WHERE {is_lasting} AND resources > 1 \
         UNION ALL SELECT cityHash64(uniqExact(kind, id)) FROM {DICTIONARY} WHERE name = '{ERASED}')"
    );
    Statement::new(sql, ResultColumn::tags(&["fingerprint"]), ROWS_MAX)
}

/// As many statements as it takes to select these kinds with these values of a column.
fn statements(
    column: &'static str,
    values: impl Iterator<Item = (u8, Sql)>,
    render: impl Fn(&Sql) -> String,
) -> Vec<Statement> {
    let (mut chunks, mut bytes) = (BTreeMap::<usize, BTreeMap<u8, Vec<Sql>>>::new(), 0);
    for (kind, value) in values {
        bytes += text(&value).len() + ", ".len();
        chunks.entry(bytes / (SQL_BYTES_MAX / 2)).or_default().entry(kind).or_default().push(value);
    }
    let of_kind = |(kind, values): (u8, Vec<Sql>)| {
        let is_kind = Sql::Column("kind").equals(Sql::Integer(kind.into()));
        Sql::all(vec![is_kind, packed_ids(Sql::In(Box::new(Sql::Column(column)), values))])
    };
    let conditions = chunks.into_values().map(|kinds| Sql::any(kinds.into_iter().map(of_kind).collect()));
    let columns = ResultColumn::tags(&["kind", "key", "number", "name"]);
    conditions.map(|condition| Statement::new(render(&condition), columns.clone(), ROWS_MAX)).collect()
}
