//! Tests of the dictionary's invariants under crashes and data loss, its limits, and its load on ClickHouse.

use std::{
    cell::RefCell,
    collections::{HashMap, HashSet},
    path::Path,
};

use metaflow_schema::enums::Kind;
use proptest::prelude::*;

use super::*;

const NODE: NodeId = NodeId::new(5).unwrap();

/// A fake ClickHouse dictionary table.
#[derive(Default)]
struct FakeStore {
    names: RefCell<HashMap<(u8, u64), String>>,
    is_down: RefCell<bool>,
    inserts: RefCell<usize>,
}

impl FakeStore {
    async fn insert(&self, names: Vec<Name>) -> Result<(), &'static str> {
        if *self.is_down.borrow() {
            return Err("store is down");
        }
        *self.inserts.borrow_mut() += 1;
        for (kind, id, name) in names {
            let before = self.names.borrow_mut().insert((kind as u8, id.into()), name.to_string());
            let is_same = before.is_none_or(|before| *before == *name);
            assert!(is_same, "D1: id {id} of kind {} was renamed", kind.name());
        }
        Ok(())
    }

    fn maxima(&self) -> HashMap<Kind, u64> {
        let mut maxima = HashMap::new();
        for (kind, id) in self.names.borrow().keys() {
            let entry = maxima.entry(Kind::from_number(*kind).unwrap()).or_default();
            *entry = *id.max(entry);
        }
        maxima
    }
}

fn open(dir: &Path, store: &FakeStore, names_max: usize) -> Dictionary {
    let config = Config { names_max, ..Config::new(NODE) };
    Dictionary::open(Disk::open(dir).unwrap(), config, &store.maxima()).unwrap()
}

fn flush(dictionary: &Dictionary, store: &FakeStore) -> bool {
    let flush = dictionary.flush(|names| store.insert(names));
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(flush).is_ok()
}

#[derive(Debug, Clone)]
enum Step {
    Allocate(Vec<(usize, u8)>),
    Flush,
    FailingFlush,
    /// The process exits and restarts.
    Crash,
    /// The node's disk is lost; ClickHouse survives.
    LoseDisk,
    /// ClickHouse is replaced with an empty instance.
    LoseStore,
}

const KINDS: [Kind; 3] = [Kind::Process, Kind::Endpoint, Kind::Host];

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        4 => prop::collection::vec((0..KINDS.len(), 0..40_u8), 0..12).prop_map(Step::Allocate),
        3 => Just(Step::Flush),
        1 => Just(Step::FailingFlush),
        3 => Just(Step::Crash),
        1 => Just(Step::LoseDisk),
        1 => Just(Step::LoseStore),
    ];
    prop::collection::vec(step, 1..24)
}

/// The IDs assigned across all incarnations of the node.
#[derive(Default)]
struct IdHistory {
    name_of: HashMap<(Kind, u32), String>,
    /// IDs assigned since the disk was last lost. Within that period each value has one ID.
    id_of: HashMap<(Kind, String), u32>,
}

