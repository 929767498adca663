//! Region affinity and failover, with a real sender and spool against a test node in each of two regions.

use metaflow_wire::ForeignServer;
use tempfile::TempDir;
use tokio::task::JoinHandle;

use super::{
    servers::ForeignServers,
    test_node::{NodeBehavior, TestNode, until},
    tests::batch,
    *,
};
use crate::delivery::spool;

struct Region {
    node: Arc<TestNode>,
    server: String,
    _task: JoinHandle<()>,
}

impl Region {
    async fn start(name: &str, behavior: NodeBehavior) -> Self {
        let (name, shard) = name.split_once('/').unwrap_or((name, "0"));
        let node = TestNode::in_region(name, shard.parse().unwrap(), behavior);
        let (server, task) = node.serve().await;
        Self { node, server, _task: task }
    }

    /// Sets the nodes that this one reports as ready, in `eu` and in `us`, to an agent in `eu`.
    fn advertise(&self, eu: Option<&Self>, us: &Self) {
        let foreign = ForeignServer { address: us.server.clone(), region: "us".to_owned(), store_shard: 0 };
        *self.node.servers.lock().unwrap() = (Vec::from_iter(eu.map(|eu| eu.server.clone())), vec![foreign]);
    }

    fn batches(&self) -> Vec<u64> {
        self.node.see(|seen| seen.batches.iter().map(|batch| batch.seq).collect())
    }
}

struct Agent {
    spool: SharedSpool,
    task: JoinHandle<()>,
    _inventory: watch::Sender<Arc<Snapshot>>,
}

impl Agent {
    fn start(directory: &TempDir, region: &str, region_failover: bool, seed: &Region) -> Self {
        let data_dir = directory.path().to_owned();
        let spool =
            SharedSpool::new(Spool::open(spool::Config::new(data_dir.clone(), 1 << 30), 1).unwrap().0);
        let (inventory, snapshots) = watch::channel(Arc::new(Snapshot::default()));
        let control = Control::open(crate::config::Config { data_dir, ..Default::default() });
        let config = Config {
            region_failover,
            heartbeat: Duration::from_millis(20),
            idle_timeout: Duration::from_secs(60),
            connect_timeout: Duration::from_secs(60),
            move_jitter: Duration::from_millis(20),
            ..Config::new(vec![seed.server.clone()])
        };
        let hello = Hello { region: region.to_owned(), ..Hello::default() };
        let sender = Sender::new(config, hello, spool.clone(), snapshots, control, Arc::default());
        Self { spool, task: tokio::spawn(sender.run(CancellationToken::new())), _inventory: inventory }
    }

    fn append(&self) -> u64 {
        let seq = self.spool.lock().append(batch(1), 1).unwrap();
        self.spool.flush().unwrap();
        seq
    }

    /// Ends the agent without letting it write anything.
    async fn kill(self) {
        self.task.abort();
        self.task.await.unwrap_err();
    }
}

#[tokio::test]
async fn a_seed_in_another_region_only_redirects() {
    for region_failover in [false, true] {
        let eu = Region::start("eu", NodeBehavior::Commit).await;
        let us = Region::start("us", NodeBehavior::Commit).await;
        us.advertise(Some(&eu), &us);
        let directory = TempDir::new().unwrap();
        let agent = Agent::start(&directory, "eu", region_failover, &us);
        let seq = agent.append();
        until("the commit", || agent.spool.lock().is_empty()).await;
        assert_eq!((eu.batches(), us.batches()), (vec![seq], vec![]));
    }
}

#[tokio::test]
async fn agent_keeps_its_adopted_region_and_spools_while_it_is_down() {
    let eu = Region::start("eu", NodeBehavior::Commit).await;
    let us = Region::start("us", NodeBehavior::Commit).await;
    let directory = TempDir::new().unwrap();
    let agent = Agent::start(&directory, "", false, &eu);
    until("a heartbeat", || eu.node.see(|seen| !seen.heartbeats.is_empty())).await;
    agent.kill().await;

    us.advertise(None, &us);
    let agent = Agent::start(&directory, "", false, &us);
    let seq = agent.append();
    until("heartbeats", || us.node.see(|seen| seen.heartbeats.len() >= 5)).await;
    let fault = us.node.see(|seen| seen.heartbeats[0].fault.clone());
    assert!(fault.starts_with("region \"eu\" has no ready node, so rows are spooled"), "{fault}");
    assert!(fault.ends_with("one of [\"us\"]"), "{fault}");
    assert!(us.node.see(|seen| seen.inventory.is_empty()), "another region must not learn the host");
    agent.kill().await;

    let agent = Agent::start(&directory, "", false, &eu);
    until("the commit", || agent.spool.lock().is_empty()).await;
    assert_eq!((eu.batches(), us.batches()), (vec![seq], vec![]));
}

