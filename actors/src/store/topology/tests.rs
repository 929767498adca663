//! Which servers are read and trusted, given what their probes have returned.

use super::{state::Gaps, *};
use crate::store::Error;

const A: &str = "http://a:1";
const B: &str = "http://b:1";
const US: &str = "http://us:1";

fn member(shard: &str) -> Member {
    Member { shard: shard.parse().unwrap(), role: Role::Active, since: 0, version: 0 }
}

/// A server with data of this origin, which holds gaps for these servers.
fn state(url: &str, id: &str, origin: &str, behind: &[&str]) -> State {
    let mut state = State::default();
    let debt = |server: &&str| Debt {
        server: (*server).to_owned(),
        source: url.to_owned(),
        source_id: id.to_owned(),
        is_notice: false,
    };
    state.gaps = behind.iter().map(|server| Gaps { debt: debt(server), oldest: 1 }).collect();
    state.origin = (!origin.is_empty()).then(|| Origin {
        id: origin.to_owned(),
        url: url.to_owned(),
        since: 0,
        epoch: 0,
        loss: None,
    });
    (state.id, state.has_data) = (id.to_owned(), true);
    state
}

/// As a node in eu, which prefers A, sees two complete servers and another region.
fn topology() -> Topology {
    let mut topology = Topology { own: "eu".parse().unwrap(), ..Topology::default() };
    for (url, shard) in [(A, "eu"), (B, "eu"), (US, "us")] {
        topology.merge(url, &member(shard));
        topology.observe(url, state(url, url, shard, &[]), Instant::now());
    }
    topology
}

fn lose(topology: &mut Topology, url: &str) {
    topology.servers.get_mut(url).unwrap().link.error = Some("down".to_owned());
}

#[track_caller]
fn check(topology: &Topology, servers: &[&str], missing: &[&str]) {
    let route = topology.route(&topology.shards(), None);
    assert_eq!(route.servers, servers);
    assert_eq!(route.missing, missing);
}

#[test]
fn a_server_with_gaps_is_read_last_and_stays_incomplete_across_a_restart() {
    let mut topology = topology();
    check(&topology, &[A, US], &[]);
    topology.observe(B, state(B, B, "eu", &[A]), Instant::now());
    check(&topology, &[B, US], &[]);

    let mut topology: Topology = serde_json::from_str(&serde_json::to_string(&topology).unwrap()).unwrap();
    topology.observe(A, state(A, A, "eu", &[]), Instant::now());
    check(&topology, &[A], &["eu", "us"]);
    // Emptying the server that had the rows does not bring them back.
    topology.observe(B, state(B, "new", "", &[]), Instant::now());
    check(&topology, &[A], &["eu", "us"]);
}

#[test]
fn resources_are_read_from_other_shards_unless_a_complete_server_has_their_copy() {
    const SECOND: &str = "http://second:1";
    let mut topology = topology();
    topology.merge(SECOND, &member("eu/1"));
    topology.observe(SECOND, state(SECOND, SECOND, "eu/1", &[]), Instant::now());
    let check = |topology: &Topology, copied: &[Shard], servers: &[&str]| {
        let rewrite = topology.rewriter(&topology.route(&topology.shards(), None), copied);
        let servers = topology.remote(&Vec::from_iter(servers.iter().map(|url| (*url).to_owned())));
        assert_eq!(
            rewrite("flow_tag.resources"),
            metaflow_query::distributed("flow_tag.resources", &servers)
        );
    };
    let copied = ["eu/1".parse().unwrap()];
    check(&topology, &[], &[A, SECOND, US]);
    check(&topology, &copied, &[A, US]);
    topology.observe(B, state(B, B, "eu", &[A]), Instant::now());
    lose(&mut topology, B);
    check(&topology, &copied, &[A, SECOND, US]);
}

#[test]
fn servers_with_an_https_url_are_read_over_tls() {
    let call = |is_relayed, urls: &[&str]| {
        let urls = Vec::from_iter(urls.iter().map(|url| (*url).to_owned()));
        Topology { is_relayed, ..Topology::default() }.remote(&urls).call("t")
    };
    assert_eq!(call(false, &[A]), "remote(shards, addresses_expr = 'a', t)");
    assert_eq!(call(false, &[A, "https://b:8443"]), "remoteSecure(shards, addresses_expr = 'a,b', t)");
    // The engine's connection ends at its own relay, which encrypts it.
    assert!(call(true, &["https://b:8443"]).starts_with("remote("));
}

#[test]
fn a_gap_is_forgotten_only_if_the_repair_came_after_it() {
    for (repaired, missing) in [(100, &["eu", "us"][..]), (110, &["us"])] {
        let (mut topology, mut source) = (topology(), state(B, B, "eu", &[A]));
        source.now = 100;
        topology.observe(B, source, Instant::now());
        let mut topology: Topology =
            serde_json::from_str(&serde_json::to_string(&topology).unwrap()).unwrap();
        topology.observe(B, state(B, "new", "", &[]), Instant::now());
        let mut target = state(A, A, "eu", &[]);
        target.repaired.insert(B.to_owned(), repaired);
        topology.observe(A, target, Instant::now());
        check(&topology, &[A], missing);
    }
}