impl IdHistory {
    fn record(&mut self, kind: Kind, name: &str, id: u32) {
        assert_eq!(id >> COUNTER_BITS, 5, "an id of another node");
        let before = self.name_of.insert((kind, id), name.to_owned());
        assert!(before.is_none_or(|before| before == name), "D1, D4: {id} named something else before");
        let before = self.id_of.insert((kind, name.to_owned()), id);
        assert!(before.is_none_or(|before| before == id), "D2: {name} has two ids");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn ids_stay_unique_stable_and_resolvable_across_crashes(steps in steps()) {
        let mut dir = tempfile::tempdir().unwrap();
        let store = FakeStore::default();
        let mut dictionary = open(dir.path(), &store, 1_000);
        let mut witness = IdHistory::default();
        for step in steps {
            match step {
                Step::Allocate(names) => {
                    let names: Vec<_> =
                        names.iter().map(|(kind, name)| (KINDS[*kind], format!("name {name}"))).collect();
                    let wanted: Vec<_> = names.iter().map(|(kind, name)| (*kind, name.as_str())).collect();
                    for ((kind, name), id) in wanted.iter().zip(dictionary.ids(&wanted).unwrap()) {
                        witness.record(*kind, name, id);
                        assert_eq!(dictionary.resolve(*kind, id).unwrap().as_deref(), Some(*name));
                        assert!(dictionary.may_exist(*kind, id));
                    }
                }
                Step::Flush => {
                    assert!(flush(&dictionary, &store));
                    for ((kind, name), id) in &witness.id_of {
                        let stored = store.names.borrow().get(&(*kind as u8, u64::from(*id))).cloned();
                        assert_eq!(stored.as_ref(), Some(name), "D3: {id} does not resolve in the store");
                    }
                }
                Step::FailingFlush => {
                    *store.is_down.borrow_mut() = true;
                    let pending = dictionary.pending();
                    assert_eq!(flush(&dictionary, &store), pending == 0);
                    assert_eq!(dictionary.pending(), pending);
                    *store.is_down.borrow_mut() = false;
                }
                Step::Crash => {
                    drop(dictionary);
                    dictionary = open(dir.path(), &store, 1_000);
                }
                Step::LoseDisk => {
                    // Rows can only be stored with these IDs after a flush.
                    flush(&dictionary, &store);
                    drop(dictionary);
                    dir = tempfile::tempdir().unwrap();
                    witness.id_of.clear();
                    // Entries in neither place were lost along with every row that used them.
                    witness.name_of.retain(|(kind, id), _| {
                        store.names.borrow().contains_key(&(*kind as u8, u64::from(*id)))
                    });
                    dictionary = open(dir.path(), &store, 1_000);
                }
                Step::LoseStore => {
                    drop(dictionary);
                    store.names.borrow_mut().clear();
                    dictionary = open(dir.path(), &store, 1_000);
                }
            }
        }
    }
}

#[test]
fn values_beyond_the_limit_share_one_id_and_are_counted() {
    let dir = tempfile::tempdir().unwrap();
    let store = FakeStore::default();
    let dictionary = open(dir.path(), &store, 3);
    let names: Vec<_> = (0..10).map(|name| format!("/path/{name}")).collect();
    let wanted: Vec<_> = names.iter().map(|name| (Kind::Endpoint, name.as_str())).collect();
    let ids = dictionary.ids(&wanted).unwrap();
    let other = dictionary.lookup(Kind::Endpoint, OTHER).unwrap();
    assert_eq!(ids[3..], [other; 7]);
    assert_eq!(ids.iter().collect::<HashSet<_>>().len(), 4);
    let stats = dictionary.stats();
    assert_eq!(stats.len(), 1);
    assert_eq!((stats[0].kind, stats[0].names, stats[0].overflowed), (Kind::Endpoint, 4, 7));
    // Machine identifiers are not limited, and known values keep their IDs.
    let hosts = ["a", "b", "c", "d", "e"].map(|name| (Kind::Host, name));
    assert_eq!(dictionary.ids(&hosts).unwrap().iter().collect::<HashSet<_>>().len(), 5);
    assert_eq!(dictionary.id(Kind::Endpoint, "/path/1").unwrap(), ids[1]);
    drop(dictionary);
    assert_eq!(open(dir.path(), &store, 3).id(Kind::Endpoint, "/path/99").unwrap(), other);
}

#[test]
fn exhausted_prefix_returns_other_without_overflowing() {
    let dir = tempfile::tempdir().unwrap();
    let almost = HashMap::from([(Kind::Process, u64::from(NODE.id(COUNTER_MAX - 2)))]);
    let disk = Disk::open(dir.path()).unwrap();
    let dictionary = Dictionary::open(disk, Config::new(NODE), &almost).unwrap();
    let names = ["a", "b", "c"].map(|name| (Kind::Process, name));
    let ids = dictionary.ids(&names).unwrap();
    assert_eq!(ids, [NODE.id(COUNTER_MAX - 1), NODE.id(COUNTER_MAX), NODE.id(COUNTER_MAX)]);
    assert_eq!(dictionary.lookup(Kind::Process, OTHER), Some(ids[1]));
}

#[test]
fn counters_start_above_the_store_and_ignore_ids_of_other_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let maxima = HashMap::from([
        (Kind::Host, u64::from(NODE.id(41))),
        (Kind::Process, u64::from(NodeId::new(6).unwrap().id(900))),
    ]);
    let disk = Disk::open(dir.path()).unwrap();
    let dictionary = Dictionary::open(disk, Config::new(NODE), &maxima).unwrap();
    assert_eq!(dictionary.id(Kind::Host, "h").unwrap(), NODE.id(42));
    assert_eq!(dictionary.id(Kind::Process, "p").unwrap(), NODE.id(1));
    // IDs that this node never allocated do not exist; it cannot tell for other nodes.
    let other = NodeId::new(6).unwrap().id(1);
    let cases = [
        (NODE.id(41), true),
        (NODE.id(43), false),
        (NODE.id(0), false),
        (0, false),
        (7, false),
        (other, true),
    ];
    for (id, expected) in cases {
        assert_eq!(dictionary.may_exist(Kind::Host, id), expected, "{id}");
    }
}

