//! The actor of the controller: one message after the other, those that may take long on another thread.

use std::time::Duration;

use metaflow_wire as wire;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::{task::spawn_blocking, time::Instant};
use tracing::error;

use super::{Config, Core, Error, Msg, Reply, Shared};
use crate::disk::Disk;

/// Longest pause between two publications of a busy node. Agents send rows a second after their facts.
const INTERVAL_MAX: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct ControllerActor {
    pub(super) config: Config,
    pub(super) disk: Disk,
    pub(super) known: Shared,
}

/// The core, and whether a publication is on its way. The core is away only while a thread works with it.
pub(super) struct State {
    core: Option<Box<Core>>,
    is_publishing: bool,
    /// Who waits for that publication.
    waiting: Vec<Reply<()>>,
}

#[ractor::async_trait]
impl Actor for ControllerActor {
    type Msg = Msg;
    type State = State;
    type Arguments = ();

    async fn pre_start(&self, myself: ActorRef<Msg>, (): ()) -> Result<State, ActorProcessingErr> {
        let Self { config, disk, known } = self.clone();
        let core = spawn_blocking(move || Core::open(config, disk, known)).await??;
        myself.send_interval(self.config.forget_facts_after / 60, || Msg::Forget);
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
                answer(reply, state.core()?.hello(hello, now));
                state.schedule(&myself)?;
            }
            Msg::Facts(agent_id, facts, reply) => {
                answer(reply, state.core()?.facts(agent_id, *facts, now));
                state.schedule(&myself)?;
            }
            Msg::Heartbeat(agent_id, heartbeat, reply) => {
                state.core()?.agents.heartbeat(agent_id, heartbeat, now);
                answer(reply, Ok(()));
            }
            Msg::Beat(agent_id, heartbeat, _call) => {
                state.core()?.agents.heartbeat(agent_id, heartbeat, now);
            }
            Msg::Went(agent_id, connection) => {
                state.core()?.went(agent_id, connection);
                state.schedule(&myself)?;
            }
            Msg::Hosts(after, reply) => {
                let core = state.core()?;
                let (revision, hosts) = core.agents.hosts(after);
                answer(reply, Ok(wire::HostsResponse { life: core.life, revision, hosts }));
            }
            Msg::OtherNode(node, hosts, reply) => {
                state.core()?.learn_hosts(node, hosts);
                answer(reply, Ok(()));
                state.schedule(&myself)?;
            }
            Msg::Resources(agent_id, resources, reply) => {
                state.core()?.take_resources(agent_id, *resources);
                answer(reply, Ok(()));
            }
            Msg::Stored(resources, is_review, reply) => {
                answer(reply, state.blocking(move |core| core.learn_resources(resources, is_review)).await?);
            }
            Msg::Sources(reply) => answer(reply, Ok(state.core()?.source_states())),
            Msg::ByHand(reply) => answer(reply, state.blocking(Core::take_by_hand).await?),
            Msg::List(after, reply) => answer(reply, Ok(state.core()?.agents.list(after, now))),
            Msg::Publish => state.publish(&myself).await?,
            Msg::AwaitPublished(reply) if state.is_publishing => state.waiting.push(reply),
            Msg::AwaitPublished(reply) => answer(reply, Ok(())),
            Msg::Forget => {
                match state.blocking(move |core| core.forget_silent(now)).await? {
                    Ok(true) => myself.cast(Msg::Forget)?,
                    Ok(false) => {}
                    Err(failure) => {
                        error!(
                            error = &failure as &dyn std::error::Error,
                            "facts of silent agents stay for now"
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
        self.core.as_deref_mut().ok_or_else(|| "the controller's state was lost in a defect".into())
    }

    /// Runs `work` where it may block.
    async fn blocking<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Core) -> T + Send + 'static,
    ) -> Result<T, ActorProcessingErr> {
        let mut core = self.core.take().ok_or("the controller's state was lost in a defect")?;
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
            error!(error = &failure as &dyn std::error::Error, "names of agents wait for the disk");
            self.schedule(myself)?;
        }
        self.waiting.drain(..).for_each(|reply| answer(reply, Ok(())));
        Ok(())
    }

    /// Publishes changes one interval after the last time, at once if that is over; with very many agents a
    /// snapshot takes a while, and the interval grows so that most of the time is left for other work.
    fn schedule(&mut self, myself: &ActorRef<Msg>) -> Result<(), ActorProcessingErr> {
        let is_publishing = self.is_publishing;
        let core = self.core()?;
        if is_publishing || !core.agents.has_changes() {
            return Ok(());
        }
        let interval = core.config.publish_interval.max(INTERVAL_MAX.min(core.publishing_took * 10));
        let wait = interval.saturating_sub(core.published.elapsed());
        self.is_publishing = true;
        myself.send_after(wait, || Msg::Publish);
        Ok(())
    }
}

/// Who asked may be gone: then nobody needs the answer.
fn answer<T>(reply: Reply<T>, result: Result<T, Error>) {
    reply.send(result).ok();
}
