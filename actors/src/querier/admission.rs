//! The one admission point of all query languages: it knows each query in progress and its principal, and
//! has the pools that they draw on.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::Duration,
};

use metaflow_quota::{Lease, Pool, Principal};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Config, Error, lock};

/// Slots for alerting rules, in addition to the configured ones.
pub const RULE_QUERIES_MAX: usize = 4;
/// Queries that are compiled at a time. Most take under a millisecond, so this only limits the CPU and memory
/// that expensive ones can take from ingestion.
pub(super) const COMPILING_MAX: usize = 2;
/// Only a restart of ClickHouse ends an overdue statement, so its principal must not be able to repeat it.
const SUSPENSION: Duration = Duration::from_secs(600);
/// How much of a query's text is listed.
const TEXT_BYTES_MAX: usize = 2_048;

/// Whose slots a query takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Workload {
    Interactive,
    Rules,
}

/// A query in progress. It is listed for as long as a handle, a thread or a statement works for it.
#[derive(Debug)]
pub struct Ticket {
    pub id: u64,
    pub principal: Principal,
    pub started: Instant,
    text: Mutex<String>,
    pub(super) killed: CancellationToken,
}

/// The queries in progress, and their pools.
pub struct Admission {
    /// By [`Workload`].
    pools: [Pools; 2],
    registry: Mutex<Registry>,
}

pub(super) struct Pools {
    pub(super) compilers: Pool,
    /// Threads that evaluate PromQL, LogQL or TraceQL, each with its own memory limit.
    pub(super) evaluators: Pool,
    pub(super) statements: Pool,
}

#[derive(Default)]
struct Registry {
    last_id: u64,
    tickets: Vec<Weak<Ticket>>,
    suspended_until: BTreeMap<Principal, Instant>,
}

impl Ticket {
    pub(super) fn new(id: u64, principal: Principal) -> Arc<Self> {
        let (text, killed) = Default::default();
        Arc::new(Self { id, principal, started: Instant::now(), text, killed })
    }

    pub fn text(&self) -> String {
        lock(&self.text).clone()
    }

    pub(super) fn set_text(&self, text: &str) {
        *lock(&self.text) = text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
    }

    pub fn kill(&self) {
        self.killed.cancel();
    }

    pub fn is_killed(&self) -> bool {
        self.killed.is_cancelled()
    }

    pub async fn until_killed<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        self.killed.run_until_cancelled(work).await.ok_or(Error::Killed)
    }
}

impl Admission {
    pub(super) fn new(config: &Config) -> Self {
        // Compilation is brief, and the rule engine limits its own concurrency.
        let unshared = |capacity| Pool::new(capacity).with_queue(usize::MAX).work_conserving();
        let shared = || Pool::new(config.running_max).with_queue(config.waiting_max);
        let interactive =
            Pools { compilers: unshared(COMPILING_MAX), evaluators: shared(), statements: shared() };
        let [compilers, evaluators] = [RULE_QUERIES_MAX; 2].map(unshared);
        // A statement can outlive its evaluation.
        let statements = Pool::new(RULE_QUERIES_MAX).with_queue(usize::MAX);
        Self { pools: [interactive, Pools { compilers, evaluators, statements }], registry: Mutex::default() }
    }

    /// The registry, without what has ended.
    fn registry(&self) -> MutexGuard<'_, Registry> {
        let (mut registry, now) = (lock(&self.registry), Instant::now());
        registry.tickets.retain(|ticket| ticket.strong_count() > 0);
        registry.suspended_until.retain(|_, until| *until > now);
        registry
    }

    pub(super) fn admit(&self, principal: Principal, text: &str) -> Arc<Ticket> {
        let mut registry = self.registry();
        registry.last_id += 1;
        let ticket = Ticket::new(registry.last_id, principal);
        ticket.set_text(text);
        registry.tickets.push(Arc::downgrade(&ticket));
        ticket
    }

    /// The queries in progress, oldest first.
    pub fn tickets(&self) -> Vec<Arc<Ticket>> {
        self.registry().tickets.iter().filter_map(Weak::upgrade).collect()
    }

    /// The principals that may not query, because ClickHouse could not cancel a statement of theirs.
    pub fn suspended(&self) -> BTreeSet<Principal> {
        self.registry().suspended_until.keys().cloned().collect()
    }

    /// Number of running interactive statements.
    pub fn running(&self) -> usize {
        self.pools(Workload::Interactive).statements.used()
    }

    /// Number of queued interactive statements and evaluations.
    pub fn waiting(&self) -> usize {
        let Pools { compilers: _, evaluators, statements } = self.pools(Workload::Interactive);
        evaluators.waiting() + statements.waiting()
    }

    pub(super) fn pools(&self, workload: Workload) -> &Pools {
        &self.pools[workload as usize]
    }

    pub(super) async fn acquire(&self, ticket: &Ticket, pool: &Pool) -> Result<Lease, Error> {
        let principal = &ticket.principal;
        let until = self.registry().suspended_until.get(principal).copied();
        if let Some(until) = until {
            let seconds = until.duration_since(Instant::now()).as_secs() + 1;
            return Err(Error::Suspended { principal: principal.clone(), seconds });
        }
        ticket.until_killed(pool.acquire(principal)).await?.ok_or_else(|| busy(pool))
    }

    /// Kills a principal's queries, and refuses its next ones.
    pub(super) fn suspend(&self, principal: &Principal) {
        if *principal == Principal::system() {
            return;
        }
        tracing::warn!(%principal, "suspending the queries of a client");
        self.registry().suspended_until.insert(principal.clone(), Instant::now() + SUSPENSION);
        self.tickets().iter().filter(|it| it.principal == *principal).for_each(|ticket| ticket.kill());
    }
}

pub(super) fn busy(pool: &Pool) -> Error {
    Error::Busy { running: pool.used(), waiting: pool.waiting() }
}
