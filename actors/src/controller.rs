//! The controller: knows the agents, gives them their identity, and turns their facts into the labeler's
//! snapshot.
//!
//! Role: answers `Sync`. Input: Hello, Facts and Heartbeat of agents. Output: replies; a new [`Snapshot`] at
//! most every [`Config::publish_interval`] while facts change. Bound: [`CALLS_MAX`] calls in the mailbox,
//! each of one gRPC message at most; what is kept of an agent is bounded in [`facts`], the number of agents
//! by [`Config::agents_max`]. On failure of the disk the call fails and the agent comes again. Facts are on
//! disk before they are answered, so names survive a restart.
//!
//! Leaves out: sockets (`node`), which node an agent belongs to, and what it is to run with (`groups`).

mod actor;
mod agents;
mod by_hand;
mod descriptions;
mod facts;
mod other_nodes;
mod persist;
mod registration;
mod sources;
mod stored_resources;
#[cfg(test)]
mod tests;
mod view;

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use metaflow_schema::{enums::Kind, terms};
use metaflow_wire as wire;
use ractor::RpcReplyPort;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    task::spawn_blocking,
    time::Instant,
};
use tracing::info;

use crate::{
    by_hand::ByHand,
    dictionary::{self, Dictionary, NodeId},
    disk::{self, Disk},
    labeler::{Known, Published, Snapshot},
    resources::{Resource, Resources},
    supervisor::{Mailbox, Supervisor},
};
use actor::ControllerActor;
pub use agents::{AgentSummary, Introduction, Refusal};
use agents::{Agents, FORGET_MAX, Greeting};
use other_nodes::{OtherHost, OtherNodes};
use registration::Greeter;
use sources::Sources;
pub use sources::{Asked, AskedBy, SourceState};
use stored_resources::StoredResources;

/// Calls that wait or are served at a time: bounds the mailbox.
const CALLS_MAX: usize = 256;

