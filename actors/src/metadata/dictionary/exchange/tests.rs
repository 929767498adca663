//! Tests of replication between four nodes that hold the partitions of one dictionary.

use std::{collections::HashMap, time::Duration};

use super::*;
use crate::local_state::{Disk, Memory};
use crate::metadata::dictionary::{Backoffs, Config, Owners as Requested};
use crate::metadata::placement::{Member, Placement, State, View};

struct Alone;

impl Requested for Alone {
    fn request_ids(&self, names: &[(Kind, &str)]) -> Vec<Option<u32>> {
        vec![None; names.len()]
    }
}

fn id(node: u16) -> NodeId {
    NodeId::new(node).unwrap()
}

fn open(node: u16, disk: &Memory) -> Dictionary {
    let opened = Dictionary::open(Disk::in_memory(disk), Config::new(id(node)), &HashMap::new()).unwrap();
    opened.set_owners(Arc::new(Alone));
    opened
}

fn cluster() -> (Vec<Dictionary>, Placement) {
    let member = |node| Member {
        node_id: id(node),
        state: State::Ready,
        eligible: true,
        region: String::new(),
        zone: String::new(),
        weight: 1,
    };
    let placement = Placement::new(&View { members: (1..=4).map(member).collect() });
    ((1..=4).map(|node| open(node, &Memory::default())).collect(), placement)
}

/// Delivers the queued pushes of one node.
fn push(nodes: &[Dictionary], from: u16, placement: &Placement) {
    let others: Vec<NodeId> = (1..=4).filter(|node| *node != from).map(id).collect();
    for (node, requests) in
        nodes[usize::from(from) - 1].take_pushes(&others, |partition| placement.owners("", partition))
    {
        for request in requests {
            nodes[usize::from(node.get()) - 1].take(request.entries).unwrap();
        }
    }
}

fn compare(nodes: &[Dictionary], one: u16, other: u16, placement: &Placement) {
    let (here, there) = (&nodes[usize::from(one) - 1], &nodes[usize::from(other) - 1]);
    for mut comparison in comparisons(id(one), id(other), |partition| placement.owners("", partition), false)
    {
        while let Some(request) = comparison.request(here) {
            for learn in comparison.merge_response(here, there.compare(&request).unwrap()).unwrap() {
                there.take(learn.entries).unwrap();
            }
        }
    }
}

/// A value owned by the first node, and a node that does not hold it.
fn name_of_the_first(placement: &Placement) -> (String, u16) {
    let names = (0..).map(|number| format!("/path/{number}"));
    let owners = |name: &String| placement.owners("", partition_of(Kind::Endpoint, name));
    let name = names.into_iter().find(|name| owners(name).owner() == Some(id(1))).unwrap();
    let stranger = (1..=4).find(|node| owners(&name).iter().all(|holder| holder != id(*node))).unwrap();
    (name, stranger)
}

#[test]
fn new_entries_are_pushed_only_to_holders() {
    let (nodes, placement) = cluster();
    let (name, stranger) = name_of_the_first(&placement);
    let given = nodes[0].id(Kind::Endpoint, &name).unwrap();
    push(&nodes, 1, &placement);
    for (node, dictionary) in (1..).zip(&nodes) {
        let expected = (node != stranger).then_some(given);
        assert_eq!(dictionary.lookup(Kind::Endpoint, &name), expected, "node {node}");
    }
    assert!(
        nodes[1].take_pushes(&[id(3)], |partition| placement.owners("", partition)).is_empty(),
        "no echo"
    );
}

