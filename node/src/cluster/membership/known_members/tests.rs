//! Tests for member tracking, with synthetic observations and times.

use metaflow_api::cluster::MemberState;

use super::*;

fn identity(node: &str, generation: u64) -> Identity {
    Identity { node: node.into(), generation, address: "10.0.0.1:20037".parse().unwrap() }
}

/// Feeds in a sequence of observations.
struct Scenario {
    known_members: KnownMembers,
    begin: Instant,
    /// The wall clock at `begin`.
    clock_ms: u64,
    unreadable: Vec<Unreadable>,
}

impl Scenario {
    fn new() -> Self {
        Self {
            known_members: KnownMembers::new("c".to_owned(), 1),
            begin: Instant::now(),
            clock_ms: 1_000_000,
            unreadable: vec![],
        }
    }

    fn at(&mut self, seconds: f64, seen: &[GossipMember]) -> View {
        let now = self.begin + Duration::from_secs_f64(seconds);
        self.known_members.observe(seen.to_vec(), now, self.clock_ms + (seconds * 1e3) as u64, |unreadable| {
            self.unreadable.push(unreadable)
        })
    }

    /// The member with ID 2 after an observation.
    fn second(&mut self, seconds: f64, seen: &[GossipMember]) -> Member {
        self.at(seconds, seen).member(2).unwrap().clone()
    }
}

/// An incarnation of node 2 that advertises this state.
fn seen(generation: u64, heartbeat: u64, live: bool, state: State, start: u64) -> GossipMember {
    let inventory = NodeMetadata { state, start, name: "n2".to_owned(), ..NodeMetadata::default() };
    let values = Some(inventory.key_values());
    GossipMember { identity: identity("2", generation), heartbeat, version: 14, live, values }
}

#[test]
fn ready_since_starts_when_observed_and_resets_on_interruption() {
    let mut scenario = Scenario::new();
    let begin = scenario.begin;
    let at = |seconds| Some(begin + Duration::from_secs(seconds));
    assert_eq!(scenario.second(0.0, &[seen(7, 1, true, State::Starting, 7)]).ready_since, None);
    assert_eq!(scenario.second(1.0, &[seen(7, 2, true, State::Ready, 7)]).ready_since, at(1));
    assert_eq!(scenario.second(5.0, &[seen(7, 3, true, State::Ready, 7)]).ready_since, at(1));
    // The node is considered dead, then returns as the same incarnation.
    let dead = scenario.second(6.0, &[seen(7, 3, false, State::Ready, 7)]);
    assert_eq!((dead.live, dead.state(), dead.ready_since, dead.flaps), (false, MemberState::Dead, None, 1));
    let back = scenario.second(7.0, &[seen(7, 4, true, State::Ready, 7)]);
    assert_eq!((back.state(), back.ready_since, back.flaps), (MemberState::Ready, at(7), 1));
    assert_eq!(scenario.second(8.0, &[seen(7, 5, true, State::Draining, 7)]).ready_since, None);
}

#[test]
fn a_removed_node_is_hidden_dead_or_alive_until_it_is_readmitted() {
    let mut scenario = Scenario::new();
    scenario.second(0.0, &[seen(7, 1, true, State::Ready, 7)]);
    scenario.known_members.set_removed([2].into());
    assert_eq!(scenario.at(10.0, &[seen(7, 1, false, State::Ready, 7)]).members, []);
    let restarted = [seen(8, 1, true, State::Ready, 8)];
    assert_eq!(scenario.at(20.0, &restarted).members, []);
    scenario.known_members.set_removed([].into());
    assert_eq!(scenario.second(21.0, &restarted).state(), MemberState::Ready);
}

#[test]
fn only_a_new_process_resets_readiness() {
    let mut scenario = Scenario::new();
    let first = scenario.second(0.0, &[seen(7, 1, true, State::Ready, 7)]);
    let both = [seen(7, 1, true, State::Ready, 7), seen(8, 1, true, State::Ready, 7)];
    let same = scenario.second(1.0, &both);
    assert_eq!((same.generation, same.ready_since, same.flaps), (8, first.ready_since, 0));
    let other =
        scenario.second(2.0, &[seen(8, 1, false, State::Ready, 7), seen(9, 3, true, State::Ready, 9)]);
    assert_eq!((other.generation, other.flaps), (9, 1));
    assert_eq!(other.ready_since, Some(scenario.begin + Duration::from_secs(2)));
}

