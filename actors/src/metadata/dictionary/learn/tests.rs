//! Tests of merging entries from other nodes.

use std::{cell::RefCell, collections::BTreeSet, path::Path};

use proptest::prelude::*;

use super::*;
use crate::local_state::Disk;
use crate::metadata::dictionary::{Config, Name, NodeId, Owners, Scope};
use crate::metadata::placement::PartitionId;

fn open(dir: &Path, node: u16) -> Dictionary {
    let config = Config::new(NodeId::new(node).unwrap());
    Dictionary::open(Disk::open(dir).unwrap(), config, &HashMap::new()).unwrap()
}

fn entry(kind: Kind, id: u32, name: &str) -> Entry {
    Entry { kind, id, name: name.to_owned() }
}

/// Flushes and returns the IDs written.
fn flushed(dictionary: &Dictionary) -> BTreeSet<u64> {
    let ids = RefCell::new(BTreeSet::new());
    let insert = async |names: Vec<Name>| {
        ids.borrow_mut().extend(names.iter().map(|(_, id, _)| u64::from(*id)));
        Ok::<_, &str>(())
    };
    tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap()
        .block_on(dictionary.flush(insert))
        .unwrap();
    ids.into_inner()
}

#[test]
fn smallest_id_is_canonical_on_every_node_and_after_restart() {
    let (one_dir, two_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (one, two) = (open(one_dir.path(), 5), open(two_dir.path(), 6));
    let small = one.id(Kind::Process, "web").unwrap();
    let large = two.id(Kind::Process, "web").unwrap();
    assert!(small < large);
    assert_eq!(one.learn(&[entry(Kind::Process, large, "web")], true).unwrap().new, 1);
    assert_eq!(two.learn(&[entry(Kind::Process, small, "web")], true).unwrap().new, 1);
    drop(one);
    let one = open(one_dir.path(), 5);
    for dictionary in [&one, &two] {
        assert_eq!(dictionary.id(Kind::Process, "web").unwrap(), small);
        assert_eq!(dictionary.resolve(Kind::Process, large).unwrap().as_deref(), Some("web"));
        assert_eq!(dictionary.stats()[0].aliases, 1);
        assert_eq!(
            dictionary.learn(&[entry(Kind::Process, large, "web")], true).unwrap(),
            Learned::default()
        );
    }
    drop(two);
    assert_eq!(open(two_dir.path(), 6).id(Kind::Process, "web").unwrap(), small);
}

#[test]
fn conflicting_entries_never_change_an_ids_value() {
    let dir = tempfile::tempdir().unwrap();
    let dictionary = open(dir.path(), 5);
    let id = dictionary.id(Kind::Host, "a").unwrap();
    let other = entry(Kind::Host, id + 1, "c");
    let announced = [entry(Kind::Host, id, "b"), other.clone(), entry(Kind::Host, id + 1, "d")];
    let learned = dictionary.learn(&announced, false).unwrap();
    assert_eq!(learned, Learned { new: 1, conflicts: 2, malformed: 0 });
    assert_eq!(dictionary.resolve(Kind::Host, id).unwrap().as_deref(), Some("a"));
    assert_eq!(dictionary.lookup(Kind::Host, "b"), None);
    assert_eq!(dictionary.conflicts(), 2);
    let hostile = [
        entry(Kind::Host, 0, "x"),
        entry(Kind::Host, 7, "x"),
        entry(Kind::Host, 6 << COUNTER_BITS, "x"),
        entry(Kind::Host, other.id, ""),
        entry(Kind::Host, other.id, &"x".repeat(NAME_BYTES_MAX + 1)),
    ];
    assert_eq!(dictionary.learn(&hostile, false).unwrap(), Learned { malformed: 5, ..Learned::default() });
}

#[test]
fn ids_of_a_lost_incarnation_are_not_reallocated() {
    let dir = tempfile::tempdir().unwrap();
    let dictionary = open(dir.path(), 5);
    let first = dictionary.id(Kind::Host, "a").unwrap();
    dictionary.learn(&[entry(Kind::Host, first + 40, "z")], true).unwrap();
    assert_eq!(dictionary.id(Kind::Host, "b").unwrap(), first + 41);
    assert!(dictionary.may_exist(Kind::Host, first + 40));
}

#[test]
fn only_unconfirmed_entries_are_flushed_even_after_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let dictionary = open(dir.path(), 5);
    let (stored, fresh) = (6 << COUNTER_BITS | 9, 6 << COUNTER_BITS | 4);
    dictionary.learn(&[entry(Kind::Host, stored, "stored")], true).unwrap();
    dictionary.learn(&[entry(Kind::Host, fresh, "fresh")], false).unwrap();
    drop(dictionary);
    let dictionary = open(dir.path(), 5);
    assert_eq!(flushed(&dictionary), [u64::from(fresh)].into());
    drop(dictionary);
    let dictionary = open(dir.path(), 5);
    assert_eq!(flushed(&dictionary), [].into());
    assert_eq!(dictionary.lookup(Kind::Host, "fresh"), Some(fresh));
}

