//! The controller: tracks agents, assigns their IDs, and builds the labeler's snapshot from their inventory.
//!
//! Role: serves `Sync`. Input: Hello, InventoryUpdate and Heartbeat messages from agents. Output: replies,
//! and a new [`Snapshot`] and host records at most every [`Config::publish_interval`] while inventory
//! changes. Limits: [`CALLS_MAX`] calls in the mailbox, each at most one gRPC message; per-agent state is
//! bounded in [`inventory`], and the number of agents by [`Config::agents_max`]. On a disk error the call
//! fails and the agent reconnects. Inventory is persisted before it is acknowledged, so tags survive a
//! restart.
//!
//! Not covered here: networking (`node`), agent placement, and agent configuration (`groups`).

mod actor;
mod agents;
mod discovery;
pub mod groups;
mod hosts;
mod inventory;
mod metadata;
mod overrides;
mod persist;
mod registration;
mod stored_resources;
#[cfg(test)]
mod tests;
mod view;

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use metaflow_schema::enums::Kind;
use metaflow_wire as wire;
use ractor::RpcReplyPort;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::Instant,
};
use tracing::info;

use crate::labeler::{SharedSnapshot, Snapshot};
use crate::local_state::{self, Disk};
use crate::metadata::dictionary::{self, Dictionary};
use crate::metadata::overrides::Overrides;
use crate::metadata::resources::Resources;
use crate::runtime::supervisor::{Mailbox, Supervisor};
use actor::ControllerActor;
pub use agents::{AgentRejection, AgentSummary, HelloRequest};
use agents::{Agents, EXPIRE_BATCH_SIZE, ResolvedHello};
use discovery::Providers;
pub use discovery::{Assignee, ProviderAssignments, ProviderState};
pub use hosts::{HostDirectory, Publication};
use registration::Registrar;
use stored_resources::StoredResources;

/// Maximum calls queued or in progress, which bounds the mailbox.
const CALLS_MAX: usize = 256;

