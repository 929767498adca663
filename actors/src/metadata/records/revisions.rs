//! Finds the changes of a setting that were overwritten by a concurrent change on another node.
//!
//! The last writer of a setting wins. So each node also keeps a journal of its own recent changes, under a
//! key that no other node writes. Beside the setting is its version vector, which wins or loses along with
//! it. A change in a journal that the vector does not cover was overwritten. It is reported until the next
//! change, whose summary repeats it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{
    Records,
    settings::{SettingsMap, Write},
};
use crate::metadata::placement::string_hash;

/// Followed by a hash of the setting's key, which may be too long to extend. Journals add `/` and a node ID.
const KEY: &str = "revision/";
/// These keep a journal far below the size limit of a setting.
const CHANGES_MAX: usize = 10;
const SUMMARY_BYTES_MAX: usize = 4 << 10;

/// Which changes a setting includes.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Head {
    /// A hash of the setting's body, which anti-entropy may deliver later.
    body: u64,
    /// The number of the last change by each node.
    vector: BTreeMap<u16, u64>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Journal {
    key: String,
    node_id: u16,
    /// A hash of the body that the last change wrote.
    body: u64,
    /// Summaries by the change's number.
    changes: BTreeMap<u64, String>,
}

impl Records {
    /// The writes that must accompany an operator's change of a setting. Adds to its `summary` the changes
    /// that have been overwritten since the last one.
    pub fn revise(&self, settings: &SettingsMap, write: &Write, summary: &mut Vec<String>) -> Vec<Write> {
        let ((key, body), node_id) = (write, self.inner.own.get());
        let head_key = head_key(key);
        let mut vector = read::<Head>(settings, &head_key).vector;
        for journal in journals(settings, &head_key) {
            let known = vector.entry(journal.node_id).or_default();
            *known = journal.changes.into_keys().fold(*known, u64::max);
        }
        let number = *vector.entry(node_id).and_modify(|number| *number += 1).or_insert(1);

        let own_key = format!("{head_key}/{node_id}");
        let mut changes = read::<Journal>(settings, &own_key).changes;
        let mut text = summary.join("; ");
        text.truncate(text.floor_char_boundary(SUMMARY_BYTES_MAX));
        changes.insert(number, text);
        if changes.len() > CHANGES_MAX {
            changes.pop_first();
        }
        summary.extend(overwritten(settings, key));
        let body = hash(body.as_ref());
        vec![
            encode(head_key, &Head { body, vector }),
            encode(own_key, &Journal { key: key.clone(), node_id, body, changes }),
        ]
    }
}

/// The write that must accompany a change which no operator sees, and which therefore settles nothing.
pub fn amend(settings: &SettingsMap, (key, body): &Write) -> Write {
    encode(head_key(key), &Head { body: hash(body.as_ref()), vector: included(settings, key) })
}

/// Describes the overwritten changes of one setting.
pub fn overwritten(settings: &SettingsMap, key: &str) -> Vec<String> {
    journals(settings, &head_key(key)).flat_map(|journal| describe(settings, &journal)).collect()
}

/// Describes the overwritten changes of all settings whose keys have this prefix.
pub fn all_overwritten(settings: &SettingsMap, prefix: &str) -> Vec<String> {
    let wanted = journals(settings, KEY).filter(|journal| journal.key.starts_with(prefix));
    wanted.flat_map(|journal| describe(settings, &journal)).collect()
}

fn describe(settings: &SettingsMap, Journal { key, node_id, body, changes }: &Journal) -> Vec<String> {
    // Both sides have made the same change.
    if *body == hash(settings.get(key)) {
        return vec![];
    }
    let last = included(settings, key).get(node_id).copied().unwrap_or(0);
    let lost = changes.range(last.saturating_add(1)..).map(|(_, summary)| summary);
    lost.map(|summary| format!("a concurrent change overwrote this one on node {node_id}: {summary}"))
        .collect()
}