#[test]
fn the_previous_process_is_remembered_until_the_new_one_has_caught_up() {
    let mut scenario = Scenario::new();
    // Columns: seconds, generation, state, start of the process, starts of the remembered ones. A start of 0
    // is a new incarnation whose values have not arrived.
    for (seconds, generation, state, start, expected) in [
        (0, 7, State::Ready, 7, &[][..]),
        (1, 8, State::Ready, 0, &[7]),
        (2, 8, State::Ready, 7, &[]),
        (3, 9, State::Starting, 9, &[7]),
        (40, 10, State::Ready, 10, &[7]),
        (41, 11, State::Ready, 0, &[7, 10]),
        (42, 11, State::Ready, 10, &[7]),
        (59, 11, State::Ready, 10, &[7]),
        (60, 11, State::Ready, 10, &[]),
    ] {
        let member = scenario.second(seconds as f64, &[seen(generation, seconds + 1, true, state, start)]);
        let starts: Vec<_> = member.before_restart.iter().map(|it| it.start).collect();
        assert_eq!(starts, expected, "at {seconds} s");
    }
}

#[test]
fn a_crash_after_an_orderly_restart_is_remembered() {
    let mut scenario = Scenario::new();
    scenario.at(0.0, &[seen(7, 1, true, State::Drained, 7)]);
    scenario.at(5.0, &[seen(8, 1, true, State::Ready, 8)]);
    let crashed = scenario.second(10.0, &[seen(9, 1, true, State::Ready, 9)]);
    let have_stored_all: Vec<_> = crashed.before_restart.iter().map(NodeMetadata::has_stored_all).collect();
    assert_eq!(have_stored_all, [true, false]);
}

#[test]
fn incarnation_with_values_is_preferred() {
    let mut scenario = Scenario::new();
    scenario.at(0.0, &[seen(7, 1, true, State::Ready, 7)]);
    let silent = GossipMember { version: 0, values: Some(vec![]), ..seen(8, 1, true, State::Ready, 7) };
    let member = scenario.second(1.0, &[seen(7, 2, true, State::Ready, 7), silent]);
    assert_eq!((member.generation, member.metadata.state), (7, State::Ready));
}

#[test]
fn gossip_restart_keeps_members() {
    let mut scenario = Scenario::new();
    let first = scenario.second(0.0, &[seen(7, 5, true, State::Ready, 7)]);
    scenario.known_members.start_rediscovery(scenario.begin + Duration::from_secs(2));
    // First there is no data. Then the member appears without values and is not live yet. Then some of its
    // values arrive.
    assert_eq!(scenario.second(0.1, &[]), first);
    let known = GossipMember { version: 0, values: Some(vec![]), ..seen(7, 5, false, State::Ready, 7) };
    assert_eq!(scenario.second(0.2, std::slice::from_ref(&known)), first);
    let part = GossipMember { version: 3, values: Some(vec![("name".to_owned(), "n2".to_owned())]), ..known };
    assert_eq!(scenario.second(0.3, std::slice::from_ref(&part)), first);
    assert_eq!(scenario.second(1.0, &[seen(7, 6, true, State::Ready, 7)]), first);
    // After the deadline, a missing member counts as dead.
    let dead = scenario.second(2.0, &[]);
    assert_eq!((dead.state(), dead.flaps, &*dead.metadata.name), (MemberState::Dead, 1, "n2"));
}

#[test]
fn joining_node_is_not_shown_as_dead() {
    let mut scenario = Scenario::new();
    for (seconds, members) in [(0.0, 0), (4.0, 0), (5.5, 1)] {
        let view = scenario.at(seconds, &[seen(7, 1, false, State::Ready, 7)]);
        assert_eq!(view.members.len(), members, "at {seconds}");
    }
}

#[test]
fn left_nodes_expire_sooner_than_dead_ones() {
    let mut scenario = Scenario::new();
    scenario.at(0.0, &[seen(7, 1, true, State::Drained, 7)]);
    let left = scenario.second(1.0, &[seen(7, 1, false, State::Drained, 7)]);
    assert_eq!((left.state(), left.flaps), (MemberState::Left, 0));
    assert_eq!(scenario.second(120.0, &[]).state(), MemberState::Left, "its region has no other node");
    let other = GossipMember { identity: identity("3", 1), ..seen(1, 1, true, State::Ready, 1) };
    assert!(scenario.at(121.0, &[other]).member(2).is_none());

    scenario.at(200.0, &[seen(8, 1, true, State::Ready, 8)]);
    assert_eq!(scenario.second(3000.0, &[]).state(), MemberState::Dead);
    assert!(scenario.at(6700.0, &[]).members.is_empty());
}

#[test]
fn the_last_node_of_a_shard_is_remembered_until_the_shard_has_another() {
    let node = |id, store_shard| {
        let metadata = NodeMetadata { store: "s".to_owned(), store_shard, ..NodeMetadata::default() };
        let values = Some(metadata.key_values());
        GossipMember { identity: identity(id, 1), values, ..seen(1, 1, true, State::Ready, 1) }
    };
    let mut scenario = Scenario::new();
    scenario.at(0.0, &[node("1", 0), node("2", 1)]);
    scenario.at(1.0, &[node("1", 0)]);
    assert_eq!(scenario.second(90_000.0, &[node("1", 0)]).state(), MemberState::Dead);
    assert!(scenario.at(90_001.0, &[node("1", 0), node("3", 1)]).member(2).is_none());
}