#[derive(Debug, Clone)]
pub struct Config {
    /// Name of the VPC that all agents of this node are in.
    pub vpc: String,
    pub node_version: String,
    pub agents_max: usize,
    pub publish_interval: Duration,
    /// What an agent said of its host is forgotten when it was silent for so long: another node has it by
    /// now, or the host is no more. Who comes back says all of it again.
    pub forget_facts_after: Duration,
    /// Seconds since 1970.
    pub clock: fn() -> u32,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            vpc: "default".to_owned(),
            node_version: env!("CARGO_PKG_VERSION").to_owned(),
            agents_max: 100_000,
            publish_interval: Duration::from_millis(100),
            forget_facts_after: Duration::from_secs(86_400),
            clock: || 1,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the controller does not take the agent: {0}")]
    Refused(#[from] Refusal),
    #[error("the controller cannot keep facts")]
    Disk(#[from] disk::Error),
    #[error("the controller cannot name what an agent runs")]
    Dictionary(#[from] dictionary::Error),
    #[error("the controller could not take the agents that came at this time")]
    Together(#[source] Arc<Error>),
    /// It is stopping, or it failed and is being started again: the agent comes again.
    #[error("the controller does not run at the moment")]
    Stopped,
}

/// Answer to Hello: who the agent is.
#[derive(Debug, Clone, PartialEq)]
pub struct Admission {
    pub welcome: wire::Welcome,
    /// Which of the agent's connections this is; for [`Controller::went`].
    pub connection: u64,
}

/// The id of an agent that says Hello; a new one where it has none. Blocks for the disk when it is new.
pub fn identify(dictionary: &Dictionary, introduction: Introduction) -> Result<u32, Error> {
    let found = Greeting::find_all(dictionary, vec![introduction])?.pop();
    Ok(found.ok_or(Error::Stopped)??.agent_id)
}

/// What became of an agent's facts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FactsReply {
    Kept,
    /// Versions are missing: the agent must send all (`ResendFacts`).
    Resend,
}

/// All that operators say by hand. It outlives a failure of the actor.
type SaidByHand = Arc<ArcSwap<ByHand>>;

type Reply<T> = RpcReplyPort<Result<T, Error>>;

/// Messages of the actor.
pub enum Msg {
    Hello(Vec<Result<Greeting, Refusal>>, Reply<Vec<Result<Admission, Refusal>>>),
    Facts(u32, Box<wire::Facts>, Reply<FactsReply>),
    Heartbeat(u32, wire::Heartbeat, Reply<()>),
    /// One that nobody waits for.
    Beat(u32, wire::Heartbeat, OwnedSemaphorePermit),
    /// A connection of an agent ended.
    Went(u32, u64),
    /// What other nodes are told of hosts after a revision.
    Hosts(u64, Reply<wire::HostsResponse>),
    /// What another node tells of its hosts; none when it was lost.
    OtherNode(NodeId, Option<Vec<OtherHost>>, Reply<()>),
    /// What an agent learned from a source outside of its host.
    Resources(u32, Box<wire::Resources>, Reply<()>),
    /// What the store has of such resources, and whether to look for those that ended unnoticed.
    Stored(Vec<(u64, Resource)>, bool, Reply<()>),
    /// Sources that are or were asked.
    Sources(Reply<Vec<SourceState>>),
    /// Agents behind this one, by id.
    List(u32, Reply<Vec<AgentSummary>>),
    /// Operators said something new by hand.
    ByHand(Reply<()>),
    Publish,
    /// Answered when the labeler has all facts that came before.
    AwaitPublished(Reply<()>),
    /// Facts of agents that have been silent for long.
    Forget,
}

/// Calls the controller; clones call the same.
#[derive(Clone)]
pub struct Controller {
    mailbox: Mailbox<Msg>,
    calls: Arc<Semaphore>,
    greeter: Greeter,
    /// Names are found beside the actor: a new one may be asked of another node.
    dictionary: Dictionary,
    snapshot: Published,
    resources: Resources,
    by_hand: SaidByHand,
    asked: watch::Sender<Asked>,
}

impl Controller {
    /// Loads what the disk knows of agents, publishes it, and starts.
    pub async fn start(
        supervisor: &Supervisor,
        config: Config,
        disk: Disk,
        dictionary: Dictionary,
    ) -> anyhow::Result<Self> {
        let (mailbox, snapshot, resources) = (Mailbox::default(), Published::default(), Resources::default());
        let greeter = Greeter::start(dictionary.clone(), mailbox.clone());
        let (by_hand, asked) = (SaidByHand::default(), watch::Sender::default());
        let known = Shared {
            dictionary: dictionary.clone(),
            snapshot: Arc::clone(&snapshot),
            resources: resources.clone(),
            by_hand: Arc::clone(&by_hand),
            asked: asked.clone(),
        };
        let actor = ControllerActor { config, disk, known };
        // Whoever waited for an answer hears that there is none, and comes again.
        supervisor.start_actor("controller", actor, &mailbox, || ()).await?;
        Ok(Self {
            mailbox,
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            greeter,
            dictionary,
            snapshot,
            resources,
            by_hand,
            asked,
        })
    }

    /// For who ends it, or breaks it in a test.
    pub fn mailbox(&self) -> &Mailbox<Msg> {
        &self.mailbox
    }

    /// What the labeler reads.
    pub fn snapshot(&self) -> Published {
        Arc::clone(&self.snapshot)
    }

    /// Names and attributes of hosts and containers, for the store.
    pub fn resources(&self) -> &Resources {
        &self.resources
    }

    pub async fn hello(&self, introduction: impl Into<Introduction>) -> Result<Admission, Error> {
        self.greeter.hello(introduction.into()).await
    }

    pub async fn facts(&self, agent_id: u32, facts: wire::Facts) -> Result<FactsReply, Error> {
        self.call(|reply| Msg::Facts(agent_id, Box::new(facts), reply)).await
    }

    /// Waits until the labeler has all facts that came so far. It takes no place among the calls, which it
    /// would hold for long: each connection of an agent waits once.
    pub async fn published(&self) -> Result<(), Error> {
        self.mailbox.ask(Msg::AwaitPublished).await.unwrap_or(Err(Error::Stopped))
    }

    /// Takes what an agent learned from a source outside of its host.
    pub async fn tell_resources(&self, agent_id: u32, resources: wire::Resources) -> Result<(), Error> {
        self.call(|reply| Msg::Resources(agent_id, Box::new(resources), reply)).await
    }

    /// Takes what the store has of such resources, with the version of each. With `is_review`, those that
    /// ended unnoticed are looked for, too.
    pub async fn learn_resources(
        &self,
        resources: Vec<(u64, Resource)>,
        is_review: bool,
    ) -> Result<(), Error> {
        self.call(|reply| Msg::Stored(resources, is_review, reply)).await
    }

    /// Sources outside of hosts that are or were asked.
    pub async fn sources(&self) -> Result<Vec<SourceState>, Error> {
        self.call(Msg::Sources).await
    }

    /// Which sources the agents of this node ask.
    pub fn asked(&self) -> watch::Receiver<Asked> {
        self.asked.subscribe()
    }

    /// Notes that the agent lives, and how it is.
    pub async fn heartbeat(&self, agent_id: u32, heartbeat: wire::Heartbeat) -> Result<(), Error> {
        self.call(|reply| Msg::Heartbeat(agent_id, heartbeat, reply)).await
    }

    /// The same without waiting: false when the controller is busy with others. A node that could not answer
    /// heartbeats at such a time would lose its agents, and have still more to do.
    pub fn try_heartbeat(&self, agent_id: u32, heartbeat: &wire::Heartbeat) -> bool {
        let Ok(call) = Arc::clone(&self.calls).try_acquire_owned() else { return false };
        self.mailbox.send(Msg::Beat(agent_id, heartbeat.clone(), call))
    }

    /// Notes that a connection ended; without another one the agent is gone.
    pub fn went(&self, agent_id: u32, connection: u64) {
        // A controller that was started again knows of no connection.
        self.mailbox.send(Msg::Went(agent_id, connection));
    }

    /// What other nodes are to know of hosts, from a revision on.
    pub async fn hosts(&self, after: u64) -> Result<wire::HostsResponse, Error> {
        self.call(|reply| Msg::Hosts(after, reply)).await
    }

    /// Takes what another node tells of its hosts; none: the node is lost, or begins anew.
    pub async fn learn_hosts(&self, node: NodeId, hosts: Option<Vec<wire::Host>>) -> Result<(), Error> {
        let hosts = match hosts {
            Some(hosts) => {
                let (dictionary, resources) = (self.dictionary.clone(), self.resources.clone());
                let naming = spawn_blocking(move || OtherHost::find_all(hosts, &dictionary, &resources));
                Some(naming.await.map_err(|_| Error::Stopped)??)
            }
            None => None,
        };
        self.call(|reply| Msg::OtherNode(node, hosts, reply)).await
    }

    /// Takes all that operators say by hand.
    pub async fn say_by_hand(&self, by_hand: ByHand) -> Result<(), Error> {
        self.by_hand.store(Arc::new(by_hand));
        self.call(Msg::ByHand).await
    }

    /// Every agent that is known, by id.
    pub async fn agents(&self) -> Result<Vec<AgentSummary>, Error> {
        let mut agents: Vec<AgentSummary> = Vec::new();
        loop {
            let after = agents.last().map_or(0, |agent| agent.agent_id);
            let page = self.call(|reply| Msg::List(after, reply)).await?;
            if page.is_empty() {
                return Ok(agents);
            }
            agents.extend(page);
        }
    }

    async fn call<T: Send + 'static>(&self, message: impl FnOnce(Reply<T>) -> Msg) -> Result<T, Error> {
        let _call = self.calls.acquire().await.map_err(|_| Error::Stopped)?;
        self.mailbox.ask(message).await.unwrap_or(Err(Error::Stopped))
    }
}

/// Everything the actor holds. What may wait for another node runs on threads for blocking work; a write to
/// the disk's log takes less time than the way to such a thread.
struct Core {
    config: Config,
    disk: Disk,
    dictionary: Dictionary,
    snapshot: Published,
    resources: Resources,
    agents: Agents,
    other_nodes: OtherNodes,
    sources: Sources,
    stored: StoredResources,
    by_hand: SaidByHand,
    /// Differs from start to start, so that other nodes notice.
    life: u64,
    vpc_id: u32,
    /// In which all names that are kept here were last used, see `metaflow_schema::terms`.
    term: u32,
    opened: Instant,
    published: Instant,
    publishing_took: Duration,
}

impl Core {
    fn open(config: Config, disk: Disk, known: Shared) -> Result<Self, Error> {
        let Shared { dictionary, snapshot, resources, by_hand, asked } = known;
        let vpc_id = dictionary.id(Kind::Vpc, &config.vpc)?;
        let (agents, term) = (persist::load(&disk, config.agents_max)?, terms::term((config.clock)()));
        let mut core = Self {
            config,
            disk,
            dictionary,
            snapshot,
            resources,
            agents,
            other_nodes: OtherNodes::default(),
            sources: Sources::new(asked),
            stored: StoredResources::default(),
            by_hand,
            life: std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), ()) | 1,
            vpc_id,
            term,
            opened: Instant::now(),
            published: Instant::now(),
            publishing_took: Duration::ZERO,
        };
        core.publish()?;
        info!(agents = core.agents.len(), "agents are known from before");
        Ok(core)
    }

