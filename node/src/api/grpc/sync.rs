//! An agent's control stream. The agent sends its identity, host inventory and heartbeats, and receives its
//! ID and configuration.
//!
//! The agent's messages are read whenever the response stream is polled.

use std::{collections::VecDeque, pin::Pin, sync::Arc, time::Duration};

use futures::Stream;
use metaflow_actors::controller::groups::{AgentIdentity, Groups};
use metaflow_actors::controller::{self, Admission, Controller, InventoryReply, ProviderAssignments};
use metaflow_wire::{
    Config, Heartbeat, HeartbeatReply, Hello, PluginModule, ResendInventory, SenderWarning, Servers, Sources,
    SyncRequest, SyncResponse, sync_request, sync_response::Body,
};
use tokio::{
    sync::watch,
    time::{Instant, Sleep, sleep_until},
};
use tonic::{Status, Streaming};

use super::caller::Caller;
use super::{AgentContext, MessagePermit, proofs};
use crate::clock;
use crate::cluster::agent_sessions::{HeartbeatOutcome, SessionGuard, Verdict};
use crate::cluster::placement::{PlacementSnapshot, PlacementWatch};
use crate::monitoring::agent_totals::AgentContribution;

/// Timeout for the first message.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Heartbeat timeout. Heartbeats normally arrive every few seconds.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(60);
/// Heartbeat timeout for an agent that watches a discovery provider for the whole cluster, so that another
/// can take over quickly. It is three times the longest heartbeat interval, and an agent that was merely slow
/// reconnects immediately. It would be too short for all agents: a briefly busy node would also face
/// thousands of reconnects.
const WATCHER_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(9);
/// How often a heartbeat that differs only in the agent's load is forwarded to the controller. It is always
/// acknowledged immediately.
const FORWARD_INTERVAL: Duration = Duration::from_secs(5);

pub(super) type ResponseStream = Pin<Box<dyn Stream<Item = Result<SyncResponse, Status>> + Send>>;

/// The response stream for an agent.
pub(super) fn responses(
    agents: Arc<AgentContext>,
    requests: Streaming<SyncRequest>,
    admitted: MessagePermit,
    caller: Caller,
) -> ResponseStream {
    Box::pin(futures::stream::unfold(Stage::New(agents, Box::new(requests), admitted, caller), step))
}

enum Stage {
    New(Arc<AgentContext>, Box<Streaming<SyncRequest>>, MessagePermit, Caller),
    Open(Box<Control>),
    Ended,
}

/// A control stream after a successful Hello.
struct Control {
    agents: Arc<AgentContext>,
    caller: Caller,
    requests: Box<Streaming<SyncRequest>>,
    /// Holds the memory permit for the message being handled.
    admitted: MessagePermit,
    placements: PlacementWatch,
    /// The placement from which the agent's server list was last sent.
    placement: Arc<PlacementSnapshot>,
    /// The discovery providers assigned to all agents, and those last sent to this one.
    assignments: watch::Receiver<ProviderAssignments>,
    sources: Vec<String>,
    /// The generation of resource reports in which the stream began.
    resource_generation: u64,
    /// The agents' desired configuration.
    groups: watch::Receiver<Arc<Groups>>,
    /// The configuration version that the agent has or was last sent, so that a rejected one is not sent
    /// twice.
    config_version: u64,
    /// The checksum of the last module sent for this version. Heartbeats request it until it has arrived.
    sent_plugin: String,
    agent_id: u32,
    identity: Box<AgentIdentity>,
    /// The region whose nodes serve the agent, if it has one yet.
    region: Box<str>,
    /// Responses waiting to be sent.
    ready: VecDeque<Body>,
    last_seen: Instant,
    /// The heartbeat timeout. It is only reset when it fires, because heartbeats are frequent.
    timer: Pin<Box<Sleep>>,
    /// The last heartbeat forwarded to the controller, and when.
    forwarded: Option<(Heartbeat, Instant)>,
    /// The agent's contribution to the node's totals of lost rows and unparsed traffic.
    totals: AgentContribution,
    /// The agent counts as connected while this is held.
    session: SessionGuard,
    _connection: Connection,
}

/// Notifies the controller of the disconnect when dropped.
struct Connection {
    controller: Controller,
    agent_id: u32,
    number: u64,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.controller.disconnected(self.agent_id, self.number);
    }
}

async fn step(stage: Stage) -> Option<(Result<SyncResponse, Status>, Stage)> {
    let opened = match stage {
        Stage::New(agents, requests, admitted, caller) => {
            Box::pin(open(agents, requests, admitted, caller)).await
        }
        Stage::Open(control) => Ok(control),
        Stage::Ended => return None,
    };
    let answered = match opened {
        Ok(mut control) => control.next().await.map(|body| body.map(|body| (body, control))),
        Err(status) => Err(status),
    };
    match answered {
        Ok(Some((body, control))) => Some((Ok(SyncResponse { body: Some(body) }), Stage::Open(control))),
        Ok(None) => None,
        Err(status) => {
            tracing::debug!(code = ?status.code(), reason = status.message(), "control stream ended");
            Some((Err(status), Stage::Ended))
        }
    }
}

