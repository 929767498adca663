//! Tests of the ingester, WAL and writer together, with a stub labeler. Nodes are killed at arbitrary points,
//! and agents resend.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use metaflow_actors::ingester::{self, AckReceiver, Acks, Config, Ingester};
use metaflow_actors::local_state::Disk;
use metaflow_actors::runtime::demand::Demand;
use metaflow_actors::runtime::memory::{Memory, Permit};
use metaflow_actors::runtime::rows::{Accepted, Labeled};
use metaflow_actors::runtime::supervisor::{Mailbox, Supervisor};
use metaflow_actors::store::Store;
use metaflow_actors::writer::{self, BeforeInsert, Writer, noop_before_insert};
use metaflow_schema::tables::NETWORK_MAP_1S;
use metaflow_testkit::{Random, eventually, until};
use metaflow_wire as wire;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use rustix::process::Signal;

use crate::kit::{self, NEW_YEAR};

/// One run of a node, from start to kill.
struct Run {
    supervisor: Supervisor,
    ingester: Ingester,
    memory: Memory,
    demand: Demand,
    labeler: Mailbox<Accepted>,
    /// `None` if the run should end with every batch still in its WAL.
    writer: Option<Writer>,
}

/// A stub labeler that generates rows for each batch.
#[derive(Clone)]
struct Labeler(Option<writer::Handle>);

#[ractor::async_trait]
impl Actor for Labeler {
    type Msg = Accepted;
    /// Memory permits of the batches that are not forwarded.
    type State = Vec<Permit>;
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Accepted>, (): ()) -> Result<Vec<Permit>, ActorProcessingErr> {
        Ok(Vec::new())
    }

    async fn handle(
        &self,
        _: ActorRef<Accepted>,
        Accepted { id, batch, maybe_duplicate, permit }: Accepted,
        kept: &mut Vec<Permit>,
    ) -> Result<(), ActorProcessingErr> {
        match &self.0 {
            Some(writer) => {
                let rows = kit::network(id.seq, &vec![NEW_YEAR; batch.rows as usize]);
                writer.write(Labeled { id, rows, maybe_duplicate, permit }).await.map_err(|_| "no writer")?;
            }
            None => kept.push(permit),
        }
        Ok(())
    }
}

impl Run {
    async fn start(dir: &Path, store: Option<&Store>, wal_bytes_max: u64) -> Self {
        Self::start_with_memory(dir, store, wal_bytes_max, 4 << 20, noop_before_insert()).await
    }

    async fn start_with_memory(
        dir: &Path,
        store: Option<&Store>,
        wal_bytes_max: u64,
        memory_bytes: usize,
        before: BeforeInsert,
    ) -> Self {
        // A read from the previous run may still hold the lock.
        let disk = eventually("the local state to be unlocked", async || Disk::open(dir)).await;
        let memory = Memory::new(memory_bytes);
        let config = Config { wal_bytes_max, ..Config::default() };
        let (supervisor, labeler) = (Supervisor::start().await.unwrap(), Mailbox::default());
        let demand = Demand::default();
        let ingester =
            Ingester::new(disk, &config, memory.clone(), labeler.clone()).with_demand(demand.clone());
        let again = ingester.replay_callback();
        let writer = match store {
            Some(store) => {
                let config = writer::Config {
                    rows_max: 500,
                    age_max: Duration::from_millis(10),
                    ..writer::Config::default()
                };
                let (store, report) = (store.clone(), ingester.report());
                Some(Writer::start(store, config, before, report, again.clone()).await)
            }
            None => None,
        };
        let actor = Labeler(writer.as_ref().map(Writer::handle));
        supervisor.start_actor("labeler", actor, &labeler, again).await.unwrap();
        ingester.start(&supervisor).await.unwrap();
        Self { supervisor, ingester, memory, demand, labeler, writer }
    }

    async fn send(&self, batch: wire::Batch, reply: &ingester::AckSender) {
        let permit = self.memory.intake.acquire(ingester::intake(batch.payload.len())).await;
        self.ingester.submit(batch, permit, reply.clone());
    }

    /// Stops like a killed process, waiting only for the disk lock to be released.
    async fn kill(self) {
        let Self { supervisor, ingester, labeler, writer, memory: _, demand: _ } = self;
        drop(writer);
        ingester.stop().await;
        labeler.close().await;
        supervisor.stop().await;
    }
}

fn batch(seq: u64, resent: bool) -> wire::Batch {
    wire::Batch {
        protocol_version: wire::PROTOCOL_VERSION,
        agent_id: 7,
        seq,
        table: NETWORK_MAP_1S.number,
        rows: 20,
        uncompressed_bytes: 100,
        payload: vec![1; 100].into(),
        resent,
        ..Default::default()
    }
}

