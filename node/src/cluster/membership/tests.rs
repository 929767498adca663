//! Tests with real gossip over loopback UDP, including hostile datagrams.

mod budgets;

use std::{
    path::Path,
    sync::atomic::AtomicU32,
    time::{Duration, Instant},
};

use metaflow_api::cluster::MemberState;
use metaflow_testkit::until;
use tempfile::TempDir;
use tokio::{
    net::UdpSocket,
    time::{MissedTickBehavior, interval},
};

use super::{
    authentication::Refusal,
    gossip::{Gossip, Identity, Settings},
    stats::Restart,
    *,
};

/// Very generous, because other builds may be using the machine's cores.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

fn config(directory: &Path, node_id: u16, seeds: &[String]) -> Config {
    Config {
        cluster: "test".to_owned(),
        node_id,
        metadata: NodeMetadata {
            name: format!("n{node_id}"),
            zone: format!("z{node_id}"),
            ..NodeMetadata::default()
        },
        seeds: seeds.to_vec(),
        interval: None,
        phi_threshold: 5.0,
        generation_file: directory.join(format!("generation-{node_id}")),
    }
}

async fn listening(config: Config, port: u16) -> anyhow::Result<Membership> {
    let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    Membership::start(config, Transport::Udp { listen, advertise: None, secret: Secret::of(&["1"]) }).await
}

/// Starts ready nodes with IDs from 1. The first is the seed for all others.
async fn cluster(directory: &TempDir, size: u16) -> Vec<Membership> {
    let mut members = Vec::new();
    for node_id in 1..=size {
        let member = join(directory, node_id, &members).await;
        members.push(member);
    }
    everyone(&members, |view| {
        view.live().filter(|member| member.state() == MemberState::Ready).count() == usize::from(size)
    })
    .await;
    members
}

async fn join(directory: &TempDir, node_id: u16, members: &[Membership]) -> Membership {
    let seeds: Vec<String> = members.first().map(|first| first.address().to_string()).into_iter().collect();
    let member = listening(config(directory.path(), node_id, &seeds), 0).await.unwrap();
    member.set_state(State::Ready);
    member
}

/// Waits until the view satisfies a condition.
async fn view_when(membership: &Membership, mut condition: impl FnMut(&View) -> bool) -> Arc<View> {
    let mut views = membership.view();
    let waiting = async { views.wait_for(|view| condition(view)).await.map(|view| Arc::clone(&view)) };
    match tokio::time::timeout(TEST_TIMEOUT, waiting).await {
        Ok(view) => view.expect("the membership runs"),
        Err(_) => panic!("timed out with this view: {:#?}", membership.view().borrow()),
    }
}

async fn everyone(members: &[Membership], condition: impl Fn(&View) -> bool) {
    for member in members {
        view_when(member, &condition).await;
    }
}

/// A stopwatch that pauses while this process is starved of CPU.
struct Clock {
    ticks: Arc<AtomicU32>,
    task: JoinHandle<()>,
}

const TICK: Duration = Duration::from_millis(10);

impl Clock {
    fn start() -> Self {
        let ticks = Arc::<AtomicU32>::default();
        let counted = Arc::clone(&ticks);
        let task = tokio::spawn(async move {
            let mut each = interval(TICK);
            each.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                each.tick().await;
                counted.fetch_add(1, Ordering::Relaxed);
            }
        });
        Self { ticks, task }
    }

    fn elapsed(&self) -> Duration {
        TICK * self.ticks.load(Ordering::Relaxed)
    }
}

