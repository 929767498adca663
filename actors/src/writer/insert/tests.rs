//! Tests each fence in isolation, using a fake store that injects the worst that a paused node can do at a
//! moment when only that fence prevents a duplicate. The simulation and chaos tests hit these moments only by
//! chance, and most are covered by two fences at once.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Mutex, MutexGuard},
    time::{Duration, Instant},
};

use metaflow_schema::{TABLES, tables::NETWORK_MAP_1S};

use super::*;
use crate::runtime::rows::Rows;

const ID: BatchId = BatchId { agent_id: 7, seq: 1 };
const HOUR: Duration = Duration::from_secs(3_600);
/// How long the store remembers a deduplication token.
const TOKEN_RETENTION: Duration = HOUR;

/// A fault injected into the next insert.
#[derive(Debug, Clone, Copy)]
enum Fault {
    /// The node is paused before it sends. Another node claims the batch and stores it.
    Late,
    /// Another node claims the batch just before this insert, and dies.
    Claimed,
    /// There is no response, and the insert keeps running for hours.
    Unanswered,
}

struct Insertion {
    query_id: String,
    token: String,
    ends: Duration,
}

/// A fake store with a simulated clock.
struct FakeStore {
    begin: Instant,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    now: Duration,
    running: Vec<Insertion>,
    taken: HashMap<String, Duration>,
    /// How many copies of the batch are stored.
    copies: u32,
    claim: Option<FencingToken>,
    faults: VecDeque<Fault>,
    queries: u32,
}

impl State {
    fn advance(&mut self, time: Duration) {
        self.now += time;
        let now = self.now;
        let (ended, running) =
            std::mem::take(&mut self.running).into_iter().partition(|insertion| insertion.ends <= now);
        self.running = running;
        for Insertion { token, .. } in ended {
            self.take(&token);
        }
    }

    fn take(&mut self, token: &str) {
        let before = self.taken.insert(token.to_owned(), self.now);
        let is_known = before.is_some_and(|before| self.now - before < TOKEN_RETENTION);
        self.copies += u32::from(!is_known);
    }

    fn claim_elsewhere(&mut self) {
        self.claim = Some(self.claim.unwrap_or(FencingToken::UNCLAIMED).next("another node"));
    }

    fn insert(&mut self, insert: Insert) -> Result<usize, Error> {
        let Insert { token, fence, query_id, .. } = insert;
        match self.faults.pop_front() {
            Some(Fault::Late) => {
                self.claim_elsewhere();
                self.take("another node's token");
                self.advance(2 * HOUR);
            }
            Some(Fault::Claimed) => self.claim_elsewhere(),
            Some(Fault::Unanswered) => {
                self.running.push(Insertion { query_id, token, ends: self.now + 2 * HOUR });
                return Err(Error::Unknown("no answer".to_owned()));
            }
            None => {}
        }
        let is_fenced = match fence {
            FenceCondition::Unfenced => false,
            FenceCondition::NoLaterClaim { token, .. } => self.claim > Some(token),
        };
        if is_fenced {
            return Err(Error::Fenced("fenced".to_owned()));
        }
        self.take(&token);
        Ok(1)
    }
}

impl FakeStore {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn batch_if(&self, is_so: bool) -> HashSet<BatchId> {
        if is_so { HashSet::from([ID]) } else { HashSet::new() }
    }
}

impl StoreAccess for FakeStore {
    fn instant(&self) -> Instant {
        self.begin + self.state().now
    }

    async fn sleep_until(&self, moment: Instant) {
        let pause = moment.saturating_duration_since(self.instant());
        self.state().advance(pause);
    }

    fn query_id(&self) -> String {
        let mut state = self.state();
        state.queries += 1;
        format!("metaflow-1-{}", state.queries)
    }

    async fn run_id(&self) -> Result<String, Error> {
        Ok("1".to_owned())
    }

    async fn insert(&self, _rows: Arc<Rows>, insert: Insert) -> Result<usize, Error> {
        self.state().insert(insert)
    }

