//! Ingester, log and writer together, with the simplest labeler that there can be: runs that end at any
//! point, agents that send again.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use metaflow_actors::{
    disk::Disk,
    ingester::{self, Acks, Answers, Config, Ingester},
    memory::{Memory, Permit},
    rows::{Accepted, Labelled},
    store::Store,
    supervisor::{Mailbox, Supervisor},
    writer::{self, BeforeInsert, Writer, nothing_before_insert},
};
use metaflow_schema::tables::NETWORK_MAP_1S;
use metaflow_wire as wire;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use rustix::process::Signal;

use crate::kit::{self, Dice, NEW_YEAR};

/// One run of a node.
struct Run {
    supervisor: Supervisor,
    ingester: Ingester,
    memory: Memory,
    labeler: Mailbox<Accepted>,
    /// Has no writer when the run is to end with everything in its log.
    writer: Option<Writer>,
}

/// Gives each batch rows of its own.
#[derive(Clone)]
struct Labeler(Option<writer::Handle>);

#[ractor::async_trait]
impl Actor for Labeler {
    type Msg = Accepted;
    /// Memory of batches that go no further.
    type State = Vec<Permit>;
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Accepted>, (): ()) -> Result<Vec<Permit>, ActorProcessingErr> {
        Ok(Vec::new())
    }

    async fn handle(
        &self,
        _: ActorRef<Accepted>,
        Accepted { id, batch, uncertain, permit }: Accepted,
        kept: &mut Vec<Permit>,
    ) -> Result<(), ActorProcessingErr> {
        match &self.0 {
            Some(writer) => {
                let rows = kit::network(id.seq, &vec![NEW_YEAR; batch.rows as usize]);
                writer.write(Labelled { id, rows, uncertain, permit }).await.map_err(|_| "no writer")?;
            }
            None => kept.push(permit),
        }
        Ok(())
    }
}

impl Run {
    async fn start(folder: &Path, store: Option<&Store>, wal_bytes_max: u64) -> Self {
        Self::start_within(folder, store, wal_bytes_max, 4 << 20, nothing_before_insert()).await
    }

    async fn start_within(
        folder: &Path,
        store: Option<&Store>,
        wal_bytes_max: u64,
        memory_bytes: usize,
        before: BeforeInsert,
    ) -> Self {
        // A read of the previous run may still hold it.
        let disk = kit::eventually(|| async { Disk::open(folder).ok() }).await;
        let memory = Memory::new(memory_bytes);
        let config = Config { wal_bytes_max, ..Config::default() };
        let (supervisor, labeler) = (Supervisor::start().await.unwrap(), Mailbox::default());
        let ingester = Ingester::new(disk, &config, memory.clone(), labeler.clone());
        let again = ingester.hand_on_again();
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
        Self { supervisor, ingester, memory, labeler, writer }
    }

    async fn send(&self, batch: wire::Batch, reply: &ingester::Reply) {
        let permit = self.memory.intake.acquire(ingester::intake(batch.payload.len())).await;
        self.ingester.submit(batch, permit, reply.clone());
    }