impl Drop for Clock {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn state(view: &View, node_id: u16) -> Option<MemberState> {
    view.member(node_id).map(Member::state)
}

/// A member's gossip identity.
fn identity(member: &Membership) -> Identity {
    let view = Arc::clone(&member.view().borrow());
    let own = view.member(view.own).unwrap();
    Identity { node: own.node_id.to_string().into(), generation: own.generation, address: own.gossip }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_forms_grows_and_detects_a_failure() {
    form_grow_and_fail().await;
}

/// Returns how long three nodes took to form a cluster, and to notice a death.
async fn form_grow_and_fail() -> [Duration; 2] {
    let directory = tempfile::tempdir().unwrap();
    let clock = Clock::start();
    let mut members = cluster(&directory, 3).await;
    let formed = clock.elapsed();

    let fourth = join(&directory, 4, &members).await;
    members.push(fourth);
    everyone(&members, |view| view.live().count() == 4 && state(view, 4) == Some(MemberState::Ready)).await;
    let view = Arc::clone(&members[0].view().borrow());
    assert_eq!(view.member(4).unwrap().metadata.zone, "z4");
    // By now, the failure detector has sampled their heartbeat intervals.
    members[3].set_load(Load { agents: 7, ..Load::default() });
    everyone(&members, |view| view.member(4).unwrap().metadata.load.agents == 7).await;

    let clock = Clock::start();
    drop(members.pop());
    everyone(&members, |view| state(view, 4) == Some(MemberState::Dead)).await;
    assert!(members.iter().all(|member| member.view().borrow().live().count() == 3));
    [formed, clock.elapsed()]
}

/// Simulates a suspended machine or a CPU-starved process.
#[tokio::test]
async fn paused_node_does_not_mark_others_dead() {
    let directory = tempfile::tempdir().unwrap();
    let members = cluster(&directory, 3).await;
    for agents in 1..=3 {
        // All nodes run on this thread, and one second of silence counts as a failure.
        std::thread::park_timeout(Duration::from_millis(1_500));
        members[0].set_load(Load { agents, ..Load::default() });
        everyone(&members, |view| view.member(1).unwrap().metadata.load.agents == agents).await;
    }
    for member in &members {
        let view = Arc::clone(&member.view().borrow());
        assert!(view.members.iter().all(|member| (member.live, member.flaps) == (true, 0)), "{view:#?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_leaves_is_never_dead() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = cluster(&directory, 3).await;
    let last = members.pop().unwrap();
    last.set_state(State::Draining);
    everyone(&members, |view| state(view, 3) == Some(MemberState::Draining)).await;
    let flaps: Vec<u32> =
        members.iter().map(|member| member.view().borrow().member(3).unwrap().flaps).collect();
    let leaving = tokio::spawn(async move { last.leave().await });
    for (member, flaps) in members.iter().zip(flaps) {
        let mut words = vec![];
        let view = view_when(member, |view| {
            words.push(state(view, 3));
            state(view, 3) == Some(MemberState::Left)
        })
        .await;
        assert!(!words.contains(&Some(MemberState::Dead)), "{words:?}");
        assert_eq!(view.member(3).unwrap().flaps, flaps);
    }
    leaving.await.unwrap();
    let again = join(&directory, 3, &members).await;
    everyone(&members, |view| state(view, 3) == Some(MemberState::Ready)).await;
    assert_eq!(again.crashes(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_comes_back_with_a_higher_generation() {
    let directory = tempfile::tempdir().unwrap();
    let mut members = cluster(&directory, 2).await;
    let seeds = [members[0].address().to_string()];
    let second = members.pop().unwrap();
    let (port, before) = (second.address().port(), identity(&second).generation);
    drop(second);
    // The port is released once the tasks have exited.
    let mut again = None;
    let deadline = Instant::now() + TEST_TIMEOUT;
    while again.is_none() && Instant::now() < deadline {
        again = listening(config(directory.path(), 2, &seeds), port).await.ok();
        tokio::task::yield_now().await;
    }
    let again = again.expect("the port is free again");
    again.set_state(State::Ready);
    let view = view_when(&members[0], |view| {
        state(view, 2) == Some(MemberState::Ready) && view.member(2).unwrap().generation > before
    })
    .await;
    assert!(view.member(2).unwrap().flaps >= 1);
    assert_eq!(again.crashes(), 1);
    assert_eq!(view.duplicates, []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_node_id_is_detected_by_all() {
    let directory = tempfile::tempdir().unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    let mut members = cluster(&directory, 2).await;
    let seeds = [members[0].address().to_string()];
    // Node IDs must be unique across regions too.
    let mut duplicate = config(elsewhere.path(), 2, &seeds);
    duplicate.metadata.region = "another".to_owned();
    members.push(listening(duplicate, 0).await.unwrap());
    everyone(&members, |view| view.duplicates.len() == 1).await;
    let mut addresses = vec![members[1].address(), members[2].address()];
    addresses.sort_unstable();
    for (member, shared) in members.iter().zip([false, true, true]) {
        let view = Arc::clone(&member.view().borrow());
        assert_eq!(view.duplicates, [Duplicate { node_id: 2, addresses: addresses.clone() }]);
        assert_eq!(view.own_id_is_shared(), shared);
    }
    drop(members.pop());
    everyone(&members, |view| view.duplicates.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unresolvable_seed_does_not_block_joining() {
    let directory = tempfile::tempdir().unwrap();
    let first = join(&directory, 1, &[]).await;
    let seeds = ["no-such-host.invalid:20037".to_owned(), first.address().to_string()];
    let second = listening(config(directory.path(), 2, &seeds), 0).await.unwrap();
    view_when(&second, |view| view.live().count() == 2).await;
    until("an unresolved seed", async || {
        second.shared.stats.seeds_unresolved.load(std::sync::atomic::Ordering::Relaxed) > 0
    })
    .await;
}

#[tokio::test]
async fn standalone_node_opens_no_socket_and_sees_itself() {
    let directory = tempfile::tempdir().unwrap();
    let alone = Membership::start(config(directory.path(), 9, &[]), Transport::Standalone).await.unwrap();
    assert_eq!(state(&alone.view().borrow(), 9), Some(MemberState::Starting));
    alone.set_state(State::Ready);
    let view = Arc::clone(&alone.view().borrow());
    assert_eq!(
        (state(&view, 9), view.members.len(), view.own_id_is_shared()),
        (Some(MemberState::Ready), 1, false)
    );
    assert!(view.member(9).unwrap().ready_since.is_some());
    assert!(lock(&alone.task).is_none());
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    alone.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hostile_datagrams_change_nothing_and_are_counted() {
    let directory = tempfile::tempdir().unwrap();
    let members = cluster(&directory, 2).await;
    let before = identity(&members[0]);
    let attacker = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let refused = || members[0].shared.stats.refused(Refusal::Unauthenticated);
    for (count, datagram) in [vec![], b"garbage".to_vec(), vec![0xa5; 65_507]].iter().enumerate() {
        attacker.send_to(datagram, members[0].address()).await.unwrap();
        until("refused gossip", async || refused() > count as u64).await;
    }
    let (listen, secret) = (SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), Secret::of(&["2"]));
    let config = config(directory.path(), 3, &[members[0].address().to_string()]);
    let stranger =
        Membership::start(config, Transport::Udp { listen, advertise: None, secret }).await.unwrap();
    until("refused gossip", async || refused() > 3).await;
    assert_eq!(stranger.shared.stats.datagrams_in.load(Ordering::Relaxed), 0, "it gets no answer");
    // The node is still the same incarnation, and its updates still arrive.
    members[0].set_load(Load { agents: 42, ..Load::default() });
    view_when(&members[1], |view| view.member(1).unwrap().metadata.load.agents == 42).await;
    assert_eq!(identity(&members[0]), before);
    assert!(members.iter().all(|member| member.view().borrow().members.len() == 2));
    let mut readings = vec![];
    members[0].readings(&mut readings);
    let total = |name: &str| readings.iter().filter(|r| r.name == name).map(|r| r.value).sum::<f64>();
    assert!(total("gossip_refused") >= 4.0);
    assert_eq!((total("gossip_restarts"), total("cluster_members")), (0.0, 2.0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gossip_recovers_from_a_library_panic() {
    // A bad key from a member ends the library's task.
    let directory = tempfile::tempdir().unwrap();
    let network = Network::default();
    let address = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let start = |node_id: u16| {
        let config = config(directory.path(), node_id, &[address(1).to_string()]);
        Membership::start(config, Transport::Memory(network.clone(), address(node_id)))
    };
    let members = [start(1).await.unwrap(), start(2).await.unwrap()];
    everyone(&members, |view| view.live().count() == 2).await;

    let own = Identity { node: "3".into(), generation: 1, address: address(3) };
    let settings = Settings {
        cluster: "test".to_owned(),
        own,
        timing: Timing::for_cluster_size(1, None),
        phi_threshold: 5.0,
        dead_grace: Duration::from_secs(60),
    };
    let wire = Wire::Memory(network.clone());
    let attacker = Gossip::start(settings, &wire, Arc::default(), vec![]).await.unwrap();
    let attacker = Arc::new(attacker);
    let poisoned = Arc::clone(&attacker);
    let publish =
        tokio::spawn(async move { poisoned.publish(vec![("\u{e9}".to_owned(), String::new())]).await });
    assert!(publish.await.unwrap_err().is_panic());
    attacker.contact(address(1));
    until("a restart", async || members[0].shared.stats.restarts(Restart::Ended) > 0).await;
    drop(attacker);
    members[0].set_load(Load { agents: 42, ..Load::default() });
    everyone(&members, |view| view.live().count() >= 2 && view.member(1).unwrap().metadata.load.agents == 42)
        .await;
    let second = members[0].view().borrow().member(2).cloned().unwrap();
    assert_eq!((second.flaps, &*second.metadata.name), (0, "n2"), "the second was there all the time");
}