    async fn kill(&self, query_id: &str) -> Result<(), Error> {
        self.state().running.retain(|insertion| insertion.query_id != query_id);
        Ok(())
    }

    async fn stored_batches(
        &self,
        _: &'static Table,
        _: u32,
        _: &[BatchId],
    ) -> Result<HashSet<BatchId>, Error> {
        Ok(self.batch_if(self.state().copies > 0))
    }

    async fn stored_pushes(&self, _: &'static Table, _: &Pushes) -> Result<HashSet<u64>, Error> {
        unreachable!("these tests push no rows")
    }

    async fn write_claims(
        &self,
        _: &'static Table,
        _: u32,
        _: &[BatchId],
        token: FencingToken,
    ) -> Result<(), Error> {
        let mut state = self.state();
        state.claim = state.claim.max(Some(token));
        Ok(())
    }

    async fn running_inserts(&self, _: &'static Table) -> Result<HashSet<String>, Error> {
        Ok(self.state().running.iter().map(|insertion| insertion.query_id.clone()).collect())
    }

    async fn kill_async(&self, query_id: &str) -> Result<(), Error> {
        self.kill(query_id).await
    }

    async fn highest_token(&self, _: &'static Table, _: u32) -> Result<FencingToken, Error> {
        Ok(self.state().claim.unwrap_or(FencingToken::UNCLAIMED))
    }
}

/// Stores a batch, waits for all running inserts to end, and checks for duplicates. Returns how long storing
/// took.
async fn check(is_uncertain: bool, others: Option<Duration>, faults: &[Fault]) -> Duration {
    let rows = Rows::with_columns(&NETWORK_MAP_1S, 1, []).unwrap();
    let others = others.map(|ends| {
        let query_id = "metaflow-2-1".to_owned();
        Insertion { token: query_id.clone(), query_id, ends }
    });
    let state = State {
        running: others.into_iter().collect(),
        faults: faults.iter().copied().collect(),
        ..State::default()
    };
    let inserter = Inserter {
        store: FakeStore { begin: Instant::now(), state: Mutex::new(state) },
        table: &NETWORK_MAP_1S,
        before_insert: Arc::new(|| Box::pin(async { Ok(()) })),
        metrics: Arc::default(),
        index: TABLES.iter().position(|table| std::ptr::eq(*table, &NETWORK_MAP_1S)).unwrap(),
        is_shared: true,
        routes: Arc::default(),
        clock_ms: || 0,
    };
    let settled = inserter.store(Block::new(0, ID, is_uncertain, rows)).await;
    assert_eq!(settled, [(ID, Ok(()))]);
    let mut state = inserter.store.state();
    let took = state.now;
    assert!(state.faults.is_empty(), "{:?} did not happen", state.faults);
    state.advance(9 * HOUR);
    assert_eq!(state.copies, 1, "copies in the store");
    took
}

#[tokio::test]
async fn claimant_waits_for_earlier_insert() {
    let took = check(true, Some(Duration::from_secs(2)), &[]).await;
    assert!(took >= Duration::from_secs(2), "{took:?}");
}

#[tokio::test]
async fn paused_nodes_insert_is_killed() {
    let took = check(true, Some(2 * HOUR), &[]).await;
    assert!(took < Duration::from_secs(10), "{took:?}");
}

#[tokio::test]
async fn unaware_node_is_fenced_by_the_claim() {
    check(false, None, &[Fault::Late]).await;
}

#[tokio::test]
async fn paused_claimant_is_fenced_after_tokens_expire() {
    check(true, None, &[Fault::Late]).await;
}

#[tokio::test]
async fn fenced_claimant_claims_again_with_a_growing_backoff() {
    let took = check(true, None, &[Fault::Claimed; 10]).await;
    assert!(took > Duration::from_secs(100), "{took:?}");
}

#[tokio::test]
async fn unanswered_insert_is_killed_before_retry() {
    for is_uncertain in [false, true] {
        check(is_uncertain, None, &[Fault::Unanswered]).await;
    }
}
