//! No ID is assigned twice, even with a duplicate node ID, a cloned disk or an old backup.

use std::{collections::HashMap, sync::Mutex};

use metaflow_schema::enums::Kind;

use super::*;
use crate::local_state::{Disk, Memory};
use crate::metadata::dictionary::{Entry, Error, NodeId};

const RANGES: u32 = (1 << COUNTER_BITS) / RANGE_IDS;

/// In-memory claims. Those in `late` are added between writing a claim and reading it back.
#[derive(Default)]
struct FakeClaims {
    claims: Mutex<Vec<(u32, u64)>>,
    late: Mutex<Vec<(u32, u64)>>,
}

impl ClaimStore for FakeClaims {
    type Error = ();

    async fn highest(&self) -> Result<Option<u32>, ()> {
        Ok(self.claims.lock().unwrap().iter().map(|(range, _)| *range).max())
    }

    async fn record(&self, ranges: Range<u32>, holder: u64) -> Result<(), ()> {
        let mut claims = self.claims.lock().unwrap();
        claims.extend(ranges.map(|range| (range, holder)));
        claims.append(&mut self.late.lock().unwrap());
        Ok(())
    }

    async fn holders(&self, ranges: Range<u32>) -> Result<HashSet<u64>, ()> {
        let claims = self.claims.lock().unwrap();
        Ok(claims.iter().filter(|(range, _)| ranges.contains(range)).map(|(_, holder)| *holder).collect())
    }
}

fn claim_of(book: &FakeClaims, wanted: ClaimRequest) -> ClaimOutcome {
    let mut number = 7;
    let claiming = claim(book, wanted, move || {
        number += 1;
        number
    });
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(claiming).unwrap()
}

#[test]
fn claims_go_above_existing_ones_and_skip_conflicts() {
    let check = |claims: &[(u32, u64)], late: &[(u32, u64)], wanted: ClaimRequest, expected: ClaimOutcome| {
        let book = FakeClaims { claims: Mutex::new(claims.to_vec()), late: Mutex::new(late.to_vec()) };
        assert_eq!(claim_of(&book, wanted), expected, "{claims:?} {late:?} {wanted:?}");
    };
    let one = ClaimRequest { above: 0, first: 0, count: 1, ranges: RANGES };
    let two = ClaimRequest { count: 2, ..one };
    check(&[], &[], one, ClaimOutcome::Ranges(0..1));
    check(&[(0, 1), (4, 1)], &[], one, ClaimOutcome::Ranges(5..6));
    check(&[], &[(0, 1)], one, ClaimOutcome::Ranges(1..2));
    check(&[], &[(1, 1), (2, 1)], two, ClaimOutcome::Ranges(3..5));
    check(&[(RANGES - 2, 1)], &[], two, ClaimOutcome::Ranges(RANGES - 1..RANGES));
    check(&[(RANGES - 1, 1)], &[], one, ClaimOutcome::Exhausted);
    // An earlier release recorded no claims, and ClickHouse may be restored from a backup older than the
    // disk.
    check(&[], &[], ClaimRequest { first: 3, ..two }, ClaimOutcome::Ranges(3..5));
    check(&[(1, 1)], &[], ClaimRequest { first: 9, ..one }, ClaimOutcome::Ranges(2..3));
    check(&[(1, 1)], &[], ClaimRequest { above: 9, ..one }, ClaimOutcome::Ranges(9..10));
}

#[test]
fn ranges_cover_all_counters() {
    let of = |range| counters(range, RANGE_IDS);
    let all: u64 = (0..RANGES).map(|range| of(range).len() as u64).sum();
    assert_eq!(all, u64::from(COUNTER_MAX));
    assert_eq!((of(0), of(1)), (1..RANGE_IDS, RANGE_IDS..2 * RANGE_IDS));
    assert_eq!(of(RANGES - 1).end, COUNTER_MAX + 1);
    assert_eq!([0, 1, RANGE_IDS - 1, RANGE_IDS].map(|counter| above(counter, RANGE_IDS)), [0, 1, 1, 2]);
}

const KIND: Kind = Kind::Endpoint;

fn open(disk: &Memory, register: &FakeClaims) -> Dictionary {
    open_with(disk, register, 4, START_IDS)
}

fn open_with(disk: &Memory, register: &FakeClaims, range_ids: u32, start_ids: u32) -> Dictionary {
    let node_id = NodeId::new(7).unwrap();
    let config = Config { ids: IdSource::Claimed, range_ids, start_ids, ..Config::new(node_id) };
    let dictionary = Dictionary::open(Disk::in_memory(disk), config, &HashMap::new()).unwrap();
    assert!(claim_for(&dictionary, register));
    dictionary
}

fn claim_for(dictionary: &Dictionary, register: &FakeClaims) -> bool {
    let random = || std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), ());
    let claiming = dictionary.claim(register, random);
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(claiming).unwrap()
}

/// Allocates IDs for some values, claiming ranges as needed.
fn name(dictionary: &Dictionary, register: &FakeClaims, names: Range<u32>, of: &str) -> Vec<u32> {
    let names: Vec<_> = names.map(|name| format!("{of}{name}")).collect();
    let wanted: Vec<_> = names.iter().map(|name| (KIND, name.as_str())).collect();
    loop {
        match dictionary.ids(&wanted) {
            Ok(ids) => return ids,
            Err(Error::NoRange) => assert!(claim_for(dictionary, register)),
            Err(other) => panic!("{other}"),
        }
    }
}