    /// Takes agents that came together, with one write.
    fn hello(
        &mut self,
        greetings: Vec<Result<Greeting, Refusal>>,
        now: Instant,
    ) -> Result<Vec<Result<Admission, Refusal>>, Error> {
        let mut changes = disk::Changes::default();
        let mut answers = Vec::with_capacity(greetings.len());
        for greeting in greetings {
            answers.push(match greeting {
                Ok(greeting) => self.admit(greeting, now, &mut changes)?,
                Err(refusal) => Err(refusal),
            });
        }
        if let Err(error) = self.disk.write(changes, disk::Durability::Written) {
            // What memory has more than the disk comes with the next Hello of the agent, which is told to
            // come again.
            return Err(error.into());
        }
        Ok(answers)
    }

    fn admit(
        &mut self,
        greeting: Greeting,
        now: Instant,
        changes: &mut disk::Changes,
    ) -> Result<Result<Admission, Refusal>, Error> {
        let agent_id = greeting.agent_id;
        let (spoken, agent_id_unknown) = (greeting.hello.protocol_version, greeting.is_stranger);
        let forgotten = match self.agents.make_room(agent_id, self.config.agents_max, now) {
            Ok(forgotten) => forgotten,
            Err(refusal) => return Ok(Err(refusal)),
        };
        persist::greeted(&self.disk, &greeting, forgotten, changes)?;
        let elsewhere = self.other_nodes.host(agent_id).map(|host| host.presence()).unwrap_or_default();
        self.sources.come(agent_id, 0, greeting.hello.sources.clone());
        let is_unknown = self.resources.name(Kind::Host, &greeting.hello.machine_id).is_none();
        self.agents.greet(greeting, now, (self.config.clock)(), elsewhere);
        if is_unknown {
            self.describe(agent_id);
        }
        let connection = self.agents.connections(agent_id);
        let welcome = wire::Welcome {
            // The agent's own, since it may know no later one.
            protocol_version: spoken,
            agent_id,
            vpc_id: self.vpc_id,
            // Which nodes an agent belongs to is not known here.
            servers: Vec::new(),
            node_version: self.config.node_version.clone(),
            // Nor what the cluster's secret is.
            agent_id_proof: Vec::new(),
            agent_id_unknown,
        };
        Ok(Ok(Admission { welcome, connection }))
    }

