//! The supervisor: starts a node's actors and restarts those that fail.
//!
//! Role: an actor that panics or is killed loses only its in-memory state. Input: actor exit events from
//! ractor. Output: a new actor behind the same [`Mailbox`], with its state loaded from disk, and a log entry
//! with the cause. Limits: one entry per actor. On failure: an actor that fails to start is retried with
//! exponential backoff.
//!
//! Actors are self-contained (`Clone`, no arguments), so they can be started any number of times. Senders are
//! responsible for resending whatever a failed actor held; see [`Supervisor::start_actor`].

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwapOption;
use ractor::{
    Actor, ActorCell, ActorId, ActorProcessingErr, ActorRef, Message, RpcReplyPort, SpawnErr,
    SupervisionEvent, rpc::CallResult,
};

use crate::runtime::backoff::Backoff;

/// An actor that ran for this long is restarted immediately.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// A stable address for an actor, which delivers to its current instance. Clones refer to the same mailbox.
pub struct Mailbox<M>(Arc<MailboxInner<M>>);

struct MailboxInner<M> {
    actor: ArcSwapOption<ActorRef<M>>,
    /// Set once the actor is stopped permanently.
    is_closed: AtomicBool,
}

impl<M: Message> Mailbox<M> {
    /// Sends a message. Returns false, dropping the message, if no actor is running.
    pub fn send(&self, message: M) -> bool {
        self.0.actor.load().as_ref().is_some_and(|actor| actor.cast(message).is_ok())
    }

    /// Sends a request and waits for the reply. Returns `None` if no actor is running or it fails first.
    pub async fn call<T: Send + 'static>(&self, message: impl FnOnce(RpcReplyPort<T>) -> M) -> Option<T> {
        let actor = self.0.actor.load_full()?;
        match actor.call(message, None).await {
            Ok(CallResult::Success(response)) => Some(response),
            Ok(CallResult::Timeout | CallResult::SenderError) | Err(_) => None,
        }
    }

    /// Stops the actor permanently, after it has processed its queued messages.
    pub async fn close(&self) {
        self.0.is_closed.store(true, Ordering::Release);
        if let Some(actor) = self.0.actor.swap(None)
            && let Err(error) = actor.drain_and_wait(None).await
        {
            tracing::debug!(%error, "the actor had already stopped");
        }
    }

    /// Kills the actor mid-work, as a panic would. For testing recovery.
    pub fn kill_actor(&self) {
        if let Some(actor) = self.0.actor.load().as_ref() {
            actor.kill();
        }
    }
}

impl<M> Clone for Mailbox<M> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<M> Default for Mailbox<M> {
    fn default() -> Self {
        Self(Arc::new(MailboxInner { actor: ArcSwapOption::empty(), is_closed: AtomicBool::new(false) }))
    }
}

impl<M> std::fmt::Debug for Mailbox<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mailbox").finish_non_exhaustive()
    }
}

/// An actor and its mailbox.
struct ActorSpec<A: Actor> {
    actor: A,
    mailbox: Mailbox<A::Msg>,
}

#[ractor::async_trait]
trait Start: Send + Sync {
    async fn start(&self, supervisor: ActorCell) -> Result<ActorId, SpawnErr>;

    /// Whether the actor was stopped on purpose.
    fn is_closed(&self) -> bool;
}

#[ractor::async_trait]
impl<A: Actor<Arguments = ()> + Clone + Sync> Start for ActorSpec<A> {
    async fn start(&self, supervisor: ActorCell) -> Result<ActorId, SpawnErr> {
        let (started, _) = Actor::spawn_linked(None, self.actor.clone(), (), supervisor).await?;
        let id = started.get_id();
        self.mailbox.0.actor.store(Some(Arc::new(started)));
        Ok(id)
    }

    fn is_closed(&self) -> bool {
        self.mailbox.0.is_closed.load(Ordering::Acquire)
    }
}