#[test]
fn a_write_waits_for_the_only_complete_server_while_it_responds() {
    let (mut topology, only_a) = (topology(), [(A.to_owned(), A.to_owned())]);
    [A, B].into_iter().for_each(|url| topology.note_migrated(url));
    assert_eq!(topology.awaited(&only_a), None);
    topology.observe(B, state(B, B, "eu", &[A]), Instant::now());
    assert_eq!(topology.awaited(&only_a).map(String::as_str), Some(B));
    assert!(topology.is_only_complete(B));
    // Even if it has missed a write before.
    topology.servers.get_mut(B).unwrap().link.avoided_until = Some(Instant::now() + Duration::from_secs(60));
    assert_eq!(topology.targets().len(), 2);
    lose(&mut topology, B);
    assert_eq!(topology.targets(), only_a);
}

#[test]
fn a_server_with_an_older_disk_is_behind_and_is_not_read_if_it_has_missed_a_deletion() {
    for (deleted_ms, is_refused) in [(0, false), (99_000, false), (101_000, true)] {
        let (mut topology, mut mirror) = (topology(), state(B, B, "eu", &[]));
        mirror.deleted_ms = deleted_ms;
        topology.observe(B, mirror, Instant::now());
        let mut topology: Topology =
            serde_json::from_str(&serde_json::to_string(&topology).unwrap()).unwrap();
        let mut older = state(A, "a.1", "", &[]);
        (older.history.epoch, older.history.loss) =
            (1, Some(LostRange { cause: String::new(), seconds: 100..200 }));
        topology.observe(A, older, Instant::now());
        assert_eq!(topology.statuses()[0].condition, Condition::Behind(None));
        assert_eq!(topology.has_deleted_rows(A), is_refused);
    }
}

#[test]
fn a_repair_that_keeps_failing_is_shown_although_the_server_takes_no_record_of_it() {
    let mut topology = topology();
    topology.observe(B, state(B, B, "eu", &[A]), Instant::now());
    let (full, fenced) = (Error::Unknown("no space".to_owned()), Error::Fenced(String::new()));
    let mut shown = |error| {
        topology.note_repair(A, error);
        topology.statuses().remove(0).repair.and_then(|it| it.error).unwrap_or_default()
    };
    let results = [Some(&fenced), Some(&full), Some(&full), Some(&fenced), Some(&full), None];
    assert_eq!(results.map(&mut shown), ["", "", "", "", "no space", ""]);
}

#[test]
fn a_copied_or_unrelated_directory_is_not_used() {
    let mut topology = topology();
    topology.observe(A, state(B, B, "eu", &[]), Instant::now());
    assert!(!topology.is_reachable(A));
    check(&topology, &[B, US], &[]);
    topology.observe(A, state(A, "other", "other", &[]), Instant::now());
    assert!(
        matches!(&topology.statuses()[0].condition, Condition::Unreachable(it) if it.contains("unrelated"))
    );
    assert_eq!(topology.origin, "eu");
    // Unless both have been replaced.
    for url in [B, A] {
        topology.observe(url, state(url, &format!("new {url}"), "other", &[]), Instant::now());
    }
    check(&topology, &[A, US], &[]);
}

#[test]
fn other_regions_are_queried_while_the_own_shard_is_down() {
    let mut topology = topology();
    lose(&mut topology, A);
    lose(&mut topology, B);
    topology.gateway = Some(US.to_owned());
    check(&topology, &[US], &["eu"]);
    assert_eq!(topology.route(&[], None).coordinator.as_deref(), Some(US));
}

#[test]
fn only_an_operator_adds_a_server_to_this_shard_through_another() {
    let (mut topology, mut theirs) = (topology(), state(US, US, "us", &[]));
    theirs.members.insert("http://found:1".to_owned(), member("eu"));
    theirs.members.insert("http://added:1".to_owned(), Member { version: 1, ..member("eu") });
    topology.observe(US, theirs, Instant::now());
    assert_eq!(topology.own_urls(), [A, "http://added:1", B]);
}

#[test]
fn a_store_is_accounted_for_if_it_is_read_or_reported_as_missing() {
    let (mut topology, [eu, us, asia]) = (topology(), ["eu", "us", "asia"].map(|it| it.parse().unwrap()));
    assert!(topology.accounts_for(&eu, "eu") && topology.accounts_for(&us, "us"));
    assert!([&eu, &us, &asia].iter().all(|shard| !topology.accounts_for(shard, "other")));
    lose(&mut topology, US);
    assert!(topology.accounts_for(&us, "other"));
}

#[test]
fn a_gap_is_known_to_all_nodes_once_their_earlier_states_have_expired() {
    let wait = |origin, now| {
        let mut topology = topology();
        let mut source = state(B, B, "eu", &[A]);
        let debt = source.gaps[0].debt.clone();
        source.now = now;
        topology.observe(A, state(A, A, origin, &[]), Instant::now());
        topology.observe(B, source, Instant::now());
        topology.time_until_known(&debt).as_secs()
    };
    assert_eq!([1, 2, 5, 8, 100].map(|now| wait("eu", now)), [6, 6, 3, 0, 0]);
    assert_eq!(wait("", 1), 0, "no node reads a server without an origin");
}