    /// Ends like a process that is killed: nothing is waited for but the disk's lock.
    async fn kill(self) {
        let Self { supervisor, ingester, labeler, writer, memory: _ } = self;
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

/// Reads acks until there were as many of one kind as asked for.
async fn wait_for(answers: &mut Answers, many: u64, how_many: impl Fn(&Acks) -> u64) {
    let mut seen = 0;
    while seen < many {
        let acks = tokio::time::timeout(kit::PATIENCE, answers.next()).await.unwrap().unwrap();
        seen += how_many(&acks);
    }
}

async fn stored(store: &Store) -> BTreeMap<u64, u64> {
    kit::ledger(store, &NETWORK_MAP_1S).await
}

fn expected(batches: u64) -> BTreeMap<u64, u64> {
    (0..batches).map(|seq| (seq, 20)).collect()
}

#[tokio::test]
async fn received_batches_survive_their_run_and_are_stored_by_the_next() {
    let (data, log) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (engine, store) = kit::engine(data.path()).await;
    let run = Run::start(log.path(), None, 1 << 30).await;
    let (reply, mut answers) = ingester::acks();
    for seq in 0..50 {
        run.send(batch(seq, false), &reply).await;
    }
    wait_for(&mut answers, 50, |acks| acks.received.count()).await;
    run.kill().await;

    let run = Run::start(log.path(), Some(&store), 1 << 30).await;
    run.ingester.wal().emptied().await;
    assert_eq!(stored(&store).await, expected(50));
    run.send(batch(3, true), &reply).await;
    wait_for(&mut answers, 1, |acks| acks.committed.count()).await;
    run.kill().await;
    assert_eq!(stored(&store).await, expected(50));
    engine.stop().await;
}

#[tokio::test]
async fn the_log_takes_more_than_memory_has_room_for_and_every_batch_finds_its_way_to_the_store() {
    const BATCHES: u64 = 200;
    let (data, log) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (engine, store) = kit::engine(data.path()).await;
    let process = kit::process(&engine).await;
    let run = Run::start_within(log.path(), Some(&store), 1 << 30, 256 << 10, nothing_before_insert()).await;
    let (reply, mut answers) = ingester::acks();
    kit::signal(Signal::STOP, process);
    for seq in 0..BATCHES {
        run.send(batch(seq, false), &reply).await;
    }
    wait_for(&mut answers, BATCHES, |acks| acks.received.count()).await;
    let waiting = || run.ingester.metrics().waiting.load(Relaxed);
    assert!(waiting() > 150, "{} batches left memory", waiting());
    assert!(run.memory.path.available() < 32 << 10, "what memory has room for is on its way");
    kit::signal(Signal::CONT, process);
    wait_for(&mut answers, BATCHES, |acks| acks.committed.count()).await;
    assert_eq!(stored(&store).await, expected(BATCHES));
    assert_eq!((waiting(), run.memory.used()), (0, 0));
    run.kill().await;
    engine.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_are_stored_once_however_often_runs_end_and_agents_send_again() {
    const BATCHES: u64 = 300;
    let (data, log) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (engine, store) = kit::engine(data.path()).await;
    let mut dice = Dice(42);
    let (reply, mut answers) = ingester::acks();
    let mut resent = false;
    for _ in 0..8 {
        let run = Run::start(log.path(), Some(&store), 1 << 30).await;
        for seq in 0..BATCHES {
            run.send(batch(seq, resent), &reply).await;
            if dice.roll(200) == 0 {
                break;
            }
        }
        if dice.roll(2) == 0 {
            kit::signal(Signal::KILL, kit::process(&engine).await);
        }
        resent = true;
        run.kill().await;
    }
    answers.take();
    let run = Run::start(log.path(), Some(&store), 1 << 30).await;
    for seq in 0..BATCHES {
        run.send(batch(seq, true), &reply).await;
    }
    wait_for(&mut answers, BATCHES, |acks| acks.committed.count()).await;
    assert_eq!(stored(&store).await, expected(BATCHES));
    run.kill().await;
    engine.stop().await;
}

#[tokio::test]
async fn a_full_log_takes_the_credit_away_and_gives_it_back() {
    let (data, log) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (engine, store) = kit::engine(data.path()).await;
    let run = Run::start(log.path(), None, 400).await;
    let (reply, mut answers) = ingester::acks();
    for seq in 0..4 {
        run.send(batch(seq, false), &reply).await;
    }
    wait_for(&mut answers, 2, |acks| acks.received.count()).await;
    let dropped = || run.ingester.metrics().batches_dropped[0].load(Relaxed);
    kit::eventually(|| async { (dropped() == 2).then_some(()) }).await;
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
    let run = Run::start_within(log.path(), None, 1 << 30, 1 << 20, nothing_before_insert()).await;
    let (reply, mut answers) = ingester::acks();
    for seq in 0..BATCHES {
        run.send(batch(seq, false), &reply).await;
    }
    wait_for(&mut answers, BATCHES, |acks| acks.received.count()).await;
    // The ingester answers after it has forwarded what it can.
    run.ingester.oldest().await;
    assert!(run.ingester.metrics().waiting.load(Relaxed) > 0);
    let available = run.memory.path.available();
    run.send(wire::Batch { agent_id: 8, ..batch(0, false) }, &reply).await;
    kit::eventually(|| async { (run.memory.path.available() < available).then_some(()) }).await;
    run.kill().await;
}

#[tokio::test]
async fn an_envelope_that_cannot_be_right_is_rejected_at_once() {
    let log = tempfile::tempdir().unwrap();
    let run = Run::start(log.path(), None, 1 << 30).await;
    let (reply, mut answers) = ingester::acks();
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
        let acks = answers.next().await.unwrap();
        let [(rejected, reason)] = &acks.rejected[..] else { panic!("{acks:?}") };
        assert!(*rejected == seq as u64 && reason.contains(expected), "{acks:?}");
    }
    run.kill().await;
}

/// One part after another fails while batches come.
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
    let run = Run::start_within(log.path(), Some(&store), 1 << 30, 4 << 20, before).await;
    let mut committed = std::collections::BTreeSet::new();
    let mut resent = false;
    let sending = async {
        // A stream that ends makes its agent send again what it does not know to be stored.
        while (committed.len() as u64) < BATCHES {
            let (reply, mut answers) = ingester::acks();
            for seq in (0..BATCHES).filter(|seq| !committed.contains(seq)).collect::<Vec<_>>() {
                run.send(batch(seq, resent), &reply).await;
            }
            drop(reply);
            resent = true;
            while let Some(acks) = answers.next().await {
                committed.extend(acks.committed.iter().flat_map(|(first, last)| first..=last));
            }
        }
    };
    let breaking = async {
        for failures in 1..=6 {
            kit::eventually(|| async {
                // Until it hits: one that just failed may not be back yet.
                match failures % 2 {
                    0 => run.ingester.mailbox().break_actor(),
                    _ => run.labeler.break_actor(),
                }
                (run.supervisor.failures() >= failures).then_some(())
            })
            .await;
        }
    };
    tokio::time::timeout(kit::PATIENCE, async { tokio::join!(sending, breaking) }).await.unwrap();
    run.ingester.wal().emptied().await;
    assert_eq!(stored(&store).await, expected(BATCHES));
    run.kill().await;
    engine.stop().await;
}