struct Child {
    name: &'static str,
    spec: Box<dyn Start>,
    /// Called after each restart.
    after_failure: Box<dyn Fn() + Send + Sync>,
    running: Option<ActorId>,
    started: Instant,
    /// `None` until the first failure, which is restarted immediately.
    backoff: Option<Box<Backoff>>,
}

enum Msg {
    Start(Child, RpcReplyPort<Result<(), SpawnErr>>),
    /// Restarts the child with this index.
    Restart(usize),
}

/// Handle to the supervisor. Clones refer to the same one.
#[derive(Clone)]
pub struct Supervisor {
    actor: ActorRef<Msg>,
    failures: Arc<AtomicU64>,
}

impl Supervisor {
    pub async fn start() -> Result<Self, SpawnErr> {
        let failures = Arc::<AtomicU64>::default();
        let (actor, _) = Actor::spawn(None, SupervisorActor, Arc::clone(&failures)).await?;
        Ok(Self { actor, failures })
    }

    /// Starts an actor behind `mailbox`. `after_failure` is called after every restart, so that senders can
    /// resend anything that must not be lost.
    pub async fn start_actor<A>(
        &self,
        name: &'static str,
        actor: A,
        mailbox: &Mailbox<A::Msg>,
        after_failure: impl Fn() + Send + Sync + 'static,
    ) -> anyhow::Result<()>
    where
        A: Actor<Arguments = ()> + Clone + Sync,
    {
        let child = Child {
            name,
            spec: Box::new(ActorSpec { actor, mailbox: mailbox.clone() }),
            after_failure: Box::new(after_failure),
            running: None,
            started: Instant::now(),
            backoff: None,
        };
        match self.actor.call(|reply| Msg::Start(child, reply), None).await {
            Ok(CallResult::Success(started)) => Ok(started?),
            Ok(CallResult::Timeout | CallResult::SenderError) | Err(_) => {
                anyhow::bail!("the actor supervisor has stopped")
            }
        }
    }

    /// Total number of actor failures.
    pub fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Stops the supervisor and all actors that are still running.
    pub async fn stop(&self) {
        if let Err(error) = self.actor.stop_and_wait(None, None).await {
            tracing::debug!(%error, "the supervisor had already stopped");
        }
    }
}

struct SupervisorActor;

struct State {
    /// A stopped actor leaves `None`, so that it releases what it holds, such as the next stage's queue.
    children: Vec<Option<Child>>,
    failures: Arc<AtomicU64>,
}

#[ractor::async_trait]
impl Actor for SupervisorActor {
    type Msg = Msg;
    type State = State;
    type Arguments = Arc<AtomicU64>;

    async fn pre_start(
        &self,
        _: ActorRef<Msg>,
        failures: Arc<AtomicU64>,
    ) -> Result<State, ActorProcessingErr> {
        Ok(State { children: Vec::new(), failures })
    }

    async fn handle(
        &self,
        myself: ActorRef<Msg>,
        msg: Msg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        match msg {
            Msg::Start(mut child, reply) => {
                let started = child.spec.start(myself.get_cell()).await.map(|id| child.running = Some(id));
                if started.is_ok() {
                    state.children.push(Some(child));
                }
                // The caller of `start_actor` is waiting for this reply.
                drop(reply.send(started));
            }
            Msg::Restart(index) => state.restart(index, &myself).await,
        }
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Msg>,
        event: SupervisionEvent,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let (ended, cause) = match event {
            SupervisionEvent::ActorFailed(actor, error) => (actor.get_id(), error.to_string()),
            SupervisionEvent::ActorTerminated(actor, _, reason) => {
                (actor.get_id(), reason.unwrap_or_else(|| "it was stopped".to_owned()))
            }
            _ => return Ok(()),
        };
        let running = |child: &Option<Child>| child.as_ref().and_then(|child| child.running);
        if let Some(index) = state.children.iter().position(|child| running(child) == Some(ended)) {
            state.failed(index, &cause, &myself);
        }
        Ok(())
    }
}