#[test]
fn all_nodes_adopt_the_canonical_id_of_an_aliased_value() {
    let (nodes, placement) = cluster();
    let (name, stranger) = name_of_the_first(&placement);
    // While the owner is unreachable, a non-holder allocates an ID for the value. The owner allocates
    // another, smaller one.
    let large = nodes[usize::from(stranger) - 1].id(Kind::Endpoint, &name).unwrap();
    let small = nodes[0].id(Kind::Endpoint, &name).unwrap();
    assert!(small < large);
    compare(&nodes, stranger, 1, &placement);
    push(&nodes, 1, &placement);
    for (node, dictionary) in (1..).zip(&nodes) {
        assert_eq!(dictionary.lookup(Kind::Endpoint, &name), Some(small), "node {node}");
        assert_eq!(dictionary.resolve(Kind::Endpoint, large).unwrap().as_ref(), Some(&name), "node {node}");
        assert_eq!(dictionary.stats()[0].aliases, 1);
    }
}

#[test]
fn anti_entropy_repairs_missed_pushes() {
    let (mut nodes, placement) = cluster();
    let (name, stranger) = name_of_the_first(&placement);
    let disk = Memory::default();
    let large = open(stranger, &disk).id(Kind::Endpoint, &name).unwrap();
    // The allocating process exited before it pushed the entry.
    nodes[usize::from(stranger) - 1] = open(stranger, &disk);
    let small = nodes[0].id(Kind::Endpoint, &name).unwrap();
    for (one, other) in [(1, 2), (2, 3), (3, 4), (stranger, 1), (1, 2), (2, 3), (3, 4), (4, 1)] {
        if one != other {
            compare(&nodes, one, other, &placement);
        }
    }
    let known: Vec<_> = nodes.iter().map(|node| node.lookup(Kind::Endpoint, &name)).collect();
    assert_eq!(known, [Some(small); 4]);
    assert_ne!(small, large);
}

#[test]
fn entry_allocated_during_a_scan_is_not_reported_as_stored() {
    const NAMES: u32 = 400;
    let dictionary = open(2, &Memory::default());
    // This test never flushes to ClickHouse.
    std::thread::scope(|scope| {
        let naming = scope.spawn(|| {
            (0..NAMES).for_each(|name| assert!(dictionary.id(Kind::Endpoint, &name.to_string()).is_ok()));
        });
        while !naming.is_finished() {
            let all = PartitionId::all().collect::<Vec<_>>();
            let entries = dictionary.entries(Scope::All, &all).unwrap();
            assert_eq!(entries.iter().find(|(_, is_stored)| *is_stored), None);
            let entries = dictionary.entries_after((0, 0), usize::MAX).unwrap();
            assert_eq!(entries.iter().find(|(_, is_stored)| *is_stored), None);
        }
    });
}

#[test]
fn entries_stored_by_another_node_are_not_rewritten() {
    for (is_stored, pending) in [(true, 0), (false, 1)] {
        let dictionary = open(2, &Memory::default());
        let announced = Entry { kind: Kind::Endpoint, id: 1 << COUNTER_BITS | 7, name: "/a".to_owned() };
        dictionary.take(vec![to_wire((announced, is_stored))]).unwrap();
        assert_eq!(dictionary.pending(), pending, "stored: {is_stored}");
    }
}

#[test]
fn comparison_skips_in_flight_entries_and_repairs_lost_ones() {
    let (nodes, placement) = cluster();
    let is_of_both = |name: &String| {
        let owners = placement.owners("", partition_of(Kind::Endpoint, name));
        owners.holds(id(1)) && owners.holds(id(2))
    };
    let mut names = (0..).map(|number| format!("/path/{number}")).filter(is_of_both);
    let [lost, late] = [(); 2].map(|()| names.next().unwrap());
    nodes[0].id(Kind::Endpoint, &lost).unwrap();
    nodes[0].take_pushes(&[id(2)], |partition| placement.owners("", partition));
    nodes[0].id(Kind::Endpoint, &late).unwrap();
    let owners = |partition| placement.owners("", partition);
    let all = comparisons(id(1), id(2), owners, false);
    let mut comparison = all.into_iter().find(|comparison| comparison.scope == Scope::All).unwrap();
    let mut look = || {
        let response = nodes[1].compare(&comparison.summary_request(&nodes[0]).unwrap()).unwrap();
        assert_eq!(response.entries, []);
        assert!(comparison.narrow(&response));
        response.partitions.len()
    };
    assert_eq!(look(), 2);
    push(&nodes, 1, &placement);
    assert_eq!(look(), 1);
    let response = nodes[1].compare(&comparison.request(&nodes[0]).unwrap()).unwrap();
    let announced = comparison.merge_response(&nodes[0], response).unwrap();
    let announced: Vec<_> =
        announced.into_iter().flat_map(|request| request.entries).map(|entry| entry.name).collect();
    assert_eq!(announced, [lost]);
}