async fn open(
    agents: Arc<AgentContext>,
    mut requests: Box<Streaming<SyncRequest>>,
    admitted: MessagePermit,
    caller: Caller,
) -> Result<Box<Control>, Status> {
    let first = tokio::select! {
        first = tokio::time::timeout(HELLO_TIMEOUT, requests.message()) => {
            first.map_err(|_| Status::deadline_exceeded("timed out waiting for Hello"))??
        }
        () = agents.stop.serving.cancelled() => return Err(stopping()),
    };
    let Some(SyncRequest { body: Some(sync_request::Body::Hello(mut hello)) }) = first else {
        return Err(Status::failed_precondition("the first message must be a Hello"));
    };
    let instance = authenticate(&agents, &mut hello)?;
    let mut placements = agents.guides.clone();
    let placement = Arc::clone(&placements.borrow_and_update());
    let (identity, config_version) = (Box::new(AgentIdentity::from(&hello)), hello.config_version);
    let region: Box<str> = std::mem::take(&mut hello.home_region).into();
    if !region.is_empty() && !placement.region().is_empty() && *region != *placement.region() {
        // A visitor must not run discovery here: nobody would end its resources after it has left.
        hello.sources.clear();
    }
    let (groups, resource_generation) =
        (agents.registry.subscribe(), agents.controller.resources().generation());
    let (connection, ready) = handle_hello(&agents, &caller, hello, &region, &placement).await?;
    let agent_id = connection.agent_id;
    drop(admitted.take());
    let mut assignments = agents.controller.assignments();
    assignments.mark_changed();
    let session = agents.sessions.register(
        agent_id,
        &region,
        &identity.machine_id,
        instance,
        std::time::Instant::now(),
    );
    let now = Instant::now();
    let timer = Box::pin(sleep_until(now + HEARTBEAT_TIMEOUT));
    let totals = agents.metrics.totals.register();
    let mut control = Box::new(Control {
        agents,
        caller,
        requests,
        admitted,
        placements,
        placement,
        assignments,
        sources: Vec::new(),
        resource_generation,
        groups,
        config_version,
        sent_plugin: String::new(),
        agent_id,
        identity,
        region,
        ready,
        last_seen: now,
        timer,
        forwarded: None,
        totals,
        session,
        _connection: connection,
    });
    control.configure();
    Ok(control)
}

/// Establishes the agent's identity, and that no other process is using it. Returns the process's instance.
fn authenticate(agents: &AgentContext, hello: &mut Hello) -> Result<u64, Status> {
    proofs::identify(hello)?;
    let instance = std::mem::take(&mut hello.instance);
    match agents.sessions.screen(&hello.machine_id, instance, std::time::Instant::now()) {
        Verdict::Admit => Ok(instance),
        Verdict::Retry => Err(Status::aborted("another process is connected with this agent's key: retry")),
        Verdict::IsClone => Err(reject_clone(agents, &hello.machine_id)),
    }
}

fn reject_clone(agents: &AgentContext, identity: &str) -> Status {
    agents.metrics.reject("cloned_key");
    tracing::warn!(identity, "rejected a second agent with the same key: its data directory was copied");
    Status::already_exists("another agent is connected with this key: generate a new one")
}

/// Handles Hello, returning the agent's connection and the initial responses.
async fn handle_hello(
    agents: &AgentContext,
    caller: &Caller,
    hello: Hello,
    region: &str,
    placement: &PlacementSnapshot,
) -> Result<(Connection, VecDeque<Body>), Status> {
    let machine_id = hello.machine_id.clone();
    // Before the controller sees it, so that a rejected Hello registers no agent.
    caller.bind(&machine_id)?;
    let introduction = agents.proofs.check(hello);
    let Admission { mut welcome, connection: number } =
        agents.controller.hello(introduction).await.map_err(status)?;
    caller.set_authorized(true);
    let agent_id = welcome.agent_id;
    agents.proofs.sign(&mut welcome, &machine_id);
    Servers { servers: welcome.servers, foreign_servers: welcome.foreign_servers } =
        placement.servers(agent_id, region);
    placement.region().clone_into(&mut welcome.region);
    welcome.store_shard = placement.store_shard();
    let connection = Connection { controller: agents.controller.clone(), agent_id, number };
    Ok((connection, VecDeque::from([Body::Welcome(welcome)])))
}