#[test]
fn duplicate_node_ids_never_collide() {
    let register = FakeClaims::default();
    let disks = [Memory::default(), Memory::default()];
    let (one, other) = (open(&disks[0], &register), open(&disks[1], &register));
    let mut given = HashSet::new();
    for round in 0..20 {
        given.extend(name(&one, &register, round * 5..round * 5 + 5, "a"));
        given.extend(name(&other, &register, round * 5..round * 5 + 5, "b"));
    }
    assert_eq!(given.len(), 200, "an id was given twice");
}

#[test]
fn cloned_disk_allocates_distinct_ids() {
    let register = FakeClaims::default();
    let disk = Memory::default();
    let node = open(&disk, &register);
    let before = name(&node, &register, 0..6, "a");
    let copy = disk.copy();
    let after = name(&node, &register, 6..20, "a");
    let clone = open(&copy, &register);
    assert_eq!(name(&clone, &register, 0..6, "a"), before, "what it knows keeps its id");
    let own = name(&clone, &register, 0..20, "b");
    let given: HashSet<_> = before.iter().chain(&after).chain(&own).collect();
    assert_eq!(given.len(), 40, "an id was given twice");
}

#[test]
fn allocation_waits_for_a_range_and_keeps_assigned_ids() {
    let register = FakeClaims::default();
    let node = open(&Memory::default(), &register);
    let wanted = ["a", "b", "c", "d", "e"].map(|name| (KIND, name));
    assert!(matches!(node.ids(&wanted), Err(Error::NoRange)));
    let given: Vec<_> = wanted.iter().filter_map(|(kind, name)| node.lookup(*kind, name)).collect();
    assert_eq!(given.len(), 3, "0 is no id, so the first range has three");
    assert!(claim_for(&node, &register));
    assert_eq!(node.ids(&wanted).unwrap()[..3], given);
    // Higher IDs may belong to another incarnation; within its own ranges a node knows which IDs are
    // unallocated.
    let exists = [4, 5, 6, 11, 12].map(|counter| node.may_exist(KIND, 7 << 22 | counter));
    assert_eq!(exists, [true, true, false, false, true]);
}

#[test]
fn replicated_ids_are_not_reallocated() {
    let register = FakeClaims::default();
    let node = open(&Memory::default(), &register);
    let reported = [Entry { kind: KIND, id: 7 << 22 | 5, name: "announced".to_owned() }];
    node.learn(&reported, false).unwrap();
    let ids = name(&node, &register, 0..10, "a");
    assert!(!ids.contains(&(7 << 22 | 5)), "{ids:?}");
}

#[test]
fn ids_continue_above_a_release_without_claims() {
    let disk = Memory::default();
    let config = Config { range_ids: 4, ..Config::new(NodeId::new(7).unwrap()) };
    let before = Dictionary::open(Disk::in_memory(&disk), config, &HashMap::new()).unwrap();
    assert_eq!(before.id(KIND, "before").unwrap() & COUNTER_MAX, 1);
    drop(before);
    let register = FakeClaims::default();
    let node = open(&disk, &register);
    assert_eq!(name(&node, &register, 0..1, "a"), [7 << 22 | 4]);
    drop(node);
    // The claims were lost along with ClickHouse.
    let register = FakeClaims::default();
    assert_eq!(name(&open(&disk, &register), &register, 0..1, "b"), [7 << 22 | 8]);
}

#[tokio::test]
async fn ten_thousand_restarts_leave_most_ids_free() {
    let register = FakeClaims::default();
    let config = Config::new(NodeId::new(7).unwrap());
    let mut number = 0;
    let mut last: Option<StartupRange> = None;
    let mut end = 0;
    for _ in 0..10_000 {
        let above = last.as_ref().map_or(1, |begun| begun.range + 1);
        let wanted = ClaimRequest { above, first: 0, count: 1, ranges: RANGES };
        let random = || {
            number += 1;
            number
        };
        let begun =
            claim_startup_slice(&register, last.take(), wanted, &config, random).await.unwrap().unwrap();
        let part = begun.part(&config).unwrap();
        assert!(part.start >= end && part.len() == START_IDS as usize, "{part:?} after {end}");
        end = part.end;
        last = Some(begun);
    }
    assert!(end < COUNTER_MAX / 3, "{end} of {COUNTER_MAX} ids are used up");
}

#[test]
fn cloned_disks_never_take_the_same_slice() {
    let (register, disk) = (FakeClaims::default(), Memory::default());
    let open = |disk: &Memory| open_with(disk, &register, 64, 8);
    let mut given = HashSet::new();
    let mut use_ids = |node: &Dictionary, of: &str| {
        let ids = name(node, &register, 0..5, of);
        assert!(ids.into_iter().all(|id| given.insert(id)), "{of}: an id was given twice");
    };
    for incarnation in 0..4 {
        use_ids(&open(&disk), &format!("before {incarnation} "));
    }
    let copies = [disk.copy(), disk.copy()];
    let nodes = [open(&copies[0]), open(&disk), open(&copies[1])];
    for (number, node) in nodes.iter().enumerate() {
        use_ids(node, &format!("beside {number} "));
    }
    drop(nodes);
    for incarnation in 0..20 {
        for (number, disk) in [&disk, &copies[0], &copies[1]].into_iter().enumerate() {
            use_ids(&open(disk), &format!("after {incarnation} {number} "));
        }
    }
    // Someone else claims the range between the startup claim and the read-back.
    for incarnation in 0..20 {
        let claimed = register.claims.lock().unwrap().last().unwrap().0;
        register.late.lock().unwrap().push((claimed, 1_000_000 + incarnation));
        use_ids(&open(&disk), &format!("late {incarnation} "));
    }
}