#[test]
fn node_with_restored_disk_recovers_its_own_entries() {
    let (mut nodes, placement) = cluster();
    let (name, stranger) = name_of_the_first(&placement);
    let given = nodes[0].id(Kind::Endpoint, &name).unwrap();
    // Only a node that does not hold the value has received it.
    let announced = Entry { kind: Kind::Endpoint, id: given, name: name.clone() };
    nodes[usize::from(stranger) - 1].learn(&[announced], false).unwrap();
    nodes[0] = open(1, &Memory::default());
    let owners = |partition| placement.owners("", partition);
    let there = &nodes[usize::from(stranger) - 1];
    for mut comparison in comparisons(id(1), id(stranger), owners, true) {
        while let Some(request) = comparison.request(&nodes[0]) {
            assert_eq!(comparison.merge_response(&nodes[0], there.compare(&request).unwrap()).unwrap(), []);
        }
    }
    assert_eq!(nodes[0].lookup(Kind::Endpoint, &name), Some(given));
    assert_eq!(nodes[0].id(Kind::Endpoint, "another").unwrap(), given + 1, "and uses no id again");
}

#[test]
fn entry_delayed_by_full_disk_does_not_displace_a_smaller_id() {
    let disk = Memory::default();
    let dictionary = open(2, &disk);
    disk.set_full(true);
    assert!(dictionary.id(Kind::Endpoint, "/a").is_err());
    disk.set_full(false);
    let small = 1 << COUNTER_BITS | 7;
    let announced = Entry { kind: Kind::Endpoint, id: small, name: "/a".to_owned() };
    dictionary.learn(&[announced], true).unwrap();
    // This also persists the entry whose write failed.
    dictionary.id(Kind::Endpoint, "/b").unwrap();
    assert_eq!(dictionary.lookup(Kind::Endpoint, "/a"), Some(small));
    assert_eq!(dictionary.stats()[0].aliases, 1);
    assert_eq!(open(2, &disk).lookup(Kind::Endpoint, "/a"), Some(small));
}

#[test]
fn requests_go_to_replicas_while_the_owner_is_unresponsive() {
    let (_, placement) = cluster();
    let (name, stranger) = name_of_the_first(&placement);
    let owners = |partition| placement.owners("", partition);
    let replicas: Vec<NodeId> = owners(partition_of(Kind::Endpoint, &name)).replicas().collect();
    let now = std::time::Instant::now();
    let names = [(Kind::Endpoint, name.as_str())];
    let mut backoffs = Backoffs::default();
    let requested = |backoffs: &Backoffs, own| {
        let requests = backoffs.requests(own, &names, owners, now);
        requests.keys().copied().collect::<Vec<_>>()
    };
    assert_eq!(requested(&backoffs, id(stranger)), [id(1)]);
    assert!(requested(&backoffs, id(1)).is_empty(), "the owner sends no request");
    backoffs.record(id(1), false, now);
    assert_eq!(requested(&backoffs, id(stranger)), [replicas[0]]);
    assert!(requested(&backoffs, replicas[0]).is_empty(), "the first that stands in names it");
    replicas.iter().for_each(|replica| backoffs.record(*replica, false, now));
    assert!(requested(&backoffs, id(stranger)).is_empty(), "labeling continues without peers");
    assert!(!backoffs.is_backing_off(id(1), now + Duration::from_secs(1)));
    backoffs.record(id(1), true, now);
    assert_eq!(requested(&backoffs, id(stranger)), [id(1)]);
}