#[test]
fn digests_survive_restart_and_entries_report_stored_state() {
    let dir = tempfile::tempdir().unwrap();
    let dictionary = open(dir.path(), 5);
    let id = dictionary.id(Kind::Host, "a").unwrap();
    let learned = 6 << COUNTER_BITS | 1;
    dictionary.learn(&[entry(Kind::Host, learned, "a")], true).unwrap();
    let partition = crate::metadata::placement::partition_of(Kind::Host, "a");
    let digest = dictionary.digest(partition);
    assert_eq!(digest.entries, 2);
    let expected = [(entry(Kind::Host, id, "a"), false), (entry(Kind::Host, learned, "a"), true)];
    assert_eq!(dictionary.entries(Scope::All, &[partition]).unwrap(), expected);
    flushed(&dictionary);
    assert!(dictionary.entries(Scope::All, &[partition]).unwrap().iter().all(|(_, is_stored)| *is_stored));
    drop(dictionary);
    let dictionary = open(dir.path(), 5);
    assert_eq!(dictionary.digest(partition), digest);
    let all: Vec<_> = PartitionId::all().collect();
    assert_eq!(dictionary.some_of(Scope::All, [partition, partition].into_iter(), 1), [partition]);
    assert_eq!(dictionary.some_of(Scope::All, all.iter().copied(), 2).len(), all.len());
}

/// Fake owners that know one value, and wrongly return an ID that belongs to another value.
struct OneName;

impl Owners for OneName {
    fn request_ids(&self, names: &[(Kind, &str)]) -> Vec<Option<u32>> {
        let id = |counter: u32| Some(9 << COUNTER_BITS | counter);
        names.iter().map(|(_, name)| if *name == "gone" { None } else { id(1) }).collect()
    }
}

#[test]
fn ids_come_from_owners_with_local_allocation_as_fallback() {
    let dir = tempfile::tempdir().unwrap();
    let dictionary = open(dir.path(), 5);
    dictionary.set_owners(Arc::new(OneName));
    let own = |id: u32| id >> COUNTER_BITS == 5;
    let requested = dictionary.id(Kind::Host, "theirs").unwrap();
    assert_eq!(requested, 9 << COUNTER_BITS | 1);
    assert!(own(dictionary.id(Kind::Host, "gone").unwrap()));
    assert!(
        own(dictionary.id(Kind::Host, "mistaken").unwrap()),
        "an id that names something else is not taken"
    );
    assert!(own(dictionary.own_ids(&[(Kind::Host, "requested by a peer")]).unwrap()[0]));
    assert!(flushed(&dictionary).contains(&u64::from(requested)), "their row may not be in the store");
}

#[test]
fn duplicate_node_id_suspends_allocation_but_not_lookups() {
    let dir = tempfile::tempdir().unwrap();
    let dictionary = open(dir.path(), 5);
    let known = dictionary.id(Kind::Host, "a").unwrap();
    dictionary.suspend(true);
    assert_eq!(dictionary.own_ids(&[(Kind::Host, "a")]).unwrap(), [known]);
    let refused = dictionary.id(Kind::Host, "b").unwrap_err();
    assert!(refused.to_string().contains("two live nodes have node ID 5"), "{refused}");
    dictionary.suspend(false);
    assert_eq!(dictionary.id(Kind::Host, "b").unwrap(), known + 1);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, ..ProptestConfig::default() })]

    /// Three nodes allocate IDs for the same values independently, then receive all entries in different
    /// orders.
    #[test]
    fn nodes_with_the_same_entries_return_the_same_ids(
        names in prop::collection::vec((0..3_usize, 0..12_u8), 1..40),
        orders in prop::collection::vec(any::<u64>(), 3),
    ) {
        let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
        let nodes: Vec<_> = dirs.iter().zip(1..).map(|(dir, node)| open(dir.path(), node)).collect();
        let mut entries = BTreeSet::new();
        for (node, name) in names {
            let name = format!("name {name}");
            let id = nodes[node].id(Kind::Unit, &name).unwrap();
            entries.insert(entry(Kind::Unit, id, &name));
        }
        let entries: Vec<_> = entries.into_iter().collect();
        for (node, order) in nodes.iter().zip(orders) {
            let mut shuffled = entries.clone();
            shuffled.sort_by_key(|entry| u64::from(entry.id).wrapping_mul(order | 1).rotate_left(29));
            for part in shuffled.chunks(3) {
                node.learn(part, false).unwrap();
            }
        }
        let digests = |node: &Dictionary| PartitionId::all().map(|at| node.digest(at)).collect::<Vec<_>>();
        prop_assert_eq!(digests(&nodes[0]), digests(&nodes[1]));
        prop_assert_eq!(digests(&nodes[1]), digests(&nodes[2]));
        let all: Vec<_> = PartitionId::all().collect();
        let known = nodes[0].entries(Scope::All, &all).unwrap();
        let known: BTreeSet<_> = known.into_iter().map(|(entry, _)| entry).collect();
        prop_assert!(known.iter().eq(&entries));
        for entry in &entries {
            let lookups = nodes.iter().map(|node| node.lookup(Kind::Unit, &entry.name));
            let canonical: BTreeSet<_> = lookups.collect();
            prop_assert_eq!(canonical.len(), 1);
        }
    }
}