impl Control {
    /// The next response, or `None` when the agent has closed the stream.
    async fn next(&mut self) -> Result<Option<Body>, Status> {
        loop {
            if let Some(body) = self.ready.pop_front() {
                return Ok(Some(body));
            }
            tokio::select! {
                request = self.requests.message() => match request? {
                    // Boxed, so that idle streams do not hold memory for handling a message.
                    Some(SyncRequest { body }) => Box::pin(self.handle_message(body)).await?,
                    None => return Ok(None),
                },
                Ok(()) = self.groups.changed() => self.configure(),
                () = self.agents.stop.serving.cancelled() => return Err(stopping()),
                () = &mut self.timer => {
                    let silent_at = self.last_seen + self.heartbeat_timeout();
                    if silent_at <= Instant::now() {
                        return Err(Status::deadline_exceeded("timed out waiting for a heartbeat"));
                    }
                    self.timer.as_mut().reset(silent_at);
                }
            }
        }
    }

    fn heartbeat_timeout(&self) -> Duration {
        if self.sources.is_empty() { HEARTBEAT_TIMEOUT } else { WATCHER_HEARTBEAT_TIMEOUT }
    }

    async fn handle_message(&mut self, body: Option<sync_request::Body>) -> Result<(), Status> {
        self.last_seen = Instant::now();
        // On a new stream, the agent describes its host, containers and providers from the start.
        if self.resource_generation != self.agents.controller.resources().generation() {
            return Err(Status::unavailable("the store has lost the names of resources: connect again"));
        }
        match body {
            Some(sync_request::Body::Hello(_)) => {
                return Err(Status::failed_precondition("duplicate Hello: a stream belongs to one agent"));
            }
            Some(sync_request::Body::Heartbeat(heartbeat)) => self.heartbeat(heartbeat)?,
            Some(sync_request::Body::Inventory(inventory)) => {
                match self.agents.controller.inventory(self.agent_id, inventory).await.map_err(status)? {
                    InventoryReply::Accepted => self.caller.mark_inventory_received(),
                    InventoryReply::Resend => self.ready.push_back(Body::ResendInventory(ResendInventory {})),
                }
            }
            Some(sync_request::Body::Resources(resources)) => {
                self.agents.controller.report_resources(self.agent_id, resources).await.map_err(status)?;
            }
            // A newer agent may send messages unknown to this release.
            None => {}
        }
        drop(self.admitted.take());
        Ok(())
    }

    /// Sends the agent its servers and discovery providers if they changed. This happens on its next
    /// heartbeat: a node failure affects every agent, and updating them all at once would delay those that
    /// lost their node.
    fn send_updates(&mut self) {
        if self.assignments.has_changed().unwrap_or(false) {
            let sources =
                self.assignments.borrow_and_update().get(&self.agent_id).cloned().unwrap_or_default();
            if sources != self.sources {
                self.sources.clone_from(&sources);
                self.ready.push_back(Body::Sources(Sources { sources }));
                let silent_at = self.last_seen + self.heartbeat_timeout();
                self.timer.as_mut().reset(silent_at);
            }
        }
        if !self.placements.has_changed().unwrap_or(false) {
            return;
        }
        let placement = Arc::clone(&self.placements.borrow_and_update());
        let servers = placement.servers(self.agent_id, &self.region);
        if servers != self.placement.servers(self.agent_id, &self.region) {
            self.ready.push_back(Body::Servers(servers));
        }
        self.placement = placement;
    }

    /// Sends the agent's desired configuration if its version changed.
    fn configure(&mut self) {
        let config = self.groups.borrow_and_update().desired_config(&self.identity).config;
        if config.version != self.config_version {
            self.config_version = config.version;
            self.sent_plugin.clear();
            self.ready.push_back(Body::Config(Config::clone(&config)));
        }
    }

    /// Sends a module that the agent lacks, if it is one of its group's.
    fn send_plugin(&mut self, checksum: &str) {
        if checksum.is_empty() || checksum == self.sent_plugin {
            return;
        }
        let groups = Arc::clone(&self.groups.borrow());
        let plugins = groups.plugins_of(groups.group_of(&self.identity));
        if let Some((_, plugin)) = plugins.values().find(|(_, plugin)| plugin.checksum == checksum)
            && self.agents.plugin_pacer.admit(plugin.module.len(), self.last_seen)
        {
            checksum.clone_into(&mut self.sent_plugin);
            self.ready.push_back(Body::PluginModule(PluginModule { module: plugin.module.clone() }));
        }
    }