#[test]
fn flaps_are_forgotten_after_a_while_and_bounded() {
    let mut scenario = Scenario::new();
    for round in 0..50 {
        let heartbeat = round * 2 + 1;
        scenario.at(f64::from(round as u32), &[seen(7, heartbeat, true, State::Ready, 7)]);
        scenario.at(f64::from(round as u32) + 0.5, &[seen(7, heartbeat, false, State::Ready, 7)]);
    }
    assert_eq!(scenario.second(60.0, &[seen(7, 999, true, State::Ready, 7)]).flaps, 32);
    assert_eq!(scenario.second(700.0, &[seen(7, 1000, true, State::Ready, 7)]).flaps, 0);
}

#[test]
fn duplicate_ids_are_detected_but_restarts_are_not_duplicates() {
    let elsewhere = |heartbeat, live| GossipMember {
        identity: Identity { address: "10.0.0.9:20037".parse().unwrap(), ..identity("2", 90) },
        ..seen(90, heartbeat, live, State::Ready, 90)
    };
    let mut scenario = Scenario::new();
    // The old process still looks live for a while.
    for tenth in 0..100_u64 {
        let old = seen(7, 50.min(tenth + 40), tenth < 30, State::Ready, 7);
        let view = scenario.at(tenth as f64 / 10.0, &[old, elsewhere(tenth, true)]);
        assert_eq!(view.duplicates, []);
    }
    let mut scenario = Scenario::new();
    let mut noticed = None;
    for tenth in 0..100_u64 {
        let one = seen(7, tenth, true, State::Ready, 7);
        let view = scenario.at(tenth as f64 / 10.0, &[one, elsewhere(tenth, true)]);
        if !view.duplicates.is_empty() {
            noticed = noticed.or(Some(tenth));
            let addresses = vec!["10.0.0.1:20037".parse().unwrap(), "10.0.0.9:20037".parse().unwrap()];
            assert_eq!(view.duplicates, [Duplicate { node_id: 2, addresses }]);
        }
    }
    assert_eq!(noticed, Some(30));
    assert!(!scenario.at(11.0, &[]).own_id_is_shared());
}

#[test]
fn members_are_sorted_and_invalid_ones_skipped_and_counted_once() {
    let named = |node: &str, key: &str, value: &str| GossipMember {
        identity: identity(node, 1),
        values: Some(vec![(key.to_owned(), value.to_owned())]),
        ..seen(1, 1, true, State::Ready, 1)
    };
    let mut scenario = Scenario::new();
    let all =
        [named("30", "zone", "a"), named("4", "weight", "many"), named("x", "a", "b"), named("1", "a", "b")];
    let view = scenario.at(0.0, &all);
    assert_eq!(view.members.iter().map(|member| member.node_id).collect::<Vec<_>>(), [1, 4, 30]);
    assert_eq!(scenario.unreadable, [Unreadable::Key("weight"), Unreadable::NodeId]);
    scenario.at(1.0, &[GossipMember { values: None, ..named("x", "", "") }]);
    assert_eq!(scenario.unreadable.len(), 2);
}

#[test]
fn skew_is_measured_when_the_clock_value_arrives() {
    let mut scenario = Scenario::new();
    let with_clock = |clock_ms: u64, version| GossipMember {
        values: Some(vec![("clock_ms".to_owned(), clock_ms.to_string())]),
        version,
        ..seen(7, 1, true, State::Ready, 7)
    };
    // The first value seen may be stale.
    assert_eq!(scenario.second(0.0, &[with_clock(1_001_000, 0)]).skew_ms, None);
    assert_eq!(scenario.second(0.0, &[with_clock(1_002_000, 1)]).skew_ms, Some(2000));
    let silent = GossipMember { values: None, ..with_clock(0, 1) };
    assert_eq!(scenario.second(60.0, &[silent]).skew_ms, Some(2000));
    // A single late message does not change the result, but several in a row do.
    assert_eq!(scenario.second(61.0, &[with_clock(1_060_000, 2)]).skew_ms, Some(2000));
    let skews: Vec<_> = (3..10)
        .map(|version| scenario.second(62.0, &[with_clock(1_061_000 - version, version)]).skew_ms)
        .collect();
    assert_eq!((skews[5], skews[6]), (Some(2000), Some(-1000)));
    // When this node's clock is set, the skew follows before the next message.
    scenario.clock_ms += 3_600_000;
    let silent = GossipMember { values: None, ..with_clock(0, 9) };
    assert_eq!(scenario.second(63.0, &[silent]).skew_ms, Some(-3_601_000));
}