#[derive(Debug, Clone)]
pub struct Config {
    /// Name of the VPC that all of this node's agents belong to.
    pub vpc: String,
    pub node_version: String,
    pub agents_max: usize,
    pub publish_interval: Duration,
    /// An agent's inventory is dropped after this long without contact: by then the agent has moved to
    /// another node or the host is gone. A returning agent resends its full inventory.
    pub inventory_ttl: Duration,
    /// Whether other nodes may look up the hosts of this node's agents.
    pub publishes_hosts: bool,
    /// Returns the Unix time in seconds.
    pub clock: fn() -> u32,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            vpc: "default".to_owned(),
            node_version: env!("CARGO_PKG_VERSION").to_owned(),
            agents_max: 100_000,
            publish_interval: Duration::from_millis(100),
            inventory_ttl: Duration::from_secs(86_400),
            publishes_hosts: true,
            clock: || 1,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the controller rejected the agent: {0}")]
    Rejected(#[from] AgentRejection),
    #[error("the controller failed to persist inventory")]
    Disk(#[from] local_state::Error),
    #[error("the controller failed to assign IDs to an agent's tag values")]
    Dictionary(#[from] dictionary::Error),
    #[error("the controller failed to register a group of agents")]
    GroupFailed(#[source] Arc<Error>),
    /// The controller is stopping, or restarting after a failure. The agent will reconnect.
    #[error("the controller is not running")]
    Stopped,
}

/// The response to Hello, with the agent's identity.
#[derive(Debug, Clone, PartialEq)]
pub struct Admission {
    pub welcome: wire::Welcome,
    /// Sequence number of the agent's connection, for [`Controller::disconnected`].
    pub connection: u64,
}

/// Returns the ID for the agent that sent a Hello, allocating one if needed. Allocation blocks on disk I/O.
pub fn identify(dictionary: &Dictionary, introduction: HelloRequest) -> Result<u32, Error> {
    let found = ResolvedHello::resolve_all(dictionary, vec![introduction])?.pop();
    Ok(found.ok_or(Error::Stopped)??.agent_id)
}

/// The outcome of an inventory update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InventoryReply {
    Accepted,
    /// There is a version gap, so the agent must resend its full inventory (`ResendInventory`).
    Resend,
}

/// The operator overrides, shared so that they survive an actor restart.
type SharedOverrides = Arc<ArcSwap<Overrides>>;

type Reply<T> = RpcReplyPort<Result<T, Error>>;

/// Messages to the controller actor.
pub enum Msg {
    Hello(Vec<Result<ResolvedHello, AgentRejection>>, Reply<Vec<Result<Admission, AgentRejection>>>),
    InventoryUpdate(u32, Box<wire::InventoryUpdate>, Reply<InventoryReply>),
    Heartbeat(u32, wire::Heartbeat, Reply<()>),
    /// A heartbeat that expects no reply.
    HeartbeatNoReply(u32, wire::Heartbeat, OwnedSemaphorePermit),
    /// An agent's connection closed.
    Disconnected(u32, u64),
    /// Resources that an agent got from a discovery provider.
    Resources(u32, Box<wire::Resources>, Reply<()>),
    /// Loads some changed records, optionally reconciles, and returns whether there are more.
    Refresh(bool, Reply<bool>),
    /// Lists current and former discovery providers.
    Sources(Reply<Vec<ProviderState>>),
    /// Lists the agents with IDs greater than this one.
    List(u32, Reply<Vec<AgentSummary>>),
    /// The operator overrides changed.
    OverridesChanged(Reply<()>),
    Publish,
    /// Replies once all previously received inventory is visible to the labeler.
    AwaitPublished(Reply<()>),
    /// Drops the inventory of long-inactive agents.
    ExpireInventory,
}

/// Handle to the controller. Clones refer to the same actor.
#[derive(Clone)]
pub struct Controller {
    mailbox: Mailbox<Msg>,
    calls: Arc<Semaphore>,
    registrar: Registrar,
    hosts: HostDirectory,
    snapshot: SharedSnapshot,
    overrides: SharedOverrides,
    assignments: watch::Sender<ProviderAssignments>,
}

impl Controller {
    /// Loads the agents from disk, publishes a snapshot, and starts the actor.
    pub async fn start(
        supervisor: &Supervisor,
        config: Config,
        disk: Disk,
        dictionary: Dictionary,
    ) -> anyhow::Result<Self> {
        let (mailbox, snapshot, resources) =
            (Mailbox::default(), SharedSnapshot::default(), Resources::default());
        let registrar = Registrar::start(dictionary.clone(), mailbox.clone());
        let (overrides, assignments) = (SharedOverrides::default(), watch::Sender::default());
        let shared = Shared {
            dictionary: dictionary.clone(),
            snapshot: Arc::clone(&snapshot),
            resources: resources.clone(),
            overrides: Arc::clone(&overrides),
            assignments: assignments.clone(),
        };
        let hosts = HostDirectory { dictionary, resources, vpc: config.vpc.clone() };
        let actor = ControllerActor { config, disk, shared };
        // After a restart, pending callers get an error and retry.
        supervisor.start_actor("controller", actor, &mailbox, || ()).await?;
        Ok(Self {
            mailbox,
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            registrar,
            hosts,
            snapshot,
            overrides,
            assignments,
        })
    }

    /// The actor's mailbox, for stopping it or injecting a failure in tests.
    pub fn mailbox(&self) -> &Mailbox<Msg> {
        &self.mailbox
    }

    /// The snapshot that the labeler reads.
    pub fn snapshot(&self) -> SharedSnapshot {
        Arc::clone(&self.snapshot)
    }

    /// Host and container metadata to be written to ClickHouse.
    pub fn resources(&self) -> &Resources {
        &self.hosts.resources
    }

    /// The lookup for the hosts of other nodes' agents.
    pub fn hosts(&self) -> &HostDirectory {
        &self.hosts
    }

    pub async fn hello(&self, introduction: impl Into<HelloRequest>) -> Result<Admission, Error> {
        self.registrar.hello(introduction.into()).await
    }

    pub async fn inventory(
        &self,
        agent_id: u32,
        inventory: wire::InventoryUpdate,
    ) -> Result<InventoryReply, Error> {
        self.call(|reply| Msg::InventoryUpdate(agent_id, Box::new(inventory), reply)).await
    }

    /// Waits until all inventory received so far is visible to the labeler. Takes no call permit, since it
    /// would hold it for a long time; each agent connection waits only once.
    pub async fn published(&self) -> Result<(), Error> {
        self.mailbox.call(Msg::AwaitPublished).await.unwrap_or(Err(Error::Stopped))
    }

    /// Accepts resources that an agent got from a discovery provider.
    pub async fn report_resources(&self, agent_id: u32, resources: wire::Resources) -> Result<(), Error> {
        self.call(|reply| Msg::Resources(agent_id, Box::new(resources), reply)).await
    }

    /// Loads the resource and provider records that have changed. With `reconcile`, also checks for resources
    /// that ended unnoticed. Call this periodically.
    pub async fn refresh(&self, reconcile: bool) -> Result<(), Error> {
        while self.call(|reply| Msg::Refresh(reconcile, reply)).await? {}
        Ok(())
    }

    /// Current and former discovery providers.
    pub async fn sources(&self) -> Result<Vec<ProviderState>, Error> {
        self.call(Msg::Sources).await
    }

    /// Which discovery providers each of this node's agents should query.
    pub fn assignments(&self) -> watch::Receiver<ProviderAssignments> {
        self.assignments.subscribe()
    }

    /// Records that the agent is alive, and its status.
    pub async fn heartbeat(&self, agent_id: u32, heartbeat: wire::Heartbeat) -> Result<(), Error> {
        self.call(|reply| Msg::Heartbeat(agent_id, heartbeat, reply)).await
    }

    /// Records a heartbeat without waiting; returns false if the controller is busy. A node that stopped
    /// responding to heartbeats under load would lose its agents, which adds even more load.
    pub fn try_heartbeat(&self, agent_id: u32, heartbeat: &wire::Heartbeat) -> bool {
        let Ok(call) = Arc::clone(&self.calls).try_acquire_owned() else { return false };
        self.mailbox.send(Msg::HeartbeatNoReply(agent_id, heartbeat.clone(), call))
    }

    /// Records that a connection closed. The agent is gone unless it has a newer one.
    pub fn disconnected(&self, agent_id: u32, connection: u64) {
        // A restarted controller has no record of connections.
        self.mailbox.send(Msg::Disconnected(agent_id, connection));
    }

    /// Has the IDs of running processes looked up again, if any tag values were erased.
    pub fn renew_erased_ids(&self) {
        self.mailbox.send(Msg::ExpireInventory);
    }

    /// Replaces the operator overrides.
    pub async fn set_overrides(&self, overrides: Overrides) -> Result<(), Error> {
        self.overrides.store(Arc::new(overrides));
        self.call(Msg::OverridesChanged).await
    }

    /// All known agents, ordered by ID.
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
        self.mailbox.call(message).await.unwrap_or(Err(Error::Stopped))
    }
}

/// The actor's state. Work that may wait for another node runs on the blocking pool. Local database writes
/// run inline, since they take less time than the handoff would.
struct Core {
    config: Config,
    disk: Disk,
    dictionary: Dictionary,
    snapshot: SharedSnapshot,
    resources: Resources,
    agents: Agents,
    sources: Providers,
    stored: StoredResources,
    overrides: SharedOverrides,
    vpc_id: u32,
    /// The epoch in which all tag values held here were last marked as used; see `metaflow_schema::epochs`.
    /// With the number of erased IDs at that time.
    epoch: (u32, usize),
    opened: Instant,
    published: Instant,
    publish_duration: Duration,
}

impl Core {
    fn open(config: Config, disk: Disk, known: Shared) -> Result<Self, Error> {
        let Shared { dictionary, snapshot, resources, overrides, assignments } = known;
        let vpc_id = dictionary.id(Kind::Vpc, &config.vpc)?;
        let (agents, epoch) = (persist::load(&disk, config.agents_max)?, (dictionary.epoch(), 0));
        let mut core = Self {
            config,
            disk,
            dictionary,
            snapshot,
            resources,
            agents,
            sources: Providers::new(assignments),
            stored: StoredResources::default(),
            overrides,
            vpc_id,
            epoch,
            opened: Instant::now(),
            published: Instant::now(),
            publish_duration: Duration::ZERO,
        };
        core.dictionary.records().mark_all_changed()?;
        core.publish()?;
        info!(agents = core.agents.len(), "loaded agents from disk");
        Ok(core)
    }

    /// Registers a group of agents in a single write.
    fn hello(
        &mut self,
        resolved_hellos: Vec<Result<ResolvedHello, AgentRejection>>,
        now: Instant,
    ) -> Result<Vec<Result<Admission, AgentRejection>>, Error> {
        let mut changes = local_state::Changes::default();
        let mut responses = Vec::with_capacity(resolved_hellos.len());
        for resolved in resolved_hellos {
            responses.push(match resolved {
                Ok(resolved) => self.admit(resolved, now, &mut changes)?,
                Err(refusal) => Err(refusal),
            });
        }
        if let Err(error) = self.disk.write(changes, local_state::Durability::Written) {
            // Memory is now ahead of the disk. The error makes the agent reconnect, and its next Hello
            // repeats the write.
            return Err(error.into());
        }
        Ok(responses)
    }

    fn admit(
        &mut self,
        resolved: ResolvedHello,
        now: Instant,
        changes: &mut local_state::Changes,
    ) -> Result<Result<Admission, AgentRejection>, Error> {
        let agent_id = resolved.agent_id;
        let (agent_protocol_version, agent_id_unknown) =
            (resolved.hello.protocol_version, resolved.has_unknown_id);
        let forgotten = match self.agents.reserve(agent_id, self.config.agents_max, now) {
            Ok(forgotten) => forgotten,
            Err(refusal) => return Ok(Err(refusal)),
        };
        persist::put_hello(&self.disk, &resolved, forgotten, changes)?;
        self.sources.add_agent(agent_id, resolved.hello.sources.clone());
        // The node that assigned an agent its ID has already described the host.
        let is_unknown = resolved.hello.agent_id != agent_id
            && self.resources.name(Kind::Host, &resolved.hello.machine_id).is_none();
        self.agents.connected(resolved, now);
        if is_unknown {
            self.describe(agent_id);
        }
        let connection = self.agents.connections(agent_id);
        let welcome = wire::Welcome {
            // Echo the agent's version, since it may not support a newer one.
            protocol_version: agent_protocol_version,
            agent_id,
            vpc_id: self.vpc_id,
            // The controller does not know the agent's placement.
            servers: Vec::new(),
            foreign_servers: Vec::new(),
            store_shard: 0,
            region: String::new(),
            node_version: self.config.node_version.clone(),
            // The controller does not know the cluster secret.
            agent_id_proof: Vec::new(),
            agent_id_unknown,
        };
        Ok(Ok(Admission { welcome, connection }))
    }

    /// Reports the metadata of an agent's host. It is completed by the first inventory, which follows the
    /// Hello.
    fn describe(&self, agent_id: u32) {
        if let Some((mut hello, inventory)) = self.agents.hello_and_inventory(agent_id) {
            // A cloud or file provider has better information about the machine.
            let machine = hello.machine.take().and_then(|machine| discovery::parse_resource(machine, ""));
            if let Some(machine) = machine
                && self.stored.since(&(machine.kind, machine.key.clone())).is_none()
            {
                self.resources.report(machine);
            }
            self.resources.report(metadata::host(hello, inventory, &self.overrides.load()));
        }
    }

    fn inventory(
        &mut self,
        agent_id: u32,
        mut inventory: wire::InventoryUpdate,
        now: Instant,
    ) -> Result<InventoryReply, Error> {
        let containers = std::mem::take(&mut inventory.containers);
        if !containers.is_empty()
            && let Some((hello, _)) = self.agents.hello_and_inventory(agent_id)
        {
            let containers = metadata::containers(containers, &hello);
            containers.for_each(|container| self.resources.report(container));
        }
        let agents = self.agents.len();
        let Some(known) = self.agents.inventory_mut(agent_id, now) else { return Ok(InventoryReply::Resend) };
        let is_new = inventory.full;
        let Ok(mut edits) = known.apply(inventory) else { return Ok(InventoryReply::Resend) };
        known.trim_exited_to_share(agents, &mut edits);
        known.time_exits((self.config.clock)(), &mut edits);
        let changes = persist::changes_for(agent_id, known, &edits);
        if let Err(error) = self.disk.write(changes, local_state::Durability::Written) {
            // Memory is now ahead of the disk; only a full inventory brings them back in sync.
            known.require_full();
            return Err(error.into());
        }
        self.agents.confirm(agent_id, self.dictionary.records());
        if is_new || edits.contains(&inventory::Edit::Addresses) {
            self.describe(agent_id);
        }
        Ok(InventoryReply::Accepted)
    }

    fn heartbeat(&mut self, agent_id: u32, heartbeat: wire::Heartbeat, now: Instant) {
        self.agents.heartbeat(agent_id, heartbeat, now);
        self.agents.renew(agent_id, self.dictionary.records(), now);
    }

    /// Drops the inventory of some long-inactive agents. Returns whether there may be more.
    fn expire_inventory(&mut self, now: Instant) -> Result<bool, Error> {
        // IDs that are looked up before the dictionary has entered an epoch are not marked as used in it.
        let epoch = (self.dictionary.epoch(), self.dictionary.erased_count());
        if self.epoch != epoch {
            self.agents.mark_all_changed();
            self.apply_overrides()?;
            self.renew_resources()?;
            self.epoch = epoch;
        }
        // An agent not seen since startup may have been seen just before it.
        let Some(then) = now.checked_sub(self.config.inventory_ttl).filter(|then| *then >= self.opened)
        else {
            return Ok(false);
        };
        let silent = self.agents.inactive_since(then);
        let mut changes = local_state::Changes::default();
        for agent_id in &silent {
            persist::delete_inventory(&self.disk, *agent_id, &mut changes)?;
        }
        self.disk.write(changes, local_state::Durability::Written)?;
        silent.iter().for_each(|agent_id| self.agents.clear_inventory(*agent_id));
        Ok(silent.len() == EXPIRE_BATCH_SIZE)
    }

    /// Handles a closed agent connection.
    fn disconnected(&mut self, agent_id: u32, connection: u64) {
        if self.agents.disconnected(agent_id, connection) {
            self.sources.remove_agent(agent_id);
        }
    }

    /// Rebuilds the views of changed agents, swaps in a new snapshot, and publishes their hosts.
    fn publish(&mut self) -> Result<(), Error> {
        self.published = Instant::now();
        let changed = self.agents.take_changed();
        let mut known = Vec::with_capacity(changed.len());
        for agent_id in &changed {
            match self.agents.view(*agent_id, self.vpc_id, &self.dictionary) {
                Ok(view) => known.push((*agent_id, view.map(Arc::new))),
                Err(error) => {
                    // Retry with the next snapshot.
                    changed.iter().for_each(|agent_id| self.agents.mark_changed(*agent_id));
                    return Err(error.into());
                }
            }
        }
        let next: Snapshot = self.snapshot.load().with(known);
        self.snapshot.store(Arc::new(next));
        let records = self.dictionary.records();
        let hosts = changed.iter().filter(|_| self.config.publishes_hosts);
        // After a disk error, the hosts are published with their next renewal.
        let published =
            records.publish(hosts.flat_map(|id| self.agents.take_records(*id, records)).collect());
        self.publish_duration = self.published.elapsed();
        Ok(published?)
    }
}

/// State shared between the actor and its handles.
#[derive(Clone)]
struct Shared {
    dictionary: Dictionary,
    snapshot: SharedSnapshot,
    resources: Resources,
    overrides: SharedOverrides,
    assignments: watch::Sender<ProviderAssignments>,
}