impl State {
    fn failed(&mut self, index: usize, cause: &str, myself: &ActorRef<Msg>) {
        let Some(child) = restartable(&mut self.children, index) else { return };
        child.running = None;
        self.failures.fetch_add(1, Ordering::Relaxed);
        tracing::error!(actor = child.name, cause, "an actor failed, restarting it");
        if child.started.elapsed() >= STABLE_AFTER {
            child.backoff = None;
        }
        child.schedule_restart(index, myself);
    }

    async fn restart(&mut self, index: usize, myself: &ActorRef<Msg>) {
        let Some(child) = restartable(&mut self.children, index) else { return };
        match child.spec.start(myself.get_cell()).await {
            Ok(running) => {
                child.running = Some(running);
                child.started = Instant::now();
                (child.after_failure)();
            }
            Err(error) => {
                tracing::error!(actor = child.name, %error, "failed to start an actor, retrying");
                child.schedule_restart(index, myself);
            }
        }
    }
}

/// The child at `index`, unless it was stopped on purpose. In that case it is dropped.
fn restartable(children: &mut [Option<Child>], index: usize) -> Option<&mut Child> {
    let slot = children.get_mut(index)?;
    slot.take_if(|child| child.spec.is_closed());
    slot.as_mut()
}

impl Child {
    /// Schedules a restart: immediately at first, then with increasing backoff.
    fn schedule_restart(&mut self, index: usize, supervisor: &ActorRef<Msg>) {
        let delay = self.backoff.as_deref_mut().map_or(Duration::ZERO, Backoff::next_delay);
        supervisor.send_after(delay, move || Msg::Restart(index));
        self.backoff.get_or_insert_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts its messages and fails on every third.
    #[derive(Clone)]
    struct Counter(Arc<AtomicU64>);

    #[ractor::async_trait]
    impl Actor for Counter {
        type Msg = RpcReplyPort<u64>;
        type State = u64;
        type Arguments = ();

        async fn pre_start(&self, _: ActorRef<Self::Msg>, (): ()) -> Result<u64, ActorProcessingErr> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Ok(0)
        }

        async fn handle(
            &self,
            _: ActorRef<Self::Msg>,
            reply: Self::Msg,
            count: &mut u64,
        ) -> Result<(), ActorProcessingErr> {
            *count += 1;
            assert!(*count < 3, "a defect");
            reply.send(*count)?;
            Ok(())
        }
    }

    #[tokio::test]
    async fn failed_actor_is_restarted_until_its_mailbox_is_closed() {
        let supervisor = Supervisor::start().await.unwrap();
        let (starts, again) = (Arc::new(AtomicU64::new(0)), Arc::new(tokio::sync::Notify::new()));
        let (mailbox, reported) = (Mailbox::default(), Arc::clone(&again));
        assert_eq!(mailbox.call(|reply| reply).await, None, "the actor has not started");
        let counter = Counter(Arc::clone(&starts));
        supervisor.start_actor("counter", counter, &mailbox, move || reported.notify_one()).await.unwrap();
        for failures in 1..=3 {
            assert_eq!(mailbox.call(|reply| reply).await, Some(1));
            assert_eq!(mailbox.call(|reply| reply).await, Some(2));
            match failures {
                1 => mailbox.kill_actor(),
                _ => assert_eq!(mailbox.call(|reply| reply).await, None, "the call fails with the actor"),
            }
            again.notified().await;
            assert_eq!((supervisor.failures(), starts.load(Ordering::Relaxed)), (failures, failures + 1));
        }
        mailbox.close().await;
        assert_eq!(mailbox.call(|reply| reply).await, None);
        supervisor.stop().await;
        assert_eq!((supervisor.failures(), starts.load(Ordering::Relaxed)), (3, 4));
    }
}