    /// Tells what is known of an agent's host. The rest comes right behind its Hello, with its first facts.
    fn describe(&self, agent_id: u32) {
        if let Some((mut hello, facts)) = self.agents.said(agent_id) {
            // A source that asks the cloud, or a file, knows more of the machine.
            let machine = hello.machine.take().and_then(|machine| sources::read(machine, ""));
            if let Some(machine) = machine
                && self.stored.since(&(machine.kind, machine.key.clone())).is_none()
            {
                self.resources.tell(machine);
            }
            self.resources.tell(descriptions::host(hello, facts, &self.by_hand.load()));
        }
    }

    fn facts(&mut self, agent_id: u32, mut facts: wire::Facts, now: Instant) -> Result<FactsReply, Error> {
        let containers = std::mem::take(&mut facts.containers);
        if !containers.is_empty()
            && let Some((hello, _)) = self.agents.said(agent_id)
        {
            let containers = descriptions::containers(containers, &hello);
            containers.for_each(|container| self.resources.tell(container));
        }
        let agents = self.agents.len();
        let Some(known) = self.agents.facts_of(agent_id, now) else { return Ok(FactsReply::Resend) };
        let is_new = facts.full;
        let Ok(mut edits) = known.apply(facts) else { return Ok(FactsReply::Resend) };
        known.share_ended(agents, &mut edits);
        let changes = persist::edited(agent_id, known, &edits);
        if let Err(error) = self.disk.write(changes, disk::Durability::Written) {
            // Memory is ahead of the disk now: only all facts make them equal again.
            known.expect_all();
            return Err(error.into());
        }
        self.agents.note_change(agent_id);
        if is_new || edits.contains(&facts::Edit::Addresses) {
            self.describe(agent_id);
        }
        Ok(FactsReply::Kept)
    }