    fn heartbeat(&mut self, mut heartbeat: Heartbeat) -> Result<(), Status> {
        // It is no part of the agent's status, and differs each time.
        let sent_us = std::mem::take(&mut heartbeat.sent_us);
        match self.session.heartbeat(self.last_seen.into_std()) {
            HeartbeatOutcome::Healthy => {}
            HeartbeatOutcome::IsClone => return Err(reject_clone(&self.agents, &self.identity.machine_id)),
            HeartbeatOutcome::IsReplaced => {
                return Err(Status::aborted(
                    "another host temporarily used this agent's ID: send Hello again",
                ));
            }
            HeartbeatOutcome::WasCloned => self.ready.push_back(Body::ResendInventory(ResendInventory {})),
        }
        self.totals.update(&heartbeat);
        self.send_plugin(&heartbeat.missing_plugin);
        let should_forward = self.forwarded.as_ref().is_none_or(|(forwarded, at)| {
            self.last_seen.duration_since(*at) >= FORWARD_INTERVAL
                || !equal_except_load(forwarded, &heartbeat)
        });
        if should_forward {
            // If the controller is busy, the next heartbeat retries.
            if self.agents.controller.try_heartbeat(self.agent_id, &heartbeat) {
                self.forwarded = Some((heartbeat, self.last_seen));
            }
        }
        self.send_updates();
        let agents = self.agents.streams.open();
        let time_us = clock::cluster_microseconds();
        let overflows = self.agents.dictionary.recent_overflows(self.agent_id, clock::seconds() / 60);
        let warnings =
            overflows.into_iter().map(|it| SenderWarning { message: it.to_string(), service: it.service });
        let (spread_ms, next_ms) = (spread_ms(agents), next_ms(agents));
        let reply =
            HeartbeatReply { spread_ms, next_ms, sent_us, time_us, sender_warnings: warnings.collect() };
        self.ready.push_back(Body::Heartbeat(reply));
        Ok(())
    }
}

/// Whether two heartbeats are equal except for the agent's load.
fn equal_except_load(one: &Heartbeat, other: &Heartbeat) -> bool {
    let load_of_one = |heartbeat: &Heartbeat| {
        let Heartbeat { spool_bytes, memory_bytes, cpu_percent, .. } = *one;
        let mut same = Heartbeat { spool_bytes, memory_bytes, cpu_percent, ..heartbeat.clone() };
        // Empty means unchanged.
        if heartbeat.unread.is_empty() {
            same.unread.clone_from(&one.unread);
        }
        same
    };
    *one == load_of_one(other)
}

/// The window over which this node's agents spread their reconnects if it fails. Each reconnect costs another
/// node about 0.25 ms. A silent machine failure takes 2 to 4 s to detect, and all agents should be served
/// again within 10 s.
fn spread_ms(agents: u64) -> u32 {
    const AGENTS_PER_MILLISECOND: u64 = 4;
    const SPREAD_MS_MAX: u64 = 3_000;
    u32::try_from((agents / AGENTS_PER_MILLISECOND).min(SPREAD_MS_MAX)).unwrap_or(0)
}

/// The heartbeat interval that yields 10,000 heartbeats per second in total, which take a third of a core.
/// Agents clamp it to between one and three seconds.
fn next_ms(agents: u64) -> u32 {
    const HEARTBEATS_PER_MILLISECOND: u64 = 10;
    u32::try_from(agents / HEARTBEATS_PER_MILLISECOND).unwrap_or(u32::MAX)
}

fn stopping() -> Status {
    Status::unavailable("the node is stopping")
}

/// Maps an error to a status: specific codes for the agent's own errors, and a retryable one for the node's.
fn status(error: controller::Error) -> Status {
    match &error {
        controller::Error::Rejected(controller::AgentRejection::Full(_)) => {
            Status::resource_exhausted(error.to_string())
        }
        controller::Error::Rejected(_) => Status::invalid_argument(error.to_string()),
        controller::Error::Disk(_)
        | controller::Error::Dictionary(_)
        | controller::Error::GroupFailed(_)
        | controller::Error::Stopped => {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "controller failed to handle an agent's request"
            );
            Status::unavailable(error.to_string())
        }
    }
}

#[cfg(test)]
mod tests {
    use metaflow_wire::{Loss, Unread};

    use super::*;

    #[test]
    fn heartbeats_differing_only_in_load_are_equal() {
        let reported =
            Heartbeat { config_version: 3, spool_bytes: 5, memory_bytes: 7, ..Heartbeat::default() };
        let check = |other: Heartbeat, expected| {
            assert_eq!(equal_except_load(&reported, &other), expected, "{other:?}")
        };
        check(Heartbeat { spool_bytes: 6, cpu_percent: 9, ..reported.clone() }, true);
        check(Heartbeat { config_version: 4, ..reported.clone() }, false);
        check(Heartbeat { unread: vec![Unread::default()], ..reported.clone() }, false);
        check(Heartbeat { losses: vec![Loss { reason: "full".into(), rows: 1 }], ..reported.clone() }, false);
    }
}
