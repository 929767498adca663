//! The controller actor. Handles messages in order, and runs slow ones on the blocking pool.

use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::{task::spawn_blocking, time::Instant};
use tracing::error;

use super::{Config, Core, Error, Msg, Reply, Shared};
use crate::local_state::Disk;

/// Maximum interval between snapshots on a busy node. Agents send rows one second after their inventory.
const INTERVAL_MAX: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct ControllerActor {
    pub(super) config: Config,
    pub(super) disk: Disk,
    pub(super) shared: Shared,
}

/// The core, and whether a snapshot is scheduled. `core` is `None` only while a blocking task is using it.
pub(super) struct State {
    core: Option<Box<Core>>,
    is_publishing: bool,
    /// Callers waiting for the scheduled snapshot.
    waiting: Vec<Reply<()>>,
}

#[ractor::async_trait]
impl Actor for ControllerActor {
    type Msg = Msg;
    type State = State;
    type Arguments = ();

    async fn pre_start(&self, myself: ActorRef<Msg>, (): ()) -> Result<State, ActorProcessingErr> {
        let Self { config, disk, shared } = self.clone();
        let core = spawn_blocking(move || Core::open(config, disk, shared)).await??;
        myself.send_interval(self.config.inventory_ttl / 60, || Msg::ExpireInventory);
        Ok(State { core: Some(Box::new(core)), is_publishing: false, waiting: Vec::new() })
    }

    async fn handle(
        &self,
        myself: ActorRef<Msg>,
        message: Msg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let now = Instant::now();
        match message {
            Msg::Hello(hello, reply) => {
                respond(reply, state.core()?.hello(hello, now));
                state.schedule(&myself)?;
            }
            Msg::InventoryUpdate(agent_id, inventory, reply) => {
                respond(reply, state.core()?.inventory(agent_id, *inventory, now));
                state.schedule(&myself)?;
            }
            Msg::Heartbeat(agent_id, heartbeat, reply) => {
                state.core()?.heartbeat(agent_id, heartbeat, now);
                respond(reply, Ok(()));
            }
            Msg::HeartbeatNoReply(agent_id, heartbeat, _call) => {
                state.core()?.heartbeat(agent_id, heartbeat, now);
            }
            Msg::Disconnected(agent_id, connection) => {
                state.core()?.disconnected(agent_id, connection);
                state.schedule(&myself)?;
            }
            Msg::Resources(agent_id, resources, reply) => {
                respond(reply, state.blocking(move |core| core.apply_resources(agent_id, *resources)).await?);
            }
            Msg::Refresh(reconcile, reply) => {
                respond(reply, state.blocking(move |core| core.refresh(reconcile)).await?);
                // Heartbeats may have renewed hosts.
                state.schedule(&myself)?;
            }
            Msg::Sources(reply) => respond(reply, Ok(state.core()?.provider_states())),
            Msg::OverridesChanged(reply) => respond(reply, state.blocking(Core::apply_overrides).await?),
            Msg::List(after, reply) => respond(reply, Ok(state.core()?.agents.list(after, now))),
            Msg::Publish => state.publish(&myself).await?,
            Msg::AwaitPublished(reply) if state.is_publishing => state.waiting.push(reply),
            Msg::AwaitPublished(reply) => respond(reply, Ok(())),
            Msg::ExpireInventory => {
                match state.blocking(move |core| core.expire_inventory(now)).await? {
                    Ok(true) => myself.cast(Msg::ExpireInventory)?,
                    Ok(false) => {}
                    Err(failure) => {
                        error!(
                            error = &failure as &dyn std::error::Error,
                            "failed to drop the inventory of inactive agents"
                        );
                    }
                }
                state.schedule(&myself)?;
            }
        }
        Ok(())
    }
}

impl State {
    fn core(&mut self) -> Result<&mut Core, ActorProcessingErr> {
        self.core.as_deref_mut().ok_or_else(|| "the controller's state was lost in a panic".into())
    }

    /// Runs `work` on the blocking pool.
    async fn blocking<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Core) -> T + Send + 'static,
    ) -> Result<T, ActorProcessingErr> {
        let mut core = self.core.take().ok_or("the controller's state was lost in a panic")?;
        let (core, result) = spawn_blocking(move || {
            let result = work(&mut core);
            (core, result)
        })
        .await?;
        self.core = Some(core);
        Ok(result)
    }

    async fn publish(&mut self, myself: &ActorRef<Msg>) -> Result<(), ActorProcessingErr> {
        self.is_publishing = false;
        if let Err(failure) = self.blocking(Core::publish).await? {
            error!(
                error = &failure as &dyn std::error::Error,
                "failed to publish the inventory snapshot, retrying"
            );
            self.schedule(myself)?;
        }
        self.waiting.drain(..).for_each(|reply| respond(reply, Ok(())));
        Ok(())
    }

    /// Schedules a snapshot one interval after the last, or immediately if that has passed. With many agents
    /// a snapshot is slow to build, so the interval grows to leave most of the time for other work.
    fn schedule(&mut self, myself: &ActorRef<Msg>) -> Result<(), ActorProcessingErr> {
        let is_publishing = self.is_publishing;
        let core = self.core()?;
        if is_publishing || !core.agents.has_changes() {
            return Ok(());
        }
        let interval = core.config.publish_interval.max(INTERVAL_MAX.min(core.publish_duration * 10));
        let wait = interval.saturating_sub(core.published.elapsed());
        self.is_publishing = true;
        myself.send_after(wait, || Msg::Publish);
        Ok(())
    }
}

/// Ignores send errors: the caller may have gone away.
fn respond<T>(reply: Reply<T>, result: Result<T, Error>) {
    reply.send(result).ok();
}