    /// Forgets facts of some agents that have been silent for long; whether there may be more of them.
    fn forget_silent(&mut self, now: Instant) -> Result<bool, Error> {
        let term = terms::term((self.config.clock)());
        if self.term != term {
            self.agents.renew();
            self.take_by_hand()?;
            self.term = term;
        }
        // Who was not heard since the start may have been heard right before it.
        let Some(then) = now.checked_sub(self.config.forget_facts_after).filter(|then| *then >= self.opened)
        else {
            return Ok(false);
        };
        let silent = self.agents.silent_since(then);
        let mut changes = disk::Changes::default();
        for agent_id in &silent {
            persist::forget_facts(&self.disk, *agent_id, &mut changes)?;
        }
        self.disk.write(changes, disk::Durability::Written)?;
        silent.iter().for_each(|agent_id| self.agents.forget_facts(*agent_id));
        let gone = self.other_nodes.forget((self.config.clock)());
        gone.into_iter().for_each(|agent_id| self.agents.is_told_of(agent_id));
        Ok(silent.len() == FORGET_MAX)
    }

    /// A connection of an agent ended.
    fn went(&mut self, agent_id: u32, connection: u64) {
        if self.agents.went(agent_id, connection, (self.config.clock)()) {
            self.sources.go(agent_id, 0);
        }
    }

    fn learn_hosts(&mut self, node: NodeId, hosts: Option<Vec<OtherHost>>) {
        let Some(hosts) = hosts else {
            self.sources.lose(node.get());
            let gone = self.other_nodes.lose(node, (self.config.clock)());
            gone.into_iter().for_each(|agent_id| self.agents.is_told_of(agent_id));
            return;
        };
        for OtherHost { agent_id, view, sources } in hosts {
            self.sources.come(agent_id, node.get(), sources);
            // Always the same id: two nodes may have named the VPC at the same time.
            self.other_nodes.learn(node, agent_id, view.in_vpc(self.vpc_id));
            self.agents.is_told_of(agent_id);
        }
    }

    /// Rebuilds the views of agents that changed and swaps the snapshot.
    fn publish(&mut self) -> Result<(), Error> {
        self.published = Instant::now();
        let changed = self.agents.take_changed();
        let mut known = Vec::with_capacity(changed.len());
        for agent_id in &changed {
            match self.agents.view(*agent_id, self.vpc_id, &self.dictionary) {
                Ok(own) => {
                    let told = self.other_nodes.host(*agent_id).cloned();
                    known.push((*agent_id, Known { own: own.map(Arc::new), told }));
                }
                Err(error) => {
                    // Tried again with the next publication.
                    changed.iter().for_each(|agent_id| self.agents.note_change(*agent_id));
                    return Err(error.into());
                }
            }
        }
        let next: Snapshot = self.snapshot.load().with(known);
        self.snapshot.store(Arc::new(next));
        self.publishing_took = self.published.elapsed();
        Ok(())
    }
}

/// What others read, or write to.
#[derive(Clone)]
struct Shared {
    dictionary: Dictionary,
    snapshot: Published,
    resources: Resources,
    by_hand: SaidByHand,
    asked: watch::Sender<Asked>,
}