/// The version vector of the setting's current body.
fn included(settings: &SettingsMap, key: &str) -> BTreeMap<u16, u64> {
    let head: Head = read(settings, &head_key(key));
    if head.body == hash(settings.get(key)) { head.vector } else { BTreeMap::new() }
}

fn journals<'a>(settings: &'a SettingsMap, prefix: &'a str) -> impl Iterator<Item = Journal> + 'a {
    let within = settings.range(prefix.to_owned()..).take_while(move |(key, _)| key.starts_with(prefix));
    within.filter(|(key, _)| key[KEY.len()..].contains('/')).map(|(key, _)| read(settings, key))
}

fn head_key(key: &str) -> String {
    format!("{KEY}{:016x}", string_hash(0, key))
}

fn hash(body: Option<&String>) -> u64 {
    body.map_or(0, |body| string_hash(0, body))
}

/// A setting from before the first change has neither a head nor journals.
fn read<T: DeserializeOwned + Default>(settings: &SettingsMap, key: &str) -> T {
    settings.get(key).and_then(|body| serde_json::from_str(body).ok()).unwrap_or_default()
}

fn encode(key: String, value: &impl Serialize) -> Write {
    (key, Some(serde_json::to_string(value).expect("it has only strings and numbers")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_state::{Disk, Memory};
    use crate::metadata::ids::NodeId;
    use crate::metadata::records::{Record, settings::Error};

    fn nodes() -> [Records; 2] {
        let open = |id| Records::open(Disk::in_memory(&Memory::default()), NodeId::new(id).unwrap(), || 0);
        [1, 2].map(|id| open(id).unwrap())
    }

    fn change(node: &Records, body: Option<&str>) -> (Vec<Record>, Vec<String>) {
        let mut summary = vec![body.unwrap_or("delete").to_owned()];
        let write = ("group/web".to_owned(), body.map(str::to_owned));
        let written = node.update_settings(|settings| {
            Ok::<_, Error>([node.revise(settings, &write, &mut summary), vec![write]].concat())
        });
        (written.unwrap(), summary)
    }

    fn lost(node: &Records) -> Vec<String> {
        let all = all_overwritten(&node.settings().borrow(), "group/");
        all.iter().map(|text| text.rsplit_once("on ").unwrap().1.to_owned()).collect()
    }

    #[test]
    fn changes_in_sequence_and_equal_changes_lose_nothing() {
        let [one, two] = nodes();
        for (author, other, body) in [(&one, &two, Some("a")), (&two, &one, None), (&one, &two, Some("c"))] {
            other.merge(change(author, body).0).unwrap();
            assert!(lost(author).is_empty() && lost(other).is_empty(), "{body:?}");
        }
        let (first, second) = (change(&one, Some("same")).0, change(&two, Some("same")).0);
        one.merge(second).unwrap();
        two.merge(first).unwrap();
        assert!(lost(&one).is_empty() && lost(&two).is_empty());
    }

    #[test]
    fn overwritten_changes_are_reported_until_an_operator_has_seen_them() {
        let [one, two] = nodes();
        let earlier = [change(&one, Some("a")).0, change(&one, Some("b")).0].concat();
        let later = [change(&two, Some("x")).0, change(&two, None).0].concat();
        one.merge(later).unwrap();
        two.merge(earlier).unwrap();
        assert_eq!([lost(&one), lost(&two)], [["node 1: a", "node 1: b"]; 2]);

        let automatic = ("group/web".to_owned(), Some("stopped".to_owned()));
        let written = one.update_settings(|kept| Ok::<_, Error>(vec![amend(kept, &automatic), automatic]));
        two.merge(written.unwrap()).unwrap();
        assert_eq!(lost(&two), ["node 1: a", "node 1: b"]);

        let (written, summary) = change(&two, Some("y"));
        assert!(summary.len() == 3 && summary[2].ends_with("node 1: b"), "{summary:?}");
        one.merge(written).unwrap();
        assert!(lost(&one).is_empty() && lost(&two).is_empty());
    }
}