/// Reads acks until the counts extracted by `count_of` add up to `target`.
async fn read_acks(responses: &mut AckReceiver, target: u64, count_of: impl Fn(&Acks) -> u64) {
    let mut seen = 0;
    while seen < target {
        let acks = tokio::time::timeout(kit::TEST_TIMEOUT, responses.next()).await.unwrap().unwrap();
        seen += count_of(&acks);
    }
}

async fn stored(store: &Store) -> BTreeMap<u64, u64> {
    kit::rows_per_batch(store, &NETWORK_MAP_1S).await
}

fn expected(batches: u64) -> BTreeMap<u64, u64> {
    (0..batches).map(|seq| (seq, 20)).collect()
}

#[tokio::test]
async fn received_batches_survive_their_run_and_are_stored_by_the_next() {
    let (data, log) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (engine, store) = kit::engine(data.path()).await;
    let run = Run::start(log.path(), None, 1 << 30).await;
    let (reply, mut responses) = ingester::acks();
    for seq in 0..50 {
        run.send(batch(seq, false), &reply).await;
    }
    read_acks(&mut responses, 50, |acks| acks.received.count()).await;
    run.kill().await;

    let run = Run::start(log.path(), Some(&store), 1 << 30).await;
    run.ingester.wal().emptied().await;
    assert_eq!(stored(&store).await, expected(50));
    run.send(batch(3, true), &reply).await;
    read_acks(&mut responses, 1, |acks| acks.committed.count()).await;
    run.kill().await;
    assert_eq!(stored(&store).await, expected(50));
    engine.stop().await;
}