#[tokio::test]
async fn with_failover_each_batch_is_resent_only_to_its_first_region() {
    let eu = Region::start("eu", NodeBehavior::ReceiveOnly).await;
    let us = Region::start("us", NodeBehavior::ReceiveOnly).await;
    let directory = TempDir::new().unwrap();
    let agent = Agent::start(&directory, "eu", true, &eu);
    let first = agent.append();
    until("the first batch", || !eu.batches().is_empty()).await;
    agent.kill().await;

    us.advertise(None, &us);
    let agent = Agent::start(&directory, "eu", true, &us);
    let second = agent.append();
    until("the second batch", || !us.batches().is_empty()).await;
    agent.kill().await;

    for region in [&eu, &us] {
        region.advertise(Some(&eu), &us);
        *region.node.behavior.lock().unwrap() = NodeBehavior::Commit;
    }
    let agent = Agent::start(&directory, "eu", true, &eu);
    until("both commits", || agent.spool.lock().is_empty()).await;
    let third = agent.append();
    until("the third commit", || agent.spool.lock().is_empty()).await;
    assert_eq!((eu.batches(), us.batches()), (vec![first, first, third], vec![second, second]));
}

#[tokio::test]
async fn a_batch_is_resent_only_to_its_first_shard_and_new_ones_do_not_follow_it() {
    let primary = Region::start("eu", NodeBehavior::Commit).await;
    let other = Region::start("eu/1", NodeBehavior::ReceiveOnly).await;
    let directory = TempDir::new().unwrap();
    let agent = Agent::start(&directory, "eu", false, &other);
    let first = agent.append();
    until("the first batch", || !other.batches().is_empty()).await;
    agent.kill().await;

    let servers = vec![primary.server.clone(), other.server.clone()];
    let writer = |(store_shard, address)| ForeignServer { address, region: "eu".to_owned(), store_shard };
    for shard in [&primary, &other] {
        *shard.node.servers.lock().unwrap() =
            (servers.clone(), (0..).zip(servers.clone()).map(writer).collect());
    }
    let agent = Agent::start(&directory, "eu", false, &primary);
    until("the visit", || other.batches().len() == 2).await;
    let second = agent.append();
    let heartbeats = || other.node.see(|seen| seen.heartbeats.len());
    let before = heartbeats();
    until("heartbeats", || heartbeats() >= before + 3).await;
    agent.spool.lock().commit(first, first);
    until("the second commit", || agent.spool.lock().is_empty()).await;
    assert_eq!((primary.batches(), other.batches()), (vec![second], vec![first, first]));
}

#[test]
fn agent_in_another_region_keeps_trying_its_own() {
    let (config, now) = (Config::new(vec![]), Instant::now());
    let mut servers = Servers::new(vec!["us1:1".into(), "us2:1".into()]);
    let connect = |servers: &mut Servers, own: &[String]| {
        let current = servers.current().unwrap();
        servers.set_foreign(ForeignServers { includes_current: true, ..ForeignServers::default() });
        servers.set_advertised(&current, own);
    };
    let next = |servers: &mut Servers, outcome, now| {
        servers.next(outcome, now, &config, 0);
        servers.current().unwrap()
    };
    connect(&mut servers, &["eu:1".into()]);
    assert_eq!(next(&mut servers, ConnectionOutcome::Reassigned, now), "eu:1");
    assert_eq!(next(&mut servers, ConnectionOutcome::Unreachable, now), "us1:1");
    connect(&mut servers, &[]);
    assert_eq!(next(&mut servers, ConnectionOutcome::Reassigned, now), "us2:1", "its region is unknown");
    connect(&mut servers, &[]);
    assert!(!servers.should_move(now));
    let later = now + Duration::from_secs(60);
    assert_eq!(next(&mut servers, ConnectionOutcome::Reassigned, later), "eu:1", "only the WAN may be down");
    next(&mut servers, ConnectionOutcome::Unreachable, later);
    connect(&mut servers, &[]);
    assert!(!servers.should_move(later));
    connect(&mut servers, &["eu:1".into()]);
    assert!(servers.should_move(later), "the region is back, so its cooldown ends");
}
