//! Looks up the names of known IDs in two steps: their keys in the dictionary, and the resources with those
//! keys. Two plain statements cost a third of one that joins both.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use metaflow_schema::epochs::SHORT_LIVED_KINDS;

use crate::{
    ROWS_MAX, ResultColumn, Statement,
    render::{SQL_BYTES_MAX, Sql, dictionary_entries, packed_ids, resources, text},
};

/// Each key costs a block of resources. From this many pods on, it is cheaper to read the recent ones first.
const RECENT_KEYS_MIN: usize = 300;

/// A `Kind` and an ID.
pub type NameId = (u8, u64);

/// A row of either step: a kind, a key, a number and values. In the first, the number is the ID, and there
/// are no values. In the second, it is the resource's version, and they are its display name and attributes.
pub type NameRow = (u8, String, u64, Vec<String>);

/// Some IDs, and what has been found out about them.
#[derive(Debug, Default)]
pub struct Names {
    /// With whether each may be that of a resource.
    ids: BTreeMap<NameId, bool>,
    attributes: BTreeSet<String>,
    keys: HashMap<NameId, (u8, String)>,
    /// The version and the values, by kind and key.
    resources: HashMap<(u8, String), (u64, Vec<String>)>,
}

/// Parses a number that has the kind above the ID's 32 bits.
pub(crate) fn unpack(text: &str) -> Option<NameId> {
    let number: u64 = text.parse().ok()?;
    Some((u8::try_from(number >> 32).ok()?, number & u64::from(u32::MAX)))
}

impl FromIterator<NameId> for Names {
    fn from_iter<I: IntoIterator<Item = NameId>>(ids: I) -> Self {
        let mut names = Self::default();
        ids.into_iter().for_each(|id| names.add(id, true));
        names
    }
}

impl Names {
    pub(crate) fn with_attributes(attributes: impl Iterator<Item = String>) -> Self {
        Self { attributes: attributes.collect(), ..Self::default() }
    }

    pub(crate) fn add(&mut self, id: NameId, may_be_resource: bool) {
        // 0 means unset.
        if id.1 != 0 {
            *self.ids.entry(id).or_default() |= may_be_resource;
        }
    }

    /// The IDs that [`Self::add_key`] has not been called for.
    pub fn without_keys(&self) -> impl Iterator<Item = NameId> {
        self.ids.keys().copied().filter(|id| !self.keys.contains_key(id))
    }

    /// What remains of the first step, whose rows go to [`Self::add_key`].
    pub fn key_statements(&self) -> Vec<Statement> {
        let ids = self.without_keys().map(|(kind, id)| (kind, Sql::Integer(id.into())));
        statements("id", ids, dictionary_entries)
    }

    pub fn add_key(&mut self, (kind, key, id, _): NameRow) {
        self.keys.insert((kind, id), (kind, key));
    }

    /// A shortcut for a part of the second step, if that has many pods or containers.
    pub fn recent_resource_statements(&self) -> Vec<Statement> {
        let is_short_lived = |(kind, _): &(u8, Sql)| SHORT_LIVED_KINDS.iter().any(|it| *it as u8 == *kind);
        let keys = Vec::from_iter(self.unresolved_keys().filter(is_short_lived));
        if keys.len() < RECENT_KEYS_MIN {
            return vec![];
        }
        statements("key", keys.into_iter(), |it| resources(self.attributes.iter(), it, true))
    }

    /// What remains of the second step, whose rows go to [`Self::add_resource`].
    pub fn resource_statements(&self) -> Vec<Statement> {
        statements("key", self.unresolved_keys(), |it| resources(self.attributes.iter(), it, false))
    }

    fn unresolved_keys(&self) -> impl Iterator<Item = (u8, Sql)> {
        let ids = self.ids.iter().filter(|(_, may_be_resource)| **may_be_resource);
        let keys =
            ids.filter_map(|(id, _)| self.keys.get(id)).filter(|key| !self.resources.contains_key(key));
        BTreeSet::from_iter(keys).into_iter().map(|(kind, key)| (*kind, Sql::text(key)))
    }

    /// A resource has several rows until parts are merged, and one in each region.
    pub fn add_resource(&mut self, (kind, key, version, values): NameRow) {
        let known = self.resources.entry((kind, key)).or_default();
        if version >= known.0 {
            *known = (version, values);
        }
    }

    /// The display name or an attribute, which is empty if it is unknown.
    pub fn get(&self, id: NameId, attribute: Option<&str>) -> &str {
        let Some(key) = self.keys.get(&id) else { return "" };
        let value = |at: usize| Some(self.resources.get(key)?.1.get(at)?.as_str());
        match attribute {
            // A key is its own name unless a resource replaces it.
            None => value(0).unwrap_or(&key.1),
            Some(name) => {
                self.attributes.iter().position(|it| it == name).and_then(|at| value(at + 1)).unwrap_or("")
            }
        }
    }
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
    let columns = ResultColumn::tags(&["kind", "key", "number", "values"]);
    conditions.map(|condition| Statement::new(render(&condition), columns.clone(), ROWS_MAX)).collect()
}