#[tokio::test]
async fn wal_buffers_more_than_fits_in_memory_and_every_batch_is_stored() {
    const BATCHES: u64 = 200;
    let (data, log) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (engine, store) = kit::engine(data.path()).await;
    let process = kit::process(&engine).await;
    let run =
        Run::start_with_memory(log.path(), Some(&store), 1 << 30, 256 << 10, noop_before_insert()).await;
    let (reply, mut responses) = ingester::acks();
    kit::signal(Signal::STOP, process);
    for seq in 0..BATCHES {
        // From several agents, because one may use only its share of the WAL.
        run.send(wire::Batch { agent_id: 7 + (seq % 4) as u32, ..batch(seq, false) }, &reply).await;
    }
    read_acks(&mut responses, BATCHES, |acks| acks.received.count()).await;
    let waiting = || run.ingester.metrics().waiting.load(Relaxed);
    assert!(waiting() > 150, "{} batches left memory", waiting());
    assert!(run.memory.pipeline.available() < 32 << 10, "what memory has room for is on its way");
    kit::signal(Signal::CONT, process);
    read_acks(&mut responses, BATCHES, |acks| acks.committed.count()).await;
    assert_eq!(stored(&store).await, expected(BATCHES));
    assert_eq!((waiting(), run.memory.used()), (0, 0));
    run.kill().await;
    engine.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_are_stored_once_despite_crashes_and_resends() {
    const BATCHES: u64 = 300;
    let (data, log) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (engine, store) = kit::engine(data.path()).await;
    let mut rng = Random::new(42);
    let (reply, mut responses) = ingester::acks();
    let mut resent = false;
    for _ in 0..8 {
        let run = Run::start(log.path(), Some(&store), 1 << 30).await;
        for seq in 0..BATCHES {
            run.send(batch(seq, resent), &reply).await;
            if rng.below(200) == 0 {
                break;
            }
        }
        if rng.below(2) == 0 {
            kit::signal(Signal::KILL, kit::process(&engine).await);
        }
        resent = true;
        run.kill().await;
    }
    responses.take();
    let run = Run::start(log.path(), Some(&store), 1 << 30).await;
    for seq in 0..BATCHES {
        run.send(batch(seq, true), &reply).await;
    }
    read_acks(&mut responses, BATCHES, |acks| acks.committed.count()).await;
    assert_eq!(stored(&store).await, expected(BATCHES));
    run.kill().await;
    engine.stop().await;
}

#[tokio::test]
async fn full_wal_withholds_credit_until_drained() {
    let (data, log) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (engine, store) = kit::engine(data.path()).await;
    let run = Run::start(log.path(), None, 400).await;
    let (reply, mut responses) = ingester::acks();
    for seq in 0..4 {
        run.send(batch(seq, false), &reply).await;
    }
    read_acks(&mut responses, 2, |acks| acks.received.count()).await;
    let dropped = || run.ingester.metrics().batches_dropped[0].load(Relaxed);
    until("two drops", async || dropped() == 2).await;
    assert!(run.ingester.credit() < 164, "no room for one more");
    run.kill().await;

    let run = Run::start(log.path(), Some(&store), 400).await;
    run.ingester.wal().emptied().await;
    assert_eq!(run.ingester.credit(), 400);
    assert_eq!(stored(&store).await, expected(2));
    run.kill().await;
    engine.stop().await;
}

#[tokio::test]
async fn the_backlog_of_one_agent_leaves_memory_for_another() {
    const BATCHES: u64 = 200;
    let log = tempfile::tempdir().unwrap();
    // Nothing is stored, so every forwarded batch keeps its memory.
    let run = Run::start_with_memory(log.path(), None, 1 << 30, 1 << 20, noop_before_insert()).await;
    let ((reply, mut responses), requests) = (ingester::acks(), run.demand.requests());
    for seq in 0..BATCHES {
        run.send(batch(seq, false), &reply).await;
    }
    read_acks(&mut responses, BATCHES, |acks| acks.received.count()).await;
    // The ingester replies after it has forwarded what it can.
    run.ingester.oldest_age().await;
    assert!(run.ingester.metrics().waiting.load(Relaxed) > 0);
    assert!(requests.has_changed().unwrap(), "the writer was not asked to give up its memory");
    let available = run.memory.pipeline.available();
    run.send(wire::Batch { agent_id: 8, ..batch(0, false) }, &reply).await;
    until("memory to be reserved", async || run.memory.pipeline.available() < available).await;
    run.kill().await;
}

#[tokio::test]
async fn invalid_envelope_is_rejected_immediately() {
    let log = tempfile::tempdir().unwrap();
    let run = Run::start(log.path(), None, 1 << 30).await;
    let (reply, mut responses) = ingester::acks();
    type Change = fn(&mut wire::Batch);
    let changes: [(Change, &str); 4] = [
        (|batch| batch.protocol_version = 99, "version"),
        (|batch| batch.rows = u32::MAX, "rows"),
        (|batch| batch.uncompressed_bytes = u32::MAX, "size"),
        (|batch| batch.table = 0, "table"),
    ];
    for (seq, (change, expected)) in changes.into_iter().enumerate() {
        let mut batch = batch(seq as u64, false);
        change(&mut batch);
        run.send(batch, &reply).await;
        let acks = responses.next().await.unwrap();
        let [(rejected, reason)] = &acks.rejected[..] else { panic!("{acks:?}") };
        assert!(*rejected == seq as u64 && reason.contains(expected), "{acks:?}");
    }
    run.kill().await;
}

/// Components fail one after another while batches arrive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingester_labeler_and_writer_fail_under_load_and_every_batch_is_stored_once() {
    const BATCHES: u64 = 400;
    let (data, log) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (engine, store) = kit::engine(data.path()).await;
    let inserts = Arc::new(AtomicU64::new(0));
    let before: BeforeInsert = Arc::new(move || {
        assert!(inserts.fetch_add(1, Relaxed) % 4 != 1, "a defect of the writer");
        Box::pin(std::future::ready(Ok(())))
    });
    let run = Run::start_with_memory(log.path(), Some(&store), 1 << 30, 4 << 20, before).await;
    let mut committed = std::collections::BTreeSet::new();
    let mut resent = false;
    let sending = async {
        // When a stream ends, the agent resends every batch that was not committed.
        while (committed.len() as u64) < BATCHES {
            let (reply, mut responses) = ingester::acks();
            for seq in (0..BATCHES).filter(|seq| !committed.contains(seq)).collect::<Vec<_>>() {
                run.send(batch(seq, resent), &reply).await;
            }
            drop(reply);
            resent = true;
            while let Some(acks) = responses.next().await {
                committed.extend(acks.committed.iter().flat_map(|(first, last)| first..=last));
            }
        }
    };
    let breaking = async {
        for failures in 1..=6 {
            until("an actor to fail", async || {
                // Retry until it takes effect, since an actor that just failed may not have restarted yet.
                match failures % 2 {
                    0 => run.ingester.mailbox().kill_actor(),
                    _ => run.labeler.kill_actor(),
                }
                run.supervisor.failures() >= failures
            })
            .await;
        }
    };
    tokio::time::timeout(kit::TEST_TIMEOUT, async { tokio::join!(sending, breaking) }).await.unwrap();
    run.ingester.wal().emptied().await;
    assert_eq!(stored(&store).await, expected(BATCHES));
    run.kill().await;
    engine.stop().await;
}