#[test]
fn long_values_are_truncated_and_stay_distinct() {
    let one = format!("{}a", "\u{e9}".repeat(400));
    let two = format!("{}b", "\u{e9}".repeat(400));
    assert!(truncated(&one).len() <= NAME_BYTES_MAX && truncated(&one) != truncated(&two));
    assert_eq!(truncated("short"), "short");
    let dir = tempfile::tempdir().unwrap();
    let dictionary = open(dir.path(), &FakeStore::default(), 10);
    let ids = dictionary.ids(&[(Kind::Process, &one), (Kind::Process, &two), (Kind::Process, "")]).unwrap();
    assert!(ids[0] != ids[1] && ids[2] == 0);
    assert_eq!(dictionary.lookup(Kind::Process, &one), Some(ids[0]));
}

#[test]
fn a_flush_with_nothing_new_does_not_touch_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let store = FakeStore::default();
    let dictionary = open(dir.path(), &store, 10);
    dictionary.id(Kind::Process, "nginx").unwrap();
    assert!(flush(&dictionary, &store) && flush(&dictionary, &store));
    assert_eq!(*store.inserts.borrow(), 1);
    drop(dictionary);
    // Confirmed entries are not written again after a restart.
    assert_eq!(open(dir.path(), &store, 10).pending(), 0);
}

#[test]
fn entries_collected_during_downtime_are_not_rewritten() {
    let dir = tempfile::tempdir().unwrap();
    let store = FakeStore::default();
    let dictionary = open(dir.path(), &store, 10);
    dictionary.ids(&[(Kind::Process, "nginx"), (Kind::Endpoint, "/a"), (Kind::Host, "m1")]).unwrap();
    assert!(flush(&dictionary, &store));
    drop(dictionary);
    store.names.borrow_mut().retain(|(kind, _), _| *kind == Kind::Host as u8);
    assert_eq!(open(dir.path(), &store, 10).pending(), 0);
    // Host entries are never collected, so this must be a different ClickHouse instance.
    store.names.borrow_mut().retain(|(kind, _), _| *kind != Kind::Host as u8);
    store.names.borrow_mut().insert((Kind::Process as u8, NODE.id(1).into()), "nginx".to_owned());
    assert_eq!(open(dir.path(), &store, 10).pending(), 3);
}

#[test]
fn concurrent_allocations_agree() {
    let dir = tempfile::tempdir().unwrap();
    let dictionary = open(dir.path(), &FakeStore::default(), 10_000);
    let names: Vec<_> = (0..200).map(|name| format!("n{name}")).collect();
    let responses: Vec<Vec<u32>> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..4)
            .map(|_| {
                scope.spawn(|| {
                    let part = |names: &[String]| {
                        let wanted: Vec<_> =
                            names.iter().map(|name| (Kind::Endpoint, name.as_str())).collect();
                        dictionary.ids(&wanted).unwrap()
                    };
                    names.chunks(20).flat_map(part).collect()
                })
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    assert!(responses.iter().all(|ids| *ids == responses[0]));
    assert_eq!(responses[0].iter().collect::<HashSet<_>>().len(), 200);
}
